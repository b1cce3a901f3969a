//! The client side of the control socket. It uses blocking I/O, because a command makes one request at a time.
//!
//! Only [`RequestOutcome::NoDaemon`] allows the caller to work on the database directly. Any other outcome means that
//! some process holds the socket.

use std::fmt;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{SocketAddrUnix, connect as connect_socket};
use serde::Deserialize;
use serde_json::Value;

use crate::control::protocol::{
    self, DaemonIdentity, Fault, GREETING_TIMEOUT, Greeting, MAX_LINE_BYTES, PACKAGE_VERSION, Reply, Request,
    RequestEnvelope,
};
use crate::control::socket::is_trusted_server;
use crate::platform;
use crate::status::supervision::Supervision;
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
    /// A daemon of another version is running. The request was not sent.
    OtherVersion(VersionMismatch),
    /// A daemon is running, but this user may not use it. The request was not sent.
    Forbidden(Fault),
    /// A process holds the socket but sent no greeting, as a hung or suspended daemon does. The request was not sent.
    Unresponsive(Fault),
    /// The request was sent but no reply arrived in time. It may have been executed, or may still be until it expires.
    Unknown(Fault),
}

/// A daemon whose version differs from this executable's, as it does between an upgrade and the restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VersionMismatch {
    pub daemon: DaemonIdentity,
}

impl fmt::Display for VersionMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DaemonIdentity { protocol, version, pid } = &self.daemon;
        if version != PACKAGE_VERSION {
            return write!(f, "the daemon (pid {pid}) is outboxd {version}, but this command is {PACKAGE_VERSION}");
        }
        write!(
            f,
            "the daemon (pid {pid}) is outboxd {version} with control protocol {protocol}, but this command is \
             {PACKAGE_VERSION} with control protocol {}",
            protocol::VERSION
        )
    }
}

impl VersionMismatch {
    /// Returns what the user can do. It names the daemon's unit, if there is one.
    pub(crate) fn fix(&self) -> String {
        let supervision = Supervision::of(Some(self.daemon.pid));
        let mut upgrade = supervision.instruction("restart");
        if supervision.has_unit() {
            // A restart alone would start the old copy again.
            upgrade.push_str(", or this executable's `service install` if the service has its own copy");
        }
        format!("if you have just installed this version, {upgrade}; otherwise use the daemon's executable")
    }
}

/// What a connection without a request has found.
#[derive(Debug)]
pub(crate) enum GreetingOutcome {
    /// A daemon of any version has identified itself.
    Greeted(DaemonIdentity),
    /// See [`RequestOutcome::NoDaemon`].
    NoDaemon,
    /// A process holds the socket, but does not respond or denies access.
    Unidentified,
}

/// Reads the greeting of the first of `sockets` that has a listener, and sends nothing.
pub(crate) fn greet(sockets: &[PathBuf], owner: Option<u32>, timeout: Duration) -> GreetingOutcome {
    match Connection::open_first(sockets, owner, timeout) {
        Ok(Connection { daemon, .. }) | Err(RequestOutcome::OtherVersion(VersionMismatch { daemon })) => {
            GreetingOutcome::Greeted(daemon)
        }
        Err(RequestOutcome::NoDaemon) => GreetingOutcome::NoDaemon,
        Err(_) => GreetingOutcome::Unidentified,
    }
}

/// Sends `request` to the first of `sockets` that has a listener.
///
/// `owner` is the user ID that owns the database, and `now` is the system time.
pub(crate) fn send_request(sockets: &[PathBuf], owner: Option<u32>, request: &Request, now: Millis) -> RequestOutcome {
    match Connection::open_first(sockets, owner, GREETING_TIMEOUT) {
        Ok(connection) => exchange(connection, request, now),
        Err(outcome) => outcome,
    }
}

/// A connection to a daemon of this version that has accepted this user.
struct Connection<'a> {
    path: &'a Path,
    reader: BufReader<UnixStream>,
    daemon: DaemonIdentity,
}

impl<'a> Connection<'a> {
    fn open_first(sockets: &'a [PathBuf], owner: Option<u32>, timeout: Duration) -> Result<Self, RequestOutcome> {
        let mut attempts = sockets.iter().map(|path| Self::open(path, owner, timeout));
        let found = attempts.find(|attempt| !matches!(attempt, Err(RequestOutcome::NoDaemon)));
        found.unwrap_or(Err(RequestOutcome::NoDaemon))
    }

    fn open(path: &'a Path, owner: Option<u32>, timeout: Duration) -> Result<Self, RequestOutcome> {
        let stream = connect(path, timeout).map_err(|error| connect_failure(path, &error))?;
        let uid = platform::peer_uid(&stream).map_err(|error| unresponsive(path, &error))?;
        if !is_trusted_server(path, uid, owner) {
            return Err(RequestOutcome::Forbidden(Fault::unavailable(
                format!(
                    "untrusted uid {uid} is listening on {}, which is in a world-writable directory",
                    path.display()
                ),
                "if that is the daemon, set admin.socket to a path in a private directory",
            )));
        }
        let mut reader = BufReader::new(stream);
        let greeting: Value = read_line(&mut reader, timeout).map_err(|error| match error.kind() {
            // A connection that is closed without a greeting means that the daemon is starting, or has just exited.
            io::ErrorKind::UnexpectedEof => RequestOutcome::NoDaemon,
            _ => unresponsive(path, &error),
        })?;
        let unparsable = |error| unresponsive(path, &io::Error::new(io::ErrorKind::InvalidData, error));
        // The rest of another version's greeting may not parse.
        let daemon = DaemonIdentity::deserialize(&greeting).map_err(unparsable)?;
        if !daemon.has_our_version() {
            return Err(RequestOutcome::OtherVersion(VersionMismatch { daemon }));
        }
        match Greeting::deserialize(&greeting).map_err(unparsable)?.refused {
            Some(fault) => Err(RequestOutcome::Forbidden(fault)),
            None => Ok(Self { path, reader, daemon }),
        }
    }
}

fn exchange(connection: Connection<'_>, request: &Request, now: Millis) -> RequestOutcome {
    let Connection { path, mut reader, daemon } = connection;
    let timeout = request.timeout();
    let envelope = RequestEnvelope {
        v: protocol::VERSION,
        expires_at: now.saturating_add(i64::try_from((GREETING_TIMEOUT + timeout).as_millis()).unwrap_or(i64::MAX)),
        sudo_user: std::env::var("SUDO_USER").ok(),
        target: Target::clone(&Target::current()),
        request: request.clone(),
    };
    let mut stream = reader.get_ref();
    let sent = stream
        .set_write_timeout(Some(GREETING_TIMEOUT))
        .and_then(|()| stream.write_all(protocol::encode_line(&envelope).as_bytes()));
    if let Err(error) = sent {
        // The daemon never executes a line that lacks its newline.
        return unresponsive(path, &error);
    }
    match read_line(&mut reader, timeout) {
        Ok(reply) => RequestOutcome::Replied(reply),
        Err(error) => RequestOutcome::Unknown(Fault::unavailable(
            format!("the daemon (pid {}) received the request but did not reply: {error}", daemon.pid),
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

fn read_line<T: serde::de::DeserializeOwned>(reader: &mut BufReader<UnixStream>, timeout: Duration) -> io::Result<T> {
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
