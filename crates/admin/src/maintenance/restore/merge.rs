//! Brings the backup of an external capture's outbox up to the later state of that outbox which it replaces.
//!
//! The application's file is not restored with it, so the later events describe changes that still hold. Each part of
//! the replaced database is taken if it can be read:
//!
//! | Part | If it is damaged |
//! |---|---|
//! | Events | The version counters show their rows, whose current state is sent |
//! | Progress of the webhooks | They continue from their positions in the backup |
//! | Row hashes | The rows that have changed since the backup are sent again |
//! | Version counters, leases | The stream is compared back to the backup, and `status` asks for a backfill |

use std::path::Path;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Transaction, params_from_iter};

use super::salvage::{self, COLUMNS, IS_OWED, SalvagedEvent, WIDTH};
use outboxd_capture::external::emit;
use outboxd_capture::external::restore::{restored, succession};
use outboxd_event::{AggregateKey, Seq, limits};
use outboxd_relay::webhook::deliveries::{self, Queue};
use outboxd_relay::webhook::{store, summary};
use outboxd_store::outbox::insert::with_savepoint;
use outboxd_store::outbox::{generation, reconcile, rows, versions};
use outboxd_store::schema::{meta, webhooks};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::transfer;

const STEP: &str = "carry over the events of the previous file";

/// What was carried over.
#[derive(Debug)]
pub(super) struct Merged {
    /// The events that are newer than the backup, and those of them that a destination has not finished.
    pub(super) events: u64,
    pub(super) unfinished: u64,
    /// The unfinished events of the backup that the replaced database no longer has.
    pub(super) revived: u64,
    pub(super) has_all_events: bool,
    pub(super) has_webhook_progress: bool,
    pub(super) has_hashes: bool,
    pub(super) has_counters: bool,
}

/// An event that is unfinished in the backup, and gone from the replaced database. It may have been deleted by mistake.
struct RevivedEvent {
    seq: Seq,
    key: AggregateKey,
    event_type: String,
    /// The webhooks that had not finished it.
    webhooks: Vec<String>,
}

/// # Errors
/// [`StoreError::Conflict`] if `replaced` is no later state of the backup.
pub(super) fn run(file: &Path, replaced: &Connection) -> Result<Merged> {
    let mut conn = connection::open(file, Access::Write, &ConnectionSettings::default())?.conn;
    // The savepoint of a part copies the pages that it changes, which may be most of the file.
    conn.execute_batch("PRAGMA temp_store = FILE").step(STEP)?;
    let tx = connection::begin(&mut conn, file)?;
    let merged = take_all(&tx, replaced)?;
    tx.commit().step(STEP)?;
    Ok(merged)
}

fn take_all(tx: &Transaction<'_>, replaced: &Connection) -> Result<Merged> {
    const COUNT: &str = "SELECT count(*) FROM outbox_events WHERE seq > ?1";
    let backup_end = generation::highest_seq(tx)?;
    let revived = find_revived(tx, replaced)?;
    let has_all_events = take_events(tx, replaced, backup_end)?;
    try_part(tx, || emit::store::keep_carried_ids(tx, replaced))?;
    let has_leases = try_part(tx, || take_leases(tx, replaced))?;
    let has_webhook_progress = try_part(tx, || take_webhook_progress(tx, replaced, &revived))?;
    let has_hashes = try_part(tx, || succession::take_state(tx, replaced))?;
    if !has_hashes {
        succession::take_position(tx, replaced)?;
    }
    let has_counters = try_part(tx, || take_counters(tx, replaced, has_hashes))?;
    count_later_events(tx, backup_end, has_hashes)?;
    for event in &revived {
        send_again(tx, event)?;
    }
    if has_counters {
        try_part(tx, || restored::take_unsettled(tx, replaced))?;
    }
    if has_all_events && has_counters && has_leases {
        try_part(tx, || reconcile::take_progress(tx, replaced))?;
    }
    reconcile::mark_as_backup(tx)?;
    reconcile::advance_assets(tx)?;
    Ok(Merged {
        events: tx.fetch_one(COUNT, [backup_end], |row| row.get(0)).map(i64::unsigned_abs).step(STEP)?,
        unfinished: salvage::count_unfinished(tx, backup_end)?,
        revived: revived.len() as u64,
        has_all_events,
        has_webhook_progress,
        has_hashes,
        has_counters,
    })
}

