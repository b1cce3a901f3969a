//! What a preview tells the operator.

use schemars::JsonSchema;
use serde::Serialize;

use crate::store::replay::SkipCounts;

/// What a replay would do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct Forecast {
    /// The events that go to a handler.
    pub events: u64,
    /// The same by handler, in the order of the configuration.
    pub handlers: Vec<HandlerForecast>,
    /// The same for up to 20 sources, by name.
    pub sources: Vec<SourceForecast>,
    /// Those of the events that are dead letters.
    pub dead_letters: u64,
    /// Those of the events that are waiting.
    pub waiting_events: u64,
    /// Those of the events that go to an emitting handler, and are older than `retention.published`. Only counted with
    /// `--again`.
    pub old_emitting_events: u64,
    /// The events that `--from` leaves out for their own time, although they have been stored and applied since.
    pub late_events: u64,
    /// Those of the events that `--from` includes although they may be from before the inbox began.
    pub before_inbox_events: u64,
    /// The aggregates of which a replayed event is followed by an applied event that is not replayed.
    pub overtaken_aggregates: u64,
    /// The aggregates of replayed events that stay held by a dead letter which is not selected.
    pub held_aggregates: u64,
    /// The aggregates whose replayed events are not in the order of their versions.
    pub unordered_aggregates: u64,
    /// The applied events of any type that the stream lacks. Only counted with `--again` and without `--from`.
    pub missing_events: u64,
    /// The stored events that the application has yet to process. Only counted if `--again` stores events again.
    pub unprocessed_events: u64,
    /// The selected events that are left out.
    pub skipped: SkipCounts,
}

/// The events of one source that would run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct SourceForecast {
    /// Empty for the events that have none.
    pub source: String,
    /// The tenant that has this source, if the sender has a file per tenant.
    pub tenant: Option<String>,
    pub events: u64,
}

/// The events that one handler would get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct HandlerForecast {
    /// The handler's `event_type`.
    pub event_type: String,
    /// The handler's `apply`.
    pub apply: String,
    pub events: u64,
    /// What the handler does besides changing the application's tables.
    pub side_effect: Option<SideEffect>,
    /// What the handler's SQL needs and the database lacks. Its events would wait.
    pub problem: Option<String>,
}

/// An effect that removing a handler's rows does not undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SideEffect {
    /// It emits events.
    Emits,
    /// It stores the events in `inbox_events`.
    Stores,
    /// It posts the events to the application.
    Posts,
}
