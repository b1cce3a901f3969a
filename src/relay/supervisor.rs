//! The relay supervisor actor, which runs the leader election for one database and supervises its publishers.
//!
//! [`LeaderElection`] makes all decisions. This actor performs its effects, supplies the time, and holds the lock file
//! and the publisher actors. Slow operations run in their own tasks and send their results back as messages. The
//! exception is recording a new subject template, which is awaited because nothing may be published with the template
//! until it is recorded.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use ractor::{Actor, ActorRef, RpcReplyPort, SupervisionEvent};
use tokio::sync::watch;

use crate::database::writer::Kind;
use crate::database::{ActorResult, Tools};
use crate::limits;
use crate::ports::{Broker, Dice};
use crate::relay::publisher::{Publisher, PublisherArgs, PublisherMsg, Pulse};
use crate::relay::reporter::Reporter;
use outboxd_core::outbox::owner::{self, Claim, OwnerLock};
use outboxd_core::relay::owner::{Owner, OwnerEffect, OwnerInput};
use outboxd_core::relay::rules::{Crew, RelayRules};
use outboxd_core::sqlite::error::{Result, chain};

/// A message to the relay supervisor.
#[derive(Debug)]
pub enum RelayMsg {
    /// An input for the leader election.
    Hear(OwnerInput),
    /// Drains all publishers and replies when they have finished.
    Quiesce(RpcReplyPort<()>),
    /// Writes a clean-shutdown marker to the lock file, so that exiting with events in flight does not count as a
    /// crash.
    End(RpcReplyPort<()>),
}

/// Reloads the daemon's configuration. The future completes when the reload is applied or rejected.
pub type Refresh = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// The dependencies and settings of the relay supervisor.
#[derive(Clone)]
pub struct RelayArgs {
    pub tools: Tools,
    pub broker: Arc<dyn Broker>,
    pub dice: Dice,
    pub rules: Arc<RelayRules>,
    pub crew: Crew,
    pub paused: bool,
    /// Called by a standby before it takes over.
    pub refresh: Refresh,
    /// Publishes whether this daemon is the leader, for components that only run on the leader.
    pub owns: watch::Sender<bool>,
}

/// The actor that runs the leader election and supervises the publishers.
pub struct Relay;

/// The state of a [`RelaySupervisor`].
pub struct RelayState {
    args: RelayArgs,
    myself: ActorRef<RelayMsg>,
    owner: Owner,
    lock: Option<OwnerLock>,
    /// Indexed by partition, with `None` for a publisher that crashed. Empty unless this daemon is the leader.
    publishers: Vec<Option<ActorRef<PublisherMsg>>>,
    pulse: Arc<Pulse>,
}

impl Actor for Relay {
    type Msg = RelayMsg;
    type State = RelayState;
    type Arguments = RelayArgs;

    async fn pre_start(&self, myself: ActorRef<RelayMsg>, args: RelayArgs) -> ActorResult<RelayState> {
        args.tools.board.write(|status| status.relay_role = "starting".into());
        myself.cast(RelayMsg::Hear(OwnerInput::Tick))?;
        let owner = Owner::new(args.crew, args.rules.clone(), args.paused);
        Ok(RelayState { args, myself, owner, lock: None, publishers: Vec::new(), pulse: Arc::default() })
    }

