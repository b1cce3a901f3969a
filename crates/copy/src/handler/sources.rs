//! `copy remove` and `copy move`, which act on the rows of one source.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Transaction;
use serde::Serialize;

use super::binding;
use super::divergence::Divergence;
use super::hidden;
use super::names;
use super::scan::KeyScan;
use super::state::{self, CopiedTable, OWN_CHANGES, Origin, READ, WRITE};
use super::target::TargetTable;
use super::versions::RowKey;
use outboxd_capture::spec::contains;
use outboxd_inbox::handlers::HandlerError;
use outboxd_inbox::handlers::enforcement::{Enforcement, EnforcementGuard};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;
use outboxd_store::suggestion::spelling::did_you_mean;

/// What became of a source's rows in one table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct SourceRows {
    pub table: String,
    pub moved: u64,
    pub removed: u64,
    /// The rows that remain may differ from their source.
    pub needs_resync: bool,
}

/// The rows of one table with one value in the source column, or all its rows if it has none.
struct Partition {
    scan: KeyScan,
    /// The sources whose rows are meant, and the others that have written here.
    chosen: Vec<CopiedTable>,
    others: Vec<CopiedTable>,
    is_merged: bool,
}

impl Partition {
    /// Returns the partitions of a source, which is named by its value in the source column or by its id.
    fn all(tx: &Transaction<'_>, name: &str) -> std::result::Result<Vec<Self>, HandlerError> {
        // The rows of a tenant may be older than the record of its events, so every merged table is searched.
        const FIRST: &str = "id IN (SELECT min(id) FROM outboxd_copy_tables WHERE source_column IS NOT NULL
            GROUP BY table_name) OR source = ?1 OR label = ?1";
        let mut found = BTreeMap::new();
        let own_names = names::undisputed_names(tx, name)?;
        for copy in CopiedTable::select(tx, FIRST, [name])? {
            for label in own_names.iter().filter(|_| copy.source_column.is_some()) {
                found.entry((copy.table.to_ascii_lowercase(), label.clone())).or_insert_with(|| copy.clone());
            }
            let label = if copy.source == name { copy.label.clone() } else { name.to_owned() };
            found.insert((copy.table.to_ascii_lowercase(), label), copy);
        }
        let mut partitions = Vec::new();
        for ((_, label), example) in found {
            let (chosen, mut others): (Vec<_>, Vec<_>) =
                CopiedTable::select(tx, "table_name = ?1 AND label = ?2", [&example.table, &label])?
                    .into_iter()
                    .partition(|copy| copy.label == name || copy.source == name);
            others.retain(|copy| copy.has_events);
            if TargetTable::read(tx, &example.table)?.is_none() {
                for copy in &chosen {
                    copy.delete(tx)?;
                }
                continue;
            }
            let key = example.shape.as_ref().map_or(&[][..], |shape| &shape.key);
            let column = example.source_column.as_deref().map(|column| (column, label.as_str()));
            let scan = KeyScan::new(tx, &example.table, key, column)?;
            partitions.push(Self { scan, chosen, others, is_merged: column.is_some() });
        }
        Ok(partitions)
    }

    /// A row that another source has written too stays. So does one of unknown origin, unless its label shows that.
    fn owns(&self, tx: &Transaction<'_>, key: &RowKey) -> Result<bool> {
        Ok(self.is_merged && self.others.is_empty()
            || is_known(tx, &self.chosen, key)? && !is_known(tx, &self.others, key)?)
    }

    /// Removes the rows, or gives them the label of `heirs` if that has no later state of them.
    fn dissolve(
        &self,
        tx: &Transaction<'_>,
        heirs: Option<(&str, &[CopiedTable])>,
    ) -> std::result::Result<SourceRows, HandlerError> {
        let Self { scan, .. } = self;
        let removed = scan.remove_displaced(tx, |key| Ok(self.owns(tx, key)?))?;
        let table = scan.plan.table.name.clone();
        let mut result = SourceRows { table, moved: 0, removed, needs_resync: heirs.is_some() && removed > 0 };
        let mut cursor = Vec::new();
        loop {
            let page = scan.page(tx, &mut cursor)?;
            if page.is_empty() {
                return Ok(result);
            }
            for (row, key) in &page {
                if !self.owns(tx, key)? {
                    continue;
                }
                if let Some((label, heirs)) = heirs
                    && !is_known(tx, heirs, key)?
                {
                    if scan.plan.relabel(tx, row, label)? {
                        result.moved += 1;
                        continue;
                    }
                    result.needs_resync = true;
                }
                scan.plan.delete(tx, row)?;
                result.removed += 1;
            }
        }
    }
}

