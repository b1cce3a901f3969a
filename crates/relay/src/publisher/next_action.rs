//! The retry policy: maps the result of a publish to the next action for its row.
//!
//! | Error | Consequence | Counts as an attempt |
//! |---|---|---|
//! | outage or timeout | wait for the connection | no |
//! | rejected subject | park the aggregate | no |
//! | invalid event, ID collision | fail the event immediately | yes |
//! | any other rejection | retry until both `max_attempts` and `min_failing_for` are reached | yes |

use std::time::Duration;

use crate::publisher::settings::millis;
use outboxd_event::Millis;
use outboxd_event::backoff::Backoff;
use outboxd_event::jetstream::types::{ErrorClass, PublishResult};
use outboxd_event::text::sanitize_reason;
use outboxd_store::outbox::lease::RowUpdate;

/// What the publisher does next with a row and its aggregate. Only `Record` can count as an attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NextAction {
    /// Write this update to the row.
    Record(RowUpdate),
    /// Park the aggregate for `delay`, then resend its oldest event.
    Park { delay: Duration, reason: String, in_doubt: bool },
    /// Resend when the connection is up. If it is up and only the reply is missing, the aggregate is parked instead.
    AwaitConnection { in_doubt: bool, reason: String },
    /// Resend the messages of the batch individually.
    SplitBatch,
}

/// When an event fails permanently, and how long events and aggregates wait between attempts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct RetryPolicy {
    pub backoff: Backoff,
    /// At least 1.
    pub max_attempts: u32,
    pub min_failing_for: Duration,
}

impl RetryPolicy {
    /// Returns how long to park an aggregate whose subject was rejected or not answered.
    ///
    /// If no ack at all arrives within a second of a rejection, the `broker_health` module schedules the retries
    /// instead.
    pub(crate) fn park_delay(&self, times_parked: u32, random: f64) -> Duration {
        self.backoff.delay(times_parked.saturating_add(1), random)
    }
}

/// The earlier attempts of a row and its aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttemptHistory {
    /// The row's `attempt_count` before this publish.
    pub attempts: u32,
    /// The time of the first counted failure in the current series.
    pub failing_since: Option<Millis>,
    /// How often the aggregate was parked since its last ack or counted retry.
    pub times_parked: u32,
}

/// Returns the next action for a row with this publish result. `random` is uniform in `[0, 1)`.
pub fn next_action(
    result: &PublishResult,
    history: AttemptHistory,
    policy: &RetryPolicy,
    now: Millis,
    random: f64,
) -> NextAction {
    match result {
        PublishResult::Stored { stream_seq, duplicate } => {
            NextAction::Record(RowUpdate::Published { stream_seq: *stream_seq, note: duplicate.note(*stream_seq) })
        }
        PublishResult::Collision { stream_seq, detail } => NextAction::Record(RowUpdate::Failed {
            reason: sanitize_reason(&format!(
                "id collision with the message at stream sequence {stream_seq}: {detail}"
            )),
        }),
        PublishResult::NotSent => NextAction::AwaitConnection { in_doubt: false, reason: "not connected".into() },
        PublishResult::Unknown { detail } => {
            NextAction::AwaitConnection { in_doubt: true, reason: sanitize_reason(detail) }
        }
        PublishResult::BatchRejected => NextAction::SplitBatch,
        PublishResult::Rejected { class, code, detail } => {
            let text = if *code == 0 { detail.clone() } else { format!("{detail} (JetStream {code})") };
            match class {
                ErrorClass::Outage => NextAction::AwaitConnection { in_doubt: false, reason: sanitize_reason(&text) },
                ErrorClass::Subject | ErrorClass::Forbidden => NextAction::Park {
                    delay: policy.park_delay(history.times_parked, random),
                    reason: sanitize_reason(&text),
                    in_doubt: *class == ErrorClass::Forbidden,
                },
                ErrorClass::Event => NextAction::Record(RowUpdate::Failed { reason: sanitize_reason(&text) }),
                ErrorClass::Other => NextAction::Record(retry_or_fail(&text, history, policy, now, random)),
            }
        }
    }
}

