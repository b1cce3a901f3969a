//! Nothing is published that a power cut could still take back from the application's file: the order of the daemon's
//! system calls, seen by strace.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::process::Process;
use rusqlite::TransactionBehavior;
use rustix::process::Signal;

use super::support::{World, await_published, eventually, s};

/// Traces every thread of a process until it is dropped.
pub(super) struct Trace {
    strace: Process,
    log: PathBuf,
}

impl Trace {
    /// `more` are further options of strace.
    pub(super) fn attach(pid: u32, folder: &Path, more: &[&str]) -> Self {
        let (log, said) = (folder.join("calls"), folder.join("strace"));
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
        command.args(more).arg("-o").arg(&log).args(["-p", &pid.to_string()]).stdin(Stdio::null());
        command.stderr(std::fs::File::create(&said).expect("a log"));
        let strace = Process::spawn(&mut command, "strace").expect("strace");
        eventually("every thread is traced", s(20), || {
            let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("threads").count();
            let said = std::fs::read_to_string(&said).expect("readable");
            let traced = said.matches(" attached").count();
            // the first line may tell of the process with all of its threads
            if traced >= threads || said.contains(&format!("with {threads} threads")) { Ok(()) } else { Err(said) }
        });
        Self { strace, log }
    }

    /// Lets go of the process; the calls in the order in which they began or, where others came between, went on.
    fn calls(mut self) -> Vec<String> {
        self.strace.signal(Signal::INT).expect("sent");
        self.strace.wait(s(20)).expect("it ends");
        let text = std::fs::read(&self.log).expect("a log");
        String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()
    }
}

/// Seconds since the epoch, as strace writes them.
fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs_f64()
}

/// Commits an event as better-sqlite3 does, without a sync. Whether the log was on disk, up to a place behind this commit,
/// before the first bytes of the event went to the socket.
fn is_on_disk_when_sent(barrier: bool) -> bool {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.barrier", barrier);
    node.start().expect("up");
    let mut application = application::open(&node.database()).expect("open");
    application.pragma_update(None, "synchronous", "NORMAL").expect("set");
    // connected, and the stream is there
    application::insert_all(&mut application, &[NewEvent::asset("evt-0", "warm", 1, "a pump")]).expect("committed");
    await_published(&node, 1, s(20));

    let trace = Trace::attach(node.daemon().expect("it runs").id(), node.dir(), &[]);
    let transaction = application.transaction_with_behavior(TransactionBehavior::Immediate).expect("begun");
    // from here until the commit nobody else writes to the log: what the daemon writes later stands behind the event
    let begun = now();
    transaction
        .execute_batch(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json) VALUES ('evt-1', 'asset', 'witness', 1, 'asset.created', 1, '{}')",
        )
        .expect("inserted");
    transaction.commit().expect("committed");
    await_published(&node, 2, s(20));
    let calls = trace.calls();
    let at = |call: &str| call.split_whitespace().nth(1).and_then(|t| t.parse::<f64>().ok()).unwrap_or(0.0);
    let calls: Vec<String> = calls.into_iter().filter(|call| at(call) >= begun).collect();
    let sent = calls.iter().position(|call| call.contains("<socket:") && call.contains("events.asset.witness."));
    let sent = sent.unwrap_or_else(|| panic!("the event was not seen on the socket: {calls:#?}"));
    let written = calls[..sent].iter().position(|call| call.contains("pwrite64(") && call.contains("app.db-wal"));
    let written = written.unwrap_or_else(|| panic!("a lease is written before the event goes out: {calls:#?}"));
    let is_sync = |call: &String| {
        let is_log = call.contains("sync(") && call.contains("app.db-wal") || call.contains("sync resumed>");
        is_log && call.contains("= 0")
    };
    calls[written..sent].iter().any(is_sync)
}

#[test]
fn the_log_is_on_disk_before_the_first_byte_of_an_event_goes_out() {
    assert!(is_on_disk_when_sent(true));
}

#[test]
fn without_the_barrier_an_event_does_not_wait_for_the_disk() {
    assert!(!is_on_disk_when_sent(false));
}

#[test]
fn a_disk_that_fails_a_sync_ends_the_daemon_before_it_sends_what_may_be_lost() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let mut application = application::open(&node.database()).expect("open");
    application::insert_all(&mut application, &[NewEvent::asset("evt-0", "warm", 1, "a pump")]).expect("committed");
    await_published(&node, 1, s(20));
    let inject = ["-e", "inject=fdatasync:error=EIO"];
    let trace = Trace::attach(node.daemon().expect("it runs").id(), node.dir(), &inject);
    application::insert_all(&mut application, &[NewEvent::asset("evt-1", "late", 1, "a pump")]).expect("committed");
    let end = node.daemon().expect("it runs").wait(s(20)).expect("it ends");
    drop(trace);
    assert_eq!(end.code(), Some(69), "{}", node.log());
    assert!(node.log().contains("cannot be synced to its disk"), "{}", node.log());
    assert_eq!(world.client().count("EVENTS").expect("counted"), 1, "the second one waits for a disk that works");

    node.start().expect("up again");
    await_published(&node, 2, s(20));
    const ONCE: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count = 1";
    assert_eq!(application::query_i64(&node.database(), ONCE).expect("readable"), 2);
}
