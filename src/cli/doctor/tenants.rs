//! `doctor` for all tenants. The daemon, NATS, the webhooks and the system's limits are checked once, and the rest for
//! each file.

use std::collections::{BTreeMap, BTreeSet};

use rustix::process::{Resource, getrlimit};

use super::{captures, daemon, database, nats, permissions, processes, webhooks};
use crate::cli::context::Context;
use crate::cli::findings::Format;
use crate::cli::service::Service;
use crate::cli::tenants::findings::TenantFindings;
use crate::cli::tenants::identity::Sources;
use crate::cli::tenants::status::read_table;
use crate::cli::tenants::{FileUse, TenantSet};
use crate::cli::{CliError, Exit, render, status};
use crate::config::LoadedConfig;
use crate::limits::{PROCESS_DESCRIPTORS, TENANT_DESCRIPTORS};
use crate::platform::{self, Credentials};
use crate::status::document::Diagnosed;
use crate::status::files::{Published, Silence};
use crate::status::problems::{self, Diagnosis};
use crate::telemetry::humanize::count;
use outboxd_admin::maintenance::check::{Finding, Level};
use outboxd_admin::reports::diagnostics::DatabaseDiagnostics;
use outboxd_setup::direct;
use outboxd_store::sqlite::locks;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;
use outboxd_tenants::identity;
use outboxd_tenants::types::{Ownership, TenantName};

/// What the checks of one file have found.
struct FileReport {
    findings: Vec<Finding>,
    /// The problems among the findings.
    problems: Vec<Diagnosis>,
    diagnostics: Option<DatabaseDiagnostics>,
    source: Option<(String, Ownership)>,
    /// One of the other processes that have the file open.
    user: Option<u32>,
}

/// Runs the checks and prints them after `shared`, which are those of the configuration.
pub(super) fn doctor(
    tenants: &TenantSet,
    mut shared: Vec<Finding>,
    loaded: Option<&LoadedConfig>,
    service: Option<&Service>,
    format: Format,
) -> Result<Exit, CliError> {
    let context = tenants.context();
    let pattern = tenants.pattern();
    let daemon = daemon::query_status(context);
    let running = daemon::status(&daemon);
    let pid = running.and_then(|status| status.pid);
    let writer = permissions::daemon_credentials(&daemon, service);

    let mut found = TenantFindings::worst_first();
    let mut sources = Sources::default();
    let mut users = BTreeSet::new();
    let mut problems_of: BTreeMap<TenantName, Vec<Diagnosis>> = BTreeMap::new();
    // The file with the newest event stands for all in the checks of the disk and of NATS.
    let mut sample: Option<(TenantName, DatabaseDiagnostics)> = None;
    let job = |context: &Context| Ok(check_file(context, &writer));
    let mut summary = tenants.visit("doctor", FileUse::Read, job, |name, report| {
        found.add(&name, report.findings);
        problems_of.insert(name.clone(), report.problems);
        users.extend(report.user);
        if let Some((source, ownership)) = &report.source {
            sources.add(&name, source, ownership);
        }
        let newest = |diagnostics: &DatabaseDiagnostics| diagnostics.newest.as_ref().map(|e| e.created_at.clone());
        if let Some(diagnostics) = report.diagnostics
            && sample.as_ref().is_none_or(|(_, known)| newest(known) < newest(&diagnostics))
        {
            sample = Some((name, diagnostics));
        }
    });
    for name in summary.failed.keys() {
        found.add(name, permissions::check_database(&pattern.path(name), &writer).filter(|f| f.level != Level::Ok));
    }
    found.add_errors(&mut summary);
    let duplicates = sources.duplicates();
    if duplicates.is_empty() {
        shared.push(Finding::ok("source", "no two files publish under the same source"));
    }
    for (name, of) in duplicates {
        let detail = format!("the file has the same source as tenant {of}, so its events are not published");
        let fix = format!(
            "if the file is a copy, run `{}`; otherwise remove one of the files",
            suggest!(DbNewSource).render(&Target::for_tenant(&name))
        );
        found.add(&name, [Finding::fail("source", detail, fix)]);
    }
    let Diagnosed { status, mut problems } =
        daemon::answer(&daemon).cloned().unwrap_or_else(|| diagnose_files(tenants));
    for tenant in status.tenants.iter().flat_map(|tenants| &tenants.worst) {
        let name: TenantName = tenant.name.as_str().into();
        let known = problems_of.get(&name).map_or(&[][..], Vec::as_slice);
        problems::merge(found.of(&name), Diagnosis::of_tenant(tenant).filter(|problem| !problem.is_in(known)));
    }

    shared.extend(permissions::check_directory(pattern.root(), !pattern.is_nested(), &writer));
    shared.extend(loaded.map(|loaded| permissions::check_secrets(loaded, &writer)));
    // The daemon raises its own limit up to the hard one.
    let limit = pid.and_then(platform::descriptor_limit).or_else(|| getrlimit(Resource::Nofile).maximum);
    shared.extend(limit.map(|limit| check_descriptors(limit, context.config().tenants.max_active)));
    let watches = pattern.is_nested().then(platform::watch_limit).flatten();
    shared.extend(check_watches(watches, tenants.names().len() as u64));
    let diagnostics = sample.as_ref().map(|(_, diagnostics)| diagnostics);
    let sample = sample.as_ref().map(|(name, _)| context.for_tenant(name));
    let sample = sample.as_ref().unwrap_or(context);
    shared.extend(diagnostics.map(|diagnostics| database::check_disk(sample.database(), diagnostics)));
    shared.push(processes::check_versions_of(users.into_iter().filter(|user| Some(*user) != pid)));
    shared.extend(
        nats::check(sample, diagnostics, running).into_iter().filter(|f| f.check != "source" || f.level != Level::Ok),
    );
    shared.extend(webhooks::check(context.config(), Some(&status), &problems));
    shared.extend(daemon::check(sample, &daemon, service, loaded, None));
    // A total adds nothing to the findings of the files, unless it has to replace a check that passed.
    problems.retain(|total| {
        let has_passed = |own: &Finding| own.check == total.check() && own.level == Level::Ok;
        total.webhook.is_none() && shared.iter().any(has_passed)
            || !problems_of.values().any(|known| total.is_in(known))
    });
    problems::merge(&mut shared, problems);

    found.shared = shared;
    let exit = super::exit(found.worst());
    render::with_exit(found.show(pattern, &summary, format), exit)
}

