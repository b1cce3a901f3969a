//! `outboxd dev` and `events tail --data`.

use std::fs::File;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};

use outboxd_lab::application;
use outboxd_lab::isolation::isolated_command;
use outboxd_lab::nats_client::Client;
use outboxd_lab::process::{Process, write_script};
use outboxd_lab::receiver::{Receiver, Response};
use outboxd_lab::server::NatsServer;
use outboxd_lab::server_binary::nats_server;
use outboxd_lab::workdir::Workdir;
use rustix::process::{Pid, Signal, getpgid, kill_process, kill_process_group};

use super::support::{await_outbox, eventually, executable, http_get, s};

const DEV: [&str; 3] = ["dev", "--capture", "orders"];

/// A directory with an application's database, in rollback-journal mode and without outboxd's tables.
struct Project {
    home: PathBuf,
    dir: Workdir,
}

impl Project {
    fn new() -> Self {
        let dir = Workdir::new("dev").expect("a directory");
        // The name needs quotes in a shell.
        let project = Self { home: dir.path().join("it's \"é\\$x"), dir };
        std::fs::create_dir(&project.home).expect("created");
        project.sql("CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT); CREATE TABLE notes (text TEXT)");
        let server = nats_server().expect("a nats-server");
        let script =
            format!("#!/bin/sh\necho $$ > server.pid\necho \"$@\" > server.args\nexec '{}' \"$@\"\n", server.display());
        write_script(&project.dir.path().join("server"), &script).expect("written");
        project
    }

    fn database(&self) -> PathBuf {
        self.home.join("shop.db")
    }

    fn sql(&self, script: &str) {
        let conn = rusqlite::Connection::open(self.database()).expect("opened");
        conn.busy_timeout(s(20)).expect("set");
        conn.execute_batch(script).expect(script);
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = isolated_command(executable());
        command.args(args).args(["--database", "shop.db"]).current_dir(&self.home).stdin(Stdio::null());
        command.env("OUTBOXD_HTTP_LISTEN", "127.0.0.1:0").env("OUTBOXD_NATS_SERVER", self.dir.path().join("server"));
        command
    }

    fn run(&self, args: &[&str]) -> String {
        let output = self.command(args).output().expect("it ran");
        assert!(matches!(output.status.code(), Some(0 | 3)), "{args:?}: {}", text(&output));
        text(&output)
    }

    fn spawn(&self, command: &mut Command) -> Running {
        let log = self.dir.path().join(format!("{}.log", uuid::Uuid::now_v7()));
        let file = File::create(&log).expect("a log");
        command.stdout(file.try_clone().expect("a handle")).stderr(file);
        Running { process: Process::spawn(command, "outboxd").expect("started"), log }
    }

    fn dev(&self, args: &[&str]) -> Running {
        let dev = self.spawn(&mut self.command(args));
        dev.await_output("waiting for events");
        dev
    }

    /// Asserts that a command exits with `code` and `message`, and leaves the files as they were.
    fn assert_refused(&self, args: &[&str], code: i32, message: &str) {
        let state = || (std::fs::read(self.database()).ok(), self.home.join("shop.db.outboxd.dev").exists());
        let before = state();
        let mut refused = self.spawn(&mut self.command(args));
        assert_eq!(refused.process.wait(s(30)).expect("it exits").code(), Some(code), "{}", refused.output());
        assert!(refused.output().contains(message), "{}", refused.output());
        assert!(state() == before, "{args:?} changed something");
    }

    fn await_published(&self, count: i64) {
        await_outbox(&self.database(), "published", count..=count, s(30));
    }

    fn schema(&self) -> String {
        let sql = "SELECT group_concat(name) || ' ' || (SELECT journal_mode FROM pragma_journal_mode)
            FROM (SELECT name FROM sqlite_master WHERE name NOT GLOB 'sqlite_*' ORDER BY name)";
        let conn = rusqlite::Connection::open(self.database()).expect("opened");
        conn.query_row(sql, [], |row| row.get(0)).expect("the schema")
    }

    /// Runs the commands that `dev` has printed last.
    fn undo(&self, output: &str) {
        let (_, commands) = output.rsplit_once("stop it and run:\n").expect("instructions");
        let sqlite3 = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).execute(sys.argv[2])";
        let script =
            format!("outboxd() {{ \"$OUTBOXD\" \"$@\"; }}; sqlite3() {{ python3 -c '{sqlite3}' \"$@\"; }}\n{commands}");
        let mut shell = isolated_command("sh");
        let result = shell.args(["-ec", &script]).env("OUTBOXD", executable()).current_dir(&self.home).output();
        assert!(result.as_ref().expect("a shell").status.success(), "{commands}{result:?}");
        assert!(!self.home.join("shop.db.outboxd.dev").exists());
    }
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

