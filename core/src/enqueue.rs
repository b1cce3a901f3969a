//! The public API for writing an event in the caller's transaction.

#[cfg(feature = "rusqlite")]
mod emit_table;

use std::collections::BTreeMap;
#[cfg(feature = "rusqlite")]
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

#[cfg(feature = "rusqlite")]
use rusqlite::Connection;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use outboxd_event::envelope::{self, Envelope, NewEvent};
use outboxd_event::{INSERT, Millis, time};
#[cfg(feature = "rusqlite")]
use outboxd_store::outbox::insert::{self, InsertOptions};
#[cfg(feature = "rusqlite")]
use outboxd_store::outbox::{derived_ids, versions};
#[cfg(feature = "rusqlite")]
use outboxd_store::sqlite::error::StoreError;

/// Inserts an event and lets the database assign the aggregate version.
const INSERT_UNVERSIONED: &str = "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data,
    schema_version, headers_json) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)";

/// An event to write to the outbox.
///
/// Create one with [`Event::new`], set the optional fields, and insert it in the transaction that makes the change it
/// describes. The event is published if that transaction commits, and never otherwise.
///
/// # Examples
///
/// ```
/// # let dir = tempfile::tempdir()?;
/// # let path = dir.path().join("app.db");
/// # outboxd_core::init(&path)?;
/// # let mut db = outboxd_core::rusqlite::Connection::open(&path)?;
/// # let tx = db.transaction()?;
/// use serde_json::json;
///
/// let receipt = outboxd_core::Event::new("order", "4711", "order.placed")
///     .data(&json!({"customer": "Ann", "cents": 1250}))
///     .enqueue(&tx)?;
/// assert_eq!(receipt.aggregate_version, 1);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "an event is only published after it has been enqueued"]
pub struct Event {
    aggregate_type: String,
    aggregate_id: String,
    event_type: String,
    version: Option<i64>,
    id: Option<String>,
    schema_version: i64,
    occurred_at: Option<SystemTime>,
    not_before: Option<SystemTime>,
    headers: BTreeMap<String, String>,
    data: Result<Box<RawValue>, String>,
}

/// An `INSERT` statement with its parameters, for SQLite drivers other than `rusqlite`.
///
/// Returned by [`Event::statement`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Statement {
    /// A single SQL statement with the numbered parameters `?1`, `?2` and so on.
    pub sql: &'static str,
    /// The values to bind, in parameter order.
    pub values: Vec<Value>,
}

/// A parameter value of a [`Statement`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Value {
    /// A `NULL` value.
    Null,
    /// An `INTEGER` value.
    Integer(i64),
    /// A `TEXT` value.
    Text(String),
}

/// The result of enqueueing an [`Event`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// The event id, which consumers receive in the `ce-id` header.
    pub event_id: String,
    /// The aggregate version of the event, whether given by the caller or assigned by the outbox.
    ///
    /// It is 0 if the event was written to the table `outboxd_emit`, because the daemon assigns the version later.
    pub aggregate_version: i64,
    /// `false` if the outbox already had an identical event, or the id that was derived in a handler. Nothing was written
    /// in that case.
    pub is_new: bool,
}

/// An error returned when an [`Event`] cannot be enqueued.
///
/// Nothing has been written. The transaction remains usable unless SQLite itself rolled it back.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EnqueueError {
    #[cfg(feature = "rusqlite")]
    /// The connection is in autocommit mode, so the event would not be atomic with any change.
    #[error("no transaction is open; enqueue the event in the transaction that changes your rows")]
    NoTransaction,
    /// The event is invalid and could never be published. The message names the field and the requirement.
    #[error("{0}")]
    Invalid(String),
    #[cfg(feature = "rusqlite")]
    /// A different event already has this id or this aggregate version, usually because of a concurrent update.
    #[error("{0}")]
    Conflict(String),
    #[cfg(feature = "rusqlite")]
    /// The database has neither an outbox nor the table `outboxd_emit`.
    #[error(
        "the database has no outbox; create it with `outboxd db init` or by calling `init`. In the external setup, \
         create the table that `outboxd db schema --emit-table` prints instead"
    )]
    NoOutbox,
    #[cfg(feature = "rusqlite")]
    /// SQLite returned an error. Use [`rusqlite::Error::sqlite_error_code`] to distinguish, for example, a locked
    /// database from a full disk.
    #[error("cannot write the event")]
    Database(#[source] Arc<rusqlite::Error>),
}

impl Event {
    /// Creates an event for an aggregate.
    ///
    /// The aggregate is the entity that changed, and events are published in order per aggregate. The arguments appear
    /// in the same order as in the default subject: `Event::new("order", "4711", "order.placed")` is published to
    /// `events.order.4711.placed`.
    pub fn new(
        aggregate_type: impl Into<String>,
        aggregate_id: impl Into<String>,
        event_type: impl Into<String>,
    ) -> Self {
        Self {
            aggregate_type: aggregate_type.into(),
            aggregate_id: aggregate_id.into(),
            event_type: event_type.into(),
            version: None,
            id: None,
            schema_version: 1,
            occurred_at: None,
            not_before: None,
            headers: BTreeMap::new(),
            data: to_json(&serde_json::Map::new()),
        }
    }

