//! `status`: from the daemon where one answers, else from the database alone.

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

/// Time between two looks of `--watch`.
const PACE: Duration = Duration::from_secs(2);

/// Tables whose withheld columns the text lists; the JSON has all of them.
const WITHHELD_SHOWN: usize = 5;

/// Prints the status once, or again and again until it is interrupted. Exit 0 in every state.
pub fn status(context: &Context, json: bool, watch: bool) -> Result<Exit, CliError> {
    loop {
        let (status, whole) = read(context)?;
        if watch && !json && std::io::stdout().is_terminal() {
            // home, and erase what is below
            render::text("\u{1b}[H\u{1b}[J")?;
        }
        let exit = match (json, watch) {
            (true, false) => render::json(&whole)?,
            (true, true) => render::text(&format!("{whole}\n"))?,
            (false, _) => render::text(&text(&status))?,
        };
        if !watch {
            return Ok(exit);
        }
        std::thread::sleep(PACE);
    }
}

/// One line for a probe: what the daemon does, or why it should be started again. Exit 0 or 69.
pub fn check(context: &Context, json: bool) -> Result<Exit, CliError> {
    let silent = |doing: String| Health { alive: false, doing, stuck: vec![] };
    let health = match context.ask(&Request::Health) {
        Answer::Replied(reply) => context::parsed(context::result(reply)?.1)?,
        Answer::Absent => silent(format!("no daemon runs on {}", context.database().display())),
        Answer::Forbidden(fault) | Answer::Silent(fault) | Answer::Unknown(fault) => silent(fault.what),
    };
    let why = health.stuck.first().unwrap_or(&health.doing);
    let line = if json { serde_json::json!(health).to_string() } else { visible(why) };
    render::with_exit(render::text(&format!("{line}\n")), if health.alive { Exit::Ok } else { Exit::Unavailable })
}

/// The status, and all that the daemon said of it: one of another version may say more.
fn read(context: &Context) -> Result<(Status, Value), CliError> {
    let (state, why) = match context.ask(&Request::Status) {
        Answer::Replied(reply) => {
            let (_, whole) = context::result(reply)?;
            let status = serde_json::from_value(whole.clone())
                .map_err(|e| CliError::internal(format!("the daemon's status is not understood: {e}")))?;
            return Ok((status, whole));
        }
        Answer::Absent => ("stopped", "no daemon runs".to_owned()),
        Answer::Forbidden(fault) => ("running", fault.what),
        Answer::Silent(fault) | Answer::Unknown(fault) => ("halted", fault.what),
    };
    if let Err(request) = lock::check(context.database()) {
        // Opening the database could get in the way of the migration.
        let mut status = Status::stopped(&Figures::default(), &context.config().http.listen);
        (status.state, status.doing) = (State::Maintenance.as_str().into(), format!("{why}; no figures: {request}"));
        status.troubles = trouble::find(&status);
        let whole = serde_json::json!(status);
        return Ok((status, whole));
    }
    let figures = figures::from_file(context.database(), context::now())?;
    let mut status = Status::stopped(&figures, &context.config().http.listen);
    (status.state, status.doing) = (state.into(), format!("{why}; figures are from the database"));
    let whole = serde_json::json!(status);
    Ok((status, whole))
}

