//! The oracle of the chaos test. It compares the stream with the committed events and the confirmed operator actions.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::path::Path;

use outboxd_lab::application::{self, ExpectedEvents};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::nats_client::StoredMessage;

use crate::support::query_column;

/// The operator actions that change which messages are expected. Times are nanoseconds since the Unix epoch.
#[derive(Debug, Default)]
pub(super) struct Oracle {
    /// The start of the run. Violations are reported relative to it, so that they match the action log.
    started: i128,
    /// Discarded events, with the time of the confirmation. None of them may be stored after that time.
    discarded: HashMap<String, i128>,
    /// Events that were removed from the database with an unknown publish result. They may or may not be in the stream.
    in_doubt: HashSet<String>,
    /// Events for which `events discard` got no response, and which may therefore have been discarded.
    pub(super) unconfirmed_discards: Vec<String>,
    /// The number of confirmed replays per event.
    pub(super) replayed: HashMap<String, usize>,
    /// The intervals from the confirmation of `pause` to the start of `resume`.
    pub(super) pauses: Vec<(i128, i128)>,
    /// The messages that were purged from the stream, in order.
    purged: Vec<StoredMessage>,
    /// The last sequence and the start time of each purge.
    purges: Vec<(u64, i128)>,
    /// When the producing database was last restored. Rows changed before that may differ on the receiving side.
    pub(super) restored_at: i128,
    /// Dead letters that were discarded because a newer version had already been applied.
    pub(super) outdated: HashSet<String>,
    /// Aggregates in which later events may have overtaken a failed one.
    pub(super) unordered: HashSet<String>,
}

impl Oracle {
    pub(super) fn new(started: i128) -> Self {
        Self { started, ..Self::default() }
    }

    fn format_time(&self, time: i128) -> String {
        format!("{:.2} s", (time - self.started) as f64 / 1e9)
    }

    pub(super) fn discard(&mut self, expected: &ExpectedEvents, id: &str, confirmed_at: i128) {
        expected.remove(id);
        self.replayed.remove(id);
        self.discarded.insert(id.to_owned(), confirmed_at);
    }

    /// Records that `backup` is about to replace `database`. Unpublished events that the backup lacks are no longer
    /// expected. Returns their number.
    pub(super) fn record_restore(&mut self, expected: &ExpectedEvents, database: &Path, backup: &Path) -> usize {
        const UNPUBLISHED: &str = "SELECT event_id FROM outbox_events WHERE status <> 'published'";
        const ALL: &str = "SELECT event_id FROM outbox_events";
        let kept: HashSet<String> = query_column(backup, ALL).into_iter().collect();
        let removed: Vec<String> =
            query_column(database, UNPUBLISHED).into_iter().filter(|id| !kept.contains(id)).collect();
        self.mark_in_doubt(expected, &removed);
        self.restored_at = application::now_ns();
        removed.len()
    }

    pub(super) fn purge(&mut self, messages: Vec<StoredMessage>, from: i128) {
        self.purges.extend(messages.last().map(|last| (last.sequence, from)));
        self.purged.extend(messages);
    }

    /// Prepends the purged messages to `messages`.
    pub(super) fn with_purged(&mut self, messages: Vec<StoredMessage>) -> Vec<StoredMessage> {
        let mut all = std::mem::take(&mut self.purged);
        all.extend(messages);
        all
    }

    /// Returns `true` if the message at `sequence` was purged at or before `time`.
    pub(super) fn was_purged(&self, sequence: u64, time: i128) -> bool {
        self.purges.iter().any(|(last, from)| sequence <= *last && *from <= time)
    }

    /// Treats an unconfirmed discard as executed if its row is gone. Called at the end of the run.
    pub(super) fn resolve_unconfirmed_discards(&mut self, expected: &ExpectedEvents, database: &Path) {
        let remaining: HashSet<String> =
            query_column(database, "SELECT event_id FROM outbox_events").into_iter().collect();
        let removed: Vec<String> = self.unconfirmed_discards.drain(..).filter(|id| !remaining.contains(id)).collect();
        self.mark_in_doubt(expected, &removed);
    }

    fn mark_in_doubt(&mut self, expected: &ExpectedEvents, ids: &[String]) {
        for id in ids {
            expected.remove(id);
            self.in_doubt.insert(id.clone());
        }
    }

    /// Returns a description of each violation in the stream.
    pub(super) fn verify(&self, expected: &ExpectedEvents, stream: Vec<StoredMessage>) -> Vec<String> {
        let mut violations = Vec::new();
        // The latest sequence, by event id and message id.
        let mut copies: HashMap<String, HashMap<String, u64>> = HashMap::new();
        let mut originals = Vec::new();
        for mut message in stream {
            let id = message.header("ce-id").to_owned();
            if let Some(confirmed_at) = self.discarded.get(&id) {
                if message.stored_ns > *confirmed_at {
                    let at = [message.stored_ns, *confirmed_at].map(|time| self.format_time(time));
                    violations.push(format!("{id} was stored at {}, after it was discarded at {}", at[0], at[1]));
                }
                continue;
            }
            if self.in_doubt.contains(&id) {
                continue;
            }
            let message_ids = copies.entry(id).or_default();
            let before = message_ids.insert(message.header("Nats-Msg-Id").to_owned(), message.sequence);
            // A replay has its own message id. A second copy with the same id is a duplicate, unless the first had been
            // purged and could not be looked up.
            let is_duplicate = before.is_some_and(|first| !self.was_purged(first, message.stored_ns));
            if is_duplicate || (before.is_none() && message_ids.len() == 1) {
                message.payload = data(&message);
                originals.push(message);
            }
        }
        violations.extend(self.check_pauses(expected, &originals));
        for (id, times) in &self.replayed {
            if copies.get(id).is_none_or(|message_ids| message_ids.len() <= *times) {
                violations
                    .push(format!("{id} was replayed {times} times, but the stream contains {:?}", copies.get(id)));
            }
        }
        violations.extend(self.compare(expected, &originals));
        violations
    }

