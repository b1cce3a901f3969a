//! Read-only database diagnostics for `doctor`: counts, WAL usage, growth and the newest event.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;

use rusqlite::Connection;

use crate::reports::statistics::{self, ApplicationFile, Counts, FileSizes};
use outboxd_capture as capture;
use outboxd_event::{Millis, Seq, time};
use outboxd_inbox::apply::session;
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_inbox::rules::start::Recorded;
use outboxd_store::outbox::reconcile;
use outboxd_store::outbox::replay::{self, OutboxRecord};
use outboxd_store::schema::dependents;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// The diagnostics of one database.
#[derive(Clone, Debug)]
pub struct DatabaseDiagnostics {
    pub counts: Counts,
    pub sizes: FileSizes,
    /// Present for an external capture.
    pub application: Option<ApplicationFile>,
    pub wal: Option<WalUsage>,
    /// The growth of the outbox in bytes per day, ignoring retention. `None` if there are too few events to estimate
    /// it.
    pub growth: Option<f64>,
    /// The newest event. Its fields provide a sample subject, and its time shows the application's clock.
    pub newest: Option<OutboxRecord>,
    /// Whether the database has no application tables, which suggests that the business data is in another file.
    pub has_only_our_tables: bool,
    /// Where each requested inbox starts, by its durable consumer.
    pub positions: HashMap<String, Recorded>,
}

/// How much of the WAL is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalUsage {
    /// The bytes that hold commits. The file itself may be larger, because it does not shrink.
    pub used: u64,
    /// The part of `used` that has been checkpointed.
    pub checkpointed: u64,
}

/// Collects the diagnostics of an initialized database.
///
/// # Errors
/// Fails if a query fails, for example because an index is missing.
pub fn collect(conn: &Connection, path: &Path, inboxes: &[Arc<Inbox>], now: Millis) -> Result<DatabaseDiagnostics> {
    let position = |inbox: &Arc<Inbox>| Ok((inbox.settings.durable.clone(), session::read_recorded(conn, inbox)?));
    Ok(DatabaseDiagnostics {
        counts: statistics::counts(conn, now)?,
        sizes: statistics::sizes(path),
        application: capture::application_path(conn)?.map(|file| ApplicationFile::read(&file, path)),
        wal: wal_usage(conn)?,
        growth: daily_growth(conn, now)?,
        newest: newest_of_application(conn)?,
        has_only_our_tables: has_only_our_tables(conn)?,
        positions: inboxes.iter().map(position).collect::<Result<_>>()?,
    })
}

/// Returns the newest event. In the external setup, a recent custom event is preferred, because SQLite dates the other
/// events.
fn newest_of_application(conn: &Connection) -> Result<Option<OutboxRecord>> {
    let Some(seq) = capture::external::emit::store::recent_event(conn)? else { return replay::newest(conn) };
    replay::newest_until(conn, seq)
}

/// Reads the WAL usage without checkpointing. This needs SQLite 3.51, and the bundled version is newer.
fn wal_usage(conn: &Connection) -> Result<Option<WalUsage>> {
    const STEP: &str = "inspect the WAL";
    let page: i64 = conn.query_row("PRAGMA page_size", [], |r| r.get(0)).step(STEP)?;
    let (frames, checkpointed): (i64, i64) =
        conn.query_row("PRAGMA wal_checkpoint = NOOP", [], |r| Ok((r.get(1)?, r.get(2)?))).step(STEP)?;
    // The counts are -1 if the database is not in WAL mode.
    let bytes = |frames: i64| u64::try_from(frames.saturating_mul(page)).ok();
    Ok(bytes(frames).zip(bytes(checkpointed)).map(|(used, checkpointed)| WalUsage { used, checkpointed }))
}

fn has_only_our_tables(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\'";
    let names: Vec<String> = conn.fetch_all(SQL, [], |r| r.get(0)).step("list the application's tables")?;
    Ok(names.iter().all(|name| dependents::is_ours(name)))
}

/// The number of recent events from which the rate is estimated.
const SAMPLE_EVENTS: Seq = 20_000;

/// The bytes that a row needs besides its payload: other columns, index entries and unused space in pages.
const ROW_OVERHEAD: f64 = 400.0;

/// Estimates bytes per day from the arrival rate and the average size of recent events.
fn daily_growth(conn: &Connection, now: Millis) -> Result<Option<f64>> {
    const FIRST: &str = "SELECT created_at, (SELECT max(seq) FROM outbox_events) - seq + 1 FROM outbox_events
        WHERE seq > (SELECT max(seq) FROM outbox_events) - ?1 ORDER BY seq LIMIT 1";
    const SIZE: &str = "SELECT coalesce(avg(octet_length(payload_json) + coalesce(octet_length(headers_json), 0)), 0)
        FROM (SELECT payload_json, headers_json FROM outbox_events ORDER BY seq DESC LIMIT 200)";
    const STEP: &str = "estimate the growth of the outbox";
    let first: Option<(Option<Millis>, i64)> =
        conn.fetch_optional(FIRST, [SAMPLE_EVENTS], |r| Ok((time::parse(&text(r, 0)?), r.get(1)?))).step(STEP)?;
    let Some((Some(since), events)) = first else { return Ok(None) };
    // A burst of a few minutes cannot be extrapolated to a day.
    const MIN_SPAN: Millis = 3_600_000;
    let span = now.saturating_sub(since);
    if span < MIN_SPAN || events < 10 {
        return Ok(None);
    }
    let size: f64 = conn.query_row(SIZE, [], |r| r.get(0)).step(STEP)?;
    Ok(Some(events as f64 * (size + ROW_OVERHEAD) / (span as f64 / 86_400_000.0)))
}

/// Returns the IDs of messages that carry our source but match no row. `messages` holds stream sequences and event IDs.
///
/// Messages that precede the oldest remaining row are skipped, because retention may have removed their rows. So are
/// those that a reconciliation has accounted for.
pub fn unknown_event_ids(conn: &Connection, messages: &[(u64, String)]) -> Result<Vec<String>> {
    const OLDEST: &str =
        "SELECT stream_seq FROM outbox_events WHERE typeof(stream_seq) = 'integer' ORDER BY seq LIMIT 1";
    const EVER_USED: &str = "SELECT 1 FROM sqlite_sequence WHERE name = 'outbox_events' AND seq > 0";
    const KNOWN: &str = "SELECT 1 FROM outbox_events WHERE event_id IN (?1, ?2)";
    const STEP: &str = "compare the stream's newest messages with the outbox";
    let oldest: Option<i64> = conn.fetch_optional(OLDEST, [], |r| r.get(0)).step(STEP)?;
    let from = match oldest {
        Some(oldest) => oldest.unsigned_abs(),
        // Retention may have removed the rows of all of them.
        None if conn.exists(EVER_USED, []).step(STEP)? => return Ok(Vec::new()),
        None => 0,
    };
    let (reconciled, _) = reconcile::reconciled_up_to(conn)?;
    let from = from.max(reconciled);
    let mut known = conn.prepare(KNOWN).step(STEP)?;
    let mut unknown = Vec::new();
    for (_, event_id) in messages.iter().filter(|(seq, _)| *seq > from) {
        // The ID of a replay has the replay number as a suffix.
        let original_id = event_id.rsplit_once(":r").map_or(event_id.as_str(), |(original_id, _)| original_id);
        if !known.exists((event_id, original_id)).step(STEP)? {
            unknown.push(event_id.clone());
        }
    }
    Ok(unknown)
}
