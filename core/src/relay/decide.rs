//! The retry policy: maps the result of a publish to the next action for its row.
//!
//! | Error | Consequence | Counts as an attempt |
//! |---|---|---|
//! | outage or timeout | wait for the connection | no |
//! | rejected subject | park the aggregate | no |
//! | invalid event, ID collision | fail the event immediately | yes |
//! | any other rejection | retry until both `max_attempts` and `min_failing_for` are reached | yes |

use std::time::Duration;

use crate::backoff::Backoff;
use crate::event::Millis;
use crate::relay::rules::millis;

/// The scope of a publish error. The `error_codes` module assigns one to every JetStream error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Class {
    /// The broker as a whole: no connection, JetStream disabled, storage or account limits, or a stream that is
    /// missing, full or sealed.
    Outage,
    /// Possibly only this subject.
    Subject,
    /// A permission error for this subject. It does not identify the message, so this one may have been stored.
    Forbidden,
    /// The event itself: it is too large or has an invalid header or subject.
    Row,
    /// Any other rejection. It counts as an attempt.
    Counted,
}

/// Whether a stored message was a duplicate, as verified by reading the message at the ack's sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duplicate {
    /// This publish stored the message.
    No,
    /// The stream already had the message, and it is the same event.
    Same,
    /// The ack reported a duplicate, but the original is no longer in the stream.
    Gone,
}

impl Duplicate {
    /// Returns the note to store in `last_error` for an ack with this sequence, if any.
    pub(super) fn note(self, stream_seq: u64) -> Option<String> {
        let gone = self == Duplicate::Gone;
        gone.then(|| format!("note: acked as a duplicate of sequence {stream_seq}, which is no longer in the stream"))
    }
}

/// The result of one publish request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request was stored. For a batch, `stream_seq` belongs to the last message, and the others directly precede
    /// it.
    Stored { stream_seq: u64, duplicate: Duplicate },
    /// The stream has a different message with the same ID.
    Collision { stream_seq: u64, detail: String },
    /// No part of the request was queued for sending, so it is safe to resend.
    NotSent,
    /// The request may or may not be stored: `ack_wait` expired or the connection was lost.
    Unknown { detail: String },
    /// An atomic batch was rejected because of one of its messages, such as a duplicate ID, or because too many batches
    /// are in flight. This attempt stored nothing.
    RunRefused,
    /// The request was rejected, and nothing was stored.
    Refused { class: Class, code: u32, detail: String },
}

/// The new state of an outbox row. The write that records it is fenced by the lease token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The event is stored at this sequence. `note` goes to `last_error`, for a duplicate whose original is gone.
    Published { stream_seq: u64, note: Option<String> },
    /// The event was rejected with [`ErrorClass::Other`] and is retried no earlier than `available_at`. Counts as an
    /// attempt.
    RetryAt { available_at: Millis, reason: String },
    /// The event becomes a dead letter. Counts as an attempt.
    Failed { reason: String },
}

/// What the publisher does next with a row and its aggregate. Only `Record` can count as an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Write this update to the row.
    Settle(Verdict),
    /// Park the aggregate for `delay`, then resend its oldest event.
    Park { delay: Duration, reason: String, unknown: bool },
    /// Resend when the connection is up. If it is up and only the reply is missing, the aggregate is parked instead.
    AwaitLink { unknown: bool, reason: String },
    /// Resend the messages of the batch individually.
    Unbundle,
}

/// When an event fails permanently, and how long events and aggregates wait between attempts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RetryRules {
    pub backoff: Backoff,
    /// At least 1.
    pub max_attempts: u32,
    pub min_failing_for: Duration,
}

impl RetryRules {
    /// Returns how long to park an aggregate whose subject was rejected or not answered.
    ///
    /// If no ack at all arrives within a second of a rejection, the `broker_health` module schedules the retries
    /// instead.
    pub fn wait_when_parked(&self, times_parked: u32, random: f64) -> Duration {
        self.backoff.delay(times_parked.saturating_add(1), random)
    }
}

/// The earlier attempts of a row and its aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// The row's `attempt_count` before this publish.
    pub attempts_before: u32,
    /// The time of the first counted failure in the current series.
    pub failing_since: Option<Millis>,
    /// How often the aggregate was parked since its last ack or counted retry.
    pub parked_before: u32,
}

/// The maximum length of `last_error`.
pub const MAX_REASON: usize = 500;

/// Truncates a reason to [`MAX_REASON_CHARS`] and replaces control characters with spaces.
pub fn reason(text: &str) -> String {
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_REASON).collect()
}

