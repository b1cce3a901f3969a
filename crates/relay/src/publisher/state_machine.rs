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

use crate::publisher::attempts::AttemptLog;
use crate::publisher::batch_tuner::{BatchTuner, Tuning};
use crate::publisher::broker_health::BrokerHealth;
use crate::publisher::fetch::Fetcher;
use crate::publisher::jobs::{
    LeaseJob, ReadAndLeaseJob, ReadAndLeaseOutput, ReadJob, ReadOutput, ReadUnderOpenLeaseJob, RecordResultsJob,
    ReleaseJob, RenewJob,
};
use crate::publisher::leases::Leases;
use crate::publisher::queues::AggregateQueues;
use crate::publisher::result_buffer::ResultBuffer;
use crate::publisher::rewind::Rewinder;
use crate::publisher::send::SharedBatches;
use crate::publisher::send_window::SendWindow;
use crate::publisher::settings::{Partitioning, RelaySettings};
use crate::publisher::stream_position::{StreamChange, StreamPosition};
use crate::publisher::telemetry::TelemetryEvent;
use outboxd_event::jetstream::types::RequestId;
use outboxd_event::jetstream::types::{
    ConnectionState, LookupError, LookupRequest, LookupResponse, PublishCompletion, PublishRequest, StreamCapabilities,
};
use outboxd_event::rate_limiter::RateLimiter;
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{Epoch, Fenced, LeaseGrant};
use outboxd_store::sqlite::error::{Result, StoreError};

/// An event or command for a publisher.
#[derive(Debug)]
pub enum PublisherInput {
    /// There may be new rows, or the connection state has changed. This is also the first input.
    Wake,
    /// The time requested by [`PublisherEffect::WakeAt`] has come.
    Tick,
    /// The reply to [`PublisherEffect::Read`].
    RowsRead(Result<Fenced<ReadOutput>>),
    /// The reply to [`PublisherEffect::ReadAndLease`] or [`PublisherEffect::ReadUnderOpenLease`].
    RowsReadAndLeased(Result<Fenced<ReadAndLeaseOutput>>),
    /// The reply to [`PublisherEffect::Lease`]. It is `None` if publishing is paused.
    Leased(Result<Fenced<Option<Vec<LeaseGrant>>>>),
    /// The reply to [`PublisherEffect::Renew`].
    Renewed(Result<Fenced<()>>),
    /// The reply to [`PublisherEffect::RecordResults`], with the number of rows changed.
    ResultsRecorded(Result<Fenced<usize>>),
    /// The reply to [`PublisherEffect::ReadAggregateKey`]. It is `None` if the row no longer exists.
    AggregateKeyRead(Result<Option<AggregateKey>>),
    /// The reply to [`PublisherEffect::Release`].
    Released(Result<Fenced<()>>),
    /// Replies to [`PublisherEffect::Publish`]. Every request eventually gets one.
    PublishCompleted(Vec<PublishCompletion>),
    /// The reply to [`PublisherEffect::LookUp`], together with its `groups`.
    LookupCompleted(Vec<(RequestId, usize)>, std::result::Result<LookupResponse, LookupError>),
    /// Rows of these aggregates were modified, possibly after being read. Aggregates of other publishers are ignored.
    /// `last_id` is the ID of the latest modification.
    AggregatesModified { keys: Vec<AggregateKey>, last_id: i64 },
    /// Applies new settings. Requests in flight are not affected.
    Reconfigure(Arc<RelaySettings>),
    /// Pauses or resumes publishing.
    SetPaused(bool),
    /// Stops sending and releases all leases. [`PublisherEffect::Drained`] follows when nothing is in progress.
    Drain,
}

