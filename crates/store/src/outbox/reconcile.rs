//! Reconciles a restored database with the stream.
//!
//! Restoring a backup or a machine snapshot, or recreating the file, also rolls back its counters. New events would
//! then reuse versions that consumers have seen, and be dropped as stale. The stream still has the versions that were
//! assigned.
//!
//! A [`Reconciliation`] scans the stream backwards until it finds an event at the sequence that the database has
//! recorded for it. Newer messages that match no row are lost to the database. The counters are advanced past them, and
//! events written since the restore get new versions before they are published. Versions that the application assigns
//! are not changed, because its later ones would collide with them. A [floor](floors) stops those events instead.
//!
//! If the stream was refilled after the backup was made, the scan also stores the new sequences of the backup's events. The
//! check for lost events would otherwise requeue them all.
//!
//! # Invariants
//!
//! - Counters only grow, so a reconciliation can be interrupted and restarted.
//! - A database that is not a backup and has lost no events is not modified.

use std::collections::BTreeMap;
use std::fmt;

use rusqlite::{Connection, Transaction};

use crate::outbox::checked_stream::CheckedStream;
use crate::outbox::commit_times::committed_at;
use crate::outbox::floors::{self, EventVersion};
use crate::outbox::lease::{self, Epoch};
use crate::outbox::repeats::{self, Repeats};
use crate::outbox::{audit, delivered, generation, lost_events, rollback, stored_ids, version_order, versions};
use crate::schema::webhooks::SUMMARY_MARKER;
use crate::schema::{self, ddl, meta};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::sql_seq;
use outboxd_event::jetstream::stored_event::{StoredEvent, StoredEventPage};
use outboxd_event::text::count_with;
use outboxd_event::{AggregateKey, Millis, Seq, limits, time};

const STEP: &str = "reconcile the database with the stream";

/// The tolerated difference between the clocks of the application and the server.
const MAX_CLOCK_SKEW: Millis = 86_400_000;

/// The number of lost events that are listed by ID.
const MAX_LISTED: usize = 5;

/// Marks a database as a backup, so that a relay reconciles it before publishing. An existing mark is kept.
///
/// The epoch is removed, so that a daemon that finds the backup in place of its database takes over again, even if the
/// backup was made in its current epoch.
pub fn mark_as_backup(conn: &Connection) -> Result<()> {
    mark_as_backup_up_to(conn, generation::highest_seq(conn)?)
}

/// Like [`mark_as_backup`], for a database whose events after `end` may have been written since its restore.
pub(super) fn mark_as_backup_up_to(conn: &Connection, end: Seq) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value)
        SELECT ?1, ?4
            || coalesce(' ' || (SELECT value FROM outboxd_meta WHERE key = ?2),
                ' ' || (SELECT stream FROM outbox_events WHERE stream <> ?3 ORDER BY seq DESC LIMIT 1), '') WHERE TRUE
        ON CONFLICT (key) DO NOTHING";
    conn.execute(SQL, (meta::BACKUP.name(), meta::STREAM.name(), SUMMARY_MARKER, end)).step("mark the backup")?;
    meta::EPOCH.delete(conn)?;
    delivered::note_restore(conn, end)?;
    // Backfills restart, because consumers may have seen later states of the rows than the backup has.
    meta::delete_prefix(conn, meta::BACKFILL_PREFIX)?;
    lease::close_open_leases(conn)
}

/// Takes what `replaced` knows about the stream, for a backup that has got all its events. Call [`mark_as_backup`]
/// afterwards, so that the reconciliation looks only for later events.
pub fn take_progress(tx: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    let keys = [meta::BACKUP, meta::RECONCILED_UP_TO, meta::STREAM, meta::PRIVATE_STREAM];
    let families = [
        meta::RESYNC_DUE.prefix(),
        meta::ADOPTED_VERSIONS.prefix(),
        meta::STORED_ID.prefix(),
        meta::STREAM_GAP.prefix(),
        meta::LOST_LOCATIONS.prefix(),
    ];
    for prefix in keys.iter().map(meta::Key::name).chain(families) {
        meta::take(tx, replaced, prefix)?;
    }
    meta::take(tx, replaced, meta::CHECKED_STREAM.name())
}

/// Returns whether this is a backup that has not been reconciled. Its pending events may be in the stream or in flight.
///
/// A relay without a stream has nothing to reconcile with. The mark stays, and applies again if a stream is added.
pub fn is_unreconciled_backup(conn: &Connection) -> Result<bool> {
    Ok(is_marked(conn)? && !meta::WEBHOOKS_ONLY.exists(conn)?)
}

/// Returns whether a comparison with the stream is due that may change or stop pending events.
pub fn may_be_restored(conn: &Connection) -> Result<bool> {
    Ok(is_unreconciled_backup(conn)? || meta::FULL_SCAN_DUE.exists(conn)?)
}

/// Returns the last `seq` of a marked backup. Later events were written after its restore.
pub fn backup_end(conn: &Connection) -> Result<Option<Seq>> {
    let end = |mark: String| mark.split(' ').next().and_then(|seq| seq.parse().ok()).unwrap_or(0);
    Ok(meta::BACKUP.get(conn)?.map(end))
}

/// Returns whether the database has the mark of a backup.
pub fn is_marked(conn: &Connection) -> Result<bool> {
    meta::BACKUP.exists(conn)
}

