//! The webhook actor, which posts the events of the outbox to one HTTP endpoint.
//!
//! [`WebhookStateMachine`] makes all decisions. This actor feeds it inputs and the current time, and performs its
//! effects. Reads, writes and requests run in their own tasks and send their results back as messages.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use ractor::{Actor, ActorRef, RpcReplyPort};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::database::actor_tasks::{Timer, input_task};
use crate::database::writer::JobKind;
use crate::database::{ActorResult, DatabaseContext};
use crate::ports::{Broker, ConnectionState, WebhookEndpoint};
use crate::relay::{RelayArgs, RelayMsg, screen};
use outboxd_event::{Millis, Seq};
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::webhook::read::{ReadJob, ReadOutput};
use outboxd_relay::webhook::request::RequestBuilder;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::state_machine::{Assignment, WebhookEffect, WebhookEnv, WebhookInput, WebhookStateMachine};
use outboxd_relay::webhook::types::{PostResult, WebhookRequest};
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::reconcile;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::lock_file::sent::{SentEvent, SentLog};

mod actors;
mod reporter;

pub(super) use actors::WebhookActors;

/// How long the expressions of one read may take before the rest of its events are left for the next.
const PREPARE_TIME: Duration = Duration::from_millis(100);

/// How long a webhook waits for a restored database to be compared with the stream.
const COMPARISON_WAIT: Duration = Duration::from_secs(10);

/// A message to a webhook.
#[derive(Debug)]
enum WebhookMsg {
    /// An input for the state machine.
    Input(WebhookInput),
    /// Applies `relay.barrier`.
    SetBarrier(bool),
    /// Finishes the requests in flight, records their results, replies and stops.
    Drain(RpcReplyPort<()>),
}

/// The dependencies of a webhook.
struct WebhookArgs {
    machine: WebhookStateMachine,
    shared: RelayArgs,
    supervisor: ActorRef<RelayMsg>,
    /// Shared by the successive actors of one webhook. See [`WebhookState::turn`].
    turn: Arc<Mutex<()>>,
    sent: SentLog,
}

impl WebhookArgs {
    fn endpoint(&self) -> Option<Arc<dyn WebhookEndpoint>> {
        self.shared.endpoints.borrow().get(&self.machine.settings().name).cloned()
    }
}

/// The actor that delivers to one webhook.
struct Webhook;

/// The state of a [`Webhook`].
struct WebhookState {
    args: WebhookArgs,
    myself: ActorRef<WebhookMsg>,
    started_at: Instant,
    /// Held by this actor and by each of its tasks. A successor waits for it, because a request of a stopped actor could
    /// otherwise arrive after the successor's request for the next event.
    turn: Option<Arc<OwnedMutexGuard<()>>>,
    builder: Arc<RequestBuilder>,
    barrier: bool,
    /// Whether the next read is the first of its epoch.
    is_first_read: bool,
    /// Cancelled to withdraw the requests that wait for their turn at a shared endpoint, which dropping does too.
    waiting: Option<(CancellationToken, DropGuard)>,
    /// Empty between messages, and kept to reuse its allocation.
    effects: Vec<WebhookEffect>,
    /// Sends the next [`WebhookInput::Tick`]. Its times are monotonic.
    timer: Timer<WebhookMsg>,
    /// The callers that wait for the drain to finish.
    drain_replies: Vec<RpcReplyPort<()>>,
}

impl Actor for Webhook {
    type Msg = WebhookMsg;
    type State = WebhookState;
    type Arguments = WebhookArgs;

    async fn pre_start(&self, myself: ActorRef<WebhookMsg>, mut args: WebhookArgs) -> ActorResult<WebhookState> {
        let mut started_at = Instant::now();
        if let Some(share) = args.endpoint().as_ref().and_then(|endpoint| endpoint.share()) {
            let (origin, memory) = share.recall().unzip();
            started_at = origin.unwrap_or(started_at);
            args.machine.serve_tenant(memory);
        }
        myself.cast(WebhookMsg::Input(WebhookInput::Tick))?;
        Ok(WebhookState {
            builder: request_builder(args.machine.settings(), &args.shared),
            barrier: args.shared.settings.barrier,
            is_first_read: true,
            timer: Timer::new(myself.clone(), || WebhookMsg::Input(WebhookInput::Tick)),
            args,
            myself,
            started_at,
            waiting: None,
            turn: None,
            effects: Vec::new(),
            drain_replies: Vec::new(),
        })
    }

