//! What looks like a loss but is none, and losses that the daemon must not repair by itself.

use async_nats::jetstream::stream::RetentionPolicy;
use futures_util::StreamExt;
use outboxd_lab::nats_client::StoredMessage;
use serde_json::{Value, json};

use super::*;
use crate::support::{await_eq, create_tenants, execute, run};

const HEADER: &str = "Outboxd-First-Stored";

/// Shorter than a restart of the server, so that the stream does not hide a repeat.
fn short_window(node: &mut Node) {
    node.set("stream.duplicate_window", "100ms");
}

fn messages(world: &World) -> Vec<StoredMessage> {
    world.client().messages("EVENTS").expect("read messages")
}

fn start_without_store(world: &mut World) {
    world.nats.stop().expect("stop server");
    std::fs::rename(world.path().join("nats/store"), world.path().join("kept")).expect("move the store away");
    world.nats.restart().expect("start server");
}

fn start_with_store(world: &mut World) {
    world.nats.stop().expect("stop server");
    std::fs::remove_dir_all(world.path().join("nats/store")).expect("remove the new store");
    std::fs::rename(world.path().join("kept"), world.path().join("nats/store")).expect("put the store back");
    world.nats.restart().expect("start server");
}

fn await_text(node: &Node, text: &str) {
    await_status(node, text, s(90), |status| status.to_string().contains(text));
}

fn count_rows(node: &Node, rows: &str) -> i64 {
    let conn = application::open(&node.database()).expect("open database");
    conn.query_row(&format!("SELECT count(*) FROM {rows}"), [], |row| row.get(0)).expect(rows)
}

#[test]
fn paused_daemon_neither_creates_nor_refills_a_stream() {
    let mut site = Site::start(World::new(), 20, short_window);
    run(&site.node, "pause");
    start_without_store(&mut site.world);
    await_text(&site.node, "is not created while publishing is paused");
    site.node.stop(s(30)).expect("stop daemon");
    site.node.start().expect("start daemon");
    await_text(&site.node, "is not created while publishing is paused");
    site.world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    await_status(&site.node, "the stream", s(60), |status| !status.to_string().contains("nats_unavailable"));
    start_with_store(&mut site.world);
    run(&site.node, "resume");
    site.publish(5);
    site.assert_repaired();
    assert_eq!(count_rows(&site.node, "outboxd_audit WHERE actor = 'outboxd'"), 0);
}

#[test]
fn daemon_whose_tenants_are_all_paused_creates_no_stream() {
    let mut world = World::new();
    let mut node = world.node("saas");
    let tenants = create_tenants(&mut node, FLAT, &["acme"]);
    node.start().expect("start daemon");
    let events = EventGenerator::new("acme", 2).take(6);
    tenants.application("acme", &world.expected).expect("open").commit(&events).expect("commit");
    await_messages(&world, 6);
    run(&node, "pause");
    node.stop(s(30)).expect("stop daemon");
    start_without_store(&mut world);
    node.start().expect("start daemon");
    await_text(&node, "is not created while publishing is paused");
    run(&node, "resume");
    await_messages(&world, 6);
}

#[test]
fn idle_tenant_is_opened_only_if_the_stream_has_lost_its_events() {
    let mut world = World::new();
    let mut node = world.node("saas");
    let tenants = create_tenants(&mut node, FLAT, &["acme"]);
    node.start().expect("start daemon");
    let events = EventGenerator::new("acme", 2).take(6);
    tenants.application("acme", &world.expected).expect("open").commit(&events).expect("commit");
    let await_idle = |world: &World, node: &Node| {
        await_messages(world, 6);
        await_status(node, "a closed file", s(60), |status| status["tenants"]["idle"] == 1);
    };
    await_idle(&world, &node);
    // The daemon opens the file once more, to confirm acks that are old enough.
    node.stop(s(30)).expect("stop daemon");
    let file = application::open(&tenants.path("acme")).expect("open database");
    file.execute("UPDATE outbox_events SET published_at = datetime(published_at, '-6 minutes')", []).expect("age acks");
    node.start().expect("start daemon");
    let confirmed = "SELECT value ->> '$.provisional.confirmed_seq' FROM outboxd_meta WHERE key = 'checked_stream'";
    await_eq("the confirmation", Some(6), s(60), || file.query_row(confirmed, [], |row| row.get::<_, i64>(0)).ok());
    drop(file);
    await_idle(&world, &node);
    let takeovers = || {
        let conn = application::open(&tenants.path("acme")).expect("open database");
        outboxd_store::outbox::lease::current_epoch(&conn).expect("read the epoch")
    };
    let before = takeovers();
    world.nats.stop().expect("stop server");
    await_text(&node, "nats_unavailable");
    world.nats.restart().expect("start server");
    await_status(&node, "the stream", s(60), |status| !status.to_string().contains("nats_unavailable"));
    node.stop(s(30)).expect("stop daemon");
    assert_eq!(takeovers(), before, "a restart of the server is no loss");

    // The first loss is found at the start, and the second by a running daemon.
    for is_running in [false, true] {
        stop_and_lose_store(&mut world);
        world.nats.restart().expect("start server");
        if !is_running {
            node.start().expect("start daemon");
        }
        await_idle(&world, &node);
        assert_delivered(&world);
    }

    node.set("stream.refill", false).write_config().expect("write config");
    run(&node, "reload");
    stop_and_lose_store(&mut world);
    world.nats.restart().expect("start server");
    await_status(&node, "the loss of a closed file", s(60), |status| {
        status["tenants"]["idle"] == 1 && status.to_string().contains("lost")
    });
    node.cli(&["verify", "--repair"]).expect("run command");
    await_idle(&world, &node);
    await_status(&node, "the end of the report", s(60), |status| !status.to_string().contains("lost"));
}

