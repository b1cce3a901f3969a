//! Rejects an event that no destination can take.

use crate::PendingEvent;

/// The reason an event can never be sent as it is. The message is stored with the failed event for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEvent {
    #[error("{0} is not a positive integer")]
    Version(&'static str),
    #[error("payload_json is not valid JSON ({0}), so it cannot be the data of a CloudEvent")]
    NotJson(String),
    #[error(
        "{0} is not valid UTF-8; correct the text in the application, remove this event with `outboxd events discard`, \
         and write it again"
    )]
    TextNotUtf8(&'static str),
    #[error(
        "payload_json is not valid UTF-8 at byte {0}; correct the text in the application and remove this event with \
         `outboxd events discard`, or correct payload_json and run `outboxd events retry`"
    )]
    PayloadNotUtf8(usize),
}

/// Checks the columns that every destination needs.
pub fn check_columns(event: &PendingEvent) -> Result<(), InvalidEvent> {
    for (name, version) in [("aggregate_version", event.aggregate_version), ("schema_version", event.schema_version)] {
        if version <= 0 {
            return Err(InvalidEvent::Version(name));
        }
    }
    if let Some(column) = event.invalid_utf8 {
        return Err(InvalidEvent::TextNotUtf8(column));
    }
    Ok(())
}
