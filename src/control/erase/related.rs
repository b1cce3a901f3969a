//! Follows the foreign keys of captured tables, and the read sets of captured queries, from the aggregates of an erasure.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::report::{Erasure, Failure, Remainder};
use super::{EraseFrontEnd, EraseOrder, Publishing};
use crate::ports::{EraserError, MessageSearch};
use outboxd_admin::erase::custom::CustomAggregates;
use outboxd_admin::erase::reassigned::{self, ReassignedRow};
use outboxd_admin::erase::related::{Parents, References, RelatedRow, RelatedRows};
use outboxd_admin::erase::{Aggregates, Publications};
use outboxd_capture::external::erase::documents::QuotingDocuments;
use outboxd_event::AggregateKey;
use outboxd_store::sqlite::error::{StoreError, chain};

/// What an erasure covers.
pub(super) struct Scope {
    pub(super) aggregates: Aggregates,
    /// The rows among the aggregates that get a fresh snapshot.
    pub(super) reassigned: Vec<ReassignedRow>,
}

/// Returns what to erase. Related rows and custom events are included if the order says so, and are otherwise reported.
pub(super) async fn scope<F: EraseFrontEnd>(
    front: &mut F,
    order: &EraseOrder,
    publishing: Option<&Publishing>,
    report: &mut Erasure,
) -> Result<Scope, F::Error> {
    let relatives = follow_references(front, order, publishing, report).await?;
    let mut related = Aggregates::from_iter(relatives.rows.keys().cloned());
    let named = order.aggregates.clone();
    let classified = front.read(move |conn| Ok(relatives.classify(conn, &named))).await?;
    let (mut reassigned, custom) = or_empty(classified, order, report);
    let rows: Aggregates = related.union(&order.aggregates).cloned().collect();
    let documents = front.read(move |conn| QuotingDocuments::find(conn, &rows)).await?;
    if !documents.former_queries.is_empty() {
        report.leave(Remainder::FormerQueries(documents.former_queries));
    }
    if !documents.former_names.is_empty() {
        report.leave(Remainder::FormerNames(documents.former_names));
    }
    if !custom.uncertain.is_empty() {
        report.leave(Remainder::UncertainCustomEvents(custom.uncertain));
    }
    if !order.related {
        if !custom.related.is_empty() {
            report.leave(Remainder::CustomEvents(custom.related));
        }
        if !documents.all.is_empty() {
            report.leave(Remainder::Documents(documents.all));
        }
        return Ok(Scope { aggregates: Aggregates::clone(&order.aggregates), reassigned: Vec::new() });
    }
    related.extend(custom.related);
    related.extend(documents.all);
    reassigned.extend(documents.existing.into_iter().map(ReassignedRow::of_document));
    report.related = related.iter().map(ToString::to_string).collect();
    report.reassigned = reassigned.iter().map(|row| row.name.0.to_string()).collect();
    Ok(Scope { aggregates: related.union(&order.aggregates).cloned().collect(), reassigned })
}

/// A failed search stops only an erasure that includes the related rows.
fn or_empty<T: Default>(found: Result<T, StoreError>, order: &EraseOrder, report: &mut Erasure) -> T {
    found.unwrap_or_else(|error| {
        if order.related {
            report.fail(Failure::Related(chain(&error)));
        }
        T::default()
    })
}

/// The rows that refer to the aggregates of an order, directly or through deleted rows.
#[derive(Default)]
struct Relatives {
    rows: BTreeMap<AggregateKey, RelatedRow>,
    references: References,
}

impl Relatives {
    /// Returns the reassigned rows, and the custom events about the relatives and the `named` aggregates.
    fn classify(
        &self,
        conn: &Connection,
        named: &Aggregates,
    ) -> Result<(Vec<ReassignedRow>, CustomAggregates), StoreError> {
        let reassigned = reassigned::find(conn, &self.references, &self.rows)?;
        let erased: Aggregates = self.rows.keys().chain(named).cloned().collect();
        let mut owned = erased.clone();
        owned.retain(|aggregate| !self.rows.get(aggregate).is_some_and(|row| row.is_passed_on));
        for row in &reassigned {
            owned.remove(&row.name.0);
        }
        let custom = CustomAggregates::find(conn, &self.references, &erased, &owned)?;
        Ok((reassigned, custom))
    }
}

/// The outbox is always searched. Streams are searched only for an erasure, because that reads their payloads.
async fn follow_references<F: EraseFrontEnd>(
    front: &mut F,
    order: &EraseOrder,
    publishing: Option<&Publishing>,
    report: &mut Erasure,
) -> Result<Relatives, F::Error> {
    let mut relatives = Relatives::default();
    let mut parents = Parents::from_iter(order.aggregates.iter().map(|aggregate| (aggregate.clone(), None)));
    let mut events = BTreeMap::new();
    let mut has_used_stream = false;
    while !parents.is_empty() {
        let read = move |conn: &Connection| {
            let references = References::read(conn, &parents);
            let rows = references.as_ref().map_or(Ok(RelatedRows::default()), |found| found.search_outbox(conn))?;
            Ok((references, rows, Publications::read(conn, &Aggregates::new())?))
        };
        let (references, mut rows, publications) = front.read(read).await?;
        let references = or_empty(references, order, report);
        has_used_stream = publications.has_used_stream;
        if !references.former_tables.is_empty() {
            report.leave(Remainder::FormerTables(references.former_tables.clone()));
        }
        for table in references.tables() {
            events.entry(table).or_insert(0);
        }
        let searches_streams = order.related && !references.tables().is_empty();
        if searches_streams && let Some(publishing) = publishing {
            match search_streams(publishing, &publications, &references).await {
                Ok(in_streams) => rows.merge(in_streams),
                Err(error) => report.fail(Failure::Related(error.to_string())),
            }
        }
        for table in references.unsearchable.union(&rows.unclear) {
            report.leave(Remainder::Unsearchable(table.clone()));
        }
        parents = Parents::new();
        for (aggregate, row) in front.read(move |conn| rows.finish(conn)).await? {
            if order.aggregates.contains(&aggregate) || relatives.rows.contains_key(&aggregate) {
                continue;
            }
            *events.entry(row.table.clone()).or_insert(0) += row.events;
            if row.deletion.is_some() {
                parents.insert(aggregate.clone(), row.deletion);
            }
            relatives.rows.insert(aggregate, row);
        }
        relatives.references.merge(references);
    }
    if !order.related {
        for (table, events) in events.into_iter().filter(|(_, events)| *events > 0 || has_used_stream) {
            report.leave(Remainder::Related { table, events, has_stream: has_used_stream });
        }
    }
    Ok(relatives)
}

async fn search_streams(
    Publishing { subjects, streams }: &Publishing,
    publications: &Publications,
    references: &References,
) -> Result<RelatedRows, EraserError> {
    let mut found = RelatedRows::default();
    for stream in publications.streams.keys() {
        let search = MessageSearch {
            stream: stream.clone(),
            source: subjects.source.clone(),
            filters: publications.filters_for_types(&references.aggregate_types(), subjects),
            ..MessageSearch::default()
        };
        found.merge(streams.find_related(search, references.clone()).await?);
    }
    Ok(found)
}
