//! Tests the inbox against a real nats-server. Each event takes effect exactly once, despite failures of messages, the
//! server, the consumer and the database.

mod backpressure;
mod fixture;
mod malformed;
mod recovery;
mod returning;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::proxy::Proxy;
use fixture::*;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use outboxd::ports::{
    Delivery, DeliveryReceipt, DeliveryResponse, DeliverySink, InboxSubscription, MessageSource, SinkError,
};
use outboxd_inbox::rules::start::{Progress, Recorded};
use outboxd_inbox::store::replay::{Interruption, Replay};
use tokio::sync::mpsc;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_events_take_effect_once_and_are_acked() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let events = Event::many(10, 1, 20);
    feed.publish(&events).await;
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("effects", 200, || db.effects()).await;
    feed.publish(&events).await;
    feed.publish(&Event::many(10, 21, 1)).await;
    eventually("effects", 210, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    assert_eq!(db.query_int("SELECT duplicates FROM outboxd_inbox_position"), 200);
    assert_eq!(db.query_int("SELECT settled_seq FROM outboxd_inbox_position"), 410);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
async fn busy_database_causes_no_redelivery() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("pulling", true, || hub.is_connected()).await;
    let lock_holder = db.conn();
    lock_holder.execute_batch("BEGIN IMMEDIATE").unwrap();
    let observer = feed.client().await;
    let acks = observer.subscribe("$JS.ACK.>").await.unwrap();
    feed.publish(&Event::many(20, 1, 1)).await;
    // Each message gets three progress acks per `ack_wait`, so ten take longer than `ack_wait` times `max_deliver` (3).
    let progress = tokio::time::timeout(TIMEOUT, acks.take(20 * 10).collect::<Vec<_>>()).await.expect("progress acks");
    assert!(progress.iter().all(|ack| ack.payload == "+WPI"), "{progress:?}");
    assert_eq!(feed.consumer().await.map(|info| (info.num_ack_pending, info.num_redelivered)), Some((20, 0)));
    lock_holder.execute_batch("COMMIT").unwrap();
    eventually("effects", 20, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!((db.dead_letters(), db.query_int("SELECT count(*) FROM outboxd_inbox_waiting")), (0, 0));
    assert_eq!(db.query_int("SELECT duplicates FROM outboxd_inbox_position"), 0);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_event_blocks_its_aggregate_until_dead_lettered() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let mut config = hub_config(&feed.server.url());
    let statements = "INSERT INTO effects (event_id, aggregate_id, version)
        VALUES (:event_id, :aggregate_id, CASE WHEN json_extract(:data, '$.n') < 0 THEN json('{') ELSE :aggregate_version END)";
    config.inbox.handler = vec![handler("asset.*", statements)];
    config.inbox.on_failed = outboxd_inbox::types::OnFailedPolicy::Skip;
    let mut broken = Event::new("a", 1);
    broken.data = r#"{"n":-1}"#.into();
    feed.publish(&[broken, Event::new("a", 2), Event::new("b", 1)]).await;
    let hub = Hub::start(&db.path, &config).await;
    eventually("the other aggregate", 1, || db.effects()).await;
    eventually("effects and dead rows", (2, 1), || (db.effects(), db.dead_letters())).await;
    feed.await_idle().await;
    let reasons = db.query_strings("SELECT reason FROM inbox_events");
    assert!(
        reasons[0].starts_with("gave up after 3 failures: ") && reasons[0].contains("malformed JSON"),
        "{reasons:?}"
    );
    assert_eq!(db.query_strings("SELECT event_id FROM effects ORDER BY n"), ["e-b-1", "e-a-2"]);
    hub.stop().await;
}

/// A source that discards the results of the first few batches, like a process that is killed between commit and ack.
struct AckDroppingSource {
    inner: Arc<dyn MessageSource>,
    deliveries: Arc<AtomicUsize>,
}

struct AckDroppingSink {
    inner: Arc<dyn DeliverySink>,
    remaining: Arc<AtomicUsize>,
    receivers: Mutex<Vec<mpsc::UnboundedReceiver<DeliveryResponse>>>,
}

impl MessageSource for AckDroppingSource {
    fn subscribe(&self, inlet: Arc<dyn DeliverySink>) -> Box<dyn InboxSubscription> {
        let remaining = self.deliveries.clone();
        let receivers = Mutex::default();
        self.inner.subscribe(Arc::new(AckDroppingSink { inner: inlet, remaining, receivers }))
    }
}

impl DeliverySink for AckDroppingSink {
    fn position(&self) -> BoxFuture<'static, Result<Recorded, SinkError>> {
        self.inner.position()
    }

    fn set_position(&self, progress: Progress) -> BoxFuture<'static, Result<(), SinkError>> {
        self.inner.set_position(progress)
    }

    fn replay(&self) -> BoxFuture<'static, Result<Option<Replay>, SinkError>> {
        self.inner.replay()
    }

    fn resume_replay(&self, obstacle: Option<Interruption>) -> BoxFuture<'static, Result<Option<Replay>, SinkError>> {
        self.inner.resume_replay(obstacle)
    }

    fn deliver(&self, mut delivery: Delivery) {
        if self.remaining.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1)).is_err() {
            return self.inner.deliver(delivery);
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        let original = std::mem::replace(&mut delivery.receipt, DeliveryReceipt::new(0, sender));
        self.inner.deliver(delivery);
        self.receivers.lock().unwrap().push(receiver);
        // The session sees the batch as lost, although it is committed.
        drop(original);
    }
}

