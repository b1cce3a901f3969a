//! Plausibility checks for acks, which any subscriber of a subject could send.
//!
//! The stream's last sequence has an upper bound: its value in the latest `STREAM.INFO`, plus the messages we have sent
//! since, plus an estimate for other publishers based on their observed rate. In addition, the acks on one connection
//! have increasing sequences. An ack that violates either rule is accepted only after the message at its sequence has
//! been read back. If we are the only publisher, the bound is exact and valid acks need no extra reads.

use std::time::Instant;

use crate::jetstream::types::DuplicateStatus;

/// Headroom factor on the observed rate of other publishers. A larger burst costs an extra read but never causes a
/// wrong ack to be accepted.
const BURST_FACTOR: f64 = 4.0;

/// Tracks which stream sequences an ack can plausibly report.
#[derive(Debug)]
pub struct AckValidator {
    /// The stream's JetStream domain. Empty if it has none, `None` if unknown.
    domain: Option<String>,
    stream_created: String,
    /// The last sequence at the first observation. Everything this session stores is above it.
    initial_seq: u64,
    /// The last sequence at the latest observation.
    observed_seq: u64,
    observed_at: Instant,
    /// The highest sequence of an accepted ack.
    highest_acked_seq: u64,
    /// The total number of our messages with an accepted ack.
    stored: u64,
    stored_when_observed: u64,
    /// The number of our messages that had completed when the latest observation began.
    completed_when_observed: u64,
    /// Messages per millisecond stored by other publishers between the last two observations.
    foreign_rate: f64,
}

impl AckValidator {
    /// Creates a validator that has not observed the stream yet. An empty `domain` is treated as unknown.
    pub fn new(domain: String, now: Instant) -> Self {
        Self {
            domain: Some(domain).filter(|domain| !domain.is_empty()),
            stream_created: String::new(),
            initial_seq: 0,
            observed_seq: 0,
            observed_at: now,
            highest_acked_seq: 0,
            stored: 0,
            stored_when_observed: 0,
            completed_when_observed: 0,
            foreign_rate: 0.0,
        }
    }

    /// Records the stream's domain. `None` keeps the previous value.
    pub fn observe_domain(&mut self, domain: Option<String>) {
        self.domain = domain.or(self.domain.take());
    }

    /// Records a `STREAM.INFO` response.
    ///
    /// `completed` is the number of our messages that had completed before the request was sent. Those that were stored
    /// are included in `last_seq`.
    pub fn observe_stream(&mut self, created: &str, last_seq: u64, completed: u64, now: Instant) {
        if self.stream_created != created {
            // This is the first observation, or the stream was re-created and its sequences restart.
            self.initial_seq = if self.stream_created.is_empty() { last_seq } else { 0 };
            self.stream_created = created.to_owned();
            self.foreign_rate = 0.0;
            self.highest_acked_seq = 0;
        } else {
            let ours = self.stored - self.stored_when_observed;
            let theirs = last_seq.saturating_sub(self.observed_seq).saturating_sub(ours);
            let millis = now.duration_since(self.observed_at).as_secs_f64() * 1_000.0;
            self.foreign_rate = theirs as f64 / millis.max(1.0);
        }
        self.observed_seq = last_seq;
        self.observed_at = now;
        self.stored_when_observed = self.stored;
        self.completed_when_observed = completed;
    }

    /// Records an accepted ack for `count` messages, the last of which is at `seq`.
    pub fn stored(&mut self, count: usize, seq: u64) {
        self.stored += count as u64;
        self.highest_acked_seq = self.highest_acked_seq.max(seq);
    }

    /// Returns whether an ack from `domain` cannot be from our stream. An empty string means no domain.
    pub(crate) fn is_foreign_domain(&self, domain: &str) -> bool {
        self.domain.as_deref().is_some_and(|ours| ours != domain)
    }

    /// Returns whether `seq` is too low for the next new message.
    pub fn is_behind(&self, seq: u64) -> bool {
        seq <= self.initial_seq.max(self.highest_acked_seq)
    }

    /// Returns whether a new message could have been stored at `seq`. `sent` is the total number of messages sent.
    pub(crate) fn is_plausible(&self, seq: u64, sent: u64, now: Instant) -> bool {
        let ours = sent.saturating_sub(self.completed_when_observed);
        let theirs = self.foreign_rate * BURST_FACTOR * now.duration_since(self.observed_at).as_secs_f64() * 1_000.0;
        !self.is_behind(seq) && seq <= self.observed_seq.saturating_add(ours).saturating_add(theirs as u64)
    }

    /// Returns whether an unconfirmed ack is valid, given that the stream ends at `last_seq`.
    ///
    /// A new message must be above the session's initial sequence. A duplicate may be below it.
    pub fn confirms(&self, seq: u64, duplicate: DuplicateStatus, last_seq: u64) -> bool {
        seq <= last_seq && (seq > self.initial_seq || duplicate != DuplicateStatus::New)
    }

