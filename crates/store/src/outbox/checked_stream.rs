//! What the last check for lost events has recorded about the stream.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::lost_events::Ack;
use super::provisional::{ProvisionalAcks, SYNC_TIME};
use crate::schema::meta::{self, Cache, Key};
use crate::sqlite::error::Result;
use outboxd_event::{Millis, Seq};

pub const CHECKED_STREAM: Key<Cache<CheckedStream>> = meta::CHECKED_STREAM.typed();

/// The limit on the former streams. The latest ones are kept.
const MAX_FORMER_STREAMS: usize = 8;

/// The stream to which the outbox's acks refer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedStream {
    /// The creation time of the stream.
    pub created: String,
    /// The acks up to this row are never requeued, and are left to the operator. They were missing at the database's
    /// first check, or were lost with a work queue.
    pub unconfirmed_until: Seq,
    /// The time of that finding. A row that was published again afterwards has an ordinary ack.
    #[serde(default)]
    pub unconfirmed_at: Option<Millis>,
    /// Whether consumers may have removed the events of those rows from the stream.
    #[serde(default)]
    pub are_unconfirmed_consumable: bool,
    /// Whether the stream removes a message once it is consumed. The stream that replaces it may have another retention.
    #[serde(default)]
    pub is_queue: bool,
    /// The stream's last sequence before this database published to it.
    #[serde(default)]
    pub first_seen_seq: Option<u64>,
    /// The holes that 0.1.4 has reported. The first check compares the acks below them, as if those were provisional.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_ends: Vec<LostEnd>,
    /// The row whose ack the last check has reported as lost. The next check compares that ack again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_row: Option<Seq>,
    /// Whether retention keeps the lost events that are reported.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_lost_events: bool,
    /// `None` if no ack is provisional, because the stream cannot be read or removes fresh messages by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provisional: Option<ProvisionalAcks>,
    /// The streams that were checked before this one. Oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_streams: Vec<FormerStream>,
}

/// A stream that another one has replaced. Its acks stay valid if the successor has their events, as a backup does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerStream {
    pub created: String,
    /// On our clock, like the time of an ack.
    pub replaced_at: Millis,
}

/// Where a stream has lost its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostEnd {
    /// The highest sequence below the lost acks that the stream had reached when the loss was found.
    after_seq: u64,
    /// The time of the latest lost ack.
    acked_until: Option<Millis>,
}

impl LostEnd {
    /// Returns whether the same power failure can have taken the message of this ack.
    pub fn may_have_hole_at(&self, ack: &Ack) -> bool {
        let age = self.acked_until.zip(ack.published_at).map(|(until, at)| until.saturating_sub(at));
        ack.stream_seq <= self.after_seq && age.is_some_and(|age| (0..SYNC_TIME).contains(&age))
    }
}

impl CheckedStream {
    pub fn read(conn: &Connection) -> rusqlite::Result<Option<Self>> {
        CHECKED_STREAM.fetch(conn)
    }

    pub fn is_unconfirmed(&self, seq: Seq, published_at: Option<Millis>) -> bool {
        let is_later = published_at.zip(self.unconfirmed_at).is_some_and(|(published, found)| published > found);
        seq <= self.unconfirmed_until && !is_later
    }

    pub fn add_former_stream(&mut self, former: FormerStream) {
        if self.former_streams.len() >= MAX_FORMER_STREAMS {
            self.former_streams.remove(0);
        }
        self.former_streams.push(former);
    }

    /// Returns the former stream that gave the acks at this time, or `None` if they are from the current stream.
    pub(super) fn former_stream_at(&self, published_at: Millis) -> Option<&FormerStream> {
        self.former_streams.iter().find(|former| published_at < former.replaced_at)
    }

    pub fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        CHECKED_STREAM.set(tx, self)
    }

    /// Makes every ack count as confirmed. The next check records which acks are provisional from then on.
    pub fn confirm_all(tx: &Transaction<'_>) -> Result<()> {
        match CHECKED_STREAM.get(tx)? {
            Some(checked) if checked.provisional.is_some() => Self { provisional: None, ..checked }.write(tx),
            Some(_) | None => Ok(()),
        }
    }
}
