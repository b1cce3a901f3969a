//! Checks the configuration and the database as the service's user, without changing either.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

use super::account::ServiceAccount;
use super::configuration::ServiceConfig;
use super::identity::{Identity, NOBODY};
use super::lookup::Service;
use super::minimal::Differences;
use super::refusal::{DeniedFile, Refusal};
use super::sandbox;
use super::unit::Unit;
use crate::cli::config::{self, ConfigCheck};
use crate::cli::context::Context;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::config::Config;
use outboxd_capture::external::reader;
use outboxd_store::sqlite::connection::{parent_dir, sidecar};
use outboxd_store::sqlite::{lock_file, permissions};
use outboxd_store::suggestion::Target;

/// Fails if a daemon serves the database and is not the process `own_pid` of the unit.
pub(super) fn ensure_no_other_daemon(context: &Context, unit: &Unit, own_pid: Option<u32>) -> Result<(), Refusal> {
    let other = |pid| Err(Refusal::OtherDaemon { unit: unit.clone(), database: context.database().to_owned(), pid });
    // During an upgrade, the unit's daemon is of another version.
    let pid = context.daemon_pid();
    if pid.is_some() && pid != own_pid {
        return other(pid);
    }
    let is_served = context.has_daemon() || lock_file::has_relay(context.database());
    // The unit's own daemon does not answer while it starts or hangs, or after `admin.socket` has been edited.
    if is_served && own_pid.is_none() { other(None) } else { Ok(()) }
}

/// The subject of the checks.
pub(super) struct Preflight<'a> {
    pub(super) service: &'a Service,
    pub(super) config: &'a ServiceConfig,
    pub(super) account: &'a ServiceAccount,
}

impl Preflight<'_> {
    /// Returns the result of `config check`, which has at most warnings. A dry run without root checks as its own user.
    pub(super) fn run(&self) -> Result<ConfigCheck, CliError> {
        if !super::is_root() {
            return self.check();
        }
        let ServiceAccount { group, supplementary_groups, .. } = self.account;
        let uid = self.account.uid().unwrap_or(NOBODY);
        let identity = Identity::of(uid, group, supplementary_groups).unwrap_or_else(Identity::nobody);
        let target = Target::current();
        identity.run(|| target.enter(|| self.check())).map_err(|error| CliError::failure(error.to_string()))?
    }

    fn check(&self) -> Result<ConfigCheck, CliError> {
        let config = &self.config.loaded.config;
        let is_draft = self.config.draft().is_some();
        self.check_files(config)?;
        match (config.tenant_pattern(), &config.capture.database) {
            (Some(pattern), _) => {
                let root = pattern.root();
                let tenants = pattern.list().map_err(|error| self.denied(root, error.to_string()))?;
                if !is_writable_directory(root) {
                    return Err(self.denied(root, "the directory is not writable".into()).into());
                }
                for tenant in tenants.iter().filter(|_| is_draft).map(|name| config.for_tenant(name)) {
                    // A tenant that cannot be read does not stop the daemon.
                    Differences::read(&tenant).unwrap_or_default().ensure_none(self.service, &tenant.database.path)?;
                }
            }
            (None, Some(application)) => self.check_external_capture(config, application)?,
            (None, None) => {
                self.check_writable(&config.database.path)?;
                if is_draft {
                    Differences::read(config)?.ensure_none(self.service, &config.database.path)?;
                } else {
                    config::open_database(&config.database.path)?;
                }
            }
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
        let mut files = sandbox::named_files(config);
        files.extend(self.config.draft().is_none().then(|| self.service.config.clone()));
        self.check_readable(files.iter().map(AsRef::as_ref))?;
        let unit = &self.service.unit;
        let mut sockets = sandbox::sockets(config).into_iter().filter(|socket| !unit.is_directory_provided(socket));
        match sockets.find(|socket| !is_writable_directory(parent_dir(socket))) {
            Some(socket) => Err(Refusal::SocketDenied { user: self.account.user.clone(), socket }),
            None => Ok(()),
        }
    }

    /// A missing file is left to `config check`, which warns about it.
    fn check_readable<'a>(&self, files: impl Iterator<Item = &'a Path>) -> Result<(), Refusal> {
        let mut denied = Vec::new();
        for file in files.filter(|file| access(*file, Access::READ_OK) == Err(Errno::ACCESS)) {
            let closed = file.ancestors().skip(1).filter(|directory| access(*directory, Access::EXEC_OK).is_err());
            let obstacle = closed.last().unwrap_or(file).to_owned();
            let is_unshared = obstacle.metadata().is_ok_and(|entry| entry.gid() == 0);
            denied.push(DeniedFile { file: file.to_owned(), obstacle, is_unshared });
        }
        let ServiceAccount { user, group, .. } = self.account.clone();
        if denied.is_empty() { Ok(()) } else { Err(Refusal::FilesDenied { user, group, denied }) }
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
            let resolved = application.canonicalize().unwrap_or_else(|_| application.to_owned());
            self.check_readable([application, &sidecar(&resolved, "-wal"), &sidecar(&resolved, "-shm")].into_iter())?;
        } else {
            self.check_writable(application)?;
            // The daemon waits for a file that cannot be read now, and then makes the same check.
            if let Ok(Some(other)) = reader::other_outbox(application, outbox) {
                return Err(Refusal::OtherOutbox { application: application.to_owned(), other, own: outbox.clone() });
            }
        }
        if self.service.unit.is_directory_provided(outbox) {
            return Ok(());
        }
        if outbox.exists() {
            return self.check_writable(outbox);
        }
        // The main service would give the file to its own user.
        let is_in_other_state = outbox.starts_with(Unit::Main.state_directory());
        if is_in_other_state || !is_writable_directory(parent_dir(outbox)) {
            return Err(Refusal::NoPlaceForOutbox { service: self.service.clone().into(), outbox: outbox.clone() });
        }
        Ok(())
    }

    fn denied(&self, database: &Path, reason: String) -> Refusal {
        Refusal::DatabaseDenied { user: self.account.user.clone(), database: database.to_owned(), reason }
    }
}

fn is_writable_directory(directory: &Path) -> bool {
    access(directory, Access::WRITE_OK | Access::EXEC_OK).is_ok()
}
