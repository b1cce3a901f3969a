//! Inbound events, as the handlers of another program get them.

use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rusqlite::Transaction;
use serde::Deserialize;

use outboxd_core::inbox::handlers::Trouble;
use outboxd_core::inbox::identity::{Body, Event};
use outboxd_core::sqlite::error::{chain, panic_text};

/// An event that came from the stream.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Inbound<'a> {
    /// Who sent it; empty where the message does not say.
    pub source: &'a str,
    /// Unique within its source.
    pub event_id: &'a str,
    /// `order.placed`.
    pub event_type: &'a str,
    /// What it tells of, where the message says so.
    pub aggregate_type: Option<&'a str>,
    /// Which of them.
    pub aggregate_id: Option<&'a str>,
    /// The version that it has since.
    pub aggregate_version: Option<i64>,
    body: &'a Body<'a>,
}

impl<'a> Inbound<'a> {
    pub(super) fn of(event: &'a Event<'_>) -> Self {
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

    /// The `data` of its envelope. Without an envelope, the data of the CloudEvent, decoded from base64 if necessary.
    ///
    /// # Errors
    /// It is not JSON, or not of this form.
    pub fn data<T: Deserialize<'a>>(&self) -> Result<T, Box<dyn Error + Send + Sync>> {
        match self.body {
            Body::Json { data: Some(data), .. } => serde_json::from_str(data).map_err(|e| format!("data: {e}").into()),
            Body::Json { data: None, .. } => Err("the event has no data".into()),
            Body::Opaque(why) => Err(why.clone().into()),
        }
    }
}

/// Runs a handler of another program. What SQLite said decides as it does for statements of the configuration; anything
/// else, a panic too, is the event's own fault.
pub(super) fn call<F>(apply: &F, tx: &Transaction<'_>, event: &Event<'_>) -> Result<(), Trouble>
where
    F: Fn(&Transaction<'_>, &Inbound<'_>) -> Result<(), Box<dyn Error + Send + Sync>>,
{
    // whatever it left half done is in the transaction, and undone with it
    let done = catch_unwind(AssertUnwindSafe(|| apply(tx, &Inbound::of(event)))).map_err(|panic| {
        let text = panic_text(&*panic).unwrap_or("without a message");
        Trouble::own(format!("the handler panicked: {text}"))
    })?;
    done.map_err(|error| {
        let error: &(dyn Error + 'static) = &*error;
        // the program may have put an error of its own around it
        let mut causes = std::iter::successors(Some(error), |&error| error.source());
        match causes.find_map(|cause| cause.downcast_ref::<rusqlite::ffi::Error>()) {
            Some(code) => Trouble::from(rusqlite::Error::SqliteFailure(*code, Some(chain(error)))),
            None => Trouble::own(chain(error)),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_core::inbox::identity::{Inbound as Message, identify};

    #[derive(Debug, thiserror::Error)]
    #[error("cannot book the sale")]
    struct Unbooked(#[source] rusqlite::Error);

    fn book(tx: &Transaction<'_>, _: &Inbound<'_>) -> Result<(), Box<dyn Error + Send + Sync>> {
        tx.execute("INSERT INTO sales VALUES (1)", []).map_err(Unbooked)?;
        Ok(())
    }

    #[test]
    fn a_missing_table_is_waited_for_also_inside_of_an_error_of_the_program() {
        let mut db = rusqlite::Connection::open_in_memory().unwrap();
        let payload = bytes::Bytes::from_static(br#"{"event_id":"1","event_type":"order.placed"}"#);
        let message = Message { payload, ..Message::default() };
        let tried = call(&book, &db.transaction().unwrap(), &identify(&message).unwrap());
        assert!(matches!(&tried, Err(Trouble::Blocked(why)) if why.contains("no such table: sales")), "{tried:?}");
    }
}
