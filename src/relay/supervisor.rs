//! The relay supervisor actor, which runs the leader election for one database and supervises its publishers and
//! webhooks.
//!
//! [`LeaderElection`] makes all decisions. This actor performs its effects, supplies the time, and holds the lock file
//! and the publisher actors. Slow operations run in their own tasks and send their results back as messages. The
//! exception is recording a new subject template, which is awaited because nothing may be published with the template
//! until it is recorded.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{BoxFuture, join, join_all};
use ractor::{Actor, ActorRef, RpcReplyPort, SupervisionEvent};
use tokio::sync::watch;

use crate::database::writer::JobKind;
use crate::database::{ActorResult, DatabaseContext, LeaderStatus, actor_tasks};
use crate::limits;
use crate::ports::{Broker, RandomFn, WebhookEndpoints};
use crate::relay::publisher::{LastAck, Publisher, PublisherArgs, PublisherMsg};
use crate::relay::reporter::TelemetryReporter;
use crate::relay::webhook::WebhookActors;
use crate::telemetry::routine;
use crate::telemetry::shared_status::RelayRole;
use outboxd_relay::leader::election::{LeaderEffect, LeaderElection, LeaderInput};
use outboxd_relay::leader::jobs::LeaderJob;
use outboxd_relay::leader::store::{self, LeadershipClaim};
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_store::outbox::rollback::{History, Recovery};
use outboxd_store::sqlite::error::{Result, chain};
use outboxd_store::sqlite::lock_file::LeaderLock;
use outboxd_store::sqlite::lock_file::sent::SentLog;

/// A message to the relay supervisor.
#[derive(Debug)]
pub enum RelayMsg {
    /// An input for the leader election.
    Input(LeaderInput),
    /// Replies when all earlier inputs have been handled.
    Flush(RpcReplyPort<()>),
    /// Drains all publishers and webhooks and replies when they have finished.
    Drain(RpcReplyPort<()>),
    /// Writes a clean-shutdown marker to the lock file, so that exiting with events in flight does not count as a
    /// crash.
    MarkCleanShutdown(RpcReplyPort<()>),
}

/// Reloads the daemon's configuration. The future completes when the reload is applied or rejected.
pub(crate) type ReloadFn = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// The dependencies and settings of the relay supervisor.
#[derive(Clone)]
pub struct RelayArgs {
    pub context: DatabaseContext,
    /// `None` if there is no stream.
    pub broker: Option<Arc<dyn Broker>>,
    /// Has an entry for each of [`RelaySettings::webhooks`]. A reload updates it before the settings.
    pub endpoints: watch::Receiver<WebhookEndpoints>,
    pub rng: RandomFn,
    pub settings: Arc<RelaySettings>,
    pub partitioning: Partitioning,
    pub paused: bool,
    /// See [`LeaderInput::SetHeld`].
    pub is_held: bool,
    /// Called by a standby before it takes over.
    pub reload: ReloadFn,
    /// Publishes whether this daemon is the leader, for components that only run on the leader.
    pub leadership: watch::Sender<LeaderStatus>,
}

/// The actor that runs the leader election and supervises the publishers.
pub(crate) struct RelaySupervisor;

/// The state of a [`RelaySupervisor`].
pub(crate) struct SupervisorState {
    args: RelayArgs,
    myself: ActorRef<RelayMsg>,
    election: LeaderElection,
    lock: Option<LeaderLock>,
    sent: SentLog,
    /// Indexed by partition, with `None` for a publisher that crashed. Empty unless this daemon is the leader.
    publishers: Vec<Option<ActorRef<PublisherMsg>>>,
    webhooks: WebhookActors,
    leadership: LeaderStatus,
    last_ack: Arc<LastAck>,
}

impl Actor for RelaySupervisor {
    type Msg = RelayMsg;
    type State = SupervisorState;
    type Arguments = RelayArgs;

