//! A row that cannot be published or updated is reported, and does not block other aggregates.

use std::sync::atomic::Ordering;

use super::fake::{Rig, Wish, World, by_aggregate, up};
use super::{all_published, insert_many, refused};
use outboxd_core::jetstream::types::ErrorClass;

async fn await_last_error(rig: &Rig, text: &str) {
    rig.eventually("the error is reported", |rig| {
        rig.shared_status.snapshot().last_error.is_some_and(|error| error.contains(text))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_whose_update_a_trigger_rejects_is_not_resent_and_blocks_no_others() {
    for raise in ["RAISE(ABORT, 'not this one')", "RAISE(ROLLBACK, 'not this one')", "RAISE(IGNORE)"] {
        let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
        rig.sql(&format!(
            "CREATE TRIGGER theirs BEFORE UPDATE OF status ON outbox_events WHEN OLD.event_id = 'a1-2'
             BEGIN SELECT {raise}; END"
        ));
        insert_many(&rig, 3, 20);
        all_published(&rig, 59).await;
        await_last_error(&rig, "row 5 of asset/a1").await;
        rig.eventually("the event is looked up", |rig| rig.world.looked_up.load(Ordering::Relaxed) > 2).await;
        assert_eq!(rig.world.shipped.load(Ordering::Relaxed), 60, "an event was resent with {raise}");
        rig.sql("DROP TRIGGER theirs");
        all_published(&rig, 60).await;
        rig.eventually("all leases are released", |rig| rig.count("outboxd_leases") == 0).await;
        assert_eq!(rig.count("outboxd_suspects"), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_blocks_its_aggregate_when_a_trigger_rejects_its_failure() {
    let world = World::new(up(1, false));
    world.judge(|m| (m.head.msg_id() == "test:a1-2").then(|| refused(ErrorClass::Event)).flatten());
    let rig = Rig::start(world, Wish::default()).await;
    rig.sql(
        "CREATE TRIGGER theirs BEFORE UPDATE OF status ON outbox_events WHEN NEW.status = 'failed'
         BEGIN SELECT RAISE(ABORT, 'nothing fails here'); END",
    );
    insert_many(&rig, 2, 3);
    all_published(&rig, 4).await;
    await_last_error(&rig, "nothing fails here").await;
    rig.insert(&[("a0", 4), ("a1", 4)]);
    all_published(&rig, 5).await;
    assert_eq!(by_aggregate(&rig.world.stored())["a1"], [1]);
    rig.sql("DROP TRIGGER theirs");
    rig.world.judge(|_| None);
    rig.eventually("all events are published", |rig| {
        rig.sql("UPDATE outbox_events SET status = 'pending' WHERE status = 'failed'");
        rig.count("outbox_events WHERE status = 'published'") == 8
    })
    .await;
    assert_eq!(by_aggregate(&rig.world.stored())["a1"], [1, 2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_payload_blocks_its_aggregate_and_is_reported() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    rig.sql(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json)
         VALUES ('a0-1', 'asset', 'a0', 1, 'asset.updated', 1, '\"' || hex(zeroblob(33554432)) || '\"')",
    );
    rig.insert(&[("a0", 2), ("a1", 1), ("a2", 1)]);
    all_published(&rig, 2).await;
    rig.eventually("the aggregate is reported as parked", |rig| {
        rig.shared_status
            .snapshot()
            .parked
            .iter()
            .flatten()
            .any(|p| p.aggregate == "asset/a0" && p.reason.contains("67108866 bytes"))
    })
    .await;
    assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 2);
    rig.sql("DELETE FROM outbox_events WHERE event_id = 'a0-1'");
    all_published(&rig, 3).await;
}
