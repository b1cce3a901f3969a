//! A maintenance and a shutdown wait until the reader has closed the application's file.

use std::fs::File;
use std::process::{Command, Stdio};

use outboxd_lab::process::Process;
use outboxd_store::sqlite::connection::sidecar;
use rusqlite::Connection;
use rustix::process::Signal;

use super::{NOTES, Shop, TIMEOUT, eventually};
use crate::support::await_log;

const WAITING: &str = "waiting for the capture to close the application's file";

impl Shop {
    /// Returns a daemon whose reader hangs as on a slow disk. The journal is a FIFO, which blocks `open`.
    fn with_blocked_reader() -> Self {
        let mut shop = Self::without_file();
        shop.node.start().expect("start daemon");
        let database = shop.node.database();
        let created = Command::new("mkfifo").arg(sidecar(&database, "-journal")).status().expect("run mkfifo");
        assert!(created.success());
        let prepared = shop.node.dir().join("prepared.db");
        Connection::open(&prepared).expect("create file").execute_batch(NOTES).expect("create table");
        std::fs::rename(prepared, &database).expect("move file in");
        let descriptors = format!("/proc/{}/fd", shop.node.daemon().expect("daemon").id());
        eventually("the reader to open the file", TIMEOUT, || {
            let mut links = std::fs::read_dir(&descriptors).expect("list descriptors").flatten();
            links.find(|link| link.path().read_link().is_ok_and(|file| file.ends_with("app.db"))).ok_or("not open")
        });
        shop
    }

    /// Lets the reader go on. The caller keeps the FIFO open.
    fn unblock_reader(&self) -> File {
        let fifo = self.node.dir().join("fifo");
        std::fs::rename(sidecar(&self.node.database(), "-journal"), &fifo).expect("move FIFO");
        File::options().read(true).write(true).open(fifo).expect("open FIFO")
    }

    fn await_logged(&self, text: &str) {
        await_log(&self.node, text, TIMEOUT);
    }

    /// Starts a maintenance, and returns when the daemon has been waiting for its reader for a while.
    fn request_maintenance(&self) -> Process {
        let mut command = self.node.command(&["maintenance", "--", "touch", "ran"]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let maintenance = Process::spawn(&mut command, "outboxd maintenance").expect("start maintenance");
        self.await_logged(WAITING);
        maintenance
    }

    fn has_run_command(&self) -> bool {
        self.node.dir().join("ran").exists()
    }
}

#[test]
fn maintenance_runs_its_command_only_after_the_file_is_closed() {
    let mut shop = Shop::with_blocked_reader();
    let mut maintenance = shop.request_maintenance();
    shop.node.signal(Signal::HUP).expect("reload");
    super::await_status(&shop.node, "the reload", TIMEOUT, |status| status["config"]["last_reload"] != "none");
    assert!(!shop.has_run_command());
    let _fifo = shop.unblock_reader();
    assert!(maintenance.wait(TIMEOUT).expect("maintenance ends").success());
    assert!(shop.has_run_command());
}

#[test]
fn capture_resumes_after_a_maintenance_has_given_up() {
    let shop = Shop::with_blocked_reader();
    shop.request_maintenance().kill().expect("kill maintenance");
    let _fifo = shop.unblock_reader();
    shop.await_logged("resumed after maintenance");
    shop.await_count("SELECT count(*) > 0 FROM sqlite_master WHERE type = 'trigger'", 1);
    shop.execute("INSERT INTO notes VALUES (1, 'first')");
    shop.assert_replay_equals_table();
    assert!(!shop.has_run_command());
}

#[test]
fn shutdown_waits_until_the_file_is_closed() {
    let mut shop = Shop::with_blocked_reader();
    shop.node.signal(Signal::TERM).expect("stop");
    shop.await_logged(WAITING);
    assert_eq!(shop.node.daemon().expect("daemon").try_wait(), None);
    let _fifo = shop.unblock_reader();
    let status = shop.node.daemon().expect("daemon").wait(TIMEOUT).expect("daemon exits");
    assert!(status.success(), "{}", shop.node.log());
}

#[test]
fn second_signal_ends_the_wait() {
    let mut shop = Shop::with_blocked_reader();
    shop.node.signal(Signal::TERM).expect("stop");
    shop.await_logged(WAITING);
    assert_eq!(shop.node.stop(TIMEOUT).expect("daemon exits").code(), Some(1));
    shop.await_logged("received another stop request");
}
