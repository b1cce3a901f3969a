//! What an operator's request has done. These types are the JSON of replies, and decide the exit code.

use std::fmt;

use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::exit::Exit;
use crate::status::pause_end::PauseEnd;
use outboxd_admin::erase::EraseProgress;
use outboxd_capture::backfill::BackfillProgress;
use outboxd_capture::exclusion::Exclusion;
use outboxd_capture::{CaptureResult, CaptureState};
use outboxd_copy::resync::ResyncProgress;
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_inbox::commands::waiting::RetryState;
use outboxd_inbox::store::replay::ReplayStatus;
use outboxd_relay::webhook::removal::UnfinishedCounts;
use outboxd_store::outbox::operations::OperationResult;
use outboxd_store::sqlite::error::StoreError;

/// The content of one variant of [`Outcome`]. The JSON has no tag, so a caller names the kind that it expects.
pub(crate) trait OutcomeKind: DeserializeOwned + Send {
    /// # Errors
    /// Fails if the outcome is of another kind, which is a bug.
    fn from_outcome(outcome: Outcome) -> Result<Self, StoreError>;
}

macro_rules! outcomes {
    ($($variant:ident($kind:ty),)*) => {
        /// The result of one transaction.
        #[derive(Clone, Debug, PartialEq, Serialize)]
        #[serde(untagged)]
        pub(crate) enum Outcome {
            $($variant($kind),)*
        }

        $(impl OutcomeKind for $kind {
            fn from_outcome(outcome: Outcome) -> Result<Self, StoreError> {
                match outcome {
                    Outcome::$variant(kind) => Ok(kind),
                    _ => Err(StoreError::Crashed(format!("the outcome is not {}", stringify!($variant)))),
                }
            }
        })*
    };
}

outcomes! {
    Rows(Vec<RowOutcome>),
    Captures(Vec<CaptureResult>),
    Backfill(BackfillStep),
    Resync(ResyncStep),
    Paused(Paused),
    Resumed(Resumed),
    Removal(RemovalProgress),
    Exclusion(Exclusion),
    Erase(EraseProgress),
    Replay(ReplayStatus),
    ReplayCancelled(ReplayCancelled),
}

impl Outcome {
    pub(crate) fn exit(&self) -> Exit {
        match self {
            Self::Rows(rows) => Tally::of_rows(rows).exit(),
            Self::Captures(tables) => Tally::of_captures(tables).exit(),
            Self::Backfill(_) | Self::Resync(_) | Self::Paused(_) | Self::Resumed(_) | Self::Removal(_) => Exit::Ok,
            Self::Exclusion(_) | Self::Erase(_) | Self::Replay(_) | Self::ReplayCancelled(_) => Exit::Ok,
        }
    }
}

/// How many of the items of a request were changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub changed: usize,
    pub unchanged: usize,
}

impl Tally {
    pub(crate) fn of_rows(rows: &[RowOutcome]) -> Self {
        Self::of_states(rows.iter().map(|row| (row.state, 1)))
    }

    /// Adds up the number of rows in each state.
    pub(crate) fn of_states(states: impl IntoIterator<Item = (RowState, usize)>) -> Self {
        let mut tally = Self::default();
        for (state, rows) in states {
            *(if state.is_unchanged() { &mut tally.unchanged } else { &mut tally.changed }) += rows;
        }
        tally
    }

    pub(crate) fn of_captures(tables: &[CaptureResult]) -> Self {
        let unchanged = tables.iter().filter(|table| table.state == CaptureState::Skipped).count();
        Self { changed: tables.len() - unchanged, unchanged }
    }

    /// Returns whether all items were changed, some, or none.
    pub(crate) fn exit(self) -> Exit {
        match (self.changed, self.unchanged) {
            (_, 0) => Exit::Ok,
            (0, _) => Exit::Failure,
            _ => Exit::Partial,
        }
    }
}

/// What became of one event or inbound message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct RowOutcome {
    /// The ID from the request.
    pub id: RowId,
    /// The new state. `left` and `dead` mean that the item is unchanged.
    pub state: RowState,
    /// Why the item is unchanged, or a remark. May be empty.
    pub detail: String,
}

impl RowOutcome {
    /// The detail of a row that a dry run would change.
    pub(super) const DRY_RUN: &str = "dry run, nothing was changed";

    pub(super) fn new(id: impl Into<RowId>, state: RowState, detail: impl Into<String>) -> Self {
        Self { id: id.into(), state, detail: detail.into() }
    }

    pub(super) fn left(id: impl Into<RowId>, why: impl Into<String>) -> Self {
        Self::new(id, RowState::Left, why)
    }

