//! Follows the guides in `docs/frameworks/` and `examples/README.md` from top to bottom, with the real frameworks.
//!
//! A code block is written to the file that its first line names, and the commands of each `console` block are run.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_lab::application;
use outboxd_lab::isolation::NO_STATE_DIRECTORY;
use outboxd_lab::process::Process;
use outboxd_lab::receiver::Receiver;
use outboxd_lab::server::{NatsServer, unused_port};
use outboxd_lab::workdir::Workdir;

use super::examples::{go, link_packages, node_programs, packages, python_with};
use super::support::orders::example;
use super::support::{World, await_string, eventually, executable, execute, page, s};

/// The webhook in the guides. The tests replace it with their receiver.
const ENDPOINT: &str = "https://example.com/events";

/// A user's shell session, with a working directory and both kinds of destination. Fields drop in declaration order.
struct Shell {
    background: Vec<Process>,
    nats: NatsServer,
    receiver: Receiver,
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
        let receiver = Receiver::start().expect("start the receiver");
        Self { background: Vec::new(), nats, receiver, env_vars: Vec::new(), path, dir }
    }

    fn home(&self) -> PathBuf {
        self.dir.path().join("home")
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-euo", "pipefail", "-c", line]).current_dir(self.home()).stdin(Stdio::null());
        command
            .env("PATH", &self.path)
            .env(NO_STATE_DIRECTORY.0, NO_STATE_DIRECTORY.1)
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
        let line = line.split("   #").next().unwrap_or(line);
        if let Some((name, value)) = line.strip_prefix("export ").and_then(|rest| rest.split_once('=')) {
            self.env_vars.push((name.into(), value.into()));
        } else if let Some(program) = line.strip_suffix(" &") {
            let log = File::create(self.home().join(format!("{}.log", self.background.len()))).expect("create the log");
            let mut command = self.command(&format!("exec {program}"));
            command.stdout(log.try_clone().expect("clone the log handle")).stderr(log);
            self.background.push(Process::spawn(&mut command, program).expect("start the program"));
            // The guides tell the reader to wait for this line.
            if program.contains("--capture-from") {
                self.run(&format!("grep 'outboxd started' {}.log", self.background.len() - 1));
            }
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

    /// Writes the files and runs the commands of a guide, in order. Returns what the commands printed.
    fn follow(&mut self, page: &str) -> String {
        let page = page.replace(ENDPOINT, &self.receiver.url());
        let mut output = String::new();
        for block in page.split("\n```").skip(1).step_by(2) {
            match block.split_once('\n').expect("code fence with a language") {
                ("console", session) => {
                    let mut after_start = session.lines().skip_while(|line| !line.contains("--capture-from")).skip(1);
                    assert_eq!(after_start.next(), None, "pasted with its block, this line would precede the triggers");
                    output
                        .extend(session.lines().filter_map(|line| line.strip_prefix("$ ")).map(|line| self.run(line)));
                }
                (_, program) => self.write_file(program),
            }
        }
        output
    }

    /// Waits until the published events have the `expected` types, oldest first.
    fn await_events(&mut self, expected: &[&str]) {
        self.await_events_in("outboxd events list --database outboxd.db", expected);
    }

    fn await_events_in(&mut self, list: &str, expected: &[&str]) {
        eventually("published events", s(30), || {
            let output = self.try_run(&format!("{list} --status published --json"))?;
            let events: Vec<serde_json::Value> = serde_json::from_str(&output).map_err(|e| format!("{e}: {output}"))?;
            let types: Vec<&str> = events.iter().rev().filter_map(|event| event["event_type"].as_str()).collect();
            if types == expected { Ok(()) } else { Err(output) }
        });
    }

    /// Waits until events of the `expected` types are published, and checks that the webhook has received them.
    fn await_posted(&mut self, expected: &[&str]) {
        self.await_events(expected);
        assert_eq!(self.receiver.accepted().len(), expected.len());
    }
}

#[track_caller]
fn assert_contains(output: &str, expected: &str) {
    assert!(output.contains(expected), "no {expected:?} in {output}");
}

/// Splits a page at a second-level heading.
fn split_at_heading<'a>(page: &'a str, heading: &str) -> (&'a str, &'a str) {
    page.split_at(page.find(&format!("\n## {heading}\n")).expect(heading))
}

/// Returns a framework's section of the page about an outbox in the application's file.
fn inline_guide(framework: &str) -> String {
    let page = page("docs/frameworks/inline.md");
    let (_, section) = split_at_heading(&page, framework);
    section[1..].split("\n## ").next().expect("a section").to_owned()
}

