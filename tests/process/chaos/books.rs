//! The exact ledger: what the application committed and what operators were promised, against what the stream holds.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::path::Path;

use outboxd_lab::application::{self, ExpectedEvents};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::nats_client::StoredMessage;

/// What the application's own ledger does not know. Instants are nanoseconds since the epoch.
#[derive(Debug, Default)]
pub(super) struct Books {
    /// When the run began: what is wrong is told with its second, as the log of the run has it.
    began: i128,
    /// Discarded events, and when the operator had the answer: none is stored later.
    discarded: HashMap<String, i128>,
    /// Events that are gone from the database, stored or not: a restore took them before their fate was known.
    forgotten: HashSet<String>,
    /// Orders to discard without an answer: they may have been obeyed.
    pub(super) unsure: Vec<String>,
    /// How often an event was promised to go out once more.
    pub(super) replayed: HashMap<String, usize>,
    /// From the answer of `pause` to the order to resume.
    pub(super) pauses: Vec<(i128, i128)>,
    /// What the stream held before it was purged, in its order.
    purged: Vec<StoredMessage>,
    /// The last sequence of each purge, and when it was ordered.
    purges: Vec<(u64, i128)>,
    /// When the producer's database went back the last time: what was changed before may differ at the receivers.
    pub(super) went_back: i128,
    /// Dead letters that the operator of the receivers has discarded, because a later state was there.
    pub(super) outdated: HashSet<String>,
    /// Aggregates whose later events may have passed a failed one.
    pub(super) unordered: HashSet<String>,
}

impl Books {
    pub(super) fn new(began: i128) -> Self {
        Self { began, ..Self::default() }
    }

    fn second(&self, instant: i128) -> String {
        format!("{:.2} s", (instant - self.began) as f64 / 1e9)
    }

    pub(super) fn discard(&mut self, ledger: &ExpectedEvents, id: &str, told: i128) {
        ledger.remove(id);
        self.replayed.remove(id);
        self.discarded.insert(id.to_owned(), told);
    }

    /// A copy takes the place of the database: events that are not in it and were not known to be published are owed to
    /// nobody. Answers their number.
    pub(super) fn forget(&mut self, ledger: &ExpectedEvents, database: &Path, copy: &Path) -> usize {
        const OPEN: &str = "SELECT event_id FROM outbox_events WHERE status <> 'published'";
        const KEPT: &str = "SELECT event_id FROM outbox_events";
        let kept: HashSet<String> = ids(copy, KEPT).into_iter().collect();
        let gone: Vec<String> = ids(database, OPEN).into_iter().filter(|id| !kept.contains(id)).collect();
        self.withdraw(ledger, &gone);
        self.went_back = application::now_ns();
        gone.len()
    }

    pub(super) fn purge(&mut self, messages: Vec<StoredMessage>, from: i128) {
        self.purges.extend(messages.last().map(|last| (last.sequence, from)));
        self.purged.extend(messages);
    }

    /// All that the stream ever held.
    pub(super) fn with_purged(&mut self, messages: Vec<StoredMessage>) -> Vec<StoredMessage> {
        let mut all = std::mem::take(&mut self.purged);
        all.extend(messages);
        all
    }

    /// Whether the message of this sequence was dropped before `instant`.
    pub(super) fn is_gone(&self, sequence: u64, instant: i128) -> bool {
        self.purges.iter().any(|(last, from)| sequence <= *last && *from <= instant)
    }

    /// The end of the run: an order to discard without an answer was obeyed where its row is gone.
    pub(super) fn close(&mut self, ledger: &ExpectedEvents, database: &Path) {
        let left: HashSet<String> = ids(database, "SELECT event_id FROM outbox_events").into_iter().collect();
        let gone: Vec<String> = self.unsure.drain(..).filter(|id| !left.contains(id)).collect();
        self.withdraw(ledger, &gone);
    }

    fn withdraw(&mut self, ledger: &ExpectedEvents, ids: &[String]) {
        for id in ids {
            ledger.remove(id);
            self.forgotten.insert(id.clone());
        }
    }

    /// Everything that is wrong with the stream, in words.
    pub(super) fn judge(&self, ledger: &ExpectedEvents, stream: Vec<StoredMessage>) -> Vec<String> {
        let mut wrong = Vec::new();
        // by event and message id: the newest sequence
        let mut copies: HashMap<String, HashMap<String, u64>> = HashMap::new();
        let mut owed = Vec::new();
        for mut message in stream {
            let id = message.header("ce-id").to_owned();
            if let Some(told) = self.discarded.get(&id) {
                if message.stored_ns > *told {
                    let at = [message.stored_ns, *told].map(|instant| self.second(instant));
                    wrong.push(format!("{id} was stored at {}, and discarded at {}", at[0], at[1]));
                }
                continue;
            }
            if self.forgotten.contains(&id) {
                continue;
            }
            let known = copies.entry(id).or_default();
            let before = known.insert(message.header("Nats-Msg-Id").to_owned(), message.sequence);
            // a replay has a message id of its own; a second copy under the same id is nobody's order, unless the first one
            // could not be found any more
            let is_second = before.is_some_and(|first| !self.is_gone(first, message.stored_ns));
            if is_second || (before.is_none() && known.len() == 1) {
                message.payload = data(&message);
                owed.push(message);
            }
        }
        wrong.extend(self.broken_pauses(ledger, &owed));
        for (id, times) in &self.replayed {
            if copies.get(id).is_none_or(|known| known.len() <= *times) {
                wrong.push(format!("{id} was replayed {times} times, and the stream holds {:?}", copies.get(id)));
            }
        }
        wrong.extend(self.compare(ledger, &owed));
        wrong
    }

