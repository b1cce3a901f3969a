//! The database transactions of a publisher, as values.
//!
//! The state machine returns a job in an effect. The caller runs it in one transaction, on the writer, on a reader or
//! in a simulation, and passes the result back as an input.
//!
//! Jobs are fenced: they check that the outbox generation is unchanged, that the epoch is current, or both.
//! If a check fails, the job writes nothing and returns [`Fenced::Lost`].

use std::sync::Arc;

use rusqlite::{Connection, Transaction};

use outboxd_event::{AggregateKey, Millis, PendingEvent, Seq, limits};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::LeaseToken;
use outboxd_store::outbox::lease::{
    self, Epoch, Fenced, InDoubtRow, LeaseGrant, LeaseRequest, OpenRange, RecordRequest,
};
use outboxd_store::outbox::rows::{self, HasEvents, ReadAhead, ReadScope, ReloadedAggregate, RowLookup};
use outboxd_store::outbox::version_order::OrderCheck;
use outboxd_store::outbox::{floors, pause, rollback};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::lock_file::sent::SentEvent;

/// Reads rows without leasing them. Runs on a read-only connection.
#[derive(Clone, Debug)]
pub struct ReadJob {
    pub outbox_generation: OutboxGeneration,
    /// Aggregates whose list of pending rows is reloaded.
    pub stale: Vec<AggregateKey>,
    /// Rows to read by `seq`.
    pub seqs: Vec<Seq>,
    /// If set, new rows after this `seq` are read as well.
    pub after: Option<Seq>,
    pub scope: ReadScope,
    pub order_check: OrderCheck,
}

/// The result of a [`ReadJob`].
#[derive(Debug)]
pub struct ReadOutput {
    pub outbox_generation: OutboxGeneration,
    pub reloaded: Vec<ReloadedAggregate>,
    /// One entry for each of [`ReadJob::seqs`].
    pub requested: Vec<RowLookup>,
    pub ahead: Option<ReadAhead>,
}

impl HasEvents for ReadOutput {
    fn events(&mut self) -> impl Iterator<Item = &mut PendingEvent> {
        let requested = self.requested.iter_mut().filter_map(|lookup| match lookup {
            RowLookup::Pending(row) => Some(row),
            RowLookup::Gone | RowLookup::Deferred => None,
        });
        let ahead = self.ahead.iter_mut().flat_map(|ahead| &mut ahead.rows);
        requested.chain(ahead).map(|row| &mut *row.event)
    }
}

impl ReadJob {
    pub fn run(&self, conn: &Connection) -> Result<Fenced<ReadOutput>> {
        self.outbox_generation.fence(conn, || {
            let reloaded = rows::reload_aggregates(conn, &self.stale, limits::AGGREGATE_QUEUE_LEN)?;
            let requested = rows::read_rows(conn, &self.seqs, self.scope.bytes)?;
            let ahead = self.after.map(|after| rows::read_ahead(conn, self.scope, after)).transpose()?;
            let ahead = ahead.map(|ahead| ahead.check_order(conn, &self.order_check)).transpose()?;
            let mut output =
                ReadOutput { outbox_generation: OutboxGeneration::read(conn)?, reloaded, requested, ahead };
            floors::mark_stopped(conn, output.events())?;
            Ok(Fenced::Applied(output))
        })
    }
}

/// Reads the next few rows and leases them in the same write transaction.
#[derive(Clone, Debug)]
pub struct ReadAndLeaseJob {
    pub outbox_generation: OutboxGeneration,
    pub after: Seq,
    pub scope: ReadScope,
    /// The lease to write. The job fills in the rows that it finds ready to send.
    pub lease: LeaseRequest,
    /// How many future rows the lease also covers.
    pub open_range_len: Seq,
    /// Whether more rows are expected. If so, the lease is written even if there is no row yet.
    pub expects_rows: bool,
}

/// The result of a [`ReadAndLeaseJob`] or a [`ReadUnderOpenLeaseJob`].
#[derive(Debug)]
pub struct ReadAndLeaseOutput {
    pub outbox_generation: OutboxGeneration,
    pub ahead: ReadAhead,
    /// `None` if publishing is paused.
    pub grant: Option<LeaseGrant>,
    pub open_range: OpenRange,
}

impl HasEvents for ReadAndLeaseOutput {
    fn events(&mut self) -> impl Iterator<Item = &mut PendingEvent> {
        self.ahead.rows.iter_mut().map(|row| &mut *row.event)
    }
}

impl ReadAndLeaseJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<ReadAndLeaseOutput>> {
        self.outbox_generation.fence(tx, || {
            let outbox_generation = OutboxGeneration::read(tx)?;
            let ahead = read_next_rows(tx, self.scope, self.after)?;
            let seqs: Vec<Seq> = sendable_events(&ahead, self.lease.now).map(|event| event.seq).collect();
            let future_seqs = if seqs.is_empty() && !self.expects_rows {
                0..0
            } else {
                outbox_generation.next_rows(self.open_range_len)
            };
            let open_range = OpenRange { seqs: future_seqs.clone(), leased_at: self.lease.now };
            let request = LeaseRequest { seqs, open_range: future_seqs, ..self.lease.clone() };
            let Fenced::Applied(grants) = lease::lease_all(tx, &[request])? else { return Ok(Fenced::Lost) };
            let grant = grants.and_then(|mut grants| grants.pop());
            Ok(Fenced::Applied(ReadAndLeaseOutput { outbox_generation, ahead, grant, open_range }))
        })
    }
}

