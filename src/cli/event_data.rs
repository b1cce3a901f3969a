//! The data of an event, as `dev` and `events tail --data` print it.

use std::collections::HashMap;

use serde_json::value::RawValue;

use crate::cli::render::escape_control;

/// The number of characters of data that are printed as text.
const MAX_CHARS: usize = 400;

/// Returns the `data` member of an envelope, or else the whole payload, as stored.
pub(super) fn extract(payload: &str) -> &str {
    let members = serde_json::from_str::<HashMap<String, &RawValue>>(payload).ok();
    members.and_then(|members| members.get("data").copied()).map_or(payload, RawValue::get)
}

/// Formats the data for one line of a terminal.
pub(super) fn preview(payload: &str) -> String {
    let data = extract(payload);
    match data.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{} ... ({} bytes)", escape_control(&data[..end]), data.len()),
        None => escape_control(data),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preview_is_one_short_harmless_line() {
        assert_eq!(preview(r#"{"event_id":"e","data":{"n":1.10}}"#), r#"{"n":1.10}"#);
        assert_eq!(preview(r#"{"n":1}"#), r#"{"n":1}"#);
        assert_eq!(preview("not JSON\n\u{1b}[2J\u{202e}"), r"not JSON\n\u{1b}[2J\u{202e}");
        assert_eq!(preview(&"é".repeat(500)), format!("{} ... (1000 bytes)", "é".repeat(MAX_CHARS)));
    }
}
