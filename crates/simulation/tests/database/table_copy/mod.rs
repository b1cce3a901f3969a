//! The table handler, fed with the events of real captures.

mod binding;
mod deployment;
mod disturbances;
mod events;
pub(crate) mod generator;
mod hidden;
mod history;
mod random;
mod resync;
mod rules;
mod schemas;
mod sources;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::inline::backfill;
use outboxd_capture::{self as capture, CaptureOptions};
use outboxd_copy::TableCopier;
use outboxd_copy::handler::status::CopyStatus;
use outboxd_event::Millis;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::limits::INBOX_TRANSACTION_TIME;
use outboxd_inbox::apply::{self, ApplyResult, InboundBatch, session};
use outboxd_inbox::commands;
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_inbox::consumer::{ConsumerJob, ConsumerWork, Pace};
use outboxd_inbox::handlers::Handlers;
use outboxd_inbox::handlers::inboxes::{Inbox, Inboxes};
use outboxd_inbox::types::{
    Disposition, HandlerAction, HandlerRetryPolicy, InboxPosition, InboxSettings, MAX_RETRY_DELAY, MessageMarker,
    OnFailedPolicy, OwnEventsPolicy, TableTarget, UnmatchedPolicy,
};
use outboxd_store::schema;
use outboxd_store::schema::captures;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::Result;
use rusqlite::{Connection, Transaction};

use crate::capture::kinds::real_time;
use crate::support::{in_transaction, texts};

/// A database in memory, with outboxd's tables.
struct Site {
    conn: Connection,
    source: &'static str,
    /// The `seq` of the last event that was taken.
    taken: i64,
}

impl Site {
    fn new(source: &'static str, tables: &str) -> Self {
        let conn = Connection::open_in_memory().unwrap();
        connection::configure(&conn, Access::Write, &ConnectionSettings::default()).unwrap();
        let site = Self { conn, source, taken: 0 };
        site.write(|tx| schema::create(tx, source));
        site.run(tables);
        site
    }

    /// Creates a source with all its tables captured.
    fn captured(tables: &str) -> Self {
        let site = Self::new("site", tables);
        for table in capture::application_tables(&site.conn).unwrap() {
            site.capture(&table, CaptureOptions::default());
        }
        site
    }

    fn capture(&self, table: &str, options: CaptureOptions) {
        self.write(|tx| capture::inline::add(tx, "test", &CaptureOptions { table: table.into(), ..options }, false));
    }

    fn backfill(&self, table: &str) {
        let chunk =
            |tx: &Transaction<'_>| backfill::write_chunk(tx, "test", table, BackfillKind::Snapshot, Duration::ZERO);
        while !self.write(chunk).finished {}
    }

    fn write<T>(&self, work: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
        in_transaction(&self.conn, work).unwrap()
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
    }

    /// Runs statements, and returns the events since the last call.
    fn change(&mut self, sql: &str) -> Vec<InboundMessage> {
        self.run(sql);
        take_events(&self.conn, self.source, &mut self.taken)
    }

    fn dump(&self, query: &str) -> Vec<String> {
        dump(&self.conn, query).unwrap()
    }

    /// Returns the first column of a query.
    fn texts(&self, query: &str) -> Vec<String> {
        texts(&self.conn, query)
    }
}

/// Returns the events after the `seq` in `taken` as messages, and advances that.
fn take_events(outbox: &Connection, source: &str, taken: &mut i64) -> Vec<InboundMessage> {
    const SQL: &str = "SELECT seq, event_id, payload_json, coalesce(headers_json, '{}') FROM outbox_events
        WHERE seq > ?1 ORDER BY seq";
    let mut query = outbox.prepare(SQL).unwrap();
    let rows = query.query_map([*taken], |row| <(i64, String, String, String)>::try_from(row)).unwrap();
    let mut messages = Vec::new();
    for (seq, id, payload, headers) in rows.map(std::result::Result::unwrap) {
        let mut message = message(source, payload);
        message.headers.push("Nats-Msg-Id", &id);
        message.headers.push("Outboxd-Seq", &seq.to_string());
        for (name, value) in serde_json::from_str::<BTreeMap<String, String>>(&headers).unwrap() {
            message.headers.push(&name, &value);
        }
        *taken = seq;
        messages.push(message);
    }
    messages
}