struct Running {
    process: Process,
    log: PathBuf,
}

impl Running {
    fn output(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    fn await_output(&self, needle: &str) -> String {
        eventually(needle, s(60), || Some(self.output()).filter(|text| text.contains(needle)).ok_or(self.output()))
    }

    /// Returns the host and port of the first URL with this scheme.
    fn address(&self, scheme: &str) -> String {
        self.authority(scheme).rsplit('@').next().expect("an address").to_owned()
    }

    /// Like [`Self::address`], with the token.
    fn authority(&self, scheme: &str) -> String {
        let output = self.output();
        let (_, rest) = output.split_once(&format!("  {scheme}://")).unwrap_or_else(|| panic!("{output}"));
        rest.split([' ', '/', '#']).next().expect("an address").to_owned()
    }

    fn stored_messages(&self) -> u64 {
        Client::connect(&format!("nats://{}", self.authority("nats")))
            .and_then(|client| client.count("EVENTS"))
            .expect("a stream")
    }

    /// Signals the whole process group, as a terminal does, and returns the output.
    fn interrupt(mut self) -> String {
        let pid = Pid::from_raw(self.process.id().cast_signed());
        kill_process_group(getpgid(pid).expect("a group"), Signal::INT).expect("sent");
        assert_eq!(self.process.wait(s(60)).expect("it exits").code(), Some(0), "{}", self.output());
        self.output()
    }
}

fn await_closed(address: &str) {
    eventually("the server to be gone", s(20), || TcpStream::connect(address).err().ok_or("it accepts connections"));
}

#[test]
fn shows_events_continues_after_a_restart_and_can_be_undone() {
    let project = Project::new();
    let schema = project.schema();
    let dev = project.dev(&DEV);
    project.sql("INSERT INTO orders VALUES (7, 'zebra' || char(155)), (8, hex(zeroblob(1000)))");
    dev.await_output("published  orders.created orders/7 v1  {\"id\":7,\"state\":\"zebra\\u{9b}\"}\n");
    dev.await_output("000 ... (2019 bytes)\n");
    assert_eq!(http_get(&dev.address("http"), "/").0, 200);
    let address = dev.address("nats");
    assert!(project.run(&["doctor", "--verbose"]).contains(&format!("at nats://{address}")));
    project.run(&["verify"]);
    dev.interrupt();
    assert!(TcpStream::connect(&address).is_err(), "the server is still running");

    project.sql("UPDATE orders SET state = 'while stopped' WHERE id = 7");
    let dev = project.dev(&DEV);
    dev.await_output("while stopped");
    assert_eq!(dev.stored_messages(), 3);
    let output = dev.interrupt();
    assert_eq!(output.matches("published  ").count(), 1, "{output}");
    project.undo(&output);
    assert_eq!(project.schema(), schema);
}

#[test]
fn server_admits_only_clients_with_its_token() {
    let project = Project::new();
    let dev = project.dev(&DEV);
    project.sql("INSERT INTO orders VALUES (1, 'zebra')");
    project.await_published(1);
    let refusal = Client::connect(&dev.address("nats")).expect_err("no token");
    assert!(refusal.to_string().contains("authorization violation"), "{refusal}");
    assert_eq!(dev.stored_messages(), 1);

    let output = dev.output();
    let (_, advice) = output.split_once("for another daemon: ").expect("advice");
    let variables = advice.lines().next().expect("a line");
    let script = format!("{variables} exec \"$0\" run --database other.db");
    let database = project.home.join("other.db");
    outboxd_setup::init(&database, "other", false).expect("init");
    let event =
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('a', 1, 'a.b', '{}')";
    application::open(&database).expect("opened").execute_batch(event).expect("inserted");
    let mut shell = isolated_command("sh");
    shell.args(["-c", &script]).arg(executable()).current_dir(&project.home).env("OUTBOXD_HTTP_LISTEN", "127.0.0.1:0");
    let other = project.spawn(&mut shell);
    await_outbox(&database, "published", 1..=1, s(30));
    drop(other);

    let authority = dev.authority("nats");
    let (token, _) = authority.split_once('@').expect("a token");
    let arguments = std::fs::read_to_string(project.home.join("server.args")).expect("the arguments");
    assert!(arguments.contains("--jetstream") && !arguments.contains(token), "{arguments}");
    dev.interrupt();
    assert!(project.dev(&DEV).authority("nats").starts_with(token), "the token lasts");
}

#[test]
fn undo_keeps_what_was_there_before() {
    let project = Project::new();
    let receiver = Receiver::start().expect("a receiver");
    project.sql("CREATE TABLE users (id INTEGER PRIMARY KEY)");
    project.run(&["db", "init"]);
    project.run(&["capture", "add", "users", "--type", "user"]);
    let dev = project.dev(&["dev", "--capture", "orders", "--capture", "USERS", "--webhook", &receiver.url()]);
    project.sql("INSERT INTO users VALUES (1)");
    dev.await_output("published  user.created");
    project.undo(&dev.interrupt());
    let captures = project.run(&["capture", "list"]);
    assert!(captures.contains("users") && !captures.contains("orders"), "{captures}");
    assert!(!project.run(&["webhook", "list"]).contains("default"));
}

#[test]
fn unusable_input_changes_nothing() {
    let project = Project::new();
    project.assert_refused(&["dev", "--capture", "orders", "--capture", "odrers"], 1, "odrers");
    project.assert_refused(&["dev", "--capture", "orders", "--capture", "notes"], 1, "notes");
    project.assert_refused(&["dev", "--webhook", "ftp://127.0.0.1/"], 78, "--webhook");
    project.sql(
        "CREATE TABLE outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, headers_json, status, attempt_count, available_at, created_at, published_at,
        last_error)",
    );
    project.assert_refused(&DEV, 78, "db migrate");
    std::fs::remove_file(project.database()).expect("removed");
    project.assert_refused(&DEV, 69, "does not exist");
}

