//! The problems as `doctor` reports them.

use serde::{Deserialize, Serialize};

use super::{Problem, ProblemKind, find};
use crate::status::snapshot::{Scope, Snapshot};
use crate::status::tenant_summary::{TenantProblem, TenantSummary};
use outboxd_admin::maintenance::check::{Finding, Level};
use outboxd_store::suggest;

/// Returns all problems of a snapshot.
pub(in crate::status) fn diagnose(snapshot: &Snapshot<'_>) -> Vec<Diagnosis> {
    let mut problems = snapshot.with_target(|| Vec::from_iter(find(snapshot).iter().map(Diagnosis::of_problem)));
    if let Scope::Tenant(_, Some(summary)) = snapshot.scope {
        let worst = Diagnosis::of_tenant(summary).filter(|worst| !worst.is_in(&problems));
        problems.extend(worst);
    }
    problems
}

/// A problem in the words of `doctor`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Diagnosis {
    pub kind: ProblemKind,
    /// The webhook concerned. The check of the others is not affected.
    pub webhook: Option<String>,
    detail: String,
    fix: String,
    /// A check of `doctor` finds the same problem by itself.
    is_probed: bool,
    /// It comes from the list of tenants, and keeps the relay from serving the tenant as it should.
    is_about_relay: bool,
}

impl Diagnosis {
    /// Returns the problem that the list of tenants shows.
    pub(crate) fn of_tenant(tenant: &TenantSummary) -> Option<Self> {
        let kind = tenant.kind?;
        // The check of the file finds failed events.
        let class = tenant.problem.filter(|class| *class != TenantProblem::FailedEvents)?;
        Some(Self {
            kind,
            webhook: None,
            detail: tenant.reason.clone(),
            fix: format!("see `{}`", suggest!(Status)),
            is_probed: kind.policy().doctor.is_probed,
            is_about_relay: class != TenantProblem::Incomplete,
        })
    }

    fn of_problem(problem: &Problem<'_>) -> Self {
        let description = problem.describe();
        let (detail, fix) = description.doctor.unwrap_or((description.headline, description.detail));
        let webhook = description.webhook;
        Self { kind: problem.kind(), webhook, detail, fix, is_probed: problem.is_probed, is_about_relay: false }
    }

    /// Returns whether one of `others` reports the same kind of problem.
    pub(crate) fn is_in(&self, others: &[Self]) -> bool {
        others.iter().any(|other| other.kind == self.kind)
    }

    /// Returns the name of the check that fails.
    pub(crate) fn check(&self) -> &'static str {
        if self.is_about_relay { "relay" } else { self.kind.policy().doctor.name }
    }

    fn into_finding(self) -> Finding {
        Finding { check: self.check(), level: self.kind.policy().finding_level(), detail: self.detail, fix: self.fix }
    }
}

/// Adds problems to the findings of `doctor`'s own checks. A check that one of them concerns no longer passes.
pub(crate) fn merge(findings: &mut Vec<Finding>, problems: impl IntoIterator<Item = Diagnosis>) {
    let probes = Vec::from_iter(findings.iter().map(|own| (own.check, own.level)));
    for problem in problems {
        let policy = problem.kind.policy();
        let check = policy.doctor.name;
        let is_found = probes.iter().any(|(name, level)| *name == check && *level >= policy.finding_level());
        if problem.is_probed && is_found {
            continue;
        }
        let contradicts = |own: &Finding| own.check == check && own.level == Level::Ok && problem.webhook.is_none();
        let place = findings.iter().position(contradicts).unwrap_or(findings.len());
        findings.retain(|own| !contradicts(own));
        findings.insert(place, problem.into_finding());
    }
}