#[test]
fn resume_checks_for_a_loss_first() {
    const NO_ADVISORIES: &str = r#"no_auth_user: u
        authorization { users: [{ user: u, password: p, permissions: { subscribe: { deny: "$JS.EVENT.>" } } }] }"#;
    let mut site = with_operators_stream(World::with_server_config(NO_ADVISORIES));
    run(&site.node, "pause");
    replace_stream(&site.world);
    site.commit(5);
    run(&site.node, "resume");
    site.assert_repaired();
}

#[test]
fn store_that_returns_during_or_after_a_refill_gets_no_event_twice() {
    for (max_rate, refilled) in [(20, 10), (10_000, 200)] {
        let mut site = Site::start(World::new(), 200, short_window);
        site.node.set("relay.max_rate", max_rate).write_config().expect("write config");
        run(&site.node, "reload");
        start_without_store(&mut site.world);
        await_messages(&site.world, refilled);
        start_with_store(&mut site.world);
        site.publish(5);
        site.assert_repaired();
    }
}

/// Sends a request to the JetStream API, which must succeed.
async fn request(client: &async_nats::Client, subject: &str, body: Vec<u8>) -> Value {
    let response = client.request(subject.to_owned(), body.into()).await.expect("a response");
    let response: Value = serde_json::from_slice(&response.payload).unwrap_or_default();
    assert!(response["error"].is_null(), "{subject}: {response}");
    response
}

#[test]
fn stream_that_is_being_restored_is_not_refilled() {
    let mut site = Site::start(World::new(), 0, short_window);
    site.events = EventGenerator::new("many", 3_000);
    site.publish(6_000);
    // Otherwise a periodic check could create the stream before the restore does.
    site.node.stop(s(30)).expect("stop daemon");
    site.node.set("stream.manage", "check").start().expect("start daemon");
    site.publish(1);
    let has_noticed = || site.node.log().contains("was created again");
    site.world.client().block_on(async {
        let client = async_nats::connect(site.world.nats.url()).await.expect("connect");
        let mut chunks = client.subscribe("backup").await.expect("subscribe");
        let snapshot = json!({ "deliver_subject": "backup" }).to_string();
        let described = request(&client, "$JS.API.STREAM.SNAPSHOT.EVENTS", snapshot.into()).await;
        let mut backup = Vec::new();
        while let Some(chunk) = chunks.next().await.filter(|chunk| !chunk.payload.is_empty()) {
            backup.extend_from_slice(&chunk.payload);
            if let Some(reply) = chunk.reply {
                client.publish(reply, "".into()).await.expect("ack a chunk");
            }
        }
        request(&client, "$JS.API.STREAM.DELETE.EVENTS", Vec::new()).await;
        let restore = json!({ "config": described["config"], "state": described["state"] }).to_string();
        let started = request(&client, "$JS.API.STREAM.RESTORE.EVENTS", restore.into()).await;
        let target = started["deliver_subject"].as_str().expect("a subject");
        // The restore is slow from the moment at which the daemon can see the stream.
        let mut pace = tokio::time::interval(Duration::from_millis(50));
        for chunk in backup.chunks(backup.len() / 40) {
            if has_noticed() {
                pace.tick().await;
            } else {
                pace.reset();
            }
            request(&client, target, chunk.to_vec()).await;
        }
        request(&client, target, Vec::new()).await;
    });
    site.publish(5);
    site.assert_repaired();
    assert_eq!(count_rows(&site.node, "outboxd_audit WHERE actor = 'outboxd'"), 0);
}

