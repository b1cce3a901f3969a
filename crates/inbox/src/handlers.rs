//! Handlers, which apply an inbound event inside the transaction that records it.
//!
//! Every event is applied in stream order, regardless of its version. Only the `assets` and `table` handlers treat an
//! event that is older than the applied one as stale. An SQL handler can compare versions itself, and the event counts
//! as stale if its statements change nothing.
//!
//! [`HandlerError`] distinguishes failures caused by the event from a missing part of the schema and from errors of the
//! database.

pub mod copier;
pub mod enforcement;
pub mod inboxes;
pub mod patterns;
pub mod sql;

use std::sync::Arc;

use rusqlite::{Connection, Transaction};

use crate::example::assets::AssetData;
use crate::handlers::copier::{Copier, CopyTransaction};
use crate::handlers::enforcement::Enforcement;
use crate::store::messages::{self, Received};
use crate::types::{Disposition, HandlerAction, InboxSettings};
use outboxd_event::inbound::identity::{EventBody, InboundEvent};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, limits, quote};
use outboxd_store::schema::{self, ddl};
use outboxd_store::sqlite::error::{Step, StoreError, chain};
use outboxd_store::sqlite::statements::CachedStatements;

/// Why a handler did not apply an event.
#[derive(Debug)]
pub enum HandlerError {
    /// The event caused the failure. After `max_deliver` such failures, it becomes a dead letter.
    Failed(String),
    /// Something that the handler needs, such as a table, is missing. The event waits, and no failure is counted.
    Blocked(String),
    /// The event has to be posted to the application after the commit.
    NeedsHttpDelivery,
    /// The event belongs to a table that the copy leaves out. It counts as unmatched, and is skipped.
    LeftOut,
    /// The database failed, which affects the whole transaction.
    Store(StoreError),
}

impl HandlerError {
    /// Creates a failure that counts against the event.
    pub fn failed(reason: impl std::fmt::Display) -> Self {
        HandlerError::Failed(reason.to_string())
    }

    pub fn into_reason(self) -> String {
        match self {
            Self::Failed(reason) | Self::Blocked(reason) => reason,
            Self::NeedsHttpDelivery => "the event has to be posted to the application".into(),
            Self::LeftOut => "the event's table is not part of this copy".into(),
            Self::Store(error) => chain(&error),
        }
    }

    /// Converts the error for a command that does a handler's work.
    pub fn into_store_error(self) -> StoreError {
        match self {
            Self::Store(error) => error,
            other => StoreError::Refused(other.into_reason()),
        }
    }
}

impl From<rusqlite::Error> for HandlerError {
    /// Classifies the error: a missing table blocks the event, a constraint violation counts against it, and a full
    /// disk is a database failure.
    fn from(cause: rusqlite::Error) -> Self {
        StoreError::classify("run a handler", cause).into()
    }
}

impl From<StoreError> for HandlerError {
    fn from(error: StoreError) -> Self {
        // A trigger of the application chooses the text of its own error.
        let is_constraint = matches!(error, StoreError::Constraint(_));
        if let Some(fault) = error.sqlite_error().filter(|_| !is_constraint)
            && let Some(reason) = missing_object(&fault.cause).or_else(|| changed_table(&fault.cause))
        {
            return HandlerError::Blocked(reason);
        }
        let message = error.sqlite_error().and_then(|fault| sqlite_message(&fault.cause));
        let may_have_value = message.is_some_and(quote::may_have_value);
        match error {
            StoreError::Sqlite(_) if may_have_value => {
                HandlerError::Failed(quote::failure("the handler", chain(&error)))
            }
            StoreError::Constraint(_) | StoreError::Sqlite(_) | StoreError::UnsupportedTable(_) => {
                HandlerError::Failed(chain(&error))
            }
            other => HandlerError::Store(other),
        }
    }
}

/// Returns the message of an error about a missing table, column, view or function.
fn missing_object(cause: &rusqlite::Error) -> Option<String> {
    sqlite_message(cause).filter(|text| is_missing_object_error(text)).map(with_advice)
}

