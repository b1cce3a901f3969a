//! The steps that keep the deletions of captured rows, as [`outboxd_admin::erase::deletions`] describes.

use rusqlite::Connection;

use super::report::{Failure, Remainder};
use super::{AGGREGATES_PER_REQUEST, ATTEMPTS, EraseFrontEnd, RETRY_DELAY, ROWS_PER_REQUEST, Run};
use crate::ports::FoundMessages;
use outboxd_admin::erase::deletions::{self, LastMessage};
use outboxd_admin::erase::{EraseStep, Inventory};
use outboxd_event::Seq;
use outboxd_store::sqlite::lock_file;

impl<F: EraseFrontEnd> Run<'_, F> {
    /// Adds the rows to the inventory whose deletion only the current stream has. Returns the envelopes to send again.
    pub(super) async fn find_last_deletions(
        &mut self,
        found: &[FoundMessages],
        inventory: &mut Inventory,
    ) -> Result<Vec<String>, F::Error> {
        let current = self.publishing.map(|publishing| publishing.streams.stream());
        let found = found.iter().find(|found| Some(&found.stream) == current.as_ref());
        let messages = found.map(|found| found.last_deletions.clone()).unwrap_or_default();
        let read = move |conn: &Connection| {
            let judge = |(aggregate, message)| Ok((LastMessage::read(conn, &aggregate, &message)?, aggregate));
            messages.into_iter().map(judge).collect::<Result<Vec<_>, _>>()
        };
        let mut envelopes = Vec::new();
        for (last, aggregate) in self.front.read(read).await? {
            match last {
                None => continue,
                Some(LastMessage::Reduced) => {}
                Some(LastMessage::ReadBack(envelope)) => envelopes.push(envelope),
            }
            inventory.deleted_rows.insert(aggregate);
        }
        Ok(envelopes)
    }

    pub(super) async fn keep_deletions(&mut self, events: &[Seq], read_back: &[String]) -> Result<(), F::Error> {
        let mut kept = 0;
        for _ in 0..ATTEMPTS {
            kept = self.series(events, ROWS_PER_REQUEST, |events| EraseStep::Reduce { events }).await?;
            if kept == 0 {
                break;
            }
            F::rest(RETRY_DELAY).await;
        }
        self.report.add_removed("outbox", events.len() as u64 - kept);
        kept += self.series(read_back, AGGREGATES_PER_REQUEST, |envelopes| EraseStep::ReadBack { envelopes }).await?;
        if kept > 0 {
            self.report.fail(Failure::BeingDelivered { place: "outbox", rows: kept });
        }
        Ok(())
    }

    /// Gives a running relay the time to publish the deletions before their former messages are removed.
    pub(super) async fn await_deletions(&mut self) -> Result<(), F::Error> {
        let mut pending = 0;
        for _ in 0..ATTEMPTS {
            let aggregates = self.order.aggregates.clone();
            let read = move |conn: &Connection| {
                Ok((deletions::count_unpublished(conn, &aggregates)?, lock_file::has_leader(conn)))
            };
            let has_leader;
            (pending, has_leader) = self.front.read(read).await?;
            if pending == 0 || !has_leader || self.publishing.is_none() {
                break;
            }
            F::rest(RETRY_DELAY).await;
        }
        if pending > 0 {
            self.report.leave(Remainder::PendingDeletions(pending));
        }
        Ok(())
    }
}
