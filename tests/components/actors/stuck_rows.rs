//! A row that cannot be published or updated is reported, and does not block other aggregates.

use std::sync::atomic::Ordering;

use super::fixture::{FakeServer, Fixture, Options, by_aggregate, up};
use super::{await_published, insert_many, rejected};
use outboxd_event::jetstream::types::ErrorClass;

async fn await_last_error(fixture: &Fixture, text: &str) {
    fixture
        .eventually("the error is reported", || {
            fixture.shared_status.snapshot().last_error.is_some_and(|error| error.contains(text))
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_whose_update_a_trigger_rejects_is_not_resent_and_blocks_no_others() {
    for raise in ["RAISE(ABORT, 'not this one')", "RAISE(ROLLBACK, 'not this one')", "RAISE(IGNORE)"] {
        let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
        fixture.sql(&format!(
            "CREATE TRIGGER theirs BEFORE UPDATE OF status ON outbox_events WHEN OLD.event_id = 'a1-2'
             BEGIN SELECT {raise}; END"
        ));
        insert_many(&fixture, 3, 20);
        await_published(&fixture, 59).await;
        await_last_error(&fixture, "row 5 of asset/a1").await;
        fixture.eventually("the event is looked up", || fixture.server.looked_up.load(Ordering::Relaxed) > 2).await;
        assert_eq!(fixture.server.sent.load(Ordering::Relaxed), 60, "an event was resent with {raise}");
        fixture.sql("DROP TRIGGER theirs");
        await_published(&fixture, 60).await;
        fixture.eventually("all leases are released", || fixture.count("outboxd_leases") == 0).await;
        assert_eq!(fixture.count("outboxd_suspects"), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_blocks_its_aggregate_when_a_trigger_rejects_its_failure() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|m| (m.head.msg_id() == "test:a1-2").then(|| rejected(ErrorClass::Event)).flatten());
    let fixture = Fixture::start(server, Options::default()).await;
    fixture.sql(
        "CREATE TRIGGER theirs BEFORE UPDATE OF status ON outbox_events WHEN NEW.status = 'failed'
         BEGIN SELECT RAISE(ABORT, 'nothing fails here'); END",
    );
    insert_many(&fixture, 2, 3);
    await_published(&fixture, 4).await;
    await_last_error(&fixture, "nothing fails here").await;
    fixture.insert(&[("a0", 4), ("a1", 4)]);
    await_published(&fixture, 5).await;
    assert_eq!(by_aggregate(&fixture.server.stored())["a1"], [1]);
    fixture.sql("DROP TRIGGER theirs");
    fixture.server.intercept(|_| None);
    fixture
        .eventually("all events are published", || {
            fixture.sql("UPDATE outbox_events SET status = 'pending' WHERE status = 'failed'");
            fixture.count("outbox_events WHERE status = 'published'") == 8
        })
        .await;
    assert_eq!(by_aggregate(&fixture.server.stored())["a1"], [1, 2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_payload_blocks_its_aggregate_and_is_reported() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    fixture.sql(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json)
         VALUES ('a0-1', 'asset', 'a0', 1, 'asset.updated', 1, '\"' || hex(zeroblob(33554432)) || '\"')",
    );
    fixture.insert(&[("a0", 2), ("a1", 1), ("a2", 1)]);
    await_published(&fixture, 2).await;
    fixture
        .eventually("the aggregate is reported as parked", || {
            fixture
                .shared_status
                .snapshot()
                .parked
                .iter()
                .flatten()
                .any(|p| p.aggregate == "asset/a0" && p.reason.contains("67108866 bytes"))
        })
        .await;
    assert_eq!(fixture.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 2);
    fixture.sql("DELETE FROM outbox_events WHERE event_id = 'a0-1'");
    await_published(&fixture, 3).await;
}
