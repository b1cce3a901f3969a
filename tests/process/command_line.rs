//! Tests of the output and exit codes of the commands that need no daemon. They run the real binary.

use std::process::{Command, Output, Stdio};

use crate::support::assert_contains;

fn outboxd(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_outboxd"));
    // Keep the caller's environment and working directory from supplying a configuration.
    command.args(arguments).env_clear().current_dir(env!("CARGO_TARGET_TMPDIR")).stdin(Stdio::null());
    command
}

fn run(arguments: &[&str]) -> (Option<i32>, String, String) {
    let Output { status, stdout, stderr } = outboxd(arguments).output().unwrap();
    (status.code(), String::from_utf8(stdout).unwrap(), String::from_utf8(stderr).unwrap())
}

#[test]
fn help_has_examples_and_exit_codes() {
    let (code, out, err) = run(&["--help"]);
    assert_eq!((code, err.as_str()), (Some(0), ""));
    assert_contains(
        &out,
        &["\nMonitor:\n  status ", "Examples:", "outboxd explain 10077", "Exit codes: 0 ok", "--config <FILE>"],
    );
}

#[test]
fn misspelled_command_is_a_usage_error_with_a_suggestion() {
    let (code, out, err) = run(&["explian", "78"]);
    assert_eq!((code, out.as_str()), (Some(2), ""));
    assert!(err.contains("explain"), "{err}");
}

#[test]
fn missing_command_is_a_usage_error_that_shows_the_help() {
    let (code, out, err) = run(&[]);
    assert_eq!((code, out.as_str()), (Some(2), ""));
    assert!(err.contains("Usage: outboxd"), "{err}");
}

#[test]
fn explain_prints_the_section_of_a_code() {
    let (code, out, err) = run(&["explain", "78"]);
    assert_eq!((code, err.as_str()), (Some(0), ""));
    assert!(out.starts_with("exit 78:"), "{out}");
}

#[test]
fn completions_are_generated_for_every_shell() {
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let (code, out, _) = run(&["completions", shell]);
        assert_eq!(code, Some(0), "{shell}");
        assert!(out.contains("outboxd") && out.contains("explain"), "{shell}: {out}");
    }
}

#[test]
fn bash_completions_are_valid_bash() {
    let (_, script, _) = run(&["completions", "bash"]);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, script).unwrap();
    let check = Command::new("bash").arg("-n").arg(file.path()).output().unwrap();
    assert!(check.status.success(), "{}", String::from_utf8_lossy(&check.stderr));
}

#[test]
fn man_writes_one_page_per_command() {
    let dir = tempfile::tempdir().unwrap();
    let pages = dir.path().join("man/man1");
    let (code, _, err) = run(&["man", pages.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{err}");
    for page in ["outboxd.1", "outboxd-explain.1", "outboxd-config-check.1"] {
        let text = std::fs::read_to_string(pages.join(page)).unwrap_or_else(|e| panic!("{page}: {e}"));
        assert!(text.contains(".TH outboxd"), "{page}: {text}");
    }
    let file = dir.path().join("file");
    std::fs::write(&file, "").unwrap();
    let (code, _, err) = run(&["man", file.to_str().unwrap()]);
    assert_eq!(code, Some(1));
    assert!(err.contains("what to do: choose a writable directory"), "{err}");
}

#[test]
fn control_characters_in_input_are_escaped_in_output() {
    const CONTROLS: [char; 4] = ['\u{1b}', '\u{9b}', '\u{202e}', '\r'];
    let hostile: String = CONTROLS.into_iter().chain("[31m".chars()).collect();
    let dir = tempfile::tempdir().unwrap();
    // The daemon logs the name of the unknown variable, then exits because there is no database.
    let mut daemon = outboxd(&["run", "--database", "none.db"]);
    daemon.env(format!("OUTBOXD_{hostile}"), "1").current_dir(dir.path());
    for mut command in [daemon, outboxd(&["explain", &hostile]), outboxd(&["--config", &hostile, "config", "check"])] {
        let stderr = String::from_utf8(command.output().unwrap().stderr).unwrap();
        assert!(stderr.contains("[31m") && !stderr.contains(CONTROLS), "{command:?}: {stderr:?}");
    }
}

#[test]
fn mistyped_database_points_to_the_similar_file() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("plant.db"), "").unwrap();
    let server = format!("nats://127.0.0.1:{}", outboxd_lab::server::unused_port().unwrap());
    for name in ["run", "status", "doctor", "reload", "dashboard"] {
        let mut command = outboxd(&[name, "--database", "plnat.db"]);
        command.current_dir(dir.path()).env("OUTBOXD_NATS_URLS", &server).env("OUTBOXD_HTTP_LISTEN", "");
        let output = command.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(text.contains("if you meant") && text.contains("/plant.db"), "{name}: {text}");
    }
}

