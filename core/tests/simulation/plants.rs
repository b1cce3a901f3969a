//! Deliberate bugs that verify that the simulation detects invariant violations.
//!
//! Each bug is injected from outside the product, by altering an input or effect or by running extra SQL. The product
//! has no hooks for them.

use std::ops::Range;
use std::sync::Arc;

use outboxd_core::event::Seq;
use outboxd_core::message::WireMessage;
use outboxd_core::outbox::lease::{Fenced, SettleRequest};
use outboxd_core::outbox::mark::Mark;
use outboxd_core::outbox::owner::Claim;
use outboxd_core::relay::decide::{Duplicate, Outcome};
use outboxd_core::relay::jobs::OwnerJob;
use outboxd_core::relay::machine::{Effect, Input};
use outboxd_core::relay::stream::{Sought, Whereabouts};
use outboxd_core::sqlite::error::Result;
use rusqlite::Transaction;
use rusqlite::config::DbConfig;

use super::ledger::Promise;
use super::relay::Daemon;
use super::stream::Stream;
use super::world::World;

/// A deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plant {
    /// A publish request without a reply is treated as stored.
    BelievesSilence,
    /// The previous leader's leases survive a failover.
    LeasesTwice,
    /// Results are recorded after another daemon has become the leader.
    AsksForNoToken,
    /// Releasing an in-doubt row counts as an attempt.
    CountsDoubts,
    /// Rows are read in the wrong order.
    ReadsBackwards,
    /// A failed row has no `last_error`.
    GivesNoReason,
    /// Some rows are deleted when their result is recorded.
    ForgetsRows,
    /// Every lookup reports that the message is missing.
    FindsNothing,
    /// A reply from the writer is lost.
    LosesAnswer,
    /// Only the daemon that was notified of a pause honours it. Leases and newly started daemons ignore it.
    LeasesInPause,
    /// A discard ignores leases.
    DiscardsWhatIsLeased,
    /// A lease is granted without syncing the database.
    SkipsBarrier,
    /// Only the publisher, and not the database, knows which future rows belong to an open lease.
    HidesOpenLease,

    // The rest reproduce real bugs of the relay. See docs/simulation.md for the full list.
    /// While the stream rejects some subjects, nothing else is published.
    StopsAtRefusal,
    /// Crashes are not counted against the events that were in flight.
    SuspectsNobody,
    /// A crash is counted against every in-doubt event, even if it was not in flight.
    SuspectsEverybody,
    /// The relay does not check whether the outbox was emptied or restored since it was read.
    TrustsNumbers,
    /// A stored message is compared with the subject that the current configuration would give it.
    ComparesByRules,
    /// A discard assumes that nothing is in flight during an outage.
    DiscardsInOutage,
    /// Events blocked by a failed event stay blocked when `on_failed` changes to `skip`.
    KeepsHolding,
    /// The payload of a pending event can be changed.
    CorrectsPending,
    /// An ack is recorded with the currently configured stream instead of the one that stored the event.
    NamesConfiguredStream,
}

impl Plant {
    /// Bugs that take too many seeds to detect in a test. `cargo simulate --plants` shows how many.
    pub(crate) const RARE: [Plant; 2] = [Plant::TrustsNumbers, Plant::DiscardsInOutage];

    /// Every bug, with the invariant that it violates.
    pub(crate) const ALL: [(Plant, Promise); 22] = [
        (Plant::BelievesSilence, Promise::Acked),
        (Plant::LeasesTwice, Promise::OneLease),
        (Plant::AsksForNoToken, Promise::Fenced),
        (Plant::CountsDoubts, Promise::Counted),
        (Plant::ReadsBackwards, Promise::InOrder),
        (Plant::GivesNoReason, Promise::Reasoned),
        (Plant::ForgetsRows, Promise::Kept),
        (Plant::FindsNothing, Promise::OneCopy),
        (Plant::LosesAnswer, Promise::Delivered),
        (Plant::LeasesInPause, Promise::Paused),
        (Plant::DiscardsWhatIsLeased, Promise::Discarded),
        (Plant::SkipsBarrier, Promise::Committed),
        (Plant::HidesOpenLease, Promise::Fenced),
        (Plant::StopsAtRefusal, Promise::Delivered),
        (Plant::SuspectsNobody, Promise::Delivered),
        (Plant::SuspectsEverybody, Promise::Delivered),
        (Plant::TrustsNumbers, Promise::Delivered),
        (Plant::ComparesByRules, Promise::Counted),
        (Plant::DiscardsInOutage, Promise::Discarded),
        (Plant::KeepsHolding, Promise::Delivered),
        (Plant::CorrectsPending, Promise::Acked),
        (Plant::NamesConfiguredStream, Promise::Acked),
    ];
}

