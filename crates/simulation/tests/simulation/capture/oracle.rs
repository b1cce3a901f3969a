//! The history of the rows, a consumer of the events in outboxd's file, and the invariants that relate the two.

use std::collections::{BTreeMap, BTreeSet};

use super::custom_events;
use outboxd_event::Millis;
use rusqlite::Connection;
use serde_json::Value;

use super::super::runner::Violation;
use super::application::{HIDDEN, RowId, Rows};
use super::plan::Start;
use super::queries::{ResultHistory, query_of};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Invariant {
    /// L2: an event reports a committed change, also after a power failure. A document is as a snapshot has shown it.
    Committed,
    /// L1, L3: a change that was logged has an event by the time the reader waits.
    Complete,
    /// L1, E3: it has only one, and those of an aggregate are in commit order.
    Ordered,
    /// The versions of a row are consecutive.
    Versions,
    /// A change that is read again keeps its event id, and no other event has that id.
    StableIds,
    /// L5: an event changes what the consumer knows, and is `created` exactly if the row is new to it.
    Minimal,
    /// L4, L8: soon after the last step, or within a day if one fired no trigger, replaying the events gives the tables.
    Converged,
    /// Q1, Q2: replaying the events gives the result of each query then, and whenever the reader waits at the end of an
    /// intact log.
    Fresh,
    /// In the end the log is empty, and the reader commits nothing more.
    Quiet,
    /// E4: a row leaves the emit table only after its event was delivered.
    Kept,
    /// E2: it gets a second event only if outboxd's file has lost the first.
    Once,
    /// E1: soon after all rows are valid and all events delivered, the emit table is empty.
    Drained,
    /// L6: an excluded value is not logged, and is in no event.
    Hidden,
    /// L10: a read-only capture changes no byte of the application's file.
    Untouched,
    /// The application's statements fail only while its log is dropped, and the reader does not wait then.
    Writable,
    /// The reader fails only because of a step, and does not spin.
    Healthy,
}

/// A committed change of one row.
struct Change {
    row: RowId,
    /// The stamp that it has stored, or `None` for a deletion.
    stamp: Option<i64>,
    at: Millis,
    /// It was logged, and nothing has destroyed the log since.
    is_owed: bool,
}

/// The application writes at even times and the reader compares at odd ones, so an event shows where it is from.
fn is_from_log(at: Millis) -> bool {
    at % 2 == 0
}

struct Event {
    id: String,
    row: RowId,
    event_kind: String,
    version: i64,
    at: Millis,
    /// `None` for a deletion.
    data: Option<Value>,
}

impl Event {
    fn parse(payload: &str) -> Self {
        let mut event: Value = serde_json::from_str(payload).unwrap();
        let mut data = event["data"].take();
        data.as_object_mut().unwrap().retain(|_, value| !value.is_null());
        let text = |member: &str| event[member].as_str().unwrap();
        let (table, event_kind) = text("event_type").split_once('.').unwrap();
        Self {
            id: text("event_id").into(),
            row: format!("{table} {}", text("aggregate_id")),
            event_kind: event_kind.into(),
            version: event["aggregate_version"].as_i64().unwrap(),
            at: text("occurred_at").parse::<jiff::Timestamp>().unwrap().as_millisecond(),
            data: (event_kind != "deleted").then_some(data),
        }
    }

    fn stamp(&self) -> Option<i64> {
        self.data.as_ref().and_then(|data| data["n"].as_i64())
    }

    fn describe(&self) -> String {
        let origin = if is_from_log(self.at) { "log" } else { "comparison" };
        format!(
            "{} {} v{} {} from the {origin}",
            self.row,
            self.event_kind,
            self.version,
            self.data.clone().unwrap_or_default()
        )
    }
}

/// What follows from the events that outboxd's file has.
#[derive(Default)]
struct Consumer {
    seq: i64,
    rows: Rows,
    versions: BTreeMap<RowId, i64>,
    /// The changes that have their event.
    reported: BTreeSet<(RowId, Millis)>,
}

