//! The publisher's inputs, effects and main loop.
//!
//! The caller passes each [`PublisherInput`] to [`PublisherStateMachine::step`], along with the current
//! [`PublisherEnv`], and performs the resulting [`PublisherEffect`]s in order. The caller makes no decisions. The same
//! inputs, environment and random numbers always produce the same effects, which allows deterministic simulation.
//!
//! Every effect that names a reply must get exactly one, even if the operation fails. At most one read or lease and one
//! write of results are in progress at a time.
//!
//! The state can be lost at any time. Its leases are then recovered, and their rows are looked up in the stream before
//! they are resent.

use std::sync::Arc;

use crate::event::{AggregateKey, Millis, Seq};
use crate::outbox::lease::{Epoch, Fenced, Grant};
use crate::outbox::mark::Mark;
use crate::relay::flights::Batches;
use crate::relay::happening::Happening;
use crate::relay::health::Health;
use crate::relay::intake::Intake;
use crate::relay::jobs::{JoinJob, LeaseJob, ReadJob, ReadSet, ReleaseJob, RenewJob, SettleJob, TakeJob, TakenSet};
use crate::relay::lanes::{Lanes, Ticket};
use crate::relay::leases::Leases;
use crate::relay::pace::Pace;
use crate::relay::rules::{Crew, RelayRules};
use crate::relay::settler::Settler;
use crate::relay::stream::{Found, Link, Report, Shipment, Sought, Topology, Unreadable};
use crate::relay::stream_end::{Sight, StreamEnd};
use crate::relay::throttle::Throttle;
use crate::sqlite::error::{Result, StoreError};

/// An event or command for a publisher.
#[derive(Debug)]
pub enum Input {
    /// There may be new rows, or the connection state has changed. This is also the first input.
    Wake,
    /// The time requested by [`PublisherEffect::WakeAt`] has come.
    Tick,
    /// The reply to [`PublisherEffect::Read`].
    Read(Result<Fenced<ReadSet>>),
    /// The reply to [`PublisherEffect::ReadAndLease`] or [`PublisherEffect::ReadUnderOpenLease`].
    Taken(Result<Fenced<TakenSet>>),
    /// The reply to [`PublisherEffect::Lease`]. It is `None` if publishing is paused.
    Leased(Result<Fenced<Option<Vec<Grant>>>>),
    /// The reply to [`PublisherEffect::Renew`].
    Renewed(Result<Fenced<()>>),
    /// The reply to [`PublisherEffect::RecordResults`], with the number of rows changed.
    Settled(Result<Fenced<usize>>),
    /// The reply to [`PublisherEffect::ReadAggregateKey`]. It is `None` if the row no longer exists.
    Identified(Result<Option<AggregateKey>>),
    /// The reply to [`PublisherEffect::Release`].
    Released(Result<Fenced<()>>),
    /// Replies to [`PublisherEffect::Publish`]. Every request eventually gets one.
    Reports(Vec<Report>),
    /// The reply to [`PublisherEffect::LookUp`], together with its `groups`.
    Found(Vec<(Ticket, usize)>, std::result::Result<Found, Unreadable>),
    /// Rows of these aggregates were modified, possibly after being read. Aggregates of other publishers are ignored.
    Touched(Vec<AggregateKey>),
    /// Applies new settings. Requests in flight are not affected.
    Adopt(Arc<RelayRules>),
    /// Pauses or resumes publishing.
    Pause(bool),
    /// Stops sending and releases all leases. [`PublisherEffect::Drained`] follows when nothing is in progress.
    Drain,
}

