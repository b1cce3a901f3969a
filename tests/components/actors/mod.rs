//! Tests of the actor tree with a fake broker, a real SQLite database and real panics.

mod external_changes;
mod fixture;
mod isolation;
mod recovery;
mod stuck_rows;

use std::sync::atomic::Ordering;
use std::time::Duration;

use fixture::{FakeServer, Fixture, Options, by_aggregate, down, up, up_with_window};
use outboxd::telemetry::shared_status::{RelayRole, SharedStatus};
use outboxd_event::jetstream::types::{ErrorClass, PublishResult};
use outboxd_relay::leader::election::LeaderInput;

fn rejected(class: ErrorClass) -> Option<PublishResult> {
    Some(PublishResult::Rejected { class, code: 10_077, detail: "test".into() })
}

/// Returns the aggregate id and version of each event, with the aggregates interleaved.
fn event_keys(aggregates: usize, versions: i64) -> Vec<(String, i64)> {
    (1..=versions).flat_map(|v| (0..aggregates).map(move |a| (format!("a{a}"), v))).collect()
}

fn insert_many(fixture: &Fixture, aggregates: usize, versions: i64) {
    let events = event_keys(aggregates, versions);
    let events: Vec<(&str, i64)> = events.iter().map(|(a, v)| (a.as_str(), *v)).collect();
    fixture.insert(&events);
}

fn assert_in_order(fixture: &Fixture, aggregates: usize, versions: i64) {
    let actual = by_aggregate(&fixture.server.stored());
    assert_eq!(actual.len(), aggregates);
    for (aggregate, order) in actual {
        assert_eq!(order, (1..=versions).collect::<Vec<_>>(), "{aggregate}");
    }
}

