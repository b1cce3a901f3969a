//! One check of a stream for lost events. Two acks show whether there is a loss, and only then are the others read.

use std::time::Duration;

use rusqlite::Transaction;

use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::nats::JetStream;
use crate::nats::inspector::StreamReadError;
use crate::nats::read::lost_acks::AckChecker;
use crate::ports::StreamCapabilities;
use crate::telemetry::humanize::count;
use outboxd_core::event::Seq;
use outboxd_core::outbox::lease::{self, Epoch, Fenced};
use outboxd_core::outbox::lost_events::{self, Ack, AckRange, CheckedStream, LostAck};
use outboxd_core::outbox::{audit, stream_gaps};
use outboxd_core::sqlite::error::{StoreError, chain};

/// How often and how many times the leases are read. A row whose result cannot be recorded keeps its lease for ever.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_LEASE_POLLS: u32 = 250;

#[derive(Debug, thiserror::Error)]
pub(super) enum RepairError {
    #[error("this daemon is no longer the leader, or must first compare a restored database with the stream")]
    MayNotPublish,
    #[error("{}", chain(.0))]
    Store(#[from] StoreError),
    #[error(transparent)]
    Stream(#[from] StreamReadError),
}

/// The check of one database on one connection. It can be interrupted and run again.
pub(super) struct Repair<'a> {
    pub(super) broker: &'a JetStream,
    pub(super) context: &'a DatabaseContext,
    pub(super) capabilities: &'a StreamCapabilities,
    pub(super) epoch: Epoch,
    pub(super) generation: u64,
    /// The number of events that have become pending.
    pub(super) requeued: u64,
    /// A lost ack whose event may not have become pending.
    pub(super) lost: Option<Ack>,
}

/// What the sampled acks have shown.
#[derive(Default)]
struct Findings {
    /// See [`CheckedStream::unconfirmed_until`].
    unconfirmed_until: Seq,
    /// Some events are too old for the stream.
    has_expired: bool,
    /// Acks were compared with the stream, and none was lost.
    is_intact: bool,
}

impl Repair<'_> {
    pub(super) async fn run(&mut self) -> Result<(), RepairError> {
        let store = &self.context.store;
        let previous = store.read(CheckedStream::read).await?;
        let is_same_stream = previous.as_ref().is_some_and(|previous| self.is_same_stream(previous));
        if is_same_stream && self.broker.is_checked(store.path(), self.generation) {
            return Ok(());
        }
        let epoch = self.epoch;
        if !store.read(move |conn| lost_events::may_check(conn, epoch)).await? {
            return Err(RepairError::MayNotPublish);
        }
        self.await_idle_publishers().await?;
        let findings = self.check(previous.as_ref()).await?;
        if !is_same_stream {
            self.record_stream(previous.is_some(), findings).await?;
        }
        if self.lost.is_none() {
            self.broker.set_checked(store.path(), self.generation);
        }
        Ok(())
    }

    fn is_same_stream(&self, previous: &CheckedStream) -> bool {
        previous.created == self.capabilities.created
    }

