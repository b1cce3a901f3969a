//! Tests of the control socket with a real client and server.

use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener as StdListener;
use std::sync::Mutex;

use serde_json::json;

use super::*;
use crate::control::client::{self, RequestOutcome, send_request};
use crate::control::protocol::{Request, VERSION};

struct RecordingHandler {
    owner: u32,
    requests: Mutex<Vec<(u32, Request)>>,
}

impl RequestHandler for RecordingHandler {
    async fn handle(&self, uid: u32, envelope: RequestEnvelope) -> Reply {
        self.requests.lock().unwrap().push((uid, envelope.request.clone()));
        Reply::ok(json!({"did": format!("{:?}", envelope.request)}))
    }

    fn owner(&self) -> u32 {
        self.owner
    }
}

struct TestServer {
    dir: tempfile::TempDir,
    path: PathBuf,
    recorder: Arc<RecordingHandler>,
    task: tokio::task::JoinHandle<()>,
}

fn start_server() -> TestServer {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db.outboxd.sock");
    let bound = SocketListener::bind(&path, 0o600, &PreboundSockets::default()).unwrap();
    let recorder = Arc::new(RecordingHandler { owner: 0, requests: Mutex::default() });
    let handler = recorder.clone();
    let task = tokio::spawn(async move {
        serve(&bound, handler).await.unwrap();
    });
    TestServer { dir, path, recorder, task }
}

async fn send_to(path: &Path, request: Request) -> RequestOutcome {
    let paths = vec![path.to_path_buf()];
    tokio::task::spawn_blocking(move || send_request(&paths, None, &request, 0)).await.unwrap()
}

#[tokio::test]
async fn request_is_handled_with_the_peer_uid() {
    let server = start_server();
    let RequestOutcome::Replied(reply) = send_to(&server.path, Request::Pause { for_ms: Some(5) }).await else {
        panic!()
    };
    assert_eq!(reply.exit, Exit::Ok);
    let requests = server.recorder.requests.lock().unwrap().clone();
    let uid = rustix::process::geteuid().as_raw();
    assert_eq!(requests, [(uid, Request::Pause { for_ms: Some(5) })]);
    server.task.abort();
}

#[tokio::test]
async fn socket_is_private_and_removed_on_drop() {
    let server = start_server();
    let mode = std::fs::metadata(&server.path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    assert_eq!(std::fs::read_dir(server.dir.path()).unwrap().count(), 1, "no temporary name is left");
    server.task.abort();
    let _ = server.task.await;
    assert!(!server.path.exists());
}

#[test]
fn missing_or_stale_socket_means_no_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    assert!(matches!(send_request(std::slice::from_ref(&path), None, &Request::Status, 0), RequestOutcome::NoDaemon));
    drop(StdListener::bind(&path).unwrap());
    assert!(path.exists());
    assert!(matches!(send_request(&[path], None, &Request::Status, 0), RequestOutcome::NoDaemon));
}

#[tokio::test]
async fn a_stale_socket_is_replaced_at_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    drop(StdListener::bind(&path).unwrap());
    drop(SocketListener::bind(&path, 0o660, &PreboundSockets::default()).unwrap());
    assert!(!path.exists());
}

#[tokio::test]
async fn live_socket_is_not_replaced() {
    let server = start_server();
    let error = SocketListener::bind(&server.path, 0o600, &PreboundSockets::default()).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::AddrInUse);
    assert!(matches!(send_to(&server.path, Request::Status).await, RequestOutcome::Replied(_)));
    server.task.abort();
}

#[tokio::test]
async fn regular_file_is_not_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("precious");
    std::fs::write(&path, "text").unwrap();
    assert_eq!(
        SocketListener::bind(&path, 0o600, &PreboundSockets::default()).unwrap_err().kind(),
        io::ErrorKind::AlreadyExists
    );
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "text");
}

#[test]
fn no_request_is_sent_without_a_greeting() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    // The kernel completes the connection but the process never accepts it, as with a suspended daemon.
    let listener = StdListener::bind(&path).unwrap();
    let RequestOutcome::Unresponsive(fault) = send_request(&[path], None, &Request::Resume, 0) else { panic!() };
    assert_eq!(fault.exit, Exit::Unavailable);
    assert!(fault.what.contains("nothing was written"), "{}", fault.what);
    let (mut stream, _) = listener.accept().unwrap();
    let mut received = Vec::new();
    io::Read::read_to_end(&mut stream, &mut received).unwrap();
    assert_eq!(received, b"", "a request was sent before the greeting");
}

#[tokio::test]
async fn malformed_requests_get_an_error_and_are_disconnected() {
    let server = start_server();
    let talk = |bytes: Vec<u8>| {
        let path = server.path.clone();
        tokio::task::spawn_blocking(move || {
            let mut stream = client::connect(&path, Duration::from_secs(5)).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
            let _ = io::Write::write_all(&mut stream, &bytes);
            let mut received = String::new();
            // The server closes with unread data, which the kernel may report as a reset after the reply.
            let _ = io::Read::read_to_string(&mut stream, &mut received);
            received
        })
    };
    let other = format!("{{\"v\":{},\"expires_at\":0,\"request\":{{\"verb\":\"other\"}}}}\n", VERSION + 1);
    for (bytes, word) in [(b"what?\n".to_vec(), "did not understand"), (other.into_bytes(), "speaks version")] {
        let received = talk(bytes).await.unwrap();
        assert_eq!(received.lines().count(), 2, "expected a greeting and a reply: {received}");
        assert!(received.contains(word), "{received}");
    }
    talk(vec![b'x'; MAX_LINE_BYTES + 2]).await.unwrap();
    assert!(matches!(send_to(&server.path, Request::Status).await, RequestOutcome::Replied(_)), "still served");
    assert_eq!(server.recorder.requests.lock().unwrap().len(), 1);
    server.task.abort();
}