    /// Sets the event's data, which must serialize to a JSON object. Defaults to `{}`.
    ///
    /// A serialization error is reported when the event is enqueued.
    pub fn data(mut self, data: &(impl Serialize + ?Sized)) -> Self {
        self.data = to_json(data);
        self
    }

    /// Sets the version of the aggregate after the change. By default the outbox assigns the next version.
    ///
    /// Use this if your table has a version column. Do not mix explicit and assigned versions for the same aggregate.
    pub fn version(mut self, version: i64) -> Self {
        self.version = Some(version);
        self
    }

    /// Sets the event id, which consumers use to detect duplicates. Defaults to a new UUIDv7.
    ///
    /// In a handler of the inbox, [`enqueue`](Self::enqueue) derives the default from the inbound event instead, and
    /// writes nothing if the outbox still has that id.
    ///
    /// Enqueueing an identical event again is a no-op. For two events to be identical, [`version`](Self::version) and
    /// [`occurred_at`](Self::occurred_at) must be set as well.
    pub fn id(mut self, id: impl Into<String>) -> Self {
        self.id = Some(id.into());
        self
    }

    /// Sets the schema version of the event's data. Defaults to 1.
    pub fn schema_version(mut self, version: i64) -> Self {
        self.schema_version = version;
        self
    }

    /// Sets the time of the event, with millisecond precision. Defaults to the current time.
    pub fn occurred_at(mut self, at: SystemTime) -> Self {
        self.occurred_at = Some(at);
        self
    }

    /// Delays publishing until the given time. By default the event is published immediately.
    ///
    /// A delayed event does not block later events of its aggregate, so they may be published before it.
    pub fn not_before(mut self, at: SystemTime) -> Self {
        self.not_before = Some(at);
        self
    }

    /// Adds a message header, such as `traceparent`.
    ///
    /// Names that start with `Nats-`, `ce-` or `Outboxd-` are reserved and are rejected when the event is enqueued.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Inserts the event in the transaction that is open on the connection.
    ///
    /// Accepts a `&Transaction`, a `&Savepoint`, or a `&Connection` on which you have executed `BEGIN`. Start the
    /// transaction with [`TransactionBehavior::Immediate`](rusqlite::TransactionBehavior::Immediate). A deferred
    /// transaction that reads before it writes fails immediately, regardless of the busy timeout, if another process
    /// has written in between.
    ///
    /// In the external setup, the event goes to the table of `outboxd db schema --emit-table`. That
    /// table takes neither [`version`](Self::version) nor [`not_before`](Self::not_before), and the daemon checks the
    /// headers.
    ///
    /// # Errors
    ///
    /// Returns an error if no transaction is open, if the event is invalid or conflicts with an existing one, or if
    /// SQLite fails. See [`EnqueueError`].
    #[cfg(feature = "rusqlite")]
    pub fn enqueue(&self, transaction: &Connection) -> Result<Receipt, EnqueueError> {
        if transaction.is_autocommit() {
            return Err(EnqueueError::NoTransaction);
        }
        if emit_table::exists(transaction) {
            return emit_table::enqueue(self, transaction);
        }
        if self.id.is_none()
            && let Some(event_id) = derived_ids::next(&self.event_type)
        {
            return match derived_ids::find_version(transaction, &event_id)? {
                Some(aggregate_version) => Ok(Receipt { event_id, aggregate_version, is_new: false }),
                None => self.clone().id(event_id).enqueue_in_outbox(transaction),
            };
        }
        match self.enqueue_in_outbox(transaction) {
            // The failed statement has made the connection read a schema that another one has changed.
            Err(EnqueueError::NoOutbox) if emit_table::exists(transaction) => emit_table::enqueue(self, transaction),
            result => result,
        }
    }

    #[cfg(feature = "rusqlite")]
    fn enqueue_in_outbox(&self, transaction: &Connection) -> Result<Receipt, EnqueueError> {
        match self.version {
            Some(version) => self.insert(transaction, version),
            // The savepoint ensures that a rejected event does not consume a version.
            None => insert::with_savepoint(transaction, || {
                let version = versions::next(transaction, &self.aggregate_type, &self.aggregate_id)?;
                self.insert(transaction, version)
            }),
        }
    }