/// An operation for the caller to perform. It must not block, and its reply comes back as an input.
#[derive(Debug)]
pub enum PublisherEffect {
    /// Run the job on a reader. Reply with [`PublisherInput::RowsRead`].
    Read(ReadJob),
    /// Run the job in a write transaction. Reply with [`PublisherInput::RowsReadAndLeased`].
    ReadAndLease(ReadAndLeaseJob),
    /// Run the job on a reader, then sync the WAL if [`RelaySettings::barrier`] is set. Reply with
    /// [`PublisherInput::RowsReadAndLeased`].
    ReadUnderOpenLease(ReadUnderOpenLeaseJob),
    /// Run the job in a write transaction. Reply with [`PublisherInput::Leased`].
    Lease(LeaseJob),
    /// Run the job in a write transaction. Reply with [`PublisherInput::Renewed`].
    Renew(RenewJob),
    /// Run the job in a write transaction. Reply with [`PublisherInput::ResultsRecorded`].
    RecordResults(RecordResultsJob),
    /// Read this row's aggregate with [`read_key`]. Reply with [`PublisherInput::AggregateKeyRead`].
    ///
    /// [`read_key`]: outboxd_store::outbox::rows::read_key
    ReadAggregateKey(Seq),
    /// Run the job in a write transaction. Reply with [`PublisherInput::Released`].
    Release(ReleaseJob),
    /// Publish these requests in order. Reply with one [`PublishCompletion`] for each.
    Publish {
        /// The connection generation that the requests are meant for. They must not be sent on a later connection,
        /// which may reach a stream that already has them.
        generation: u64,
        requests: Vec<PublishRequest>,
    },
    /// Look up events in the stream. Reply with [`PublisherInput::LookupCompleted`].
    LookUp {
        /// Request IDs, each with its number of entries in `lookups`. Pass them back with the reply.
        groups: Vec<(RequestId, usize)>,
        lookups: Vec<LookupRequest>,
    },
    /// Check the stream's state now, because it may explain timeouts or rejections. There is no reply, but the
    /// connection state changes if a problem is found. Later lookups do not rely on earlier acks.
    CheckStream,
    /// An ack arrived. Raise [`PublisherEnv::last_ack`] to at least this time for all publishers of the relay.
    AdvanceLastAck(Millis),
    /// The system clock jumped backwards. Lower [`PublisherEnv::last_ack`] to at most this time for all publishers of
    /// the relay.
    RewindLastAck(Millis),
    /// Send [`PublisherInput::Tick`] at this time. Only the earliest pending time matters.
    WakeAt(Millis),
    /// Report an event in logs, metrics and status. Publishing does not depend on it.
    Telemetry(TelemetryEvent),
    /// The drain is complete, and the state machine has stopped.
    Drained,
    /// Another daemon has taken over, or the outbox may have been replaced. The state machine has stopped because its
    /// state is no longer valid. The caller must find out which of the two happened.
    Fenced,
}

/// The publisher's environment, which the caller samples for every step.
#[derive(Clone, Copy, Debug)]
pub struct PublisherEnv<'a> {
    /// The system clock, which can jump backwards.
    pub now: Millis,
    /// A monotonic clock with an arbitrary origin. It must keep running while the process is frozen.
    pub monotonic: Millis,
    pub connection: &'a ConnectionState,
    /// When any publisher of the relay last received an ack, initially 0. See [`PublisherEffect::AdvanceLastAck`] and
    /// [`PublisherEffect::RewindLastAck`].
    pub last_ack: Millis,
    /// The maximum number of rows to update per transaction, to keep the write lock brief. Set if another process has
    /// written to the database within the last second.
    pub max_rows_per_write: Option<usize>,
    /// Whether spans are exported, in which case telemetry includes the events of failed requests too.
    pub tracing_enabled: bool,
}

/// A source of random numbers, uniform in `[0, 1)`.
pub(crate) type RandomSource<'a> = &'a mut dyn FnMut() -> f64;

/// The delay before retrying a failed database operation.
pub(super) const DATABASE_RETRY_DELAY: Millis = 250;
/// Backward clock jumps up to this size are ignored and only delay timers.
const CLOCK_JUMP_THRESHOLD: Millis = 1_000;
/// The longest timer, so that clock jumps are noticed.
const MAX_TIMER_DELAY: Millis = 10_000;
/// The maximum number of parked aggregates that telemetry lists individually.
const MAX_PARKED_LISTED: usize = 100;

