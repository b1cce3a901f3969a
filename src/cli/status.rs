//! The `status` command. It asks the daemon, and falls back to reading the database if no daemon replies.

mod capture;
mod copy;
mod webhooks;

use std::io::IsTerminal;
use std::time::Duration;

use serde_json::json;

use crate::cli::context::{self, Context};
use crate::cli::render::{self, bytes, duration, escape_control};
use crate::cli::tenants::{self, TenantSet};
use crate::cli::{CliError, Exit};
use crate::control::Health;
use crate::control::client::RequestOutcome;
use crate::control::protocol::Request;
use crate::control::starting::STARTING;
use crate::status::document::{DurableStatus, Status};
use crate::status::files::{self, Basis, FileReader, Published, Silence};
use crate::status::problems::{ProblemLevel, ProblemTopic, StatusProblem};
use crate::telemetry::humanize::count;
use crate::telemetry::shared_status::{ConsumerStatus, DaemonState, ListenerStatus};
use outboxd_admin::reports::statistics::{DurableCounts, InboxCounts, OutboxCounts};
use outboxd_inbox::store::replay::ReplayStatus;
use outboxd_store::suggest;

/// The refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Prints the status once or, with `watch`, repeatedly until interrupted. The exit code is 0 in every state.
pub(crate) fn status(context: &Context, json: bool, watch: bool) -> Result<Exit, CliError> {
    loop {
        let status = read(context)?;
        if watch && !json && std::io::stdout().is_terminal() {
            // Move the cursor home and clear the screen.
            render::text("\u{1b}[H\u{1b}[J")?;
        }
        let exit = match (json, watch) {
            (true, false) => render::json(&json!(status))?,
            (true, true) => render::text(&format!("{}\n", json!(status)))?,
            (false, _) => render::text(&text(&status))?,
        };
        if !watch {
            return Ok(exit);
        }
        std::thread::sleep(WATCH_INTERVAL);
    }
}

/// Prints one line for a liveness probe: what the daemon is doing, or why it should be restarted. Exits with 0 or 69.
pub(crate) fn check(context: &Context, json: bool) -> Result<Exit, CliError> {
    let not_alive = |doing: String| Health { alive: false, doing, stuck: vec![] };
    let health = match context.send(&Request::Health) {
        RequestOutcome::Replied(reply) => context::parse_reply(reply)?,
        RequestOutcome::NoDaemon if context.is_daemon_starting() => not_alive(STARTING.into()),
        RequestOutcome::NoDaemon => {
            not_alive(format!("no daemon is running on {}", context.config().configured_path().display()))
        }
        // The daemon responds. A failed probe would restart it before the operator has checked the upgrade.
        RequestOutcome::OtherVersion(mismatch) => {
            Health { alive: true, doing: format!("{mismatch}; {}", mismatch.fix()), stuck: vec![] }
        }
        RequestOutcome::Forbidden(fault) | RequestOutcome::Unresponsive(fault) | RequestOutcome::Unknown(fault) => {
            not_alive(fault.what)
        }
    };
    let why = health.stuck.first().unwrap_or(&health.doing);
    let line = if json { json!(health).to_string() } else { escape_control(why) };
    render::with_exit(render::text(&format!("{line}\n")), if health.alive { Exit::Ok } else { Exit::Unavailable })
}

/// Returns the daemon's status, or that of the files if no daemon gives one.
pub(crate) fn read(context: &Context) -> Result<Status, CliError> {
    let (state, why) = match context.send(&context.status_request()) {
        RequestOutcome::Replied(reply) if reply.error.is_some() && context.config().tenant.is_some() => {
            (DaemonState::Running, "the daemon has not found this file yet".to_owned())
        }
        RequestOutcome::Replied(reply) => return context::parse_reply(reply),
        RequestOutcome::NoDaemon if context.is_daemon_starting() => (DaemonState::Starting, STARTING.to_owned()),
        RequestOutcome::NoDaemon => return of_files(context, Silence::default()),
        RequestOutcome::OtherVersion(mismatch) => return Err(mismatch.into()),
        RequestOutcome::Forbidden(fault) => (DaemonState::Running, fault.what),
        RequestOutcome::Unresponsive(fault) | RequestOutcome::Unknown(fault) => (DaemonState::Halted, fault.what),
    };
    of_files(context, Silence { state, why })
}

