//! A copy of a database does not act as its original, and the files that only look like a copy go on.

use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;

use super::support::{
    World, assert_contains, await_i64, await_log, await_published, await_status, await_string, count_by_status,
    emit_event, execute, has_problem, http_get, query_string, raw, run, run_args, s, standby_node, try_run,
};

const SEEN: &str = "SELECT coalesce(group_concat(id, ' '), '') FROM (SELECT id FROM seen ORDER BY rowid)";

fn emit(node: &Node, id: &str) {
    emit_event(node, id, "o1", "order.placed", "{}");
}

/// Publishes an event of another producer.
fn publish(world: &World, id: &str, event_type: &str) {
    let body = format!(r#"{{"event_id":"{id}","event_type":"{event_type}","data":{{}}}}"#);
    world.client().publish("events.other", &[], body.as_bytes()).expect("publish");
}

fn with_inbox(mut node: Node, durable: &str) -> Node {
    node.add_handler("order.*", "sql", "INSERT INTO seen VALUES (:event_id)").set("inbox.durable", durable);
    node.set("inbox.name", "shop");
    node
}

/// Starts the original, which publishes the event `old`.
fn shop(world: &World) -> Node {
    let mut shop = with_inbox(world.node("shop"), "shop");
    execute(&shop, "CREATE TABLE seen (id)");
    shop.start().expect("start");
    emit(&shop, "old");
    await_published(&shop, 1, s(30));
    await_i64(&shop, "SELECT count(*) FROM outboxd_inbox_position WHERE settled_seq = 1", 1..=1, s(30));
    shop
}

/// Returns a node with a backup of the shop's database, and the same source.
fn copy_of(world: &World, shop: &Node) -> Node {
    let mut copy = with_inbox(world.bare_node("copy"), "copy");
    copy.set("source", "shop");
    run_args(shop, &["db", "backup", &copy.database().display().to_string()]);
    copy
}

fn restart(node: &mut Node) {
    node.stop(s(30)).expect("stop");
    node.start().expect("start");
}

fn await_stopped(node: &Node) {
    await_status(node, "the copy to stop", s(30), |status| has_problem(status, "source_taken"));
}

/// Waits until the inbox has applied an event of another producer, and so has passed all earlier events.
fn await_seen_with(world: &World, node: &Node, id: &str, expected: &str) {
    publish(world, id, "order.other");
    await_string(node, SEEN, expected, s(60));
}

fn stored_ids(world: &World) -> Vec<String> {
    let messages = world.client().messages("EVENTS").expect("read");
    messages.iter().map(|message| message.header("Nats-Msg-Id").to_owned()).filter(|id| !id.is_empty()).collect()
}

#[test]
fn devices_from_one_prepared_file_get_their_own_sources() {
    let world = World::new();
    let mut template = world.bare_node("template");
    template.unset("source").write_config().expect("write");
    template.init(&[]).expect("db init");
    let sources = ["a", "b"].map(|name| {
        let mut device = world.bare_node(name);
        std::fs::copy(template.database(), device.database()).expect("copy");
        device.unset("source").start().expect("start");
        let source = device.status().expect("status")["source"].take();
        restart(&mut device);
        emit(&device, "e1");
        await_published(&device, 1, s(30));
        format!("{}:e1", source.as_str().expect("a source"))
    });
    assert_ne!(sources[0], sources[1]);
    assert_eq!(stored_ids(&world), sources);
}

#[test]
fn later_device_from_a_prepared_file_with_events_stops() {
    let world = World::new();
    let template = world.node("template");
    emit(&template, "seed");
    let [first, second] = ["a", "b"].map(|name| {
        let mut device = world.bare_node(name);
        run_args(&template, &["db", "backup", &device.database().display().to_string()]);
        device.set("source", "device").start().expect("start");
        await_i64(&device, "SELECT count(*) FROM outboxd_meta WHERE key = 'new_file'", 1..=1, s(30));
        await_status(&device, "a decision", s(30), |status| {
            status["relay"]["role"] == "active" || has_problem(status, "source_taken")
        });
        device
    });
    await_stopped(&second);
    emit(&first, "later");
    await_published(&first, 2, s(30));
    assert_eq!(count_by_status(&second, "published"), 0);
}

#[test]
fn copy_publishes_and_applies_nothing_until_it_has_its_own_source() {
    let world = World::new();
    let shop = shop(&world);
    let mut copy = copy_of(&world, &shop);
    emit(&copy, "test");
    copy.set("inbox.durable", "shop").start().expect("start");
    await_stopped(&copy);
    let advice = ["may be a copy", "source = ", "inbox.durable", "discard the pending", "outboxd resume"];
    assert_contains(&try_run(&copy, "status").stdout, &advice);
    emit(&shop, "new");
    await_published(&shop, 2, s(30));
    restart(&mut copy);
    await_stopped(&copy);
    assert_eq!(stored_ids(&world), ["shop:old", "shop:new"]);

    copy.set("source", "staging").set("inbox.durable", "staging");
    restart(&mut copy);
    await_published(&copy, 2, s(30));
    await_seen_with(&world, &copy, "end", "new end");
    assert_eq!(stored_ids(&world), ["shop:old", "shop:new", "staging:test"]);
    await_string(&shop, SEEN, "test end", s(30));
}

#[test]
fn stopped_copy_discards_the_events_that_the_original_sends() {
    let world = World::new();
    let mut receiver = Receiver::start().expect("a receiver");
    receiver.stop();
    let mut shop = world.node("shop");
    shop.add_webhook("billing", &receiver.url()).start().expect("start");
    emit(&shop, "undelivered");
    await_published(&shop, 1, s(30));
    run(&shop, "pause");
    emit(&shop, "pending");
    let mut copy = world.bare_node("copy");
    run_args(&shop, &["db", "backup", &copy.database().display().to_string()]);
    run(&shop, "resume");
    await_published(&shop, 2, s(30));

    let copy_receiver = Receiver::start().expect("a receiver");
    copy.set("source", "shop").add_webhook("billing", &copy_receiver.url()).write_config().expect("write");
    run(&copy, "resume");
    copy.start().expect("start");
    await_stopped(&copy);
    run(&copy, "events discard --pending --all --even-if-stored --reason copy");
    run(&copy, "events discard --pending --all --webhook billing --reason copy");
    copy.set("source", "replica");
    restart(&mut copy);
    emit(&copy, "own");
    await_published(&copy, 2, s(30));
    copy_receiver.wait_for_accepted(1, s(30)).expect("a delivery");
    assert_eq!(copy_receiver.accepted_ids(), ["own"]);
    assert_eq!(stored_ids(&world), ["shop:undelivered", "shop:pending", "replica:own"]);
}

#[test]
fn inbox_stops_before_an_event_of_the_original_and_later_applies_what_it_has_skipped() {
    let world = World::new();
    let mut shop = shop(&world);
    let mut copy = copy_of(&world, &shop);
    emit(&shop, "skipped");
    await_published(&shop, 2, s(30));
    shop.stop(s(30)).expect("stop");
    publish(&world, "unmatched", "user.made");
    copy.set("relay.enabled", false).start().expect("start");
    await_seen_with(&world, &copy, "once", "once");

    // The original does not announce itself, so only its event shows it.
    copy.stop(s(30)).expect("stop");
    emit(&shop, "new");
    shop.start().expect("start");
    await_published(&shop, 3, s(30));
    shop.stop(s(30)).expect("stop");
    publish(&world, "after", "order.other");
    copy.start().expect("start");
    await_stopped(&copy);
    assert_eq!(query_string(&copy, SEEN), "once");

    // The inbox refuses a new durable without its name, which must not cost the skipped event.
    copy.set("source", "replica").set("inbox.durable", "replica").set("inbox.name", "");
    restart(&mut copy);
    await_status(&copy, "the refusal", s(30), |status| has_problem(status, "inbox_refused"));
    copy.set("inbox.name", "shop");
    copy.add_handler("user.*", "sql", "INSERT INTO seen VALUES (:event_id)");
    restart(&mut copy);
    await_string(&copy, SEEN, "once skipped new after", s(60));
}

/// Publishes a message that claims to be a later event of the shop.
fn forge_event(world: &World) {
    let headers = [
        ("ce-specversion", "1.0"),
        ("ce-id", "forged"),
        ("ce-source", "shop"),
        ("ce-type", "order.placed"),
        ("Outboxd-Aggregate-Type", "order"),
        ("Outboxd-Aggregate-Id", "o2"),
        ("Outboxd-Aggregate-Version", "1"),
        ("Outboxd-Seq", "1000"),
    ];
    world.client().publish("events.order.o2.placed", &headers, b"{}").expect("publish");
}

#[test]
fn resume_makes_a_stopped_file_the_original() {
    let world = World::new();
    let mut shop = shop(&world);
    let mut moved = copy_of(&world, &shop);
    shop.stop(s(30)).expect("stop");
    moved.start().expect("start");
    await_seen_with(&world, &moved, "first", "first");
    forge_event(&world);
    await_stopped(&moved);
    await_status(&moved, "the relay to stop", s(30), |status| status["relay"]["role"] != "active");
    emit(&moved, "new");

    run(&moved, "pause");
    assert_eq!(run(&moved, "resume").trim(), "resumed");
    assert_eq!(count_by_status(&moved, "pending"), 1, "the end of a pause is no such decision");
    assert_contains(&run(&moved, "resume"), &["counts as the original"]);
    await_published(&moved, 2, s(30));
    assert_contains(&run(&moved, "resume"), &["was not paused"]);

    restart(&mut moved);
    await_seen_with(&world, &moved, "second", "first second");
    forge_event(&world);
    await_seen_with(&world, &moved, "third", "first second third");
}

#[test]
fn no_message_stops_an_established_database() {
    let world = World::new();
    let mut old = shop(&world);
    let mut shop = copy_of(&world, &old);
    old.stop(s(30)).expect("stop");
    // After an upgrade, only the lock file of the earlier release shows that the database has run here.
    std::fs::write(shop.dir().join("app.db.outboxd.lock"), "ended\n\0\0shop\n").expect("write");
    shop.start().expect("start");
    await_seen_with(&world, &shop, "first", "first");
    forge_event(&world);
    let announcement = br#"{"instance":"x","host":"h","claim":{"since":0,"is_passive":false}}"#;
    let announcement = ("_OUTBOXD.relay.shop".to_owned(), b"NATS/1.0\r\n\r\n".to_vec(), announcement.to_vec());
    await_status(&shop, "the warning", s(30), |status| {
        raw::publish_all(world.nats.port(), [announcement.clone()]);
        has_problem(status, "source_shared")
    });
    emit(&shop, "new");
    await_published(&shop, 2, s(30));
    await_seen_with(&world, &shop, "end", "first end");
}

#[test]
fn restored_file_and_its_standby_keep_the_source_and_go_on() {
    let world = World::new();
    let mut shop = shop(&world);
    let mut restored = copy_of(&world, &shop);
    emit(&shop, "lost");
    await_published(&shop, 2, s(30));
    shop.stop(s(30)).expect("stop");
    restored.start().expect("start");
    await_seen_with(&world, &restored, "first", "first");
    let mut standby = with_inbox(standby_node(&world, &restored), "copy");
    standby.set("source", "shop").start().expect("start");
    await_status(&standby, "a standby", s(30), |status| status["relay"]["role"] == "standby");
    emit(&restored, "new");
    await_published(&restored, 2, s(30));

    restored.kill().expect("kill");
    emit(&restored, "newer");
    await_published(&restored, 3, s(60));
    await_seen_with(&world, &restored, "end", "first end");
    assert_eq!(stored_ids(&world), ["shop:old", "shop:lost", "shop:new", "shop:newer"]);
    for node in [&restored, &standby] {
        assert!(!node.log().contains("same source"), "{}", node.log());
    }
}

#[test]
fn rolling_deploy_goes_on_when_the_old_daemon_has_stopped() {
    let world = World::new();
    let mut old = shop(&world);
    let mut new = copy_of(&world, &old);
    new.set("inbox.durable", "shop").set("http.listen", "127.0.0.1:0").start().expect("start");
    await_stopped(&new);
    let address = new.http_address().expect("an address");
    assert_eq!(http_get(&address, "/readyz").0, 200, "the deploy waits for that");
    emit(&old, "last");
    await_published(&old, 2, s(30));
    emit(&new, "first");
    old.stop(s(30)).expect("stop");

    await_published(&new, 2, s(90));
    await_log(&new, "older than the stream", s(30));
    assert_eq!(query_string(&new, "SELECT '' || aggregate_version FROM outbox_events WHERE event_id = 'first'"), "3");
    await_seen_with(&world, &new, "end", "end");
    assert!(!has_problem(&new.status().expect("status"), "source_taken"));
}
