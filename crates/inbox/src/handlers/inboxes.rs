//! The inboxes of a database, each with its settings and handlers.

use std::sync::Arc;

use rusqlite::Connection;

use crate::handlers::copier::Copier;
use crate::handlers::{self, Handler, Handlers};
use crate::rules::dedupe::dedupe_key;
use crate::rules::routes::HandlerRoutes;
use crate::store::durables;
use crate::store::given_up_index::GivenUpCache;
use crate::store::quota::DeadLetterQuota;
use crate::store::waiting::index::WaitingIndexCache;
use crate::types::{HandlerAction, HttpTarget, InboxSettings, OwnEventsPolicy, TableTarget, UnmatchedPolicy};
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_store::sqlite::error::Result;

/// The settings and handlers of one inbox, shared with the writer's jobs.
pub struct Inbox {
    pub settings: InboxSettings,
    routes: HandlerRoutes,
    handlers: Vec<Arc<dyn Handler>>,
    pub(crate) copier: &'static dyn Copier,
    pub(crate) restorer: Arc<dyn Handler>,
    pub(crate) quota: DeadLetterQuota,
    pub(crate) given_up: GivenUpCache,
    pub(crate) waiting_index: WaitingIndexCache,
    /// The names of the database's inboxes that had a position and were not configured when this one was created.
    pub(crate) unclaimed: Vec<String>,
}

impl std::fmt::Debug for Inbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inbox").field("rules", &self.settings).finish_non_exhaustive()
    }
}

impl Inbox {
    /// Creates an inbox with the configured handlers and the `custom` ones. If two patterns are equal, the configured
    /// handler wins. SQL handlers must have been validated with [`crate::handlers::sql::check`].
    pub fn new(settings: InboxSettings, custom: &Handlers, copier: &'static dyn Copier) -> Self {
        let configured = settings
            .handlers
            .iter()
            .map(|(pattern, action)| (pattern.as_str(), handlers::for_action(pattern, action, copier)));
        let (patterns, handlers): (Vec<_>, Vec<_>) = configured.chain(custom.iter()).unzip();
        let routes = HandlerRoutes::new(patterns);
        let (quota, given_up, waiting_index) = Default::default();
        let restorer = copier.restorer();
        Self { settings, routes, handlers, copier, restorer, quota, given_up, waiting_index, unclaimed: Vec::new() }
    }

    /// Call after a rollback: the dead letters of that transaction no longer count against the limit.
    pub fn on_rollback(&self) {
        self.quota.invalidate();
    }

    /// Frees what a replay keeps between its transactions.
    pub(crate) fn clear_replay_indexes(&self) {
        self.given_up.clear();
        self.waiting_index.clear();
    }

    /// Whether any handler posts events to the application.
    pub fn has_http_handler(&self) -> bool {
        self.settings.handlers.iter().any(|(_, action)| matches!(action, HandlerAction::Http(_)))
    }

    /// Returns the endpoint for this event type, or `None` if it has no HTTP handler.
    pub fn http_target(&self, event_type: &str) -> Option<&HttpTarget> {
        match self.configured_action(event_type) {
            Some(HandlerAction::Http(target)) => Some(target),
            _ => None,
        }
    }

    /// Returns where this event type is copied to, or `None` if it has no table handler.
    pub fn table_target(&self, event_type: &str) -> Option<&TableTarget> {
        match self.configured_action(event_type) {
            Some(HandlerAction::Table(target)) => Some(target),
            _ => None,
        }
    }

    /// Returns the handler for an event type.
    pub(crate) fn handler(&self, event_type: &str) -> Option<&Arc<dyn Handler>> {
        self.routes.find(event_type).and_then(|index| self.handlers.get(index))
    }

    /// Returns the place of that handler. The configured handlers come first, in their order.
    pub(crate) fn handler_index(&self, event_type: &str) -> Option<usize> {
        self.routes.find(event_type)
    }

    /// Returns the action for an event type, unless it has no handler or an embedding program's.
    pub(crate) fn configured_action(&self, event_type: &str) -> Option<&HandlerAction> {
        // Custom handlers come after the configured ones, so their indexes are out of range here.
        self.settings.handlers.get(self.routes.find(event_type)?).map(|(_, action)| action)
    }

    /// Returns whether the event is skipped because this database has published it.
    pub(crate) fn skips_as_own(&self, event: &InboundEvent<'_>) -> bool {
        let InboxSettings { own_events, own_source, .. } = &self.settings;
        *own_events == OwnEventsPolicy::Skip && !own_source.is_empty() && event.source == *own_source
    }

    /// Describes what processes events of this type, such as `sql (order.*)`. Returns `None` if nothing does.
    pub(crate) fn describe_handler(&self, event_type: &str) -> Option<String> {
        let Some(index) = self.routes.find(event_type) else {
            return (self.settings.unmatched == UnmatchedPolicy::Store).then(|| "store (unmatched)".into());
        };
        let configured = self.settings.handlers.get(index);
        Some(configured.map_or_else(|| "function".into(), |(pattern, action)| format!("{} ({pattern})", action.name())))
    }

    /// Returns the name under which this inbox's rows are stored, which is empty for the first inbox.
    pub fn name(&self) -> &str {
        self.settings.stored_name()
    }

    /// Returns an event's dedupe key.
    pub(crate) fn dedupe_key(&self, event: &InboundEvent<'_>) -> String {
        dedupe_key(self.name(), &event.source, &event.event_id)
    }
}

/// All configured inboxes of a database, whether or not they are running.
#[derive(Clone, Debug, Default)]
pub struct Inboxes(pub Vec<Arc<Inbox>>);

impl Inboxes {
    /// Creates the inboxes from their settings, in configuration order, and adds the `custom` handlers to each. The
    /// database determines which inbox has unprefixed dedupe keys.
    pub fn new(
        conn: &Connection,
        mut settings: Vec<InboxSettings>,
        custom: &Handlers,
        copier: &'static dyn Copier,
    ) -> Result<Self> {
        let unprefixed = durables::unprefixed_inbox(conn, &settings)?;
        for (index, settings) in settings.iter_mut().enumerate() {
            settings.has_unprefixed_keys = unprefixed == Some(index);
        }
        let unclaimed = durables::unclaimed(conn, &settings)?;
        let inbox = |settings| Arc::new(Inbox { unclaimed: unclaimed.clone(), ..Inbox::new(settings, custom, copier) });
        Ok(Self(settings.into_iter().map(inbox).collect()))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the inbox with this durable consumer.
    pub fn get(&self, durable: &str) -> Option<&Arc<Inbox>> {
        self.0.iter().find(|inbox| inbox.settings.durable == durable)
    }

    /// Returns the inbox whose waiting events are stored under this name.
    pub(crate) fn by_stored_name(&self, name: &str) -> Option<&Arc<Inbox>> {
        self.0.iter().find(|inbox| inbox.name() == name)
    }

    /// Returns the inbox that is responsible for a message that `durable` has stored.
    pub(crate) fn owner_of(&self, conn: &Connection, durable: &str) -> Result<Option<&Arc<Inbox>>> {
        let settings = Vec::from_iter(self.0.iter().map(|inbox| &inbox.settings));
        Ok(durables::owner_of(conn, &settings, durable)?.and_then(|index| self.0.get(index)))
    }
}
