//! The HTTP listener: a TCP port, or a Unix socket for a local reverse proxy.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UnixStream};
use tokio_util::either::Either;

use crate::config::UNIX_PREFIX;
use crate::control::socket::{PreboundSockets, SocketListener};

/// As with a TCP port, anyone who can reach the socket may connect. The directory's permissions control who can reach
/// it, and tokens control what they may do.
const SOCKET_MODE: u32 = 0o666;

/// The pause after `accept` fails.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns the path and file mode of the socket if `listen` names a Unix socket.
pub(crate) fn unix_socket(listen: &str) -> Option<(PathBuf, u32)> {
    listen.strip_prefix(UNIX_PREFIX).map(|path| (path.into(), SOCKET_MODE))
}

pub(super) enum Listener {
    Tcp(TcpListener),
    Unix(SocketListener),
}

/// The other end of a connection, as reported by the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Peer {
    Address(IpAddr),
    User(u32),
}

impl Listener {
    pub(super) async fn bind(listen: &str, sockets: &PreboundSockets) -> io::Result<Self> {
        if let Some((path, mode)) = unix_socket(listen) {
            return SocketListener::bind(&path, mode, sockets).map(Self::Unix);
        }
        // An address without a host, such as ":8787", binds to loopback. Binding to all interfaces would be a surprise.
        let address = if listen.starts_with(':') { format!("127.0.0.1{listen}") } else { listen.to_string() };
        TcpListener::bind(&address).await.map(Self::Tcp)
    }

    /// Returns the bound address in the syntax of `http.listen`, with the actual port.
    pub(super) fn local_address(&self) -> io::Result<String> {
        Ok(match self {
            Self::Tcp(listener) => listener.local_addr()?.to_string(),
            Self::Unix(bound) => format!("{UNIX_PREFIX}{}", bound.path().display()),
        })
    }

    /// Returns whether only local users can send requests. A Unix socket does not count, because a proxy may forward
    /// anyone's requests to it.
    pub(super) fn is_local(&self) -> bool {
        matches!(self, Self::Tcp(listener) if listener.local_addr().is_ok_and(|address| address.ip().is_loopback()))
    }

    pub(super) async fn accept(&self) -> (Either<TcpStream, UnixStream>, Peer) {
        loop {
            let accepted = match self {
                Self::Tcp(listener) => listener.accept().await.map(|(stream, peer)| {
                    // With Nagle's algorithm, each streamed result would wait up to 40 ms for the previous one's ACK.
                    // The connection still works if the option cannot be set.
                    let _ = stream.set_nodelay(true);
                    (Either::Left(stream), Peer::Address(peer.ip()))
                }),
                Self::Unix(bound) => bound.accept().await.map(|(stream, uid)| (Either::Right(stream), Peer::User(uid))),
            };
            match accepted {
                Ok(accepted) => return accepted,
                // We are out of file descriptors, or the peer is already gone. The listener itself is fine.
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
            }
        }
    }

    /// Completes when the socket file is removed or replaced. Never completes for a TCP listener.
    pub(super) async fn socket_removed(&self) {
        match self {
            Self::Tcp(_) => std::future::pending().await,
            Self::Unix(bound) => bound.replaced().await,
        }
    }
}
