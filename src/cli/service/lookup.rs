//! Finds the service that a command works on, so that the command sees what the service's daemon sees.
//!
//! A command works on a service if it reads the same configuration file and arrives at the same database. It then
//! [inherits](Inherited) the unit's variables, the flags in `ExecStart=` and the [credentials](super::secrets). Without
//! `--config`, a command reads the file of the service whose database it names, or else that of `outboxd.service`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::identity::{self, Identity};
use super::refusal::Refusal;
use super::secrets::{Restriction, ServiceSecrets};
use super::settings::{Environment, UnitSettings};
use super::systemd;
use super::unit::Unit;
use crate::cli::{CliError, run};
use crate::config::{self, Inherited, LoadOptions};
use crate::platform::Credentials;
use outboxd_store::suggestion::{Target, shell};

/// A unit, with the inputs of its daemon.
#[derive(Clone, Debug)]
pub(in crate::cli) struct Service {
    pub(super) unit: Unit,
    /// The configuration file that the daemon reads.
    pub(super) config: PathBuf,
    settings: Arc<UnitSettings>,
    /// An environment file that another user can write, unless the service has all rights of the caller.
    pub(super) foreign_environment: Option<PathBuf>,
    /// The same for the configuration file.
    pub(super) has_foreign_config: bool,
    inherited: Arc<Inherited>,
}

/// Returns the options of a command on a service together with that service, or else `load` as it is.
///
/// `database` is an argument of the command that replaces `--database`.
///
/// # Errors
/// Fails if the command could mean either of two services.
pub(in crate::cli) fn find(
    load: &LoadOptions,
    database: Option<&Path>,
) -> Result<(LoadOptions, Option<Service>), CliError> {
    if !systemd::is_running() {
        return Ok((load.clone(), None));
    }
    let followed = with_main_config(load);
    let command = LoadOptions { database: database.map(Into::into).or(load.database.clone()), ..followed.clone() };
    if let Some(service) = find_by_database(&command) {
        let options = LoadOptions { path: Some(service.config.clone()), ..service.inherited_by(&followed) };
        return Ok((options, Some(service)));
    }
    let mut services = command.file().map(|file| Service::reading(&file, load)).unwrap_or_default();
    services.retain(|service| service.unit.has_files() && service.is_addressed_by(&command));
    match services.as_slice() {
        // The search path then only decides whether a suggested command needs `--config`.
        [] if load.named_file().is_some() => Ok((followed, None)),
        [] => Ok((load.clone(), None)),
        [first, second, ..] if first.rank() == second.rank() && first.database() != second.database() => {
            let message = format!("{} and {} both read {}", first.unit, second.unit, first.config.display());
            Err(CliError::usage(message).fix("name the database of one of them with --database"))
        }
        [first, ..] => Ok((first.inherited_by(&followed), Some(first.clone()))),
    }
}

/// Finds a service by its database. For an instance, the command would otherwise use the stream of `outboxd.service`.
fn find_by_database(command: &LoadOptions) -> Option<Service> {
    let has_own_file = command.named_file().is_some() || command.file().is_some_and(|file| file.is_relative());
    if !command.names_database() || has_own_file {
        return None;
    }
    // A service that was removed may have left its files behind.
    let enabled = Unit::enabled();
    let others = &Unit::set_up() - &enabled;
    let mut services = enabled.into_iter().chain(others).map(|unit| Service::read(unit, command));
    services.find(|service| {
        let with_its_file = LoadOptions { path: Some(service.config.clone()), ..command.clone() };
        // Another user's file must not claim a database that is closed to the service.
        let is_credible = || service.check_config_file().is_ok() && service.check_databases(false).is_ok();
        service.is_addressed_by(&with_its_file) && is_credible()
    })
}

/// Replaces the default configuration file by the one that a drop-in gives to `outboxd.service`.
fn with_main_config(load: &LoadOptions) -> LoadOptions {
    let default = Unit::Main.default_config();
    let actual = Service::of(Unit::Main).config;
    let found = LoadOptions { search_paths: load.search_paths.clone(), ..LoadOptions::default() }.file();
    let is_replaced = actual != default && found.is_none_or(|found| found == default);
    let search_paths = if is_replaced { vec![actual] } else { load.search_paths.clone() };
    LoadOptions { search_paths, ..load.clone() }
}

impl Service {
    /// Reads the files of a unit, which need not be installed.
    pub(super) fn of(unit: Unit) -> Self {
        Self::read(unit, &LoadOptions::default())
    }

