//! Which acks can be true: a foreign responder on the subject may answer anything.
//!
//! What the stream can hold is known: its last sequence at the latest look, plus what we have sent since, plus what
//! others have been seen to store in the same time; and the acks of one connection name growing sequences. An ack that
//! does not fit is believed only after the message was read back at its sequence. On a stream of our own the bound is
//! exact, so that this costs nothing.
//!
//! Time is an argument.

use std::time::Instant;

use crate::relay::decide::Duplicate;

/// Room above the seen rate of other publishers, as a factor: bursts cost one more look, never a wrong belief.
const BURST: f64 = 4.0;

/// What is known of the stream's sequences.
#[derive(Debug)]
pub struct Belief {
    /// Domain of the stream, empty where it has none; `None` while that is not known.
    domain: Option<String>,
    created: String,
    /// Last sequence at the first look: what this session stores stands above it.
    floor: u64,
    /// Last sequence at the latest look, and when that was.
    base: u64,
    base_at: Instant,
    /// Highest sequence that an ack was believed for.
    top: u64,
    /// Messages of ours that an ack was believed for, ever and at the latest look.
    stored: u64,
    stored_at_base: u64,
    /// Messages of ours whose fate was reported when the latest look began.
    settled_at_base: u64,
    /// Messages a millisecond that others stored between the last two looks.
    others: f64,
}

impl Belief {
    /// Nothing is known yet. `domain` is that of the stream; empty: perhaps it has none.
    pub fn new(domain: String, now: Instant) -> Self {
        Self {
            domain: Some(domain).filter(|domain| !domain.is_empty()),
            created: String::new(),
            floor: 0,
            base: 0,
            base_at: now,
            top: 0,
            stored: 0,
            stored_at_base: 0,
            settled_at_base: 0,
            others: 0.0,
        }
    }

    /// A look at the stream has shown its domain. `None`: it has not, and what was known stays.
    pub fn learn_domain(&mut self, domain: Option<String>) {
        self.domain = domain.or(self.domain.take());
    }

    /// Takes what `STREAM.INFO` said. `settled` is the number of our messages whose fate was reported before that look
    /// began: whatever of them is stored is counted in `last_seq`.
    pub fn learn(&mut self, created: &str, last_seq: u64, settled: u64, now: Instant) {
        if self.created != created {
            // the first look, or another stream of that name, whose sequences begin again
            self.floor = if self.created.is_empty() { last_seq } else { 0 };
            self.created = created.to_owned();
            (self.others, self.top) = (0.0, 0);
        } else {
            let ours = self.stored - self.stored_at_base;
            let theirs = last_seq.saturating_sub(self.base).saturating_sub(ours);
            let millis = now.duration_since(self.base_at).as_secs_f64() * 1_000.0;
            self.others = theirs as f64 / millis.max(1.0);
        }
        (self.base, self.base_at) = (last_seq, now);
        (self.stored_at_base, self.settled_at_base) = (self.stored, settled);
    }

    /// An ack for `count` messages of ours was believed, the last of them at `seq`.
    pub fn stored(&mut self, count: usize, seq: u64) {
        self.stored += count as u64;
        self.top = self.top.max(seq);
    }

    /// Whether an ack from this domain, which is empty for a JetStream without one, is not our stream's.
    pub fn is_elsewhere(&self, domain: &str) -> bool {
        self.domain.as_deref().is_some_and(|ours| ours != domain)
    }

    /// Whether a message can have been stored at `seq`; `sent` is the number of messages that we ever sent.
    pub fn accepts(&self, seq: u64, sent: u64, now: Instant) -> bool {
        let ours = sent.saturating_sub(self.settled_at_base);
        let theirs = self.others * BURST * now.duration_since(self.base_at).as_secs_f64() * 1_000.0;
        seq > self.floor && seq > self.top && seq <= self.base.saturating_add(ours).saturating_add(theirs as u64)
    }

    /// Whether a proof that was left open holds, now that the stream was seen to end at `last_seq`. What this session stored
    /// stands above the floor; a duplicate may stand below it.
    pub fn confirms(&self, seq: u64, duplicate: Duplicate, last_seq: u64) -> bool {
        seq <= last_seq && (seq > self.floor || duplicate != Duplicate::No)
    }