/// Reads the next few rows, which an open lease already covers. Runs on a read-only connection.
///
/// The caller must sync the WAL before the rows are sent. Like the commit of a lease, this ensures that a power failure
/// cannot roll back an event that has been published.
#[derive(Clone, Debug)]
pub struct ReadUnderOpenLeaseJob {
    pub outbox_generation: OutboxGeneration,
    pub after: Seq,
    pub scope: ReadScope,
    pub epoch: Epoch,
    pub now: Millis,
    pub token: LeaseToken,
    pub open_range: OpenRange,
}

impl ReadUnderOpenLeaseJob {
    pub fn run(&self, conn: &Connection) -> Result<Fenced<ReadAndLeaseOutput>> {
        self.outbox_generation.fence(conn, || {
            if !lease::is_current_epoch(conn, self.epoch)? {
                return Ok(Fenced::Lost);
            }
            let ahead = read_next_rows(conn, self.scope, self.after)?;
            let covered =
                sendable_events(&ahead, self.now).filter(|event| self.open_range.contains(event.seq, event.created));
            let seqs = covered.map(|event| event.seq).collect();
            let grant = (!pause::is_paused(conn)?).then_some(LeaseGrant { token: self.token, seqs });
            // The outbox generation from the lease is still valid, and the next lease will refresh it soon.
            Ok(Fenced::Applied(ReadAndLeaseOutput {
                outbox_generation: self.outbox_generation,
                ahead,
                grant,
                open_range: self.open_range.clone(),
            }))
        })
    }
}

fn read_next_rows(conn: &Connection, scope: ReadScope, after: Seq) -> Result<ReadAhead> {
    let mut ahead = rows::read_ahead(conn, scope, after)?.check_order(conn, &OrderCheck::default())?;
    floors::mark_stopped(conn, ahead.rows.iter_mut().map(|row| &mut *row.event))?;
    Ok(ahead)
}

/// Returns the events that can be sent immediately.
fn sendable_events(ahead: &ReadAhead, now: Millis) -> impl Iterator<Item = &PendingEvent> {
    let unblocked = ahead.rows.iter().filter(|found| !found.blocked && found.modification_id == 0);
    unblocked.map(|found| &*found.event).filter(move |event| event.due_at.is_none_or(|due| due <= now))
}

/// Leases rows that a [`ReadJob`] returned, with one lease per request.
#[derive(Clone, Debug)]
pub struct LeaseJob {
    pub outbox_generation: OutboxGeneration,
    pub requests: Vec<LeaseRequest>,
}

impl LeaseJob {
    /// Returns `None` inside the fence if publishing is paused.
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<Option<Vec<LeaseGrant>>>> {
        self.outbox_generation.fence(tx, || lease::lease_all(tx, &self.requests))
    }
}

/// Extends leases.
#[derive(Clone, Debug)]
pub struct RenewJob {
    pub epoch: Epoch,
    pub tokens: Vec<LeaseToken>,
    pub expires_at: Millis,
    /// The last sequence of the stream. Lower bounds above it are reduced to it.
    pub last_stream_seq: u64,
}

impl RenewJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<()>> {
        lease::renew(tx, self.epoch, &self.tokens, self.expires_at, self.last_stream_seq)
    }
}

/// Records publish results in the outbox rows.
#[derive(Clone, Debug)]
pub struct RecordResultsJob {
    pub outbox_generation: OutboxGeneration,
    pub request: Arc<RecordRequest>,
    pub next_write: NextWrite,
}

/// The write that is expected after a [`RecordResultsJob`]. The writer uses it to decide whether to delay the commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextWrite {
    /// The next chunk of the same results follows immediately. The sync of the last chunk covers all of them.
    Chunk,
    /// A lease probably follows. The job may wait for it, so that both share a commit.
    Lease,
    /// The last rows of a backlog are already leased, so there is nothing to wait for.
    Nothing,
}

impl RecordResultsJob {
    /// Returns the number of rows changed.
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<usize>> {
        self.outbox_generation.fence(tx, || lease::record_results(tx, &self.request))
    }

    /// Returns the last event that the job has marked as published, for the lock file.
    pub fn last_published(&self, conn: &Connection) -> Result<Option<SentEvent>> {
        let Some(seq) = self.request.published().max() else { return Ok(None) };
        rollback::published_event(conn, seq, self.request.now)
    }
}

/// Releases leases at the end of a drain.
#[derive(Clone, Debug)]
pub struct ReleaseJob {
    pub epoch: Epoch,
    pub tokens: Vec<LeaseToken>,
    /// Rows that may be stored in the stream.
    pub in_doubt: Vec<InDoubtRow>,
}

impl ReleaseJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<()>> {
        lease::release(tx, self.epoch, &self.tokens, &self.in_doubt)
    }
}