#[test]
fn refuses_a_running_daemon_another_stream_and_a_lost_store() {
    let project = Project::new();
    let dev = project.dev(&DEV);
    project.sql("INSERT INTO orders VALUES (1, 'private')");
    project.await_published(1);
    let second = project.command(&DEV).output().expect("it ran");
    assert!(second.status.code() == Some(69) && text(&second).contains("already running"), "{}", text(&second));
    dev.interrupt();

    let store = project.home.join("shop.db.outboxd.dev");
    let moved = project.home.join("moved");
    std::fs::rename(&store, &moved).expect("moved");
    project.assert_refused(&DEV, 78, "store is gone");
    std::fs::rename(&moved, &store).expect("moved back");

    // A daemon that publishes nothing does not take the database away.
    let other = NatsServer::start(&project.dir.path().join("other")).expect("a server");
    let run = || project.spawn(project.command(&["run"]).env("OUTBOXD_NATS_URLS", other.url()));
    let daemon = run();
    eventually("a leader", s(30), || {
        let sql = "SELECT value FROM outboxd_meta WHERE key = 'private_stream' AND value GLOB 'until *'";
        application::query_string(&project.database(), sql)
    });
    daemon.interrupt();
    project.dev(&DEV).interrupt();

    let daemon = run();
    project.sql("INSERT INTO orders VALUES (2, 'shared')");
    project.await_published(2);
    daemon.interrupt();
    project.assert_refused(&DEV, 78, "another stream, EVENTS");
    project.assert_refused(&["dev", "--webhook", "http://127.0.0.1:1/"], 78, "another stream, EVENTS");
}

#[test]
fn ignores_the_configured_server_and_avoids_busy_ports() {
    let project = Project::new();
    let listen = || TcpListener::bind("127.0.0.1:0").expect("a port");
    let configured = listen();
    let http = listen();
    let first = project.dev(&DEV);
    let previous = first.address("nats");
    first.interrupt();
    let _taken = TcpListener::bind(&previous);

    let url = format!("nats://{}", configured.local_addr().expect("an address"));
    let config = format!("[nats]\nurls = [\"{url}\"]\ntoken_file = \"missing\"\n[stream]\nreplicas = 3\n");
    std::fs::write(project.home.join("config.toml"), config).expect("written");
    let mut command = project.command(&["dev", "--config", "config.toml"]);
    command.env("OUTBOXD_NATS_URLS", &url).env("OUTBOXD_NATS_TLS_FIRST", "true");
    let dev = project.spawn(command.env("OUTBOXD_HTTP_LISTEN", http.local_addr().expect("an address").to_string()));
    dev.await_output("waiting for events");
    assert!(project.run(&["reload"]).contains("unchanged"));
    project.sql("INSERT INTO orders VALUES (1, 'zebra')");
    dev.await_output("zebra");
    let doctor = text(&project.command(&["doctor", "--verbose"]).output().expect("it ran"));
    assert!(doctor.contains(&dev.address("nats")) && !doctor.contains("has changed"), "{doctor}");
    assert_ne!(dev.address("nats"), previous);
    assert_eq!(http_get(&dev.address("http"), "/").0, 200);
    configured.set_nonblocking(true).expect("set");
    assert!(configured.accept().is_err(), "it connected to the configured server");
}

