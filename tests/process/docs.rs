//! Tests of the documentation.
//!
//! A page's `console` blocks run against a real daemon and nats-server. Each block is pasted at once, so a test can wait
//! only between blocks. `systemctl` starts and stops the test's daemon, and `sudo`, `cargo`, `journalctl` and `sqlite3`
//! are stubs. `tests/system/pasted.rs` runs the pages that start from nothing in a real shell, without stubs.

mod capture;
mod copy;
mod installation;
mod new_server;
mod references;
mod tasks;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Parser;
use outboxd::cli::Cli;
use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::{Process, write_script};
use outboxd_lab::receiver::Receiver;
use outboxd_lab::server::NatsServer;
use outboxd_lab::workdir::Workdir;
use rustix::process::Signal;

use super::support::webhooks::Authority;
use super::support::{
    World, await_containing, await_eq, await_published, blocks, code_block, eventually, executable, execute, page,
    processed_count, run, s,
};

/// Returns the relative path and the contents of every text file in the repository.
fn text_files() -> Vec<(String, String)> {
    const SKIPPED: [&str; 7] = [".git", ".venv", "target", "dist", "node_modules", "corpus", "artifacts"];
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut directories = vec![root.to_owned()];
    let mut files = Vec::new();
    while let Some(directory) = directories.pop() {
        for entry in std::fs::read_dir(directory).expect("a directory").flatten() {
            let path = entry.path();
            let kind = entry.file_type().expect("a file type");
            if SKIPPED.iter().any(|name| entry.file_name() == *name) {
                continue;
            }
            if kind.is_dir() {
                directories.push(path);
            } else if kind.is_file()
                && let Ok(text) = std::fs::read_to_string(&path)
            {
                files.push((path.strip_prefix(root).expect("a path below the root").display().to_string(), text));
            }
        }
    }
    files
}

/// Returns the relative path and the contents of every page in `docs/` and its subdirectories.
fn manual_pages() -> Vec<(String, String)> {
    let mut pages = text_files();
    pages.retain(|(name, _)| name.starts_with("docs/") && name.ends_with(".md"));
    assert!(pages.iter().any(|(name, _)| name.starts_with("docs/reference/")), "subdirectories are included");
    pages
}

/// Returns the commands in a `console` block, without trailing comments.
fn commands(block: &str) -> Vec<&str> {
    let lines = block.lines().filter_map(|line| line.strip_prefix("$ "));
    lines.map(|line| line.split("   #").next().unwrap_or(line).trim()).collect()
}

/// Returns whether a command line is `outboxd run` or `outboxd dev`, with or without variables.
fn is_daemon(command: &str) -> bool {
    let words: Vec<&str> = command.split(' ').skip_while(|word| word.contains('=')).collect();
    matches!(words[..], ["outboxd", "run" | "dev", ..])
}

/// A shell on a machine that has outboxd and NATS.
pub(super) struct Operator {
    /// The running daemons, oldest first.
    daemons: Vec<Process>,
    nats: NatsServer,
    /// The name and value of the environment variable that locates the database.
    location_var: (&'static str, PathBuf),
    /// Whether `doctor` must report a failure.
    doctor_fails: bool,
    dir: Workdir,
}

impl Operator {
    fn new() -> Self {
        let dir = Workdir::new("docs").expect("a working directory");
        let nats = NatsServer::start(&dir.path().join("nats")).expect("a nats-server");
        let location_var = ("OUTBOXD_CONFIG", dir.path().join("home/config.toml"));
        let operator = Self { daemons: Vec::new(), nats, location_var, doctor_fails: false, dir };
        std::fs::create_dir(operator.home()).expect("the home directory");
        operator.install_stub("outboxd", &format!("exec '{}' \"$@\"", executable().display()));
        operator.install_stub("sudo", "exec \"$@\"");
        // The executable under test is already built.
        operator.install_stub("cargo", "test \"$1\" = install");
        operator.install_stub("journalctl", "cat daemon.log");
        // Like the real shell, it waits for a lock only after `-cmd '.timeout MILLISECONDS'`.
        let timeout = r#"timeout=0; if [ "$1" = -cmd ]; then timeout=${2#.timeout }; shift 2; fi"#;
        let shell = "import sqlite3, sys; _, timeout, path, *sql = sys.argv; \
            sqlite3.connect(path, isolation_level=None, timeout=int(timeout) / 1000)\
            .executescript(sql[0] if sql else sys.stdin.read())";
        operator.install_stub("sqlite3", &format!("{timeout}\nexec python3 -c '{shell}' \"$timeout\" \"$@\""));
        operator
    }

