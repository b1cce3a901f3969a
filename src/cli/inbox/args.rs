//! The arguments of `outboxd inbox`.

use std::str::FromStr;

use clap::{ArgGroup, Subcommand};

use crate::cli::args::{ChangeFlags, JsonFlag};
use outboxd_inbox::commands::browse::{WaitingFilter, WaitingId};
use outboxd_store::suggest;

#[derive(Debug, Subcommand)]
pub(in crate::cli) enum InboxCommand {
    /// List dead letters and waiting events, or the inbound messages in one state, oldest first
    List {
        /// Only list messages in this state. Without it, JSON output has only the dead letters
        #[arg(long, value_enum)]
        state: Option<ListedState>,
        #[command(flatten)]
        filter: MessageFilter,
        /// Maximum number of messages to show
        #[arg(long, default_value_t = 1_000)]
        limit: usize,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Show all details of a message
    Show {
        /// Message ID from `inbox list`
        id: MessageId,
        #[command(flatten)]
        json: JsonFlag,
    },
    /// Run the handlers of dead letters or waiting events again
    Retry {
        #[command(flatten)]
        which: MessageSelector,
        #[command(flatten)]
        change: ChangeFlags,
    },
    /// Apply the stream's earlier events again, after a handler was added or fixed
    Replay(ReplayOptions),
    /// Remove dead letters or waiting events, keeping them in the audit log
    Discard {
        #[command(flatten)]
        which: MessageSelector,
        /// Reason for the audit log
        #[arg(long, default_value = "discarded by an operator")]
        reason: String,
        #[command(flatten)]
        change: ChangeFlags,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::cli) enum ListedState {
    Dead,
    Stored,
    Done,
    Waiting,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(in crate::cli) enum SelectedState {
    Dead,
    Waiting,
}

/// The ID of a row of `inbox_events` or of a waiting event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli) enum MessageId {
    Stored(i64),
    Waiting(WaitingId),
}

impl FromStr for MessageId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let id = text.parse().map(Self::Stored).or_else(|_| text.parse().map(Self::Waiting));
        id.map_err(|_| {
            format!("use an ID from `{list}`, such as 7, or w7 for a waiting event", list = suggest!(InboxList))
        })
    }
}

#[derive(Clone, Debug, Default, clap::Args)]
pub(in crate::cli) struct MessageFilter {
    /// Select the messages of this event type, in which * stands for any text
    #[arg(long = "type", value_name = "TYPE")]
    pub(super) event_type: Option<String>,
    /// Select the messages whose reason contains this text
    #[arg(long, value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) matching: Option<String>,
}

impl MessageFilter {
    pub(super) fn for_waiting(&self) -> WaitingFilter {
        WaitingFilter { event_type: self.event_type.clone(), matching: self.matching.clone(), ..Default::default() }
    }
}

/// Selects messages by ID or by a filter.
#[derive(Clone, Debug, clap::Args)]
pub(in crate::cli) struct MessageSelector {
    /// Message IDs from `inbox list`
    #[arg(required_unless_present_any = ["event_type", "matching", "all"])]
    #[arg(conflicts_with_all = ["event_type", "matching", "all"])]
    pub(super) ids: Vec<MessageId>,
    /// Select dead letters (the default) or waiting events
    #[arg(long, value_enum)]
    pub(super) state: Option<SelectedState>,
    #[command(flatten)]
    pub(super) filter: MessageFilter,
    /// Select all dead letters, or all waiting events with --state waiting
    #[arg(long)]
    pub(super) all: bool,
}

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("selection").args(SELECTORS).arg("cancel").required(true).multiple(true))]
pub(in crate::cli) struct ReplayOptions {
    /// Events of this type, in which * stands for any text, such as 'order.*'; can be repeated
    #[arg(long = "type", value_name = "TYPE")]
    pub(super) event_types: Vec<String>,
    /// Events of this aggregate, such as order/7
    #[arg(long, value_name = "TYPE/ID")]
    pub(super) aggregate: Option<String>,
    /// Events of this sender. For the name of a tenant, the dry run prints its source
    #[arg(long, value_name = "SOURCE")]
    pub(super) source: Option<String>,
    /// Events whose own time and whose time in the stream are both at or after TIME: a UTC timestamp, an age such as
    /// 2h, or a date (start of the day, UTC)
    #[arg(long, visible_alias = "since", value_name = "TIME")]
    pub(super) from: Option<String>,
    /// All events that the inbox has read and the stream still has
    #[arg(long)]
    pub(super) all: bool,
    /// Also run the handlers for events that were applied, which repeats their effects
    #[arg(long)]
    pub(super) again: bool,
    /// The inbox's durable or name, if there are several inboxes
    #[arg(long, value_name = "NAME")]
    pub(super) inbox: Option<String>,
    /// End the replay, and continue with new events
    #[arg(long, conflicts_with_all = SELECTORS, conflicts_with = "again")]
    pub(super) cancel: bool,
    #[command(flatten)]
    pub(super) change: ChangeFlags,
}

const SELECTORS: [&str; 5] = ["event_types", "aggregate", "source", "from", "all"];
