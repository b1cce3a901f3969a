//! What `status` says about a copy. Reads only.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::binding::LEFT_OUT;
use super::displaced;
use super::divergence::Divergence;
use super::state::{self, CopiedTable, OWN_CHANGES, READ, Resync, parse};
use outboxd_capture::spec::contains;
use outboxd_event::{Millis, time};
use outboxd_store::schema::meta::COPY_SET_ASIDE;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

/// A resync that makes no progress for this long is reported.
const STALL_MILLIS: Millis = 300_000;

/// The most sources that are named for one table or conflict.
const NAMED_SOURCES: usize = 5;

/// The tables that a table handler writes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CopyStatus {
    /// The tables, by name.
    pub tables: Vec<CopiedTableStatus>,
    /// The sources whose rows are mixed, left behind or left out.
    pub conflicts: Vec<SourceConflict>,
}

/// What is known about one copied table, over all its sources.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct CopiedTableStatus {
    /// The name of the table in the copy.
    pub table: String,
    /// The number of sources that have sent events.
    pub sources: u64,
    /// When resyncs last found it equal to all its sources (RFC 3339). Null if they never have, and while rows are
    /// displaced.
    pub confirmed_at: Option<String>,
    /// The rows that are missing from the table because another row has one of their unique values.
    pub displaced: u64,
    /// Why it may differ from a source. Null if nothing suggests that.
    pub divergence: Option<String>,
    /// In a merged table, the first few sources from which it may differ.
    pub diverged_sources: Vec<String>,
    /// `copy init --alter` must precede the resync.
    pub needs_alter: bool,
    /// Its rows have several writers, so a resync removes none of them.
    pub is_shared: bool,
    /// Present while resyncs are in progress.
    pub resync: Option<ResyncStatus>,
}

/// The progress of the resyncs of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ResyncStatus {
    /// The rows that have been applied.
    pub arrived: u64,
    /// The rows that were sent. Null until the source has finished.
    pub expected: Option<u64>,
}

/// Sources that compete for a table or a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum SourceConflict {
    /// Several sources write a table that has no source column.
    Shared {
        /// The first such table.
        table: String,
        /// A few of the sources, oldest first.
        sources: Vec<String>,
    },
    /// The events of a source are not applied, because their tables copy another source and have no source column.
    LeftOut {
        /// The source of the events.
        source: String,
        /// A few of the tables.
        tables: Vec<String>,
        /// The copy has rows of this source in other tables.
        has_rows: bool,
    },
    /// A tenant has the name of an earlier one, whose rows are still in the copy.
    Reused {
        /// The name of the tenant.
        name: String,
        /// The source of the earlier one.
        earlier: String,
    },
    /// A tenant was renamed, and has rows under both names.
    Renamed {
        /// Its former name.
        from: String,
        /// Its current name.
        to: String,
    },
}

impl SourceConflict {
    /// Returns the conflict of a source whose events were left out of `tables`, unless the copy has none of those.
    pub(super) fn left_out(conn: &Connection, source: String, tables: &[String]) -> Result<Option<Self>> {
        const TABLES: &str = "SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY name";
        const HAS_ROWS: &str = "SELECT 1 FROM outboxd_copy_tables WHERE source = ?1 AND has_events
            AND table_name IN (SELECT name FROM sqlite_master WHERE type = 'table')";
        if tables.is_empty() {
            return Ok(None);
        }
        let existing: Vec<String> = conn.fetch_all(TABLES, [], |row| row.get(0)).step(READ)?;
        let tables = Vec::from_iter(existing.into_iter().filter(|name| contains(tables, name)).take(NAMED_SOURCES));
        let has_rows = conn.exists(HAS_ROWS, [&source]).step(READ)?;
        Ok((!tables.is_empty()).then_some(Self::LeftOut { source, tables, has_rows }))
    }

