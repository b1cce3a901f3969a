//! The inbox: dedupe record, effect and position of inbound messages, many of them in one transaction.
//!
//! Invariants: a dedupe record and its effect commit together, or neither · a message whose handler fails leaves
//! nothing behind and does not undo its neighbours · failures are counted here and nowhere else · messages are taken in
//! the order of the stream: a batch that does not follow on the recorded position changes nothing, and neither does one
//! of another stream · an event behind one of its aggregate that waits is kept until that one is settled.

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

/// One durable's rules with their handlers, checked against the schema. Shared with the jobs of the writer.
pub struct Inbox {
    pub rules: InboxRules,
    routes: Routes,
    handlers: Vec<Arc<dyn Handler>>,
    room: Room,
    /// Messages of which the durable before this one has kept only the place.
    emptied: OnceLock<HashSet<i64>>,
}

impl std::fmt::Debug for Inbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inbox").field("rules", &self.rules).finish_non_exhaustive()
    }
}

impl Inbox {
    /// With the handlers that the rules name. `Sql` statements are taken as they are: check them with
    /// [`crate::inbox::sql::check`] first.
    pub fn new(rules: InboxRules) -> Self {
        Self::with_handlers(rules, &Handlers::new())
    }

    /// With handlers of the caller's own. They come after the ones of the rules where two patterns are equal.
    pub fn with_handlers(rules: InboxRules, own: &Handlers) -> Self {
        let of_rules = rules.handlers.iter().map(|(pattern, action)| (pattern.as_str(), handlers::of(action)));
        let (patterns, handlers): (Vec<_>, Vec<_>) = of_rules.chain(own.iter()).unzip();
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

    /// Nobody has applied such a message, however old it is.
    fn was_emptied(&self, conn: &Connection, seq: u64) -> Result<bool> {
        if self.emptied.get().is_none() {
            let _ = self.emptied.set(letters::emptied(conn, &self.rules.name)?);
        }
        Ok(self.emptied.get().is_some_and(|emptied| emptied.contains(&sql_seq(seq))))
    }

    /// Where events of this type are posted; `None` where their handler does something else.
    pub fn target(&self, event_type: &str) -> Option<&Target> {
        // handlers of the caller's own come behind those of the rules
        match self.routes.find(event_type).and_then(|index| self.rules.handlers.get(index)) {
            Some((_, Action::Post(target))) => Some(target),
            _ => None,
        }
    }

    /// The handler of an event type.
    pub fn handler(&self, event_type: &str) -> Option<&Arc<dyn Handler>> {
        self.routes.find(event_type).and_then(|index| self.handlers.get(index))
    }

    /// Under which its records are kept; empty for the first one.
    pub(crate) fn name(&self) -> &str {
        if self.rules.is_first { "" } else { &self.rules.name }
    }

    /// The key of an event's dedupe record, in one of its forms.
    fn key(&self, event: &Event<'_>, form: fn(&str, &str, &str) -> String) -> String {
        form(self.name(), &event.source, &event.event_id)
    }
}

/// Every inbox of a database that has rules, running or not.
#[derive(Clone, Debug, Default)]
pub struct Inboxes(Vec<Arc<Inbox>>);

impl Inboxes {
    /// From the rules in the order of the configuration, each with the caller's own handlers too. The database knows
    /// which durable keeps its dedupe records under bare keys.
    pub fn new(conn: &Connection, rules: Vec<InboxRules>, own: &Handlers) -> Result<Self> {
        let bare = position::bare(conn, &rules)?;
        let inbox =
            |(index, rules)| Arc::new(Inbox::with_handlers(InboxRules { is_first: bare == Some(index), ..rules }, own));
        Ok(Self(rules.into_iter().enumerate().map(inbox).collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The inbox of a durable.
    pub fn get(&self, durable: &str) -> Option<&Arc<Inbox>> {
        self.0.iter().find(|inbox| inbox.rules.durable == durable)
    }

    /// The inbox for a message that a durable has kept. Where there is only one, it is also for what earlier durables
    /// have left.
    pub fn heir(&self, durable: &str) -> Option<&Arc<Inbox>> {
        if let [only] = self.0.as_slice() {
            return Some(only);
        }
        // an inbox that has got another durable since keeps the old one as its name
        self.get(durable).or_else(|| self.0.iter().find(|inbox| inbox.rules.name == durable))
    }
}

/// Messages of the stream, in the order in which they were delivered.
#[derive(Clone, Debug)]
pub struct Batch {
    pub stream: Arc<str>,
    /// Creation time of the stream.
    pub stream_created: Arc<str>,
    /// The message that was delivered before them.
    pub after: u64,
    /// The durable is for all that the stream holds: a hole in its sequences is messages that it has dropped.
    pub whole: bool,
    pub messages: Arc<Vec<Inbound>>,
}

/// What was done; true once the transaction is committed.
#[derive(Debug, Default)]
pub struct Applied {
    /// One for each message, in order; fewer where the transaction would have held the lock for long.
    pub verdicts: Vec<Verdict>,
    /// Messages that no handler was for, whatever the rule did with them.
    pub unmatched: u64,
    /// Messages that the stream dropped before they were delivered.
    pub missed: u64,
    /// Dead letters whose content was not kept, because there are too many.
    pub emptied: u64,
    /// Aggregate and version of each event that was applied and has one.
    pub versions: Vec<(String, i64)>,
    /// What waits now.
    pub waiting: Waiting,
}

/// Applies the messages of `range`.
///
/// With `blame` no handler runs: each message of the range fails with this reason, counted.
///
/// # Errors
/// Of the database as a whole, for which no message can be blamed; [`StoreError::Conflict`] where the messages do not
/// follow on the recorded position; [`StoreError::Refused`] where a handler rolled the whole transaction back.
pub fn apply(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    batch: &Batch,
    range: Range<usize>,
    blame: Option<&str>,
    now: Millis,
) -> Result<Applied> {
    let rules = &inbox.rules;
    let mut settled = position::settled(tx, &rules.durable, &batch.stream_created)?;
    let before = batch.messages[..range.start].iter().map(|message| message.stream_seq).fold(batch.after, u64::max);
    if before > settled {
        let durable = &rules.durable;
        let why = format!("durable {durable} stands at sequence {settled}, these messages follow on {before}");
        return Err(StoreError::Conflict(why));
    }
    let forgotten = position::forgotten(tx, rules, &batch.stream_created, now)?;
    let dead = position::DeadBeforeUpgrade::read(tx, &rules.durable)?;
    let mut job = Job::new(tx, inbox, Arc::clone(&batch.stream), now)?;
    let (mut verdicts, mut seen) = (Vec::with_capacity(range.len()), Seen::default());
    for message in &batch.messages[range] {
        let seq = message.stream_seq;
        if seq <= settled {
            verdicts.push(Verdict::Duplicate);
            continue;
        }
        job.applied.missed += if batch.whole { seq - settled - 1 } else { 0 };
        let is_forgotten =
            seq <= forgotten.stream_seq && message.stored_at < forgotten.stored_at && !inbox.was_emptied(tx, seq)?;
        let is_repeat = is_forgotten || dead.contains(message);
        verdicts.push(if is_repeat { Verdict::Duplicate } else { job.one(message, None, blame.map(Err))? });
        settled = seq;
        seen = Seen { stream_seq: seq, stored_at: message.stored_at };
        if job.is_long() {
            break;
        }
    }
    position::advance(tx, rules, &batch.stream_created, settled, seen)?;
    job.done(verdicts)
}

/// An event that waited and was posted to the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Posted {
    pub id: i64,
    /// It was taken, or has failed by this reason. `None`: no handler posts it any more, so it is tried like the others.
    pub outcome: Option<std::result::Result<(), String>>,
}

/// Events whose turn it is to be posted to the application, behind the row `after` and at most `most`.
/// [`message_to_post`] reads one.
pub fn to_post(conn: &Connection, inbox: &Inbox, after: i64, most: usize) -> Result<Vec<i64>> {
    waiting::to_post(conn, inbox.name(), after, most)
}

/// The message of one of them; `None` where it is not its turn any more.
pub fn message_to_post(conn: &Connection, id: i64) -> Result<Option<Inbound>> {
    Ok(waiting::one(conn, id)?.filter(|due| due.is_to_post).map(|due| due.message))
}

/// Settles those that were `posted`, then tries events again that wait and whose time has come: the successors of the
/// settled ones too. At most `most` together; `blame` as for [`apply`].
///
/// # Errors
/// As [`apply`].
pub fn try_waiting(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    posted: &[Posted],
    most: usize,
    blame: Option<&str>,
    now: Millis,
) -> Result<Applied> {
    let mut job = Job::new(tx, inbox, "".into(), now)?;
    let mut verdicts = Vec::new();
    waiting::bound(tx, inbox.name(), now)?;
    let hold = inbox.rules.hold;
    // with `hold` it looks at every dead letter: only where nothing else is to be done
    if !hold || posted.is_empty() && waiting::due(tx, inbox.name(), now)?.is_none() {
        waiting::release_decided(tx, inbox.name(), hold)?;
    }
    for Posted { id, outcome } in posted.iter().take(most) {
        // another daemon may have settled it
        let Some(row) = waiting::one(tx, *id)? else { continue };
        job.stream = row.stream.into();
        let outcome = outcome.as_ref().map(|outcome| outcome.as_ref().copied().map_err(String::as_str));
        verdicts.push(job.one(&row.message, Some((row.id, row.failures)), blame.map(Err).or(outcome))?);
    }
    while verdicts.len() < most
        && !job.is_long()
        && let Some(due) = waiting::due(tx, inbox.name(), now)?
    {
        job.stream = due.stream.into();
        verdicts.push(job.one(&due.message, Some((due.id, due.failures)), blame.map(Err))?);
    }
    job.done(verdicts)
}

/// Whether this is the empty message that a stream with `subject_delete_marker_ttl` stores when it removes the last message
/// of a subject.
fn is_delete_marker(message: &Inbound) -> bool {
    message.payload.is_empty() && message.headers.iter().any(|(name, _)| name == "Nats-Marker-Reason")
}

/// A stream sequence as SQLite keeps it.
pub(crate) fn sql_seq(seq: u64) -> i64 {
    i64::try_from(seq).unwrap_or(i64::MAX)
}

/// What one transaction does for one inbox.
pub(crate) struct Job<'a> {
    tx: &'a Transaction<'a>,
    inbox: &'a Inbox,
    stream: Arc<str>,
    now: Millis,
    stamp: String,
    began: Instant,
    /// Something waits: events may have to go behind it.
    waits: bool,
    /// The application has triggers where handlers write. RAISE(FAIL) keeps what its statement did until then.
    has_triggers: bool,
    /// What is counted and noted meanwhile; [`Self::done`] adds the rest.
    applied: Applied,
}

/// Takes the bound off a connection, also where the handler panics: the next job is another's.
struct Bound<'a>(&'a Connection);

impl Drop for Bound<'_> {
    fn drop(&mut self) {
        // fails only where the library is built without it, and then there is none
        let _ = self.0.progress_handler(0, None::<fn() -> bool>);
    }
}