fn diagnose_files(tenants: &TenantSet) -> Diagnosed {
    let table = read_table(tenants);
    let totals = status::file_reader(tenants.context(), Silence::default()).of_tenants(&table, tenants.pattern());
    totals.view_of_tenants(&table, Diagnosed::new)
}

fn check_file(context: &Context, writer: &Credentials) -> FileReport {
    let path = context.database();
    let name = context.config().tenant.as_deref().unwrap_or_default();
    let mut findings = Vec::from_iter(permissions::check_database(path, writer));
    let (of_database, diagnostics) = database::check(context, &[]);
    findings.extend(of_database.into_iter().filter(|finding| finding.check != database::DISK));
    findings.extend(captures::check(path, None));
    let file = status::file_reader(context, Silence::default()).read_one_of_many(Published::Skip);
    let Diagnosed { status, mut problems } = Diagnosed::new(&file.snapshot());
    findings.extend(diagnostics.iter().flat_map(|_| daemon::describe_events(&status)));
    problems.retain(|problem| problem.kind.policy().tenant.is_some());
    problems::merge(&mut findings, problems.clone());
    let read = |conn: &_| Ok((identity::source(conn)?, identity::ownership(conn, name)?));
    let source = diagnostics.as_ref().and_then(|_| direct::read(path, read).ok());
    FileReport { findings, problems, diagnostics, source, user: locks::connected_pid(path) }
}

fn check_descriptors(limit: u64, max_active: usize) -> Finding {
    const NAME: &str = "open files";
    let needed = (PROCESS_DESCRIPTORS + TENANT_DESCRIPTORS * max_active) as u64;
    let detail = format!("the limit is {limit}, and tenants.max_active = {max_active} needs about {needed}");
    if limit >= needed {
        return Finding::ok(NAME, detail);
    }
    Finding::warn(NAME, detail, "raise LimitNOFILE in the systemd unit or `ulimit -n`, or lower tenants.max_active")
}

/// `limit` is the user's number of inotify watches, if each tenant needs one. Other programs need some too.
fn check_watches(limit: Option<u64>, tenants: u64) -> Option<Finding> {
    const NAME: &str = "file watches";
    let limit = limit?;
    let detail = format!("the limit is {limit}, for the directories of {}", count(tenants, "tenant"));
    Some(if tenants <= limit / 10 * 8 {
        Finding::ok(NAME, detail)
    } else {
        let fix = format!("sysctl fs.inotify.max_user_watches={}", tenants * 2);
        Finding::warn(
            NAME,
            format!("{detail}; directories beyond the limit are polled, which delays their events"),
            fix,
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptor_limit_must_cover_the_active_tenants() {
        assert_eq!(check_descriptors(1_024, 32).level, Level::Ok);
        assert_eq!(check_descriptors(1_024, 64).level, Level::Warn);
    }

    #[test]
    fn watch_limit_is_a_warning_before_it_is_reached() {
        let level = |limit, tenants| check_watches(limit, tenants).map(|finding| finding.level);
        assert_eq!(level(Some(8_192), 1_000), Some(Level::Ok));
        let close = serde_json::json!(check_watches(Some(8_192), 8_000));
        assert_eq!((close["check"].as_str().unwrap(), close["level"].as_str().unwrap()), ("file watches", "warn"));
        assert_eq!(level(None, 1_000_000), None);
    }
}
