//! The arguments of `outboxd events`.

use std::time::Duration;

use clap::Subcommand;

use crate::cli::args::{ChangeFlags, JsonFlag, parse_duration};

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum EventsCommand {
    /// List events, newest first (oldest first for pending and failed events)
    List {
        #[command(flatten)]
        options: ListOptions,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Show all details of an event
    Show {
        /// Event ID
        id: String,
        /// Show the status, attempts and error at this webhook
        #[arg(long, value_name = "NAME")]
        webhook: Option<String>,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Print new events as they are committed, until interrupted
    Tail {
        /// Also print each event's data; long data is shortened, except with --json
        #[arg(long)]
        data: bool,
        /// Print one JSON object per line
        #[arg(long)]
        json: bool,
    },
    /// Retry failed events, and make events that wait for a retry due now
    Retry {
        #[command(flatten)]
        which: EventSelector,
        #[command(flatten)]
        change: ChangeFlags,
    },
    /// Republish published events; they enter the stream after later events of their aggregate
    Replay(ReplayOptions),
    /// Remove failed or pending events, and record them in the audit log
    Discard(DiscardOptions),
}

#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct DiscardOptions {
    #[command(flatten)]
    pub(in crate::cli) which: EventSelector,
    /// Select pending events instead of failed ones, including scheduled ones; their payloads are not kept
    #[arg(long, conflicts_with = "ids")]
    pub(in crate::cli) pending: bool,
    /// Reason for the audit log; optional for failed events given by ID
    #[arg(long)]
    pub(in crate::cli) reason: Option<String>,
    /// Also discard events that are or may be in the stream, to free their ID or version
    #[arg(long, conflicts_with = "webhook")]
    pub(in crate::cli) even_if_stored: bool,
    #[command(flatten)]
    pub(in crate::cli) change: ChangeFlags,
}

/// The filters of `events list`.
#[derive(Clone, Debug, Default, clap::Args)]
pub(in crate::cli) struct ListOptions {
    /// Only list events with this status
    #[arg(long, value_parser = ["pending", "published", "failed"])]
    pub(in crate::cli) status: Option<String>,
    /// Only list events of this aggregate, such as asset/asset-042
    #[arg(long, value_name = "TYPE/ID")]
    pub(in crate::cli) aggregate: Option<String>,
    /// Only list events of this type
    #[arg(long = "type", value_name = "TYPE")]
    pub(in crate::cli) event_type: Option<String>,
    /// Only list events older than this, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub(in crate::cli) older_than: Option<Duration>,
    /// List the events of this webhook, with their status and error there
    #[arg(long, value_name = "NAME")]
    pub(in crate::cli) webhook: Option<String>,
    /// Maximum number of events to show
    #[arg(long, default_value_t = 100)]
    pub(in crate::cli) limit: u32,
}

#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct ReplayOptions {
    /// Replay events created at or after TIME: a UTC timestamp, an age such as 2h, or a date (start of the day, UTC)
    #[arg(long, value_name = "TIME")]
    pub(in crate::cli) from: String,
    /// Replay events created at or before TIME: as for --from, but a date means the end of the day
    #[arg(long, value_name = "TIME")]
    pub(in crate::cli) to: Option<String>,
    /// Only replay events whose subject matches, such as 'events.asset.>'
    #[arg(long, value_name = "PATTERN")]
    pub(in crate::cli) subject: Option<String>,
    /// Use a new Nats-Msg-Id to bypass the stream's duplicate window; ce-id is unchanged
    #[arg(long)]
    pub(in crate::cli) as_new_msg_id: bool,
    /// Send the events to this webhook only
    #[arg(long, value_name = "NAME")]
    pub(in crate::cli) webhook: Option<String>,
    #[command(flatten)]
    pub(in crate::cli) change: ChangeFlags,
}

/// Selects events by ID, or by a filter among those that the command is for.
#[derive(Clone, Debug, Default, clap::Args)]
pub(in crate::cli) struct EventSelector {
    /// Event IDs
    #[arg(required_unless_present_any = ["aggregate", "event_type", "older_than", "all"])]
    pub(in crate::cli) ids: Vec<String>,
    /// Select the events of this aggregate
    #[arg(long, value_name = "TYPE/ID", conflicts_with = "ids")]
    pub(in crate::cli) aggregate: Option<String>,
    /// Select the events of this type
    #[arg(long = "type", value_name = "TYPE", conflicts_with = "ids")]
    pub(in crate::cli) event_type: Option<String>,
    /// Select the events older than this, such as 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "ids")]
    pub(in crate::cli) older_than: Option<Duration>,
    /// Select all events: failed and retrying ones for retry, failed or --pending ones for discard
    #[arg(long, conflicts_with = "ids")]
    pub(in crate::cli) all: bool,
    /// Act on this webhook only
    #[arg(long, value_name = "NAME")]
    pub(in crate::cli) webhook: Option<String>,
}
