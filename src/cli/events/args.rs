//! The arguments of `outboxd events`.

use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Subcommand, ValueEnum};

use crate::cli::args::{ChangeFlags, JsonFlag, parse_duration};
use outboxd_event::Seq;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum EventsCommand {
    /// List events, newest first (oldest first for pending and failed events)
    List(ListOptions),
    /// Show all details of an event
    #[command(override_usage = "outboxd events show [OPTIONS] <ID|--seq <SEQ>>")]
    Show(ShowOptions),
    /// Print new events as they are committed, until interrupted
    Tail(TailOptions),
    /// Retry failed events, and send events that are waiting for a retry at once
    #[command(group = required_selection())]
    #[command(override_usage = "outboxd events retry [OPTIONS] <IDS...|--all|--type <TYPE>|...>")]
    Retry {
        #[command(flatten)]
        change: ChangeFlags,
        #[command(flatten)]
        which: EventSelector,
    },
    /// Send published events again; they arrive after later events of their aggregate
    #[command(group = required_selection())]
    #[command(override_usage = "outboxd events replay [OPTIONS] <IDS...|--all|--type <TYPE>|...>")]
    Replay(ReplayOptions),
    /// Remove failed or pending events, and record them in the audit log
    #[command(group = required_selection())]
    #[command(override_usage = "outboxd events discard [OPTIONS] <IDS...|--all|--type <TYPE>|...>")]
    Discard(DiscardOptions),
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ListOptions {
    /// Only list events with this status
    #[arg(long, value_enum)]
    pub(super) status: Option<ListedStatus>,
    /// Maximum number of events to show
    #[arg(long, default_value_t = 100)]
    pub(super) limit: u32,
    #[command(flatten)]
    pub(super) json: JsonFlag,
    #[command(flatten)]
    pub(super) which: EventSelector,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum ListedStatus {
    Pending,
    Published,
    Failed,
    /// Pending events that were refused and wait for a retry
    Retrying,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ShowOptions {
    /// Event ID
    #[arg(required_unless_present = "seq")]
    pub(super) id: Option<String>,
    /// Show the event with this number, as `events list` and `events tail` print it
    #[arg(long, conflicts_with = "id")]
    pub(super) seq: Option<Seq>,
    /// Show the status, attempts and error at this webhook
    #[arg(long, value_name = "NAME")]
    pub(super) webhook: Option<String>,
    #[command(flatten)]
    pub(super) json: JsonFlag,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct TailOptions {
    /// Start after the event with this number, instead of after the newest event; 0 prints all events
    #[arg(long, value_name = "SEQ", value_parser = clap::value_parser!(Seq).range(0..))]
    pub(super) after: Option<Seq>,
    /// Also print each event's data; long data is shortened, except with --json
    #[arg(long)]
    pub(super) data: bool,
    /// Print one JSON object per line
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) matching: EventMatch,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct DiscardOptions {
    /// Select pending events, including scheduled events, instead of failed events; the audit log does not keep their
    /// payloads
    #[arg(long, conflicts_with = "ids")]
    pub(super) pending: bool,
    /// Reason for the audit log; optional for failed events given by ID
    #[arg(long)]
    pub(super) reason: Option<String>,
    /// Also discard events that are or may be in the stream, to free their ID or version
    #[arg(long, conflicts_with = "webhook")]
    pub(super) even_if_stored: bool,
    /// Also discard events that have failed at the stream and are still pending at a webhook
    #[arg(long, conflicts_with_all = ["webhook", "pending"])]
    pub(super) even_if_undelivered: bool,
    #[command(flatten)]
    pub(super) change: ChangeFlags,
    #[command(flatten)]
    pub(super) which: EventSelector,
}

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ReplayOptions {
    /// Use a new Nats-Msg-Id to bypass a stream's duplicate window; ce-id is unchanged
    #[arg(long)]
    pub(super) as_new_msg_id: bool,
    #[command(flatten)]
    pub(super) change: ChangeFlags,
    #[command(flatten)]
    pub(super) which: EventSelector,
}

/// The arguments that select events in place of their IDs.
const SELECTORS: [&str; 7] = ["aggregate", "event_types", "subject", "from", "to", "older_than", "all"];

/// A command that changes events must be told which.
fn required_selection() -> ArgGroup {
    ArgGroup::new("selection").arg("ids").args(SELECTORS).required(true).multiple(true)
}

/// Selects events by ID or by a filter. A filter only matches events in the states that the command acts on.
#[derive(Clone, Debug, Default, clap::Args)]
pub(in crate::cli) struct EventSelector {
    /// Event IDs
    #[arg(conflicts_with_all = SELECTORS)]
    pub(super) ids: Vec<String>,
    #[command(flatten)]
    pub(super) matching: EventMatch,
    /// Events created at or after TIME: a UTC timestamp, an age such as 2h, or a date (start of the day, UTC)
    #[arg(long, visible_alias = "since", value_name = "TIME")]
    pub(super) from: Option<String>,
    /// Events created at or before TIME, which is written as for --from; a date means the end of that day
    #[arg(long, value_name = "TIME")]
    pub(super) to: Option<String>,
    /// Events older than this, such as 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(super) older_than: Option<Duration>,
    /// All events that can be selected: for retry, those that have failed or wait for a retry; for replay, the
    /// published events; for discard, the failed events, or the pending events with --pending
    #[arg(long)]
    pub(super) all: bool,
}

/// The selectors that also apply to events that do not exist yet.
#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct EventMatch {
    /// Events of this aggregate, such as asset/asset-042
    #[arg(long, value_name = "TYPE/ID")]
    pub(super) aggregate: Option<String>,
    /// Events of this type, in which * stands for any text, such as 'order.*'; can be repeated
    #[arg(long = "type", value_name = "TYPE")]
    pub(super) event_types: Vec<String>,
    /// Events whose NATS subject matches, such as 'events.asset.>'
    #[arg(long, value_name = "PATTERN", value_parser = NonEmptyStringValueParser::new())]
    pub(super) subject: Option<String>,
    /// Work on this webhook only, and use each event's status at this webhook
    #[arg(long, value_name = "NAME")]
    pub(super) webhook: Option<String>,
}