/// The outcome of one try: what became of the event, or why its handler did nothing.
type Tried = std::result::Result<Verdict, Trouble>;

impl<'a> Job<'a> {
    pub(crate) fn new(tx: &'a Transaction<'a>, inbox: &'a Inbox, stream: Arc<str>, now: Millis) -> Result<Self> {
        const TRIGGERS: &str = "SELECT EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'trigger'
            AND lower(tbl_name) IN ('processed_events', 'inbox_events', 'assets'))";
        let waits = waiting::any(tx, inbox.name(), None)?;
        let has_triggers = tx.one(TRIGGERS, [], |row| row.get(0)).step("look for triggers")?;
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

    /// One message: a new one, or the one that waits in a row with so many failures. Its handler does not run where the
    /// outcome is known: it was posted and taken, or it has failed for a reason.
    fn one(
        &mut self,
        message: &Inbound,
        row: Option<(i64, u32)>,
        known: Option<std::result::Result<(), &str>>,
    ) -> Result<Verdict> {
        let event = identify(message);
        let lane = event.as_ref().ok().and_then(waiting::lane);
        let tried = match &event {
            Err(_) if is_delete_marker(message) => Ok(Verdict::Skipped),
            Err(cause) => Ok(Verdict::Dead(cause.clone())),
            Ok(event) => match self.route(event) {
                Err(verdict) => Ok(verdict),
                Ok(_) if row.is_none() && self.is_behind(lane.as_deref())? => {
                    let reason = "an earlier event of its aggregate waits".to_owned();
                    let wait = Wait { until: None, failures: 0, reason, letter: None };
                    return self.wait(message, None, lane.as_deref(), wait);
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
        let outcome = match tried {
            Ok(verdict) => Ok(verdict),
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
        let verdict = match outcome {
            Ok(verdict) => verdict,
            Err(wait) => return self.wait(message, id, lane.as_deref(), wait),
        };
        if let Verdict::Dead(cause) = &verdict {
            let holds = self.inbox.rules.hold && lane.is_some();
            let letter = self.bury(message, event.as_ref().ok(), cause, holds)?;
            if holds {
                let wait = Wait { until: None, failures, reason: cause.to_string(), letter };
                self.wait(message, id, lane.as_deref(), wait)?;
                return Ok(verdict);
            }
        }
        if let Some(id) = id {
            waiting::remove(self.tx, id)?;
        }
        let version = event.ok().and_then(|event| event.aggregate_version);
        let has_run = matches!(verdict, Verdict::Applied | Verdict::Stored | Verdict::Stale | Verdict::Unchanged);
        if let (true, Some(lane), Some(version)) = (has_run, lane, version) {
            self.applied.versions.push((lane, version));
        }
        Ok(verdict)
    }

    /// The handler of an event, or what becomes of it without one.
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

    fn is_behind(&self, lane: Option<&str>) -> Result<bool> {
        match lane {
            Some(lane) if self.waits => waiting::any(self.tx, self.inbox.name(), Some(lane)),
            _ => Ok(false),
        }
    }

    fn wait(&mut self, message: &Inbound, id: Option<i64>, lane: Option<&str>, wait: Wait) -> Result<Verdict> {
        let wait = Wait { reason: decide::reason(&wait.reason), ..wait };
        waiting::keep(self.tx, self.inbox.name(), id, lane, (&self.stream, message), &wait)?;
        self.waits = true;
        Ok(Verdict::Waiting(wait.reason))
    }

    /// Dedupe record and effect, both or neither.
    pub(crate) fn attempt(&self, message: &Inbound, event: &Event<'_>, handler: &dyn Handler) -> Result<Tried> {
        let key = self.inbox.key(event, processed_key);
        let run_once = || {
            let is_new = self.remember(&key, event)?;
            if is_new { self.run(message, event, handler) } else { Ok(Ok(Verdict::Duplicate)) }
        };
        if handler.is_one_statement() && !self.has_triggers {
            // a statement undoes itself, so the dedupe record is all that has to be taken back
            let tried = run_once()?;
            if tried.is_err() {
                const FORGET: &str = "DELETE FROM processed_events WHERE event_id = ?1";
                self.tx.change(FORGET, [&key]).step("take a dedupe record back")?;
            }
            return Ok(tried);
        }
        self.tx.change("SAVEPOINT outboxd_message", []).step("begin a message")?;
        let tried = run_once()?;
        if tried.is_err() {
            self.tx.change("ROLLBACK TO outboxd_message", []).step("undo a message")?;
        }
        self.tx.change("RELEASE outboxd_message", []).step("end a message")?;
        Ok(tried)
    }

    fn place<'b>(&'b self, message: &'b Inbound) -> Place<'b> {
        Place { rules: &self.inbox.rules, stream: &self.stream, message, stamp: &self.stamp }
    }

    /// Runs the handler, and stops it where its statements do not end.
    fn run(&self, message: &Inbound, event: &Event<'_>, handler: &dyn Handler) -> Result<Tried> {
        /// Steps of SQLite's machine between two looks at the clock: some tenths of a millisecond.
        const STEPS: i32 = 10_000;
        let began = Instant::now();
        let is_over = move || began.elapsed() > limits::HANDLER;
        self.tx.progress_handler(STEPS, Some(is_over)).step("bound the time of a handler")?;
        let bound = Bound(self.tx);
        let outcome = handler.apply(self.tx, event, &self.place(message));
        drop(bound);
        let stopped = || format!("the handler of type {:?} was stopped after {:?}", event.event_type, limits::HANDLER);
        let tried = match outcome {
            // a full disk rolls back by itself: that is no deed of the handler
            Err(Trouble::Store(error)) => return Err(error),
            Err(_) if is_over() => Err(Trouble::Own(stopped())),
            tried => tried,
        };
        if self.tx.is_autocommit() {
            // ON CONFLICT ROLLBACK, RAISE(ROLLBACK) or a write that was stopped: what the neighbours wrote is gone too
            let rolled_back =
                || format!("the handler of type {:?} rolled the whole transaction back", event.event_type);
            return Err(StoreError::Refused(if is_over() { stopped() } else { rolled_back() }));
        }
        Ok(tried)
    }

    /// Writes the dedupe record; false where it is there already.
    ///
    /// Two older forms of its key count too: the bare id that a classic consumer wrote, and the source as it was before it
    /// was escaped. Today's record of another event may have the same key: it is told by the end of its time, a `Z` behind
    /// a time that has no `T`.
    fn remember(&self, key: &str, event: &Event<'_>) -> Result<bool> {
        const OLDER: &str = "SELECT 1 FROM processed_events WHERE event_id = ?1
            AND processed_at NOT GLOB '????-??-?? ??:??:??.???Z'";
        const INSERT: &str = "INSERT INTO processed_events (event_id, processed_at) VALUES (?1, ?2 || 'Z') ON CONFLICT (event_id) DO NOTHING";
        if self.tx.change(INSERT, (key, &self.stamp)).step("write a dedupe record")? == 0 {
            return Ok(false);
        }
        let is_there = |key: &str| self.tx.exists(OLDER, [key]).step("look for an older dedupe record");
        // where one is there the new one stays: it says the same
        let is_older = is_escaped(&event.source) && is_there(&self.inbox.key(event, plain_key))?
            || self.inbox.rules.is_first && !event.source.is_empty() && is_there(&event.event_id)?;
        Ok(!is_older)
    }

    /// Keeps a dead letter, as much of it as there is room for; its id. One that holds its aggregate is kept in any case.
    fn bury(
        &mut self,
        message: &Inbound,
        event: Option<&Event<'_>>,
        cause: &Cause,
        holds: bool,
    ) -> Result<Option<i64>> {
        let keep = self.inbox.room.take(self.tx, message, self.now)?;
        let is_emptied = keep != Kept::Whole;
        self.applied.emptied += u64::from(is_emptied);
        if keep == Kept::Nothing && !holds {
            return Ok(None);
        }
        let reason = decide::reason(&cause.to_string());
        letters::insert(self.tx, &self.place(message), event, Some(&reason), is_emptied).map(Some)
    }
}

#[cfg(test)]
#[path = "apply_tests.rs"]
mod tests;
