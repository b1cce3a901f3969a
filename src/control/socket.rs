//! Unix socket handling: choosing the path, binding, authorizing peers and the accept loop of the control socket.
//!
//! The HTTP server binds its Unix socket with the same code.
//!
//! - The socket file appears with its final mode, because it is bound under a temporary name and then renamed.
//! - A socket that accepts connections is never replaced.
//! - A peer of the control socket must be root, the daemon's user or the owner of the database, according to the
//!   kernel.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::net::SocketAddrUnix;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

use crate::control::client;
use crate::control::protocol::{self, DaemonIdentity, Fault, Greeting, MAX_LINE_BYTES, Reply, RequestEnvelope};
use crate::exit::Exit;
use crate::limits::SOCKET_PATH;
use crate::platform;
use crate::status::supervision::Supervision;
use outboxd_event::fnv1a;
use outboxd_tenants::pattern::TenantPattern;

/// Further connections from the same user are rejected. Other users are not affected.
const MAX_CONNECTIONS_PER_USER: usize = 64;

/// A connection that sends nothing for this long is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The length of the kernel's accept queue.
const BACKLOG: i32 = 1_024;

/// The interval between checks that the socket file still exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A peer that does not read its reply for this long is disconnected.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// The user ID that the kernel reports for any user who is not mapped in this user namespace. It identifies no one.
pub(crate) const OVERFLOW_UID: u32 = 65_534;

/// Returns the possible socket paths for a database.
///
/// A configured path is the only candidate. Otherwise the socket is next to the database or, if that path is too long,
/// has a short name in `/run/outboxd` or `/tmp`. The socket of a pattern is a hidden file in the tenants' directory.
pub(crate) fn candidates(configured: Option<&Path>, database: &Path) -> Vec<PathBuf> {
    if let Some(path) = configured {
        return vec![path.to_path_buf()];
    }
    // Resolve symlinks, so that every path to a database leads to the same socket.
    let resolve = |path: &Path| std::fs::canonicalize(path).unwrap_or_else(|_| path.to_path_buf());
    let file = match TenantPattern::parse(database) {
        Ok(Some(pattern)) => {
            // Two patterns can share a directory.
            let rest = database.strip_prefix(pattern.root()).unwrap_or(database).as_os_str().to_owned();
            resolve(pattern.root()).join(format!(".{:08x}", fnv1a(rest.into_encoded_bytes()) >> 32))
        }
        _ => resolve(database),
    };
    let mut beside = file.clone().into_os_string();
    beside.push(".outboxd.sock");
    if beside.len() <= SOCKET_PATH {
        return vec![beside.into()];
    }
    let name = format!("outboxd-{:016x}.sock", fnv1a(file.into_os_string().into_encoded_bytes()));
    vec![Path::new("/run/outboxd").join(&name), Path::new("/tmp").join(&name)]
}

/// Returns the first candidate in a writable directory, or else the first candidate.
pub(crate) fn choose(candidates: &[PathBuf]) -> &Path {
    let writable = |path: &&PathBuf| {
        path.parent().is_some_and(|dir| rustix::fs::access(dir, rustix::fs::Access::WRITE_OK).is_ok())
    };
    candidates.iter().find(writable).or(candidates.first()).expect("there is at least one candidate")
}

/// A socket that is bound to its path but not yet listening.
#[derive(Debug)]
struct BoundSocket {
    socket: OwnedFd,
    path: PathBuf,
    inode: (u64, u64),
}

impl BoundSocket {
    /// Binds a socket at `path`, replacing a stale one. `owner` is the user and group that should own the file.
    fn new(path: &Path, mode: u32, owner: Option<(u32, u32)>) -> io::Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        if path.as_os_str().len() > SOCKET_PATH {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!("the path is longer than {SOCKET_PATH} bytes; set a shorter one in the configuration"),
            ));
        }
        ensure_replaceable(path)?;
        // Bind under a temporary name, so that the socket never appears at `path` with the wrong mode.
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let temp_path = path.with_file_name(format!(".ob{}.{count}", std::process::id()));
        let _ = std::fs::remove_file(&temp_path);
        let socket = platform::unix_socket()?;
        rustix::io::ioctl_fionbio(&socket, true)?;
        rustix::net::bind(&socket, &SocketAddrUnix::new(&temp_path)?)?;
        match platform::set_socket_owner_and_mode(&temp_path, mode, owner)
            .and_then(|inode| std::fs::rename(&temp_path, path).map(|()| inode))
        {
            Ok(inode) => Ok(Self { socket, path: path.to_path_buf(), inode }),
            Err(error) => {
                let _ = std::fs::remove_file(&temp_path);
                Err(error)
            }
        }
    }

    fn is_in_place(&self) -> bool {
        std::fs::symlink_metadata(&self.path).is_ok_and(|m| (m.dev(), m.ino()) == self.inode)
    }
}

/// Sockets that were bound as root, for a daemon user who cannot create files in their directories. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct PreboundSockets(Arc<Vec<BoundSocket>>);

