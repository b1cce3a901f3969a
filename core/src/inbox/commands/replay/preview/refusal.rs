//! The reasons for refusing a replay, each with what would work.

use std::ops::RangeInclusive;

use crate::event::{Millis, time};
use crate::sqlite::error::StoreError;
use crate::suggest;
use crate::suggestion::Target;

/// Why a replay cannot begin. Nothing has been changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "the inbox {durable} already has a replay; wait until `{status}` no longer shows it, or end it with `{cancel}`",
        status = suggest!(Status), cancel = suggest!(InboxReplay, "--cancel", "--inbox", durable)
    )]
    AlreadyRunning { durable: String },
    #[error(
        "events of this inbox are waiting, and would take effect among the replayed ones; let the daemon apply them, \
         and retry or discard the dead letters that hold their aggregates. `{list}` shows both. If you have \
         already removed old effects, remove them again afterwards",
        list = suggest!(InboxList)
    )]
    EventsWait,
    #[error("the inbox {durable} has not read its stream yet, so there is nothing to replay; start the daemon")]
    NeverRan { durable: String },
    #[error(
        "the daemon runs other handlers than the configuration has; run `{reload}` first, or stop the daemon",
        reload = suggest!(Reload)
    )]
    OtherHandlers,
    #[error("the daemon runs with another inbox.filter_subjects than the configuration has; stop or restart it first")]
    OtherFilter,
    #[error("{problem}; correct the handler first")]
    InvalidHandler { problem: String },
    #[error(
        "the stream was replaced or has lost messages since the inbox last read it; wait until the senders have \
         refilled it and the daemon has caught up"
    )]
    StreamChanged,
    #[error(
        "the stream {stream} has {retention} retention, which drops acknowledged messages; have the sender publish the \
         events again. The inbox then applies those that it has not applied"
    )]
    StreamDropsMessages { stream: String, retention: String },
    #[error(
        "events of type {event_type:?} go to a table handler, which cannot be replayed; leave them out with --type, and \
         repair a copy with `{resync}` at its source",
        resync = suggest!(CopyResync).render(&Target::default())
    )]
    TableHandler { event_type: String },
    #[error(
        "the deduplication records of {events} of the selected events may have expired, so they may have been applied; \
         leave those events out with --from {after}, or remove the old effects and add --again",
        after = time::rfc3339(until + 1)
    )]
    RecordsExpired { events: u64, until: Millis },
    #[error(
        "the inbox began after {events} of the selected events, so another program may have applied them; leave those \
         events out with --from {after}, or include them with --from {first}",
        after = time::rfc3339(times.end() + 1), first = time::rfc3339(*times.start())
    )]
    BeforeInbox { events: u64, times: RangeInclusive<Millis> },
    #[error(
        "the stream no longer has its messages before sequence {first_seq}, so a replay cannot bring back their \
         effects; replay with --from {safe_from}, and remove only the effects of the events since then. If those \
         messages were erased on purpose, replay all remaining events with --from {earliest}",
        safe_from = time::rfc3339(*safe_from), earliest = time::rfc3339(*earliest)
    )]
    HistoryGone { first_seq: u64, safe_from: Millis, earliest: Millis },
}

impl From<Refusal> for StoreError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.to_string())
    }
}
