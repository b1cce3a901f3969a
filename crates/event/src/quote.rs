//! Finds the part of an error's text that another program has written, and that may therefore repeat a payload.
//!
//! A reason is stored as one string, and an operator sees all of it. The log and a caller without the role `operate`
//! get it through [`hide`]. A quotation follows a fixed lead-in and extends to the end of the text, so it is also found
//! in a reason that was shortened, put into a longer message, or stored by an earlier release.
//!
//! | lead-in | quotation |
//! |---|---|
//! | `HTTP 422: `, `responded with 422: ` | the body of a response, or the target of a redirect |
//! | `rejected by a constraint or trigger: ` | the message of a trigger, but not that of a constraint |
//! | ` failed with: `, `the handler panicked: ` | the error of SQLite, of a parser or of the application's code |
//! | `bad JSON path: ` | a value of a row, in the error of a captured query or a generated column |
//! | `identity mismatch: `, `unreadable headers: ` | parts of an inbound message |

use std::borrow::Cow;
use std::fmt::Display;

use serde_json::Value;

/// What replaces a quotation.
pub const MASK: &str = "***";

const SEPARATOR: &str = ": ";

/// The lead-ins that end with the status of a response.
const BEFORE_STATUS: [&str; 2] = ["HTTP ", "responded with "];

const BEFORE_CONSTRAINT: &str = "rejected by a constraint or trigger";

const BEFORE_OTHER: [&str; 5] =
    [" failed with", "bad JSON path", "the handler panicked", "identity mismatch", "unreadable headers"];

/// How the messages of SQLite start that name only parts of the schema.
const WITHOUT_VALUES: [&str; 10] = [
    "UNIQUE constraint failed",
    "NOT NULL constraint failed",
    "CHECK constraint failed",
    "FOREIGN KEY constraint failed",
    "cannot store ",
    "datatype mismatch",
    "integer overflow",
    "malformed JSON",
    "JSON cannot hold BLOB values",
    "string or blob too big",
];

/// Words the failure of `subject` so that [`hide`] finds the `error`.
pub fn failure(subject: &str, error: impl Display) -> String {
    format!("{subject} failed with: {error}")
}

/// Returns whether a message of SQLite may contain a value, as `bad JSON path: 'VALUE'` does.
pub fn may_have_value(sqlite_message: &str) -> bool {
    !WITHOUT_VALUES.iter().any(|start| sqlite_message.starts_with(start))
}

/// Returns whether the text has a quotation.
pub fn is_in(text: &str) -> bool {
    find(text).is_some()
}

/// Replaces the quotation in a text with [`MASK`].
pub fn hide(text: &str) -> Cow<'_, str> {
    match find(text) {
        Some(start) => format!("{}{MASK}", &text[..start]).into(),
        None => text.into(),
    }
}

/// Applies [`hide`] to each string of a document.
pub fn hide_in_json(value: &mut Value) {
    match value {
        Value::String(text) => *text = hide(text).into_owned(),
        Value::Array(items) => items.iter_mut().for_each(hide_in_json),
        Value::Object(members) => {
            // An id is no reason, whatever it looks like.
            let others = members.iter_mut().filter(|(name, _)| !name.ends_with("_id"));
            others.for_each(|(_, member)| hide_in_json(member));
        }
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Returns where the first quotation starts.
fn find(text: &str) -> Option<usize> {
    text.match_indices(SEPARATOR).find_map(|(end, _)| {
        let start = end + SEPARATOR.len();
        is_quotation(&text[..end], &text[start..]).then_some(start)
    })
}

fn is_quotation(before: &str, after: &str) -> bool {
    if before.ends_with(BEFORE_CONSTRAINT) {
        return may_have_value(after);
    }
    let before_number = before.trim_end_matches(|c: char| c.is_ascii_digit());
    let has_status = before.len() - before_number.len() == 3;
    match has_status {
        true => BEFORE_STATUS.iter().any(|lead_in| before_number.ends_with(lead_in)),
        false => BEFORE_OTHER.iter().any(|lead_in| before.ends_with(lead_in)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::inbound::identity::DeadLetterCause;

    #[test]
    fn everything_after_the_first_lead_in_is_hidden() {
        let mismatch = DeadLetterCause::Mismatch { field: "event_id", header: "a".into(), body: "b".into() };
        for (text, expected) in [
            ("crm: HTTP 422: card 4242: HTTP 500: x", "crm: HTTP 422: ***"),
            ("HTTP 422: UNIQUE constraint failed: é", "HTTP 422: ***"),
            ("gave up: the application responded with 500: 4242", "gave up: the application responded with 500: ***"),
            ("rejected by a constraint or trigger: no card 4242", "rejected by a constraint or trigger: ***"),
            (&failure("the handler", "bad JSON path: '4242'"), "the handler failed with: ***"),
            ("its rows cannot be read (bad JSON path: '4242')", "its rows cannot be read (bad JSON path: ***"),
            (&mismatch.to_string(), "identity mismatch: ***"),
            (&DeadLetterCause::Unreadable("4242".into()).to_string(), "unreadable headers: ***"),
        ] {
            assert_eq!(hide(text), expected);
        }
    }

    #[test]
    fn text_without_a_quotation_stays() {
        for text in [
            "HTTP 422",
            "http://127.0.0.1:443: connection refused",
            "no such table: log",
            "cannot run a handler: rejected by a constraint or trigger: UNIQUE constraint failed: users.email",
        ] {
            assert_eq!(hide(text), text);
        }
    }
}