/// Our events that are in the stream but not in the database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LostEvents {
    pub events: u64,
    /// When the stream stored the first and the last of them.
    pub from: Millis,
    pub to: Millis,
    /// The IDs of the first ones, by `seq`.
    first: BTreeMap<Seq, String>,
    /// The highest `seq` among them.
    highest: Seq,
    /// Aggregates with a pending event that may be older than what consumers have seen, each with the highest version
    /// seen.
    stale_aggregates: BTreeMap<AggregateKey, i64>,
    /// The number of events written since the restore that were given versions above the lost ones.
    pub renumbered: u64,
}

impl LostEvents {
    /// Counts a lost event. Advances its aggregate's version counter immediately, in case the reconciliation is
    /// interrupted.
    fn add(&mut self, tx: &Transaction<'_>, event: &StoredEvent) -> Result<()> {
        const NEWEST: &str = "SELECT status = 'pending' FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version <= ?3
            ORDER BY aggregate_version DESC LIMIT 1";
        let version = event.aggregate_version;
        let aggregate = (&*event.key.kind, &*event.key.id, version);
        versions::raise(tx, &*event.key.kind, &*event.key.id, version)?;
        if tx.fetch_optional(NEWEST, aggregate, |r| r.get(0)).step(STEP)?.unwrap_or(false) {
            let seen = self.stale_aggregates.entry(event.key.clone()).or_default();
            *seen = version.max(*seen);
        }
        self.highest = self.highest.max(event.seq);
        self.from = if self.events == 0 { event.stored_at } else { self.from.min(event.stored_at) };
        self.to = self.to.max(event.stored_at);
        self.events += 1;
        self.first.insert(event.seq, event.event_id.clone());
        if self.first.len() > MAX_LISTED {
            self.first.pop_last();
        }
        Ok(())
    }
}

impl fmt::Display for LostEvents {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let from = time::rfc3339(self.from);
        let to = time::rfc3339(self.to);
        let ids: Vec<&str> = self.first.values().map(String::as_str).collect();
        write!(
            f,
            "the stream has {} missing from the database, stored from {from} to {to}, starting with: {}",
            count_with(self.events, "event from this outbox that is", "events from this outbox that are"),
            ids.join(", ")
        )?;
        if self.renumbered > 0 {
            let singular = "event written since then was given a higher version";
            write!(
                f,
                "; {}",
                count_with(self.renumbered, singular, "events written since then were given higher versions")
            )?;
        }
        Ok(())
    }
}

/// A page-by-page comparison of the database with the stream.
#[derive(Clone, Debug)]
pub struct Reconciliation {
    /// The epoch of the reconciling daemon, or `None` for a subcommand. Nothing is changed once another daemon is the
    /// leader.
    epoch: Option<Epoch>,
    /// Whether the database is an unreconciled backup.
    is_backup: bool,
    /// The highest `seq` assigned when the backup was made, or else when the reconciliation began.
    highest_seq: Seq,
    /// See [`meta::FULL_SCAN_DUE`].
    is_full_scan: bool,
    /// The `seq` up to which the events were in the backup, once it is known.
    backup_end: Option<Seq>,
    /// For a backup or a full scan, the scan stops at messages stored before this time.
    since: Millis,
    /// The value of [`meta::RECONCILED_UP_TO`] when the reconciliation began.
    reconciled: (u64, Millis),
    /// Pending rows that were found in the stream, with their stream sequence and subject. Unless events were lost,
    /// these are replays or results that are not yet recorded.
    pending_in_stream: Vec<(Seq, u64, String)>,
    /// The stream that a backup published to. It is scanned first, because it may hold the backup's pending events and
    /// may be configured again later. The caller clears this if it is the current stream or cannot be read.
    pub former_stream: Option<String>,
    /// The highest sequence and the latest time among the scanned events.
    newest: (u64, Millis),
    /// All our events from this stream sequence on have been scanned.
    oldest: u64,
    /// Whether the scan has met an event whose ack is from a stream that this one has replaced.
    has_moved_acks: bool,
    into_lost: LostEvents,
    done: bool,
    /// Is called for each lost event, unless the database is new.
    pub on_lost: fn(&Transaction<'_>, &StoredEvent) -> Result<()>,
    /// The name of the stream, if lost events may be read again from the emit table of another file.
    pub stream_of_repeats: Option<String>,
}

/// How an event in the stream relates to the database.
enum EventMatch {
    /// The database accounts for everything older: it recorded this event at this sequence, or was reconciled up to
    /// here.
    SyncPoint,
    Pending(Seq),
    /// Its row was deleted, or the message duplicates a row that was recorded at another sequence.
    Explained,
    Lost,
}

impl Reconciliation {
    /// Starts a reconciliation from the current state of the database.
    pub fn begin(conn: &Connection, epoch: Option<Epoch>) -> Result<Self> {
        // The application may have dated the event in the future.
        const NEWEST: &str = concat!(
            "SELECT min(coalesce(published_at, created_at), ",
            committed_at!(),
            ") FROM outbox_events WHERE seq <= ?1 ORDER BY seq DESC LIMIT 1"
        );
        let copied = backup_end(conn)?;
        let highest_seq = match copied {
            Some(end) => end,
            None => generation::highest_seq(conn)?,
        };
        let is_full_scan = meta::FULL_SCAN_DUE.exists(conn)?;
        let backup_end = match copied {
            Some(_) => Some(highest_seq),
            None if is_full_scan => Some(rollback::settled_seq(conn)?),
            None => None,
        };
        let last_known = backup_end.unwrap_or(highest_seq);
        let newest: Option<String> = conn.fetch_optional(NEWEST, [last_known], |r| r.get(0)).step(STEP)?;
        Ok(Self {
            epoch,
            is_backup: copied.is_some(),
            highest_seq,
            is_full_scan,
            backup_end,
            since: newest.and_then(|at| time::parse(&at)).map_or(0, |at| at.saturating_sub(MAX_CLOCK_SKEW)),
            reconciled: reconciled_up_to(conn)?,
            pending_in_stream: Vec::new(),
            former_stream: meta::BACKUP.get(conn)?.and_then(|mark| Some(mark.split_once(' ')?.1.to_owned())),
            newest: (0, 0),
            oldest: u64::MAX,
            has_moved_acks: false,
            into_lost: LostEvents::default(),
            done: false,
            on_lost: |_, _| Ok(()),
            stream_of_repeats: None,
        })
    }

