//! The reasons for refusing a replay, each with what would work.

use std::ops::RangeInclusive;

use outboxd_event::{Millis, time};
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

/// Why a replay cannot begin. Nothing has been changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "the inbox {durable} already has a replay; wait until `{status}` no longer shows it, or end it with `{cancel}`",
        status = suggest!(Status), cancel = suggest!(InboxReplay, "--cancel", "--inbox", durable)
    )]
    AlreadyRunning { durable: String },
    #[error(
        "selected events of type {event_type:?} are waiting for HTTP delivery, and could be posted twice; let the \
         daemon deliver them, or leave them out with --type. `{list}` shows them. If new ones keep arriving, hold them \
         back with `nats consumer pause` until the replay has begun. If you have already removed old effects, remove \
         them again afterwards",
        list = suggest!(InboxList)
    )]
    AwaitsDelivery { event_type: String },
    #[error(
        "{aggregates} of the selected aggregates have waiting events that have no place in the stream's order, as after \
         the stream has lost messages; `{list}` shows what they wait for. Fix that, and retry the dead letters. If \
         only a replay can fix it, set inbox.on_failed = \"skip\" and inbox.max_deliver = 1, run `{reload}`, rebuild \
         with --again once no event waits, and undo both changes. That releases every held aggregate of this inbox",
        list = suggest!(InboxList), reload = suggest!(Reload)
    )]
    UnplacedEvents { aggregates: u64 },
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
         {advice}",
        advice = advise_on_expiry(*from, *leaves_nothing)
    )]
    RecordsExpired { events: u64, from: Millis, leaves_nothing: bool },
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

/// `from` leaves out the events whose records have expired or will soon. With `leaves_nothing`, no other event would run.
fn advise_on_expiry(from: Millis, leaves_nothing: bool) -> String {
    const REBUILD: &str = "remove the old effects and add --again";
    let from = time::rfc3339(from);
    match leaves_nothing {
        true => format!("{REBUILD}. Leaving them out with --from {from} would leave nothing to replay"),
        false => format!("leave out those events, and any whose records expire next, with --from {from}, or {REBUILD}"),
    }
}

impl From<Refusal> for StoreError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.to_string())
    }
}
