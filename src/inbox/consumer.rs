//! The consumer: applies what the source delivers, one request at the writer at a time, and answers after the commit.
//! Between two deliveries it tries those again that wait in the database.
//!
//! Only the daemon that owns the database consumes; another one opens its source when it takes over. Should two do so for
//! a moment, each batch says what it follows on, and changes nothing where that is not the recorded position.
//!
//! No handler waits for anything. A database that is locked or full makes the batch wait: the source keeps its messages
//! alive meanwhile and pulls no more, because the receipts are here. A batch that the database refuses as a whole, though
//! nothing is wrong with the database, is written message by message; the one that is refused again is counted.
//!
//! Events for `apply = "http"` wait there until the application has taken them ([`posts`]).
//!
//! Where too many events wait, it only tries those: the receipts that it keeps then hold the stream back.
//!
//! What it keeps in memory can be lost at any time: a new session with the stream starts at the database's position.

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

/// First pause before a batch is tried again; doubled up to [`LONGEST_PAUSE`].
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// Pause between two looks at those that wait, in which a delivery has its turn; longer where none of them got on.
const NEXT_LOOK: Duration = Duration::from_millis(5);
const NEXT_LOOK_IN_VAIN: Duration = Duration::from_millis(500);

/// What follows where too many events wait.
const HELD_BACK: &str = "nothing more is taken from the stream until half of them are settled";

/// Most events that waited and are tried in one transaction.
const MOST_TRIED: usize = 256;

/// A writer that crashed is started again; a job that panics crashes always. Tries before the job is suspected.
const CRASHES: u32 = 3;

/// Messages of the consumer.
#[derive(Debug)]
pub enum ConsumerMsg {
    /// Whether this daemon owns the database now; sent by itself.
    Owns(bool),
    /// Messages of the stream.
    Inbound(Box<Delivery>),
    /// The writer has answered.
    Done(Result<Applied>),
    /// The same for events that waited, so many of which were posted before.
    Tried(usize, Result<Applied>),
    /// Try again what could not be written.
    Again,
    /// An event that waits may be due.
    Look,
    /// A person has changed what waits.
    Changed,
    /// Rows whose turn it is to be posted.
    ToPost(Result<Vec<i64>>),
    /// What came of the post of a row.
    Came(i64, Came),
    /// The recorded position, for a session that begins.
    Position(RpcReplyPort<Result<Option<Position>, String>>),
    /// Record a position.
    Establish(Position, RpcReplyPort<Result<(), String>>),
    /// Rules for the batches that come.
    Adopt(Arc<Inbox>),
    /// Pull nothing more, and answer when everything on its way is applied and told to the broker.
    Quiesce(RpcReplyPort<()>),
}

/// What a consumer is made of.
#[derive(Clone)]
pub struct ConsumerArgs {
    pub tools: Tools,
    pub source: Arc<dyn Source>,
    pub inbox: Arc<Inbox>,
    /// Whether this daemon owns the database.
    pub owns: watch::Receiver<bool>,
}

/// The actor; see the module.
pub struct Consumer;

/// A delivery that is being applied.
#[derive(Debug)]
struct Current {
    batch: Batch,
    receipt: Receipt,
    /// Of the messages that are written.
    verdicts: Vec<Verdict>,
    /// The rest was refused as a whole: it is written message by message.
    one_by_one: bool,
    /// Why the next message was refused when it was written alone.
    blame: Option<String>,
    /// The last message that was blamed, by its place: blamed twice, the database cannot even count.
    blamed: Option<usize>,
    crashes: u32,
}

/// How many of those that wait are tried in one transaction.
#[derive(Clone, Debug, Default)]
enum Tries {
    #[default]
    Many,
    /// Several were refused as a whole: until the one at fault is found.
    One,
    /// The next one fails for this reason: the first that was posted, or the first that is due.
    Blame { reason: String, posted: bool },
}

/// When and how those that wait are tried again.
#[derive(Debug, Default)]
struct Patience {
    /// The next look; none where nothing waits.
    at: Option<Instant>,
    not_before: Option<Instant>,
    timer: Option<AbortHandle>,
    /// The writer has them.
    is_asked: bool,
    /// The writer could not: the next try is the next look.
    is_refused: bool,
    tries: Tries,
}

/// State of the consumer.
pub struct ConsumerState {
    args: ConsumerArgs,
    myself: ActorRef<ConsumerMsg>,
    heart: Heart,
    tap: Option<Box<dyn Tap>>,
    queue: VecDeque<Delivery>,
    current: Option<Current>,
    patience: Patience,
    posts: Posts,
    /// What waits, as of the last commit.
    waiting: Waiting,
    versions: Versions,
    /// So much waits that nothing more is taken.
    is_full: bool,
    pause: Duration,
}

impl Actor for Consumer {
    type Msg = ConsumerMsg;
    type State = ConsumerState;
    type Arguments = ConsumerArgs;