#[tokio::test]
async fn connection_limit_rejects_further_connections_without_blocking() {
    let server = start_server();
    let connect = || client::connect(&server.path, Duration::from_secs(5)).unwrap();
    let greeting = async |stream: std::os::unix::net::UnixStream| {
        stream.set_nonblocking(true).unwrap();
        let mut line = String::new();
        let mut reader = BufReader::new(UnixStream::from_std(stream).unwrap());
        reader.read_line(&mut line).await.unwrap();
        (serde_json::from_str::<Greeting>(&line).unwrap(), reader)
    };
    let mut idle = Vec::new();
    for _ in 0..MAX_CONNECTIONS_PER_USER {
        let (greeted, stream) = greeting(connect()).await;
        assert_eq!(greeted.refused, None);
        idle.push(stream);
    }
    // The rejection is immediate, because the accept loop does not wait for idle connections.
    let refused = greeting(connect()).await.0.refused.unwrap();
    assert!(refused.exit == Exit::Unavailable && refused.what.contains("64 connections"), "{refused:?}");
    idle.clear();
    let served_again =
        async { while !matches!(send_to(&server.path, Request::Status).await, RequestOutcome::Replied(_)) {} };
    tokio::time::timeout(Duration::from_secs(20), served_again).await.unwrap();
    server.task.abort();
}

#[tokio::test]
async fn prebound_socket_can_be_listened_on_repeatedly() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let me = (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw());
    let held = PreboundSockets::bind(&[(path.clone(), 0o660), (dir.path().join("no/such/folder"), 0o660)], me);
    assert!(
        matches!(send_request(std::slice::from_ref(&path), None, &Request::Status, 0), RequestOutcome::NoDaemon),
        "nobody listens yet"
    );
    let inode = || std::fs::metadata(&path).unwrap().ino();
    let placed = inode();
    let first = SocketListener::bind(&path, 0o600, &held).unwrap();
    assert_eq!((inode(), std::fs::metadata(&path).unwrap().mode() & 0o777), (placed, 0o660));
    // Simulate a daemon user who cannot remove the file, which then remains for the next listener.
    std::mem::forget(first);
    let second = SocketListener::bind(&path, 0o600, &held).unwrap();
    assert_eq!(inode(), placed);
    let _client = UnixStream::connect(&path).await.unwrap();
    assert_eq!(second.accept().await.unwrap().1, me.0);
}

#[test]
fn only_root_daemon_user_and_database_owner_are_allowed() {
    let may = |uid| may_operate(uid, 990, 1_000);
    assert!(may(0) && may(990) && may(1_000));
    assert!(!may(1_001));
    // In a user namespace all unmapped users share one ID, possibly including the owner of the database.
    assert!(!may_operate(OVERFLOW_UID, 990, OVERFLOW_UID));
}

#[test]
fn sudo_user_is_trusted_only_from_root() {
    assert_eq!(actor(0, Some("alice\n")), "uid 0 (sudo by alice)");
    assert_eq!(actor(1_000, Some("alice")), "uid 1000");
    assert_eq!(actor(0, None), "uid 0");
}

#[test]
fn socket_is_next_to_the_database_or_has_a_short_name() {
    let dir = tempfile::tempdir().unwrap();
    let db = dir.path().join("app.db");
    std::fs::write(&db, "").unwrap();
    std::os::unix::fs::symlink(&db, dir.path().join("link.db")).unwrap();
    let beside = candidates(None, &db);
    assert_eq!(beside.len(), 1);
    assert!(beside[0].ends_with("app.db.outboxd.sock"));
    assert_eq!(candidates(None, &dir.path().join("link.db")), beside, "one file has one socket");
    assert_eq!(candidates(Some(Path::new("/run/x")), &db), [Path::new("/run/x")]);
    let long = PathBuf::from(format!("/{}/app.db", "d".repeat(100)));
    let short = candidates(None, &long);
    assert!(short.iter().all(|p| p.as_os_str().len() <= SOCKET_PATH), "{short:?}");
    assert!(short[0].starts_with("/run/outboxd"));
    assert_ne!(short, candidates(None, &PathBuf::from(format!("/{}/b.db", "d".repeat(100)))));
}

#[test]
fn listener_in_a_world_writable_directory_must_be_a_trusted_user() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s");
    let me = rustix::process::geteuid().as_raw();
    let trusted = |uid| is_trusted_server(&path, uid, Some(4_711));
    assert!(trusted(4_712), "any user who can write to a private directory is trusted");
    std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o1777)).unwrap();
    assert_eq!([trusted(4_712), trusted(4_711), trusted(0), trusted(me)], [false, true, true, true]);
}

#[test]
fn setting_the_socket_mode_does_not_follow_symlinks() {
    let dir = tempfile::tempdir().unwrap();
    let other = dir.path().join("other");
    let link = dir.path().join("link");
    std::fs::write(&other, "precious").unwrap();
    std::fs::set_permissions(&other, std::fs::Permissions::from_mode(0o600)).unwrap();
    std::os::unix::fs::symlink(&other, &link).unwrap();
    assert!([&link, &other].iter().all(|path| platform::set_socket_owner_and_mode(path, 0o660, None).is_err()));
    assert_eq!(std::fs::metadata(&other).unwrap().mode() & 0o777, 0o600);
}