/// The state of one publisher, which handles one partition of the aggregates.
#[derive(Debug)]
pub struct PublisherStateMachine {
    /// The index of this publisher's partition, starting at 0.
    pub(super) index: usize,
    pub(super) partitioning: Partitioning,
    pub(super) epoch: Epoch,
    pub(super) settings: Arc<RelaySettings>,
    phase: Phase,
    /// Whether an operator has paused publishing. A paused publisher sends nothing and releases its rows.
    is_paused: bool,
    /// The outbox generation as of the last read. If the database no longer matches it, all state here is invalid.
    pub(super) outbox_generation: OutboxGeneration,
    pub(super) fetcher: Fetcher,
    pub(super) rewinder: Rewinder,
    pub(super) leases: Leases,
    pub(super) attempts: AttemptLog,
    pub(super) queues: AggregateQueues,
    pub(super) batches: SharedBatches,
    pub(super) batch_tuner: BatchTuner,
    pub(super) send_window: SendWindow,
    inherited_tuning: Option<Tuning>,
    pub(super) stream: StreamPosition,
    pub(super) health: BrokerHealth,
    pub(super) results: ResultBuffer,
    pub(super) rate_limiter: RateLimiter,
    /// The system clock minus the monotonic clock. A decrease means that the system clock jumped backwards.
    clock_offset: Millis,
    /// The number of parked aggregates last reported.
    reported_parked: usize,
}

/// The lifecycle of a publisher, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Running,
    /// No new reads or requests start. Those in progress finish, except lookups.
    Draining,
    /// The leases are being released.
    Releasing,
    /// The publisher has drained or was fenced.
    Stopped,
}

/// The environment, random source and effect list of one step.
pub(super) struct StepContext<'a> {
    pub now: Millis,
    pub monotonic: Millis,
    pub connection: &'a ConnectionState,
    /// The latest ack of any publisher, including acks handled in this step.
    pub last_ack: Millis,
    pub max_rows_per_write: Option<usize>,
    pub tracing_enabled: bool,
    rng: RandomSource<'a>,
    effects: &'a mut Vec<PublisherEffect>,
}

impl StepContext<'_> {
    pub(super) fn push(&mut self, effect: PublisherEffect) {
        self.effects.push(effect);
    }

    pub(super) fn emit(&mut self, event: TelemetryEvent) {
        self.effects.push(PublisherEffect::Telemetry(event));
    }

    /// Returns a random number, uniform in `[0, 1)`.
    pub(super) fn random(&mut self) -> f64 {
        (self.rng)()
    }

    /// Records that the stream accepted a message.
    pub(super) fn record_ack(&mut self) {
        if self.last_ack < self.now {
            self.last_ack = self.now;
            self.push(PublisherEffect::AdvanceLastAck(self.now));
        }
    }

    /// Reports a failed database operation. Fatal errors are skipped, because the daemon reports them as it stops.
    pub(super) fn report_database_error(&mut self, message: &'static str, error: StoreError) {
        if !error.is_fatal() {
            self.emit(TelemetryEvent::DatabaseError { message, error });
        }
    }
}

impl PublisherStateMachine {
    /// Creates the publisher of partition `index`, for an outbox that was taken over in `epoch`.
    pub fn new(
        index: usize,
        partitioning: Partitioning,
        epoch: Epoch,
        outbox_generation: OutboxGeneration,
        settings: Arc<RelaySettings>,
        paused: bool,
    ) -> Self {
        Self {
            index,
            partitioning,
            epoch,
            phase: Phase::Running,
            is_paused: paused,
            outbox_generation,
            fetcher: Fetcher::default(),
            rewinder: Rewinder::default(),
            leases: Leases::default(),
            attempts: AttemptLog::default(),
            queues: AggregateQueues::new(settings.ordered, settings.block_on_failure),
            batches: SharedBatches::default(),
            batch_tuner: BatchTuner::default(),
            send_window: SendWindow::new(settings.ack_wait, partitioning.publishers),
            inherited_tuning: None,
            stream: StreamPosition::default(),
            health: BrokerHealth::default(),
            results: ResultBuffer::new(epoch),
            rate_limiter: RateLimiter::default(),
            clock_offset: Millis::MIN,
            reported_parked: 0,
            settings,
        }
    }

