//! Starting, reloading and stopping a daemon with webhooks, and the commands around one that has no broker.

use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Output};
use std::time::Duration;

use outboxd_lab::process::Process;

use super::*;
use crate::support::doctor::DoctorReport;
use crate::support::{await_published, count_by_status, executable, http_get};

/// Writes the configuration and reloads it. Returns the exit code and everything that the command printed.
fn reload(node: &Node) -> (Option<i32>, String) {
    node.write_config().unwrap();
    let output = node.cli(&["reload"]).unwrap();
    (output.code, output.stdout + &output.stderr)
}

#[track_caller]
fn assert_reloads(node: &Node) {
    let (code, text) = reload(node);
    assert_eq!(code, Some(0), "{text}");
}

/// Builds a command that has only the node's database, and no configuration file.
pub(super) fn bare_command(node: &Node, arguments: &[&str]) -> Command {
    let directory = node.dir().join("empty");
    std::fs::create_dir_all(&directory).unwrap();
    let mut command = Command::new(executable());
    command.env_clear().env("OUTBOXD_HTTP_LISTEN", "127.0.0.1:0").current_dir(directory);
    command.arg("--database").arg(node.database()).args(arguments);
    command
}

/// Spawns `command` with its log in the node's `bare.log`.
fn spawn_bare(node: &Node, command: &mut Command) -> Process {
    let log = File::create(node.dir().join("bare.log")).unwrap();
    Process::spawn(command.stdout(log.try_clone().unwrap()).stderr(log), "outboxd run").unwrap()
}

fn stop_bare(mut daemon: Process) {
    daemon.signal(rustix::process::Signal::TERM).unwrap();
    assert!(daemon.wait(TIMEOUT).unwrap().success());
}

fn printed(output: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr))
}

/// A listener that stands in for NATS, to show that nothing connects to it.
struct UnusedBroker(TcpListener);

impl UnusedBroker {
    fn new() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").unwrap())
    }

    fn url(&self) -> String {
        format!("nats://{}", self.0.local_addr().unwrap())
    }

    fn assert_unused(self) {
        self.0.set_nonblocking(true).unwrap();
        assert!(self.0.accept().is_err(), "something connected to nats.urls");
    }
}

#[test]
fn reload_adds_changes_and_removes_a_webhook() {
    let (site, mut node, billing) = Site::with_webhook("shop", "billing");
    node.start().unwrap();
    let mut application = site.application(&node);
    let mut events = EventGenerator::new("a", 1);
    let mut commit = |total: usize| {
        let event = events.next_event();
        application.commit(std::slice::from_ref(&event)).unwrap();
        billing.wait_for_accepted(total, TIMEOUT).unwrap();
        event.event_id
    };
    commit(1);
    await_published(&node, 1, TIMEOUT);

    let first = site.webhook(&mut node, "audit");
    assert_reloads(&node);
    let second_event = commit(2);
    await_published(&node, 2, TIMEOUT);
    assert_eq!(first.accepted_ids(), [second_event]);

    let moved = Receiver::start().unwrap();
    node.set_webhook("audit", "url", moved.url());
    assert_reloads(&node);
    let third_event = commit(3);
    await_published(&node, 3, TIMEOUT);
    assert_eq!((moved.accepted_ids(), first.requests().len()), (vec![third_event], 1));
    assert_eq!(node.webhook_status("audit").unwrap()["url"], moved.origin());

    node.remove_webhook("audit");
    assert_reloads(&node);
    await_webhook(&node, "audit", "the removal", |webhook| webhook["state"] == "removed");
    commit(4);
    assert!(node.stop(TIMEOUT).unwrap().success());
    assert_eq!(moved.requests().len(), 1);
    assert_eq!(assert_received(&billing, &site.expected).repeated.len(), 0);
}

#[test]
fn reload_of_an_unchanged_file_picks_up_a_new_secret_and_certificate() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    node.start().unwrap();
    let ca = Authority::new();
    receiver.set_tls(ca.server(&["127.0.0.1"]));
    write_file(&node, "billing.ca.pem", &ca.pem());
    write_file(&node, "billing.secret", NEXT_SECRET);
    let (code, text) = reload(&node);
    assert!(code == Some(0) && text.contains("ca_file") && text.contains("secret_file"), "{text}");
    site.application(&node).commit(&EventGenerator::new("a", 1).take(1)).unwrap();
    let request = receiver.wait_for_accepted(1, TIMEOUT).unwrap().remove(0);
    assert!(is_signed(&request, NEXT_SECRET) && !is_signed(&request, SECRET));
}