    /// Returns the highest sequence known to exist.
    pub fn highest_known_seq(&self) -> u64 {
        self.observed_seq.max(self.highest_acked_seq)
    }

    /// Returns whether another stream has replaced the one that was observed before.
    pub fn is_recreated(&self, created: &str) -> bool {
        !self.stream_created.is_empty() && self.stream_created != created
    }

    /// Returns whether the stream has lost its newest messages.
    ///
    /// `known_seq` was known to exist before the request that returned `last_seq` was sent. Messages are lost when a
    /// stream leader fails before persisting them, or when the stream is restored from a backup.
    pub fn is_truncated(&self, created: &str, last_seq: u64, known_seq: u64) -> bool {
        self.stream_created == created && last_seq < known_seq
    }
}

/// Returns whether a reply from domain `theirs` comes from another JetStream. A server that has a domain includes it in
/// every reply.
pub fn is_foreign_domain(ours: &str, theirs: &str) -> bool {
    !ours.is_empty() && theirs != ours
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn belief(last_seq: u64) -> (AckValidator, Instant) {
        let now = Instant::now();
        let mut validator = AckValidator::new(String::new(), now);
        validator.observe_stream("2026", last_seq, 0, now);
        (validator, now)
    }

    #[test]
    fn bound_is_exact_without_other_publishers() {
        let (validator, now) = belief(100);
        assert!(!validator.is_plausible(100, 5, now), "the sequence predates this session");
        assert!(validator.is_plausible(101, 5, now));
        assert!(validator.is_plausible(105, 5, now));
        assert!(!validator.is_plausible(106, 5, now + 1_000 * MS), "the bound does not grow with time alone");
        assert!(!validator.is_plausible(0, 5, now));
        assert!(!validator.is_plausible(u64::MAX, 5, now));
    }

    #[test]
    fn completed_messages_are_not_counted_twice() {
        let (mut validator, now) = belief(100);
        validator.stored(5, 105);
        validator.observe_stream("2026", 105, 5, now + MS);
        assert!(validator.is_plausible(107, 7, now));
        assert!(!validator.is_plausible(108, 7, now));
    }

    #[test]
    fn other_publishers_widen_the_bound() {
        let (mut validator, now) = belief(0);
        validator.observe_stream("2026", 1_000, 0, now + 100 * MS);
        let later = now + 200 * MS;
        assert!(validator.is_plausible(1_000 + 4 * 1_000, 0, later));
        assert!(!validator.is_plausible(1_002 + 4 * 1_000, 0, later));
        validator.observe_stream("2026", 1_000, 0, later);
        assert!(!validator.is_plausible(1_001, 0, later + 100 * MS), "the other publishers have stopped");
    }

    #[test]
    fn ack_sequences_must_increase() {
        let (mut validator, now) = belief(100);
        validator.stored(1, 103);
        assert!(!validator.is_plausible(103, 9, now), "the sequence belongs to another message");
        assert!(!validator.is_plausible(102, 9, now));
        assert!(validator.is_plausible(104, 9, now));
    }

    #[test]
    fn recreated_stream_restarts_its_sequences() {
        let (mut validator, now) = belief(100);
        validator.stored(1, 101);
        assert!(!validator.is_plausible(1, 1, now));
        validator.observe_stream("2027", 1, 0, now + MS);
        assert!(validator.confirms(1, DuplicateStatus::New, 1));
        assert!(validator.is_plausible(2, 1, now + MS));
    }

    #[test]
    fn stream_ending_below_an_acked_sequence_is_truncated() {
        let (mut validator, _) = belief(100);
        validator.stored(1, 105);
        let known_seq = validator.highest_known_seq();
        assert!(validator.is_truncated("2026", 104, known_seq) && validator.is_truncated("2026", 99, known_seq));
        assert!(!validator.is_truncated("2026", 105, known_seq) && !validator.is_truncated("2027", 1, known_seq));
        validator.stored(1, 106);
        assert!(!validator.is_truncated("2026", 105, known_seq), "acked while the info request was in flight");
    }

    #[test]
    fn domain_is_foreign_only_if_ours_is_known() {
        assert!(is_foreign_domain("hub", "leaf") && is_foreign_domain("hub", ""));
        assert!(!is_foreign_domain("hub", "hub") && !is_foreign_domain("", "leaf"));
        let (mut validator, _) = belief(0);
        assert!(!validator.is_foreign_domain("leaf"));
        validator.domain = Some(String::new());
        assert!(
            validator.is_foreign_domain("leaf") && !validator.is_foreign_domain(""),
            "the stream is known to have no domain"
        );
    }
}