/// An operation for the caller to perform. It must not block, and its reply comes back as an input.
#[derive(Debug)]
pub enum Effect {
    /// Run the job on a reader. Reply with [`PublisherInput::RowsRead`].
    Read(ReadJob),
    /// Run the job in a write transaction. Reply with [`PublisherInput::RowsReadAndLeased`].
    Take(TakeJob),
    /// Run the job on a reader, then sync the WAL if [`RelaySettings::barrier`] is set. Reply with
    /// [`PublisherInput::RowsReadAndLeased`].
    Join(JoinJob),
    /// Run the job in a write transaction. Reply with [`PublisherInput::Leased`].
    Lease(LeaseJob),
    /// Run the job in a write transaction. Reply with [`PublisherInput::Renewed`].
    Renew(RenewJob),
    /// Run the job in a write transaction. Reply with [`PublisherInput::ResultsRecorded`].
    Settle(SettleJob),
    /// Read this row's aggregate with [`read_key`]. Reply with [`PublisherInput::AggregateKeyRead`].
    ///
    /// [`read_key`]: crate::outbox::rows::read_key
    Identify(Seq),
    /// Run the job in a write transaction. Reply with [`PublisherInput::Released`].
    Release(ReleaseJob),
    /// Publish these requests in order. Reply with one [`PublishCompletion`] for each.
    Ship {
        /// The connection generation that the requests are meant for. They must not be sent on a later connection,
        /// which may reach a stream that already has them.
        over: u64,
        shipments: Vec<Shipment>,
    },
    /// Look up events in the stream. Reply with [`PublisherInput::LookupCompleted`].
    LookUp {
        /// Request IDs, each with its number of entries in `lookups`. Pass them back with the reply.
        asked: Vec<(Ticket, usize)>,
        sought: Vec<Sought>,
    },
    /// Check the stream's state now, because it may explain timeouts or rejections. There is no reply, but the
    /// connection state changes if a problem is found.
    LookAtStream,
    /// An ack arrived. Raise [`PublisherEnv::last_ack`] to at least this time for all publishers of the relay.
    Acked(Millis),
    /// The system clock jumped backwards. Lower [`PublisherEnv::last_ack`] to at most this time for all publishers of
    /// the relay.
    SetBack(Millis),
    /// Send [`PublisherInput::Tick`] at this time. Only the earliest pending time matters.
    WakeAt(Millis),
    /// Report an event in logs, metrics and status. Publishing does not depend on it.
    Tell(Happening),
    /// The drain is complete, and the state machine has stopped.
    Drained,
    /// Another daemon has taken over, or the outbox may have been replaced. The state machine has stopped because its
    /// state is no longer valid. The caller must find out which of the two happened.
    Lost,
}

/// The publisher's environment, which the caller samples for every step.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// The system clock, which can jump backwards.
    pub now: Millis,
    /// A monotonic clock with an arbitrary origin. It must keep running while the process is frozen.
    pub steady: Millis,
    pub link: &'a Link,
    /// When any publisher of the relay last received an ack, initially 0. See [`PublisherEffect::AdvanceLastAck`] and
    /// [`PublisherEffect::RewindLastAck`].
    pub last_ack: Millis,
    /// The most rows to update per transaction, to keep the write lock brief. Set if another process has written to the
    /// database within the last second.
    pub brief: Option<usize>,
    /// Whether spans are exported, in which case telemetry includes the events of failed requests too.
    pub traced: bool,
}

/// A source of random numbers, uniform in `[0, 1)`.
pub type Dice<'a> = &'a mut dyn FnMut() -> f64;

/// The delay before retrying a failed database operation.
pub(super) const STORE_PAUSE: Millis = 250;
/// Backward clock jumps up to this size are ignored and only delay timers.
const CLOCK_STEP: Millis = 1_000;
/// The longest timer, so that clock jumps are noticed.
const LONGEST_WAIT: Millis = 10_000;
/// The most parked aggregates that telemetry lists individually.
const PARKED_SHOWN: usize = 100;

/// The state of one publisher, which handles one partition of the aggregates.
#[derive(Debug)]
pub struct Machine {
    /// The index of this publisher's partition, starting at 0.
    pub(super) index: usize,
    pub(super) crew: Crew,
    pub(super) epoch: Epoch,
    pub(super) rules: Arc<RelayRules>,
    phase: Phase,
    /// Whether an operator has paused publishing. A paused publisher sends nothing and releases its rows.
    is_paused: bool,
    /// The outbox generation as of the last read. If the database no longer matches it, all state here is invalid.
    pub(super) known: Mark,
    pub(super) intake: Intake,
    pub(super) leases: Leases,
    pub(super) lanes: Lanes,
    pub(super) batches: Batches,
    pub(super) pace: Pace,
    pub(super) stream: StreamEnd,
    pub(super) health: Health,
    pub(super) settler: Settler,
    pub(super) throttle: Throttle,
    /// The system clock minus the monotonic clock. A decrease means that the system clock jumped backwards.
    ahead: Millis,
    /// The number of parked aggregates last reported.
    parked_shown: usize,
}