/// Takes all of a part or nothing, and returns whether it was readable.
fn try_part(tx: &Transaction<'_>, take: impl FnOnce() -> Result<()>) -> Result<bool> {
    match with_savepoint(tx, take) {
        Ok(()) => Ok(true),
        // The fault is then in the restored file, and not in the replaced one.
        Err(error) if tx.is_autocommit() || matches!(error, StoreError::Full(_)) => Err(error),
        Err(_) => Ok(false),
    }
}

fn find_revived(backup: &Connection, replaced: &Connection) -> Result<Vec<RevivedEvent>> {
    const IS_KEPT: &str = "SELECT 1 FROM outbox_events WHERE seq = ?1 AND json_valid(CAST(payload_json AS TEXT))";
    let condition = salvage::is_unfinished(backup)?;
    let unfinished =
        format!("SELECT seq, aggregate_type, aggregate_id, event_type FROM outbox_events e WHERE {condition}");
    let owed = format!("SELECT w.name FROM outbox_events e, outboxd_webhooks w WHERE e.seq = ?1 AND {IS_OWED}");
    let has_webhooks = webhooks::exist(backup)?;
    let mut revived = Vec::new();
    let mut statement = backup.prepare(&unfinished).step(STEP)?;
    let mut found = statement.query([]).step(STEP)?;
    while let Some(row) = found.next().step(STEP)? {
        let seq = row.get(0).step(STEP)?;
        if replaced.exists(IS_KEPT, [seq]).unwrap_or(false) {
            continue;
        }
        let webhooks =
            if has_webhooks { backup.fetch_all(&owed, [seq], |row| row.get(0)).step(STEP)? } else { Vec::new() };
        let key = rows::key(row, 1).step(STEP)?;
        revived.push(RevivedEvent { seq, key, event_type: row.get(3).step(STEP)?, webhooks });
    }
    Ok(revived)
}

/// Adds the later events with their `seq`, and updates the status of the others. Returns whether all were readable.
fn take_events(tx: &Transaction<'_>, replaced: &Connection, backup_end: Seq) -> Result<bool> {
    const FIRST: &str = "SELECT coalesce(min(seq), ?1 + 1) FROM outbox_events";
    let diverged =
        || StoreError::Conflict("the previous file is not a later state of the database in the backup".into());
    let first = tx.fetch_one(FIRST, [backup_end], |row| row.get(0)).step(STEP)?;
    let last = generation::highest_seq(replaced)?;
    if last < backup_end {
        return Err(diverged());
    }
    // An unpublished event may have lost an excluded column since.
    let upsert = format!(
        "INSERT INTO outbox_events ({COLUMNS}) VALUES ({}) ON CONFLICT (seq) DO UPDATE
            SET (available_at, status, attempt_count, published_at, last_error, stream, stream_seq, failing_since, holds)
                = (?11, ?12, ?13, ?14, ?15, ?16, ?17, ?18, ?19),
                payload_json = iif(status <> 'published' AND aggregate_version = ?5, ?8, payload_json)
            WHERE event_id = ?2
        ON CONFLICT DO NOTHING",
        ["?"; WIDTH].join(", ")
    );
    // The triggers accept only new events.
    tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).step(STEP)?;
    let is_intact = salvage::visit(replaced, first..=last, |event| {
        if event.seq > backup_end && must_be_read_again(replaced, &event) {
            return Ok(());
        }
        let changed = tx.execute_cached(&upsert, params_from_iter(&event.values)).step(STEP)?;
        if changed == 0 { Err(diverged()) } else { Ok(()) }
    })?;
    tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, true).step(STEP)?;
    reconcile::advance_seq(tx, last)?;
    Ok(is_intact)
}

/// Returns whether a custom event could overtake a damaged one. Both are then read from the emit table, in their order.
fn must_be_read_again(replaced: &Connection, event: &SalvagedEvent) -> bool {
    event.follows_damage
        && emit::store::has_row(replaced, &event.event_id).unwrap_or(false)
        && salvage::may_be_unfinished(replaced, event.seq)
}

/// Takes the records of the events that may be in the stream although they are pending.
fn take_leases(tx: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    const DROP_SETTLED: &str = "DELETE FROM outboxd_suspects AS s
        WHERE NOT EXISTS (SELECT 1 FROM outbox_events WHERE seq = s.seq AND status <> 'published')";
    transfer::replace_table(tx, replaced, "outboxd_leases")?;
    transfer::copy_rows(tx, replaced, "outboxd_suspects", "TRUE")?;
    tx.execute(DROP_SETTLED, []).step(STEP).map(drop)
}