    async fn handle(&self, _: ActorRef<WebhookMsg>, message: WebhookMsg, state: &mut WebhookState) -> ActorResult {
        if state.turn.is_none() {
            state.turn = Some(Arc::new(state.args.turn.clone().lock_owned().await));
        }
        match message {
            WebhookMsg::Input(input) => state.step(input),
            WebhookMsg::SetBarrier(barrier) => state.barrier = barrier,
            WebhookMsg::Drain(reply) => {
                state.drain_replies.push(reply);
                state.step(WebhookInput::Drain);
            }
        }
        Ok(())
    }

    async fn post_stop(&self, _: ActorRef<WebhookMsg>, state: &mut WebhookState) -> ActorResult {
        // The state itself lives on until the supervisor has handled the exit.
        state.turn = None;
        state.waiting = None;
        state.timer.cancel();
        Ok(())
    }
}

impl WebhookState {
    fn step(&mut self, input: WebhookInput) {
        if self.args.machine.withdraws_requests(&input) {
            self.waiting = None;
        }
        self.is_first_read |= matches!(input, WebhookInput::Reassign(_));
        match &input {
            // A tenant that has only waited for its turn must not be treated as one that is stuck.
            WebhookInput::Withdrawn(seq) if !self.args.machine.is_retry(*seq) => {
                self.args.shared.context.shared_status.record_progress();
            }
            WebhookInput::Tick => self.timer.on_tick(),
            WebhookInput::Reconfigure(settings) | WebhookInput::Reassign(Assignment { settings, .. }) => {
                self.builder = request_builder(settings, &self.args.shared);
            }
            _ => {}
        }
        let env = WebhookEnv {
            now: self.args.shared.context.clock.now(),
            monotonic: self.started_at.elapsed().as_millis().try_into().unwrap_or(Millis::MAX / 4),
        };
        let mut effects = std::mem::take(&mut self.effects);
        self.args.machine.step(input, env, &mut self.args.shared.rng, &mut effects);
        for effect in effects.drain(..) {
            self.perform(effect, env);
        }
        self.effects = effects;
    }

    fn perform(&mut self, effect: WebhookEffect, env: WebhookEnv) {
        let context = &self.args.shared.context;
        let name = &self.args.machine.settings().name;
        match effect {
            WebhookEffect::Read(job) => {
                let broker = self.args.shared.broker.clone().filter(|_| self.is_first_read);
                self.is_first_read = false;
                let comparison = await_comparison(context.clone(), broker);
                let read = read(context.clone(), job, self.builder.clone(), self.barrier, self.args.sent.clone());
                self.spawn_input(async move {
                    comparison.await;
                    WebhookInput::Read(read.await)
                });
            }
            WebhookEffect::Write(job) => {
                let writer = context.writer.clone();
                self.spawn_input(async move {
                    WebhookInput::Written(writer.write(JobKind::Webhook, move |tx| job.run(tx)).await)
                });
            }
            WebhookEffect::Post(seq, request) => self.post(seq, request, env.now),
            WebhookEffect::WakeAt(at) => self.timer.wake_at(at, env.monotonic),
            WebhookEffect::Report(report) => reporter::report(context, name, report, env.now),
            WebhookEffect::Drained => {
                if let Some(share) = self.args.endpoint().as_ref().and_then(|endpoint| endpoint.share())
                    && let Some(memory) = self.args.machine.take_memory()
                {
                    share.remember(self.started_at, memory);
                }
                for reply in self.drain_replies.drain(..) {
                    drop(reply.send(()));
                }
                self.myself.stop(Some("drained".into()));
            }
            WebhookEffect::Fenced(epoch) => {
                self.waiting = None;
                let _ = self.args.supervisor.cast(RelayMsg::Input(LeaderInput::Fenced(epoch)));
            }
        }
    }

    /// Sends a request. At a shared endpoint, it first waits for its turn.
    fn post(&mut self, seq: Seq, request: Arc<WebhookRequest>, now: Millis) {
        let Some(endpoint) = self.args.endpoint() else {
            let result = PostResult::NotSent("the webhook was removed from the configuration".into());
            return self.spawn_input(async move { WebhookInput::Posted(seq, result) });
        };
        let builder = self.builder.clone();
        let Some(share) = endpoint.share() else {
            let response = send(endpoint, builder, request, now);
            return self.spawn_input(async move { WebhookInput::Posted(seq, response.await) });
        };
        let turn = share.wait_for_turn(&request, self.args.machine.is_retry(seq));
        let (withdrawn, _) = self.waiting.get_or_insert_with(|| {
            let token = CancellationToken::new();
            (token.clone(), token.drop_guard())
        });
        let withdrawn = withdrawn.clone();
        let actor = self.myself.clone();
        let clock = self.args.shared.context.clock.clone();
        self.spawn_input(async move {
            let finish = tokio::select! {
                biased;
                () = withdrawn.cancelled() => return WebhookInput::Withdrawn(seq),
                finish = turn => finish,
            };
            let _ = actor.cast(WebhookMsg::Input(WebhookInput::Started(seq)));
            let result = send(endpoint, builder, request, clock.now()).await;
            finish(&result);
            WebhookInput::Posted(seq, result)
        });
    }