    async fn pre_start(&self, myself: ActorRef<RelayMsg>, args: RelayArgs) -> ActorResult<SupervisorState> {
        args.context.shared_status.update(|status| status.relay_role = RelayRole::Starting);
        if args.is_held {
            myself.cast(RelayMsg::Input(LeaderInput::SetHeld(true)))?;
        }
        myself.cast(RelayMsg::Input(LeaderInput::Tick))?;
        let election = LeaderElection::new(args.partitioning, args.settings.clone(), args.paused);
        let sent = SentLog::default();
        Ok(SupervisorState {
            args,
            myself,
            election,
            lock: None,
            sent: sent.clone(),
            publishers: Vec::new(),
            webhooks: WebhookActors::new(sent),
            leadership: LeaderStatus::TakingOver,
            last_ack: Arc::default(),
        })
    }

    async fn handle(&self, _: ActorRef<RelayMsg>, message: RelayMsg, state: &mut SupervisorState) -> ActorResult {
        match message {
            RelayMsg::Input(input) => state.step(input).await?,
            RelayMsg::Flush(reply) => {
                let _ = reply.send(());
            }
            RelayMsg::Drain(reply) => {
                state.step(LeaderInput::Drain).await?;
                let publishers: Vec<_> = state.publishers.iter().flatten().cloned().collect();
                let webhooks = state.webhooks.drain();
                tokio::spawn(async move {
                    let waits = publishers.iter().map(|publisher| publisher.call(PublisherMsg::Drain, None));
                    join(join_all(waits), webhooks).await;
                    let _ = reply.send(());
                });
            }
            RelayMsg::MarkCleanShutdown(reply) => {
                if let Some(lock) = &state.lock {
                    lock.mark_clean_shutdown();
                }
                let _ = reply.send(());
            }
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        _: ActorRef<RelayMsg>,
        event: SupervisionEvent,
        state: &mut SupervisorState,
    ) -> ActorResult {
        let (child, reason) = match event {
            SupervisionEvent::ActorFailed(child, error) => (child, error.to_string()),
            SupervisionEvent::ActorTerminated(child, _, reason) => (child, reason.unwrap_or_else(|| "stopped".into())),
            SupervisionEvent::ActorStarted(_) | SupervisionEvent::ProcessGroupChanged(_) => return Ok(()),
        };
        if let Some(webhook) = state.webhooks.remove_crashed(child.get_id()) {
            return state.step(LeaderInput::WebhookCrashed { webhook, reason }).await;
        }
        let is_child =
            |actor: &Option<ActorRef<_>>| actor.as_ref().is_some_and(|actor| actor.get_id() == child.get_id());
        // Publishers that were stopped on purpose are no longer in the list.
        let Some(publisher) = state.publishers.iter().position(is_child) else { return Ok(()) };
        state.publishers[publisher] = None;
        state.step(LeaderInput::PublisherCrashed { publisher, reason }).await
    }
}

impl SupervisorState {
    async fn step(&mut self, input: LeaderInput) -> ActorResult {
        match &input {
            LeaderInput::Reconfigure(settings) => self.args.settings = settings.clone(),
            LeaderInput::SetHeld(is_held) => self.args.is_held = *is_held,
            _ => {}
        }
        if let LeaderInput::TakeoverFinished(Some(leadership)) = &input {
            self.update_lock_file(leadership.recovery);
        }
        for effect in self.election.step(input, Instant::now()) {
            self.perform(effect).await?;
        }
        let leadership = self.leadership;
        self.args.leadership.send_if_modified(|current| std::mem::replace(current, leadership) != leadership);
        Ok(())
    }