    /// Returns a shell in which no variable names a configuration or a database.
    fn without_config() -> Self {
        Self { location_var: ("OUTBOXD_LOG_FORMAT", "text".into()), ..Self::new() }
    }

    /// Creates a database with failed events and dead letters, without starting the daemon.
    pub(super) fn with_failures() -> Self {
        let mut operator = Operator::new();
        SETUP_COMMANDS[..2].iter().for_each(|command| drop(operator.run(command)));
        operator.run("printf '[[inbox.handler]]\\nevent_type = \"*\"\\napply = \"store\"\\n' >> config.toml");
        const INSERT_EVENT: &str =
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json) VALUES";
        const INSERT_DEAD_LETTER: &str =
            "INSERT INTO inbox_events (event_id, event_type, subject, payload, state, reason, durable) VALUES";
        operator.sql(&format!(
            "{INSERT_EVENT} ('evt-1', 'a', '1', 1, 't', 1, '{{}}'), ('evt-2', 'a', '2', 1, 't', 1, '{{}}'), ('evt-3', 'a', '2', 2, 't', 1, '{{}}');
            UPDATE outbox_events SET status = 'failed', last_error = 'why' WHERE event_id <> 'evt-3';
            {INSERT_DEAD_LETTER} ('x', 't', 's', '{{\"event_id\":\"x\",\"event_type\":\"t\",\"data\":{{}}}}', 'dead', 'why', 'outboxd'),
                ('y', 't', 's', '{{}}', 'dead', 'why', 'outboxd')"
        ));
        operator
    }

    /// Waits until an asset has no pending events.
    pub(super) fn await_published(&mut self, asset: &str) {
        let list = format!("outboxd events list --aggregate asset/{asset} --json");
        eventually("published", s(20), || {
            let output = self.run(&list);
            if output.contains("pending") { Err(output) } else { Ok(()) }
        });
    }

    fn write_config(&self, text: &str) {
        std::fs::write(self.home().join("config.toml"), text).expect("written");
    }

    fn home(&self) -> PathBuf {
        self.dir.path().join("home")
    }

    fn install_stub(&self, name: &str, script: &str) {
        let directory = self.dir.path().join("bin");
        std::fs::create_dir_all(&directory).expect("the bin directory");
        write_script(&directory.join(name), &format!("#!/bin/sh\n{script}\n")).expect("written");
    }

    /// Returns a command that runs in the database's directory and uses the test's server and a free HTTP port.
    fn command(&self, program: &str) -> Command {
        let mut command = isolated_command(program);
        let path = format!("{}:{}", self.dir.path().join("bin").display(), std::env::var("PATH").expect("a PATH"));
        command.current_dir(self.home()).stdin(Stdio::null()).env("PATH", path);
        command
            .env("OUTBOXD_NATS_URLS", format!("[\"{}\"]", self.nats.url()))
            .env("OUTBOXD_HTTP_LISTEN", "127.0.0.1:0");
        command.env(self.location_var.0, &self.location_var.1);
        command
    }

    /// Runs the commands of a block without a wait or a retry, and returns the standard output of each.
    ///
    /// A daemon in the background starts only after the block's last command, as it may on a slow machine. A block that
    /// races with its daemon therefore always fails.
    fn paste(&mut self, block: &str) -> Vec<String> {
        let commands = commands(block);
        let mut daemons = Vec::new();
        let mut outputs = Vec::new();
        for command in &commands {
            if is_daemon(command) {
                let is_last = Some(command) == commands.last();
                assert!(command.ends_with(" &") || is_last, "the commands after `{command}` would never run");
                daemons.push(command.trim_end_matches(" &"));
                outputs.push(String::new());
            } else {
                outputs.push(self.execute(command));
            }
        }
        for daemon in daemons {
            self.spawn_daemon(daemon);
        }
        outputs
    }

