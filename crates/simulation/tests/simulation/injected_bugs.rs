//! Deliberate bugs that verify that the simulation detects invariant violations.
//!
//! Each bug is injected from outside the product, by altering an input or effect or by running extra SQL. The product
//! has no hooks for them.

use std::ops::Range;
use std::sync::Arc;

use outboxd_event::jetstream::message::WireMessage;
use outboxd_event::jetstream::types::{DuplicateStatus, PublishResult};
use outboxd_event::jetstream::types::{LookupRequest, LookupResult};
use outboxd_event::{Millis, Seq};
use outboxd_relay::leader::jobs::LeaderJob;
use outboxd_relay::leader::store::LeadershipClaim;
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherInput};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{Fenced, RecordRequest};
use outboxd_store::sqlite::error::Result;
use rusqlite::Transaction;
use rusqlite::config::DbConfig;

use super::daemon::Daemon;
use super::oracle::Invariant;
use super::refusals::REFUSED_SUFFIX;
use super::simulator::Simulator;
use super::stream_model::StreamModel;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// A publish request without a reply is treated as stored.
    TreatsTimeoutAsAck,
    /// The previous leader's leases survive a failover.
    LeasesTwice,
    /// Results are recorded after another daemon has become the leader.
    SkipsFencing,
    /// Releasing an in-doubt row counts as an attempt.
    CountsInDoubtAttempts,
    /// Rows are read in the wrong order.
    ReadsBackwards,
    /// A failed row has no `last_error`.
    OmitsFailureReason,
    /// Some rows are deleted when their result is recorded.
    DeletesPublishedRows,
    /// Every lookup reports that the message is missing.
    LookupFindsNothing,
    /// A reply from the writer is lost.
    DropsWriterReply,
    /// Only the daemon that was notified of a pause honours it. Leases and newly started daemons ignore it.
    LeasesWhilePaused,
    /// A discard ignores leases.
    DiscardsLeasedRows,
    /// A lease is granted without syncing the database.
    SkipsBarrier,
    /// Only the publisher, and not the database, knows which future rows belong to an open lease.
    HidesOpenLease,
    /// Events that the stream refuses are sent at the pace of probes, and other events queue up behind them.
    PacesRefusedEvents,

    // The rest reproduce real bugs of the relay.
    /// While the stream rejects some subjects, nothing else is published.
    StallsOnRejection,
    /// Crashes are not counted against the events that were in flight.
    IgnoresCrashes,
    /// A crash is counted against every in-doubt event, even if it was not in flight.
    BlamesAllForCrash,
    /// The relay does not check whether the outbox was emptied or restored since it was read.
    IgnoresOutboxReset,
    /// A stored message is compared with the subject that the current configuration would give it.
    ComparesCurrentSubject,
    /// A discard assumes that nothing is in flight during an outage.
    DiscardsInOutage,
    /// Events blocked by a failed event stay blocked when `on_failed` changes to `skip`.
    KeepsBlocking,
    /// The payload of a pending event can be changed.
    EditsPendingPayload,
    /// An ack is recorded with the currently configured stream instead of the one that stored the event.
    RecordsWrongStream,
}

impl InjectedBug {
    /// Bugs that take too many seeds to detect in a test. `cargo simulate --plants` shows how many.
    pub(crate) const RARE: [InjectedBug; 2] = [InjectedBug::IgnoresOutboxReset, InjectedBug::DiscardsInOutage];

    /// Every bug, with the invariant that it violates.
    pub(crate) const ALL: [(InjectedBug, Invariant); 23] = [
        (InjectedBug::TreatsTimeoutAsAck, Invariant::Acked),
        (InjectedBug::LeasesTwice, Invariant::OneLease),
        (InjectedBug::SkipsFencing, Invariant::Fenced),
        (InjectedBug::CountsInDoubtAttempts, Invariant::AttemptCount),
        (InjectedBug::ReadsBackwards, Invariant::InOrder),
        (InjectedBug::OmitsFailureReason, Invariant::FailureReason),
        (InjectedBug::DeletesPublishedRows, Invariant::NoLoss),
        (InjectedBug::LookupFindsNothing, Invariant::OneCopy),
        (InjectedBug::DropsWriterReply, Invariant::Delivered),
        (InjectedBug::LeasesWhilePaused, Invariant::Paused),
        (InjectedBug::DiscardsLeasedRows, Invariant::Discarded),
        (InjectedBug::SkipsBarrier, Invariant::Committed),
        (InjectedBug::HidesOpenLease, Invariant::Fenced),
        (InjectedBug::PacesRefusedEvents, Invariant::Prompt),
        (InjectedBug::StallsOnRejection, Invariant::Delivered),
        (InjectedBug::IgnoresCrashes, Invariant::Delivered),
        (InjectedBug::BlamesAllForCrash, Invariant::Delivered),
        (InjectedBug::IgnoresOutboxReset, Invariant::Delivered),
        (InjectedBug::ComparesCurrentSubject, Invariant::AttemptCount),
        (InjectedBug::DiscardsInOutage, Invariant::Discarded),
        (InjectedBug::KeepsBlocking, Invariant::Delivered),
        (InjectedBug::EditsPendingPayload, Invariant::Acked),
        (InjectedBug::RecordsWrongStream, Invariant::Acked),
    ];
}

