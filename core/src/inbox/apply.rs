//! Applies batches of inbound messages, writing dedupe records, handler changes and the position in one transaction.
//!
//! # Invariants
//!
//! - A dedupe record and its handler's changes commit together or not at all.
//! - A failed handler leaves no changes behind and does not affect other messages in the batch.
//! - Handler failures are counted only in this module.
//! - Messages are processed in stream order. A batch changes nothing if it belongs to another stream or does not
//!   continue from the recorded position.
//! - An event waits as long as an earlier event of its aggregate is waiting.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};

use crate::event::Millis;
use crate::inbox::handlers::{self, Handler, Handlers, Place, Post, Trouble};
use crate::inbox::identity::{Cause, Event, Inbound, Routes, identify, is_escaped, plain_key, processed_key};
use crate::inbox::letters::{self, Kept, Room};
use crate::inbox::position;
use crate::inbox::progress::{Action, InboxRules, LOOK_AGAIN, OwnEvents, Seen, Target, Unmatched, Verdict};
use crate::inbox::waiting::{self, Wait, Waiting};
use crate::limits;
use crate::relay::decide;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::Statements;
use crate::time;

/// The settings and handlers of one inbox, shared with the writer's jobs.
pub struct Inbox {
    pub rules: InboxRules,
    routes: Routes,
    handlers: Vec<Arc<dyn Handler>>,
    room: Room,
    /// The stream sequences of the previous durable consumer's emptied dead letters, loaded on first use.
    emptied: OnceLock<HashSet<i64>>,
}

impl std::fmt::Debug for Inbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inbox").field("rules", &self.rules).finish_non_exhaustive()
    }
}

impl Inbox {
    /// Creates an inbox with the configured handlers. SQL handlers must have been validated with
    /// [`crate::inbox::sql::check`].
    pub fn new(rules: InboxRules) -> Self {
        Self::with_handlers(rules, &Handlers::new())
    }

    /// Creates an inbox with additional handlers. If two patterns are equal, the configured handler wins.
    pub fn with_handlers(rules: InboxRules, custom: &Handlers) -> Self {
        let configured = rules.handlers.iter().map(|(pattern, action)| (pattern.as_str(), handlers::of(action)));
        let (patterns, handlers): (Vec<_>, Vec<_>) = configured.chain(custom.iter()).unzip();
        let routes = Routes::new(patterns);
        Self { rules, routes, handlers, room: Room::default(), emptied: OnceLock::new() }
    }

    /// Call after a rollback: the dead letters of that transaction no longer count against the limit.
    pub fn rolled_back(&self) {
        self.room.forget();
    }

    /// Whether any handler posts events to the application.
    pub fn posts_events(&self) -> bool {
        self.rules.handlers.iter().any(|(_, action)| matches!(action, Action::Post(_)))
    }

    /// Returns whether the message became an emptied dead letter. Such a message was never applied, however old it is.
    fn was_emptied(&self, conn: &Connection, seq: u64) -> Result<bool> {
        if self.emptied.get().is_none() {
            let _ = self.emptied.set(letters::emptied(conn, &self.rules.name)?);
        }
        Ok(self.emptied.get().is_some_and(|emptied| emptied.contains(&sql_seq(seq))))
    }

    /// Returns the endpoint for this event type, or `None` if it has no HTTP handler.
    pub fn target(&self, event_type: &str) -> Option<&Target> {
        // Custom handlers come after the configured ones, so their indexes are out of range here.
        match self.routes.find(event_type).and_then(|index| self.rules.handlers.get(index)) {
            Some((_, Action::Post(target))) => Some(target),
            _ => None,
        }
    }

    /// Returns the handler for an event type.
    pub fn handler(&self, event_type: &str) -> Option<&Arc<dyn Handler>> {
        self.routes.find(event_type).and_then(|index| self.handlers.get(index))
    }

    /// Returns the name under which this inbox's rows are stored, which is empty for the first inbox.
    pub(crate) fn name(&self) -> &str {
        if self.rules.is_first { "" } else { &self.rules.name }
    }

