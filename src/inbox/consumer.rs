//! The consumer actor, which applies inbound messages to the database.
//!
//! The consumer receives batches from its [`Source`], submits them to the writer one at a time, and acknowledges them
//! after the commit. Between batches it retries the events that wait in the database. Events with `apply = "http"` wait
//! there until the application has accepted them (see [`posts`]).
//!
//! Only the leader consumes, and a standby subscribes when it takes over. If two daemons briefly overlap, the position
//! fences them: a batch changes nothing unless it continues from the recorded position.
//!
//! # Failures
//!
//! The message handler never blocks. If the database is locked or full, the batch is retried with backoff. The consumer
//! keeps its receipt meanwhile, so the source extends the ack deadline and pulls nothing more. The same backpressure
//! applies while too many events are waiting.
//!
//! If a healthy database rejects a whole batch, its messages are written one at a time, and the failure is counted
//! against the message that is rejected again.
//!
//! All in-memory state can be lost at any time, because a new session starts from the position in the database.

mod posts;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use ractor::{Actor, ActorRef, RpcReplyPort};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::database::writer::Kind;
use crate::database::{ActorResult, Tools, follow};
use crate::limits;
use crate::ports::{Delivery, Inlet, Receipt, STANDING_BY, Source, Tap};
use crate::telemetry::progress::Heart;
use outboxd_core::capture;
use outboxd_core::event::Millis;
use outboxd_core::inbox::apply::{self, Applied, Batch, Inbox};
use outboxd_core::inbox::identity::Cause;
use outboxd_core::inbox::position;
use outboxd_core::inbox::progress::{LOOK_AGAIN, Position, Verdict};
use outboxd_core::inbox::versions::Versions;
use outboxd_core::inbox::waiting::Waiting;
use outboxd_core::sqlite::error::{Result, StoreError, chain};
pub use posts::Came;
use posts::Posts;

/// The delay before a failed batch is retried. It doubles up to [`MAX_BACKOFF`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// The minimum time between two retries of waiting events, which lets a new batch in between.
const NEXT_LOOK: Duration = Duration::from_millis(5);
/// The same after a retry in which no event made progress.
const NEXT_LOOK_IN_VAIN: Duration = Duration::from_millis(500);

/// Describes the effect of too many waiting events, for the log and the status.
const HELD_BACK: &str = "nothing more is taken from the stream until half of them are processed";

/// The maximum number of waiting events retried in one transaction.
const MOST_TRIED: usize = 256;

/// How many writer crashes are tolerated before the batch is assumed to cause them. A crashed writer is restarted, but
/// a job that panics would crash it every time.
const CRASHES: u32 = 3;

/// The messages that the consumer handles.
#[derive(Debug)]
pub enum ConsumerMsg {
    /// This daemon has become, or is no longer, the leader.
    Owns(bool),
    /// A batch from the source.
    Inbound(Box<Delivery>),
    /// The writer's result for the current batch.
    Done(Result<Applied>),
    /// The writer's result for a retry of waiting events, with the number of HTTP delivery results that it included.
    Tried(usize, Result<Applied>),
    /// The backoff after a failed write has elapsed.
    Again,
    /// A waiting event may be due.
    Look,
    /// An operator has retried or discarded a dead letter.
    Changed,
    /// The ids of rows that are ready for HTTP delivery.
    ToPost(Result<Vec<i64>>),
    /// The HTTP delivery of a row has finished.
    Came(i64, Came),
    /// Reads the recorded position at the start of a session.
    Position(RpcReplyPort<Result<Option<Position>, String>>),
    /// Overwrites the recorded position.
    Establish(Position, RpcReplyPort<Result<(), String>>),
    /// Replaces the settings and handlers for subsequent batches.
    Adopt(Arc<Inbox>),
    /// Stops pulling, and replies once everything in flight has been applied and acknowledged.
    Quiesce(RpcReplyPort<()>),
}

/// The arguments for spawning a [`Consumer`].
#[derive(Clone)]
pub struct ConsumerArgs {
    pub tools: Tools,
    pub source: Arc<dyn Source>,
    pub inbox: Arc<Inbox>,
    /// Whether this daemon is the leader.
    pub owns: watch::Receiver<bool>,
}

