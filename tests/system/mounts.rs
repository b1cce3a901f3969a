//! Applications in a mount namespace of their own, as in a container, whose files the daemon must not damage.

mod readers;

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;
use outboxd_lab::tenants::FLAT;
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::locks::LockInspector;
use outboxd_store::sqlite::orphaned_wal;
use rusqlite::Connection;

use super::support::webhooks::{Site, TIMEOUT};
use super::support::{await_log, await_status, create_tenants, eventually, run};

const NOTES: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT);";
const TEN_NOTES: &str = "INSERT INTO notes (body) SELECT hex(randomblob(2000)) FROM generate_series(1, 10);";
const CHECK: &str = "SELECT *, (SELECT count(*) FROM notes) FROM pragma_integrity_check;";
const EMIT: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
    VALUES ('note', hex(randomblob(8)), 'note.written', '{}');";
const REMEDY: &str = "mount the directory instead";

#[derive(Clone, Copy, PartialEq)]
enum Mount {
    File,
    ReadOnlyFile,
    Directory,
    ReadOnlyDirectory,
}

/// The `sqlite3` shell as an application. Dropping it kills the shell.
struct Application {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Application {
    /// Runs statements or commands of the shell, and returns their output.
    fn run(&mut self, script: &str) -> String {
        self.try_run(script).unwrap_or_else(|| panic!("the shell has failed in {script}"))
    }

    /// Returns `None` if the shell has exited.
    fn try_run(&mut self, script: &str) -> Option<String> {
        let input = format!("{script}\n.print done\n");
        self.child.stdin.as_mut()?.write_all(input.as_bytes()).ok()?;
        let mut output = String::new();
        while self.output.read_line(&mut output).ok()? > 0 {
            if let Some(output) = output.strip_suffix("done\n") {
                return Some(output.trim().into());
            }
        }
        None
    }