/// Invariant I6: the deduplication record, the effect and the position commit together, so a lost ack causes no second
/// effect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn committed_but_unacked_batch_is_applied_once() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    feed.publish(&Event::many(10, 1, 30)).await;
    let mut config = hub_config(&feed.server.url());
    config.inbox.batch = 50;
    config.inbox.ack_wait = Duration::from_secs(30);
    let deliveries = Arc::new(AtomicUsize::new(4));
    let remaining = deliveries.clone();
    let hub = Hub::start_with(&db.path, &config, move |inner| Arc::new(AckDroppingSource { inner, deliveries })).await;
    eventually_within("effects", Duration::from_secs(15), 300, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(remaining.load(Ordering::SeqCst), 0);
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumes_immediately_and_in_order_after_a_crash() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    feed.publish(&Event::many(20, 1, 50)).await;
    let mut config = hub_config(&feed.server.url());
    // Make sure that the test cannot pass through the server's own redelivery.
    config.inbox.ack_wait = Duration::from_secs(300);
    config.inbox.batch = 16;
    for round in 1..=3 {
        let hub = Hub::start(&db.path, &config).await;
        let expected = round * 200;
        let deadline = Instant::now() + TIMEOUT;
        while db.effects() < expected {
            assert!(Instant::now() < deadline, "round {round}: {} effects, {}", db.effects(), hub.reason());
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        hub.crash().await;
    }
    let hub = Hub::start(&db.path, &config).await;
    eventually("effects", 1_000, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_consumer_is_recreated_at_the_database_position() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    feed.publish(&Event::many(5, 1, 10)).await;
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("effects", 50, || db.effects()).await;
    for round in 1..=3 {
        // After a lost session, the first effects can appear before the consumer is re-created.
        feed.await_idle().await;
        feed.js().await.get_stream("EVENTS").await.unwrap().delete_consumer("hub").await.unwrap();
        feed.publish(&Event::many(5, 10 + round, 1)).await;
        eventually("effects", 50 + 5 * round, || db.effects()).await;
    }
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    assert_eq!(db.query_int("SELECT duplicates FROM outboxd_inbox_position"), 0, "it must not start over");
    hub.stop().await;
}

/// `consumer_resumes_after_every_server_restart` in `tests/process` has many more restarts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_after_server_restarts() {
    let mut feed = TestStream::start().await;
    let db = TestDatabase::new();
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("pulling", true, || hub.is_connected()).await;
    for round in 1..=2 {
        if round % 2 == 0 { feed.server.kill() } else { feed.server.stop() }.unwrap();
        eventually("disconnected", false, || hub.is_connected()).await;
        assert!(!hub.reason().is_empty());
        feed.server.restart().unwrap();
        feed.publish(&Event::many(5, round, 1)).await;
        eventually_within("effects", Duration::from_secs(10), 5 * round, || db.effects()).await;
        eventually("the status", (true, String::new()), || (hub.is_connected(), hub.reason())).await;
    }
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_server_causes_no_duplicate_effects() {
    let mut feed = TestStream::start().await;
    let db = TestDatabase::new();
    let mut config = hub_config(&feed.server.url());
    config.inbox.batch = 10;
    config.nats.ping_interval = Duration::from_secs(1);
    feed.publish(&Event::many(20, 1, 20)).await;
    let hub = Hub::start(&db.path, &config).await;
    let deadline = Instant::now() + TIMEOUT;
    while db.effects() < 50 {
        assert!(Instant::now() < deadline, "{} effects, {}", db.effects(), hub.reason());
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    feed.server.freeze().unwrap();
    // Two unanswered pings take longer than `ack_wait`.
    eventually("connected", false, || hub.is_connected()).await;
    feed.server.thaw().unwrap();
    eventually("effects", 400, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redelivery_after_late_acks_causes_no_duplicate_effects() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let proxy = Proxy::start(feed.server.port());
    let hub = Hub::start(&db.path, &hub_config(&proxy.url())).await;
    feed.await_consumer("a pull request", |info| info.num_waiting > 0).await;
    proxy.hold_requests();
    feed.publish(&Event::many(5, 1, 2)).await;
    // On a busy machine, the hub may give up on the connection first.
    feed.await_consumer("a redelivery", |info| info.num_redelivered > 0 || !hub.is_connected()).await;
    proxy.resume();
    feed.publish(&Event::many(5, 3, 2)).await;
    eventually("effects", 20, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reports_a_missing_server_or_stream_and_recovers() {
    let mut feed = TestStream::start().await;
    let db = TestDatabase::new();
    feed.delete_stream().await;
    feed.server.stop().unwrap();
    let hub = Hub::start(&db.path, &hub_config(&feed.server.url())).await;
    eventually("the reason", true, || hub.reason().contains("cannot connect to nats://")).await;
    feed.server.restart().unwrap();
    eventually("the reason", "stream EVENTS does not exist".to_owned(), || hub.reason()).await;
    feed.create_stream().await;
    feed.publish(&Event::many(5, 1, 1)).await;
    eventually("effects", 5, || db.effects()).await;
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recreated_stream_is_read_from_its_beginning() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    feed.publish(&Event::many(5, 1, 4)).await;
    let mut config = hub_config(&feed.server.url());
    config.inbox.deliver = outboxd::config::Deliver::New;
    let hub = Hub::start(&db.path, &config).await;
    eventually("pulling", true, || hub.is_connected()).await;
    feed.publish(&Event::many(5, 5, 1)).await;
    eventually("effects of the new ones", 5, || db.effects()).await;
    feed.delete_stream().await;
    eventually("disconnected", false, || hub.is_connected()).await;
    feed.create_stream().await;
    feed.publish(&Event::many(5, 5, 2)).await;
    eventually("effects", 10, || db.effects()).await;
    assert_eq!(db.query_int("SELECT settled_seq FROM outboxd_inbox_position"), 10);
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_settings_are_applied_or_rejected_and_keep_the_position() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    feed.publish(&Event::many(5, 1, 4)).await;
    let mut config = hub_config(&feed.server.url());
    let hub = Hub::start(&db.path, &config).await;
    eventually("effects", 20, || db.effects()).await;
    let reconfigure = |config: &outboxd::config::Config| hub.source.reconfigure(settings(config));
    config.inbox.ack_wait = Duration::from_secs(7);
    reconfigure(&config);
    let deadline = Instant::now() + TIMEOUT;
    while feed.consumer().await.map(|info| info.config.ack_wait) != Some(Duration::from_secs(7)) {
        assert!(Instant::now() < deadline, "{}", hub.reason());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let previous = config.clone();
    config.inbox.filter_subjects = vec!["events.asset.>".into()];
    reconfigure(&config);
    eventually("rejected", false, || hub.is_connected()).await;
    let reason = "inbox.filter_subjects is [\"events.>\"] and cannot be changed to [\"events.asset.>\"]";
    eventually("the reason", true, || hub.reason().contains(reason)).await;
    assert_eq!(serde_json::json!(hub.status.snapshot().inboxes[0].state), "refused");
    reconfigure(&previous);
    feed.publish(&Event::many(5, 5, 1)).await;
    eventually("effects", 25, || db.effects()).await;
    assert_eq!(db.query_int("SELECT duplicates FROM outboxd_inbox_position"), 0);
    hub.stop().await;

    // A consumer that another client created keeps its start policy, which the server cannot change.
    let js = feed.js().await;
    js.get_stream("EVENTS").await.unwrap().delete_consumer("hub").await.unwrap();
    let request = serde_json::json!({ "stream_name": "EVENTS", "config": {
        "durable_name": "hub",
        "name": "hub",
        "deliver_policy": "by_start_time",
        "opt_start_time": jiff::Timestamp::now().to_string(),
        "ack_policy": "explicit",
        "filter_subject": "events.>",
    } });
    let created: serde_json::Value = js.request("CONSUMER.CREATE.EVENTS.hub", &request).await.unwrap();
    assert_eq!(created["delivered"]["stream_seq"], 25, "it must be at the database's position: {created}");
    let hub = Hub::start(&db.path, &previous).await;
    feed.publish(&Event::many(5, 6, 1)).await;
    eventually("effects", 30, || db.effects()).await;
    assert_eq!(feed.consumer().await.map(|info| info.config.ack_wait), Some(Duration::from_secs(7)));
    hub.stop().await;
}

/// Without a leader, the daemon that pulled first keeps the consumer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
async fn two_daemons_sharing_a_consumer_apply_events_once_and_in_order() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let mut config = hub_config(&feed.server.url());
    config.inbox.batch = 10;
    let one = Hub::start(&db.path, &config).await;
    let two = Hub::start(&db.path, &config).await;
    for round in 0..5 {
        let events = Event::many(10, 1 + 20 * round, 20);
        feed.publish(&events).await;
        feed.publish(&events).await;
    }
    eventually("effects", 1_000, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    one.crash().await;
    feed.publish(&Event::many(10, 101, 1)).await;
    eventually("effects of the other one", 1_010, || db.effects()).await;
    two.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_taken_by_another_client_are_applied_in_order() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let mut config = hub_config(&feed.server.url());
    config.inbox.batch = 10;
    let hub = Hub::start(&db.path, &config).await;
    eventually("pulling", true, || hub.is_connected()).await;
    // Lock the database, so that the hub stops pulling once its buffers are full.
    let lock_holder = db.conn();
    lock_holder.execute_batch("BEGIN IMMEDIATE").unwrap();
    feed.publish(&Event::many(1, 1, 100)).await;
    let stream = feed.js().await.get_stream("EVENTS").await.unwrap();
    let durable: async_nats::jetstream::consumer::PullConsumer = stream.get_consumer("hub").await.unwrap();
    let taken = durable.fetch().max_messages(30).messages().await.unwrap().count().await;
    assert_eq!(taken, 30);
    lock_holder.execute_batch("COMMIT").unwrap();
    eventually("effects", 100, || db.effects()).await;
    feed.await_idle().await;
    assert_eq!(db.duplicated_and_reordered(), (0, 0));
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_events_do_not_block_others_and_survive_a_purge() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let mut config = hub_config(&feed.server.url());
    let later = "INSERT INTO later (event_id) VALUES (:event_id)";
    config.inbox.handler = vec![handler("asset.updated", later), handler("*", RECORD_EFFECT)];
    let hub = Hub::start(&db.path, &config).await;
    feed.publish(&Event::many(10, 1, 30)).await;
    feed.publish_raw("events.x", br#"{"event_id":"other","event_type":"other"}"#).await;
    eventually("another type", 1, || db.effects()).await;
    // Waiting events are acked, so they do not count against the consumer's limits.
    feed.await_idle().await;
    let reason = hub.status.snapshot().inboxes[0].trouble.clone();
    assert!(reason.contains("no such table: later"), "{reason}");
    feed.js().await.get_stream("EVENTS").await.unwrap().purge().await.unwrap();
    db.conn().execute_batch("CREATE TABLE later (n INTEGER PRIMARY KEY, event_id TEXT)").unwrap();
    eventually("the waiting events", 300, || db.query_int("SELECT count(DISTINCT event_id) FROM later")).await;
    let reordered = "SELECT count(*) FROM (SELECT CAST(substr(event_id, 6) AS INTEGER) AS version,
        lag(CAST(substr(event_id, 6) AS INTEGER)) OVER (PARTITION BY substr(event_id, 1, 5) ORDER BY n) AS before
        FROM later) WHERE before > version";
    assert_eq!(db.query_int(reordered), 0);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_purged_before_delivery_are_counted() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    let config = hub_config(&feed.server.url());
    feed.publish(&Event::many(1, 1, 5)).await;
    let hub = Hub::start(&db.path, &config).await;
    eventually("effects", 5, || db.effects()).await;
    hub.stop().await;
    feed.publish(&Event::many(1, 6, 20)).await;
    feed.js().await.get_stream("EVENTS").await.unwrap().purge().sequence(21).await.unwrap();
    let hub = Hub::start(&db.path, &config).await;
    eventually("effects", 10, || db.effects()).await;
    assert_eq!(db.query_int("SELECT missed FROM outboxd_inbox_position"), 15);
    hub.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
async fn crash_loses_nothing_on_interest_and_work_queue_streams() {
    use async_nats::jetstream::stream::RetentionPolicy;
    for retention in [RetentionPolicy::Interest, RetentionPolicy::WorkQueue] {
        let feed = TestStream::start().await;
        let db = TestDatabase::new();
        feed.delete_stream().await;
        feed.create_stream_with(retention).await;
        let mut config = hub_config(&feed.server.url());
        config.inbox.batch = 10;
        config.inbox.ack_wait = Duration::from_secs(300);
        let hub = Hub::start(&db.path, &config).await;
        eventually("pulling", true, || hub.is_connected()).await;
        let lock_holder = db.conn();
        lock_holder.execute_batch("BEGIN IMMEDIATE").unwrap();
        feed.publish(&Event::many(20, 1, 5)).await;
        let deadline = Instant::now() + TIMEOUT;
        while feed.consumer().await.is_none_or(|info| info.num_ack_pending == 0) {
            assert!(Instant::now() < deadline, "nothing was delivered: {}", hub.reason());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        lock_holder.execute_batch("COMMIT").unwrap();
        hub.crash().await;
        let hub = Hub::start(&db.path, &config).await;
        eventually(&format!("effects on {retention:?}"), 100, || db.effects()).await;
        feed.await_idle().await;
        assert_eq!(db.duplicated_and_reordered(), (0, 0));
        hub.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_rolls_back_its_batch_is_isolated() {
    let feed = TestStream::start().await;
    let db = TestDatabase::new();
    db.conn().execute_batch("CREATE TABLE narrow (n INTEGER CHECK (n < 1000))").unwrap();
    let mut config = hub_config(&feed.server.url());
    config.inbox.max_deliver = 1;
    let statements = format!("{RECORD_EFFECT}; INSERT OR ROLLBACK INTO narrow VALUES (json_extract(:data, '$.n'))");
    config.inbox.handler = vec![handler("*", &statements)];
    let mut events = Event::many(50, 1, 1);
    events[17].data = r#"{"n":5000}"#.into();
    feed.publish(&events).await;
    let hub = Hub::start(&db.path, &config).await;
    eventually("effects and dead rows", (49, 1), || (db.effects(), db.dead_letters())).await;
    assert_eq!(db.query_strings("SELECT event_id FROM inbox_events"), ["e-a17-1"]);
    feed.await_idle().await;
    hub.stop().await;
}