/// The actor that consumes one inbox.
pub struct Consumer;

/// The batch that is being applied.
#[derive(Debug)]
struct Current {
    batch: Batch,
    receipt: Receipt,
    /// One for each message that has been committed so far.
    verdicts: Vec<Verdict>,
    /// The database rejected the batch, so the remaining messages are written one at a time.
    one_by_one: bool,
    /// The error with which the next message was rejected on its own. The next write records it as that message's
    /// failure.
    blame: Option<String>,
    /// The index of the last message that was given a forced failure. If the same one is rejected again, the database
    /// cannot even record the failure.
    blamed: Option<usize>,
    crashes: u32,
}

/// How many waiting events are retried per transaction.
#[derive(Clone, Debug, Default)]
enum Tries {
    #[default]
    Many,
    /// A batch was rejected, so events are retried singly to find the cause.
    One,
    /// Records `reason` as a failure of the next event: the first completed delivery if `posted`, and otherwise the
    /// first event that is due.
    Blame { reason: String, posted: bool },
}

/// When and how waiting events are retried.
#[derive(Debug, Default)]
struct Patience {
    /// The time of the next retry, or `None` if no event is waiting.
    at: Option<Instant>,
    not_before: Option<Instant>,
    timer: Option<AbortHandle>,
    /// A retry has been submitted to the writer.
    is_asked: bool,
    /// The last retry failed, so completed deliveries also wait until `next_at`.
    is_refused: bool,
    tries: Tries,
}

/// The state of a [`Consumer`].
pub struct ConsumerState {
    args: ConsumerArgs,
    myself: ActorRef<ConsumerMsg>,
    heart: Heart,
    tap: Option<Box<dyn Tap>>,
    queue: VecDeque<Delivery>,
    current: Option<Current>,
    patience: Patience,
    posts: Posts,
    /// The waiting events as of the last commit.
    waiting: Waiting,
    versions: Versions,
    /// Too many events are waiting, so no new batch is applied.
    is_full: bool,
    pause: Duration,
}

impl Actor for Consumer {
    type Msg = ConsumerMsg;
    type State = ConsumerState;
    type Arguments = ConsumerArgs;

    async fn pre_start(&self, myself: ActorRef<ConsumerMsg>, args: ConsumerArgs) -> ActorResult<ConsumerState> {
        // Each inbox has its own heartbeat.
        let heart = args.tools.board.loops().register(&format!("consumer {}", args.inbox.rules.durable), limits::STALL);
        heart.rest();
        tokio::spawn(follow(args.owns.clone(), myself.clone(), |is_leader| ConsumerMsg::Owns(*is_leader)));
        Ok(ConsumerState {
            args,
            myself,
            heart,
            tap: None,
            queue: VecDeque::new(),
            current: None,
            patience: Patience::default(),
            posts: Posts::default(),
            waiting: Waiting::default(),
            versions: Versions::default(),
            is_full: false,
            pause: FIRST_PAUSE,
        })
    }

    async fn handle(&self, _: ActorRef<ConsumerMsg>, message: ConsumerMsg, state: &mut ConsumerState) -> ActorResult {
        state.heart.beat();
        match message {
            ConsumerMsg::Owns(is_leader) => state.own(is_leader),
            ConsumerMsg::Inbound(delivery) => state.queue.push_back(*delivery),
            ConsumerMsg::Done(Ok(applied)) => state.written(applied),
            ConsumerMsg::Done(Err(error)) => state.refused(&error),
            ConsumerMsg::Tried(posted, result) => state.tried(posted, result),
            ConsumerMsg::Again => state.write(),
            // Due work is started below, after every message.
            ConsumerMsg::Look => {}
            ConsumerMsg::Changed => state.patience.at = Some(Instant::now()),
            ConsumerMsg::ToPost(result) => state.line_up(result),
            ConsumerMsg::Came(id, attempt) => state.came(id, attempt),
            ConsumerMsg::Position(reply) => state.position(reply),
            ConsumerMsg::Establish(position, reply) => state.establish(position, reply),
            ConsumerMsg::Adopt(inbox) => state.args.inbox = inbox,
            ConsumerMsg::Quiesce(reply) => state.quiesce(reply),
        }
        state.pump();
        state.post();
        state.posts.tell_the_end();
        state.heart.rest();
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<ConsumerMsg>, state: &mut ConsumerState) -> ActorResult {
        // Unregister the heartbeat, so that a clean stop is not reported as a stall.
        state.heart.retire();
        Ok(())
    }
}