#[test]
fn version_prints_the_outboxd_and_sqlite_versions() {
    let (code, out, _) = run(&["version"]);
    assert_eq!(code, Some(0));
    assert!(out.starts_with(&format!("outboxd {}\n", env!("CARGO_PKG_VERSION"))), "{out}");
    assert!(out.contains("sqlite 3."), "{out}");
}

#[test]
fn broken_pipe_is_not_a_failure() {
    // The exit code still reports the command's own result, as in `outboxd doctor | head`.
    for (arguments, exit) in [(["explain", "all"], 0), (["doctor", "--json"], 1)] {
        assert_eq!(run(&arguments).0, Some(exit));
        let mut child = outboxd(&arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        // Close the pipe unread. The child gets `EPIPE` unless it has already finished writing.
        drop(child.stdout.take());
        let output = child.wait_with_output().unwrap();
        assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(exit), &b""[..]));
    }
}

#[test]
fn unwritable_output_is_a_failure() {
    let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let output = outboxd(&["explain", "all"]).stdout(full).stderr(Stdio::piped()).output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("cannot write the output"), "{output:?}");
}

#[test]
fn missing_configuration_exits_with_78_and_says_how_to_name_one() {
    let (code, _, err) = run(&["config", "check"]);
    assert_eq!(code, Some(78));
    assert!(err.contains("--config") && err.contains("OUTBOXD_CONFIG"), "{err}");
}

// Commands on a database without a daemon.

struct Fixture {
    dir: tempfile::TempDir,
}

impl Fixture {
    /// Creates a directory with a configuration and, if `init_database` is set, a database.
    fn new(init_database: bool) -> Self {
        let fixture = Self { dir: tempfile::tempdir().unwrap() };
        fixture.configure("");
        if init_database {
            let (code, _, err) = fixture.run(&["db", "init"]);
            assert_eq!(code, Some(0), "{err}");
        }
        fixture
    }

    fn configure(&self, extra: &str) {
        let text = format!("source = \"plant\"\n[database]\npath = \"app.db\"\n[http]\nlisten = \"\"\n{extra}");
        std::fs::write(self.dir.path().join("config.toml"), text).unwrap();
    }

    fn run(&self, arguments: &[&str]) -> (Option<i32>, String, String) {
        let config = self.dir.path().join("config.toml");
        run(&[&["--config", config.to_str().unwrap()], arguments].concat())
    }

    fn status(&self) -> serde_json::Value {
        let (code, out, err) = self.run(&["status", "--json"]);
        assert_eq!(code, Some(0), "{err}");
        serde_json::from_str(&out).unwrap()
    }
}

#[test]
fn config_check_and_show_exit_with_78_for_a_bad_or_missing_file() {
    let fixture = Fixture::new(false);
    let commands = [&["config", "check"][..], &["config", "show"], &["config", "show", "--json"]];
    let codes = || commands.map(|command| fixture.run(command).0);
    fixture.configure("[relay]\nbatch = 3\n");
    assert_eq!(codes(), [Some(0); 3]);
    fixture.configure("[relay]\nbatchh = 3\n");
    assert_eq!(codes(), [Some(78); 3]);
    std::fs::remove_file(fixture.dir.path().join("config.toml")).unwrap();
    assert_eq!(codes(), [Some(78); 3]);
}

#[test]
fn status_without_a_daemon_is_read_from_the_database() {
    let fixture = Fixture::new(true);
    let status = fixture.status();
    assert_eq!((&status["state"], &status["outbox"]["pending"]), (&"stopped".into(), &0.into()));
    assert_eq!((&status["source"], &status["config"]["last_reload"]), (&"plant".into(), &"none".into()));
    let (_, out, _) = fixture.run(&["status"]);
    assert!(out.contains("no daemon is running; statistics are read from the database"), "{out}");
    let (code, out, err) = fixture.run(&["status", "--check"]);
    assert_eq!((code, err.as_str()), (Some(69), ""));
    assert!(
        out.starts_with("no daemon is running on ") && out.ends_with("app.db\n") && out.lines().count() == 1,
        "{out}"
    );
    let (code, out, _) = fixture.run(&["status", "--check", "--json"]);
    assert_eq!(code, Some(69));
    assert_eq!(serde_json::from_str::<serde_json::Value>(&out).unwrap()["alive"], false);
}

