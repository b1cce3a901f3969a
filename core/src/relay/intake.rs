//! From the outbox into the lanes: reading ahead, and leasing what was read.
//!
//! One thing at a time, so the writer has at most one of our leases to grant:
//!
//! ```text
//! Resting --read--> Reading --rows for us--> Leasing --granted--> Resting
//!    |                                                              ^
//!    +---- few events, one by one: read and lease at once: Taking ---+
//! ```
//!
//! Events that come one by one are taken by a read alone while the lease before them is open (see [`leases`](super::leases)).

use crate::event::{AggregateKey, Millis, Seq};
use crate::outbox::lease::{Fenced, Grant, LeaseRequest};
use crate::outbox::rows::{Ahead, Found, Numbered, Share};
use crate::relay::jobs::{Follows, JoinJob, LeaseJob, ReadJob, ReadSet, TakeJob, TakenSet};
use crate::relay::lanes::{Admission, Asked, Doubt, Row};
use crate::relay::machine::{Effect, Machine, Moment, STORE_PAUSE};
use crate::sqlite::error::{Result, StoreError};

/// Rows, and bytes, that are read under the lock at most.
const FEW: usize = 32;
const FEW_BYTES: usize = 64 * 1_024;

/// Rows that can join an open lease. After a crash whatever was inserted of them is looked for in the stream before it is sent.
const TO_COME: Seq = 128;

const A_SECOND: Millis = 1_000;

/// The state of reading and leasing. See the module.
#[derive(Debug, Default)]
pub(super) struct Intake {
    doing: Doing,
    /// Nothing is read before this instant: the database could not be read or written.
    not_before: Millis,
    /// As far as is known, no row is behind the cursor of the lanes.
    at_end: bool,
    /// New rows are not read before this instant: they wait for company.
    lingers_until: Millis,
    /// The last read found few rows and no more behind them: events come one by one.
    trickle: bool,
    /// Events still came when the last lease was closed, so the next one is made before there are rows.
    is_expecting: bool,
    /// The last read ahead found no row that may go now.
    in_vain: bool,
    /// The highest row that was ever leased.
    leased_up_to: Seq,
}

#[derive(Debug, Default)]
enum Doing {
    #[default]
    Resting,
    /// `rewinds`: those of the lanes when the read began.
    Reading { asked: Vec<Asked>, stale: Vec<AggregateKey>, rewinds: u64 },
    /// Reading and leasing at once. `until`: when the new lease runs out; an open one has its own end.
    Taking { rewinds: u64, until: Millis },
    /// These rows are being leased.
    Leasing { rows: Vec<Found>, until: Millis },
}

impl Intake {
    pub(super) fn is_resting(&self) -> bool {
        matches!(self.doing, Doing::Resting)
    }

    /// A lease is at the writer.
    pub(super) fn is_at_writer(&self) -> bool {
        matches!(self.doing, Doing::Taking { .. } | Doing::Leasing { .. })
    }

    /// There may be new rows. The first ones wait so long for others.
    pub(super) fn wake(&mut self, linger: Millis, now: Millis) {
        if std::mem::take(&mut self.at_end) {
            self.lingers_until = now + linger;
        }
    }

    /// Another time to wait, also for those that wait already.
    pub(super) fn adopt(&mut self, linger: Millis, now: Millis) {
        self.lingers_until = self.lingers_until.min(now + linger);
    }

    /// When new rows are read, while they wait for others.
    pub(super) fn lingers_until(&self, now: Millis) -> Option<Millis> {
        (!self.at_end && self.lingers_until > now).then_some(self.lingers_until)
    }

    /// The database could not be read or written: nothing is read for [`STORE_PAUSE`].
    pub(super) fn back_off(&mut self, now: Millis) {
        self.not_before = now + STORE_PAUSE;
    }

    /// The end of that wait, while it lasts.
    pub(super) fn backs_off_until(&self, now: Millis) -> Option<Millis> {
        (self.not_before > now).then_some(self.not_before)
    }

    /// The clock was set back: the wait is over.
    pub(super) fn hurry(&mut self, now: Millis) {
        self.not_before = self.not_before.min(now);
        self.lingers_until = self.lingers_until.min(now);
    }

    /// The lease that is being written has too high a floor, or runs out earlier than it says: it is renewed as soon as it is
    /// granted, and nothing is sent before.
    pub(super) fn doubt_lease(&mut self) {
        if let Doing::Taking { until, .. } | Doing::Leasing { until, .. } = &mut self.doing {
            *until = 0;
        }
    }
}