/// Whether a batch is small and the inbox has caught up with the stream, so that delaying it costs no throughput.
fn is_trickle(batch: &Batch, now: Millis) -> bool {
    const FEW: usize = 128;
    const RECENT_MILLIS: u64 = 1_000;
    let is_recent = batch.messages.last().is_some_and(|last| now.abs_diff(last.stored_at / 1_000_000) < RECENT_MILLIS);
    batch.messages.len() < FEW && is_recent
}

impl ConsumerState {
    fn own(&mut self, is_leader: bool) {
        if !is_leader {
            self.tap = None;
            self.queue.clear();
            self.posts.forget();
            let reason = format!("{STANDING_BY}: this daemon is not the leader");
            return self.args.tools.board.inbox(&self.args.inbox.rules.durable, |status| status.reason = reason);
        }
        if self.tap.is_none() {
            self.tap = Some(self.args.source.open(Arc::new(Door(self.myself.clone()))));
            self.patience.at = Some(Instant::now());
            self.posts.expect_more();
        }
    }

    fn position(&self, reply: RpcReplyPort<Result<Option<Position>, String>>) {
        let (store, inbox) = (self.args.tools.store.clone(), Arc::clone(&self.args.inbox));
        tokio::spawn(async move {
            let result = store.read(move |conn| position::read(conn, &inbox.rules.durable)).await;
            // The session may have ended.
            let _ = reply.send(result.map_err(|error| chain(&error)));
        });
    }

    fn establish(&self, position: Position, reply: RpcReplyPort<Result<(), String>>) {
        let (writer, inbox) = (self.args.tools.writer.clone(), Arc::clone(&self.args.inbox));
        tokio::spawn(async move {
            let job = move |tx: &rusqlite::Transaction<'_>| position::establish(tx, &inbox.rules, &position);
            let written = writer.write(Kind::Apply, job).await;
            let _ = reply.send(written.map_err(|error| chain(&error)));
        });
    }

    /// Submits the next piece of work, unless the writer already has one from this consumer.
    fn pump(&mut self) {
        let is_active = self.tap.is_some() || self.posts.is_ending();
        if self.current.is_some() || self.patience.is_asked || !is_active {
            return;
        }
        if self.patience.at.is_some_and(|at| at <= Instant::now()) || self.may_write_answers() {
            return self.try_waiting();
        }
        if self.is_full {
            return;
        }
        let Some(delivery) = self.queue.pop_front() else { return };
        let Delivery { stream, stream_created, after, whole, messages, receipt } = delivery;
        self.current = Some(Current {
            receipt,
            verdicts: Vec::with_capacity(messages.len()),
            batch: Batch { stream, stream_created, after, whole, messages: Arc::new(messages) },
            one_by_one: false,
            blame: None,
            blamed: None,
            crashes: 0,
        });
        self.write();
    }

    /// Returns whether completed HTTP deliveries should be recorded now. They are recorded immediately, except that
    /// queued batches get a turn in between.
    fn may_write_answers(&self) -> bool {
        let is_idle = self.queue.is_empty() || self.is_full;
        let is_next = || self.patience.not_before.is_none_or(|at| at <= Instant::now());
        !self.posts.answers.is_empty() && !self.patience.is_refused && (is_idle || is_next())
    }

    /// Submits the next part of the current batch to the writer.
    fn write(&mut self) {
        let Some(current) = &mut self.current else { return };
        let (batch, blame, start) = (current.batch.clone(), current.blame.take(), current.verdicts.len());
        let end = if current.one_by_one { start + 1 } else { batch.messages.len() };
        let is_first_part = start == 0 && !current.one_by_one;
        // Delaying the commit would also delay the results of HTTP deliveries.
        let may_wait = is_first_part && self.queue.is_empty() && !self.args.inbox.posts_events();
        let kind =
            if may_wait && is_trickle(&batch, self.args.tools.clock.now()) { Kind::ApplyFew } else { Kind::Apply };
        self.ask(
            kind,
            move |tx, inbox, now| apply::apply(tx, inbox, &batch, start..end, blame.as_deref(), now),
            ConsumerMsg::Done,
        );
    }