    /// The last sequence that is known to exist.
    pub fn known(&self) -> u64 {
        self.base.max(self.top)
    }

    /// Whether this stream has lost its end: a look that began when `known` existed saw it end at `last_seq`. A leader that
    /// had not written everything down does that, and a stream that was restored from a copy.
    pub fn is_cut(&self, created: &str, last_seq: u64, known: u64) -> bool {
        self.created == created && last_seq < known
    }
}

/// Whether an answer from domain `theirs` is another JetStream's. A server tells its domain with each answer, if it has one.
pub fn is_elsewhere(ours: &str, theirs: &str) -> bool {
    !ours.is_empty() && theirs != ours
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn belief(last_seq: u64) -> (Belief, Instant) {
        let now = Instant::now();
        let mut belief = Belief::new(String::new(), now);
        belief.learn("2026", last_seq, 0, now);
        (belief, now)
    }

    #[test]
    fn alone_on_a_stream_the_bound_is_exact() {
        let (belief, now) = belief(100);
        assert!(!belief.accepts(100, 5, now), "it stood there before we came");
        assert!(belief.accepts(101, 5, now));
        assert!(belief.accepts(105, 5, now));
        assert!(!belief.accepts(106, 5, now + 1_000 * MS), "time alone stores nothing");
        assert!(!belief.accepts(0, 5, now));
        assert!(!belief.accepts(u64::MAX, 5, now));
    }

    #[test]
    fn what_was_settled_before_a_look_is_not_counted_twice() {
        let (mut belief, now) = belief(100);
        belief.stored(5, 105);
        belief.learn("2026", 105, 5, now + MS);
        assert!(belief.accepts(107, 7, now));
        assert!(!belief.accepts(108, 7, now));
    }

    #[test]
    fn other_publishers_widen_the_bound_by_their_own_rate() {
        let (mut belief, now) = belief(0);
        belief.learn("2026", 1_000, 0, now + 100 * MS);
        let later = now + 200 * MS;
        assert!(belief.accepts(1_000 + 4 * 1_000, 0, later));
        assert!(!belief.accepts(1_002 + 4 * 1_000, 0, later));
        belief.learn("2026", 1_000, 0, later);
        assert!(!belief.accepts(1_001, 0, later + 100 * MS), "they stopped");
    }

    #[test]
    fn acks_of_one_connection_grow() {
        let (mut belief, now) = belief(100);
        belief.stored(1, 103);
        assert!(!belief.accepts(103, 9, now), "that one was given to another message");
        assert!(!belief.accepts(102, 9, now));
        assert!(belief.accepts(104, 9, now));
    }

    #[test]
    fn another_stream_of_that_name_begins_again() {
        let (mut belief, now) = belief(100);
        belief.stored(1, 101);
        assert!(!belief.accepts(1, 1, now));
        belief.learn("2027", 1, 0, now + MS);
        assert!(belief.confirms(1, Duplicate::No, 1));
        assert!(belief.accepts(2, 1, now + MS));
    }

    #[test]
    fn a_stream_that_ends_before_what_it_has_acked_is_cut() {
        let (mut belief, _) = belief(100);
        belief.stored(1, 105);
        let known = belief.known();
        assert!(belief.is_cut("2026", 104, known) && belief.is_cut("2026", 99, known));
        assert!(!belief.is_cut("2026", 105, known) && !belief.is_cut("2027", 1, known));
        belief.stored(1, 106);
        assert!(!belief.is_cut("2026", 105, known), "acked while the look was on its way");
    }

    #[test]
    fn a_domain_is_foreign_only_where_ours_is_known() {
        assert!(is_elsewhere("hub", "leaf") && is_elsewhere("hub", ""));
        assert!(!is_elsewhere("hub", "hub") && !is_elsewhere("", "leaf"));
        let (mut belief, _) = belief(0);
        assert!(!belief.is_elsewhere("leaf"));
        belief.domain = Some(String::new());
        assert!(belief.is_elsewhere("leaf") && !belief.is_elsewhere(""), "it is known to have none");
    }
}
