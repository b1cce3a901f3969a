//! Pauses publishing. A pause is stored in the database and applies to all its daemons, because no lease is granted
//! and no webhook may send during it.
//!
//! A pause lasts until its rows in `outboxd_meta` are deleted, either by an operator or by a daemon that finds it
//! expired. A daemon consults the system clock only when it first sees the pause, so later clock changes do not affect
//! its duration.

use std::time::Duration;

use rusqlite::{Connection, Transaction};

use crate::outbox::audit;
use crate::schema::{meta, webhooks};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::lock_file;
use crate::sqlite::statements::CachedStatements;
use outboxd_event::{Millis, time};

/// A stored pause. Both fields are [`Millis::MAX`] if it is indefinite.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    pub until: Millis,
    /// The requested duration.
    pub duration: Millis,
}

impl Pause {
    /// Returns the remaining time. It never exceeds the requested duration, even if the clock was set back.
    pub fn remaining(self, now: Millis) -> Millis {
        self.until.saturating_sub(now).clamp(0, self.duration)
    }

    /// Returns when the pause ends on the current clock: [`Millis::MAX`] if it is indefinite, and `None` if it has
    /// expired.
    pub fn ends_at(self, now: Millis) -> Option<Millis> {
        match self.remaining(now) {
            0 => None,
            _ if self.until == Millis::MAX => Some(Millis::MAX),
            left => Some(now.saturating_add(left)),
        }
    }
}

/// Pauses publishing for `duration` milliseconds, or until [`resume`]. The pause survives a restart.
pub fn begin(tx: &Transaction<'_>, actor: &str, now: Millis, duration: Option<Millis>) -> Result<Pause> {
    let duration = duration.unwrap_or(Millis::MAX);
    let until = now.saturating_add(duration);
    meta::PAUSED_UNTIL.set(tx, until)?;
    meta::PAUSED_FOR.set(tx, duration)?;
    webhooks::bump_revision(tx, None)?;
    let detail =
        if until == Millis::MAX { "until resume".into() } else { format!("until {}", time::format_stored(until)) };
    audit::write(tx, actor, "pause", "relay", &detail)?;
    Ok(Pause { until, duration })
}

/// Resumes publishing, and ends the delays that webhook endpoints have asked for. Returns false if it was not paused.
pub fn resume(tx: &Transaction<'_>, actor: &str) -> Result<bool> {
    let removed = remove(tx)?;
    webhooks::resumes::record_all(tx)?;
    if removed {
        audit::write(tx, actor, "resume", "relay", "")?;
    }
    Ok(removed)
}

/// Removes an expired pause, unless another one has replaced it.
pub fn expire(tx: &Transaction<'_>, pause: Pause) -> Result<()> {
    if read(tx)? == Some(pause) {
        remove(tx)?;
    }
    Ok(())
}

/// Replaces the stored pause.
pub fn replace(tx: &Transaction<'_>, pause: Option<Pause>) -> Result<()> {
    remove(tx)?;
    let Some(Pause { until, duration }) = pause else { return Ok(()) };
    meta::PAUSED_UNTIL.set(tx, until)?;
    meta::PAUSED_FOR.set(tx, duration)?;
    webhooks::bump_revision(tx, None)
}

fn remove(tx: &Transaction<'_>) -> Result<bool> {
    meta::PAUSED_FOR.delete(tx)?;
    let was_paused = meta::PAUSED_UNTIL.delete_if_exists(tx)?;
    if was_paused {
        webhooks::bump_revision(tx, None)?;
    }
    Ok(was_paused)
}

/// Returns the stored pause, if any.
pub fn read(conn: &Connection) -> Result<Option<Pause>> {
    let Some(until) = meta::PAUSED_UNTIL.get(conn)? else { return Ok(None) };
    Ok(Some(Pause { until, duration: meta::PAUSED_FOR.get(conn)?.unwrap_or(Millis::MAX) }))
}

/// Returns whether a pause is stored. Every lease checks this in its own transaction.
pub fn is_paused(conn: &Connection) -> Result<bool> {
    meta::PAUSED_UNTIL.exists(conn)
}

/// The interval at which to poll [`has_taken_effect`].
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns whether a pause has taken effect, which means that no running relay holds a lease or has a webhook
/// request in flight.
pub fn has_taken_effect(conn: &Connection) -> Result<bool> {
    const POSTING: &str = "SELECT 1 FROM outboxd_webhooks WHERE configured AND idle_revision IS NOT revision";
    let is_leased = conn.exists("SELECT 1 FROM outboxd_leases", []).step("read the leases")?;
    let is_posting = webhooks::exist(conn)? && conn.exists(POSTING, []).step("read the webhooks")?;
    // There is nothing to wait for if the pause has ended meanwhile.
    Ok(!is_leased && !is_posting || !is_paused(conn)? || !lock_file::has_leader(conn))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_never_exceeds_the_requested_duration() {
        let pause = Pause { until: 1_000_060, duration: 60 };
        assert_eq!([1_000_000, 1_000_050, 1_000_060, 2_000_000].map(|now| pause.remaining(now)), [60, 10, 0, 0]);
        assert_eq!(pause.remaining(500), 60, "the clock was set back");
        assert_eq!(
            [pause.ends_at(500), pause.ends_at(1_000_050), pause.ends_at(1_000_060)],
            [Some(560), Some(1_000_060), None]
        );
        let endless = Pause { until: Millis::MAX, duration: Millis::MAX };
        assert!(endless.remaining(1_000_000) > Millis::MAX / 2);
        assert_eq!(endless.ends_at(1_000_000), Some(Millis::MAX));
    }
}
