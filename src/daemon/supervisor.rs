//! The root supervisor, which starts the actors of one database and restarts those that crash.
//!
//! No actor holds state that it cannot lose: the database records what was leased, published and applied. Each actor is
//! therefore restarted on its own, with exponential backoff, and the others reach the new instance through the same
//! [`ActorSlot`]. After more than [`limits::RESTARTS`] crashes within [`limits::RESTART_WINDOW`], the supervisor stops
//! and the daemon exits with code 70.
//!
//! Changes from a reload or an operator go through the supervisor, which forwards them to the running actor and keeps
//! them for restarts. A crash therefore never brings back an older configuration.
//!
//! Shutdown is a method of [`ActorTree`] rather than a message, so that it never waits behind a busy handler.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{OptionFuture, join, join_all};
use ractor::{Actor, ActorCell, ActorRef, RpcReplyPort, SupervisionEvent};

use crate::database::checkpointer::Checkpointer;
use crate::database::retention_worker::{RetentionMsg, RetentionPeriods, RetentionWorker};
use crate::database::writer::{Durability, Writer, WriterActor, WriterArgs, WriterMsg};
use crate::database::{ActorResult, ActorSlot, DatabaseContext};
use crate::inbox::consumer::{Consumer, ConsumerArgs, ConsumerMsg};
use crate::limits;
use crate::relay::{RelayArgs, RelayMsg, RelaySupervisor};
use outboxd_event::backoff::doubled;
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::publisher::settings::RelaySettings;
use outboxd_store::suggest;

/// Arguments of the supervisor and its children.
pub struct RootArgs {
    pub context: DatabaseContext,
    pub durability: Durability,
    pub retention: RetentionPeriods,
    /// `None` if `relay.enabled = false`.
    pub relay: Option<RelayArgs>,
    pub relay_slot: ActorSlot<RelayMsg>,
    /// One entry per enabled inbox.
    pub consumers: Vec<(ConsumerArgs, ActorSlot<ConsumerMsg>)>,
}

/// An actor that the supervisor restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Child {
    Writer,
    Relay,
    Retention,
    Checkpointer,
    /// The index into [`RootArgs::consumers`].
    Consumer(usize),
}

impl Child {
    /// Returns the name used in the log and in the `actor` metric label.
    fn name(self) -> &'static str {
        match self {
            Child::Writer => "writer",
            Child::Relay => "relay",
            Child::Retention => "janitor",
            Child::Checkpointer => "keeper",
            Child::Consumer(_) => "consumer",
        }
    }
}

/// A setting that changes at run time. The supervisor keeps it, so that a restarted actor starts with the current
/// value.
#[derive(Debug)]
pub enum SettingsUpdate {
    Relay(Arc<RelaySettings>),
    /// Pauses or resumes publishing.
    Paused(bool),
    /// See [`LeaderInput::SetHeld`].
    Held(bool),
    /// New settings for the inbox with the same durable consumer name.
    Inbox(Arc<Inbox>),
    Retention(RetentionPeriods),
    Durability(Durability),
}

/// Messages handled by [`RootSupervisor`].
#[derive(Debug)]
pub(crate) enum RootMsg {
    /// Restarts a child.
    Respawn(Child),
    /// Stores an update and forwards it to the child that it affects.
    Reconfigure(SettingsUpdate),
    /// Replies once all earlier updates have been forwarded.
    Flush(RpcReplyPort<()>),
    /// Announces shutdown. Children that exit afterwards are not restarted.
    Quiesce,
}

/// The root supervisor actor.
pub(crate) struct RootSupervisor;

/// State of [`RootSupervisor`].
pub(crate) struct RootState {
    args: RootArgs,
    retention: ActorSlot<RetentionMsg>,
    children: Vec<(Child, ActorCell)>,
    crashes: Vec<Instant>,
    quiescing: bool,
}