    /// Returns the first few sources that are left out, and that `copy remove` has not dismissed.
    fn all_left_out(conn: &Connection) -> Result<Vec<Self>> {
        let mut conflicts = Vec::new();
        for source in LEFT_OUT.list(conn)? {
            let Some(known) = LEFT_OUT.of(&source).get(conn)?.filter(|known| !known.is_dismissed) else { continue };
            conflicts.extend(Self::left_out(conn, source, &known.tables)?);
            if conflicts.len() == NAMED_SOURCES {
                break;
            }
        }
        Ok(conflicts)
    }

    /// Returns the conflicts that the first event of a table and source reveals.
    pub(super) fn of(conn: &Connection, copy: &CopiedTable) -> Result<Vec<Self>> {
        const FORMER_NAME: &str = "source = ?1 AND label NOT IN ('', ?2) AND has_events";
        if copy.aggregate_type == OWN_CHANGES {
            return Ok(Vec::new());
        }
        let is_other = |rival: &CopiedTable| rival.source != copy.source && rival.aggregate_type != OWN_CHANGES;
        let rival = copy.rivals(conn)?.into_iter().find(is_other).map(|rival| match copy.label.as_str() {
            "" => Self::Shared { table: copy.table.clone(), sources: vec![rival.source, copy.source.clone()] },
            name => Self::Reused { name: name.into(), earlier: rival.source },
        });
        let former = CopiedTable::select(conn, FORMER_NAME, [&copy.source, &copy.label])?.into_iter().next();
        let renamed = if copy.label.is_empty() { None } else { former };
        Ok(rival
            .into_iter()
            .chain(renamed.map(|old| Self::Renamed { from: old.label, to: copy.label.clone() }))
            .collect())
    }
}

impl fmt::Display for SourceConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shared { table, sources } => write!(
                f,
                "the sources {} overwrite each other's rows in {table}; keep them apart with a source column or with \
                 inbox.filter_subjects, and run `{}` for a source that does not belong in the copy. If a new database \
                 has replaced the source, run `{}` instead",
                sources.join(", "),
                suggest!(CopyRemove, "NAME"),
                suggest!(CopyInit, "SOURCE", "COPY", "--alter")
            ),
            Self::LeftOut { source, tables, has_rows } => {
                write!(
                    f,
                    "the events of the source {source} are not applied to {}, where the copy has another source. If \
                     {source} is your source database with a new name or a new outbox, run `{}`, and then `{}` at the source. ",
                    tables.join(", "),
                    suggest!(CopyInit, "SOURCE", "COPY", "--alter"),
                    suggest!(CopyResync).render(&Target::default())
                )?;
                // `copy remove` would delete the rows that the source has in the other tables.
                if *has_rows {
                    return f.write_str("To copy both sources, use a source column, or a copy for each source");
                }
                write!(f, "If {source} does not belong in the copy, run `{}`", suggest!(CopyRemove, source))
            }
            Self::Reused { name, earlier } => write!(
                f,
                "another database has taken the name {name}, and the copy still has the rows of the earlier one. If the \
                 earlier database has another name now, which `copy compare` shows, run `{}`. Only if it no longer \
                 exists, run `{}`",
                suggest!(CopyMove, earlier, "NAME"),
                suggest!(CopyRemove, earlier)
            ),
            Self::Renamed { from, to } => {
                write!(
                    f,
                    "{from} was renamed to {to}, but the copy still has its rows under the old name; run `{}`",
                    suggest!(CopyMove, from, to)
                )
            }
        }
    }
}

/// The part of a [`CopiedTable`] that the status needs. A hub has one for each table of each tenant.
struct Entry {
    table: String,
    label: String,
    source: String,
    is_own: bool,
    has_events: bool,
    divergence: Option<Divergence>,
    confirmed_at: Option<Millis>,
    resync: Option<ResyncStatus>,
}