    fn compare(&self, ledger: &ExpectedEvents, owed: &[StoredMessage]) -> Vec<String> {
        let issued = ledger.entries();
        let proof = DeliveryReport::check(ledger, owed);
        let ordered = |id: &&String| !self.unordered.contains(&issued[*id].aggregate);
        let kinds: [(&str, Vec<&String>); 4] = [
            ("lost", proof.lost.iter().collect()),
            ("there twice", proof.duplicated.iter().collect()),
            ("out of order", proof.out_of_order.iter().filter(ordered).collect()),
            ("not what was committed", proof.altered.iter().collect()),
        ];
        let told = &|what, id: &String| format!("{id} of {} is {what}", self.second(issued[id].committed_ns));
        let wrong = kinds.into_iter().flat_map(|(what, ids)| ids.into_iter().map(move |id| told(what, id)));
        wrong.chain(proof.unexpected.iter().map(|id| format!("nobody committed {id}"))).collect()
    }

    fn broken_pauses(&self, ledger: &ExpectedEvents, owed: &[StoredMessage]) -> Vec<String> {
        let issued = ledger.entries();
        let passed = |message: &&StoredMessage| {
            let committed = issued.get(message.header("ce-id")).map_or(i128::MIN, |event| event.committed_ns);
            self.pauses.iter().any(|(from, to)| committed > *from && message.stored_ns < *to)
        };
        let told = |message: &StoredMessage| {
            format!("{} was stored at {}, during a pause", message.header("ce-id"), self.second(message.stored_ns))
        };
        owed.iter().filter(passed).map(told).collect()
    }
}

impl fmt::Display for Books {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (discarded, forgotten, pauses) = (self.discarded.len(), self.forgotten.len(), self.pauses.len());
        write!(f, "{discarded} discarded, {forgotten} forgotten, {} replayed, {pauses} pauses", self.replayed.len())
    }
}

/// One column of texts.
pub(super) fn ids(database: &Path, query: &str) -> Vec<String> {
    let connection = application::open(database).expect("open");
    let mut statement = connection.prepare(query).expect("readable");
    let rows = statement.query_map([], |row| row.get(0)).expect("readable");
    rows.map(|id| id.expect("a text")).collect()
}

/// The application's JSON: the body, or the data of a structured CloudEvent.
fn data(message: &StoredMessage) -> bytes::Bytes {
    if message.header("Content-Type") != "application/cloudevents+json" {
        return message.payload.clone();
    }
    #[derive(serde::Deserialize)]
    struct Structured<'a> {
        #[serde(borrow)]
        data: &'a serde_json::value::RawValue,
    }
    let event: Structured<'_> = serde_json::from_slice(&message.payload).expect("a structured event");
    bytes::Bytes::copy_from_slice(event.data.get().as_bytes())
}

mod tests {
    use outboxd_lab::application::{Application, EventGenerator, NewEvent};
    use outboxd_lab::workdir::Workdir;

    use super::*;

    /// What the stream holds of an event, stored so many nanoseconds after the epoch.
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
    fn a_broken_promise_is_seen() {
        let dir = Workdir::new("books").expect("a folder");
        let (database, ledger) = (dir.path().join("app.db"), ExpectedEvents::default());
        let table = "CREATE TABLE outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json)";
        rusqlite::Connection::open(&database).expect("a database").execute_batch(table).expect("a table");
        let events = EventGenerator::new("a", 3).take(3);
        let mut application = Application::open(&database, &dir.path().join("record"), &ledger).expect("open");
        application.commit(&events).expect("committed");
        let late = application::now_ns();
        let stream = || events.iter().map(|event| stored(event, &event.event_id, late)).collect::<Vec<_>>();
        let id = &events[0].event_id;
        let wrong = |books: &Books, stream| books.judge(&ledger, stream).len();

        let mut books = Books::default();
        assert_eq!(wrong(&books, stream()), 0);
        assert_eq!(wrong(&books, stream().split_off(1)), 1, "lost");
        assert_eq!(wrong(&books, [stream(), stream().split_off(2)].concat()), 1, "twice under one message id");
        books.purge(stream(), late);
        assert_eq!(wrong(&books, [stream(), stream()].concat()), 0, "the first copies were purged");
        books = Books::default();
        let again = vec![stored(&events[0], "a:r1", late)];
        assert_eq!(wrong(&books, [stream(), again.clone()].concat()), 0, "a replay");
        books.replayed.insert(id.clone(), 1);
        assert_eq!((wrong(&books, stream()), wrong(&books, [stream(), again].concat())), (1, 0), "a replay is owed");
        books.pauses.push((0, late + 1));
        assert_eq!(wrong(&books, stream()), 4, "three were published during a pause");
        books.pauses.clear();
        books.discard(&ledger, id, late - 1);
        assert_eq!(wrong(&books, stream()), 1, "published after it was discarded");
        books.discard(&ledger, id, late);
        assert_eq!(wrong(&books, stream()), 0, "stored before the answer");
    }
}
