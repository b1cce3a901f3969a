//! The `sd_notify` protocol. A datagram socket stands in for systemd and records each message with its arrival time.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use outboxd_lab::application::{self, EventGenerator};
use rustix::process::Signal;

use super::support::{World, assert_delivered, await_published, eventually, s};

/// The watchdog timeout in these tests.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
struct FakeSystemd {
    messages: Arc<Mutex<Vec<(Instant, String)>>>,
}

impl FakeSystemd {
    /// Receives messages on a background thread until the test process exits.
    fn spawn(socket: UnixDatagram) -> Self {
        let messages = Arc::new(Mutex::new(Vec::new()));
        let shared = messages.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 2_048];
            while let Ok(size) = socket.recv(&mut buffer) {
                let text = String::from_utf8_lossy(&buffer[..size]).into_owned();
                shared.lock().expect("not poisoned").push((Instant::now(), text));
            }
        });
        Self { messages }
    }

    fn bind(path: &std::path::Path) -> Self {
        Self::spawn(UnixDatagram::bind(path).expect("a socket"))
    }

    fn received(&self) -> Vec<(Instant, String)> {
        self.messages.lock().expect("not poisoned").clone()
    }

    /// Waits for a message that contains `needle`, and returns its arrival time.
    fn await_message(&self, needle: &str, timeout: Duration) -> Instant {
        eventually(&format!("the message {needle:?}"), timeout, || {
            let received = self.received();
            received
                .iter()
                .find(|(_, text)| text.contains(needle))
                .map(|(at, _)| *at)
                .ok_or_else(|| format!("{received:?}"))
        })
    }

    /// Returns the longest gap between watchdog pings from `from` to `until`.
    fn longest_silence(&self, from: Instant, until: Instant) -> Duration {
        let pings =
            self.received().into_iter().filter(|(at, text)| text.contains("WATCHDOG=1") && *at > from && *at < until);
        let instants: Vec<Instant> = std::iter::once(from).chain(pings.map(|(at, _)| at)).chain([until]).collect();
        instants.windows(2).map(|pair| pair[1] - pair[0]).max().expect("at least two instants")
    }
}

#[test]
fn watchdog_and_status_continue_while_nats_is_frozen_and_the_database_locked() {
    let mut world = World::new();
    let socket = world.path().join("notify");
    let systemd = FakeSystemd::bind(&socket);
    let mut node = world.node("plant-a");
    node.set_env("NOTIFY_SOCKET", socket.to_str().expect("UTF-8")).set_env("WATCHDOG_USEC", "2000000");
    node.start().expect("daemon starts");
    let ready = systemd.await_message("READY=1", s(20));
    world.application(&node).commit(&EventGenerator::new("a", 3).take(30)).expect("committed");
    await_published(&node, 30, s(20));

    // The acks arrive while the database is locked, and it stays locked for longer than any loop's stall limit.
    world.nats.freeze().expect("frozen");
    world.application(&node).commit(&EventGenerator::new("b", 3).take(30)).expect("committed");
    systemd.await_message("waiting for NATS", s(30));
    let lock = application::open(&node.database()).expect("a connection");
    lock.execute_batch("BEGIN IMMEDIATE").expect("locked");
    world.nats.thaw().expect("thawed");
    let locked = systemd.await_message("holds the database write lock", s(20));
    let deadline = locked + s(30);
    eventually("the lock held for 30 s", s(60), || if Instant::now() > deadline { Ok(()) } else { Err("not yet") });
    assert!(node.daemon().expect("started").try_wait().is_none(), "the daemon is still running");
    lock.execute_batch("ROLLBACK").expect("released");
    await_published(&node, 60, s(60));
    assert_delivered(&world);
    let silence = systemd.longest_silence(ready, Instant::now());
    assert!(silence < WATCHDOG_TIMEOUT, "{silence:?} without a ping");
    assert!(node.stop(s(30)).expect("daemon exits").success());
    systemd.await_message("STOPPING=1", s(5));
}

#[test]
fn ready_is_sent_after_startup_checks_and_after_a_rejected_reload() {
    let world = World::new();
    let socket = world.path().join("notify");
    let systemd = FakeSystemd::bind(&socket);
    let mut node = world.bare_node("plant-a");
    node.set_env("NOTIFY_SOCKET", socket.to_str().expect("UTF-8"));
    node.spawn().expect("started");
    assert_eq!(
        node.daemon().expect("started").wait(s(30)).expect("daemon exits").code(),
        Some(69),
        "there is no database"
    );
    node.init(&[]).expect("db init");
    let good = node.config_text();
    node.write_config_text("[relay]\nbatchh = 3\n").expect("written");
    node.spawn().expect("started");
    assert_eq!(
        node.daemon().expect("started").wait(s(30)).expect("daemon exits").code(),
        Some(78),
        "the configuration is invalid"
    );
    let early = systemd.received();
    assert!(!early.iter().any(|(_, text)| text.contains("READY=1")), "{early:?}");

    node.start().expect("daemon starts");
    systemd.await_message("READY=1", s(10));
    node.write_config_text(&format!("{good}\n[relay\n")).expect("written");
    node.signal(Signal::HUP).expect("sent");
    systemd.await_message("the last reload was rejected", s(20));
    let messages: Vec<String> = systemd.received().into_iter().map(|(_, text)| text).collect();
    let position_of = |what: &str| messages.iter().position(|text| text.starts_with(what)).expect(what);
    // READY must carry the complete status, because another reload may start before the next status update.
    let rejection =
        messages.iter().position(|text| text.contains("the last reload was rejected")).expect("already received");
    assert!(messages[rejection].starts_with("READY=1\nSTATUS=running; "), "{messages:?}");
    assert!(position_of("RELOADING=1\nMONOTONIC_USEC=") < rejection, "{messages:?}");
    assert!(!messages.iter().any(|text| text == "WATCHDOG=1"), "the watchdog is not enabled: {messages:?}");
}

#[test]
fn abstract_socket_foreign_watchdog_pid_and_missing_socket_are_handled() {
    let world = World::new();
    let name = format!("outboxd-{}", world.nats.port());
    let address = SocketAddr::from_abstract_name(&name).expect("a name");
    let systemd = FakeSystemd::spawn(UnixDatagram::bind_addr(&address).expect("a socket"));
    let mut node = world.node("plant-a");
    let name = format!("@{name}");
    node.set_env("NOTIFY_SOCKET", &name).set_env("WATCHDOG_USEC", "500000").set_env("WATCHDOG_PID", "1");
    node.start().expect("daemon starts");
    systemd.await_message("connected to NATS", s(20));
    assert!(node.stop(s(30)).expect("daemon exits").success());
    systemd.await_message("STOPPING=1", s(5));
    let received = systemd.received();
    assert!(
        !received.iter().any(|(_, text)| text.contains("WATCHDOG")),
        "WATCHDOG_PID names another process: {received:?}"
    );

    node.set_env("NOTIFY_SOCKET", "/nonexistent/notify");
    node.start().expect("daemon starts without a listener");
    world.application(&node).commit(&EventGenerator::new("a", 1).take(1)).expect("committed");
    await_published(&node, 1, s(20));
}