    /// `command` has the caller's own variables.
    fn read(unit: Unit, command: &LoadOptions) -> Self {
        let settings = UnitSettings::read(&unit);
        let Environment { mut variables, foreign_file } = settings.environment();
        let flags = settings.arguments(&variables).and_then(run::daemon_flags).unwrap_or_default();
        // A variable such as `OUTBOXD_OPTS` has had its effect, and is no misspelled key.
        variables.retain(|name, _| config::is_known_variable(name) || !settings.is_in_command(name));
        let options = LoadOptions { environment: Vec::from_iter(variables), ..flags };
        let directory = settings.directory();
        let config = options.named_file().map_or_else(|| unit.default_config(), |(_, path)| directory.join(path));

        let has_all_rights = settings.uid().is_some_and(|uid| [0, identity::own_uid()].contains(&uid));
        let foreign_environment = foreign_file.filter(|_| !has_all_rights);
        let has_foreign_config = !has_all_rights && config.is_file() && identity::is_writable_by_others(&config);
        let restriction = (foreign_environment.is_some() || has_foreign_config).then(|| {
            let own_paths = command.environment.iter().filter(|(name, _)| name.starts_with("OUTBOXD_"));
            let own_paths = own_paths.filter_map(|(_, value)| std::path::absolute(value).ok());
            Restriction::new(settings.identity().unwrap_or_else(Identity::nobody), own_paths.collect())
        });
        let credential_directory = unit.credential_directory();
        let credentials = settings.credentials.clone();
        let files = Box::new(ServiceSecrets { credential_directory, credentials, restriction });
        let inherited = Arc::new(Inherited { service: unit.to_string(), options, directory, files });
        Self { unit, config, settings: settings.into(), foreign_environment, has_foreign_config, inherited }
    }

    /// Returns the services that read a configuration file, the most likely one first.
    fn reading(file: &Path, command: &LoadOptions) -> Vec<Self> {
        let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
        let mut units = Unit::set_up();
        units.insert(Unit::Main);
        units.extend(Unit::with_default_config(&file));
        units.extend(file.canonicalize().ok().and_then(|target| Unit::with_default_config(&target)));
        let mut services = Vec::from_iter(units.into_iter().map(|unit| Self::read(unit, command)));
        // `--config /dev/null` asks for no configuration at all.
        let is_device = file.exists() && !file.is_file() && command.named_file().is_some();
        services.retain(|service| !is_device && is_same_path(&service.config, &file));
        services.sort_by_cached_key(|service| std::cmp::Reverse(service.rank()));
        services
    }

    /// Returns the service of `service install` and `service uninstall`.
    pub(super) fn selected_by(load: &LoadOptions) -> Result<Self, Refusal> {
        let Some((_, path)) = load.named_file() else { return Ok(Self::read(Unit::Main, load)) };
        let first = Self::reading(&path, load).into_iter().next();
        first.ok_or_else(|| Refusal::ConfigElsewhere(std::path::absolute(&path).unwrap_or(path)))
    }

    /// The template has an instance for any name, so a unit that somebody has set up comes before the file's namesake.
    fn rank(&self) -> (bool, bool) {
        (Unit::set_up().contains(&self.unit), self.config == self.unit.default_config())
    }

    /// Returns the options with which the daemon loads its configuration.
    pub(super) fn options(&self) -> LoadOptions {
        self.inherited_by(&LoadOptions { path: Some(self.config.clone()), ..LoadOptions::default() })
    }

    /// Returns the options with which a suggested command reaches this service.
    pub(super) fn target(&self) -> Target {
        let config = (self.unit != Unit::Main).then(|| self.config.display().to_string());
        Target { config, ..Target::default() }
    }

    fn inherited_by(&self, command: &LoadOptions) -> LoadOptions {
        LoadOptions { inherited: Some(self.inherited.clone()), ..command.clone() }
    }

    /// Returns `None` if the configuration file cannot be read.
    pub(super) fn database(&self) -> Option<PathBuf> {
        config::preview(&self.options()).map(|config| config.database.path)
    }

    /// Returns whether the command's flags and variables leave the service's database in place.
    fn is_addressed_by(&self, command: &LoadOptions) -> bool {
        if !command.names_database() {
            return true;
        }
        let Some(own) = config::preview(&self.options()) else { return false };
        let Some(requested) = config::preview(&self.inherited_by(command)) else { return false };
        is_same_path(&own.database.path, &requested.database.path) && own.capture.database == requested.capture.database
    }

    /// Returns the unit's name as an argument for `systemctl` in a shell.
    pub(in crate::cli) fn name(&self) -> String {
        shell::quote(&self.unit.short_name())
    }

    /// Returns `None` if the unit's user does not exist. Listing a user's groups is slow, and rarely needed.
    pub(super) fn identity(&self) -> Option<Identity> {
        self.settings.identity()
    }

    /// Returns the daemon's user and groups, unless the user does not exist.
    pub(in crate::cli) fn credentials(&self) -> Option<Credentials> {
        self.identity().map(|Identity { uid, groups, .. }| Credentials { uid, groups })
    }
}

/// Compares paths that need not exist.
pub(super) fn is_same_path(a: &Path, b: &Path) -> bool {
    a == b || config::is_same_file(a, b)
}
