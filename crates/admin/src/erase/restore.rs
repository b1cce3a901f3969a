//! Keeps a restore from bringing back what was erased after the backup was made.
//!
//! The stream no longer has those events, so a comparison with it would neither remove them nor continue their
//! versions. The audit log of the replaced database has what is needed.

use std::collections::HashSet;

use rusqlite::{Connection, Transaction};

use super::audit_log::{ErasureRecord, VERB};
use super::places::Eraser;
use super::{Aggregates, ERASE, FIND, Inventory, PLACES, deletions, outbound, stream};
use outboxd_capture::external::restore::returned::tombstone;
use outboxd_capture::inline::reconcile::requests;
use outboxd_event::AggregateName;
use outboxd_event::text::count;
use outboxd_store::outbox::audit::{self, AuditEntry};
use outboxd_store::outbox::{destinations, subjects, versions};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

pub(crate) const NO_HISTORY: &str = "the previous file is missing, is unreadable or belongs to another outbox, so \
    outboxd cannot tell what was erased since the backup was made; repeat those erasures before you start the daemon";

const NO_AUDIT_LOG: &str = "the audit log of the previous file is unreadable, so outboxd cannot tell what was erased \
    since the backup was made; repeat those erasures before you start the daemon";

/// The most aggregates that the note names.
const NAMED: usize = 10;

/// Repeats in `tx` the erasures that only `replaced` records, and adds where later messages are. Both must have the
/// same source. Returns a note for the operator if there were such erasures.
pub(crate) fn prepare(tx: &Transaction<'_>, replaced: &Connection) -> Result<Option<String>> {
    // The replaced database may be damaged.
    let (Ok(templates), Ok(mut erasures)) = (subjects::read(replaced), list(replaced)) else {
        return Ok(Some(NO_AUDIT_LOG.into()));
    };
    // The erasures must be repeated even without this list, which is newest first. The backup has its own.
    let destinations = destinations::read(replaced).unwrap_or_default();
    for destination in destinations.into_iter().rev() {
        destinations::record(tx, destination)?;
    }
    for template in templates.iter().rev() {
        subjects::record(tx, template)?;
    }
    let known = list(tx)?;
    let known = HashSet::<_>::from_iter(known.iter().map(|entry| (&entry.at, &entry.target)));
    erasures.retain(|entry| !known.contains(&(&entry.at, &entry.target)));
    if erasures.is_empty() {
        return Ok(None);
    }
    let aggregates = repeat(tx, replaced, &erasures)?;
    Ok((!aggregates.is_empty()).then(|| describe(&aggregates)))
}

fn describe(aggregates: &Aggregates) -> String {
    let names = Vec::from_iter(aggregates.iter().take(NAMED).map(ToString::to_string)).join(", ");
    let others = if aggregates.len() > NAMED { ", and others in the audit log" } else { "" };
    format!(
        "repeated the erasure of {} in this file ({names}{others}); if the restore has brought their rows back into \
         the application's tables, delete those rows and erase them again before you start the daemon",
        count(aggregates.len() as u64, "aggregate")
    )
}

fn list(conn: &Connection) -> Result<Vec<AuditEntry>> {
    const SQL: &str =
        "SELECT id, at, actor, verb, target, coalesce(detail, '') FROM outboxd_audit WHERE verb = ?1 ORDER BY id";
    conn.fetch_all(SQL, [VERB], audit::read_entry).step(FIND)
}

/// Returns the aggregates.
fn repeat(tx: &Transaction<'_>, replaced: &Connection, erasures: &[AuditEntry]) -> Result<Aggregates> {
    const COPY: &str = "INSERT INTO outboxd_audit (at, actor, verb, target, detail) VALUES (?1, ?2, ?3, ?4, ?5)";
    let mut aggregates = Aggregates::new();
    for AuditEntry { at, actor, verb, target, detail, .. } in erasures {
        let Ok(AggregateName(aggregate)) = target.parse() else { continue };
        let version = serde_json::from_str(detail).map_or(0, |record: ErasureRecord| record.version);
        versions::secure(tx, &aggregate, version)?;
        tx.execute_cached(COPY, (at, actor, verb, target, detail)).step(ERASE)?;
        aggregates.insert(aggregate);
    }
    stream::require_checks(tx)?;
    for aggregate in &aggregates {
        let version = versions::secure(tx, aggregate, 0)?;
        tombstone::carry_over(tx, replaced, aggregate, version)?;
        requests::report_if_returned(tx, replaced, &AggregateName(aggregate.clone()).to_string(), aggregate)?;
    }
    let inventory = Inventory::read(tx, &aggregates)?;
    let eraser = Eraser::new(tx, true)?;
    for seq in inventory.deletions {
        deletions::reduce(&eraser, seq)?;
    }
    for (place, (_, rows)) in PLACES.iter().zip(inventory.rows) {
        for row in rows {
            (place.erase)(&eraser, row)?;
        }
    }
    if !eraser.is_outbox_referenced {
        for seq in inventory.events {
            outbound::prune(tx, seq)?;
        }
    }
    Ok(aggregates)
}
