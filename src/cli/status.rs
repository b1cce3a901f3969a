//! The `status` command. It asks the daemon, and falls back to reading the database if no daemon replies.

use std::io::IsTerminal;
use std::time::Duration;

use serde_json::Value;

use crate::admin::client::Answer;
use crate::admin::protocol::Request;
use crate::admin::status::{BACKFILL_MISSED, CaptureStatus, Durable, Status, WithheldColumns};
use crate::admin::trouble::{self, Level, Trouble};
use crate::admin::{Health, figures};
use crate::cli::context::{self, Context};
use crate::cli::error::{CliError, Exit};
use crate::cli::render::{self, bytes, span, visible};
use crate::telemetry::board::{Listener, State};
use crate::telemetry::words::{abridged, count};
use outboxd_core::maintenance::lock;
use outboxd_core::outbox::figures::{DurableCounts, Figures, InboxCounts, OutboxCounts};

/// The refresh interval of `--watch`.
const PACE: Duration = Duration::from_secs(2);

/// How many tables with withheld columns the text output lists. The JSON output has all of them.
const WITHHELD_SHOWN: usize = 5;

/// Prints the status once or, with `watch`, repeatedly until interrupted. The exit code is 0 in every state.
pub fn status(context: &Context, json: bool, watch: bool) -> Result<Exit, CliError> {
    loop {
        let (status, raw) = read(context)?;
        if watch && !json && std::io::stdout().is_terminal() {
            // Move the cursor home and clear the screen.
            render::text("\u{1b}[H\u{1b}[J")?;
        }
        let exit = match (json, watch) {
            (true, false) => render::json(&raw)?,
            (true, true) => render::text(&format!("{raw}\n"))?,
            (false, _) => render::text(&text(&status))?,
        };
        if !watch {
            return Ok(exit);
        }
        std::thread::sleep(PACE);
    }
}

/// Prints one line for a liveness probe: what the daemon is doing, or why it should be restarted. Exits with 0 or 69.
pub fn check(context: &Context, json: bool) -> Result<Exit, CliError> {
    let not_alive = |doing: String| Health { alive: false, doing, stuck: vec![] };
    let health = match context.ask(&Request::Health) {
        Answer::Replied(reply) => context::parsed(context::result(reply)?.1)?,
        Answer::Absent => not_alive(format!("no daemon is running on {}", context.database().display())),
        Answer::Forbidden(fault) | Answer::Silent(fault) | Answer::Unknown(fault) => not_alive(fault.what),
    };
    let why = health.stuck.first().unwrap_or(&health.doing);
    let line = if json { serde_json::json!(health).to_string() } else { visible(why) };
    render::with_exit(render::text(&format!("{line}\n")), if health.alive { Exit::Ok } else { Exit::Unavailable })
}

/// Returns the status together with its raw JSON, which may have more fields if the daemon is a different version.
fn read(context: &Context) -> Result<(Status, Value), CliError> {
    let (state, why) = match context.ask(&Request::Status) {
        Answer::Replied(reply) => {
            let (_, raw) = context::result(reply)?;
            let status = serde_json::from_value(raw.clone())
                .map_err(|e| CliError::internal(format!("cannot parse the daemon's status: {e}")))?;
            return Ok((status, raw));
        }
        Answer::Absent => ("stopped", "no daemon is running".to_owned()),
        Answer::Forbidden(fault) => ("running", fault.what),
        Answer::Silent(fault) | Answer::Unknown(fault) => ("halted", fault.what),
    };
    if let Err(request) = lock::check(context.database()) {
        // Opening the database could get in the way of the migration.
        let mut status = Status::stopped(&Figures::default(), &context.config().http.listen);
        (status.state, status.doing) =
            (State::Maintenance.as_str().into(), format!("{why}; statistics are unavailable: {request}"));
        status.troubles = trouble::find(&status);
        let raw = serde_json::json!(status);
        return Ok((status, raw));
    }
    let stats = figures::from_file(context.database(), context::now())?;
    let mut status = Status::stopped(&stats, &context.config().http.listen);
    (status.state, status.doing) = (state.into(), format!("{why}; statistics are read from the database"));
    let raw = serde_json::json!(status);
    Ok((status, raw))
}

