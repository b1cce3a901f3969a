//! Tests of the inbox on a real file: what one transaction does to dedupe records, effects, failures and position.

use std::time::Duration;

use bytes::Bytes;
use rusqlite::Connection;

use super::*;
use crate::example::assets;
use crate::inbox::progress::{LONGEST_WAIT, PatienceRules, Position};
use crate::inbox::{handlers, letters, position};
use crate::outbox::figures;
use crate::schema;

const NOW: Millis = 1_790_000_000_000;

struct Bed {
    _dir: tempfile::TempDir,
    conn: Connection,
    inbox: Inbox,
    now: Millis,
}

fn rules(handlers: &[(&str, Action)]) -> InboxRules {
    InboxRules {
        durable: "hub".into(),
        name: "hub".into(),
        is_first: true,
        own_source: "hub".into(),
        own_events: OwnEvents::Skip,
        unmatched: Unmatched::Skip,
        hold: false,
        patience: PatienceRules::new(3),
        remembers: Duration::ZERO,
        handlers: handlers.iter().map(|(pattern, action)| ((*pattern).to_owned(), action.clone())).collect(),
    }
}

fn sql(text: &str) -> Action {
    Action::Sql(text.to_owned())
}

impl Bed {
    fn new(rules: InboxRules) -> Self {
        Self::with(Inbox::new(rules))
    }

    fn with(inbox: Inbox) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        schema::init(&path, "hub", false).unwrap();
        let mut conn = Connection::open(&path).unwrap();
        let tx = conn.transaction().unwrap();
        let position =
            Position { stream: "EVENTS".into(), stream_created: "t1".into(), settled_seq: 0, seen: Seen::default() };
        position::establish(&tx, &inbox.rules, &position).unwrap();
        tx.commit().unwrap();
        conn.execute_batch("CREATE TABLE stock (id TEXT PRIMARY KEY, n INTEGER NOT NULL CHECK (n < 100))").unwrap();
        Self { _dir: dir, conn, inbox, now: NOW }
    }

    /// As the stream has them: what lies between is not for the durable.
    fn batch(&self, messages: Vec<Inbound>) -> Batch {
        let after = self.settled().unsigned_abs();
        let messages = Arc::new(messages);
        Batch { stream: "EVENTS".into(), stream_created: "t1".into(), after, whole: false, messages }
    }

    fn try_apply(&mut self, messages: Vec<Inbound>, blame: Option<&str>) -> Result<Vec<Verdict>> {
        let batch = self.batch(messages);
        self.write(|tx, inbox, now| super::apply(tx, inbox, &batch, 0..batch.messages.len(), blame, now))
    }

    /// Those that wait, so much later.
    fn after(&mut self, wait: Duration) -> Vec<Verdict> {
        self.now += wait.as_millis() as Millis;
        self.write(|tx, inbox, now| try_waiting(tx, inbox, &[], 100, None, now)).unwrap()
    }

    fn write(
        &mut self,
        work: impl FnOnce(&Transaction<'_>, &Inbox, Millis) -> Result<Applied>,
    ) -> Result<Vec<Verdict>> {
        let tx = self.conn.transaction().unwrap();
        let applied = work(&tx, &self.inbox, self.now)?;
        tx.commit().unwrap();
        Ok(applied.verdicts)
    }

    fn apply(&mut self, messages: Vec<Inbound>) -> Vec<Verdict> {
        self.try_apply(messages, None).unwrap()
    }

    fn int(&self, sql: &str) -> i64 {
        self.conn.query_row(sql, [], |row| row.get(0)).unwrap()
    }

    fn text(&self, sql: &str) -> String {
        self.conn.query_row(sql, [], |row| row.get(0)).unwrap()
    }

    fn settled(&self) -> i64 {
        self.int("SELECT settled_seq FROM outboxd_inbox_position")
    }
}

/// An event of the plant: asset `id`, version `version`.
fn event(seq: u64, id: &str, version: i64) -> Inbound {
    named(seq, &format!("e-{id}-{version}"), "asset.updated", id, version)
}

fn named(seq: u64, event_id: &str, kind: &str, id: &str, version: i64) -> Inbound {
    let body = format!(
        r#"{{"event_id":"{event_id}","event_type":"{kind}","schema_version":1,"aggregate_type":"asset","aggregate_id":"{id}","aggregate_version":{version},"occurred_at":"2026-10-07T01:20:00Z","data":{{"name":"Pump {version}","material":"S45C","n":{version}}}}}"#
    );
    let headers = [("ce-id", event_id), ("ce-source", "plant"), ("ce-type", kind)];
    Inbound {
        stream_seq: seq,
        stored_at: 0,
        subject: format!("events.asset.{id}.updated"),
        headers: headers.into_iter().collect(),
        payload: Bytes::from(body),
        unreadable: None,
    }
}

fn raw(seq: u64, body: &'static [u8]) -> Inbound {
    Inbound { stream_seq: seq, subject: "events.x".into(), payload: Bytes::from_static(body), ..Inbound::default() }
}

fn waits(verdict: &Verdict) -> &str {
    match verdict {
        Verdict::Waiting(reason) => reason,
        other => panic!("does not wait: {other:?}"),
    }
}

#[test]
fn each_event_has_its_effect_once_whatever_sequence_it_comes_under() {
    let mut bed = Bed::new(rules(&[("asset.*", Action::Assets)]));
    assert_eq!(bed.apply(vec![event(1, "a", 1), event(2, "a", 2)]), [Verdict::Applied, Verdict::Applied]);
    assert_eq!(bed.apply(vec![event(2, "a", 2), event(3, "a", 1)]), [Verdict::Duplicate, Verdict::Duplicate]);
    assert_eq!(bed.int("SELECT version FROM assets WHERE asset_id = 'a'"), 2);
    assert_eq!(bed.text("SELECT name FROM assets"), "Pump 2");
    assert_eq!(bed.text("SELECT group_concat(event_id) FROM processed_events"), "plant:e-a-1,plant:e-a-2");
    assert_eq!((bed.settled(), bed.int("SELECT processed FROM outboxd_inbox_position")), (3, 2));
    assert_eq!(bed.int("SELECT duplicates FROM outboxd_inbox_position"), 2);
}