    /// Asks the writer to record completed HTTP deliveries and to retry the waiting events that are due.
    fn try_waiting(&mut self) {
        self.patience.is_asked = true;
        let (limit, max_completed, blame) = match &self.patience.tries {
            Tries::Many => (MOST_TRIED, MOST_TRIED, None),
            Tries::One => (1, 1, None),
            // A delivery that completed after the failure cannot have caused it.
            Tries::Blame { reason, posted } => (1, usize::from(*posted), Some(reason.clone())),
        };
        let posted: Vec<_> = self.posts.answers.iter().take(max_completed).cloned().collect();
        let count = posted.len();
        self.ask(
            Kind::Apply,
            move |tx, inbox, now| apply::try_waiting(tx, inbox, &posted, limit, blame.as_deref(), now),
            move |result| ConsumerMsg::Tried(count, result),
        );
    }

    /// Runs `work` on the writer with capture suppressed, and sends the result back to this actor.
    fn ask(
        &self,
        kind: Kind,
        mut work: impl FnMut(&rusqlite::Transaction<'_>, &Inbox, Millis) -> Result<Applied> + Send + 'static,
        to_message: impl FnOnce(Result<Applied>) -> ConsumerMsg + Send + 'static,
    ) {
        let (inbox, clock) = (Arc::clone(&self.args.inbox), Arc::clone(&self.args.tools.clock));
        let (writer, myself) = (self.args.tools.writer.clone(), self.myself.clone());
        tokio::spawn(async move {
            let mut has_run = false;
            let job = move |tx: &rusqlite::Transaction<'_>| {
                if std::mem::replace(&mut has_run, true) {
                    inbox.rolled_back();
                }
                capture::silently(tx, || work(tx, &inbox, clock.now()))
            };
            let result = writer.write(kind, job).await;
            // If the consumer has stopped, the messages are redelivered and recognized as duplicates.
            let _ = myself.cast(to_message(result));
        });
    }

    fn written(&mut self, applied: Applied) {
        self.pause = FIRST_PAUSE;
        self.tell(&applied);
        self.look_at(&applied.waiting);
        let Some(current) = &mut self.current else { return };
        current.verdicts.extend(applied.verdicts);
        current.crashes = 0;
        if current.verdicts.len() < current.batch.messages.len() {
            return self.write();
        }
        if let Some(current) = self.current.take() {
            current.receipt.settle(current.verdicts.iter().map(Verdict::fate).collect());
        }
    }

    fn tried(&mut self, posted: usize, result: Result<Applied>) {
        (self.patience.is_asked, self.patience.is_refused) = (false, result.is_err());
        let tries = std::mem::take(&mut self.patience.tries);
        match result {
            Ok(applied) => {
                // The buffer is shorter if leadership was lost in the meantime.
                let written = posted.min(self.posts.answers.len());
                self.posts.answers.drain(..written);
                self.tell(&applied);
                if matches!(tries, Tries::One) && !applied.verdicts.is_empty() {
                    self.patience.tries = tries;
                }
                let made_progress = applied.verdicts.iter().any(|verdict| !matches!(verdict, Verdict::Waiting(_)));
                let pause = if made_progress { NEXT_LOOK } else { NEXT_LOOK_IN_VAIN };
                self.patience.not_before = Some(Instant::now() + pause);
                self.look_at(&applied.waiting);
            }
            Err(error) => {
                self.patience.tries = match tries {
                    tries if !is_of_content(&error) => tries,
                    Tries::Many => Tries::One,
                    Tries::One | Tries::Blame { .. } => Tries::Blame { reason: chain(&error), posted: posted > 0 },
                };
                self.look_in(LONGEST_PAUSE);
            }
        }
    }

    /// Schedules a retry for when the first waiting event is due. The delay is capped, because an operator may unblock
    /// events at any time.
    fn look_at(&mut self, waiting: &Waiting) {
        if waiting.events == 0 {
            self.patience.at = None;
            return;
        }
        let remaining = waiting.due.map_or(Millis::MAX, |due| due.saturating_sub(self.args.tools.clock.now()));
        self.look_in(Duration::from_millis(u64::try_from(remaining).unwrap_or(0)).min(LOOK_AGAIN));
    }

