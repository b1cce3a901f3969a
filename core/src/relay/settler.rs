//! Verdicts on their way to the database.
//!
//! They come together in the next settlement while the writer has the last one, so the broker sets the length of a
//! settlement. One is at the writer at a time. A settlement is written whole or not at all:
//!
//! ```text
//!            a settlement              committed
//! Resting ----------------> AtWriter -----------> Resting, and the lanes hear of it
//!                            |  ^  |
//!                     failed |  |  | refused by the application's own trigger or constraint
//!                            v  |  v
//!                           Again  halved, until the row at fault is alone: Refused, until it is known whose row it is
//! ```
//!
//! The row that is refused stays as it is, and so does its lane: it hears of the end of the settlement after a pause, and is
//! read again then. What the stream has already is looked for and not sent again.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::event::{AggregateKey, Millis, Seq};
use crate::outbox::lease::{Epoch, Fenced, SettleRequest, Settlement, Unknown};
use crate::outbox::mark::Mark;
use crate::relay::decide::Verdict;
use crate::relay::happening::Happening;
use crate::relay::jobs::{Follows, SettleJob};
use crate::relay::lanes::{Lanes, Token};
use crate::relay::machine::{Effect, Machine, Moment, STORE_PAUSE};
use crate::relay::rules::millis;
use crate::sqlite::error::{Result, StoreError};

/// Parts of a settlement at most, so that the relay keeps up with whatever the others write.
const PARTS: usize = 100;

/// Events of a settlement that can wait: where there are more, more are to be expected, and they take room in memory.
const FEW: usize = 32;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Settler {
    epoch: Epoch,
    /// Verdicts for the next settlement.
    next: SettleRequest,
    /// Aggregates with verdicts in `next`, and the number of rows of each.
    next_lanes: Vec<(AggregateKey, usize)>,
    /// Settlements that are made and wait for the writer.
    parts: VecDeque<Arc<SettleRequest>>,
    writing: Writing,
    /// Like `next_lanes`, for `parts` and the settlement at the writer. They hear of it when the last part is committed.
    lanes: Vec<(AggregateKey, usize)>,
    /// Lanes with a row that the database refuses, and when they hear of its settlement.
    put_off: Vec<(Millis, AggregateKey)>,
}

#[derive(Debug, Default)]
enum Writing {
    /// The writer has nothing of ours.
    #[default]
    Resting,
    /// `again`: it has failed before, and nothing is sent until it is committed.
    AtWriter { request: Arc<SettleRequest>, again: bool },
    /// It failed: nothing is sent, and the same settlement is tried again at this instant.
    Again { at: Millis, request: Arc<SettleRequest> },
    /// The database refuses its only row. No other settlement until it is known which lane is not to hear of this one.
    Refused { request: Arc<SettleRequest>, error: StoreError },
}

/// Facts and rules that a settlement is made by.
#[derive(Clone, Copy, Debug)]
pub(super) struct Terms {
    pub now: Millis,
    /// A failed event holds its successors.
    pub hold: bool,
    /// Others want the write lock too: rows of a settlement that holds it briefly.
    pub brief: Option<usize>,
    /// The write that comes after its last part.
    pub follows: Follows,
}

impl Settler {
    pub(super) fn new(epoch: Epoch) -> Self {
        Self { epoch, ..Self::default() }
    }

    /// The verdict on a row. [`Settler::expect`] says whose it is.
    pub(super) fn add(&mut self, settlement: Settlement) {
        self.next.settlements.push(settlement);
    }

    /// A row is given back although it may be stored.
    pub(super) fn doubt(&mut self, unknown: Unknown) {
        self.next.unknown.push(unknown);
    }

    /// A lease has nothing left to settle.
    pub(super) fn finish(&mut self, token: Token) {
        self.next.finished.push(token);
    }

    /// The lane waits until what was said of so many rows of it is committed.
    pub(super) fn expect(&mut self, lane: AggregateKey, rows: usize) {
        if rows > 0 {
            self.next_lanes.push((lane, rows));
        }
    }

