//! The pages for operators, played as they are read: each command of their `console` blocks, in order, on a real node.
//! `systemctl` starts and stops the daemon of the test; `sudo` and `journalctl` are stand-ins.

mod installation;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use clap::Parser;
use outboxd::cli::Cli;
use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::process::{Process, write_script};
use outboxd_lab::server::NatsServer;
use outboxd_lab::workdir::Workdir;
use rustix::process::Signal;

use super::support::{World, await_published, eventually, executable, processed, s};

fn page(name: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// The commands of the `console` blocks, remarks behind them cut off.
fn commands(page: &str) -> Vec<String> {
    let blocks = page.split("```console\n").skip(1).map(|rest| rest.split("\n```").next().unwrap_or_default());
    let lines = blocks.flat_map(str::lines).filter_map(|line| line.strip_prefix("$ "));
    lines.map(|line| line.split("   #").next().unwrap_or(line).trim().to_owned()).collect()
}

/// An operator at a shell of a machine with outboxd and NATS.
pub(super) struct Operator {
    daemon: Option<Process>,
    nats: NatsServer,
    /// The variable that says where the database is.
    names: (&'static str, PathBuf),
    dir: Workdir,
}

impl Operator {
    fn new() -> Self {
        let dir = Workdir::new("docs").expect("a folder");
        let nats = NatsServer::start(&dir.path().join("nats")).expect("a nats-server");
        let names = ("OUTBOXD_CONFIG", dir.path().join("home/config.toml"));
        let operator = Self { daemon: None, nats, names, dir };
        std::fs::create_dir(operator.home()).expect("a folder");
        operator.tool("outboxd", &format!("exec '{}' \"$@\"", executable().display()));
        operator.tool("sudo", "exec \"$@\"");
        // what is tested is installed already
        operator.tool("cargo", "test \"$1\" = install");
        operator.tool("journalctl", "cat daemon.log");
        let shell = "import sqlite3, sys; sqlite3.connect(sys.argv[1], isolation_level=None).execute(sys.argv[2])";
        operator.tool("sqlite3", &format!("exec python3 -c '{shell}' \"$@\""));
        operator
    }

    /// A database with failed events and inbound dead letters; no daemon runs yet.
    pub(super) fn with_trouble() -> Self {
        let mut operator = Operator::new();
        READY[..2].iter().for_each(|command| drop(operator.types(command)));
        operator.types("printf '[[inbox.handler]]\\nevent_type = \"*\"\\napply = \"store\"\\n' >> config.toml");
        const EVENT: &str =
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json) VALUES";
        const LETTER: &str =
            "INSERT INTO inbox_events (event_id, event_type, subject, payload, state, reason, durable) VALUES";
        operator.sql(&format!(
            "{EVENT} ('evt-1', 'a', '1', 1, 't', 1, '{{}}'), ('evt-2', 'a', '2', 1, 't', 1, '{{}}'), ('evt-3', 'a', '2', 2, 't', 1, '{{}}');
            UPDATE outbox_events SET status = 'failed', last_error = 'why' WHERE event_id <> 'evt-3';
            {LETTER} ('x', 't', 's', '{{\"event_id\":\"x\",\"event_type\":\"t\",\"data\":{{}}}}', 'dead', 'why', 'outboxd'),
                ('y', 't', 's', '{{}}', 'dead', 'why', 'outboxd')"
        ));
        operator
    }

    /// Waits until the events of an asset are in the stream.
    pub(super) fn await_published(&mut self, asset: &str) {
        let list = format!("outboxd events list --aggregate asset/{asset} --json");
        eventually("published", s(20), || {
            let answer = self.types(&list);
            if answer.contains("pending") { Err(answer) } else { Ok(()) }
        });
    }

    fn home(&self) -> PathBuf {
        self.dir.path().join("home")
    }

    fn tool(&self, name: &str, script: &str) {
        let folder = self.dir.path().join("bin");
        std::fs::create_dir_all(&folder).expect("a folder");
        write_script(&folder.join(name), &format!("#!/bin/sh\n{script}\n")).expect("written");
    }

    /// In the folder of the database, with the test's server and a free port in place of the defaults.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        let path = format!("{}:{}", self.dir.path().join("bin").display(), std::env::var("PATH").expect("a PATH"));
        command.current_dir(self.home()).stdin(Stdio::null()).env("PATH", path);
        command
            .env("OUTBOXD_NATS_URLS", format!("[\"{}\"]", self.nats.url()))
            .env("OUTBOXD_HTTP_LISTEN", "127.0.0.1:0");
        command.env(self.names.0, &self.names.1).env_remove("NOTIFY_SOCKET");
        command
    }

    /// Types a command; it has to end with 0, or with 3 where `doctor` warns of the test's own stream.
    pub(super) fn types(&mut self, command: &str) -> String {
        match command.strip_prefix("systemctl ").map(|rest| rest.split(' ').next().unwrap_or_default()) {
            Some("start") => self.start(),
            Some("stop") => self.stop(),
            Some("restart") => {
                self.stop();
                self.start();
            }
            Some("status") => assert!(self.daemon.as_mut().is_some_and(|d| d.try_wait().is_none())),
            Some(other) => panic!("systemctl {other}"),
            None if matches!(command, "outboxd run" | "outboxd run &") => self.start(),
            None => {
                let output = self.command("bash").args(["-euo", "pipefail", "-c", command]).output().expect("bash");
                let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
                let (out, err) = (text(&output.stdout), text(&output.stderr));
                assert!(matches!(output.status.code(), Some(0 | 3)), "{command}: {}\n{out}{err}", output.status);
                return out;
            }
        }
        String::new()
    }

    fn start(&mut self) {
        let log =
            std::fs::File::options().create(true).append(true).open(self.home().join("daemon.log")).expect("a log");
        let mut command = self.command(&executable().display().to_string());
        command.arg("run").stdout(log.try_clone().expect("a handle")).stderr(log);
        self.daemon = Some(Process::spawn(&mut command, "outboxd run").expect("started"));
        eventually("it runs and has its stream", s(30), || {
            let output = self.command("bash").args(["-c", "outboxd status --json"]).output().expect("bash");
            let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if status["state"] == "running" && status["nats"]["connected"] == true {
                Ok(())
            } else {
                Err(status.to_string())
            }
        });
    }

    fn stop(&mut self) {
        let mut daemon = self.daemon.take().expect("it runs");
        daemon.signal(Signal::TERM).expect("sent");
        assert!(daemon.wait(s(30)).expect("ended").success());
    }

    pub(super) fn sql(&self, script: &str) {
        application::open(&self.home().join("outboxd.db")).expect("open").execute_batch(script).expect(script);
    }

    fn plays(&mut self, name: &str) {
        let commands = commands(&page(name));
        assert!(!commands.is_empty(), "{name} has no commands");
        for command in commands {
            self.types(&command);
        }
    }
}

