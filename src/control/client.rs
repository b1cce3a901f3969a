//! The client side of the control socket. It uses blocking I/O, because a command makes one request at a time.
//!
//! Only [`RequestOutcome::NoDaemon`] allows the caller to work on the database directly. Any other outcome means that
//! some process holds the socket.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{SocketAddrUnix, connect as connect_socket};

use crate::control::protocol::{
    self, Fault, GREETING_TIMEOUT, Greeting, MAX_LINE_BYTES, Reply, Request, RequestEnvelope,
};
use crate::control::socket::is_trusted_server;
use crate::platform;
use outboxd_event::Millis;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

/// The outcome of a request to the daemon.
#[derive(Debug)]
pub(crate) enum RequestOutcome {
    /// The daemon replied.
    Replied(Reply),
    /// The socket does not exist or has no listener, or its daemon is still [starting](super::starting).
    /// The request was not sent.
    NoDaemon,
    /// A daemon is running, but this user may not use it. The request was not sent.
    Forbidden(Fault),
    /// A process holds the socket but sent no greeting, as a hung or suspended daemon does. The request was not sent.
    Unresponsive(Fault),
    /// The request was sent but no reply arrived in time. It may have been executed, or may still be until it expires.
    Unknown(Fault),
}

/// Sends `request` to the first of `sockets` that has a listener.
///
/// `owner` is the user ID that owns the database, and `now` is the system time.
pub(crate) fn send_request(sockets: &[PathBuf], owner: Option<u32>, request: &Request, now: Millis) -> RequestOutcome {
    let mut outcomes = sockets.iter().map(|path| exchange(path, owner, request, now));
    outcomes.find(|outcome| !matches!(outcome, RequestOutcome::NoDaemon)).unwrap_or(RequestOutcome::NoDaemon)
}

fn exchange(path: &Path, owner: Option<u32>, request: &Request, now: Millis) -> RequestOutcome {
    let stream = match connect(path, GREETING_TIMEOUT) {
        Ok(stream) => stream,
        Err(error) => return connect_failure(path, &error),
    };
    match platform::peer_uid(&stream) {
        Ok(uid) if is_trusted_server(path, uid, owner) => {}
        Ok(uid) => {
            return RequestOutcome::Forbidden(Fault::unavailable(
                format!(
                    "untrusted uid {uid} is listening on {}, which is in a world-writable directory",
                    path.display()
                ),
                "if that is the daemon, set admin.socket to a path in a private directory",
            ));
        }
        Err(error) => return unresponsive(path, &error),
    }
    let mut reader = BufReader::new(&stream);
    let greeting: Greeting = match read_line(&mut reader, GREETING_TIMEOUT) {
        Ok(greeting) => greeting,
        // A connection that is closed without a greeting means that the daemon is starting, or has just exited.
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return RequestOutcome::NoDaemon,
        Err(error) => return unresponsive(path, &error),
    };
    if let Some(fault) = greeting.refused {
        return RequestOutcome::Forbidden(fault);
    }
    let timeout = request.timeout();
    let envelope = RequestEnvelope {
        v: protocol::VERSION,
        expires_at: now.saturating_add(i64::try_from((GREETING_TIMEOUT + timeout).as_millis()).unwrap_or(i64::MAX)),
        sudo_user: std::env::var("SUDO_USER").ok(),
        target: Some(Target::clone(&Target::current())),
        request: request.clone(),
    };
    let sent = stream
        .set_write_timeout(Some(GREETING_TIMEOUT))
        .and_then(|()| (&stream).write_all(protocol::encode_line(&envelope).as_bytes()));
    if let Err(error) = sent {
        // The daemon never executes a line that lacks its newline.
        return unresponsive(path, &error);
    }
    match read_line(&mut reader, timeout) {
        Ok(reply) => RequestOutcome::Replied(reply),
        Err(error) => RequestOutcome::Unknown(Fault::unavailable(
            format!("the daemon (pid {}) received the request but did not reply: {error}", greeting.pid),
            format!(
                "check `{status}`, `{audit}` and the daemon's log to see whether the request was executed",
                status = suggest!(Status),
                audit = suggest!(Audit)
            ),
        )),
    }
}

fn connect_failure(path: &Path, error: &io::Error) -> RequestOutcome {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => RequestOutcome::NoDaemon,
        io::ErrorKind::PermissionDenied => RequestOutcome::Forbidden(Fault::unavailable(
            format!("permission denied on the daemon's socket {}; nothing was written", path.display()),
            "run the command as root, as the daemon's user or as the owner of the database",
        )),
        _ => unresponsive(path, error),
    }
}

fn unresponsive(path: &Path, error: &io::Error) -> RequestOutcome {
    RequestOutcome::Unresponsive(Fault::unavailable(
        format!("a daemon holds {} but is not responding ({error}); nothing was written", path.display()),
        "check the daemon's log; if the daemon is hung, stop it, and the command will work on the database directly",
    ))
}

/// Connects with a timeout that also applies while the listener's backlog is full.
pub(super) fn connect(path: &Path, timeout: Duration) -> io::Result<UnixStream> {
    let socket = platform::unix_socket()?;
    // On Linux, the send timeout also limits connect(2) on a Unix socket. macOS refuses the connection instead.
    set_socket_timeout(&socket, Timeout::Send, Some(timeout))?;
    connect_socket(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(UnixStream::from(socket))
}

fn read_line<T: serde::de::DeserializeOwned>(reader: &mut BufReader<&UnixStream>, timeout: Duration) -> io::Result<T> {
    match reader.get_ref().set_read_timeout(Some(timeout)) {
        // macOS rejects the option once the peer has closed the connection. The read cannot block then.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::INVAL) => {}
        result => result?,
    }
    let mut line = Vec::new();
    reader.take(MAX_LINE_BYTES as u64).read_until(b'\n', &mut line).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => {
            io::Error::new(io::ErrorKind::TimedOut, format!("timed out after {} s", timeout.as_secs()))
        }
        _ => error,
    })?;
    if line.is_empty() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the connection was closed"));
    }
    serde_json::from_slice(&line).map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))
}