    /// Returns whether no more pages are needed.
    pub fn is_done(&self) -> bool {
        self.done
    }

    /// Returns whether the database must be reconciled before anything is published.
    pub fn is_needed(&self) -> bool {
        self.is_backup || self.into_lost.events > 0
    }

    /// Returns whether the scan may end at a time limit, because nothing suggests a restore.
    pub fn may_stop_early(&self) -> bool {
        !self.is_needed() && !self.is_full_scan
    }

    /// Returns the lost events, if there are any.
    pub fn into_lost(self) -> Option<LostEvents> {
        Some(self.into_lost).filter(|lost| lost.events > 0)
    }

    /// Processes the next older page. After the last page that is needed, it repairs the database.
    pub fn process_page(mut self, tx: &Transaction<'_>, page: &StoredEventPage, actor: &str) -> Result<Self> {
        let is_displaced =
            self.epoch.map_or(Ok(false), |epoch| lease::is_current_epoch(tx, epoch).map(|owns| !owns))?;
        let has_lost_mark = self.is_backup && !is_marked(tx)?;
        if is_displaced || has_lost_mark || reconciled_up_to(tx)? != self.reconciled {
            // Another daemon is reconciling this database or already has, so the events written since are correct.
            return Ok(Self { is_backup: false, into_lost: LostEvents::default(), done: true, ..self });
        }
        let mut reached = page.is_last;
        let mut is_known = false;
        let mut has_sync_point = false;
        let replaced = self.replaced_stream(tx, page)?;
        for event in &page.events {
            reached |= (self.is_backup || self.is_full_scan) && event.stored_at < self.since;
            self.newest = (self.newest.0.max(event.stream_seq), self.newest.1.max(event.stored_at));
            if self.former_stream.is_none() {
                self.oldest = self.oldest.min(event.stream_seq);
            }
            // A corrected ack is no sync point, or a scan that is restarted would end too early.
            if let Some(checked) = &replaced
                && event.seq <= self.highest_seq
                && !self.was_reconciled(event)
                && lost_events::move_ack(tx, checked, page, event)?
            {
                self.has_moved_acks = true;
                continue;
            }
            match self.classify(tx, event)? {
                EventMatch::SyncPoint if self.was_reconciled(event) => reached = true,
                EventMatch::SyncPoint => has_sync_point = true,
                EventMatch::Pending(seq) => {
                    floors::record_repeat(tx, version_of(event))?;
                    self.pending_in_stream.push((seq, event.stream_seq, event.subject.clone()));
                }
                EventMatch::Explained => is_known = true,
                EventMatch::Lost => {
                    if !self.is_of_predecessor(tx, event)? {
                        meta::RESYNC_DUE.of(&event.key.kind).set(tx)?;
                    }
                    self.set_floor(tx, event)?;
                    self.into_lost.add(tx, event)?;
                    if let Some(stream) = &self.stream_of_repeats {
                        stored_ids::record(tx, self.former_stream.as_ref().unwrap_or(stream), event)?;
                    }
                    if self.is_backup || self.highest_seq > 0 {
                        (self.on_lost)(tx, event)?;
                    }
                }
            }
        }
        // A refill can store an event at its former sequence by chance. If older acks stayed uncorrected, their events
        // would count as lost and overtaken.
        reached |= has_sync_point && !self.has_moved_acks;
        if self.is_needed() {
            // The leases in a backup are obsolete, so no relay is publishing their rows.
            let leased = if self.is_backup { Vec::new() } else { lease::leased_rows(tx, Millis::MIN)? };
            for met in self.pending_in_stream.drain(..).filter(|(seq, ..)| leased.binary_search(seq).is_err()) {
                mark_in_doubt(tx, &page.stream_created, &met)?;
            }
        }
        if self.former_stream.is_some() {
            self.former_stream.take_if(|_| reached);
            return Ok(self);
        }
        // If our newest non-pending event is known, the database was not restored. A pending event proves nothing,
        // because it may have been published after events that the database has lost.
        self.done = reached || is_known && !self.is_needed();
        if page.is_last {
            self.oldest = 0;
        }
        if self.done && self.is_needed() {
            self.finish(tx, &page.stream_created, actor)?;
        }
        if self.done && self.is_full_scan {
            meta::FULL_SCAN_DUE.delete(tx)?;
        }
        Ok(self)
    }

    /// Sets a floor for a lost event, unless no application writes to this outbox or the outbox starts over.
    fn set_floor(&mut self, tx: &Transaction<'_>, event: &StoredEvent) -> Result<()> {
        let backup_end = self.backup_end.map_or_else(|| rollback::settled_seq(tx), Ok)?;
        self.backup_end = Some(backup_end);
        let is_external = self.stream_of_repeats.is_some();
        // A test suite or a new installation counts from 1 on purpose. Only `db restore` knows better.
        let starts_over = backup_end == 0 && self.epoch.is_some();
        if is_external || starts_over {
            return Ok(());
        }
        floors::record_lost(tx, tx, version_of(event), backup_end)
    }