impl PreboundSockets {
    /// Binds each socket with the given mode and gives it to `owner`, a user and group.
    ///
    /// Failures are ignored here. The daemon binds those sockets again later and reports the error then.
    pub(crate) fn bind(sockets: &[(PathBuf, u32)], owner: (u32, u32)) -> Self {
        let bind = |(path, mode): &(PathBuf, u32)| BoundSocket::new(path, *mode, Some(owner)).ok();
        Self(Arc::new(sockets.iter().filter_map(bind).collect()))
    }

    fn find(&self, path: &Path) -> Option<&BoundSocket> {
        self.0.iter().find(|bound| bound.path == path && bound.is_in_place())
    }
}

/// A listening socket. Dropping it removes the socket file, unless another file has replaced it.
#[derive(Debug)]
pub(crate) struct SocketListener {
    listener: UnixListener,
    socket: BoundSocket,
}

impl SocketListener {
    /// Listens on `path`, using the prebound socket for it if there is one, and otherwise a new socket with `mode`.
    pub(crate) fn bind(path: &Path, mode: u32, prebound: &PreboundSockets) -> io::Result<Self> {
        let bound = match prebound.find(path) {
            Some(BoundSocket { socket, path, inode }) => {
                BoundSocket { socket: socket.try_clone()?, path: path.clone(), inode: *inode }
            }
            None => BoundSocket::new(path, mode, None)?,
        };
        rustix::net::listen(&bound.socket, BACKLOG)?;
        let listener = UnixListener::from_std(bound.socket.try_clone()?.into())?;
        Ok(Self { listener, socket: bound })
    }

    pub(crate) fn path(&self) -> &Path {
        &self.socket.path
    }

    /// Accepts a connection and returns it with the peer's user ID.
    pub(crate) async fn accept(&self) -> io::Result<(UnixStream, u32)> {
        let (stream, _) = self.listener.accept().await?;
        let uid = stream.peer_cred()?.uid();
        Ok((stream, uid))
    }

