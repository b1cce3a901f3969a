//! The application's emit table, a receiver of its events, and the invariants that relate the two.
//!
//! Each row has a new stamp, as `n` in its data and in its `event_id`.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;

use super::super::rng::Rng;
use super::oracle::Invariant;
use super::simulator::Simulator;

pub(super) const AGGREGATE_TYPE: &str = "cart";

const STAMPS: &str = "SELECT CAST(event_id AS INTEGER) FROM outboxd_emit";

#[derive(Default)]
pub(super) struct CustomEvents {
    /// The last stamp.
    pub(super) stamp: i64,
    /// The rows that the application has left in the table.
    rows: BTreeSet<i64>,
    /// For each row, the last one that its aggregate had in the table before it.
    predecessors: BTreeMap<i64, i64>,
    /// The rows that the application has deleted, and those that a power failure has taken back.
    withdrawn: BTreeSet<i64>,
    undone: BTreeSet<i64>,
    /// The rows that have ever had an event, and those of which the outbox may not know that.
    written: BTreeSet<i64>,
    may_repeat: BTreeSet<i64>,
    delivered: BTreeSet<i64>,
    /// The last event that has been checked, and the last version of each aggregate.
    seq: i64,
    versions: BTreeMap<i64, i64>,
}

fn pairs(conn: &Connection, sql: &str) -> Vec<(i64, i64)> {
    conn.prepare_cached(sql).unwrap().query_map([], |row| row.try_into()).unwrap().map(Result::unwrap).collect()
}

impl Simulator {
    /// Writes one row. Unless it `is_valid`, only the daemon can tell that its data is not JSON.
    pub(super) fn emit(&mut self, is_valid: bool, rng: &mut Rng) {
        self.custom.stamp += 1;
        let n = self.custom.stamp;
        let cart = rng.between(1, 3);
        let earlier = self.application.numbers(&format!("{STAMPS} WHERE aggregate_id = {cart} ORDER BY id"));
        self.custom.predecessors.extend(earlier.last().map(|last| (n, *last)));
        let end = if is_valid { "}" } else { "" };
        let sql = format!(
            "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data) \
             VALUES ({n}, '{AGGREGATE_TYPE}', {cart}, 'changed', '{{\"n\":{n}{end}')"
        );
        self.application.enable_triggers(!rng.one_in(5));
        self.execute(&sql, false);
        self.application.enable_triggers(true);
    }

    /// Corrects the invalid rows, or deletes them.
    pub(super) fn correct(&mut self, deletes: bool) {
        const INVALID: &str = "WHERE NOT json_valid(data)";
        if deletes {
            self.custom.withdrawn.extend(self.application.numbers(&format!("{STAMPS} {INVALID}")));
            self.execute(&format!("DELETE FROM outboxd_emit {INVALID}"), false);
        } else {
            self.execute(&format!("UPDATE outboxd_emit SET data = data || '}}' {INVALID}"), false);
        }
    }

    /// Rebuilds the table, which loses its trigger and may get other rowids.
    pub(super) fn rebuild_emit_table(&mut self, rng: &mut Rng) {
        const COLUMNS: &str = "event_id, aggregate_type, aggregate_id, event_type, data, created_at";
        let id = rng.pick(&["id", "NULL"]);
        let sql = format!(
            "BEGIN; CREATE TABLE copy (id INTEGER PRIMARY KEY, event_id TEXT, aggregate_type, aggregate_id TEXT, \
             event_type, data, created_at DEFAULT CURRENT_TIMESTAMP); \
             INSERT INTO copy SELECT {id}, {COLUMNS} FROM outboxd_emit ORDER BY rowid; \
             DROP TABLE outboxd_emit; ALTER TABLE copy RENAME TO outboxd_emit; COMMIT"
        );
        self.execute(&sql, false);
    }

