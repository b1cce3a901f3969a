//! Keeps a backup from reusing the versions that were delivered after it was made.
//!
//! The events that the replaced database has delivered set [version floors](floors). An event that no destination has
//! received sets no floor. Neither does a counter, which may be an estimate. If the replaced database is lost, the lock
//! file still gives an [estimate](outboxd_store::outbox::rollback).

use std::path::Path;

use rusqlite::{Connection, Transaction};

use super::later_events::unless_unusable;
use outboxd_capture as capture;
use outboxd_event::Seq;
use outboxd_event::text::count;
use outboxd_setup::direct;
use outboxd_store::outbox::floors::{self, EventVersion};
use outboxd_store::outbox::rollback::LostTail;
use outboxd_store::outbox::{reconcile, rows, version_base, versions};
use outboxd_store::schema::{meta, webhooks};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::lock_file::sent::SentEvent;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

const STEP: &str = "find the versions that receivers have seen";

const IS_AT_WEBHOOK: &str = "EXISTS (SELECT 1 FROM outboxd_webhooks w WHERE w.position >= e.seq
    AND NOT EXISTS (SELECT 1 FROM outboxd_webhook_deliveries d WHERE d.webhook = w.name AND d.seq = e.seq))";

const UNREADABLE: &str =
    "the later events of the previous file are unreadable, so it does not show which versions receivers have seen";

/// Takes from `replaced` which versions the copy of a backup in `file` must not use again, and returns a note if that
/// fails. `backup_end` is the highest `seq` that the backup had assigned.
pub(super) fn prepare(file: &Path, replaced: &Connection, backup_end: Seq) -> Result<Option<String>> {
    let is_inline = direct::read(file, capture::application_path)?.is_none();
    let kept = direct::write(file, |tx| {
        // In the external setup, outboxd assigns every version.
        if is_inline {
            set_floors(tx, replaced, backup_end)?;
        }
        version_base::raise(tx, version_base::read(replaced)?)
    });
    let is_kept = unless_unusable(kept)?.is_some();
    Ok((is_inline && !is_kept).then(|| UNREADABLE.into()))
}

/// Skips the events up to `sent` if `file` still lacks them, and returns a note if their versions had to be estimated.
pub(super) fn skip_sent(file: &Path, sent: SentEvent, actor: &str) -> Result<Option<String>> {
    let estimate = direct::write(file, |tx| {
        let Some(rollback) = LostTail::find(tx, sent)? else { return Ok(None) };
        let has_stream = !meta::WEBHOOKS_ONLY.exists(tx)?;
        Ok(rollback.skip_lost(tx, has_stream, actor)?.estimate)
    })?;
    let Some(lost) = estimate else { return Ok(None) };
    let mut note = format!(
        "the lock file shows that the backup lacks up to {}, which webhooks may have received; outboxd assigns higher \
         versions from now on",
        count(lost.unsigned_abs(), "event")
    );
    if direct::read(file, capture::application_path)?.is_none() {
        note += &format!(
            "; if the application assigns versions itself, advance them before you start it: \
             UPDATE your_table SET version = version + {lost}"
        );
    }
    Ok(Some(note))
}

fn set_floors(tx: &Transaction<'_>, replaced: &Connection, backup_end: Seq) -> Result<()> {
    const IS_KNOWN: &str = "SELECT 1 FROM outbox_events WHERE event_id = ?1";
    floors::carry_over(tx, replaced, backup_end)?;
    let is_at_webhook = if webhooks::exist(replaced)? { IS_AT_WEBHOOK } else { "FALSE" };
    let sql = format!(
        "SELECT aggregate_type, aggregate_id, event_id, aggregate_version FROM outbox_events e
        WHERE seq > ?1 AND (status = 'published' OR {is_at_webhook}) ORDER BY seq DESC"
    );
    let mut statement = replaced.prepare(&sql).step(STEP)?;
    let mut delivered = statement.query([backup_end]).step(STEP)?;
    while let Some(row) = delivered.next().step(STEP)? {
        let aggregate = rows::key(row, 0).step(STEP)?;
        let event_id = text(row, 2).step(STEP)?;
        let Some(version) = rows::integer(row, 3).step(STEP)? else { continue };
        if tx.exists(IS_KNOWN, [&event_id]).step(STEP)? {
            continue;
        }
        let event = EventVersion { aggregate: &aggregate, event_id: &event_id, version };
        floors::record_lost(tx, replaced, event, backup_end)?;
        versions::raise(tx, &*aggregate.kind, &*aggregate.id, version)?;
    }
    reconcile::advance_assets(tx)
}