/// Saves the previous leader's leases for [`InjectedBug::LeasesTwice`].
pub(crate) fn save_leases(tx: &Transaction<'_>, bug: Option<InjectedBug>) -> Result<Vec<(i64, i64, String)>> {
    const SQL: &str = "SELECT token, epoch, seqs FROM outboxd_leases";
    if bug != Some(InjectedBug::LeasesTwice) {
        return Ok(Vec::new());
    }
    let mut statement = tx.prepare(SQL)?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
    Ok(rows.collect::<rusqlite::Result<_>>()?)
}

pub(crate) fn restore_leases(tx: &Transaction<'_>, leases: Vec<(i64, i64, String)>) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_leases (token, epoch, seqs, publisher, leased_at, expires_at)
        VALUES (?1, ?2, ?3, 0, 0, 0)";
    leases.into_iter().try_for_each(|lease| Ok(tx.execute(SQL, lease).map(drop)?))
}

/// Applies the injected bug, if any, to a leader job before the writer runs it.
pub(crate) fn corrupt_leader_job(job: &LeaderJob, bug: Option<InjectedBug>) -> LeaderJob {
    match job {
        LeaderJob::TakeOver(LeadershipClaim::Lock { .. }, settings) if bug == Some(InjectedBug::IgnoresCrashes) => {
            LeaderJob::TakeOver(LeadershipClaim::Lock { crashed: false }, settings.clone())
        }
        _ => job.clone(),
    }
}

/// Gives every in-doubt event the highest crash count, for [`InjectedBug::BlamesAllForCrash`].
pub(crate) fn blame_all_for_crash(tx: &Transaction<'_>, bug: Option<InjectedBug>) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_suspects SET crashes = (SELECT max(crashes) FROM outboxd_suspects)";
    if bug == Some(InjectedBug::BlamesAllForCrash) {
        tx.execute(SQL, [])?;
    }
    Ok(())
}

/// Enables or disables all triggers on the connection, including the validation triggers.
pub(crate) fn set_triggers_enabled(tx: &Transaction<'_>, enabled: bool) -> Result<()> {
    Ok(tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, enabled).map(drop)?)
}

/// Treats a message that is stored under a previous subject as a different event, for
/// [`InjectedBug::ComparesCurrentSubject`].
pub(crate) fn compare_current_subject(
    bug: Option<InjectedBug>,
    stream: &StreamModel,
    lookups: &[LookupRequest],
    results: &mut [LookupResult],
) {
    if bug != Some(InjectedBug::ComparesCurrentSubject) {
        return;
    }
    for (result, lookup) in results.iter_mut().zip(lookups) {
        if let LookupResult::Stored { stream_seq } = *result
            && stream.get(stream_seq).is_some_and(|stored| lookup.subjects.first() != Some(&stored.subject))
        {
            *result = LookupResult::Collision { stream_seq, detail: "another subject".into() };
        }
    }
}

impl Simulator {
    /// Applies the injected bug, if any, to a publisher's effect.
    pub(crate) fn corrupt_effect(&self, mut effect: PublisherEffect) -> PublisherEffect {
        if self.bug == Some(InjectedBug::IgnoresOutboxReset) {
            match &mut effect {
                PublisherEffect::Read(job) => job.outbox_generation = OutboxGeneration::default(),
                PublisherEffect::ReadAndLease(job) => job.outbox_generation = OutboxGeneration::default(),
                PublisherEffect::ReadUnderOpenLease(job) => job.outbox_generation = OutboxGeneration::default(),
                PublisherEffect::Lease(job) => job.outbox_generation = OutboxGeneration::default(),
                PublisherEffect::RecordResults(job) => job.outbox_generation = OutboxGeneration::default(),
                _ => {}
            }
        }
        effect
    }

    /// Removes the range of future rows from an open lease, for [`InjectedBug::HidesOpenLease`].
    pub(crate) fn hide_open_lease(&mut self, rows: &Range<Seq>) {
        const SQL: &str = "UPDATE outboxd_leases SET seqs = replace(seqs, ?1 || '+' || ?2, '')";
        if self.bug == Some(InjectedBug::HidesOpenLease) {
            let hide = |tx: &Transaction<'_>| Ok(tx.execute(SQL, [rows.start, rows.end - rows.start])?);
            self.database.write(hide).expect("the injected statement runs");
        }
    }

    /// Hides the pause from subsequent statements or reveals it again, for [`InjectedBug::LeasesWhilePaused`].
    pub(crate) fn hide_pause(&mut self, hide: bool) {
        const SQL: &str = "UPDATE outboxd_meta SET key = ?2 WHERE key = ?1";
        const KEYS: [&str; 2] = ["paused_until_ms", "hidden"];
        if self.bug == Some(InjectedBug::LeasesWhilePaused) {
            let [from, to] = if hide { KEYS } else { [KEYS[1], KEYS[0]] };
            self.database.write(|tx| Ok(tx.execute(SQL, [from, to])?)).expect("the injected statement runs");
        }
    }