impl Machine {
    /// Reads rows while there is room for them: what was asked for by number first, then ahead of the cursor.
    pub(super) fn read(&mut self, at: &mut Moment<'_>) {
        if !self.may_read(at.now) {
            return;
        }
        let (rows, bytes) = self.in_hand();
        // a stalled publisher reads one event at a time to probe with, new ones first: but where new ones belong to parked
        // aggregates, an application may commit more of them for ever, so every other read is for a parked one
        let stalled = self.health.is_stalled();
        let most = if stalled { 1 } else { rows };
        self.lanes.read_begins();
        let stale = self.lanes.take_stale(most);
        let rewinds_before = self.lanes.rewinds();
        let new_first = stalled && !self.intake.at_end && !self.intake.in_vain && !self.lanes.is_full();
        let asked = if new_first { Vec::new() } else { self.lanes.ask(most, at.now) };
        if self.lanes.rewinds() != rewinds_before {
            // there is room again for scheduled rows that did not fit: they are behind the cursor
            self.intake.at_end = false;
        }
        let may_read_ahead = !self.intake.at_end && self.intake.lingers_until(at.now).is_none();
        let ahead = may_read_ahead && asked.len() < most && !self.lanes.is_full();
        if stale.is_empty() && asked.is_empty() && !ahead {
            return;
        }
        // unless the answer says that there are more, or somebody commits meanwhile
        self.intake.at_end |= ahead;
        self.intake.in_vain = false;
        let share = Share {
            publisher: self.index,
            publishers: self.crew.publishers,
            rows: most.saturating_sub(asked.len()).max(1),
            // what is in memory already counts, so that large rows take the room of one batch and not of two
            bytes: bytes.saturating_sub(self.lanes.bytes()),
        };
        let (known, after, rewinds) = (self.known, self.lanes.cursor(), self.lanes.rewinds());
        // a row that was leased before may be settled in the same transaction, and would look like a new one
        let is_new = after >= self.intake.leased_up_to;
        if ahead && self.intake.trickle && is_new && stale.is_empty() && asked.is_empty() {
            let share = Share { rows: share.rows.min(FEW), bytes: share.bytes.min(FEW_BYTES), ..share };
            return self.take(share, at);
        }
        let numbers = asked.iter().map(|asked| asked.seq).collect();
        at.push(Effect::Read(ReadJob { known, stale: stale.clone(), numbers, after: ahead.then_some(after), share }));
        self.intake.doing = Doing::Reading { asked, stale, rewinds };
    }

    /// The write that a settlement can expect to come after it.
    pub(super) fn follows(&self) -> Follows {
        let is_backlog = !self.intake.trickle && self.rules.max_rate.is_none();
        if is_backlog && self.intake.at_end && self.intake.is_resting() { Follows::Nothing } else { Follows::Lease }
    }

    /// Reads and leases at once, where events come one by one. That saves each a way to a worker thread and back, and the lock
    /// is held hardly longer.
    fn take(&mut self, share: Share, at: &mut Moment<'_>) {
        let (known, after, rewinds) = (self.known, self.lanes.cursor(), self.lanes.rewinds());
        let (epoch, now) = (self.epoch, at.now);
        if let Some((token, to_come)) = self.leases.open_for(&(after + 1..after + 1 + share.rows as Seq)) {
            self.intake.doing = Doing::Taking { rewinds, until: Millis::MAX };
            return at.push(Effect::Join(JoinJob { known, after, share, epoch, now, token, to_come }));
        }
        if let Some((token, _)) = self.leases.close(Millis::MAX) {
            // what the lease before has to settle goes in the same transaction
            self.done_with(token);
            self.send_settlements(at);
        }
        // several publishers would each lease the rows of the others too
        let to_come = if self.crew.publishers == 1 { TO_COME.min(3 * self.in_hand().0 as Seq) } else { 0 };
        let lease = self.lease_request(Vec::new(), now);
        self.intake.doing = Doing::Taking { rewinds, until: lease.expires_at };
        let is_expecting = std::mem::take(&mut self.intake.is_expecting);
        at.push(Effect::Take(TakeJob { known, after, share, lease, to_come, is_expecting }));
    }

    /// Closes the open lease when its time is over, and where events do not come one by one any more.
    pub(super) fn mind_open_lease(&mut self, is_up: bool, now: Millis) {
        // rows that are being read may join it
        if matches!(self.intake.doing, Doing::Taking { .. }) {
            return;
        }
        let stays = is_up && self.is_running() && self.intake.trickle;
        if let Some((token, events_come)) = self.leases.close(if stays { now } else { Millis::MAX }) {
            self.done_with(token);
            if stays && events_come {
                // the next rows are leased now, before they are there
                (self.intake.at_end, self.intake.is_expecting) = (false, true);
            }
        }
    }