    /// Returns whether a lost event is one of the outbox whose counters this one has taken over. No change is lost then.
    fn is_of_predecessor(&self, conn: &Connection, event: &StoredEvent) -> Result<bool> {
        const SQL: &str =
            "SELECT 1 FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND version >= ?3
            AND EXISTS (SELECT 1 FROM outboxd_meta WHERE key = ?4 || ?1)";
        let is_first = !self.is_backup && self.reconciled == (0, 0);
        let values = (&*event.key.kind, &*event.key.id, event.aggregate_version, meta::ADOPTED_VERSIONS.prefix());
        Ok(is_first && conn.exists(SQL, values).step(STEP)?)
    }

    /// Returns the record of the stream that gave a backup's acks, if the stream of `page` has replaced it.
    fn replaced_stream(&self, conn: &Connection, page: &StoredEventPage) -> Result<Option<CheckedStream>> {
        if !self.is_backup || self.former_stream.is_some() {
            return Ok(None);
        }
        Ok(CheckedStream::read(conn).step(STEP)?.filter(|checked| checked.created != page.stream_created))
    }

    /// Returns whether an earlier reconciliation has scanned the event.
    fn was_reconciled(&self, event: &StoredEvent) -> bool {
        // Compare the time too, because the sequences of a recreated stream restart at 1.
        event.stream_seq <= self.reconciled.0 && event.stored_at <= self.reconciled.1
    }

    fn classify(&self, conn: &Connection, event: &StoredEvent) -> Result<EventMatch> {
        const ROW: &str = "SELECT seq, status = 'pending', stream_seq FROM outbox_events WHERE event_id = ?1";
        const OTHER_VERSION: &str = "SELECT 1 FROM outbox_events WHERE seq = ?1 AND aggregate_version <> ?2";
        const TAKEN: &str = "SELECT 1 FROM outbox_events WHERE seq = ?1";
        if self.was_reconciled(event) {
            return Ok(EventMatch::SyncPoint);
        }
        let row: Option<(Seq, bool, Option<i64>)> =
            conn.fetch_optional(ROW, [&event.event_id], |r| r.try_into()).step(STEP)?;
        Ok(match row {
            Some((_, true, _)) if repeats::is_renumbered(conn, &event.event_id, event.aggregate_version)? => {
                EventMatch::Lost
            }
            // A handler has emitted it again since the restore, so the database does not know the stream's version.
            Some((seq, true, _))
                if seq > self.restored_end()
                    && conn.exists(OTHER_VERSION, [seq, event.aggregate_version]).step(STEP)? =>
            {
                EventMatch::Lost
            }
            Some((seq, true, _)) => EventMatch::Pending(seq),
            // It was carried over from a damaged file, which may have lost earlier events.
            Some((seq, false, _)) if self.is_backup && seq > self.highest_seq => EventMatch::Explained,
            Some((_, false, at)) if at.is_some_and(|at| at.unsigned_abs() == event.stream_seq) => EventMatch::SyncPoint,
            Some(_) => EventMatch::Explained,
            None if event.seq > self.highest_seq => EventMatch::Lost,
            // Its `seq` belongs to another event. If it belongs to none, the row was deleted, for example by retention.
            None if conn.exists(TAKEN, [event.seq]).step(STEP)? => EventMatch::Lost,
            None => EventMatch::Explained,
        })
    }

    /// Returns the `seq` after which the events were written since a restore.
    fn restored_end(&self) -> Seq {
        if self.is_backup { self.highest_seq } else { Seq::MAX }
    }

    fn finish(&mut self, tx: &Transaction<'_>, stream: &str, actor: &str) -> Result<()> {
        advance_seq(tx, self.into_lost.highest)?;
        let behind = std::mem::take(&mut self.into_lost.stale_aggregates);
        let repeats = repeats::find_pending(tx)?;
        let restored_end = self.restored_end();
        if !behind.is_empty() || !repeats.is_empty() {
            without_update_guard(tx, || {
                for (key, seen) in behind {
                    if !floors::has_own_versions(tx, &key)? {
                        self.into_lost.renumbered += renumber(tx, &key, seen, (stream, self.oldest), restored_end)?;
                    }
                }
                repeats::settle_stored(tx, &repeats)
            })?;
        }
        if self.into_lost.events > 0 {
            advance_assets(tx)?;
        }
        // A file that was restored by hand still has its backfill cursors, which `mark_as_backup` removes from a
        // backup.
        meta::delete_prefix(tx, meta::BACKFILL_PREFIX)?;
        // The stream may lack the last events of an old file because they were erased since.
        CheckedStream::confirm_all(tx)?;
        meta::BACKUP.delete(tx)?;
        let (seq, at) = self.newest;
        meta::RECONCILED_UP_TO.set(tx, &format!("{seq} {at}"))?;
        Repeats::read(tx)?.mark_pending(tx)?;
        if self.into_lost.events > 0 {
            audit::write(tx, actor, "db restore", ddl::OUTBOX.name, &self.into_lost.to_string())?;
        }
        Ok(())
    }
}

fn version_of(event: &StoredEvent) -> EventVersion<'_> {
    EventVersion { aggregate: &event.key, event_id: &event.event_id, version: event.aggregate_version }
}

