//! `outboxd service install`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::account::ServiceAccount;
use super::configuration::ServiceConfig;
use super::files::{Content, FileChange};
use super::lookup::Service;
use super::preflight::{self, Preflight};
use super::refusal::Refusal;
use super::report::{Installation, Serving, StartResult};
use super::sandbox::Sandbox;
use super::shared_files::{self, EXECUTABLE, PACKAGED_EXECUTABLE};
use super::unit::Unit;
use super::{earlier_outbox, systemd};
use crate::cli::CliError;
use crate::cli::context::Context;
use crate::config::{self, LoadOptions};
use crate::control::protocol::Request;
use crate::status::document::Status;
use outboxd_store::suggestion::Target;

/// How long a started daemon may take for its first connection to NATS before the command says that it has none.
const CONNECT_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) fn install(
    load: &LoadOptions,
    service: &Service,
    starts: bool,
    dry_run: bool,
) -> Result<Installation, CliError> {
    if starts && !dry_run && !systemd::is_running() {
        return Err(Refusal::NoSystemd.into());
    }
    systemd::ensure_installed()?;
    let unit = service.unit.clone();
    let config = ServiceConfig::choose(load, service)?;
    // Until the draft is written, a suggested command can find the database only by its path.
    let database = Some(config.database().display().to_string());
    let target = if config.draft().is_some() { Target { database, ..Target::default() } } else { service.target() };
    Arc::new(target).install_for_thread();

    let account = ServiceAccount::derive(&config.loaded.config, &unit)?;
    let drop_in = Sandbox::derive(&config.loaded.config, &service.config, &unit, &account)?.drop_in(&account)?;
    let started = systemd::started_units()?;
    let in_use = &started | &Unit::enabled();
    // The package's unit may have been enabled for a database that was never created.
    let is_in_use = config.draft().is_none() && in_use.contains(&unit);
    account.ensure_unchanged(&unit, is_in_use)?;
    let context = Context::load_any(&config.options)?;
    preflight::ensure_no_other_daemon(&context, &unit, systemd::main_pid(&unit))?;
    let check = Preflight { service, config: &config, account: &account }.run()?;
    earlier_outbox::ensure_none(&config.loaded.config)?;
    config.ensure_own_addresses(service, &in_use)?;

    let plan = InstallPlan {
        shared: shared_files::provide()?,
        config: config.draft().map(|text| FileChange::Write(service.config.clone(), Content::Config(text.to_owned()))),
        drop_in: FileChange::generate(&unit.drop_in(), &drop_in)?,
    };
    let creates_outbox = config.loaded.config.capture.database.is_some() && !config.database().exists();
    let mut start = None;
    if !dry_run {
        plan.apply(&unit)?;
        start = starts.then(|| start_units(&unit, started, &context));
    }
    Arc::new(service.target()).install_for_thread();
    Ok(Installation {
        database: config.database().to_owned(),
        config: service.config.clone(),
        user: account.user,
        ignored_variables: ignored_variables(load),
        changes: plan.into_changes(),
        unused_executable: unused_executable(),
        creates_outbox,
        unit,
        check,
        dry_run,
        start,
    })
}

/// The changes to files. A file that is up to date has none.
struct InstallPlan {
    shared: Vec<FileChange>,
    config: Option<FileChange>,
    drop_in: Option<FileChange>,
}

impl InstallPlan {
    fn apply(&self, unit: &Unit) -> Result<(), CliError> {
        self.shared.iter().try_for_each(FileChange::apply)?;
        systemd::create_user_and_directories()?;
        self.config.iter().chain(&self.drop_in).try_for_each(FileChange::apply)?;
        systemd::reload_unit_files()?;
        let has_removed_units = self.shared.iter().any(|change| matches!(change, FileChange::Remove(_)));
        if has_removed_units {
            // Their links have to lead to the package's files.
            Unit::enabled().iter().try_for_each(|enabled| systemd::control("reenable", enabled))?;
        }
        systemd::control("enable", unit)
    }

    fn into_changes(self) -> Vec<FileChange> {
        self.shared.into_iter().chain(self.config).chain(self.drop_in).collect()
    }
}

/// Starts `unit`, and restarts those of the `started` units that run a former copy of the executable.
fn start_units(unit: &Unit, started: BTreeSet<Unit>, context: &Context) -> StartResult {
    let mut result = StartResult::default();
    match systemd::restart(unit) {
        Ok(()) => match await_status(context) {
            Ok(Some(status)) => result.serving = Some(Serving::of(status)),
            Ok(None) => result.is_misdirected = true,
            // A daemon has the database's socket, and is slow to answer.
            Err(_) => result.serving = Some(Serving::default()),
        },
        Err(failure) => result.failures.push(failure),
    }
    let outdated = started.into_iter().filter(|other| other != unit && systemd::runs_former(other, EXECUTABLE));
    for other in outdated {
        // A restart would end a daemon that is still running with an earlier version of its file.
        if let Err(problems) = config::load(&Service::of(other.clone()).options()) {
            result.spared.push((other, problems));
            continue;
        }
        match systemd::restart(&other) {
            Ok(()) => result.restarted.push(other),
            Err(failure) => result.failures.push(failure),
        }
    }
    result
}

/// Returns the status of the database's daemon, once that has tried to connect to NATS and to listen for HTTP.
fn await_status(context: &Context) -> Result<Option<Status>, CliError> {
    let has_http = !context.config().http.listen.is_empty();
    let is_settled = |status: &Status| {
        let is_binding = has_http && status.http.listen.is_empty() && status.http.problem.is_empty();
        !status.nats.connecting && !is_binding
    };
    let deadline = Instant::now() + CONNECT_TIME;
    loop {
        let status = context.ask::<Status>(&Request::Status)?;
        if status.as_ref().is_some_and(is_settled) || Instant::now() >= deadline {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns this executable if the service runs the package's instead.
fn unused_executable() -> Option<PathBuf> {
    let running = std::env::current_exe().ok().filter(|_| shared_files::has_package())?;
    (!config::is_same_file(&running, Path::new(PACKAGED_EXECUTABLE))).then_some(running)
}

/// Returns the variables that configure a daemon in this shell, but do not reach the service.
fn ignored_variables(load: &LoadOptions) -> Vec<String> {
    let names = load.environment.iter().map(|(name, _)| name);
    names.filter(|name| name.starts_with("OUTBOXD_") && *name != "OUTBOXD_CONFIG").cloned().collect()
}
