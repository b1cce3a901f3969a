//! What a handler does with an inbound event, inside of the transaction that records it.
//!
//! Rules: each event has its effect, in the order of the stream, whatever its version; only `assets` sets a state, for
//! which a version at or below the applied one is stale. Statements can compare versions too: where they change nothing, the
//! event is stale. An error is the event's own, or the schema's (a table that is not there yet: nobody is blamed), or the
//! database's as a whole.

use std::sync::Arc;

use rusqlite::Transaction;

use crate::example::assets::AssetData;
use crate::inbox::identity::{Body, Event, Inbound};
use crate::inbox::letters;
use crate::inbox::progress::{Action, InboxRules, Verdict};
use crate::inbox::sql;
use crate::limits;
use crate::schema::{self, ddl};
use crate::sqlite::error::{Step, StoreError, chain};
use crate::sqlite::statements::Statements;

/// Why a handler did nothing.
#[derive(Debug)]
pub enum Trouble {
    /// The event's own fault: counted, and after `max_deliver` of them it is dead.
    Own(String),
    /// Something outside of the event is missing, a table for instance: it waits, not counted.
    Blocked(String),
    /// Its effect is outside of the database: it is posted to the application after the commit.
    Post,
    /// The database as a whole.
    Store(StoreError),
}

impl Trouble {
    /// The event's own fault, with its reason.
    pub fn own(reason: impl std::fmt::Display) -> Self {
        Trouble::Own(reason.to_string())
    }
}

impl From<rusqlite::Error> for Trouble {
    /// As the error says: a table that is missing blocks, a constraint is the event's fault, a full disk nobody's.
    fn from(cause: rusqlite::Error) -> Self {
        StoreError::at("run a handler", cause).into()
    }
}

impl From<StoreError> for Trouble {
    fn from(error: StoreError) -> Self {
        if let Some(fault) = error.fault()
            && let Some(missing) = missing(&fault.cause)
        {
            return Trouble::Blocked(missing);
        }
        match error {
            StoreError::Constraint(_) | StoreError::Sqlite(_) | StoreError::Refused(_) => Trouble::Own(chain(&error)),
            other => Trouble::Store(other),
        }
    }
}

/// A table, column, view or function that a statement names and the schema does not have (now).
fn missing(cause: &rusqlite::Error) -> Option<String> {
    let text = match cause {
        rusqlite::Error::SqlInputError { msg, .. } => msg,
        rusqlite::Error::SqliteFailure(_, Some(msg)) => msg,
        _ => return None,
    };
    is_about_something_missing(text).then(|| with_advice(text))
}

/// SQLite's messages for a part of the schema that a migration may add.
const MISSING_IN_SCHEMA: [&str; 3] = ["no such table", "no such column", "has no column named"];

/// SQLite's messages for code that a program registers on its own connections. The last one is its message for a WITHOUT ROWID
/// table whose key has an unknown collation.
const MISSING_EXTENSION: [&str; 7] = [
    "no such function",
    "unknown function",
    "no such collation sequence",
    "no such module",
    "no such tokenizer",
    "unknown tokenizer",
    "no query solution",
];

/// Of a message of SQLite.
pub(crate) fn is_about_something_missing(text: &str) -> bool {
    MISSING_IN_SCHEMA.iter().chain(&MISSING_EXTENSION).any(|part| text.contains(part))
}

/// Adds the remedy to a message of SQLite about a missing function, collation, module or tokenizer.
pub(crate) fn with_advice(text: &str) -> String {
    const ADVICE: &str = "outboxd lacks the functions, collations and modules that the application registers; \
        if the table needs one, let the application write it, with apply = \"store\" or \"http\"";
    if MISSING_EXTENSION.iter().any(|part| text.contains(part)) { format!("{text}; {ADVICE}") } else { text.into() }
}

/// What is around an event when a handler gets it.
#[derive(Debug)]
pub struct Place<'a> {
    pub rules: &'a InboxRules,
    pub stream: &'a str,
    pub message: &'a Inbound,
    /// The time of the batch as text.
    pub stamp: &'a str,
}

/// A handler of inbound events. It runs in the dedupe transaction: all it may do is write to this transaction, and it
/// must neither commit nor roll it back. It holds the write lock while it runs, so it has to be quick.
pub trait Handler: Send + Sync {
    /// Applies one event. The verdict is what that came to: `Applied`, `Stored`, `Stale` or `Unchanged`, and no other. After an
    /// error nothing of what it wrote remains.
    fn apply(&self, tx: &Transaction<'_>, event: &Event<'_>, place: &Place<'_>) -> Result<Verdict, Trouble>;

    /// Only one statement of it can fail because of the event, the first one that writes, to `inbox_events` or `assets`: without
    /// triggers there it undoes itself, and no savepoint is needed.
    fn is_one_statement(&self) -> bool {
        false
    }
}

/// A closure as a handler.
struct Call<F>(F);

impl<F> Handler for Call<F>
where
    F: Fn(&Transaction<'_>, &Event<'_>) -> Result<(), Trouble> + Send + Sync,
{
    fn apply(&self, tx: &Transaction<'_>, event: &Event<'_>, _: &Place<'_>) -> Result<Verdict, Trouble> {
        (self.0)(tx, event).map(|()| Verdict::Applied)
    }
}

/// Handlers that a program brings along, each with its event types: an exact one, a prefix with `*`, or `*`.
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
        F: Fn(&Transaction<'_>, &Event<'_>) -> Result<(), Trouble> + Send + Sync + 'static,
    {
        self.with(event_type, Call(apply))
    }

