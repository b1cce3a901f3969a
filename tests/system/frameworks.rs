//! Follows the guides in `docs/frameworks/` from top to bottom.
//!
//! A code block is written to the file that its first line names, and the commands of each `console` block are run.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_lab::application;
use outboxd_lab::process::{Process, write_script};
use outboxd_lab::server::{NatsServer, unused_port};
use outboxd_lab::workdir::Workdir;

use super::examples::{go, node_programs, packages, python_with};
use super::support::{World, eventually, executable, s};

/// The port that the guides use. The tests replace it with a free one.
const PORT: &str = "5000";

/// A user's shell session, with a working directory and a nats-server. Fields drop in declaration order.
struct Shell {
    background: Vec<Process>,
    nats: NatsServer,
    /// Variables set with `export`.
    env_vars: Vec<(String, String)>,
    path: String,
    dir: Workdir,
}

impl Shell {
    /// Creates a session with the directory `tools` ahead of the system's `PATH`.
    fn new(tools: &Path) -> Self {
        let dir = Workdir::new("frameworks").expect("create the working directory");
        let nats = NatsServer::start(&dir.path().join("nats")).expect("start nats-server");
        let bin = dir.path().join("bin");
        for subdir in [&bin, &dir.path().join("home")] {
            std::fs::create_dir_all(subdir).expect("create the directory");
        }
        std::os::unix::fs::symlink(executable(), bin.join("outboxd")).expect("link outboxd");
        // The packages are already installed.
        for installer in ["pip", "npm"] {
            std::os::unix::fs::symlink("/bin/true", bin.join(installer)).expect("link the installer");
        }
        let path = format!("{}:{}:{}", bin.display(), tools.display(), std::env::var("PATH").expect("read PATH"));
        Self { background: Vec::new(), nats, env_vars: Vec::new(), path, dir }
    }