    fn look_in(&mut self, wait: Duration) {
        let now = Instant::now();
        let at = (now + wait).max(self.patience.not_before.unwrap_or(now));
        let timer = self.myself.send_after(at - now, || ConsumerMsg::Look).abort_handle();
        self.patience.at = Some(at);
        if let Some(previous) = self.patience.timer.replace(timer) {
            previous.abort();
        }
    }

    /// Updates the metrics, the log and the status after a commit.
    fn tell(&mut self, result: &Applied) {
        let (mut applied, mut duplicates, mut stale) = (0u64, 0u64, 0u64);
        let mut dead: Vec<&Cause> = Vec::new();
        for verdict in &result.verdicts {
            match verdict {
                Verdict::Applied | Verdict::Stored => applied += 1,
                Verdict::Duplicate => duplicates += 1,
                Verdict::Stale | Verdict::Unchanged => stale += 1,
                Verdict::Skipped | Verdict::Waiting(_) => {}
                Verdict::Dead(cause) => {
                    self.args.tools.metrics.inbox_dead(cause.label());
                    dead.push(cause);
                }
            }
        }
        let (metrics, durable) = (&self.args.tools.metrics, &self.args.inbox.rules.durable);
        metrics.inbox_applied(applied);
        metrics.inbox_duplicates(duplicates);
        metrics.inbox_unmatched(result.unmatched);
        metrics.inbox_stale(stale);
        metrics.inbox_missed(result.missed);
        metrics.inbox_emptied(result.emptied);
        // Log once per batch, because any publisher can produce an unlimited number of dead letters.
        if let Some(cause) = dead.first() {
            let events = dead.len();
            tracing::warn!(durable, events, %cause, "inbox: stored a dead letter; see `outboxd inbox list`");
        }
        if result.emptied > 0 {
            let events = result.emptied;
            tracing::error!(durable, events, "inbox: too many dead letters; the content of these was not stored");
        }
        if stale > 0 {
            let events = stale;
            tracing::warn!(
                durable,
                events,
                "inbox: events changed nothing; a newer version may already have been applied"
            );
        }
        tell_jumps(&mut self.versions, &self.args, &result.versions);
        if result.missed > 0 {
            let events = result.missed;
            tracing::error!(durable, events, "inbox: the stream has dropped messages before they were delivered");
        }
        if result.waiting.to_post > 0 {
            self.posts.expect_more();
        }
        self.waiting = result.waiting.clone();
        self.show();
    }

    /// Publishes the number of waiting events and the reason to the status. Events that are only queued for HTTP
    /// delivery are not reported as a problem.
    fn show(&mut self) {
        let (durable, Waiting { events, reason, .. }) = (&self.args.inbox.rules.durable, &self.waiting);
        let was_full = self.is_full;
        self.is_full = self.waiting.is_full(was_full);
        let outage = self.posts.trouble();
        let reason = outage.as_ref().filter(|_| *events > 0).unwrap_or(reason);
        if self.is_full && !was_full {
            tracing::error!(durable, events, reason, "inbox: too many events are waiting; {HELD_BACK}");
        }
        let trouble = if self.is_full { format!("{HELD_BACK}: {reason}") } else { reason.clone() };
        let is_flowing = trouble.is_empty() && self.waiting.to_post > 0;
        let (waiting, to_post) = if is_flowing { (0, *events) } else { (*events, 0) };
        let before = self.args.tools.board.inbox(durable, |status| {
            (status.trouble, status.to_post) = (trouble, to_post);
            std::mem::replace(&mut status.waiting, waiting)
        });
        if before == 0 && waiting > 0 && outage.is_none() {
            tracing::warn!(
                durable,
                events,
                reason,
                "inbox: events are waiting and block later events of their aggregates"
            );
        }
    }

    /// Handles a failure to write part of the current batch.
    fn refused(&mut self, error: &StoreError) {
        let Some(current) = &mut self.current else { return };
        match error {
            StoreError::Conflict(_) => {
                // There is a gap before this batch, or the stream was replaced. The messages will be redelivered.
                tracing::warn!(%error, "inbox: dropped a batch");
                self.current = None;
                return;
            }
            StoreError::Crashed(_) if current.crashes < CRASHES => current.crashes += 1,
            error if is_of_content(error) => return self.suspect(error),
            _ => {}
        }
        self.wait(error);
    }