    #[cfg(feature = "rusqlite")]
    fn insert(&self, transaction: &Connection, version: i64) -> Result<Receipt, EnqueueError> {
        let event = self.envelope(version)?;
        let extras = InsertOptions {
            max_message_size: None,
            headers_json: self.headers_json(),
            available_at: self.not_before.map(|at| time::format_stored(to_millis(at))),
        };
        let is_new = match insert::enqueue(transaction, &event, &extras)? {
            insert::InsertResult::Created => true,
            insert::InsertResult::Exists => false,
            insert::InsertResult::IdConflict { what } | insert::InsertResult::VersionConflict { what } => {
                return Err(EnqueueError::Conflict(what));
            }
            insert::InsertResult::Rejected { what } => return Err(EnqueueError::Invalid(what)),
        };
        Ok(Receipt { event_id: event.event_id, aggregate_version: version, is_new })
    }

    /// Returns the `INSERT` statement for this event, for use with any SQLite driver.
    ///
    /// Bind the values in order and execute the statement in the transaction that makes the change. It inserts one row,
    /// or none if an identical event already exists.
    ///
    /// # Examples
    ///
    /// ```
    /// use outboxd_core::{Event, Value};
    ///
    /// let event = Event::new("order", "4711", "order.placed").statement()?;
    /// assert!(event.sql.starts_with("INSERT INTO"));
    /// assert_eq!(event.values[1], Value::Text("order".into()));
    /// # Ok::<(), outboxd_core::EnqueueError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`EnqueueError::Invalid`] if the event is invalid, or if [`occurred_at`](Self::occurred_at) or
    /// [`not_before`](Self::not_before) is set without [`version`](Self::version). Without a version, the database
    /// assigns both the version and the time.
    pub fn statement(&self) -> Result<Statement, EnqueueError> {
        // A version assigned by the database is always valid, so a placeholder is enough to validate the rest.
        let event = self.envelope(self.version.unwrap_or(1))?;
        let text = Value::Text;
        let headers = self.headers_json().map_or(Value::Null, text);
        let NewEvent { event_id, aggregate_type, aggregate_id, event_type, schema_version, .. } = event;
        let Some(version) = self.version else {
            if self.occurred_at.is_some() || self.not_before.is_some() {
                return Err(EnqueueError::Invalid("`occurred_at` and `not_before` need `version`".into()));
            }
            let data = self.json_data()?.get().to_owned();
            let values = [event_id, aggregate_type, aggregate_id, event_type, data].map(text);
            let values = values.into_iter().chain([Value::Integer(schema_version), headers]).collect();
            return Ok(Statement { sql: INSERT_UNVERSIONED, values });
        };
        let payload = String::from_utf8_lossy(&event.payload).into_owned();
        let due = self.not_before.map_or(Value::Null, |at| text(time::format_stored(to_millis(at))));
        let values = vec![
            text(event_id),
            text(aggregate_type),
            text(aggregate_id),
            Value::Integer(version),
            text(event_type),
            Value::Integer(schema_version),
            text(payload),
            headers,
            due,
        ];
        Ok(Statement { sql: INSERT, values })
    }

    fn headers_json(&self) -> Option<String> {
        (!self.headers.is_empty()).then(|| serde_json::json!(self.headers).to_string())
    }

    fn json_data(&self) -> Result<&RawValue, EnqueueError> {
        self.data.as_deref().map_err(|message| EnqueueError::Invalid(message.clone()))
    }

    fn envelope(&self, version: i64) -> Result<NewEvent, EnqueueError> {
        let data = self.json_data()?;
        let event_id = self.id.clone().unwrap_or_else(|| uuid::Uuid::now_v7().to_string());
        let envelope = Envelope {
            event_id: &event_id,
            event_type: &self.event_type,
            schema_version: self.schema_version,
            aggregate_type: &self.aggregate_type,
            aggregate_id: &self.aggregate_id,
            aggregate_version: version,
            occurred_at: &time::rfc3339(to_millis(self.occurred_at.unwrap_or_else(SystemTime::now))),
            data,
        };
        let text = serde_json::to_vec(&envelope).map_err(|error| EnqueueError::Invalid(error.to_string()))?;
        envelope::parse_event_of_any_size(&text.into()).map_err(|error| EnqueueError::Invalid(error.to_string()))
    }
}

fn to_json(data: &(impl Serialize + ?Sized)) -> Result<Box<RawValue>, String> {
    to_raw_value(data).map_err(|error| format!("cannot serialize data as JSON: {error}"))
}

fn to_millis(at: SystemTime) -> Millis {
    let after = at.duration_since(UNIX_EPOCH).map(|d| Millis::try_from(d.as_millis()).unwrap_or(Millis::MAX));
    after.unwrap_or_else(|before| -Millis::try_from(before.duration().as_millis()).unwrap_or(Millis::MAX))
}

#[cfg(feature = "rusqlite")]
impl From<StoreError> for EnqueueError {
    fn from(error: StoreError) -> Self {
        match error.sqlite_error() {
            Some(fault) if fault.cause.to_string().contains("no such table: outbox") => Self::NoOutbox,
            Some(fault) => Self::Database(fault.cause.clone()),
            None => Self::Invalid(error.to_string()),
        }
    }
}

#[cfg(all(test, feature = "rusqlite"))]
mod tests;
