//! Sets up the inboxes: validates their handlers against the database schema and prepares their consumers.

use std::sync::Arc;

use tokio::sync::watch;

use crate::config::{Config, Inbox};
use crate::daemon::root::{Change, Tree};
use crate::database::pool::Store;
use crate::database::{Slot, Tools};
use crate::inbox::consumer::{ConsumerArgs, ConsumerMsg};
use crate::nats::consume::{JetStreamSource, PullSettings};
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::handlers::Handlers;
use outboxd_core::inbox::progress::Action;
use outboxd_core::inbox::sql;
use outboxd_core::sqlite::error::StoreError;

/// The enabled inboxes, which can be reconfigured while they run.
pub(super) struct Consuming {
    /// The message source of each inbox, keyed by durable consumer name.
    feeds: Vec<(String, Arc<JetStreamSource>)>,
    /// The current settings and handlers. Operator commands use them to retry dead letters.
    running: watch::Sender<Inboxes>,
}

impl Consuming {
    /// Prepares the enabled inboxes and returns the arguments with which the supervisor starts their consumers.
    ///
    /// `owns` reports whether this daemon is the leader.
    pub(super) fn new(
        config: &Config,
        source: &str,
        inboxes: Inboxes,
        tools: &Tools,
        owns: &watch::Sender<bool>,
    ) -> (Self, Vec<(ConsumerArgs, Slot<ConsumerMsg>)>) {
        let (mut sources, mut consumers) = (Vec::new(), Vec::new());
        for inbox in config.inboxes().filter(|inbox| inbox.enabled) {
            // List the inbox in the status before its consumer has started.
            tools.board.inbox(&inbox.durable, |status| status.reason = "not connected yet".into());
            let message_source = Arc::new(JetStreamSource::new(settings(config, inbox, source), tools.board.clone()));
            if let Some(inbox) = inboxes.get(&inbox.durable).cloned() {
                let (tools, source, owns) = (tools.clone(), message_source.clone(), owns.subscribe());
                consumers.push((ConsumerArgs { tools, source, inbox, owns }, Slot::default()));
            }
            sources.push((inbox.durable.clone(), message_source));
        }
        (Self { feeds: sources, running: watch::Sender::new(inboxes) }, consumers)
    }

    /// Returns a receiver of the current settings and handlers.
    pub(super) fn running(&self) -> watch::Receiver<Inboxes> {
        self.running.subscribe()
    }

    /// Takes over the channel of `predecessor`, so that its subscribers see the settings of `self`.
    pub(super) fn keep_subscribers_of(&mut self, predecessor: &Self) {
        predecessor.running.send_replace(self.running.borrow().clone());
        self.running = predecessor.running.clone();
    }

    /// Applies new settings to the existing inboxes. With `reconnect`, they reconnect even if their settings are
    /// unchanged.
    pub(super) fn adopt(&self, config: &Config, source: &str, inboxes: Inboxes, actors: &Tree, reconnect: bool) {
        for (durable, message_source) in &self.feeds {
            if let Some(inbox) = inboxes.get(durable) {
                actors.adopt(Change::Inbox(Arc::clone(inbox)));
            }
            if let Some(inbox) = config.inboxes().find(|inbox| inbox.durable == *durable) {
                let settings = settings(config, inbox, source);
                if reconnect { message_source.renew(settings) } else { message_source.adopt(settings) }
            }
        }
        self.running.send_replace(inboxes);
    }
}

pub(super) fn settings(config: &Config, inbox: &Inbox, source: &str) -> PullSettings {
    let owns = config.relay.enabled;
    PullSettings { nats: config.nats.clone(), inbox: inbox.clone(), source: source.to_owned(), owns }
}

/// A problem with a statement of an `sql` handler.
pub(super) struct Problem {
    pub(super) text: String,
    /// The statement refers to something that is missing from the schema, which a migration may still add.
    pub(super) may_pass: bool,
}

/// Builds the inboxes with their handlers, and checks the statements of `sql` handlers against the schema.
pub(super) async fn load(
    config: &Config,
    source: &str,
    handlers: &Handlers,
    store: &Store,
) -> Result<(Inboxes, Vec<Problem>), StoreError> {
    let (rules, handlers, has_several) = (config.inbox_rules(source), handlers.clone(), config.inboxes().count() > 1);
    store
        .read(move |conn| {
            let mut problems = Vec::new();
            for inbox in &rules {
                let suffix = if has_several { format!(" of {}", inbox.durable) } else { String::new() };
                for (event_type, action) in &inbox.handlers {
                    let Action::Sql(statements) = action else { continue };
                    problems.extend(sql::check(conn, statements).into_iter().map(|problem| Problem {
                        text: format!("inbox.handler {event_type:?}{suffix}: {problem}"),
                        may_pass: problem.may_pass(),
                    }));
                }
            }
            Ok((Inboxes::new(conn, rules, &handlers)?, problems))
        })
        .await
}
