//! The relay supervisor's set of webhook actors.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use futures_util::future::join_all;
use ractor::{Actor, ActorId, ActorRef};
use tokio::sync::Mutex;

use super::{Webhook, WebhookArgs, WebhookMsg};
use crate::database::{ActorResult, DatabaseContext};
use crate::relay::{RelayArgs, RelayMsg};
use crate::telemetry::routine;
use outboxd_relay::leader::election::WebhookCommand;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::state_machine::{WebhookInput, WebhookStateMachine};
use outboxd_relay::webhook::store::renames::is_same_receiver;
use outboxd_store::schema::migration_tools;
use outboxd_store::sqlite::lock_file::sent::SentLog;

/// The webhook actors of one relay.
#[derive(Default)]
pub(in crate::relay) struct WebhookActors {
    /// Includes suspended actors.
    running: BTreeMap<String, ActorRef<WebhookMsg>>,
    /// Actors of webhooks that are no longer configured, which may still be draining.
    retired: Vec<ActorRef<WebhookMsg>>,
    /// By the name of the webhook.
    turns: BTreeMap<String, Turn>,
    sent: SentLog,
}

/// The lock that a webhook's actors and tasks hold in turn, with the latest settings of that webhook.
struct Turn {
    lock: Weak<Mutex<()>>,
    settings: Arc<WebhookSettings>,
}

impl WebhookActors {
    pub(in crate::relay) fn new(sent: SentLog) -> Self {
        Self { sent, ..Self::default() }
    }

    pub(in crate::relay) async fn perform(
        &mut self,
        command: WebhookCommand,
        args: &RelayArgs,
        supervisor: &ActorRef<RelayMsg>,
    ) -> ActorResult {
        let context = &args.context;
        let tenant = args.context.shared_status.tenant();
        match command {
            WebhookCommand::Start(assignment) => {
                let name = assignment.settings.name.clone();
                let turn = self.turn_for(&assignment.settings);
                if let Some(suspended) = self.running.get(&name) {
                    let _ = suspended.cast(WebhookMsg::SetBarrier(args.settings.barrier));
                    let _ = suspended.cast(WebhookMsg::Input(WebhookInput::Reassign(assignment)));
                    return Ok(());
                }
                context.shared_status.update(|status| {
                    let live = status.webhooks.entry(name.clone()).or_default();
                    live.outage = None;
                    live.retry_after = None;
                });
                let machine = WebhookStateMachine::new(assignment);
                let sent = self.sent.clone();
                let args = WebhookArgs { machine, shared: args.clone(), supervisor: supervisor.clone(), turn, sent };
                self.running.insert(name, Webhook::spawn_linked(None, Webhook, args, supervisor.get_cell()).await?.0);
            }
            WebhookCommand::Reconfigure(settings) => {
                if let Some(turn) = self.turns.get_mut(&settings.name) {
                    turn.settings = settings.clone();
                }
                if let Some(actor) = self.running.get(&settings.name) {
                    let _ = actor.cast(WebhookMsg::SetBarrier(args.settings.barrier));
                    let _ = actor.cast(WebhookMsg::Input(WebhookInput::Reconfigure(settings)));
                }
            }
            WebhookCommand::Retire(name) => {
                context.shared_status.update(|status| status.webhooks.remove(&name));
                context.metrics.forget_webhook(&name);
                // The reload has already warned, with the backlog and what to do.
                tracing::debug!(tenant, webhook = name, "stopping a webhook that is no longer configured");
                if let Some(actor) = self.running.remove(&name) {
                    let _ = actor.cast(WebhookMsg::Input(WebhookInput::Drain));
                    self.retired.push(actor);
                }
            }
            WebhookCommand::Notify(notice) => {
                for actor in self.running.values() {
                    let _ = actor.cast(WebhookMsg::Input(WebhookInput::Notice(notice.clone())));
                }
            }
            WebhookCommand::ReportCrash { webhook, reason, crashes } => {
                context.metrics.actor_restarted("webhook");
                tracing::error!(tenant, webhook, error = reason, crashes, "the actor of a webhook crashed");
            }
            WebhookCommand::ReportNewTables => {
                routine!(tenant, "created the tables outboxd_webhooks and outboxd_webhook_deliveries");
                if let Ok(Some(hint)) = context.store.read(migration_tools::webhook_tables_hint).await {
                    match tenant {
                        None => tracing::warn!("{hint}"),
                        Some(tenant) => tracing::debug!(tenant, "{hint}"),
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the lock of a webhook. A renamed webhook inherits the lock of its old name, whose requests may still be in
    /// flight.
    fn turn_for(&mut self, settings: &Arc<WebhookSettings>) -> Arc<Mutex<()>> {
        self.turns.retain(|_, turn| turn.lock.strong_count() > 0);
        let is_old_name = |name: &String, turn: &mut Turn| {
            !self.running.contains_key(name) && is_same_receiver(&turn.settings, settings)
        };
        let own = self.turns.remove(&settings.name);
        let turn = own.or_else(|| self.turns.extract_if(.., is_old_name).next().map(|(_, turn)| turn));
        let lock = turn.and_then(|turn| turn.lock.upgrade()).unwrap_or_default();
        self.turns.insert(settings.name.clone(), Turn { lock: Arc::downgrade(&lock), settings: settings.clone() });
        lock
    }

    /// Forgets an actor that has exited, and returns its name if it should be running.
    pub(in crate::relay) fn remove_crashed(&mut self, id: ActorId) -> Option<String> {
        self.retired.retain(|actor| actor.get_id() != id);
        self.running.extract_if(.., |_, actor| actor.get_id() == id).next().map(|(name, _)| name)
    }

    /// Drains all actors. The future completes when they have recorded their results.
    pub(in crate::relay) fn drain(&self) -> impl Future<Output = ()> + use<> {
        let actors: Vec<_> = self.running.values().chain(&self.retired).cloned().collect();
        async move { drop(join_all(actors.iter().map(|actor| actor.call(WebhookMsg::Drain, None))).await) }
    }

    /// Suspends the actors until the next epoch, in which they record the results of their requests in flight.
    pub(in crate::relay) fn suspend(&self) {
        for actor in self.running.values().chain(&self.retired) {
            let _ = actor.cast(WebhookMsg::Input(WebhookInput::Suspend));
        }
    }

    /// Stops all actors without recording their results.
    pub(in crate::relay) fn stop(&mut self, context: &DatabaseContext) {
        for actor in std::mem::take(&mut self.running).into_values().chain(self.retired.drain(..)) {
            actor.stop(Some("dismissed".into()));
        }
        if !context.policy.keeps_relay_status {
            context.shared_status.update(|status| status.webhooks.clear());
        }
    }
}
