//! Tests for the message ids of the events that a handler emits after it had to wait.

use super::*;
use outboxd_store::outbox::reconcile;
use outboxd_store::schema::meta;

const EMIT: &str = "INSERT INTO invoices VALUES (:event_id);
    INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
    VALUES ('c:' || :event_id, 'charge', :aggregate_id, 'charge.requested', '{}')";
/// The own time of every test event.
const OCCURRED_AT: &str = "2026-10-07T01:20:00Z";
const HOUR: Millis = 3_600_000;

/// Stores a waiting event and a dead letter, calls `prepare`, and applies both. Returns how many of their two events
/// have a message id of their own.
fn repeats_after(prepare: impl FnOnce(&Transaction<'_>)) -> i64 {
    let settings = inbox_settings(&[("asset.*", sql(EMIT))]);
    let mut fixture = Fixture::new(InboxSettings { unmatched: UnmatchedPolicy::Dead, ..settings });
    fixture.apply(vec![event(1, "a", 1), named(2, "o-1", "order.placed", "o", 1)]);
    let tx = fixture.conn.transaction().unwrap();
    prepare(&tx);
    tx.execute_batch("CREATE TABLE invoices (id)").unwrap();
    tx.commit().unwrap();
    fixture.set_handler("*", EMIT);
    fixture.after(MAX_RETRY_DELAY);
    fixture.retry_dead_letter(1);
    assert_eq!(fixture.int("SELECT count(*) FROM outbox_events"), 2);
    fixture.int("SELECT count(*) FROM outboxd_suspects WHERE replay > 0")
}

/// Records a reconciliation whose newest event was stored this long after the test events.
fn reconcile_up_to(tx: &Transaction<'_>, offset: Millis) {
    let at = time::parse(OCCURRED_AT).unwrap() + offset;
    meta::RECONCILED_UP_TO.set(tx, &format!("7 {at}")).unwrap();
}

#[test]
fn stored_events_of_a_backup_emit_under_new_message_ids() {
    assert_eq!(repeats_after(|tx| reconcile::mark_as_backup(tx).unwrap()), 2);
    assert_eq!(repeats_after(|tx| reconcile_up_to(tx, HOUR)), 2);
}

#[test]
fn events_that_were_stored_after_a_restore_emit_under_new_message_ids_if_it_has_undone_them() {
    for last_undone in [1, 2] {
        let repeats = repeats_after(|tx| {
            let mut passed = position::read_passed(tx, "hub").unwrap();
            passed.set_undone("t1", last_undone);
            position::write_passed(tx, "hub", &passed).unwrap();
        });
        assert_eq!(repeats, sql_seq(last_undone));
    }
}

#[test]
fn stored_events_keep_their_message_ids_without_a_restore_and_long_after_one() {
    assert_eq!(repeats_after(|_| {}), 0);
    assert_eq!(repeats_after(|tx| reconcile_up_to(tx, -HOUR)), 0);
}
