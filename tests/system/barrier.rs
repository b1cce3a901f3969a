//! The durability barrier: no event is published or sent to a webhook while a power failure could still roll it back.
//!
//! The tests check the order of the daemon's system calls with strace.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use outboxd_lab::receiver::Receiver;
use rusqlite::TransactionBehavior;
use rustix::process::Signal;

use super::support::webhooks::Site;
use super::support::{World, await_published, eventually, query_i64, s};

/// Traces every thread of a process until it is dropped.
pub(super) struct Trace {
    strace: Process,
    log: PathBuf,
}

impl Trace {
    /// Attaches strace to a process and waits until all its threads are traced.
    pub(super) fn attach(pid: u32, dir: &Path, extra_options: &[&str]) -> Self {
        let log = dir.join("calls");
        let stderr = dir.join("strace");
        let mut command = Command::new("strace");
        command.args([
            "-f",
            "-ttt",
            "-y",
            "-s",
            "4096",
            "-e",
            "trace=fsync,fdatasync,pwrite64,write,writev,sendto,sendmsg",
        ]);
        command.args(extra_options).arg("-o").arg(&log).args(["-p", &pid.to_string()]).stdin(Stdio::null());
        command.stderr(std::fs::File::create(&stderr).expect("a log"));
        let strace = Process::spawn(&mut command, "strace").expect("strace");
        eventually("every thread is traced", s(20), || {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("threads").count();
            let messages = std::fs::read_to_string(&stderr).expect("readable");
            let traced = messages.matches(" attached").count();
            // strace may report all threads in a single line.
            let is_attached = traced >= threads || messages.contains(&format!("with {threads} threads"));
            if is_attached { Ok(()) } else { Err(messages) }
        });
        Self { strace, log }
    }

    /// Detaches and returns the calls in the order in which they started. A call that overlaps with another has a
    /// second, "resumed" line.
    fn calls(mut self) -> Vec<String> {
        self.strace.signal(Signal::INT).expect("sent");
        self.strace.wait(s(20)).expect("strace exits");
        let text = std::fs::read(&self.log).expect("a log");
        String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()
    }
}

/// Returns the seconds since the Unix epoch, in which strace logs its timestamps.
fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs_f64()
}

/// Starts the daemon and commits an event without a sync, as better-sqlite3 does. Returns the daemon's calls from that
/// transaction until it writes `marker` to a socket.
fn calls_before_send(node: &mut Node, barrier: bool, marker: &str) -> Vec<String> {
    node.set("relay.barrier", barrier);
    node.start().expect("up");
    let mut application = application::open(&node.database()).expect("open");
    application.pragma_update(None, "synchronous", "NORMAL").expect("set");
    // Publish a first event, so that the daemon is connected and the stream exists.
    application::insert_all(&mut application, &[NewEvent::asset("evt-0", "warm", 1, "a pump")]).expect("committed");
    await_published(node, 1, s(20));

    let trace = Trace::attach(node.daemon().expect("the daemon is running").id(), node.dir(), &[]);
    let transaction = application.transaction_with_behavior(TransactionBehavior::Immediate).expect("begun");
    // This transaction holds the write lock, so whatever the daemon writes from here on follows the event in the WAL.
    let start = now();
    transaction
        .execute_batch(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json) VALUES ('evt-1', 'asset', 'witness', 1, 'asset.created', 1, '{}')",
        )
        .expect("inserted");
    transaction.commit().expect("committed");
    await_published(node, 2, s(20));
    let calls = trace.calls();
    let timestamp = |call: &str| call.split_whitespace().nth(1).and_then(|t| t.parse::<f64>().ok()).unwrap_or(0.0);
    let mut calls: Vec<String> = calls.into_iter().filter(|call| timestamp(call) >= start).collect();
    let sent = calls.iter().position(|call| call.contains("<socket:") && call.contains(marker));
    calls.truncate(sent.unwrap_or_else(|| panic!("the event was not seen on the socket: {calls:#?}")));
    calls
}