/// Returns the message of an `INSERT` that no longer fits its table. This is for a handler whose SQL is unknown.
fn changed_table(cause: &rusqlite::Error) -> Option<String> {
    const MESSAGES: [&str; 2] = ["values were supplied", "ON CONFLICT clause does not match"];
    sqlite_message(cause).filter(|text| MESSAGES.iter().any(|part| text.contains(part))).map(str::to_owned)
}

fn sqlite_message(cause: &rusqlite::Error) -> Option<&str> {
    match cause {
        rusqlite::Error::SqlInputError { msg, .. } | rusqlite::Error::SqliteFailure(_, Some(msg)) => Some(msg),
        _ => None,
    }
}

/// SQLite's messages for a part of the schema that a migration may add.
const MISSING_IN_SCHEMA: [&str; 3] = ["no such table", "no such column", "has no column named"];

/// SQLite's messages for code that a program registers on its own connections. The last one is its message for a
/// WITHOUT ROWID table whose key has an unknown collation.
const MISSING_EXTENSION: [&str; 7] = [
    "no such function",
    "unknown function",
    "no such collation sequence",
    "no such module",
    "no such tokenizer",
    "unknown tokenizer",
    "no query solution",
];

/// Returns whether an SQLite error message is about a missing schema object or extension.
pub(crate) fn is_missing_object_error(text: &str) -> bool {
    MISSING_IN_SCHEMA.iter().chain(&MISSING_EXTENSION).any(|part| text.contains(part))
}

/// Adds the remedy to a message of SQLite about a missing function, collation, module or tokenizer.
pub(crate) fn with_advice(text: &str) -> String {
    const ADVICE: &str = "outboxd lacks the functions, collations and modules that the application registers; if the \
        table needs one of them, let the application write the table, with apply = \"store\" or \"http\"";
    if MISSING_EXTENSION.iter().any(|part| text.contains(part)) { format!("{text}; {ADVICE}") } else { text.into() }
}

/// The context in which a handler runs.
#[derive(Debug)]
pub struct HandlerContext<'a> {
    pub settings: &'a InboxSettings,
    pub stream: &'a str,
    pub message: &'a InboundMessage,
    /// The time of the batch.
    pub now: Millis,
    /// The same in the stored form.
    pub timestamp: &'a str,
    pub copies: &'a dyn CopyTransaction,
    /// The version of the schema at the start of the transaction.
    pub(crate) schema_cookie: i64,
}

impl HandlerContext<'_> {
    pub(crate) fn received(&self) -> Received<'_> {
        let Self { settings, stream, message, timestamp, .. } = self;
        Received { durable: &settings.durable, stream, message, timestamp }
    }
}

/// Applies inbound events.
///
/// A handler runs in the transaction that writes the dedupe record. It may only write to that transaction, and must not
/// commit or roll it back. It holds the write lock, so it should be fast.
pub trait Handler: Send + Sync {
    /// Applies one event. On success, returns `Applied`, `Stored`, `Stale` or `Unchanged`. On error, the handler's
    /// changes are rolled back.
    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        context: &HandlerContext<'_>,
    ) -> Result<Disposition, HandlerError>;

    /// Returns `true` if an event can only make the handler's first write fail, and that write goes to `inbox_events`
    /// or `assets`. A failed statement rolls itself back, so no savepoint is needed unless those tables have triggers.
    fn is_single_statement(&self) -> bool {
        false
    }

    /// Returns `false` for an event that is unmatched although its type matches the handler's pattern.
    fn accepts(&self, _: &Connection, _: &InboundEvent<'_>) -> bool {
        true
    }

    /// Returns which rules of the schema apply to the handler's writes.
    fn enforcement(&self) -> Enforcement {
        Enforcement::FULL
    }

    /// Called before a replay applies an event again. Forgets what the handler knows about rows that are gone.
    fn prepare_repeat(&self, _: &Transaction<'_>, _: &InboundEvent<'_>) -> Result<(), StoreError> {
        Ok(())
    }
}

/// Adapts a closure to [`Handler`].
struct FnHandler<F>(F);

