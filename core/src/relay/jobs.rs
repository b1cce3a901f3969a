//! The database transactions of the state machines, as values.
//!
//! A state machine returns a job in an effect. The caller runs it in one transaction, on the writer, on a reader or in
//! a simulation, and passes the result back as an input.
//!
//! Publisher jobs are fenced: they check that the outbox generation is unchanged, that the epoch is current, or both.
//! If a check fails, the job writes nothing and returns [`Fenced::Lost`].

use std::sync::Arc;
use std::time::Instant;

use rusqlite::{Connection, Transaction};

use crate::event::{AggregateKey, Millis, PendingEvent, Seq};
use crate::limits;
use crate::outbox::lease::{self, Epoch, Fenced, Grant, LeaseRequest, SettleRequest, ToCome, Unknown};
use crate::outbox::mark::Mark;
use crate::outbox::owner::{self, Claim};
use crate::outbox::pause;
use crate::outbox::rows::{self, Again, Ahead, Numbered, Share};
use crate::relay::lanes::Token;
use crate::relay::owner::OwnerInput;
use crate::relay::rules::RelayRules;
use crate::schema::meta_set;
use crate::sqlite::error::Result;

/// Reads rows without leasing them. Runs on a read-only connection.
#[derive(Clone, Debug)]
pub struct ReadJob {
    pub known: Mark,
    /// Aggregates whose list of pending rows is reloaded.
    pub stale: Vec<AggregateKey>,
    /// Rows to read by `seq`.
    pub numbers: Vec<Seq>,
    /// If set, new rows after this `seq` are read as well.
    pub after: Option<Seq>,
    pub share: Share,
}

/// The result of a [`ReadJob`].
#[derive(Debug)]
pub struct ReadSet {
    pub end: Mark,
    pub again: Vec<Again>,
    /// One entry for each of [`ReadJob::seqs`].
    pub rows: Vec<Numbered>,
    pub ahead: Option<Ahead>,
}

impl ReadJob {
    pub fn run(&self, conn: &Connection) -> Result<Fenced<ReadSet>> {
        self.known.fence(conn, || {
            let reloaded = rows::read_again(conn, &self.stale, limits::LANE_MEMORY)?;
            let rows = rows::read_rows(conn, &self.numbers, self.share.bytes)?;
            let ahead = self.after.map(|after| rows::read_ahead(conn, self.share, after)).transpose()?;
            Ok(Fenced::Applied(ReadSet { end: Mark::of(conn)?, again: reloaded, rows, ahead }))
        })
    }
}

/// Reads the next few rows and leases them in the same write transaction.
#[derive(Clone, Debug)]
pub struct TakeJob {
    pub known: Mark,
    pub after: Seq,
    pub share: Share,
    /// The lease to write. The job fills in the rows that it finds ready to send.
    pub lease: LeaseRequest,
    /// How many future rows the lease also covers.
    pub to_come: Seq,
    /// Whether more rows are expected. If so, the lease is written even if there is no row yet.
    pub is_expecting: bool,
}

/// The result of a [`ReadAndLeaseJob`] or a [`ReadUnderOpenLeaseJob`].
#[derive(Debug)]
pub struct TakenSet {
    pub end: Mark,
    pub ahead: Ahead,
    /// `None` if publishing is paused.
    pub grant: Option<Grant>,
    pub to_come: ToCome,
}

impl TakeJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<TakenSet>> {
        self.known.fence(tx, || {
            let (outbox_generation, ahead) = (Mark::of(tx)?, rows::read_ahead(tx, self.share, self.after)?);
            let seqs: Vec<Seq> = due(&ahead, self.lease.now).map(|event| event.seq).collect();
            let future_seqs =
                if seqs.is_empty() && !self.is_expecting { 0..0 } else { outbox_generation.next_rows(self.to_come) };
            let open_range = ToCome { seqs: future_seqs.clone(), leased_at: self.lease.now };
            let request = LeaseRequest { seqs, to_come: future_seqs, ..self.lease.clone() };
            let Fenced::Applied(grants) = lease::lease_all(tx, &[request])? else { return Ok(Fenced::Lost) };
            let grant = grants.and_then(|mut grants| grants.pop());
            Ok(Fenced::Applied(TakenSet { end: outbox_generation, ahead, grant, to_come: open_range }))
        })
    }
}

/// Reads the next few rows, which an open lease already covers. Runs on a read-only connection.
///
/// The caller must sync the WAL before the rows are sent. Like the commit of a lease, this ensures that a power failure
/// cannot roll back an event that has been published.
#[derive(Clone, Debug)]
pub struct JoinJob {
    pub known: Mark,
    pub after: Seq,
    pub share: Share,
    pub epoch: Epoch,
    pub now: Millis,
    pub token: Token,
    pub to_come: ToCome,
}