fn is_known(tx: &Transaction<'_>, copies: &[CopiedTable], key: &RowKey) -> Result<bool> {
    copies.iter().try_fold(false, |is_known, copy| Ok(is_known || key.generation(tx, copy.id)?.is_some()))
}

/// Runs `change` on each partition of a source, as a table handler would write. One that it returns `None` for stays.
fn for_each_partition(
    tx: &Transaction<'_>,
    name: &str,
    mut change: impl FnMut(&Partition) -> std::result::Result<Option<SourceRows>, HandlerError>,
) -> Result<Vec<SourceRows>> {
    const NAMES: &str = "SELECT DISTINCT iif(label = '', source, label) FROM outboxd_copy_tables";
    let enforcement = EnforcementGuard::new(tx);
    enforcement.set(Enforcement { foreign_keys: false, triggers: false })?;
    let mut changed = Vec::new();
    let mut is_known = false;
    for partition in Partition::all(tx, name).map_err(HandlerError::into_store_error)? {
        is_known |= !partition.chosen.is_empty();
        let Some(rows) = change(&partition).map_err(HandlerError::into_store_error)? else { continue };
        for copy in &partition.chosen {
            copy.delete(tx)?;
        }
        if !partition.chosen.is_empty() || rows.moved + rows.removed > 0 {
            changed.push(rows);
        }
    }
    meta::COPY_SET_ASIDE.of(name).delete(tx)?;
    if changed.is_empty() && !is_known && !binding::LEFT_OUT.of(name).exists(tx)? {
        let names: Vec<String> = tx.fetch_all(NAMES, [], |row| row.get(0)).step(READ)?;
        return Err(StoreError::NotFound(format!("the copy has no source {name}{}", did_you_mean(name, names))));
    }
    Ok(changed)
}

/// Refuses a tenant's name that can mean the rows of several databases, which are the `current` and `earlier` sources.
fn require_one_source(name: &str, current: &[String], earlier: &[String]) -> Result<()> {
    let earlier = earlier.iter().filter(|source| !current.contains(source));
    let current = current.iter().map(|source| format!("{source} (its rows have the name now)"));
    let sources = Vec::from_iter(earlier.map(|source| format!("{source} (an earlier database)")).chain(current));
    if sources.len() < 2 {
        return Ok(());
    }
    let sources = sources.join(", ");
    Err(StoreError::Refused(format!(
        "several databases have had the name {name}, so nothing was changed; instead of the name, pass the source of \
         the one that you mean: {sources}"
    )))
}

/// Removes the rows that only this source has written, and forgets the source. If its events are left out, that
/// is no longer reported. If it sends again, the copy asks for a resync.
///
/// # Errors
/// [`StoreError::NotFound`] if the copy does not know it, and [`StoreError::Refused`] if the name is ambiguous.
pub fn remove(tx: &Transaction<'_>, name: &str) -> Result<Vec<SourceRows>> {
    state::create_tables(tx)?;
    require_one_source(name, &names::current_sources(tx, name)?, &names::earlier_sources(tx, name)?)?;
    let mut removed_sources = BTreeSet::new();
    let mut changed = for_each_partition(tx, name, |partition| {
        let mut rows = partition.dissolve(tx, None)?;
        let writers = partition.chosen.iter().filter(|copy| rows.removed > 0 && copy.aggregate_type != OWN_CHANGES);
        removed_sources.extend(writers.map(|copy| copy.source.clone()));
        if partition.chosen.iter().any(|copy| copy.has_events) {
            for other in partition.others.iter().filter(|other| other.aggregate_type != OWN_CHANGES) {
                other.set_divergence(tx, &Divergence::Altered)?;
                rows.needs_resync = true;
            }
        }
        Ok(Some(rows))
    })?;
    for source in &removed_sources {
        state::record_removal(tx, source)?;
    }
    for table in binding::dismiss(tx, name)? {
        if !changed.iter().any(|rows| rows.table.eq_ignore_ascii_case(&table)) {
            changed.push(SourceRows { table, ..SourceRows::default() });
        }
    }
    Ok(changed)
}

