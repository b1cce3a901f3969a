//! Happenings that a publisher tells people about, by log lines, counters and the status.
//!
//! Each has one place that tells of it, so that its log line and its counter cannot disagree. Nothing here changes what the
//! relay does: whoever performs the effects may leave all of it out.

use std::time::Duration;

use crate::event::{AggregateKey, Millis, Seq};
use crate::relay::decide::{Decision, Outcome};
use crate::relay::lanes::Rows;
use crate::sqlite::error::StoreError;

/// Something that a person or a dashboard may want to know. See the module.
#[derive(Debug)]
pub enum Happening {
    /// A flight came to its end.
    Landed {
        outcome: Outcome,
        /// Number of events that went out together.
        events: usize,
        sent_at: Millis,
        /// These events, where they were stored; in other cases only where [`Facts::traced`] asks for them.
        ///
        /// [`Facts::traced`]: crate::relay::machine::Facts::traced
        rows: Rows,
    },
    /// An event of unknown fate was looked for and stands in the stream.
    FoundStored { created: Option<Millis>, stream_seq: u64 },
    /// An event was not stored, and this follows.
    Decided { seq: Seq, decision: Decision },
    /// An event has failed: it is a dead letter now.
    Withdrawn { seq: Seq, event_id: String, reason: String, because: Because },
    /// Verdicts are committed; so many of them say that an event was published.
    Settled { published: usize },
    /// An event was in flight in several crashes and is sent now, alone. Perhaps these are the last words of this process.
    SentAlone { seq: Seq, event_id: String, crashes: u32 },
    /// No publish is acked; only probes are sent until one is.
    NothingAcked { reason: String },
    /// Publishes are acked again, after [`Happening::NothingAcked`] was told.
    AckedAgain,
    /// Events go out another way, in the words of [`pace::path`].
    ///
    /// [`pace::path`]: crate::relay::pace::path
    PathChanged { path: &'static str },
    /// Another number of aggregates waits for its subject. `first`: a hundred of them, with the begin and the reason.
    ParkedChanged { count: usize, first: Vec<(AggregateKey, Millis, String)> },
    /// The stream could not be searched for events of unknown fate.
    StreamUnreadable { reason: String },
    /// The wall clock went back.
    ClockSetBack { by: Millis },
    /// The database could not be read or written; it is tried again. `what`: the words of the log.
    StoreTrouble { what: &'static str, error: StoreError },
    /// The database refuses to write what became of a row: a trigger or a constraint of the application.
    RowRefused { seq: Seq, aggregate: AggregateKey, error: StoreError, again_in: Duration },
    /// The leases could not be given back at the end: whoever relays next takes them over.
    NotReleased { error: StoreError },
}

/// Why an event was withdrawn, as a class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Because {
    /// The event's own fault: too large, illegal header or subject.
    Row,
    /// The stream holds another message under its id.
    Collision,
    /// Attempts and time were both exceeded.
    Exhausted,
}
