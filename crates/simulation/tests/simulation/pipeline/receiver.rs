//! The receiving daemon, which mirrors `src/inbox/consumer.rs` and `src/nats/consume/session.rs`.
//!
//! Its handler appends the event's id to the table `effects`, and fails for the ids in the table `failing`. An event
//! that is stored for the application counts as an effect too.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use outboxd_copy::TableCopier;
use outboxd_event::Millis;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::apply::{InboundBatch, session};
use outboxd_inbox::consumer::{
    ConsumerEffect, ConsumerEnv, ConsumerInput, ConsumerJob, ConsumerStateMachine, ConsumerWork,
};
use outboxd_inbox::handlers::Handlers;
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_inbox::rules::start::{self, Progress, Start, StartPolicy, StartReason, StreamFacts, StreamReads};
use outboxd_inbox::store::replay;
use outboxd_inbox::types::{Backlog, HandlerAction, HandlerRetryPolicy, InboxSettings, MessageMarker, OwnEventsPolicy};

use super::super::daemon::{disk_full, millis};
use super::super::database::Database;
use super::super::simulator::START_TIME;
use super::history::CopyId;
use super::plan::{EffectKind, Settings};
use super::server::{STREAM, Stream};
use super::simulator::{NOBODY, Owner, Simulator};

pub(super) const HANDLED_TYPE: &str = "order.updated";
/// The event type whose handler is added later.
pub(super) const LATER_TYPE: &str = "order.created";

/// The name of the inbox, and of its first durable consumer.
pub(super) const NAME: &str = "hub";
const MAX_OPEN_BATCHES: usize = 2;

/// The session that has delivered a batch, and the sequences of the batch.
type Receipt = (Owner, Vec<u64>);

pub(super) struct Receiver {
    pub(super) process: Owner,
    pub(super) writes_to_fail: i64,
    pub(super) inbox: Inbox,
    machine: ConsumerStateMachine<Receipt>,
    session: Option<Session>,
    /// The number of batches that the consumer holds.
    open_batches: usize,
    /// The messages whose results the inbox has committed.
    processed: BTreeSet<CopyId>,
}

struct Session {
    id: Owner,
    stream_created: Arc<str>,
    backlog: Backlog,
    /// The last sequence that was delivered. `None` until the start is recorded.
    delivered: Option<u64>,
    /// The timestamp of the last message that was delivered.
    last_stored_at: Option<i64>,
}

pub(super) fn create_database(seed: u64) -> Database {
    const SQL: &str = "CREATE TABLE IF NOT EXISTS effects (event_id TEXT NOT NULL);
        CREATE TABLE IF NOT EXISTS failing (event_id TEXT PRIMARY KEY);
        CREATE TABLE IF NOT EXISTS new_letters (event_id TEXT, reason TEXT);
        CREATE TEMP TRIGGER IF NOT EXISTS observe AFTER INSERT ON inbox_events WHEN NEW.source = 'plant-a' BEGIN
            INSERT INTO effects SELECT NEW.event_id WHERE NEW.state = 'stored';
            INSERT INTO new_letters SELECT NEW.event_id, NEW.reason WHERE NEW.state = 'dead';
        END";
    let database = Database::new(seed, START_TIME);
    database.conn().execute_batch(SQL).expect("the tables are created");
    database
}

fn handler(event_type: &str) -> (String, HandlerAction) {
    const SQL: &str = "INSERT INTO effects VALUES (iif(:event_id IN failing, NULL, :event_id))";
    (event_type.into(), HandlerAction::Sql { statements: SQL.into(), foreign_keys: true })
}

impl Receiver {
    pub(super) fn new(settings: Settings) -> Self {
        let settings = InboxSettings {
            durable: NAME.into(),
            name: NAME.into(),
            has_unprefixed_keys: true,
            own_source: NAME.into(),
            own_events: OwnEventsPolicy::Skip,
            unmatched: settings.unmatched,
            on_failed: settings.on_failed,
            retry: HandlerRetryPolicy::new(2),
            dedupe_retention: Duration::from_millis(settings.retention.unwrap_or(0).unsigned_abs()),
            handlers: vec![handler(HANDLED_TYPE)],
            filter_subjects: Vec::new(),
        };
        Self {
            process: NOBODY,
            writes_to_fail: 0,
            inbox: Inbox::new(settings, &Handlers::new(), &TableCopier),
            machine: ConsumerStateMachine::default(),
            session: None,
            open_batches: 0,
            processed: BTreeSet::new(),
        }
    }