impl Entry {
    fn read(row: &Row<'_>, now: Millis) -> rusqlite::Result<Self> {
        let active_at: Option<Millis> = row.get(7)?;
        let is_stalled = active_at.is_some_and(|at| now - at > STALL_MILLIS);
        let arrived = row.get::<_, i64>(8)?.unsigned_abs();
        let resync = active_at.and_then(|_| parse::<Resync>(row, 9));
        Ok(Self {
            table: row.get(0)?,
            label: row.get(1)?,
            source: row.get(2)?,
            is_own: row.get(3)?,
            has_events: row.get(4)?,
            divergence: if is_stalled { Some(Divergence::ResyncUnfinished) } else { parse(row, 5) },
            confirmed_at: row.get(6)?,
            resync: resync.map(|resync| ResyncStatus { arrived, expected: resync.end.map(|end| end.rows) }),
        })
    }
}

impl CopyStatus {
    /// Returns `None` unless the database is a copy.
    pub fn read(conn: &Connection, now: Millis) -> Result<Option<Self>> {
        // A source that `copy init` has only named may be a template, which never sends anything. Older rows have arrived
        // once a backfill has brought as many as the source had.
        const SQL: &str = "SELECT table_name, label, source, aggregate_type = ?1, has_events, open_divergence, confirmed_at,
                active_at, arrived, resync FROM (SELECT *, iif(divergence ->> 'has_backfill'
                    AND divergence ->> 'rows' <= (SELECT count(*) FROM outboxd_copy_rows WHERE copy = t.id), NULL, divergence)
                AS open_divergence FROM outboxd_copy_tables AS t)
            WHERE table_name IN (SELECT name FROM sqlite_master WHERE type = 'table')
                AND (has_events OR table_name NOT IN (SELECT table_name FROM outboxd_copy_tables WHERE has_events))
            ORDER BY recency, id";
        if !state::exists(conn)? {
            return Ok(None);
        }
        let mut tables = BTreeMap::<String, TableSummary>::new();
        let mut sources = SourceNames::default();
        let mut statement = conn.prepare_cached(SQL).step(READ)?;
        for entry in statement.query_map([OWN_CHANGES], |row| Entry::read(row, now)).step(READ)? {
            let entry = entry.step(READ)?;
            sources.add(&entry);
            tables.entry(entry.table.clone()).or_default().add(entry);
        }
        let displaced = displaced::count(conn).step(READ)?;
        let tables = Vec::from_iter(tables.into_iter().filter_map(|(table, summary)| {
            let displaced = displaced.get(&table.to_ascii_lowercase()).copied().unwrap_or(0);
            summary.finish(table, displaced)
        }));
        if tables.is_empty() {
            return Ok(None);
        }
        // These come last, because they may need a name that a renamed source has to free first.
        let set_aside = sources.set_aside(conn)?;
        let conflicts = [SourceConflict::all_left_out(conn)?, sources.conflicts(), set_aside].concat();
        Ok(Some(Self { tables, conflicts }))
    }

    /// Returns whether a table may differ from its source.
    pub fn has_diverged(&self) -> bool {
        self.tables.iter().any(|table| table.divergence.is_some())
    }
}

#[derive(Default)]
struct TableSummary {
    status: CopiedTableStatus,
    /// `None` before the first source. Within it, `None` is the minimum, so one unconfirmed source decides.
    confirmed_at: Option<Option<Millis>>,
    unlabelled: u64,
}

