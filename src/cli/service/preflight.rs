//! Checks the configuration and the database as the service's user, without changing either.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::account::ServiceAccount;
use super::configuration::ServiceConfig;
use super::refusal::Refusal;
use super::sandbox::{self, RUNTIME_DIRECTORY};
use super::unit::Unit;
use crate::cli::config::{self, ConfigCheck};
use crate::cli::context::Context;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::config::Config;
use crate::control::client::RequestOutcome;
use crate::control::protocol::Request;
use crate::control::status::Status;
use crate::platform;
use outboxd_admin::maintenance::configured::{ConfiguredWork, configured_work};
use outboxd_capture::external::reader;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};
use outboxd_store::sqlite::connection::parent_dir;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::{lock_file, permissions};
use outboxd_store::suggestion::Target;

/// Replaces the user and the group `outboxd` in the checks before they exist. Like them, it owns nothing.
const NOBODY: u32 = 65_534;

/// Fails if a daemon serves the database and is not the process `own_pid` of the unit.
pub(super) fn ensure_no_other_daemon(context: &Context, unit: &Unit, own_pid: Option<u32>) -> Result<(), Refusal> {
    let other = |pid| Err(Refusal::OtherDaemon { unit: unit.clone(), database: context.database().to_owned(), pid });
    let is_served = match context.send(&Request::Status) {
        RequestOutcome::Replied(reply) => {
            let pid = crate::cli::context::parse_reply::<Status>(reply).ok().and_then(|status| status.pid);
            if pid.is_some() && pid != own_pid {
                return other(pid);
            }
            true
        }
        RequestOutcome::NoDaemon => context.is_daemon_starting() || lock_file::has_relay(context.database()),
        RequestOutcome::Forbidden(_) | RequestOutcome::Unresponsive(_) | RequestOutcome::Unknown(_) => true,
    };
    // The unit's own daemon does not answer while it starts or hangs, or after `admin.socket` has been edited.
    if is_served && own_pid.is_none() { other(None) } else { Ok(()) }
}

/// The subject of the checks.
pub(super) struct Preflight<'a> {
    pub(super) unit: &'a Unit,
    pub(super) config: &'a ServiceConfig,
    pub(super) account: &'a ServiceAccount,
}