    /// Pastes the block that contains `needle`. A command that the page shows with its output must print that output.
    fn run_block(&mut self, text: &str, needle: &str) {
        let block = block(text, "console", needle);
        for (step, output) in block.split("\n$ ").zip(self.paste(&block)) {
            let promised = step.split_once('\n').map_or("", |(_, promised)| promised.trim());
            assert!(promised.is_empty() || output.trim() == promised, "{step}: {output}");
        }
    }

    /// Runs a command line of the test itself, and returns its standard output. Waits until a daemon has connected.
    pub(super) fn run(&mut self, command: &str) -> String {
        if !is_daemon(command) {
            return self.execute(command);
        }
        self.spawn_daemon(command);
        self.await_connected(if command.contains("--capture-from") { "--database outboxd.db" } else { "" });
        String::new()
    }

    /// Repeats a command until its output contains `expected`.
    pub(super) fn await_output(&mut self, command: &str, expected: &str) -> String {
        eventually(expected, s(60), || match self.run(command) {
            output if output.contains(expected) => Ok(output),
            output => Err(output + &self.log()),
        })
    }

    /// Runs a command line to its end, and returns its standard output.
    ///
    /// Unless `doctor` must fail, the exit code must be 0, or 3 because `doctor` may warn about this machine's disk.
    fn execute(&mut self, command: &str) -> String {
        match command.strip_prefix("systemctl ").map(|rest| rest.split(' ').next().unwrap_or_default()) {
            Some("start") => self.spawn_daemon("outboxd run"),
            Some("stop") => self.stop(),
            Some("restart") => {
                self.stop();
                self.spawn_daemon("outboxd run");
            }
            Some("status") => assert!(self.daemons.last_mut().is_some_and(|d| d.try_wait().is_none())),
            Some(other) => panic!("systemctl {other}"),
            None => {
                let output = self.command("bash").args(["-euo", "pipefail", "-c", command]).output().expect("bash");
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                let out = text(&output.stdout);
                let err = text(&output.stderr);
                let must_fail = self.doctor_fails && command.ends_with("outboxd doctor");
                let codes: &[i32] = if must_fail { &[1] } else { &[0, 3] };
                let is_expected = output.status.code().is_some_and(|code| codes.contains(&code));
                assert!(is_expected, "{command}: {}\n{out}{err}", output.status);
                return out;
            }
        }
        String::new()
    }

    fn start(&mut self) {
        self.run("outboxd run");
    }

    /// Returns the output of all daemons.
    fn log(&self) -> String {
        std::fs::read_to_string(self.home().join("daemon.log")).unwrap_or_default()
    }

    /// Starts a daemon, and waits for the line that the pages name. `systemctl start` returns at the same point.
    fn spawn_daemon(&mut self, line: &str) {
        let mut command = self.command("bash");
        if line.contains("--webhook") {
            command.env_remove("OUTBOXD_NATS_URLS").env("SSL_CERT_FILE", "roots.pem");
        }
        // A copy finds a free port by itself.
        if line.contains("--copy") {
            command.env_remove("OUTBOXD_HTTP_LISTEN");
        }
        let ready = if line.contains("outboxd dev") { "waiting for events;" } else { "outboxd started" };
        let earlier_starts = self.log().matches(ready).count();
        command.args(["-c", &format!("exec env {line} >> daemon.log 2>&1")]);
        self.daemons.push(Process::spawn(&mut command, line).expect("started"));
        eventually(ready, s(60), || match self.log() {
            log if log.matches(ready).count() > earlier_starts => Ok(()),
            log => Err(log),
        });
    }

    /// `options` name the database.
    fn await_connected(&self, options: &str) {
        let status = format!("outboxd status --json {options}");
        eventually("the daemon to be running and connected", s(30), || {
            let output = self.command("bash").args(["-c", &status]).output().expect("bash");
            let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if status["state"] == "running"
                && (status["nats"]["connected"] == true || status["nats"]["enabled"] == false)
            {
                Ok(())
            } else {
                Err(status.to_string())
            }
        });
    }

    fn stop(&mut self) {
        let mut daemon = self.daemons.pop().expect("a running daemon");
        daemon.signal(Signal::TERM).expect("sent");
        assert!(daemon.wait(s(30)).expect("the daemon exits").success());
    }

    pub(super) fn sql(&self, script: &str) {
        execute(&self.home().join("outboxd.db"), script);
    }