#[test]
fn missing_database_exits_with_69_and_is_not_created() {
    let fixture = Fixture::new(false);
    for command in [&["status"][..], &["pause"], &["events", "list"], &["db", "check"], &["run"]] {
        let (code, _, err) = fixture.run(command);
        assert_eq!(code, Some(69), "{command:?}: {err}");
        assert!(err.contains("app.db") && err.contains("outboxd db init"), "{command:?}: {err}");
    }
    assert!(!fixture.dir.path().join("app.db").exists());
}

#[test]
fn pause_without_a_daemon_is_stored_and_audited() {
    let fixture = Fixture::new(true);
    assert_eq!(fixture.run(&["pause", "--for", "1h"]).0, Some(0));
    assert!(fixture.status()["paused_until"].is_string());
    assert_eq!(fixture.run(&["resume"]).1, "resumed\n");
    assert_eq!(fixture.run(&["resume"]).1, "publishing was not paused\n");
    assert!(fixture.status()["paused_until"].is_null());
    let (_, out, _) = fixture.run(&["audit", "--json"]);
    let rows: Vec<serde_json::Value> = serde_json::from_str(&out).unwrap();
    let verbs: Vec<&str> = rows.iter().filter_map(|row| row["verb"].as_str()).collect();
    assert_eq!(verbs, ["resume", "pause"]);
    assert!(rows[0]["actor"].as_str().unwrap().starts_with("uid "), "{out}");
}

#[test]
fn unresponsive_daemon_exits_with_69_and_writes_nothing() {
    let fixture = Fixture::new(true);
    // A socket that accepts connections and never replies, like that of a stopped process.
    let _silent = std::os::unix::net::UnixListener::bind(fixture.dir.path().join("app.db.outboxd.sock")).unwrap();
    let (code, _, err) = fixture.run(&["pause"]);
    assert_eq!(code, Some(69));
    assert!(err.contains("is not responding") && err.contains("nothing was written"), "{err}");
    let status = fixture.status();
    assert_eq!(status["state"], "halted");
    assert!(status["paused_until"].is_null());
    let (_, out, _) = fixture.run(&["status"]);
    assert!(out.contains(" not responding\n") && !out.contains("halted"), "{out}");
    let (code, out, _) = fixture.run(&["status", "--check"]);
    assert!(code == Some(69) && out.contains("is not responding"), "{out}");
}

#[test]
fn stale_socket_counts_as_no_daemon() {
    let fixture = Fixture::new(true);
    // It never listens: a child that another test is spawning would keep a listener alive until its `exec`.
    tokio::net::UnixSocket::new_stream().unwrap().bind(fixture.dir.path().join("app.db.outboxd.sock")).unwrap();
    assert_eq!(fixture.run(&["pause"]).0, Some(0));
    assert_eq!(fixture.status()["state"], "stopped");
}

#[test]
fn invalid_configuration_allows_status_but_no_changes() {
    let fixture = Fixture::new(true);
    fixture.configure("[relay]\nbatchh = 3\n");
    assert_eq!(fixture.status()["state"], "stopped");
    let (code, _, err) = fixture.run(&["pause"]);
    assert_eq!(code, Some(78));
    assert!(err.contains("config.toml:7:1") && err.contains("batchh"), "{err}");
    assert!(fixture.status()["paused_until"].is_null());
}

#[test]
fn reload_without_a_daemon_exits_with_69() {
    let fixture = Fixture::new(true);
    let (code, _, err) = fixture.run(&["reload"]);
    assert_eq!(code, Some(69));
    assert!(err.contains("no daemon is running"), "{err}");
}

