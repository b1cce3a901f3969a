//! What a verb that works on a daemon or on its database needs: the configuration, the socket, the clock.
//!
//! A verb is a composition root of its own, so the wall clock is read here and nowhere else in `cli`.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use rusqlite::Connection;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::admin::client::{self, Answer};
use crate::admin::protocol::{Fault, Reply, Request};
use crate::admin::socket;
use crate::cli::error::{CliError, Exit};
use crate::cli::render;
use crate::config::{self, Checkpoint, Config, LoadOptions, Problems};
use outboxd_core::event::Millis;
use outboxd_core::schema;
use outboxd_core::sqlite::connection;
use outboxd_core::sqlite::error::StoreError;

/// The configuration of a verb, and where its daemon would be.
#[derive(Debug)]
pub struct Context {
    config: Config,
    /// Why the file would be refused; the daemon may still run with the one before.
    problems: Option<Problems>,
    sockets: Vec<PathBuf>,
}

impl Context {
    /// Loads the configuration as the daemon does. Warnings are the daemon's and `config check`'s to tell.
    ///
    /// # Errors
    /// Exit 78 with every problem.
    pub fn load(options: &LoadOptions) -> Result<Self, CliError> {
        let context = Self::find(options)?;
        context.require_sound()?;
        Ok(context)
    }

    /// As [`Context::load`], but a refused file is good enough where it still says where the database is: an operator who
    /// has just broken the file must be able to look at the daemon that runs on with the one before.
    ///
    /// # Errors
    /// Exit 78 with every problem.
    pub fn find(options: &LoadOptions) -> Result<Self, CliError> {
        Self::look_for(options).map_err(|problems| refused(&problems))
    }

    /// As [`Context::find`], and says nothing.
    ///
    /// # Errors
    /// Every problem of a file that does not even name a database.
    pub fn look_for(options: &LoadOptions) -> Result<Self, Problems> {
        let (config, problems) = match config::load(options) {
            Ok(loaded) => (loaded.config, None),
            Err(problems) => match config::salvage(options) {
                Some(config) => (config, Some(problems)),
                None => return Err(problems),
            },
        };
        if config.database.checkpoint == Checkpoint::Off {
            connection::disable_checkpoints(&config.database.path);
        }
        let sockets = socket::candidates(config.admin.socket.as_deref(), &config.database.path);
        Ok(Self { config, problems, sockets })
    }

    /// For what is done without a daemon.
    ///
    /// # Errors
    /// Exit 78 with every problem.
    pub fn require_sound(&self) -> Result<(), CliError> {
        self.problems.as_ref().map_or(Ok(()), |problems| Err(refused(problems)))
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The database's file.
    pub fn database(&self) -> &Path {
        &self.config.database.path
    }

    /// The identity in force: the configured one, else the one that is kept in the database.
    pub fn source(&self, conn: &Connection) -> Result<String, StoreError> {
        if self.config.source.is_empty() {
            return Ok(schema::meta_get(conn, "source")?.unwrap_or_default());
        }
        Ok(self.config.source.clone())
    }

    /// Asks the daemon, if there is one.
    pub fn ask(&self, request: &Request) -> Answer {
        client::ask(&self.sockets, socket::owner(self.database()), request, now())
    }

    /// What the daemon answers; `None` where there is none.
    ///
    /// # Errors
    /// Why it refuses, or that it is silent or not for this user: nobody may work around it then.
    pub fn answer(&self, request: &Request) -> Result<Option<(Exit, Value)>, CliError> {
        match self.ask(request) {
            Answer::Replied(reply) => result(reply).map(Some),
            Answer::Absent => Ok(None),
            Answer::Forbidden(fault) | Answer::Silent(fault) | Answer::Unknown(fault) => Err(fault.into()),
        }
    }
}

/// Problems as bare lines, so that an editor can follow file:line:column.
pub(super) fn refused(problems: &Problems) -> CliError {
    render::complain(&problems.to_string());
    CliError::new(Exit::Config, String::new())
}

/// Who types, for the audit of a change on the file itself.
pub fn actor() -> String {
    socket::actor(rustix::process::geteuid().as_raw(), std::env::var("SUDO_USER").ok().as_deref())
}

/// The wall clock.
pub fn now() -> Millis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Millis::try_from(since.as_millis()).unwrap_or(Millis::MAX)
}

/// A reply of the daemon as what the verb returns.
pub fn result(reply: Reply) -> Result<(Exit, Value), CliError> {
    match reply.error {
        Some(fault) => Err(fault.into()),
        None => Ok((Exit::from_code(reply.exit), reply.result)),
    }
}

/// The result of such a reply in its own type.
pub fn parsed<T: DeserializeOwned>(result: Value) -> Result<T, CliError> {
    serde_json::from_value(result)
        .map_err(|e| CliError::internal(format!("the daemon's answer is not understood: {e}")))
}

impl From<Fault> for CliError {
    fn from(fault: Fault) -> Self {
        Self { exit: Exit::from_code(fault.exit), what: fault.what, fix: fault.fix }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> (tempfile::TempDir, LoadOptions) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("config.toml");
        std::fs::write(&path, text).unwrap();
        (folder, LoadOptions { path: Some(path), ..LoadOptions::default() })
    }

    #[test]
    fn a_broken_file_is_good_enough_to_find_the_daemon_and_nothing_else() {
        for end in ["[relay]\nbatchh = 3\n", "[relay\n", "[relay]\nlease = \"0s\"\n", "[nats]\nurls = 3\n"] {
            let (folder, options) = file(&format!("[database]\npath = \"app.db\"\n{end}"));
            let context = Context::find(&options).unwrap_or_else(|e| panic!("{end}: {e}"));
            assert_eq!(context.database(), folder.path().join("app.db"), "{end}");
            assert_eq!(context.require_sound().unwrap_err().exit, Exit::Config, "{end}");
            assert_eq!(Context::load(&options).unwrap_err().exit, Exit::Config, "{end}");
        }
    }

    #[test]
    fn a_broken_file_that_names_no_database_is_no_reason_to_guess_one() {
        for text in ["[relay\n", "[database]\npath = 3\n", "[relay]\nbatchh = 3\n"] {
            let (_folder, options) = file(text);
            assert_eq!(Context::find(&options).unwrap_err().exit, Exit::Config, "{text}");
        }
    }
}