    /// Rows can be read now. Where they cannot, no alarm rings for them.
    pub(super) fn may_read(&self, now: Millis) -> bool {
        let is_in_trouble = self.settler.is_failing() || self.intake.backs_off_until(now).is_some();
        self.is_running() && self.intake.is_resting() && !is_in_trouble && !self.is_full()
    }

    /// No more rows are to be read now.
    pub(super) fn is_full(&self) -> bool {
        if self.health.is_stalled() && self.lanes.ready_rows() > 0 {
            // it has the event to probe with
            return true;
        }
        let (rows, bytes) = self.in_hand();
        // to send from while the next batch is read and leased, which can wait for a large settlement
        let ahead = rows.saturating_mul(3);
        self.lanes.ready_rows() >= ahead || self.lanes.bytes() >= bytes || self.settler.unsettled() >= ahead
    }

    /// Rows and bytes that are leased at a time.
    fn in_hand(&self) -> (usize, usize) {
        let (rules, batches) = (&self.rules, self.crew.batches);
        // what goes out later waits in the database, where an operator can discard it
        let (rows, bytes) = rules.max_rate.within(A_SECOND, self.crew);
        (rules.batch.saturating_mul(batches).min(rows), rules.batch_bytes.saturating_mul(batches).min(bytes))
    }

    pub(super) fn on_read(&mut self, result: Result<Fenced<ReadSet>>, at: &mut Moment<'_>) {
        let Doing::Reading { asked, stale, rewinds } = std::mem::take(&mut self.intake.doing) else { return };
        let ReadSet { end, again, rows, ahead } = match result {
            Ok(Fenced::Applied(found)) => found,
            Ok(Fenced::Lost) => return self.lose(at),
            Err(error) => {
                at.store_trouble("cannot read the outbox; trying again", error);
                stale.iter().for_each(|key| self.lanes.touch(key));
                asked.iter().for_each(|asked| self.lanes.not_answered(asked, at.now));
                self.intake.at_end = false;
                return self.intake.back_off(at.now);
            }
        };
        self.known = end;
        for one in again {
            self.lanes.reread(&one.key, one.held, &one.seqs, one.more);
        }
        let mut taken = Vec::new();
        for (asked, row) in asked.iter().zip(rows) {
            match row {
                Numbered::Gone => {
                    self.lanes.answer(asked, None, at.now);
                }
                Numbered::Later => self.lanes.not_answered(asked, at.now),
                Numbered::Pending(found) => {
                    if self.lanes.hears_of_touch(&found.event, found.touched) {
                        self.lanes.not_answered(asked, at.now);
                    } else if self.lanes.answer(asked, Some((&found.event, found.held)), at.now) == Admission::Take {
                        taken.push(found);
                    }
                }
            }
        }
        if let Some(ahead) = ahead {
            taken.extend(self.admit(ahead, rewinds, at.now));
        }
        if !taken.is_empty() {
            self.lease(taken, at);
        }
    }

    /// Offers the rows of a read ahead to the lanes; answers those that they take.
    fn admit(&mut self, ahead: Ahead, rewinds: u64, now: Millis) -> Vec<Found> {
        if !self.lanes.read_up_to(ahead.cursor, rewinds) {
            // what was held by the old rules was forgotten and comes before these rows: all of it is read again, in order
            (self.intake.at_end, self.intake.in_vain) = (false, true);
            return Vec::new();
        }
        if ahead.more {
            // they have company
            (self.intake.at_end, self.intake.lingers_until) = (false, now);
        }
        self.intake.trickle = !ahead.more && ahead.rows.len() < FEW;
        let mut rows = ahead.rows;
        rows.retain(|found| {
            let is_news = self.lanes.hears_of_touch(&found.event, found.touched);
            !is_news && self.lanes.admit(&found.event, found.held, now) == Admission::Take
        });
        self.intake.in_vain = rows.is_empty();
        rows
    }

