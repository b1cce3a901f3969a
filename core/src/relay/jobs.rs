//! The work that the machines have for the database, as values that run by themselves.
//!
//! A job is made by a machine, run by whoever performs its effects (the writer's thread, a reader's, a simulation), and its
//! answer goes back in. Each runs in one transaction. Those of a publisher ask there whether the outbox is still the one that
//! was read ([`Mark`]) and whether the relay is still ours: [`Fenced::Lost`] where not, and then nothing was written.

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

/// Reads rows, on a connection that need not write.
#[derive(Clone, Debug)]
pub struct ReadJob {
    pub known: Mark,
    /// Aggregates whose pending rows are read again, by number.
    pub stale: Vec<AggregateKey>,
    /// Rows that are read by their number.
    pub numbers: Vec<Seq>,
    /// New rows are read behind this one; `None`: none are.
    pub after: Option<Seq>,
    pub share: Share,
}

/// The answer to a [`ReadJob`].
#[derive(Debug)]
pub struct ReadSet {
    pub end: Mark,
    pub again: Vec<Again>,
    /// One answer for each of [`ReadJob::numbers`].
    pub rows: Vec<Numbered>,
    pub ahead: Option<Ahead>,
}

impl ReadJob {
    pub fn run(&self, conn: &Connection) -> Result<Fenced<ReadSet>> {
        self.known.fence(conn, || {
            let again = rows::read_again(conn, &self.stale, limits::LANE_MEMORY)?;
            let rows = rows::read_rows(conn, &self.numbers, self.share.bytes)?;
            let ahead = self.after.map(|after| rows::read_ahead(conn, self.share, after)).transpose()?;
            Ok(Fenced::Applied(ReadSet { end: Mark::of(conn)?, again, rows, ahead }))
        })
    }
}

/// Reads the next few rows and leases them in the same transaction.
#[derive(Clone, Debug)]
pub struct TakeJob {
    pub known: Mark,
    pub after: Seq,
    pub share: Share,
    /// Its rows are those that the job finds due.
    pub lease: LeaseRequest,
    /// So many rows that are inserted later belong to the lease too.
    pub to_come: Seq,
    /// They are to be expected, so the lease is wanted although there may be no row yet.
    pub is_expecting: bool,
}

/// The answer to a [`TakeJob`] or a [`JoinJob`].
#[derive(Debug)]
pub struct TakenSet {
    pub end: Mark,
    pub ahead: Ahead,
    /// `None`: publishing is paused.
    pub grant: Option<Grant>,
    pub to_come: ToCome,
}

impl TakeJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<TakenSet>> {
        self.known.fence(tx, || {
            let (end, ahead) = (Mark::of(tx)?, rows::read_ahead(tx, self.share, self.after)?);
            let seqs: Vec<Seq> = due(&ahead, self.lease.now).map(|event| event.seq).collect();
            let next = if seqs.is_empty() && !self.is_expecting { 0..0 } else { end.next_rows(self.to_come) };
            let to_come = ToCome { seqs: next.clone(), leased_at: self.lease.now };
            let request = LeaseRequest { seqs, to_come: next, ..self.lease.clone() };
            let Fenced::Applied(grants) = lease::lease_all(tx, &[request])? else { return Ok(Fenced::Lost) };
            let grant = grants.and_then(|mut grants| grants.pop());
            Ok(Fenced::Applied(TakenSet { end, ahead, grant, to_come }))
        })
    }
}

/// Reads the next few rows, which belong to an open lease. This needs no write. The rows may be sent once the log is synced:
/// like a lease, that is the barrier against events that a power cut takes back.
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
            let joining = due(&ahead, self.now).filter(|event| self.to_come.has(event.seq, event.created));
            let seqs = joining.map(|event| event.seq).collect();
            let grant = (!pause::stands(conn)?).then_some(Grant { token: self.token, seqs });
            // the mark of the lease is as good, and the next lease is soon
            Ok(Fenced::Applied(TakenSet { end: self.known, ahead, grant, to_come: self.to_come.clone() }))
        })
    }
}

/// The events that can be sent at once.
fn due(ahead: &Ahead, now: Millis) -> impl Iterator<Item = &PendingEvent> {
    let free = ahead.rows.iter().filter(|found| !found.held && found.touched == 0);
    free.map(|found| &*found.event).filter(move |event| event.due_at.is_none_or(|due| due <= now))
}

/// Leases rows that were read, a lease for each request.
#[derive(Clone, Debug)]
pub struct LeaseJob {
    pub known: Mark,
    pub requests: Vec<LeaseRequest>,
}

impl LeaseJob {
    /// `None`: publishing is paused.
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
    /// Last sequence of the stream: the floors of the leases are lowered to it.
    pub end: u64,
}

impl RenewJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<()>> {
        lease::renew(tx, self.epoch, &self.tokens, self.expires_at, self.end)
    }
}

/// Writes verdicts.
#[derive(Clone, Debug)]
pub struct SettleJob {
    pub known: Mark,
    pub request: Arc<SettleRequest>,
    pub follows: Follows,
}

/// The write that comes after a settlement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Follows {
    /// Its next part, at once. The sync of the last part is one for all.
    Part,
    /// Probably a lease. The settlement may wait for it, so that both need one commit.
    Lease,
    /// The last rows of a backlog are leased, so there is nothing to wait for.
    Nothing,
}

impl SettleJob {
    /// Answers the number of rows that changed.
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<usize>> {
        self.known.fence(tx, || lease::settle(tx, &self.request))
    }
}

/// Gives leases back at the end.
#[derive(Clone, Debug)]
pub struct ReleaseJob {
    pub epoch: Epoch,
    pub tokens: Vec<Token>,
    /// Rows that may be stored.
    pub unknown: Vec<Unknown>,
}

impl ReleaseJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<()>> {
        lease::release(tx, self.epoch, &self.tokens, &self.unknown)
    }
}

/// What the owner's machine has for the writer.
#[derive(Clone, Debug)]
pub enum OwnerJob {
    /// Write that somebody stands by.
    Announce,
    /// Write that the owner lives.
    ShowLife,
    TakeOver(Claim, Arc<RelayRules>),
    /// The publisher of this number has crashed.
    Rescue(Epoch, usize),
    /// Read what was touched. The publishers were told of it up to this entry.
    ReadTouched(Epoch, i64),
}

impl OwnerJob {
    /// Answers with the next input. `now` and `wall` are the time of the transaction, by the steady clock and by the one on the
    /// wall. `random` is drawn anew for each job.
    pub fn run(&self, tx: &Transaction<'_>, now: Instant, wall: Millis, random: u32) -> Result<OwnerInput> {
        Ok(match *self {
            OwnerJob::Announce => meta_set(tx, owner::STANDBY, wall).map(|()| OwnerInput::Announced)?,
            OwnerJob::ShowLife => meta_set(tx, owner::OWNER, wall).map(|()| OwnerInput::Shown)?,
            OwnerJob::TakeOver(claim, ref rules) => {
                OwnerInput::Taken(owner::take_over(tx, claim, rules, now, wall, random)?)
            }
            OwnerJob::Rescue(epoch, publisher) => match lease::rescue_publisher(tx, epoch, publisher)? {
                Fenced::Applied(rows) => OwnerInput::Rescued { epoch, publisher, rows },
                Fenced::Lost => OwnerInput::Lost(epoch),
            },
            OwnerJob::ReadTouched(epoch, told) => match owner::next_touched(tx, epoch, told)? {
                Fenced::Applied(touched) => OwnerInput::Touched { epoch, touched },
                Fenced::Lost => OwnerInput::Lost(epoch),
            },
        })
    }
}
