//! Convoys: publishes that follow each other share one subject for their answers.
//!
//! An answer does not name its message, so a publish usually has a reply subject of its own. But the server keeps the subjects that
//! it has seen in a small cache, and a new one for each ack costs it about 6 % of its CPU (docs/adr/0010). So up to 64 publishes
//! share a subject, which is never used again. The stream answers a message at most once, and stores the messages of a connection in the
//! order of sending. That leaves two cases:
//!
//! - **All are acked, with growing sequences.** Then the first sequence is that of the first message, and so on. No ack counts before
//!   the last one is there.
//! - **Anything else**: a refusal, a duplicate, an ack that does not come. Then the order of the answers says nothing. Each ack is read
//!   back from the stream, and belongs to the message that stands there. If the same refusal came once for each of the other
//!   messages, it is theirs.
//!
//! A message that gets no answer in this way waits for `ack_wait`, like any other whose ack is lost. Time is an argument.

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::relay::decide::Duplicate;
use crate::relay::under_way::UnderWay;

/// A convoy is small, because its first message waits for the ack of its last one.
const MOST_MESSAGES: usize = 64;
const MOST_BYTES: usize = 64 * 1_024;

/// Convoys are made while so many acks come within a second. Where fewer come, the server has time enough.
const BUSY: usize = 256;
const A_SECOND: Duration = Duration::from_secs(1);

/// A convoy waits so long for its next ack. Then those that it has are read back, so that one silent message delays no others.
const PATIENCE: Duration = Duration::from_millis(100);

/// No convoy is made for so long after any trouble, because more is likely to come, and reading back is expensive.
const QUIET_FOR: Duration = Duration::from_secs(60);

/// Anybody who hears the subject can answer, as often as they like.
const MOST_READS_A_MESSAGE: usize = 2;

/// What the stream has said on the subject of a convoy. `R` is a refusal as it came.
#[derive(Clone, Debug)]
pub enum Heard<R> {
    /// An ack that is believed as it is.
    Stored(u64),
    /// An ack of a duplicate, or one that does not fit.
    Doubtful(u64, Duplicate),
    Refused(R),
}

/// What follows from an answer. `id` is the number of a flight, which may have ended already.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<R> {
    Stored {
        id: u64,
        seq: u64,
    },
    /// Read its message back. If that ends a flight, call [`Convoys::identified`].
    Identify(Unclaimed),
    /// This is the answer to each of these flights that has not ended yet.
    Refused {
        ids: Range<u64>,
        refusal: R,
    },
}

/// An ack for one of the flights of a convoy; nobody knows yet for which.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unclaimed {
    pub convoy: u64,
    pub ids: Range<u64>,
    pub seq: u64,
    /// How the ack called it.
    pub as_: Duplicate,
}

/// The convoys of one connection, by their number. See the module.
#[derive(Debug)]
pub struct Convoys<R> {
    under_way: UnderWay<Convoy<R>>,
    /// Acks since `counting_from`. After trouble that instant lies in the future.
    acks: usize,
    counting_from: Instant,
    /// New convoys are made before this instant.
    busy_until: Instant,
}

#[derive(Debug)]
struct Convoy<R> {
    ids: Range<u64>,
    bytes: usize,
    answers: Answers<R>,
}

#[derive(Debug)]
enum Answers<R> {
    None,
    /// The sequences of its acks so far, and how long it waits for the next one.
    InOrder {
        seqs: Vec<u64>,
        until: Instant,
    },
    Unordered(Tally<R>),
}

/// The answers of a convoy whose order says nothing.
#[derive(Debug)]
struct Tally<R> {
    reads_left: usize,
    /// Messages of the convoy, less those that were identified, less the times that `refusal` came.
    unexplained: usize,
    /// The first one. A different one is not counted, so then `unexplained` never reaches 0.
    refusal: Option<R>,
}

impl<R: PartialEq> Convoys<R> {
    pub fn new(now: Instant) -> Self {
        Self { under_way: UnderWay::default(), acks: 0, counting_from: now, busy_until: now }
    }

    /// A message was acked, in a convoy or not.
    pub fn note_ack(&mut self, now: Instant) {
        self.acks += usize::from(now >= self.counting_from);
        if self.acks == BUSY {
            if now - self.counting_from <= A_SECOND {
                self.busy_until = now + A_SECOND;
            }
            (self.acks, self.counting_from) = (0, now);
        }
    }

    /// A publish got something else than one plain ack, or nothing.
    pub fn note_trouble(&mut self, now: Instant) {
        (self.acks, self.counting_from, self.busy_until) = (0, now + QUIET_FOR, now);
    }

    /// The convoy that the next flight can go in; [`Convoys::join`] once it is sent. `has_company`: another one waits behind it.
    pub fn offer(&self, id: u64, bytes: usize, has_company: bool, now: Instant) -> Option<u64> {
        if now >= self.busy_until {
            return None;
        }
        let next = self.under_way.next_number();
        if self.under_way.get(next - 1).is_some_and(|last| last.takes(id, bytes)) {
            return Some(next - 1);
        }
        (has_company && bytes <= MOST_BYTES / 2).then_some(next)
    }

    /// A flight was sent with the subject of the convoy that was offered.
    pub fn join(&mut self, number: u64, id: u64, bytes: usize) {
        if let Some(convoy) = self.under_way.get_mut(number) {
            (convoy.ids.end, convoy.bytes) = (id + 1, convoy.bytes + bytes);
        } else {
            self.under_way.add(Convoy { ids: id..id + 1, bytes, answers: Answers::None });
        }
    }