impl Actor for RootSupervisor {
    type Msg = RootMsg;
    type State = RootState;
    type Arguments = RootArgs;

    async fn pre_start(&self, myself: ActorRef<RootMsg>, args: RootArgs) -> ActorResult<RootState> {
        let retention = ActorSlot::default();
        let children = Vec::new();
        let crashes = Vec::new();
        let mut state = RootState { args, retention, children, crashes, quiescing: false };
        let consumers = (0..state.args.consumers.len()).map(Child::Consumer);
        for child in [Child::Writer, Child::Retention, Child::Checkpointer, Child::Relay].into_iter().chain(consumers) {
            state.start(&myself, child).await?;
        }
        Ok(state)
    }

    async fn handle(&self, myself: ActorRef<RootMsg>, message: RootMsg, state: &mut RootState) -> ActorResult {
        match message {
            RootMsg::Respawn(child) if !state.quiescing => state.start(&myself, child).await?,
            RootMsg::Respawn(_) => {}
            RootMsg::Flush(reply) => {
                // It does not matter if the caller has stopped waiting.
                let _ = reply.send(());
            }
            RootMsg::Reconfigure(update) => {
                let corrected = state.consumer_corrected_by(&update);
                state.reconfigure(update);
                if let Some(child) = corrected.filter(|_| !state.quiescing) {
                    state.start(&myself, child).await?;
                }
            }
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
            SupervisionEvent::ActorFailed(actor, error) => state.handle_child_exit(&myself, &actor, &error.to_string()),
            // A killed actor is also reported as terminated.
            SupervisionEvent::ActorTerminated(actor, _, reason) => {
                state.handle_child_exit(&myself, &actor, reason.as_deref().unwrap_or("terminated"))
            }
            SupervisionEvent::ActorStarted(_) | SupervisionEvent::ProcessGroupChanged(_) => Ok(()),
        }
    }
}

impl RootState {
    async fn start(&mut self, myself: &ActorRef<RootMsg>, child: Child) -> ActorResult {
        let context = self.args.context.clone();
        let supervisor = myself.get_cell();
        let cell = match child {
            Child::Writer => {
                let DatabaseContext { store, writer, clock, shared_status, metrics, policy } = context;
                let args =
                    WriterArgs { store, shared_status, metrics, clock, durability: self.args.durability, policy };
                writer.set(WriterActor::spawn_linked(None, WriterActor, args, supervisor).await?.0)
            }
            Child::Relay => {
                let Some(args) = self.args.relay.clone() else { return Ok(()) };
                self.args
                    .relay_slot
                    .set(RelaySupervisor::spawn_linked(None, RelaySupervisor, args, supervisor).await?.0)
            }
            Child::Retention => {
                let args = (context, self.args.retention);
                self.retention.set(RetentionWorker::spawn_linked(None, RetentionWorker, args, supervisor).await?.0)
            }
            Child::Checkpointer => {
                Checkpointer::spawn_linked(None, Checkpointer, context, supervisor).await?.0.get_cell()
            }
            Child::Consumer(index) => {
                let Some((args, slot)) = self.args.consumers.get(index).cloned() else { return Ok(()) };
                if let Some(handler) = args.inbox.unreachable_handler() {
                    let durable = &args.inbox.settings.durable;
                    let reason = format!("{handler}; then run `{}`", suggest!(Reload));
                    tracing::error!(durable, reason, "inbox: applying nothing; its events wait in the stream");
                    context.shared_status.update_inbox(durable, |status| status.refuse(reason));
                    return Ok(());
                }
                slot.set(Consumer::spawn_linked(None, Consumer, args, supervisor).await?.0)
            }
        };
        self.children.push((child, cell));
        Ok(())
    }

