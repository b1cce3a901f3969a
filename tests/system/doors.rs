//! The pages for applications that exist, played as they are read: each program is written to the file that its first line
//! names, each command is typed, in the order of the page.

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

/// The port that a page names; a free one takes its place.
const PORT: &str = "5000";

/// Somebody with an application, a page of ours and a shell. Fields drop in this order.
struct Reader {
    running: Vec<Process>,
    nats: NatsServer,
    /// What was exported.
    exported: Vec<(String, String)>,
    path: String,
    dir: Workdir,
}

impl Reader {
    /// `tools`: a folder of programs that come before those of the machine.
    fn new(tools: &Path) -> Self {
        let dir = Workdir::new("door").expect("a folder");
        let nats = NatsServer::start(&dir.path().join("nats")).expect("a nats-server");
        let bin = dir.path().join("bin");
        for folder in [&bin, &dir.path().join("home")] {
            std::fs::create_dir_all(folder).expect("a folder");
        }
        std::os::unix::fs::symlink(executable(), bin.join("outboxd")).expect("a link");
        // what is needed is installed already
        for installer in ["pip", "npm"] {
            std::os::unix::fs::symlink("/bin/true", bin.join(installer)).expect("a link");
        }
        let path = format!("{}:{}:{}", bin.display(), tools.display(), std::env::var("PATH").expect("a PATH"));
        Self { running: Vec::new(), nats, exported: Vec::new(), path, dir }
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
        command.envs(self.exported.iter().map(|(name, value)| (name, value)));
        command
    }

    fn says(&self, line: &str) -> Result<String, String> {
        let done = self.command(line).output().expect("bash");
        let said = [&done.stdout[..], &done.stderr[..]].map(String::from_utf8_lossy).concat();
        if done.status.success() { Ok(said) } else { Err(format!("{line}: {said}")) }
    }

    fn types(&mut self, line: &str) -> String {
        if let Some((name, value)) = line.strip_prefix("export ").and_then(|rest| rest.split_once('=')) {
            self.exported.push((name.into(), value.into()));
        } else if let Some(program) = line.strip_suffix(" &") {
            let log = File::create(self.home().join(format!("{}.log", self.running.len()))).expect("a log");
            let mut command = self.command(&format!("exec {program}"));
            command.stdout(log.try_clone().expect("a handle")).stderr(log);
            self.running.push(Process::spawn(&mut command, program).expect("started"));
        } else {
            // a person waits until what was just started answers
            return eventually(line, s(30), || self.says(line));
        }
        String::new()
    }

    fn write(&self, program: &str) {
        let first = program.lines().next().unwrap_or_default();
        let Some(name) = first.strip_prefix("# ").or_else(|| first.strip_prefix("// ")) else { return };
        let (append, name) = name.strip_prefix("append to ").map_or((false, name), |name| (true, name));
        let path = self.home().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("a folder");
        let mut file =
            File::options().create(true).append(append).write(true).truncate(!append).open(&path).expect(name);
        writeln!(file, "{program}").expect("written");
    }

    fn plays(&mut self, page: &str) {
        let page = page.replace(PORT, &unused_port().expect("a port").to_string());
        for block in page.split("\n```").skip(1).step_by(2) {
            match block.split_once('\n').expect("a language") {
                ("console", typed) => {
                    typed.lines().filter_map(|line| line.strip_prefix("$ ")).for_each(|line| drop(self.types(line)));
                }
                (_, program) => self.write(program),
            }
        }
    }

    /// The types of events that are published, oldest first.
    fn await_events(&mut self, wanted: &[&str]) {
        eventually("published", s(30), || {
            let said = self.says("outboxd events list --status published --json")?;
            let events: Vec<serde_json::Value> = serde_json::from_str(&said).map_err(|e| format!("{e}: {said}"))?;
            let types: Vec<&str> = events.iter().rev().filter_map(|event| event["event_type"].as_str()).collect();
            if types == wanted { Ok(()) } else { Err(said) }
        });
    }
}