#[test]
fn asset_is_written_with_its_event_and_a_conflict_writes_nothing() {
    let fixture = Fixture::new(true);
    let create = ["asset", "create", "pump-1", "--name", "Pump", "--material", "S45C", "--json"];
    let (code, out, err) = fixture.run(&create);
    assert_eq!(code, Some(0), "{err}");
    let asset: serde_json::Value = serde_json::from_str(&out).unwrap();
    assert_eq!((&asset["version"], asset["event_id"].is_string()), (&1.into(), true));
    assert_eq!(fixture.run(&create).0, Some(1));
    let update = |expected| {
        fixture.run(&["asset", "update", "pump-1", "--expected-version", expected, "--name", "P", "--material", "X"])
    };
    assert_eq!(update("1").0, Some(0));
    let (code, _, err) = update("1");
    assert_eq!(code, Some(1));
    assert!(err.contains("is at version 2, not 1; nothing was written"), "{err}");
    let (_, out, _) = fixture.run(&["events", "list", "--json"]);
    let events: Vec<serde_json::Value> = serde_json::from_str(&out).unwrap();
    assert_eq!(events.iter().filter(|e| e["aggregate_id"] == "pump-1").count(), 2, "{out}");
    assert_eq!(fixture.status()["outbox"]["pending"], 2);
}

#[test]
fn retry_and_discard_validate_their_ids_and_reason() {
    let fixture = Fixture::new(true);
    let (code, out, _) = fixture.run(&["events", "retry", "nope", "--json"]);
    assert_eq!(code, Some(1));
    assert!(out.contains("there is no such event"), "{out}");
    assert_eq!(fixture.run(&["events", "retry"]).0, Some(2), "ids are needed");
    assert_eq!(fixture.run(&["events", "discard", "x"]).0, Some(2), "a reason is needed");
    let database = rusqlite::Connection::open(fixture.dir.path().join("app.db")).unwrap();
    const EVENTS: &str = "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
        VALUES ('bad', 't', '1', 't.x', '{}'), ('good', 't', '2', 't.x', '{}');
        UPDATE outbox_events SET status = 'failed', last_error = 'too large' WHERE event_id = 'bad'";
    database.execute_batch(EVENTS).unwrap();
    assert_eq!(fixture.run(&["events", "discard", "bad", "good"]).0, Some(2), "a pending event needs a reason");
    assert_eq!(fixture.run(&["events", "discard", "--all"]).0, Some(2), "a filter needs a reason");
    assert_eq!(fixture.run(&["events", "discard", "bad"]).0, Some(0));
    assert!(fixture.run(&["audit", "--json"]).1.contains("too large"));
}

#[test]
fn dead_letters_are_selected_by_id_or_filter_with_a_dry_run() {
    let fixture = Fixture::new(true);
    assert_eq!(fixture.run(&["inbox", "list"]).2, "none\n");
    assert_eq!(fixture.run(&["inbox", "discard"]).0, Some(2), "ids or a filter are needed");
    let database = rusqlite::Connection::open(fixture.dir.path().join("app.db")).unwrap();
    const MESSAGES: &str = "INSERT INTO inbox_events (event_id, event_type, subject, payload, state, reason, durable) VALUES
        ('a', 'x', 's', '{}', 'dead', 'why', 'd'), ('b', 'y', 's', '{}', 'dead', 'why', 'd'), ('c', 'x', 's', '{}', 'done', NULL, 'd')";
    database.execute_batch(MESSAGES).unwrap();
    let states = |arguments: &[&str]| {
        let (code, out, err) = fixture.run(&[arguments, &["--json"]].concat());
        let rows: Vec<serde_json::Value> = serde_json::from_str(&out).unwrap_or_else(|e| panic!("{e}: {out}{err}"));
        let row = |r: &serde_json::Value| (r["id"].as_i64().unwrap(), r["state"].as_str().unwrap().to_owned());
        (code, rows.iter().map(row).collect::<Vec<_>>())
    };
    let entry = |id, state: &str| (id, state.to_owned());
    let dry_run = states(&["inbox", "discard", "--type", "x", "--dry-run"]);
    assert_eq!(dry_run, (Some(0), vec![entry(1, "discarded")]));
    assert_eq!(states(&["inbox", "list"]).1.len(), 2, "nothing was changed");
    let partial = states(&["inbox", "discard", "1", "3", "99", "--reason", "a test"]);
    assert_eq!(partial, (Some(3), vec![entry(1, "discarded"), entry(3, "left"), entry(99, "left")]));
    assert_eq!(states(&["inbox", "discard", "--all"]), (Some(0), vec![entry(2, "discarded")]));
    assert_eq!(fixture.run(&["inbox", "retry", "--all"]).2, "no dead letters match\n");
}

