//! `outboxd copy compare` for one source.

use std::collections::BTreeSet;

use rusqlite::Connection;
use serde::Serialize;

use super::Advice;
use super::source::{SourceFiles, Sources};
use crate::cli::context::{self, Context};
use crate::cli::progress::Progress;
use crate::cli::render::{Listing, cells, escape_control};
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::telemetry::humanize::count;
use outboxd_copy::handler::status::CopyStatus;
use outboxd_copy::{
    BacklogSnapshot, CopyBacklog, CopyOptions, CopyPlan, DifferenceKind, Omission, RowDifference, TableComparison,
    TableDifference, ValueDifference,
};
use outboxd_store::suggest;

pub(super) fn compare(
    sources: &Sources<'_>,
    context: &Context,
    comparer: &Comparer<'_>,
    source_name: Option<String>,
) -> Result<CompareReport, CliError> {
    let Comparer { receiver, options, .. } = *comparer;
    let mut result = None;
    sources.visit(Some(receiver), options, |source, plan| {
        let name = source_name.as_ref().unwrap_or(&source.identity.name);
        let mut others = BTreeSet::new();
        for table in &plan.tables {
            others.extend(
                table.source_names(receiver)?.into_iter().map(|(other, _)| other).filter(|other| other != name),
            );
        }
        let progress = Progress::bar(context, "compare", plan.tables.len() as u64, "tables");
        let report = result.insert(comparer.compare(source, plan, name, |table| {
            progress.set_message(escape_control(table));
            progress.advance(1);
        })?);
        if !others.is_empty() {
            report.not_compared.push(Omission::OtherSources { names: Vec::from_iter(others) });
        }
        Ok(())
    })?;
    result.ok_or_else(|| CliError::internal("there is no source"))
}

pub(super) struct Comparer<'a> {
    pub(super) receiver: &'a Connection,
    pub(super) options: &'a CopyOptions,
    pub(super) advice: &'a Advice,
    /// JSON has the whole backlog even if the tables are equal.
    pub(super) is_json: bool,
}

impl Comparer<'_> {
    /// Compares the rows that have `name` in the source column. `on_table` is called before each table.
    pub(super) fn compare(
        &self,
        source: &SourceFiles,
        plan: CopyPlan,
        name: &str,
        on_table: impl Fn(&str),
    ) -> Result<CompareReport, CliError> {
        let Self { receiver, options, advice, is_json } = *self;
        let (plan, mut not_compared) = source.tables().read(|tables| {
            let mut narrowed = plan.clone();
            let omissions = narrowed.narrow((tables, &source.outbox), receiver, options)?;
            Ok((narrowed, omissions))
        })?;
        let before = BacklogSnapshot::read(&source.outbox, receiver)?;
        let mut tables = Vec::new();
        for table in &plan.tables {
            on_table(&table.target);
            tables.push(TableComparison::run(source.tables(), receiver, table, name)?);
        }
        tables.iter().for_each(|table| remove_compared_columns(&mut not_compared, table));
        let equal = tables.iter().all(TableComparison::is_equal);
        let mut differences = Vec::new();
        if !equal {
            differences.extend(source.tables().read(|tables| plan.obstacles(tables, receiver))?);
        }
        differences.extend(plan.other_sources(&source.identity.source, receiver)?);
        // An event that has arrived during the comparison can still explain a difference.
        let mut backlog = if equal { CopyBacklog::default() } else { before.complete(&source.outbox)? };
        if backlog == CopyBacklog::default() {
            let after = BacklogSnapshot::read(&source.outbox, receiver)?;
            backlog = if equal && !is_json { after.outside_stream } else { after.complete(&source.outbox)? };
        }
        let source_name = plan.tables.iter().any(|table| table.source_column.is_some()).then(|| name.to_owned());
        let has_diverged =
            !equal && CopyStatus::read(receiver, context::now())?.is_some_and(|copy| copy.has_diverged());
        let advice = advice.clone();
        Ok(CompareReport { equal, source_name, tables, backlog, differences, not_compared, has_diverged, advice })
    }
}

/// A withheld column in which the copy has older values has been compared after all.
fn remove_compared_columns(omissions: &mut Vec<Omission>, compared: &TableComparison) {
    omissions.retain_mut(|omission| match omission {
        Omission::UnpublishedColumns { table, columns } if *table == compared.table => {
            columns.retain(|column| !compared.withheld_columns.contains(column));
            !columns.is_empty()
        }
        _ => true,
    });
}

#[derive(Debug, Serialize)]
pub(super) struct CompareReport {
    pub(super) equal: bool,
    /// The value of the source column, if the copy has one.
    pub(super) source_name: Option<String>,
    pub(super) tables: Vec<TableComparison>,
    backlog: CopyBacklog,
    /// What keeps the copy from becoming equal, or from staying equal.
    differences: Vec<TableDifference>,
    pub(super) not_compared: Vec<Omission>,
    /// The copy knows that waiting does not make it equal.
    #[serde(skip)]
    has_diverged: bool,
    #[serde(skip)]
    advice: Advice,
}

