//! The public view of an inbound event, and the adapter that calls user handlers.

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rusqlite::Transaction;
use serde::Deserialize;

use outboxd_event::inbound::identity::{EventBody, InboundEvent};
use outboxd_event::quote;
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::sqlite::error::{chain, panic_text};

/// An event received from the stream, as passed to a handler registered with [`Builder::on`](crate::Builder::on).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Inbound<'a> {
    /// The producer of the event, or an empty string if the message does not name one.
    pub source: &'a str,
    /// The event id, which is unique within its source.
    pub event_id: &'a str,
    /// The event type, such as `order.placed`.
    pub event_type: &'a str,
    /// The aggregate type, such as `order`, if the message has one.
    pub aggregate_type: Option<&'a str>,
    /// The aggregate id, if the message has one.
    pub aggregate_id: Option<&'a str>,
    /// The version of the aggregate after this event, if the message has one.
    pub aggregate_version: Option<i64>,
    body: &'a EventBody<'a>,
}

impl<'a> Inbound<'a> {
    pub(super) fn from_event(event: &'a InboundEvent<'_>) -> Self {
        Self {
            source: &event.source,
            event_id: &event.event_id,
            event_type: &event.event_type,
            aggregate_type: event.aggregate_type.as_deref(),
            aggregate_id: event.aggregate_id.as_deref(),
            aggregate_version: event.aggregate_version,
            body: &event.body,
        }
    }

    /// Deserializes the event's data.
    ///
    /// This is the `data` member of the envelope. For a CloudEvent without an envelope, it is the CloudEvent's data,
    /// decoded from base64 if necessary.
    ///
    /// # Errors
    ///
    /// Returns an error if the data is missing, is not JSON, or cannot be deserialized as `T`.
    pub fn data<T: Deserialize<'a>>(&self) -> Result<T, Box<dyn Error + Send + Sync>> {
        match self.body {
            EventBody::Json { data: Some(data), .. } => {
                serde_json::from_str(data).map_err(|e| format!("data: {e}").into())
            }
            EventBody::Json { data: None, .. } => Err("the event has no data".into()),
            EventBody::Opaque(reason) => Err(reason.clone().into()),
        }
    }
}

/// Calls a user handler. SQLite errors are classified like those of SQL handlers. Any other error or a panic counts
/// against the event.
pub(super) fn call_handler<F>(apply: &F, tx: &Transaction<'_>, event: &InboundEvent<'_>) -> Result<(), HandlerError>
where
    F: Fn(&Transaction<'_>, &Inbound<'_>) -> Result<(), Box<dyn Error + Send + Sync>>,
{
    // Unwinding is safe because the handler's partial changes are rolled back.
    let result = catch_unwind(AssertUnwindSafe(|| apply(tx, &Inbound::from_event(event)))).map_err(|panic| {
        let text = panic_text(&*panic).unwrap_or("no message");
        HandlerError::failed(format!("the handler panicked: {text}"))
    })?;
    result.map_err(|error| {
        let error: &(dyn Error + 'static) = &*error;
        // The handler may have wrapped the SQLite error in its own error type.
        let mut causes = std::iter::successors(Some(error), |&error| error.source());
        match causes.find_map(|cause| cause.downcast_ref::<rusqlite::ffi::Error>()) {
            Some(code) => HandlerError::from(rusqlite::Error::SqliteFailure(*code, Some(chain(error)))),
            None => HandlerError::Failed(quote::failure("the handler", chain(error))),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_event::inbound::identity::identify;
    use outboxd_event::jetstream::inbound::InboundMessage as Message;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot book the sale")]
    struct BookingError(#[source] rusqlite::Error);

    fn book(tx: &Transaction<'_>, _: &Inbound<'_>) -> Result<(), Box<dyn Error + Send + Sync>> {
        tx.execute("INSERT INTO sales VALUES (1)", []).map_err(BookingError)?;
        Ok(())
    }

    #[test]
    fn wrapped_missing_table_error_blocks_the_event() {
        let mut db = rusqlite::Connection::open_in_memory().unwrap();
        let payload = bytes::Bytes::from_static(br#"{"event_id":"1","event_type":"order.placed"}"#);
        let message = Message { payload, ..Message::default() };
        let result = call_handler(&book, &db.transaction().unwrap(), &identify(&message).unwrap());
        assert!(
            matches!(&result, Err(HandlerError::Blocked(reason)) if reason.contains("no such table: sales")),
            "{result:?}"
        );
    }
}