fn is_completed_wal_sync(call: &str) -> bool {
    let is_wal_sync = call.contains("sync(") && call.contains("app.db-wal") || call.contains("sync resumed>");
    is_wal_sync && call.contains("= 0")
}

/// Returns whether the WAL was synced past an event's commit before the event was written to the broker's socket.
fn is_synced_before_send(barrier: bool) -> bool {
    let world = World::new();
    let calls = calls_before_send(&mut world.node("plant-a"), barrier, "events.asset.witness.");
    let written = calls.iter().position(|call| call.contains("pwrite64(") && call.contains("app.db-wal"));
    let written = written.unwrap_or_else(|| panic!("no lease was written before the event was sent: {calls:#?}"));
    calls[written..].iter().any(|call| is_completed_wal_sync(call))
}

/// Creates a node with a webhook that does not use TLS, so that strace can show its requests.
fn node_with_webhook(site: &Site) -> (Node, Receiver) {
    let mut node = site.node("plant-a");
    let receiver = Receiver::start().expect("a receiver");
    // With a long lease, no renewal syncs the WAL by coincidence.
    node.set("relay.lease", "10m").add_webhook("billing", &receiver.url());
    (node, receiver)
}

/// Like [`is_synced_before_send`], for a webhook, which takes no lease.
fn is_synced_before_request(barrier: bool) -> bool {
    let site = Site::new();
    let (mut node, _receiver) = node_with_webhook(&site);
    calls_before_send(&mut node, barrier, "ce-id: evt-1").iter().any(|call| is_completed_wal_sync(call))
}

#[test]
fn wal_is_synced_before_an_event_is_sent() {
    assert!(is_synced_before_send(true));
}

#[test]
fn event_is_sent_without_a_sync_when_the_barrier_is_off() {
    assert!(!is_synced_before_send(false));
}

#[test]
fn wal_is_synced_before_a_webhook_request_unless_the_barrier_is_off() {
    assert!(is_synced_before_request(true));
    assert!(!is_synced_before_request(false));
}

/// Starts the daemon, makes its syncs fail, commits a second event, and asserts that the daemon exits.
fn fail_sync_of_second_event(node: &mut Node) {
    node.start().expect("up");
    let mut application = application::open(&node.database()).expect("open");
    application::insert_all(&mut application, &[NewEvent::asset("evt-0", "warm", 1, "a pump")]).expect("committed");
    await_published(node, 1, s(20));
    let inject = ["-e", "inject=fdatasync:error=EIO"];
    let trace = Trace::attach(node.daemon().expect("the daemon is running").id(), node.dir(), &inject);
    application::insert_all(&mut application, &[NewEvent::asset("evt-1", "late", 1, "a pump")]).expect("committed");
    let status = node.daemon().expect("the daemon is running").wait(s(20)).expect("the daemon exits");
    drop(trace);
    assert_eq!(status.code(), Some(69), "{}", node.log());
    assert!(node.log().contains("cannot sync the WAL"), "{}", node.log());
}

#[test]
fn failed_sync_stops_the_daemon_before_a_webhook_request() {
    let site = Site::new();
    let (mut node, receiver) = node_with_webhook(&site);
    fail_sync_of_second_event(&mut node);
    assert_eq!(receiver.accepted_ids(), ["evt-0"], "the unsynced event was sent");

    node.start().expect("restarted");
    await_published(&node, 2, s(20));
    assert_eq!(receiver.accepted_ids(), ["evt-0", "evt-1"]);
}

#[test]
fn failed_sync_stops_the_daemon_before_it_sends() {
    let world = World::new();
    let mut node = world.node("plant-a");
    fail_sync_of_second_event(&mut node);
    assert_eq!(world.client().count("EVENTS").expect("counted"), 1, "the unsynced event was published");

    node.start().expect("restarted");
    await_published(&node, 2, s(20));
    const ONCE: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count = 1";
    assert_eq!(query_i64(&node, ONCE), 2);
}