    /// Waits until neither `status` nor `doctor` has anything to report, apart from this machine's disk.
    /// `options` name the database.
    pub(super) fn await_clean(&mut self, options: &str) {
        eventually("a clean status and doctor", s(30), || {
            let mut json = |command: &str| -> serde_json::Value {
                serde_json::from_str(&self.run(&format!("outboxd {command} --json {options} || true"))).expect("JSON")
            };
            let [status, doctor] = [json("status"), json("doctor")];
            let troubles = status["troubles"].as_array().expect("troubles").iter().filter(|it| it["about"] != "disk");
            let is_problem = |finding: &&serde_json::Value| finding["level"] != "ok" && finding["check"] != "disk";
            let findings = doctor.as_array().expect("findings").iter().filter(is_problem);
            let problems = Vec::from_iter(troubles.chain(findings).map(ToString::to_string));
            if problems.is_empty() { Ok(()) } else { Err(problems.join("\n")) }
        });
    }

    /// Pastes all blocks of a page.
    fn run_page(&mut self, name: &str) {
        let text = page(name);
        let blocks = blocks(&text, "console");
        assert!(!blocks.is_empty(), "{name} has no commands");
        for block in blocks {
            self.paste(block);
        }
    }
}

/// The setup that pages assume unless they have their own.
const SETUP_COMMANDS: [&str; 3] = ["outboxd config default > config.toml", "outboxd db init --example", "outboxd run"];

#[test]
fn operations_guide_runs_from_its_configuration_to_a_delivered_event() {
    let mut operator = Operator::new();
    let config = block(&page("docs/operations.md"), "toml", "[database]");
    assert!(page("config.minimal.toml").trim_end().ends_with(&config), "the page shows config.minimal.toml");
    operator.write_config(&config);
    operator.run("sqlite3 shop.db 'CREATE TABLE orders (id INTEGER PRIMARY KEY)'");
    operator.run_page("docs/operations.md");
    operator.run_page("docs/operations/stream.md");
    let insert = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('order', '1', 'order.placed', '{}')";
    operator.run(&format!("sqlite3 -cmd '.timeout 30000' shop.db \"{insert}\""));
    assert_eq!(operator.await_stream(1)[0].1["event_type"], "order.placed");
    operator.await_clean("");
}

#[test]
fn backup_guide_restores_the_events_of_the_backup() {
    let mut operator = Operator::new();
    SETUP_COMMANDS.iter().for_each(|command| drop(operator.run(command)));
    operator.run("outboxd asset create pump-1 --name Pump --material S45C");
    operator.await_published("pump-1");
    operator.run_page("docs/operations/backup.md");
    // The backup was taken after the first event, so the restored database contains it.
    let event = operator.run("outboxd events list --aggregate asset/pump-1 --json");
    assert!(event.contains("asset.created"), "{event}");
    assert!(operator.run("ls").contains("outboxd.db.replaced-"));
    operator.await_clean("");
}

#[test]
fn upgrade_security_and_performance_commands_succeed() {
    let mut operator = Operator::new();
    SETUP_COMMANDS.iter().for_each(|command| drop(operator.run(command)));
    for name in ["docs/upgrade.md", "docs/security.md", "docs/data.md", "docs/performance.md"] {
        operator.run_page(name);
    }
    operator.await_clean("");
}

#[test]
fn readme_webhook_command_delivers_to_an_https_endpoint_beside_the_default_configuration() {
    let mut operator = Operator::without_config();
    let authority = Authority::new();
    // The test's CA stands in for the system's roots.
    std::fs::write(operator.home().join("roots.pem"), authority.pem()).expect("written");
    let receiver = Receiver::start_tls(authority.server(&["127.0.0.1"])).expect("a receiver");
    let readme = page("README.md").replace("https://example.com/events", &receiver.url());
    operator.write_config(&page("config.toml"));
    for needle in ["CREATE TABLE orders", "--webhook", "INSERT INTO orders"] {
        let line = readme.lines().find(|line| line.contains(needle)).expect(needle);
        operator.run(line.trim_start_matches("$ ").trim_end_matches(" &"));
    }
    assert_eq!(receiver.wait_for_accepted(1, s(20)).expect("an event")[0].json()["event_type"], "orders.created");
    operator.await_clean("--database outboxd.db");
    operator.stop();
    let advice = operator.run("env -u OUTBOXD_NATS_URLS outboxd doctor");
    assert!(advice.contains("--webhook URL"), "{advice}");
}