    /// Returns whether [`InjectedBug::StallsOnRejection`] holds back these messages because another subject is
    /// rejected.
    pub(crate) fn stalls_on_rejection(&self, messages: &[WireMessage]) -> bool {
        let StreamModel { uncovered_aggregates, .. } = &self.stream;
        self.bug == Some(InjectedBug::StallsOnRejection)
            && !uncovered_aggregates.is_empty()
            && !self.stream.has_uncovered_subject(messages)
    }

    /// Returns for how long [`InjectedBug::PacesRefusedEvents`] holds up the connection with these messages.
    pub(crate) fn pace_of_refused(&self, messages: &[WireMessage]) -> Millis {
        let is_refused = |message: &WireMessage| message.head.subject().ends_with(REFUSED_SUFFIX);
        if self.bug == Some(InjectedBug::PacesRefusedEvents) && messages.iter().any(is_refused) { 250 } else { 0 }
    }

    /// Returns whether the injected bug makes a discard ignore leases.
    pub(crate) fn discards_by_force(&self) -> bool {
        let is_up = |daemon: &Daemon| daemon.is_alive && daemon.connection.state.capabilities().is_some();
        match self.bug {
            Some(InjectedBug::DiscardsLeasedRows) => true,
            Some(InjectedBug::DiscardsInOutage) => !self.daemons.iter().any(is_up),
            _ => false,
        }
    }

    /// Deletes pending events even if they are leased.
    pub(crate) fn discard_by_force(&mut self, ids: &[String]) {
        const SQL: &str = "DELETE FROM outbox_events WHERE event_id = ?1 AND status = 'pending'";
        for id in ids {
            if self.database.write(|tx| Ok(tx.execute(SQL, [id])?)).expect("the injected statement runs") > 0 {
                self.oracle.on_discard(id);
            }
        }
    }

    /// Applies the injected bug, if any, to a publisher's input.
    pub(crate) fn corrupt_input(&mut self, mut input: PublisherInput) -> PublisherInput {
        match (self.bug, &mut input) {
            (Some(InjectedBug::TreatsTimeoutAsAck), PublisherInput::PublishCompleted(reports)) => {
                for report in reports {
                    if matches!(report.result, PublishResult::Unknown { .. }) {
                        report.result = PublishResult::Stored { stream_seq: 1_000, duplicate: DuplicateStatus::New };
                    }
                }
            }
            (Some(InjectedBug::RecordsWrongStream), PublisherInput::PublishCompleted(reports)) => {
                reports.iter_mut().for_each(|report| report.stream = self.stream.name.into());
            }
            (Some(InjectedBug::KeepsBlocking), PublisherInput::Reconfigure(settings)) => {
                Arc::make_mut(settings).block_on_failure = true
            }
            (Some(InjectedBug::ReadsBackwards), PublisherInput::RowsRead(Ok(Fenced::Applied(found)))) => {
                found.ahead.iter_mut().for_each(|ahead| ahead.rows.reverse());
            }
            (Some(InjectedBug::LookupFindsNothing), PublisherInput::LookupCompleted(_, Ok(found))) => {
                found.results.fill(LookupResult::Missing)
            }
            (Some(InjectedBug::DropsWriterReply), PublisherInput::ResultsRecorded(_)) if self.rng.one_in(20) => {
                return PublisherInput::Tick;
            }
            _ => {}
        }
        input
    }

    /// Applies the injected bug, if any, to the rows whose results were just recorded.
    pub(crate) fn corrupt_rows(&mut self, request: &RecordRequest, result: &Result<Fenced<usize>>) {
        let sql = match self.bug {
            Some(InjectedBug::SkipsFencing) if matches!(result, Ok(Fenced::Lost)) => {
                "UPDATE outbox_events SET status = 'published', stream_seq = 1 WHERE seq = ?1 AND status = 'pending'"
            }
            Some(InjectedBug::OmitsFailureReason) => {
                "UPDATE outbox_events SET last_error = NULL WHERE seq = ?1 AND status = 'failed'"
            }
            Some(InjectedBug::DeletesPublishedRows) => {
                "DELETE FROM outbox_events WHERE seq = ?1 AND stream_seq % 8 = 0"
            }
            Some(InjectedBug::CountsInDoubtAttempts) if matches!(result, Ok(Fenced::Applied(_))) => {
                "UPDATE outbox_events SET attempt_count = attempt_count + 1 WHERE seq = ?1
                     AND seq IN (SELECT seq FROM outboxd_suspects)"
            }
            _ => return,
        };
        let in_doubt = if self.bug == Some(InjectedBug::CountsInDoubtAttempts) { &request.in_doubt[..] } else { &[] };
        for seq in request.updates.iter().map(|row| row.seq).chain(in_doubt.iter().map(|row| row.seq)) {
            self.database.write(|tx| Ok(tx.execute(sql, [seq])?)).expect("the injected statement runs");
        }
    }
}