/// The lifecycle of a publisher, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// No new reads or requests start, and those in progress finish.
    Draining,
    /// The leases are being released.
    Releasing,
    /// The publisher has drained or was fenced.
    Over,
}

/// The environment, random source and effect list of one step.
pub(super) struct Moment<'a> {
    pub now: Millis,
    steady: Millis,
    pub link: &'a Link,
    /// The latest ack of any publisher, including acks handled in this step.
    pub last_ack: Millis,
    pub brief: Option<usize>,
    pub traced: bool,
    dice: Dice<'a>,
    effects: &'a mut Vec<Effect>,
}

impl Moment<'_> {
    pub(super) fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(super) fn tell(&mut self, event: Happening) {
        self.effects.push(Effect::Tell(event));
    }

    /// Returns a random number, uniform in `[0, 1)`.
    pub(super) fn draw(&mut self) -> f64 {
        (self.dice)()
    }

    /// Records that the stream accepted a message.
    pub(super) fn acked(&mut self) {
        if self.last_ack < self.now {
            self.last_ack = self.now;
            self.push(Effect::Acked(self.now));
        }
    }

    /// Reports a failed database operation. Fatal errors are skipped, because the daemon reports them as it stops.
    pub(super) fn store_trouble(&mut self, message: &'static str, error: StoreError) {
        if !error.is_fatal() {
            self.tell(Happening::StoreTrouble { what: message, error });
        }
    }
}

impl Machine {
    /// Creates the publisher of partition `index`, for an outbox that was taken over in `epoch`.
    pub fn new(
        index: usize,
        partitioning: Crew,
        epoch: Epoch,
        outbox_generation: Mark,
        settings: Arc<RelayRules>,
        paused: bool,
    ) -> Self {
        Self {
            index,
            crew: partitioning,
            epoch,
            phase: Phase::Running,
            is_paused: paused,
            known: outbox_generation,
            intake: Intake::default(),
            leases: Leases::default(),
            lanes: Lanes::new(settings.ordered, settings.hold),
            batches: Batches::default(),
            pace: Pace::default(),
            stream: StreamEnd::default(),
            health: Health::default(),
            settler: Settler::new(epoch),
            throttle: Throttle::default(),
            ahead: Millis::MIN,
            parked_shown: 0,
            rules: settings,
        }
    }

    /// Handles one input and appends the resulting effects to `effects`.
    pub fn step(&mut self, input: Input, env: &Facts<'_>, rng: Dice<'_>, effects: &mut Vec<Effect>) {
        let Facts {
            now,
            steady: monotonic,
            link: connection,
            last_ack,
            brief: max_rows_per_write,
            traced: tracing_enabled,
        } = *env;
        let cx = &mut Moment {
            now,
            steady: monotonic,
            link: connection,
            last_ack,
            brief: max_rows_per_write,
            traced: tracing_enabled,
            dice: rng,
            effects,
        };
        match input {
            Input::Drain if self.phase == Phase::Over => cx.push(Effect::Drained),
            _ if self.phase == Phase::Over => {}
            Input::Wake => self.wake(cx.now),
            Input::Read(result) => self.on_read(result, cx),
            Input::Taken(result) => self.on_taken(result, cx),
            Input::Leased(result) => self.on_leased(result, cx),
            Input::Renewed(result) => self.on_renewed(result, cx),
            Input::Settled(result) => self.on_settled(result, cx),
            Input::Identified(result) => self.on_identified(result, cx),
            Input::Released(result) => self.on_released(result, cx),
            Input::Reports(completions) => self.on_reports(completions, cx),
            Input::Found(groups, response) => self.on_found(groups, response, cx),
            Input::Touched(keys) => self.on_touched(&keys, cx.now),
            Input::Adopt(settings) => self.on_adopt(settings, cx.now),
            Input::Pause(paused) => self.is_paused = paused,
            Input::Drain if self.phase == Phase::Running => self.phase = Phase::Draining,
            Input::Drain | Input::Tick => {}
        }
        if self.phase != Phase::Over {
            self.go_on(cx);
        }
    }

