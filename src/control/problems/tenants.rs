//! The problems of tenants. Each names the worst tenants concerned.

use super::ProblemLevel::{Fail, Warn};
use super::{ProblemLevel, ProblemTopic, StatusProblem};
use crate::control::status::{Status, TenantProblem, TenantState, TenantSummary, TenantsStatus};
use crate::telemetry::humanize::count;
use crate::telemetry::shared_status::DaemonState;
use outboxd_core::suggest;

/// The tenants that a problem names.
const NAMED: usize = 5;

pub(super) fn find(status: &Status) -> Vec<StatusProblem> {
    let all = status.tenants.iter().flat_map(|tenants| of_all(tenants, status.state));
    all.chain(status.tenant.as_ref().and_then(of_one)).collect()
}

/// Returns whether events are late for a reason that no other problem explains, as far as tenants are concerned.
pub(super) fn may_be_late(status: &Status) -> bool {
    status.tenants.as_ref().is_none_or(|tenants| tenants.counts.late > 0)
        && !status.tenant.as_ref().and_then(|tenant| tenant.problem).is_some_and(TenantProblem::is_failure)
}

fn of_all(tenants: &TenantsStatus, state: DaemonState) -> impl Iterator<Item = StatusProblem> {
    let counts = tenants.counts;
    let group = |number: u64, level, predicates: [&str; 2], select: fn(TenantProblem) -> bool, advice: &str| {
        let selected = tenants.worst.iter().filter(|tenant| tenant.problem.is_some_and(select)).take(NAMED);
        let mut items: Vec<String> = selected.map(|tenant| format!("{}: {}", tenant.name, tenant.reason)).collect();
        let rest = number.saturating_sub(items.len() as u64);
        if rest > 0 && !items.is_empty() {
            items.push(format!("and {rest} more"));
        }
        let text = format!("{} {}", count(number, "tenant"), predicates[usize::from(number != 1)]);
        (number > 0).then(|| problem(level, text, items.join(". ")).with_list(items, advice))
    };
    const OTHERS: &str = "Other tenants are not affected.";
    // A lock usually ends without an operator.
    let level = if counts.failed > counts.locked { Fail } else { Warn };
    let paused = if state == DaemonState::Paused { 0 } else { counts.paused };
    let watch = &tenants.watch_problem;
    [
        group(counts.failed, level, ["is not served", "are not served"], TenantProblem::is_failure, OTHERS),
        group(counts.degraded, Warn, ["needs attention", "need attention"], TenantProblem::is_degradation, OTHERS),
        group(paused, Warn, ["is paused", "are paused"], |problem| problem == TenantProblem::Paused, OTHERS),
        (!watch.is_empty()).then(|| problem(Warn, "Changes to some files are detected late".into(), watch.clone())),
    ]
    .into_iter()
    .flatten()
}

/// Reports what the status of a single tenant does not show otherwise.
fn of_one(TenantSummary { name, state, problem: found, reason, .. }: &TenantSummary) -> Option<StatusProblem> {
    if *state == TenantState::Uninitialized {
        let detail =
            format!("Its file is left alone until `{init}` or the application creates them.", init = suggest!(DbInit));
        return Some(problem(Warn, format!("Tenant {name} does not have outboxd's tables"), detail));
    }
    let (level, predicate) = match (*found)? {
        TenantProblem::Unusable | TenantProblem::Duplicate => (Fail, "is not served"),
        TenantProblem::Locked => (Warn, "is not served"),
        TenantProblem::Warning => (Warn, "needs attention"),
        _ => return None,
    };
    Some(problem(level, format!("Tenant {name} {predicate}"), reason.clone()))
}

fn problem(level: ProblemLevel, text: String, detail: String) -> StatusProblem {
    StatusProblem::new(ProblemTopic::Tenants, level, text, detail)
}
