//! Finds the discards of earlier releases, which only the audit log records.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use rusqlite::Connection;

use super::{audit_verb, backlog};
use outboxd_event::Seq;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// How many of the newest audit entries are read.
const MAX_AUDIT_ROWS: u32 = 5_000;

/// The discards at one webhook that the newest audit entries record.
#[derive(Debug, Default)]
pub struct RecentDiscards {
    /// The ID of the last discard entry of each event.
    discards: HashMap<String, i64>,
    /// The discards of backlogs, each with the range of its events.
    backlogs: Vec<(RangeInclusive<Seq>, ListEntry)>,
    replays: Vec<ListEntry>,
}

/// An audit entry for several events.
#[derive(Debug)]
struct ListEntry {
    id: i64,
    /// The event IDs, with a space around each.
    events: String,
}

impl ListEntry {
    fn names(&self, event_id: &str) -> bool {
        self.events.contains(&format!(" {event_id} "))
    }
}

impl RecentDiscards {
    pub fn read(conn: &Connection, webhook: &str) -> Result<Self> {
        const SQL: &str = "SELECT id, verb = ?2, target, backlog ->> 'first_seq', backlog ->> 'last_seq'
            FROM (SELECT id, verb, target, iif(verb = ?3, detail, NULL) AS backlog
                FROM outboxd_audit ORDER BY id DESC LIMIT ?1)
            WHERE verb IN (?2, ?3, ?4, ?5) ORDER BY id";
        let verb = |command| audit_verb(command, Some(webhook));
        let values =
            (MAX_AUDIT_ROWS, verb("discard"), verb(backlog::COMMAND), verb("replay"), audit_verb("replay", None));
        let entries = conn.fetch_all(SQL, values, |row| row.try_into()).step("read the audit log")?;
        let mut recent = Self::default();
        for (id, is_discard, target, first, last) in entries {
            if is_discard {
                recent.discards.insert(target, id);
                continue;
            }
            let entry = ListEntry { id, events: format!(" {target} ") };
            match (first, last) {
                (Some(first), Some(last)) => recent.backlogs.push((first..=last, entry)),
                _ => recent.replays.push(entry),
            }
        }
        Ok(recent)
    }

    /// Returns whether the event was discarded and not replayed since.
    pub fn contains(&self, seq: Seq, event_id: &str) -> bool {
        let backlog = self.backlogs.iter().rfind(|(seqs, entry)| seqs.contains(&seq) && entry.names(event_id));
        let discard = self.discards.get(event_id).copied().max(backlog.map(|(_, entry)| entry.id));
        let is_in_effect = |discard| !self.replays.iter().any(|replay| replay.id > discard && replay.names(event_id));
        discard.is_some_and(is_in_effect)
    }
}