    pub(super) fn on_taken(&mut self, result: Result<Fenced<TakenSet>>, at: &mut Moment<'_>) {
        let Doing::Taking { rewinds, until } = std::mem::take(&mut self.intake.doing) else { return };
        let TakenSet { end, ahead, grant, to_come } = match result {
            Ok(Fenced::Applied(found)) => found,
            Ok(Fenced::Lost) => return self.lose(at),
            Err(error) => return self.not_leased(&[], Some(error), at),
        };
        self.known = end;
        let Some(mut grant) = grant else { return self.not_leased(&[], None, at) };
        let admitted = self.admit(ahead, rewinds, at.now);
        // the others are due since the read began, or were created too late for the open lease
        let (leased, others): (Vec<_>, Vec<_>) =
            admitted.into_iter().partition(|found| grant.seqs.binary_search(&found.event.seq).is_ok());
        grant.seqs = seqs(&leased);
        // opened first: a row that is given back at once does not end the lease. Token 0: there was nothing to lease
        if !self.leases.is_open() && grant.token != 0 {
            self.leases.open(grant.token, to_come, until, &self.stream, at.now);
        } else if !leased.is_empty() {
            self.leases.keep_open(at.now);
        }
        if leased.is_empty() && !others.is_empty() {
            return self.lease(others, at);
        }
        // they may stand before one that is leased: by number, next time
        others.iter().for_each(|found| self.lanes.lease_failed(&found.event));
        self.granted(leased, &[grant], until);
    }

    fn lease_request(&self, seqs: Vec<Seq>, now: Millis) -> LeaseRequest {
        LeaseRequest {
            epoch: self.epoch,
            publisher: self.index,
            seqs,
            to_come: 0..0,
            now,
            // counted from before the write, which may have to wait for the lock
            expires_at: now.saturating_add(self.rules.lease_millis()),
            floor: self.stream.last_seq(),
            stream_created: self.stream.created().to_owned(),
        }
    }

    fn lease(&mut self, mut rows: Vec<Found>, at: &mut Moment<'_>) {
        rows.sort_unstable_by_key(|found| found.event.seq);
        let requests = batches(&rows, self.rules.batch, self.rules.batch_bytes)
            .map(|rows| self.lease_request(seqs(rows), at.now))
            .collect();
        at.push(Effect::Lease(LeaseJob { known: self.known, requests }));
        self.intake.doing = Doing::Leasing { rows, until: at.now.saturating_add(self.rules.lease_millis()) };
    }

    pub(super) fn on_leased(&mut self, result: Result<Fenced<Option<Vec<Grant>>>>, at: &mut Moment<'_>) {
        let Doing::Leasing { rows, until } = std::mem::take(&mut self.intake.doing) else { return };
        match result {
            Ok(Fenced::Applied(Some(grants))) => self.granted(rows, &grants, until),
            Ok(Fenced::Applied(None)) => self.not_leased(&rows, None, at),
            Ok(Fenced::Lost) => self.lose(at),
            Err(error) => self.not_leased(&rows, Some(error), at),
        }
    }

    /// Publishing is paused, or the database cannot be written.
    fn not_leased(&mut self, rows: &[Found], error: Option<StoreError>, at: &mut Moment<'_>) {
        if let Some(error) = error {
            at.store_trouble("cannot lease a batch; trying again", error);
        }
        rows.iter().for_each(|found| self.lanes.lease_failed(&found.event));
        if rows.is_empty() {
            // they were to be read in the same transaction, and are behind the cursor still
            self.intake.at_end = false;
        }
        self.intake.back_off(at.now);
    }

    fn granted(&mut self, rows: Vec<Found>, grants: &[Grant], until: Millis) {
        for grant in grants {
            let Some(last) = grant.seqs.last() else { continue };
            self.leases.grant(grant.token, grant.seqs.len(), until, &self.stream);
            self.intake.leased_up_to = self.intake.leased_up_to.max(*last);
        }
        let mut granted = grants.iter().flat_map(|g| g.seqs.iter().map(move |seq| (*seq, g.token))).peekable();
        let mut back = Vec::new();
        for Found { event, .. } in rows {
            if let Some((_, token)) = granted.next_if(|(seq, _)| *seq == event.seq) {
                let doubt = if event.suspect.is_some() { Doubt::Yes } else { Doubt::No };
                back.extend(self.lanes.leased(Row { event, token, unknown_since: None, doubt }));
            } else {
                self.lanes.not_leased(&event);
            }
        }
        self.give_back(back);
    }
}

/// Numbers of rows in the order of the outbox.
fn seqs(rows: &[Found]) -> Vec<Seq> {
    rows.iter().map(|found| found.event.seq).collect()
}

/// Rows in pieces of at most `most` rows and `bytes` bytes; a larger one is alone.
fn batches(rows: &[Found], most: usize, bytes: usize) -> impl Iterator<Item = &[Found]> {
    let (mut length, mut weight) = (0, 0);
    rows.chunk_by(move |last, next| {
        (length, weight) = (length + 1, weight + last.event.weight());
        let fits = length < most && weight + next.event.weight() <= bytes;
        if !fits {
            (length, weight) = (0, 0);
        }
        fits
    })
}