impl Preflight<'_> {
    /// Returns the result of `config check`, which has at most warnings.
    ///
    /// Each thread has its own credentials on Linux, so the checks run in a thread that becomes the service's user.
    pub(super) fn run(&self) -> Result<ConfigCheck, CliError> {
        let target = Target::current();
        let checks = || {
            self.become_user()?;
            target.enter(|| self.check())
        };
        let result = std::thread::scope(|scope| scope.spawn(checks).join());
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// A dry run without root checks as its own user.
    fn become_user(&self) -> Result<(), CliError> {
        if !super::is_root() {
            return Ok(());
        }
        let ServiceAccount { user, group, supplementary_groups } = self.account;
        let uid = self.account.uid().unwrap_or(NOBODY);
        let gid = SystemAccounts.gid(group).unwrap_or(NOBODY);
        let mut groups = SystemAccounts.group_list(uid, gid);
        groups.extend(supplementary_groups.iter().filter_map(|group| SystemAccounts.gid(group)));
        platform::switch_user(uid, gid, &groups)
            .map_err(|error| CliError::failure(format!("cannot switch to the user {user} for the checks: {error}")))
    }

    fn check(&self) -> Result<ConfigCheck, CliError> {
        let config = &self.config.loaded.config;
        self.check_files(config)?;
        let work = match (config.tenant_pattern(), &config.capture.database) {
            (Some(pattern), _) => {
                let tenants = pattern.list().map_err(|error| self.denied(pattern.root(), error.to_string()))?;
                self.check_tenants(pattern.root(), tenants.iter().map(|name| pattern.path(name)))?
            }
            (None, Some(application)) => {
                self.check_external_capture(config, application)?;
                Vec::new()
            }
            (None, None) => {
                self.check_writable(&config.database.path)?;
                read_work(&config.database.path)?
            }
        };
        if self.config.draft().is_some() && !work.is_empty() {
            let database = config.database.path.clone();
            return Err(Refusal::NeedsConfig { unit: self.unit.clone(), database, work }.into());
        }
        let check = config::check(&self.config.options);
        if check.exit() != Exit::Ok {
            let mut out = Output::default();
            check.text(&mut out);
            out.print()?;
            return Err(CliError::config("the configuration is invalid; nothing was changed"));
        }
        Ok(check)
    }

    fn check_files(&self, config: &Config) -> Result<(), Refusal> {
        let to_be_written = self.config.draft().map(|_| self.unit.config());
        for file in sandbox::readable_files(config, self.unit) {
            if Some(&file) != to_be_written.as_ref() {
                self.check_readable(&file)?;
            }
        }
        let mut sockets = sandbox::sockets(config).into_iter().filter(|socket| !self.is_created_by_systemd(socket));
        match sockets.find(|socket| !is_writable_directory(parent_dir(socket))) {
            Some(socket) => Err(Refusal::SocketDenied { user: self.account.user.clone(), socket }),
            None => Ok(()),
        }
    }

    /// A missing file is left to `config check`, which warns about it.
    fn check_readable(&self, file: &Path) -> Result<(), Refusal> {
        if access(file, Access::READ_OK) != Err(Errno::ACCESS) {
            return Ok(());
        }
        let closed = file.ancestors().skip(1).filter(|directory| access(*directory, Access::EXEC_OK).is_err());
        let obstacle = closed.last().unwrap_or(file).to_owned();
        let ServiceAccount { user, group, .. } = self.account.clone();
        let is_unshared = obstacle.metadata().is_ok_and(|entry| entry.gid() == 0);
        Err(Refusal::FileDenied { user, file: file.to_owned(), obstacle, free_for: is_unshared.then_some(group) })
    }

    fn check_writable(&self, database: &Path) -> Result<(), Refusal> {
        // Opening it has the better error.
        if database.is_dir() {
            return Ok(());
        }
        let resolved = database.canonicalize().unwrap_or_else(|_| database.to_owned());
        permissions::diagnose_permissions(&resolved).map_or(Ok(()), |reason| Err(self.denied(database, reason)))
    }

    /// The daemon creates the outbox if it is missing.
    fn check_external_capture(&self, config: &Config, application: &Path) -> Result<(), Refusal> {
        let outbox = &config.database.path;
        if config.capture.read_only {
            self.check_readable(application)?;
        } else {
            self.check_writable(application)?;
            // The daemon waits for a file that cannot be read now, and then makes the same check.
            if let Ok(Some(other)) = reader::other_outbox(application, outbox) {
                return Err(Refusal::OtherOutbox { application: application.to_owned(), other, own: outbox.clone() });
            }
        }
        if self.is_created_by_systemd(outbox) {
            return Ok(());
        }
        if outbox.exists() {
            return self.check_writable(outbox);
        }
        // The main service would give the file to its own user.
        let is_in_other_state = outbox.starts_with(Unit::Main.state_directory());
        if is_in_other_state || !is_writable_directory(parent_dir(outbox)) {
            return Err(Refusal::NoPlaceForOutbox { unit: self.unit.clone(), outbox: outbox.clone() });
        }
        Ok(())
    }

    /// A tenant that cannot be read does not stop the daemon, and so is skipped.
    fn check_tenants(&self, root: &Path, files: impl Iterator<Item = PathBuf>) -> Result<Vec<ConfiguredWork>, Refusal> {
        if !is_writable_directory(root) {
            return Err(self.denied(root, "the directory is not writable".into()));
        }
        if self.config.draft().is_none() {
            return Ok(Vec::new());
        }
        let work = BTreeSet::from_iter(files.flat_map(|file| read_work(&file).unwrap_or_default()));
        Ok(Vec::from_iter(work))
    }

    /// Returns whether the directory of `file` exists, and is writable, by the time the service starts.
    fn is_created_by_systemd(&self, file: &Path) -> bool {
        parent_dir(file) == self.unit.state_directory() || parent_dir(file) == Path::new(RUNTIME_DIRECTORY)
    }

    fn denied(&self, database: &Path, reason: String) -> Refusal {
        Refusal::DatabaseDenied { user: self.account.user.clone(), database: database.to_owned(), reason }
    }
}

fn read_work(database: &Path) -> Result<Vec<ConfiguredWork>, StoreError> {
    configured_work(&config::open_database(database)?)
}

fn is_writable_directory(directory: &Path) -> bool {
    access(directory, Access::WRITE_OK | Access::EXEC_OK).is_ok()
}