/// The status for people.
pub fn text(status: &Status) -> String {
    let Status { outbox, relay, inbox, config, database, .. } = status;
    let mut lines = vec![headline(status)];
    // some of it was written by others, and must not steer the terminal
    let mut line = |name: &str, text: &str| lines.push(format!("  {name:<10} {}", visible(text)));
    line("nats", &nats(status));
    let OutboxCounts { pending, pending_bytes, failed, held_aggregates: held, .. } = outbox.counts;
    let size = if pending_bytes == 0 { String::new() } else { format!(" ({})", bytes(pending_bytes)) };
    let (due, published) = (span(outbox.counts.oldest_pending_age_seconds), outbox.published);
    line("outbox", &format!("{pending} pending{size}, oldest due {due}; {failed} failed; {published} published"));
    let parked = outbox.parked_aggregates;
    line("aggregates", &format!("{held} held behind a failed event; {parked} parked by their subject"));
    for parked in outbox.parked.iter().take(5) {
        line("", &format!("{}: {}", parked.aggregate, parked.reason));
    }
    let leased = format!("{} leased", relay.leased);
    let rate = format!("{:.1} events/s", status.rates.published_per_second);
    line("relay", &join(&[&relay.role, &leased, &rate, &relay.path]));
    if !relay.twin.is_empty() {
        let twin = &relay.twin;
        line("", &format!("a relay on {twin} publishes under the same source: give the copy a `source` of its own"));
    }
    let connected = match (inbox.connected, inbox.durables.is_empty()) {
        (true, _) => "connected",
        (false, true) => "off",
        (false, false) => "not connected",
    };
    let InboxCounts { processed, duplicates, stale, missed, dead, emptied } = inbox.counts;
    let figures = format!("{processed} processed, {duplicates} duplicates, {dead} dead");
    let emptied = some(emptied, "of them without their content");
    let stale = some(stale, "stale");
    let missed = some(missed, "dropped by the stream before they were seen");
    line("inbox", &join(&[connected, &inbox.reason, &figures, &emptied, &stale, &missed]));
    for Durable { counts, facts } in &inbox.durables {
        if inbox.durables.len() > 1 || !facts.trouble.is_empty() || facts.to_post > 0 {
            let DurableCounts { durable, settled_seq, inbox: InboxCounts { processed, dead, .. }, .. } = counts;
            let figures = format!("{durable}: {processed} processed, {dead} dead, settled to {settled_seq}");
            let (waiting, to_post) = (some(facts.waiting, "waiting"), some(facts.to_post, "to be posted"));
            line("", &join(&[&figures, &waiting, &to_post, &facts.trouble]));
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
    let log = format!("write-ahead log {}", bytes(database.sizes.wal_bytes));
    let free = database.sizes.disk_free_bytes.map_or(String::new(), |free| format!("{} free on its disk", bytes(free)));
    line("database", &join(&[&database.path, &size, &log, &free]));
    if database.locked_seconds > 0.0 {
        let by = if database.facts.locked_by.is_empty() { "another process" } else { &database.facts.locked_by };
        line("locked", &format!("by {by} for {}", span(database.locked_seconds)));
    }
    for trouble in [&database.facts.unwritable, &database.facts.wal_kept].into_iter().filter(|text| !text.is_empty()) {
        line("disk", trouble);
    }
    if let Some(left) = database.disk_full_in_seconds {
        line("disk", &format!("full in {} if it goes on filling up as it does now", span(left)));
    }
    let CaptureStatus { missed, withheld } = &status.capture;
    // A recent gap is among the troubles already.
    if !missed.is_empty() && !database.facts.uncaptured.contains(BACKFILL_MISSED) {
        line("missed", &format!("changes of {} may have no event; run `{BACKFILL_MISSED}`", abridged(missed)));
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
        let runs = span(status.uptime_seconds);
        // since when it is paused is another matter
        let runs = if status.state == "running" { format!(" for {runs}") } else { format!(", started {runs} ago") };
        line.push_str(&format!("{runs} (since {since}, pid {pid})"));
    }
    // what it does begins with its state where the daemon says it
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

/// The parts that there are.
fn join(parts: &[&str]) -> String {
    let there: Vec<&str> = parts.iter().copied().filter(|part| !part.is_empty()).collect();
    there.join(", ")
}

/// A figure that is told only where there is one.
fn some(number: u64, what: &str) -> String {
    if number == 0 { String::new() } else { format!("{number} {what}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::status::Parked;
    use crate::telemetry::board::{Config, Facts, Nats, State};
    use outboxd_core::outbox::figures::{Figures, OutboxCounts};

    #[test]
    fn a_running_daemon_reads_well() {
        let facts = Facts {
            state: State::Running,
            started_at: 1_800_000_000_000,
            nats: Nats { connected: true, server: "nats-server 2.15.1".into(), ..Nats::default() },
            relay_role: "active".into(),
            relay_path: "pipelined".into(),
            config: Config { generation: 2, last_reload: "ok".into(), ..Config::default() },
            http: Listener { listen: "127.0.0.1:8787".into(), problem: String::new() },
            ..Facts::default()
        };
        let mut figures = Figures { path: "/srv/app.db".into(), published: 5_000, ..Figures::default() };
        figures.counts.outbox = OutboxCounts { pending: 12, oldest_pending_age_seconds: 0.25, ..Default::default() };
        figures.counts.leased = 24;
        figures.sizes.bytes = 1_572_864;
        let text = text(&Status::running(&facts, &figures, vec![], 1_800_000_200_000));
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
    fn the_worst_comes_first_and_a_pause_is_not_as_old_as_the_daemon() {
        let mut facts =
            Facts { state: State::Paused, started_at: 1_000, relay_role: "active".into(), ..Facts::default() };
        facts.nats.reason = "connection refused".into();
        facts.nats.since = Some(outboxd_core::time::rfc3339(1_800_000_000_000));
        let mut figures = Figures::default();
        figures.counts.outbox.failed = 1;
        figures.counts.paused_until = Some(1_800_000_060_000);
        let text = text(&Status::running(&facts, &figures, vec![], 1_800_000_000_000));
        let first: Vec<&str> = text.lines().take(4).collect();
        assert!(first[0].contains(" paused, started ") && first[0].contains(" ago (since "), "{text}");
        assert!(first[1].starts_with("  !! NATS is unreachable: Since 2027-01-15T08:00:00.000Z. "), "{text}");
        assert_eq!(first[2], "  !! 1 event failed: Nothing waits for them.");
        assert_eq!(first[3], "  !  Publishing is paused: Until 2027-01-15T08:01:00.000Z.");
        assert!(text.contains("nats       not connected since 2027-01-15T08:00:00.000Z, connection refused"), "{text}");
        assert!(text.contains("paused     until 2027-01-15T08:01:00.000Z"), "{text}");
    }

    #[test]
    fn trouble_has_lines_of_its_own_and_cannot_steer_the_terminal() {
        let mut status = Status::stopped(&Figures::default(), "");
        status.stuck = vec!["loop writer is gone".into()];
        status.last_error = "a\u{1b}[2Jb".into();
        status.http.problem = "cannot listen on 127.0.0.1:80: permission denied".into();
        status.outbox.parked =
            vec![Parked { aggregate: "asset/1".into(), since: None, reason: "no permission".into() }];
        let text = text(&status);
        for part in ["stuck      loop writer is gone", "http       cannot listen", "asset/1: no permission"] {
            assert!(text.contains(part), "no {part:?} in\n{text}");
        }
        assert!(!text.contains('\u{1b}'));
    }
}