    /// Handles one input and appends the resulting effects to `effects`.
    pub fn step(
        &mut self,
        input: PublisherInput,
        environment: &PublisherEnv<'_>,
        rng: RandomSource<'_>,
        effects: &mut Vec<PublisherEffect>,
    ) {
        let PublisherEnv { now, monotonic, connection, last_ack, max_rows_per_write, tracing_enabled } = *environment;
        let cx = &mut StepContext {
            now,
            monotonic,
            connection,
            last_ack,
            max_rows_per_write,
            tracing_enabled,
            rng,
            effects,
        };
        match input {
            PublisherInput::Drain if self.phase == Phase::Stopped => cx.push(PublisherEffect::Drained),
            _ if self.phase == Phase::Stopped => {}
            PublisherInput::Wake => self.wake(cx.now),
            PublisherInput::RowsRead(result) => self.on_rows_read(result, cx),
            PublisherInput::RowsReadAndLeased(result) => self.on_rows_read_and_leased(result, cx),
            PublisherInput::Leased(result) => self.on_leased(result, cx),
            PublisherInput::Renewed(result) => self.on_renewed(result, cx),
            PublisherInput::ResultsRecorded(result) => self.on_results_recorded(result, cx),
            PublisherInput::AggregateKeyRead(result) => self.on_aggregate_key_read(result, cx),
            PublisherInput::Released(result) => self.on_released(result, cx),
            PublisherInput::PublishCompleted(completions) => self.on_publish_completed(completions, cx),
            PublisherInput::LookupCompleted(groups, response) => self.on_lookup_completed(groups, response, cx),
            PublisherInput::AggregatesModified { keys, last_id } => self.on_aggregates_modified(&keys, last_id, cx.now),
            PublisherInput::Reconfigure(settings) => self.on_reconfigure(settings, cx.now),
            PublisherInput::SetPaused(paused) => self.is_paused = paused,
            PublisherInput::Drain if self.phase == Phase::Running => self.start_drain(),
            PublisherInput::Drain | PublisherInput::Tick => {}
        }
        if self.phase != Phase::Stopped {
            self.advance(cx);
        }
    }

    /// Returns the current settings.
    pub fn settings(&self) -> &RelaySettings {
        &self.settings
    }

    /// Returns what this publisher has learned about its connection, for [`inherit_tuning`](Self::inherit_tuning).
    pub fn tuning(&self, now: Millis) -> Option<Tuning> {
        if self.batch_tuner.is_unmeasured() && self.send_window.is_unmeasured() {
            return None;
        }
        let tuner = self.batch_tuner.conclusions(now);
        Some(Tuning { generation: self.stream.generation(), tuner, link: self.send_window.estimate() })
    }

    /// Starts from what another database's publisher has learned. Call this before the first step.
    pub fn inherit_tuning(&mut self, tuning: Option<Tuning>) {
        self.inherited_tuning = tuning;
    }

    /// Records a later state of the connection than the environment has. The end of a shared stream moves without our
    /// acks, and a lookup has to read everything above the end that a lease has recorded.
    pub fn observe_stream_end(&mut self, connection: &ConnectionState) {
        if let ConnectionState::Up { generation, capabilities, .. } = connection {
            self.stream.raise(*generation, &capabilities.created, capabilities.last_seq);
        }
    }

    /// Returns the index of this publisher's partition.
    pub fn partition(&self) -> usize {
        self.index
    }

    /// Returns the rate limiter, which the caller replaces before each step if other databases share the limit.
    pub fn rate_limiter_mut(&mut self) -> &mut RateLimiter {
        &mut self.rate_limiter
    }

    /// Returns whether events may be read and sent.
    pub(super) fn is_running(&self) -> bool {
        self.phase == Phase::Running && !self.is_paused
    }

    /// Returns whether the publisher is waiting only for the broker, so that a reply or a tick is due soon.
    ///
    /// Writes have no such deadline, because another process can hold the write lock indefinitely. Nor have lookups,
    /// which can take minutes on a slow link.
    pub fn is_waiting_for_broker(&self) -> bool {
        let at_writer = self.fetcher.is_writing() || self.results.is_writing() || self.leases.is_renewing();
        self.phase != Phase::Stopped && self.queues.publishing() > 0 && !at_writer
    }

    /// Starts all work that is possible in the current state. Runs after every input.
    fn advance(&mut self, cx: &mut StepContext<'_>) {
        self.handle_clock_jump(cx);
        self.queues.unblock_due(cx.now);
        self.retry_rejected_rows(cx.now);
        let capabilities = self.observe_connection(cx);
        if self.is_paused || capabilities.is_none() {
            self.release_ready_rows();
        }
        self.maybe_close_open_lease(capabilities.is_some(), cx.now);
        self.flush_results(cx);
        if let Some(capabilities) = capabilities {
            self.renew_leases(cx);
            let probing = self.unpark(cx);
            // A reload replaces the connection first. Until the settings follow, the subjects are the old stream's.
            let is_configured_stream = *capabilities.stream == *self.settings.stream;
            let may_send = self.is_running() && !self.results.is_failing() && self.leases.are_valid();
            if may_send && is_configured_stream && (probing || !self.health.is_stalled()) {
                self.fill_window(capabilities, cx);
            }
            self.maybe_rewind(cx.now);
            self.fetch(cx);
        } else {
            self.health.probe_now(cx.now);
        }
        self.try_finish_drain(cx);
        if self.phase != Phase::Stopped {
            self.schedule_tick(capabilities.is_some(), cx);
            self.report_parked(cx);
        }
    }