impl<F> Handler for FnHandler<F>
where
    F: Fn(&Transaction<'_>, &InboundEvent<'_>) -> Result<(), HandlerError> + Send + Sync,
{
    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        _: &HandlerContext<'_>,
    ) -> Result<Disposition, HandlerError> {
        (self.0)(tx, event).map(|()| Disposition::Applied)
    }
}

/// Handlers registered by an embedding program, each with its pattern: an exact event type, a prefix followed by `*`,
/// or `*`.
#[derive(Clone, Default)]
pub struct Handlers(Vec<(String, Arc<dyn Handler>)>);

impl Handlers {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a function that applies one event in the transaction that records it.
    #[must_use]
    pub fn on<F>(self, event_type: &str, apply: F) -> Self
    where
        F: Fn(&Transaction<'_>, &InboundEvent<'_>) -> Result<(), HandlerError> + Send + Sync + 'static,
    {
        self.with(event_type, FnHandler(apply))
    }

    /// Adds a handler that returns its own disposition.
    #[must_use]
    pub fn with(mut self, event_type: &str, handler: impl Handler + 'static) -> Self {
        self.0.push((event_type.to_owned(), Arc::new(handler)));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the first handler that would miss its events.
    pub fn unreachable(&self) -> Option<patterns::UnreachableHandler> {
        patterns::find_unreachable(self.0.iter().map(|(pattern, _)| pattern.as_str())).into_iter().next()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, Arc<dyn Handler>)> {
        self.0.iter().map(|(event_type, handler)| (event_type.as_str(), Arc::clone(handler)))
    }
}

impl std::fmt::Debug for Handlers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.iter().map(|(event_type, _)| event_type)).finish()
    }
}

/// Returns the built-in handler for a configured pattern and action.
pub(crate) fn for_action(pattern: &str, action: &HandlerAction, copier: &dyn Copier) -> Arc<dyn Handler> {
    match action {
        HandlerAction::Assets => Arc::new(AssetsHandler),
        HandlerAction::Store => Arc::new(StoreHandler),
        HandlerAction::Sql { statements, foreign_keys } => Arc::new(sql::SqlHandler::new(statements, *foreign_keys)),
        HandlerAction::Table(target) => copier.row_handler(pattern, target),
        HandlerAction::Http(_) => Arc::new(HttpHandler { is_delivered: false }),
    }
}

/// Defers the event until the application has accepted it over HTTP, so that no transaction waits for a request.
pub(crate) struct HttpHandler {
    pub(crate) is_delivered: bool,
}

impl Handler for HttpHandler {
    fn apply(
        &self,
        _: &Transaction<'_>,
        _: &InboundEvent<'_>,
        _: &HandlerContext<'_>,
    ) -> Result<Disposition, HandlerError> {
        if self.is_delivered { Ok(Disposition::Applied) } else { Err(HandlerError::NeedsHttpDelivery) }
    }

    fn is_single_statement(&self) -> bool {
        true
    }
}

/// Stores events in `inbox_events` for the application.
struct StoreHandler;

impl Handler for StoreHandler {
    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        context: &HandlerContext<'_>,
    ) -> Result<Disposition, HandlerError> {
        let payload = context.message.payload_for(event);
        let trimmed = (payload.len() < context.message.payload.len())
            .then(|| InboundMessage { payload, ..context.message.clone() });
        let received = Received { message: trimmed.as_ref().unwrap_or(context.message), ..context.received() };
        messages::insert(tx, received, Some(event), None, false)?;
        Ok(Disposition::Stored)
    }

    fn is_single_statement(&self) -> bool {
        true
    }
}

/// The handler of the example domain, which copies the name, material and version of the event to its asset.
///
/// Versions from different sources are not comparable, so the last version is tracked per source. One source therefore
/// cannot suppress another by sending a huge version. The row's own version only ever increases, because clients and
/// the outbox rely on that. An event from this database's own source is compared with the row's version, because the
/// application updated the row when it wrote the event.
struct AssetsHandler;