    async fn pre_start(&self, myself: ActorRef<ConsumerMsg>, args: ConsumerArgs) -> ActorResult<ConsumerState> {
        // several inboxes have one each
        let heart = args.tools.board.loops().register(&format!("consumer {}", args.inbox.rules.durable), limits::STALL);
        heart.rest();
        tokio::spawn(follow(args.owns.clone(), myself.clone(), |owns| ConsumerMsg::Owns(*owns)));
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
            ConsumerMsg::Owns(owns) => state.own(owns),
            ConsumerMsg::Inbound(delivery) => state.queue.push_back(*delivery),
            ConsumerMsg::Done(Ok(applied)) => state.written(applied),
            ConsumerMsg::Done(Err(error)) => state.refused(&error),
            ConsumerMsg::Tried(posted, result) => state.tried(posted, result),
            ConsumerMsg::Again => state.write(),
            // a look at what is due follows each message
            ConsumerMsg::Look => {}
            ConsumerMsg::Changed => state.patience.at = Some(Instant::now()),
            ConsumerMsg::ToPost(read) => state.line_up(read),
            ConsumerMsg::Came(id, came) => state.came(id, came),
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
        // a clean stop is no loop that is gone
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
    fn own(&mut self, owns: bool) {
        if !owns {
            self.tap = None;
            self.queue.clear();
            self.posts.forget();
            let reason = format!("{STANDING_BY}: the database has another owner, or none yet");
            return self.args.tools.board.inbox(&self.args.inbox.rules.durable, |facts| facts.reason = reason);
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
            let read = store.read(move |conn| position::read(conn, &inbox.rules.durable)).await;
            // the session may be gone
            let _ = reply.send(read.map_err(|error| chain(&error)));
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

    /// Gives the writer the next thing to do, where it has nothing of ours.
    fn pump(&mut self) {
        let is_at_work = self.tap.is_some() || self.posts.is_ending();
        if self.current.is_some() || self.patience.is_asked || !is_at_work {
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

    /// What the application has answered is written at once, except that a delivery has its turn in between.
    fn may_write_answers(&self) -> bool {
        let is_idle = self.queue.is_empty() || self.is_full;
        let is_next = || self.patience.not_before.is_none_or(|at| at <= Instant::now());
        !self.posts.answers.is_empty() && !self.patience.is_refused && (is_idle || is_next())
    }

    /// Asks the writer for the next part of the delivery.
    fn write(&mut self) {
        let Some(current) = &mut self.current else { return };
        let (batch, blame, begin) = (current.batch.clone(), current.blame.take(), current.verdicts.len());
        let end = if current.one_by_one { begin + 1 } else { batch.messages.len() };
        let is_first_part = begin == 0 && !current.one_by_one;
        // answers to posts would have to wait behind the delivery
        let may_wait = is_first_part && self.queue.is_empty() && !self.args.inbox.posts_events();
        let kind =
            if may_wait && is_trickle(&batch, self.args.tools.clock.now()) { Kind::ApplyFew } else { Kind::Apply };
        self.ask(
            kind,
            move |tx, inbox, now| apply::apply(tx, inbox, &batch, begin..end, blame.as_deref(), now),
            ConsumerMsg::Done,
        );
    }

    /// Asks the writer to settle those that were posted, and to try those again that wait and are due.
    fn try_waiting(&mut self) {
        self.patience.is_asked = true;
        let (most, answers, blame) = match &self.patience.tries {
            Tries::Many => (MOST_TRIED, MOST_TRIED, None),
            Tries::One => (1, 1, None),
            // an answer that came since then has done nothing
            Tries::Blame { reason, posted } => (1, usize::from(*posted), Some(reason.clone())),
        };
        let posted: Vec<_> = self.posts.answers.iter().take(answers).cloned().collect();
        let count = posted.len();
        self.ask(
            Kind::Apply,
            move |tx, inbox, now| apply::try_waiting(tx, inbox, &posted, most, blame.as_deref(), now),
            move |result| ConsumerMsg::Tried(count, result),
        );
    }

    fn ask(
        &self,
        kind: Kind,
        mut work: impl FnMut(&rusqlite::Transaction<'_>, &Inbox, Millis) -> Result<Applied> + Send + 'static,
        tell: impl FnOnce(Result<Applied>) -> ConsumerMsg + Send + 'static,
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
            // the consumer may be gone: then its messages come again and are duplicates
            let _ = myself.cast(tell(result));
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
                // fewer where another daemon had the database meanwhile
                let written = posted.min(self.posts.answers.len());
                self.posts.answers.drain(..written);
                self.tell(&applied);
                if matches!(tries, Tries::One) && !applied.verdicts.is_empty() {
                    self.patience.tries = tries;
                }
                let got_on = applied.verdicts.iter().any(|verdict| !matches!(verdict, Verdict::Waiting(_)));
                let pause = if got_on { NEXT_LOOK } else { NEXT_LOOK_IN_VAIN };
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

    /// Those that wait are looked at when the first of them is due, and now and then: a person may have released some.
    fn look_at(&mut self, waiting: &Waiting) {
        if waiting.events == 0 {
            self.patience.at = None;
            return;
        }
        let left = waiting.due.map_or(Millis::MAX, |due| due.saturating_sub(self.args.tools.clock.now()));
        self.look_in(Duration::from_millis(u64::try_from(left).unwrap_or(0)).min(LOOK_AGAIN));
    }

    fn look_in(&mut self, wait: Duration) {
        let now = Instant::now();
        let at = (now + wait).max(self.patience.not_before.unwrap_or(now));
        let timer = self.myself.send_after(at - now, || ConsumerMsg::Look).abort_handle();
        self.patience.at = Some(at);
        if let Some(before) = self.patience.timer.replace(timer) {
            before.abort();
        }
    }

    /// Counters, and what a person should know.
    fn tell(&mut self, done: &Applied) {
        let (mut applied, mut duplicates, mut stale) = (0u64, 0u64, 0u64);
        let mut dead: Vec<&Cause> = Vec::new();
        for verdict in &done.verdicts {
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
        metrics.inbox_unmatched(done.unmatched);
        metrics.inbox_stale(stale);
        metrics.inbox_missed(done.missed);
        metrics.inbox_emptied(done.emptied);
        // one line for many: whoever publishes can make as many as he likes
        if let Some(cause) = dead.first() {
            let events = dead.len();
            tracing::warn!(durable, events, %cause, "inbox: kept a dead letter, `outboxd inbox list` shows it");
        }
        if done.emptied > 0 {
            let events = done.emptied;
            tracing::error!(durable, events, "inbox: too many dead letters, the content of these is not kept");
        }
        if stale > 0 {
            let events = stale;
            tracing::warn!(durable, events, "inbox: events changed nothing, a later state may be there already");
        }
        tell_jumps(&mut self.versions, &self.args, &done.versions);
        if done.missed > 0 {
            let events = done.missed;
            tracing::error!(durable, events, "inbox: the stream has dropped messages before they were delivered");
        }
        if done.waiting.to_post > 0 {
            self.posts.expect_more();
        }
        self.waiting = done.waiting.clone();
        self.show();
    }

    /// What waits and why, for the board. Events that the application takes one after the other are no trouble.
    fn show(&mut self) {
        let (durable, Waiting { events, reason, .. }) = (&self.args.inbox.rules.durable, &self.waiting);
        let was_full = self.is_full;
        self.is_full = self.waiting.is_full(was_full);
        let away = self.posts.trouble();
        let reason = away.as_ref().filter(|_| *events > 0).unwrap_or(reason);
        if self.is_full && !was_full {
            tracing::error!(durable, events, reason, "inbox: too many events wait; {HELD_BACK}");
        }
        let trouble = if self.is_full { format!("{HELD_BACK}: {reason}") } else { reason.clone() };
        let flows = trouble.is_empty() && self.waiting.to_post > 0;
        let (waiting, to_post) = if flows { (0, *events) } else { (*events, 0) };
        let before = self.args.tools.board.inbox(durable, |facts| {
            (facts.trouble, facts.to_post) = (trouble, to_post);
            std::mem::replace(&mut facts.waiting, waiting)
        });
        if before == 0 && waiting > 0 && away.is_none() {
            tracing::warn!(
                durable,
                events,
                reason,
                "inbox: events wait, and later ones of their aggregates behind them"
            );
        }
    }

    /// The writer could not write a part of the delivery.
    fn refused(&mut self, error: &StoreError) {
        let Some(current) = &mut self.current else { return };
        match error {
            StoreError::Conflict(_) => {
                // something between is missing here, or the stream is another one: what is here comes again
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

    /// Nothing is counted; the next try is after a pause.
    fn wait(&mut self, error: &StoreError) {
        let text = chain(error);
        let durable = &self.args.inbox.rules.durable;
        if self.args.tools.board.inbox(durable, |facts| std::mem::replace(&mut facts.trouble, text.clone()) != text) {
            tracing::warn!(
                durable,
                error = text,
                "inbox: the database cannot be written, nothing is counted, trying for ever"
            );
        }
        self.myself.send_after(self.pause, || ConsumerMsg::Again);
        self.pause = (self.pause * 2).min(LONGEST_PAUSE);
    }

    /// A batch that the database refuses though nothing is wrong with it: written message by message, and the one that is
    /// refused again is to blame.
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
            // what is held back comes again
            self.tap = None;
            self.queue.clear();
        }
        let posted = self.posts.end();
        tokio::spawn(async move {
            if let Some(closed) = closed {
                closed.await;
            }
            // an application that needs longer gets the event again
            let _ = tokio::time::timeout(limits::POST_END, posted.notified()).await;
            // who asked may have stopped waiting
            let _ = reply.send(());
        });
    }
}

/// One line for many: the first of them.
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

/// Nothing is wrong with the database: something in the messages makes it refuse.
fn is_of_content(error: &StoreError) -> bool {
    use StoreError::{Constraint, Crashed, Refused, Sqlite};
    matches!(error, Constraint(_) | Sqlite(_) | Refused(_) | Crashed(_))
}

/// The inbox as the source sees it. It holds the actor only: the source lives on a thread of its own, where the last
/// handle of the database must not be dropped.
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
        // refused where the consumer is draining or gone: the receipt says so when it drops
        let _ = self.0.cast(ConsumerMsg::Inbound(Box::new(delivery)));
    }
}
