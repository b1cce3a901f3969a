//! Checks the daemon and the state of the events. What is wrong with either is in the catalog of problems.

use std::time::{Duration, Instant};

use super::nats;
use crate::cli::CliError;
use crate::cli::broker_use::BrokerUse;
use crate::cli::context::Context;
use crate::cli::render::duration;
use crate::cli::service::Service;
use crate::config::LoadedConfig;
use crate::control::protocol::Request;
use crate::control::starting::STARTING;
use crate::status::document::{Diagnosed, Status};
use crate::status::problems;
use crate::telemetry::shared_status::RelayRole;
use outboxd_admin::maintenance::check::Finding;
use outboxd_capture::external::admin::report::ExternalCaptures;
use outboxd_capture::external::reader;
use outboxd_setup::direct;
use outboxd_store::suggest;
use outboxd_store::suggestion::Suggestion;

/// The daemon's status. `None` if no daemon is running, and an error if one does not respond or denies access.
pub(super) type StatusResult = Result<Option<Diagnosed>, CliError>;

/// How long a daemon that was launched just before `doctor` may take to bind its socket, and then to answer.
const LAUNCH_TIME: Duration = Duration::from_millis(300);
const STARTUP_TIME: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Waits for a daemon that is starting, because the other checks would report what that daemon is about to set up.
pub(super) fn query_status(context: &Context) -> StatusResult {
    let began = Instant::now();
    loop {
        if let Some(status) = ask(context)? {
            return Ok(Some(status));
        }
        let limit = if context.is_daemon_starting() { STARTUP_TIME } else { LAUNCH_TIME };
        if began.elapsed() >= limit {
            return Ok(None);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

pub(super) fn ask(context: &Context) -> StatusResult {
    context.ask(&Request::Diagnose { tenant: context.config().tenant.as_deref().map(str::to_owned) })
}

pub(super) fn answer(daemon: &StatusResult) -> Option<&Diagnosed> {
    daemon.as_ref().ok()?.as_ref()
}

pub(super) fn status(daemon: &StatusResult) -> Option<&Status> {
    answer(daemon).map(|answer| &answer.status)
}

pub(super) fn check(
    context: &Context,
    daemon: &StatusResult,
    service: Option<&Service>,
    loaded: Option<&LoadedConfig>,
    captures: Option<&ExternalCaptures>,
) -> Vec<Finding> {
    const NAME: &str = "daemon";
    let config = context.config();
    let unit = service.map(Service::name);
    let mut findings = match daemon {
        Ok(Some(answer)) => check_running(&answer.status, loaded),
        Err(error) => vec![Finding::fail(NAME, error.message.clone(), error.fix.clone().unwrap_or_default())],
        Ok(None) if context.is_daemon_starting() => {
            let fix =
                unit.map_or_else(|| "read the daemon's log".into(), |unit| format!("read `journalctl --unit {unit}`"));
            vec![Finding::warn(NAME, STARTING, fix)]
        }
        Ok(None) => {
            let run = match context.broker_use() {
                BrokerUse::LastRunHadNone if config.relay.enabled => suggest!(Run, "--webhook", "URL"),
                _ => suggest!(Run),
            };
            let fix = match captures {
                Some(captures) if config.capture.database.is_none() => advise_flags(context, captures, run),
                Some(captures) if captures.is_read_only && !config.capture.read_only => {
                    format!("run `{}`, or set capture.read_only and start the service", run.args(["--read-only"]))
                }
                _ => advise_start(unit.as_deref(), &run),
            };
            vec![Finding::warn(NAME, "no daemon is running on this database, so nothing is published", fix)]
        }
    };
    findings.extend(nats::check_dedupe_horizon(config));
    findings
}

/// Completes the command `run` with the flags of an external capture. A copy of an outbox still names the original's
/// application's file, which it must not capture.
fn advise_flags(context: &Context, captures: &ExternalCaptures, run: Suggestion) -> String {
    let outbox = context.database();
    let rightful = direct::read(outbox, |conn| reader::rightful_outbox(conn, outbox)).unwrap_or_default();
    let file = if rightful.is_some() { "FILE" } else { &captures.database };
    let mut run = run.args(["--capture-from", file]);
    if captures.is_read_only {
        run = run.args(["--read-only"]);
    }
    let Some(rightful) = rightful else { return format!("run `{run}` with the same --capture flags as before") };
    format!(
        "do not run this outbox on {}, which belongs to the outbox {}; for a staging copy, set another `source` and \
         other destinations, and run `{run}` with a copy of that file and the --capture flags",
        captures.database,
        rightful.display()
    )
}

fn advise_start(unit: Option<&str>, run: &Suggestion) -> String {
    let Some(unit) = unit else { return format!("start its service, or run `{run}`") };
    // `doctor` runs outside the service's sandbox, so its checks can pass although the service cannot start.
    format!("run `systemctl start {unit}`; if the service does not start, `journalctl --unit {unit}` shows why")
}

pub(super) fn check_running(status: &Status, loaded: Option<&LoadedConfig>) -> Vec<Finding> {
    const NAME: &str = "daemon";
    let pid = status.pid.unwrap_or(0);
    let uptime = duration(status.uptime_seconds);
    let mut findings = vec![Finding::ok(NAME, format!("pid {pid}, up {uptime}, {}", status.doing))];
    if status.relay.role == RelayRole::Standby {
        findings.push(Finding::ok("relay", "standby: another daemon publishes from this database"));
    }
    findings.push(check_reload(status, loaded));
    for (name, key, listener) in [("http", "http.listen", &status.http), ("socket", "admin.socket", &status.admin)] {
        findings.push(match (listener.problem.as_str(), listener.listen.as_str()) {
            ("", "") => Finding::ok(name, "off"),
            ("", listen) => Finding::ok(name, listen),
            (problem, _) => Finding::warn(name, problem, format!("correct {key}, then run `{}`", suggest!(Reload))),
        });
    }
    findings
}

/// Checks that the daemon is running with the current contents of the configuration file.
fn check_reload(status: &Status, loaded: Option<&LoadedConfig>) -> Finding {
    const NAME: &str = "running configuration";
    let config = &status.config;
    let generation = format!("generation {}", config.generation);
    let Some(loaded) = loaded.filter(|loaded| loaded.digest != config.digest) else {
        return Finding::ok(NAME, generation);
    };
    // A shell rarely has the daemon's environment or flags, and a reload would change neither.
    let explanation = match &config.file_digest {
        Some(digest) if loaded.is_without_file() || digest.is_empty() => OTHER_SOURCES,
        Some(digest) if *digest == loaded.file_digest => {
            "the file is unchanged, but the daemon has other OUTBOXD_ variables or flags than this shell"
        }
        Some(_) | None => {
            let detail = format!("{} has changed since the daemon loaded it", loaded.path.display());
            return Finding::warn(NAME, detail, suggest!(Reload));
        }
    };
    Finding::ok(NAME, format!("{generation}; {explanation}"))
}

const OTHER_SOURCES: &str = "the daemon uses a different file or different OUTBOXD_ variables than this shell";

/// Returns the checks of the events as they are unless a problem replaces them.
pub(super) fn describe_events(Status { outbox, .. }: &Status) -> Vec<Finding> {
    let counts = outbox.counts;
    // Without a stream, failed events are the problem of a webhook, which does not replace this line.
    let mut findings = Vec::new();
    if counts.failed == 0 {
        findings.push(Finding::ok("failed events", "none"));
    }
    findings.push(Finding::ok("backlog", problems::backlog(counts.pending, counts.oldest_pending_age_seconds)));
    findings.push(Finding::ok("inbound dead letters", "none"));
    findings
}
