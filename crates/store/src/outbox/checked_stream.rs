//! What the last check for lost events has recorded about the stream.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::schema::meta::{self, Cache, Key};
use crate::sqlite::error::Result;
use outboxd_event::{Millis, Seq};

pub const CHECKED_STREAM: Key<Cache<CheckedStream>> = meta::CHECKED_STREAM.typed();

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
    /// The lost ends that have a hole below them, or have not been examined yet. Oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_ends: Vec<LostEnd>,
}

/// Where a stream has lost its end. A refill replaces the acks that show this.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostEnd {
    /// The highest sequence below the lost acks that the stream had reached when the loss was found.
    pub after_seq: u64,
    /// The time of the latest lost ack. An ack with a later time can have a lower sequence, because sequences are reused.
    pub acked_until: Option<Millis>,
}

impl CheckedStream {
    pub fn read(conn: &Connection) -> rusqlite::Result<Option<Self>> {
        CHECKED_STREAM.fetch(conn)
    }

    pub fn is_unconfirmed(&self, seq: Seq, published_at: Option<Millis>) -> bool {
        let is_later = published_at.zip(self.unconfirmed_at).is_some_and(|(published, found)| published > found);
        seq <= self.unconfirmed_until && !is_later
    }

    pub fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        CHECKED_STREAM.set(tx, self)
    }

    /// Replaces the lost ends, and leaves the rest of the record as it is.
    pub fn write_lost_ends(tx: &Transaction<'_>, lost_ends: &[LostEnd]) -> Result<()> {
        match CHECKED_STREAM.get(tx)? {
            Some(checked) if checked.lost_ends != lost_ends => {
                Self { lost_ends: lost_ends.to_vec(), ..checked }.write(tx)
            }
            Some(_) | None => Ok(()),
        }
    }
}