/// Returns the rows of a query, sorted, with the storage class and all bits of each value.
fn dump(conn: &Connection, query: &str) -> rusqlite::Result<Vec<String>> {
    let mut statement = conn.prepare(query)?;
    let width = statement.column_count();
    let read =
        |row: &rusqlite::Row<'_>| Ok(format!("{:?}", (0..width).map(|at| row.get_ref_unwrap(at)).collect::<Vec<_>>()));
    let mut rows = statement.query_map([], read)?.collect::<rusqlite::Result<Vec<String>>>()?;
    rows.sort();
    Ok(rows)
}

/// Returns a time that is later than that of every event so far, and earlier than that of any other.
fn tick() -> Millis {
    let now = real_time() + 1;
    while real_time() <= now {
        std::thread::yield_now();
    }
    now
}

fn message(source: &str, payload: String) -> InboundMessage {
    let headers = [("ce-source", source)].into_iter().collect();
    InboundMessage { headers, payload: payload.into(), ..InboundMessage::default() }
}

/// A database with an inbox.
struct Receiver {
    site: Site,
    inbox: Inbox,
    seq: u64,
    now: Millis,
}

impl Receiver {
    /// Creates a receiver with one table handler for all events.
    fn new(tables: &str) -> Self {
        Self::with_target(tables, TableTarget::default())
    }

    fn with_target(tables: &str, target: TableTarget) -> Self {
        Self::with_handlers(tables, vec![("*".into(), HandlerAction::Table(target))])
    }

    fn with_handlers(tables: &str, handlers: Vec<(String, HandlerAction)>) -> Self {
        Self::named("hub", tables, handlers)
    }

    fn named(source: &'static str, tables: &str, handlers: Vec<(String, HandlerAction)>) -> Self {
        let settings = InboxSettings {
            durable: "hub".into(),
            name: "hub".into(),
            has_unprefixed_keys: true,
            own_source: source.into(),
            own_events: OwnEventsPolicy::Skip,
            unmatched: UnmatchedPolicy::Skip,
            on_failed: OnFailedPolicy::default(),
            retry: HandlerRetryPolicy::new(1),
            dedupe_retention: Duration::ZERO,
            handlers,
            filter_subjects: Vec::new(),
        };
        let stream = "EVENTS".into();
        let stream_created = "t".into();
        let start = InboxPosition { stream, stream_created, acked_seq: 0, last_seen: MessageMarker::default() };
        let site = Site::new(source, tables);
        let inbox = Inbox::new(settings, &Handlers::new(), &TableCopier);
        site.write(|tx| session::reset(tx, &inbox, &start));
        Self { site, inbox, seq: 0, now: 1_790_000_000_000 }
    }

