//! The persistent state of leader election: heartbeats and epochs.
//!
//! The leader holds the [lock file](outboxd_store::sqlite::lock_file), which is released when it dies but not when it freezes.
//! To cover that case, a standby announces itself in `outboxd_meta`, and only then does the leader write heartbeats
//! there. If they stop for longer than the lease duration, the standby takes over by starting a new epoch, without the
//! lock.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};

use crate::publisher::settings::RelaySettings;
use crate::webhook::{self, settings::WebhookSettings};
use outboxd_event::Millis;
use outboxd_store::outbox::destinations::{self, Destination};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{self, Epoch, Fenced};
use outboxd_store::outbox::rollback::{self, History, Recovery};
use outboxd_store::outbox::rows::{self, ModifiedAggregate};
use outboxd_store::outbox::{private_stream, stream_gaps, subjects, version_base};
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::Result;

/// The heartbeats that the leader and a standby exchange.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Heartbeats {
    /// The last heartbeats, in milliseconds of the system clock. Only a change is significant, because clocks can jump
    /// and can differ between daemons.
    pub leader: Option<Millis>,
    pub standby: Option<Millis>,
    /// Whether a lease is unexpired, so that a frozen leader would continue publishing when it resumes.
    pub is_leased: bool,
    /// The epoch of the latest leader.
    pub epoch: Option<Epoch>,
}

/// Reads the heartbeats. `max_lease` is the longest possible lease duration.
pub fn read_heartbeats(conn: &Connection, now: Millis, max_lease: Millis) -> Result<Heartbeats> {
    let is_leased = lease::any_live(conn, now, max_lease)?;
    Ok(Heartbeats {
        leader: meta::LEADER_HEARTBEAT.get(conn)?,
        standby: meta::STANDBY_HEARTBEAT.get(conn)?,
        is_leased,
        epoch: lease::current_epoch(conn)?,
    })
}

/// The grounds on which a daemon takes over as leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeadershipClaim {
    /// We hold the leader's lock. For `crashed`, see `LeaderLock::previous_crashed`.
    Lock { crashed: bool },
    /// The leader holds the lock, but its heartbeat has stayed at `last_heartbeat` for `silence`. The claim expires at
    /// `until`: a takeover that is delayed so long means that the database was locked, so the leader could not write
    /// either.
    HeartbeatTimeout { last_heartbeat: Option<Millis>, silence: Duration, until: Instant },
    /// We were the leader in this epoch until a write was fenced off. Unless another daemon has taken over, the outbox
    /// was emptied or restored, or its schema has changed.
    Reclaim(Epoch),
}

/// The result of a successful takeover.
#[derive(Clone, Debug)]
pub struct Leadership {
    pub epoch: Epoch,
    /// The outbox generation to which the epoch applies. A restored outbox may repeat epochs.
    pub outbox: OutboxGeneration,
    /// Every subject template under which events may have been published.
    pub templates: Vec<String>,
    pub webhooks: RegisteredWebhooks,
    /// The previous leader may still be running, because the lock file does not prove that it has stopped.
    pub may_overlap: bool,
    /// Set if the lock file has shown that the database lacks events that were sent.
    pub recovery: Option<Recovery>,
}

/// The webhooks that the database has recorded as configured.
#[derive(Clone, Debug, Default)]
pub struct RegisteredWebhooks {
    pub settings: Vec<Arc<WebhookSettings>>,
    /// The webhook tables were created for them.
    pub has_new_tables: bool,
    /// The names of those that need another registration before they may run.
    pub starting: Vec<String>,
}

/// Returns the epoch that follows `known`.
///
/// Epochs must never repeat, but an emptied or restored database has forgotten its latest ones. An epoch is therefore
/// the time in milliseconds, or the previous value plus one if the clock was set back. Two daemons could then pick the
/// same value, so six random digits are appended.
fn next_epoch(known: Epoch, wall: Millis, random: u32) -> Epoch {
    const DIGITS: Epoch = 1_000_000;
    (known / DIGITS + 1).max(wall).min(Epoch::MAX / DIGITS - 1) * DIGITS + Epoch::from(random) % DIGITS
}