fn retry_or_fail(text: &str, history: AttemptHistory, policy: &RetryPolicy, now: Millis, random: f64) -> RowUpdate {
    let attempts = history.attempts.saturating_add(1);
    let failing_for = history.failing_since.map_or(0, |since| now.saturating_sub(since).max(0));
    if attempts >= policy.max_attempts && failing_for >= millis(policy.min_failing_for) {
        return RowUpdate::Failed { reason: sanitize_reason(&format!("{text}; gave up after {attempts} attempts")) };
    }
    let available_at = now.saturating_add(millis(policy.backoff.delay(attempts, random)));
    RowUpdate::RetryAt { available_at, reason: sanitize_reason(text) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_event::backoff::Jitter;
    use outboxd_event::jetstream::types::DuplicateStatus;
    use outboxd_event::text::MAX_REASON_CHARS;

    const NOW: Millis = 1_800_000_000_000;

    fn policy() -> RetryPolicy {
        let s = Duration::from_secs;
        RetryPolicy {
            backoff: Backoff::new(s(1), 2.0, s(60), Jitter::None).unwrap(),
            max_attempts: 3,
            min_failing_for: s(300),
        }
    }

    fn history(before: u32, since: Option<Millis>) -> AttemptHistory {
        AttemptHistory { attempts: before, failing_since: since, times_parked: 0 }
    }

    fn rejected(class: ErrorClass) -> PublishResult {
        PublishResult::Rejected { class, code: 10_000, detail: "why".into() }
    }

    #[test]
    fn stored_event_is_published() {
        let stored = PublishResult::Stored { stream_seq: 7, duplicate: DuplicateStatus::Verified };
        let action = next_action(&stored, history(0, None), &policy(), NOW, 0.5);
        assert_eq!(action, NextAction::Record(RowUpdate::Published { stream_seq: 7, note: None }));
    }

    #[test]
    fn vanished_duplicate_is_published_with_a_note() {
        let stored = PublishResult::Stored { stream_seq: 7, duplicate: DuplicateStatus::Gone };
        let action = next_action(&stored, history(0, None), &policy(), NOW, 0.5);
        let NextAction::Record(RowUpdate::Published { note: Some(note), .. }) = action else { panic!("{action:?}") };
        assert!(note.contains("sequence 7"), "{note}");
    }

    #[test]
    fn outage_does_not_count_as_an_attempt() {
        for result in
            [rejected(ErrorClass::Outage), PublishResult::NotSent, PublishResult::Unknown { detail: "no ack".into() }]
        {
            let action = next_action(&result, history(99, Some(0)), &policy(), NOW, 0.5);
            assert!(matches!(action, NextAction::AwaitConnection { .. }), "{result:?} gave {action:?}");
        }
    }

    #[test]
    fn rejected_subject_parks_without_counting_an_attempt() {
        for (class, may_be_stored) in [(ErrorClass::Subject, false), (ErrorClass::Forbidden, true)] {
            let NextAction::Park { delay, in_doubt, .. } =
                next_action(&rejected(class), history(99, Some(0)), &policy(), NOW, 0.5)
            else {
                panic!("{class:?} does not park")
            };
            assert_eq!((delay, in_doubt), (Duration::from_secs(1), may_be_stored), "{class:?}");
        }
    }

    #[test]
    fn invalid_event_fails_immediately() {
        let action = next_action(&rejected(ErrorClass::Event), history(0, None), &policy(), NOW, 0.5);
        assert_eq!(action, NextAction::Record(RowUpdate::Failed { reason: "why (JetStream 10000)".into() }));
    }

    #[test]
    fn event_fails_only_after_both_retry_limits() {
        let old = Some(NOW - 300_000);
        let young = Some(NOW - 299_999);
        let failed = |before, since| {
            matches!(
                next_action(&rejected(ErrorClass::Other), history(before, since), &policy(), NOW, 0.5),
                NextAction::Record(RowUpdate::Failed { .. })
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
        let action = next_action(&rejected(ErrorClass::Other), history(3, Some(NOW)), &policy(), NOW, 0.5);
        assert_eq!(
            action,
            NextAction::Record(RowUpdate::RetryAt {
                available_at: NOW + 8_000,
                reason: "why (JetStream 10000)".into()
            })
        );
    }

    #[test]
    fn reason_is_truncated_and_sanitized() {
        let text = sanitize_reason(&format!("a\nb{}", "ü".repeat(600)));
        assert_eq!(text.chars().count(), MAX_REASON_CHARS);
        assert!(text.starts_with("a b"));
    }
}