#[test]
fn invalid_webhook_rejects_the_whole_reload_and_prevents_a_start() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    node.start().unwrap();
    let unused = Receiver::start().unwrap();
    let not_pem = write_file(&node, "broken.pem", "not a certificate");
    node.set_webhook("billing", "url", unused.url());
    node.add_webhook("audit", &receiver.url()).set_webhook("audit", "ca_file", not_pem);
    let (code, text) = reload(&node);
    assert!(code == Some(78) && text.contains("audit") && text.contains("broken.pem"), "{text}");
    site.application(&node).commit(&EventGenerator::new("a", 2).take(4)).unwrap();
    assert_received(&receiver, &site.expected);
    assert!(unused.requests().is_empty() && node.webhook_status("audit").is_err());

    assert!(node.stop(TIMEOUT).unwrap().success());
    node.remove_webhook("audit").set_webhook("billing", "secret_file", "missing.secret");
    node.write_config().unwrap();
    node.spawn().unwrap();
    assert_eq!(node.daemon().unwrap().wait(TIMEOUT).unwrap().code(), Some(78), "{}", node.log());
    let log = node.log();
    let last = log.lines().last().unwrap();
    assert!(last.contains("billing") && last.contains("missing.secret"), "{log}");
}

#[test]
fn shutdown_waits_for_responses_so_that_nothing_is_repeated() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    receiver.always(Response::ok().after(Duration::from_millis(500)));
    site.application(&node).commit(&EventGenerator::new("a", 4).take(200)).unwrap();
    node.start().unwrap();
    receiver.wait_for_requests(4, TIMEOUT).unwrap();
    assert!(node.stop(TIMEOUT).unwrap().success(), "{}", node.log());
    let sent = receiver.requests().len() as i64;
    assert!(sent < 200 && count_by_status(&node, "published") == sent, "{sent} requests");

    receiver.always(Response::ok());
    node.start().unwrap();
    assert_eq!(assert_received(&receiver, &site.expected).repeated.len(), 0);
}

#[test]
fn delivery_continues_after_maintenance_with_the_reloaded_webhooks() {
    let (site, mut node, billing) = Site::with_webhook("shop", "billing");
    billing.always(Response::ok().after(Duration::from_millis(200)));
    node.start().unwrap();
    let audit = site.webhook(&mut node, "audit");
    assert_reloads(&node);
    let mut events = EventGenerator::new("a", 4);
    site.application(&node).commit(&events.take(100)).unwrap();
    billing.wait_for_requests(4, TIMEOUT).unwrap();

    run_args(&node, &["maintenance", "--", "true"]);
    billing.always(Response::ok());
    site.application(&node).commit(&events.take(8)).unwrap();
    for receiver in [&billing, &audit] {
        assert_eq!(assert_received(receiver, &site.expected).repeated.len(), 0);
    }
    await_status(&node, "the daemon to resume", TIMEOUT, |status| status["state"] == "running");
    assert!(node.log().contains("the database is closed"), "{}", node.log());
    assert_eq!(node.webhook_status("audit").unwrap()["url"], audit.origin());
}

