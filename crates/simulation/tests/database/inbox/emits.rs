//! Tests for the ids and the message ids of the events that a handler emits.

use super::*;
use outboxd_event::derived_id::is_derived;
use outboxd_store::outbox::{reconcile, repeats};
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

#[test]
fn each_repeat_has_another_message_id_even_at_the_same_time_or_after_a_restore() {
    let mut fixture = emitting(CHARGE);
    fixture.apply(vec![event(1, "a", 1)]);
    let tx = fixture.conn.transaction().unwrap();
    let mark = |now| -> i64 {
        repeats::mark_emitted_again(&tx, 0, now).unwrap();
        tx.query_row("SELECT replay FROM outboxd_suspects", [], |row| row.get(0)).unwrap()
    };
    let before = [mark(NOW), mark(NOW), mark(NOW - HOUR)];
    tx.execute_batch("DELETE FROM outboxd_meta WHERE key = 'replays'").unwrap();
    assert!(before.is_sorted_by(|a, b| a < b) && before[2] < mark(NOW + 1), "{before:?}");
}

/// Emits two events of one type without ids.
const CHARGE: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
    VALUES ('charge', :aggregate_id, 'charge.requested', '{}'), ('charge', :aggregate_id, 'charge.requested', '{}');";

fn emitting(statements: &str) -> Fixture {
    Fixture::new(inbox_settings(&[("*", sql(statements))]))
}

impl Fixture {
    fn charge_ids(&self) -> Vec<String> {
        let ids = "SELECT group_concat(event_id ORDER BY seq) FROM outbox_events WHERE event_type = 'charge.requested'";
        self.text(ids).split(',').map(String::from).collect()
    }
}

/// Returns the ids that a new database emits for an event.
fn charge_ids(message: InboundMessage, change: impl FnOnce(&mut InboxSettings)) -> Vec<String> {
    let mut settings = inbox_settings(&[("*", sql(CHARGE))]);
    change(&mut settings);
    let mut fixture = Fixture::new(settings);
    assert_eq!(fixture.apply(vec![message]), [Disposition::Applied]);
    fixture.charge_ids()
}

fn usual_ids() -> Vec<String> {
    charge_ids(event(1, "a", 1), |_| {})
}

#[test]
fn ids_depend_only_on_the_database_the_inbox_and_the_inbound_event() {
    let ids = usual_ids();
    assert!(ids.len() == 2 && ids.iter().all(|id| is_derived(id)), "{ids:?}");
    let renamed = |settings: &mut InboxSettings| {
        settings.durable = "renamed".into();
        settings.name = "renamed".into();
    };
    assert_eq!(charge_ids(event(7, "a", 1), renamed), ids);
    let longer = sql(&(CHARGE.replace("charge.requested", "receipt.requested") + CHARGE));
    assert_eq!(charge_ids(event(1, "a", 1), |settings| settings.handlers[0].1 = longer), ids);

    let headers = [("ce-source", "kiosk")].into_iter().collect();
    for other in [
        charge_ids(event(1, "a", 2), |_| {}),
        charge_ids(InboundMessage { headers, ..event(1, "a", 1) }, |_| {}),
        charge_ids(event(1, "a", 1), |settings| settings.own_source = "branch".into()),
        charge_ids(event(1, "a", 1), |settings| settings.has_unprefixed_keys = false),
    ] {
        assert!(other.iter().all(|id| !ids.contains(id)), "{other:?}");
    }
}

#[test]
fn retries_of_a_waiting_event_and_of_a_dead_letter_emit_the_ids_of_the_first_attempt() {
    for attempts in [1, 3] {
        let mut fixture = emitting(&format!("{CHARGE} INSERT INTO stock VALUES ('a', NULL)"));
        fixture.change(|settings| settings.retry = HandlerRetryPolicy::new(attempts));
        fixture.apply(vec![event(1, "a", 1)]);
        fixture.set_handler("*", CHARGE);
        if attempts == 1 {
            fixture.retry_dead_letter(1);
        }
        fixture.after(MAX_RETRY_DELAY);
        assert_eq!(fixture.charge_ids(), usual_ids());
    }
}

#[test]
fn id_that_the_outbox_has_is_ignored_and_takes_no_version() {
    let mut fixture = emitting(&format!("{CHARGE} INSERT INTO stock VALUES (random(), 1)"));
    fixture.apply(vec![event(1, "a", 1)]);
    fixture.conn.execute_batch("DELETE FROM processed_events; DELETE FROM outbox_events WHERE seq = 2").unwrap();
    assert_eq!(fixture.apply(vec![event(2, "a", 1)]), [Disposition::Applied]);
    assert_eq!(fixture.charge_ids(), usual_ids());
    assert_eq!(fixture.text("SELECT group_concat(aggregate_version ORDER BY seq) FROM outbox_events"), "1,3");
    assert_eq!(fixture.int("SELECT count(*) FROM stock"), 2);
}

#[test]
fn explicit_id_is_kept_and_is_refused_a_second_time() {
    let mut fixture = emitting(EMIT);
    fixture.conn.execute_batch("CREATE TABLE invoices (id)").unwrap();
    fixture.apply(vec![event(1, "a", 1)]);
    assert_eq!(fixture.charge_ids(), ["c:e-a-1"]);
    fixture.conn.execute_batch("DELETE FROM processed_events").unwrap();
    assert!(wait_reason(&fixture.apply(vec![event(2, "a", 1)])[0]).contains("a different event has this event_id"));
}

#[test]
fn trigger_that_a_function_fires_derives_its_ids_and_goes_on() {
    let function = Handlers::new().on("*", |tx, _| Ok(tx.execute_batch("INSERT INTO stock VALUES ('a', 1)")?));
    let mut fixture = Fixture::with(Inbox::new(inbox_settings(&[]), &function, &TableCopier));
    let charge = CHARGE.replace(":aggregate_id", "NEW.id");
    let trigger = format!("CREATE TRIGGER charge AFTER INSERT ON stock BEGIN {charge} UPDATE stock SET n = 2; END");
    fixture.conn.execute_batch(&trigger).unwrap();
    fixture.apply(vec![event(1, "a", 1)]);
    assert_eq!((fixture.charge_ids(), fixture.int("SELECT n FROM stock")), (usual_ids(), 2));
}
