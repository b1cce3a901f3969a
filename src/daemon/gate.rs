//! Puts a database's [`Gate`] between its relay and the broker, and performs the gate's effects.
//!
//! The relay's supervisor, its publishers and the gate's own task feed it concurrently. Each step therefore runs under
//! a lock, together with the effects that the relay can observe. Jobs and the timer run in [`GatedBroker::run`].

mod findings;
mod jobs;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::erased_messages::{ErasureChecker, ErasureMemory};
use super::restore_check::RestoreCheck;
use crate::config::Config;
use crate::database::DatabaseContext;
use crate::nats::JetStream;
use crate::ports::{
    Broker, Clock, CompletionSink, ConnectionState, LookupError, LookupRequest, LookupResponse, PublishSender,
    SharedTuning,
};
use crate::telemetry::shared_status::SharedDatabaseStatus;
pub(super) use findings::SharedGateMemory;
use jobs::JobRunner;
use outboxd_event::Millis;
use outboxd_event::jetstream::types::{PublishCompletion, PublishRequest, PublishResult};
use outboxd_event::rate_limiter::SharedRateLimiter;
use outboxd_relay::gate::{Gate, GateEffect, GateInput, GateSettings, Job, JobId};
use outboxd_store::outbox::lease::Epoch;
use outboxd_tenants::compared::ComparedMarker;

/// No connection has this generation, so a request for it completes as not sent.
const NO_GENERATION: u64 = 0;

/// What a tenant's relay keeps across openings or shares with the other tenants. Empty for a single file.
#[derive(Clone, Default)]
pub(super) struct TenantLink {
    pub(super) marker: ComparedMarker,
    pub(super) memory: SharedGateMemory,
    pub(super) erasures: ErasureMemory,
    /// One for each partition.
    pub(super) rate_limiters: Arc<[Arc<Mutex<SharedRateLimiter>>]>,
    pub(super) tuning: SharedTuning,
}

/// The [`Broker`] given to the relay. Cheap to clone.
#[derive(Clone)]
pub(super) struct GatedBroker(Arc<Shared>);

struct Shared {
    broker: Arc<JetStream>,
    link: TenantLink,
    is_tenant: bool,
    clock: Arc<dyn Clock>,
    status: SharedDatabaseStatus,
    state: Mutex<GateState>,
    reported: watch::Sender<ConnectionState>,
    /// See [`Gate::checked_connection`].
    checked: watch::Sender<Option<u64>>,
    orders: mpsc::UnboundedSender<Order>,
}

struct GateState {
    gate: Gate,
    /// Bounded by the send windows of the publishers.
    held: Vec<HeldRequests>,
}

struct HeldRequests {
    sender: Box<dyn PublishSender>,
    generation: u64,
    requests: Vec<PublishRequest>,
}

/// An effect for the gate's task.
enum Order {
    Run(JobId, Job),
    EndStep,
    WakeAt(Option<Millis>),
}

impl GatedBroker {
    /// Creates the gate of a database whose relay has not taken over yet, and the task that must run beside it. The
    /// task ends when the broker is closed.
    pub(super) async fn new(
        broker: Arc<JetStream>,
        context: &DatabaseContext,
        config: &Config,
        source: &str,
        link: TenantLink,
        may_publish: watch::Receiver<bool>,
    ) -> (Self, BoxFuture<'static, ()>) {
        link.memory.show(&context.shared_status);
        let marker = link.marker.clone();
        let is_tenant = config.tenant.is_some();
        let is_trusted =
            is_tenant && context.store.read(move |conn| marker.take(conn)).await.is_ok_and(|is_same| is_same);
        let settings = GateSettings { is_candidate: config.relay.enabled, is_trusted, is_tenant };
        let gate = Gate::new(settings, findings::clocks(&*context.clock));
        let (orders, received) = mpsc::unbounded_channel();
        let jobs = JobRunner::new(broker.clone(), context.clone(), RestoreCheck::new(config, source), may_publish);
        let checker = ErasureChecker::new(broker.clone(), context.clone(), config, source, link.erasures.clone());
        let (checked, checked_connection) = watch::channel(None);
        let this = Self(Arc::new(Shared {
            broker,
            link,
            is_tenant,
            clock: context.clock.clone(),
            status: context.shared_status.clone(),
            reported: watch::Sender::new(gate.reported().clone()),
            checked,
            state: Mutex::new(GateState { gate, held: Vec::new() }),
            orders,
        }));
        let gate = this.clone();
        let task = async move {
            tokio::select! {
                biased;
                () = gate.run(jobs, received) => {}
                () = checker.run(checked_connection) => {}
            }
        };
        (this, Box::pin(task))
    }

    /// Must be called before the relay learns of a pause or its end.
    pub(super) fn set_paused(&self, is_paused: bool) {
        self.0.link.erasures.require_check();
        self.step(GateInput::Paused(is_paused));
    }