#[test]
fn a_classic_consumers_record_counts_and_our_own_bare_one_does_not() {
    let mut bed = Bed::new(rules(&[("*", Action::Assets)]));
    let times = ["CURRENT_TIMESTAMP", "strftime('%Y-%m-%d %H:%M:%f', 'now')", "strftime('%Y-%m-%dT%H:%M:%fZ', 'now')"];
    for (time, version) in times.into_iter().zip(1..) {
        let record = format!("INSERT INTO processed_events VALUES ('e-a-{version}', {time})");
        bed.conn.execute(&record, []).unwrap();
        assert_eq!(bed.apply(vec![event(version as u64, "a", version)]), [Verdict::Duplicate], "{time}");
    }
    let mut bare = event(4, "b", 1);
    bare.headers = [("x", "y")].into_iter().collect();
    assert_eq!(bed.apply(vec![bare]), [Verdict::Applied], "source-less, recorded under its bare id");
    assert_eq!(bed.apply(vec![event(5, "b", 1)]), [Verdict::Applied], "the same id of a named source is another event");
    assert_eq!(bed.int("SELECT count(*) FROM processed_events WHERE event_id IN ('e-b-1', 'plant:e-b-1')"), 2);
}

#[test]
fn a_colon_in_source_or_id_does_not_make_two_events_one() {
    let of = |seq, source: &str, id: &str| {
        let mut message = event(seq, "a", seq as i64);
        message.headers = [("ce-source", source), ("ce-id", id), ("ce-type", "asset.updated")].into_iter().collect();
        message.payload = "{}".into();
        message
    };
    let pairs = [("a:b", "c"), ("a", "b:c"), ("a%253Ab", "c"), ("x", "a:b"), ("b", "c"), ("x", "b:c")];
    let mut bed = Bed::new(rules(&[("*", Action::Store)]));
    let all = |from: u64| -> Vec<_> { (from..).zip(pairs).map(|(seq, (source, id))| of(seq, source, id)).collect() };
    assert_eq!(bed.apply(all(1)), vec![Verdict::Stored; pairs.len()]);
    assert_eq!(bed.apply(all(101)), vec![Verdict::Duplicate; pairs.len()]);
    // a record from before the colon was escaped
    bed.conn.execute("INSERT INTO processed_events VALUES ('c:d:e', '2026-01-01 00:00:00.000')", []).unwrap();
    assert_eq!(bed.apply(vec![of(201, "c:d", "e")]), [Verdict::Duplicate]);
}

#[test]
fn a_version_decides_only_where_a_state_is_set() {
    let mut bed = Bed::new(rules(&[("*", Action::Assets)]));
    assert_eq!(bed.apply(vec![event(1, "a", 5), event(2, "a", 4)]), [Verdict::Applied, Verdict::Stale]);
    assert_eq!(bed.int("SELECT version FROM assets"), 5);
    assert_eq!(bed.int("SELECT stale * 10 + processed FROM outboxd_inbox_position"), 11, "stale is not processed");

    let own = Handlers::new().on("asset.*", |tx, event| {
        tx.execute("INSERT INTO stock VALUES (?1, 1)", [&*event.event_id])?;
        Ok(())
    });
    let count = sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)");
    for inbox in [Inbox::new(rules(&[("*", count)])), Inbox::with_handlers(rules(&[]), &own)] {
        let mut bed = Bed::with(inbox);
        // a producer that was restored from a backup counts from an older version on
        assert_eq!(
            bed.apply(vec![event(1, "a", 5), event(2, "a", 4), event(3, "a", 9)]),
            [const { Verdict::Applied }; 3]
        );
        assert_eq!(bed.int("SELECT count(*) FROM stock"), 3);
    }
}

#[test]
fn no_source_silences_an_asset_of_another_by_a_huge_version() {
    let of = |seq, source: &str, version| {
        let mut message = event(seq, "a", version);
        let id = format!("e-{seq}");
        message.headers = [("ce-source", source), ("ce-id", &id), ("ce-type", "asset.updated")].into_iter().collect();
        message.payload = format!(
            r#"{{"event_id":"{id}","event_type":"asset.updated","aggregate_type":"asset","aggregate_id":"a","aggregate_version":{version},"data":{{"name":"{source} {version}","material":"m"}}}}"#
        )
        .into();
        message
    };
    let mut rules = rules(&[("*", Action::Assets)]);
    rules.own_events = OwnEvents::Apply;
    let mut bed = Bed::new(rules);
    let asset = "SELECT name || ' at ' || version FROM assets";
    let all = vec![
        of(1, "forger", limits::VERSION),
        of(2, "plant", 3),
        of(3, "forger", 7),
        of(4, "plant", 4),
        of(5, "plant", 3),
    ];
    let (applied, stale) = (Verdict::Applied, Verdict::Stale);
    assert_eq!(bed.apply(all), [applied.clone(), applied.clone(), stale.clone(), applied.clone(), stale.clone()]);
    let version = limits::VERSION_FOLLOWED + 2;
    assert_eq!(bed.text(asset), format!("plant 4 at {version}"), "it grows with each change");

    // the application goes on, and what it wrote comes back to it
    let tx = bed.conn.transaction().unwrap();
    let change = assets::update(&tx, "a", version, "own", "m", NOW).unwrap();
    assert!(matches!(change, assets::Change::Written { .. }), "{change:?}");
    tx.commit().unwrap();
    assert_eq!(bed.apply(vec![of(6, "hub", version + 1), of(7, "hub", version + 2)]), [stale, applied]);
    assert_eq!(bed.text(asset), format!("hub {0} at {0}", version + 2));
}