/// A page of `docs/` up to a heading, and from there on.
fn halves<'a>(page: &'a str, heading: &str) -> (&'a str, &'a str) {
    page.split_at(page.find(&format!("\n## {heading}\n")).expect(heading))
}

/// The packages of docs/frameworks/python.md, and its tools for migrations; pinned, so that a new version is met on purpose.
const PYTHON: [&str; 5] =
    ["alembic==1.20.1", "Flask-SQLAlchemy==3.1.1", "SQLAlchemy==2.1.10", "Django==5.2.20", "standardwebhooks==1.4.2"];

pub(crate) fn python() -> PathBuf {
    python_with("doors-python", &PYTHON)
}

#[test]
fn a_flask_shop_has_events_by_the_page_for_python() {
    let page = include_str!("../../docs/frameworks/python.md");
    let mut reader = Reader::new(&python());
    reader.plays(halves(page, "Django").0);
    reader.await_events(&["order.created", "order.updated", "order.paid"]);
    // a shell that lacks a variable of the daemon is no reason for a reload, which would not change it
    let said = reader.says("OUTBOXD_RELAY_BATCH=7 outboxd doctor || [ $? = 3 ]").expect("doctor");
    assert!(said.contains("other OUTBOXD_ variables") && !said.contains("outboxd reload"), "{said}");
}

#[test]
fn a_django_project_has_events_by_the_page_for_python() {
    const MODEL: &str = "# shop/models.py\nfrom django.db import models\n\n\nclass Order(models.Model):\n    state = models.TextField()";
    let page = include_str!("../../docs/frameworks/python.md");
    let mut reader = Reader::new(&python());
    // the project that exists
    reader.types("django-admin startproject mysite .");
    reader.types("python manage.py startapp shop");
    reader.write(MODEL);
    reader.write("# append to mysite/settings.py\nINSTALLED_APPS += ['shop']");
    reader.types("python manage.py makemigrations && python manage.py migrate");
    reader.types("python manage.py shell -c \"from shop.models import Order; Order.objects.create(state='placed')\"");
    reader.plays(halves(page, "Django").1);
    reader.await_events(&["order.updated", "order.paid"]);
}

#[test]
fn a_shop_in_node_has_events_by_its_page() {
    let packages = node_programs();
    let mut reader = Reader::new(&packages);
    for name in ["node_modules", "package.json"] {
        std::os::unix::fs::symlink(packages.join(name), reader.home().join(name)).expect("a link");
    }
    reader.plays(include_str!("../../docs/frameworks/node.md"));
    reader.await_events(&["order.created", "order.updated", "order.paid"]);
}

/// Posts an event to the receiver of a page, which stands in the file `name`, and waits until it has arrived in its database.
fn assert_receives(page: &str, name: &str, interpreter: &Path, prepare: impl FnOnce(&Path)) {
    const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    let world = World::new();
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let mut node = world.bare_node("stock");
    let free = std::net::SocketAddr::from(([127, 0, 0, 1], unused_port().expect("a port")));
    let program = page.split("\n```").find(|block| block.contains(&format!(" {name}\n"))).expect(name);
    let (_, program) = program.split_once('\n').expect("a language");
    std::fs::write(node.dir().join(name), program.replace("3000", &free.port().to_string())).expect("written");
    std::fs::write(node.dir().join("outbox.secret"), format!("{SECRET}\n")).expect("written");
    prepare(node.dir());
    let mut command = Command::new(interpreter);
    let _receiver = Process::spawn(command.arg(name).current_dir(node.dir()), name).expect("started");
    eventually("it listens", s(30), || std::net::TcpStream::connect(free));

    let url = format!("http://{free}/outbox");
    let handler = [("event_type", "*"), ("apply", "http"), ("url", &url), ("secret_file", "outbox.secret")];
    let handler: toml::Table = handler.into_iter().map(|(key, value)| (key.to_owned(), value.into())).collect();
    node.set("relay.enabled", false).set("inbox.enabled", true);
    node.set("inbox.handler", vec![toml::Value::Table(handler)]);
    node.write_config().expect("config.toml");
    node.init(&[]).expect("db init");
    node.start().expect("up");
    let event =
        r#"{"event_id":"é.1","event_type":"order.placed","aggregate_type":"order","aggregate_id":"17","data":{}}"#;
    client.publish("events.order.17.placed", &[], event.as_bytes()).expect("published");
    let arrivals = "SELECT group_concat(event_type || ' ' || aggregate_id) FROM arrivals";
    eventually("it arrives", s(30), || match application::query_string(&node.dir().join("stock.db"), arrivals) {
        Ok(text) if text == "order.placed 17" => Ok(()),
        Ok(text) => Err(text),
        Err(error) => Err(format!("{error}; {}", node.log())),
    });
}

