//! What a service manager sees of the daemon: a socket of ours stands in for systemd, and keeps the time of every
//! message.

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use outboxd_lab::application::{self, EventGenerator};
use rustix::process::Signal;

use super::support::{World, assert_proven, await_published, eventually, s};

/// The watchdog's limit in these tests.
const LIMIT: Duration = Duration::from_secs(2);

#[derive(Clone)]
struct Manager {
    messages: Arc<Mutex<Vec<(Instant, String)>>>,
}

impl Manager {
    /// Reads until the test ends.
    fn on(socket: UnixDatagram) -> Self {
        let messages = Arc::new(Mutex::new(Vec::new()));
        let kept = messages.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 2_048];
            while let Ok(size) = socket.recv(&mut buffer) {
                let text = String::from_utf8_lossy(&buffer[..size]).into_owned();
                kept.lock().expect("nobody panics with it").push((Instant::now(), text));
            }
        });
        Self { messages }
    }

    fn at(path: &std::path::Path) -> Self {
        Self::on(UnixDatagram::bind(path).expect("a socket"))
    }

    fn heard(&self) -> Vec<(Instant, String)> {
        self.messages.lock().expect("nobody panics with it").clone()
    }

    /// Waits for a message with these words; when it came.
    fn await_words(&self, words: &str, bound: Duration) -> Instant {
        eventually(&format!("the message {words:?}"), bound, || {
            let heard = self.heard();
            heard.iter().find(|(_, text)| text.contains(words)).map(|(at, _)| *at).ok_or_else(|| format!("{heard:?}"))
        })
    }

    /// The longest time without a ping between two instants.
    fn longest_silence(&self, from: Instant, until: Instant) -> Duration {
        let pings =
            self.heard().into_iter().filter(|(at, text)| text.contains("WATCHDOG=1") && *at > from && *at < until);
        let marks: Vec<Instant> = std::iter::once(from).chain(pings.map(|(at, _)| at)).chain([until]).collect();
        marks.windows(2).map(|pair| pair[1] - pair[0]).max().expect("two marks at least")
    }
}

#[test]
fn it_pings_and_says_what_it_waits_for_while_nats_is_frozen_and_the_database_locked() {
    let mut world = World::new();
    let socket = world.path().join("notify");
    let manager = Manager::at(&socket);
    let mut node = world.node("plant-a");
    node.set_env("NOTIFY_SOCKET", socket.to_str().expect("UTF-8")).set_env("WATCHDOG_USEC", "2000000");
    node.start().expect("up");
    let ready = manager.await_words("READY=1", s(20));
    world.application(&node).commit(&EventGenerator::new("a", 3).take(30)).expect("committed");
    await_published(&node, 30, s(20));

    // events in flight whose acks come when nobody may write them down: longer than any loop may take for a round
    world.nats.freeze().expect("frozen");
    world.application(&node).commit(&EventGenerator::new("b", 3).take(30)).expect("committed");
    manager.await_words("waiting for NATS", s(30));
    let lock = application::open(&node.database()).expect("a connection");
    lock.execute_batch("BEGIN IMMEDIATE").expect("the lock");
    world.nats.thaw().expect("thawed");
    let locked = manager.await_words("holds the write lock", s(20));
    let long = locked + s(30);
    eventually("half a minute with the lock", s(60), || if Instant::now() > long { Ok(()) } else { Err("not yet") });
    assert!(node.daemon().expect("started").try_wait().is_none(), "it runs on");
    lock.execute_batch("ROLLBACK").expect("free");
    await_published(&node, 60, s(60));
    assert_proven(&world);
    let silence = manager.longest_silence(ready, Instant::now());
    assert!(silence < LIMIT, "{silence:?} without a ping");
    assert!(node.stop(s(30)).expect("it ends").success());
    manager.await_words("STOPPING=1", s(5));
}

#[test]
fn ready_comes_after_the_database_was_checked_and_in_every_case_after_a_reload() {
    let world = World::new();
    let socket = world.path().join("notify");
    let manager = Manager::at(&socket);
    let mut node = world.bare_node("plant-a");
    node.set_env("NOTIFY_SOCKET", socket.to_str().expect("UTF-8"));
    node.spawn().expect("started");
    assert_eq!(node.daemon().expect("started").wait(s(30)).expect("it ends").code(), Some(69), "there is no database");
    node.init(&[]).expect("db init");
    let good = node.config_text();
    node.write_config_text("[relay]\nbatchh = 3\n").expect("written");
    node.spawn().expect("started");
    assert_eq!(node.daemon().expect("started").wait(s(30)).expect("it ends").code(), Some(78), "a bad configuration");
    let early = manager.heard();
    assert!(!early.iter().any(|(_, text)| text.contains("READY=1")), "{early:?}");

    node.start().expect("up");
    manager.await_words("READY=1", s(10));
    node.write_config_text(&format!("{good}\n[relay\n")).expect("written");
    node.signal(Signal::HUP).expect("sent");
    manager.await_words("the last reload was rejected", s(20));
    let words: Vec<String> = manager.heard().into_iter().map(|(_, text)| text).collect();
    let place = |what: &str| words.iter().position(|text| text.starts_with(what)).expect(what);
    // the whole line at once: another reload may come before the next look at it
    let told = words.iter().position(|text| text.contains("the last reload was rejected")).expect("awaited");
    assert!(words[told].starts_with("READY=1\nSTATUS=running; "), "{words:?}");
    assert!(place("RELOADING=1\nMONOTONIC_USEC=") < told, "{words:?}");
    assert!(!words.iter().any(|text| text == "WATCHDOG=1"), "nobody asked for pings: {words:?}");
}

#[test]
fn an_abstract_socket_is_served_a_foreign_watchdog_is_not_and_a_dead_manager_is_no_error() {
    let world = World::new();
    let name = format!("outboxd-{}", world.nats.port());
    let address = SocketAddr::from_abstract_name(&name).expect("a name");
    let manager = Manager::on(UnixDatagram::bind_addr(&address).expect("a socket"));
    let mut node = world.node("plant-a");
    let name = format!("@{name}");
    node.set_env("NOTIFY_SOCKET", &name).set_env("WATCHDOG_USEC", "500000").set_env("WATCHDOG_PID", "1");
    node.start().expect("up");
    manager.await_words("connected to NATS", s(20));
    assert!(node.stop(s(30)).expect("it ends").success());
    manager.await_words("STOPPING=1", s(5));
    let heard = manager.heard();
    assert!(
        !heard.iter().any(|(_, text)| text.contains("WATCHDOG")),
        "it is another process that is watched: {heard:?}"
    );

    node.set_env("NOTIFY_SOCKET", "/nonexistent/notify");
    node.start().expect("up without anybody who listens");
    world.application(&node).commit(&EventGenerator::new("a", 1).take(1)).expect("committed");
    await_published(&node, 1, s(20));
}
