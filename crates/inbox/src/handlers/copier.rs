//! The interface between the inbox and the handlers with `apply = "table"`, which the crate `outboxd-copy` implements.
//!
//! Unlike other handlers, a copy must also be notified of the events that it does not get, and has work of its own to
//! do in the inbox's transactions.

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use rusqlite::Transaction;

use crate::handlers::Handler;
use crate::handlers::enforcement::EnforcementGuard;
use crate::handlers::inboxes::Inbox;
use crate::types::{InboxSettings, TableTarget};
use outboxd_event::Millis;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::schema::captures::{FINISHED, MARKER_TYPE, STARTED};
use outboxd_store::sqlite::error::Result;

/// Creates the handlers of copies.
pub trait Copier: Debug + Send + Sync {
    /// Returns the handler for the rows whose event types match `pattern`.
    fn row_handler(&self, pattern: &str, target: &TableTarget) -> Arc<dyn Handler>;

    /// Returns the handler for the markers of a resync, whose rows go to `target`.
    fn marker_handler(&self, target: &TableTarget) -> Arc<dyn Handler>;

    /// Returns the handler that writes a displaced row back to its table.
    fn restorer(&self) -> Arc<dyn Handler>;

    /// Begins the work of one transaction.
    fn begin(&self, tx: &Transaction<'_>, settings: &InboxSettings) -> Result<Box<dyn CopyTransaction>>;

    /// Records that the copies in this database may lack events.
    fn record_gap(&self, tx: &Transaction<'_>, gap: Gap<'_>) -> Result<()>;

    /// Returns a digest of the tables and columns that the sources are known to have. Once `copy init` or a resync shows
    /// that a source has dropped one, its events need not wait for it, although the copy's schema is unchanged.
    fn sources_digest(&self, tx: &Transaction<'_>) -> Result<u64>;
}

/// What the handlers of a [`Copier`] share during one transaction. They find it in their context.
pub trait CopyTransaction: Any + Debug {
    /// Like [`Copier::record_gap`], in the middle of a transaction.
    fn note_gap(&self, tx: &Transaction<'_>, gap: Gap<'_>) -> Result<()>;

    /// Notes an event of this database that is skipped instead of being applied to `target`.
    fn note_own_event(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        message: &InboundMessage,
        target: &TableTarget,
    ) -> Result<()>;

    /// Notes an event that no table handler applies. It may have used up a version of a copied row.
    fn note_other_event(&self, tx: &Transaction<'_>, event: &InboundEvent<'_>) -> Result<()>;

    /// Continues to remove the extra rows after a resync. With the `failure` of the previous transaction, the sweep that
    /// may have caused it is given up.
    fn sweep(
        &self,
        tx: &Transaction<'_>,
        inbox: &Inbox,
        enforcement: &EnforcementGuard<'_>,
        failure: Option<&str>,
        now: Millis,
    ) -> Result<()>;

    /// Returns whether [`Self::sweep`] has rows left to check.
    fn is_sweeping(&self, tx: &Transaction<'_>, inbox: &Inbox) -> Result<bool>;

    /// Does what the handlers have left to the end of the transaction.
    fn finish(&self, tx: &Transaction<'_>, inbox: &Inbox, now: Millis) -> Result<Vec<CopyNotice>>;
}

/// Why events will never be applied.
#[derive(Clone, Copy, Debug)]
pub enum Gap<'a> {
    /// The stream has dropped messages, which may be those of any table.
    Dropped,
    /// The inbox continues at other sequences.
    NewPosition,
    /// An event was discarded, or became a dead letter without its content.
    Discarded { source: Option<&'a str>, aggregate_type: Option<&'a str> },
}

/// Something for the log. `source` is the value of the source column, or else the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CopyNotice {
    Diverged {
        table: String,
        source: String,
        why: String,
    },
    /// Several sources write one table, and are not kept apart.
    Conflict {
        what: String,
    },
    ColumnAdded {
        table: String,
        column: String,
    },
    /// A resync has finished. `removed` is `None` if the table has several sources, so that no row was removed.
    Resynced {
        table: String,
        source: String,
        removed: Option<u64>,
    },
}

/// Returns the type of the events that the marker of a resync announces, or `None` if the event is no marker.
pub(crate) fn announced_type(event: &InboundEvent<'_>) -> Option<String> {
    let is_marker =
        event.aggregate_type.as_deref() == Some(MARKER_TYPE) && matches!(&*event.event_type, STARTED | FINISHED);
    if !is_marker {
        return None;
    }
    event.aggregate_id.as_deref().map(|aggregate_type| format!("{aggregate_type}.snapshot"))
}