fn of_files(context: &Context, silence: Silence) -> Result<Status, CliError> {
    let config = context.config();
    // The daemon may be about to create the file, or may be waiting for the same lock.
    let may_be_unreadable = silence.state == DaemonState::Starting;
    let reader = file_reader(context, silence);
    if let Err(maintenance) = files::check_maintenance(config) {
        return Ok(Status::new(&reader.during_maintenance(maintenance).snapshot()));
    }
    if config.tenant_pattern().is_some() {
        let all = TenantSet::list(context)?;
        let table = tenants::status::read_table(&all);
        return Ok(reader.of_tenants(&table, all.pattern()).view_of_tenants(&table, Status::new));
    }
    let file = reader.read(Published::Count);
    match (&file.basis, &config.tenant) {
        (Basis::Failed(error), _) if !may_be_unreadable => Err(error.clone().into()),
        (Basis::Database, Some(name)) => Ok(file.as_only_tenant(name).view_of_file(name, file.snapshot(), Status::new)),
        _ => Ok(Status::new(&file.snapshot())),
    }
}

pub(super) fn file_reader(context: &Context, silence: Silence) -> FileReader<'_> {
    FileReader { config: context.config(), has_broker: context.broker_setting().is_on(), silence, now: context::now() }
}

/// Renders the status as text.
pub(crate) fn text(status: &Status) -> String {
    let Status { outbox, relay, inbox, config, database, .. } = status;
    let mut lines = vec![headline(status)];
    // Some values come from other programs, so control characters are escaped to protect the terminal.
    let mut line = |name: &str, text: &str| lines.push(format!("  {name:<10} {}", escape_control(text)));
    for (index, text) in status.tenants.iter().flat_map(tenants::status::describe).enumerate() {
        line(if index == 0 { "tenants" } else { "" }, &text);
    }
    if let Some(tenant) = &status.tenant {
        line("tenant", &format!("{}, {}", tenant.name, tenant.state));
    }
    if status.nats.enabled {
        line("nats", &nats(status));
    }
    let OutboxCounts { pending, pending_bytes, failed, held_aggregates: held, .. } = outbox.counts;
    let size = if pending_bytes == 0 { String::new() } else { format!(" ({})", bytes(pending_bytes)) };
    let due = duration(outbox.counts.oldest_pending_age_seconds);
    let published = outbox.published;
    line("outbox", &format!("{pending} pending{size}, oldest due {due}; {failed} failed; {published} published"));
    if status.nats.enabled {
        let parked = outbox.parked_aggregates;
        line(
            "aggregates",
            &format!(
                "{held} blocked by a failed event; {parked} waiting to retry an event that NATS rejected or did not \
                 answer"
            ),
        );
    }
    for parked in outbox.parked.iter().take(5) {
        line("", &format!("{}: {}", parked.aggregate, parked.reason));
    }
    let leased = if status.nats.enabled { format!("{} leased", relay.leased) } else { String::new() };
    let rate = format!("{:.1} events/s", status.rates.published_per_second);
    line("relay", &join(&[&relay.role.to_string(), &leased, &rate, relay.rate_limit.as_deref().unwrap_or_default()]));
    if !relay.twin.is_empty() {
        let twin = &relay.twin;
        line(
            "",
            &format!(
                "a daemon on {twin} publishes under the same source, so one database is probably a copy of the other; \
                 give the copy its own `source`"
            ),
        );
    }
    for webhook in &status.webhooks {
        line("webhook", &webhooks::summary(webhook));
        for detail in &webhooks::details(webhook) {
            line("", detail);
        }
    }
    let connected = match (inbox.connected, inbox.durables.is_empty()) {
        (true, _) => "connected",
        (false, true) => "off",
        (false, false) => "not connected",
    };
    let InboxCounts { processed, duplicates, stale, missed, dead, emptied, skipped } = inbox.counts;
    let summary = format!("{processed} processed, {}, {dead} dead", count(duplicates, "duplicate"));
    let emptied = count_if_nonzero(emptied, "of them stored without content");
    let stale = count_if_nonzero(stale, "stale");
    let missed = count_if_nonzero(missed, "removed from the stream before they were received");
    let own = count_if_nonzero(skipped.own, "skipped as our own");
    let unmatched = count_if_nonzero(skipped.unmatched, "skipped as unmatched");
    let is_single = status.tenants.is_none() && status.tenant.is_none();
    let can_have_inbox = status.nats.enabled && is_single;
    if can_have_inbox || !inbox.durables.is_empty() {
        let lag = describe_lag(inbox.durables.iter().map(|durable| &durable.consumer));
        line("inbox", &join(&[connected, &inbox.reason, &lag, &summary, &emptied, &stale, &missed, &own, &unmatched]));
    }
    if !inbox.hint.is_empty() {
        line("", &inbox.hint);
    }
    for DurableStatus { counts, consumer } in &inbox.durables {
        if inbox.durables.len() > 1 || !consumer.trouble.is_empty() || consumer.to_post > 0 {
            let DurableCounts { durable, settled_seq, inbox: InboxCounts { processed, dead, .. }, .. } = counts;
            let summary = format!("{durable}: {processed} processed, {dead} dead, acknowledged up to {settled_seq}");
            let waiting = count_if_nonzero(consumer.waiting_events(&inbox.waiting), "waiting");
            let to_post = count_if_nonzero(consumer.to_post, "queued for HTTP delivery");
            // The database keeps the position of a durable that has been replaced, but no consumer runs for it.
            let is_unused = status.pid.is_some() && *consumer == ConsumerStatus::default();
            let unused = if is_unused { "not in use" } else { "" };
            let lag = if inbox.durables.len() > 1 { describe_lag([consumer]) } else { String::new() };
            line("", &join(&[&summary, unused, &lag, &waiting, &to_post, &consumer.trouble]));
        }
    }
    for DurableStatus { counts, .. } in &inbox.durables {
        if let Some(replay) = &counts.replay {
            line("replay", &format!("{}: {}", counts.durable, describe_replay(replay)));
        }
    }
    if inbox.waiting.events > 0 {
        let age = inbox.waiting.oldest_age_seconds.map(|age| format!("the oldest for {}", duration(age)));
        let summary = join(&[&count(inbox.waiting.events, "inbound event"), &age.unwrap_or_default()]);
        line("waiting", &format!("{summary}; see `{}`", suggest!(InboxList)));
    }
    for (index, text) in status.copy.iter().flat_map(|tables| copy::lines(tables)).enumerate() {
        line(if index == 0 { "copy" } else { "" }, &text);
    }
    if let Some(until) = &status.paused_until {
        line("paused", &format!("until {until}"));
    }
    let generation = format!("generation {}", config.generation);
    let last_reload = format!("last reload {}", config.last_reload);
    // The reasons for a rejection are listed with the problems.
    let is_listed = status.troubles.iter().any(|problem| problem.about == ProblemTopic::Reload);
    line("config", &join(&[&generation, &last_reload, if is_listed { "" } else { &config.last_reload_message }]));
    line("http", describe_listener(&status.http));
    line("socket", describe_listener(&status.admin));
    let size = bytes(database.sizes.bytes);
    let wal = format!("write-ahead log {}", bytes(database.sizes.wal_bytes));
    let free = database.sizes.disk_free_bytes.map_or(String::new(), |free| format!("{} free on disk", bytes(free)));
    line("database", &join(&[&database.path, &size, &wal, &free]));
    if database.locked_seconds > 0.0 {
        let by = if database.problems.locked_by.is_empty() { "another process" } else { &database.problems.locked_by };
        line("locked", &format!("by {by} for {}", duration(database.locked_seconds)));
    }
    for problem in
        [&database.problems.unwritable, &database.problems.wal_kept].into_iter().filter(|text| !text.is_empty())
    {
        line("disk", problem);
    }
    if let Some(left) = database.disk_full_in_seconds {
        line("disk", &format!("full in {} at the current rate of growth", duration(left)));
    }
    for (name, text) in capture::lines(status) {
        line(name, &text);
    }
    for stuck in &status.stuck {
        line("stuck", stuck);
    }
    if !status.last_error.is_empty() {
        line("last error", &status.last_error);
    }
    lines.push(String::new());
    lines.join("\n")
}