    fn home(&self) -> PathBuf {
        self.dir.path().join("home")
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-euo", "pipefail", "-c", line]).current_dir(self.home()).stdin(Stdio::null());
        command
            .env("PATH", &self.path)
            .env("OUTBOXD_NATS_URLS", self.nats.url())
            .env("OUTBOXD_HTTP_LISTEN", "127.0.0.1:0");
        command.envs(self.env_vars.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs a command once and returns its combined output.
    fn try_run(&self, line: &str) -> Result<String, String> {
        let output = self.command(line).output().expect("run bash");
        let text = [&output.stdout[..], &output.stderr[..]].map(String::from_utf8_lossy).concat();
        if output.status.success() { Ok(text) } else { Err(format!("{line}: {text}")) }
    }

    /// Runs a command line as an interactive shell would, including `export` and a trailing `&`.
    fn run(&mut self, line: &str) -> String {
        if let Some((name, value)) = line.strip_prefix("export ").and_then(|rest| rest.split_once('=')) {
            self.env_vars.push((name.into(), value.into()));
        } else if let Some(program) = line.strip_suffix(" &") {
            let log = File::create(self.home().join(format!("{}.log", self.background.len()))).expect("create the log");
            let mut command = self.command(&format!("exec {program}"));
            command.stdout(log.try_clone().expect("clone the log handle")).stderr(log);
            self.background.push(Process::spawn(&mut command, program).expect("start the program"));
        } else {
            // Retry, because a program that was just started may not be ready yet.
            return eventually(line, s(30), || self.try_run(line));
        }
        String::new()
    }

    /// Writes a code block to the file named in its first line, or does nothing if that line is not a comment.
    fn write_file(&self, program: &str) {
        let first = program.lines().next().unwrap_or_default();
        let Some(name) = first.strip_prefix("# ").or_else(|| first.strip_prefix("// ")) else { return };
        let (append, name) = name.strip_prefix("append to ").map_or((false, name), |name| (true, name));
        let path = self.home().join(name);
        std::fs::create_dir_all(path.parent().expect("parent directory")).expect("create the directory");
        let mut file =
            File::options().create(true).append(append).write(true).truncate(!append).open(&path).expect(name);
        writeln!(file, "{program}").expect("write the file");
    }

    /// Writes the files and runs the commands of a guide, in order.
    fn follow(&mut self, page: &str) {
        let page = page.replace(PORT, &unused_port().expect("find a free port").to_string());
        for block in page.split("\n```").skip(1).step_by(2) {
            match block.split_once('\n').expect("code fence with a language") {
                ("console", session) => {
                    session.lines().filter_map(|line| line.strip_prefix("$ ")).for_each(|line| drop(self.run(line)));
                }
                (_, program) => self.write_file(program),
            }
        }
    }

    /// Waits until the published events have the `expected` types, oldest first.
    fn await_events(&mut self, expected: &[&str]) {
        eventually("published events", s(30), || {
            let output = self.try_run("outboxd events list --status published --json")?;
            let events: Vec<serde_json::Value> = serde_json::from_str(&output).map_err(|e| format!("{e}: {output}"))?;
            let types: Vec<&str> = events.iter().rev().filter_map(|event| event["event_type"].as_str()).collect();
            if types == expected { Ok(()) } else { Err(output) }
        });
    }
}

/// Splits a page at a second-level heading.
fn split_at_heading<'a>(page: &'a str, heading: &str) -> (&'a str, &'a str) {
    page.split_at(page.find(&format!("\n## {heading}\n")).expect(heading))
}

/// Dependencies of `docs/frameworks/python.md` and its migration tools, pinned so that upgrades are deliberate.
const PYTHON: [&str; 5] =
    ["alembic==1.20.1", "Flask-SQLAlchemy==3.1.1", "SQLAlchemy==2.1.10", "Django==5.2.20", "standardwebhooks==1.4.2"];

pub(crate) fn python() -> PathBuf {
    python_with("frameworks-python", &PYTHON)
}

#[test]
fn flask_guide_publishes_events() {
    let page = include_str!("../../docs/frameworks/python.md");
    let mut shell = Shell::new(&python());
    shell.follow(split_at_heading(page, "Django").0);
    shell.await_events(&["order.created", "order.updated", "order.paid"]);
    // A reload cannot change the daemon's environment, so doctor must not suggest one when only variables differ.
    let output = shell.try_run("OUTBOXD_RELAY_BATCH=7 outboxd doctor || [ $? = 3 ]").expect("doctor");
    assert!(output.contains("different OUTBOXD_ variables") && !output.contains("outboxd reload"), "{output}");
}

#[test]
fn django_guide_publishes_events() {
    const MODEL: &str = "# shop/models.py\nfrom django.db import models\n\n\nclass Order(models.Model):\n    state = models.TextField()";
    let page = include_str!("../../docs/frameworks/python.md");
    let mut shell = Shell::new(&python());
    // The guide assumes an existing project.
    shell.run("django-admin startproject mysite .");
    shell.run("python manage.py startapp shop");
    shell.write_file(MODEL);
    shell.write_file("# append to mysite/settings.py\nINSTALLED_APPS += ['shop']");
    shell.run("python manage.py makemigrations && python manage.py migrate");
    shell.run("python manage.py shell -c \"from shop.models import Order; Order.objects.create(state='placed')\"");
    shell.follow(split_at_heading(page, "Django").1);
    shell.await_events(&["order.updated", "order.paid"]);
}

#[test]
fn node_guide_publishes_events() {
    let packages = node_programs();
    let mut shell = Shell::new(&packages);
    for name in ["node_modules", "package.json"] {
        std::os::unix::fs::symlink(packages.join(name), shell.home().join(name)).expect("link the packages");
    }
    shell.follow(include_str!("../../docs/frameworks/node.md"));
    shell.await_events(&["order.created", "order.updated", "order.paid"]);
}

/// Starts the guide's HTTP receiver `name`, publishes an event, and waits for it in the receiver's database.
fn assert_receives(page: &str, name: &str, interpreter: &Path, prepare: impl FnOnce(&Path)) {
    const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    let world = World::new();
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("create the stream");
    let mut node = world.bare_node("stock");
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], unused_port().expect("find a free port")));
    let program = page.split("\n```").find(|block| block.contains(&format!(" {name}\n"))).expect(name);
    let (_, program) = program.split_once('\n').expect("code fence with a language");
    std::fs::write(node.dir().join(name), program.replace("3000", &address.port().to_string()))
        .expect("write the receiver");
    std::fs::write(node.dir().join("outbox.secret"), format!("{SECRET}\n")).expect("write the secret");
    prepare(node.dir());
    let mut command = Command::new(interpreter);
    let _receiver = Process::spawn(command.arg(name).current_dir(node.dir()), name).expect("start the receiver");
    eventually("the receiver listens", s(30), || std::net::TcpStream::connect(address));

    let url = format!("http://{address}/outbox");
    let handler = [("event_type", "*"), ("apply", "http"), ("url", &url), ("secret_file", "outbox.secret")];
    let handler: toml::Table = handler.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
    node.set("relay.enabled", false).set("inbox.enabled", true);
    node.set("inbox.handler", vec![toml::Value::Table(handler)]);
    node.write_config().expect("write the configuration");
    node.init(&[]).expect("db init");
    node.start().expect("start the daemon");
    let event =
        r#"{"event_id":"é.1","event_type":"order.placed","aggregate_type":"order","aggregate_id":"17","data":{}}"#;
    client.publish("events.order.17.placed", &[], event.as_bytes()).expect("publish the event");
    let arrivals = "SELECT group_concat(event_type || ' ' || aggregate_id) FROM arrivals";
    eventually("the event arrives", s(30), || {
        match application::query_string(&node.dir().join("stock.db"), arrivals) {
            Ok(text) if text == "order.placed 17" => Ok(()),
            Ok(text) => Err(text),
            Err(error) => Err(format!("{error}; {}", node.log())),
        }
    });
}