    /// Returns the consumer that was not started because of its handlers, if the update has new ones for it.
    fn consumer_corrected_by(&self, update: &SettingsUpdate) -> Option<Child> {
        let SettingsUpdate::Inbox(inbox) = update else { return None };
        let mut current = self.args.consumers.iter().map(|(args, _)| &args.inbox);
        let index = current
            .position(|old| old.settings.durable == inbox.settings.durable && old.unreachable_handler().is_some());
        index.map(Child::Consumer)
    }

    /// Stores the update before forwarding it. A child that has just crashed misses the message but restarts with the
    /// new value.
    fn reconfigure(&mut self, update: SettingsUpdate) {
        match update {
            SettingsUpdate::Relay(settings) => {
                if let Some(relay) = &mut self.args.relay {
                    relay.settings = settings.clone();
                }
                self.args.relay_slot.cast(RelayMsg::Input(LeaderInput::Reconfigure(settings)));
            }
            SettingsUpdate::Paused(paused) => {
                if let Some(relay) = &mut self.args.relay {
                    relay.paused = paused;
                }
                self.args.relay_slot.cast(RelayMsg::Input(LeaderInput::SetPaused(paused)));
            }
            SettingsUpdate::Held(is_held) => {
                if let Some(relay) = &mut self.args.relay {
                    relay.is_held = is_held;
                }
                self.args.relay_slot.cast(RelayMsg::Input(LeaderInput::SetHeld(is_held)));
            }
            SettingsUpdate::Inbox(inbox) => {
                let same = |args: &ConsumerArgs| args.inbox.settings.durable == inbox.settings.durable;
                if let Some((args, slot)) = self.args.consumers.iter_mut().find(|(args, _)| same(args)) {
                    args.inbox = inbox.clone();
                    slot.cast(ConsumerMsg::Reconfigure(inbox));
                }
            }
            SettingsUpdate::Retention(policy) => {
                self.args.retention = policy;
                self.retention.cast(RetentionMsg::Reconfigure(policy));
            }
            SettingsUpdate::Durability(durability) => {
                self.args.durability = durability;
                self.args.context.writer.cast(WriterMsg::Reconfigure(durability));
            }
        }
    }

    fn handle_child_exit(&mut self, myself: &ActorRef<RootMsg>, actor: &ActorCell, reason: &str) -> ActorResult {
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
        let name = child.name();
        let crashes = self.crashes.len();
        self.args.context.metrics.actor_restarted(name);
        let tenant = self.args.context.shared_status.tenant();
        tracing::error!(tenant, part = name, error = reason, crashes, "an actor crashed");
        if crashes > limits::RESTARTS {
            return Err(format!("{crashes} crashes within a minute, most recently in the {name}: {reason}").into());
        }
        let delay = doubled(Duration::from_millis(20), crashes as u32, Duration::from_millis(1_280));
        myself.send_after(delay, move || RootMsg::Respawn(child));
        Ok(())
    }
}

/// A handle to the running actors.
pub struct ActorTree {
    root: ActorRef<RootMsg>,
    task: tokio::task::JoinHandle<()>,
    consumers: Vec<ActorSlot<ConsumerMsg>>,
    relay: ActorSlot<RelayMsg>,
    writer: Writer,
}

impl ActorTree {
    /// Starts the supervisor and its children.
    ///
    /// # Errors
    /// Returns the reason if an actor fails to start.
    pub async fn start(args: RootArgs) -> Result<Self, String> {
        let consumers = args.consumers.iter().map(|(_, slot)| slot.clone()).collect();
        let relay = args.relay_slot.clone();
        let writer = args.context.writer.clone();
        let (root, task) =
            RootSupervisor::spawn(None, RootSupervisor, args).await.map_err(|error| error.to_string())?;
        Ok(Self { root, task, consumers, relay, writer })
    }

    /// Completes when the supervisor has stopped. This method is cancel safe.
    pub async fn stopped(&mut self) {
        if !self.task.is_finished() {
            let _ = (&mut self.task).await;
        }
    }

    /// Applies an update, including to children that are restarted later.
    pub fn reconfigure(&self, update: SettingsUpdate) {
        self.reconfigure_fn()(update);
    }

