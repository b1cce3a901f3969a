//! The state shared by subcommands: the configuration, the daemon's socket and the clock.
//!
//! Each subcommand is its own composition root. This is the only module in `cli` that reads the system clock.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rusqlite::Connection;
use serde::de::DeserializeOwned;

use crate::cli::broker_use::{BrokerSetting, BrokerUse};
use crate::cli::tenants::selection::{self, Presence};
use crate::cli::{CliError, Exit, render};
use crate::config::{self, Checkpoint, Config, LoadOptions, LoadedConfig, Problems};
use crate::control::client::{self, GreetingOutcome, RequestOutcome, VersionMismatch};
use crate::control::protocol::{Fault, GREETING_TIMEOUT, Reply, Request};
use crate::control::{socket, starting};
use crate::daemon::SystemClock;
use crate::ports::Clock;
use crate::status::files;
use outboxd_admin::dev::DevDirectory;
use outboxd_event::Millis;
use outboxd_store::schema;
use outboxd_store::sqlite::connection;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggestion::spelling::advise_similar_file;
use outboxd_store::suggestion::{Target, Tenants};

/// How long a command waits to learn the daemon's version. A command that needs no daemon must work beside a hung one.
const VERSION_TIMEOUT: Duration = Duration::from_secs(1);

/// The configuration of a subcommand, and the sockets on which its daemon may listen.
///
/// With `--tenant`, the configuration is that of the tenant's file, and the sockets are those of the pattern's daemon.
#[derive(Clone, Debug)]
pub(crate) struct Context {
    config: Config,
    /// The configuration's errors, if any. The daemon may still be running with an earlier version.
    problems: Option<Problems>,
    sockets: Vec<PathBuf>,
    broker_setting: BrokerSetting,
    /// The keys and paths of the credentials that this user can read only while the service runs.
    transient_credentials: Vec<(String, PathBuf)>,
    /// Whether `outboxd dev` is running on the database, and its server replaces the configured one.
    has_private_broker: bool,
    /// Whether the command runs on the files of all tenants, and this is one of them.
    is_one_of_many: bool,
}

impl Context {
    /// Loads the configuration as the daemon does. Warnings are left to the daemon and `config check`.
    ///
    /// # Errors
    /// Prints the problems and fails with exit code 78 if the configuration is invalid.
    pub(crate) fn load(options: &LoadOptions) -> Result<Self, CliError> {
        Self::load_lenient(options)?.valid()
    }

    /// Like [`Context::load`], but accepts an invalid configuration if it still names the database.
    ///
    /// An operator who has just broken the file must still be able to reach the running daemon.
    ///
    /// # Errors
    /// Prints the problems and fails with exit code 78 if the database cannot be determined. Also fails if the path is
    /// a pattern and `--tenant` names none of its files.
    pub(crate) fn load_lenient(options: &LoadOptions) -> Result<Self, CliError> {
        Self::load_any(options)?.require_file()
    }

    /// Like [`Context::load_lenient`], but accepts a pattern without `--tenant`. [`Context::database`] is then no file.
    ///
    /// # Errors
    /// See [`Context::load_lenient`].
    pub(crate) fn load_any(options: &LoadOptions) -> Result<Self, CliError> {
        Self::load_with(options, Presence::Required)
    }

    pub(super) fn load_with(options: &LoadOptions, presence: Presence) -> Result<Self, CliError> {
        Self::load_quietly(options).map_err(|problems| report_problems(&problems))?.select(options, presence)
    }

    /// Applies `--tenant`.
    pub(super) fn select(self, options: &LoadOptions, presence: Presence) -> Result<Self, CliError> {
        let Some(name) = &options.tenant else {
            if self.config.tenant_pattern().is_some() {
                Target::for_tenants(Tenants::All).install_for_thread();
            }
            return Ok(self);
        };
        selection::check(&self.config, name, presence)?;
        Target::for_tenant(name).install_for_thread();
        Ok(self.for_tenant(name))
    }

    /// Returns the context of one of the pattern's files.
    pub(super) fn for_tenant(&self, name: &str) -> Self {
        let problems = self.problems.clone();
        let sockets = self.sockets.clone();
        let transient_credentials = self.transient_credentials.clone();
        Self { config: self.config.for_tenant(name), problems, sockets, transient_credentials, ..*self }
    }

    /// Like [`Context::for_tenant`], for a command that covers all files.
    pub(super) fn for_one_of_many(&self, name: &str) -> Self {
        Self { is_one_of_many: true, ..self.for_tenant(name) }
    }

    /// Returns whether the command runs on other files at the same time, and so must print nothing itself.
    pub(super) fn is_one_of_many(&self) -> bool {
        self.is_one_of_many
    }

    /// Rejects a pattern, for a command that works on one file.
    pub(super) fn require_file(self) -> Result<Self, CliError> {
        self.config.tenant_pattern().map_or(Ok(self), |pattern| Err(selection::tenant_required(&pattern)))
    }

