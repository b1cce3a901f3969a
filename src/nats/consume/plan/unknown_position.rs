//! The starts at which an inbox without a position in its stream would have to guess, and therefore applies nothing.
//!
//! | Start | One guess repeats events | The other skips them |
//! |---|---|---|
//! | A new name, while a stored position has no inbox | It is a new inbox. | It is that inbox. |
//! | Another stream, with events older than the records | They are new. | They were applied. |
//! | The consumer of an earlier database with this source | The tables are new. | The tables have its events. |

use super::Refusal;
use crate::config::Inbox;
use crate::nats::api::StreamInfo;
use outboxd_event::{Millis, time};

/// `unclaimed` has the names of the stored positions that have no inbox, and is not empty.
pub(super) fn new_name(inbox: &Inbox, unclaimed: &[String]) -> Refusal {
    let durable = &inbox.durable;
    let names = Vec::from_iter(unclaimed.iter().map(|name| format!("{name:?}"))).join(" or ");
    Refusal {
        problem: format!(
            "durable {durable} is new to this database, which has the position of an inbox {names} that is no longer \
             configured"
        ),
        advice: format!(
            "if you have renamed that inbox's durable, set inbox.name = {names} to continue at its position; if this \
             is another inbox, set inbox.name = {durable:?} to apply every event anew; then restart the daemon"
        ),
    }
}

/// The consumer has acknowledged the messages up to `until_seq`.
pub(super) fn lost_database(inbox: &Inbox, until_seq: u64) -> Refusal {
    let Inbox { durable, stream, .. } = inbox;
    Refusal {
        problem: format!(
            "this database has no position for durable {durable} on stream {stream}, whose messages up to sequence \
             {until_seq} went to an earlier database with the same source"
        ),
        advice: format!(
            "to apply those events here, run `nats consumer rm {stream} {durable}`; if the tables already have them \
             or do not need them, set inbox.deliver = \"new\" and restart the daemon"
        ),
    }
}

/// An inbox is about to read another stream from its beginning, and lacks the records of old events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::nats) struct ChangedStream {
    pub(super) former_stream: String,
    /// The time of the newest deleted record, or at which the inbox began if that is later.
    pub(in crate::nats) unrecorded_until: Millis,
}

impl ChangedStream {
    /// `finding` completes "the stream ... events", as "has" does.
    pub(in crate::nats) fn refusal(&self, inbox: &Inbox, info: &StreamInfo, finding: &str) -> Refusal {
        let stream = &inbox.stream;
        let former = &self.former_stream;
        let from = time::rfc3339(self.unrecorded_until.saturating_add(1));
        let problem = format!(
            "inbox.stream has changed from {former} to {stream}, which {finding} events from before {from}; the \
             database has no deduplication records for them, so they could be applied twice"
        );
        let advice = if info.retains_until_acked() {
            format!("restore the value; if the events of {stream} are new to this database, add an [[inbox]] for them")
        } else {
            "set inbox.deliver = \"new\" and restart the daemon; the inbox then skips those events, and applies the later \
             ones that it lacks"
                .into()
        };
        Refusal { problem, advice }
    }
}
