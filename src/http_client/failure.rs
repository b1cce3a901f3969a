//! Explains why a request got no response, and what the operator can do about it.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::time::Duration;

use hyper_util::client::legacy;

use super::resolver::ResolveError;
use crate::tls::{Advice, causes, refuses_client};

const TLS_ADVICE: Advice = Advice {
    key_prefix: "",
    url: "the URL",
    if_plaintext: "correct the port, or start the URL with http://",
    if_ca_as_server: "to trust it, set ca_file to a copy of it",
};

/// A request without a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The application behind the endpoint has not seen the request.
    NotSent(String),
    /// The status line did not arrive in time.
    TimedOut(String),
    /// The connection closed before the status line.
    Closed(String),
}

/// Where requests go, in the terms that messages may use.
pub(super) struct Peer {
    pub(super) origin: String,
    /// The origin of the proxy.
    pub(super) proxy: Option<String>,
    pub(super) connect_timeout: Duration,
}

impl Peer {
    pub(super) fn timed_out(&self, timeout: Duration) -> Failure {
        let origin = &self.origin;
        let timeout = humantime::format_duration(timeout);
        Failure::TimedOut(format!(
            "{origin}: no response within the timeout of {timeout}; check the receiver, which should respond before it \
             starts slow work, or raise timeout"
        ))
    }

    pub(super) fn expects_tls(&self) -> Failure {
        self.not_sent("the server expects TLS on this port; start the URL with https://")
    }

    pub(super) fn proxy_needs_credentials(&self) -> Failure {
        self.not_sent("the proxy requires valid credentials; write its URL as http://USER:PASSWORD@HOST:PORT")
    }

    fn not_sent(&self, reason: &str) -> Failure {
        Failure::NotSent(format!("{}: {reason}", self.name()))
    }

    fn name(&self) -> String {
        self.proxy.as_ref().map_or_else(|| self.origin.clone(), |proxy| format!("{} via proxy {proxy}", self.origin))
    }

    pub(super) fn diagnose(&self, error: &legacy::Error) -> Failure {
        let root = causes(error).last().map(ToString::to_string).unwrap_or_default();
        // In TLS 1.3, the server refuses a client's certificate only after the client has finished its handshake.
        let tls = find::<rustls::Error>(error).filter(|tls| error.is_connect() || refuses_client(tls));
        if let Some(tls) = tls {
            return self.not_sent(&TLS_ADVICE.explain(tls));
        }
        if error.is_connect() {
            return self.connect_failure(error, &root);
        }
        let is_plain = self.origin.starts_with("http://");
        let advice = if is_plain { ", and whether the URL must start with https://" } else { "" };
        let what = match find::<hyper::Error>(error) {
            Some(cause) if cause.is_parse() => "the response is not valid HTTP",
            _ => "the connection closed without a response",
        };
        Failure::Closed(format!("{}: {what} ({root}); check the receiver's log{advice}", self.name()))
    }

    fn connect_failure(&self, error: &legacy::Error, root: &str) -> Failure {
        if let Some(cause) = find::<ResolveError>(error) {
            return self.not_sent(&cause.to_string());
        }
        let peer = if self.proxy.is_some() { "proxy" } else { "receiver" };
        let is_tls = self.origin.starts_with("https://");
        let advice = if is_tls { ", and whether the URL must start with http://" } else { "" };
        // hyper-util does not export the type of its tunnel errors.
        let reason = match (find::<io::Error>(error).map(io::Error::kind), root.strip_prefix("tunnel error: ")) {
            (_, Some("proxy authorization required")) => return self.proxy_needs_credentials(),
            (_, Some(cause)) => format!(
                "the proxy did not open a tunnel ({cause}); check that it allows this host and port, and can reach them"
            ),
            (Some(ErrorKind::ConnectionRefused), _) => {
                format!("connection refused; check that the {peer} is running and listens on this address and port")
            }
            (Some(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset), _) => {
                format!("the connection closed during the handshake ({root}); check the {peer}'s log{advice}")
            }
            (Some(ErrorKind::TimedOut), _) => format!(
                "connecting timed out after {}; check the address and any firewall{advice}",
                humantime::format_duration(self.connect_timeout)
            ),
            _ => format!("cannot connect ({root}); check the address and the network"),
        };
        self.not_sent(&reason)
    }
}

/// Returns the innermost cause of type `T`.
pub(super) fn find<T: Error + 'static>(error: &legacy::Error) -> Option<&T> {
    causes(error).filter_map(|cause| cause.downcast_ref()).last()
}