#[test]
fn flask_receiver_accepts_posted_events() {
    assert_receives(include_str!("../../docs/frameworks/python.md"), "receive.py", &python().join("python"), |_| ());
}

#[test]
fn express_receiver_accepts_posted_events() {
    const PACKAGES: &str = "express@5.1.0 standardwebhooks@1.4.2";
    let sqlite = node_programs().join("node_modules/better-sqlite3");
    let packages = packages("frameworks-express", PACKAGES, |dir| {
        let line = format!("npm install --no-audit --no-fund --ignore-scripts --loglevel error {PACKAGES}");
        let status = Command::new("sh").args(["-c", &line]).current_dir(dir).stdin(Stdio::null()).status();
        assert!(status.expect("run npm").success());
        std::os::unix::fs::symlink(&sqlite, dir.join("node_modules/better-sqlite3")).expect("link better-sqlite3");
    });
    assert_receives(include_str!("../../docs/frameworks/node.md"), "receive.js", Path::new("node"), |dir| {
        std::os::unix::fs::symlink(packages.join("node_modules"), dir.join("node_modules")).expect("link the packages");
        std::fs::write(dir.join("package.json"), r#"{"type":"module"}"#).expect("write package.json");
    });
}

#[test]
fn go_guide_publishes_events() {
    let mut shell = Shell::new(&go());
    shell.follow(include_str!("../../docs/frameworks/go.md"));
    shell.await_events(&["order.created", "order.updated", "order.paid"]);
}

/// A substitute for `bin/rails runner` that needs only Debian's Active Record.
const RUNNER: &str = r##"#!/usr/bin/ruby
require "active_record"
ActiveRecord::Base.establish_connection(adapter: "sqlite3", database: "storage/development.sqlite3", timeout: 30_000)
class ApplicationRecord < ActiveRecord::Base
  self.abstract_class = true
end
Dir["./{config/initializers,app/models}/*.rb"].sort.each { |file| require file }
code = ARGV.last
File.exist?(code) ? load(code) : eval(code)
"##;

#[test]
fn rails_guide_publishes_and_consumes_events() {
    let mut shell = Shell::new(Path::new("/usr/bin"));
    // The guide assumes an existing application.
    shell.write_file("# app/models/order.rb\nclass Order < ApplicationRecord; end");
    std::fs::create_dir(shell.home().join("storage")).expect("create the directory");
    std::fs::create_dir(shell.home().join("bin")).expect("create the directory");
    write_script(&shell.home().join("bin/rails"), RUNNER).expect("write bin/rails");
    let table = "create_table(:orders) { |t| t.string :customer; t.string :state; t.timestamps }";
    shell.run(&format!("bin/rails runner 'ActiveRecord::Schema.define {{ {table} }}'"));

    shell.follow(include_str!("../../docs/frameworks/rails.md"));
    shell.await_events(&["order.created", "order.updated", "order.paid"]);
    let schema = shell.run("bin/rails runner 'ActiveRecord::SchemaDumper.dump'");
    assert!(schema.contains("orders") && !schema.contains("outbox") && !schema.contains("_events"), "{schema}");

    // The guide left its worker running.
    let event = "'p1', 'payment.received', 's', CAST('{\"aggregate_id\": 1}' AS BLOB), 'stored'";
    let insert = format!("INSERT INTO inbox_events (event_id, event_type, subject, payload, state) VALUES ({event})");
    let database = shell.home().join("storage/development.sqlite3");
    application::open(&database).expect("open the database").execute_batch(&insert).expect("insert the event");
    eventually("the worker processes the event", s(30), || {
        match application::query_string(&database, "SELECT state FROM inbox_events") {
            Ok(state) if state == "done" => Ok(()),
            Ok(state) => Err(state),
            Err(error) => Err(error.to_string()),
        }
    });
}