#[test]
fn server_is_restarted_and_does_not_outlive_a_kill() {
    let project = Project::new();
    let mut dev = project.dev(&DEV);
    let pid = std::fs::read_to_string(project.home.join("server.pid")).expect("a PID");
    kill_process(Pid::from_raw(pid.trim().parse().expect("a number")).expect("a PID"), Signal::KILL).expect("sent");
    dev.await_output("starting it again");
    project.sql("INSERT INTO orders VALUES (1, 'zebra')");
    dev.await_output("zebra");
    dev.process.kill().expect("killed");
    await_closed(&dev.address("nats"));
    assert_eq!(project.dev(&DEV).stored_messages(), 1);
}

#[test]
fn closed_output_ends_it_cleanly() {
    let project = Project::new();
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let mut dev = Process::spawn(project.command(&DEV).stdout(writer).stderr(Stdio::null()), "dev").expect("started");
    // Another test's child may hold the pipe for a moment, so a single write is not certain to fail.
    let status = eventually("it to exit", s(60), || {
        project.sql("INSERT INTO orders (state) VALUES ('new')");
        dev.wait(s(1))
    });
    assert_eq!(status.code(), Some(0));
    assert!(project.run(&["capture", "list"]).contains("orders"));
}

#[test]
fn webhook_needs_no_server_and_failures_show_their_reason() {
    let project = Project::new();
    let receiver = Receiver::start().expect("a receiver");
    let first = project.dev(&DEV);
    project.sql("INSERT INTO orders VALUES (1, 'private')");
    project.await_published(1);
    first.interrupt();

    receiver.respond(|request| Response::status(if request.text().contains("wrong") { 422 } else { 204 }));
    let mut command = project.command(&["dev", "--webhook", &format!("{}/secret-path", receiver.origin())]);
    command.env("OUTBOXD_NATS_SERVER", "missing").env("OUTBOXD_WEBHOOK_RETRY_SCHEDULE", "[]");
    let dev = project.spawn(&mut command);
    dev.await_output("waiting for events");
    project.sql("INSERT INTO orders VALUES (2, 'wrong'), (3, 'good')");
    dev.await_output("published  orders.created orders/3 v1  {\"id\":3,\"state\":\"good\"}");
    let output = dev.await_output("failed     orders.created orders/2 v1");
    assert!(output.lines().any(|line| line.contains("at webhook default: ") && line.contains("422")), "{output}");

    receiver.always(Response::ok());
    project.run(&["events", "retry", "--all"]);
    dev.await_output("published  orders.created orders/2 v1");
    let output = dev.interrupt();
    assert!(!output.contains("nats://") && !output.contains("secret-path"), "{output}");
}

#[test]
fn tail_shows_data_only_on_request() {
    let project = Project::new();
    project.run(&["db", "init"]);
    project.run(&["capture", "add", "orders"]);
    let flags: [&[&str]; 3] = [&[], &["--data"], &["--data", "--json"]];
    let tails = flags.map(|flags| project.spawn(project.command(&["events", "tail"]).args(flags)));
    // A tail shows only the events that are committed after it has started.
    let [plain, text, json] = eventually("a line from each tail", s(30), || {
        project.sql("INSERT INTO orders (state) VALUES ('zebra')");
        let lines = tails.each_ref().map(|tail| tail.output().split_once('\n').map(|(line, _)| line.to_owned()));
        if lines.contains(&None) { Err(format!("{lines:?}")) } else { Ok(lines.map(Option::unwrap_or_default)) }
    });
    assert!(plain.contains("orders.created") && !plain.contains("zebra"), "{plain}");
    assert!(text.ends_with(",\"state\":\"zebra\"}"), "{text}");
    let event: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!((&event["event_type"], &event["data"]["state"]), (&"orders.created".into(), &"zebra".into()));
}
