//! Remembers that a tenant's file has been compared with the stream, so that reopening it needs no request.
//!
//! Every opening starts a new epoch, so a copy from before the last opening has another epoch, and so has a file that
//! another daemon has led since. A copy from during the last opening lacks the end of the outbox, or else has lost no
//! event.

use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::Connection;

use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{self, Epoch, Fenced};
use outboxd_store::outbox::reconcile::Reconciliation;
use outboxd_store::sqlite::error::Result;

/// What is known about one file between openings. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct ComparedMarker(Arc<Mutex<Knowledge>>);

#[derive(Clone, Copy, Debug, Default)]
enum Knowledge {
    #[default]
    Nothing,
    /// The file is open, and was found up to date in this epoch.
    Compared(Epoch),
    /// The file was up to date when it had this epoch and this end.
    Recorded(Option<Epoch>, OutboxGeneration),
}

impl ComparedMarker {
    /// Notes that the stream has no event that the open file lacks.
    pub fn set_compared(&self, epoch: Epoch) {
        *self.0.lock() = Knowledge::Compared(epoch);
    }

    /// Records the state of the file after a clean drain, provided that it was compared in its current epoch.
    pub fn record(&self, conn: &Connection) -> Result<()> {
        let Knowledge::Compared(compared) = *self.0.lock() else { return Ok(()) };
        if lease::current_epoch(conn)? == Some(compared) { self.record_new_source(conn) } else { Ok(()) }
    }

    /// Records the state of a file that has just been given a new source, of which the stream cannot have any event.
    pub fn record_new_source(&self, conn: &Connection) -> Result<()> {
        *self.0.lock() = Knowledge::Recorded(lease::current_epoch(conn)?, OutboxGeneration::read(conn)?);
        Ok(())
    }

    /// Returns whether this is the recorded file, and forgets the record. Call it before the takeover.
    pub fn take(&self, conn: &Connection) -> Result<bool> {
        let Knowledge::Recorded(epoch, end) = std::mem::take(&mut *self.0.lock()) else { return Ok(false) };
        let is_same = end.fence(conn, || {
            let is_backup = Reconciliation::begin(conn, None)?.is_needed();
            Ok(Fenced::Applied(!is_backup && lease::current_epoch(conn)? == epoch))
        })?;
        Ok(matches!(is_same, Fenced::Applied(true)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_store::outbox::reconcile::mark_as_backup;
    use outboxd_store::schema;

    /// Returns a file in `epoch` with these events.
    fn file(epoch: Epoch, events: &[&str]) -> Connection {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        schema::create(&tx, "shop").unwrap();
        schema::meta::EPOCH.set(&tx, epoch).unwrap();
        let insert = "INSERT INTO outbox_events (event_id, event_type, aggregate_type, aggregate_id, aggregate_version,
            schema_version, payload_json, created_at) VALUES (?1, 'order.paid', 'order', ?1, 1, 1, '{}', '2026-01-01')";
        for id in events {
            tx.execute(insert, [id]).unwrap();
        }
        tx.commit().unwrap();
        conn
    }

    /// Returns whether `reopened` is trusted after the file with two events was closed in epoch 7.
    fn is_trusted(compared_in: Option<Epoch>, reopened: &Connection) -> bool {
        let marker = ComparedMarker::default();
        compared_in.inspect(|epoch| marker.set_compared(*epoch));
        marker.record(&file(7, &["a", "b"])).unwrap();
        let is_trusted = marker.take(reopened).unwrap();
        assert!(!marker.take(reopened).unwrap(), "an opening that does not end cleanly leaves no record");
        is_trusted
    }

    #[test]
    fn only_the_file_that_was_closed_is_trusted() {
        assert!(is_trusted(Some(7), &file(7, &["a", "b", "new"])));
        assert!(!is_trusted(Some(7), &file(6, &["a", "b"])), "a copy from an earlier opening");
        assert!(!is_trusted(Some(7), &file(7, &["a"])), "a copy from the last opening");
        assert!(!is_trusted(Some(7), &file(7, &["a", "other", "new"])), "the same, after new events");
        let backup = file(7, &["a", "b"]);
        mark_as_backup(&backup).unwrap();
        assert!(!is_trusted(Some(7), &backup));
    }

    #[test]
    fn file_that_was_not_compared_in_its_epoch_is_not_recorded() {
        assert!(!is_trusted(None, &file(7, &["a", "b"])));
        assert!(!is_trusted(Some(6), &file(7, &["a", "b"])));
    }
}