    /// Like [`Context::load_any`], but prints nothing and ignores `--tenant`.
    ///
    /// # Errors
    /// Returns the problems if the database cannot be determined.
    pub(crate) fn load_quietly(options: &LoadOptions) -> Result<Self, Problems> {
        let (broker_setting, mut config, problems) = match load_without_relay(options) {
            Ok(loaded) => (BrokerSetting::of(&loaded), loaded.config, None),
            Err(problems) => match config::load_lenient(options) {
                Some(config) => (BrokerSetting::without_origins(&config), config, Some(problems)),
                None => return Err(problems),
            },
        };
        match (config.database.checkpoint == Checkpoint::Off, config.tenant_pattern()) {
            (true, None) => connection::disable_checkpoints(&config.database.path),
            (true, Some(_)) => connection::disable_all_checkpoints(),
            (false, _) => {}
        }
        let sockets = socket::candidates(config.admin.socket.as_deref(), &config.database.path);
        let redirected = options.inherited.as_ref().map(|inherited| inherited.redirect_files(&mut config));
        let directory = DevDirectory::of(&config.database.path);
        let private_port = directory.running_port();
        if let Some(port) = private_port {
            config.use_private_broker(config::PrivateBroker { port, token_file: Some(directory.token_file()) });
        }
        Ok(Self {
            config,
            problems,
            sockets,
            broker_setting,
            transient_credentials: redirected.unwrap_or_default(),
            has_private_broker: private_port.is_some(),
            is_one_of_many: false,
        })
    }

    /// Requires a valid configuration, as operations that run without a daemon do.
    ///
    /// # Errors
    /// Prints the problems and fails with exit code 78 if the configuration is invalid.
    pub(crate) fn require_valid(&self) -> Result<(), CliError> {
        self.problems.as_ref().map_or(Ok(()), |problems| Err(report_problems(problems)))
    }

    /// Returns the context if its configuration is valid. See [`Context::require_valid`].
    pub(super) fn valid(self) -> Result<Self, CliError> {
        self.require_valid().map(|()| self)
    }

    /// Rejects a command that would open the database during a maintenance, or beside a daemon of another version.
    pub(super) fn available(self) -> Result<Self, CliError> {
        files::check_maintenance(&self.config)?;
        self.require_same_version()
    }

    /// Rejects a daemon of another version, before the command has changed anything. Every request compares the
    /// versions too, but a command may work on the files first, or send no request at all.
    pub(super) fn require_same_version(self) -> Result<Self, CliError> {
        match client::greet(&self.sockets, self.owner(), VERSION_TIMEOUT) {
            GreetingOutcome::Greeted(daemon) if !daemon.has_our_version() => Err(VersionMismatch { daemon }.into()),
            GreetingOutcome::Greeted(_) | GreetingOutcome::NoDaemon | GreetingOutcome::Unidentified => Ok(self),
        }
    }

    pub(crate) fn config(&self) -> &Config {
        &self.config
    }

    /// Returns whether the configuration names the server of a running `outboxd dev`.
    pub(crate) fn has_private_broker(&self) -> bool {
        self.has_private_broker
    }

    /// Returns the key and the path of a file in `[nats]` that this user can read only while the service runs.
    pub(super) fn transient_nats_credential(&self) -> Option<&(String, PathBuf)> {
        self.transient_credentials.iter().find(|(key, _)| key.starts_with("nats."))
    }

    /// Returns the path of the database.
    pub(crate) fn database(&self) -> &Path {
        &self.config.database.path
    }

    /// Points to a file with a similar name, if the database does not exist.
    pub(super) fn advise_other_database(&self) -> Option<String> {
        if self.database().exists() { None } else { advise_similar_file(self.database()) }
    }

    /// Returns what the configuration says about a broker, for a command that prepares or starts a daemon.
    pub(super) fn broker_setting(&self) -> BrokerSetting {
        self.broker_setting
    }

    /// Returns whether the database has a broker, or why it has none.
    pub(super) fn broker_use(&self) -> BrokerUse {
        self.broker_setting.resolve(&[self.database()])
    }

    /// Returns whether there is a broker to talk to.
    pub(crate) fn uses_nats(&self) -> bool {
        self.broker_use() == BrokerUse::Used
    }

    /// Returns the configured source, or the one stored in the database if none is configured.
    pub(crate) fn source(&self, conn: &Connection) -> Result<String, StoreError> {
        if self.config.source.is_empty() {
            return Ok(schema::meta::SOURCE.get(conn)?.unwrap_or_default());
        }
        Ok(self.config.source.clone())
    }

    /// Sends a request to the daemon, if one is running.
    pub(crate) fn send(&self, request: &Request) -> RequestOutcome {
        client::send_request(&self.sockets, self.owner(), request, now())
    }

    /// Identifies the daemon, which may be of any version.
    pub(super) fn greet(&self) -> GreetingOutcome {
        client::greet(&self.sockets, self.owner(), GREETING_TIMEOUT)
    }