/// Makes this daemon the leader if its claim is still valid. `now` and `wall` are the time of the transaction on the
/// monotonic and the system clock.
pub(crate) fn take_over(
    tx: &Transaction<'_>,
    claim: LeadershipClaim,
    settings: &RelaySettings,
    history: History,
    now: Instant,
    wall: Millis,
    random: u32,
) -> Result<Option<Leadership>> {
    let (is_valid, crashed) = match claim {
        LeadershipClaim::Lock { crashed } => (true, crashed),
        LeadershipClaim::HeartbeatTimeout { last_heartbeat, until, .. } => {
            (now <= until && meta::LEADER_HEARTBEAT.get(tx)? == last_heartbeat, true)
        }
        LeadershipClaim::Reclaim(lost) => (lease::current_epoch(tx)?.is_none_or(|epoch| epoch <= lost), false),
    };
    if !is_valid {
        return Ok(None);
    }
    schema::ensure_meta(tx, &settings.source)?;
    let lost = if let LeadershipClaim::Reclaim(lost) = claim { lost } else { 0 };
    let last_epoch = lease::current_epoch(tx)?.unwrap_or(0).max(lost);
    let rollback = rollback::notice(tx, history, settings.has_stream)?;
    // `lease::take_over` adds one.
    meta::EPOCH.set(tx, next_epoch(last_epoch, wall, random) - 1)?;
    meta::LEADER_HEARTBEAT.set(tx, wall)?;
    // The new leader reads everything from the start.
    rows::clear_modified(tx, i64::MAX)?;
    let epoch = lease::take_over(tx, crashed)?;
    let templates = record_destination(tx, settings)?;
    // These steps may change the schema, so they precede the read of the generation.
    let webhooks = register_webhooks(tx, settings)?;
    let recovery = rollback.map(|rollback| rollback.recover(tx, settings.has_stream)).transpose()?;
    version_base::install_triggers(tx)?;
    let may_overlap = record_claim(tx, claim)?;
    Ok(Some(Leadership { epoch, outbox: OutboxGeneration::read(tx)?, templates, webhooks, may_overlap, recovery }))
}

/// Records whether the new leader lacks the lock file, and returns whether it or its predecessor took over without it.
fn record_claim(tx: &Transaction<'_>, claim: LeadershipClaim) -> Result<bool> {
    match claim {
        LeadershipClaim::HeartbeatTimeout { .. } => meta::LEADER_WITHOUT_LOCK.set(tx).map(|()| true),
        LeadershipClaim::Lock { .. } => meta::LEADER_WITHOUT_LOCK.delete_if_exists(tx),
        LeadershipClaim::Reclaim(_) => meta::LEADER_WITHOUT_LOCK.exists(tx),
    }
}

/// Records which webhooks are configured.
pub(crate) fn register_webhooks(tx: &Transaction<'_>, settings: &RelaySettings) -> Result<RegisteredWebhooks> {
    let has_new_tables = webhook::store::register(tx, &settings.webhooks, settings.has_stream)?;
    let stored = webhook::store::list(tx)?.into_iter();
    let starting = stored.filter(|stored| stored.is_configured && stored.is_starting).map(|stored| stored.name);
    Ok(RegisteredWebhooks { settings: settings.webhooks.clone(), has_new_tables, starting: starting.collect() })
}

/// Records the current stream and subject template. Returns every template under which events may have been published.
pub fn record_destination(tx: &Transaction<'_>, settings: &RelaySettings) -> Result<Vec<String>> {
    if !settings.has_stream {
        return Ok(Vec::new());
    }
    let follows_dev = private_stream::record_relay(tx)?;
    let follows_other_stream = meta::STREAM.get(tx)?.is_some_and(|name| *name != *settings.stream);
    if follows_dev || follows_other_stream || webhook::store::is_summarizing(tx)? {
        stream_gaps::record(tx)?;
    }
    meta::STREAM.set(tx, &settings.stream)?;
    destinations::record(tx, Destination { stream: settings.stream.clone(), source: settings.source.clone() })?;
    subjects::record(tx, &settings.template.to_string())
}