    async fn handle(&self, _: ActorRef<RelayMsg>, message: RelayMsg, state: &mut RelayState) -> ActorResult {
        match message {
            RelayMsg::Hear(input) => state.step(input).await?,
            RelayMsg::Quiesce(reply) => {
                state.step(OwnerInput::Quiesce).await?;
                let publishers: Vec<_> = state.publishers.iter().flatten().cloned().collect();
                tokio::spawn(async move {
                    let waits = publishers.iter().map(|publisher| publisher.call(PublisherMsg::Quiesce, None));
                    futures_util::future::join_all(waits).await;
                    let _ = reply.send(());
                });
            }
            RelayMsg::End(reply) => {
                if let Some(lock) = &state.lock {
                    lock.end();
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
        state: &mut RelayState,
    ) -> ActorResult {
        let (child, reason) = match event {
            SupervisionEvent::ActorFailed(child, error) => (child, error.to_string()),
            SupervisionEvent::ActorTerminated(child, _, reason) => (child, reason.unwrap_or_else(|| "stopped".into())),
            SupervisionEvent::ActorStarted(_) | SupervisionEvent::ProcessGroupChanged(_) => return Ok(()),
        };
        let is_child =
            |actor: &Option<ActorRef<_>>| actor.as_ref().is_some_and(|actor| actor.get_id() == child.get_id());
        // Publishers that were stopped on purpose are no longer in the list.
        let Some(publisher) = state.publishers.iter().position(is_child) else { return Ok(()) };
        state.publishers[publisher] = None;
        state.step(OwnerInput::Crashed { publisher, why: reason }).await
    }
}

impl RelayState {
    async fn step(&mut self, input: OwnerInput) -> ActorResult {
        for effect in self.owner.step(input, Instant::now()) {
            self.perform(effect).await?;
        }
        let is_leader = !self.publishers.is_empty();
        self.args.owns.send_if_modified(|current| std::mem::replace(current, is_leader) != is_leader);
        Ok(())
    }

    async fn perform(&mut self, effect: OwnerEffect) -> ActorResult {
        let Tools { store, writer, clock, board: status, metrics } = &self.args.tools;
        match effect {
            OwnerEffect::Wait(delay) => {
                self.myself.send_after(delay, || RelayMsg::Hear(OwnerInput::Tick));
            }
            OwnerEffect::Look { longest: max_lease } => {
                let (store, now) = (store.clone(), clock.now());
                let lock = self.take_lock();
                self.then(async move {
                    let heartbeats = store.read(move |conn| owner::read_signs(conn, now, max_lease)).await;
                    OwnerInput::Seen { lock, signs: heartbeats }
                });
            }
            OwnerEffect::Write(job, delay) => {
                let (writer, clock, retry) = (writer.clone(), clock.clone(), job.clone());
                let random = ((self.args.dice)() * f64::from(u32::MAX)) as u32;
                self.then(async move {
                    // Even a zero sleep lasts until the next millisecond.
                    if !delay.is_zero() {
                        tokio::time::sleep(delay).await;
                    }
                    let result =
                        writer.write(Kind::Own, move |tx| job.run(tx, Instant::now(), clock.now(), random)).await;
                    result.unwrap_or_else(|error| OwnerInput::Failed(retry, error))
                });
            }
            OwnerEffect::Refresh => {
                let reload = (self.args.refresh)();
                self.then(async move {
                    reload.await;
                    OwnerInput::Tick
                });
            }
            OwnerEffect::StandBy { lost: lost_epoch } => {
                self.lock = None;
                status.write(|status| status.relay_role = "standby".into());
                match lost_epoch {
                    None => tracing::info!("another daemon is the leader for this database; standing by"),
                    Some(epoch) => tracing::warn!(%epoch, "another daemon has taken over as leader; standing by"),
                }
            }
            OwnerEffect::Relay { epoch, claim } => {
                status.write(|status| status.relay_role = "active".into());
                tracing::info!(%epoch, publishers = self.args.crew.publishers, "this daemon is the leader");
                match claim {
                    Claim::Lock { .. } => {}
                    Claim::Silence { silence, .. } => {
                        let silent_ms = silence.as_millis();
                        tracing::warn!(
                            silent_ms,
                            "the previous leader holds the lock file but sends no heartbeats; took over"
                        );
                    }
                    Claim::Back(_) => {
                        tracing::info!("the database was migrated, emptied or restored; reading the outbox again");
                    }
                }
                self.args.broker.taken_over(epoch);
            }
            OwnerEffect::Start { publisher, epoch, machine, rescued: recovered_rows } => {
                if let Some(rows) = recovered_rows {
                    metrics.lease_expiries(1);
                    tracing::info!(publisher, rows, "recovered the leases of a crashed publisher");
                }
                let args = PublisherArgs {
                    machine: *machine,
                    epoch,
                    pulse: self.pulse.clone(),
                    reporter: Reporter::new(publisher, status.clone(), metrics.clone()),
                    heart: status.loops().register(&format!("publisher-{publisher}"), limits::STALL),
                    relay: self.myself.clone(),
                    parts: self.args.clone(),
                };
                let (actor, _) = Publisher::spawn_linked(None, Publisher, args, self.myself.get_cell()).await?;
                self.publishers.resize(self.publishers.len().max(publisher + 1), None);
                self.publishers[publisher] = Some(actor);
            }
            OwnerEffect::Tell(publisher, input) => {
                if let Some(Some(publisher)) = self.publishers.get(publisher) {
                    let _ = publisher.cast(PublisherMsg::Hear(input));
                }
            }
            OwnerEffect::Dismiss => {
                self.publishers.drain(..).flatten().for_each(|publisher| publisher.stop(Some("dismissed".into())));
                status.write(|status| (status.parked, status.parked_aggregates) = Default::default());
            }
            OwnerEffect::Crashed { publisher, why: reason, crashes } => {
                metrics.actor_restarted("publisher");
                tracing::error!(publisher, error = reason, crashes, "a publisher crashed");
            }
            OwnerEffect::Note(settings) => {
                if let Err(error) = writer.write(Kind::Own, move |tx| owner::note(tx, &settings)).await {
                    tracing::warn!(
                        error = %chain(&error),
                        "cannot record the new relay.subject or stream.name; after a restart, events will not be \
                         looked up there"
                    );
                }
            }
            OwnerEffect::Trouble(message, error) => {
                let text = chain(&error);
                tracing::error!(error = text, "{message}");
                status.write(|status| status.last_error = text);
            }
            OwnerEffect::GiveUp(reason) => return Err(reason.into()),
        }
        Ok(())
    }

    /// Acquires the lock file unless another daemon holds it. If this daemon holds it, returns whether the previous
    /// holder crashed.
    fn take_lock(&mut self) -> Result<Option<bool>> {
        if self.lock.is_none() {
            self.lock = OwnerLock::try_take(self.args.tools.store.path())?;
            if let Some(lock) = &self.lock {
                lock.note_source(&self.args.rules.source);
            }
        }
        Ok(self.lock.as_ref().map(|lock| lock.after_a_crash))
    }

    /// Runs `work` in a task and sends its output to this actor.
    fn then(&self, work: impl Future<Output = OwnerInput> + Send + 'static) {
        let myself = self.myself.clone();
        tokio::spawn(async move {
            let _ = myself.cast(RelayMsg::Hear(work.await));
        });
    }
}