impl Report for CompareReport {
    fn text(&self, out: &mut Output) {
        let compared = self.tables.iter().filter(|table| table.problem.is_none());
        let rows = compared.map(|table| cells![table.table, table.rows, table.missing, table.extra, table.different]);
        let listing = Listing::of(["table", "rows", "missing", "extra", "different"], rows);
        if !listing.is_empty() {
            out.text(listing.to_table(None));
        }
        out.lines(self.tables.iter().flat_map(details));
        out.lines(
            self.differences.iter().map(|TableDifference { table, difference }| format!("{table}: {difference}")),
        );
        out.lines(self.not_compared.iter().map(|omission| format!("not compared: {omission}")));
        out.lines([self.summary()].into_iter().chain(self.advice()));
    }

    fn exit(&self) -> Exit {
        if self.equal { Exit::Ok } else { Exit::Partial }
    }
}

impl CompareReport {
    fn summary(&self) -> String {
        let tables = count(self.tables.len() as u64, "table");
        let source = self.source_name.as_ref().map(|name| format!(" for the source {name}")).unwrap_or_default();
        if self.equal {
            let rows = count(self.tables.iter().map(|table| table.rows).sum(), "row");
            return format!("the copy is equal{source}: {rows} in {tables}");
        }
        let unequal = self.tables.iter().filter(|table| !table.is_equal()).count();
        format!("the copy differs{source} in {unequal} of {tables}")
    }

    /// Lists the events that the copy has not applied. If there are none, says how to repair the differences.
    fn advice(&self) -> Vec<String> {
        let CopyBacklog { pending, failed, in_stream, waiting, dead } = self.backlog;
        let Advice { alter, resync, at_source } = &self.advice;
        let list_failed = suggest!(EventsList, "--status", "failed").render(at_source);
        let inbox = suggest!(InboxList);
        let places = [
            (pending, "pending in the source; is its daemon running?".into()),
            (failed, format!("failed in the source; see `{list_failed}`")),
            (in_stream, "in the stream, not yet received by the copy; is its daemon running?".into()),
            (waiting, format!("waiting in the copy; see `{inbox}`")),
            (dead, format!("in the copy's dead letters; see `{inbox}`")),
        ];
        let behind = places.into_iter().filter(|(events, _)| *events > 0);
        let lines: Vec<String> = behind.map(|(events, place)| format!("{} {place}", count(events, "event"))).collect();
        if !self.differences.is_empty() {
            let goal = if self.equal { "follow this database" } else { "equal" };
            return [lines, vec![format!("to make the copy {goal}, run `{alter}`, and then `{resync}`")]].concat();
        }
        if !lines.is_empty() && !self.has_diverged {
            return lines;
        }
        let any = |test: fn(&TableComparison) -> bool| self.tables.iter().any(test);
        let remedies = [
            (
                self.source_name.is_some() && any(|t| t.missing > 0) && !any(|t| t.missing < t.rows),
                "the copy has no rows of this source; if the copy's source column stores this source under another \
                 name, pass that name with --source-name"
                    .into(),
            ),
            (
                self.has_diverged
                    || any(|table| table.missing + table.different + table.extra > table.withheld)
                    || any(|table| !table.stale_columns.is_empty()),
                format!("to make the copy equal, run `{resync}`"),
            ),
        ];
        let remedies = remedies.into_iter().filter(|(applies, _)| *applies).map(|(_, remedy)| remedy);
        lines.into_iter().chain(remedies).collect()
    }
}

fn details(table: &TableComparison) -> impl Iterator<Item = String> {
    let problem = table.problem.iter().map(|problem| format!("not compared: {problem}"));
    let withheld = table.withheld_columns.iter().map(|column| {
        if table.stale_columns.contains(column) {
            return format!(
                "the copy has older values of {column}, which the source no longer sends; a resync clears them"
            );
        }
        format!(
            "the source withholds values of {column}, so a resync does not send them; add the column to include or to \
             exclude in the source's [[capture.table]]"
        )
    });
    problem.chain(table.examples.iter().map(describe)).chain(withheld).map(|line| format!("{}: {line}", table.table))
}

fn describe(RowDifference { kind, key, columns }: &RowDifference) -> String {
    match kind {
        DifferenceKind::Missing => format!("{key} is missing from the copy"),
        DifferenceKind::Extra => format!("{key} is only in the copy"),
        DifferenceKind::Different => {
            let value = |ValueDifference { column, source, copy }: &_| {
                format!("{column} is {source} in the source and {copy} in the copy")
            };
            format!("{key} differs: {}", columns.iter().map(value).collect::<Vec<_>>().join("; "))
        }
    }
}
