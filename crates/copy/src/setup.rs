//! `copy init` and `copy schema`: gives a copy the tables of its sources, and records what those have now.

use std::collections::BTreeMap;
use std::fmt;

use rusqlite::{Connection, Transaction};
use serde::{Serialize, Serializer};

use super::differences::SchemaDifference;
use super::{CopyOptions, CopyPlan, SourceDatabase, SourceIdentity, TableDdl, rebuild};
use crate::handler::Divergence;
use crate::handler::registry::{self, Extent, KnownColumns, Registration};
use outboxd_capture as capture;
use outboxd_capture::spec::contains;
use outboxd_event::Millis;
use outboxd_store::sqlite::definition::TableDefinition;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// A difference in one table.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct TableDifference {
    /// The name in the copy.
    pub table: String,
    #[serde(flatten)]
    pub difference: SchemaDifference,
}

/// One line in the report of `copy init`. A note is serialized as its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SetupNote {
    /// The table with this name was created in the copy.
    TableCreated(String),
    /// The description of any other change or finding.
    Other(String),
}

impl fmt::Display for SetupNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TableCreated(table) => write!(f, "{table}: created"),
            Self::Other(text) => f.write_str(text),
        }
    }
}

impl Serialize for SetupNote {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// What [`CopySetup::apply`] has done and found.
#[derive(Clone, Debug, Default)]
pub struct SetupResult {
    /// A description of each change.
    pub notes: Vec<SetupNote>,
    /// The differences that remain.
    pub differences: Vec<TableDifference>,
    /// The rows of a table may differ from the source's.
    pub needs_resync: bool,
}

/// The tables of one or more sources.
#[derive(Debug)]
pub struct CopySetup {
    /// For each table of the copy, the distinct definitions that its sources ask for.
    definitions: BTreeMap<String, Vec<TableDdl>>,
    sources: Vec<(Vec<Registration>, Extent)>,
    /// For each table of the copy, the other name that it has in all its sources, if there is one.
    names: BTreeMap<String, Option<String>>,
    /// A time before the sources were read.
    now: Millis,
}

impl CopySetup {
    pub fn new(now: Millis) -> Self {
        Self { definitions: BTreeMap::new(), sources: Vec::new(), names: BTreeMap::new(), now }
    }

    /// Adds the tables that `plan` has chosen in `source`.
    pub fn add(
        &mut self,
        source: SourceDatabase<'_>,
        identity: &SourceIdentity,
        plan: &CopyPlan,
        options: &CopyOptions,
    ) -> Result<()> {
        let mut tables = Vec::new();
        for table in &plan.tables {
            let ddl = source.read(|tables| TableDdl::generate(tables, table))?;
            let known = self.definitions.entry(table.target.clone()).or_default();
            if known.iter().all(|other| other.script() != ddl.script()) {
                known.push(ddl);
            }
            let name = table.has_former_name.then(|| table.source.name.clone());
            self.names
                .entry(table.target.clone())
                .or_insert_with(|| name.clone())
                .take_if(|known| name.as_ref() != Some(known));
            tables.push(Registration {
                table: table.target.clone(),
                label: table.source_column.clone().map(|column| (column, identity.name.clone())),
                source: identity.source.clone(),
                has_run: identity.has_run,
                aggregate_type: table.source.aggregate_type.clone(),
                names: table.source.names(),
                gap: table.gap.clone(),
            });
        }
        let extent = match (options.tables.is_empty(), plan.skipped.is_empty()) {
            (false, _) => Extent::Selected,
            (true, false) => Extent::Available,
            (true, true) => Extent::All,
        };
        self.sources.push((tables, extent));
        Ok(())
    }

    /// Returns the definitions of the tables.
    pub fn definitions(&self) -> impl Iterator<Item = &TableDdl> {
        self.definitions.values().flatten()
    }

    pub fn table_count(&self) -> usize {
        self.definitions.len()
    }

    /// Returns the statements that record the sources.
    pub fn registration_script(&self) -> String {
        let scripts = |(tables, extent): &(Vec<_>, _)| {
            [registry::script(tables, *extent, self.now), registry::gap_script(tables)]
        };
        self.sources.iter().flat_map(scripts).collect()
    }

