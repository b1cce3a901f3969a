//! `outboxd inbox`: the commands that read the database directly. `retry` and `discard` go through [`control`].

use std::path::Path;

use serde_json::{Value, json};

use crate::cli::render::{self, Listing, escape_control};
use crate::cli::{CliError, Exit, control};
use crate::control::operate;
use outboxd_core::inbox::messages::{self, MessageDetails, MessageSummary};
use outboxd_core::maintenance::direct::open;

/// States that can be listed.
pub const STATES: [&str; 3] = ["dead", "stored", "done"];

/// Runs `inbox list`, which prints the rows in one of [`STATES`], oldest first.
///
/// # Errors
/// Fails with exit code 2 for an unknown state, and 69 if the database does not exist.
pub fn list(database: &Path, state: &str, limit: usize, as_json: bool) -> Result<Exit, CliError> {
    if !STATES.contains(&state) {
        return Err(CliError::usage(format!("unknown state {state:?}; use one of {}", STATES.join(", "))));
    }
    let rows = messages::list(&open(database)?, state, 0, limit)?;
    if as_json { render::json(&json!(rows)) } else { render::list(&listing(&rows), false) }
}

/// Builds a table with the columns that fit a terminal.
fn listing(rows: &[MessageSummary]) -> Listing {
    Listing::from_rows(&["id", "received_at", "subject", "event_id", "reason"], rows)
}

/// Returns the IDs of the dead letters, optionally of one event type, oldest first.
///
/// # Errors
/// Fails with exit code 69 if the database does not exist.
pub fn dead_letter_ids(database: &Path, event_type: Option<&str>) -> Result<Vec<i64>, CliError> {
    let rows = messages::list(&open(database)?, "dead", 0, usize::MAX)?;
    let is_match = |row: &MessageSummary| event_type.is_none_or(|t| row.event_type.as_deref() == Some(t));
    let ids: Vec<i64> = rows.into_iter().filter(is_match).map(|row| row.id).collect();
    if ids.is_empty() {
        render::stderr("no dead letters match");
    }
    Ok(ids)
}

/// Prints what a retry or discard would do, without changing anything. `state` is the resulting state: `done` for a
/// retry and `discarded` for a discard.
pub fn dry_run(database: &Path, ids: &[i64], state: &str, as_json: bool) -> Result<Exit, CliError> {
    control::print_results(operate::dry_run_dead_letters(&open(database)?, ids, state)?, as_json)
}

/// Runs `inbox show`, which prints a message with its payload.
///
/// # Errors
/// Fails with exit code 1 if the message does not exist.
pub fn show(database: &Path, id: i64, as_json: bool) -> Result<Exit, CliError> {
    let message = messages::show(&open(database)?, id)?;
    if as_json { render::json(&json!(message)) } else { render::text(&text(&message)) }
}

/// Formats a message with one line per column. Control characters are escaped, because the content is untrusted.
fn text(message: &MessageDetails) -> String {
    let mut text = String::new();
    let Value::Object(fields) = json!(message) else { return text };
    for (name, value) in &fields {
        if name != "payload" && !value.is_null() {
            text.push_str(&format!("{name:<18} {}\n", render::cell(value)));
        }
    }
    text.push_str(&format!("\n{}\n", escape_control(&message.payload)));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_core::maintenance;

    fn row() -> MessageSummary {
        MessageSummary {
            id: 7,
            source: None,
            event_id: None,
            event_type: None,
            aggregate_type: None,
            aggregate_id: None,
            aggregate_version: None,
            subject: "events.x".into(),
            stream: Some("EVENTS".into()),
            stream_seq: Some(9),
            state: "dead".into(),
            reason: Some("no identity: \u{1b}[31m".into()),
            received_at: "2026-10-07 01:20:00.000".into(),
            done_at: None,
            durable: "hub".into(),
        }
    }

    #[test]
    fn json_list_has_every_column() {
        let value = json!([row()]);
        let first = value[0].as_object().unwrap();
        assert_eq!(first.len(), json!(row()).as_object().unwrap().len());
        assert_eq!((&first["id"], &first["stream_seq"], &first["done_at"]), (&json!(7), &json!(9), &Value::Null));
    }

    #[test]
    fn control_characters_in_messages_are_escaped() {
        let message =
            MessageDetails { row: row(), headers_json: None, payload: "\u{1b}]0;x\u{7}".into(), payload_bytes: 6 };
        let text = text(&message);
        assert!(!text.contains(['\u{1b}', '\u{7}']), "{text:?}");
        assert!(!listing(&[row()]).to_table(Some(200)).contains('\u{1b}'));
    }

    #[test]
    fn unknown_state_and_missing_database_have_distinct_exit_codes() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("none.db");
        assert_eq!(list(&database, "lost", 10, true).unwrap_err().exit, Exit::Usage);
        assert_eq!(list(&database, "dead", 10, true).unwrap_err().exit, Exit::Unavailable);
        maintenance::init(&database, "hub", false).unwrap();
        assert_eq!(show(&database, 1, true).unwrap_err().exit, Exit::Failure);
    }
}
