//! The relay: owns the outbox of one database and supervises its publishers.
//!
//! [`Owner`] decides whether this daemon relays, when its publishers live, and what they are told. This actor only performs:
//! it holds the lock file and the publishers, and it alone has a clock. Whatever takes time runs in a task of its own, and its
//! answer is the next message. Only the note of a new subject is waited for: nothing may go out under it before.

pub mod publisher;
pub mod reporter;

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

/// Messages of the relay.
#[derive(Debug)]
pub enum RelayMsg {
    /// Something has happened.
    Hear(OwnerInput),
    /// Give everything back; answers when nothing is under way.
    Quiesce(RpcReplyPort<()>),
    /// The process ends now, whatever is in flight: leave word that it was no crash.
    End(RpcReplyPort<()>),
}

/// Has the daemon read its configuration again, as a reload does; ends when that is in force, or refused.
pub type Refresh = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// What a relay is made of.
#[derive(Clone)]
pub struct RelayArgs {
    pub tools: Tools,
    pub broker: Arc<dyn Broker>,
    pub dice: Dice,
    pub rules: Arc<RelayRules>,
    pub crew: Crew,
    pub paused: bool,
    /// Asked for by a stand-by that is about to take over.
    pub refresh: Refresh,
    /// Whether this daemon owns the database, as a level for others who act only then.
    pub owns: watch::Sender<bool>,
}

/// The actor; see the module.
pub struct Relay;

/// State of the relay.
pub struct RelayState {
    args: RelayArgs,
    myself: ActorRef<RelayMsg>,
    owner: Owner,
    lock: Option<OwnerLock>,
    /// By their numbers; `None` for one that has crashed. Empty where this daemon does not relay.
    publishers: Vec<Option<ActorRef<PublisherMsg>>>,
    pulse: Arc<Pulse>,
}

impl Actor for Relay {
    type Msg = RelayMsg;
    type State = RelayState;
    type Arguments = RelayArgs;

    async fn pre_start(&self, myself: ActorRef<RelayMsg>, args: RelayArgs) -> ActorResult<RelayState> {
        args.tools.board.write(|facts| facts.relay_role = "starting".into());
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
        let (who, why) = match event {
            SupervisionEvent::ActorFailed(who, error) => (who, error.to_string()),
            SupervisionEvent::ActorTerminated(who, _, reason) => (who, reason.unwrap_or_else(|| "ended".into())),
            SupervisionEvent::ActorStarted(_) | SupervisionEvent::ProcessGroupChanged(_) => return Ok(()),
        };
        let is_it = |one: &Option<ActorRef<_>>| one.as_ref().is_some_and(|one| one.get_id() == who.get_id());
        // one that was dismissed is none of ours any more
        let Some(publisher) = state.publishers.iter().position(is_it) else { return Ok(()) };
        state.publishers[publisher] = None;
        state.step(OwnerInput::Crashed { publisher, why }).await
    }
}

impl RelayState {
    async fn step(&mut self, input: OwnerInput) -> ActorResult {
        for effect in self.owner.step(input, Instant::now()) {
            self.perform(effect).await?;
        }
        let owns = !self.publishers.is_empty();
        self.args.owns.send_if_modified(|owned| std::mem::replace(owned, owns) != owns);
        Ok(())
    }

