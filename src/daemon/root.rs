//! The root supervisor, which starts the actors of one database and restarts those that crash.
//!
//! No actor holds state that it cannot lose: the database records what was leased, published and applied. Each actor is
//! therefore restarted on its own, with exponential backoff, and the others reach the new instance through the same
//! [`Slot`]. After more than [`limits::RESTARTS`] crashes within [`limits::RESTART_WINDOW`], the supervisor stops and
//! the daemon exits with code 70.
//!
//! Changes from a reload or an operator go through the supervisor, which forwards them to the running actor and keeps
//! them for restarts. A crash therefore never brings back an older configuration.
//!
//! Shutdown is a method of [`ActorTree`] rather than a message, so that it never waits behind a busy handler.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{OptionFuture, join, join_all};
use ractor::{Actor, ActorCell, ActorRef, RpcReplyPort, SupervisionEvent};

use crate::database::janitor::{Janitor, JanitorMsg, Keep};
use crate::database::keeper::Keeper;
use crate::database::writer::{Durability, Writer, WriterActor, WriterArgs, WriterMsg};
use crate::database::{ActorResult, Slot, Tools};
use crate::inbox::consumer::{Consumer, ConsumerArgs, ConsumerMsg};
use crate::limits;
use crate::relay::{Relay, RelayArgs, RelayMsg};
use outboxd_core::inbox::apply::Inbox;
use outboxd_core::relay::owner::OwnerInput;
use outboxd_core::relay::rules::RelayRules;

/// Arguments of the supervisor and its children.
pub struct RootArgs {
    pub tools: Tools,
    pub durability: Durability,
    pub keep: Keep,
    /// `None` if `relay.enabled = false`.
    pub relay: Option<RelayArgs>,
    pub relay_slot: Slot<RelayMsg>,
    /// One entry per enabled inbox.
    pub consumers: Vec<(ConsumerArgs, Slot<ConsumerMsg>)>,
}

/// An actor that the supervisor restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Writer,
    Relay,
    Janitor,
    Keeper,
    /// The index into [`RootArgs::consumers`].
    Consumer(usize),
}

impl Part {
    /// Returns the name used in the log and in the `actor` metric label.
    fn name(self) -> &'static str {
        match self {
            Part::Writer => "writer",
            Part::Relay => "relay",
            Part::Janitor => "janitor",
            Part::Keeper => "keeper",
            Part::Consumer(_) => "consumer",
        }
    }
}

/// A setting that changes at run time. The supervisor keeps it, so that a restarted actor starts with the current
/// value.
#[derive(Debug)]
pub enum Change {
    Rules(Arc<RelayRules>),
    /// Pauses or resumes publishing.
    Paused(bool),
    /// New settings for the inbox with the same durable consumer name.
    Inbox(Arc<Inbox>),
    Keep(Keep),
    Durability(Durability),
}

/// Messages handled by [`RootSupervisor`].
#[derive(Debug)]
pub enum RootMsg {
    /// Restarts a child.
    Respawn(Part),
    /// Stores an update and forwards it to the child that it affects.
    Adopt(Change),
    /// Replies once all earlier updates have been forwarded.
    Told(RpcReplyPort<()>),
    /// Announces shutdown. Children that exit afterwards are not restarted.
    Quiesce,
}

/// The root supervisor actor.
pub struct Root;

/// State of [`RootSupervisor`].
pub struct RootState {
    args: RootArgs,
    janitor: Slot<JanitorMsg>,
    children: Vec<(Part, ActorCell)>,
    crashes: Vec<Instant>,
    quiescing: bool,
}

impl Actor for Root {
    type Msg = RootMsg;
    type State = RootState;
    type Arguments = RootArgs;

    async fn pre_start(&self, myself: ActorRef<RootMsg>, args: RootArgs) -> ActorResult<RootState> {
        let (retention, children, crashes) = (Slot::default(), Vec::new(), Vec::new());
        let mut state = RootState { args, janitor: retention, children, crashes, quiescing: false };
        let consumers = (0..state.args.consumers.len()).map(Part::Consumer);
        for child in [Part::Writer, Part::Janitor, Part::Keeper, Part::Relay].into_iter().chain(consumers) {
            state.start(&myself, child).await?;
        }
        Ok(state)
    }