#[test]
fn daemon_without_a_broker_is_healthy_and_never_mentions_nats() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let broker = UnusedBroker::new();
    let notify_path = site.path().join("notify");
    let notify = UnixDatagram::bind(&notify_path).unwrap();
    node.set("nats.urls", vec![broker.url()]).set("http.listen", "127.0.0.1:0").set("http.ready_without_nats", false);
    node.set_env("NOTIFY_SOCKET", notify_path.to_str().unwrap()).set_env("WATCHDOG_USEC", "1000000");
    node.start().unwrap();

    let address = node.http_address().unwrap();
    let (status, body) = http_get(&address, "/readyz");
    assert!(status == 200 && body.contains(r#""nats":"off""#), "{status} {body}");
    assert_eq!(http_get(&address, "/livez").0, 200);
    // Escaped, these would exceed the length of a subject.
    let long = "é".repeat(120);
    let event = serde_json::json!({
        "event_id": "e1", "event_type": long, "schema_version": 1, "aggregate_type": long, "aggregate_id": long,
        "aggregate_version": 1, "occurred_at": "2026-12-01T12:00:00Z", "data": {},
    });
    let response = node.http_with_key().unwrap().post("/v1/events", "application/json", &event.to_string()).unwrap();
    assert_eq!(response.status, 201, "{}", response.body);
    receiver.wait_for_accepted(1, TIMEOUT).unwrap();
    await_published(&node, 1, TIMEOUT);

    let mut messages = String::new();
    let mut buffer = [0; 2_048];
    notify.set_read_timeout(Some(TIMEOUT)).unwrap();
    while !(messages.contains("READY=1") && messages.contains("WATCHDOG=1")) {
        let size = notify.recv(&mut buffer).unwrap();
        messages.push_str(&String::from_utf8_lossy(&buffer[..size]));
    }
    drop(notify);
    let doctor = DoctorReport::run(&node);
    doctor.assert_finding("nats", "ok", "not used", "");
    doctor.assert_finding("webhook", "ok", "HTTP 204", "");
    let verify = run_args(&node, &["verify"]);
    assert!(verify.contains("there is no stream"), "{verify}");
    run_args(&node, &["db", "backup", "copy.db"]);
    assert!(node.stop(TIMEOUT).unwrap().success());
    let restore = run_args(&node, &["db", "restore", "copy.db"]);
    assert!(!restore.contains("not yet compared"), "{restore}");

    assert!(!messages.contains("NATS"), "{messages}");
    assert!(!node.log().contains("NATS"), "{}", node.log());
    broker.assert_unused();
}

#[test]
fn commands_without_a_configuration_do_not_look_for_nats_after_run_with_webhook() {
    let site = Site::new();
    let node = site.bare_node("shop");
    let receiver = Receiver::start().unwrap();
    let broker = UnusedBroker::new();
    let url = broker.url();
    let run = |arguments: &[&str]| bare_command(&node, arguments).env("OUTBOXD_NATS_URLS", &url).output().unwrap();
    assert!(printed(&run(&["db", "init"])).contains("outboxd run --webhook URL"));
    let application = outboxd_lab::application::open(&node.database()).unwrap();
    application.execute_batch("CREATE TABLE orders (id INTEGER PRIMARY KEY)").unwrap();
    assert!(run(&["capture", "add", "orders"]).status.success());
    application.execute_batch("INSERT INTO orders VALUES (1)").unwrap();
    let daemon = spawn_bare(&node, &mut bare_command(&node, &["run", "--webhook", &receiver.url()]));
    await_published(&node, 1, TIMEOUT);

    let check_commands = || {
        for arguments in [&["status"][..], &["events", "list"], &["verify"], &["db", "check"]] {
            let output = run(arguments);
            assert!(output.status.success() && !printed(&output).contains("NATS"), "{}", printed(&output));
        }
        let doctor = DoctorReport::from_output(&run(&["doctor", "--json"]));
        doctor.assert_finding("nats", "ok", "not used", "");
        doctor.assert_finding("webhook", "ok", "0 pending", "");
        doctor
    };
    check_commands().assert_finding("running configuration", "ok", "", "");
    stop_bare(daemon);
    check_commands().assert_finding("daemon", "warn", "no daemon", "--webhook URL");
    broker.assert_unused();
}

#[test]
fn webhook_flag_signs_its_requests_and_survives_a_reload() {
    let site = Site::new();
    let node = site.node("shop");
    let receiver = Receiver::start().unwrap();
    let mut application = site.application(&node);
    let mut events = EventGenerator::new("a", 1);
    let secret_file = write_file(&node, "secret", SECRET);
    let arguments = ["run", "--webhook", &receiver.url(), "--webhook-secret-file", &secret_file];
    let daemon = spawn_bare(&node, &mut bare_command(&node, &arguments));
    application.commit(&events.take(1)).unwrap();
    assert!(is_signed(&receiver.wait_for_accepted(1, TIMEOUT).unwrap()[0], SECRET));

    write_file(&node, "secret", NEXT_SECRET);
    let reload = printed(&bare_command(&node, &["reload"]).output().unwrap());
    assert!(reload.contains("webhook[default].secret_file") && !reload.contains("absent"), "{reload}");
    application.commit(&events.take(1)).unwrap();
    assert!(is_signed(receiver.wait_for_accepted(2, TIMEOUT).unwrap().last().unwrap(), NEXT_SECRET));
    stop_bare(daemon);
}

#[test]
fn webhook_flag_refuses_a_database_that_has_published_until_nats_is_disabled() {
    let world = World::new();
    let mut node = world.node("shop");
    let mut events = EventGenerator::new("a", 1);
    node.start().unwrap();
    world.application(&node).commit(&events.take(1)).unwrap();
    await_published(&node, 1, TIMEOUT);
    assert!(node.stop(TIMEOUT).unwrap().success());
    world.application(&node).commit(&events.take(1)).unwrap();
    let receiver = Receiver::start().unwrap();
    let run = || bare_command(&node, &["run", "--webhook", &receiver.url()]);

    assert_eq!(spawn_bare(&node, &mut run()).wait(TIMEOUT).unwrap().code(), Some(78));
    let log = std::fs::read_to_string(node.dir().join("bare.log")).unwrap();
    assert!(["EVENTS", "nats.enabled = false", "[[webhook]]"].iter().all(|part| log.contains(part)), "{log}");
    assert_eq!((receiver.requests().len(), count_by_status(&node, "pending")), (0, 1));

    let daemon = spawn_bare(&node, run().env("OUTBOXD_NATS_ENABLED", "false"));
    await_published(&node, 2, TIMEOUT);
    stop_bare(daemon);
    let verify = bare_command(&node, &["verify"]).env("OUTBOXD_NATS_URLS", world.nats.url()).output().unwrap();
    assert!(verify.status.code() == Some(69) && printed(&verify).contains("NATS is not enabled"), "{verify:?}");

    // The database remembers the decision.
    world.application(&node).commit(&events.take(1)).unwrap();
    let _daemon = spawn_bare(&node, &mut run());
    assert_eq!(receiver.wait_for_accepted(2, TIMEOUT).unwrap().len(), 2);
}

#[test]
fn doctor_reports_each_problem_of_a_webhook_with_its_fix() {
    let site = Site::new();
    let mut node = site.node("shop");
    let [picky, mut down, gone, old] = ["picky", "down", "gone", "old"].map(|name| site.webhook(&mut node, name));
    picky.always(Response::status(422));
    node.set_webhook("picky", "retry_schedule", vec!["100ms"]);
    down.stop();
    gone.always(Response::status(410));
    old.always(Response::status(503));
    node.start().unwrap();
    site.application(&node).commit(&EventGenerator::new("a", 1).take(2)).unwrap();
    old.wait_for_requests(1, TIMEOUT).unwrap();
    node.remove_webhook("old");
    assert_reloads(&node);
    await_webhook(&node, "picky", "a failed event", |webhook| webhook["failed"] == 1);
    for (name, state) in [("down", "outage"), ("gone", "paused"), ("old", "removed")] {
        await_webhook(&node, name, state, |webhook| webhook["state"] == state);
    }

    let doctor = DoctorReport::run(&node);
    doctor.assert_finding("webhook", "fail", "1 event failed at webhook picky", "outboxd events retry --webhook picky");
    doctor.assert_finding("webhook", "fail", "down is unavailable", "outboxd webhook test down");
    doctor.assert_finding("webhook", "fail", "gone was paused by its endpoint", "outboxd resume --webhook gone");
    doctor.assert_finding("webhook", "warn", "old is no longer configured", "outboxd webhook remove old");
    assert_eq!(gone.requests().len(), 1, "doctor sends nothing");
}

#[test]
fn doctor_checks_the_files_and_url_of_a_webhook_before_the_first_start() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let secret = node.dir().join("billing.secret");
    std::fs::set_permissions(&secret, std::fs::Permissions::from_mode(0o644)).unwrap();
    // No daemon runs, so this host is never resolved.
    let url_file = write_file(&node, "chat.url", "http://chat.invalid/hooks/hunter2");
    node.set_webhook("chat", "url_file", url_file);
    let not_pem = write_file(&node, "broken.pem", "not a certificate");
    node.add_webhook("audit", &receiver.url()).set_webhook("audit", "ca_file", not_pem);
    node.write_config().unwrap();

    let doctor = DoctorReport::run(&node);
    doctor.assert_finding("secrets", "warn", "billing.secret", "chmod o=");
    doctor.assert_finding("webhook", "ok", &receiver.origin(), "");
    doctor.assert_finding("webhook", "warn", "http://chat.invalid", "https");
    doctor.assert_finding("webhook", "fail", "broken.pem", "");
    assert!(!format!("{:?}", doctor.findings).contains("hunter2"));
    assert_eq!(receiver.connections(), 0);
}
