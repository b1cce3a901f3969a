//! A reader that may not write the -shm file looks like a wrong mount to a daemon that gets no lease.

use std::os::unix::fs::{MetadataExt, chown};
use std::process::Command;

use super::*;

const READER: &str = "A reader that may not write the -shm file";

/// Returns a command under which root gets no lease on another user's file, and cannot switch to that user.
fn without_lease() -> Command {
    let mut command = isolated_command("setpriv");
    command.args(["--bounding-set", "-lease,-setuid,-setgid"]);
    command
}

impl Host {
    fn spawn_without_lease(&mut self) {
        chown(&self.database, Some(1234), Some(1234)).expect("change the owner");
        self.node.spawn_under(without_lease()).expect("start daemon");
    }

    /// Leaves ten notes and the events of `emit` in the WAL, and lets a reader connect first.
    fn start_reader_after_crash(&self, emit: &str) -> Application {
        let mut application = self.start_application(Mount::Directory);
        application.run(&format!("{TEN_NOTES} {emit}"));
        drop(application);
        self.start_application(Mount::ReadOnlyDirectory)
    }

    fn marker(&self) -> String {
        std::fs::read_to_string(sidecar(&self.database, ".outboxd.separate")).unwrap_or_default()
    }

    fn await_suspicion(&self) {
        eventually("the marker", TIMEOUT, || if self.marker().is_empty() { Err(self.node.log()) } else { Ok(()) });
    }

    /// Runs a shell command with the database as `$0`.
    fn run_on_file(&self, script: &str) {
        let status = isolated_command("sh").args(["-c", script]).arg(&self.database).status().expect("run the shell");
        assert!(status.success(), "{script}");
    }

    fn change_file(&self, script: &str) {
        self.run_on_file(script);
        self.await_check();
    }

    /// Waits until the daemon has recorded the database's current ctime.
    fn await_check(&self) {
        eventually("a check of the file", TIMEOUT, || {
            let file = self.database.metadata().expect("a database");
            let changed = format!("\"changed\":{}{:09}", file.ctime(), file.ctime_nsec());
            if self.marker().contains(&changed) { Ok(()) } else { Err(self.node.log()) }
        });
    }

    fn wals_set_aside(&self) -> usize {
        orphaned_wal::of_database(&self.database).len()
    }
}

#[test]
fn daemon_continues_beside_a_reader_once_the_application_has_stayed_and_committed() {
    for mut host in [Host::inline(), Host::tenants()] {
        let _reader = host.start_reader_after_crash(EMIT);
        host.spawn_without_lease();
        host.await_suspicion();
        host.await_log(READER);
        let mut application = host.start_application(Mount::Directory);
        application.run(EMIT);
        host.await_events(2);
        assert_eq!((application.run(CHECK).as_str(), host.wals_set_aside()), ("ok|10", 0));
    }
}

