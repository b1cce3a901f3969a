//! Resolves host names and drops link-local addresses.
//!
//! The client connects only to what this resolver returns, so a name cannot pass the check and then resolve to another
//! address. A literal address does not reach the resolver, and is checked when the URL is parsed.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll};
use std::vec;

use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::dns::Name;
use tower::Service;

use crate::config::endpoint_url::{is_link_local, link_local_error};

/// The reason that there is no address to connect to.
#[derive(Debug, thiserror::Error)]
pub(super) enum ResolveError {
    #[error("cannot resolve {host} ({cause}); check the host name and this machine's DNS settings")]
    Lookup { host: String, cause: io::Error },
    #[error("{}", link_local_error(*.0))]
    LinkLocal(IpAddr),
}

/// The system's resolver, without link-local addresses.
#[derive(Clone)]
pub(super) struct FilteringResolver;

impl Service<Name> for FilteringResolver {
    type Response = vec::IntoIter<SocketAddr>;
    type Error = ResolveError;
    type Future = BoxFuture<'static, Result<Self::Response, ResolveError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ResolveError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, name: Name) -> Self::Future {
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await;
            let found = found.map_err(|cause| ResolveError::Lookup { host: name.as_str().to_owned(), cause })?;
            Ok(permitted(found)?.into_iter())
        })
    }
}

fn permitted(found: impl Iterator<Item = SocketAddr>) -> Result<Vec<SocketAddr>, ResolveError> {
    let (refused, permitted): (Vec<_>, Vec<_>) = found.partition(|address| is_link_local(address.ip()));
    match refused.first() {
        Some(address) if permitted.is_empty() => Err(ResolveError::LinkLocal(address.ip())),
        _ => Ok(permitted),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_addresses_are_dropped() {
        let found = ["169.254.7.1:0", "[fe80::1%2]:0", "[::ffff:169.254.7.1]:0", "10.0.0.7:0", "[::1]:0"];
        let found = found.map(|address| address.parse::<SocketAddr>().unwrap());
        assert_eq!(permitted(found.into_iter()).unwrap(), found[3..]);
        let error = permitted(found.into_iter().take(3)).unwrap_err().to_string();
        assert!(error.starts_with("169.254.7.1 is a link-local address"), "{error}");
    }
}