/// Saves the previous leader's leases for [`InjectedBug::LeasesTwice`].
pub(crate) fn keep_leases(tx: &Transaction<'_>, bug: Option<Plant>) -> Result<Vec<(i64, i64, String)>> {
    const SQL: &str = "SELECT token, epoch, seqs FROM outboxd_leases";
    if bug != Some(Plant::LeasesTwice) {
        return Ok(Vec::new());
    }
    let mut statement = tx.prepare(SQL)?;
    let rows = statement.query_map([], |row| Ok((row.get(0)?, row.get(1)?, row.get(2)?)))?;
    Ok(rows.collect::<rusqlite::Result<_>>()?)
}

pub(crate) fn put_back(tx: &Transaction<'_>, leases: Vec<(i64, i64, String)>) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_leases (token, epoch, seqs, publisher, leased_at, expires_at)
        VALUES (?1, ?2, ?3, 0, 0, 0)";
    leases.into_iter().try_for_each(|lease| Ok(tx.execute(SQL, lease).map(drop)?))
}

/// Applies the injected bug, if any, to a leader job before the writer runs it.
pub(crate) fn forge_own(job: &OwnerJob, bug: Option<Plant>) -> OwnerJob {
    match job {
        OwnerJob::TakeOver(Claim::Lock { .. }, settings) if bug == Some(Plant::SuspectsNobody) => {
            OwnerJob::TakeOver(Claim::Lock { crashed: false }, settings.clone())
        }
        _ => job.clone(),
    }
}

/// Gives every in-doubt event the highest crash count, for [`InjectedBug::BlamesAllForCrash`].
pub(crate) fn suspect_everybody(tx: &Transaction<'_>, bug: Option<Plant>) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_suspects SET crashes = (SELECT max(crashes) FROM outboxd_suspects)";
    if bug == Some(Plant::SuspectsEverybody) {
        tx.execute(SQL, [])?;
    }
    Ok(())
}

/// Enables or disables all triggers on the connection, including the validation triggers.
pub(crate) fn set_guards(tx: &Transaction<'_>, enabled: bool) -> Result<()> {
    Ok(tx.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, enabled).map(drop)?)
}

/// Treats a message that is stored under a previous subject as a different event, for
/// [`InjectedBug::ComparesCurrentSubject`].
pub(crate) fn compare_by_rules(bug: Option<Plant>, stream: &Stream, lookups: &[Sought], results: &mut [Whereabouts]) {
    for (result, lookup) in results.iter_mut().zip(lookups).filter(|_| bug == Some(Plant::ComparesByRules)) {
        if let Whereabouts::Stored { stream_seq } = *result
            && stream.get(stream_seq).is_some_and(|stored| lookup.subjects.first() != Some(&stored.subject))
        {
            *result = Whereabouts::Differs { stream_seq, detail: "another subject".into() };
        }
    }
}

impl World {
    /// Applies the injected bug, if any, to a publisher's effect.
    pub(crate) fn forge(&self, mut effect: Effect) -> Effect {
        if self.plant == Some(Plant::TrustsNumbers) {
            match &mut effect {
                Effect::Read(job) => job.known = Mark::default(),
                Effect::Take(job) => job.known = Mark::default(),
                Effect::Join(job) => job.known = Mark::default(),
                Effect::Lease(job) => job.known = Mark::default(),
                Effect::Settle(job) => job.known = Mark::default(),
                _ => {}
            }
        }
        effect
    }

    /// Removes the range of future rows from an open lease, for [`InjectedBug::HidesOpenLease`].
    pub(crate) fn hide_open_lease(&mut self, rows: &Range<Seq>) {
        const SQL: &str = "UPDATE outboxd_leases SET seqs = replace(seqs, ?1 || '+' || ?2, '')";
        if self.plant == Some(Plant::HidesOpenLease) {
            let hide = |tx: &Transaction<'_>| Ok(tx.execute(SQL, [rows.start, rows.end - rows.start])?);
            self.database.write(hide).expect("the injected statement runs");
        }
    }