    /// Returns the current settings.
    pub fn rules(&self) -> &RelayRules {
        &self.rules
    }

    /// Returns whether events may be read and sent.
    pub(super) fn is_running(&self) -> bool {
        self.phase == Phase::Running && !self.is_paused
    }

    /// Returns whether the publisher is waiting only for the broker, so that a reply is due within `ack_wait`.
    ///
    /// Writes have no such deadline, because another process can hold the write lock indefinitely.
    pub fn awaits_stream(&self) -> bool {
        let at_writer = self.intake.is_at_writer() || self.settler.is_at_writer() || self.leases.are_at_writer();
        self.phase != Phase::Over && self.lanes.in_flight() > 0 && !at_writer
    }

    /// Starts all work that is possible in the current state. Runs after every input.
    fn go_on(&mut self, cx: &mut Moment<'_>) {
        self.mind_the_clock(cx);
        self.lanes.expire(cx.now);
        self.hear_of_refused_rows(cx.now);
        let capabilities = self.mind_the_link(cx);
        if self.is_paused || capabilities.is_none() {
            self.let_go();
        }
        self.mind_open_lease(capabilities.is_some(), cx.now);
        self.send_settlements(cx);
        if let Some(capabilities) = capabilities {
            self.renew(cx);
            let probing = self.unpark(cx);
            let may_send = self.is_running() && !self.settler.is_failing() && self.leases.are_ours();
            if may_send && (probing || !self.health.is_stalled()) {
                self.fill_window(capabilities, cx);
            }
            self.read(cx);
        } else {
            self.health.hurry(cx.now);
        }
        self.end_drain(cx);
        if self.phase != Phase::Over {
            self.set_alarm(capabilities.is_some(), cx);
            self.show_parked(cx);
        }
    }

    /// Makes all in-memory timers due if the system clock jumped backwards, since they would otherwise fire late.
    ///
    /// Times stored in the database, for retries and scheduled events, are unaffected. A forward jump is harmless: it
    /// only ends delays and renews leases early.
    fn mind_the_clock(&mut self, cx: &mut Moment<'_>) {
        let offset = cx.now - cx.steady;
        if offset + CLOCK_STEP >= self.ahead {
            self.ahead = self.ahead.max(offset);
            return;
        }
        let by = std::mem::replace(&mut self.ahead, offset) - offset;
        cx.tell(Happening::ClockSetBack { by });
        cx.last_ack = cx.last_ack.min(cx.now);
        cx.push(Effect::SetBack(cx.now));
        self.intake.hurry(cx.now);
        self.health.hurry(cx.now);
        self.settler.hurry(cx.now);
        self.throttle.hurry(cx.now);
        // Leases must expire no later than they would have, even if the process was frozen during the jump.
        self.leases.set_back(by, cx.now.saturating_add(self.rules.lease_millis() / 2));
        self.intake.doubt_lease();
        self.lanes.expire(Millis::MAX);
        self.lanes.unpark_all();
    }