    /// An answer has come on the subject of a convoy. One for a convoy that is over is trouble.
    pub fn hear(&mut self, number: u64, heard: Heard<R>, now: Instant) -> Vec<Step<R>> {
        if let Some(convoy) = self.under_way.get_mut(number)
            && let Heard::Stored(seq) = heard
            && let Some(stored) = convoy.hear_in_order(seq, now)
        {
            if !stored.is_empty() {
                self.under_way.remove(number);
            }
            return stored;
        }
        let mut steps = self.give_up_order(number, now);
        let Some(Convoy { ids, answers: Answers::Unordered(tally), .. }) = self.under_way.get_mut(number) else {
            return steps;
        };
        steps.extend(match heard {
            Heard::Stored(seq) => tally.identify(number, ids, seq, Duplicate::No),
            Heard::Doubtful(seq, as_) => tally.identify(number, ids, seq, as_),
            Heard::Refused(refusal) if tally.refusal.as_ref().is_some_and(|first| *first != refusal) => None,
            Heard::Refused(refusal) => {
                tally.refusal = Some(refusal);
                tally.explain_one(ids)
            }
        });
        steps
    }

    /// A message that was read back has ended a flight of this convoy.
    pub fn identified(&mut self, number: u64) -> Option<Step<R>> {
        let Convoy { ids, answers: Answers::Unordered(tally), .. } = self.under_way.get_mut(number)? else {
            return None;
        };
        tally.explain_one(ids)
    }

    /// When [`Convoys::expire`] has something to do.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.first_expiry().map(|(at, _)| at)
    }

    /// Has the acks of a convoy read back that has waited in vain for its next one.
    pub fn expire(&mut self, now: Instant) -> Vec<Step<R>> {
        let due = self.first_expiry().filter(|(at, _)| *at <= now);
        due.map_or_else(Vec::new, |(_, number)| self.give_up_order(number, now))
    }

    /// Every flight before this one has ended.
    pub fn forget_before(&mut self, id: u64) {
        let over = |all: &UnderWay<Convoy<R>>| all.iter().next().filter(|(_, c)| c.ids.end <= id).map(|(n, _)| n);
        while let Some(number) = over(&self.under_way) {
            self.under_way.remove(number);
        }
    }

    fn first_expiry(&self) -> Option<(Instant, u64)> {
        let waiting = self.under_way.iter().filter_map(|(number, convoy)| match convoy.answers {
            Answers::InOrder { until, .. } => Some((until, number)),
            Answers::None | Answers::Unordered(_) => None,
        });
        waiting.min()
    }

    /// From now on each ack of this convoy is read back, also those that it has already.
    fn give_up_order(&mut self, number: u64, now: Instant) -> Vec<Step<R>> {
        self.note_trouble(now);
        let Some(Convoy { ids, answers, .. }) = self.under_way.get_mut(number) else { return Vec::new() };
        let seqs = match answers {
            Answers::None => &[][..],
            Answers::InOrder { seqs, .. } => seqs,
            Answers::Unordered(_) => return Vec::new(),
        };
        let unexplained = length(ids);
        let mut tally = Tally { reads_left: MOST_READS_A_MESSAGE * unexplained, unexplained, refusal: None };
        let steps = seqs.iter().filter_map(|seq| tally.identify(number, ids, *seq, Duplicate::No)).collect();
        *answers = Answers::Unordered(tally);
        steps
    }
}

impl<R> Convoy<R> {
    /// It grows until its first answer comes.
    fn takes(&self, id: u64, bytes: usize) -> bool {
        let has_room = length(&self.ids) < MOST_MESSAGES && self.bytes + bytes <= MOST_BYTES;
        matches!(self.answers, Answers::None) && self.ids.end == id && has_room
    }

    /// Answers all flights with their sequences after the last ack, and none before. `None`: this ack is not in order.
    fn hear_in_order(&mut self, seq: u64, now: Instant) -> Option<Vec<Step<R>>> {
        if matches!(self.answers, Answers::None) {
            self.answers = Answers::InOrder { seqs: Vec::with_capacity(length(&self.ids)), until: now };
        }
        let Answers::InOrder { seqs, until } = &mut self.answers else { return None };
        if seqs.last().is_some_and(|last| seq <= *last) {
            return None;
        }
        seqs.push(seq);
        *until = now + PATIENCE;
        if seqs.len() < length(&self.ids) {
            return Some(Vec::new());
        }
        Some(self.ids.clone().zip(seqs).map(|(id, seq)| Step::Stored { id, seq: *seq }).collect())
    }
}

impl<R> Tally<R> {
    fn identify(&mut self, convoy: u64, ids: &Range<u64>, seq: u64, as_: Duplicate) -> Option<Step<R>> {
        self.reads_left = self.reads_left.checked_sub(1)?;
        Some(Step::Identify(Unclaimed { convoy, ids: ids.clone(), seq, as_ }))
    }

    /// After the last message, the refusal is that of all which were not identified.
    fn explain_one(&mut self, ids: &Range<u64>) -> Option<Step<R>> {
        self.unexplained = self.unexplained.checked_sub(1)?;
        self.refusal.take_if(|_| self.unexplained == 0).map(|refusal| Step::Refused { ids: ids.clone(), refusal })
    }
}

fn length(ids: &Range<u64>) -> usize {
    (ids.end - ids.start) as usize
}
