//! The publisher actor, which moves one partition of the aggregates from the outbox to the stream.
//!
//! [`PublisherStateMachine`] makes all decisions. This actor feeds it inputs and the current time, and performs its
//! effects. Handlers never wait, so a lost ack does not delay other events. Slow operations run in their own tasks and
//! send their results back as messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use ractor::{Actor, ActorRef, RpcReplyPort};
use rusqlite::{Connection, Transaction};
use tokio::sync::watch;

use crate::database::actor_tasks::{self, Timer};
use crate::database::pool::Store;
use crate::database::writer::JobKind;
use crate::database::{ActorResult, forward_changes};
use crate::ports::{Broker, ConnectionState, PublishSender};
use crate::relay::reporter::{self, TelemetryReporter};
use crate::relay::{RelayArgs, RelayMsg, screen};
use crate::telemetry::heartbeat::Heartbeat;
use crate::telemetry::trace;
use outboxd_event::Millis;
use outboxd_event::rate_limiter::{SenderId, SharedRateLimiter};
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::publisher::jobs::RecordResultsJob;
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherEnv, PublisherInput, PublisherStateMachine};
use outboxd_store::outbox::lease::{Epoch, Fenced};
use outboxd_store::outbox::rows::{self, HasEvents};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::lock_file::sent::SentLog;

/// A message to a publisher.
#[derive(Debug)]
pub(crate) enum PublisherMsg {
    /// An input for the state machine.
    Input(PublisherInput),
    /// Finishes the requests in flight, releases all leases and then replies.
    Drain(RpcReplyPort<()>),
}

/// When any publisher of the relay last received an ack, in milliseconds on the system clock.
#[derive(Debug, Default)]
pub(crate) struct LastAck(AtomicI64);

/// The dependencies of a publisher.
pub(crate) struct PublisherArgs {
    pub machine: PublisherStateMachine,
    pub broker: Arc<dyn Broker>,
    pub epoch: Epoch,
    pub last_ack: Arc<LastAck>,
    pub sent: SentLog,
    pub reporter: TelemetryReporter,
    pub heartbeat: Heartbeat,
    pub supervisor: ActorRef<RelayMsg>,
    /// The dependencies shared with the supervisor.
    pub shared: RelayArgs,
}

/// The actor that drives one [`PublisherStateMachine`].
pub(crate) struct Publisher;

/// The state of a [`Publisher`].
pub(crate) struct PublisherState {
    args: PublisherArgs,
    started_at: Instant,
    myself: ActorRef<PublisherMsg>,
    connection: watch::Receiver<ConnectionState>,
    sender: Box<dyn PublishSender>,
    rate_share: Option<RateShare>,
    /// Empty between messages, and kept to reuse its allocation.
    effects: Vec<PublisherEffect>,
    /// Sends the next [`PublisherInput::Tick`]. Its times are those of the system clock.
    timer: Timer<PublisherMsg>,
    /// The callers that wait for the drain to finish.
    drain_replies: Vec<RpcReplyPort<()>>,
}

/// A publisher's place in the queue of a rate limit that it shares with those of other databases.
struct RateShare {
    limiter: Arc<Mutex<SharedRateLimiter>>,
    sender: SenderId,
}

impl RateShare {
    fn join(limiter: Arc<Mutex<SharedRateLimiter>>) -> Self {
        let sender = limiter.lock().join();
        Self { limiter, sender }
    }
}

impl Drop for RateShare {
    fn drop(&mut self) {
        self.limiter.lock().leave(self.sender);
    }
}

/// How much longer than twice `ack_wait` a publisher may wait for the broker before it counts as stuck.
const LIVENESS_MARGIN: Duration = Duration::from_secs(20);

impl Actor for Publisher {
    type Msg = PublisherMsg;
    type State = PublisherState;
    type Arguments = PublisherArgs;

    async fn pre_start(&self, myself: ActorRef<PublisherMsg>, mut args: PublisherArgs) -> ActorResult<PublisherState> {
        args.machine.inherit_tuning(args.broker.shared_tuning().and_then(|shared| shared.borrow().clone()));
        let actor = myself.clone();
        let sender = args.broker.sender(Arc::new(move |completions| {
            // If the publisher has stopped, its leases are recovered and these results are not needed.
            let _ = actor.cast(PublisherMsg::Input(PublisherInput::PublishCompleted(completions)));
        }));
        let connection = args.broker.connection_state();
        tokio::spawn(forward_changes(connection.clone(), myself.clone(), |_| {
            PublisherMsg::Input(PublisherInput::Wake)
        }));
        let started_at = Instant::now();
        let timer = Timer::new(myself.clone(), || PublisherMsg::Input(PublisherInput::Tick));
        let effects = Vec::new();
        let drain_replies = Vec::new();
        let rate_share = args.broker.shared_rate_limiter(args.machine.partition()).map(RateShare::join);
        Ok(PublisherState { args, started_at, myself, connection, sender, rate_share, effects, timer, drain_replies })
    }

