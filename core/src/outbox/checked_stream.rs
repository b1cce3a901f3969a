//! What the last check for lost events has recorded about the stream.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::event::{Millis, Seq};
use crate::schema::meta::{self, Cache, Key};
use crate::sqlite::error::Result;

pub(crate) const CHECKED_STREAM: Key<Cache<CheckedStream>> = meta::CHECKED_STREAM.typed();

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
}

impl CheckedStream {
    pub fn read(conn: &Connection) -> rusqlite::Result<Option<Self>> {
        CHECKED_STREAM.fetch(conn)
    }

    pub(crate) fn is_unconfirmed(&self, seq: Seq, published_at: Option<Millis>) -> bool {
        let is_later = published_at.zip(self.unconfirmed_at).is_some_and(|(published, found)| published > found);
        seq <= self.unconfirmed_until && !is_later
    }

    pub(crate) fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        CHECKED_STREAM.set(tx, self)
    }
}