async fn await_published(fixture: &Fixture, rows: usize) {
    fixture
        .eventually("all rows published", || fixture.count("outbox_events WHERE status = 'published'") == rows)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_published_once_and_in_order() {
    for atomic in [false, true] {
        let fixture = Fixture::start(FakeServer::new(up(1, atomic)), Options::default()).await;
        insert_many(&fixture, 7, 40);
        await_published(&fixture, 280).await;
        assert_in_order(&fixture, 7, 40);
        assert_eq!(
            fixture.count("outbox_events WHERE attempt_count <> 1 OR stream <> 'EVENTS' OR stream_seq IS NULL"),
            0
        );
        fixture.eventually("all leases are released", || fixture.count("outboxd_leases") == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_with_two_batches_leases_one_batch_at_a_time() {
    let fixture =
        Fixture::start(FakeServer::new(down()), Options { publishers: 1, batches: 2, ..Options::default() }).await;
    fixture.sql("CREATE TABLE seen (seqs)");
    fixture.sql("CREATE TRIGGER see AFTER INSERT ON outboxd_leases BEGIN INSERT INTO seen VALUES (NEW.seqs); END");
    insert_many(&fixture, 96, 1);
    fixture.server.set_connection(up(1, false));
    await_published(&fixture, 96).await;
    assert_eq!(fixture.count("seen WHERE seqs IN ('1-32', '33-64', '65-96')"), 3);
    assert_eq!(fixture.count("seen"), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_event_blocks_its_aggregate_until_retried() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|m| (m.head.msg_id() == "test:a1-2").then(|| rejected(ErrorClass::Event)).flatten());
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 3, 4);
    await_published(&fixture, 9).await;
    assert_eq!(by_aggregate(&fixture.server.stored())["a1"], [1]);
    fixture
        .eventually("the event has failed with a reason", || {
            fixture.count("outbox_events WHERE status = 'failed' AND last_error <> '' AND attempt_count = 1") == 1
        })
        .await;
    // New events of the blocked aggregate wait too. Other aggregates are not affected.
    fixture.insert(&[("a1", 5), ("a2", 5)]);
    await_published(&fixture, 10).await;
    fixture.server.intercept(|_| None);
    fixture.sql("UPDATE outbox_events SET status = 'pending', attempt_count = 0 WHERE status = 'failed'");
    await_published(&fixture, 14).await;
    assert_eq!(by_aggregate(&fixture.server.stored())["a1"], [1, 2, 3, 4, 5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discarding_a_failed_event_unblocks_its_aggregate() {
    let server = FakeServer::new(up(1, true));
    server.intercept(|m| (m.head.msg_id() == "test:a1-2").then(|| rejected(ErrorClass::Event)).flatten());
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 2, 6);
    await_published(&fixture, 7).await;
    fixture.eventually("the event has failed", || fixture.count("outbox_events WHERE status = 'failed'") == 1).await;
    fixture.sql("DELETE FROM outbox_events WHERE status = 'failed'");
    await_published(&fixture, 11).await;
    assert_eq!(by_aggregate(&fixture.server.stored())["a1"], [1, 3, 4, 5, 6]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_event_does_not_block_under_skip_policy() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|m| (m.head.msg_id() == "test:a1-2").then(|| rejected(ErrorClass::Event)).flatten());
    let fixture = Fixture::start(server, Options { block_on_failure: false, ..Options::default() }).await;
    insert_many(&fixture, 2, 4);
    await_published(&fixture, 7).await;
    assert_eq!(by_aggregate(&fixture.server.stored())["a1"], [1, 3, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counted_failure_is_retried_before_later_events() {
    let server = FakeServer::new(up(1, false));
    let mut rejections = 0;
    server.intercept(move |m| {
        if m.head.msg_id() == "test:a0-2" && rejections < 3 {
            rejections += 1;
            return rejected(ErrorClass::Other);
        }
        None
    });
    let fixture = Fixture::start(server, Options { max_attempts: 10, ..Options::default() }).await;
    insert_many(&fixture, 2, 5);
    await_published(&fixture, 10).await;
    assert_in_order(&fixture, 2, 5);
    assert_eq!(fixture.count("outbox_events WHERE event_id = 'a0-2' AND attempt_count = 4 AND last_error IS NULL"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_fails_with_a_reason_after_max_attempts() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|m| (m.head.msg_id() == "test:a0-1").then(|| rejected(ErrorClass::Other)).flatten());
    let fixture = Fixture::start(server, Options { max_attempts: 3, ..Options::default() }).await;
    insert_many(&fixture, 2, 1);
    fixture
        .eventually("the event has failed", || {
            fixture.count("outbox_events WHERE status = 'failed' AND attempt_count = 3") == 1
        })
        .await;
    assert_eq!(fixture.count("outbox_events WHERE last_error LIKE '%gave up after 3 attempts%'"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_subject_parks_its_aggregate_without_counting_attempts() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|m| m.head.msg_id().starts_with("test:a0-").then(|| rejected(ErrorClass::Subject)).flatten());
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 4, 10);
    await_published(&fixture, 30).await;
    fixture
        .eventually("the aggregate is reported as parked", || {
            fixture.shared_status.snapshot().parked.iter().flatten().any(|parked| parked.aggregate == "asset/a0")
        })
        .await;
    assert_eq!(fixture.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 10);
    fixture.server.intercept(|_| None);
    await_published(&fixture, 40).await;
    assert_in_order(&fixture, 4, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_does_not_count_attempts() {
    let fixture = Fixture::start(FakeServer::new(down()), Options { max_attempts: 1, ..Options::default() }).await;
    insert_many(&fixture, 3, 5);
    fixture.server.intercept(|_| rejected(ErrorClass::Outage));
    fixture.server.set_connection(up(1, false));
    fixture.eventually("a publish was attempted", || fixture.server.sent.load(Ordering::Relaxed) > 0).await;
    fixture.server.set_connection(down());
    fixture.server.intercept(|_| None);
    assert_eq!(fixture.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 15);
    fixture.server.set_connection(up(2, false));
    await_published(&fixture, 15).await;
    assert_in_order(&fixture, 3, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_doubt_events_are_resent_and_stored_once() {
    let server = FakeServer::new(up(1, true));
    let handle = server.clone();
    let mut publishes = 0;
    server.intercept(move |m| {
        publishes += 1;
        if publishes % 5 == 0 {
            // The message is stored, but its ack is lost.
            let mut stream = handle.stream.lock().unwrap();
            if !stream.iter().any(|id| id == m.head.msg_id()) {
                stream.push(m.head.msg_id().to_owned());
            }
            return Some(PublishResult::Unknown { detail: "no ack".into() });
        }
        None
    });
    let fixture = Fixture::start(server, Options::default()).await;
    // Insert one event per aggregate at a time. A batch is stored atomically, which the interceptor does not model.
    for version in 1..=6 {
        fixture.insert(&[("a0", version), ("a1", version), ("a2", version)]);
        await_published(&fixture, 3 * version as usize).await;
    }
    assert_in_order(&fixture, 3, 6);
    assert_eq!(
        fixture.count("outbox_events WHERE attempt_count <> 1"),
        0,
        "an unknown result must not count as an attempt"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_publisher_is_restarted_and_its_leases_are_recovered() {
    let server = FakeServer::new(up(1, false));
    let mut crashes = 0;
    server.intercept(move |m| {
        if m.head.msg_id() == "test:a1-3" && crashes < 2 {
            crashes += 1;
            panic!("injected panic");
        }
        None
    });
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 4, 6);
    await_published(&fixture, 24).await;
    assert_in_order(&fixture, 4, 6);
    assert!(fixture.server.looked_up.load(Ordering::Relaxed) > 0, "leased events are looked up before they are resent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_in_a_task_crashes_its_publisher() {
    // No ack arrives and the duplicate window ends, so only a lookup can find the event.
    let server = FakeServer::new(up_with_window(1, Duration::from_millis(600)));
    let handle = server.clone();
    server.intercept(move |message| handle.store_without_ack(message));
    server.next_lookup_panics.store(true, Ordering::Relaxed);
    let fixture = Fixture::start(server, Options { publishers: 1, ..Options::default() }).await;
    insert_many(&fixture, 1, 1);
    await_published(&fixture, 1).await;
    let metrics = fixture.metrics.render(&SharedStatus::default(), None, 0);
    assert!(metrics.contains("outboxd_actor_restarts_total{actor=\"publisher\"} 1\n"), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
async fn publisher_crash_loop_stops_the_root() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|_| panic!("injected panic"));
    let mut fixture = Fixture::start(server, Options { publishers: 1, ..Options::default() }).await;
    let mut events = 0;
    // An event that was in flight during several crashes is quarantined, so further crashes need new events.
    while tokio::time::timeout(Duration::from_millis(50), fixture.tree.stopped()).await.is_err() {
        events += 1;
        assert!(events < 1_200, "the root did not stop");
        fixture.insert(&[(&format!("a{events}"), 1)]);
    }
    assert_eq!(
        fixture.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"),
        events,
        "events were lost"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_releases_leases_and_records_in_doubt_events() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|m| m.head.msg_id().ends_with("-1").then(|| PublishResult::Unknown { detail: "no ack".into() }));
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 3, 4);
    fixture.eventually("a publish was attempted", || fixture.server.sent.load(Ordering::Relaxed) > 0).await;
    tokio::time::timeout(Duration::from_secs(10), fixture.tree.drain()).await.expect("the drain should finish");
    assert_eq!(fixture.count("outboxd_leases"), 0);
    assert!(
        fixture.count("outboxd_suspects WHERE crashes = 0") > 0,
        "in-doubt events are recorded for the next leader"
    );
    assert_eq!(fixture.count("outbox_events WHERE attempt_count <> 0"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_relay_takes_over() {
    let server = FakeServer::new(up(1, false));
    let first = Fixture::start(server.clone(), Options::default()).await;
    insert_many(&first, 2, 3);
    await_published(&first, 6).await;
    let second = Fixture::open(first.store.path(), server, Options::default()).await;
    second
        .eventually("the second relay is a standby", || {
            second.shared_status.snapshot().relay_role == RelayRole::Standby
        })
        .await;
    first.tree.drain().await;
    first.tree.stop(false).await;
    drop(first.relay.get());
    second
        .eventually("the second relay takes over", || second.shared_status.snapshot().relay_role == RelayRole::Active)
        .await;
    second.insert(&[("a0", 4), ("a1", 4)]);
    await_published(&second, 8).await;
    assert_in_order(&second, 2, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_event_does_not_block_in_unordered_mode() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|m| (m.head.msg_id() == "test:a0-1").then(|| rejected(ErrorClass::Event)).flatten());
    let fixture = Fixture::start(server, Options { ordered: false, ..Options::default() }).await;
    insert_many(&fixture, 2, 5);
    await_published(&fixture, 9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_event_does_not_block_later_events() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    fixture.sql(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json, available_at)
         VALUES ('a0-1', 'asset', 'a0', 1, 'asset.updated', 1, '{}', '2999-01-01 00:00:00')",
    );
    fixture.insert(&[("a0", 2)]);
    await_published(&fixture, 1).await;
    fixture.sql("UPDATE outbox_events SET available_at = created_at WHERE event_id = 'a0-1'");
    await_published(&fixture, 2).await;
    assert_eq!(fixture.server.stored(), ["test:a0-2", "test:a0-1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_database_is_no_longer_written() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    insert_many(&fixture, 1, 1);
    await_published(&fixture, 1).await;
    // An application that has the database open keeps writing to the renamed file.
    let conn = rusqlite::Connection::open(fixture.store.path()).unwrap();
    conn.query_row("SELECT count(*) FROM outbox_events", [], |_| Ok(())).unwrap();
    std::fs::rename(fixture.store.path(), fixture.store.path().with_extension("away")).unwrap();
    std::fs::write(fixture.store.path(), "another").unwrap();
    conn.execute(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json) VALUES ('a0-2', 'asset', 'a0', 2, 'asset.updated', 1, '{}')",
        [],
    )
    .unwrap();
    fixture.relay.cast(outboxd::relay::RelayMsg::Input(LeaderInput::Wake { modified: false }));
    let error = tokio::time::timeout(Duration::from_secs(20), fixture.store.fatal_error())
        .await
        .expect("the store should fail");
    assert!(matches!(error, outboxd_store::sqlite::error::StoreError::Replaced { .. }), "{error:?}");
}