    async fn handle(&self, myself: ActorRef<RootMsg>, message: RootMsg, state: &mut RootState) -> ActorResult {
        match message {
            RootMsg::Respawn(child) if !state.quiescing => state.start(&myself, child).await?,
            RootMsg::Respawn(_) => {}
            RootMsg::Told(reply) => {
                // It does not matter if the caller has stopped waiting.
                let _ = reply.send(());
            }
            RootMsg::Adopt(update) => state.adopt(update),
            RootMsg::Quiesce => state.quiescing = true,
        }
        Ok(())
    }

    async fn handle_supervisor_evt(
        &self,
        myself: ActorRef<RootMsg>,
        event: SupervisionEvent,
        state: &mut RootState,
    ) -> ActorResult {
        match event {
            SupervisionEvent::ActorFailed(actor, error) => state.ended(&myself, &actor, &error.to_string()),
            // A killed actor is also reported as terminated.
            SupervisionEvent::ActorTerminated(actor, _, reason) => {
                state.ended(&myself, &actor, reason.as_deref().unwrap_or("terminated"))
            }
            SupervisionEvent::ActorStarted(_) | SupervisionEvent::ProcessGroupChanged(_) => Ok(()),
        }
    }
}

impl RootState {
    async fn start(&mut self, myself: &ActorRef<RootMsg>, child: Part) -> ActorResult {
        let (tools, supervisor) = (self.args.tools.clone(), myself.get_cell());
        let cell = match child {
            Part::Writer => {
                let Tools { store, writer, clock, board, metrics } = tools;
                let args = WriterArgs { store, board, metrics, clock, durability: self.args.durability };
                writer.seat(WriterActor::spawn_linked(None, WriterActor, args, supervisor).await?.0)
            }
            Part::Relay => {
                let Some(args) = self.args.relay.clone() else { return Ok(()) };
                self.args.relay_slot.seat(Relay::spawn_linked(None, Relay, args, supervisor).await?.0)
            }
            Part::Janitor => {
                let args = (tools, self.args.keep);
                self.janitor.seat(Janitor::spawn_linked(None, Janitor, args, supervisor).await?.0)
            }
            Part::Keeper => Keeper::spawn_linked(None, Keeper, tools, supervisor).await?.0.get_cell(),
            Part::Consumer(index) => {
                let Some((args, slot)) = self.args.consumers.get(index).cloned() else { return Ok(()) };
                slot.seat(Consumer::spawn_linked(None, Consumer, args, supervisor).await?.0)
            }
        };
        self.children.push((child, cell));
        Ok(())
    }

    /// Stores the update before forwarding it. A child that has just crashed misses the message but restarts with the
    /// new value.
    fn adopt(&mut self, update: Change) {
        match update {
            Change::Rules(settings) => {
                if let Some(relay) = &mut self.args.relay {
                    relay.rules = settings.clone();
                }
                self.args.relay_slot.cast(RelayMsg::Hear(OwnerInput::Adopt(settings)));
            }
            Change::Paused(paused) => {
                if let Some(relay) = &mut self.args.relay {
                    relay.paused = paused;
                }
                self.args.relay_slot.cast(RelayMsg::Hear(OwnerInput::Pause(paused)));
            }
            Change::Inbox(inbox) => {
                let same = |args: &ConsumerArgs| args.inbox.rules.durable == inbox.rules.durable;
                if let Some((args, slot)) = self.args.consumers.iter_mut().find(|(args, _)| same(args)) {
                    args.inbox = inbox.clone();
                    slot.cast(ConsumerMsg::Adopt(inbox));
                }
            }
            Change::Keep(policy) => {
                self.args.keep = policy;
                self.janitor.cast(JanitorMsg::Adopt(policy));
            }
            Change::Durability(durability) => {
                self.args.durability = durability;
                self.args.tools.writer.cast(WriterMsg::Adopt(durability));
            }
        }
    }

