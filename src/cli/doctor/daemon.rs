//! Checks the daemon's status and looks for events that need an operator.

use crate::cli::CliError;
use crate::cli::context::Context;
use crate::cli::doctor::nats;
use crate::cli::render::duration;
use crate::config::{DEFAULT_WEBHOOK, LoadedConfig};
use crate::control::problems::LATE_SECONDS;
use crate::control::status::{PauseEnd, Status, WebhookStatus};
use crate::telemetry::humanize::count;
use crate::telemetry::shared_status::{DaemonState, LastReload, RelayRole};
use outboxd_core::maintenance::check::Finding;
use outboxd_core::maintenance::diagnostics::DatabaseDiagnostics;
use outboxd_core::suggest;

/// A write lock held for longer than this many seconds is not an ordinary transaction.
const LOCK_WARNING_SECONDS: f64 = 5.0;

/// The daemon's status. `None` if no daemon is running, and an error if one does not respond or denies access.
pub(super) type StatusResult = Result<Option<Status>, CliError>;

pub(super) fn query_status(context: &Context) -> StatusResult {
    let Some((_, status)) = context.call_daemon(&context.status_request())? else { return Ok(None) };
    serde_json::from_value(status).map(Some).map_err(|error| {
        CliError::failure(format!("cannot parse the daemon's status: {error}"))
            .fix("run `systemctl restart outboxd`; the running version differs from the installed one")
    })
}

pub(super) fn status(daemon: &StatusResult) -> Option<&Status> {
    daemon.as_ref().ok()?.as_ref()
}

pub(super) fn check(
    context: &Context,
    daemon: &StatusResult,
    loaded: Option<&LoadedConfig>,
    diagnostics: Option<&DatabaseDiagnostics>,
) -> Vec<Finding> {
    const NAME: &str = "daemon";
    let mut findings = match daemon {
        Ok(Some(status)) => check_running(status, loaded),
        Err(error) => vec![Finding::fail(NAME, error.message.clone(), error.fix.clone().unwrap_or_default())],
        Ok(None) => {
            let needs_flag = context.config().nats.enabled && !context.uses_nats();
            let command =
                if needs_flag { suggest!(Run, "--webhook", "URL").to_string() } else { suggest!(Run).to_string() };
            let fix = format!("run `systemctl start outboxd` or `{command}`");
            vec![Finding::warn(NAME, "no daemon is running on this database, so nothing is published", fix)]
        }
    };
    findings.extend(nats::check_dedupe_horizon(context.config()));
    findings.extend(diagnostics.map(|diagnostics| check_events(diagnostics, status(daemon))).unwrap_or_default());
    findings
}

fn check_running(status: &Status, loaded: Option<&LoadedConfig>) -> Vec<Finding> {
    const NAME: &str = "daemon";
    let activity = if status.doing.is_empty() { status.state.to_string() } else { status.doing.clone() };
    let mut findings = vec![match status.state {
        DaemonState::Halted => Finding::fail(
            NAME,
            activity,
            format!(
                "look for the first error in `journalctl -u outboxd`, and see `{status}`",
                status = suggest!(Status)
            ),
        ),
        DaemonState::Paused => {
            let until = status.paused_until.as_ref().unwrap_or(&PauseEnd::OnResume);
            Finding::warn(
                NAME,
                format!("paused until {until}"),
                format!(
                    "run `{resume}`; `{audit}` shows who paused it",
                    resume = suggest!(Resume),
                    audit = suggest!(Audit)
                ),
            )
        }
        _ => Finding::ok(
            NAME,
            format!("pid {}, up {}, {activity}", status.pid.unwrap_or(0), duration(status.uptime_seconds)),
        ),
    }];
    if status.version != env!("CARGO_PKG_VERSION") {
        let detail = format!("version {} is running, but {} is installed", status.version, env!("CARGO_PKG_VERSION"));
        findings.push(Finding::warn(NAME, detail, "systemctl restart outboxd"));
    }
    for stuck in &status.stuck {
        let fix =
            "see `journalctl -u outboxd`; the systemd watchdog restarts the daemon, otherwise restart it manually";
        findings.push(Finding::fail(NAME, stuck.clone(), fix));
    }
    if status.relay.role == RelayRole::Standby {
        findings.push(Finding::ok("relay", "standby: another daemon publishes from this database"));
    }
    if status.database.locked_seconds > LOCK_WARNING_SECONDS {
        let detail =
            format!("another process has held the write lock for {}", duration(status.database.locked_seconds));
        findings.push(Finding::warn(
            "write lock",
            detail,
            format!("find the process with `fuser -v {}`", status.database.path),
        ));
    }
    findings.push(check_reload(status, loaded));
    for (name, key, listener) in [("http", "http.listen", &status.http), ("socket", "admin.socket", &status.admin)] {
        findings.push(match (listener.problem.as_str(), listener.listen.as_str()) {
            ("", "") => Finding::ok(name, "off"),
            ("", listen) => Finding::ok(name, listen),
            (problem, _) => Finding::warn(
                name,
                problem,
                format!("correct {key}, then run `{reload}`", reload = suggest!(Reload, "--wait")),
            ),
        });
    }
    findings
}

