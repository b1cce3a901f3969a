//! The problems as `doctor` reports them.

use super::{Check, Facts, Problem, ProblemKind, ProblemLevel, StatusProblem, find};
use crate::status::document::{Status, TenantProblem, TenantSummary};
use outboxd_admin::maintenance::check::{Finding, Level};
use outboxd_store::suggest;

/// A problem as a finding of `doctor`.
#[derive(Clone, Debug)]
pub(crate) struct Diagnosis {
    pub kind: ProblemKind,
    pub finding: Finding,
    /// The webhook concerned. The check of the others is not affected.
    pub webhook: Option<String>,
    /// A check of `doctor` finds the same problem by itself.
    is_probed: bool,
}

impl Diagnosis {
    /// Returns the problems of a status, which may come from a daemon of another version.
    ///
    /// They are found again in its fields, because an older daemon knows fewer problems and names no kinds. What only
    /// the daemon can find is taken from its own list.
    pub(crate) fn of_status(status: &Status) -> Vec<Self> {
        let facts = Facts::from(status);
        let mut found: Vec<Self> = find(&facts).iter().map(Self::of_problem).collect();
        let is_new = |kind: ProblemKind| kind == ProblemKind::Unknown || found.iter().all(|known| known.kind != kind);
        let others =
            status.troubles.iter().filter_map(|trouble| Some((trouble.kind.filter(|kind| is_new(*kind))?, trouble)));
        let others: Vec<Self> = others.map(|(kind, trouble)| Self::of_trouble(kind, trouble)).collect();
        found.extend(others);
        let worst = status.tenant.as_ref().and_then(Self::of_tenant).filter(|worst| !worst.is_in(&found));
        found.extend(worst);
        found
    }

    /// Returns the problem that the list of tenants shows.
    pub(crate) fn of_tenant(tenant: &TenantSummary) -> Option<Self> {
        use TenantProblem::*;
        let kind = tenant.kind.unwrap_or(ProblemKind::Unknown);
        let check = match tenant.problem? {
            Incomplete => kind.policy().doctor.name,
            // The check of the file finds them.
            FailedEvents => return None,
            _ => "relay",
        };
        let level = kind.policy().finding_level();
        let finding = Finding { check, level, detail: tenant.reason.clone(), fix: see_status() };
        Some(Self { kind, finding, webhook: None, is_probed: kind.policy().doctor.is_probed })
    }

    /// Returns whether one of `others` reports the same kind of problem at least as severely.
    pub(crate) fn is_in(&self, others: &[Self]) -> bool {
        others.iter().any(|other| other.kind == self.kind && other.finding.level >= self.finding.level)
    }

    fn of_problem(problem: &Problem<'_>) -> Self {
        let Check { name: check, is_probed } = problem.check;
        let level = problem.kind().policy().finding_level();
        let description = problem.describe();
        let (detail, fix) = description.doctor.unwrap_or((description.headline, description.detail));
        let finding = Finding { check, level, detail, fix };
        Self { kind: problem.kind(), finding, webhook: description.webhook, is_probed }
    }

    fn of_trouble(kind: ProblemKind, trouble: &StatusProblem) -> Self {
        let Check { name: check, is_probed } = kind.policy().doctor;
        let level = kind.policy().finding_level();
        let is_unknown_failure = kind == ProblemKind::Unknown && trouble.level == ProblemLevel::Fail;
        let level = if is_unknown_failure { Level::Fail } else { level };
        let detail = format!("{}: {}", trouble.text, trouble.detail);
        Self { kind, finding: Finding { check, level, detail, fix: see_status() }, webhook: None, is_probed }
    }
}

fn see_status() -> String {
    format!("see `{}`", suggest!(Status))
}

/// Adds problems to the findings of `doctor`'s own checks. A check that one of them concerns no longer passes.
pub(crate) fn merge(findings: &mut Vec<Finding>, problems: impl IntoIterator<Item = Diagnosis>) {
    let probes = Vec::from_iter(findings.iter().map(|own| (own.check, own.level)));
    for Diagnosis { kind, finding, webhook, is_probed } in problems {
        let check = kind.policy().doctor;
        let is_found = probes.iter().any(|(name, level)| *name == check.name && *level >= finding.level);
        if is_probed && is_found {
            continue;
        }
        let contradicts = |own: &Finding| own.check == check.name && own.level == Level::Ok && webhook.is_none();
        let place = findings.iter().position(contradicts).unwrap_or(findings.len());
        findings.retain(|own| !contradicts(own));
        findings.insert(place, finding);
    }
}