impl JoinJob {
    pub fn run(&self, conn: &Connection) -> Result<Fenced<TakenSet>> {
        self.known.fence(conn, || {
            if !lease::owns(conn, self.epoch)? {
                return Ok(Fenced::Lost);
            }
            let ahead = rows::read_ahead(conn, self.share, self.after)?;
            let covered = due(&ahead, self.now).filter(|event| self.to_come.has(event.seq, event.created));
            let seqs = covered.map(|event| event.seq).collect();
            let grant = (!pause::stands(conn)?).then_some(Grant { token: self.token, seqs });
            // The outbox generation from the lease is still valid, and the next lease will refresh it soon.
            Ok(Fenced::Applied(TakenSet { end: self.known, ahead, grant, to_come: self.to_come.clone() }))
        })
    }
}

/// Returns the events that can be sent immediately.
fn due(ahead: &Ahead, now: Millis) -> impl Iterator<Item = &PendingEvent> {
    let unblocked = ahead.rows.iter().filter(|found| !found.held && found.touched == 0);
    unblocked.map(|found| &*found.event).filter(move |event| event.due_at.is_none_or(|due| due <= now))
}

/// Leases rows that a [`ReadJob`] returned, with one lease per request.
#[derive(Clone, Debug)]
pub struct LeaseJob {
    pub known: Mark,
    pub requests: Vec<LeaseRequest>,
}

impl LeaseJob {
    /// Returns `None` inside the fence if publishing is paused.
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<Option<Vec<Grant>>>> {
        self.known.fence(tx, || lease::lease_all(tx, &self.requests))
    }
}

/// Extends leases.
#[derive(Clone, Debug)]
pub struct RenewJob {
    pub epoch: Epoch,
    pub tokens: Vec<Token>,
    pub expires_at: Millis,
    /// The last sequence of the stream. Lower bounds above it are reduced to it.
    pub end: u64,
}

impl RenewJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<()>> {
        lease::renew(tx, self.epoch, &self.tokens, self.expires_at, self.end)
    }
}

/// Records publish results in the outbox rows.
#[derive(Clone, Debug)]
pub struct SettleJob {
    pub known: Mark,
    pub request: Arc<SettleRequest>,
    pub follows: Follows,
}

/// The write that is expected after a [`RecordResultsJob`]. The writer uses it to decide whether to delay the commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Follows {
    /// The next chunk of the same results follows immediately. The sync of the last chunk covers all of them.
    Part,
    /// A lease probably follows. The job may wait for it, so that both share a commit.
    Lease,
    /// The last rows of a backlog are already leased, so there is nothing to wait for.
    Nothing,
}

impl SettleJob {
    /// Returns the number of rows changed.
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<usize>> {
        self.known.fence(tx, || lease::settle(tx, &self.request))
    }
}

/// Releases leases at the end of a drain.
#[derive(Clone, Debug)]
pub struct ReleaseJob {
    pub epoch: Epoch,
    pub tokens: Vec<Token>,
    /// Rows that may be stored in the stream.
    pub unknown: Vec<Unknown>,
}

impl ReleaseJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<()>> {
        lease::release(tx, self.epoch, &self.tokens, &self.unknown)
    }
}

/// A write transaction of the leader election.
#[derive(Clone, Debug)]
pub enum OwnerJob {
    /// Writes the standby's heartbeat.
    Announce,
    /// Writes the leader's heartbeat.
    ShowLife,
    /// Starts a new epoch, if the claim is still valid.
    TakeOver(Claim, Arc<RelayRules>),
    /// Recovers the leases of the crashed publisher with this index.
    Rescue(Epoch, usize),
    /// Reads the next modified aggregates. The publishers have been notified of all entries up to this ID.
    ReadTouched(Epoch, i64),
}

impl OwnerJob {
    /// Runs the job and returns the election's next input.
    ///
    /// `now` and `system_time` are the time of the transaction on the monotonic and the system clock. `random` must be
    /// drawn anew for each job.
    pub fn run(&self, tx: &Transaction<'_>, now: Instant, system_time: Millis, random: u32) -> Result<OwnerInput> {
        Ok(match *self {
            OwnerJob::Announce => meta_set(tx, owner::STANDBY, system_time).map(|()| OwnerInput::Announced)?,
            OwnerJob::ShowLife => meta_set(tx, owner::OWNER, system_time).map(|()| OwnerInput::Shown)?,
            OwnerJob::TakeOver(claim, ref settings) => {
                OwnerInput::Taken(owner::take_over(tx, claim, settings, now, system_time, random)?)
            }
            OwnerJob::Rescue(epoch, publisher) => match lease::rescue_publisher(tx, epoch, publisher)? {
                Fenced::Applied(rows) => OwnerInput::Rescued { epoch, publisher, rows },
                Fenced::Lost => OwnerInput::Lost(epoch),
            },
            OwnerJob::ReadTouched(epoch, notified_up_to) => match owner::next_touched(tx, epoch, notified_up_to)? {
                Fenced::Applied(modified) => OwnerInput::Touched { epoch, touched: modified },
                Fenced::Lost => OwnerInput::Lost(epoch),
            },
        })
    }
}