#[test]
fn webhooks_page_sends_a_signed_sample_and_a_chat_message() {
    let mut operator = Operator::new();
    let text = page("docs/webhooks.md");
    let billing = Receiver::start().expect("a receiver");
    let chat = Receiver::start().expect("a receiver");
    let config = [block(&text, "toml", "billing"), block(&text, "toml", "slack")].join("\n");
    let config = config.replace("https://billing.example.com/events", &billing.url());
    std::fs::write(operator.home().join("config.toml"), config).expect("written");
    operator.run(&format!("umask 077; echo {} > slack.url; outboxd db init", chat.url()));
    operator.run_page("docs/webhooks.md");
    assert!(billing.accepted()[0].header("webhook-signature").starts_with("v1,"));

    operator.run("outboxd run");
    operator.sql(
        r#"INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('order', '1', 'order.placed', '{"total":99}'), ('order', '2', 'order.placed', '{"total":101}')"#,
    );
    let messages = chat.wait_for_accepted(1, s(20)).expect("a message");
    assert_eq!(messages[0].text(), r#"{"text":"Order 2 was placed"}"#);
    operator.await_clean("");
}

#[test]
fn tenants_page_publishes_under_the_name_of_the_tenant() {
    let mut operator = Operator::new();
    let config = block(&page("docs/tenants.md"), "toml", "{tenant}");
    std::fs::write(operator.home().join("config.toml"), config).expect("written");
    for block in blocks(&page("docs/tenants.md"), "console") {
        operator.paste(block);
        // The page has this wait between its blocks.
        if block.contains("outboxd run") {
            operator.await_output("outboxd capture list", "orders");
        }
    }
    await_containing("orders.created  published", s(20), || operator.run("outboxd events list --tenant acme"));
    assert!(operator.run("outboxd tenants").contains("globex"));
    let globex = application::open(&operator.home().join("tenants/globex.db")).expect("open");
    globex.execute_batch("CREATE TABLE orders (id TEXT PRIMARY KEY, total INTEGER)").expect("the tenant's migration");
    operator.await_clean("");
}

#[test]
fn troubleshooting_commands_clear_failed_events_and_dead_letters() {
    let mut operator = Operator::with_failures();
    operator.run("outboxd run");
    operator.doctor_fails = true;
    operator.run_page("docs/troubleshooting.md");
    operator.doctor_fails = false;
    let status: serde_json::Value = serde_json::from_str(&operator.run("outboxd status --json")).expect("JSON");
    assert_eq!((&status["outbox"]["failed"], &status["inbox"]["dead"]), (&0.into(), &0.into()), "{status}");
    let audit = operator.run("outboxd audit --json");
    assert!(audit.contains("created by a faulty import") && audit.contains("test message from another team"));
    operator.run("sed -i '/^.inbox.$/,/^enabled/ s/^enabled = false/enabled = true/' config.toml");
    operator.run("systemctl restart outboxd");
    operator.await_clean("");
}

/// Compares an event with the one that a page shows, apart from the members that differ on every run.
fn assert_is_sample(mut event: serde_json::Value, page: &str) {
    let sample: serde_json::Value = serde_json::from_str(&block(page, "json", "event_id")).expect("JSON");
    for member in ["event_id", "occurred_at"] {
        event[member] = sample[member].clone();
    }
    assert_eq!(event, sample);
}

/// Returns the first code block in `language` that contains `needle`.
fn block(page: &str, language: &str, needle: &str) -> String {
    code_block(page, language, needle).to_owned()
}

#[test]
fn documented_nats_permissions_are_sufficient_and_isolate_nodes() {
    let page = page("docs/security.md");
    let users = block(&page, "text", "authorization").replace("users: [", "users: [ { user: all, password: a },");
    let world = World::with_server_config(&format!("no_auth_user: all\n{users}"));
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |c| c.allow_direct = true).expect("a stream");
    let mut node = world.node("plant-a");
    let settings: toml::Table = block(&page, "toml", "inbox_prefix").parse().expect("valid TOML");
    for (table, keys) in settings {
        match keys {
            toml::Value::Table(keys) => keys.into_iter().for_each(|(key, value)| {
                node.set(&format!("{table}.{key}"), value);
            }),
            value => {
                node.set(&table, value);
            }
        }
    }
    node.add_handler("*", "store", "").set("inbox.own_events", "apply");
    std::fs::write(node.dir().join("password"), "change-me").expect("written");
    let publish_and_apply = |node: &outboxd_lab::node::Node, version: i64| {
        let event = NewEvent::asset(&format!("e{version}"), "a", version, "n");
        world.application(node).commit(&[event]).expect("committed");
        await_published(node, usize::try_from(version).expect("small"), s(20));
        await_eq("applied", version, s(20), || processed_count(node));
    };
    node.start().expect("up");
    publish_and_apply(&node, 1);
    // A restart after a kill also needs the permissions to look up events and to recreate the consumer.
    node.kill().expect("killed");
    client.publish("events.other", &[], br#"{"event_id":"o","event_type":"t"}"#).expect("published");
    node.start().expect("up");
    await_eq("the other source's event", 2, s(20), || processed_count(&node));
    run(&node, "verify");
    assert!(!world.nats.log().contains("Violation"), "{}", world.nats.log());

    // The user must not be able to access another node's consumer, subjects or replies, or another stream.
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let options = async_nats::ConnectOptions::with_user_and_password("plant-a".into(), "change-me".into());
        let connection = options.connect(world.nats.url()).await.expect("connected");
        for subject in ["$JS.API.CONSUMER.DELETE.EVENTS.plant-b", "$JS.API.STREAM.INFO.OTHER", "events.plant-b.x"] {
            connection.publish(subject, "".into()).await.expect("sent");
        }
        let _replies = connection.subscribe("_INBOX.plant-b.>").await.expect("sent");
        connection.flush().await.expect("flushed");
    });
    await_eq("four violations", 4, s(20), || world.nats.log().matches("Violation").count());
}