#[test]
fn work_queue_is_not_refilled_even_if_its_successor_keeps_messages() {
    for successor in [RetentionPolicy::WorkQueue, RetentionPolicy::Limits] {
        let world = World::new();
        let client = world.client();
        let create = |retention| client.create_stream("EVENTS", &["events.>"], |config| config.retention = retention);
        create(RetentionPolicy::WorkQueue).expect("create stream");
        let mut site = Site::start(world, 20, |node| _ = node.set("stream.manage", "check"));
        site.node.stop(s(30)).expect("stop daemon");
        client.delete_stream("EVENTS").expect("delete stream");
        create(successor).expect("create stream");
        for stored in [1, 2] {
            site.node.start().expect("start daemon");
            site.publish(1);
            assert_eq!(site.stored(), stored);
            await_text(&site.node, "events replay --from");
            site.node.stop(s(30)).expect("stop daemon");
        }
    }
}

#[test]
fn loss_is_only_reported_if_refill_is_off() {
    let mut site = Site::start(World::new(), 20, |node| _ = node.set("stream.refill", false));
    stop_and_lose_store(&mut site.world);
    site.world.nats.restart().expect("start server");
    site.publish(5);
    await_text(&site.node, "verify --repair");

    site.node.stop(s(30)).expect("stop daemon");
    site.node.set("stream.refill", true).start().expect("start daemon");
    site.publish(5);
    site.await_report();
    assert_eq!(site.stored(), 10, "the decision outlasts the key");

    site.node.cli(&["verify", "--repair"]).expect("run command");
    await_messages(&site.world, 30);
    await_status(&site.node, "the end of the report", s(60), |status| !status.to_string().contains("stream_lost"));
    assert_eq!(messages(&site.world).iter().filter(|message| !message.header(HEADER).is_empty()).count(), 20);

    await_published(&site.node, 30, s(60));
    stop_and_lose_store(&mut site.world);
    site.world.nats.restart().expect("start server");
    site.assert_repaired();
}

#[test]
fn replayed_events_of_a_lost_work_queue_are_refilled_like_any_other() {
    let world = World::new();
    let make_queue = |config: &mut async_nats::jetstream::stream::Config| config.retention = RetentionPolicy::WorkQueue;
    world.client().create_stream("EVENTS", &["events.>"], make_queue).expect("create stream");
    let mut site = Site::start(world, 10, |_| ());
    stop_and_lose_store(&mut site.world);
    site.world.nats.restart().expect("start server");
    await_text(&site.node, "--as-new-msg-id");
    run(&site.node, "events replay --from 2020-01-01 --as-new-msg-id");
    await_messages(&site.world, 10);
    await_published(&site.node, 10, s(60));
    stop_and_lose_store(&mut site.world);
    site.world.nats.restart().expect("start server");
    await_messages(&site.world, 10);
}

#[test]
fn report_ends_when_the_store_returns() {
    let mut site = Site::start(World::new(), 20, |node| _ = node.set("stream.refill", false));
    start_without_store(&mut site.world);
    site.await_report();
    start_with_store(&mut site.world);
    site.publish(5);
    site.assert_repaired();

    site.node.set("stream.refill", true).write_config().expect("write config");
    run(&site.node, "reload");
    stop_and_lose_store(&mut site.world);
    site.world.nats.restart().expect("start server");
    site.assert_repaired();
}

#[test]
fn refilled_event_names_its_former_locations_but_a_replay_does_not() {
    let mut site = Site::start(World::new(), 1, |_| ());
    for losses in 1..=2 {
        stop_and_lose_store(&mut site.world);
        site.world.nats.restart().expect("start server");
        site.assert_repaired();
        assert_eq!(messages(&site.world)[0].header(HEADER).split(", ").count(), losses);
    }
    let event_id = messages(&site.world)[0].header("ce-id").to_owned();
    eventually("the replay", s(60), || site.node.cli(&["events", "replay", "--as-new-msg-id", &event_id])?.ok());
    await_messages(&site.world, 2);
    assert_eq!(messages(&site.world)[1].header(HEADER), "");

    stop_and_lose_store(&mut site.world);
    site.world.nats.restart().expect("start server");
    await_messages(&site.world, 1);
    await_published(&site.node, 1, s(60));
    site.node.stop(s(30)).expect("stop daemon");
    execute(&site.node, "UPDATE outbox_events SET published_at = '2020-01-01 00:00:00'");
    run(&site.node, "db prune");
    assert_eq!(count_rows(&site.node, "outboxd_meta WHERE key LIKE 'lost places %'"), 0);
}