    fn write(&self, work: impl FnOnce(&Transaction<'_>) -> Result<ApplyResult>) -> Vec<Disposition> {
        self.site.write(|tx| captures::suppressed(tx, || work(tx))).dispositions
    }

    /// Applies messages as one batch.
    fn apply(&mut self, messages: &[InboundMessage]) -> Vec<Disposition> {
        self.apply_after(self.seq, messages)
    }

    /// Applies the messages that follow the stream sequence `seq`. The stream has dropped any others before them.
    fn apply_after(&mut self, seq: u64, messages: &[InboundMessage]) -> Vec<Disposition> {
        let numbered = messages.iter().zip(seq + 1..);
        let batch = InboundBatch {
            backlog: Default::default(),
            listed_by: None,
            stream: "EVENTS".into(),
            stream_created: "t".into(),
            previous_seq: self.seq,
            previous_stored_at: None,
            is_unfiltered: true,
            messages: Arc::new(
                numbered.map(|(message, stream_seq)| InboundMessage { stream_seq, ..message.clone() }).collect(),
            ),
        };
        self.seq = if messages.is_empty() { self.seq } else { seq + messages.len() as u64 };
        let mut dispositions = Vec::new();
        // On a slow machine, a transaction ends before the batch does.
        while dispositions.len() < messages.len() {
            let range = dispositions.len()..messages.len();
            dispositions.extend(
                self.write(|tx| apply::apply(tx, &self.inbox, &batch, range, None, self.now, INBOX_TRANSACTION_TIME)),
            );
        }
        dispositions
    }

    /// Retries every waiting event once, and finishes the sweeps.
    fn retry(&mut self) {
        self.now += MAX_RETRY_DELAY.as_millis() as Millis;
        let mut blocked_after = Some(0);
        loop {
            let request = apply::retries::RetryRequest { blocked_after, limit: 100, ..Default::default() };
            let job = ConsumerJob { work: ConsumerWork::Retry(request), pace: Pace::Backlog, previous: None };
            let result = self.site.write(|tx| job.run(tx, &self.inbox, self.now, INBOX_TRANSACTION_TIME));
            blocked_after = result.blocked_after;
            if result.dispositions.is_empty() && !result.is_sweeping {
                return;
            }
        }
    }

    fn discard_waiting(&self) {
        let inboxes =
            Inboxes::new(&self.site.conn, vec![self.inbox.settings.clone()], &Handlers::default(), &TableCopier)
                .unwrap();
        for id in self.site.texts("SELECT id || '' FROM outboxd_inbox_waiting") {
            self.site.write(|tx| {
                commands::waiting::discard(
                    tx,
                    &inboxes,
                    &TableCopier,
                    &mut Default::default(),
                    WaitingId(id.parse().unwrap()),
                    self.now,
                )
            });
        }
    }

    /// Forgets what the inbox has cached, and continues after the stream sequence `seq`.
    fn restart(&mut self, seq: u64) {
        self.inbox = Inbox::new(self.inbox.settings.clone(), &Handlers::new(), &TableCopier);
        self.seq = seq;
    }

    /// Records that a source has written the table `t`, which an earlier release has allowed every source to do.
    fn add_earlier_writer(&self, source: &str) {
        self.site.run(&format!(
            "INSERT INTO outboxd_copy_tables (table_name, label, source, aggregate_type, has_events)
            VALUES ('t', '', '{source}', 't', 1)"
        ));
    }

    fn status(&self) -> CopyStatus {
        CopyStatus::read(&self.site.conn, self.now).unwrap().unwrap_or_default()
    }

    /// Returns why each table may differ.
    fn divergences(&self) -> Vec<String> {
        self.status().tables.into_iter().filter_map(|table| table.divergence).collect()
    }

    #[track_caller]
    fn assert_divergence(&self, expected: &str) {
        let found = self.divergences();
        assert!(found.first().is_some_and(|why| why.contains(expected)), "{found:?}");
    }

    /// Returns the reasons of the waiting events and the dead letters.
    fn problems(&self) -> Vec<String> {
        self.site.texts("SELECT reason FROM outboxd_inbox_waiting UNION ALL SELECT reason FROM inbox_events")
    }

    #[track_caller]
    fn assert_problem(&self, expected: &str) {
        let problems = self.problems();
        assert!(problems.first().is_some_and(|problem| problem.contains(expected)), "{problems:?}");
    }

    #[track_caller]
    fn assert_equals(&self, source: &Site, table: &str) {
        let query = format!("SELECT * FROM \"{}\"", table.replace('"', "\"\""));
        assert_eq!(self.problems(), [""; 0]);
        assert_eq!(self.site.dump(&query), source.dump(&query), "{table}");
    }
}