    pub(super) fn reconfigure(&mut self, change: impl FnOnce(&mut InboxSettings)) {
        let mut settings = self.inbox.settings.clone();
        change(&mut settings);
        self.inbox = Inbox::new(settings, &Handlers::new(), &TableCopier);
    }

    pub(super) fn add_handler(&mut self) {
        self.reconfigure(|settings| settings.handlers = vec![handler(HANDLED_TYPE), handler(LATER_TYPE)]);
    }

    pub(super) fn session_id(&self) -> Owner {
        self.session.as_ref().map_or(NOBODY, |session| session.id)
    }
}

impl Simulator {
    pub(super) fn start_receiver(&mut self) {
        self.log(|| "receiver: starts".into());
        self.receiver.process = self.next_id();
        self.step_consumer(ConsumerInput::Start);
        self.reconnect_receiver();
    }

    pub(super) fn crash_receiver(&mut self, downtime: Millis) {
        let receiver = &mut self.receiver;
        if std::mem::replace(&mut receiver.process, NOBODY) == NOBODY {
            return;
        }
        receiver.machine = ConsumerStateMachine::default();
        receiver.session = None;
        receiver.open_batches = 0;
        self.after(downtime, NOBODY, Self::start_receiver);
    }

    pub(super) fn end_session(&mut self) {
        if self.receiver.session.take().is_some() {
            self.reconnect_receiver();
        }
    }

    fn reconnect_receiver(&mut self) {
        let delay = self.rng.between(10, 1_000);
        let process = self.receiver.process;
        self.after(delay, process, move |simulator| simulator.perform(EffectKind::Start, process, Self::start_session));
    }

    fn start_session(&mut self) {
        // A session does not wait for ever for the batches of its predecessor.
        let can_start = self.is_server_up() && (self.receiver.open_batches == 0 || self.rng.one_in(2));
        let id = self.next_id();
        let Some(stream) = self.server.stream.as_ref().filter(|_| can_start) else { return self.reconnect_receiver() };
        let known = session::read_recorded(self.inbox.conn(), &self.receiver.inbox).expect("the position is read");
        let recorded = known.progress;
        let Start { progress, reason, .. } = self.decide_start(stream, recorded.as_ref());
        let backlog = Backlog { first_seq: stream.first_seq(), last_seq: stream.last_seq };
        let stream_created = stream.created.as_str().into();
        self.receiver.session = Some(Session { id, stream_created, backlog, delivered: None, last_stored_at: None });
        let after = progress.position.acked_seq;
        if known.former_durable.is_some() || recorded.as_ref() != Some(&progress) {
            let written = self.inbox.write(|tx| session::write_progress(tx, &self.receiver.inbox, &progress));
            written.expect("the position is written");
        }
        if reason == StartReason::New && self.settings.is_only_new {
            self.oracle.on_began_after(stream, self.server_time());
        }
        self.oracle.on_session(stream, after, self.server.restore.is_some());
        self.corrupt_replay();
        let resumed =
            self.inbox.write(|tx| replay::resume(tx, &self.receiver.inbox.settings, None)).expect("the replay is read");
        let after = resumed.filter(|replay| replay.interruption.is_none()).map_or(after, |replay| replay.cursor);
        self.log(|| format!("receiver: starts a session after sequence {after}: {reason:?}"));
        self.perform_soon(EffectKind::Start, id, move |simulator| {
            simulator.receiver.session.as_mut().expect("the session is alive").delivered = Some(after);
            simulator.repeat_acks(after);
            simulator.request_pull();
        });
    }

    /// Removes the processed messages up to `position` from a work queue. The daemon repeats their acks after a lost
    /// connection. Otherwise its new consumer starts at the queue's first message, and they are acked as duplicates.
    fn repeat_acks(&mut self, position: u64) {
        let Some(stream) = self.server.stream.as_mut().filter(|_| self.settings.is_work_queue) else { return };
        let processed = &self.receiver.processed;
        stream.messages.retain(|seq, message| *seq > position || !processed.contains(&message.inbound.stored_at));
    }

