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
    #[error(
        "receivers saw version {floor} before the database was restored, so they may ignore version {version}; send it \
         anyway with `outboxd events retry` (add `--webhook NAME` for a webhook), or advance the application's \
         versions, run `outboxd events discard` and write the change again; to advance them: {}",
        advance_versions_sql(.aggregate_type)
    )]
    VersionReused { aggregate_type: String, version: i64, floor: i64 },
}

/// Returns the statement with which an application copies the version counters to its own table after a restore.
pub fn advance_versions_sql(aggregate_type: &str) -> String {
    format!(
        "UPDATE your_table AS t SET version = v.version FROM outboxd_versions AS v \
         WHERE v.aggregate_type = '{}' AND v.aggregate_id = t.id AND v.version > t.version",
        aggregate_type.replace('\'', "''")
    )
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
    if let Some(floor) = event.version_floor {
        let aggregate_type = event.key.kind.to_string();
        return Err(InvalidEvent::VersionReused { aggregate_type, version: event.aggregate_version, floor });
    }
    Ok(())
}
