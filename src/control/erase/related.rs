//! Follows the foreign keys of captured tables from the aggregates of an erasure.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::report::{Erasure, Failure, Remainder};
use super::{EraseFrontEnd, EraseOrder, Publishing};
use crate::ports::MessageSearch;
use outboxd_core::erase::related::{Parents, References, RelatedRows};
use outboxd_core::erase::{Aggregates, Publications};
use outboxd_core::sqlite::error::chain;

/// Returns the aggregates to erase. The related rows are among them if the order says so, and are otherwise reported.
///
/// The outbox is always searched. Streams are searched only for an erasure, because that reads their payloads.
pub(super) async fn include<F: EraseFrontEnd>(
    front: &mut F,
    order: &EraseOrder,
    publishing: Option<&Publishing>,
    report: &mut Erasure,
) -> Result<Aggregates, F::Error> {
    let mut all = Aggregates::clone(&order.aggregates);
    let mut parents = Parents::from_iter(all.iter().map(|aggregate| (aggregate.clone(), None)));
    let mut events = BTreeMap::new();
    let mut has_used_stream = false;
    while !parents.is_empty() {
        let read = move |conn: &Connection| {
            let references = References::read(conn, &parents);
            let rows = references.as_ref().map_or(Ok(RelatedRows::default()), |found| found.search_outbox(conn))?;
            Ok((references, rows, Publications::read(conn, &Aggregates::new())?))
        };
        let (references, mut rows, publications) = front.read(read).await?;
        let references = references.unwrap_or_else(|error| {
            if order.related {
                report.fail(Failure::Related(chain(&error)));
            }
            References::default()
        });
        has_used_stream = publications.has_used_stream;
        if !references.former_tables.is_empty() {
            report.leave(Remainder::FormerTables(references.former_tables.clone()));
        }
        for table in references.tables() {
            events.entry(table).or_insert(0);
        }
        if let Some(publishing) = publishing.filter(|_| order.related && !references.tables().is_empty()) {
            match search_streams(publishing, &publications, &references).await {
                Ok(in_streams) => rows.merge(in_streams),
                Err(why) => report.fail(Failure::Related(why)),
            }
        }
        for table in references.unsearchable.union(&rows.unclear) {
            report.leave(Remainder::Unsearchable(table.clone()));
        }
        parents = Parents::new();
        for (aggregate, row) in rows.rows {
            if all.insert(aggregate.clone()) {
                *events.entry(row.table).or_insert(0) += row.events;
                if row.deletion.is_some() {
                    parents.insert(aggregate, row.deletion);
                }
            }
        }
    }
    if order.related {
        report.related = all.difference(&order.aggregates).map(ToString::to_string).collect();
        return Ok(all);
    }
    for (table, events) in events.into_iter().filter(|(_, events)| *events > 0 || has_used_stream) {
        report.leave(Remainder::Related { table, events, has_stream: has_used_stream });
    }
    Ok(Aggregates::clone(&order.aggregates))
}

async fn search_streams(
    Publishing { subjects, streams }: &Publishing,
    publications: &Publications,
    references: &References,
) -> Result<RelatedRows, String> {
    let mut found = RelatedRows::default();
    for stream in publications.streams.keys() {
        let search = MessageSearch {
            stream: stream.clone(),
            source: subjects.source.clone(),
            filters: publications.filters(&Aggregates::new(), subjects),
            ..MessageSearch::default()
        };
        found.merge(streams.find_related(search, references.clone()).await?);
    }
    Ok(found)
}