    /// Runs `work` in a task that holds the [turn](Self::turn), and sends its output to this actor.
    fn spawn_input(&self, work: impl Future<Output = WebhookInput> + Send + 'static) {
        let turn = self.turn.clone();
        let task = input_task(self.myself.clone(), work, WebhookMsg::Input);
        tokio::spawn(task.map(move |()| drop(turn)));
    }
}

fn request_builder(settings: &Arc<WebhookSettings>, relay: &RelayArgs) -> Arc<RequestBuilder> {
    Arc::new(RequestBuilder::new(settings.clone(), &relay.settings.source).with_tenant(relay.settings.tenant.clone()))
}

/// Posts a request, and logs its result.
async fn send(
    endpoint: Arc<dyn WebhookEndpoint>,
    builder: Arc<RequestBuilder>,
    request: Arc<WebhookRequest>,
    now: Millis,
) -> PostResult {
    let logged = reporter::logs_requests().then(|| (builder.clone(), request.tenant.clone(), request.events.clone()));
    let result = build_and_post(endpoint, builder, request, now).await;
    if let Some((builder, tenant, events)) = logged {
        reporter::log_request(tenant.as_deref(), builder.webhook_name(), &events, &result);
    }
    result
}

/// Posts a request, after `batch_body` has been applied on another thread.
async fn build_and_post(
    endpoint: Arc<dyn WebhookEndpoint>,
    builder: Arc<RequestBuilder>,
    mut request: Arc<WebhookRequest>,
    now: Millis,
) -> PostResult {
    if builder.has_batch_body_for(&request) {
        request =
            match tokio::task::spawn_blocking(move || builder.apply_batch_body(Arc::unwrap_or_clone(request))).await {
                Ok(Ok(request)) => Arc::new(request),
                Ok(Err(reason)) => return PostResult::Invalid(reason),
                Err(error) => return PostResult::NotSent(error.to_string()),
            };
    }
    endpoint.post(request, now).await
}

/// Waits until a database that may be restored has been compared with the stream, which shows the versions that must not
/// be sent again. A webhook does not depend on the stream, so an outage or [`COMPARISON_WAIT`] ends the wait.
async fn await_comparison(context: DatabaseContext, broker: Option<Arc<dyn Broker>>) {
    let Some(broker) = broker else { return };
    // The read that follows reports an error.
    if !context.store.read(reconcile::may_be_restored).await.unwrap_or(false) {
        return;
    }
    let has_ended = |state: &ConnectionState| match state {
        ConnectionState::Up { .. } => true,
        ConnectionState::Down { .. } => !state.is_connecting(),
        ConnectionState::Unusable { .. } => false,
    };
    let mut connection = broker.connection_state();
    let _ = tokio::time::timeout(COMPARISON_WAIT, connection.wait_for(has_ended)).await;
}

/// Runs a read and prepares the requests for its events. With `barrier`, their commits are on disk afterwards.
async fn read(
    context: DatabaseContext,
    job: ReadJob,
    builder: Arc<RequestBuilder>,
    barrier: bool,
    sent: SentLog,
) -> Result<Fenced<Box<ReadOutput>>> {
    let job_store = context.store.clone();
    let clock = context.clock.clone();
    let found = screen::read(&context, move |conn| {
        if job.new_after.is_some() {
            job_store.writes().begin_read();
        }
        let found = job.run(conn)?;
        if barrier && matches!(&found, Fenced::Applied(output) if output.has_events()) {
            job_store.sync_wal()?;
        }
        if let Fenced::Applied(output) = &found
            && let Some(last) = output.new.last()
        {
            sent.advance(SentEvent::new(last.seq, &last.event_id, clock.now()));
        }
        Ok(found)
    });
    let Fenced::Applied(output) = found.await? else { return Ok(Fenced::Lost) };
    let may_block = builder.runs_sql() && output.has_events();
    let prepare = move || {
        let started = Instant::now();
        Fenced::Applied(
            output.prepare(|event| builder.prepare(event), || !may_block || started.elapsed() < PREPARE_TIME),
        )
    };
    if !may_block {
        return Ok(prepare());
    }
    // Expressions can be slow, so they must occupy neither a read connection nor the actors' thread.
    tokio::task::spawn_blocking(prepare).await.map_err(|error| StoreError::Crashed(error.to_string()))
}