/// Renders the status as text.
pub fn text(status: &Status) -> String {
    let Status { outbox, relay, inbox, config, database, .. } = status;
    let mut lines = vec![headline(status)];
    // Some values come from other programs, so control characters are escaped to protect the terminal.
    let mut line = |name: &str, text: &str| lines.push(format!("  {name:<10} {}", visible(text)));
    line("nats", &nats(status));
    let OutboxCounts { pending, pending_bytes, failed, held_aggregates: held, .. } = outbox.counts;
    let size = if pending_bytes == 0 { String::new() } else { format!(" ({})", bytes(pending_bytes)) };
    let (due, published) = (span(outbox.counts.oldest_pending_age_seconds), outbox.published);
    line("outbox", &format!("{pending} pending{size}, oldest due {due}; {failed} failed; {published} published"));
    let parked = outbox.parked_aggregates;
    line(
        "aggregates",
        &format!("{held} blocked by a failed event; {parked} waiting to retry a rejected or unanswered subject"),
    );
    for parked in outbox.parked.iter().take(5) {
        line("", &format!("{}: {}", parked.aggregate, parked.reason));
    }
    let leased = format!("{} leased", relay.leased);
    let rate = format!("{:.1} events/s", status.rates.published_per_second);
    line("relay", &join(&[&relay.role, &leased, &rate, &relay.path]));
    if !relay.twin.is_empty() {
        let twin = &relay.twin;
        line("", &format!("a relay on {twin} publishes under the same source; give the copy its own `source`"));
    }
    let connected = match (inbox.connected, inbox.durables.is_empty()) {
        (true, _) => "connected",
        (false, true) => "off",
        (false, false) => "not connected",
    };
    let InboxCounts { processed, duplicates, stale, missed, dead, emptied } = inbox.counts;
    let summary = format!("{processed} processed, {duplicates} duplicates, {dead} dead");
    let emptied = some(emptied, "of them stored without content");
    let stale = some(stale, "stale");
    let missed = some(missed, "removed from the stream before they were received");
    line("inbox", &join(&[connected, &inbox.reason, &summary, &emptied, &stale, &missed]));
    for Durable { counts, facts } in &inbox.durables {
        if inbox.durables.len() > 1 || !facts.trouble.is_empty() || facts.to_post > 0 {
            let DurableCounts { durable, settled_seq, inbox: InboxCounts { processed, dead, .. }, .. } = counts;
            let summary = format!("{durable}: {processed} processed, {dead} dead, acknowledged up to {settled_seq}");
            let (waiting, to_post) = (some(facts.waiting, "waiting"), some(facts.to_post, "queued for HTTP delivery"));
            line("", &join(&[&summary, &waiting, &to_post, &facts.trouble]));
        }
    }
    if let Some(until) = &status.paused_until {
        line("paused", &format!("until {}", until.strip_prefix("until ").unwrap_or(until)));
    }
    let generation = format!("generation {}", config.generation);
    let last_reload = format!("last reload {}", config.last_reload);
    line("config", &join(&[&generation, &last_reload, &config.last_reload_message]));
    line("http", served(&status.http));
    line("socket", served(&status.admin));
    let size = bytes(database.sizes.bytes);
    let wal = format!("write-ahead log {}", bytes(database.sizes.wal_bytes));
    let free = database.sizes.disk_free_bytes.map_or(String::new(), |free| format!("{} free on disk", bytes(free)));
    line("database", &join(&[&database.path, &size, &wal, &free]));
    if database.locked_seconds > 0.0 {
        let by = if database.facts.locked_by.is_empty() { "another process" } else { &database.facts.locked_by };
        line("locked", &format!("by {by} for {}", span(database.locked_seconds)));
    }
    for problem in [&database.facts.unwritable, &database.facts.wal_kept].into_iter().filter(|text| !text.is_empty()) {
        line("disk", problem);
    }
    if let Some(left) = database.disk_full_in_seconds {
        line("disk", &format!("full in {} at the current rate of growth", span(left)));
    }
    let CaptureStatus { missed, withheld } = &status.capture;
    // A recent gap is already listed among the problems.
    if !missed.is_empty() && !database.facts.uncaptured.contains(BACKFILL_MISSED) {
        line("missed", &format!("changes to {} may have no event; run `{BACKFILL_MISSED}`", abridged(missed)));
    }
    for WithheldColumns { table, columns, include_command, exclude_command } in withheld.iter().take(WITHHELD_SHOWN) {
        line("withheld", &format!("{table}: {} (not published, may hold a secret)", columns.join(", ")));
        line("", &format!("to publish: {include_command}"));
        line("", &format!("to exclude: {exclude_command}"));
    }
    if withheld.len() > WITHHELD_SHOWN {
        let others = count((withheld.len() - WITHHELD_SHOWN) as u64, "more table");
        line("withheld", &format!("columns of {others}; see `outboxd capture list`"));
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
    let mut line = format!("outboxd {} {}", status.version, status.state);
    if let (Some(pid), Some(since)) = (status.pid, &status.started_at) {
        let uptime = span(status.uptime_seconds);
        // "paused for 3h" would be read as the length of the pause.
        let uptime =
            if status.state == "running" { format!(" for {uptime}") } else { format!(", started {uptime} ago") };
        line.push_str(&format!("{uptime} (since {since}, pid {pid})"));
    }
    // A description from the daemon starts with the state, which the headline already shows.
    let doing = status.doing.strip_prefix(&status.state).unwrap_or(&status.doing).trim_start_matches("; ");
    if !doing.is_empty() && (status.troubles.is_empty() || status.pid.is_none()) {
        line.push_str(&format!("\n  {}", visible(doing)));
    }
    for Trouble { level, text, detail, .. } in &status.troubles {
        let mark = if *level == Level::Fail { "!!" } else { "!" };
        let colon = if detail.is_empty() { "" } else { ": " };
        line.push_str(&format!("\n  {mark:<2} {}{colon}{}", visible(text), visible(detail)));
    }
    line
}

fn nats(status: &Status) -> String {
    let nats = &status.nats;
    let state = match (nats.connected, nats.reason.is_empty()) {
        (true, true) => "connected",
        (true, false) => "connected, cannot publish",
        (false, _) => "not connected",
    };
    let since = nats.since.as_deref().map_or(String::new(), |since| format!(" since {since}"));
    let state = format!("{state}{since}");
    join(&[&state, &nats.reason, &nats.server, &format!("{} reconnects", nats.reconnects)])
}

fn served(listener: &Listener) -> &str {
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
fn some(number: u64, label: &str) -> String {
    if number == 0 { String::new() } else { format!("{number} {label}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::status::Parked;
    use crate::telemetry::board::{Config, Facts, Nats, State};
    use outboxd_core::outbox::figures::{Figures, OutboxCounts};

    #[test]
    fn running_daemon_is_rendered() {
        let live = Facts {
            state: State::Running,
            started_at: 1_800_000_000_000,
            nats: Nats { connected: true, server: "nats-server 2.15.1".into(), ..Nats::default() },
            relay_role: "active".into(),
            relay_path: "pipelined".into(),
            config: Config { generation: 2, last_reload: "ok".into(), ..Config::default() },
            http: Listener { listen: "127.0.0.1:8787".into(), problem: String::new() },
            ..Facts::default()
        };
        let mut stats = Figures { path: "/srv/app.db".into(), published: 5_000, ..Figures::default() };
        stats.counts.outbox = OutboxCounts { pending: 12, oldest_pending_age_seconds: 0.25, ..Default::default() };
        stats.counts.leased = 24;
        stats.sizes.bytes = 1_572_864;
        let text = text(&Status::running(&live, &stats, vec![], 1_800_000_200_000));
        let expected = [
            "running for 3m 20s (since 2027-01-15T08:00:00.000Z, pid ",
            "nats       connected, nats-server 2.15.1, 0 reconnects",
            "outbox     12 pending, oldest due 250ms; 0 failed; 5000 published",
            "relay      active, 24 leased, 0.0 events/s, pipelined",
            "config     generation 2, last reload ok",
            "http       127.0.0.1:8787",
            "database   /srv/app.db, 1.5 MiB, write-ahead log 0 B",
        ];
        for part in expected {
            assert!(text.contains(part), "no {part:?} in\n{text}");
        }
        assert!(!text.contains("paused") && !text.contains("stuck") && !text.contains("locked"), "{text}");
    }

    #[test]
    fn problems_come_first_and_uptime_is_not_shown_as_pause_length() {
        let mut live =
            Facts { state: State::Paused, started_at: 1_000, relay_role: "active".into(), ..Facts::default() };
        live.nats.reason = "connection refused".into();
        live.nats.since = Some(outboxd_core::time::rfc3339(1_800_000_000_000));
        let mut stats = Figures::default();
        stats.counts.outbox.failed = 1;
        stats.counts.paused_until = Some(1_800_000_060_000);
        let text = text(&Status::running(&live, &stats, vec![], 1_800_000_000_000));
        let first: Vec<&str> = text.lines().take(4).collect();
        assert!(first[0].contains(" paused, started ") && first[0].contains(" ago (since "), "{text}");
        assert!(first[1].starts_with("  !! NATS is unreachable: Since 2027-01-15T08:00:00.000Z. "), "{text}");
        assert_eq!(first[2], "  !! 1 event failed: No other events are blocked.");
        assert_eq!(first[3], "  !  Publishing is paused: Until 2027-01-15T08:01:00.000Z.");
        assert!(text.contains("nats       not connected since 2027-01-15T08:00:00.000Z, connection refused"), "{text}");
        assert!(text.contains("paused     until 2027-01-15T08:01:00.000Z"), "{text}");
    }

    #[test]
    fn problems_get_their_own_lines_with_control_characters_escaped() {
        let mut status = Status::stopped(&Figures::default(), "");
        status.stuck = vec!["loop writer has not been running".into()];
        status.last_error = "a\u{1b}[2Jb".into();
        status.http.problem = "cannot listen on 127.0.0.1:80: permission denied".into();
        status.outbox.parked =
            vec![Parked { aggregate: "asset/1".into(), since: None, reason: "no permission".into() }];
        let text = text(&status);
        for part in
            ["stuck      loop writer has not been running", "http       cannot listen", "asset/1: no permission"]
        {
            assert!(text.contains(part), "no {part:?} in\n{text}");
        }
        assert!(!text.contains('\u{1b}'));
    }
}