    /// Returns a closure that calls [`ActorTree::reconfigure`] without borrowing `self`.
    pub(crate) fn reconfigure_fn(&self) -> impl Fn(SettingsUpdate) + Send + Sync + 'static {
        let root = self.root.clone();
        move |update| {
            // The cast fails only if the supervisor has stopped, in which case the daemon is exiting.
            let _ = root.cast(RootMsg::Reconfigure(update));
        }
    }

    /// Notifies the consumers that an operator has changed their messages or their replays.
    pub(crate) fn inbox_changed(&self) {
        for consumer in &self.consumers {
            consumer.cast(ConsumerMsg::WaitingChanged);
        }
    }

    /// Waits until all earlier updates have been forwarded. They apply to everything that is committed afterwards.
    ///
    /// The relay records a new subject or stream before it forwards them. If the database stays locked, this function
    /// returns, and the relay applies the update later.
    pub(crate) async fn flush(&self) {
        const RELAY_TIMEOUT: Duration = Duration::from_secs(3);
        let _ = self.root.call(RootMsg::Flush, None).await;
        if let Some(relay) = self.relay.get() {
            let _ = relay.call(RelayMsg::Flush, Some(RELAY_TIMEOUT)).await;
        }
    }

    /// Drains the actors in the order of the data flow.
    ///
    /// The consumers apply and acknowledge the messages they have pulled while the relay releases its leases. Then the
    /// writer commits its queue. The caller sets the time limit, and cancelling the drain loses nothing.
    pub fn drain(&self) -> impl Future<Output = ()> + use<> {
        let root = self.root.clone();
        let consumers = self.consumers.clone();
        let relay = self.relay.clone();
        let writer = self.writer.clone();
        async move {
            end_restarts(&root).await;
            let consumers: Vec<_> = consumers.iter().filter_map(ActorSlot::get).collect();
            let consumers = consumers.iter().map(|consumer| consumer.call(ConsumerMsg::Quiesce, None));
            // The relay replies when every publisher has released its leases.
            let relay = relay.get();
            let relay = OptionFuture::from(relay.as_ref().map(|relay| relay.call(RelayMsg::Drain, None)));
            join(join_all(consumers), relay).await;
            if let Some(writer) = writer.get() {
                let _ = writer.drain_and_wait(None).await;
            }
        }
    }

    /// Drains and stops only the consumers, ahead of [`drain`](Self::drain). No actor is restarted afterwards.
    pub(crate) fn stop_consumers(&self) -> impl Future<Output = ()> + use<> {
        let root = self.root.clone();
        let consumers = self.consumers.clone();
        async move {
            end_restarts(&root).await;
            let stop = async |consumer: ActorRef<ConsumerMsg>| {
                let _ = consumer.call(ConsumerMsg::Quiesce, None).await;
                // A consumer that is not connected would otherwise start to pull later.
                consumer.stop(None);
            };
            join_all(consumers.iter().filter_map(ActorSlot::get).map(stop)).await;
        }
    }

    /// Stops the remaining actors immediately, in bounded time.
    ///
    /// Set `in_flight` if events may still be in flight. The relay then writes a clean-shutdown marker to the lock
    /// file, so that the exit is not counted as a crash.
    pub async fn stop(&self, in_flight: bool) {
        if in_flight && let Some(relay) = self.relay.get() {
            let _ = relay.call(RelayMsg::MarkCleanShutdown, Some(Duration::from_millis(200))).await;
        }
        self.root.stop(None);
    }
}

/// Returns once the supervisor no longer restarts a child that exits.
async fn end_restarts(root: &ActorRef<RootMsg>) {
    let _ = root.cast(RootMsg::Quiesce);
    // Supervision events overtake messages, so a child that exited first would count as a crash.
    let _ = root.call(RootMsg::Flush, None).await;
}