    /// Makes all in-memory timers due if the system clock jumped backwards, since they would otherwise fire late.
    ///
    /// Times stored in the database, for retries and scheduled events, are unaffected. A forward jump is harmless: it
    /// only ends delays and renews leases early.
    fn handle_clock_jump(&mut self, cx: &mut StepContext<'_>) {
        let offset = cx.now - cx.monotonic;
        if offset + CLOCK_JUMP_THRESHOLD >= self.clock_offset {
            self.clock_offset = self.clock_offset.max(offset);
            return;
        }
        let by = std::mem::replace(&mut self.clock_offset, offset) - offset;
        cx.emit(TelemetryEvent::ClockSetBack { by });
        cx.last_ack = cx.last_ack.min(cx.now);
        cx.push(PublisherEffect::RewindLastAck(cx.now));
        self.fetcher.cancel_delays(cx.now);
        self.health.probe_now(cx.now);
        self.results.cancel_delays(cx.now);
        self.rate_limiter.cancel_delay(cx.now);
        // Leases must expire no later than they would have, even if the process was frozen during the jump.
        self.leases.shift_deadlines(by, cx.now.saturating_add(self.settings.lease_millis() / 2));
        self.fetcher.expire_pending_lease();
        self.queues.repeat_lookups();
        cx.push(PublisherEffect::CheckStream);
        self.queues.unblock_due(Millis::MAX);
        self.queues.make_parked_due();
    }