    fn close(mut self) {
        assert!(self.child.wait().expect("wait for the shell").success());
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

struct Host {
    node: Node,
    receiver: Receiver,
    database: PathBuf,
    site: Site,
}

impl Host {
    fn new(journal_mode: &str, create: impl FnOnce(&Site) -> (Node, PathBuf)) -> Self {
        let site = Site::new();
        let receiver = Receiver::start().expect("start receiver");
        let (mut node, database) = create(&site);
        node.add_webhook("all", &receiver.url()).write_config().expect("write config");
        std::fs::create_dir(site.path().join("container")).expect("create directory");
        let host = Self { node, receiver, database, site };
        host.request(&format!("PRAGMA journal_mode = {journal_mode}; {NOTES}"));
        host
    }

    fn inline() -> Self {
        Self::new("wal", |site| {
            let node = site.node("shop");
            let database = node.database();
            (node, database)
        })
    }

    fn external(journal_mode: &str) -> Self {
        Self::new(journal_mode, |site| {
            let mut node = site.bare_node("shop");
            node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["*"]);
            let database = node.database();
            (node, database)
        })
    }

    fn tenants() -> Self {
        Self::new("wal", |site| {
            let mut node = site.bare_node("saas");
            let tenants = create_tenants(&mut node, FLAT, &["acme"]);
            (node, tenants.path("acme"))
        })
    }

    fn start_application(&self, mount: Mount) -> Application {
        const SCRIPT: &str = r#"mount --bind -o "$0" "$1" "$2" && cd "${3%/*}" && exec sqlite3 -batch -bail "$3""#;
        let container = self.site.path().join("container");
        let inside = container.join(self.database.file_name().expect("a file name"));
        std::fs::write(&inside, "").expect("create mount point");
        let (source, target): (&Path, &Path) = match mount {
            Mount::Directory | Mount::ReadOnlyDirectory => (self.database.parent().expect("a directory"), &container),
            Mount::File | Mount::ReadOnlyFile => (&self.database, &inside),
        };
        let access = if matches!(mount, Mount::ReadOnlyFile | Mount::ReadOnlyDirectory) { "ro" } else { "rw" };
        let mut command = isolated_command("unshare");
        command.args(["--mount", "sh", "-c", SCRIPT, access]).args([source, target, &inside]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("unshare is installed");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let mut application = Application { child, output };
        application.run(".timeout 60000\nPRAGMA schema_version;");
        application
    }

    /// Runs a script on a connection of its own, with the right mount.
    fn request(&self, script: &str) -> String {
        let mut application = self.start_application(Mount::Directory);
        let output = application.run(script);
        application.close();
        output
    }

    /// Starts the daemon, and waits until it has nothing to write.
    fn start_daemon(&mut self) {
        self.node.start().expect("start daemon");
        await_status(&self.node, "the leader", TIMEOUT, |status| {
            let external = &status["capture"]["external"];
            let has_begun = external["tables"] == 1 && external["comparing"] == serde_json::json!([]);
            if self.node.dir().join("outboxd.db").exists() { has_begun } else { status["relay"]["role"] == "active" }
        });
    }

    /// Waits until the daemon has checkpointed its WAL. An application with the wrong mount may not start during that.
    fn await_checkpoint(&self) {
        let index = LockInspector::new(&sidecar(&self.database, "-shm"));
        eventually("a checkpoint", TIMEOUT, || if index.header().is_checkpointed() { Ok(()) } else { Err("none") });
    }

    fn await_report(&self, text: &str, is_present: bool) {
        await_status(&self.node, text, TIMEOUT, |status| status["troubles"].to_string().contains(text) == is_present);
    }

    fn await_log(&self, text: &str) {
        await_log(&self.node, text, TIMEOUT);
    }

    fn await_events(&self, count: usize) {
        let received = self.receiver.wait_for_accepted(count, TIMEOUT);
        assert!(received.is_ok(), "{received:?}\n{}", self.node.log());
    }

    #[track_caller]
    fn assert_refused(&self, command: &str, text: &str) {
        let output = self.node.cli(&Vec::from_iter(command.split(' '))).expect("run command");
        let is_explained = output.stdout.contains(text) || output.stderr.contains(text);
        assert!(output.code != Some(0) && is_explained, "{command}: {output:?}");
    }

    fn contents(&self) -> Vec<u8> {
        std::fs::read(&self.database).expect("read database")
    }
}

#[test]
fn triggers_are_not_installed_in_a_mounted_file_even_after_its_application_was_killed() {
    let mut host = Host::external("wal");
    let mut application = host.start_application(Mount::File);
    application.run(TEN_NOTES);
    let before = host.contents();
    host.node.start().expect("start daemon");
    host.await_report(REMEDY, true);
    host.assert_refused("doctor --json", REMEDY);
    drop(application);
    host.await_report("the triggers cannot be updated", true);
    assert!(host.contents() == before && !sidecar(&host.database, "-wal").exists());

    let mut application = host.start_application(Mount::File);
    application.run(TEN_NOTES);
    application.close();
    host.await_report(REMEDY, false);
    await_status(&host.node, "the capture", TIMEOUT, |status| status["capture"]["external"]["tables"] == 1);
    host.request(TEN_NOTES);
    host.await_events(10);
    assert_eq!(host.request(CHECK), "ok|30");
}

#[test]
fn capture_reports_a_file_that_is_mounted_later_and_sends_the_commits_once_they_are_checkpointed() {
    for is_read_only in [false, true] {
        let mut host = Host::external("wal");
        host.node.set("capture.read_only", is_read_only);
        host.start_daemon();
        let mut application = host.start_application(Mount::File);
        application.run(TEN_NOTES);
        host.await_report("cannot be read", true);
        application.run("PRAGMA wal_checkpoint;");
        host.await_events(10);
        if !is_read_only {
            host.assert_refused("db prune", REMEDY);
        }
        host.assert_refused("erase --aggregate notes/99 --reason test --yes", REMEDY);
        host.assert_refused("maintenance -- true", REMEDY);
        application.run(TEN_NOTES);
        application.close();
        host.await_events(20);
        host.await_report(REMEDY, false);
        assert_eq!(host.request(CHECK), "ok|20");
    }
}

#[test]
fn inline_daemon_and_commands_do_not_open_a_mounted_file() {
    let mut host = Host::inline();
    let mut application = host.start_application(Mount::File);
    application.run(&format!("{TEN_NOTES} {EMIT}"));
    let before = host.contents();
    for command in ["db init", "db prune", "pause", "doctor --json"] {
        host.assert_refused(command, REMEDY);
    }
    let backup = host.node.cli(&["db", "backup", "copy.db"]).expect("run command");
    assert!(backup.code == Some(0) && backup.stdout.contains("may be incomplete"), "{backup:?}");
    host.node.spawn().expect("start daemon");
    host.await_log(REMEDY);
    host.await_report(REMEDY, true);
    drop(application);
    host.node.kill().expect("kill daemon");
    // The container still has its WAL.
    host.assert_refused("maintenance -- true", REMEDY);
    host.node.spawn().expect("start daemon");
    host.await_report(REMEDY, true);
    assert!(host.contents() == before);
    host.start_application(Mount::File).close();
    host.await_events(1);
    assert_eq!(host.request(CHECK), "ok|10");
}

#[test]
fn inline_daemon_closes_a_file_that_is_mounted_later_and_leaves_no_wal_to_corrupt_it() {
    for has_checkpoints in [true, false] {
        let mut host = Host::inline();
        host.node.set("database.checkpoint", if has_checkpoints { "passive" } else { "off" });
        host.start_daemon();
        if has_checkpoints {
            host.await_checkpoint();
        }
        let mut application = host.start_application(Mount::File);
        application.run(&format!("{TEN_NOTES} {EMIT}"));
        host.await_log("the database is closed");
        host.await_report(REMEDY, true);
        host.node.kill().expect("kill daemon");
        assert_eq!(sidecar(&host.database, "-wal").metadata().map_or(0, |wal| wal.len()), 0, "{}", host.node.log());
        application.close();
        host.start_daemon();
        host.await_events(1);
        assert_eq!(host.request(CHECK), "ok|10");
    }
}

#[test]
fn brief_connections_on_the_host_do_not_hide_a_mounted_file() {
    let mut host = Host::inline();
    host.node.set("database.checkpoint", "off");
    host.start_daemon();
    let _application = host.start_application(Mount::File);
    let mut polls = 0..120;
    while !host.node.log().contains(REMEDY) {
        assert!(polls.next().is_some(), "{}", host.node.log());
        host.node.cli(&["events", "list"]).expect("run command");
        std::thread::sleep(Duration::from_secs(1));
    }
}

#[test]
fn wal_with_the_commits_of_a_third_program_is_set_aside_only_once_it_is_stale() {
    for (mount, expected, set_aside) in [(Mount::File, "ok|20", 1), (Mount::ReadOnlyFile, "ok|10", 0)] {
        let mut host = Host::inline();
        host.node.set("database.checkpoint", "off");
        host.start_daemon();
        host.request(TEN_NOTES);
        let mut application = host.start_application(mount);
        host.await_log("the database is closed");
        assert!(orphaned_wal::of_database(&host.database).is_empty());
        if mount == Mount::File {
            application.run(&TEN_NOTES.repeat(2));
            application.close();
        }
        host.await_log("opened the database again");
        host.request(EMIT);
        host.await_events(1);
        assert_eq!(host.request(CHECK), expected);
        assert_eq!(orphaned_wal::of_database(&host.database).len(), set_aside);
    }
}

#[test]
fn next_daemon_sets_aside_a_wal_that_has_become_stale_since_the_last_one() {
    let mut host = Host::inline();
    host.node.set("database.checkpoint", "off");
    host.start_daemon();
    host.request(TEN_NOTES);
    let mut application = host.start_application(Mount::File);
    host.await_log("the database is closed");
    host.node.stop(TIMEOUT).expect("stop daemon");
    assert!(host.node.log().contains("this WAL would corrupt it"), "{}", host.node.log());
    application.run(&TEN_NOTES.repeat(2));
    application.close();
    host.await_report(REMEDY, true);
    host.start_daemon();
    assert_eq!(host.request(CHECK), "ok|20", "{}", host.node.log());
}

#[test]
fn mounted_file_of_a_tenant_is_served_after_its_application_has_closed_it() {
    let mut host = Host::tenants();
    host.request(EMIT);
    let mut application = host.start_application(Mount::File);
    application.run(&format!("{TEN_NOTES} {EMIT}"));
    let before = host.contents();
    host.node.start().expect("start daemon");
    await_status(&host.node, "the report", TIMEOUT, |status| status.to_string().contains(REMEDY));
    assert!(host.contents() == before);
    application.close();
    host.await_events(2);
    assert_eq!(host.request(CHECK), "ok|10");
}

#[test]
fn tenant_that_is_renamed_while_its_application_has_it_open_waits_for_its_wal() {
    let mut host = Host::tenants();
    let mut application = host.start_application(Mount::Directory);
    application.run(&format!("{TEN_NOTES} {EMIT}"));
    let renamed = host.database.with_file_name("renamed.db");
    let old_wal = sidecar(&host.database, "-wal");
    std::fs::rename(&host.database, &renamed).expect("rename database");
    host.database = renamed;
    host.node.start().expect("start daemon");
    await_status(&host.node, "the report", TIMEOUT, |status| status.to_string().contains("rename its old -wal file"));
    application.close();
    std::fs::rename(old_wal, sidecar(&host.database, "-wal")).expect("rename WAL");
    host.await_events(1);
    assert_eq!(host.request(CHECK), "ok|10");
}

#[test]
fn connections_for_each_request_are_no_sign_of_a_mounted_file() {
    const REQUESTS: usize = 300;
    for (mut host, write) in [(Host::inline(), EMIT), (Host::external("wal"), "INSERT INTO notes DEFAULT VALUES")] {
        host.start_daemon();
        let request = |sql| {
            let conn = Connection::open(&host.database).expect("open database");
            conn.busy_timeout(TIMEOUT).expect("set busy timeout");
            conn.execute_batch(&format!("PRAGMA synchronous = OFF; {sql}")).expect(sql);
        };
        for _ in 0..REQUESTS {
            request(write);
            (0..10).for_each(|_| request("SELECT 1 FROM notes WHERE 0"));
        }
        host.await_events(REQUESTS);
        assert!(!host.node.log().contains(REMEDY), "{}", host.node.log());
    }
}

#[test]
fn application_that_has_read_its_own_shm_file_is_still_served() {
    let mut host = Host::inline();
    host.start_daemon();
    let mut application = host.start_application(Mount::Directory);
    application.run(&format!("SELECT length(readfile('app.db-shm')); {EMIT}"));
    host.await_events(1);
    assert!(!host.node.log().contains(REMEDY), "{}", host.node.log());
}

#[test]
fn interrupted_commit_to_two_files_is_left_to_the_application() {
    const REASON: &str = "several attached databases";
    let mut host = Host::external("delete");
    host.request(&TEN_NOTES.repeat(10));
    host.start_daemon();
    let mut application = host.start_application(Mount::Directory);
    application.run("ATTACH 'archive.db' AS archive; CREATE TABLE archive.moves (note);");
    // The limit ends the shell in the middle of the commit's writes to the database.
    let limit = format!("--fsize={}", host.contents().len() + 8_192);
    let pid = application.child.id().to_string();
    assert!(isolated_command("prlimit").args(["--core=0", &limit, "--pid", &pid]).status().expect("run").success());
    assert_eq!(application.try_run(&format!("BEGIN; INSERT INTO moves VALUES (1); {TEN_NOTES} COMMIT;")), None);
    drop(application);
    host.await_report(REASON, true);
    host.assert_refused("db prune", REASON);
    let mut uninstall = isolated_command(super::support::executable());
    let output =
        uninstall.args(["db", "uninstall", "--database"]).arg(&host.database).current_dir(host.site.path()).output();
    assert!(String::from_utf8_lossy(&output.expect("run command").stderr).contains(REASON));
    assert_eq!(host.request(CHECK), "ok|100");
    host.request(TEN_NOTES);
    host.await_events(10);
    host.await_report(REASON, false);
}

#[test]
fn command_that_may_not_take_a_lease_leaves_an_unlocked_wal_alone() {
    let mut host = Host::external("wal");
    host.start_daemon();
    host.request(TEN_NOTES);
    host.await_events(10);
    host.node.stop(TIMEOUT).expect("stop daemon");
    std::os::unix::fs::chown(&host.database, Some(1234), Some(1234)).expect("change the owner");
    let prune = || {
        let inner = host.node.command(&["db", "prune"]);
        let mut command = isolated_command("setpriv");
        command.args(["--bounding-set", "-lease"]).arg(inner.get_program()).args(inner.get_args());
        command.current_dir(host.node.dir()).output().expect("setpriv is installed")
    };
    let mut application = host.start_application(Mount::Directory);
    application.run(TEN_NOTES);
    assert!(prune().status.success(), "an application with its locks is no obstacle");
    application.run("SELECT length(readfile('app.db')), length(readfile('app.db-shm'));");
    let output = prune();
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot tell"), "{output:?}");
    application.run(TEN_NOTES);
    drop(application);
    assert_eq!(host.request(CHECK), "ok|30");
    assert!(prune().status.success(), "a closed file is no obstacle");
}

#[test]
fn commands_keep_the_wal_of_an_inline_application_that_has_lost_its_locks() {
    let host = Host::inline();
    let mut application = host.start_application(Mount::Directory);
    application.run(&format!("{TEN_NOTES} SELECT length(readfile('app.db'));"));
    run(&host.node, "db prune");
    application.run(&format!("{TEN_NOTES} SELECT length(readfile('app.db-shm'));"));
    for command in ["db prune", "db init", "events list", "maintenance -- true"] {
        host.assert_refused(command, "restart the application");
    }
    application.run(TEN_NOTES);
    drop(application);
    assert_eq!(host.request(CHECK), "ok|30");
}

#[test]
fn tenant_whose_application_has_lost_its_locks_is_served_after_a_restart() {
    let mut host = Host::tenants();
    let mut application = host.start_application(Mount::Directory);
    application.run(&format!("{EMIT} SELECT length(readfile('acme.db')), length(readfile('acme.db-shm'));"));
    host.node.start().expect("start daemon");
    await_status(&host.node, "the report", TIMEOUT, |status| status.to_string().contains("restart the application"));
    drop(application);
    host.await_events(1);
}