    /// Returns an event's dedupe key in the given format.
    fn key(&self, event: &Event<'_>, form: fn(&str, &str, &str) -> String) -> String {
        form(self.name(), &event.source, &event.event_id)
    }
}

/// All configured inboxes of a database, whether or not they are running.
#[derive(Clone, Debug, Default)]
pub struct Inboxes(Vec<Arc<Inbox>>);

impl Inboxes {
    /// Creates the inboxes from their settings, in configuration order, and adds the `custom` handlers to each. The
    /// database determines which inbox has unprefixed dedupe keys.
    pub fn new(conn: &Connection, rules: Vec<InboxRules>, custom: &Handlers) -> Result<Self> {
        let unprefixed = position::bare(conn, &rules)?;
        let inbox = |(index, rules)| {
            Arc::new(Inbox::with_handlers(InboxRules { is_first: unprefixed == Some(index), ..rules }, custom))
        };
        Ok(Self(rules.into_iter().enumerate().map(inbox).collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the inbox with this durable consumer.
    pub fn get(&self, durable: &str) -> Option<&Arc<Inbox>> {
        self.0.iter().find(|inbox| inbox.rules.durable == durable)
    }

    /// Returns the inbox responsible for a message that `durable` stored. A sole inbox is also responsible for the
    /// messages of former durable consumers.
    pub fn heir(&self, durable: &str) -> Option<&Arc<Inbox>> {
        if let [only] = self.0.as_slice() {
            return Some(only);
        }
        // An inbox whose durable consumer has changed keeps the original one as its name.
        self.get(durable).or_else(|| self.0.iter().find(|inbox| inbox.rules.name == durable))
    }
}

/// Messages from a stream, in delivery order.
#[derive(Clone, Debug)]
pub struct Batch {
    pub stream: Arc<str>,
    /// The creation time of the stream.
    pub stream_created: Arc<str>,
    /// The stream sequence of the message that was delivered before this batch.
    pub after: u64,
    /// Whether the consumer receives every message of the stream. If so, a gap in the sequences means that the stream
    /// dropped messages.
    pub whole: bool,
    pub messages: Arc<Vec<Inbound>>,
}

/// The result of a transaction. It is only valid once the transaction has committed.
#[derive(Debug, Default)]
pub struct Applied {
    /// One per message, in order. There are fewer if the transaction ran out of its time budget.
    pub verdicts: Vec<Verdict>,
    /// The number of messages without a handler, regardless of the `unmatched` setting.
    pub unmatched: u64,
    /// The number of messages that the stream dropped before they were delivered.
    pub missed: u64,
    /// The number of dead letters whose content was not stored because of the quota.
    pub emptied: u64,
    /// The aggregate and version of each handled event that has both.
    pub versions: Vec<(String, i64)>,
    /// The waiting events after this transaction.
    pub waiting: Waiting,
}

/// Applies the messages in `range`.
///
/// If `forced_failure` is set, no handler runs, and it is counted as a failure of each message instead.
///
/// # Errors
/// Returns [`StoreError::Conflict`] if the messages do not continue from the recorded position, and
/// [`StoreError::Refused`] if a handler rolled back the whole transaction. Any other error is a database failure that
/// no message caused.
pub fn apply(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    batch: &Batch,
    range: Range<usize>,
    forced_failure: Option<&str>,
    now: Millis,
) -> Result<Applied> {
    let rules = &inbox.rules;
    let mut acked = position::settled(tx, &rules.durable, &batch.stream_created)?;
    let previous = batch.messages[..range.start].iter().map(|message| message.stream_seq).fold(batch.after, u64::max);
    if previous > acked {
        let durable = &rules.durable;
        let message = format!("durable {durable} is at sequence {acked}, but this batch continues from {previous}");
        return Err(StoreError::Conflict(message));
    }
    let expired = position::forgotten(tx, rules, &batch.stream_created, now)?;
    let dead = position::DeadBeforeUpgrade::read(tx, &rules.durable)?;
    let mut job = Job::new(tx, inbox, Arc::clone(&batch.stream), now)?;
    let (mut verdicts, mut seen) = (Vec::with_capacity(range.len()), Seen::default());
    for message in &batch.messages[range] {
        let seq = message.stream_seq;
        if seq <= acked {
            verdicts.push(Verdict::Duplicate);
            continue;
        }
        job.applied.missed += if batch.whole { seq - acked - 1 } else { 0 };
        let is_expired =
            seq <= expired.stream_seq && message.stored_at < expired.stored_at && !inbox.was_emptied(tx, seq)?;
        let is_repeat = is_expired || dead.contains(message);
        verdicts.push(if is_repeat { Verdict::Duplicate } else { job.one(message, None, forced_failure.map(Err))? });
        acked = seq;
        seen = Seen { stream_seq: seq, stored_at: message.stored_at };
        if job.is_long() {
            break;
        }
    }
    position::advance(tx, rules, &batch.stream_created, acked, seen)?;
    job.done(verdicts)
}

/// The result of a waiting event's HTTP delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Posted {
    pub id: i64,
    /// Success, or the reason for the failure. `None` if the event no longer has an HTTP handler, in which case it is
    /// retried with its current handler.
    pub outcome: Option<std::result::Result<(), String>>,
}

/// Returns the ids of up to `limit` rows above `after` that are ready for HTTP delivery. Use [`message_to_deliver`] to
/// load one.
pub fn to_post(conn: &Connection, inbox: &Inbox, after: i64, limit: usize) -> Result<Vec<i64>> {
    waiting::to_post(conn, inbox.name(), after, limit)
}

/// Loads a message for HTTP delivery. Returns `None` if it is no longer ready for delivery.
pub fn message_to_post(conn: &Connection, id: i64) -> Result<Option<Inbound>> {
    Ok(waiting::one(conn, id)?.filter(|due| due.is_to_post).map(|due| due.message))
}

/// Records the `completed` HTTP deliveries, then retries the waiting events that are due, including those that were
/// just unblocked.
///
/// Processes at most `limit` events in total. `forced_failure` and the errors are as for [`apply`].
pub fn try_waiting(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    completed: &[Posted],
    limit: usize,
    forced_failure: Option<&str>,
    now: Millis,
) -> Result<Applied> {
    let mut job = Job::new(tx, inbox, "".into(), now)?;
    let mut verdicts = Vec::new();
    waiting::bound(tx, inbox.name(), now)?;
    let hold = inbox.rules.hold;
    // With `block_on_dead` this scans all dead letters, so it only runs when there is no other work.
    if !hold || completed.is_empty() && waiting::due(tx, inbox.name(), now)?.is_none() {
        waiting::release_decided(tx, inbox.name(), hold)?;
    }
    for Posted { id, outcome } in completed.iter().take(limit) {
        // Another daemon may have processed the row.
        let Some(row) = waiting::one(tx, *id)? else { continue };
        job.stream = row.stream.into();
        let outcome = outcome.as_ref().map(|outcome| outcome.as_ref().copied().map_err(String::as_str));
        verdicts.push(job.one(&row.message, Some((row.id, row.failures)), forced_failure.map(Err).or(outcome))?);
    }
    while verdicts.len() < limit
        && !job.is_long()
        && let Some(due) = waiting::due(tx, inbox.name(), now)?
    {
        job.stream = due.stream.into();
        verdicts.push(job.one(&due.message, Some((due.id, due.failures)), forced_failure.map(Err))?);
    }
    job.done(verdicts)
}

/// Whether this is the empty message that a stream with `subject_delete_marker_ttl` stores when it removes the last message
/// of a subject.
fn is_delete_marker(message: &Inbound) -> bool {
    message.payload.is_empty() && message.headers.iter().any(|(name, _)| name == "Nats-Marker-Reason")
}

/// Converts a stream sequence to an SQLite integer.
pub(crate) fn sql_seq(seq: u64) -> i64 {
    i64::try_from(seq).unwrap_or(i64::MAX)
}

/// The work of one transaction for one inbox.
pub(crate) struct Job<'a> {
    tx: &'a Transaction<'a>,
    inbox: &'a Inbox,
    stream: Arc<str>,
    now: Millis,
    stamp: String,
    began: Instant,
    /// Whether any event is waiting. If not, the check per aggregate is skipped.
    waits: bool,
    /// Whether the application has triggers on the tables that built-in handlers write. `RAISE(FAIL)` in a trigger
    /// keeps the statement's earlier changes.
    has_triggers: bool,
    /// The counters collected so far. [`Self::finish`] fills in the rest.
    applied: Applied,
}

/// Removes the progress handler when dropped, so that it cannot affect the next job even if the handler panics.
struct Bound<'a>(&'a Connection);

