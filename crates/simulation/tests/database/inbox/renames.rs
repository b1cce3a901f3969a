//! Tests for an inbox whose durable is renamed.

use super::*;
use outboxd_inbox::rules::start::{Progress, Recorded};
use outboxd_inbox::store::skipped;

const POSITIONS: &str = "SELECT group_concat(durable || ' ' || settled_seq, ', ') FROM outboxd_inbox_position";

fn settings(name: &str, durable: &str) -> InboxSettings {
    let handlers = [("asset.*", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))];
    let retry = HandlerRetryPolicy::new(1);
    InboxSettings { name: name.into(), durable: durable.into(), retry, ..inbox_settings(&handlers) }
}

impl Fixture {
    /// Loads inboxes with these names and durables, and returns what is recorded for the last one.
    fn restart_with(&mut self, inboxes: &[(&str, &str)]) -> Recorded {
        let settings = inboxes.iter().map(|(name, durable)| settings(name, durable)).collect();
        let mut inboxes = Inboxes::new(&self.conn, settings, &Handlers::new(), &TableCopier).unwrap();
        self.inbox = Arc::into_inner(inboxes.0.pop().unwrap()).unwrap();
        session::read_recorded(&self.conn, &self.inbox).unwrap()
    }

    /// Starts a session of a renamed inbox, and returns its former durable.
    fn rename(&mut self, name: &str, durable: &str) -> Option<String> {
        let recorded = self.restart_with(&[(name, durable)]);
        self.record(&recorded.progress.unwrap());
        recorded.former_durable
    }

    fn record(&mut self, progress: &Progress) {
        let tx = self.conn.transaction().unwrap();
        session::write_progress(&tx, &self.inbox, progress).unwrap();
        tx.commit().unwrap();
    }

    /// Stores the position of another durable of the inbox `hub`, as the renames of 0.1.4 did.
    fn add_position(&self, durable: &str, stream_created: &str, seq: i64, seen_at: i64) {
        const SQL: &str = "INSERT OR REPLACE INTO outboxd_inbox_position
            (durable, stream, stream_created, settled_seq, seen_seq, seen_at) VALUES (?1, 'EVENTS', ?2, ?3, ?3, ?4)";
        self.conn.execute(SQL, (durable, stream_created, seq, seen_at)).unwrap();
        outboxd_store::schema::meta::INBOX_NAME.of(durable).set(&self.conn, "hub").unwrap();
    }
}

#[test]
fn position_counts_and_dead_letters_follow_the_inbox_through_renames_and_back() {
    let mut fixture = Fixture::new(settings("hub", "hub"));
    fixture.apply(vec![event(1, "a", 1), named(2, "o-1", "order.placed", "o", 1), event(3, "b", 200)]);
    for (durable, former) in [("second", "hub"), ("third", "second"), ("hub", "third")] {
        assert_eq!(fixture.rename("hub", durable).as_deref(), Some(former));
        assert_eq!(fixture.text(POSITIONS), format!("{durable} 3"));
        assert_eq!(fixture.int("SELECT processed FROM outboxd_inbox_position"), 1);
        assert_eq!(skipped::read(&fixture.conn, durable).unwrap().unmatched, 1);
        assert_eq!(fixture.text("SELECT durable FROM inbox_events WHERE state = 'dead'"), durable);
        assert_eq!(fixture.rename("hub", durable), None);
    }
}

#[test]
fn event_that_was_discarded_under_an_earlier_durable_does_not_return() {
    const AUDITED: &str = r#"INSERT INTO outboxd_audit (at, actor, verb, target, detail) VALUES (0, 'test', 'inbox discard', '9',
        '{"message": {"source": "plant", "event_id": "e-c-1", "durable": "second"}}')"#;
    let mut fixture = Fixture::new(settings("hub", "hub"));
    fixture.rename("hub", "second");
    fixture.apply(vec![event(1, "a", 200)]);
    let tx = fixture.conn.transaction().unwrap();
    dead_letters::discard(&tx, &TableCopier, 1).unwrap();
    tx.execute(AUDITED, []).unwrap();
    tx.commit().unwrap();

    fixture.rename("hub", "third");
    let mut refills = vec![event(2, "a", 200), event(3, "c", 1), event(4, "d", 1)];
    for message in &mut refills {
        message.headers.push(outboxd_event::jetstream::first_stored::HEADER, "");
    }
    assert_eq!(fixture.apply(refills), [Disposition::Duplicate, Disposition::Duplicate, Disposition::Applied]);
}

#[test]
fn position_is_unclaimed_only_while_no_inbox_has_its_name() {
    let mut fixture = Fixture::new(settings("hub", "hub"));
    fixture.rename("hub", "second");
    let added = fixture.restart_with(&[("hub", "second"), ("audit", "audit")]);
    assert_eq!(added, Recorded::default());

    let replaced = fixture.restart_with(&[("audit", "audit")]);
    assert_eq!((replaced.progress, replaced.unclaimed), (None, vec!["hub".to_owned()]));
    assert_eq!(fixture.inbox.name(), "audit", "it has neither the records nor the waiting events of the first inbox");
}

#[test]
fn dead_letter_is_not_retried_while_a_renamed_inbox_lacks_its_name() {
    let mut fixture = Fixture::new(settings("hub", "hub"));
    fixture.apply(vec![event(1, "a", 200)]);
    fixture.restart_with(&[("second", "second")]);
    let inboxes = Inboxes::new(&fixture.conn, vec![settings("second", "second")], &Handlers::new(), &TableCopier);
    let tx = fixture.conn.transaction().unwrap();
    let refused = dead_letters::retry(&tx, &inboxes.unwrap(), 1, 0).unwrap_err();
    assert!(refused.to_string().contains("set inbox.name"), "{refused}");
    drop(tx);

    fixture.rename("hub", "second");
    assert!(fixture.retry_dead_letter(1).contains("CHECK constraint failed"));
}

#[test]
fn of_several_positions_the_configured_one_wins_unless_another_has_read_further() {
    let mut fixture = Fixture::new(settings("hub", "hub"));
    fixture.add_position("hub", "t0", 90, 1);
    fixture.add_position("second", "t1", 10, 2);
    fixture.add_position("third", "t1", 20, 3);
    let mut former = |durable| fixture.restart_with(&[("hub", durable)]).former_durable;
    assert_eq!(former("third"), None);
    assert_eq!(former("fourth").as_deref(), Some("third"));
    assert_eq!(former("second").as_deref(), Some("third"), "it would read the messages up to 20 again");
    fixture.rename("hub", "second");
    assert_eq!(fixture.text(POSITIONS), "hub 90, second 20");
}
