//! From the outcome of a publish to the verdict on the row.
//!
//! What an error costs: an outage costs no event anything · a refused subject parks its aggregate, and is not counted · a fault
//! of the row's own fails it at once · any other refusal counts, and fails the row when `max_attempts` AND `min_failing_for`
//! are both exceeded.

use std::time::Duration;

use crate::backoff::Backoff;
use crate::event::Millis;
use crate::relay::rules::millis;

/// What a refusal or a missing answer says about its cause. `codes.rs` maps every error to one of these.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// The broker as a whole: no connection, JetStream off, stream missing, full or sealed, storage, account limits.
    Outage,
    /// Perhaps this subject only. `codes.rs` lists the error codes.
    Subject,
    /// This subject, by an error that does not say which of several messages it means: the others may be stored.
    Forbidden,
    /// The row's own: too large, illegal header or subject.
    Row,
    /// Any other: counted.
    Counted,
}

/// What a duplicate PubAck turned out to be after the message at its sequence was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duplicate {
    /// Stored now, by this publish.
    No,
    /// It stood there already, and it is this event.
    Same,
    /// It was acked as a duplicate, but the message is gone from the stream meanwhile.
    Gone,
}

impl Duplicate {
    /// What `last_error` keeps of an ack for this sequence.
    pub(super) fn note(self, stream_seq: u64) -> Option<String> {
        let gone = self == Duplicate::Gone;
        gone.then(|| format!("note: acked as a duplicate of sequence {stream_seq}, which is no longer in the stream"))
    }
}

/// The fate of one shipment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Stored. For a run `stream_seq` is that of its last message; the others precede it without a gap.
    Stored { stream_seq: u64, duplicate: Duplicate },
    /// The broker holds another message under this id.
    Collision { stream_seq: u64, detail: String },
    /// Not one byte of it was queued: it can be sent again at any time.
    NotSent,
    /// It may be stored or not: no answer within `ack_wait`, or the connection was lost.
    Unknown { detail: String },
    /// A run was not taken, because of one of its messages (its id may be known to the stream) or because too many are under
    /// way. Nothing of it was stored by this try.
    RunRefused,
    /// Refused; nothing was stored.
    Refused { class: Class, code: u32, detail: String },
}

/// The verdict on one row, to be written by a settle that is fenced with the lease token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Stored at this sequence. `note` is kept in `last_error` (a duplicate whose message is gone).
    Published { stream_seq: u64, note: Option<String> },
    /// Refused for a reason that is not clearly the row's own ([`Class::Counted`]): tried again, not before `available_at`.
    /// Counted.
    RetryAt { available_at: Millis, reason: String },
    /// A dead letter, with its reason. Counted.
    Failed { reason: String },
}

/// What a relay does with a row next, and with its aggregate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Write this verdict.
    Settle(Verdict),
    /// Not counted: the aggregate waits for `delay`, then its head is sent again, after a look where it may be stored.
    Park { delay: Duration, reason: String, unknown: bool },
    /// Not counted: there was no link, or no answer. Sent again when the link is up, after a look where the outcome is unknown.
    /// If it is up already, the aggregate is parked (`outcomes.rs`).
    AwaitLink { unknown: bool, reason: String },
    /// The run is sent again message by message.
    Unbundle,
}

/// When a row fails for good, and how long rows and aggregates wait before the next try.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RetryRules {
    pub backoff: Backoff,
    /// At least 1.
    pub max_attempts: u32,
    pub min_failing_for: Duration,
}

impl RetryRules {
    /// How long an aggregate waits before its next try: after a refused subject ([`decide`]) and after no answer (`outcomes.rs`).
    /// If nothing at all is acked for a second after a refusal, `health.rs` schedules the tries instead.
    pub fn wait_when_parked(&self, parked_before: u32, draw: f64) -> Duration {
        self.backoff.delay(parked_before.saturating_add(1), draw)
    }
}

/// What is known of a row when its outcome arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// `attempt_count` of the row before this publish.
    pub attempts_before: u32,
    /// First counted failure of the current series.
    pub failing_since: Option<Millis>,
    /// How many times its aggregate was refused, or not answered, since its last ack or counted retry.
    pub parked_before: u32,
}

/// Longest `last_error`, in characters.
pub const MAX_REASON: usize = 500;

/// Cuts a reason at [`MAX_REASON`] characters and takes control characters out.
pub fn reason(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_REASON).collect()
}

/// Decides what an outcome means for its row. `draw` is uniform in `[0, 1)`.
pub fn decide(outcome: &Outcome, attempt: Attempt, rules: &RetryRules, now: Millis, draw: f64) -> Decision {
    match outcome {
        Outcome::Stored { stream_seq, duplicate } => {
            Decision::Settle(Verdict::Published { stream_seq: *stream_seq, note: duplicate.note(*stream_seq) })
        }
        Outcome::Collision { stream_seq, detail } => Decision::Settle(Verdict::Failed {
            reason: reason(&format!("id collision with the message at stream sequence {stream_seq}: {detail}")),
        }),
        Outcome::NotSent => Decision::AwaitLink { unknown: false, reason: "not connected".into() },
        Outcome::Unknown { detail } => Decision::AwaitLink { unknown: true, reason: reason(detail) },
        Outcome::RunRefused => Decision::Unbundle,
        Outcome::Refused { class, code, detail } => {
            let text = if *code == 0 { detail.clone() } else { format!("{detail} (JetStream {code})") };
            match class {
                Class::Outage => Decision::AwaitLink { unknown: false, reason: reason(&text) },
                Class::Subject | Class::Forbidden => Decision::Park {
                    delay: rules.wait_when_parked(attempt.parked_before, draw),
                    reason: reason(&text),
                    unknown: *class == Class::Forbidden,
                },
                Class::Row => Decision::Settle(Verdict::Failed { reason: reason(&text) }),
                Class::Counted => Decision::Settle(counted(&text, attempt, rules, now, draw)),
            }
        }
    }
}