fn headline(status: &Status) -> String {
    let state = match (status.state, status.pid) {
        // The JSON has one value for both, but only a daemon that has replied can have reported corruption.
        (DaemonState::Halted, None) => "not responding".to_owned(),
        (state, _) => state.to_string(),
    };
    let mut line = format!("outboxd {} {state}", status.version);
    if let (Some(pid), Some(since)) = (status.pid, &status.started_at) {
        let uptime = duration(status.uptime_seconds);
        // "paused for 3h" would be read as the length of the pause.
        let uptime = if status.state == DaemonState::Running {
            format!(" for {uptime}")
        } else {
            format!(", started {uptime} ago")
        };
        line.push_str(&format!("{uptime} (since {since}, pid {pid})"));
    }
    let doing = match status.pid {
        None => status.doing.clone(),
        Some(_) if status.troubles.is_empty() => describe_activity(status),
        // The problems say more.
        Some(_) => String::new(),
    };
    if !doing.is_empty() {
        line.push_str(&format!("\n  {}", escape_control(&doing)));
    }
    line.extend(status.troubles.iter().map(describe_problem));
    line
}

/// Says what a running daemon is doing, without the state that the headline shows.
fn describe_activity(status: &Status) -> String {
    let mut parts = vec![status.activity().to_string()];
    if !status.has_statistics() {
        parts.push(format!("statistics are unavailable: {}", status.last_error));
    }
    parts.retain(|text| !text.is_empty());
    parts.join("; ")
}