    fn ended(&mut self, myself: &ActorRef<RootMsg>, actor: &ActorCell, reason: &str) -> ActorResult {
        let Some(index) = self.children.iter().position(|(_, cell)| cell.get_id() == actor.get_id()) else {
            return Ok(());
        };
        let (child, _) = self.children.remove(index);
        if self.quiescing {
            return Ok(());
        }
        let now = Instant::now();
        self.crashes.retain(|crash| now - *crash <= limits::RESTART_WINDOW);
        self.crashes.push(now);
        let (name, crashes) = (child.name(), self.crashes.len());
        self.args.tools.metrics.actor_restarted(name);
        tracing::error!(part = name, error = reason, crashes, "an actor crashed");
        if crashes > limits::RESTARTS {
            return Err(format!("{crashes} crashes within a minute, most recently in the {name}: {reason}").into());
        }
        let delay = Duration::from_millis(20 << crashes.min(6));
        myself.send_after(delay, move || RootMsg::Respawn(child));
        Ok(())
    }
}

/// A handle to the running actors.
pub struct Tree {
    root: ActorRef<RootMsg>,
    task: tokio::task::JoinHandle<()>,
    consumers: Vec<Slot<ConsumerMsg>>,
    relay: Slot<RelayMsg>,
    writer: Writer,
}

impl Tree {
    /// Starts the supervisor and its children.
    ///
    /// # Errors
    /// Returns the reason if an actor fails to start.
    pub async fn start(args: RootArgs) -> Result<Self, String> {
        let consumers = args.consumers.iter().map(|(_, slot)| slot.clone()).collect();
        let (relay, writer) = (args.relay_slot.clone(), args.tools.writer.clone());
        let (root, task) = Root::spawn(None, Root, args).await.map_err(|error| error.to_string())?;
        Ok(Self { root, task, consumers, relay, writer })
    }

    /// Completes when the supervisor has stopped. This method is cancel safe.
    pub async fn given_up(&mut self) {
        let _ = (&mut self.task).await;
    }

    /// Applies an update, including to children that are restarted later.
    pub fn adopt(&self, update: Change) {
        self.adopter()(update);
    }

    /// Returns a closure that calls [`ActorTree::reconfigure`] without borrowing `self`.
    pub fn adopter(&self) -> impl Fn(Change) + Send + 'static {
        let root = self.root.clone();
        move |update| {
            // The cast fails only if the supervisor has stopped, in which case the daemon is exiting.
            let _ = root.cast(RootMsg::Adopt(update));
        }
    }

    /// Notifies the consumers that an operator has retried or discarded inbox messages.
    pub fn inbox_changed(&self) {
        self.consumers.iter().for_each(|consumer| consumer.cast(ConsumerMsg::Changed));
    }

    /// Waits until all earlier updates have been forwarded. They apply to everything that is committed afterwards.
    pub async fn adopted(&self) {
        let _ = self.root.call(RootMsg::Told, None).await;
    }

    /// Drains the actors in the order of the data flow.
    ///
    /// The consumers apply and acknowledge the messages they have pulled while the relay releases its leases. Then the
    /// writer commits its queue. The caller sets the time limit, and cancelling the drain loses nothing.
    pub async fn drain(&self) {
        let _ = self.root.cast(RootMsg::Quiesce);
        let consumers: Vec<_> = self.consumers.iter().filter_map(Slot::get).collect();
        let consumers = consumers.iter().map(|consumer| consumer.call(ConsumerMsg::Quiesce, None));
        // The relay replies when every publisher has released its leases.
        let relay = self.relay.get();
        let relay = OptionFuture::from(relay.as_ref().map(|relay| relay.call(RelayMsg::Quiesce, None)));
        join(join_all(consumers), relay).await;
        if let Some(writer) = self.writer.get() {
            let _ = writer.drain_and_wait(None).await;
        }
    }

    /// Stops the remaining actors immediately, in bounded time.
    ///
    /// Set `in_flight` if events may still be in flight. The relay then writes a clean-shutdown marker to the lock
    /// file, so that the exit is not counted as a crash.
    pub async fn stop(&self, in_flight: bool) {
        if in_flight && let Some(relay) = self.relay.get() {
            let _ = relay.call(RelayMsg::End, Some(Duration::from_millis(200))).await;
        }
        self.root.stop(None);
    }
}