impl TableSummary {
    fn add(&mut self, entry: Entry) {
        let status = &mut self.status;
        self.unlabelled += u64::from(entry.has_events && entry.label.is_empty());
        if entry.is_own {
            return;
        }
        status.sources += u64::from(entry.has_events);
        self.confirmed_at = Some(self.confirmed_at.map_or(entry.confirmed_at, |at| at.min(entry.confirmed_at)));
        if let Some(ResyncStatus { arrived, expected }) = entry.resync {
            let sum = status.resync.get_or_insert(ResyncStatus { arrived: 0, expected: Some(0) });
            sum.arrived += arrived;
            sum.expected = sum.expected.zip(expected).map(|(sum, more)| sum + more);
        }
        let Some(divergence) = entry.divergence else { return };
        if status.divergence.is_none() || divergence.needs_alter() {
            status.divergence = Some(divergence.to_string());
            status.needs_alter = divergence.needs_alter();
        }
        if !entry.label.is_empty() && status.diverged_sources.len() < NAMED_SOURCES {
            status.diverged_sources.push(entry.label);
        }
    }

    /// Returns `None` for a table that only this database writes.
    fn finish(self, table: String, displaced: u64) -> Option<CopiedTableStatus> {
        let resynced_at = self.confirmed_at?;
        // A resync ends before its displaced rows return, and one that conflicts only in the copy never does.
        let confirmed_at = if displaced == 0 { resynced_at.map(time::rfc3339) } else { None };
        Some(CopiedTableStatus { table, confirmed_at, displaced, is_shared: self.unlabelled > 1, ..self.status })
    }
}

/// Which sources have appeared under which names, in the order of their last appearance.
#[derive(Default)]
struct SourceNames {
    /// For the tables without a source column.
    of_table: BTreeMap<String, Vec<String>>,
    of_label: BTreeMap<String, Vec<String>>,
    labels: BTreeMap<String, Vec<String>>,
}

impl SourceNames {
    fn add(&mut self, entry: &Entry) {
        let add = |lists: &mut BTreeMap<String, Vec<String>>, key: &String, value: &String| {
            let list = lists.entry(key.clone()).or_default();
            list.retain(|known| known != value);
            list.drain(..list.len().saturating_sub(NAMED_SOURCES - 1));
            list.push(value.clone());
        };
        if !entry.has_events || entry.is_own {
            return;
        }
        if entry.label.is_empty() {
            return add(&mut self.of_table, &entry.table, &entry.source);
        }
        add(&mut self.of_label, &entry.label, &entry.source);
        add(&mut self.labels, &entry.source, &entry.label);
    }

    /// Returns the sources that have lost their name. One that lives on under another name is reported as renamed.
    fn set_aside(&self, conn: &Connection) -> Result<Vec<SourceConflict>> {
        let mut conflicts = Vec::new();
        for earlier in COPY_SET_ASIDE.list(conn)? {
            let is_nameless = self.labels.get(&earlier).is_some_and(|labels| labels.last() == Some(&earlier));
            let name = COPY_SET_ASIDE.of(&earlier).get(conn)?.filter(|_| is_nameless);
            conflicts.extend(name.map(|name| SourceConflict::Reused { name, earlier }));
        }
        Ok(conflicts)
    }

    fn conflicts(self) -> Vec<SourceConflict> {
        let mut conflicts = Vec::new();
        let mut reported = BTreeSet::new();
        for (table, sources) in self.of_table.into_iter().filter(|(_, sources)| sources.len() > 1) {
            if reported.insert(sources.clone()) {
                conflicts.push(SourceConflict::Shared { table, sources });
            }
        }
        for (name, sources) in &self.of_label {
            // An earlier source that lives on under another name is reported as renamed.
            let has_left = |source: &&String| self.labels[*source].last() == Some(name);
            let earlier = sources[..sources.len() - 1].iter().filter(has_left);
            conflicts
                .extend(earlier.map(|earlier| SourceConflict::Reused { name: name.clone(), earlier: earlier.clone() }));
        }
        for (source, labels) in &self.labels {
            let Some((to, former)) = labels.split_last() else { continue };
            // A name that another source has taken no longer identifies the rows.
            let name = |from: &String| if self.of_label[from].len() > 1 { source.clone() } else { from.clone() };
            conflicts.extend(former.iter().map(|from| SourceConflict::Renamed { from: name(from), to: to.clone() }));
        }
        conflicts
    }
}
