//! Erases the messages of a tenant whose file is gone. Only their headers still say whose they are.

use super::report::{Erasure, Failure, Remainder};
use super::{EraseOrder, STREAM, add_unread};
use crate::ports::{MessageSearch, StreamEraser};
use outboxd_admin::erase::Inventory;

/// Returns `None` if the stream has no message of the aggregates from a tenant of this name.
pub(crate) async fn erase_removed_tenant(
    order: &EraseOrder,
    tenant: &str,
    streams: &dyn StreamEraser,
) -> Option<Erasure> {
    let mut report = Erasure::new(&order.aggregates, order.dry_run);
    let stream = streams.stream();
    let search = MessageSearch {
        stream: stream.clone(),
        tenant: Some(tenant.into()),
        aggregates: order.aggregates.clone(),
        // Its source and its subject templates have gone with its file.
        filters: [">".to_owned()].into(),
        ..MessageSearch::default()
    };
    let found = match streams.find(search).await {
        Ok(found) => found.filter(|found| !found.messages.is_empty())?,
        Err(error) => {
            report.fail(Failure::Stream { stream, why: error.to_string() });
            return Some(report);
        }
    };
    if !order.force {
        if let Some(error) = found.unknown_consumers {
            report.fail(Failure::UnknownConsumers { stream, why: error.to_string() });
            return Some(report);
        }
        let mut inventory = Inventory::default();
        add_unread(std::slice::from_ref(&found), &mut inventory);
        report.add_obstacles(&inventory.undelivered);
    }
    if order.dry_run || report.is_refused() {
        report.add_removed(STREAM, found.messages.len() as u64);
    } else {
        let deleted = streams.delete(found).await;
        report.add_removed(STREAM, deleted.count);
        if let Some(error) = deleted.error {
            report.fail(Failure::Stream { stream, why: error.to_string() });
        }
    }
    report.leave(Remainder::RemovedTenant(tenant.into()));
    report.leave(Remainder::Elsewhere);
    Some(report)
}