fn take_webhook_progress(tx: &Transaction<'_>, replaced: &Connection, revived: &[RevivedEvent]) -> Result<()> {
    const DROP_UNREADABLE: &str =
        "DELETE FROM outboxd_webhook_deliveries WHERE seq NOT IN (SELECT seq FROM outbox_events)
        RETURNING webhook, aggregate_type, aggregate_id";
    if !webhooks::exist_unless_dropped(replaced)? {
        return Ok(());
    }
    webhooks::create(tx)?;
    transfer::replace_table(tx, replaced, webhooks::WEBHOOKS.name)?;
    transfer::replace_table(tx, replaced, webhooks::DELIVERIES.name)?;
    webhooks::protect_backlog(tx)?;
    meta::take(tx, replaced, meta::WEBHOOK_PREFIX)?;
    let shortened: Vec<(String, AggregateKey)> =
        tx.fetch_all(DROP_UNREADABLE, [], |row| Ok((row.get(0)?, rows::key(row, 1)?))).step(STEP)?;
    for (webhook, key) in &shortened {
        deliveries::promote(tx, Queue { webhook, key })?;
    }
    for webhook in store::list(tx)? {
        for event in revived {
            let is_owed = event.webhooks.contains(&webhook.name) && webhook.may_take(&event.event_type);
            if is_owed && event.seq <= webhook.position {
                deliveries::requeue(tx, Queue { webhook: &webhook.name, key: &event.key }, event.seq, None)?;
            }
        }
    }
    Ok(())
}

/// Raises the version counters. A row whose last event or whose hash was not carried over is sent again.
fn take_counters(tx: &Transaction<'_>, replaced: &Connection, has_hashes: bool) -> Result<()> {
    const COUNTERS: &str = "SELECT aggregate_type, aggregate_id, version FROM outboxd_versions";
    raise_counters(tx, replaced, COUNTERS, has_hashes)
}

/// Raises the counters to the versions of the later events, in case the counters were unreadable.
fn count_later_events(tx: &Transaction<'_>, backup_end: Seq, has_hashes: bool) -> Result<()> {
    let sql = format!(
        "SELECT aggregate_type, aggregate_id, aggregate_version FROM outbox_events
        WHERE seq > {backup_end} AND aggregate_version < {}",
        limits::MAX_FOLLOWED_VERSION
    );
    raise_counters(tx, tx, &sql, has_hashes)
}

/// `sql` selects a type, an id and a version in the database `from`.
fn raise_counters(tx: &Transaction<'_>, from: &Connection, sql: &str, has_hashes: bool) -> Result<()> {
    const HAS_EVENT: &str =
        "SELECT 1 FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version = ?3";
    let mut statement = from.prepare(sql).step(STEP)?;
    let mut found = statement.query([]).step(STEP)?;
    while let Some(row) = found.next().step(STEP)? {
        // Copied as stored, because an id need not be valid UTF-8.
        let [aggregate_type, id, version] = [0, 1, 2].map(|index| OwnedValue::from(row.get_ref_unwrap(index)));
        if !versions::raise(tx, &aggregate_type, &id, &version)? {
            continue;
        }
        let is_known = has_hashes && tx.exists(HAS_EVENT, (&aggregate_type, &id, &version)).step(STEP)?;
        if !is_known {
            restored::doubt_published(tx, &rows::key(row, 0).step(STEP)?)?;
        }
    }
    Ok(())
}

/// Has a revived event looked up in the stream before it is published. If the event is outdated, the current state of its
/// row follows.
fn send_again(tx: &Transaction<'_>, event: &RevivedEvent) -> Result<()> {
    const LOOK_UP: &str = "INSERT OR IGNORE INTO outboxd_suspects (seq)
        SELECT seq FROM outbox_events WHERE seq = ?1 AND status = 'pending'";
    const IS_OUTDATED: &str = "SELECT 1 FROM outbox_events JOIN outboxd_versions USING (aggregate_type, aggregate_id)
        WHERE seq = ?1 AND version > aggregate_version";
    if store::is_summarizing(tx)? {
        let now = tx.fetch_one("SELECT unixepoch() * 1000", [], |row| row.get(0)).step(STEP)?;
        summary::update(tx, event.seq, now)?;
    } else {
        tx.execute_cached(LOOK_UP, [event.seq]).step(STEP)?;
    }
    if tx.exists(IS_OUTDATED, [event.seq]).step(STEP)? {
        restored::doubt_published(tx, &event.key)?;
    }
    Ok(())
}