    async fn perform(&mut self, effect: LeaderEffect) -> ActorResult {
        let DatabaseContext { store, writer, clock, shared_status: status, metrics, policy } = &self.args.context;
        let tenant = status.tenant();
        match effect {
            LeaderEffect::TickAfter(delay) => {
                self.myself.send_after(delay, || RelayMsg::Input(LeaderInput::Tick));
            }
            LeaderEffect::Poll { max_lease } => {
                let store = store.clone();
                let now = clock.now();
                let lock = self.try_lock();
                self.spawn_input(async move {
                    let heartbeats = store.check(move |conn| store::read_heartbeats(conn, now, max_lease)).await;
                    LeaderInput::Polled { lock, heartbeats }
                });
            }
            LeaderEffect::Write(job, delay) => {
                let writer = writer.clone();
                let clock = clock.clone();
                let retry = job.clone();
                let history =
                    if matches!(job, LeaderJob::TakeOver(..)) { self.read_history() } else { History::default() };
                let random = ((self.args.rng)() * f64::from(u32::MAX)) as u32;
                self.spawn_input(async move {
                    // Even a zero sleep lasts until the next millisecond.
                    if !delay.is_zero() {
                        tokio::time::sleep(delay).await;
                    }
                    let result = writer
                        .write(JobKind::Leadership, move |tx| job.run(tx, history, Instant::now(), clock.now(), random))
                        .await;
                    result.unwrap_or_else(|error| LeaderInput::JobFailed(retry, error))
                });
            }
            LeaderEffect::ReloadConfig => {
                let reload = (self.args.reload)();
                self.spawn_input(async move {
                    reload.await;
                    LeaderInput::Tick
                });
            }
            LeaderEffect::BecomeStandby { .. } if self.args.is_held => {
                if let Some(lock) = self.lock.take() {
                    lock.mark_clean_shutdown();
                }
                self.leadership = LeaderStatus::Standby;
                self.webhooks.stop(&self.args.context);
                status.update(|status| status.relay_role = RelayRole::Starting);
            }
            LeaderEffect::BecomeStandby { lost_epoch } => {
                self.lock = None;
                self.leadership = LeaderStatus::Standby;
                self.webhooks.stop(&self.args.context);
                status.update(|status| status.relay_role = RelayRole::Standby);
                match lost_epoch {
                    None => routine!(tenant, "another daemon is the leader for this database; standing by"),
                    Some(epoch) => {
                        tracing::warn!(tenant, %epoch, "another daemon has taken over as leader; standing by")
                    }
                }
            }
            LeaderEffect::BecomeLeader { epoch, claim } => {
                status.update(|status| status.relay_role = RelayRole::Active);
                self.leadership = LeaderStatus::Leader;
                let publishers = self.args.broker.as_ref().map(|_| self.args.partitioning.publishers);
                routine!(tenant, %epoch, publishers, "this daemon is the leader");
                match claim {
                    LeadershipClaim::Lock { .. } => {}
                    LeadershipClaim::HeartbeatTimeout { silence, .. } => {
                        let silent_ms = silence.as_millis();
                        tracing::warn!(
                            tenant,
                            silent_ms,
                            "the previous leader holds the lock file but sends no heartbeats; took over"
                        );
                    }
                    LeadershipClaim::Reclaim(_) => {
                        // Usually a migration is the cause, or a table that the daemon itself has added.
                        tracing::info!(tenant, "the schema or the outbox has changed; reading the outbox again");
                    }
                }
                if let Some(broker) = &self.args.broker {
                    broker.on_takeover(epoch);
                }
            }
            LeaderEffect::StartPublisher { publisher, epoch, machine, recovered_rows } => {
                if let Some(rows) = recovered_rows {
                    metrics.lease_expiries(1);
                    tracing::info!(tenant, publisher, rows, "recovered the leases of a crashed publisher");
                }
                let args = PublisherArgs {
                    machine: *machine,
                    broker: self.args.broker.clone().ok_or("a publisher needs a broker")?,
                    epoch,
                    last_ack: self.last_ack.clone(),
                    sent: self.sent.clone(),
                    reporter: TelemetryReporter::new(publisher, status.clone(), metrics.clone()),
                    heartbeat: status.loops().register(&format!("publisher-{publisher}"), limits::STALL),
                    supervisor: self.myself.clone(),
                    shared: self.args.clone(),
                };
                let (actor, _) = Publisher::spawn_linked(None, Publisher, args, self.myself.get_cell()).await?;
                self.publishers.resize(self.publishers.len().max(publisher + 1), None);
                self.publishers[publisher] = Some(actor);
            }
            LeaderEffect::SendToPublisher(publisher, input) => {
                if let Some(Some(publisher)) = self.publishers.get(publisher) {
                    let _ = publisher.cast(PublisherMsg::Input(input));
                }
            }
            LeaderEffect::Webhooks(command) => self.webhooks.perform(command, &self.args, &self.myself).await?,
            LeaderEffect::StopPublishers => {
                self.leadership = LeaderStatus::TakingOver;
                self.webhooks.suspend();
                for publisher in self.publishers.drain(..).flatten() {
                    publisher.stop(Some("dismissed".into()));
                }
                if !policy.keeps_relay_status {
                    status.update(|status| (status.parked, status.parked_aggregates) = Default::default());
                }
            }
            LeaderEffect::ReportCrash { publisher, reason, crashes } => {
                metrics.actor_restarted("publisher");
                tracing::error!(tenant, publisher, error = reason, crashes, "a publisher crashed");
            }
            LeaderEffect::RecordDestination(settings) => {
                if let Err(error) =
                    writer.write(JobKind::Leadership, move |tx| store::record_destination(tx, &settings)).await
                {
                    tracing::warn!(
                        tenant,
                        error = %chain(&error),
                        "cannot record the new relay.subject or stream.name; after a restart, the daemon will not \
                         search the new subjects or stream for unacknowledged events"
                    );
                }
            }
            LeaderEffect::ReportError(message, error) => {
                let text = chain(&error);
                tracing::error!(tenant, error = text, "{message}");
                status.update(|status| status.last_error = Some(text));
            }
            LeaderEffect::GiveUp(reason) => return Err(reason.into()),
        }
        Ok(())
    }