    /// Nothing may be sent: the last settlement failed and is not written yet.
    pub(super) fn is_failing(&self) -> bool {
        matches!(self.writing, Writing::Again { .. } | Writing::AtWriter { again: true, .. })
    }

    /// Something is at the writer or waits for its answer.
    pub(super) fn is_at_writer(&self) -> bool {
        matches!(self.writing, Writing::AtWriter { .. } | Writing::Refused { .. })
    }

    /// Every verdict is committed.
    pub(super) fn is_done(&self) -> bool {
        matches!(self.writing, Writing::Resting) && self.parts.is_empty() && self.next.settlements.is_empty()
    }

    /// Nothing waits for the next settlement: a few events are published, and only their rows do not say it yet.
    fn can_wait(&self) -> bool {
        let SettleRequest { settlements, unknown, .. } = &self.next;
        let is_published = |one: &Settlement| matches!(one.verdict, Verdict::Published { .. });
        let is_next = matches!(self.writing, Writing::Resting) && self.parts.is_empty();
        is_next && unknown.is_empty() && settlements.len() <= FEW && settlements.iter().all(is_published)
    }

    /// Rows whose verdict the writer does not have yet.
    pub(super) fn unsettled(&self) -> usize {
        let parts = self.parts.iter().map(|part| part.settlements.len());
        self.next.settlements.len() + parts.sum::<usize>()
    }

    /// A settlement names one stream. While `stream.name` changes, acks of both come in: each change begins another one.
    pub(super) fn settle_in(&mut self, stream: &str, terms: Terms) {
        if self.next.stream != stream {
            self.close(terms);
            stream.clone_into(&mut self.next.stream);
        }
    }

    /// The next job for the writer; `None` while it has the last one, and where there is nothing to write.
    pub(super) fn next_job(&mut self, known: Mark, terms: Terms) -> Option<SettleJob> {
        let (request, again) = match &self.writing {
            Writing::AtWriter { .. } | Writing::Refused { .. } => return None,
            Writing::Again { at, .. } if *at > terms.now => return None,
            Writing::Again { request, .. } => (request.clone(), true),
            Writing::Resting => {
                if self.parts.is_empty() {
                    self.close(terms);
                }
                (self.parts.pop_front()?, false)
            }
        };
        self.writing = Writing::AtWriter { request: request.clone(), again };
        Some(SettleJob { known, request, follows: if self.parts.is_empty() { terms.follows } else { Follows::Part } })
    }

    /// Makes a settlement of the verdicts that have come together. Where others want the lock too it is in pieces that
    /// hold it briefly, each a transaction of its own; leases end with the last one.
    fn close(&mut self, terms: Terms) {
        if self.next.settlements.is_empty() && self.next.finished.is_empty() && self.next.unknown.is_empty() {
            return;
        }
        let mut rest = std::mem::take(&mut self.next);
        (rest.epoch, rest.now, rest.hold) = (self.epoch, terms.now, terms.hold);
        self.next.stream.clone_from(&rest.stream);
        self.lanes.append(&mut self.next_lanes);
        if let Some(rows) = terms.brief {
            // rows of one page together
            rest.settlements.sort_unstable_by_key(|one| one.seq);
            let rows = rows.max(rest.settlements.len() / PARTS);
            while rest.settlements.len() > rows {
                let behind = rest.settlements.split_off(rows);
                let part = std::mem::replace(&mut rest.settlements, behind);
                self.parts.push_back(Arc::new(without_ends(&rest, part)));
            }
        }
        self.parts.push_back(Arc::new(rest));
    }

    /// The writer has committed what it had. Answers how many events are noted as published by it.
    pub(super) fn committed(&mut self, lanes: &mut Lanes) -> usize {
        let Writing::AtWriter { request, .. } = std::mem::take(&mut self.writing) else { return 0 };
        if self.parts.is_empty() {
            for (lane, rows) in self.lanes.drain(..) {
                lanes.settled(&lane, rows);
            }
        }
        request.settlements.iter().filter(|one| matches!(one.verdict, Verdict::Published { .. })).count()
    }