impl Consumer {
    /// Describes the first difference from the documents of a query, or without a query from the rows of the tables.
    fn difference(&self, query: Option<&str>, expected: &Rows) -> Option<String> {
        let known = self.rows.keys().filter(|row| query_of(row) == query);
        let row = expected.keys().chain(known).find(|row| expected.get(*row) != self.rows.get(*row))?;
        Some(format!("{row} is {:?}, but its events give {:?}", expected.get(row), self.rows.get(row)))
    }
}

pub(super) struct Oracle {
    pub(super) violation: Option<Violation<Invariant>>,
    /// A snapshot may repeat what the consumer knows.
    pub(super) has_backfill: bool,
    pub(super) results: ResultHistory,
    start: Start,
    /// The rows that the consumer has without an event.
    baseline: Rows,
    /// The application's rows, and the changes that have led to them.
    rows: Rows,
    history: Vec<Change>,
    consumer: Consumer,
    /// The row and the time of every event that was ever written, and the reverse for those from the log.
    events: BTreeMap<String, (RowId, Millis, Option<i64>)>,
    ids: BTreeMap<(RowId, Millis), String>,
}

impl Oracle {
    pub(super) fn new(start: Start) -> Self {
        Self {
            violation: None,
            has_backfill: start == Start::Backfill,
            results: ResultHistory::default(),
            start,
            baseline: Rows::new(),
            rows: Rows::new(),
            history: Vec::new(),
            consumer: Consumer::default(),
            events: BTreeMap::new(),
            ids: BTreeMap::new(),
        }
    }