/// Returns the next action for a row with this publish result. `random` is uniform in `[0, 1)`.
pub fn decide(result: &Outcome, history: Attempt, policy: &RetryRules, now: Millis, random: f64) -> Decision {
    match result {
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
                    delay: policy.wait_when_parked(history.parked_before, random),
                    reason: reason(&text),
                    unknown: *class == Class::Forbidden,
                },
                Class::Row => Decision::Settle(Verdict::Failed { reason: reason(&text) }),
                Class::Counted => Decision::Settle(counted(&text, history, policy, now, random)),
            }
        }
    }
}

fn counted(text: &str, history: Attempt, policy: &RetryRules, now: Millis, random: f64) -> Verdict {
    let attempts = history.attempts_before.saturating_add(1);
    let failing_for = history.failing_since.map_or(0, |since| now.saturating_sub(since).max(0));
    if attempts >= policy.max_attempts && failing_for >= millis(policy.min_failing_for) {
        return Verdict::Failed { reason: reason(&format!("{text}; gave up after {attempts} attempts")) };
    }
    let available_at = now.saturating_add(millis(policy.backoff.delay(attempts, random)));
    Verdict::RetryAt { available_at, reason: reason(text) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backoff::Jitter;

    const NOW: Millis = 1_800_000_000_000;

    fn policy() -> RetryRules {
        let s = Duration::from_secs;
        RetryRules {
            backoff: Backoff::new(s(1), 2.0, s(60), Jitter::None).unwrap(),
            max_attempts: 3,
            min_failing_for: s(300),
        }
    }

    fn history(before: u32, since: Option<Millis>) -> Attempt {
        Attempt { attempts_before: before, failing_since: since, parked_before: 0 }
    }

    fn rejected(class: Class) -> Outcome {
        Outcome::Refused { class, code: 10_000, detail: "why".into() }
    }

    #[test]
    fn stored_event_is_published() {
        let stored = Outcome::Stored { stream_seq: 7, duplicate: Duplicate::Same };
        let action = decide(&stored, history(0, None), &policy(), NOW, 0.5);
        assert_eq!(action, Decision::Settle(Verdict::Published { stream_seq: 7, note: None }));
    }

    #[test]
    fn vanished_duplicate_is_published_with_a_note() {
        let stored = Outcome::Stored { stream_seq: 7, duplicate: Duplicate::Gone };
        let action = decide(&stored, history(0, None), &policy(), NOW, 0.5);
        let Decision::Settle(Verdict::Published { note: Some(note), .. }) = action else { panic!("{action:?}") };
        assert!(note.contains("sequence 7"), "{note}");
    }

    #[test]
    fn outage_does_not_count_as_an_attempt() {
        for result in [rejected(Class::Outage), Outcome::NotSent, Outcome::Unknown { detail: "no ack".into() }] {
            let action = decide(&result, history(99, Some(0)), &policy(), NOW, 0.5);
            assert!(matches!(action, Decision::AwaitLink { .. }), "{result:?} gave {action:?}");
        }
    }

    #[test]
    fn rejected_subject_parks_without_counting_an_attempt() {
        for (class, may_be_stored) in [(Class::Subject, false), (Class::Forbidden, true)] {
            let Decision::Park { delay, unknown: in_doubt, .. } =
                decide(&rejected(class), history(99, Some(0)), &policy(), NOW, 0.5)
            else {
                panic!("{class:?} does not park")
            };
            assert_eq!((delay, in_doubt), (Duration::from_secs(1), may_be_stored), "{class:?}");
        }
    }

    #[test]
    fn invalid_event_fails_immediately() {
        let action = decide(&rejected(Class::Row), history(0, None), &policy(), NOW, 0.5);
        assert_eq!(action, Decision::Settle(Verdict::Failed { reason: "why (JetStream 10000)".into() }));
    }

    #[test]
    fn event_fails_only_after_both_retry_limits() {
        let (old, young) = (Some(NOW - 300_000), Some(NOW - 299_999));
        let failed = |before, since| {
            matches!(
                decide(&rejected(Class::Counted), history(before, since), &policy(), NOW, 0.5),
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
    fn retry_delay_grows_with_the_attempt_count() {
        let action = decide(&rejected(Class::Counted), history(3, Some(NOW)), &policy(), NOW, 0.5);
        assert_eq!(
            action,
            Decision::Settle(Verdict::RetryAt { available_at: NOW + 8_000, reason: "why (JetStream 10000)".into() })
        );
    }

    #[test]
    fn reason_is_truncated_and_sanitized() {
        let text = reason(&format!("a\nb{}", "ü".repeat(600)));
        assert_eq!(text.chars().count(), MAX_REASON);
        assert!(text.starts_with("a b"));
    }
}