impl Handler for AssetsHandler {
    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        context: &HandlerContext<'_>,
    ) -> Result<Disposition, HandlerError> {
        // An empty blob as the source marks a version migrated from schema 5, which applies to every source. With
        // `IN` instead of two lookups, SQLite would build a temporary index for each event.
        const ASSET: &str =
            "INSERT INTO assets (asset_id, name, material, version, updated_at) VALUES (?1, ?2, ?3, min(?4, ?5), ?6)
            ON CONFLICT (asset_id) DO UPDATE SET name = excluded.name, material = excluded.material,
                version = max(excluded.version, assets.version + 1), updated_at = excluded.updated_at
            WHERE ?4 > iif(?8, assets.version, max(
                coalesce((SELECT version FROM outboxd_asset_versions WHERE asset_id = ?1 AND source = ?7), 0),
                coalesce((SELECT version FROM outboxd_asset_versions WHERE asset_id = ?1 AND source = x''), 0)))";
        const VERSION: &str = "INSERT INTO outboxd_asset_versions (asset_id, source, version) VALUES (?1, ?2, ?3)
            ON CONFLICT (asset_id, source) DO UPDATE SET version = max(excluded.version, version)";
        let lacks = |what: &str| HandlerError::Failed(format!("the assets handler needs {what}"));
        let id = event.aggregate_id.as_deref().filter(|id| !id.is_empty()).ok_or_else(|| lacks("an aggregate_id"))?;
        let version = event.aggregate_version.ok_or_else(|| lacks("an aggregate_version"))?;
        let data = match &event.body {
            EventBody::Opaque(reason) => return Err(lacks(&format!("an envelope in the body ({reason})"))),
            EventBody::Json { data, .. } => data.as_deref().ok_or_else(|| lacks("data"))?,
        };
        let invalid = |error| lacks(&quote::failure("name and material in data, but parsing", error));
        let data: AssetData<'_> = serde_json::from_str(data).map_err(invalid)?;
        let name = &*data.name;
        let material = &*data.material;
        let source = &*event.source;
        let is_own = source == context.settings.own_source;
        let asset = (id, name, material, version, limits::MAX_FOLLOWED_VERSION, context.timestamp, source, is_own);
        let write = || -> rusqlite::Result<bool> {
            let is_later = tx.execute_cached(ASSET, asset)? > 0;
            if is_later {
                tx.execute_cached(VERSION, (id, source, version))?;
            }
            Ok(is_later)
        };
        let mut written = write();
        if matches!(&written, Err(cause) if missing_object(cause).is_some()) {
            // The tables are created on first use. If the application has an unrelated `assets` table, the event is
            // blocked.
            schema::create_assets(tx).map_err(|error| match error {
                StoreError::UnsupportedTable(reason) => HandlerError::Blocked(reason),
                other => other.into(),
            })?;
            if schema::stored_sql(tx, ddl::ASSET_VERSIONS.name)?.is_none() {
                tx.execute_batch(ddl::ASSET_VERSIONS.sql)?;
            }
            written = write();
        }
        Ok(if written.step("apply an event to assets")? { Disposition::Applied } else { Disposition::Stale })
    }

    fn prepare_repeat(&self, tx: &Transaction<'_>, event: &InboundEvent<'_>) -> Result<(), StoreError> {
        const SQL: &str = "DELETE FROM outboxd_asset_versions WHERE asset_id = ?1";
        const EXISTS: &str = "SELECT 1 FROM assets WHERE asset_id = ?1";
        let id = event.aggregate_id.as_deref();
        // A table that is missing has no row to keep, and no version to forget.
        let or_missing = |result: rusqlite::Result<bool>| match result {
            Err(cause) if missing_object(&cause).is_some() => Ok(false),
            result => result.step("forget the versions of a deleted asset"),
        };
        if !or_missing(tx.exists(EXISTS, [id]))? {
            or_missing(tx.execute_cached(SQL, [id]).map(|deleted| deleted > 0))?;
        }
        Ok(())
    }

    fn is_single_statement(&self) -> bool {
        true
    }
}
