//! Inserts events submitted over HTTP, and rejects those that the relay could never publish.
//!
//! A rejected event leaves the transaction as it was, including the version counter of its aggregate.

use std::sync::Arc;

use rusqlite::Connection;

use crate::outbox::insert::{self, InsertOptions, InsertResult};
use crate::outbox::versions;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::envelope::cloudevent::CloudEvent;
use outboxd_event::envelope::{NewEvent, SubmittedEvent};
use outboxd_event::jetstream::message;
use outboxd_event::jetstream::subject::{SubjectFields, SubjectTemplate};
use outboxd_event::{Millis, time};

/// How the relay derives subjects: `relay.subject` and the source of this database.
#[derive(Clone, Debug)]
pub struct SubjectRule {
    pub template: SubjectTemplate,
    pub source: String,
}

/// What applies to every event of a request.
#[derive(Clone, Debug)]
pub struct Submission {
    pub extras: InsertOptions,
    pub subjects: Option<Arc<SubjectRule>>,
    /// The time of CloudEvents that have none.
    pub now: Millis,
}

/// Why a savepoint is rolled back.
enum Rollback<T> {
    Rejected(T),
    Store(StoreError),
}

impl<T> From<StoreError> for Rollback<T> {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

impl Submission {
    /// Returns why the relay could not publish this event, if its subject or its size is beyond a known limit.
    pub fn rejection_reason(&self, event: &NewEvent) -> Option<String> {
        if let Some(SubjectRule { template, source }) = self.subjects.as_deref() {
            let NewEvent { event_id, event_type, aggregate_type, aggregate_id, .. } = event;
            let schema_version = event.schema_version;
            let fields = SubjectFields { aggregate_type, aggregate_id, event_type, event_id, schema_version, source };
            if let Err(error) = template.render(&fields) {
                return Some(format!(
                    "the event cannot be published: {error} (a byte that is escaped as %XX counts as three bytes)"
                ));
            }
        }
        let size = message::max_message_size(event, self.extras.headers_json.as_deref());
        let largest = self.extras.max_message_size.filter(|largest| size > *largest)?;
        Some(format!(
            "the event's message can be up to {size} bytes, but the connected server accepts at most {largest}"
        ))
    }

    /// Inserts one event in the open transaction.
    ///
    /// # Errors
    /// A database error. A rejected event is not an error.
    pub fn insert(&self, tx: &Connection, event: &SubmittedEvent) -> Result<InsertResult> {
        match event {
            SubmittedEvent::Envelope(event) => self.insert_envelope(tx, event),
            SubmittedEvent::CloudEvent(event) => self.insert_cloudevent(tx, event),
        }
    }

    /// Inserts all events or none. The inner error is the first rejected event with its index.
    ///
    /// # Errors
    /// A database error.
    pub fn insert_all(
        &self,
        tx: &Connection,
        events: &[SubmittedEvent],
    ) -> Result<std::result::Result<Vec<InsertResult>, (usize, InsertResult)>> {
        let insert = |(index, event)| match self.insert(tx, event)? {
            accepted @ (InsertResult::Created | InsertResult::Exists) => Ok(accepted),
            rejected => Err(Rollback::Rejected((index, rejected))),
        };
        match insert::with_savepoint(tx, || events.iter().enumerate().map(insert).collect()) {
            Ok(results) => Ok(Ok(results)),
            Err(Rollback::Rejected(rejected)) => Ok(Err(rejected)),
            Err(Rollback::Store(error)) => Err(error),
        }
    }

    fn insert_envelope(&self, tx: &Connection, event: &NewEvent) -> Result<InsertResult> {
        const KNOWN: &str = "SELECT 1 FROM outbox_events WHERE event_id = ?1";
        // A retry of a stored event is reported as a duplicate, even if the limits have changed since.
        if let Some(what) = self.rejection_reason(event)
            && !tx.exists(KNOWN, [&event.event_id]).step("check for an existing event")?
        {
            return Ok(InsertResult::Rejected { what });
        }
        insert::enqueue(tx, event, &self.extras)
    }

    fn insert_cloudevent(&self, tx: &Connection, event: &CloudEvent) -> Result<InsertResult> {
        if is_retry(tx, event)? {
            return Ok(InsertResult::Exists);
        }
        let insert = |version| self.insert_envelope(tx, &event.envelope(version, &time::rfc3339(self.now)));
        if let Some(version) = event.aggregate_version {
            return insert(version);
        }
        let counted = || match insert(versions::next(tx, &event.aggregate_type, &event.aggregate_id)?)? {
            InsertResult::Created => Ok(InsertResult::Created),
            other => Err(Rollback::Rejected(other)),
        };
        match insert::with_savepoint(tx, counted) {
            Ok(result) | Err(Rollback::Rejected(result)) => Ok(result),
            Err(Rollback::Store(error)) => Err(error),
        }
    }
}

/// Returns whether the outbox already has this CloudEvent. Only ID, type, aggregate and data are compared: an SDK sets
/// a new `time` when the producer rebuilds the event, and intermediaries add extensions.
fn is_retry(tx: &Connection, event: &CloudEvent) -> Result<bool> {
    const SQL: &str = "SELECT CAST(payload_json AS BLOB) FROM outbox_events WHERE event_id = ?1 AND event_type = ?2
        AND aggregate_type = ?3 AND aggregate_id = ?4 AND aggregate_version = coalesce(?5, aggregate_version)";
    let key = (&event.event_id, &event.event_type, &event.aggregate_type, &event.aggregate_id, event.aggregate_version);
    let stored: Option<Vec<u8>> = tx.fetch_optional(SQL, key, |row| row.get(0)).step("read an existing event")?;
    Ok(stored.is_some_and(|payload| event.has_data_of(&String::from_utf8_lossy(&payload))))
}