#[test]
fn bad_messages_become_dead_rows_and_good_neighbours_flow() {
    let mut bed = Bed::new(rules(&[("*", Action::Assets)]));
    let bad: [&'static [u8]; 6] = [b"", b"not json", b"[1,2]", b"{{{{", b"{\"event_id\":\"\"}", b"\xff\x00"];
    let mut messages = vec![event(1, "a", 1)];
    messages.extend(bad.iter().zip(2..).map(|(body, seq)| raw(seq, body)));
    messages.push(event(8, "a", 2));
    let verdicts = bed.apply(messages.clone());
    assert!(matches!(verdicts[0], Verdict::Applied) && matches!(verdicts[7], Verdict::Applied), "{verdicts:?}");
    assert!(verdicts[1..7].iter().all(|v| matches!(v, Verdict::Dead(Cause::NoIdentity(_)))), "{verdicts:?}");
    assert_eq!(bed.int("SELECT count(*) FROM inbox_events WHERE state = 'dead' AND reason <> ''"), 6);
    assert_eq!(bed.int("SELECT stream_seq FROM inbox_events WHERE payload = x'ff00'"), 7);
    assert_eq!(bed.settled(), 8);
    assert!(bed.apply(messages).iter().all(|v| *v == Verdict::Duplicate));
    assert_eq!(bed.int("SELECT count(*) FROM inbox_events"), 6, "redelivery does not bury twice");
}

#[test]
fn what_does_not_follow_on_the_position_changes_nothing() {
    let mut bed = Bed::new(rules(&[("*", Action::Store)]));
    bed.apply(vec![event(4, "a", 1)]);
    let behind_a_hole = Batch { after: 7, ..bed.batch(vec![event(9, "a", 3)]) };
    let refused = bed.write(|tx, inbox, now| apply(tx, inbox, &behind_a_hole, 0..1, None, now)).unwrap_err();
    assert!(matches!(&refused, StoreError::Conflict(why) if why.contains("stands at sequence 4")), "{refused:?}");
    // a part of a batch follows on the part before it
    let parts = Batch { after: 4, ..bed.batch(vec![event(7, "a", 2), event(9, "a", 3)]) };
    assert!(bed.write(|tx, inbox, now| apply(tx, inbox, &parts, 1..2, None, now)).is_err());
    for part in [0..1, 1..2, 0..2] {
        bed.write(|tx, inbox, now| apply(tx, inbox, &parts, part, None, now)).unwrap();
    }
    assert_eq!(
        (bed.settled(), bed.int("SELECT count(*) FROM inbox_events")),
        (9, 3),
        "and whatever comes again is none"
    );
}

#[test]
fn messages_that_the_stream_has_dropped_are_counted_where_all_of_it_is_for_the_durable() {
    let mut bed = Bed::new(rules(&[("*", Action::Store)]));
    for (whole, missed) in [(false, 0), (true, 4_003)] {
        let base = bed.settled().unsigned_abs();
        let messages = vec![event(base + 4_001, "a", 1), event(base + 4_002, "a", 2), event(base + 4_006, "a", 3)];
        let batch = Batch { whole, ..bed.batch(messages) };
        bed.write(|tx, inbox, now| apply(tx, inbox, &batch, 0..3, None, now)).unwrap();
        assert_eq!(bed.int("SELECT missed FROM outboxd_inbox_position"), missed);
    }
}

#[test]
fn a_new_durable_applies_nothing_again_whose_record_has_expired() {
    const DAY: Duration = Duration::from_secs(86_400);
    let stored = |seq: u64, days: u32| {
        let at = i64::try_from((DAY * days).as_millis()).unwrap();
        Inbound { stored_at: (NOW - at) * 1_000_000, ..event(seq, "a", seq.cast_signed()) }
    };
    let messages = || vec![stored(1, 40), stored(2, 40), stored(3, 20), stored(4, 35)];
    let handlers = [("*", Action::Store)];
    let mut bed = Bed::new(rules(&handlers));
    assert_eq!(bed.apply(messages()[..3].to_vec()), [const { Verdict::Stored }; 3]);
    // as the janitor does after 30 days
    bed.conn.execute("DELETE FROM processed_events WHERE event_id IN ('plant:e-a-1', 'plant:e-a-2')", []).unwrap();
    let empty = "UPDATE inbox_events SET state = 'dead', headers_json = '{}', payload = x'' WHERE stream_seq = 2";
    assert_eq!(bed.conn.execute(empty, []).unwrap(), 1);

    bed.inbox = Inbox::new(InboxRules { durable: "hub-2".into(), remembers: DAY * 30, ..rules(&handlers) });
    let begin =
        Position { stream: "EVENTS".into(), stream_created: "t1".into(), settled_seq: 0, seen: Seen::default() };
    let batch = Batch { after: 0, ..bed.batch(messages()) };
    let again = bed.write(|tx, inbox, now| {
        position::establish(tx, &inbox.rules, &begin)?;
        apply(tx, inbox, &batch, 0..4, None, now)
    });
    let wanted = [Verdict::Duplicate, Verdict::Stored, Verdict::Duplicate, Verdict::Stored];
    assert_eq!(again.unwrap(), wanted, "of the second one only the place was kept, the last one is new");
}

#[test]
fn a_failing_handler_is_counted_spaced_and_then_dead_and_undoes_only_itself() {
    let statements =
        "INSERT INTO stock VALUES (:event_id, 1); UPDATE stock SET n = :aggregate_version WHERE id = :event_id";
    let mut bed = Bed::new(rules(&[("*", sql(statements))]));
    let verdicts = bed.apply(vec![event(1, "a", 1), event(2, "b", 100), event(3, "c", 1)]);
    assert_eq!((&verdicts[0], &verdicts[2]), (&Verdict::Applied, &Verdict::Applied));
    assert!(waits(&verdicts[1]).contains("CHECK constraint"), "{verdicts:?}");
    assert_eq!(bed.int("SELECT count(*) FROM stock"), 2, "nothing of the failed one remains");
    assert_eq!(bed.int("SELECT count(*) FROM processed_events"), 2);
    assert_eq!(bed.settled(), 3, "the stream may forget it");

    assert_eq!(bed.after(Duration::from_millis(499)), [], "not due yet");
    assert!(waits(&bed.after(Duration::from_millis(1))[0]).contains("CHECK"));
    assert_eq!(bed.after(Duration::from_millis(999)), []);
    let verdicts = bed.after(Duration::from_millis(1));
    assert!(matches!(&verdicts[0], Verdict::Dead(Cause::Failed { failures: 3, .. })), "{verdicts:?}");
    assert_eq!(
        bed.text("SELECT event_id || stream || stream_seq FROM inbox_events WHERE state = 'dead'"),
        "e-b-100EVENTS2"
    );
    assert_eq!(bed.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn a_trigger_that_fails_and_keeps_what_was_done_leaves_nothing_of_the_event() {
    for (action, table) in [(Action::Store, "inbox_events"), (Action::Assets, "assets")] {
        let mut bed = Bed::new(rules(&[("*", action)]));
        assert_eq!(bed.apply(vec![event(1, "a", 1)]).len(), 1, "which makes the tables");
        let check = format!(
            "CREATE TRIGGER own AFTER INSERT ON {table} WHEN NEW.rowid > 1 BEGIN
                INSERT INTO stock VALUES ('noted', 1); SELECT RAISE(FAIL, 'not this one'); END"
        );
        bed.conn.execute_batch(&check).unwrap();
        assert!(waits(&bed.apply(vec![event(2, "b", 1)])[0]).contains("not this one"));
        let left = format!("SELECT (SELECT count(*) FROM {table}) * 10 + (SELECT count(*) FROM stock)");
        assert_eq!(bed.int(&left), 10, "{table}");
        assert_eq!(bed.int("SELECT count(*) FROM processed_events"), 1);
    }
}

#[test]
fn a_failing_event_holds_its_aggregate_and_no_other() {
    let mut bed = Bed::new(rules(&[("*", sql("INSERT INTO stock VALUES (:event_id, json_extract(:data, '$.n'))"))]));
    let verdicts = bed.apply(vec![event(1, "a", 100), event(2, "a", 2), event(3, "b", 1), event(4, "a", 3)]);
    assert!(waits(&verdicts[0]).contains("CHECK") && waits(&verdicts[1]).contains("earlier event"), "{verdicts:?}");
    assert_eq!(verdicts[2], Verdict::Applied);
    bed.conn
        .execute_batch("ALTER TABLE stock RENAME TO old; CREATE TABLE stock (id TEXT PRIMARY KEY, n INTEGER)")
        .unwrap();
    assert_eq!(bed.after(Duration::from_millis(500)), [const { Verdict::Applied }; 3]);
    let order = "SELECT group_concat(id) FROM (SELECT id FROM stock ORDER BY rowid)";
    assert_eq!(bed.text(order), "e-a-100,e-a-2,e-a-3", "in the order of the stream");
    assert_eq!(bed.apply(vec![event(5, "a", 4)]), [Verdict::Applied]);
}

#[test]
fn a_dead_event_keeps_its_aggregate_until_a_person_decides() {
    let mut holding = rules(&[("*", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))]);
    holding.hold = true;
    holding.patience = PatienceRules::new(1);
    let mut bed = Bed::new(holding);
    let rest = |id: &'static str, from| (0..2u64).map(move |n| event(from + n, id, 1 + n.cast_signed()));
    let mut messages = vec![event(1, "a", 100), event(2, "b", 100), event(3, "c", 100)];
    messages.extend(rest("a", 4).chain(rest("b", 6)).chain(rest("c", 8)).chain(rest("d", 10)));
    let verdicts = bed.apply(messages);
    assert!(verdicts[..3].iter().all(|v| matches!(v, Verdict::Dead(_))), "{verdicts:?}");
    assert!(verdicts[3..9].iter().all(|v| matches!(v, Verdict::Waiting(_))), "{verdicts:?}");
    assert_eq!(verdicts[9..], [const { Verdict::Applied }; 2]);
    assert_eq!(bed.after(LONGEST_WAIT), [], "whatever time it takes");

    bed.conn.execute_batch("DROP TABLE stock; CREATE TABLE stock (id TEXT PRIMARY KEY, n INTEGER)").unwrap();
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(bed.inbox.rules.clone()))]);
    let tx = bed.conn.transaction().unwrap();
    assert_eq!(letters::retry(&tx, &inboxes, 1, NOW).unwrap().state, "done");
    letters::discard(&tx, 2).unwrap();
    tx.commit().unwrap();
    assert_eq!(bed.after(Duration::ZERO), [const { Verdict::Applied }; 4]);
    assert_eq!(
        bed.text("SELECT group_concat(id) FROM (SELECT id FROM stock WHERE id LIKE 'e-a%' ORDER BY rowid)"),
        "e-a-100,e-a-1,e-a-2"
    );
    // another rule from now on
    bed.inbox.rules.hold = false;
    assert_eq!(bed.after(Duration::ZERO), [const { Verdict::Applied }; 2]);
    assert_eq!(bed.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn no_event_waits_longer_because_a_clock_was_ahead() {
    let mut bed = Bed::new(rules(&[("*", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))]));
    bed.now += 86_400_000;
    bed.apply(vec![event(1, "a", 100)]);
    bed.now = NOW;
    assert_eq!(bed.after(Duration::ZERO), []);
    assert_eq!(bed.after(LONGEST_WAIT).len(), 1);
}

