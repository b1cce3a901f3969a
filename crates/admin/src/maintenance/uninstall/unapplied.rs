//! Counts the inbound events that an uninstall would drop. The stream has their acks, and does not deliver them again.

use rusqlite::Connection;
use serde::Serialize;

use outboxd_event::text::count_with;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::{schema, suggest};

/// The inbound events that have not taken effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct UnappliedEvents {
    pub waiting: u64,
    pub dead: u64,
    /// The stored events that the application has not marked as done.
    pub stored: u64,
}

impl UnappliedEvents {
    pub(super) fn count(conn: &Connection) -> Result<Self> {
        // A migration tool may have dropped a table.
        let count = |table: &str, condition: &str| -> Result<u64> {
            if schema::stored_sql(conn, table)?.is_none() {
                return Ok(0);
            }
            let sql = format!("SELECT count(*) FROM {table} WHERE {condition}");
            conn.fetch_one(&sql, [], |row| row.get(0)).map(i64::unsigned_abs).step("count the inbound events")
        };
        Ok(Self {
            // The other rows are those of the dead letters that hold their aggregates.
            waiting: count("outboxd_inbox_waiting", "letter IS NULL")?,
            dead: count("inbox_events", "state = 'dead'")?,
            stored: count("inbox_events", "state = 'stored'")?,
        })
    }

    /// Describes each kind of event that there is, and what to do about it.
    pub fn describe(&self) -> Vec<String> {
        let mut reasons = Vec::new();
        if self.waiting > 0 {
            let events = count_with(self.waiting, "inbound event is", "inbound events are");
            let list = suggest!(InboxList, "--state", "waiting");
            reasons.push(format!("{events} waiting; let the daemon apply what `{list}` shows, or discard it"));
        }
        if self.dead > 0 {
            let letters = count_with(self.dead, "dead letter", "dead letters");
            reasons.push(format!("the inbox has {letters}; retry or discard what `{}` shows", suggest!(InboxList)));
        }
        if self.stored > 0 {
            let events = count_with(self.stored, "stored event is", "stored events are");
            reasons.push(format!("{events} not marked as done in inbox_events; let the application finish"));
        }
        reasons
    }
}