/// Runs `edit` without the trigger that forbids changing pending events. Dropping the trigger also changes the schema
/// version, so a relay that has read the events reloads them.
pub(super) fn without_update_guard(tx: &Transaction<'_>, edit: impl FnOnce() -> Result<()>) -> Result<()> {
    tx.execute_batch("DROP TRIGGER IF EXISTS outboxd_guard_update").step(STEP)?;
    edit()?;
    tx.execute_batch(ddl::GUARD_UPDATE.sql).step(STEP)
}

/// Changes the version of an event, also in its envelope if there is one. The row is updated in place, because
/// application rows may reference it.
pub(super) fn set_version(tx: &Transaction<'_>, seq: Seq, from: i64, to: i64) -> Result<()> {
    const SQL: &str = "UPDATE outbox_events SET aggregate_version = ?3,
        payload_json = CASE WHEN NOT json_valid(CAST(payload_json AS TEXT)) THEN payload_json
            WHEN json_extract(CAST(payload_json AS TEXT), '$.aggregate_version') = ?2
            THEN json_set(CAST(payload_json AS TEXT), '$.aggregate_version', ?3) ELSE payload_json END WHERE seq = ?1";
    tx.execute_cached(SQL, (seq, from, to)).map(drop).step(STEP)
}

/// Records that counters with this sum were taken over from another outbox. If a reconciliation has come first and has
/// found no higher ones, it has only seen that outbox's events, and no resync is due.
pub fn record_adoption(tx: &Transaction<'_>, aggregate_type: &str, versions: i64) -> Result<()> {
    const SETTLE: &str = "DELETE FROM outboxd_meta WHERE key = ?1 || ?2
        AND ?3 >= (SELECT total(version) FROM outboxd_versions WHERE aggregate_type = ?2)";
    let total = meta::ADOPTED_VERSIONS.of(aggregate_type).add(tx, versions)?;
    tx.execute_cached(SETTLE, (meta::RESYNC_DUE.prefix(), aggregate_type, total)).map(drop).step(STEP)
}

/// Returns the value of [`meta::RECONCILED_UP_TO`], or zeros.
pub fn reconciled_up_to(conn: &Connection) -> Result<(u64, Millis)> {
    let stored = meta::RECONCILED_UP_TO.get(conn)?;
    let parts = stored.as_deref().and_then(|text| text.split_once(' '));
    Ok(parts.and_then(|(seq, at)| Some((seq.parse().ok()?, at.parse().ok()?))).unwrap_or_default())
}

/// Marks a pending event that is in the stream as in-doubt, so that it is looked up before it is published. This also
/// applies to a replay, which may have been published since the backup was made.
fn mark_in_doubt(tx: &Transaction<'_>, created: &str, (seq, stream_seq, subject): &(Seq, u64, String)) -> Result<()> {
    const UPSERT: &str = "INSERT INTO outboxd_suspects (seq, floor, stream_created, subjects) VALUES (?1, ?2, ?3, ?4)
        ON CONFLICT (seq) DO UPDATE SET
            floor = CASE WHEN floor < 0 THEN excluded.floor ELSE min(floor, excluded.floor) END,
            stream_created = CASE WHEN floor < 0 THEN excluded.stream_created ELSE stream_created END,
            subjects = CASE WHEN length(subjects) > ?5 OR instr(' ' || subjects || ' ', ' ' || ?4 || ' ') THEN subjects
                ELSE trim(subjects || ' ' || ?4) END";
    const MAX_LENGTH: usize = limits::SUBJECT_BYTES * limits::SUBJECT_TEMPLATES;
    let row = (seq, sql_seq(stream_seq.saturating_sub(1)), created, subject, MAX_LENGTH as i64);
    tx.execute_cached(UPSERT, row).map(drop).step(STEP)
}

/// Raises the versions in the example's table to their counters.
pub fn advance_assets(tx: &Transaction<'_>) -> Result<()> {
    const SQL: &str = "UPDATE assets SET version = v.version FROM outboxd_versions AS v
        WHERE v.aggregate_type = 'asset' AND v.aggregate_id = asset_id AND v.version > assets.version";
    // An error means that `assets` is the application's own table.
    if schema::has_assets(tx).unwrap_or(false) {
        tx.execute(SQL, []).step(STEP)?;
    }
    Ok(())
}

/// Ensures that the next event gets a `seq` above `highest`.
pub fn advance_seq(tx: &Transaction<'_>, highest: Seq) -> Result<()> {
    const CREATE: &str = "INSERT INTO sqlite_sequence (name, seq) SELECT 'outbox_events', 0
        WHERE NOT EXISTS (SELECT 1 FROM sqlite_sequence WHERE name = 'outbox_events')";
    const ADVANCE: &str = "UPDATE sqlite_sequence SET seq = max(seq, ?1) WHERE name = 'outbox_events'";
    tx.execute(CREATE, []).and_then(|_| tx.execute(ADVANCE, [highest])).map(drop).step(STEP)
}