    fn compare(&self, expected: &ExpectedEvents, originals: &[StoredMessage]) -> Vec<String> {
        let committed_events = expected.entries();
        let report = DeliveryReport::check(expected, originals);
        let ordered = |id: &&String| !self.unordered.contains(&committed_events[*id].aggregate);
        let kinds: [(&str, Vec<&String>); 4] = [
            ("lost", report.lost.iter().collect()),
            ("duplicated", report.duplicated.iter().collect()),
            ("out of order", report.out_of_order.iter().filter(ordered).collect()),
            ("altered", report.altered.iter().collect()),
        ];
        let describe = &|what, id: &String| {
            format!("{id}, committed at {}, is {what}", self.format_time(committed_events[id].committed_ns))
        };
        let violations = kinds.into_iter().flat_map(|(what, ids)| ids.into_iter().map(move |id| describe(what, id)));
        violations.chain(report.unexpected.iter().map(|id| format!("{id} was never committed"))).collect()
    }

    fn check_pauses(&self, expected: &ExpectedEvents, originals: &[StoredMessage]) -> Vec<String> {
        let committed_events = expected.entries();
        let during_pause = |message: &&StoredMessage| {
            let committed = committed_events.get(message.header("ce-id")).map_or(i128::MIN, |event| event.committed_ns);
            self.pauses.iter().any(|(from, to)| committed > *from && message.stored_ns < *to)
        };
        let describe = |message: &StoredMessage| {
            format!("{} was stored at {}, during a pause", message.header("ce-id"), self.format_time(message.stored_ns))
        };
        originals.iter().filter(during_pause).map(describe).collect()
    }
}

impl fmt::Display for Oracle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let discarded = self.discarded.len();
        let in_doubt = self.in_doubt.len();
        let pauses = self.pauses.len();
        write!(f, "{discarded} discarded, {in_doubt} in doubt, {} replayed, {pauses} pauses", self.replayed.len())
    }
}

/// Returns the application's JSON, which is the message body or the `data` of a structured CloudEvent.
fn data(message: &StoredMessage) -> bytes::Bytes {
    if message.header("Content-Type") != "application/cloudevents+json" {
        return message.payload.clone();
    }
    #[derive(serde::Deserialize)]
    struct Structured<'a> {
        #[serde(borrow)]
        data: &'a serde_json::value::RawValue,
    }
    let event: Structured<'_> = serde_json::from_slice(&message.payload).expect("parse CloudEvent");
    bytes::Bytes::copy_from_slice(event.data.get().as_bytes())
}

mod tests {
    use outboxd_lab::application::{Application, EventGenerator, NewEvent};
    use outboxd_lab::workdir::Workdir;

    use super::*;

    /// Returns a stream message for `event`.
    fn stored(event: &NewEvent, msg_id: &str, stored_ns: i128) -> StoredMessage {
        let headers = [("ce-id", event.event_id.as_str()), ("Nats-Msg-Id", msg_id)];
        StoredMessage {
            sequence: 1,
            subject: String::new(),
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            payload: event.payload.clone().into(),
            stored_ns,
        }
    }

    #[test]
    fn oracle_detects_violations() {
        let dir = Workdir::new("oracle").expect("create temp dir");
        let database = dir.path().join("app.db");
        let expected = ExpectedEvents::default();
        let table = "CREATE TABLE outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json)";
        rusqlite::Connection::open(&database).expect("create database").execute_batch(table).expect("create table");
        let events = EventGenerator::new("a", 3).take(3);
        let mut application =
            Application::open(&database, &dir.path().join("record"), &expected).expect("open application");
        application.commit(&events).expect("commit");
        let now = application::now_ns();
        let stream = || events.iter().map(|event| stored(event, &event.event_id, now)).collect::<Vec<_>>();
        let id = &events[0].event_id;
        let violations = |oracle: &Oracle, stream| oracle.verify(&expected, stream).len();

        let mut oracle = Oracle::default();
        assert_eq!(violations(&oracle, stream()), 0);
        assert_eq!(violations(&oracle, stream().split_off(1)), 1, "lost");
        assert_eq!(violations(&oracle, [stream(), stream().split_off(2)].concat()), 1, "duplicate message id");
        oracle.purge(stream(), now);
        assert_eq!(violations(&oracle, [stream(), stream()].concat()), 0, "the first copies were purged");
        oracle = Oracle::default();
        let again = vec![stored(&events[0], "a:r1", now)];
        assert_eq!(violations(&oracle, [stream(), again.clone()].concat()), 0, "a replay");
        oracle.replayed.insert(id.clone(), 1);
        assert_eq!(
            (violations(&oracle, stream()), violations(&oracle, [stream(), again].concat())),
            (1, 0),
            "a confirmed replay is missing"
        );
        oracle.pauses.push((0, now + 1));
        assert_eq!(violations(&oracle, stream()), 4, "three were published during a pause");
        oracle.pauses.clear();
        oracle.discard(&expected, id, now - 1);
        assert_eq!(violations(&oracle, stream()), 1, "published after it was discarded");
        oracle.discard(&expected, id, now);
        assert_eq!(violations(&oracle, stream()), 0, "stored before the discard was confirmed");
    }
}
