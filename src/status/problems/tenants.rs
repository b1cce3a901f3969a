//! Describes the problems of one tenant, and sums up those of all tenants.

use super::description::Description;
use crate::status::tenant_summary::{TenantProblem, TenantsStatus};
use crate::telemetry::humanize::{abridged, bytes, count};
use outboxd_store::suggest;
use outboxd_tenants::inspect::SchemaWarning;

pub(super) fn unusable(name: &str, why: &str) -> Description {
    let fix = format!("the daemon tries again when the file changes, and `{}` shows the fix", suggest!(Doctor));
    of_tenant(name, "is not served", format!("{why}; {fix}"))
}

pub(super) fn duplicate(name: &str, of: &str) -> Description {
    let fix = format!("if the file is a copy, run `{}`", suggest!(DbNewSource));
    of_tenant(name, "is not served", format!("it has the same source as tenant {of}, so nothing is published; {fix}"))
}

pub(super) fn locked(name: &str, why: &str) -> Description {
    of_tenant(name, "is not served", format!("{why}; the daemon tries again every few seconds"))
}

pub(super) fn schema(name: &str, warnings: &[SchemaWarning]) -> Description {
    of_tenant(name, "needs attention", Vec::from_iter(warnings.iter().map(ToString::to_string)).join("; "))
}

pub(super) fn wal_large(name: &str, size: u64) -> Description {
    let reason = format!("its WAL has grown to {}; `{}` names the readers", bytes(size), suggest!(Doctor));
    of_tenant(name, "needs attention", reason)
}

pub(super) fn uninitialized(name: &str) -> Description {
    let reason = format!("it lacks outboxd's tables, so nothing is published; run `{}`", suggest!(DbInit));
    of_tenant(name, "does not have outboxd's tables", reason)
}

pub(super) fn uncaptured(name: &str, tables: &[String], options: &[String]) -> Description {
    let add = suggest!(CaptureAdd, tables.first().map_or("TABLE", String::as_str)).args(options);
    let reason = format!(
        "changes to {} produce no events, unlike the same changes in other tenants; run `{add}`, then `{}`",
        abridged(tables),
        suggest!(CaptureBackfill, "--all")
    );
    of_tenant(name, "lacks captures that the others have", reason)
}

fn of_tenant(name: &str, predicate: &str, reason: String) -> Description {
    Description::new(format!("Tenant {name} {predicate}"), &reason).in_list(reason)
}

pub(super) fn some_not_served(tenants: &TenantsStatus) -> Description {
    of_tenants(tenants, tenants.counts.failed, ["is not served", "are not served"], TenantProblem::is_failure)
}

pub(super) fn some_degraded(tenants: &TenantsStatus) -> Description {
    of_tenants(tenants, tenants.counts.degraded, ["needs attention", "need attention"], TenantProblem::is_degradation)
}

pub(super) fn some_incomplete(tenants: &TenantsStatus) -> Description {
    let predicates = ["lacks tables or captures that the others have", "lack tables or captures that the others have"];
    of_tenants(tenants, tenants.counts.incomplete, predicates, |class| class == TenantProblem::Incomplete)
}

pub(super) fn some_paused(tenants: &TenantsStatus) -> Description {
    of_tenants(tenants, tenants.counts.paused, ["is paused", "are paused"], |class| class == TenantProblem::Paused)
}

pub(super) fn some_polled(why: &str) -> Description {
    Description::with_report("Changes to some files are detected late", why, "")
}

/// Describes `number` tenants, and names the worst of those that `select` picks.
fn of_tenants(
    tenants: &TenantsStatus,
    number: u64,
    predicates: [&str; 2],
    select: fn(TenantProblem) -> bool,
) -> Description {
    const NAMED: usize = 5;
    let selected = tenants.worst.iter().filter(|tenant| tenant.problem.is_some_and(select)).take(NAMED);
    let mut items: Vec<String> = selected.map(|tenant| format!("{}: {}", tenant.name, tenant.reason)).collect();
    let rest = number.saturating_sub(items.len() as u64);
    if rest > 0 && !items.is_empty() {
        items.push(format!("and {rest} more"));
    }
    let headline = format!("{} {}", count(number, "tenant"), predicates[usize::from(number != 1)]);
    Description::new(&headline, items.join(". "))
        .with_items(items, "Other tenants are not affected.")
        .in_doctor(headline, format!("`{}` lists them with the reasons", suggest!(Tenants)))
}