impl Drop for Bound<'_> {
    fn drop(&mut self) {
        // This only fails if SQLite was built without progress handlers, in which case none is installed.
        let _ = self.0.progress_handler(0, None::<fn() -> bool>);
    }
}

/// The result of one attempt to handle an event.
type Tried = std::result::Result<Verdict, Trouble>;

impl<'a> Job<'a> {
    pub(crate) fn new(tx: &'a Transaction<'a>, inbox: &'a Inbox, stream: Arc<str>, now: Millis) -> Result<Self> {
        const TRIGGERS: &str = "SELECT EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'trigger'
            AND lower(tbl_name) IN ('processed_events', 'inbox_events', 'assets'))";
        let waits = waiting::any(tx, inbox.name(), None)?;
        let has_triggers = tx.one(TRIGGERS, [], |row| row.get(0)).step("check for triggers")?;
        Ok(Self {
            tx,
            inbox,
            stream,
            now,
            stamp: time::text(now),
            began: Instant::now(),
            waits,
            has_triggers,
            applied: Applied::default(),
        })
    }

    fn is_long(&self) -> bool {
        self.began.elapsed() > limits::INBOX_HOLD
    }

    fn done(self, verdicts: Vec<Verdict>) -> Result<Applied> {
        position::count(self.tx, &self.inbox.rules.durable, &verdicts, self.applied.missed)?;
        let waiting = waiting::summary(self.tx, self.inbox.name())?;
        Ok(Applied { verdicts, waiting, ..self.applied })
    }

    /// Processes one message.
    ///
    /// `row` holds the row id and failure count if the message is already waiting. If the result is `known`, from an
    /// HTTP delivery or a forced failure, the handler does not run.
    fn one(
        &mut self,
        message: &Inbound,
        row: Option<(i64, u32)>,
        known: Option<std::result::Result<(), &str>>,
    ) -> Result<Verdict> {
        let event = identify(message);
        let aggregate = event.as_ref().ok().and_then(waiting::lane);
        let result = match &event {
            Err(_) if is_delete_marker(message) => Ok(Verdict::Skipped),
            Err(cause) => Ok(Verdict::Dead(cause.clone())),
            Ok(event) => match self.route(event) {
                Err(disposition) => Ok(disposition),
                Ok(_) if row.is_none() && self.is_behind(aggregate.as_deref())? => {
                    let reason = "an earlier event of its aggregate is waiting".to_owned();
                    let wait = Wait { until: None, failures: 0, reason, letter: None };
                    return self.wait(message, None, aggregate.as_deref(), wait);
                }
                Ok(handler) => match known {
                    Some(Err(reason)) => Err(Trouble::own(reason)),
                    Some(Ok(())) => self.attempt(message, event, &Post { is_taken: true })?,
                    None => self.attempt(message, event, &*handler)?,
                },
            },
        };
        let (id, failures) = row.map_or((None, 0), |(id, failures)| (Some(id), failures));
        let later =
            |after: Duration| Some(self.now.saturating_add(after.as_millis().try_into().unwrap_or(Millis::MAX)));
        let outcome = match result {
            Ok(disposition) => Ok(disposition),
            Err(Trouble::Blocked(reason)) => Err(Wait { until: later(LOOK_AGAIN), failures, reason, letter: None }),
            Err(Trouble::Post) => {
                Err(Wait { until: Some(waiting::TO_POST), failures, reason: String::new(), letter: None })
            }
            Err(Trouble::Own(reason)) => match self.inbox.rules.patience.after_failure(failures, &reason) {
                Ok(after) => Err(Wait { until: later(after), failures: failures + 1, reason, letter: None }),
                Err(cause) => Ok(Verdict::Dead(cause)),
            },
            Err(Trouble::Store(error)) => return Err(error),
        };
        let disposition = match outcome {
            Ok(disposition) => disposition,
            Err(wait) => return self.wait(message, id, aggregate.as_deref(), wait),
        };
        if let Verdict::Dead(cause) = &disposition {
            let blocks_aggregate = self.inbox.rules.hold && aggregate.is_some();
            let letter = self.bury(message, event.as_ref().ok(), cause, blocks_aggregate)?;
            if blocks_aggregate {
                let wait = Wait { until: None, failures, reason: cause.to_string(), letter };
                self.wait(message, id, aggregate.as_deref(), wait)?;
                return Ok(disposition);
            }
        }
        if let Some(id) = id {
            waiting::remove(self.tx, id)?;
        }
        let version = event.ok().and_then(|event| event.aggregate_version);
        let has_run = matches!(disposition, Verdict::Applied | Verdict::Stored | Verdict::Stale | Verdict::Unchanged);
        if let (true, Some(aggregate), Some(version)) = (has_run, aggregate, version) {
            self.applied.versions.push((aggregate, version));
        }
        Ok(disposition)
    }

    /// Returns the handler for an event, or its disposition if no handler should run.
    fn route(&mut self, event: &Event<'_>) -> std::result::Result<Arc<dyn Handler>, Verdict> {
        let rules = &self.inbox.rules;
        if rules.own_events == OwnEvents::Skip && !rules.own_source.is_empty() && event.source == rules.own_source {
            return Err(Verdict::Skipped);
        }
        if let Some(handler) = self.inbox.handler(&event.event_type) {
            return Ok(Arc::clone(handler));
        }
        self.applied.unmatched += 1;
        match rules.unmatched {
            Unmatched::Skip => Err(Verdict::Skipped),
            Unmatched::Store => Ok(handlers::of(&Action::Store)),
            Unmatched::Dead => Err(Verdict::Dead(Cause::Unmatched(event.event_type.to_string()))),
        }
    }

    fn is_behind(&self, aggregate: Option<&str>) -> Result<bool> {
        match aggregate {
            Some(aggregate) if self.waits => waiting::any(self.tx, self.inbox.name(), Some(aggregate)),
            _ => Ok(false),
        }
    }

    fn wait(&mut self, message: &Inbound, id: Option<i64>, aggregate: Option<&str>, wait: Wait) -> Result<Verdict> {
        let wait = Wait { reason: decide::reason(&wait.reason), ..wait };
        waiting::keep(self.tx, self.inbox.name(), id, aggregate, (&self.stream, message), &wait)?;
        self.waits = true;
        Ok(Verdict::Waiting(wait.reason))
    }

    /// Writes the dedupe record and runs the handler, atomically.
    pub(crate) fn attempt(&self, message: &Inbound, event: &Event<'_>, handler: &dyn Handler) -> Result<Tried> {
        let key = self.inbox.key(event, processed_key);
        let run_once = || {
            let is_new = self.remember(&key, event)?;
            if is_new { self.run(message, event, handler) } else { Ok(Ok(Verdict::Duplicate)) }
        };
        if handler.is_one_statement() && !self.has_triggers {
            // A failed statement rolls itself back, so only the dedupe record has to be removed.
            let result = run_once()?;
            if result.is_err() {
                const DELETE: &str = "DELETE FROM processed_events WHERE event_id = ?1";
                self.tx.change(DELETE, [&key]).step("delete a dedupe record")?;
            }
            return Ok(result);
        }
        self.tx.change("SAVEPOINT outboxd_message", []).step("create the savepoint for a message")?;
        let result = run_once()?;
        if result.is_err() {
            self.tx.change("ROLLBACK TO outboxd_message", []).step("roll back a message")?;
        }
        self.tx.change("RELEASE outboxd_message", []).step("release the savepoint for a message")?;
        Ok(result)
    }

    fn place<'b>(&'b self, message: &'b Inbound) -> Place<'b> {
        Place { rules: &self.inbox.rules, stream: &self.stream, message, stamp: &self.stamp }
    }

    /// Runs the handler, interrupting its statements after [`limits::HANDLER_TIMEOUT`].
    fn run(&self, message: &Inbound, event: &Event<'_>, handler: &dyn Handler) -> Result<Tried> {
        /// The number of SQLite VM instructions between two clock checks, which take a fraction of a millisecond.
        const STEPS: i32 = 10_000;
        let began = Instant::now();
        let is_timed_out = move || began.elapsed() > limits::HANDLER;
        self.tx.progress_handler(STEPS, Some(is_timed_out)).step("set the timeout of a handler")?;
        let guard = Bound(self.tx);
        let outcome = handler.apply(self.tx, event, &self.place(message));
        drop(guard);
        let stopped = || format!("the handler of type {:?} was stopped after {:?}", event.event_type, limits::HANDLER);
        let result = match outcome {
            // A full disk also rolls the transaction back, but the handler is not to blame for that.
            Err(Trouble::Store(error)) => return Err(error),
            Err(_) if is_timed_out() => Err(Trouble::Own(stopped())),
            result => result,
        };
        if self.tx.is_autocommit() {
            // ON CONFLICT ROLLBACK, RAISE(ROLLBACK) or an interrupted write has rolled back the other messages too.
            let rolled_back =
                || format!("the handler of type {:?} rolled the whole transaction back", event.event_type);
            return Err(StoreError::Refused(if is_timed_out() { stopped() } else { rolled_back() }));
        }
        Ok(result)
    }

    /// Writes the dedupe record. Returns `false` if the event is a duplicate.
    ///
    /// Two older key formats also count as duplicates: the bare id that a classic consumer wrote, and the key with an
    /// unescaped source. A current record of a different event can have the same key. Current records are recognized by
    /// their timestamp, which ends in `Z` but has no `T`.
    fn remember(&self, key: &str, event: &Event<'_>) -> Result<bool> {
        const OLDER: &str = "SELECT 1 FROM processed_events WHERE event_id = ?1
            AND processed_at NOT GLOB '????-??-?? ??:??:??.???Z'";
        const INSERT: &str = "INSERT INTO processed_events (event_id, processed_at) VALUES (?1, ?2 || 'Z') ON CONFLICT (event_id) DO NOTHING";
        if self.tx.change(INSERT, (key, &self.stamp)).step("write a dedupe record")? == 0 {
            return Ok(false);
        }
        let exists = |key: &str| self.tx.exists(OLDER, [key]).step("look up an older dedupe record");
        // The new record is kept even if an older one exists, because the two are equivalent.
        let is_older = is_escaped(&event.source) && exists(&self.inbox.key(event, plain_key))?
            || self.inbox.rules.is_first && !event.source.is_empty() && exists(&event.event_id)?;
        Ok(!is_older)
    }

    /// Stores as much of a dead letter as the quota allows, and returns its id. One that blocks its aggregate always
    /// gets a row.
    fn bury(
        &mut self,
        message: &Inbound,
        event: Option<&Event<'_>>,
        cause: &Cause,
        blocks_aggregate: bool,
    ) -> Result<Option<i64>> {
        let retained = self.inbox.room.take(self.tx, message, self.now)?;
        let is_emptied = retained != Kept::Whole;
        self.applied.emptied += u64::from(is_emptied);
        if retained == Kept::Nothing && !blocks_aggregate {
            return Ok(None);
        }
        let reason = decide::reason(&cause.to_string());
        letters::insert(self.tx, &self.place(message), event, Some(&reason), is_emptied).map(Some)
    }
}

#[cfg(test)]
#[path = "apply_tests.rs"]
mod tests;