#[test]
fn statements_that_do_not_end_are_the_events_failure() {
    let endless = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) ";
    let reads = format!("{endless} SELECT count(*) FROM n");
    let writes = format!("INSERT INTO stock {endless} SELECT :event_id, count(*) FROM n");
    let mut bed = Bed::new(rules(&[("reads", sql(&reads)), ("writes", sql(&writes)), ("*", Action::Store)]));
    let verdicts = bed.apply(vec![named(1, "r", "reads", "a", 1), event(2, "b", 1)]);
    assert!(waits(&verdicts[0]).contains("was stopped after 3s"), "{verdicts:?}");
    assert_eq!(verdicts.len(), 1, "the rest has a transaction of its own");
    // SQLite undoes the whole transaction where it stops a write: whoever asked tries the messages one by one
    let error = bed.try_apply(vec![named(3, "w", "writes", "c", 1)], None).unwrap_err();
    assert!(matches!(&error, StoreError::Refused(why) if why.contains("was stopped after 3s")), "{error:?}");
    assert_eq!(bed.apply(vec![event(4, "b", 1)]), [Verdict::Stored], "the bound is gone with the handler");
}

#[test]
fn a_table_that_is_missing_blames_nobody() {
    let mut bed = Bed::new(rules(&[("*", sql("INSERT INTO nowhere VALUES (:event_id)"))]));
    assert!(waits(&bed.apply(vec![event(1, "a", 1)])[0]).contains("no such table: nowhere"));
    for _ in 0..5 {
        assert_eq!(bed.after(LOOK_AGAIN).len(), 1);
    }
    assert_eq!(bed.int("SELECT failures FROM outboxd_inbox_waiting"), 0);
    bed.conn.execute_batch("CREATE TABLE nowhere (id)").unwrap();
    assert_eq!(bed.after(LOOK_AGAIN), [Verdict::Applied]);
}

