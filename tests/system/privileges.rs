//! A daemon started by root drops its privileges and runs as the owner of the database.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;

use super::support::{World, await_published, await_status, eventually, run, s};

const NOBODY: u32 = 65_534;

/// Returns a field of the daemon's `/proc/PID/status`.
fn proc_status(node: &mut Node, name: &str) -> String {
    let id = node.daemon().expect("started").id();
    let status = std::fs::read_to_string(format!("/proc/{id}/status")).expect("the daemon is running");
    let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("the field exists");
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn chmod(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).expect("permissions set");
}

/// Starts an HTTP handler that accepts every event. Returns its URL and a counter of signed requests.
fn spawn_handler() -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}/outbox", listener.local_addr().expect("its address"));
    let signed = Arc::new(AtomicUsize::new(0));
    let count = signed.clone();
    std::thread::spawn(move || {
        for connection in listener.incoming() {
            let mut request = BufReader::new(connection.expect("a connection"));
            let mut line = String::new();
            let mut length = 0;
            while request.read_line(&mut line).expect("a header line") > 2 {
                let header = line.to_ascii_lowercase();
                if let Some(bytes) = header.strip_prefix("content-length:") {
                    length = bytes.trim().parse().expect("a length");
                }
                count.fetch_add(usize::from(header.starts_with("webhook-signature: v1,")), Ordering::Relaxed);
                line.clear();
            }
            std::io::copy(&mut request.by_ref().take(length), &mut std::io::sink()).expect("a body");
            let response = b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n";
            request.get_mut().write_all(response).expect("response sent");
        }
    });
    (url, signed)
}

#[test]
fn daemon_drops_root_but_keeps_its_secrets_socket_and_low_port() {
    let mut world = World::with_server_config(
        "authorization { users: [ { user: app, password: s3cr3t }, { user: admin, password: pw } ] }\nno_auth_user: admin",
    );
    chmod(world.path(), 0o711);
    let [password, secret, sockets] = ["password", "secret", "sockets"].map(|name| world.path().join(name));
    for (file, text) in [(&password, "s3cr3t"), (&secret, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw")] {
        std::fs::write(file, text).expect("written");
        chmod(file, 0o600);
    }
    std::fs::create_dir(&sockets).expect("a directory that only root can write");
    let mut node = world.bare_node("plant-a");
    chown(node.dir(), Some(NOBODY), Some(NOBODY)).expect("chown");
    node.init(&["--example"]).expect("db init");
    let low_port =
        (600..1_024).find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok()).expect("a free privileged port");
    node.set("http.listen", format!("127.0.0.1:{low_port}"));
    node.set("admin.socket", sockets.join("s").display().to_string());
    node.set("nats.user", "app").set("nats.password_file", password.display().to_string());
    let (url, signed) = spawn_handler();
    let handler = format!("event_type = '*'\napply = 'http'\nurl = '{url}'\nsecret_file = '{}'", secret.display());
    let handler: toml::Table = handler.parse().expect("TOML");
    node.set("inbox.enabled", true).set("inbox.own_events", "apply");
    node.set("inbox.handler", vec![toml::Value::Table(handler)]);
    node.start().expect("up");

    assert_eq!(proc_status(&mut node, "Uid:"), "65534 65534 65534 65534", "{}", node.log());
    assert_eq!(proc_status(&mut node, "Gid:"), "65534 65534 65534 65534");
    assert_eq!(proc_status(&mut node, "CapPrm:"), "0000000000000400", "only CAP_NET_BIND_SERVICE is kept");
    assert_eq!(
        (proc_status(&mut node, "CapEff:"), proc_status(&mut node, "NoNewPrivs:")),
        ("0000000000000400".into(), "1".into())
    );
    assert!(node.log().contains("dropped root privileges and switched to the owner"), "{}", node.log());

    let mut events = EventGenerator::new("asset", 5);
    world.application(&node).commit(&events.take(20)).expect("committed");
    await_published(&node, 20, s(30));
    eventually("20 signed events", s(30), || match signed.load(Ordering::Relaxed) {
        20.. => Ok(()),
        count => Err(format!("{count}; {}", node.log())),
    });
    for suffix in ["", "-wal", "-shm", ".outboxd.lock"] {
        let file = node.dir().join(format!("app.db{suffix}"));
        assert_eq!(std::fs::metadata(&file).expect("the file exists").uid(), NOBODY, "{}", file.display());
    }

    // Reconnecting needs the password again.
    world.nats.stop().expect("stopped");
    world.application(&node).commit(&events.take(20)).expect("committed");
    world.nats.restart().expect("restarted");
    await_published(&node, 40, s(30));

    // A reload rereads the secrets, this time without root privileges.
    node.set("http.hosts", vec!["other"]).write_config().expect("written");
    for (key, file) in [("nats.password_file", &password), ("secret_file", &secret)] {
        let rejected = node.cli(&["reload"]).expect("reload");
        let fix = format!("chgrp {NOBODY} {0} && chmod g+r {0}", file.display());
        assert_eq!(rejected.code, Some(78), "{rejected:?}");
        assert!(rejected.stderr.contains(key) && rejected.stderr.contains(&fix), "{rejected:?}");
        let fixed = std::process::Command::new("sh").args(["-c", &fix]).status().expect("sh");
        assert!(fixed.success());
    }
    run(&node, "reload");
    assert_eq!(node.http_address().expect("an HTTP address"), format!("127.0.0.1:{low_port}"));
    world.application(&node).commit(&events.take(20)).expect("committed");
    await_published(&node, 60, s(30));
    assert_eq!(node.stop(s(20)).expect("the daemon exits").code(), Some(0), "{}", node.log());
}

