//! Plans the declared queries, and the triggers of the tables that only queries read.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Capture, Planner};
use crate::common::declared::{CaptureSetup, QueryDeclaration, Survey};
use crate::common::identity;
use crate::common::plan::Image;
use crate::common::secrets::SecretRules;
use crate::common::spec::{CaptureSpec, contains};
use crate::common::table::{self, split_rejection};
use crate::external::log::layout::Layout;
use crate::external::log::triggers::sample_triggers;
use crate::external::notice::Notice;
use crate::external::query::admission::{self, TableScan};
use crate::external::query::compile::CompiledQuery;
use crate::external::query::record::{LoggedTable, QueryRecord};
use crate::external::store::comparison::{Comparison, Purpose, Repair};
use crate::external::store::{Record, read_sets};
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::sql_text::mentions;

/// What the queries add to a plan, besides their records.
#[derive(Default)]
pub(super) struct QueryTables {
    /// The layouts of the tables that are not captured themselves, but are logged because queries read them.
    pub(super) layouts: Vec<Arc<Layout>>,
    /// The tables that keep their triggers, because a query reads them or may do so again.
    pub(super) kept: Vec<String>,
    /// The tables of the queries that have not begun yet. A new table among them counts as new until its query begins.
    pub(super) awaited: Vec<String>,
}

impl<'a> Planner<'a> {
    /// Plans the declared queries, and ends the undeclared queries. Call this after all tables have been planned.
    pub(super) fn add_queries(&mut self) -> Result<()> {
        let declarations = self.given.declarations;
        for declared in &declarations.queries {
            self.add_query(declared)?;
        }
        for (id, record) in self.state.records.iter().filter(|(_, record)| record.query.is_some()) {
            if declarations.query(&record.table).is_none() {
                self.end_query(*id, record);
            }
        }
        Ok(())
    }

    pub(super) fn previous_query(&self, aggregate_type: &str) -> Option<(i64, &'a Record)> {
        let mut records = self.state.records.iter().map(|(id, record)| (*id, record));
        records.find(|(_, record)| record.query.is_some() && record.spec.aggregate_type == aggregate_type)
    }

    /// Ends the capture of a query. Its hashes are kept, so that declaring the query again sends the documents that
    /// have changed meanwhile.
    fn end_query(&mut self, id: i64, record: &Record) {
        if !record.is_undeclared {
            self.notices.push(Notice::Removed { table: record.label() });
        }
        if self.captures.iter().any(|other| other.record.spec.aggregate_type == record.spec.aggregate_type) {
            self.removed.push(id);
        } else {
            self.keep(id, Record { definition: None, is_undeclared: true, ..record.clone() });
        }
    }

    fn add_query(&mut self, declared: &QueryDeclaration) -> Result<()> {
        let previous = self.previous_query(&declared.aggregate_type);
        let Err(reason) = split_rejection(self.capture_query(declared, previous))? else { return Ok(()) };
        self.skipped.push(declared.skip(reason));
        match previous {
            Some((id, record)) => {
                self.for_queries.kept.extend(record.query.iter().flat_map(|query| query.tables()).cloned());
                self.keep(id, Record { definition: None, is_undeclared: false, ..record.clone() });
            }
            None => {
                let mentioned = self.tables.iter().filter(|name| mentions(&declared.sql, name));
                self.for_queries.awaited.extend(mentioned.cloned());
            }
        }
        Ok(())
    }

    fn capture_query(&mut self, declared: &QueryDeclaration, previous: Option<(i64, &Record)>) -> Result<()> {
        let former = previous.map(|(_, record)| record);
        let former_query = former.and_then(|record| record.query.as_deref());
        self.check_type(&declared.aggregate_type)?;
        let compiled = CompiledQuery::new(self.conn, declared)?;
        let mut logged = Vec::new();
        for name in compiled.table_names() {
            if let Some(reason) = self.unfinished_migration(&name, former)? {
                self.deferred.push(declared.label());
                return Err(StoreError::UnsupportedTable(reason));
            }
            logged.push(self.admit_table(&name, &compiled, declared, former_query)?);
        }
        let scans = TableScan::find_all(self.conn, &compiled)?;
        let is_running = former_query.is_some_and(|query| query.declared.sql == declared.sql);
        if !is_running {
            admission::check_scans(self.conn, &scans)?;
        }
        for table in &logged {
            self.plan_key_triggers(table);
        }
        let rules = self.rules_for_documents(declared, previous)?;
        let query = QueryRecord::new(declared, &compiled, logged, scans, rules, former_query);
        self.add_record(query, compiled, previous);
        Ok(())
    }