impl Shell {
    /// Checks that a database has a complete outbox, which takes an event.
    fn assert_has_outbox(&mut self, file: &str) {
        let emit =
            "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('a', 1, 'b', '{}')";
        execute(&self.home().join(file), emit);
        self.run(&format!("outboxd db check --database {file}"));
    }
}

/// Dependencies of the Python guides and their migration tools, pinned so that upgrades are deliberate.
const PYTHON: [&str; 5] =
    ["alembic==1.20.1", "Flask-SQLAlchemy==3.1.1", "SQLAlchemy==2.1.10", "Django==5.2.20", "standardwebhooks==1.4.2"];

pub(crate) fn python() -> PathBuf {
    python_with("frameworks-python", &PYTHON)
}

/// The application that the SQLAlchemy guide assumes, and its first migration.
const SQLALCHEMY_APPLICATION: [&str; 2] = [
    "# shop.py
from sqlalchemy import Column, Integer, Text, create_engine
from sqlalchemy.orm import declarative_base

Base, engine = declarative_base(), create_engine('sqlite:///shop.db', connect_args={'timeout': 30})

class Order(Base):
    __tablename__ = 'orders'
    id, state = Column(Integer, primary_key=True), Column(Text)",
    "# alembic/versions/0001_orders.py
from alembic import op

revision, down_revision = '0001', None

def upgrade():
    op.execute('CREATE TABLE orders (id INTEGER NOT NULL PRIMARY KEY, state TEXT)')
    op.execute('INSERT INTO orders (id) VALUES (1)')",
];

fn sqlalchemy_project() -> Shell {
    let mut shell = Shell::new(&python());
    shell.run("alembic init alembic && sed -i 's#^sqlalchemy.url.*#sqlalchemy.url = sqlite:///shop.db#' alembic.ini");
    shell.run(
        "sed -i 's#^target_metadata = None#from shop import Base; target_metadata = Base.metadata#' alembic/env.py",
    );
    SQLALCHEMY_APPLICATION.iter().for_each(|file| shell.write_file(file));
    shell.run("alembic upgrade head");
    shell
}

/// This test publishes to the stream, and those of the other guides to a webhook.
#[test]
fn sqlalchemy_guide_tests_and_publishes_events() {
    let mut shell = sqlalchemy_project();
    let guide = page("docs/frameworks/python.md").replace(&format!(" --webhook {ENDPOINT}"), "");
    assert_contains(&shell.follow(&guide), "Ran 1 test");
    shell.await_events(&["order.paid", "orders.updated"]);
}

#[test]
fn sqlalchemy_migration_creates_an_outbox() {
    let mut shell = sqlalchemy_project();
    shell.follow(&inline_guide("SQLAlchemy"));
    shell.assert_has_outbox("shop.db");
    shell.run("export OUTBOXD_DATABASE_PATH=shop.db");
    shell.run("outboxd run &");
    shell.run("outboxd events list --status published | grep -q a/1");
    // A reload cannot change the daemon's environment, so doctor must not suggest one when only variables differ.
    let output = shell.try_run("OUTBOXD_RELAY_BATCH=7 outboxd doctor --verbose || [ $? = 3 ]").expect("doctor");
    assert!(output.contains("OUTBOXD_ variables") && !output.contains("outboxd reload"), "{output}");
}

fn django_project() -> Shell {
    const MODEL: &str = "# shop/models.py\nfrom django.db import models\n\n\nclass Order(models.Model):\n    state = models.TextField()";
    let mut shell = Shell::new(&python());
    shell.run("django-admin startproject mysite .");
    shell.run("python manage.py startapp shop");
    shell.write_file(MODEL);
    shell.write_file("# append to mysite/settings.py\nINSTALLED_APPS += ['shop']");
    shell.run("python manage.py makemigrations && python manage.py migrate");
    shell.run("python manage.py shell -c \"from shop.models import Order; Order.objects.create(state='placed')\"");
    shell
}