    /// Acquires the lock file unless another daemon holds it. If this daemon holds it, returns whether the previous
    /// holder crashed.
    fn try_lock(&mut self) -> Result<Option<bool>> {
        if self.lock.is_none() {
            self.lock = LeaderLock::try_acquire(self.args.context.store.path())?;
            if let Some(lock) = &self.lock {
                lock.record_source(&self.args.settings.source);
            }
        }
        Ok(self.lock.as_ref().map(|lock| lock.previous_crashed))
    }

    /// Reads what the lock file says about the earlier leaders.
    fn read_history(&self) -> History {
        let last_sent = self.sent.open(self.args.context.store.path(), self.lock.as_ref(), &self.args.settings.source);
        History { is_unknown: self.lock.as_ref().is_some_and(|lock| lock.is_new), last_sent }
    }

    /// Keeps the next takeover from acting on the same history again, and reports a restore.
    fn update_lock_file(&mut self, recovery: Option<Recovery>) {
        if let Some(lock) = &mut self.lock {
            lock.is_new = false;
        }
        let Some(Recovery { estimate, last_sent }) = recovery else { return };
        self.sent.replace(last_sent);
        let tenant = self.args.context.shared_status.tenant();
        match estimate {
            Some(lost) => tracing::warn!(
                tenant,
                "the lock file shows that the database was restored or emptied; outboxd assigns higher versions from now \
                 on; if the application assigns versions itself, add {lost} to each of them; new rows may get the ids \
                 of lost rows"
            ),
            None => tracing::info!(
                tenant,
                "the lock file shows that the database was restored or emptied; comparing it with the stream"
            ),
        }
    }

    fn spawn_input(&self, work: impl Future<Output = LeaderInput> + Send + 'static) {
        actor_tasks::spawn_input(&self.myself, work, RelayMsg::Input);
    }
}