    /// Creates what the copy lacks. With `alters`, also changes what differs, and forgets the other sources of its rows.
    ///
    /// # Errors
    /// `Refused` if an existing table cannot be merged into, or an index cannot be created.
    pub fn apply(&self, tx: &Transaction<'_>, alters: bool) -> Result<SetupResult> {
        const HAS_RUN: &str = "SELECT 1 FROM outboxd_inbox_position WHERE settled_seq > 0";
        let has_run = tx.exists(HAS_RUN, []).step("read the position of the inbox")?;
        // A copy that has run with a selection has skipped the events of any table that it gets now.
        let has_skipped = has_run && registry::is_selection(tx)?;
        let before: Vec<_> =
            self.definitions.keys().map(|table| KnownColumns::read(tx, table)).collect::<Result<_>>()?;
        for (tables, extent) in &self.sources {
            let extent =
                if *extent == Extent::Selected && has_run && !has_skipped { Extent::Additional } else { *extent };
            registry::register(tx, tables, extent, alters, self.now)?;
        }
        let mut result = SetupResult::default();
        for ((table, definitions), before) in self.definitions.iter().zip(before) {
            let known = before.refreshed(tx, table)?;
            let is_new = TableDefinition::read(tx, table)?.is_none();
            match &definitions[..] {
                [only] => result.apply(tx, only, &known, alters)?,
                several => result.merge(tx, table, several)?,
            }
            let lacks_skipped_events = has_skipped && (is_new || !known.was_copied());
            if lacks_skipped_events || (is_new && self.has_history(tx, table)?) {
                registry::record_change(tx, table, &Divergence::Altered, false)?;
            }
        }
        for (tables, extent) in &self.sources {
            if alters {
                result.note_all(registry::take_over(tx, tables, *extent, self.now)?);
            }
            for table in tables {
                if let Some(source) = table.bind(tx, alters)? {
                    let difference = SchemaDifference::OtherSource { source };
                    result.differences.push(TableDifference { table: table.table.clone(), difference });
                }
                table.record_gap(tx)?;
                result.needs_resync |= table.has_diverged(tx)?;
            }
        }
        if !alters && self.sources.iter().all(|(_, extent)| *extent == Extent::Selected) {
            let named = Vec::from_iter(self.definitions.keys().cloned());
            // A copy of an earlier release has no record of the tables that have had no event since the upgrade.
            let knows_its_tables = !has_run || has_skipped || registry::was_listed(tx)?;
            if knows_its_tables || all_tables_are_among(tx, &named)? {
                registry::select_only(tx, &named)?;
            }
        }
        for (table, name) in self.names.iter().filter_map(|(table, name)| Some((table, name.as_ref()?))) {
            if alters {
                registry::rename(tx, table, name)?;
                result.note(format!("{table}: renamed to {name}"));
            } else {
                result.note(format!(
                    "{table}: the source's table is named {name}; pass --alter to rename the copy's table too"
                ));
            }
        }
        Ok(result)
    }

    fn has_history(&self, conn: &Connection, table: &str) -> Result<bool> {
        let mut registrations = self.sources.iter().flat_map(|(tables, _)| tables).filter(|known| known.table == table);
        registrations.try_fold(false, |has_any, known| Ok(has_any || known.has_history(conn)?))
    }
}

fn all_tables_are_among(conn: &Connection, names: &[String]) -> Result<bool> {
    Ok(capture::application_tables(conn)?.iter().all(|table| contains(names, table)))
}

impl SetupResult {
    fn note(&mut self, text: String) {
        self.notes.push(SetupNote::Other(text));
    }

    fn note_all(&mut self, texts: impl IntoIterator<Item = String>) {
        self.notes.extend(texts.into_iter().map(SetupNote::Other));
    }

    fn apply(&mut self, tx: &Transaction<'_>, ddl: &TableDdl, known: &KnownColumns, alters: bool) -> Result<()> {
        let table = &ddl.table;
        let Some(existing) = TableDefinition::read(tx, table)? else { return self.add(tx, ddl) };
        let before = ddl.differences(&existing, known)?;
        let described = |difference: &SchemaDifference| format!("{table}: {difference}");
        if alters && before.iter().any(SchemaDifference::needs_rebuild) {
            ddl.check_source_column(&existing)?;
            let resolved = before.iter().filter(|difference| !matches!(difference, SchemaDifference::OwnColumn { .. }));
            self.note_all(resolved.map(described).chain([format!("{table}: rebuilt")]));
            self.note_all(rebuild::rebuild(tx, ddl, &existing, &before)?);
            let keeps_key = !before.iter().any(|difference| matches!(difference, SchemaDifference::Key { .. }));
            registry::record_change(tx, table, &Divergence::Altered, keeps_key)?;
        } else {
            self.add(tx, ddl)?;
            for difference in &before {
                let divergence = match difference.clone() {
                    SchemaDifference::PossibleRename { from, to } => {
                        self.note(described(difference));
                        Divergence::RenamedColumn { from, to }
                    }
                    // No waiting event brings the values that the copy has had.
                    SchemaDifference::MissingColumn { column } if known.was_published(&column) => {
                        Divergence::ReturnedColumn { column }
                    }
                    _ => continue,
                };
                registry::record_change(tx, table, &divergence, true)?;
            }
        }
        let remaining = TableDefinition::read(tx, table)?.map_or(Ok(Vec::new()), |now| ddl.differences(&now, known))?;
        self.differences
            .extend(remaining.into_iter().map(|difference| TableDifference { table: table.clone(), difference }));
        Ok(())
    }

    fn add(&mut self, tx: &Transaction<'_>, ddl: &TableDdl) -> Result<()> {
        let changes = ddl.apply(tx)?;
        let notes = if changes.is_empty() { &[] } else { &ddl.notes[..] };
        self.notes.extend(changes);
        self.note_all(notes.iter().cloned());
        Ok(())
    }

    /// Gives a table the columns of all its sources, which are in the middle of a migration.
    fn merge(&mut self, tx: &Transaction<'_>, table: &str, definitions: &[TableDdl]) -> Result<()> {
        for ddl in definitions {
            self.add(tx, ddl)?;
        }
        self.note(format!(
            "{table}: the source databases have {} different definitions of this table, so the table was not compared \
             with them; run this command again when all sources are migrated",
            definitions.len()
        ));
        Ok(())
    }
}