#[test]
fn a_search_index_that_was_never_filled_is_no_damage_of_the_database() {
    let mut bed = Bed::new(rules(&[("*", sql("UPDATE stock SET n = n + 1 WHERE id = :aggregate_id"))]));
    let index = "INSERT INTO stock VALUES ('a', 1); CREATE VIRTUAL TABLE found USING fts5 (id, content = 'stock');
        CREATE TRIGGER find AFTER UPDATE ON stock BEGIN
            INSERT INTO found (found, rowid, id) VALUES ('delete', OLD.rowid, OLD.id);
            INSERT INTO found (rowid, id) VALUES (NEW.rowid, NEW.id); END";
    bed.conn.execute_batch(index).unwrap();
    let verdicts = bed.apply(vec![event(1, "a", 1), event(2, "b", 1)]);
    assert!(waits(&verdicts[0]).contains("malformed"), "{verdicts:?}");
    assert_eq!(verdicts[1], Verdict::Unchanged, "others go on");
    bed.conn.execute_batch("INSERT INTO found (found) VALUES ('rebuild')").unwrap();
    assert_eq!(bed.after(Duration::from_millis(500)), [Verdict::Applied]);
}

#[test]
fn a_foreign_assets_table_stops_only_its_handler() {
    let mut bed = Bed::new(rules(&[("asset.updated", Action::Assets), ("*", Action::Store)]));
    bed.conn.execute_batch("CREATE TABLE assets (price REAL)").unwrap();
    let verdicts = bed.apply(vec![event(1, "a", 1), named(2, "o", "order.made", "b", 1)]);
    assert!(waits(&verdicts[0]).contains("assets of another kind"), "{verdicts:?}");
    assert_eq!(verdicts[1], Verdict::Stored);
}

#[test]
fn own_echoes_and_unmatched_events_follow_their_rule() {
    let mut own = event(1, "a", 1);
    own.headers = [("ce-id", "e-a-1"), ("ce-source", "hub"), ("ce-type", "asset.updated")].into_iter().collect();
    let mut bed = Bed::new(rules(&[("asset.updated", Action::Assets)]));
    assert_eq!(bed.apply(vec![own.clone(), named(2, "o", "order.made", "b", 1)]), [Verdict::Skipped, Verdict::Skipped]);
    assert_eq!(bed.int("SELECT count(*) FROM processed_events"), 0);

    let mut apply_own = rules(&[("asset.updated", Action::Assets)]);
    apply_own.own_events = OwnEvents::Apply;
    apply_own.unmatched = Unmatched::Store;
    let mut bed = Bed::new(apply_own);
    assert_eq!(bed.apply(vec![own, named(2, "o", "order.made", "b", 1)]), [Verdict::Applied, Verdict::Stored]);
    assert_eq!(bed.text("SELECT state || event_type FROM inbox_events"), "storedorder.made");

    let mut dead = rules(&[("asset.updated", Action::Assets)]);
    dead.unmatched = Unmatched::Dead;
    let mut bed = Bed::new(dead);
    assert!(matches!(bed.apply(vec![named(2, "o", "order.made", "b", 1)])[0], Verdict::Dead(Cause::Unmatched(_))));
}