/// Deletes the entries of `outboxd_touched` up to `handled`, and returns the next ones.
pub fn next_modified(tx: &Transaction<'_>, epoch: Epoch, handled: i64) -> Result<Fenced<Vec<ModifiedAggregate>>> {
    const LIMIT: usize = 4_096;
    if !lease::is_current_epoch(tx, epoch)? {
        return Ok(Fenced::Lost);
    }
    rows::clear_modified(tx, handled)?;
    rows::read_modified(tx, LIMIT).map(Fenced::Applied)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::publisher::settings::tests::test_settings;

    #[test]
    fn takeover_revalidates_the_claim() {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        schema::create(&tx, "plant-a").unwrap();
        let now = Instant::now();
        let settings = test_settings("events.{event}");
        let ms = Duration::from_millis(1);
        let take_at = |claim, wall, random| {
            take_over(&tx, claim, &settings, History::default(), now, wall, random).unwrap().map(|t| t.epoch)
        };
        let take = |claim| take_at(claim, 7, 0);
        assert_eq!(take(LeadershipClaim::Lock { crashed: false }), Some(7_000_000));
        let silence = |last_heartbeat, until| LeadershipClaim::HeartbeatTimeout { last_heartbeat, silence: ms, until };
        assert_eq!(take(silence(Some(6), now + ms)), None, "the leader has sent a heartbeat since");
        assert_eq!(take(silence(Some(7), now - ms)), None, "the claim has expired");
        assert_eq!(take(silence(Some(7), now + ms)), Some(8_000_000));
        assert_eq!(take(LeadershipClaim::Reclaim(7_000_000)), None, "another daemon has taken over");
        assert_eq!(take(LeadershipClaim::Reclaim(8_000_000)), Some(9_000_000));
        let empty = || tx.execute("DELETE FROM outboxd_meta", []).unwrap();
        empty();
        assert_eq!(take(LeadershipClaim::Reclaim(9_000_000)), Some(10_000_000), "epochs do not repeat after a reset");
        empty();
        assert_eq!(
            take_at(LeadershipClaim::Reclaim(9_000_000), 7, 5),
            Some(10_000_005),
            "random digits distinguish two daemons"
        );
        empty();
        let fresh = take_at(LeadershipClaim::Lock { crashed: false }, 12, 0);
        assert_eq!(fresh, Some(12_000_000), "the clock is used if the last epoch is unknown");
    }

    #[test]
    fn backup_from_before_the_first_ack_records_the_stream() {
        use outboxd_store::outbox::reconcile::{Reconciliation, mark_as_backup};
        const EVENT: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
            VALUES ('o', 'a', 'o.made', '{}');
            UPDATE outbox_events SET status = 'published', stream_seq = 10, stream = NULL";
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_store::test_support::create_outbox(&path, "test").unwrap();
        let conn = rusqlite::Connection::open(&path).unwrap();
        conn.execute_batch(EVENT).unwrap();
        let take_over_for = |stream: &str| {
            let tx = conn.unchecked_transaction().unwrap();
            let settings = RelaySettings { stream: stream.into(), ..test_settings("events.{event}") };
            take_over(
                &tx,
                LeadershipClaim::Lock { crashed: false },
                &settings,
                History::default(),
                Instant::now(),
                7,
                0,
            )
            .unwrap();
            tx.commit().unwrap();
        };
        take_over_for("BEFORE");
        mark_as_backup(&conn).unwrap();
        take_over_for("NOW");
        assert_eq!(Reconciliation::begin(&conn, None).unwrap().former_stream.as_deref(), Some("BEFORE"));
    }
}
