//! What `doctor` says about the programs that have either file open.

use std::process::Stdio;

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::Process;

use super::{Shop, TIMEOUT};
use crate::support::doctor::DoctorReport;
use crate::support::{await_status, eventually};

const CHECK: &str = "other programs";
const AFFECTED: &str = "3.40.1";
const FIXED: &str = "3.51.3";

impl Shop {
    /// Starts a program that keeps the files of `redirections` open. The program is a copy of the shell with the
    /// strings of a SQLite `version` appended, so the tests do not depend on this machine's SQLite.
    fn start_program(&self, version: &str, redirections: &str) -> Process {
        let script = format!(
            r"cat /bin/sh > sh
            printf '\000%s\000' 'SQLite format 3' {version} >> sh
            chmod u+x sh
            exec ./sh -c ': > ready; read -r _' {redirections}"
        );
        let mut command = isolated_command("sh");
        command.args(["-ec", &script]).current_dir(self.node.dir()).stdin(Stdio::piped());
        let program = Process::spawn(&mut command, "a program").expect("start program");
        let ready = self.node.dir().join("ready");
        eventually("the program to start", TIMEOUT, || ready.metadata().map_err(|error| error.to_string()));
        program
    }
}

#[test]
fn wal_reset_bug_of_the_application_is_a_warning_only_if_the_daemon_writes_its_wal() {
    for (journal_mode, is_read_only, version, level, detail) in [
        ("wal", false, AFFECTED, "warn", "SQLite 3.40.1): this SQLite version can lose commits"),
        ("wal", false, FIXED, "ok", "SQLite 3.51.3)"),
        ("wal", true, AFFECTED, "ok", "neither writes nor checkpoints"),
        ("delete", false, AFFECTED, "ok", "does not affect a rollback journal"),
    ] {
        let mut shop = Shop::new_in(journal_mode);
        shop.node.set("capture.read_only", is_read_only).start().expect("start daemon");
        await_status(&shop.node, "the capture", TIMEOUT, |status| status["capture"]["external"]["tables"] == 1);
        shop.node.stop(TIMEOUT).expect("stop");
        let _application = shop.start_program(version, "3< app.db");
        let report = DoctorReport::run(&shop.node);
        report.assert_finding(CHECK, level, detail, "");
        report.assert_finding(CHECK, level, "app.db: ", "");
    }
}

#[test]
fn program_that_has_both_files_open_is_checked_for_each_and_not_for_attached_databases() {
    let mut shop = Shop::start();
    shop.node.stop(TIMEOUT).expect("stop");
    let _replicator = shop.start_program(AFFECTED, "3< app.db 4< outboxd.db");
    let report = DoctorReport::run(&shop.node);
    report.assert_finding(CHECK, "ok", "app.db: ", "");
    report.assert_finding(CHECK, "warn", "outboxd.db: sh (pid ", "upgrade to SQLite");
    assert!(report.problems().iter().all(|finding| finding["check"] != "attached databases"));
}