    /// Returns the stream's capabilities if publishing is possible. Resets per-connection state after a reconnect.
    fn mind_the_link<'a>(&mut self, cx: &Moment<'a>) -> Option<&'a Topology> {
        let Link::Up { generation, topology: capabilities, .. } = cx.link else { return None };
        if let Sight::Connected { went_back: lost_messages } = self.stream.see(*generation, capabilities) {
            // Earlier rejections and timeouts say nothing about the new connection.
            self.pace = Pace::default();
            self.health = Health::default();
            self.lanes.unpark_all();
            if lost_messages {
                self.leases.lower_floors(capabilities.last_seq);
                self.intake.doubt_lease();
            }
        }
        Some(capabilities)
    }

    fn on_touched(&mut self, keys: &[AggregateKey], now: Millis) {
        for key in keys.iter().filter(|key| key.owner(self.crew.publishers) == self.index) {
            self.lanes.touch(key);
        }
        self.wake(now);
    }

    fn on_adopt(&mut self, settings: Arc<RelayRules>, now: Millis) {
        self.lanes.set_hold(settings.hold);
        if settings.max_rate != self.rules.max_rate {
            self.throttle = Throttle::default();
        }
        self.rules = settings;
        self.intake.adopt(self.rules.linger_millis(), now);
        self.wake(now);
    }

    /// Records that there may be new rows.
    fn wake(&mut self, now: Millis) {
        self.intake.wake(self.rules.linger_millis(), now);
    }

    /// Stops the publisher because another daemon has taken over or the outbox may have been replaced.
    pub(super) fn lose(&mut self, cx: &mut Moment<'_>) {
        if matches!(self.phase, Phase::Draining | Phase::Releasing) {
            cx.push(Effect::Drained);
        }
        self.phase = Phase::Over;
        cx.push(Effect::Lost);
    }

    /// Releases the leases once a draining publisher has no request or database operation in progress.
    fn end_drain(&mut self, cx: &mut Moment<'_>) {
        let is_idle = self.intake.is_resting() && self.settler.is_done() && !self.leases.are_at_writer();
        // Wait for requests even if the connection is down. Only their completions show which rows are in doubt.
        if self.phase != Phase::Draining || !is_idle || self.lanes.in_flight() > 0 {
            return;
        }
        self.phase = Phase::Releasing;
        let (in_doubt, _unsent) = self.lanes.release_all();
        let in_doubt: Vec<_> = in_doubt.iter().map(|row| self.leases.unknown(row, &self.stream)).collect();
        let tokens = self.leases.tokens();
        if tokens.is_empty() && in_doubt.is_empty() {
            // Skip the write, which might have to wait for the lock.
            return self.end(cx);
        }
        cx.push(Effect::Release(ReleaseJob { epoch: self.epoch, tokens, unknown: in_doubt }));
    }

    fn on_released(&mut self, result: Result<Fenced<()>>, cx: &mut Moment<'_>) {
        if let Err(error) = result {
            // The leases remain in the database for the next leader to recover.
            cx.tell(Happening::NotReleased { error });
        }
        self.end(cx);
    }

    fn end(&mut self, cx: &mut Moment<'_>) {
        self.phase = Phase::Over;
        cx.push(Effect::Drained);
    }

    /// Requests a tick for the earliest deadline.
    fn set_alarm(&self, is_up: bool, cx: &mut Moment<'_>) {
        let now = cx.now;
        // Include only deadlines that can be acted on when they expire. The others are rechecked after the next input.
        let idle = is_up && self.is_running() && self.intake.is_resting();
        let back_off = self.intake.backs_off_until(now);
        let candidates = [
            self.lanes.next_due().filter(|due| *due > now || (is_up && self.may_read(now))),
            self.settler.next_due(),
            self.health.next(self.lanes.next_unpark(), now).filter(|_| idle),
            self.leases.next_renewal(self.rules.lease_millis()).filter(|_| is_up && back_off.is_none()),
            self.leases.closes_at().filter(|_| self.intake.is_resting()),
            back_off,
            self.intake.lingers_until(now).filter(|_| idle),
            self.throttle.opens_at(now).filter(|_| is_up && self.lanes.ready_rows() > 0),
        ];
        if let Some(due) = candidates.into_iter().flatten().min() {
            cx.push(Effect::WakeAt(now + (due - now).clamp(1, LONGEST_WAIT)));
        }
    }

    fn show_parked(&mut self, cx: &mut Moment<'_>) {
        // During a stall the broker is at fault, not the subjects of these aggregates.
        let count = if self.health.is_stalled() { 0 } else { self.lanes.parked() };
        if std::mem::replace(&mut self.parked_shown, count) != count {
            let sample = self.lanes.parked_list(count.min(PARKED_SHOWN));
            cx.tell(Happening::ParkedChanged { count, first: sample });
        }
    }
}