#[test]
fn a_stored_event_keeps_headers_and_bytes_for_the_application() {
    let mut bed = Bed::new(rules(&[("*", Action::Store)]));
    let mut message = raw(4, b"\xff\xfe");
    message.headers = [("ce-id", "e"), ("ce-type", "t"), ("x", "1"), ("x", "2")].into_iter().collect();
    assert_eq!(bed.apply(vec![message]), [Verdict::Stored]);
    assert_eq!(bed.text("SELECT headers_json FROM inbox_events"), r#"{"ce-id":"e","ce-type":"t","x":["1","2"]}"#);
    assert_eq!(bed.int("SELECT payload = x'fffe' AND typeof(payload) = 'blob' FROM inbox_events"), 1);
}

#[test]
fn a_handler_that_rolls_the_transaction_back_is_told_apart_and_can_be_blamed() {
    let mut bed =
        Bed::new(rules(&[("*", sql("INSERT OR ROLLBACK INTO stock VALUES (:aggregate_id, :aggregate_version)"))]));
    let error = bed.try_apply(vec![event(1, "a", 1), event(2, "b", 200)], None).unwrap_err();
    assert!(matches!(error, StoreError::Refused(_)), "{error:?}");
    assert_eq!(bed.int("SELECT count(*) FROM processed_events"), 0);
    assert_eq!(bed.apply(vec![event(1, "a", 1)]), [Verdict::Applied]);
    let verdicts = bed.try_apply(vec![event(2, "b", 200)], Some("it rolled back")).unwrap();
    assert_eq!(waits(&verdicts[0]), "it rolled back");
    assert_eq!(bed.int("SELECT failures FROM outboxd_inbox_waiting"), 1);
}

#[test]
fn a_batch_of_another_stream_changes_nothing() {
    let mut bed = Bed::new(rules(&[("*", Action::Store)]));
    bed.conn.execute("UPDATE outboxd_inbox_position SET stream_created = 't2'", []).unwrap();
    let error = bed.try_apply(vec![event(1, "a", 1)], None).unwrap_err();
    assert!(matches!(error, StoreError::Conflict(_)), "{error:?}");
}

#[test]
fn a_later_durable_keeps_its_own_records() {
    let mut second = rules(&[("*", Action::Store)]);
    // it has got another durable, and goes on under its name
    (second.is_first, second.durable) = (false, "hub-2".into());
    let mut bed = Bed::new(second);
    bed.conn.execute("INSERT INTO processed_events (event_id) VALUES ('plant:e-a-1')", []).unwrap();
    assert_eq!(bed.apply(vec![event(1, "a", 1)]), [Verdict::Stored]);
    assert_eq!(bed.int("SELECT count(*) FROM processed_events WHERE event_id = 'hub/plant:e-a-1'"), 1);
}

#[test]
fn an_inbox_whose_first_neighbour_is_gone_keeps_its_records_under_another_durable() {
    let handlers = [("*", Action::Store)];
    let mut bed = Bed::new(InboxRules { is_first: false, ..rules(&handlers) });
    assert_eq!(bed.apply(vec![event(1, "a", 1)]), [Verdict::Stored]);
    // it is the only one now, and has got another filter
    let next = InboxRules { durable: "hub-2".into(), ..rules(&handlers) };
    let inboxes = Inboxes::new(&bed.conn, vec![next], &Handlers::new()).unwrap();
    bed.inbox = Inbox::new(inboxes.get("hub-2").unwrap().rules.clone());
    let begin =
        Position { stream: "EVENTS".into(), stream_created: "t1".into(), settled_seq: 0, seen: Seen::default() };
    let batch = Batch { after: 0, ..bed.batch(vec![event(1, "a", 1)]) };
    let again = bed.write(|tx, inbox, now| {
        position::establish(tx, &inbox.rules, &begin)?;
        apply(tx, inbox, &batch, 0..1, None, now)
    });
    assert_eq!(again.unwrap(), [Verdict::Duplicate]);
}

#[test]
fn a_library_user_brings_a_handler_of_his_own() {
    struct Twice;
    impl handlers::Handler for Twice {
        fn apply(
            &self,
            tx: &Transaction<'_>,
            event: &Event<'_>,
            _: &handlers::Place<'_>,
        ) -> std::result::Result<Verdict, handlers::Trouble> {
            tx.execute("INSERT INTO stock VALUES (?1, 1)", [&*event.event_id]).step("apply twice")?;
            match event.aggregate_version {
                Some(7) => Err(handlers::Trouble::Own("seven".into())),
                _ => Ok(Verdict::Applied),
            }
        }
    }
    let own = Handlers::new().with("asset.updated", Twice);
    let mut bed = Bed::with(Inbox::with_handlers(rules(&[("*", Action::Store)]), &own));
    let verdicts = bed.apply(vec![event(1, "a", 1), event(2, "b", 7), named(3, "x", "other", "c", 1)]);
    assert!(matches!(verdicts[..], [Verdict::Applied, Verdict::Waiting(_), Verdict::Stored]), "{verdicts:?}");
    assert_eq!(bed.int("SELECT count(*) FROM stock"), 1);
}

#[test]
fn dead_letters_are_listed_shown_tried_again_and_discarded() {
    let mut dead = rules(&[("asset.updated", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))]);
    dead.patience = PatienceRules::new(1);
    let mut bed = Bed::new(dead);
    let verdicts = bed.apply(vec![event(1, "a", 100), raw(2, b"x"), event(3, "a", 7)]);
    assert_eq!(verdicts[2], Verdict::Applied, "a later event of the aggregate passed");
    let rows = letters::list(&bed.conn, "dead", 0, 10).unwrap();
    assert_eq!(rows.iter().map(|r| r.stream_seq).collect::<Vec<_>>(), [Some(1), Some(2)]);
    let shown = letters::show(&bed.conn, rows[1].id).unwrap();
    assert_eq!((shown.payload.as_str(), shown.payload_bytes), ("x", 1));
    assert!(matches!(letters::show(&bed.conn, 99), Err(StoreError::NotFound(_))));

    let (first, second) = (rows[0].id, rows[1].id);
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(bed.inbox.rules.clone()))]);
    let tx = bed.conn.transaction().unwrap();
    let still = letters::retry(&tx, &inboxes, first, NOW).unwrap();
    assert_eq!(still.state, "dead");
    assert_eq!(letters::retry(&tx, &inboxes, second, NOW).unwrap().state, "dead");
    tx.execute_batch("DROP TABLE stock; CREATE TABLE stock (id, n)").unwrap();
    assert_eq!(letters::retry(&tx, &inboxes, first, NOW).unwrap().state, "done");
    assert!(matches!(letters::retry(&tx, &inboxes, first, NOW), Err(StoreError::Refused(_))));
    assert!(matches!(letters::discard(&tx, first), Err(StoreError::Refused(_))));
    assert_eq!(letters::discard(&tx, second).unwrap().payload, "x");
    tx.commit().unwrap();
    assert_eq!(bed.text("SELECT group_concat(id) FROM stock"), "e-a-100", "a retry has its effect all the same");
    assert_eq!(bed.int("SELECT processed FROM outboxd_inbox_position"), 2, "and counts");
    assert_eq!(bed.text("SELECT group_concat(state) FROM inbox_events"), "done");
    assert_eq!(bed.apply(vec![event(9, "a", 100)]), [Verdict::Duplicate], "what a retry applied is recorded");
}

#[test]
fn a_retry_that_would_set_an_older_state_says_so_and_leaves_the_letter() {
    let mut dead = rules(&[("*", Action::Assets)]);
    dead.patience = PatienceRules::new(1);
    let mut bed = Bed::new(dead);
    let mut broken = event(1, "a", 1);
    broken.payload = String::from_utf8(broken.payload.to_vec()).unwrap().replace("material", "matter").into();
    assert!(matches!(bed.apply(vec![broken, event(2, "a", 2)])[..], [Verdict::Dead(_), Verdict::Applied]));
    bed.conn.execute("UPDATE inbox_events SET payload = ?1", [event(1, "a", 1).payload.to_vec()]).unwrap();
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(bed.inbox.rules.clone()))]);
    let tx = bed.conn.transaction().unwrap();
    let retried = letters::retry(&tx, &inboxes, 1, NOW).unwrap();
    assert_eq!((retried.state, retried.detail.as_str()), ("dead", "a later state is there already; discard it"));
}

#[test]
fn a_dead_event_behind_another_dead_one_is_not_tried_when_that_one_is_decided() {
    let mut held = rules(&[("order.*", Action::Store)]);
    (held.hold, held.unmatched) = (true, Unmatched::Dead);
    let mut bed = Bed::new(held);
    assert!(bed.apply(vec![event(1, "a", 1), event(2, "a", 2)]).iter().all(|v| matches!(v, Verdict::Dead(_))));
    let tx = bed.conn.transaction().unwrap();
    letters::discard(&tx, 1).unwrap();
    tx.commit().unwrap();
    assert_eq!(bed.after(LONGEST_WAIT), [], "a person decides about the second one too");
    assert_eq!(bed.text("SELECT group_concat(id || state) FROM inbox_events"), "2dead");
}