    /// Completes when the socket file has been removed or replaced, for example by a cleanup of temporary files.
    pub(crate) async fn replaced(&self) {
        while self.socket.is_in_place() {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

impl Drop for SocketListener {
    fn drop(&mut self) {
        if self.socket.is_in_place() {
            let _ = std::fs::remove_file(&self.socket.path);
        }
    }
}

/// Returns the user ID that owns the database or, for a pattern, the tenants' directory, if it exists.
pub(crate) fn owner(database: &Path) -> Option<u32> {
    metadata(database).map(|file| file.uid())
}

/// Returns the metadata of the file or directory whose owner and mode decide who may use the socket.
pub(super) fn metadata(database: &Path) -> Option<std::fs::Metadata> {
    let pattern = TenantPattern::parse(database).ok().flatten();
    std::fs::metadata(pattern.as_ref().map_or(database, TenantPattern::root)).ok()
}

/// Returns whether a client may assume that the listener with user ID `uid` is the daemon. `owner` owns the database.
///
/// In a world-writable directory, any user could create the socket and receive root's requests.
pub(super) fn is_trusted_server(path: &Path, uid: u32, owner: Option<u32>) -> bool {
    let is_shared = path.parent().and_then(|dir| std::fs::metadata(dir).ok()).is_none_or(|dir| dir.mode() & 0o002 > 0);
    !is_shared || uid == 0 || uid == rustix::process::geteuid().as_raw() || Some(uid) == owner
}

/// Fails unless `path` is free or a stale socket. A live socket or any other kind of file must not be replaced.
fn ensure_replaceable(path: &Path) -> io::Result<()> {
    let meta = match std::fs::symlink_metadata(path) {
        Ok(meta) => meta,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(error),
    };
    if !meta.file_type().is_socket() {
        let why = "the path exists and is not a socket; remove the file, or set another path in the configuration";
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, why));
    }
    match client::connect(path, Duration::from_millis(500)) {
        Ok(_) => Err(io::Error::new(
            io::ErrorKind::AddrInUse,
            "another daemon is listening on it; set a separate path in this daemon's configuration",
        )),
        Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns whether `uid` may use the control socket. Only root, the daemon's user and the owner of the database may.
fn may_operate(uid: u32, daemon: u32, owner: u32) -> bool {
    uid == 0 || (uid != OVERFLOW_UID && (uid == daemon || uid == owner))
}

/// Returns the actor name for the audit log: the user ID and, for root, the user who invoked `sudo`.
pub(crate) fn actor(uid: u32, sudo_user: Option<&str>) -> String {
    match sudo_user {
        Some(login) if uid == 0 && !login.is_empty() => {
            let login: String = login.chars().filter(|c| !c.is_control()).take(64).collect();
            format!("uid 0 (sudo by {login})")
        }
        _ => format!("uid {uid}"),
    }
}

/// Handles control socket requests. Methods may be called concurrently.
pub(crate) trait RequestHandler: Send + Sync + 'static {
    /// Handles one request from an authorized user. `uid` is reported by the kernel.
    fn handle(&self, uid: u32, envelope: RequestEnvelope) -> impl Future<Output = Reply> + Send;

    /// Returns the current owner of the database. Called for each connection, because a restore may change the owner.
    fn owner(&self) -> u32;
}

/// Accepts and serves connections until the future is dropped. Returns only if the listener fails permanently.
pub(crate) async fn serve(listener: &SocketListener, handler: Arc<impl RequestHandler>) -> io::Result<()> {
    // Each connection holds a clone of its user's `Arc`, so the strong count tracks that user's connections.
    let mut users: HashMap<u32, Arc<()>> = HashMap::new();
    loop {
        let (stream, uid) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if is_transient(&error) => {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        users.retain(|_, count| Arc::strong_count(count) > 1);
        let count = users.entry(uid).or_default();
        let has_room = Arc::strong_count(count) <= MAX_CONNECTIONS_PER_USER;
        let count = count.clone();
        let handler = handler.clone();
        tokio::spawn(async move {
            // An I/O error here affects only this client.
            let _ = serve_connection(stream, uid, has_room, &*handler).await;
            drop(count);
        });
    }
}

/// Returns whether an `accept` error leaves the listener usable, such as running out of descriptors or an aborted
/// connection.
fn is_transient(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let transient = [Errno::MFILE, Errno::NFILE, Errno::NOBUFS, Errno::NOMEM, Errno::CONNABORTED, Errno::INTR];
    error.raw_os_error().is_some_and(|code| transient.iter().any(|e| e.raw_os_error() == code))
}

async fn serve_connection(
    stream: UnixStream,
    uid: u32,
    has_room: bool,
    handler: &impl RequestHandler,
) -> io::Result<()> {
    let daemon = rustix::process::geteuid().as_raw();
    let (reader, mut writer) = stream.into_split();
    let mut greeting = Greeting { daemon: DaemonIdentity::of_this_process(), refused: None };
    if !may_operate(uid, daemon, handler.owner()) {
        greeting.refused = Some(Fault::unavailable(
            format!("uid {uid} is not allowed to control the daemon"),
            "run the command as root, as the daemon's user or as the owner of the database",
        ));
    } else if !has_room {
        greeting.refused = Some(Fault::unavailable(
            format!("uid {uid} already has {MAX_CONNECTIONS_PER_USER} connections to the daemon; nothing was written"),
            "try again when some of this user's commands have finished",
        ));
    }
    if greeting.refused.is_some() {
        return send(&mut writer, &greeting).await;
    }
    send(&mut writer, &greeting).await?;
    let mut reader = BufReader::new(reader);
    loop {
        let mut line = Vec::new();
        let mut limited = (&mut reader).take(MAX_LINE_BYTES as u64 + 1);
        let read = tokio::time::timeout(IDLE_TIMEOUT, limited.read_until(b'\n', &mut line)).await;
        let Ok(Ok(1..)) = read else { return Ok(()) };
        if line.last() != Some(&b'\n') {
            return send(&mut writer, &Reply::failed(malformed("the line is too long or incomplete"))).await;
        }
        let envelope = match parse_request(&line) {
            Ok(envelope) => envelope,
            Err(fault) => return send(&mut writer, &Reply::failed(fault)).await,
        };
        // A request runs to completion even if the client disconnects, so that it is never left half done.
        let reply = handler.handle(uid, envelope).await;
        send(&mut writer, &reply).await?;
    }
}

/// Checks the protocol version first, because the rest of another version's request may not parse.
fn parse_request(line: &[u8]) -> Result<RequestEnvelope, Fault> {
    #[derive(serde::Deserialize)]
    struct Versioned {
        v: u32,
    }

    let unparsable = |error: serde_json::Error| malformed(&error.to_string());
    let Versioned { v } = serde_json::from_slice(line).map_err(unparsable)?;
    if v != protocol::VERSION {
        let DaemonIdentity { protocol, version, pid } = DaemonIdentity::of_this_process();
        return Err(Fault::unavailable(
            format!(
                "the daemon (pid {pid}) is outboxd {version} and speaks version {protocol} of the control protocol, but \
                 this command speaks version {v}"
            ),
            format!(
                "use the daemon's executable, or, if this command is newer, {}",
                Supervision::of(Some(pid)).instruction("restart")
            ),
        ));
    }
    serde_json::from_slice(line).map_err(unparsable)
}

fn malformed(why: &str) -> Fault {
    Fault::new(
        Exit::Internal,
        format!("the daemon did not understand the request: {why}"),
        "check with `outboxd version` that the command and the daemon match",
    )
}

async fn send(writer: &mut tokio::net::unix::OwnedWriteHalf, value: &impl serde::Serialize) -> io::Result<()> {
    let line = protocol::encode_line(value);
    tokio::time::timeout(WRITE_TIMEOUT, writer.write_all(line.as_bytes())).await?
}

#[cfg(test)]
mod tests;