/// Gives the rows of a source another value in the source column. Where that has the same row already, it is kept.
///
/// # Errors
/// [`StoreError::NotFound`] if the copy does not know the source, and [`StoreError::Refused`] if `from` is ambiguous or
/// `to` is another source.
pub fn relabel(tx: &Transaction<'_>, from: &str, to: &str) -> Result<Vec<SourceRows>> {
    state::create_tables(tx)?;
    let current = names::current_sources(tx, from)?;
    // The name is not ambiguous if the events of the source that has it already carry the new name.
    let is_renamed = current.first().map_or(Ok(true), |source| names::has_name(tx, source, to))?;
    let earlier = if is_renamed { Vec::new() } else { names::earlier_sources(tx, from)? };
    require_one_source(from, &current, &earlier)?;
    for_each_partition(tx, from, |partition| move_rows(tx, partition, to))
}

/// Gives the rows that a source has under a tenant's `name` the source as their value in the source column.
pub(super) fn set_aside(tx: &Transaction<'_>, source: &str, name: &str) -> std::result::Result<(), HandlerError> {
    for partition in Partition::all(tx, source)? {
        if partition.chosen.iter().any(|copy| copy.label == name) {
            move_rows(tx, &partition, source)?;
            partition.chosen.iter().try_for_each(|copy| copy.delete(tx))?;
        }
    }
    Ok(())
}

/// Returns `None` if the rows have the value `to` already.
fn move_rows(
    tx: &Transaction<'_>,
    partition: &Partition,
    to: &str,
) -> std::result::Result<Option<SourceRows>, HandlerError> {
    const INHERIT: &str = "INSERT INTO outboxd_copy_rows SELECT ?2, key, version, at, 0 FROM outboxd_copy_rows
        WHERE copy = ?1 ON CONFLICT DO NOTHING";
    const INHERIT_SHAPE: &str = "UPDATE outboxd_copy_tables
        SET shape = coalesce(shape, (SELECT shape FROM outboxd_copy_tables WHERE id = ?1)) WHERE id = ?2";
    const IS_RENAMED: &str = "SELECT 1 FROM outboxd_copy_tables WHERE source = ?1 AND label <> ?2 AND has_events
        AND recency > (SELECT recency FROM outboxd_copy_tables WHERE id = ?3)";
    let table = &partition.scan.plan.table.name;
    if !partition.is_merged {
        return Err(HandlerError::Failed(format!("the table {table} has no source column")));
    }
    if partition.chosen.iter().any(|copy| copy.label == to) {
        return Ok(None);
    }
    let is_stranger = |heir: &CopiedTable| partition.chosen.iter().all(|copy| copy.source != heir.source);
    let (strangers, heirs): (Vec<_>, Vec<_>) =
        CopiedTable::select(tx, "table_name = ?1 AND label = ?2 AND has_events", [table, to])?
            .into_iter()
            .partition(|heir| !partition.chosen.is_empty() && is_stranger(heir));
    // One that has been renamed too has yet to be moved, as when two tenants swap their names.
    for stranger in &strangers {
        if tx.exists(IS_RENAMED, (&stranger.source, to, stranger.id))? {
            continue;
        }
        return Err(HandlerError::Failed(format!(
            "{to} has rows of another source in {table}; if those rows are obsolete, run `{}` first",
            suggest!(CopyRemove, stranger.source)
        )));
    }
    let mut rows = partition.dissolve(tx, Some((to, &heirs)))?;
    rows.needs_resync |= !strangers.is_empty() || !partition.others.is_empty();
    // `copy init` may have named the source that the file had before it first published.
    for copy in partition.chosen.iter().filter(|copy| copy.has_events) {
        let origin = Origin { table, label: to, source: &copy.source, aggregate_type: &copy.aggregate_type };
        let heir = CopiedTable::activate(tx, origin, copy.source_column.as_deref())?;
        tx.execute_cached(INHERIT, [copy.id, heir.id])
            .and(tx.execute_cached(INHERIT_SHAPE, [copy.id, heir.id]))
            .step(WRITE)?;
        if let Some(heir) = CopiedTable::get(tx, heir.id)? {
            heir.inherit_columns(tx, std::iter::once(copy))?;
            let published = heir.shape.as_ref().map_or(&[][..], |shape| &shape.columns);
            let vanished = copy.shape.iter().flat_map(|shape| &shape.columns).filter(|name| !contains(published, name));
            rows.needs_resync |= hidden::find_stale_column(tx, &heir, &partition.scan.plan.table, vanished)?.is_some();
        }
        let divergence = match &copy.divergence {
            None if rows.needs_resync => Some(Divergence::Altered),
            known => known.clone(),
        };
        if let Some(divergence) = divergence {
            heir.set_divergence(tx, &divergence)?;
        }
    }
    Ok(Some(rows))
}