    /// Returns the process ID of a daemon of any version, if one responds to this user.
    pub(super) fn daemon_pid(&self) -> Option<u32> {
        match self.greet() {
            GreetingOutcome::Greeted(daemon) => Some(daemon.pid),
            GreetingOutcome::NoDaemon | GreetingOutcome::Unidentified => None,
        }
    }

    fn owner(&self) -> Option<u32> {
        socket::owner(self.config.configured_path())
    }

    /// Returns whether a daemon is starting. Call it after a request has found no daemon.
    pub(super) fn is_daemon_starting(&self) -> bool {
        starting::is_starting(&self.sockets)
    }

    /// Returns whether a daemon holds the socket, whether or not it answers this user.
    pub(super) fn has_daemon(&self) -> bool {
        // A bare connection does not wait for a hung daemon.
        starting::is_starting(&self.sockets) || !matches!(self.greet(), GreetingOutcome::NoDaemon)
    }

    /// Returns the request for the status of the database, which may be a tenant's.
    pub(super) fn status_request(&self) -> Request {
        self.config.tenant.as_ref().map_or(Request::Status, |name| Request::TenantStatus { name: name.to_string() })
    }

    /// Sends a request to the daemon and returns its result, or `None` if no daemon is running.
    ///
    /// # Errors
    /// Fails if the daemon rejects the request, does not respond, denies this user access, or is of another version.
    /// Callers must not fall back to the database in these cases.
    pub(crate) fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<Option<T>, CliError> {
        match self.send(request) {
            RequestOutcome::Replied(reply) => parse_reply(reply).map(Some),
            RequestOutcome::NoDaemon => Ok(None),
            RequestOutcome::OtherVersion(mismatch) => Err(mismatch.into()),
            RequestOutcome::Forbidden(fault) | RequestOutcome::Unresponsive(fault) | RequestOutcome::Unknown(fault) => {
                Err(fault.into())
            }
        }
    }
}

/// Prints the problems without a prefix, so that editors can parse `file:line:column`, and returns a silent error.
pub(super) fn report_problems(problems: &Problems) -> CliError {
    render::stderr(&problems.to_string());
    CliError::new(Exit::Config, String::new())
}

/// Returns the user name to record in the audit log for a change made without the daemon.
pub(crate) fn actor() -> String {
    socket::actor(rustix::process::geteuid().as_raw(), std::env::var("SUDO_USER").ok().as_deref())
}

/// Returns the current system time.
pub(crate) fn now() -> Millis {
    SystemClock.now()
}

/// Converts a reply from the daemon to a subcommand's result.
pub(crate) fn parse_reply<T: DeserializeOwned>(reply: Reply) -> Result<T, CliError> {
    if let Some(fault) = reply.error {
        return Err(fault.into());
    }
    serde_json::from_value(reply.result)
        .map_err(|e| CliError::internal(format!("cannot parse the daemon's reply: {e}")))
}

impl From<Fault> for CliError {
    fn from(fault: Fault) -> Self {
        Self { exit: fault.exit, message: fault.what, fix: fault.fix }
    }
}

impl From<VersionMismatch> for CliError {
    fn from(mismatch: VersionMismatch) -> Self {
        Self::unavailable(mismatch.to_string()).fix(mismatch.fix())
    }
}

/// Loads the configuration for a command that runs no relay, and so needs no destination. There is none if the only
/// webhook was deleted from the file, or is named only by `run --webhook`.
pub(super) fn load_without_relay(options: &LoadOptions) -> Result<LoadedConfig, Problems> {
    config::load(options).or_else(|problems| {
        let mut options = options.clone();
        options.environment.push(("OUTBOXD_RELAY_ENABLED".into(), "false".into()));
        config::load(&options).or(Err(problems))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> (tempfile::TempDir, LoadOptions) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        std::fs::write(&path, text).unwrap();
        (dir, LoadOptions { path: Some(path), ..LoadOptions::default() })
    }

    #[test]
    fn invalid_file_can_only_locate_the_daemon() {
        for end in ["[relay]\nbatchh = 3\n", "[relay\n", "[relay]\nlease = \"0s\"\n", "[nats]\nurls = 3\n"] {
            let (dir, options) = file(&format!("[database]\npath = \"app.db\"\n{end}"));
            let context = Context::load_lenient(&options).unwrap_or_else(|e| panic!("{end}: {e}"));
            assert_eq!(context.database(), dir.path().join("app.db"), "{end}");
            assert_eq!(context.require_valid().unwrap_err().exit, Exit::Config, "{end}");
            assert_eq!(Context::load(&options).unwrap_err().exit, Exit::Config, "{end}");
        }
    }

    #[test]
    fn invalid_file_without_a_database_path_is_an_error() {
        for text in ["[relay\n", "[database]\npath = 3\n", "[relay]\nbatchh = 3\n"] {
            let (_dir, options) = file(text);
            assert_eq!(Context::load_lenient(&options).unwrap_err().exit, Exit::Config, "{text}");
        }
    }
}