#[test]
fn django_guide_tests_and_delivers_events_through_a_migration() {
    let mut shell = django_project();
    assert_contains(&shell.follow(&page("docs/frameworks/django.md")), "Ran 1 test");
    shell.await_posted(&["shop_order.updated", "order.paid"]);

    // The new field makes Django rebuild the table, while that has an undelivered event.
    let pay = "python manage.py shell -c \"from shop.orders import pay; pay(2, 'card')\"";
    shell.run("outboxd pause --database outboxd.db");
    shell.run(pay);
    shell.run("sed -i 's/^    event_type = .*/&\\n    note = models.TextField(default=\"\")/' shop/models.py");
    shell.run("python manage.py makemigrations shop && python manage.py migrate");
    shell.run(pay);
    assert_contains(&shell.run("python manage.py test"), "Ran 1 test");
    shell.run("outboxd resume --database outboxd.db");
    eventually("the events", s(30), || {
        let paid = shell.receiver.accepted().into_iter().map(|request| request.json());
        let paid = paid.filter(|event| event["event_type"] == "order.paid");
        let paid =
            Vec::from_iter(paid.map(|event| format!("{} v{}", event["aggregate_id"], event["aggregate_version"])));
        if paid == [r#""1" v1"#, r#""2" v1"#, r#""2" v2"#] { Ok(()) } else { Err(format!("{paid:?}")) }
    });
}

#[test]
fn django_migration_creates_an_outbox() {
    let mut shell = django_project();
    shell.follow(&inline_guide("Django"));
    // The migration also runs on a database that already has the tables.
    shell.run("python manage.py migrate shop 0001 && python manage.py migrate");
    shell.assert_has_outbox("db.sqlite3");
}

#[test]
fn node_guide_tests_and_delivers_events() {
    let packages = node_programs();
    let mut shell = Shell::new(&packages);
    link_packages(&packages, &shell.home());
    assert_contains(&shell.follow(split_at_heading(&page("docs/frameworks/node.md"), "Drizzle").0), "pass 1");
    shell.await_posted(&["order.paid", "orders.created", "orders.updated", "order.paid"]);
    for request in shell.receiver.requests() {
        assert!(matches!(request.json()["aggregate_id"].as_str(), Some("1" | "2")), "{}", request.json());
    }
}

fn drizzle_project() -> Shell {
    let packages = packages("frameworks-drizzle", DRIZZLE, |dir| {
        std::fs::write(dir.join("package.json"), DRIZZLE).expect("write package.json");
        npm_install(dir, "");
    });
    let mut shell = Shell::new(&packages);
    link_packages(&packages, &shell.home());
    // The guide assumes an existing project.
    shell.write_file(&format!("// schema.js\n{}", include_str!("applications/drizzle/schema.js")));
    shell.write_file(
        "// drizzle.config.js
        export default { dialect: 'sqlite', schema: './schema.js', dbCredentials: { url: 'file:shop.db' } };",
    );
    shell.run("npx drizzle-kit generate");
    shell
}

#[test]
fn drizzle_model_takes_events() {
    let mut shell = drizzle_project();
    shell.follow(split_at_heading(&page("docs/frameworks/node.md"), "Drizzle").1);
    shell.write_file(
        "// emit.mjs
        import { drizzle } from 'drizzle-orm/libsql';
        import { events } from './schema.js';
        await drizzle('file:shop.db').insert(events).values({ aggregateType: 'a', aggregateId: 1, eventType: 'b', data: {} });",
    );
    shell.run("node emit.mjs");
    shell.run(&format!("outboxd run --capture-from shop.db --capture orders --webhook {} &", shell.receiver.url()));
    shell.await_posted(&["b"]);
    assert_eq!(shell.receiver.requests()[0].json()["aggregate_id"], "1");
}

#[test]
fn drizzle_migration_creates_an_outbox() {
    let mut shell = drizzle_project();
    shell.follow(&inline_guide("Node.js"));
    shell.assert_has_outbox("shop.db");
}

const DRIZZLE: &str = include_str!("applications/drizzle/package.json");

/// Installs `packages` in `dir`, or those of its `package.json`.
fn npm_install(dir: &Path, packages: &str) {
    let line = format!("npm install --no-audit --no-fund --ignore-scripts --loglevel error {packages}");
    let status = Command::new("sh").args(["-c", &line]).current_dir(dir).stdin(Stdio::null()).status();
    assert!(status.expect("run npm").success());
}

#[test]
fn examples_page_delivers_signed_events_to_the_webhook_example() {
    let mut shell = Shell::new(Path::new("/usr/bin"));
    std::os::unix::fs::symlink(example(""), shell.home().join("examples")).expect("link the examples");
    let address = format!("127.0.0.1:{}", unused_port().expect("find a free port"));
    shell.follow(&page("examples/README.md").replace("127.0.0.1:3000", &address));
    shell.await_events_in("outboxd events list", &["order.placed", "order.shipped"]);
    assert_eq!(shell.run("sqlite3 sales.db 'SELECT * FROM sales'"), "Ann|1250\n");

    let unsigned = format!("curl --silent --output /dev/null --write-out '%{{http_code}}' --data '{{}}' {address}");
    let headers = "--header \"webhook-timestamp: $(date +%s)\" --header 'webhook-signature: v1,AAAA'";
    assert_eq!([shell.run(&unsigned), shell.run(&format!("{unsigned} {headers}"))], ["401", "401"]);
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
    assert_receives(&page("docs/receivers.md"), "receive.py", &python().join("python"), |_| ());
}

#[test]
fn express_receiver_accepts_posted_events() {
    const PACKAGES: &str = "express@5.1.0 standardwebhooks@1.4.2";
    let sqlite = node_programs().join("node_modules/better-sqlite3");
    let packages = packages("frameworks-express", PACKAGES, |dir| {
        npm_install(dir, PACKAGES);
        std::os::unix::fs::symlink(&sqlite, dir.join("node_modules/better-sqlite3")).expect("link better-sqlite3");
    });
    assert_receives(&page("docs/receivers.md"), "receive.js", Path::new("node"), |dir| {
        std::os::unix::fs::symlink(packages.join("node_modules"), dir.join("node_modules")).expect("link the packages");
        std::fs::write(dir.join("package.json"), r#"{"type":"module"}"#).expect("write package.json");
    });
}

#[test]
fn go_guide_tests_and_delivers_events() {
    let mut shell = Shell::new(&go());
    assert_contains(&shell.follow(&page("docs/frameworks/go.md")), "PASS\nok");
    shell.await_posted(&["order.placed", "orders.created", "order.placed"]);
}

/// Creates the application that the Rails guide assumes, from Debian's gems and with the paths of Rails 8.
const RAILS_APPLICATION: &str = r#"
rails new . --api --minimal --skip-bundle --skip-git --skip-listen --quiet
printf 'gem "%s"\n' railties activerecord sqlite3 > Gemfile
mkdir -p storage
sed -i 's#database: db/#database: storage/#' config/database.yml
bin/rails generate model Order state:string --no-fixture
mv db/migrate/*_create_orders.rb db/migrate/20250101000000_create_orders.rb
bin/rails db:migrate
bin/rails runner 'Order.create!(state: "placed")'
"#;

const PASSED: &str = "1 runs, 1 assertions, 0 failures, 0 errors";

#[test]
fn rails_guide_tests_and_delivers_events() {
    let mut shell = Shell::new(Path::new("/usr/bin"));
    shell.try_run(RAILS_APPLICATION).expect("create the application");
    assert_contains(&shell.follow(&page("docs/frameworks/rails.md")), PASSED);
    shell.await_posted(&["orders.updated", "order.paid"]);
    let schema = shell.run("bin/rails db:schema:dump && cat db/schema.rb");
    assert!(schema.contains("outboxd_emit") && !schema.contains("outboxd_changes"), "{schema}");
}

/// The model of the view that the page describes, and a test that writes through it.
const RAILS_VIEW_TEST: &str = r#"# test/models/event_test.rb
require "test_helper"

class Event < ApplicationRecord
  self.table_name = "outboxd_emit"
  attribute :data, :json
end

class EventTest < ActiveSupport::TestCase
  test "an event reaches the outbox" do
    Event.create!(aggregate_type: "order", aggregate_id: 1, event_type: "order.paid", data: {})
    assert_equal ["order.paid"], Event.connection.select_values("SELECT event_type FROM outbox_events")
  end
end"#;

#[test]
fn rails_migration_creates_an_outbox_and_the_worker_consumes_events() {
    let mut shell = Shell::new(Path::new("/usr/bin"));
    shell.try_run(RAILS_APPLICATION).expect("create the application");
    shell.follow(&inline_guide("Rails"));
    shell.write_file(RAILS_VIEW_TEST);
    let schema = shell.run("cat db/schema.rb");
    assert!(schema.contains("orders") && !schema.contains("outbox") && !schema.contains("_events"), "{schema}");
    // Parallel tests truncate every table of a database that they reuse.
    for _ in 0..2 {
        assert_contains(&shell.run("PARALLEL_WORKERS=2 bin/rails test"), PASSED);
    }
    shell.run("DATABASE_URL=sqlite3:storage/new.sqlite3 bin/rails db:schema:load");
    shell.run("outboxd db check --database storage/new.sqlite3");

    // The guide left its worker running. The first event is about an order that does not exist.
    let insert = "INSERT INTO inbox_events (event_id, event_type, aggregate_id, subject, payload, state)
        VALUES ('p1', 'payment.received', '9', 's', '', 'stored'), ('p2', 'payment.received', '1', 's', '', 'stored')";
    let database = shell.home().join("storage/development.sqlite3");
    execute(&database, insert);
    await_string(&database, "SELECT group_concat(state) FROM inbox_events", "done,done", s(30));
}