#[test]
fn excluded_column_is_not_sent_again_by_a_refill_a_repair_or_a_replay() {
    for way in ["refill", "repair", "replay", "return"] {
        let mut world = World::new();
        let mut node = world.node("shop");
        short_window(&mut node);
        execute(&node, "CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT, diagnosis TEXT)");
        run(&node, "capture add people");
        node.start().expect("start daemon");
        execute(&node, "INSERT INTO people VALUES (1, 'Ann', 'hiccups')");
        await_published(&node, 1, s(60));
        let event_id = messages(&world)[0].header("ce-id").to_owned();
        run(&node, "capture add people --refresh --exclude diagnosis");
        let client = world.client();
        if matches!(way, "refill" | "return") {
            start_without_store(&mut world);
        } else {
            client.block_on(client.stream("EVENTS").expect("read stream").purge()).expect("purge");
            let replay = ["events", "replay", "--as-new-msg-id", &event_id];
            node.cli(if way == "repair" { &["verify", "--repair"] } else { &replay }).expect("run command");
        }
        await_messages(&world, 1);
        let body = String::from_utf8_lossy(&messages(&world)[0].payload).into_owned();
        assert!(body.contains("Ann") && !body.contains("hiccups"), "{way}: {body}");
        if way == "return" {
            // The original still has the column, and is the same event.
            start_with_store(&mut world);
        }
        execute(&node, "UPDATE people SET name = 'Anna'");
        await_published(&node, 2, s(60));
        assert_eq!(messages(&world).len(), 2, "{way}");
        run(&node, "verify");
    }
}

#[test]
fn reload_and_doctor_report_a_limit_that_the_stream_does_not_have() {
    let mut site = Site::start(World::new(), 1, |node| _ = node.set("stream.max_age", "1d"));
    assert!(!site.node.cli(&["doctor"]).expect("run command").stdout.contains("stream.max_age"));
    site.node.set("stream.max_age", "30d").write_config().expect("write config");
    let advice = "nats stream edit EVENTS --max-age=30d";
    let reloaded = run(&site.node, "reload");
    assert!(reloaded.contains("max_age is 1day, should be 30days") && reloaded.contains(advice), "{reloaded}");
    assert!(site.node.cli(&["doctor"]).expect("run command").stdout.contains(advice));
    let stream = site.world.client().stream("EVENTS").expect("read stream");
    assert_eq!(stream.cached_info().config.max_age, Duration::from_secs(86_400));

    site.world.client().update_stream("EVENTS", |config| config.max_age = Duration::ZERO).expect("update");
    site.node.set("stream.max_age", "0s").write_config().expect("write config");
    assert!(!run(&site.node, "reload").contains("warning"));
}

#[test]
fn full_store_gets_the_advice_to_set_a_limit() {
    let world = World::with_server_config(
        "accounts { A { jetstream { max_file: 20000 }, users [{ user: u }] } }\nno_auth_user: u",
    );
    let mut site = Site::start(world, 1, |_| ());
    site.commit(200);
    eventually("the advice", s(60), || {
        let report = site.node.cli(&["doctor"]).expect("run command").stdout;
        let is_advised = report.contains("make room with a limit") && !report.contains("environment");
        if is_advised { Ok(()) } else { Err(report) }
    });
}

/// A subscriber on the API's subject acts as a replica that has rejoined with an empty disk. A real one answers
/// beside the leader for less than a second.
#[test]
fn answer_of_an_empty_replica_is_no_loss() {
    let mut site = Site::start(World::new(), 20, short_window);
    site.node.stop(s(30)).expect("stop daemon");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = runtime.block_on(async_nats::connect(site.world.nats.url())).expect("connect");
    let mut info = runtime.block_on(request(&client, "$JS.API.STREAM.INFO.EVENTS", Vec::new()));
    info["state"] = json!({ "messages": 0, "first_seq": 0, "last_seq": 0 });
    info["cluster"] = json!({ "name": "c", "leader": "a", "replicas": [{ "name": "a" }, { "name": "b" }] });
    info["ts"] = json!("2999-01-01T00:00:00Z");
    let mut requests = runtime.block_on(client.subscribe("$JS.API.STREAM.INFO.EVENTS")).expect("subscribe");
    runtime.block_on(client.flush()).expect("flush");
    runtime.spawn(async move {
        while let Some(async_nats::Message { reply: Some(reply), .. }) = requests.next().await {
            client.publish(reply, info.to_string().into()).await.expect("answer");
        }
    });
    // The replica is not always faster than the leader.
    for _ in 0..10 {
        site.node.start().expect("start daemon");
        site.publish(1);
        site.node.stop(s(30)).expect("stop daemon");
    }
    drop(runtime);
    assert_eq!(count_rows(&site.node, "outboxd_audit WHERE actor = 'outboxd'"), 0);
    assert_delivered(&site.world);
}