/// Checks that the daemon is running with the current contents of the configuration file.
fn check_reload(status: &Status, loaded: Option<&LoadedConfig>) -> Finding {
    const NAME: &str = "running configuration";
    let config = &status.config;
    let generation = format!("generation {}", config.generation);
    match loaded {
        _ if config.last_reload == LastReload::Rejected => Finding::warn(
            NAME,
            format!("the last reload was rejected, {generation} remains active: {}", config.last_reload_message),
            format!(
                "run `{check}`, then `{reload}`; if a key requires a restart, run `systemctl restart outboxd`",
                check = suggest!(ConfigCheck),
                reload = suggest!(Reload, "--wait")
            ),
        ),
        // A shell rarely has the daemon's environment, and a reload would not change that environment.
        Some(loaded) if loaded.digest != config.digest && loaded.is_without_file() => Finding::ok(
            NAME,
            format!("{generation}; the daemon uses a different file or different OUTBOXD_ variables than this shell"),
        ),
        Some(loaded) if has_webhook_flag(status, loaded) => {
            Finding::ok(NAME, format!("{generation}; not compared with the file, because --webhook adds to it"))
        }
        Some(loaded) if loaded.digest != config.digest => Finding::warn(
            NAME,
            format!("{} has changed since the daemon loaded it", loaded.path.display()),
            suggest!(Reload, "--wait").to_string(),
        ),
        Some(_) | None => Finding::ok(NAME, generation),
    }
}

/// Returns whether the daemon has the webhook that `run --webhook` adds.
fn has_webhook_flag(status: &Status, loaded: &LoadedConfig) -> bool {
    let is_default = |webhook: &WebhookStatus| webhook.name == DEFAULT_WEBHOOK && !webhook.url.is_empty();
    status.webhooks.iter().any(is_default) && loaded.config.webhook(DEFAULT_WEBHOOK).is_none()
}

pub(super) fn check_events(diagnostics: &DatabaseDiagnostics, status: Option<&Status>) -> Vec<Finding> {
    let counts = &diagnostics.counts;
    let mut findings = vec![match (counts.outbox.failed, counts.outbox.held_aggregates) {
        (0, _) => Finding::ok("failed events", "none"),
        (failed, held) => Finding::warn(
            "failed events",
            format!("{failed} failed, {} blocked behind a failed event", count(held, "aggregate")),
            format!(
                "see the errors with `{list}`, then run `{retry}` or `{discard}`",
                list = suggest!(EventsList, "--status", "failed"),
                retry = suggest!(EventsRetry, "ID"),
                discard = suggest!(EventsDiscard, "ID", "--reason", "WHY")
            ),
        ),
    }];
    // Without a stream, these are the failures that the webhooks report.
    if counts.is_summarizing && counts.webhooks.iter().any(|webhook| webhook.backlog.failed > 0) {
        findings.clear();
    }
    if let Some(status) = status.filter(|s| s.outbox.parked_aggregates > 0) {
        let first = status.outbox.parked.first().map_or(String::new(), |p| format!(": {}, {}", p.aggregate, p.reason));
        findings.push(Finding::warn(
            "parked aggregates",
            format!("{} waiting to retry a rejected or unanswered subject{first}", status.outbox.parked_aggregates),
            "allow the NATS user to publish to the subject and make sure that a stream covers it; retries are \
             automatic",
        ));
    }
    let is_publishing = status.is_some_and(|s| s.nats.connected && s.state == DaemonState::Running);
    let age = counts.outbox.oldest_pending_age_seconds;
    let backlog = format!("{} pending, the oldest due for {}", counts.outbox.pending, duration(age));
    findings.push(if is_publishing && age > LATE_SECONDS {
        Finding::warn(
            "backlog",
            backlog,
            format!(
                "see `{status}` for the cause: a rejected subject, a lock, or events arriving faster than they are \
                 published",
                status = suggest!(Status)
            ),
        )
    } else {
        Finding::ok("backlog", backlog)
    });
    findings.push(match counts.inbox.dead {
        0 => Finding::ok("inbound dead letters", "none"),
        dead => Finding::warn(
            "inbound dead letters",
            format!("{dead} waiting to be retried or discarded"),
            format!(
                "see the errors with `{list}`, then run `{retry}` or `{discard}`",
                list = suggest!(InboxList),
                retry = suggest!(InboxRetry, "ID"),
                discard = suggest!(InboxDiscard, "ID")
            ),
        ),
    });
    let missed = counts.inbox.missed;
    if missed > 0 {
        findings.push(Finding::warn(
            "inbound messages",
            format!("the stream dropped {} before delivery to the inbox", count(missed, "message")),
            "raise the stream's limits (max_age, max_msgs, max_bytes), and have the producers replay the events",
        ));
    }
    findings
}
