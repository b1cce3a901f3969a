//! Stops a command before it works on another database than the caller means.
//!
//! Some settings cannot be known: an environment file that is closed to this user, a script in `ExecStart=`, or a drop-in
//! that was edited after the start. Others are known, but are the word of a user with fewer rights than the caller.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{Access, access};

use super::identity::Identity;
use super::lookup::Service;
use super::systemd;
use crate::cli::CliError;
use crate::cli::context::Context;
use crate::config::{self, Config, LoadOptions};
use outboxd_store::sqlite::connection::parent_dir;
use outboxd_store::sqlite::lock_file;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Service {
    /// Fails if another user's environment file names a configuration file that the service could not read. Its errors
    /// would quote the file.
    pub(in crate::cli) fn check_config_file(&self) -> Result<(), CliError> {
        let is_redirected = self.config != self.unit.default_config();
        let Some(foreign) = self.foreign_environment.as_ref().filter(|_| is_redirected) else { return Ok(()) };
        self.check_access(foreign, &self.config, Access::READ_OK, "pass it with --config")
    }

    /// Fails if another user's file leads the command to a database or a socket that the service could not use itself.
    /// `is_database_confirmed` means that the caller has named the database too.
    pub(in crate::cli) fn check_databases(&self, is_database_confirmed: bool) -> Result<(), CliError> {
        if !is_database_confirmed {
            let outbox = |config: &Config| match config.tenant_pattern() {
                Some(pattern) => Some(pattern.root().to_owned()),
                None => Some(config.database.path.clone()),
            };
            self.check_path("database.path", Access::READ_OK | Access::WRITE_OK, outbox)?;
        }
        self.check_path("capture.database", Access::READ_OK, |config| config.capture.database.clone())?;
        self.check_path("admin.socket", Access::WRITE_OK, |config| config.admin.socket.clone())
    }

    /// Like [`Self::check_databases`], for the file that `outboxd token` writes.
    pub(in crate::cli) fn check_token_file(&self) -> Result<(), CliError> {
        self.check_path("http.tokens", Access::WRITE_OK, |config| config.http.tokens.clone())
    }

    fn check_path(
        &self,
        key: &str,
        needed: Access,
        path_in: impl Fn(&Config) -> Option<PathBuf>,
    ) -> Result<(), CliError> {
        // Root has put the default file in its place, whoever owns it.
        let default = self.unit.default_config();
        let is_elsewhere = self.has_foreign_config && self.config != default;
        let Some(foreign) = self.foreign_environment.as_ref().or(is_elsewhere.then_some(&self.config)) else {
            return Ok(());
        };
        let Some(path) = config::preview(&self.options()).and_then(|config| path_in(&config)) else { return Ok(()) };
        let in_default = config::preview(&LoadOptions { path: Some(default.clone()), ..LoadOptions::default() });
        if in_default.and_then(|config| path_in(&config)).as_ref() == Some(&path) {
            return Ok(());
        }
        let flag = if key == "database.path" { "pass it with --database, " } else { "" };
        self.check_access(foreign, &path, needed, &format!("{flag}set {key} to it in {}", default.display()))
    }

    /// `foreign` is the file that may have named `path`, and `confirmation` is how the caller can name it instead.
    fn check_access(&self, foreign: &Path, path: &Path, needed: Access, confirmation: &str) -> Result<(), CliError> {
        let is_permitted = || match path.try_exists() {
            Ok(false) if needed == Access::READ_OK || self.unit.is_directory_provided(path) => true,
            Ok(false) => !path.is_symlink() && access(parent_dir(path), Access::WRITE_OK).is_ok(),
            Ok(true) | Err(_) => access(path, needed).is_ok(),
        };
        let identity = self.identity().unwrap_or_else(Identity::nobody);
        if identity.run(is_permitted).unwrap_or(false) {
            return Ok(());
        }
        let message = format!(
            "another user can write {}, so {} is used only if the service's user {} has access to it; nothing was changed",
            foreign.display(),
            path.display(),
            identity.user_name()
        );
        let fix =
            format!("if that path is right, {confirmation}, or give that user access and run the command as root");
        Err(CliError::config(message).fix(fix))
    }

    /// Fails if the unit is running, but its daemon is not that of `context`. A daemon that is about to follow a moved
    /// symbolic link may take `timeout` to exit.
    pub(in crate::cli) fn check_daemon(&self, context: &Context, timeout: Duration) -> Result<(), CliError> {
        let is_served = || context.has_daemon() || lock_file::has_relay(context.database());
        let deadline = Instant::now() + timeout;
        // The daemon may start between the first two questions.
        while !is_served() && systemd::is_active(&self.unit) && !is_served() {
            if Instant::now() >= deadline {
                let database = context.database().display();
                let message = format!("{} is running, but does not serve {database}", self.unit);
                return Err(CliError::config(message).fix(format!(
                    "name the database with --database; if its path has changed, run `systemctl daemon-reload` and \
                     `systemctl restart {0}`; `systemctl cat {0}` shows what else can set the path",
                    self.name()
                )));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
