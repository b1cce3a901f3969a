//! Decides which tables can be repaired while the schema as a whole keeps changing. Pure.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::schedule::SETTLE;
use crate::external::log::install::Schema;

/// How long a table must be unchanged before it is captured for the first time. A migration can use a temporary table
/// for many seconds. Waiting loses nothing, because the rows of a new table get their events anyway.
const NEW_TABLE: Duration = Duration::from_secs(60);

/// How long the whole schema must be unchanged before a new table is captured that merely resembles a captured table.
const QUIET_SCHEMA: Duration = Duration::from_secs(10);

/// How long a new table must be unchanged if there is evidence that it is a copy of a captured table.
const TEMPORARY_TABLE: Duration = Duration::from_secs(600);

/// Records how long each table's definition has been unchanged.
#[derive(Debug, Default)]
pub(super) struct Stability {
    /// The fingerprint of the last schema.
    schema: i64,
    /// When that schema was first seen.
    changed_at: Option<Instant>,
    /// The hash of each table's definition and the time when it was first seen, by the lowercase name of the table.
    tables: HashMap<String, (i64, Instant)>,
}

impl Stability {
    pub(super) fn observe(&mut self, schema: &Schema, now: Instant) {
        if schema.fingerprint == self.schema {
            return;
        }
        let entry = |(table, definition): (&String, i64)| {
            let known = self.tables.get(table).filter(|(known, _)| *known == definition);
            (table.clone(), known.copied().unwrap_or((definition, now)))
        };
        *self = Self {
            schema: schema.fingerprint,
            changed_at: Some(now),
            tables: schema.definitions().map(entry).collect(),
        };
    }

    /// Returns when the last migration counts as finished.
    pub(super) fn quiet_at(&self) -> Option<Instant> {
        self.changed_at.map(|at| at + QUIET_SCHEMA)
    }

    /// Returns when a table no longer counts as the temporary table of a rebuild.
    pub(super) fn permanent_at(&self, table: &str) -> Option<Instant> {
        self.tables.get(&table.to_ascii_lowercase()).map(|(_, since)| *since + TEMPORARY_TABLE)
    }

    pub(super) fn is_stable(&self, table: &str, is_captured: bool, now: Instant) -> bool {
        let wait = if is_captured { SETTLE } else { NEW_TABLE };
        self.tables.get(&table.to_ascii_lowercase()).is_some_and(|(_, since)| *since + wait <= now)
    }
}