    /// Adds a handler that says itself what its effect was.
    #[must_use]
    pub fn with(mut self, event_type: &str, handler: impl Handler + 'static) -> Self {
        self.0.push((event_type.to_owned(), Arc::new(handler)));
        self
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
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

/// The handler of an action.
pub(crate) fn of(action: &Action) -> Arc<dyn Handler> {
    match action {
        Action::Assets => Arc::new(Assets),
        Action::Store => Arc::new(Keep),
        Action::Sql(sql) => Arc::new(sql::Sql::new(sql)),
        Action::Post(_) => Arc::new(Post { is_taken: false }),
    }
}

/// Leaves the event for a post, until the application has taken it. No transaction waits for an application.
pub(crate) struct Post {
    pub(crate) is_taken: bool,
}

impl Handler for Post {
    fn apply(&self, _: &Transaction<'_>, _: &Event<'_>, _: &Place<'_>) -> Result<Verdict, Trouble> {
        if self.is_taken { Ok(Verdict::Applied) } else { Err(Trouble::Post) }
    }

    fn is_one_statement(&self) -> bool {
        true
    }
}

/// Keeps events for the application.
struct Keep;

impl Handler for Keep {
    fn apply(&self, tx: &Transaction<'_>, event: &Event<'_>, place: &Place<'_>) -> Result<Verdict, Trouble> {
        let payload = place.message.payload_for(event);
        let trimmed =
            (payload.len() < place.message.payload.len()).then(|| Inbound { payload, ..place.message.clone() });
        let place = Place { message: trimmed.as_ref().unwrap_or(place.message), ..*place };
        letters::insert(tx, &place, Some(event), None, false)?;
        Ok(Verdict::Stored)
    }

    fn is_one_statement(&self) -> bool {
        true
    }
}

/// The example domain: the asset takes name and material of the event's data, and its version.
///
/// Versions of two sources cannot be compared, so the last one of each is on record: a source cannot silence another one by a
/// huge version. Where several sources change an asset, its own version only grows, because clients and the outbox rely on it.
/// Whoever writes here has changed the row with his event, so an event of our own is compared with the row.
struct Assets;

impl Handler for Assets {
    fn apply(&self, tx: &Transaction<'_>, event: &Event<'_>, place: &Place<'_>) -> Result<Verdict, Trouble> {
        // An empty blob as the source marks a version migrated from schema 5, which applies to every source.
        const ASSET: &str =
            "INSERT INTO assets (asset_id, name, material, version, updated_at) VALUES (?1, ?2, ?3, min(?4, ?5), ?6)
            ON CONFLICT (asset_id) DO UPDATE SET name = excluded.name, material = excluded.material,
                version = max(excluded.version, assets.version + 1), updated_at = excluded.updated_at
            WHERE ?4 > iif(?8, assets.version, coalesce(
                (SELECT max(version) FROM outboxd_asset_versions WHERE asset_id = ?1 AND source IN (?7, x'')), 0))";
        const VERSION: &str = "INSERT INTO outboxd_asset_versions (asset_id, source, version) VALUES (?1, ?2, ?3)
            ON CONFLICT (asset_id, source) DO UPDATE SET version = max(excluded.version, version)";
        let lacks = |what: &str| Trouble::Own(format!("the assets handler needs {what}"));
        let id = event.aggregate_id.as_deref().filter(|id| !id.is_empty()).ok_or_else(|| lacks("an aggregate_id"))?;
        let version = event.aggregate_version.ok_or_else(|| lacks("an aggregate_version"))?;
        let data = match &event.body {
            Body::Opaque(why) => return Err(lacks(&format!("an envelope in the body ({why})"))),
            Body::Json { data, .. } => data.as_deref().ok_or_else(|| lacks("data"))?,
        };
        let data: AssetData<'_> =
            serde_json::from_str(data).map_err(|e| lacks(&format!("name and material in data: {e}")))?;
        let (name, material, source) = (&*data.name, &*data.material, &*event.source);
        let is_own = source == place.rules.own_source;
        let asset = (id, name, material, version, limits::VERSION_FOLLOWED, place.stamp, source, is_own);
        let write = || -> rusqlite::Result<bool> {
            let is_later = tx.change(ASSET, asset)? > 0;
            if is_later {
                tx.change(VERSION, (id, source, version))?;
            }
            Ok(is_later)
        };
        let mut written = write();
        if matches!(&written, Err(cause) if missing(cause).is_some()) {
            // the tables are made by their first use; another one of that name is the application's
            schema::create_assets(tx).map_err(|error| match error {
                StoreError::Refused(why) => Trouble::Blocked(why),
                other => other.into(),
            })?;
            if schema::stored_sql(tx, ddl::ASSET_VERSIONS.name)?.is_none() {
                tx.execute_batch(ddl::ASSET_VERSIONS.sql)?;
            }
            written = write();
        }
        Ok(if written.step("apply an event to assets")? { Verdict::Applied } else { Verdict::Stale })
    }

    fn is_one_statement(&self) -> bool {
        true
    }
}