    async fn handle(
        &self,
        _: ActorRef<PublisherMsg>,
        message: PublisherMsg,
        state: &mut PublisherState,
    ) -> ActorResult {
        state.args.heartbeat.beat();
        let input = match message {
            PublisherMsg::Input(input) => input,
            PublisherMsg::Drain(reply) => {
                state.drain_replies.push(reply);
                PublisherInput::Drain
            }
        };
        if matches!(input, PublisherInput::Tick) {
            state.timer.on_tick();
        }
        state.step(input);
        let PublisherArgs { machine, heartbeat, .. } = &state.args;
        if machine.is_waiting_for_broker() {
            heartbeat.expect_within(LIVENESS_MARGIN + machine.settings().ack_wait * 2);
        } else {
            heartbeat.set_idle();
        }
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<PublisherMsg>, state: &mut PublisherState) -> ActorResult {
        // Stop the liveness check. A successor may be waiting for the write lock or run in another daemon.
        state.args.heartbeat.deregister();
        Ok(())
    }
}

impl PublisherState {
    /// Returns the state of the connection. A replaced connection can still be reported as up while its successor is
    /// checked for lost events. It counts as down, so that no event is ready to be sent ahead of the lost ones.
    fn connection_state(&self, latest: Option<&ConnectionState>) -> ConnectionState {
        let reported = self.connection.borrow().clone();
        let is_replaced =
            |generation| latest.is_some_and(|latest| latest.capabilities().is_some() && !latest.is_up_in(generation));
        match reported {
            ConnectionState::Up { generation, .. } if is_replaced(generation) => {
                ConnectionState::connecting(self.args.shared.context.clock.now())
            }
            _ => reported,
        }
    }

    fn step(&mut self, input: PublisherInput) {
        let latest = self.sender.latest_state();
        let connection = self.connection_state(latest.as_ref());
        let args = &mut self.args;
        if let Some(latest) = &latest {
            args.machine.observe_stream_end(latest);
        }
        let env = PublisherEnv {
            now: args.shared.context.clock.now(),
            monotonic: self.started_at.elapsed().as_millis().try_into().unwrap_or(Millis::MAX / 4),
            connection: &connection,
            last_ack: args.last_ack.0.load(Ordering::Relaxed),
            max_rows_per_write: args.shared.context.store.writes().contended_row_limit(),
            tracing_enabled: trace::is_on() || reporter::logs_events(),
        };
        let is_limited = !args.machine.settings().max_rate.is_unlimited();
        let rate_share = if is_limited { self.rate_share.as_ref() } else { None };
        match rate_share {
            Some(share) => {
                let mut limiter = share.limiter.lock();
                *args.machine.rate_limiter_mut() = limiter.lend(share.sender, env.now);
                args.machine.step(input, &env, &mut args.shared.rng, &mut self.effects);
                limiter.give_back(share.sender, args.machine.rate_limiter_mut());
            }
            None => args.machine.step(input, &env, &mut args.shared.rng, &mut self.effects),
        }
        let mut effects = std::mem::take(&mut self.effects);
        for effect in effects.drain(..) {
            self.perform(effect, env.now);
        }
        self.effects = effects;
        self.args.reporter.end_spans(self.args.machine.settings().template.as_str(), env.now);
    }