    /// Retries the write after a delay, without counting a failure against any message.
    fn wait(&mut self, error: &StoreError) {
        let text = chain(error);
        let durable = &self.args.inbox.rules.durable;
        if self.args.tools.board.inbox(durable, |status| std::mem::replace(&mut status.trouble, text.clone()) != text) {
            tracing::warn!(
                durable,
                error = text,
                "inbox: cannot write to the database; retrying indefinitely without using up attempts"
            );
        }
        self.myself.send_after(self.pause, || ConsumerMsg::Again);
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
    }

    /// Finds the message that makes a healthy database reject the batch, by writing the messages one at a time.
    fn suspect(&mut self, error: &StoreError) {
        let Some(current) = &mut self.current else { return };
        let next = current.verdicts.len();
        if !current.one_by_one && next + 1 < current.batch.messages.len() {
            current.one_by_one = true;
            return self.write();
        }
        if current.blamed.replace(next) == Some(next) {
            return self.wait(error);
        }
        current.blame = Some(chain(error));
        self.write();
    }

    fn quiesce(&mut self, reply: RpcReplyPort<()>) {
        let Some(tap) = &self.tap else {
            let _ = reply.send(());
            return;
        };
        tap.stop_pulling();
        let closed = (!self.is_full).then(|| tap.closed());
        if self.is_full {
            // The queued messages will be redelivered.
            self.tap = None;
            self.queue.clear();
        }
        let drained = self.posts.end();
        tokio::spawn(async move {
            if let Some(closed) = closed {
                closed.await;
            }
            // If the application takes longer than this, the event is delivered again later.
            let _ = tokio::time::timeout(limits::POST_END, drained.notified()).await;
            // The caller may have timed out.
            let _ = reply.send(());
        });
    }
}

/// Counts the version jumps of a batch and logs the first one.
fn tell_jumps(versions: &mut Versions, args: &ConsumerArgs, applied: &[(String, i64)]) {
    let mut jumps = applied.iter().filter_map(|(name, to)| Some((name, versions.jump(name, *to)?, *to)));
    let Some((name, from, to)) = jumps.next() else { return };
    let events = 1 + jumps.count() as u64;
    args.tools.metrics.inbox_version_jumps(events);
    let (source, aggregate) = name.split_once('\n').unwrap_or_default();
    let (durable, aggregate) = (&args.inbox.rules.durable, aggregate.replace('\n', "/"));
    tracing::warn!(
        durable,
        events,
        source,
        aggregate,
        from,
        to,
        "inbox: the version of an aggregate has jumped; receivers that compare versions ignore later events with lower ones"
    );
}

/// Returns whether the error was caused by the content of a message rather than by the state of the database.
fn is_of_content(error: &StoreError) -> bool {
    use StoreError::{Constraint, Crashed, Refused, Sqlite};
    matches!(error, Constraint(_) | Sqlite(_) | Refused(_) | Crashed(_))
}

/// The source's handle to the consumer. It holds only the actor reference, because the source runs on its own thread,
/// which must not drop the last handle to the database.
struct Door(ActorRef<ConsumerMsg>);

const STOPPED: &str = "the consumer has stopped";

impl Inlet for Door {
    fn position(&self) -> BoxFuture<'static, Result<Option<Position>, String>> {
        let actor = self.0.clone();
        Box::pin(async move { ractor::call!(actor, ConsumerMsg::Position).unwrap_or_else(|_| Err(STOPPED.into())) })
    }

    fn establish(&self, position: Position) -> BoxFuture<'static, Result<(), String>> {
        let actor = self.0.clone();
        Box::pin(async move {
            ractor::call!(actor, ConsumerMsg::Establish, position).unwrap_or_else(|_| Err(STOPPED.into()))
        })
    }

    fn deliver(&self, delivery: Delivery) {
        // This fails if the consumer is draining or has stopped. Dropping the receipt then tells the source.
        let _ = self.0.cast(ConsumerMsg::Inbound(Box::new(delivery)));
    }
}
