//! Adds to a backup the undelivered events of a database that is no later state of it.
//!
//! A daemon that finds its file missing creates a new one, which has numbered its events and versions from 1. The events
//! keep their ids and types, and get new numbers.

use rusqlite::{Connection, Transaction, params_from_iter};

use super::salvage::{self, SalvagedEvent};
use outboxd_capture::external::emit;
use outboxd_capture::external::restore::restored;
use outboxd_capture::external::restore::succession::{self, BackupRelation};
use outboxd_store::outbox::{generation, status, versions};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "carry over the undelivered events of the previous file";

/// The index of `created_at` in [`salvage::COLUMNS`]. The columns after it describe the delivery.
const CREATED_AT: usize = 9;

/// Returns the number of the events that were added.
pub(super) fn run(tx: &Transaction<'_>, replaced: &Connection, relation: BackupRelation) -> Result<u64> {
    const NEWEST: &str = "SELECT coalesce(max(min(created_at, published_at)), '') FROM outbox_events";
    const IS_KNOWN: &str = "SELECT 1 FROM outbox_events WHERE event_id = ?1";
    // An older state of the outbox has events that the backup has delivered and removed.
    let newest: String = tx.fetch_one(NEWEST, [], |row| row.get(0)).step(STEP)?;
    let mut added = 0;
    salvage::visit(replaced, 1..=generation::highest_seq(replaced)?, |event| {
        let is_later = event.values[CREATED_AT].as_value().as_str().is_ok_and(|at| at >= newest.as_str());
        if !is_later || !salvage::may_be_unfinished(replaced, event.seq) {
            return Ok(());
        }
        let is_read_again = emit::store::has_row(replaced, &event.event_id).unwrap_or(false);
        if !is_read_again && !tx.exists(IS_KNOWN, [&event.event_id]).step(STEP)? {
            insert(tx, &event)?;
            added += 1;
        }
        Ok(())
    })?;
    if added > 0 && relation == BackupRelation::SameOutbox {
        succession::take_position(tx, replaced)?;
    }
    Ok(added)
}

/// Inserts an event for all webhooks, and for the stream unless that has it.
fn insert(tx: &Transaction<'_>, event: &SalvagedEvent) -> Result<()> {
    const INSERT: &str =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json, headers_json, created_at, available_at)
        VALUES (?2, ?3, ?4, ?20, ?6, ?7, iif(?5 = ?20, ?8, json_replace(CAST(?8 AS TEXT), '$.aggregate_version', ?20)),
            ?9, ?10, iif(?13 = 0, ?11, ?10))";
    let version = versions::next(tx, &event.key.kind, &event.key.id)?.max(event.version);
    versions::raise(tx, &*event.key.kind, &*event.key.id, version)?;
    tx.execute_cached(INSERT, params_from_iter(event.values.iter().chain([&OwnedValue::Integer(version)])))
        .step(STEP)?;
    if let [.., old_status, _attempts, published_at, _error, stream, stream_seq, _failing_since, _holds] =
        &event.values[..]
        && old_status.as_value().as_str().is_ok_and(|status| status == "published")
        && stream_seq.as_value() != rusqlite::types::ValueRef::Null
    {
        status::publish_carried_over(tx, (&event.event_id, version), stream, published_at)?;
    }
    // The backup's hash does not describe the event.
    restored::doubt_published(tx, &event.key)
}
