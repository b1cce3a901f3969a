//! One row that cannot be sent or settled waits alone, and is named.

use std::sync::atomic::Ordering;

use super::fake::{Rig, Wish, World, by_aggregate, up};
use super::{all_published, insert_many, refused};
use outboxd_core::jetstream::types::ErrorClass;

async fn named(rig: &Rig, text: &str) {
    rig.eventually("the row is named", |rig| {
        rig.shared_status.snapshot().last_error.is_some_and(|error| error.contains(text))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_whose_settlement_a_trigger_refuses_stops_no_other_and_is_not_sent_again() {
    for refusal in ["RAISE(ABORT, 'not this one')", "RAISE(ROLLBACK, 'not this one')", "RAISE(IGNORE)"] {
        let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
        rig.sql(&format!(
            "CREATE TRIGGER theirs BEFORE UPDATE OF status ON outbox_events WHEN OLD.event_id = 'a1-2'
             BEGIN SELECT {refusal}; END"
        ));
        insert_many(&rig, 3, 20);
        all_published(&rig, 59).await;
        named(&rig, "row 5 of asset/a1").await;
        rig.eventually("it is looked for", |rig| rig.world.looked_up.load(Ordering::Relaxed) > 2).await;
        assert_eq!(rig.world.shipped.load(Ordering::Relaxed), 60, "sent again under {refusal}");
        rig.sql("DROP TRIGGER theirs");
        all_published(&rig, 60).await;
        rig.eventually("no lease is left", |rig| rig.count("outboxd_leases") == 0).await;
        assert_eq!(rig.count("outboxd_suspects"), 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_whose_failure_a_trigger_refuses_holds_its_aggregate_all_the_same() {
    let world = World::new(up(1, false));
    world.judge(|m| (m.head.msg_id() == "test:a1-2").then(|| refused(ErrorClass::Event)).flatten());
    let rig = Rig::start(world, Wish::default()).await;
    rig.sql(
        "CREATE TRIGGER theirs BEFORE UPDATE OF status ON outbox_events WHEN NEW.status = 'failed'
         BEGIN SELECT RAISE(ABORT, 'nothing fails here'); END",
    );
    insert_many(&rig, 2, 3);
    all_published(&rig, 4).await;
    named(&rig, "nothing fails here").await;
    rig.insert(&[("a0", 4), ("a1", 4)]);
    all_published(&rig, 5).await;
    assert_eq!(by_aggregate(&rig.world.stored())["a1"], [1]);
    rig.sql("DROP TRIGGER theirs");
    rig.world.judge(|_| None);
    rig.eventually("it has failed, or went out", |rig| {
        rig.sql("UPDATE outbox_events SET status = 'pending' WHERE status = 'failed'");
        rig.count("outbox_events WHERE status = 'published'") == 8
    })
    .await;
    assert_eq!(by_aggregate(&rig.world.stored())["a1"], [1, 2, 3, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_payload_that_no_message_can_carry_holds_its_aggregate_and_is_named() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    rig.sql(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json)
         VALUES ('a0-1', 'asset', 'a0', 1, 'asset.updated', 1, '\"' || hex(zeroblob(33554432)) || '\"')",
    );
    rig.insert(&[("a0", 2), ("a1", 1), ("a2", 1)]);
    all_published(&rig, 2).await;
    rig.eventually("the row is named", |rig| {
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