    /// It could not be written, or it is not known whose row was refused: the same settlement is tried again after a pause.
    pub(super) fn failed(&mut self, now: Millis) {
        if let Writing::AtWriter { request, .. } | Writing::Refused { request, .. } = &self.writing {
            self.writing = Writing::Again { at: now + STORE_PAUSE, request: request.clone() };
        }
    }

    /// The settlement at the writer has rows that the database could refuse.
    pub(super) fn has_rows_at_writer(&self) -> bool {
        matches!(&self.writing, Writing::AtWriter { request, .. } if !request.settlements.is_empty())
    }

    /// The database refuses what the writer had. Of several rows each half is written by itself. A single one is the row at
    /// fault and is answered; once it is known whose it is, [`Settler::refused_row`] takes it out.
    pub(super) fn refused(&mut self, error: StoreError) -> Option<Seq> {
        let Writing::AtWriter { request, .. } = std::mem::take(&mut self.writing) else { return None };
        if let [one] = request.settlements.as_slice() {
            let seq = one.seq;
            self.writing = Writing::Refused { request, error };
            return Some(seq);
        }
        let (first, rest) = request.settlements.split_at(request.settlements.len() / 2);
        // leases end with the last piece
        self.parts.push_front(Arc::new(SettleRequest { settlements: rest.to_vec(), ..(*request).clone() }));
        self.parts.push_front(Arc::new(without_ends(&request, first.to_vec())));
        None
    }

    /// Takes the refused row out of its settlement, of which the rest is written next. It comes with the error.
    pub(super) fn refused_row(&mut self) -> Option<(Settlement, StoreError)> {
        let Writing::Refused { request, error } = std::mem::take(&mut self.writing) else { return None };
        let mut request = Arc::unwrap_or_clone(request);
        let row = request.settlements.pop();
        self.parts.push_front(Arc::new(request));
        row.map(|row| (row, error))
    }

    /// The lane of a refused row hears at `due` that the row is settled, and not with the others. `unknown`: the stream has the
    /// event already.
    pub(super) fn put_off(&mut self, lane: AggregateKey, due: Millis, unknown: Option<Unknown>) {
        if let Some((_, rows)) = self.lanes.iter_mut().find(|(known, rows)| *known == lane && *rows > 0) {
            *rows -= 1;
        }
        self.put_off.push((due, lane));
        if let (Some(unknown), Some(part)) = (unknown, self.parts.front_mut()) {
            Arc::make_mut(part).unknown.push(unknown);
        }
    }

    /// A lane whose pause after a refused row is over.
    pub(super) fn take_due(&mut self, now: Millis) -> Option<AggregateKey> {
        let at = self.put_off.iter().position(|(due, _)| *due <= now)?;
        Some(self.put_off.remove(at).1)
    }

    /// When something is to be tried again.
    pub(super) fn next_due(&self) -> Option<Millis> {
        let again = if let Writing::Again { at, .. } = self.writing { Some(at) } else { None };
        again.into_iter().chain(self.put_off.iter().map(|(due, _)| *due)).min()
    }

    /// The clock was set back: everything that waits is due now.
    pub(super) fn hurry(&mut self, now: Millis) {
        if let Writing::Again { at, .. } = &mut self.writing {
            *at = now.min(*at);
        }
        self.put_off.iter_mut().for_each(|(due, _)| *due = now.min(*due));
    }
}

impl Machine {
    pub(super) fn terms(&self, at: &Moment<'_>) -> Terms {
        // all publishers write in one transaction
        let brief = at.brief.map(|rows| rows.div_ceil(self.crew.publishers.max(1)));
        Terms { now: at.now, hold: self.rules.hold, brief, follows: self.follows() }
    }