/// Gives an aggregate's unsent pending events versions above `seen`, preserving their order. An event that may have
/// been sent keeps its version.
///
/// `scanned` is the stream's creation time and the sequence from which it was scanned. An in-doubt event that could
/// only be in that range, but was not found there, was never sent. Neither was an event after `restored_end` that only
/// has a message id of its own, because a handler may have emitted it before.
fn renumber(
    tx: &Transaction<'_>,
    key: &AggregateKey,
    seen: i64,
    scanned: (&str, u64),
    restored_end: Seq,
) -> Result<u64> {
    const PENDING: &str = "SELECT seq, aggregate_version FROM outbox_events
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND status = 'pending'
            AND seq NOT IN (SELECT seq FROM outboxd_suspects
                WHERE (replay <> 0 OR subjects <> '' OR stream_created <> ?3 OR floor + 1 < ?4)
                    AND NOT (seq > ?5 AND floor = ?6))
            AND json_valid(CAST(payload_json AS TEXT)) ORDER BY seq";
    let waiting = (&*key.kind, &*key.id, scanned.0, sql_seq(scanned.1), restored_end, repeats::SKIP_LOOKUP);
    let mut rows: Vec<(Seq, i64)> = tx.fetch_all(PENDING, waiting, |r| r.try_into()).step(STEP)?;
    let leased = lease::leased_rows(tx, Millis::MIN)?;
    rows.retain(|(seq, _)| leased.binary_search(seq).is_err());
    if rows.iter().all(|(_, version)| *version > seen) {
        return Ok(0);
    }
    for seq in version_order::arrange(tx, &rows)? {
        let Ok(index) = rows.binary_search_by_key(&seq, |(seq, _)| *seq) else { continue };
        let (_, version) = rows[index];
        let next = versions::next_after_counter(tx, key)?;
        set_version(tx, seq, version, next)?;
    }
    Ok(rows.len() as u64)
}

#[cfg(test)]
mod tests {
    use rusqlite::TransactionBehavior;

    use super::*;
    use crate::outbox::operations;
    use crate::sqlite::connection::{self, Access, ConnectionSettings};
    use crate::test_support::create_outbox;

    struct TestDb {
        _dir: tempfile::TempDir,
        conn: Connection,
    }

