//! `outboxd service uninstall`.

use std::sync::Arc;

use super::configuration::ServiceConfig;
use super::files::FileChange;
use super::lookup::Service;
use super::report::Removal;
use super::unit::{UNIT_DIRECTORY, Unit};
use super::{shared_files, systemd};
use crate::cli::CliError;
use crate::config::LoadOptions;

pub(super) fn uninstall(load: &LoadOptions, service: &Service, dry_run: bool) -> Result<Removal, CliError> {
    let unit = service.unit.clone();
    ServiceConfig::check_flag(load, service)?;
    Arc::new(service.target()).install_for_thread();
    let started = systemd::started_units()?;
    let mut others = Unit::installed();
    others.extend(Unit::enabled());
    others.extend(started.iter().cloned());
    let was_installed = others.remove(&unit);

    let shared = shared_files::remove()?;
    let mut changes = Vec::from_iter(FileChange::remove_generated(&unit.drop_in())?);
    if shared.is_empty() {
        // The files are the package's or the administrator's, so the other units are not why they stay.
        others.clear();
    }
    // A name that is mistyped must not remove them.
    if others.is_empty() && (was_installed || service.config.exists()) {
        changes.extend(shared);
    }
    let own_directory = format!("{UNIT_DIRECTORY}/{unit}.d");
    let mut kept = unit.drop_ins();
    kept.retain(|path| path.starts_with(&own_directory) && changes.iter().all(|change| change.path() != path));

    if !dry_run {
        stop(&unit, started.contains(&unit))?;
        changes.iter().try_for_each(FileChange::apply)?;
        systemd::reload_unit_files()?;
    }
    Ok(Removal { unit, was_installed, changes, kept, others: Vec::from_iter(others), dry_run })
}

fn stop(unit: &Unit, is_started: bool) -> Result<(), CliError> {
    if is_started {
        systemd::control("stop", unit)?;
    }
    if unit.unit_file().is_some() {
        systemd::control("disable", unit)?;
    }
    if systemd::is_running() {
        // This fails unless the unit has failed, in which case systemd would keep listing it.
        let _ = systemd::control("reset-failed", unit);
    }
    Ok(())
}