    /// Returns the stream's capabilities if publishing is possible. Resets per-connection state after a reconnect.
    fn observe_connection<'a>(&mut self, cx: &StepContext<'a>) -> Option<&'a StreamCapabilities> {
        let ConnectionState::Up { generation, capabilities, .. } = cx.connection else { return None };
        self.attempts.begin(cx.monotonic);
        if let StreamChange::Connected { lost_messages } = self.stream.observe(*generation, capabilities) {
            // Earlier rejections and timeouts say nothing about the new connection.
            self.reset_tuning(*generation);
            self.send_window.record_round_trip(capabilities.round_trip);
            self.health = BrokerHealth::default();
            self.queues.make_parked_due();
            if lost_messages {
                self.leases.reduce_lower_bounds(capabilities.last_seq);
                self.fetcher.expire_pending_lease();
            }
        }
        Some(capabilities)
    }

    /// Starts measuring a connection, from the conclusions of an earlier publisher if they are about the same one.
    fn reset_tuning(&mut self, generation: u64) {
        self.batch_tuner = BatchTuner::default();
        self.send_window = SendWindow::new(self.settings.ack_wait, self.partitioning.publishers);
        let Some(inherited) = self.inherited_tuning.take() else { return };
        if inherited.generation == generation {
            self.batch_tuner = inherited.tuner;
            self.send_window.inherit(inherited.link);
        }
    }

    fn on_aggregates_modified(&mut self, keys: &[AggregateKey], last_id: i64, now: Millis) {
        self.rewinder.on_announced(last_id);
        for key in keys.iter().filter(|key| key.partition(self.partitioning.publishers) == self.index) {
            self.queues.invalidate(key);
            // Without ordering, no queue becomes stale.
            if self.settings.ordered {
                self.rewinder.on_modified(last_id);
            }
        }
        self.wake(now);
    }

    fn on_reconfigure(&mut self, settings: Arc<RelaySettings>, now: Millis) {
        self.queues.set_block_on_failure(settings.block_on_failure);
        if settings.max_rate != self.settings.max_rate {
            self.rate_limiter = RateLimiter::default();
        }
        if settings.ack_wait != self.settings.ack_wait {
            self.send_window = SendWindow::new(settings.ack_wait, self.partitioning.publishers);
        }
        self.settings = settings;
        self.fetcher.shorten_linger(self.settings.linger_millis(), now);
        self.wake(now);
    }

    /// Records that there may be new rows.
    fn wake(&mut self, now: Millis) {
        self.fetcher.wake(self.settings.linger_millis(), now);
    }

    /// Stops the publisher because another daemon has taken over or the outbox may have been replaced.
    pub(super) fn stop_fenced(&mut self, cx: &mut StepContext<'_>) {
        if matches!(self.phase, Phase::Draining | Phase::Releasing) {
            cx.push(PublisherEffect::Drained);
        }
        self.phase = Phase::Stopped;
        cx.push(PublisherEffect::Fenced);
    }

    /// Stops sending. A lookup can take minutes and changes nothing in the stream, so the drain does not wait for it.
    fn start_drain(&mut self) {
        self.phase = Phase::Draining;
        self.queues.abandon_lookups();
    }

    /// Releases the leases once a draining publisher has no request or database operation in progress.
    fn try_finish_drain(&mut self, cx: &mut StepContext<'_>) {
        let is_idle = self.fetcher.is_idle() && self.results.is_flushed() && !self.leases.is_renewing();
        // Wait for requests even if the connection is down. Only their completions show which rows are in doubt.
        if self.phase != Phase::Draining || !is_idle || self.queues.in_flight() > 0 {
            return;
        }
        self.phase = Phase::Releasing;
        let (in_doubt, _unsent) = self.queues.release_all();
        let in_doubt: Vec<_> = in_doubt.iter().map(|row| self.leases.in_doubt_record(row, &self.stream)).collect();
        let tokens = self.leases.tokens();
        if tokens.is_empty() && in_doubt.is_empty() {
            // Skip the write, which might have to wait for the lock.
            return self.stop_drained(cx);
        }
        cx.push(PublisherEffect::Release(ReleaseJob { epoch: self.epoch, tokens, in_doubt }));
    }

    fn on_released(&mut self, result: Result<Fenced<()>>, cx: &mut StepContext<'_>) {
        if let Err(error) = result {
            // The leases remain in the database for the next leader to recover.
            cx.emit(TelemetryEvent::ReleaseFailed { error });
        }
        self.stop_drained(cx);
    }

    fn stop_drained(&mut self, cx: &mut StepContext<'_>) {
        self.phase = Phase::Stopped;
        cx.push(PublisherEffect::Drained);
    }

    /// Requests a tick for the earliest deadline.
    fn schedule_tick(&self, is_up: bool, cx: &mut StepContext<'_>) {
        let now = cx.now;
        // Include only deadlines that can be acted on when they expire. The others are rechecked after the next input.
        let idle = is_up && self.is_running() && self.fetcher.is_idle();
        let back_off = self.fetcher.backoff_deadline(now);
        let next_unpark = if self.room_for_retries() > 0 { self.queues.next_unpark() } else { None };
        let may_renew = is_up && back_off.is_none();
        let has_rows_to_send = is_up && self.queues.ready_rows() > 0;
        let candidates = [
            self.queues.next_due().filter(|due| *due > now || (is_up && self.may_read(now))),
            self.results.next_due(),
            if idle { self.health.next_deadline(next_unpark, now) } else { None },
            if may_renew { self.leases.next_renewal(self.settings.lease_millis()) } else { None },
            if self.fetcher.is_idle() { self.leases.closes_at() } else { None },
            back_off,
            // A large message can delay a result for minutes, and the caller's liveness check needs steps meanwhile.
            (!is_up && self.queues.publishing() > 0).then_some(now + MAX_TIMER_DELAY),
            if idle { self.fetcher.lingers_until(now) } else { None },
            if idle { self.rewinder.waits_until() } else { None },
            if has_rows_to_send { self.rate_limiter.blocked_until(now) } else { None },
        ];
        if let Some(due) = candidates.into_iter().flatten().min() {
            cx.push(PublisherEffect::WakeAt(now + (due - now).clamp(1, MAX_TIMER_DELAY)));
        }
    }

    fn report_parked(&mut self, cx: &mut StepContext<'_>) {
        // During a stall the broker is at fault, not the subjects of these aggregates.
        let count = if self.health.is_stalled() { 0 } else { self.queues.parked() };
        let has_new_reason = self.queues.take_new_park_reason();
        if count != self.reported_parked || has_new_reason {
            self.reported_parked = count;
            let sample = self.queues.parked_list(count.min(MAX_PARKED_LISTED));
            cx.emit(TelemetryEvent::ParkedChanged { count, sample });
        }
    }
}
