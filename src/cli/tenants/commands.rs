//! The commands that combine the results of all files, for which [`TenantSet::repeat`] is not enough.

use super::findings::TenantFindings;
use super::{FileUse, TenantSet};
use crate::cli::context::Context;
use crate::cli::db::prune::{self, PruneReport};
use crate::cli::findings::Format;
use crate::cli::{CliError, Exit, render, report};
use outboxd_admin::maintenance::check::{self, Level};

/// Runs `db check`. Exits with 1 if a check fails or a file cannot be read.
pub(in crate::cli) fn check(tenants: &TenantSet, json: bool) -> Result<Exit, CliError> {
    let mut found = TenantFindings::default();
    let job = |context: &Context| Ok(check::check(context.database())?);
    let mut summary = tenants.visit("check", FileUse::Read, job, |name, findings| found.add(&name, findings));
    found.add_errors(&mut summary);
    let exit = if found.worst() == Some(Level::Fail) { Exit::Failure } else { Exit::Ok };
    render::with_exit(found.show(tenants.pattern(), &summary, Format::new(json, true)), exit)
}

/// Runs `db prune`. Text has the totals of all files.
pub(in crate::cli) fn prune(tenants: &TenantSet, json: bool) -> Result<Exit, CliError> {
    if json {
        return tenants.repeat("prune", FileUse::Write, true, prune::prune);
    }
    let mut totals = PruneReport::default();
    let summary = tenants.visit("prune", FileUse::Write, prune::prune, |_, removed| totals.add(removed));
    if !totals.is_empty() {
        report::print(&totals, false)?;
    }
    summary.finish("pruned")
}