#[test]
fn path_with_a_slash_at_its_end_is_explained_and_not_created() {
    let fixture = Fixture::new(false);
    let path = fixture.dir.path().join("data");
    let (code, _, err) = fixture.run(&["db", "init", &format!("{}/", path.display())]);
    assert!(code == Some(78) && err.contains("slash") && !path.exists(), "{code:?}: {err}");
}

/// Returns an inline setup that captures 40 tables.
fn fixture_with_many_captures() -> Fixture {
    let fixture = Fixture::new(true);
    let tables: String = (0..40).map(|n| format!("CREATE TABLE t{n} (id INTEGER PRIMARY KEY, a);")).collect();
    rusqlite::Connection::open(fixture.dir.path().join("app.db")).unwrap().execute_batch(&tables).unwrap();
    let (code, _, err) = fixture.run(&["capture", "add", "--all"]);
    assert_eq!(code, Some(0), "{err}");
    fixture
}

#[test]
fn uninstall_of_many_captured_tables_prints_a_few_lines_and_the_json_lists_every_object() {
    let fixture = fixture_with_many_captures();
    let plan: serde_json::Value = serde_json::from_str(&fixture.run(&["db", "uninstall", "--json"]).1).unwrap();
    let triggers = plan["removes"].as_array().unwrap().iter().filter(|object| object["kind"] == "trigger").count();
    assert!(triggers >= 3 * 40, "{plan}");
    for arguments in [&["db", "uninstall"][..], &["db", "uninstall", "--yes"]] {
        let (code, out, err) = fixture.run(arguments);
        assert_eq!(code, Some(0), "{err}");
        assert!(out.lines().count() <= 10, "{out}");
        let count = format!(", {triggers} triggers in ");
        assert_contains(&out, &[count.as_str(), "the audit log", "kept: the application's own tables"]);
    }
}

#[test]
fn refresh_and_copy_init_count_many_tables() {
    let fixture = fixture_with_many_captures();
    assert_eq!(fixture.run(&["capture", "refresh"]).1, "40 tables unchanged\n");
    let source = fixture.dir.path().join("app.db");
    let copy = fixture.dir.path().join("copy.db");
    let (code, out, err) = fixture.run(&["copy", "init", source.to_str().unwrap(), copy.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{err}");
    assert!(out.starts_with("40 tables created\n") && out.lines().count() <= 5, "{out}");
}

#[test]
fn events_show_says_in_words_when_an_event_blocks_its_aggregate() {
    const INSERT: &str = "INSERT INTO outbox_events
        (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
        VALUES ('e1', 'order', '7', 1, 'order.created', 1, '{}')";
    let fixture = Fixture::new(true);
    let conn = rusqlite::Connection::open(fixture.dir.path().join("app.db")).unwrap();
    for (change, blocks) in [
        (INSERT, false),
        ("UPDATE outbox_events SET status = 'failed', last_error = 'why'", true),
        ("UPDATE outbox_events SET holds = 0", false),
    ] {
        conn.execute_batch(change).unwrap();
        let (code, out, err) = fixture.run(&["events", "show", "e1"]);
        assert_eq!(code, Some(0), "{err}");
        assert_eq!(out.contains("blocks the later events of order/7"), blocks, "{out}");
        assert!(!out.contains("holds") && !out.contains("lease"), "{out}");
    }
    assert!(fixture.run(&["events", "show", "e1", "--json"]).1.contains("\"holds\": false"));
}

#[test]
fn uninstall_needs_confirmation_and_keeps_application_tables() {
    let fixture = Fixture::new(true);
    let database = fixture.dir.path().join("app.db");
    rusqlite::Connection::open(&database).unwrap().execute_batch("CREATE TABLE orders (id)").unwrap();
    let (code, out, _) = fixture.run(&["db", "uninstall"]);
    assert!(code == Some(0) && out.contains("would delete with the tables: all events in the outbox"), "{out}");
    assert_eq!(fixture.run(&["status"]).0, Some(0), "nothing was changed");
    assert_eq!(fixture.run(&["db", "uninstall", "--yes"]).0, Some(0));
    let remaining: Vec<String> = {
        let conn = rusqlite::Connection::open(&database).unwrap();
        let mut names = conn.prepare("SELECT name FROM sqlite_master WHERE name NOT LIKE 'sqlite_%'").unwrap();
        names.query_map([], |r| r.get(0)).unwrap().map(Result::unwrap).collect()
    };
    assert_eq!(remaining, ["orders"]);
}