    fn perform(&mut self, effect: PublisherEffect, now: Millis) {
        let args = &mut self.args;
        match effect {
            PublisherEffect::Read(job) => {
                let read = move |store: &Store, conn: &Connection| {
                    store.writes().begin_read();
                    job.run(conn)
                };
                self.spawn_event_read(read, PublisherInput::RowsRead);
            }
            PublisherEffect::ReadAndLease(job) => {
                let context = args.shared.context.clone();
                let store = context.store.clone();
                let take = move |tx: &Transaction<'_>| {
                    store.writes().begin_read();
                    job.run(tx)
                };
                self.spawn_input(async move {
                    PublisherInput::RowsReadAndLeased(screen::read_and_lease(&context, take).await)
                });
            }
            PublisherEffect::ReadUnderOpenLease(job) => {
                let barrier = args.machine.settings().barrier;
                let join = move |store: &Store, conn: &Connection| -> Result<_> {
                    store.writes().begin_read();
                    let output = job.run(conn)?;
                    let grant = if let Fenced::Applied(read) = &output { read.grant.as_ref() } else { None };
                    let is_empty = grant.is_some_and(|grant| grant.seqs.is_empty());
                    if barrier && !is_empty {
                        store.sync_wal()?;
                    }
                    Ok(output)
                };
                self.spawn_event_read(join, PublisherInput::RowsReadAndLeased);
            }
            PublisherEffect::Lease(job) => {
                self.spawn_write(JobKind::Lease, move |tx| job.run(tx), PublisherInput::Leased)
            }
            PublisherEffect::Renew(job) => {
                self.spawn_write(JobKind::Lease, move |tx| job.run(tx), PublisherInput::Renewed)
            }
            PublisherEffect::RecordResults(job) => self.record_results(job),
            PublisherEffect::ReadAggregateKey(seq) => {
                let store = args.shared.context.store.clone();
                let read = move |conn: &Connection| rows::read_key(conn, seq);
                self.spawn_input(async move { PublisherInput::AggregateKeyRead(store.read(read).await) });
            }
            PublisherEffect::Release(job) => {
                self.spawn_write(JobKind::Release, move |tx| job.run(tx), PublisherInput::Released)
            }
            PublisherEffect::Publish { generation, requests } => self.sender.send(generation, requests),
            PublisherEffect::LookUp { groups, lookups } => {
                let broker = args.broker.clone();
                self.spawn_input(async move { PublisherInput::LookupCompleted(groups, broker.look_up(lookups).await) });
            }
            PublisherEffect::CheckStream => args.broker.check_stream(),
            PublisherEffect::AdvanceLastAck(at) => {
                args.last_ack.0.fetch_max(at, Ordering::Relaxed);
            }
            PublisherEffect::RewindLastAck(at) => {
                args.last_ack.0.fetch_min(at, Ordering::Relaxed);
            }
            PublisherEffect::WakeAt(at) => self.wake_at(at, now),
            PublisherEffect::Telemetry(event) => args.reporter.report(event, now),
            PublisherEffect::Drained => {
                if let Some((shared, tuning)) = args.broker.shared_tuning().zip(args.machine.tuning(now)) {
                    shared.send_replace(Some(tuning));
                }
                for reply in self.drain_replies.drain(..) {
                    drop(reply.send(()));
                }
            }
            PublisherEffect::Fenced => {
                let _ = args.supervisor.cast(RelayMsg::Input(LeaderInput::Fenced(args.epoch)));
            }
        }
    }

    /// Records results in the database, and then the last published event in the lock file.
    fn record_results(&self, job: RecordResultsJob) {
        let writer = self.args.shared.context.writer.clone();
        let sent = self.args.sent.clone();
        let kind = JobKind::Record(job.next_write);
        let record = move |tx: &Transaction<'_>| match job.run(tx)? {
            Fenced::Lost => Ok((Fenced::Lost, None)),
            applied @ Fenced::Applied(_) => Ok((applied, job.last_published(tx)?)),
        };
        self.spawn_input(async move {
            let recorded = writer.write(kind, record).await;
            if let Ok((_, Some(event))) = recorded {
                sent.advance(event);
            }
            PublisherInput::ResultsRecorded(recorded.map(|(changed, _)| changed))
        });
    }

    fn spawn_input(&self, work: impl Future<Output = PublisherInput> + Send + 'static) {
        actor_tasks::spawn_input(&self.myself, work, PublisherMsg::Input);
    }

    fn spawn_event_read<T: HasEvents + Send + 'static>(
        &self,
        job: impl FnOnce(&Store, &Connection) -> Result<Fenced<T>> + Send + 'static,
        into_input: fn(Result<Fenced<T>>) -> PublisherInput,
    ) {
        let context = self.args.shared.context.clone();
        let store = context.store.clone();
        self.spawn_input(async move { into_input(screen::read(&context, move |conn| job(&store, conn)).await) });
    }

    fn spawn_write<T: Send + 'static>(
        &self,
        kind: JobKind,
        job: impl FnMut(&Transaction<'_>) -> Result<T> + Send + 'static,
        into_input: fn(Result<T>) -> PublisherInput,
    ) {
        let writer = self.args.shared.context.writer.clone();
        self.spawn_input(async move { into_input(writer.write(kind, job).await) });
    }

    fn wake_at(&mut self, at: Millis, now: Millis) {
        // If the system clock has jumped ahead, a timer that seems due may be far from firing.
        if self.timer.is_due(now) {
            self.timer.cancel();
        }
        self.timer.wake_at(at, now);
    }
}
