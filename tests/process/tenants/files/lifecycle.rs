//! Reloading and stopping a daemon whose files are open, closed or waiting.

use std::time::{Duration, Instant};

use outboxd_lab::process::Process;
use outboxd_lab::receiver::{Receiver, Response};

use super::{EMIT, Saas};
use crate::support::{await_status, eventually, run, s};

const PENDING: &str = "SELECT count(*) FROM outbox_events WHERE status = 'pending'";

#[test]
fn reload_applies_to_open_and_closed_files() {
    // The file stays open for as long as its request is unanswered.
    let slow = Receiver::start().expect("a receiver");
    slow.respond(|post| if post.header("Outboxd-Tenant") == "open" { Response::never() } else { Response::ok() });
    let mut saas = Saas::prepare(&["open", "closed"], |node| _ = node.add_webhook("slow", &slow.url()));
    saas.node.start().expect("daemon starts");
    saas.emit("closed");
    saas.await_closed(2);
    let connection = saas.open("open");
    connection.execute_batch(EMIT).expect("emit");
    saas.next_message("open");

    let receiver = Receiver::start().expect("a receiver");
    saas.node.set("relay.subject", "events.{tenant}.v2.{event}").add_webhook("audit", &receiver.url());
    saas.node.write_config().expect("written");
    run(&saas.node, "reload");
    connection.execute_batch(EMIT).expect("emit");
    assert_eq!(saas.next_message("open").subject, "events.open.v2.changed");
    assert_eq!(saas.emit("closed").subject, "events.closed.v2.changed");
    eventually("a request for each tenant", s(30), || {
        let tenants: Vec<_> = receiver.accepted().iter().map(|post| post.header("Outboxd-Tenant").to_owned()).collect();
        if ["open", "closed"].iter().all(|name| tenants.contains(&name.to_string())) {
            Ok(())
        } else {
            Err(tenants.join(" "))
        }
    });

    saas.node.set("tenants.max_active", 4).write_config().expect("written");
    assert!(saas.node.cli(&["reload"]).expect("run").ok().is_err(), "the key needs a restart");
    saas.emit("closed");
}

#[test]
fn reload_of_the_subject_waits_for_a_locked_file_but_not_forever() {
    let slow = Receiver::start().expect("a receiver");
    slow.always(Response::never());
    let mut saas = Saas::prepare(&["open"], |node| _ = node.add_webhook("slow", &slow.url()));
    saas.node.start().expect("daemon starts");
    let connection = saas.open("open");
    connection.execute_batch(EMIT).expect("emit");
    saas.next_message("open");

    connection.execute_batch("BEGIN IMMEDIATE").expect("locked");
    saas.node.set("relay.subject", "events.{tenant}.v2.{event}").write_config().expect("written");
    let began = Instant::now();
    run(&saas.node, "reload");
    assert!(began.elapsed() >= s(1), "the reload did not wait until the subject was recorded");
}

#[test]
fn shutdown_records_the_requests_in_flight_although_a_file_is_locked() {
    let receiver = Receiver::start().expect("a receiver");
    receiver.always(Response::ok().after(Duration::from_millis(500)));
    let mut saas = Saas::prepare(&["a", "b", "locked"], |node| {
        node.set("nats.enabled", false).add_webhook("slow", &receiver.url());
    });
    let lock = saas.open("locked");
    lock.execute_batch(&format!("{EMIT} BEGIN IMMEDIATE")).expect("lock");
    ["a", "b"].iter().for_each(|name| saas.execute(name, EMIT));
    saas.node.start().expect("daemon starts");
    receiver.wait_for_requests(2, s(30)).expect("requests in flight");

    assert!(saas.node.stop(s(30)).expect("the daemon exits").success(), "{}", saas.node.log());
    for name in ["a", "b"] {
        assert_eq!(super::sidecar(&saas.tenants.path(name), "-wal").metadata().map_or(0, |wal| wal.len()), 0);
        saas.await_value(name, PENDING, 0);
    }
    saas.await_value("locked", PENDING, 1);
}

#[test]
fn files_stay_closed_during_an_outage_and_take_turns_after_it() {
    let names = ["a", "b", "c", "d"];
    let mut saas = Saas::prepare(&names, |node| {
        node.set("tenants.max_active", 1).set("http.listen", "127.0.0.1:0");
    });
    saas.world.nats.stop().expect("stopped");
    saas.node.start().expect("daemon starts");
    names.iter().for_each(|name| saas.execute(name, EMIT));
    await_status(&saas.node, "all tenants to wait", s(30), |status| status["tenants"]["waiting"] == names.len());
    let metrics = saas.node.http_with_key().expect("a client").send("GET", "/metrics", &[], b"").expect("metrics").body;
    assert!(metrics.contains("\noutboxd_tenant_opens_total 0\n"), "{metrics}");

    saas.world.nats.restart().expect("restarted");
    names.iter().for_each(|name| saas.await_value(name, PENDING, 0));
}

#[test]
fn webhook_option_does_not_take_a_file_away_from_its_stream() {
    let mut saas = Saas::start(&["old"]);
    saas.emit("old");
    saas.node.stop(s(30)).expect("the daemon exits");
    saas.tenants.create("new").expect("create");
    ["old", "new"].iter().for_each(|name| saas.execute(name, EMIT));

    let receiver = Receiver::start().expect("a receiver");
    saas.node.unset("nats").write_config().expect("written");
    let mut command = saas.node.command(&["run", "--webhook", &receiver.url()]);
    let _daemon = Process::spawn(command.stderr(std::process::Stdio::null()), "outboxd run").expect("started");
    let accepted = receiver.wait_for_accepted(1, s(30)).expect("a request");
    assert_eq!(accepted[0].header("Outboxd-Tenant"), "new");
    saas.await_problem("old", "failed", "would receive no more events");
    saas.await_value("old", PENDING, 1);
}