    async fn perform(&mut self, effect: OwnerEffect) -> ActorResult {
        let Tools { store, writer, clock, board, metrics } = &self.args.tools;
        match effect {
            OwnerEffect::Wait(delay) => {
                self.myself.send_after(delay, || RelayMsg::Hear(OwnerInput::Tick));
            }
            OwnerEffect::Look { longest } => {
                let (store, now) = (store.clone(), clock.now());
                let lock = self.take_lock();
                self.then(async move {
                    let signs = store.read(move |conn| owner::read_signs(conn, now, longest)).await;
                    OwnerInput::Seen { lock, signs }
                });
            }
            OwnerEffect::Write(job, delay) => {
                let (writer, clock, again) = (writer.clone(), clock.clone(), job.clone());
                let random = ((self.args.dice)() * f64::from(u32::MAX)) as u32;
                self.then(async move {
                    // a sleep of no time lasts until the next millisecond
                    if !delay.is_zero() {
                        tokio::time::sleep(delay).await;
                    }
                    let done =
                        writer.write(Kind::Own, move |tx| job.run(tx, Instant::now(), clock.now(), random)).await;
                    done.unwrap_or_else(|error| OwnerInput::Failed(again, error))
                });
            }
            OwnerEffect::Refresh => {
                let refreshed = (self.args.refresh)();
                self.then(async move {
                    refreshed.await;
                    OwnerInput::Tick
                });
            }
            OwnerEffect::StandBy { lost } => {
                self.lock = None;
                board.write(|facts| facts.relay_role = "standby".into());
                match lost {
                    None => tracing::info!("another daemon relays this database; standing by"),
                    Some(epoch) => tracing::warn!(%epoch, "another daemon has taken the relay over; standing by"),
                }
            }
            OwnerEffect::Relay { epoch, claim } => {
                board.write(|facts| facts.relay_role = "active".into());
                tracing::info!(%epoch, publishers = self.args.crew.publishers, "this daemon relays");
                match claim {
                    Claim::Lock { .. } => {}
                    Claim::Silence { silence, .. } => {
                        let silent_ms = silence.as_millis();
                        tracing::warn!(silent_ms, "the owner of the relay holds its lock but shows no life; took over");
                    }
                    Claim::Back(_) => {
                        tracing::info!(
                            "the database changed: by a migration, or it was emptied or restored; reading the outbox again"
                        );
                    }
                }
                self.args.broker.taken_over(epoch);
            }
            OwnerEffect::Start { publisher, epoch, machine, rescued } => {
                if let Some(rows) = rescued {
                    metrics.lease_expiries(1);
                    tracing::info!(publisher, rows, "rescued the leases of a crashed publisher");
                }
                let args = PublisherArgs {
                    machine: *machine,
                    epoch,
                    pulse: self.pulse.clone(),
                    reporter: Reporter::new(publisher, board.clone(), metrics.clone()),
                    heart: board.loops().register(&format!("publisher-{publisher}"), limits::STALL),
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
                board.write(|facts| (facts.parked, facts.parked_aggregates) = Default::default());
            }
            OwnerEffect::Crashed { publisher, why, crashes } => {
                metrics.actor_restarted("publisher");
                tracing::error!(publisher, error = why, crashes, "a publisher crashed");
            }
            OwnerEffect::Note(rules) => {
                if let Err(error) = writer.write(Kind::Own, move |tx| owner::note(tx, &rules)).await {
                    tracing::warn!(error = %chain(&error), "cannot note the new relay.subject or stream.name: a restart will not look for events there");
                }
            }
            OwnerEffect::Trouble(what, error) => {
                let text = chain(&error);
                tracing::error!(error = text, "{what}");
                board.write(|facts| facts.last_error = text);
            }
            OwnerEffect::GiveUp(why) => return Err(why.into()),
        }
        Ok(())
    }

    /// Takes the lock file, unless another daemon has it. Where it is ours: whether the owner before has crashed.
    fn take_lock(&mut self) -> Result<Option<bool>> {
        if self.lock.is_none() {
            self.lock = OwnerLock::try_take(self.args.tools.store.path())?;
            if let Some(lock) = &self.lock {
                lock.note_source(&self.args.rules.source);
            }
        }
        Ok(self.lock.as_ref().map(|lock| lock.after_a_crash))
    }

    /// Does something that takes time; its end is the next input.
    fn then(&self, work: impl Future<Output = OwnerInput> + Send + 'static) {
        let to = self.myself.clone();
        tokio::spawn(async move {
            let _ = to.cast(RelayMsg::Hear(work.await));
        });
    }
}