    /// Waits until the publishers have recorded the acks of the previous connection, and have no event ready to send.
    async fn await_idle_publishers(&self) -> Result<(), StoreError> {
        let epoch = self.epoch;
        if !self.context.store.read(move |conn| lease::any_of_epoch(conn, epoch)).await? {
            return Ok(());
        }
        for _ in 0..MAX_LEASE_POLLS {
            // At the writer, a poll waits for the write lock as long as the publishers do.
            if !self.context.writer.write(JobKind::Leadership, move |tx| lease::any_of_epoch(tx, epoch)).await? {
                break;
            }
            tokio::time::sleep(LEASE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn check(&mut self, previous: Option<&CheckedStream>) -> Result<Findings, RepairError> {
        let stream = self.capabilities.stream.clone();
        let mut acks = self.context.store.read(move |conn| lost_events::sample(conn, &stream)).await?;
        let unconfirmed_until = previous.map_or(0, |previous| previous.unconfirmed_until);
        let mut findings = Findings { unconfirmed_until, ..Findings::default() };
        let Some(newest_row) = acks.first().map(|ack| ack.seq) else { return Ok(findings) };
        let checker = self.broker.ack_checker().await?;
        let now = self.context.clock.now();
        findings.has_expired = acks.iter().any(|ack| checker.has_expired(ack, now));
        acks.retain(|ack| !checker.has_expired(ack, now));
        let Some(previous) = previous else {
            self.lost = probe(&checker, &acks).await?;
            if self.lost.is_some() {
                findings.unconfirmed_until = newest_row;
            }
            return Ok(findings);
        };
        let (confirmed, unconfirmed) = acks.split_at(acks.partition_point(|ack| ack.seq > unconfirmed_until));
        // With many tenants, the oldest ack is worth a request only if the stream was replaced.
        let needs_oldest = self.context.shared_status.tenant().is_none() || !self.is_same_stream(previous);
        let probed = if needs_oldest { confirmed } else { highest(confirmed).map_or(&[][..], std::slice::from_ref) };
        self.lost = probe(&checker, probed).await?;
        findings.is_intact = !confirmed.is_empty() && self.lost.is_none();
        if self.lost.is_some() {
            self.requeue_lost(&checker, previous).await?;
            self.report_requeued().await?;
        }
        if let Some(ack) = probe(&checker, unconfirmed).await? {
            self.lost = Some(ack);
        }
        Ok(findings)
    }

    /// Compares the acks with the stream, newest first, and makes the lost events pending.
    async fn requeue_lost(&mut self, checker: &AckChecker, previous: &CheckedStream) -> Result<(), RepairError> {
        let is_same_stream = self.is_same_stream(previous);
        let now = self.context.clock.now();
        let mut range = AckRange { after: previous.unconfirmed_until, until: Seq::MAX, above_stream_seq: 0 };
        loop {
            let stream = self.capabilities.stream.clone();
            let mut page = self.context.store.read(move |conn| lost_events::read_page(conn, &stream, range)).await?;
            let Some(oldest) = page.last() else { return Ok(()) };
            range.until = oldest.seq - 1;
            page.retain(|ack| !checker.has_expired(ack, now));
            let Some(highest) = page.iter().map(|ack| ack.stream_seq).max() else { continue };
            let lost = checker.find_lost(page).await?;
            if !lost.is_empty() {
                let describe = |ack: Ack| {
                    let is_cut_off = is_same_stream && ack.stream_seq > checker.last_seq();
                    LostAck { ack, may_have_moved: checker.last_seq() > 0 && !is_cut_off }
                };
                let lost = Vec::from_iter(lost.into_iter().map(describe));
                self.requeue(lost).await?;
            } else if is_same_stream {
                // A stream that was not replaced has lost only its end.
                range.above_stream_seq = highest;
            }
        }
    }

    async fn requeue(&mut self, lost: Vec<LostAck>) -> Result<(), RepairError> {
        let epoch = self.epoch;
        let written = self.context.writer.write(JobKind::Operate, move |tx| lost_events::requeue(tx, epoch, &lost));
        let Fenced::Applied(requeued) = written.await? else { return Err(RepairError::MayNotPublish) };
        self.requeued += requeued.events;
        if requeued.overtaken.is_some() {
            self.lost = requeued.overtaken;
        }
        Ok(())
    }

    async fn report_requeued(&self) -> Result<(), StoreError> {
        if self.requeued == 0 {
            return Ok(());
        }
        let tenant = self.context.shared_status.tenant();
        let stream = self.capabilities.stream.clone();
        let events = self.requeued;
        tracing::warn!(
            tenant,
            %stream,
            events,
            "the stream has lost events; republishing the lost events that the outbox still retains, before any newer \
             events; if the server's store was restored from a backup, repeat the erasures that were made after the \
             backup"
        );
        let detail = count(events, "event");
        let write = move |tx: &Transaction<'_>| audit::write(tx, "outboxd", "republish", &stream, &detail);
        self.context.writer.write(JobKind::Operate, write).await
    }

    /// Records a stream that the database has not been checked against, and whether it lacks earlier events for good.
    async fn record_stream(&self, has_predecessor: bool, findings: Findings) -> Result<(), StoreError> {
        let Findings { unconfirmed_until, has_expired, is_intact } = findings;
        // A stream can get another creation time without losing a message.
        let is_replaced = has_predecessor && !is_intact;
        let has_gap = is_replaced && (has_expired || !self.context.store.read(stream_gaps::retains_all_events).await?);
        let checked = CheckedStream { created: self.capabilities.created.clone(), unconfirmed_until };
        let write = move |tx: &Transaction<'_>| {
            if has_gap {
                stream_gaps::record(tx)?;
            }
            checked.write(tx)
        };
        self.context.writer.write(JobKind::Leadership, write).await
    }
}

/// Returns a lost ack, if the highest or the oldest one is lost. The highest shows a truncated stream. The oldest shows a
/// replaced stream that has already stored newer events.
async fn probe(checker: &AckChecker, acks: &[Ack]) -> Result<Option<Ack>, StreamReadError> {
    let Some(highest) = highest(acks) else { return Ok(None) };
    // This needs no permission to read messages.
    if highest.stream_seq > checker.last_seq() {
        return Ok(Some(highest.clone()));
    }
    let mut probes = vec![highest.clone()];
    probes.extend(acks.last().cloned());
    Ok(checker.find_lost(probes).await?.into_iter().next())
}

fn highest(acks: &[Ack]) -> Option<&Ack> {
    acks.iter().max_by_key(|ack| ack.stream_seq)
}
