//! `outboxd reload`.

use rustix::process::{Pid, Signal, kill_process};

use crate::cli::context::Context;
use crate::cli::render::escape_control;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::control::protocol::Request;
use crate::control::{ReloadOutcome, ReloadResult};
use outboxd_store::suggest;

/// Runs `reload`. The daemon replies once the reload has finished, so `--wait` has no effect.
pub(super) fn reload(context: Result<Context, CliError>) -> Result<ReloadResult, CliError> {
    let context = context.inspect_err(|_| signal_main_process())?;
    context.ask(&Request::Reload)?.ok_or_else(|| no_daemon(&context))
}

/// Explains why no daemon listens on the socket. The edited file may lead to another socket than the daemon has.
fn no_daemon(context: &Context) -> CliError {
    if let Some(pid) = main_pid() {
        let message = format!(
            "nothing was reloaded: the service (pid {}) does not listen on the control socket of this configuration",
            pid.as_raw_nonzero()
        );
        return CliError::config(message)
            .fix("restart the service; a reload cannot change database.path or admin.socket");
    }
    let check = suggest!(ConfigCheck);
    let fix = format!(
        "the daemon reads the configuration when it starts; validate it with `{check}`, and restart the daemon if you \
         have changed database.path or admin.socket"
    );
    CliError::unavailable("no daemon is running on this database, so there is nothing to reload")
        .fix(context.advise_other_database().unwrap_or(fix))
}

/// Returns the service's main process, if systemd runs this command as `ExecReload=`.
fn main_pid() -> Option<Pid> {
    let text = std::env::var("MAINPID").ok()?;
    Pid::from_raw(text.parse().ok()?)
}

/// Sends SIGHUP to the service's main process.
///
/// The daemon's socket is unknown if the configuration cannot be read. The signal makes the daemon read the same file,
/// so that the error also appears in its status and log.
fn signal_main_process() {
    if let Some(pid) = main_pid() {
        // The command fails whether or not the signal is delivered.
        let _ = kill_process(pid, Signal::HUP);
    }
}

impl Report for ReloadResult {
    fn text(&self, out: &mut Output) {
        let Self { result, generation, digest, message, changed } = self;
        let mut lines = vec![match result {
            ReloadOutcome::Rejected => format!("reload rejected, generation {generation} remains active"),
            other => format!("reload {other}: generation {generation}, digest {digest}"),
        }];
        lines.extend(message.lines().map(|line| format!("  {line}")));
        let outcome = if *result == ReloadOutcome::Rejected { "not applied: " } else { "" };
        lines.extend(changed.iter().map(|change| format!("  {outcome}{change} ({})", change.class.as_str())));
        if self.exit() == Exit::Ok {
            out.lines(lines)
        } else {
            out.notes(lines.iter().map(|line| escape_control(line)))
        }
    }

    fn exit(&self) -> Exit {
        self.result.exit()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::report::text_of;
    use crate::config::KeyChange;
    use crate::config::keys::ReloadClass;

    #[test]
    fn rejected_reload_shows_the_active_generation_and_all_problems() {
        let reloaded = ReloadResult {
            result: ReloadOutcome::Rejected,
            generation: 3,
            message: "config.toml:4:1: unknown key \"batchh\"\nconfig.toml:9:1: lease is 0s".into(),
            ..ReloadResult::default()
        };
        let text = text_of(&reloaded);
        assert_eq!(text.lines().count(), 3, "{text}");
        assert!(text.starts_with("reload rejected, generation 3 remains active\n"), "{text}");
    }

    #[test]
    fn accepted_reload_shows_the_changes() {
        let changed = KeyChange {
            key: "relay.batch".into(),
            old: "512".into(),
            new: "64".into(),
            class: ReloadClass::Hot,
            summary: None,
        };
        let reloaded = ReloadResult {
            result: ReloadOutcome::Ok,
            generation: 2,
            digest: "ab".into(),
            changed: vec![changed],
            ..ReloadResult::default()
        };
        assert_eq!(text_of(&reloaded), "reload ok: generation 2, digest ab\n  relay.batch: 512 -> 64 (hot)\n");
        let rejected = text_of(&ReloadResult { result: ReloadOutcome::Rejected, ..reloaded });
        assert!(rejected.contains("not applied: relay.batch"), "{rejected}");
    }
}
