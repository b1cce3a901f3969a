//! Sets up the inboxes: validates their handlers against the database schema and prepares their consumers.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

use crate::config::Config;
use crate::daemon::supervisor::{ActorTree, SettingsUpdate};
use crate::database::pool::Store;
use crate::database::{ActorSlot, DatabaseContext, LeaderStatus};
use crate::inbox::consumer::{ConsumerArgs, ConsumerMsg};
use crate::nats::consume::{JetStreamSource, PullSettings};
use crate::telemetry::shared_status::ConsumerStatus;
use outboxd_copy::TableCopier;
use outboxd_inbox::handlers::Handlers;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_inbox::handlers::sql::{self, HandlerProblem};
use outboxd_store::sqlite::error::StoreError;

/// The enabled inboxes, which can be reconfigured while they run.
pub(super) struct RunningInboxes {
    /// The message source of each inbox, keyed by durable consumer name.
    sources: Vec<(String, Arc<JetStreamSource>)>,
    /// The current settings and handlers. Operator commands use them to retry dead letters.
    current: watch::Sender<Inboxes>,
}

impl RunningInboxes {
    /// Prepares the enabled inboxes and returns the arguments with which the supervisor starts their consumers.
    pub(super) fn new(
        config: &Config,
        source: &str,
        inboxes: Inboxes,
        context: &DatabaseContext,
        leadership: &watch::Sender<LeaderStatus>,
        twin_suspected: &Arc<Notify>,
    ) -> (Self, Vec<(ConsumerArgs, ActorSlot<ConsumerMsg>)>) {
        let mut sources = Vec::new();
        let mut consumers = Vec::new();
        for inbox in config.inboxes().filter(|inbox| inbox.enabled) {
            // List the inbox in the status before its consumer has started.
            context.shared_status.update_inbox(&inbox.durable, ConsumerStatus::start);
            let message_source =
                Arc::new(JetStreamSource::new(PullSettings::new(config, inbox, source), context.shared_status.clone()));
            if let Some(inbox) = inboxes.get(&inbox.durable).cloned() {
                let context = context.clone();
                let source = message_source.clone();
                let leadership = leadership.subscribe();
                let twin_suspected = twin_suspected.clone();
                let args = ConsumerArgs { context, source, inbox, leadership, twin_suspected };
                consumers.push((args, ActorSlot::default()));
            }
            sources.push((inbox.durable.clone(), message_source));
        }
        (Self { sources, current: watch::Sender::new(inboxes) }, consumers)
    }

    /// Returns a receiver of the current settings and handlers.
    pub(super) fn current(&self) -> watch::Receiver<Inboxes> {
        self.current.subscribe()
    }

    /// Takes over the channel of `predecessor`, so that its subscribers see the settings of `self`.
    pub(super) fn keep_subscribers_of(&mut self, predecessor: &Self) {
        predecessor.current.send_replace(self.current.borrow().clone());
        self.current = predecessor.current.clone();
    }

    /// Applies new settings to the existing inboxes. With `reconnect`, they reconnect even if their settings are
    /// unchanged.
    pub(super) fn reconfigure(
        &self,
        config: &Config,
        source: &str,
        inboxes: Inboxes,
        actors: &ActorTree,
        reconnect: bool,
    ) {
        for (durable, message_source) in &self.sources {
            if let Some(inbox) = inboxes.get(durable) {
                actors.reconfigure(SettingsUpdate::Inbox(Arc::clone(inbox)));
            }
            if let Some(inbox) = config.inboxes().find(|inbox| inbox.durable == *durable) {
                let settings = PullSettings::new(config, inbox, source);
                if reconnect {
                    message_source.force_reconfigure(settings)
                } else {
                    message_source.reconfigure(settings)
                }
            }
        }
        self.current.send_replace(inboxes);
    }
}

/// Builds the inboxes with their handlers, and checks the statements of `sql` handlers against the schema.
pub(super) async fn load(
    config: &Config,
    source: &str,
    handlers: &Handlers,
    store: &Store,
) -> Result<(Inboxes, Vec<HandlerProblem>), StoreError> {
    let settings = config.inbox_settings(source);
    let handlers = handlers.clone();
    store
        .read(move |conn| {
            let problems = sql::check_inboxes(conn, &settings);
            Ok((Inboxes::new(conn, settings, &handlers, &TableCopier)?, problems))
        })
        .await
}
