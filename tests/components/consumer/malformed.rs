//! Malformed messages become dead letters without affecting the inbox or other messages.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::consumer::fixture::*;
use outboxd::telemetry::shared_status::SharedStatus;

/// A header block that makes the client close its connection.
const BAD_NAME: &[u8] = b"NATS/1.0\r\nx y: a\r\n\r\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_bodies_become_dead_letters() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let deep = vec![b'{'; 60 * 1_024];
    let bad: [&[u8]; 8] =
        [b"", b"not json", b"[1,2]", &deep, b"{\"event_id\":\"\"}", b"\xff\xfe\x00", b"{\"n\":1}", b"{\"n\":2}"];
    for (index, body) in bad.iter().enumerate() {
        feed.publish(&[Event::new("a", 1 + index as i64)]).await;
        feed.publish_raw("events.bad", body).await;
    }
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("effects and dead rows", (8, 8), || (db.effects(), db.dead_letters())).await;
    feed.await_idle().await;
    let reasons = db.query_strings("SELECT reason FROM inbox_events ORDER BY stream_seq");
    assert!(reasons.iter().all(|reason| reason.starts_with("no identity: ")), "{reasons:?}");
    assert_eq!(
        db.query_int("SELECT count(DISTINCT stream_seq) FROM inbox_events"),
        8,
        "messages without an ID are not duplicates"
    );
    assert_eq!(db.query_int("SELECT duplicates FROM outboxd_inbox_position"), 0);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_json_is_a_dead_letter_only_without_a_message_id() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    db.conn().execute_batch("CREATE TABLE sales (line TEXT)").unwrap();
    feed.publish_block("events.sale", b"NATS/1.0\r\nNats-Msg-Id: r1\r\n\r\n", br#"{"total":3}"#);
    feed.publish_raw("events.sale", br#"{"total":4}"#).await;
    let mut config = hub_config(&feed.server.url());
    let insert = "INSERT INTO sales VALUES (concat_ws(' ', :event_id, :data ->> 'total'))";
    config.inbox.handler = vec![handler("events.sale", insert)];
    let hub = Hub::start(&db.path, &config).await;
    let outcome = || (db.query_strings("SELECT line FROM sales"), db.dead_letters());
    eventually("a sale and a dead letter", (vec!["r1 3".to_owned()], 1), outcome).await;
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unparsable_headers_become_dead_letters_without_long_delays() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let blocks: [&[u8]; 5] = [
        b"NATS/1.0\r\nno colon in this line\r\n\r\n",
        b"NATS/1.0\r\nce-id: \xff\xfe\r\n\r\n",
        b"NATS/1.0\r\nn\xc3\xa4me: x\r\n\r\n",
        b"HTTP/1.1\r\nx: y\r\n\r\n",
        BAD_NAME,
    ];
    for (index, block) in blocks.iter().enumerate() {
        feed.publish(&[Event::new("a", 1 + index as i64)]).await;
        feed.publish_block("events.hostile", block, b"{}");
    }
    feed.publish(&Event::many(5, 1, 20)).await;
    // An inbox that waited for a redelivery or for a ping to fail would outlast the test.
    let mut config = hub_config(&feed.server.url());
    config.inbox.ack_wait = Duration::from_secs(600);
    config.nats.ping_interval = Duration::from_secs(600);
    let hub = Hub::start(&db.path, &config).await;
    eventually("effects and dead rows", (105, 5), || (db.effects(), db.dead_letters())).await;
    let reasons = db.query_strings("SELECT reason FROM inbox_events ORDER BY stream_seq");
    assert!(reasons.iter().all(|reason| reason.starts_with("unreadable headers: ")), "{reasons:?}");

    // Repeat while the inbox is running.
    for (round, block) in (1..).zip([blocks[1], BAD_NAME]) {
        feed.publish_block("events.hostile", block, b"{}");
        feed.publish(&Event::many(5, 20 + round, 1)).await;
        eventually("effects and dead rows", (105 + 5 * round, 5 + round), || (db.effects(), db.dead_letters())).await;
    }
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

/// The first message is read directly because of the one before it, and the last is delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn carriage_return_in_a_header_becomes_a_space_however_the_message_is_read() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let publish = |id: &str| {
        feed.publish_block("events.a", format!("NATS/1.0\r\nce-id: {id}\rb\r\nce-type: t\r\n\r\n").as_bytes(), b"{}");
    };
    let mut config = hub_config(&feed.server.url());
    db.conn().execute_batch("CREATE TABLE seen (id)").unwrap();
    config.inbox.handler = vec![handler("t", "INSERT INTO seen (id) VALUES (:event_id)")];
    feed.publish_block("events.hostile", BAD_NAME, b"{}");
    publish("1");
    let hub = Hub::start(&db.path, &config).await;
    let outcome = || (db.query_strings("SELECT id FROM seen").join(","), db.dead_letters());
    eventually("the first event", ("1 b".to_owned(), 1), outcome).await;
    feed.await_idle().await;
    publish("2");
    eventually("the second event", ("1 b,2 b".to_owned(), 1), outcome).await;
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn version_jump_and_resulting_stale_events_are_counted() {
    const LATEST: &str = "INSERT INTO latest (id, version) VALUES (:aggregate_id, :aggregate_version)
        ON CONFLICT (id) DO UPDATE SET version = excluded.version WHERE excluded.version > latest.version";
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    db.conn().execute_batch("CREATE TABLE latest (id TEXT PRIMARY KEY, version INTEGER)").unwrap();
    let mut config = hub_config(&feed.server.url());
    config.inbox.handler = vec![handler("*", LATEST)];
    let hub = Hub::start(&db.path, &config).await;
    let counters = || {
        let text =
            hub.metrics.render(&SharedStatus { database: hub.status.clone(), ..SharedStatus::default() }, None, 0);
        ["applied", "version_jumps", "stale"].map(|name| {
            let name = format!("outboxd_inbox_{name}_total ");
            text.lines().find_map(|line| line.strip_prefix(&name)?.parse::<u64>().ok())
        })
    };
    feed.publish(&[Event::new("a", 1), Event::new("a", 2), Event::new("b", 1)]).await;
    eventually("the initial counts", [Some(3), Some(0), Some(0)], counters).await;
    feed.publish(&[Event::new("a", 1 << 62)]).await;
    eventually("the jump", [Some(4), Some(1), Some(0)], counters).await;
    feed.publish(&[Event::new("a", 3), Event::new("b", 2)]).await;
    eventually("the stale event", [Some(5), Some(1), Some(1)], counters).await;
    hub.stop().await;
}

/// The waiting message is stored in the database, so it does not cause anything to be read twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_flow_behind_a_waiting_and_an_unparsable_message() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    db.conn()
        .execute_batch(
            "CREATE TABLE ready (n); CREATE TRIGGER not_yet BEFORE INSERT ON effects
             WHEN new.event_id = 'e-first-1' AND NOT EXISTS (SELECT 1 FROM ready)
             BEGIN SELECT RAISE(ABORT, 'not yet'); END",
        )
        .unwrap();
    let mut config = hub_config(&feed.server.url());
    config.inbox.batch = 16;
    config.inbox.max_deliver = 1_000;
    feed.publish(&[Event::new("first", 1)]).await;
    feed.publish_block("events.hostile", BAD_NAME, b"{}");
    feed.publish(&Event::many(5, 1, 10)).await;
    let hub = Hub::start(&db.path, &config).await;
    eventually("effects and dead rows", (50, 1), || (db.effects(), db.dead_letters())).await;
    eventually("pulling", (true, String::new()), || (hub.is_connected(), hub.reason())).await;
    feed.publish(&Event::many(5, 11, 1)).await;
    eventually("effects of later events", 55, || db.effects()).await;
    db.conn().execute_batch("INSERT INTO ready VALUES (1)").unwrap();
    // After repeated failures, retries are up to 30 s apart.
    eventually_within("all effects", 2 * TIMEOUT, 56, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

/// These streams keep a message until it is acked, and the client cannot ack what it cannot parse.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
async fn unparsable_message_is_acked_on_work_queue_and_interest_streams() {
    use async_nats::jetstream::stream::RetentionPolicy::{Interest, WorkQueue};
    for retention in [WorkQueue, Interest] {
        let feed = TestStream::start().await;
        let db = TestDatabase::new();
        feed.delete_stream().await;
        feed.create_stream_with(retention).await;
        let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
        eventually("pulling", true, || hub.is_connected()).await;
        for round in 1..=2 {
            feed.publish_block("events.hostile", BAD_NAME, b"{}");
            feed.publish(&Event::many(5, round, 1)).await;
            feed.publish_block("events.hostile", BAD_NAME, b"{}");
            eventually("effects and dead rows", (5 * round, 2 * round), || (db.effects(), db.dead_letters())).await;
        }
        feed.await_idle().await;
        eventually("pulling", (true, String::new()), || (hub.is_connected(), hub.reason())).await;
        hub.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_headers_and_a_forged_status_are_harmless() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    let event = Event::new("a", 1);
    let mut block = b"NATS/1.0\r\n".to_vec();
    (0..5_000).for_each(|n| block.extend(format!("x-{n}: y\r\n").bytes()));
    block.extend_from_slice(b"\r\n");
    feed.publish_block("events.a", &block, event.body().as_bytes());
    let status = b"NATS/1.0 409 Consumer Deleted\r\nNats-Pending-Messages: 0\r\n\r\n";
    feed.publish_block("events.a", status, Event::new("a", 2).body().as_bytes());
    feed.publish(&[Event::new("a", 3)]).await;
    eventually("effects", 3, || db.effects()).await;
    assert!(hub.is_connected());
    feed.await_idle().await;
    hub.stop().await;
}

/// Uses valid header blocks with a few random bytes changed, and subjects with Unicode whitespace.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn valid_events_flow_despite_corrupt_headers_and_subjects() {
    const SEED: u64 = 7;
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let mut rng = StdRng::seed_from_u64(SEED);
    let good = b"NATS/1.0\r\nce-id: 7\r\nce-source: plant\r\n folded\r\nce-type: asset.updated\r\n\r\n";
    for version in 1..=60 {
        let mut block = good.to_vec();
        for _ in 0..rng.random_range(1..4) {
            // Keep the terminator intact, since it is part of the server's framing.
            let at = rng.random_range(0..block.len() - 4);
            block[at] = rng.random();
        }
        feed.publish_block("events.hostile", &block, b"{}");
        feed.publish(&[Event::new("a", version)]).await;
    }
    for subject in ["events.a\u{a0}b", "events.a\u{2028}b", "events.a\u{b}b"] {
        feed.publish_block(subject, b"NATS/1.0\r\n\r\n", b"{}");
    }
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    let good = "SELECT count(*) FROM effects WHERE event_id LIKE 'e-a-%'";
    eventually(&format!("effects (seed {SEED})"), 60, || db.query_int(good)).await;
    feed.await_idle().await;
    // A corrupted message that is still valid may have had an effect of its own.
    assert_eq!(db.query_int("SELECT count(DISTINCT event_id) FROM effects WHERE event_id LIKE 'e-a-%'"), 60);
    // Unparsable bytes may close a connection. The next one continues after them.
    eventually("connected", (true, String::new()), || (hub.is_connected(), hub.reason())).await;
    hub.stop().await;
}
