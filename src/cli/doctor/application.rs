//! Checks that the applications of HTTP handlers accept connections.

use std::collections::BTreeSet;
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::config::{Config, Handler};
use outboxd_admin::maintenance::check::Finding;

/// A local listener accepts immediately unless its backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let handlers = config.inboxes().filter(|inbox| inbox.enabled).flat_map(|inbox| &inbox.handler);
    // An application behind a proxy need not be reachable directly.
    let direct = handlers.filter(|handler| handler.proxy.is_empty());
    let authorities: BTreeSet<String> = direct.filter_map(Handler::http_authority).collect();
    authorities.iter().map(|authority| check_listener(authority)).collect()
}

fn check_listener(authority: &str) -> Finding {
    const NAME: &str = "application";
    let connect = || {
        let mut last_error = None;
        for address in authority.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
                Ok(_) => return Ok(()),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.unwrap_or_else(|| std::io::Error::other("the host name has no address")))
    };
    match connect() {
        Ok(()) => Finding::ok(NAME, format!("{authority} accepts connections")),
        Err(error) => Finding::warn(
            NAME,
            format!("cannot connect to {authority}: {error}"),
            "start the application, or correct url in [[inbox.handler]]; its events are kept and delivered in order",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_admin::maintenance::check::Level;

    #[test]
    fn application_that_is_down_is_a_warning() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let authority = listener.local_addr().unwrap().to_string();
        assert_eq!(check_listener(&authority).level, Level::Ok);
        drop(listener);
        assert_eq!(check_listener(&authority).level, Level::Warn);
    }
}
