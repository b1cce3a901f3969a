//! The error type of the command line.

use std::fmt;

use crate::exit::Exit;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::suggestion::spelling::advise_similar_file;

/// The error of a subcommand, with an exit code and an optional fix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CliError {
    pub exit: Exit,
    /// What happened, and to which file, key or row. Lower case, without a final period.
    pub message: String,
    /// One instruction for fixing the problem, preferably a command.
    pub fix: Option<String>,
}

impl CliError {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self { exit, message: message.into(), fix: None }
    }

    /// Creates an error with exit code 1.
    pub(crate) fn failure(message: impl Into<String>) -> Self {
        Self::new(Exit::Failure, message)
    }

    /// Creates an error with exit code 2.
    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates an error with exit code 69.
    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(Exit::Unavailable, message)
    }

    /// Creates an error with exit code 70.
    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self::new(Exit::Internal, message)
    }

    /// Creates an error with exit code 78.
    pub(crate) fn config(message: impl Into<String>) -> Self {
        Self::new(Exit::Config, message)
    }

    /// Adds a suggested fix.
    pub(crate) fn fix(mut self, fix: impl Into<String>) -> Self {
        self.fix = Some(fix.into());
        self
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if let Some(fix) = &self.fix {
            write!(f, "\n  what to do: {fix}")?;
        }
        Ok(())
    }
}

impl std::error::Error for CliError {}

/// Converts an error from writing to standard output. A closed pipe (`outboxd events list | head`) is not a failure.
impl From<std::io::Error> for CliError {
    fn from(error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::BrokenPipe => Self::new(Exit::Ok, String::new()),
            _ => Self::failure(format!("cannot write the output: {error}")),
        }
    }
}

/// Picks the exit code for a database error, whose message already names the file and the fix.
impl From<StoreError> for CliError {
    fn from(error: StoreError) -> Self {
        let fix = match &error {
            StoreError::NoFile { path } => advise_similar_file(path),
            _ => None,
        };
        Self { exit: Exit::of(&error), message: chain(&error), fix }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_database_points_to_the_similar_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("plant.db"), "").unwrap();
        let fix = |name| CliError::from(StoreError::NoFile { path: dir.path().join(name) }).fix;
        assert!(fix("plnat.db").is_some_and(|fix| fix.ends_with("/plant.db")));
        assert_eq!(fix("office.db"), None);
    }

    #[test]
    fn error_displays_the_message_and_the_fix() {
        let error = CliError::unavailable("no database at /srv/app.db").fix("outboxd db init");
        assert_eq!(error.to_string(), "no database at /srv/app.db\n  what to do: outboxd db init");
    }

    #[test]
    fn broken_pipe_is_not_a_failure() {
        let error = CliError::from(std::io::Error::from(std::io::ErrorKind::BrokenPipe));
        assert_eq!((error.exit, error.message.as_str()), (Exit::Ok, ""));
    }

    #[test]
    fn missing_database_exits_with_69_and_classic_outbox_with_78() {
        let path = std::path::PathBuf::from("/srv/app.db");
        let missing = CliError::from(StoreError::NoFile { path: path.clone() });
        assert_eq!(missing.exit, Exit::Unavailable);
        assert!(
            missing.message.contains("/srv/app.db") && missing.message.contains("outboxd db init"),
            "{}",
            missing.message
        );
        let classic = CliError::from(StoreError::Classic { path });
        assert_eq!(classic.exit, Exit::Config);
        assert!(classic.message.contains("outboxd db migrate"), "{}", classic.message);
    }
}