fn counted(text: &str, attempt: Attempt, rules: &RetryRules, now: Millis, draw: f64) -> Verdict {
    let attempts = attempt.attempts_before.saturating_add(1);
    let failing_for = attempt.failing_since.map_or(0, |since| now.saturating_sub(since).max(0));
    if attempts >= rules.max_attempts && failing_for >= millis(rules.min_failing_for) {
        return Verdict::Failed { reason: reason(&format!("{text}; gave up after {attempts} attempts")) };
    }
    let available_at = now.saturating_add(millis(rules.backoff.delay(attempts, draw)));
    Verdict::RetryAt { available_at, reason: reason(text) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backoff::Jitter;

    const NOW: Millis = 1_800_000_000_000;

    fn rules() -> RetryRules {
        let s = Duration::from_secs;
        RetryRules {
            backoff: Backoff::new(s(1), 2.0, s(60), Jitter::None).unwrap(),
            max_attempts: 3,
            min_failing_for: s(300),
        }
    }

    fn attempt(before: u32, since: Option<Millis>) -> Attempt {
        Attempt { attempts_before: before, failing_since: since, parked_before: 0 }
    }

    fn refused(class: Class) -> Outcome {
        Outcome::Refused { class, code: 10_000, detail: "why".into() }
    }

    #[test]
    fn stored_is_published() {
        let stored = Outcome::Stored { stream_seq: 7, duplicate: Duplicate::Same };
        let got = decide(&stored, attempt(0, None), &rules(), NOW, 0.5);
        assert_eq!(got, Decision::Settle(Verdict::Published { stream_seq: 7, note: None }));
    }

    #[test]
    fn a_duplicate_that_is_gone_is_published_with_a_note() {
        let stored = Outcome::Stored { stream_seq: 7, duplicate: Duplicate::Gone };
        let got = decide(&stored, attempt(0, None), &rules(), NOW, 0.5);
        let Decision::Settle(Verdict::Published { note: Some(note), .. }) = got else { panic!("{got:?}") };
        assert!(note.contains("sequence 7"), "{note}");
    }

    #[test]
    fn an_outage_costs_the_row_nothing() {
        for outcome in [refused(Class::Outage), Outcome::NotSent, Outcome::Unknown { detail: "no ack".into() }] {
            let got = decide(&outcome, attempt(99, Some(0)), &rules(), NOW, 0.5);
            assert!(matches!(got, Decision::AwaitLink { .. }), "{outcome:?} gave {got:?}");
        }
    }

    #[test]
    fn a_refused_subject_parks_its_aggregate_and_is_not_counted() {
        for (class, may_be_stored) in [(Class::Subject, false), (Class::Forbidden, true)] {
            let Decision::Park { delay, unknown, .. } =
                decide(&refused(class), attempt(99, Some(0)), &rules(), NOW, 0.5)
            else {
                panic!("{class:?} does not park")
            };
            assert_eq!((delay, unknown), (Duration::from_secs(1), may_be_stored), "{class:?}");
        }
    }

    #[test]
    fn the_rows_own_fault_fails_at_once() {
        let got = decide(&refused(Class::Row), attempt(0, None), &rules(), NOW, 0.5);
        assert_eq!(got, Decision::Settle(Verdict::Failed { reason: "why (JetStream 10000)".into() }));
    }

    #[test]
    fn it_fails_only_when_attempts_and_time_are_both_exceeded() {
        let (old, young) = (Some(NOW - 300_000), Some(NOW - 299_999));
        let failed = |before, since| {
            matches!(
                decide(&refused(Class::Counted), attempt(before, since), &rules(), NOW, 0.5),
                Decision::Settle(Verdict::Failed { .. })
            )
        };
        assert!(!failed(1, old), "two attempts of three");
        assert!(!failed(2, young), "three attempts, but not for long enough");
        assert!(!failed(2, None), "the first failure");
        assert!(failed(2, old));
        assert!(failed(u32::MAX, old), "the count does not wrap");
    }

    #[test]
    fn a_counted_failure_waits_by_its_attempt() {
        let got = decide(&refused(Class::Counted), attempt(3, Some(NOW)), &rules(), NOW, 0.5);
        assert_eq!(
            got,
            Decision::Settle(Verdict::RetryAt { available_at: NOW + 8_000, reason: "why (JetStream 10000)".into() })
        );
    }

    #[test]
    fn a_reason_is_cut_and_has_no_control_characters() {
        let text = reason(&format!("a\nb{}", "ü".repeat(600)));
        assert_eq!(text.chars().count(), MAX_REASON);
        assert!(text.starts_with("a b"));
    }
}
