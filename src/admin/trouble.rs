//! What a person should know of a daemon, the worst first: one list for the command line, the dashboard and programs.

use serde::{Deserialize, Serialize};

use crate::admin::status::Status;
use crate::telemetry::board::State;
use crate::telemetry::words::{bytes, count, span};

/// An event that is due for longer, while nothing keeps the relay from publishing.
pub const LATE_SECONDS: f64 = 60.0;

/// A lock that another process holds for longer is no matter of a transaction.
const LOCKED_SECONDS: f64 = 30.0;

/// A weekend: a disk that is full within this time needs somebody now.
const FORESEEN_SECONDS: f64 = 3.0 * 86_400.0;

/// How bad it is, in the words of `doctor`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Somebody has to act, or nothing goes out until it is over.
    Fail,
    #[default]
    Warn,
}

/// One thing that is not as it should be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trouble {
    /// What it is about, for programs: `nats`, `failed`, `disk` ...
    pub about: String,
    pub level: Level,
    pub text: String,
    /// The reason, what follows from it, or what helps; may be empty.
    pub detail: String,
}

/// All of them. What stops everything stands before what stops a part.
pub fn find(status: &Status) -> Vec<Trouble> {
    let mut found = Vec::new();
    let mut add = |about: &str, level, text: String, detail: String| {
        found.push(Trouble { about: about.into(), level, text, detail });
    };
    let Status { outbox, relay, inbox, database, nats, .. } = status;
    let (halted, relays) = (status.state == State::Halted.as_str(), relay.role != "off");
    for stuck in &status.stuck {
        add("stuck", Level::Fail, "A part of the daemon is stuck".into(), stuck.clone());
    }
    if !database.facts.dropped.is_empty() {
        add("dropped", Level::Fail, "Tables of outboxd were dropped".into(), database.facts.dropped.clone());
    }
    if !database.missing.is_empty() {
        let detail =
            format!("{}. The daemon restores them shortly; `outboxd db init` does it at once.", database.missing);
        add("schema", Level::Fail, "Views, triggers or indexes of outboxd are missing".into(), detail);
    }
    if halted {
        add("halted", Level::Fail, "The daemon has stopped working".into(), status.last_error.clone());
    } else if !database.facts.unwritable.is_empty() {
        let detail = format!("{}. Publishing goes on by itself when it can.", database.facts.unwritable);
        add("unwritable", Level::Fail, "The database cannot be written".into(), detail);
    }
    let locked = database.locked_seconds;
    if locked > 1.0 {
        let by = if database.facts.locked_by.is_empty() { "Another program" } else { &database.facts.locked_by };
        let text = format!("{by} has held the write lock for {}", span(locked));
        let level = if locked > LOCKED_SECONDS { Level::Fail } else { Level::Warn };
        add("locked", level, text, "Nobody can write meanwhile; nothing is lost.".into());
    }
    let publishes = nats.connected && nats.reason.is_empty();
    if relays && !halted && !publishes {
        let text = if nats.connected { "NATS is connected, but publishing cannot work" } else { "NATS is unreachable" };
        let since = nats.since.as_ref().map_or(String::new(), |since| format!("Since {since}. "));
        let reason = if nats.reason.is_empty() { String::new() } else { format!(" ({})", nats.reason) };
        let detail = format!("{since}Events are kept and go out in order.{reason}");
        add("nats", Level::Fail, text.into(), detail);
    }
    if let Some(free) = database.sizes.disk_free_bytes.filter(|_| database.sizes.is_disk_low()) {
        let detail = format!("{} are left; a full disk stops the application too.", bytes(free));
        add("disk", Level::Fail, "The disk is nearly full".into(), detail);
    }
    let age = outbox.counts.oldest_pending_age_seconds;
    if !relays && status.state == State::Running.as_str() && age > LATE_SECONDS {
        let text = format!("Events have waited for {}, and this daemon does not publish", span(age));
        add("late", Level::Fail, text, "relay.enabled is false in its configuration.".into());
    }
    let flows = publishes && relay.role == "active" && status.state == State::Running.as_str();
    // parked events are late too, and have their own line
    if flows
        && locked <= 1.0
        && database.facts.unwritable.is_empty()
        && outbox.parked_aggregates == 0
        && age > LATE_SECONDS
    {
        let text = format!("Events are late: the oldest has waited for {}", span(age));
        let limit = relay.path.split(", ").find(|part| part.starts_with("at most "));
        let held = |limit| format!("relay.max_rate lets {limit} pass.");
        add("late", Level::Fail, text, limit.map_or("More comes in than goes out.".into(), held));
    }
    if outbox.counts.failed > 0 {
        let detail = match outbox.counts.held_aggregates {
            0 => "Nothing waits for them.".into(),
            held => format!("Later events of {} wait until you retry or discard.", count(held, "aggregate")),
        };
        add("failed", Level::Fail, format!("{} failed", count(outbox.counts.failed, "event")), detail);
    }
    if status.state == State::Maintenance.as_str() {
        let detail = "Events are kept, and published when `outboxd maintenance` has ended.".into();
        add("maintenance", Level::Warn, "The database is closed for maintenance".into(), detail);
    }
    if status.state == State::Paused.as_str() {
        let detail = match status.paused_until.as_deref() {
            None | Some("until resume") => "Until somebody resumes it.".into(),
            Some(until) => format!("Until {until}."),
        };
        add("paused", Level::Warn, "Publishing is paused".into(), detail);
    }
    if let Some(left) = database.disk_full_in_seconds.filter(|left| *left < FORESEEN_SECONDS) {
        let text = format!("The disk is full in {}", span(left));
        add("disk", Level::Warn, text, "If it goes on filling up as it does now.".into());
    }
    for (about, text, detail) in [
        ("log", "The write-ahead log cannot shrink", &database.facts.wal_kept),
        ("capture", "Changes of a captured table have no event", &database.facts.uncaptured),
        ("capture", "A capture is out of date", &database.facts.capture_drift),
    ] {
        if !detail.is_empty() {
            add(about, Level::Warn, text.into(), detail.clone());
        }
    }
    if !relay.twin.is_empty() {
        let detail = format!("On {}: one of the two is a copy. Give it a `source` of its own.", relay.twin);
        add("twin", Level::Warn, "Another relay publishes under the same source".into(), detail);
    }
    // one cause is told once
    if !inbox.reason.is_empty() && (nats.connected || !relays) {
        add("inbox", Level::Warn, "The inbox receives nothing".into(), inbox.reason.clone());
    }
    for durable in inbox.durables.iter().filter(|durable| !durable.facts.trouble.is_empty()) {
        let text = match durable.facts.waiting {
            0 => "The inbox waits".into(),
            1 => "1 inbound message waits".into(),
            waiting => format!("{waiting} inbound messages wait"),
        };
        add("inbox", Level::Warn, text, format!("{}: {}", durable.counts.durable, durable.facts.trouble));
    }
    if outbox.parked_aggregates > 0 {
        let text = format!("The broker does not take the events of {}", count(outbox.parked_aggregates, "aggregate"));
        let named = outbox.parked.iter().take(3).map(|parked| format!("{}: {}", parked.aggregate, parked.reason));
        add("parked", Level::Warn, text, named.collect::<Vec<_>>().join("; "));
    }
    if inbox.counts.dead > 0 {
        let text = count(inbox.counts.dead, "inbound dead letter");
        let detail = match inbox.counts.emptied {
            0 => "They could not be applied.".into(),
            emptied => format!("There are too many: of {emptied} only subject, sequence and reason are kept."),
        };
        add("dead", Level::Warn, text, detail);
    }
    if status.config.last_reload == "rejected" {
        let config = &status.config;
        let detail = format!("Generation {} stays in force. {}", config.generation, config.last_reload_message);
        add("reload", Level::Warn, "The last reload was rejected".into(), detail);
    }
    found.sort_by_key(|trouble| trouble.level);
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::telemetry::board::{Facts, Nats};
    use outboxd_core::outbox::figures::{Figures, Sizes};

    const GIB: u64 = 1 << 30;

    /// A relay at work with one failed event, which holds its aggregate.
    fn world() -> (Facts, Figures) {
        let facts = Facts {
            state: State::Running,
            nats: Nats { connected: true, ..Nats::default() },
            relay_role: "active".into(),
            ..Facts::default()
        };
        let mut figures = Figures::default();
        (figures.counts.outbox.failed, figures.counts.outbox.held_aggregates) = (1, 1);
        (facts, figures)
    }

    fn told((facts, figures): &(Facts, Figures)) -> Vec<String> {
        let status = Status::running(facts, figures, vec![], 100_000);
        status.troubles.into_iter().map(|trouble| trouble.text).collect()
    }

    #[test]
    fn what_stops_everything_stands_before_one_failed_event() {
        let mut world = world();
        assert_eq!(told(&world), ["1 event failed"]);
        world.1.counts.outbox.oldest_pending_age_seconds = 90.0;
        assert_eq!(told(&world), ["Events are late: the oldest has waited for 1m 30s", "1 event failed"]);
        (world.0.nats.connected, world.0.nats.reason) = (false, "connection refused".into());
        assert_eq!(told(&world), ["NATS is unreachable", "1 event failed"], "which is why they are late");
        world.0.database.unwritable = "the disk is full".into();
        assert_eq!(told(&world)[..2], ["The database cannot be written", "NATS is unreachable"]);
        world.0.relay_role = "off".into();
        assert_eq!(told(&world)[1], "Events have waited for 1m 30s, and this daemon does not publish");
        world.0.state = State::Halted;
        assert_eq!(told(&world), ["The daemon has stopped working", "1 event failed"]);
    }

    #[test]
    fn warnings_stand_behind_whatever_needs_somebody() {
        let mut world = world();
        world.0.state = State::Paused;
        world.0.config.last_reload = "rejected".into();
        assert_eq!(told(&world), ["1 event failed", "Publishing is paused", "The last reload was rejected"]);
    }

    #[test]
    fn a_small_partition_is_low_only_when_it_is_nearly_full() {
        let mut world = world();
        world.1.counts.outbox.failed = 0;
        let mut told = |free, all| {
            world.1.sizes = Sizes { disk_free_bytes: Some(free), disk_bytes: Some(all), ..Sizes::default() };
            told(&world).len()
        };
        assert_eq!([told(GIB / 2, GIB), told(GIB / 20, GIB), told(GIB / 2, 500 * GIB)], [0, 1, 1]);
        assert_eq!(told(2 * GIB, 500 * GIB), 0);
    }
}
