//! The inboxes of the daemon: their handlers, checked against the real schema, and the consumers that run them.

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

/// Every inbox, with a way to change its rules while it runs.
pub(super) struct Consuming {
    /// By the durable that is consumed.
    feeds: Vec<(String, Arc<JetStreamSource>)>,
    /// The rules in force, for whoever needs the handlers.
    running: watch::Sender<Inboxes>,
}

impl Consuming {
    /// Prepares the inboxes that the configuration enables, and what the root starts for them. `owns`: whether this daemon owns
    /// the database.
    pub(super) fn new(
        config: &Config,
        source: &str,
        inboxes: Inboxes,
        tools: &Tools,
        owns: &watch::Sender<bool>,
    ) -> (Self, Vec<(ConsumerArgs, Slot<ConsumerMsg>)>) {
        let (mut feeds, mut consumers) = (Vec::new(), Vec::new());
        for inbox in config.inboxes().filter(|inbox| inbox.enabled) {
            // known to status from the first moment on
            tools.board.inbox(&inbox.durable, |facts| facts.reason = "not connected yet".into());
            let feed = Arc::new(JetStreamSource::new(settings(config, inbox, source), tools.board.clone()));
            if let Some(inbox) = inboxes.get(&inbox.durable).cloned() {
                let (tools, source, owns) = (tools.clone(), feed.clone(), owns.subscribe());
                consumers.push((ConsumerArgs { tools, source, inbox, owns }, Slot::default()));
            }
            feeds.push((inbox.durable.clone(), feed));
        }
        (Self { feeds, running: watch::Sender::new(inboxes) }, consumers)
    }

    /// The rules in force, as a level.
    pub(super) fn running(&self) -> watch::Receiver<Inboxes> {
        self.running.subscribe()
    }

    /// Continues the channel of a predecessor, so that its receivers see the rules of this one.
    pub(super) fn keep_subscribers_of(&mut self, predecessor: &Self) {
        predecessor.running.send_replace(self.running.borrow().clone());
        self.running = predecessor.running.clone();
    }

    /// Other rules and settings for the same durables; with `again` they connect again, whether theirs changed or not.
    pub(super) fn adopt(&self, config: &Config, source: &str, inboxes: Inboxes, tree: &Tree, again: bool) {
        for (durable, feed) in &self.feeds {
            if let Some(inbox) = inboxes.get(durable) {
                tree.adopt(Change::Inbox(Arc::clone(inbox)));
            }
            if let Some(inbox) = config.inboxes().find(|inbox| inbox.durable == *durable) {
                let settings = settings(config, inbox, source);
                if again { feed.renew(settings) } else { feed.adopt(settings) }
            }
        }
        self.running.send_replace(inboxes);
    }
}

pub(super) fn settings(config: &Config, inbox: &Inbox, source: &str) -> PullSettings {
    let owns = config.relay.enabled;
    PullSettings { nats: config.nats.clone(), inbox: inbox.clone(), source: source.to_owned(), owns }
}

/// What is wrong with a statement of an `sql` handler.
pub(super) struct Problem {
    pub(super) text: String,
    /// See [`sql::SqlProblem::may_pass`].
    pub(super) may_pass: bool,
}

/// The rules of every inbox with their handlers, and what is wrong with the statements of `sql` handlers.
pub(super) async fn load(
    config: &Config,
    source: &str,
    own: &Handlers,
    store: &Store,
) -> Result<(Inboxes, Vec<Problem>), StoreError> {
    let (rules, own, many) = (config.inbox_rules(source), own.clone(), config.inboxes().count() > 1);
    store
        .read(move |conn| {
            let mut problems = Vec::new();
            for inbox in &rules {
                let of = if many { format!(" of {}", inbox.durable) } else { String::new() };
                for (event_type, action) in &inbox.handlers {
                    let Action::Sql(statements) = action else { continue };
                    problems.extend(sql::check(conn, statements).into_iter().map(|problem| Problem {
                        text: format!("inbox.handler {event_type:?}{of}: {problem}"),
                        may_pass: problem.may_pass(),
                    }));
                }
            }
            Ok((Inboxes::new(conn, rules, &own)?, problems))
        })
        .await
}