    /// Delivers the events of the aggregates up to `last_cart`, as the relay would. Retention removes them at once.
    pub(super) fn deliver(&mut self, last_cart: i64) {
        self.sync_outbox();
        let selected = format!("aggregate_type = '{AGGREGATE_TYPE}' AND aggregate_id <= '{last_cart}'");
        let pending =
            format!("SELECT CAST(event_id AS INTEGER), 0 FROM outbox_events WHERE {selected} AND status = 'pending'");
        self.custom.delivered.extend(pairs(&self.outbox, &pending).into_iter().map(|(n, _)| n));
        self.outbox
            .execute_batch(&format!("DELETE FROM outbox_events WHERE {selected} AND status = 'published'"))
            .unwrap();
        self.outbox.execute_batch(&format!("UPDATE outbox_events SET status = 'published' WHERE {selected}")).unwrap();
    }

    /// Takes note of what the application has done to the table.
    pub(super) fn record_emitted_rows(&mut self) {
        self.custom.rows = self.application.numbers(STAMPS).into_iter().collect();
    }

    /// Checks what the reader has done to the table since.
    pub(super) fn check_emitted_rows(&mut self) {
        let before = std::mem::take(&mut self.custom.rows);
        if before.is_empty() {
            return;
        }
        self.record_emitted_rows();
        let lost = before.difference(&self.custom.rows).find(|n| !self.custom.delivered.contains(n));
        self.oracle.check(lost.is_none(), Invariant::Kept, || format!("row {lost:?} was deleted undelivered"));
    }

    /// Checks the events that a job has written.
    pub(super) fn check_custom_events(&mut self) {
        const SQL: &str = "SELECT seq, payload_json ->> '$.data.n', CAST(aggregate_id AS INTEGER), aggregate_version
            FROM outbox_events WHERE seq > ?1 AND aggregate_type = ?2 ORDER BY seq";
        let Self { custom, oracle, outbox, .. } = self;
        let mut select = outbox.prepare_cached(SQL).unwrap();
        for event in select.query_map((custom.seq, AGGREGATE_TYPE), |row| row.try_into()).unwrap() {
            let (seq, n, cart, version): (i64, i64, i64, i64) = event.unwrap();
            let describe = || format!("row {n} as cart {cart} v{version}");
            custom.seq = seq;
            let is_first = custom.written.insert(n);
            oracle.check(is_first || custom.may_repeat.remove(&n), Invariant::Once, describe);
            let is_done = |earlier: &i64| custom.written.contains(earlier) || custom.withdrawn.contains(earlier);
            oracle.check(custom.predecessors.get(&n).is_none_or(is_done), Invariant::Ordered, describe);
            let previous = custom.versions.insert(cart, version).unwrap_or(0);
            oracle.check(version == previous + 1, Invariant::Versions, describe);
        }
    }

    /// Records that a power failure has taken back the rows after this stamp.
    pub(super) fn undo_emitted_rows(&mut self, synced: i64) {
        self.custom.undone.extend(synced + 1..=self.custom.stamp);
        self.record_emitted_rows();
        let uncommitted = self.custom.undone.intersection(&self.custom.written).next();
        self.oracle.check(uncommitted.is_none(), Invariant::Committed, || format!("row {uncommitted:?} had an event"));
    }

    /// Records that outboxd's file has lost commits.
    pub(super) fn rewind_custom_events(&mut self) {
        let counters = format!(
            "SELECT CAST(aggregate_id AS INTEGER), version FROM outboxd_versions WHERE aggregate_type = '{AGGREGATE_TYPE}'"
        );
        self.custom.versions = pairs(&self.outbox, &counters).into_iter().collect();
        self.custom.seq = pairs(&self.outbox, "SELECT coalesce(max(seq), 0), 0 FROM outbox_events")[0].0;
        self.custom.may_repeat = self.custom.written.clone();
    }

    pub(super) fn check_emit_table_is_empty(&mut self) {
        let rows = self.application.numbers(STAMPS);
        self.oracle.check(rows.is_empty(), Invariant::Drained, || format!("the table still has {rows:?}"));
    }
}