    async fn run(self, jobs: JobRunner, mut orders: mpsc::UnboundedReceiver<Order>) {
        let mut connection = self.0.broker.connection_state();
        connection.mark_changed();
        let on_restore_suspected = || self.step(GateInput::RestoreSuspected);
        let mut job = None;
        let mut wake_at = None;
        loop {
            let delay =
                wake_at.map(|at: Millis| Duration::from_millis((at - findings::monotonic()).max(0).unsigned_abs()));
            tokio::select! {
                biased;
                Some(order) = orders.recv() => match order {
                    Order::Run(id, next) => job = Some(Box::pin(jobs.run(id, next, &on_restore_suspected))),
                    Order::EndStep => {
                        job = None;
                        jobs.end_check();
                    }
                    Order::WakeAt(at) => wake_at = at,
                },
                changed = connection.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let state = connection.borrow_and_update().clone();
                    self.step(GateInput::Connection { state, may_refill: self.0.broker.may_refill() });
                }
                Some(input) = OptionFuture::from(job.as_mut()) => {
                    job = None;
                    self.step(input);
                }
                Some(()) = OptionFuture::from(delay.map(tokio::time::sleep)) => self.step(GateInput::Tick),
            }
        }
    }

    fn step(&self, input: GateInput) {
        let mut state = self.0.state.lock();
        let effects = self.decide(&mut state, input);
        self.perform(&mut state, effects);
    }

    fn decide(&self, state: &mut GateState, input: GateInput) -> Vec<GateEffect> {
        state.gate.step(input, &mut self.0.link.memory.lock(), findings::clocks(&*self.0.clock))
    }

    fn perform(&self, state: &mut GateState, effects: Vec<GateEffect>) {
        let Shared { broker, link, status, reported, checked, orders, .. } = &*self.0;
        // The task ends only when nothing can be published any more.
        let order = |order| drop(orders.send(order));
        for effect in effects {
            match effect {
                GateEffect::Run(id, job) => order(Order::Run(id, job)),
                GateEffect::EndStep => order(Order::EndStep),
                GateEffect::WakeAt(at) => order(Order::WakeAt(at)),
                GateEffect::Report(connection) => {
                    let reason = state.gate.blocking_reason().map(str::to_owned);
                    status.update(|status| status.problems.relay_blocked = reason);
                    reported.send_replace(connection);
                }
                GateEffect::Release { may_send } => {
                    for HeldRequests { mut sender, generation, requests } in state.held.drain(..) {
                        sender.send(if may_send { generation } else { NO_GENERATION }, requests);
                    }
                }
                GateEffect::CheckStream => broker.check_stream(),
                GateEffect::Reconnect(generation) => broker.reconnect_after_loss(generation),
                GateEffect::Compared(epoch) => link.marker.set_compared(epoch),
                GateEffect::ShowFindings => link.memory.show(status),
                GateEffect::Log(finding) => findings::log(&finding, status),
            }
        }
        let connection = state.gate.checked_connection();
        checked.send_if_modified(|previous| std::mem::replace(previous, connection) != connection);
    }

    /// Notifies the gate of the acks among these results.
    ///
    /// A request that is not sent completes within [`PublishSender::send`], while the gate is locked. It has no ack.
    fn observe(&self, completions: &[PublishCompletion]) {
        let stream_seq = |completion: &PublishCompletion| match completion.result {
            PublishResult::Stored { stream_seq, .. } => Some(stream_seq),
            _ => None,
        };
        if let Some(highest) = completions.iter().filter_map(stream_seq).max() {
            self.step(GateInput::Acked(highest));
        }
    }
}

/// Sends the requests of one publisher, unless the gate holds them.
struct GatedSender {
    gate: GatedBroker,
    sender: Box<dyn PublishSender>,
    completions: CompletionSink,
}

impl PublishSender for GatedSender {
    fn send(&mut self, generation: u64, requests: Vec<PublishRequest>) {
        let mut state = self.gate.0.state.lock();
        let effects = self.gate.decide(&mut state, GateInput::Publishing);
        let is_released = effects.iter().any(|effect| matches!(effect, GateEffect::Release { .. }));
        if state.gate.holds_requests() || is_released {
            let sender = self.gate.0.broker.sender(self.completions.clone());
            state.held.push(HeldRequests { sender, generation, requests });
        } else {
            self.sender.send(generation, requests);
        }
        self.gate.perform(&mut state, effects);
    }

    fn latest_state(&self) -> Option<ConnectionState> {
        self.sender.latest_state()
    }
}

/// Counts a lookup in the status until it is dropped.
struct ShownLookup(SharedDatabaseStatus);

impl ShownLookup {
    fn new(status: SharedDatabaseStatus) -> Self {
        status.update(|status| status.lookups += 1);
        Self(status)
    }
}

impl Drop for ShownLookup {
    fn drop(&mut self) {
        // The status may have been reset since.
        self.0.update(|status| status.lookups = status.lookups.saturating_sub(1));
    }
}

impl Broker for GatedBroker {
    fn connection_state(&self) -> watch::Receiver<ConnectionState> {
        self.0.reported.subscribe()
    }

    fn sender(&self, completions: CompletionSink) -> Box<dyn PublishSender> {
        // The gate can hold a sender, which must not keep the gate alive.
        let gate = Arc::downgrade(&self.0);
        let completions: CompletionSink = Arc::new(move |results| {
            if let Some(gate) = gate.upgrade() {
                Self(gate).observe(&results);
            }
            completions(results);
        });
        let sender = self.0.broker.sender(completions.clone());
        Box::new(GatedSender { gate: self.clone(), sender, completions })
    }

    fn look_up(&self, requests: Vec<LookupRequest>) -> BoxFuture<'static, Result<LookupResponse, LookupError>> {
        let shown = ShownLookup::new(self.0.status.clone());
        let lookup = self.0.broker.look_up(requests);
        let gate = self.clone();
        Box::pin(async move {
            let _shown = shown;
            let response = lookup.await?;
            if let Some(highest) = response.highest_stored() {
                gate.step(GateInput::Acked(highest));
            }
            Ok(response)
        })
    }

    fn check_stream(&self) {
        self.0.broker.check_stream();
    }

    fn shared_tuning(&self) -> Option<&SharedTuning> {
        self.0.is_tenant.then_some(&self.0.link.tuning)
    }

    fn shared_rate_limiter(&self, partition: usize) -> Option<Arc<Mutex<SharedRateLimiter>>> {
        self.0.link.rate_limiters.get(partition).cloned()
    }

    fn on_takeover(&self, epoch: Epoch) {
        self.step(GateInput::TookOver(epoch));
    }
}