    pub(super) fn decide_start(&self, stream: &Stream, recorded: Option<&Progress>) -> Start {
        let policy = StartPolicy { is_only_new: self.settings.is_only_new, server_position: None };
        let mut reads = StreamReads::new();
        loop {
            let facts = StreamFacts {
                name: STREAM,
                created: &stream.created,
                first_seq: stream.first_seq(),
                last_seq: stream.last_seq,
                now: Some(self.server_time()),
                reads: &reads,
            };
            let start = start::decide(recorded, facts, policy);
            let Some(seq) = start.wanted_read else { return start };
            reads.insert(seq, stream.from(seq).next().map(|message| MessageMarker::of(&message.inbound)));
        }
    }

    /// Delivers the stream's next messages, if the receiver has a session.
    pub(super) fn request_pull(&mut self) {
        if let Some(session) = &self.receiver.session {
            self.soon(session.id, Self::pull);
        }
    }

    fn pull(&mut self) {
        let is_first = self.receiver.session.as_ref().is_some_and(|session| session.last_stored_at.is_none());
        let is_replaying = is_first && self.running_replay().is_some();
        let (Some(stream), Some(session)) = (&self.server.stream, &mut self.receiver.session) else { return };
        let Some(previous_seq) = session.delivered else { return };
        if self.receiver.open_batches >= MAX_OPEN_BATCHES {
            return;
        }
        let is_stream_end_empty = previous_seq < stream.last_seq;
        let next = stream.from(previous_seq + 1).take(self.rng.pick(&[1, 3, 16]));
        let messages = Vec::from_iter(next.map(|message| message.inbound.clone()));
        let sequences = Vec::from_iter(messages.iter().map(|message| message.stream_seq));
        let last = messages.last();
        // An empty batch ends a replay whose remaining messages have been removed, and then the session.
        let is_replay_exhausted = last.is_none() && is_replaying;
        if last.is_none() && !is_replay_exhausted {
            let id = session.id;
            if !is_first && is_stream_end_empty {
                self.after(1_000, id, Self::restart_dry_replay);
            }
            return;
        }
        session.delivered = last.map(|last| last.stream_seq);
        let batch = InboundBatch {
            stream: STREAM.into(),
            stream_created: session.stream_created.clone(),
            previous_seq,
            previous_stored_at: last.and_then(|last| session.last_stored_at.replace(last.stored_at)),
            is_unfiltered: true,
            backlog: session.backlog,
            listed_by: None,
            messages: Arc::new(messages),
        };
        let receipt = (session.id, sequences);
        self.receiver.open_batches += 1;
        if is_replay_exhausted {
            self.after(100, receipt.0, Self::end_session);
        }
        self.step_consumer(ConsumerInput::Batch(self.corrupt_batch(batch), receipt));
        self.request_pull();
    }

    fn restart_dry_replay(&mut self) {
        if self.running_replay().is_some() {
            self.end_session();
        }
    }

    fn step_consumer(&mut self, input: ConsumerInput<Receipt>) {
        let monotonic = Duration::from_millis(self.now.unsigned_abs());
        let env = ConsumerEnv { now: self.system_time(), monotonic, has_http_handler: false };
        let process = self.receiver.process;
        for effect in self.receiver.machine.step(input, env) {
            match effect {
                ConsumerEffect::Write(job) => {
                    self.perform_soon(EffectKind::Apply, process, move |simulator| simulator.run_consumer_job(&job));
                }
                ConsumerEffect::Acknowledge(receipt, _) => self.acknowledge(receipt),
                ConsumerEffect::Abandon(..) => {
                    self.receiver.open_batches -= 1;
                    self.end_session();
                }
                ConsumerEffect::WakeAt(at) => {
                    let delay = millis(at.saturating_sub(monotonic));
                    self.after(delay, process, |simulator| simulator.step_consumer(ConsumerInput::Tick));
                }
                ConsumerEffect::Committed { .. } | ConsumerEffect::WriteFailed(_) | ConsumerEffect::Unsubscribe => {}
            }
        }
    }