    /// Lists the changed rows with `state`, followed by the others.
    pub(super) fn list(result: OperationResult<impl Into<RowId>>, state: RowState, dry_run: bool) -> Vec<Self> {
        let detail = if dry_run { Self::DRY_RUN } else { "" };
        let done = result.done.into_iter().map(|id| Self::new(id, state, detail));
        done.chain(result.left.into_iter().map(|(id, why)| Self::left(id, why))).collect()
    }
}

/// A string for an event or a waiting event, and an integer for a dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum RowId {
    Text(String),
    Number(i64),
}

impl From<String> for RowId {
    fn from(id: String) -> Self {
        Self::Text(id)
    }
}

impl From<i64> for RowId {
    fn from(id: i64) -> Self {
        Self::Number(id)
    }
}

impl From<WaitingId> for RowId {
    fn from(id: WaitingId) -> Self {
        Self::Text(id.to_string())
    }
}

impl fmt::Display for RowId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(id) => id.fmt(f),
            Self::Number(id) => id.fmt(f),
        }
    }
}

/// The state of an item after an operator's command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RowState {
    /// The event will be sent.
    Pending,
    /// It was given up.
    Discarded,
    /// The event is pending again, or its stream sequence was corrected.
    Repaired,
    /// Its handler has processed the message.
    Done,
    /// The message is queued for HTTP delivery, or behind an earlier event. It can still fail.
    Queued,
    /// The event had already stopped waiting.
    Gone,
    /// The message is a dead letter.
    Dead,
    /// It was not changed.
    Left,
}

impl RowState {
    /// Returns whether the change that the operator asked for was not made.
    pub(crate) fn is_unchanged(self) -> bool {
        matches!(self, Self::Left | Self::Dead)
    }
}

impl From<RetryState> for RowState {
    fn from(state: RetryState) -> Self {
        match state {
            RetryState::Done => Self::Done,
            RetryState::Queued => Self::Queued,
            RetryState::Gone => Self::Gone,
            RetryState::Dead => Self::Dead,
            RetryState::Left => Self::Left,
        }
    }
}

impl fmt::Display for RowState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// One transaction of a backfill, with what the caller needs to choose the delay before the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackfillStep {
    #[serde(flatten)]
    pub progress: BackfillProgress,
    /// Whether no other process has the database open.
    pub alone: bool,
}

/// One transaction of a resync. `alone` is as in a [`BackfillStep`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResyncStep {
    pub progress: ResyncProgress,
    pub alone: bool,
}

/// A pause that has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Paused {
    /// An RFC 3339 timestamp, or `until resume`.
    #[schemars(with = "String")]
    pub paused_until: PauseEnd,
    /// False if a relay still has events in flight or is waiting for a reply from NATS or a webhook.
    pub obeyed: bool,
}

/// The end of a pause, and the pauses that remain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct Resumed {
    /// Whether there was a pause to end.
    pub was_paused: bool,
    /// Whether the database had stopped as a possible copy, and now counts as the original. Absent if it had not.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_taken_for_copy: bool,
    /// The webhooks that remain paused by themselves, if any. Only without `webhook`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paused_webhooks: Vec<String>,
    /// Whether all publishing remains paused. Only with `webhook`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay_paused: Option<bool>,
}

/// The end of an inbox's replay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplayCancelled {
    /// `None` if there was no replay to end.
    pub replay: Option<ReplayStatus>,
}

/// One transaction of the removal of a webhook.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RemovalProgress {
    /// Whether it was the last.
    pub removed: bool,
}

/// A removed webhook and the events that were given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct WebhookRemoved {
    /// The name of the webhook.
    pub name: String,
    /// The events that it had yet to receive.
    pub pending: u64,
    /// The events that had failed there.
    pub failed: u64,
    /// False only for a dry run.
    pub removed: bool,
}

impl WebhookRemoved {
    pub(crate) fn new(name: &str, UnfinishedCounts { pending, failed }: UnfinishedCounts, removed: bool) -> Self {
        Self { name: name.into(), pending, failed, removed }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use RowState::{Dead, Left, Pending};

    #[test]
    fn exit_code_distinguishes_all_some_and_none() {
        let exit = |states: &[RowState]| {
            Outcome::Rows(states.iter().map(|state| RowOutcome::new(1, *state, "")).collect()).exit()
        };
        assert_eq!(exit(&[Pending, Pending]), Exit::Ok);
        assert_eq!(exit(&[Pending, Left]), Exit::Partial);
        assert_eq!(exit(&[Left, Dead]), Exit::Failure);
        assert_eq!(exit(&[]), Exit::Ok);
        assert_eq!(Outcome::Paused(Paused { paused_until: PauseEnd::OnResume, obeyed: true }).exit(), Exit::Ok);
    }
}