    pub(super) fn check(&mut self, holds: bool, invariant: Invariant, detail: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            self.violation = Some(Violation { invariant, detail: detail() });
        }
    }

    /// Gives the consumer the rows and the documents that exist now.
    pub(super) fn set_baseline(&mut self) {
        self.baseline = self.rows.clone();
        self.baseline.extend(self.results.documents());
        self.consumer.rows = self.baseline.clone();
    }

    /// Records the rows after a commit.
    pub(super) fn record(&mut self, rows: Rows, at: Millis, is_owed: bool) {
        let stamp = |rows: &Rows, row: &RowId| rows.get(row).and_then(|values| values["n"].as_i64());
        for row in BTreeSet::from_iter(self.rows.keys().chain(rows.keys())) {
            if stamp(&self.rows, row) != stamp(&rows, row) {
                self.history.push(Change { row: row.clone(), stamp: stamp(&rows, row), at, is_owed });
            }
        }
        self.rows = rows;
    }

    /// Returns the number of changes so far.
    pub(super) fn changes(&self) -> usize {
        self.history.len()
    }

    /// Records that a power failure has left only the first changes.
    pub(super) fn undo(&mut self, changes: usize, rows: Rows) {
        self.history.truncate(changes);
        self.rows = rows;
    }

    /// Records that the log of the changes so far may be gone, so that a comparison may merge them.
    pub(super) fn forgive(&mut self) {
        self.history.iter_mut().for_each(|change| change.is_owed = false);
    }

    /// Starts from the first event again, because one of the files has lost commits.
    pub(super) fn reread(&mut self, outbox: &Connection) {
        self.consumer = Consumer { rows: self.baseline.clone(), ..Consumer::default() };
        self.results.rewind();
        self.read(outbox);
    }

    /// Checks the new events, and describes them.
    pub(super) fn read(&mut self, outbox: &Connection) -> Vec<String> {
        const SQL: &str = "SELECT seq, payload_json FROM outbox_events WHERE seq > ?1 AND aggregate_type <> ?2";
        let mut select = outbox.prepare_cached(SQL).unwrap();
        let mut descriptions = Vec::new();
        for found in select
            .query_map((self.consumer.seq, custom_events::AGGREGATE_TYPE), |row| <(i64, String)>::try_from(row))
            .unwrap()
        {
            let (seq, payload) = found.unwrap();
            let event = Event::parse(&payload);
            self.check(!payload.contains(HIDDEN), Invariant::Hidden, || event.describe());
            self.check_origin(&event);
            self.check_id(&event);
            self.check_effect(&event);
            descriptions.push(event.describe());
            self.consumer.seq = seq;
            self.consumer.versions.insert(event.row.clone(), event.version);
            match event.data {
                Some(data) => self.consumer.rows.insert(event.row, data),
                None => self.consumer.rows.remove(&event.row),
            };
        }
        descriptions
    }

    fn check_origin(&mut self, event: &Event) {
        if let Some(query) = query_of(&event.row) {
            let was_visible = self.results.was_visible(query, &event.row, event.data.as_ref());
            return self.check(was_visible, Invariant::Committed, || event.describe());
        }
        let is_source = |change: &Change| {
            change.row == event.row
                && change.stamp == event.stamp()
                && (change.at == event.at || !is_from_log(event.at))
        };
        self.check(self.history.iter().any(is_source), Invariant::Committed, || event.describe());
        if is_from_log(event.at) {
            let mut later =
                self.consumer.reported.range((event.row.clone(), event.at)..=(event.row.clone(), Millis::MAX));
            let is_latest = later.next().is_none();
            self.check(is_latest, Invariant::Ordered, || event.describe());
            self.consumer.reported.insert((event.row.clone(), event.at));
        }
    }

    fn check_id(&mut self, event: &Event) {
        let subject = (event.row.clone(), event.at, event.stamp());
        let is_unique = *self.events.entry(event.id.clone()).or_insert_with(|| subject.clone()) == subject;
        let is_stable = !is_from_log(event.at)
            || *self.ids.entry((event.row.clone(), event.at)).or_insert_with(|| event.id.clone()) == event.id;
        self.check(is_unique && is_stable, Invariant::StableIds, || event.describe());
    }

    fn check_effect(&mut self, event: &Event) {
        let version = self.consumer.versions.get(&event.row).copied().unwrap_or(0);
        self.check(event.version == version + 1, Invariant::Versions, || {
            format!("{} after v{version}", event.describe())
        });
        let known = self.consumer.rows.get(&event.row).cloned();
        // Until a table has been read once, the reader does not know which rows existed.
        let may_be_unread = self.start == Start::Backfill || self.start == Start::Baseline && version == 0;
        // A document gets a snapshot in that case.
        let may_guess = may_be_unread && query_of(&event.row).is_none();
        let is_needed = match event.event_kind.as_str() {
            "created" => known.is_none() || may_guess && known != event.data,
            "updated" => known != event.data && (known.is_some() || may_guess),
            // A row from a gap can be deleted before the comparison has reached it.
            "deleted" => known.is_some() || is_from_log(event.at),
            _ => known != event.data || self.has_backfill,
        };
        self.check(is_needed, Invariant::Minimal, || format!("{} after {known:?}", event.describe()));
    }

    /// Checks the events when the reader has read the whole log.
    pub(super) fn check_complete(&mut self) {
        let is_missing =
            |change: &&Change| change.is_owed && !self.consumer.reported.contains(&(change.row.clone(), change.at));
        let missing = self.history.iter().find(is_missing).map(|change| (change.row.clone(), change.stamp));
        self.check(missing.is_none(), Invariant::Complete, || format!("{missing:?} has no event"));
    }

    pub(super) fn check_converged(&mut self) {
        let difference = self.consumer.difference(None, &self.rows);
        self.check(difference.is_none(), Invariant::Converged, || difference.unwrap_or_default());
        for query in self.results.compiling_queries() {
            self.check_fresh(query);
        }
    }

    /// A query that does not compile has no result to compare with.
    pub(super) fn check_fresh(&mut self, query: &str) {
        let Some(documents) = self.results.current(query) else { return };
        let difference = self.consumer.difference(Some(query), documents);
        self.check(difference.is_none(), Invariant::Fresh, || difference.unwrap_or_default());
    }
}