/// What a reader has who did not begin at the beginning.
const READY: [&str; 3] = ["outboxd config default > config.toml", "outboxd db init --example", "outboxd run"];

#[test]
fn the_guide_leads_from_the_installation_to_a_restored_backup() {
    let mut operator = Operator::new();
    operator.plays("docs/operations.md");
    // the copy was made after the first event and is served now
    let event = operator.types("outboxd events list --aggregate asset/pump-1 --json");
    assert!(event.contains("asset.created"), "{event}");
    assert!(operator.types("ls").contains("outboxd.db.replaced-"));
}

#[test]
fn the_other_pages_work_on_a_running_node() {
    let mut operator = Operator::new();
    READY.iter().for_each(|command| drop(operator.types(command)));
    for name in ["docs/upgrade.md", "docs/security.md", "docs/performance.md"] {
        operator.plays(name);
    }
}

#[test]
fn the_commands_of_the_readme_work() {
    let mut operator = Operator::new();
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples");
    std::os::unix::fs::symlink(examples, operator.home().join("examples")).expect("a link");
    operator.names = ("OUTBOXD_DATABASE_PATH", operator.home().join("shop.db"));
    operator.plays("README.md");
    eventually("the event is published", s(20), || {
        let event = operator.types("outboxd events list --aggregate invoice/4711");
        if event.contains("invoice.created  published") { Ok(()) } else { Err(event) }
    });
}

#[test]
fn the_runbook_fixes_what_it_speaks_of() {
    let mut operator = Operator::with_trouble();
    operator.types("outboxd run");
    operator.plays("docs/troubleshooting.md");
    let status: serde_json::Value = serde_json::from_str(&operator.types("outboxd status --json")).expect("JSON");
    assert_eq!((&status["outbox"]["failed"], &status["inbox"]["dead"]), (&0.into(), &0.into()), "{status}");
    let discarded = operator.types("outboxd audit --json");
    assert!(discarded.contains("made by a defective import") && discarded.contains("a test of another team"));
}

/// The part of a page that stands in a block of this language and holds these words.
fn block(page: &str, language: &str, words: &str) -> String {
    let begin = format!("```{language}\n");
    let mut blocks = page.split(&begin).skip(1).filter_map(|rest| rest.split("\n```").next());
    blocks.find(|block| block.contains(words)).unwrap_or_else(|| panic!("no block with {words}")).to_owned()
}