#[test]
fn capture_installs_its_triggers_beside_a_reader_once_the_application_has_stayed_and_committed() {
    let mut host = Host::external("wal");
    let _reader = host.start_reader_after_crash("");
    host.spawn_without_lease();
    host.await_report(READER, true);
    host.change_file(r#"touch "$0""#);
    let mut application = host.start_application(Mount::Directory);
    application.run(TEN_NOTES);
    host.await_report(READER, false);
    await_status(&host.node, "the capture", TIMEOUT, |status| status["capture"]["external"]["tables"] == 1);
    application.run(TEN_NOTES);
    host.await_events(10);
    assert_eq!((application.run(CHECK).as_str(), host.wals_set_aside()), ("ok|30", 0));
}

#[test]
fn command_ends_the_wait_that_a_stopped_daemon_has_left() {
    let mut host = Host::inline();
    let _reader = host.start_reader_after_crash(EMIT);
    host.spawn_without_lease();
    host.await_suspicion();
    host.node.stop(TIMEOUT).expect("stop daemon");
    let mut application = host.start_application(Mount::Directory);
    host.assert_refused("db prune", READER);
    application.run(TEN_NOTES);
    run(&host.node, "db prune");
    assert_eq!(host.marker(), "");
}

#[test]
fn owner_is_not_stopped_by_a_reader() {
    let mut host = Host::inline();
    let _reader = host.start_reader_after_crash(EMIT);
    host.start_daemon();
    host.await_events(1);
    assert!(!host.node.log().contains(READER), "{}", host.node.log());
}

#[test]
fn wal_beside_a_reader_outlasts_new_timestamps_checkpoints_and_restarts() {
    const CHECKPOINT: &str = r#"sqlite3 "$0" "SELECT count(*) FROM notes; PRAGMA wal_checkpoint" > /dev/null"#;
    let mut host = Host::inline();
    let reader = host.start_reader_after_crash(EMIT);
    host.spawn_without_lease();
    host.await_suspicion();
    for script in [r#"touch "$0""#, r#"chmod g+w "$0""#, r#"cp -p "$0" "$0.copy" && cp -p "$0.copy" "$0""#] {
        host.request(TEN_NOTES);
        host.change_file(r#"touch "$0"*"#);
        host.change_file(script);
    }
    for script in [r#"touch "$0""#, CHECKPOINT] {
        host.node.stop(TIMEOUT).expect("stop daemon");
        host.run_on_file(script);
        host.spawn_without_lease();
        host.await_check();
    }
    host.request(TEN_NOTES);
    host.change_file(r#"touch "$0""#);
    host.change_file(CHECKPOINT);
    drop(reader);
    host.request(EMIT);
    host.await_events(2);
    assert_eq!((host.request(CHECK).as_str(), host.wals_set_aside()), ("ok|50", 0));
}

#[test]
fn restore_over_the_file_beside_a_reader_makes_the_wal_stale() {
    let mut host = Host::inline();
    host.request(&format!("{TEN_NOTES} {TEN_NOTES}\n.backup backup.db\nDELETE FROM notes;"));
    let _reader = host.start_reader_after_crash(EMIT);
    host.spawn_without_lease();
    host.await_suspicion();
    host.change_file(r#"cp --preserve=timestamps "${0%/*}/backup.db" "$0""#);
    assert_eq!((host.request(CHECK).as_str(), host.wals_set_aside()), ("ok|20", 1));
}

#[test]
fn mounted_file_is_protected_by_a_daemon_that_gets_no_lease() {
    let mut host = Host::inline();
    let mut crashed = host.start_application(Mount::Directory);
    crashed.run(TEN_NOTES);
    drop(crashed);
    let mut application = host.start_application(Mount::File);
    application.run(&format!("{TEN_NOTES} {TEN_NOTES} {EMIT}"));
    let before = host.contents();
    host.spawn_without_lease();
    host.await_log(REMEDY);
    host.change_file(r#"touch "$0""#);
    assert!(host.contents() == before && host.wals_set_aside() == 0);
    application.close();
    host.await_events(1);
    assert_eq!((host.request(CHECK).as_str(), host.wals_set_aside()), ("ok|20", 1));
}

#[test]
fn idle_shell_does_not_hide_a_mounted_file() {
    let mut host = Host::inline();
    let mut application = host.start_application(Mount::File);
    application.run(TEN_NOTES);
    host.spawn_without_lease();
    host.await_log(REMEDY);
    host.request(EMIT);
    let _shell = host.start_application(Mount::Directory);
    // The daemon checks four times a second, so these checks take twice as long as the shell would have to stay.
    for _ in 0..16 {
        host.change_file(r#"touch "$0" "$0-wal""#);
    }
    host.assert_refused("db prune", REMEDY);
    assert!(!host.node.log().contains("outboxd started"), "{}", host.node.log());
}

/// The shell's lock keeps the application from checkpointing its WAL when it closes.
#[test]
fn idle_shell_does_not_end_the_wait_for_the_wal_of_a_stopped_application() {
    let mut host = Host::inline();
    let mut application = host.start_application(Mount::File);
    application.run(&format!("{TEN_NOTES} {EMIT}"));
    host.node.spawn().expect("start daemon");
    host.await_log(REMEDY);
    let shell = host.start_application(Mount::Directory);
    host.change_file(r#"touch "$0""#);
    application.close();
    for _ in 0..2 {
        // These checks take longer than the shell would have to stay.
        for _ in 0..12 {
            host.change_file(r#"touch "$0""#);
        }
        host.node.stop(TIMEOUT).expect("stop daemon");
        host.node.spawn().expect("start daemon");
    }
    assert!(!host.node.log().contains("outboxd started"), "{}", host.node.log());

    shell.close();
    host.start_application(Mount::File).close();
    host.await_events(1);
    assert_eq!(host.request(CHECK), "ok|10");
}