    /// Hands the verdicts that have come together to the writer, unless it still has the last ones.
    pub(super) fn send_settlements(&mut self, at: &mut Moment<'_>) {
        // the lease that follows the open one, or its end, is a write that takes them along
        if self.leases.is_open() && self.settler.can_wait() && !self.is_full() && !self.is_settlement_awaited() {
            return;
        }
        if let Some(job) = self.settler.next_job(self.known, self.terms(at)) {
            at.push(Effect::Settle(job));
        }
    }

    /// An aggregate was changed by others. It is read again once its events are settled.
    fn is_settlement_awaited(&self) -> bool {
        self.settler.next_lanes.iter().any(|(lane, _)| self.lanes.is_stale(lane))
    }

    pub(super) fn on_settled(&mut self, result: Result<Fenced<usize>>, at: &mut Moment<'_>) {
        match result {
            Ok(Fenced::Applied(_)) => {
                let published = self.settler.committed(&mut self.lanes);
                at.tell(Happening::Settled { published });
            }
            Ok(Fenced::Lost) => self.lose(at),
            Err(error) if error.is_refusal() && self.settler.has_rows_at_writer() => {
                if let Some(seq) = self.settler.refused(error) {
                    at.push(Effect::Identify(seq));
                }
            }
            Err(error) => self.cannot_settle(error, at),
        }
    }

    fn cannot_settle(&mut self, error: StoreError, at: &mut Moment<'_>) {
        at.store_trouble("cannot mark events as published; nothing more is sent until that works", error);
        self.settler.failed(at.now);
    }

    /// It is known whose row it is that the database refuses; `None`: it is gone.
    pub(super) fn on_identified(&mut self, result: Result<Option<AggregateKey>>, at: &mut Moment<'_>) {
        let aggregate = match result {
            Ok(aggregate) => aggregate,
            Err(error) => return self.cannot_settle(error, at),
        };
        let Some((row, error)) = self.settler.refused_row() else { return };
        let Some(aggregate) = aggregate else { return };
        let unknown = match row.verdict {
            // what is stored in the stream and cannot be noted as published is looked for when it is read again
            Verdict::Published { stream_seq, .. } => Some(self.stands_at(row.seq, stream_seq)),
            Verdict::RetryAt { .. } | Verdict::Failed { .. } => None,
        };
        // as for a row that has failed many times
        let again_in = self.rules.retry.backoff.ceiling(u32::MAX);
        let due = at.now.saturating_add(millis(again_in));
        self.settler.put_off(self.lanes.key_of(&aggregate, row.seq), due, unknown);
        at.tell(Happening::RowRefused { seq: row.seq, aggregate, error, again_in });
    }

    /// Lanes with a row that the database refused are read again after their pause.
    pub(super) fn hear_of_refused_rows(&mut self, now: Millis) {
        while let Some(lane) = self.settler.take_due(now) {
            self.lanes.settled(&lane, 1);
            self.lanes.touch(&lane);
            self.intake.wake(0, now);
        }
    }
}