#[test]
fn daemon_runs_as_the_owner_of_a_captured_file_and_waits_while_that_is_read_only() {
    let world = World::new();
    chmod(world.path(), 0o711);
    let mut node = world.bare_node("shop");
    let file = node.database();
    let script = "PRAGMA journal_mode = wal; CREATE TABLE notes (id INTEGER PRIMARY KEY); INSERT INTO notes VALUES (1)";
    rusqlite::Connection::open(&file).expect("opened").execute_batch(script).expect("executed");
    for path in [node.dir(), &file] {
        chown(path, Some(NOBODY), Some(NOBODY)).expect("chown");
    }
    chmod(&file, 0o444);
    node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["notes"]);
    node.set("capture.backfill", true).start().expect("up");
    assert_eq!(proc_status(&mut node, "Uid:"), "65534 65534 65534 65534", "{}", node.log());
    await_status(&node, "the reason", s(30), |status| {
        status["capture"]["log"]["problem"].as_str().is_some_and(|problem| problem.contains("with mode 0444"))
    });
    assert!(!node.dir().join("app.db-shm").exists());
    chmod(&file, 0o644);
    await_status(&node, "the row", s(30), |status| status["outbox"]["published"] == 1);

    // Without the daemon, `status` looks for unread changes itself.
    node.stop(s(20)).expect("stopped");
    chmod(&file, 0o444);
    node.cli(&["status"]).expect("status");
    assert!(!node.dir().join("app.db-shm").exists());
}

#[test]
fn another_users_file_is_opened_only_if_its_sidecars_stay_writable() {
    let world = World::new();
    chmod(world.path(), 0o711);
    let mut node = world.bare_node("shop");
    let dir = world.path().join("application");
    let file = dir.join("shop.db");
    std::fs::create_dir(&dir).expect("a directory");
    let script = "PRAGMA journal_mode = wal; CREATE TABLE notes (id INTEGER PRIMARY KEY)";
    chown(node.dir(), Some(NOBODY), Some(NOBODY)).expect("chown");
    node.set("database.path", "outboxd.db").set("capture.database", file.display().to_string());
    node.set("capture.tables", vec!["notes"]).write_config().expect("written");
    node.init(&[]).expect("db init");
    // Without the application's file, the daemon switches to the owner of its own.
    node.start().expect("up");
    let new = dir.join("new.db");
    rusqlite::Connection::open(&new).expect("opened").execute_batch(script).expect("executed");
    chmod(&dir, 0o777);
    chmod(&new, 0o664);
    std::fs::rename(&new, &file).expect("renamed");
    await_status(&node, "the reason", s(30), |status| {
        status["capture"]["log"]["problem"].as_str().is_some_and(|problem| problem.contains("could not write the -wal"))
    });
    assert!(!dir.join("shop.db-shm").exists());
    chown(&file, None, Some(NOBODY)).expect("chown");
    await_status(&node, "the capture", s(30), |status| status["capture"]["external"]["tables"] == 1);
}

#[test]
fn daemon_stays_root_if_root_owns_the_database() {
    let world = World::new();
    let mut node = world.started_node("plant-a");
    assert_eq!(proc_status(&mut node, "Uid:"), "0 0 0 0");
}
