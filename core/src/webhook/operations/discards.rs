//! Tells discarded events from delivered ones.
//!
//! Once a webhook's position has passed a discarded event, only the audit log records the discard.

use std::collections::HashMap;

use rusqlite::Connection;

use super::audit_verb;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::webhook::event_state::EventState;

/// How many of the newest audit entries are read.
const MAX_AUDIT_ROWS: u32 = 5_000;

/// The discards at one webhook that the newest audit entries record.
#[derive(Debug, Default)]
pub(crate) struct RecentDiscards {
    /// The ID of the last discard entry of each event.
    discards: HashMap<String, i64>,
    /// The ID of each replay entry, and its event IDs with a space around each.
    replays: Vec<(i64, String)>,
}

impl RecentDiscards {
    pub(crate) fn read(conn: &Connection, webhook: &str) -> Result<Self> {
        const SQL: &str = "SELECT id, verb = ?2, target
            FROM (SELECT id, verb, target FROM outboxd_audit ORDER BY id DESC LIMIT ?1)
            WHERE verb IN (?2, ?3, ?4) ORDER BY id";
        let verb = |command| audit_verb(command, Some(webhook));
        let values = (MAX_AUDIT_ROWS, verb("discard"), verb("replay"), audit_verb("replay", None));
        let entries: Vec<(i64, bool, String)> =
            conn.fetch_all(SQL, values, |row| row.try_into()).step("read the audit log")?;
        let mut recent = Self::default();
        for (entry, is_discard, target) in entries {
            if is_discard {
                recent.discards.insert(target, entry);
            } else {
                recent.replays.push((entry, format!(" {target} ")));
            }
        }
        Ok(recent)
    }

    /// Changes [`EventState::Done`] to [`EventState::Discarded`] if the event was discarded and not replayed since.
    pub(crate) fn apply(&self, state: EventState, event_id: &str) -> EventState {
        let is_in_effect = |discard: &i64| {
            let word = format!(" {event_id} ");
            !self.replays.iter().any(|(replay, ids)| replay > discard && ids.contains(&word))
        };
        match state {
            EventState::Done if self.discards.get(event_id).is_some_and(is_in_effect) => EventState::Discarded,
            state => state,
        }
    }
}