/// A piece of a settlement. Leases end, and doubts are noted, with the last piece and not with this one.
fn without_ends(whole: &SettleRequest, settlements: Vec<Settlement>) -> SettleRequest {
    SettleRequest { settlements, stream: whole.stream.clone(), finished: Vec::new(), unknown: Vec::new(), ..*whole }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALONE: Terms = Terms { now: 1_000, hold: true, brief: None, follows: Follows::Lease };

    fn settler(rows: std::ops::RangeInclusive<Seq>) -> Settler {
        let mut settler = Settler::new(7);
        for seq in rows {
            let verdict = Verdict::Published { stream_seq: seq.unsigned_abs(), note: None };
            settler.add(Settlement { token: 1, seq, verdict, suspect: false });
        }
        settler.finish(1);
        settler
    }

    fn next(settler: &mut Settler, terms: Terms) -> Option<SettleJob> {
        settler.next_job(Mark::default(), terms)
    }

    fn seqs(job: &SettleJob) -> Vec<Seq> {
        job.request.settlements.iter().map(|one| one.seq).collect()
    }

    fn refusal() -> StoreError {
        StoreError::Refused("a trigger".into())
    }

    #[test]
    fn verdicts_come_together_while_the_writer_has_the_last_ones() {
        let (mut settler, mut lanes) = (settler(1..=2), Lanes::new(true, true));
        assert_eq!(next(&mut settler, ALONE).map(|job| (seqs(&job), job.follows)), Some((vec![1, 2], Follows::Lease)));
        settler.finish(2);
        settler.finish(3);
        assert!(next(&mut settler, ALONE).is_none() && settler.is_at_writer());
        assert_eq!(settler.committed(&mut lanes), 2);
        assert_eq!(next(&mut settler, ALONE).map(|job| job.request.finished.clone()), Some(vec![2, 3]));
        settler.committed(&mut lanes);
        assert!(settler.is_done() && next(&mut settler, ALONE).is_none());
    }

    #[test]
    fn beside_other_writers_a_settlement_goes_in_parts_and_its_lease_ends_with_the_last() {
        let (mut settler, mut lanes) = (settler(1..=300), Lanes::new(true, true));
        let mut parts = Vec::new();
        while let Some(job) = next(&mut settler, Terms { brief: Some(128), ..ALONE }) {
            parts.push((job.request.settlements.len(), job.request.finished.len(), job.follows));
            settler.committed(&mut lanes);
        }
        assert_eq!(parts, [(128, 0, Follows::Part), (128, 0, Follows::Part), (44, 1, Follows::Lease)]);
    }

    #[test]
    fn a_settlement_that_failed_is_tried_again_as_it_was_and_nothing_is_sent_before() {
        let (mut settler, mut lanes) = (settler(1..=2), Lanes::new(true, true));
        next(&mut settler, ALONE);
        settler.failed(1_000);
        settler.finish(9);
        assert!(settler.is_failing() && next(&mut settler, ALONE).is_none());
        let due = settler.next_due().unwrap();
        let job = next(&mut settler, Terms { now: due, ..ALONE }).unwrap();
        assert_eq!((seqs(&job), job.request.finished.clone()), (vec![1, 2], vec![1]));
        assert!(settler.is_failing(), "until it is committed");
        settler.committed(&mut lanes);
        assert!(!settler.is_failing());
    }

    #[test]
    fn a_refused_row_is_found_by_halves_and_all_others_are_settled() {
        let (mut settler, mut lanes) = (settler(1..=5), Lanes::new(true, true));
        let (mut settled, mut refused) = (Vec::new(), Vec::new());
        while let Some(job) = next(&mut settler, ALONE) {
            if !seqs(&job).contains(&4) {
                settled.extend(seqs(&job));
                settler.committed(&mut lanes);
            } else if let Some(row) = settler.refused(refusal()) {
                assert!(next(&mut settler, ALONE).is_none(), "nothing until it is known whose it is");
                settler.refused_row();
                refused.push(row);
                settler.put_off(AggregateKey::new("a", "1"), 5_000, None);
            }
        }
        assert_eq!((settled, refused), (vec![1, 2, 3, 5], vec![4]));
        assert_eq!((settler.take_due(4_999), settler.next_due()), (None, Some(5_000)));
        assert_eq!(settler.take_due(5_000), Some(AggregateKey::new("a", "1")));
    }

    #[test]
    fn a_settlement_names_one_stream() {
        let (mut settler, mut lanes) = (Settler::new(7), Lanes::new(true, true));
        for stream in ["OLD", "NEW", "NEW"] {
            settler.settle_in(stream, ALONE);
            settler.finish(1);
        }
        let mut streams = Vec::new();
        while let Some(job) = next(&mut settler, ALONE) {
            streams.push((job.request.stream.clone(), job.request.finished.len()));
            settler.committed(&mut lanes);
        }
        assert_eq!(streams, [("OLD".to_owned(), 1), ("NEW".to_owned(), 2)]);
    }
}