#[test]
fn a_dead_letter_that_is_deleted_with_a_statement_keeps_nobody() {
    let mut held = rules(&[("*", sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)"))]);
    (held.hold, held.patience) = (true, PatienceRules::new(1));
    let mut bed = Bed::new(held);
    let verdicts = bed.apply(vec![event(1, "a", 100), event(2, "a", 2)]);
    assert!(matches!(verdicts[..], [Verdict::Dead(_), Verdict::Waiting(_)]), "{verdicts:?}");
    assert_eq!(bed.after(LONGEST_WAIT), []);
    bed.conn.execute("DELETE FROM inbox_events WHERE state = 'dead'", []).unwrap();
    assert_eq!(bed.after(Duration::ZERO), [Verdict::Applied]);
    assert_eq!(bed.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn an_event_that_is_due_is_found_without_sorting_all_of_them() {
    let bed = Bed::new(rules(&[]));
    let plan = format!("EXPLAIN QUERY PLAN {}", crate::inbox::waiting::DUE);
    let mut steps = bed.conn.prepare(&plan).unwrap();
    let steps: Vec<String> = steps.query_map(("hub", NOW), |row| row.get(3)).unwrap().map(Result::unwrap).collect();
    assert!(steps.len() == 1 && steps[0].contains("INDEX outboxd_inbox_due"), "{steps:?}");
}

#[test]
fn a_retry_whose_statement_finds_nothing_to_change_is_done() {
    let delete = "DELETE FROM stock WHERE id = :event_id AND json_extract(:data, '$.deleted')";
    let mut dead = rules(&[("*", sql(delete))]);
    dead.patience = PatienceRules::new(1);
    let mut bed = Bed::new(dead);
    let broken = Inbound { payload: Bytes::from_static(b"no JSON"), ..event(1, "a", 1) };
    assert!(matches!(bed.apply(vec![broken])[..], [Verdict::Dead(_)]));
    bed.conn.execute("UPDATE inbox_events SET payload = ?1", [event(1, "a", 1).payload.to_vec()]).unwrap();
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(bed.inbox.rules.clone()))]);
    let tx = bed.conn.transaction().unwrap();
    let retried = letters::retry(&tx, &inboxes, 1, NOW).unwrap();
    assert_eq!((retried.state, retried.detail.as_str()), ("done", "applied; there was nothing to change"));
    tx.commit().unwrap();
    assert_eq!(bed.apply(vec![event(2, "a", 1)]), [Verdict::Duplicate], "it is recorded");
}

#[test]
fn a_locked_or_full_database_blames_no_message() {
    let mut bed = Bed::new(rules(&[("*", Action::Store)]));
    let pages = bed.int("PRAGMA page_count") + 8;
    bed.conn.pragma_update(None, "max_page_count", pages).unwrap();
    let mut big = event(1, "a", 1);
    big.payload =
        Bytes::from(format!(r#"{{"event_id":"e-a-1","event_type":"asset.updated","data":"{}"}}"#, "x".repeat(200_000)));
    let error = bed.try_apply(vec![big], None).unwrap_err();
    assert!(matches!(error, StoreError::Full(_)), "{error:?}");
    assert_eq!(bed.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

// ---- events that are posted to the application

impl Bed {
    /// Of events whose handlers post them; two failures are one too many.
    fn posting(hold: bool) -> Self {
        let target = Target { url: "http://127.0.0.1:3000".into(), secret_file: "secret".into() };
        let stock = sql("INSERT INTO stock VALUES (:event_id, :aggregate_version)");
        let rules = rules(&[("asset.*", Action::Post(target)), ("*", stock)]);
        Self::new(InboxRules { hold, patience: PatienceRules::new(2), ..rules })
    }

    /// Rows and events whose turn it is.
    fn to_post(&self) -> Vec<(i64, String)> {
        let event = |id| {
            let message = message_to_post(&self.conn, id).unwrap().unwrap();
            let event = identify(&message).unwrap();
            assert!(self.inbox.target(&event.event_type).is_some());
            (id, event.event_id.into_owned())
        };
        to_post(&self.conn, &self.inbox, 0, 100).unwrap().into_iter().map(event).collect()
    }

    /// The application has answered for this event.
    fn answered(&mut self, event_id: &str, outcome: std::result::Result<(), &str>) -> Vec<Verdict> {
        let (id, _) = self.to_post().into_iter().find(|(_, event)| event == event_id).expect(event_id);
        let posted = [Posted { id, outcome: Some(outcome.map_err(str::to_owned)) }];
        self.write(|tx, inbox, now| try_waiting(tx, inbox, &posted, 100, None, now)).unwrap()
    }

    fn events_to_post(&self) -> String {
        self.to_post().into_iter().map(|(_, event)| event).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn of_each_aggregate_the_first_event_waits_for_its_post_and_is_recorded_when_it_is_taken() {
    let mut bed = Bed::posting(false);
    let messages = vec![event(1, "a", 1), event(2, "a", 2), event(3, "b", 1), named(4, "o-1", "order.placed", "a", 3)];
    let verdicts = bed.apply(messages);
    assert!(verdicts.iter().all(|verdict| matches!(verdict, Verdict::Waiting(_))), "{verdicts:?}");
    assert_eq!((bed.settled(), bed.int("SELECT count(*) FROM processed_events")), (4, 0), "kept, and not applied");
    assert_eq!(bed.events_to_post(), "e-a-1 e-b-1");
    assert_eq!(bed.after(LONGEST_WAIT), [], "only an answer settles it");

    assert_eq!(bed.answered("e-a-1", Ok(()))[0], Verdict::Applied);
    assert_eq!(bed.events_to_post(), "e-a-2 e-b-1", "the next one, in the same transaction");
    assert_eq!(bed.answered("e-a-2", Ok(())), [Verdict::Applied, Verdict::Applied], "and then the one for a statement");
    assert_eq!(bed.text("SELECT group_concat(id) FROM stock"), "o-1");
    assert_eq!(bed.int("SELECT processed FROM outboxd_inbox_position"), 3);
}

#[test]
fn an_event_that_comes_again_is_not_posted_again() {
    let mut bed = Bed::posting(false);
    bed.apply(vec![event(1, "a", 1), event(2, "a", 1)]);
    assert_eq!(bed.answered("e-a-1", Ok(())), [Verdict::Applied, Verdict::Duplicate]);
    assert_eq!(bed.apply(vec![event(3, "a", 1)]), [Verdict::Duplicate]);
    assert_eq!(bed.int("SELECT count(*) FROM outboxd_inbox_waiting"), 0);
}

#[test]
fn an_event_that_the_application_refuses_is_posted_again_later_and_then_dead() {
    let mut bed = Bed::posting(false);
    bed.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    assert_eq!(waits(&bed.answered("e-a-1", Err("it answered 500"))[0]), "it answered 500");
    assert_eq!(bed.events_to_post(), "");
    assert_eq!(bed.after(Duration::from_millis(499)), []);
    bed.after(Duration::from_millis(1));
    assert_eq!(bed.events_to_post(), "e-a-1");
    let verdicts = bed.answered("e-a-1", Err("it answered 500"));
    assert!(matches!(&verdicts[0], Verdict::Dead(Cause::Failed { failures: 2, .. })), "{verdicts:?}");
    assert_eq!(bed.events_to_post(), "e-a-2");
}

#[test]
fn a_dead_letter_that_is_retried_is_posted_before_those_that_it_kept() {
    let mut bed = Bed::posting(true);
    bed.inbox.rules.patience = PatienceRules::new(1);
    bed.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    bed.answered("e-a-1", Err("it answered 500"));
    assert_eq!(bed.events_to_post(), "");
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(bed.inbox.rules.clone()))]);
    let tx = bed.conn.transaction().unwrap();
    let retried = letters::retry(&tx, &inboxes, 1, NOW).unwrap();
    tx.commit().unwrap();
    assert_eq!((retried.state, retried.detail.as_str()), ("done", "it is posted to the application again"));
    assert_eq!(bed.events_to_post(), "e-a-1");
    bed.answered("e-a-1", Ok(()));
    assert_eq!(bed.events_to_post(), "e-a-2");
}

#[test]
fn a_dead_letter_of_an_inbox_that_is_gone_takes_what_it_kept_along_to_the_one_that_is_left() {
    let mut bed = Bed::posting(true);
    let left = bed.inbox.rules.clone();
    let patience = PatienceRules::new(1);
    bed.inbox = Inbox::new(InboxRules { name: "gone".into(), is_first: false, patience, ..left.clone() });
    bed.apply(vec![event(1, "a", 1), event(2, "a", 2)]);
    bed.answered("e-a-1", Err("it answered 500"));
    bed.conn.execute("UPDATE inbox_events SET durable = 'gone'", []).unwrap();

    bed.inbox = Inbox::new(left.clone());
    bed.apply(vec![event(3, "a", 3)]);
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(left))]);
    let tx = bed.conn.transaction().unwrap();
    assert_eq!(letters::retry(&tx, &inboxes, 1, NOW).unwrap().state, "done");
    tx.commit().unwrap();
    for next in ["e-a-1", "e-a-2", "e-a-3"] {
        assert_eq!(bed.events_to_post(), next);
        bed.answered(next, Ok(()));
    }
}

#[test]
fn an_event_that_nobody_posts_any_more_meets_the_handler_that_there_is() {
    let mut bed = Bed::posting(false);
    bed.apply(vec![event(1, "a", 1)]);
    let [(id, _)] = bed.to_post()[..] else { panic!("one") };
    bed.inbox = Inbox::new(rules(&[("*", sql("INSERT INTO stock VALUES (:event_id, 1)"))]));
    let posted = [Posted { id, outcome: None }, Posted { id: 99, outcome: Some(Ok(())) }];
    let verdicts = bed.write(|tx, inbox, now| try_waiting(tx, inbox, &posted, 100, None, now)).unwrap();
    assert_eq!((verdicts, bed.int("SELECT count(*) FROM stock")), (vec![Verdict::Applied], 1));
}

#[test]
fn a_message_that_was_empty_from_the_start_is_told_what_it_lacks_and_not_that_its_content_is_gone() {
    let mut bed = Bed::new(rules(&[("*", Action::Store)]));
    assert!(matches!(bed.apply(vec![raw(1, b"")])[..], [Verdict::Dead(_)]));
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(bed.inbox.rules.clone()))]);
    let retried = letters::retry(&bed.conn.transaction().unwrap(), &inboxes, 1, NOW).unwrap();
    assert_eq!(retried.state, "dead");
    assert!(retried.detail.starts_with("no identity"), "{retried:?}");
}