    /// Like [`Self::logged_table`], but refuses a query that reads a column which the table does not publish.
    fn admit_table(
        &self,
        name: &str,
        compiled: &CompiledQuery,
        declared: &QueryDeclaration,
        former: Option<&QueryRecord>,
    ) -> Result<LoggedTable> {
        let admit = |rules| {
            let table = self.logged_table(name, former, rules)?;
            admission::check_columns(compiled, declared, name, &table.spec)?;
            Ok(table)
        };
        let rules = self.secret_rules(&declared.label());
        match admit(rules) {
            Err(StoreError::UnsupportedTable(reason))
                if rules == SecretRules::Former && admit(SecretRules::Current).is_ok() =>
            {
                table::refused(format!(
                    "the current rules would accept the query, but an earlier release refused it because {reason}"
                ))
            }
            result => result,
        }
    }

    /// If an earlier release has held back documents, the query keeps the rules of that release until its declaration
    /// changes.
    fn rules_for_documents(
        &self,
        declared: &QueryDeclaration,
        previous: Option<(i64, &Record)>,
    ) -> Result<SecretRules> {
        let Some((id, Record { query: Some(former), .. })) = previous else { return Ok(SecretRules::Current) };
        if former.declared != *declared {
            return Ok(SecretRules::Current);
        }
        match former.secret_rules {
            SecretRules::Former if read_sets::has_faults(self.newcomers.own, id)? => Ok(SecretRules::Former),
            SecretRules::Former | SecretRules::Current => Ok(SecretRules::Current),
        }
    }

    /// Refuses a query whose type is the type or the name of a captured table. The name counts too, because commands
    /// refer to a query by its type and to a table by its name.
    fn check_type(&self, aggregate_type: &str) -> Result<()> {
        let mut records = self.captures.iter().map(|capture| &capture.record);
        let uses_name = |other: &Record| other.spec.aggregate_type == aggregate_type || other.table == aggregate_type;
        match records.find(|other| !other.is_undeclared && uses_name(other)) {
            None => Ok(()),
            Some(other) => Err(StoreError::UnsupportedTable(format!(
                "the type {aggregate_type} is already used by the captured table {}; give the query another type",
                other.table
            ))),
        }
    }

    /// If a table may be in the middle of a migration, returns the reason why the query must wait. Documents that were
    /// computed during the migration could lack the table's rows.
    fn unfinished_migration(&self, name: &str, former: Option<&Record>) -> Result<Option<String>> {
        let is_unchanged = former.is_some_and(|record| record.is_current(self.schema));
        let is_changing = !is_unchanged && !(self.given.is_stable)(name, true);
        if is_changing || contains(&self.deferred, name) {
            return Ok(Some(format!("a migration is changing {name}; the query continues afterwards")));
        }
        let input = former.and_then(|record| record.query.as_ref()?.input(name));
        let Some(input) = input else { return Ok(None) };
        if is_unchanged || table::has_rows(self.conn, name)? {
            return Ok(None);
        }
        let survey = self.state.survey.as_ref();
        for other in self.tables.iter().filter(|other| *other != name && !(self.given.is_permanent)(other)) {
            let may_be_new = Survey::is_new(survey, other) || former.is_some_and(|record| record.definition.is_none());
            let columns = schema::columns(self.conn, other).unwrap_or_default();
            if may_be_new
                && identity::looks_temporary(name, &input.spec, other, &columns)
                && table::has_rows(self.conn, other)?
            {
                return Ok(Some(format!(
                    "{name} is empty, and a migration may be about to copy its rows back from {other}; the query \
                     continues afterwards, or in ten minutes"
                )));
            }
        }
        Ok(None)
    }

