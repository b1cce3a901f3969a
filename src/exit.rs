//! The exit codes of the commands and the daemon, as documented in `docs/reference/codes.md`.

use outboxd_store::sqlite::error::StoreError;
use serde::{Deserialize, Serialize};

/// A process exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "u8", into = "u8")]
#[repr(u8)]
pub enum Exit {
    Ok = 0,
    /// The command failed, or a shutdown had to be forced.
    Failure = 1,
    /// The arguments are invalid. clap uses the same code.
    Usage = 2,
    /// Partial success: `doctor` has warnings, `verify` found missing events, or only some IDs were changed.
    Partial = 3,
    /// The database or the daemon is currently unavailable (`EX_UNAVAILABLE`).
    Unavailable = 69,
    /// A bug in outboxd (`EX_SOFTWARE`).
    Internal = 70,
    /// An operator must change the configuration or run a command first (`EX_CONFIG`). systemd does not restart.
    Config = 78,
}

impl Exit {
    /// Returns the numeric code.
    pub(crate) fn code(self) -> u8 {
        self as u8
    }

    /// Returns the code of a command that has met this error, whether it has used the daemon or the database.
    pub(crate) fn of(error: &StoreError) -> Self {
        match error {
            StoreError::NoFile { .. }
            | StoreError::NoTables { .. }
            | StoreError::Overwritten { .. }
            | StoreError::Replaced { .. }
            | StoreError::SeparateWal { .. }
            | StoreError::LostLocks { .. }
            | StoreError::SyncFailed { .. }
            | StoreError::Busy(_)
            | StoreError::Full(_)
            | StoreError::ReadOnly(_)
            | StoreError::Denied(_)
            | StoreError::NoAccess { .. }
            | StoreError::Maintenance { .. }
            | StoreError::Io(_) => Self::Unavailable,
            StoreError::Classic { .. }
            | StoreError::Captured { .. }
            | StoreError::Foreign { .. }
            | StoreError::HasEmitTable { .. }
            | StoreError::Older { .. }
            | StoreError::Newer { .. }
            | StoreError::NotADatabase { .. }
            | StoreError::Unsuitable { .. } => Self::Config,
            StoreError::Corrupt(_)
            | StoreError::Constraint(_)
            | StoreError::Sqlite(_)
            | StoreError::Unreadable(_)
            | StoreError::UnsupportedTable(_)
            | StoreError::InvalidCapture(_)
            | StoreError::RolledBack(_)
            | StoreError::UpdateIgnored { .. }
            | StoreError::Refused(_)
            | StoreError::NotFound(_)
            | StoreError::Conflict(_) => Self::Failure,
            StoreError::Crashed(_) => Self::Internal,
        }
    }

    /// Returns the code of a daemon that cannot start. It only decides whether systemd tries again.
    pub(crate) fn of_startup(error: &StoreError) -> Self {
        match error {
            StoreError::Classic { .. }
            | StoreError::Newer { .. }
            | StoreError::Foreign { .. }
            | StoreError::HasEmitTable { .. }
            | StoreError::Captured { .. } => Self::Config,
            // Restarting would not repair a corrupt database.
            error if error.is_corruption() => Self::Config,
            StoreError::Crashed(_) => Self::Internal,
            _ => Self::Unavailable,
        }
    }
}

impl From<Exit> for std::process::ExitCode {
    fn from(exit: Exit) -> Self {
        exit.code().into()
    }
}

impl From<Exit> for u8 {
    fn from(exit: Exit) -> Self {
        exit.code()
    }
}

/// An unknown code is a [`Exit::Failure`].
impl From<u8> for Exit {
    fn from(code: u8) -> Self {
        let known = [Exit::Ok, Exit::Usage, Exit::Partial, Exit::Unavailable, Exit::Internal, Exit::Config];
        known.into_iter().find(|exit| exit.code() == code).unwrap_or(Exit::Failure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_round_trip() {
        for exit in
            [Exit::Ok, Exit::Failure, Exit::Usage, Exit::Partial, Exit::Unavailable, Exit::Internal, Exit::Config]
        {
            assert_eq!(Exit::from(exit.code()), exit);
        }
        assert_eq!(Exit::from(137), Exit::Failure);
    }
}