/// An hour later the letters are counted again.
const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn whoever_makes_dead_letters_cannot_fill_the_disk_of_the_application() {
    let mut bed = Bed::new(rules(&[("*", Action::Store)]));
    let kept = "SELECT group_concat(stream_seq || ':' || length(payload), ' ') FROM inbox_events WHERE stream_seq > 0";
    assert!(matches!(bed.apply(vec![raw(1, b"noise")])[..], [Verdict::Dead(_)]));
    let filler = "INSERT INTO inbox_events (subject, payload, state, stream_seq) VALUES ('x', zeroblob(?1), 'dead', 0)";
    bed.conn.execute(filler, [sql_seq(limits::LETTERS_BYTES)]).unwrap();
    bed.after(HOUR);
    assert!(matches!(bed.apply(vec![raw(2, b"noise"), event(3, "a", 1)])[..], [Verdict::Dead(_), Verdict::Stored]));
    assert!(bed.text(kept).starts_with("1:5 2:0 3:"), "of the second one its place is kept: {}", bed.text(kept));
    let told = figures::counts(&bed.conn, NOW).unwrap();
    assert_eq!((told.inbox.dead, told.inbox.emptied, told.durables[0].inbox.emptied), (3, 1, 1));
    let row = &letters::list(&bed.conn, "dead", 0, 9).unwrap()[2];
    assert_eq!((row.subject.as_str(), row.stream_seq), ("events.x", Some(2)));
    assert!(row.reason.as_ref().unwrap().starts_with("no identity"), "{row:?}");
    let inboxes = Inboxes(vec![Arc::new(Inbox::new(bed.inbox.rules.clone()))]);
    let retried = letters::retry(&bed.conn.transaction().unwrap(), &inboxes, row.id, NOW).unwrap();
    assert_eq!(retried.detail, "nothing of its content is kept; it was message 2 of stream EVENTS");

    // their number has an end too
    let many = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
        INSERT INTO inbox_events (subject, payload, state, stream_seq) SELECT 'x', x'', 'dead', 0 FROM n";
    bed.conn.execute(many, [sql_seq(limits::LETTERS)]).unwrap();
    bed.after(HOUR);
    assert!(matches!(bed.apply(vec![raw(4, b"noise")])[..], [Verdict::Dead(_)]));
    assert_eq!((bed.int("SELECT max(stream_seq) FROM inbox_events"), bed.settled()), (3, 4));

    // somebody has looked at them
    bed.conn.execute("DELETE FROM inbox_events WHERE state = 'dead'", []).unwrap();
    bed.after(HOUR);
    bed.apply(vec![raw(5, b"noise")]);
    assert!(bed.text(kept).ends_with(" 5:5"), "{}", bed.text(kept));
}