    fn acknowledge(&mut self, (session, sequences): Receipt) {
        self.receiver.open_batches -= 1;
        let is_consumed = self.settings.is_work_queue && session == self.receiver.session_id();
        if let Some(stream) = self.server.stream.as_mut().filter(|_| is_consumed) {
            stream.messages.retain(|seq, _| !sequences.contains(seq));
        }
        self.request_pull();
    }

    fn run_consumer_job(&mut self, job: &ConsumerJob) {
        let now = self.system_time();
        self.corrupt_inbox();
        let is_replaying = self.running_replay().is_some();
        let result = if self.receiver.writes_to_fail > 0 {
            self.receiver.writes_to_fail -= 1;
            disk_full()
        } else {
            self.inbox.write(|tx| job.run(tx, &self.receiver.inbox, now, Duration::MAX))
        };
        if let (ConsumerWork::Apply { batch, range, .. }, Ok(result)) = (&job.work, &result) {
            for (message, disposition) in batch.messages[range.clone()].iter().zip(&result.dispositions) {
                self.log(|| format!("receiver: message {} is {disposition:?}", message.stream_seq));
                self.receiver.processed.insert(message.stored_at);
                if self.is_rolled_back(batch, message) {
                    self.oracle.on_outdated_batch();
                }
                match is_replaying {
                    true => self.oracle.on_replayed(message, disposition),
                    false => self.oracle.on_processed(message, disposition, self.now),
                }
            }
            if result.ended_replay.as_ref().is_some_and(|replay| replay.interruption.is_none()) {
                self.log(|| "receiver: the replay is complete".into());
                self.oracle.on_replay_complete();
            }
        }
        self.observe_effects();
        self.after(1, self.receiver.process, |simulator| simulator.step_consumer(ConsumerInput::Written(result)));
    }

    /// Returns whether the batch's stream ends before the message, or has another one at its sequence.
    fn is_rolled_back(&self, batch: &InboundBatch, message: &InboundMessage) -> bool {
        let stream = self.server.stream.as_ref().filter(|stream| stream.created == *batch.stream_created);
        let Some(stream) = stream else { return false };
        let stored = stream.messages.get(&message.stream_seq);
        message.stream_seq > stream.last_seq || stored.is_some_and(|it| it.inbound.stored_at != message.stored_at)
    }

    /// Reports the effects of the last transaction to the oracle.
    pub(super) fn observe_effects(&mut self) {
        let failed = self.query_inbox("SELECT event_id FROM new_letters WHERE reason GLOB 'gave up*'");
        for event_id in self.query_inbox("DELETE FROM new_letters RETURNING event_id") {
            self.log(|| format!("receiver: {event_id} is a dead letter"));
            self.make_handler_succeed(&event_id);
            self.oracle.on_dead_letter(&event_id, failed.contains(&event_id));
        }
        for event_id in self.query_inbox("SELECT event_id FROM effects ORDER BY rowid") {
            self.log(|| format!("receiver: applies {event_id}"));
            self.oracle.on_applied(&event_id);
        }
        self.query_inbox("DELETE FROM effects");
    }

    /// Wakes the consumer after an operator's command.
    pub(super) fn notify_consumer(&mut self) {
        if self.receiver.process != NOBODY {
            self.soon(self.receiver.process, |simulator| simulator.step_consumer(ConsumerInput::WaitingChanged));
        }
    }

    /// Runs a statement on the receiver's database, and returns its first column.
    pub(super) fn query_inbox(&self, sql: &str) -> Vec<String> {
        let mut statement = self.inbox.conn().prepare_cached(sql).expect(sql);
        statement.query_map([], |row| row.get(0)).and_then(Iterator::collect).expect(sql)
    }

    pub(super) fn make_handler_fail(&self, event_id: &str) {
        self.inbox.conn().execute("INSERT OR IGNORE INTO failing VALUES (?1)", [event_id]).expect("the id is stored");
    }

    pub(super) fn make_handler_succeed(&self, event_id: &str) {
        self.inbox.conn().execute("DELETE FROM failing WHERE event_id = ?1", [event_id]).expect("the id is removed");
    }
}