#[test]
fn the_permissions_that_the_page_on_security_names_are_enough_and_no_more() {
    let page = page("docs/security.md");
    let users = block(&page, "text", "authorization").replace("users: [", "users: [ { user: all, password: a },");
    let world = World::with(&format!("no_auth_user: all\n{users}"));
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
    let works = |node: &outboxd_lab::node::Node, version: i64| {
        let event = NewEvent::asset(&format!("e{version}"), "a", version, "n");
        world.application(node).commit(&[event]).expect("committed");
        await_published(node, usize::try_from(version).expect("small"), s(20));
        eventually("applied", s(20), || if processed(node) == version { Ok(()) } else { Err(processed(node)) });
    };
    node.start().expect("up");
    works(&node, 1);
    // what was under way at a kill is looked up, and the consumer is re-created behind what the server has delivered
    node.kill().expect("killed");
    client.publish("events.other", &[], br#"{"event_id":"o","event_type":"t"}"#).expect("published");
    node.start().expect("up");
    eventually("the other one's", s(20), || if processed(&node) == 2 { Ok(()) } else { Err(processed(&node)) });
    node.cli(&["verify"]).expect("it ran").ok().expect("complete");
    assert!(!world.nats.log().contains("Violation"), "{}", world.nats.log());

    // another node's user
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let options = async_nats::ConnectOptions::with_user_and_password("plant-a".into(), "change-me".into());
        let stranger = options.connect(world.nats.url()).await.expect("connected");
        for subject in ["$JS.API.CONSUMER.DELETE.EVENTS.plant-b", "$JS.API.STREAM.INFO.OTHER", "events.plant-b.x"] {
            stranger.publish(subject, "".into()).await.expect("sent");
        }
        let _answers = stranger.subscribe("_INBOX.plant-b.>").await.expect("sent");
        stranger.flush().await.expect("taken");
    });
    eventually("four violations", s(20), || match world.nats.log().matches("Violation").count() {
        4 => Ok(()),
        other => Err(other),
    });
}

#[test]
fn every_alert_has_its_section_in_the_runbook() {
    let (rules, runbook) = (page("monitoring/alerts.yml"), page("docs/troubleshooting.md"));
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    assert!(alerts.len() > 10, "{alerts:?}");
    for alert in alerts {
        assert!(runbook.contains(&format!("\n## {alert}\n")), "docs/troubleshooting.md has no section {alert}");
    }
}

/// Pages with commands, and the tests that play them.
#[test]
fn every_page_with_commands_is_played_by_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut tests = String::new();
    let mut folders = vec![root.join("tests")];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).expect("a folder").flatten() {
            match entry.path() {
                path if path.is_dir() => folders.push(path),
                path => tests.push_str(&std::fs::read_to_string(path).unwrap_or_default()),
            }
        }
    }
    for entry in std::fs::read_dir(root.join("docs")).expect("docs").flatten() {
        let name = format!("docs/{}", entry.file_name().to_string_lossy());
        if name.ends_with(".md") && !commands(&page(&name)).is_empty() {
            assert!(tests.contains(&name), "nobody plays the commands of {name}");
        }
    }
}

#[test]
fn what_coding_agents_are_pointed_to_is_there() {
    let text = page("llms.txt");
    let links: Vec<&str> = text.split("](").skip(1).filter_map(|rest| rest.split(')').next()).collect();
    assert!(links.len() > 5, "{links:?}");
    links.iter().for_each(|link| drop(page(link)));
}

#[test]
fn commands_within_a_sentence_are_commands_of_this_program() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let docs = std::fs::read_dir(root.join("docs")).expect("docs").flatten();
    let names = docs.map(|e| format!("docs/{}", e.file_name().to_string_lossy())).filter(|name| name.ends_with(".md"));
    let mut seen = 0;
    for name in names.chain(["README.md".into(), "ARCHITECTURE.md".into(), "llms.txt".into()]) {
        for code in page(&name).split('`').filter(|code| code.starts_with("outboxd ") && !code.contains('\n')) {
            // a place-holder where a number is needed, and verbs that stand for all of them
            let words = code.replace(" ID", " 1").replace(" VERB", " run").replace(" ROLE", " read").replace("...", "");
            let parsed = Cli::try_parse_from(words.split_whitespace());
            use clap::error::ErrorKind as Kind;
            // the name of a verb without its arguments is a name
            let names =
                [Kind::DisplayHelp, Kind::DisplayHelpOnMissingArgumentOrSubcommand, Kind::MissingRequiredArgument];
            let named = |kind| names.contains(&kind);
            let fine = parsed.as_ref().err().is_none_or(|error| named(error.kind()));
            assert!(fine, "{name}: `{code}`\n{}", parsed.err().map(|e| e.to_string()).unwrap_or_default());
            seen += 1;
        }
    }
    assert!(seen > 30, "{seen}");
}