/// Renders a problem on a new line. Its items, if it has any, follow on lines of their own.
fn describe_problem(StatusProblem { level, text, detail, items, advice, .. }: &StatusProblem) -> String {
    let mark = if *level == ProblemLevel::Fail { "!!" } else { "!" };
    let mut lines = format!("\n  {mark:<2} {}", escape_control(text));
    if !items.is_empty() {
        lines.extend(items.iter().map(|item| format!("\n       - {}", escape_control(item))));
        lines.push_str(&format!("\n     {}", escape_control(advice)));
    } else if !detail.is_empty() {
        lines.push_str(&format!(": {}", escape_control(detail)));
    }
    lines
}

fn nats(status: &Status) -> String {
    let nats = &status.nats;
    let state = match (nats.connected, nats.reason.is_empty()) {
        (true, true) => "connected",
        (true, false) => "connected, cannot publish",
        (false, _) if nats.connecting => return "connecting".into(),
        (false, _) => "not connected",
    };
    let since = nats.since.as_deref().map_or(String::new(), |since| format!(" since {since}"));
    let state = format!("{state}{since}");
    join(&[&state, &nats.reason, &nats.server, &count(nats.reconnects, "reconnect")])
}

fn describe_listener(listener: &ListenerStatus) -> &str {
    match (listener.listen.as_str(), listener.problem.as_str()) {
        ("", "") => "off",
        ("", problem) => problem,
        (listen, _) => listen,
    }
}