#[test]
fn a_flask_application_takes_posted_events_by_its_page() {
    assert_receives(include_str!("../../docs/frameworks/python.md"), "receive.py", &python().join("python"), |_| ());
}

#[test]
fn an_express_application_takes_posted_events_by_its_page() {
    const WANTED: &str = "express@5.1.0 standardwebhooks@1.4.2";
    let sqlite = node_programs().join("node_modules/better-sqlite3");
    let packages = packages("doors-express", WANTED, |home| {
        let line = format!("npm install --no-audit --no-fund --ignore-scripts --loglevel error {WANTED}");
        let done = Command::new("sh").args(["-c", &line]).current_dir(home).stdin(Stdio::null()).status();
        assert!(done.expect("sh").success());
        std::os::unix::fs::symlink(&sqlite, home.join("node_modules/better-sqlite3")).expect("a link");
    });
    assert_receives(include_str!("../../docs/frameworks/node.md"), "receive.js", Path::new("node"), |folder| {
        std::os::unix::fs::symlink(packages.join("node_modules"), folder.join("node_modules")).expect("a link");
        std::fs::write(folder.join("package.json"), r#"{"type":"module"}"#).expect("written");
    });
}

#[test]
fn a_shop_in_go_has_events_by_its_page() {
    let mut reader = Reader::new(&go());
    reader.plays(include_str!("../../docs/frameworks/go.md"));
    reader.await_events(&["order.created", "order.updated", "order.paid"]);
}

/// A stand-in for `bin/rails runner`, with Debian's Active Record alone.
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
fn a_shop_in_rails_has_events_by_its_page() {
    let mut reader = Reader::new(Path::new("/usr/bin"));
    // the application that exists
    reader.write("# app/models/order.rb\nclass Order < ApplicationRecord; end");
    std::fs::create_dir(reader.home().join("storage")).expect("a folder");
    std::fs::create_dir(reader.home().join("bin")).expect("a folder");
    write_script(&reader.home().join("bin/rails"), RUNNER).expect("written");
    let table = "create_table(:orders) { |t| t.string :customer; t.string :state; t.timestamps }";
    reader.types(&format!("bin/rails runner 'ActiveRecord::Schema.define {{ {table} }}'"));

    reader.plays(include_str!("../../docs/frameworks/rails.md"));
    reader.await_events(&["order.created", "order.updated", "order.paid"]);
    let schema = reader.types("bin/rails runner 'ActiveRecord::SchemaDumper.dump'");
    assert!(schema.contains("orders") && !schema.contains("outbox") && !schema.contains("_events"), "{schema}");

    // the worker of the page
    let event = "'p1', 'payment.received', 's', CAST('{\"aggregate_id\": 1}' AS BLOB), 'stored'";
    let insert = format!("INSERT INTO inbox_events (event_id, event_type, subject, payload, state) VALUES ({event})");
    let database = reader.home().join("storage/development.sqlite3");
    application::open(&database).expect("open").execute_batch(&insert).expect("an event");
    eventually("taken", s(30), || match application::query_string(&database, "SELECT state FROM inbox_events") {
        Ok(state) if state == "done" => Ok(()),
        Ok(state) => Err(state),
        Err(error) => Err(error.to_string()),
    });
}