    /// Returns how the changes of a query's table are logged. A captured table has its triggers already. Any other
    /// table gets triggers that log only its key.
    fn logged_table(&self, name: &str, former: Option<&QueryRecord>, rules: SecretRules) -> Result<LoggedTable> {
        if let Some(Record { spec, layout, .. }) = self.captured_table(name) {
            let plan = table::trigger_plan(self.conn, name, spec, sample_triggers)?;
            // Without `secrets`, because a change of an input makes the query compute all documents again.
            let spec = CaptureSpec { image: Image::After, secrets: BTreeMap::new(), ..spec.clone() };
            return Ok(LoggedTable { plan, layout: *layout, spec });
        }
        let known = former.and_then(|query| query.input(name));
        let followed = known.map(|input| self.follow(name, &input.spec, None, rules)).transpose()?;
        let others = Vec::from_iter(self.state.table_records().map(|(_, record)| &record.spec));
        let options = self.given.declarations.options_of(name).unwrap_or_default();
        let left_out = self.left_out_by_triggers(name, &options)?;
        let setup = CaptureSetup { external: Some(&others), rules, left_out: &left_out };
        let spec = self.given.declarations.for_query(self.conn, name, followed, setup)?;
        let plan = table::plan_for_key(self.conn, name, sample_triggers)?;
        Ok(LoggedTable { layout: Layout::of(&plan, false).id, plan, spec })
    }

    fn captured_table(&self, name: &str) -> Option<&Record> {
        let planned = self.captures.iter().filter(|capture| capture.layout.is_some());
        planned.map(|capture| &capture.record).find(|record| record.query.is_none() && record.table == name)
    }

    /// Plans the triggers that log a table's keys for queries, unless the table needs no further triggers.
    fn plan_key_triggers(&mut self, LoggedTable { plan, layout, .. }: &LoggedTable) {
        let is_planned = self.for_queries.layouts.iter().any(|known| known.id == *layout);
        if is_planned || self.state.file.is_read_only() || self.captured_table(&plan.table).is_some() {
            return;
        }
        let layout = Layout::of(plan, false);
        self.plan_triggers(plan, &layout);
        self.for_queries.layouts.push(Arc::new(layout));
        self.for_queries.kept.push(plan.table.clone());
    }

    fn add_record(&mut self, query: QueryRecord, compiled: CompiledQuery, previous: Option<(i64, &Record)>) {
        let (id, former) = previous.unzip();
        let names = compiled.layout.names();
        let aggregate_type = query.declared.aggregate_type.clone();
        // An undeclared table gives up its aggregate type to the query.
        for table in self.captures.extract_if(.., |other| other.record.spec.aggregate_type == aggregate_type) {
            self.removed.extend(table.id);
        }
        let needs_triggers = query.tables().any(|table| self.installation.replaces(table));
        let had_triggers = query.tables().all(|table| self.schema.of(table).is_captured());
        let record = Record {
            table: aggregate_type.clone(),
            spec: CaptureSpec {
                aggregate_type,
                key: names.key,
                columns: names.columns,
                key_is_primary: true,
                ..CaptureSpec::default()
            },
            layout: compiled.layout.id,
            definition: if needs_triggers { None } else { query.definition(self.schema) },
            has_begun: former.is_some_and(|former| former.has_begun),
            has_missed: former.map_or(self.given.is_takeover && had_triggers, |former| former.has_missed),
            is_undeclared: false,
            needs_new_key: false,
            query: Some(Box::new(query)),
        };
        if former.is_none_or(|former| former.definition.is_none()) {
            self.notices.push(Notice::Captured { table: record.label() });
        }
        let comparison = match previous {
            Some((id, former)) => self.next_query_comparison(id, former, &record),
            // A document that was already sent because of a change needs no additional snapshot.
            None => Some(self.first_comparison(compiled.key_table()).without_repeats()),
        };
        self.captures.push(Capture { id, record, layout: Some(Arc::new(compiled.layout)), comparison });
    }

    fn next_query_comparison(&self, id: i64, former: &Record, record: &Record) -> Option<Comparison> {
        let unfinished = self.state.comparison(id);
        let is_read_only = self.state.file.is_read_only();
        let lacks_triggers = !is_read_only && !record.has_triggers(self.schema);
        let has_gap = self.given.has_gap || lacks_triggers || former.definition.is_none();
        let continues = record.query.as_ref().zip(former.query.as_ref()).is_some_and(|(new, old)| new.continues(old));
        let purpose = if has_gap || !continues || former.definition != record.definition {
            let has_new_key = former.spec.key != record.spec.key;
            Purpose::Repair(Repair { has_gap: has_gap && former.has_begun, has_new_key, has_new_columns: false })
        } else if !is_read_only && self.state.cursor.schema != Some(self.schema.fingerprint) {
            Purpose::Verification
        } else {
            return unfinished.cloned();
        };
        let mut comparison = Comparison::begin(purpose, unfinished);
        comparison.follows_restore |= self.given.has_gap && !is_read_only;
        Some(comparison)
    }
}