/// Joins the non-empty parts with commas.
fn join(parts: &[&str]) -> String {
    let present: Vec<&str> = parts.iter().copied().filter(|part| !part.is_empty()).collect();
    present.join(", ")
}

/// Formats a number with its label, or returns an empty string if it is zero.
fn count_if_nonzero(number: u64, label: &str) -> String {
    if number == 0 { String::new() } else { format!("{number} {label}") }
}

/// Describes how far the running consumers are behind their streams together. It is empty if they have caught up.
fn describe_lag<'a>(consumers: impl IntoIterator<Item = &'a ConsumerStatus>) -> String {
    let running = consumers.into_iter().filter(|consumer| **consumer != ConsumerStatus::default());
    match running.map(|consumer| consumer.lag).sum() {
        None => "lag unknown".into(),
        Some(0) => String::new(),
        Some(lag) => format!("{} behind", count(lag, "message")),
    }
}

fn describe_replay(replay: &ReplayStatus) -> String {
    let ReplayStatus { selection, first_seq, replayed_seq, end_seq, events, interrupted, .. } = replay;
    let before = first_seq.saturating_sub(1);
    let percent = 100 * replayed_seq.saturating_sub(before) / end_seq.saturating_sub(before).max(1);
    let state = if interrupted.is_empty() { "new events wait" } else { "interrupted" };
    format!(
        "{selection}, {percent} % (sequence {replayed_seq} of {end_seq}), {} so far; {state}",
        count(*events, "event")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::document::ParkedStatus;
    use crate::telemetry::shared_status::{DatabasePhase, LastReload, LiveStatus, RelayRole};
    use outboxd_admin::reports::statistics::{DatabaseStats, OutboxCounts};
    use outboxd_relay::publisher::batch_tuner::PublishMode;

    #[test]
    fn running_daemon_is_rendered() {
        let mut live = LiveStatus::healthy_leader();
        live.process.started_at = 1_800_000_000_000;
        live.process.nats.server = "nats-server 2.15.1".into();
        live.process.config.generation = 2;
        live.process.config.last_reload = LastReload::Ok;
        live.process.http.listen = "127.0.0.1:8787".into();
        live.database.publish_mode = Some(PublishMode::Pipelined);
        let mut stats = DatabaseStats { path: "/srv/app.db".into(), published: 5_000, ..DatabaseStats::default() };
        stats.counts.outbox = OutboxCounts { pending: 12, oldest_pending_age_seconds: 0.25, ..Default::default() };
        stats.counts.leased = 24;
        stats.sizes.bytes = 1_572_864;
        let text = text(&Status::running(&live, &stats, 1_800_000_200_000));
        let expected = [
            "running for 3m 20s (since 2027-01-15T08:00:00.000Z, pid ",
            "nats       connected, nats-server 2.15.1, 0 reconnects",
            "outbox     12 pending, oldest due 250ms; 0 failed; 5000 published",
            "relay      active, 24 leased, 0.0 events/s\n",
            "config     generation 2, last reload ok",
            "http       127.0.0.1:8787",
            "database   /srv/app.db, 1.5 MiB, write-ahead log 0 B",
        ];
        for part in expected {
            assert!(text.contains(part), "no {part:?} in\n{text}");
        }
        assert!(!text.contains("paused") && !text.contains("stuck") && !text.contains(" locked"), "{text}");
    }

    #[test]
    fn relay_line_has_the_rate_limit_and_only_the_json_has_the_publishing_mode() {
        let mut live = LiveStatus::healthy_leader();
        live.database.publish_mode = Some(PublishMode::BatchPerAggregate);
        live.database.rate_limit = Some("at most 20 events per second".into());
        let json = serde_json::json!(Status::running(&live, &DatabaseStats::default(), 0));
        assert_eq!(json["relay"]["path"], "pipelined + atomic runs, at most 20 events per second");
        let text = text(&serde_json::from_value(json).unwrap());
        assert!(text.contains("0.0 events/s, at most 20 events per second\n"), "{text}");
    }

    #[test]
    fn headline_says_what_the_daemon_says_after_its_state() {
        let mut live = LiveStatus::healthy_leader();
        live.database.relay_role = RelayRole::Standby;
        let stats = DatabaseStats { path: "app.db".into(), ..DatabaseStats::default() };
        let mut status = Status::running(&live, &stats, 0);
        let activity = "connected to NATS; standing by while another daemon publishes from this database";
        assert_eq!(status.doing, format!("running; {activity}"));
        assert!(headline(&status).ends_with(&format!(")\n  {activity}")), "{}", headline(&status));

        status.database = Default::default();
        status.last_error = "it is locked".into();
        assert!(headline(&status).ends_with("database; statistics are unavailable: it is locked"));
    }

    #[test]
    fn durable_without_a_consumer_is_marked() {
        let mut live = LiveStatus::healthy_leader();
        let consumer = ConsumerStatus { durable: "new".into(), connected: true, lag: Some(0), ..Default::default() };
        live.database.inboxes = vec![consumer];
        let mut stats = DatabaseStats::default();
        let counts = |name: &str| DurableCounts { durable: name.into(), ..DurableCounts::default() };
        stats.counts.durables = vec![counts("new"), counts("old")];
        let text = text(&Status::running(&live, &stats, 0));
        assert!(text.contains("new: 0 processed, 0 dead, acknowledged up to 0\n"), "{text}");
        assert!(text.contains("old: 0 processed, 0 dead, acknowledged up to 0, not in use\n"), "{text}");
    }

    #[test]
    fn problems_come_first_and_uptime_is_not_shown_as_pause_length() {
        let mut live = LiveStatus::healthy_leader();
        live.database.phase = DatabasePhase::Paused;
        live.process.started_at = 1_000;
        live.process.nats.connected = false;
        live.process.nats.reason = "connection refused".into();
        live.process.nats_since = Some(1_800_000_000_000);
        let mut stats = DatabaseStats::default();
        stats.counts.outbox.failed = 1;
        stats.counts.paused_until = Some(1_800_000_060_000);
        let text = text(&Status::running(&live, &stats, 1_800_000_000_000));
        let first: Vec<&str> = text.lines().take(4).collect();
        assert!(first[0].contains(" paused, started ") && first[0].contains(" ago (since "), "{text}");
        assert!(first[1].starts_with("  !! NATS is unreachable: Since 2027-01-15T08:00:00.000Z. "), "{text}");
        assert_eq!(
            first[2],
            "  !! 1 event failed: No other events are blocked. `outboxd events list --status failed` shows the reasons. \
             Fix the cause, then run `outboxd events retry ID`."
        );
        assert_eq!(first[3], "  !  Publishing is paused: Until 2027-01-15T08:01:00.000Z.");
        assert!(text.contains("nats       not connected since 2027-01-15T08:00:00.000Z, connection refused"), "{text}");
        assert!(text.contains("paused     until 2027-01-15T08:01:00.000Z"), "{text}");
    }

    #[test]
    fn problems_get_their_own_lines_with_control_characters_escaped() {
        let mut status = Status::stopped(&DatabaseStats::default(), "");
        status.stuck = vec!["loop writer has not been running".into()];
        status.last_error = "a\u{1b}[2Jb".into();
        status.http.problem = "cannot listen on 127.0.0.1:80: permission denied".into();
        status.outbox.parked =
            vec![ParkedStatus { aggregate: "asset/1".into(), since: None, reason: "no permission".into() }];
        let text = text(&status);
        for part in
            ["stuck      loop writer has not been running", "http       cannot listen", "asset/1: no permission"]
        {
            assert!(text.contains(part), "no {part:?} in\n{text}");
        }
        assert!(!text.contains('\u{1b}'));
    }
}