    /// Hides the pause from subsequent statements or reveals it again, for [`InjectedBug::LeasesWhilePaused`].
    pub(crate) fn hide_pause(&mut self, hide: bool) {
        const SQL: &str = "UPDATE outboxd_meta SET key = ?2 WHERE key = ?1";
        const KEYS: [&str; 2] = ["paused_until_ms", "hidden"];
        if self.plant == Some(Plant::LeasesInPause) {
            let [from, to] = if hide { KEYS } else { [KEYS[1], KEYS[0]] };
            self.database.write(|tx| Ok(tx.execute(SQL, [from, to])?)).expect("the injected statement runs");
        }
    }

    /// Returns whether [`InjectedBug::StallsOnRejection`] holds back these messages because another subject is
    /// rejected.
    pub(crate) fn stops_at_refusal(&self, messages: &[WireMessage]) -> bool {
        let Stream { deaf_to: uncovered_aggregates, .. } = &self.stream;
        self.plant == Some(Plant::StopsAtRefusal) && !uncovered_aggregates.is_empty() && !self.stream.refuses(messages)
    }

    /// Returns whether the injected bug makes a discard ignore leases.
    pub(crate) fn discards_by_force(&self) -> bool {
        let is_up = |daemon: &Daemon| daemon.is_alive && daemon.connection.link.topology().is_some();
        match self.plant {
            Some(Plant::DiscardsWhatIsLeased) => true,
            Some(Plant::DiscardsInOutage) => !self.daemons.iter().any(is_up),
            _ => false,
        }
    }

    /// Deletes pending events even if they are leased.
    pub(crate) fn discard_by_force(&mut self, ids: &[String]) {
        const SQL: &str = "DELETE FROM outbox_events WHERE event_id = ?1 AND status = 'pending'";
        for id in ids {
            if self.database.write(|tx| Ok(tx.execute(SQL, [id])?)).expect("the injected statement runs") > 0 {
                self.ledger.discarded(id);
            }
        }
    }

    /// Applies the injected bug, if any, to a publisher's input.
    pub(crate) fn falsify(&mut self, mut input: Input) -> Input {
        match (self.plant, &mut input) {
            (Some(Plant::BelievesSilence), Input::Reports(reports)) => {
                for report in reports {
                    if matches!(report.outcome, Outcome::Unknown { .. }) {
                        report.outcome = Outcome::Stored { stream_seq: 1_000, duplicate: Duplicate::No };
                    }
                }
            }
            (Some(Plant::NamesConfiguredStream), Input::Reports(reports)) => {
                reports.iter_mut().for_each(|report| report.stream = self.stream.name.into());
            }
            (Some(Plant::KeepsHolding), Input::Adopt(settings)) => Arc::make_mut(settings).hold = true,
            (Some(Plant::ReadsBackwards), Input::Read(Ok(Fenced::Applied(found)))) => {
                found.ahead.iter_mut().for_each(|ahead| ahead.rows.reverse());
            }
            (Some(Plant::FindsNothing), Input::Found(_, Ok(found))) => found.places.fill(Whereabouts::Missing),
            (Some(Plant::LosesAnswer), Input::Settled(_)) if self.chance.one_in(20) => return Input::Tick,
            _ => {}
        }
        input
    }

    /// Applies the injected bug, if any, to the rows whose results were just recorded.
    pub(crate) fn meddle(&mut self, request: &SettleRequest, result: &Result<Fenced<usize>>) {
        let sql = match self.plant {
            Some(Plant::AsksForNoToken) if matches!(result, Ok(Fenced::Lost)) => {
                "UPDATE outbox_events SET status = 'published', stream_seq = 1 WHERE seq = ?1 AND status = 'pending'"
            }
            Some(Plant::GivesNoReason) => {
                "UPDATE outbox_events SET last_error = NULL WHERE seq = ?1 AND status = 'failed'"
            }
            Some(Plant::ForgetsRows) => "DELETE FROM outbox_events WHERE seq = ?1 AND stream_seq % 8 = 0",
            Some(Plant::CountsDoubts) if matches!(result, Ok(Fenced::Applied(_))) => {
                "UPDATE outbox_events SET attempt_count = attempt_count + 1 WHERE seq = ?1
                     AND seq IN (SELECT seq FROM outboxd_suspects)"
            }
            _ => return,
        };
        let in_doubt = request.unknown.iter().filter(|_| self.plant == Some(Plant::CountsDoubts));
        for seq in request.settlements.iter().map(|row| row.seq).chain(in_doubt.map(|row| row.seq)) {
            self.database.write(|tx| Ok(tx.execute(sql, [seq])?)).expect("the injected statement runs");
        }
    }
}
