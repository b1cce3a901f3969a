//! The start of an event's data, for a line in a list.

use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::Serialize;

use outboxd_event::Seq;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::optional_text;

/// The most characters in a preview.
const MAX_CHARS: usize = 200;

/// The largest payload that has a preview. SQLite reads a value completely, even for its first characters.
const MAX_PAYLOAD_BYTES: i64 = 128 * 1_024;

/// The start of the `data` member of a payload, or of the payload itself if it has none or is not JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PayloadPreview {
    /// Up to 200 characters, with invalid UTF-8 replaced. Null if the payload is larger than 128 KiB.
    pub text: Option<String>,
    pub truncated: bool,
    pub payload_bytes: i64,
}

/// Returns the preview of an event, or `None` if the event no longer exists.
pub fn preview(conn: &Connection, seq: Seq) -> Result<Option<PayloadPreview>> {
    const SQL: &str = "SELECT octet_length(payload_json), CASE
            WHEN octet_length(payload_json) > ?2 THEN NULL
            WHEN json_valid(CAST(payload_json AS TEXT))
                THEN coalesce(CAST(payload_json AS TEXT) -> '$.data', json(CAST(payload_json AS TEXT)))
            ELSE payload_json END
        FROM outbox_events WHERE seq = ?1";
    let read = |row: &Row<'_>| {
        let whole = optional_text(row, 1)?;
        let text: Option<String> = whole.as_ref().map(|whole| whole.chars().take(MAX_CHARS).collect());
        Ok(PayloadPreview { truncated: text.is_none() || text != whole, text, payload_bytes: row.get(0)? })
    };
    conn.fetch_optional(SQL, (seq, MAX_PAYLOAD_BYTES), read).step("read the preview of a payload")
}