    /// Creates an outbox whose event `known` of aggregate o/a is at stream sequence 10.
    fn file() -> TestDb {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, "test").unwrap();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        let file = TestDb { _dir: dir, conn };
        file.emit("known", "a");
        file.run("UPDATE outbox_events SET status = 'published', stream_seq = 10");
        file
    }

    impl TestDb {
        fn run(&self, sql: &str) {
            self.conn.execute_batch(sql).unwrap();
        }

        fn emit(&self, id: &str, aggregate: &str) {
            self.run(&format!(
                "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
                 VALUES ('{id}', 'o', '{aggregate}', 'o.made', '{{}}')"
            ));
        }

        /// Reconciles with these pages of the stream, newest first.
        fn compare(&mut self, pages: &[&[StoredEvent]]) -> Reconciliation {
            let tx = self.conn.transaction_with_behavior(TransactionBehavior::Immediate).unwrap();
            let mut comparison = Reconciliation::begin(&tx, None).unwrap();
            comparison.former_stream.take_if(|former| former == "EVENTS");
            for (index, events) in pages.iter().enumerate() {
                assert!(!comparison.is_done(), "page {index} was not needed");
                let page = page_of(events);
                comparison = comparison.process_page(&tx, &page, "test").unwrap();
            }
            tx.commit().unwrap();
            comparison
        }

        /// Returns each pending event's ID, and its version in the row and in the envelope.
        fn pending(&self) -> Vec<String> {
            const SQL: &str = "SELECT event_id || ' ' || aggregate_id || aggregate_version || ' ' ||
                json_extract(payload_json, '$.aggregate_version') FROM outbox_events WHERE status = 'pending' ORDER BY seq";
            self.conn.prepare(SQL).unwrap().query_map([], |r| r.get(0)).unwrap().map(Result::unwrap).collect()
        }
    }

    fn page_of(events: &[StoredEvent]) -> StoredEventPage {
        let stream = "EVENTS".into();
        let stream_created = "then".into();
        StoredEventPage { stream, stream_created, clock_offset: Some(0), events: events.to_vec(), is_last: false }
    }

    fn recalled(stream_seq: u64, id: &str, aggregate: &str, aggregate_version: i64, seq: Seq) -> StoredEvent {
        let key = AggregateKey::new("o", aggregate);
        let stored_at = i64::MAX / 2;
        let subject = format!("events.{id}").replace(' ', "-");
        StoredEvent {
            event_type: "o.made".into(),
            is_erased: false,
            stream_seq,
            stored_at,
            subject,
            event_id: id.into(),
            key,
            aggregate_version,
            seq,
        }
    }

    #[test]
    fn up_to_date_database_is_not_modified() {
        let mut file = file();
        file.emit("under way", "a");
        file.run("INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '2')");
        let before: i64 = file.conn.query_row("SELECT total_changes()", [], |r| r.get(0)).unwrap();
        // Other sources' events and unrecorded results prove nothing, and an event removed by retention is not lost.
        let in_flight = recalled(11, "under way", "a", 2, 2);
        let known = recalled(10, "known", "a", 1, 1);
        let removed = StoredEvent { seq: 0, ..recalled(9, "removed", "z", 1, 1) };
        for newest in [known, removed] {
            let comparison = file.compare(&[&[], std::slice::from_ref(&in_flight), &[newest]]);
            assert!(comparison.is_done() && comparison.into_lost().is_none());
        }
        let after: i64 = file.conn.query_row("SELECT total_changes()", [], |r| r.get(0)).unwrap();
        assert_eq!(before, after);
    }

    #[test]
    fn event_that_is_emitted_again_before_the_comparison_gets_a_version_above_its_first() {
        let mut file = file();
        mark_as_backup(&file.conn).unwrap();
        file.emit("again", "a");
        let tx = file.conn.transaction().unwrap();
        repeats::mark_emitted_again(&tx, 1, 0).unwrap();
        tx.commit().unwrap();
        file.compare(&[&[recalled(11, "again", "a", 7, 2), recalled(10, "known", "a", 1, 1)]]);
        assert_eq!(file.pending(), ["again a8 8"]);
    }

    #[test]
    fn backup_gets_the_sequences_of_a_refilled_stream_although_its_scan_is_restarted() {
        for (checked_stream, expected) in [("earlier", 3), ("then", 10)] {
            let mut file = file();
            file.run("UPDATE outbox_events SET stream = 'EVENTS', published_at = created_at");
            let tx = file.conn.transaction().unwrap();
            CheckedStream { created: checked_stream.into(), ..CheckedStream::default() }.write(&tx).unwrap();
            tx.commit().unwrap();
            mark_as_backup(&file.conn).unwrap();
            let refilled = [recalled(3, "known", "a", 1, 1)];
            file.compare(&[&refilled]);
            let comparison = file.compare(&[&refilled, &[recalled(2, "lost", "b", 1, 2)]]);
            assert_eq!(comparison.into_lost.events, 1);
            let stored: i64 = file.conn.query_row("SELECT stream_seq FROM outbox_events", [], |r| r.get(0)).unwrap();
            assert_eq!(stored, expected, "{checked_stream}");
        }
    }

    #[test]
    fn sequence_that_a_refill_has_kept_by_chance_does_not_end_the_scan() {
        let mut file = file();
        file.emit("second", "a");
        file.emit("third", "a");
        file.run("UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = 10 * seq");
        let tx = file.conn.transaction().unwrap();
        CheckedStream { created: "earlier".into(), ..CheckedStream::default() }.write(&tx).unwrap();
        tx.commit().unwrap();
        mark_as_backup(&file.conn).unwrap();
        let newer = [recalled(20, "second", "a", 2, 2), recalled(21, "third", "a", 3, 3)];
        file.compare(&[&newer, &[recalled(19, "known", "a", 1, 1)]]);
        let sql = "SELECT group_concat(stream_seq ORDER BY seq) FROM outbox_events";
        assert_eq!(file.conn.query_row(sql, [], |r| r.get::<_, String>(0)).unwrap(), "19,20,21");
    }

    #[test]
    fn late_events_do_not_hide_earlier_losses() {
        let mut file = file();
        file.emit("late", "b");
        let comparison = file.compare(&[&[recalled(12, "late", "b", 1, 2)], &[recalled(11, "lost", "a", 2, 3)]]);
        assert_eq!(comparison.into_lost.events, 1);
    }

    #[test]
    fn counters_advance_past_the_stream() {
        let mut file = file();
        let lost = [recalled(14, "l4", "b", 7, 5), recalled(13, "l3", "a", 3, 4), recalled(12, "l2", "a", 2, 3)];
        let comparison = file.compare(&[&lost, &[recalled(11, "l1", "b", 6, 2), recalled(10, "known", "a", 1, 1)]]);
        assert!(comparison.is_done());
        let lost = comparison.into_lost().unwrap();
        assert_eq!((lost.events, lost.renumbered), (4, 0));
        assert!(lost.to_string().ends_with("starting with: l1, l2, l3, l4"), "{lost}");
        file.emit("next a", "a");
        file.emit("next b", "b");
        assert_eq!(file.pending(), ["next a a4 4", "next b b8 8"]);
        assert_eq!(file.conn.query_row("SELECT max(seq) FROM outbox_events", [], |r| r.get::<_, i64>(0)).unwrap(), 7);
    }

    #[test]
    fn events_written_after_restore_are_renumbered_in_order() {
        let mut file = file();
        file.emit("old", "a");
        mark_as_backup(&file.conn).unwrap();
        file.run("CREATE TABLE mails (event_id REFERENCES outbox_events (event_id) ON DELETE CASCADE)");
        // The application resumed before the relay.
        for (id, aggregate) in [("n1", "a"), ("n2", "a"), ("n3", "c")] {
            file.emit(id, aggregate);
        }
        file.run("INSERT INTO mails VALUES ('n1')");
        let lost = [recalled(13, "l1", "a", 3, 3), recalled(12, "old", "a", 2, 2)];
        let comparison = file.compare(&[&lost, &[recalled(10, "known", "a", 1, 1)]]);
        assert_eq!(comparison.into_lost().unwrap().renumbered, 2);
        assert_eq!(file.pending(), ["old a2 2", "n1 a5 5", "n2 a6 6", "n3 c1 1"]);
        // The backup does not know that `old` is in the stream.
        let in_doubt: String = file
            .conn
            .query_row(
                "SELECT group_concat(concat_ws(' ', seq, floor, stream_created, subjects)) FROM outboxd_suspects",
                [],
                |r| r.get(0),
            )
            .unwrap();
        assert_eq!(in_doubt, "2 11 then events.old", "the stored subject is recorded, whichever template produced it");
        assert_eq!(meta::BACKUP.get(&file.conn).unwrap(), None);
        assert_eq!(file.conn.query_row("SELECT count(*) FROM mails", [], |r| r.get::<_, i64>(0)).unwrap(), 1);
        assert!(file.conn.execute("UPDATE outbox_events SET payload_json = '1' WHERE event_id = 'n1'", []).is_err());
    }

    #[test]
    fn backfill_restarts_in_a_backup() {
        let file = file();
        file.run("INSERT INTO outboxd_meta VALUES ('backfill orders', '[7]')");
        mark_as_backup(&file.conn).unwrap();
        assert!(!meta::BACKFILL.of("orders").exists(&file.conn).unwrap());
    }

    #[test]
    fn pending_events_are_looked_up_in_the_former_stream() {
        let mut file = file();
        file.run("UPDATE outbox_events SET stream = 'BEFORE'");
        file.emit("waits", "a");
        // The event was leased when the backup was made.
        file.run("INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '2')");
        mark_as_backup(&file.conn).unwrap();
        assert_eq!(Reconciliation::begin(&file.conn, None).unwrap().former_stream.as_deref(), Some("BEFORE"));
        let known = recalled(10, "known", "a", 1, 1);
        // The first page is from the former stream, the second from the current one.
        assert!(file.compare(&[&[recalled(11, "waits", "a", 2, 2), known.clone()], &[known]]).is_done());
        assert!(file.conn.exists("SELECT 1 FROM outboxd_suspects WHERE seq = 2 AND floor = 10", []).unwrap());
    }

    #[test]
    fn loss_is_reported_once_even_if_seq_is_reused() {
        let mut file = file();
        file.emit("new", "c");
        let stream = [recalled(12, "l1", "b", 1, 2), recalled(10, "known", "a", 1, 1)];
        assert_eq!(file.compare(&[&stream]).into_lost().unwrap().events, 1);
        // A standby or a restarted daemon reconciles again.
        assert_eq!(file.compare(&[&stream]).into_lost(), None);
        // The sequences of a recreated stream restart at 1.
        let later = StoredEvent { stored_at: i64::MAX / 2 + 1, ..recalled(3, "l2", "b", 2, 2) };
        assert_eq!(file.compare(&[&[later], &stream]).into_lost().unwrap().events, 1);
    }

    #[test]
    fn second_concurrent_reconciliation_changes_nothing() {
        let mut file = file();
        mark_as_backup(&file.conn).unwrap();
        let second = Reconciliation::begin(&file.conn, None).unwrap();
        let stream = [recalled(12, "l1", "a", 2, 2), recalled(10, "known", "a", 1, 1)];
        assert!(file.compare(&[&stream]).into_lost().is_some());
        file.emit("new", "a");
        let tx = file.conn.transaction().unwrap();
        let second = second
            .process_page(&tx, &StoredEventPage { events: stream.to_vec(), ..StoredEventPage::default() }, "test")
            .unwrap();
        assert!(second.is_done() && !second.is_needed() && second.into_lost().is_none());
        tx.commit().unwrap();
        assert_eq!(file.pending(), ["new a3 3"]);
    }

    #[test]
    fn former_leader_does_not_reconcile() {
        let mut file = file();
        mark_as_backup(&file.conn).unwrap();
        file.run("INSERT INTO outboxd_meta VALUES ('epoch', 8)");
        for (owner, is_copy_then) in [(7, true), (8, false)] {
            let tx = file.conn.transaction().unwrap();
            let comparison = Reconciliation::begin(&tx, Some(owner)).unwrap();
            let page = StoredEventPage { events: vec![recalled(10, "known", "a", 1, 1)], ..StoredEventPage::default() };
            assert!(comparison.process_page(&tx, &page, "test").unwrap().is_done());
            tx.commit().unwrap();
            assert_eq!(is_unreconciled_backup(&file.conn).unwrap(), is_copy_then);
        }
    }

    #[test]
    fn possibly_sent_events_keep_their_versions() {
        let mut file = file();
        ["in doubt", "leased", "replayed"].iter().for_each(|id| file.emit(id, "a"));
        file.run(
            "INSERT INTO outboxd_suspects (seq, floor, replay) VALUES (2, 0, 0), (4, -1, 1);
             INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '3')",
        );
        mark_as_backup(&file.conn).unwrap();
        file.emit("new", "a");
        // All three may be below the newest event that the backup knows, which is not scanned.
        let comparison = file.compare(&[&[recalled(13, "l1", "a", 5, 5), recalled(10, "known", "a", 1, 1)]]);
        assert_eq!(comparison.into_lost().unwrap().renumbered, 1);
        assert_eq!(file.pending(), ["in doubt a2 2", "leased a3 3", "replayed a4 4", "new a6 6"]);
    }

    #[test]
    fn in_doubt_event_missing_from_the_scanned_range_is_renumbered() {
        let mut file = file();
        mark_as_backup(&file.conn).unwrap();
        ["met", "new", "older"].iter().for_each(|id| file.emit(id, "a"));
        file.run(
            "INSERT INTO outboxd_suspects (seq, floor, stream_created) VALUES (2, 10, 'then'), (3, 10, 'then'), (4, 8, 'then')",
        );
        let met = recalled(12, "met", "a", 2, 2);
        let comparison = file.compare(&[&[recalled(13, "l1", "a", 5, 5), met, recalled(10, "known", "a", 1, 1)]]);
        assert_eq!(comparison.into_lost().unwrap().renumbered, 1);
        assert_eq!(file.pending(), ["met a2 2", "new a6 6", "older a4 4"]);
    }

    #[test]
    fn backup_is_not_reconciled_by_a_pending_event_alone() {
        let mut file = file();
        file.emit("old", "a");
        mark_as_backup(&file.conn).unwrap();
        let comparison = file.compare(&[&[recalled(12, "old", "a", 2, 2)]]);
        assert!(comparison.is_needed() && !comparison.is_done());
        assert!(is_unreconciled_backup(&file.conn).unwrap(), "it still needs reconciliation");
        let discarded = operations::would_discard(&file.conn, &["old".to_owned()], false).unwrap();
        assert_eq!(discarded.done, [""; 0], "consumers may have received it");
    }
}
