//! `outboxd copy compare` for the files of all tenants.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::compare::{CompareReport, Comparer};
use super::source::Sources;
use crate::cli::context::Context;
use crate::cli::progress::Progress;
use crate::cli::render::escape_control;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::telemetry::humanize::{abridged, count};
use outboxd_copy::{Omission, TableCopy};
use outboxd_store::suggest;

/// The most tenants whose differences are printed.
const TENANTS_SHOWN: usize = 5;

#[derive(Debug, Serialize)]
pub(super) struct TenantsReport {
    equal: bool,
    tenants: Vec<CompareReport>,
    /// The files that could not be compared.
    unreadable: Vec<UnreadableTenant>,
    /// The tenants that have rows in the copy, and no file.
    left_behind: Vec<LeftBehind>,
    not_compared: BTreeSet<Omission>,
}

#[derive(Debug, Serialize)]
struct UnreadableTenant {
    name: String,
    error: String,
}

#[derive(Debug, Serialize)]
struct LeftBehind {
    name: String,
    /// The tenant that has its source now.
    renamed_to: Option<String>,
    /// Its source, if the copy knows exactly one. Unlike the name, it cannot pass to a new tenant.
    #[serde(skip)]
    source: Option<String>,
}

pub(super) fn compare(
    sources: &Sources<'_>,
    context: &Context,
    comparer: &Comparer<'_>,
) -> Result<TenantsReport, CliError> {
    let Comparer { receiver, options, .. } = *comparer;
    let progress = Progress::spinner(context, "compare");
    let mut tenants = Vec::new();
    let mut not_compared = BTreeSet::new();
    let mut tables = BTreeMap::<String, TableCopy>::new();
    let mut names = BTreeMap::new();
    let failed = sources.visit(Some(receiver), options, |source, plan| {
        let name = &source.identity.name;
        progress.set_message(escape_control(name));
        tables.extend(plan.tables.iter().map(|table| (table.target.clone(), table.clone())));
        let mut report = comparer.compare(source, plan, name, |_| {})?;
        not_compared.extend(std::mem::take(&mut report.not_compared));
        tenants.push(report);
        names.insert(source.identity.source.clone(), name.clone());
        Ok(())
    })?;
    let mut others = BTreeMap::new();
    for table in tables.values() {
        others.extend(table.source_names(receiver)?);
    }
    for name in tenants.iter().flat_map(|report| &report.source_name).chain(failed.iter().map(|(name, _)| name)) {
        others.remove(name);
    }
    // A source that is no tenant has its own id as its name. So has a tenant whose name another one has taken.
    let (strangers, gone): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|(name, sources)| sources.contains(name) && !names.contains_key(name));
    let strangers = Vec::from_iter(strangers.into_iter().map(|(name, _)| name));
    if !strangers.is_empty() {
        not_compared.insert(Omission::OtherSources { names: strangers });
    }
    let left_behind = Vec::from_iter(gone.into_iter().map(|(name, sources)| LeftBehind {
        name,
        renamed_to: sources.iter().find_map(|source| names.get(source)).cloned(),
        source: sources.first().filter(|first| sources.iter().all(|source| source == *first)).cloned(),
    }));
    let unreadable =
        Vec::from_iter(failed.into_iter().map(|(name, error)| UnreadableTenant { name, error: error.message }));
    let equal = tenants.iter().all(|report| report.equal) && left_behind.is_empty() && unreadable.is_empty();
    Ok(TenantsReport { equal, tenants, unreadable, left_behind, not_compared })
}

impl Report for TenantsReport {
    fn text(&self, out: &mut Output) {
        let unequal = Vec::from_iter(self.tenants.iter().filter(|report| !report.equal));
        let (shown, others) = unequal.split_at(unequal.len().min(TENANTS_SHOWN));
        for report in shown {
            report.text(out);
        }
        if !others.is_empty() {
            let names = Vec::from_iter(others.iter().flat_map(|report| &report.source_name));
            out.line(format!("the copy also differs for {}; --json has the details", abridged(&names)));
        }
        out.lines(self.left_behind.iter().map(|LeftBehind { name, renamed_to, source }| match renamed_to {
            Some(to) => format!("{name} was renamed to {to}; to move its rows, run `{}`", suggest!(CopyMove, name, to)),
            None => {
                let remove = suggest!(CopyRemove, source.as_ref().unwrap_or(name));
                format!("{name} has rows but no file; to remove them, run `{remove}`")
            }
        }));
        out.lines(
            self.unreadable
                .iter()
                .map(|UnreadableTenant { name, error }| format!("not compared: tenant {name}: {error}")),
        );
        out.lines(self.not_compared.iter().map(|omission| format!("not compared: {omission}")));
        let tenants = count((self.tenants.len() + self.unreadable.len()) as u64, "tenant");
        let rows = self.tenants.iter().flat_map(|report| &report.tables).map(|table| table.rows).sum();
        let former = self.left_behind.len() as u64;
        let former =
            if former == 0 { String::new() } else { format!(", and has rows of {}", count(former, "former tenant")) };
        out.line(match self.equal {
            true => format!("the copy is equal: {} of {tenants}", count(rows, "row")),
            false => format!("the copy is equal for {} of {tenants}{former}", self.tenants.len() - unequal.len()),
        });
    }

    fn exit(&self) -> Exit {
        if self.equal { Exit::Ok } else { Exit::Partial }
    }
}
