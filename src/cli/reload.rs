//! `outboxd reload`.

use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::cli::context::Context;
use crate::cli::first_pass::FirstPassWait;
use crate::cli::render::{self, escape_control};
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::control::protocol::Request;
use crate::control::{ReloadOutcome, ReloadResult};
use crate::status::document::Status;
use outboxd_store::suggest;

/// How long the command may wait for a first pass if systemd runs it. systemd fails a reload after 90 s.
const SERVICE_TIME_LIMIT: Duration = Duration::from_secs(60);

/// Runs `reload`. The daemon replies once the reload has finished.
pub(super) fn reload(context: Result<Context, CliError>) -> Result<ReloadResult, CliError> {
    let context = context.inspect_err(|_| signal_main_process())?;
    let deadline = main_pid().map(|_| Instant::now() + SERVICE_TIME_LIMIT);
    let reloaded: ReloadResult = context.ask(&Request::Reload)?.ok_or_else(|| no_daemon(&context))?;
    if reloaded.result != ReloadOutcome::Rejected {
        await_first_pass(&context, deadline)?;
    }
    Ok(reloaded)
}

/// Waits until every change to the tables and queries of an external capture gets an event.
fn await_first_pass(context: &Context, deadline: Option<Instant>) -> Result<(), CliError> {
    const NOT_BEGUN: &str =
        "the configuration was reloaded, but the capture of its new tables and queries has not begun";
    let when_begun = || format!("`{}` shows when the capture has begun", suggest!(Status));
    let ask = || match context.ask::<Status>(&Request::Status) {
        Ok(Some(status)) => Ok(status),
        Ok(None) => Err(CliError::unavailable(format!("{NOT_BEGUN}: the daemon has stopped")).fix("start it again")),
        Err(error) => {
            let message = format!("the configuration was reloaded, but the status is unknown: {}", error.message);
            Err(CliError::unavailable(message).fix(when_begun()))
        }
    };
    let is_configured = context.config().capture.database.is_some();
    let mut status = match ask() {
        Err(_) if !is_configured => return Ok(()),
        status => status?,
    };
    // The daemon may have its capture from flags, which this command does not see.
    if status.capture.external.is_none() && status.capture.log.is_none() {
        return Ok(());
    }
    let mut wait = FirstPassWait::begin();
    while let Some(pause) = wait.next_pause(&status) {
        if let Some(log) = status.capture.log.as_ref().filter(|log| !log.problem.is_empty()) {
            let fix = format!("correct that; {}", when_begun());
            return Err(CliError::unavailable(format!("{NOT_BEGUN}: {}", log.problem)).fix(fix));
        }
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            render::stderr(&format!("outboxd: {NOT_BEGUN}; {}", when_begun()));
            break;
        }
        std::thread::sleep(pause);
        status = ask()?;
    }
    Ok(())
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
        lines.extend(changed.iter().map(|change| format!("  {outcome}{change} ({})", change.class)));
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
