//! Decides when the file of a tenant, which is closed most of the time, has to be opened for pruning.
//!
//! A file is opened a while after its oldest row has expired, so that one round deletes many rows. The state that a
//! daemon with a single file keeps in memory is read from the file and from the [`ProcessTime`].

use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};

use super::clock::ProcessTime;
use super::kept_prefix::KeptPrefix;
use super::{DAY, RetentionClass, add_start, read_starts, record_start};
use outboxd_event::Millis;
use outboxd_store::outbox::rows::timestamp;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};

/// An expired row waits for a quarter of its retention period, but no longer than this.
const MAX_DELAY: Millis = 3_600_000;

/// The shortest time between two attempts to delete rows that the application references or protects.
const MIN_RETRY_DELAY: Millis = 60_000;

/// The most rows that are read to find the oldest one, besides the [`KeptPrefix`].
const SCAN_ROWS: i64 = 256;

/// Returns the system time at which a round is due, which is 0 if that has passed, or `None` if no row will expire.
///
/// A file that `is_open` is due earlier. Otherwise it would be closed in the middle of a round, and be due again soon.
pub fn next_round(
    conn: &Connection,
    periods: &[(RetentionClass, Duration)],
    is_open: bool,
    time: ProcessTime,
) -> Result<Option<Millis>> {
    let mut earliest: Option<Millis> = None;
    for &(class, period) in periods.iter().filter(|(_, period)| !period.is_zero()) {
        let Some(oldest) = oldest(conn, class)? else { continue };
        let period = Millis::try_from(period.as_millis()).unwrap_or(Millis::MAX).min(Millis::MAX / 4);
        let due = due_time(conn, oldest + period, (period / 4).min(MAX_DELAY), is_open, time)?;
        earliest = Some(earliest.map_or(due, |earliest| earliest.min(due)));
    }
    Ok(earliest)
}

fn due_time(conn: &Connection, expiry: Millis, delay: Millis, is_open: bool, time: ProcessTime) -> Result<Millis> {
    let stored = read_starts(conn)?;
    let starts = add_start(stored, time.wall);
    let trusted = trusted_time(starts.0, time);
    let (due_if_open, due) = match meta::LEFTOVERS_AT.get(conn)? {
        Some(round) if expiry < round && round <= trusted => {
            let retry = round + delay.max(MIN_RETRY_DELAY);
            (retry, retry)
        }
        _ => (expiry + delay / 8, expiry + delay),
    };
    if trusted >= if is_open { due_if_open } else { due } {
        return Ok(0);
    }
    // Unless this start is recorded, a daemon that restarts every day would never come to trust the clock.
    if time.uptime < DAY && time.wall >= due && stored.is_some_and(|stored| stored.1 < starts.1) {
        return Ok(0);
    }
    let catches_up_in = if time.uptime < DAY { DAY - time.uptime } else { DAY };
    Ok(due.max(time.wall + (due - trusted).min(catches_up_in)))
}

/// Returns the time that decides expiry in a file whose recorded start is `earlier`. The system clock may have been
/// wrong since the process started, so the file's time applies for the first day.
fn trusted_time(earlier: Millis, time: ProcessTime) -> Millis {
    if time.uptime < DAY { time.trusted.min(earlier.saturating_add(time.uptime)) } else { time.trusted }
}

/// Records the start of a round, and returns the time that decides expiry in it.
pub fn begin_round(tx: &Transaction<'_>, time: ProcessTime) -> Result<Millis> {
    let earlier = record_start(tx, time.wall, (time.uptime >= DAY).then_some(time.trusted))?;
    Ok(trusted_time(earlier, time))
}

/// Records that the round which began at `trusted` has finished, although the file still seems to have expired rows.
pub fn record_leftovers(tx: &Transaction<'_>, trusted: Millis) -> Result<()> {
    meta::LEFTOVERS_AT.set(tx, trusted)
}

/// Returns the time from which the age of the oldest deletable row counts. If the first rows all have to be kept, it
/// returns when the last of them was inserted, because rows are roughly in insertion order.
fn oldest(conn: &Connection, class: RetentionClass) -> Result<Option<Millis>> {
    const STEP: &str = "find the oldest row";
    let Some(mut statement) = class.prepare_scan(conn)? else { return Ok(None) };
    let mut after = 0;
    if let Some(mut prefix) = KeptPrefix::known(conn, class, Instant::now())? {
        prefix.extend(conn, usize::MAX)?;
        after = prefix.end;
    }
    let mut rows = statement.query([after, SCAN_ROWS]).step(STEP)?;
    let mut oldest = None::<Millis>;
    let mut inserted = None;
    let mut seen = 0;
    while let Some(row) = rows.next().step(STEP)? {
        seen += 1;
        inserted = timestamp(row, 2).step(STEP)?.or(inserted);
        let is_deletable: bool = row.get(3).step(STEP)?;
        let is_kept: bool = row.get(4).step(STEP)?;
        if is_deletable && !is_kept {
            oldest = oldest.into_iter().chain(timestamp(row, 1).step(STEP)?).min();
        }
        if oldest.is_some() && inserted >= oldest {
            break;
        }
    }
    let has_reached_limit = seen == SCAN_ROWS;
    Ok(if has_reached_limit { oldest.or(inserted) } else { oldest })
}

#[cfg(test)]
mod tests;