#[test]
fn every_alert_has_a_troubleshooting_section() {
    let rules = page("monitoring/alerts.yml");
    let runbook = page("docs/troubleshooting.md");
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 10, "{alerts:?}");
    for alert in alerts {
        assert!(runbook.contains(&format!("\n## {alert}\n")), "docs/troubleshooting.md has no section {alert}");
    }
}

#[test]
fn every_page_with_commands_is_run_by_a_test() {
    let tests: String =
        text_files().into_iter().filter(|(name, _)| name.starts_with("tests/")).map(|(_, text)| text).collect();
    for (name, text) in manual_pages() {
        assert!(blocks(&text, "console").is_empty() || tests.contains(&name), "no test runs the commands in {name}");
    }
}

#[test]
fn llms_txt_links_exist() {
    let text = page("llms.txt");
    let links: Vec<&str> = text.split("](").skip(1).filter_map(|rest| rest.split(')').next()).collect();
    assert!(links.len() > 5, "{links:?}");
    links.iter().for_each(|link| drop(page(link)));
}

#[test]
fn inline_commands_parse() {
    use clap::error::ErrorKind;
    // Prose may name a subcommand without its arguments.
    const ALLOWED: [ErrorKind; 3] = [
        ErrorKind::DisplayHelp,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
        ErrorKind::MissingRequiredArgument,
    ];
    const PLACEHOLDERS: [(&str, &str); 4] = [(" ID", " 1"), (" COMMAND", " run"), (" ROLE", " read"), ("...", "")];

    let top_level = ["README.md", "ARCHITECTURE.md", "llms.txt"].map(|name| (name.to_owned(), page(name)));
    let mut checked = 0;
    let mut errors = Vec::new();
    for (name, text) in manual_pages().into_iter().chain(top_level) {
        for code in text.split('`').filter(|code| code.starts_with("outboxd ") && !code.contains('\n')) {
            let line = PLACEHOLDERS.iter().fold(code.to_owned(), |line, (from, to)| line.replace(from, to));
            if let Err(error) = Cli::try_parse_from(line.split_whitespace())
                && !ALLOWED.contains(&error.kind())
            {
                errors.push(format!("{name}: `{code}`\n{error}"));
            }
            checked += 1;
        }
    }
    assert!(errors.is_empty(), "{}", errors.join("\n"));
    assert!(checked > 30, "{checked}");
}
