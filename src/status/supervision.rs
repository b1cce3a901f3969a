//! Words the advice on how to stop or restart a daemon, and on where its log is.
//!
//! The advice names a unit only if the daemon's process belongs to it. `outboxd.service` may be another application's.

use crate::platform;
use outboxd_store::suggestion::shell;

/// A running daemon, as its service manager knows it.
pub(crate) struct Supervision {
    /// The unit's name as a word for the shell.
    unit: Option<String>,
}

impl Supervision {
    pub(crate) fn of(pid: Option<u32>) -> Self {
        Self { unit: pid.and_then(platform::service_of).map(|name| shell::quote(&name)) }
    }

    pub(crate) fn has_unit(&self) -> bool {
        self.unit.is_some()
    }

    /// Returns an instruction. `action` is a subcommand of `systemctl`, such as `stop`.
    pub(crate) fn instruction(&self, action: &str) -> String {
        match &self.unit {
            Some(unit) => format!("run `systemctl {action} {unit}`"),
            None => format!("{action} the daemon"),
        }
    }

    /// Returns a noun phrase.
    pub(crate) fn log(&self) -> String {
        self.unit.as_ref().map_or_else(|| "the daemon's log".into(), |unit| format!("`journalctl -u {unit}`"))
    }
}
