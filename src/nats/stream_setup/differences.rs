//! Compares a stream with the keys of `[stream]` that apply only when outboxd creates it.

use std::time::Duration;

use super::{Severity, StreamFinding, clamp_duplicate_window, duration_from_nanos};
use crate::config::Stream;
use crate::nats::api::StreamConfig;

pub(super) const MAX_AGE: &str = "stream.max_age";
pub(super) const MAX_BYTES: &str = "stream.max_bytes";

/// Returns each key whose value the stream does not have.
pub(super) fn find(actual: &StreamConfig, wanted: &Stream) -> Vec<(&'static str, StreamFinding)> {
    let mut differences = Vec::new();
    let mut compare = |key: &'static str, field, flag: &str, is: Value, should: Value| {
        if is == should {
            return;
        }
        let (shown, argument) = should.describe();
        let fix = format!(
            "nats stream edit {} --{flag}={argument}, or change {key}, which only applies when outboxd creates the stream",
            actual.name
        );
        differences.push((key, StreamFinding::new(Severity::Warning, field, &is.describe().0, &shown, &fix)));
    };
    let max_age = duration_from_nanos(actual.max_age);
    compare(MAX_AGE, "max_age", "max-age", Value::Time(max_age), Value::Time(wanted.max_age));
    let max_bytes = u64::try_from(actual.max_bytes).unwrap_or(0);
    compare(MAX_BYTES, "max_bytes", "max-bytes", Value::Count(max_bytes), Value::Count(wanted.max_bytes));
    let window = Value::Time(duration_from_nanos(actual.duplicate_window));
    let wanted_window = Value::Time(clamp_duplicate_window(wanted.duplicate_window, wanted.max_age));
    compare("stream.duplicate_window", "duplicate_window", "dupe-window", window, wanted_window);
    let replicas = Value::Count(actual.num_replicas as u64);
    compare("stream.replicas", "num_replicas", "replicas", replicas, Value::Count(wanted.replicas as u64));
    let subjects = Value::Subjects(&actual.subjects);
    compare("stream.subjects", "subjects", "subjects", subjects, Value::Subjects(&wanted.subjects));
    differences
}

/// A setting of the stream. Zero means no limit.
#[derive(Clone, Copy, PartialEq)]
enum Value<'a> {
    Time(Duration),
    Count(u64),
    Subjects(&'a [String]),
}

impl Value<'_> {
    /// Returns the value as a message shows it, and as the `nats` command takes it.
    fn describe(self) -> (String, String) {
        match self {
            Self::Time(Duration::ZERO) => ("unlimited".into(), "0s".into()),
            Self::Time(time) => (humantime::format_duration(time).to_string(), time_argument(time)),
            Self::Count(0) => ("unlimited".into(), "-1".into()),
            Self::Count(count) => (count.to_string(), count.to_string()),
            Self::Subjects(subjects) => (format!("{subjects:?}"), format!("'{}'", subjects.join(","))),
        }
    }
}

/// Uses the largest unit that divides the time.
fn time_argument(time: Duration) -> String {
    const UNITS: [(u128, &str); 4] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s")];
    let millis = time.as_millis();
    let (size, unit) = UNITS.into_iter().find(|(size, _)| millis.is_multiple_of(*size)).unwrap_or((1, "ms"));
    format!("{}{unit}", millis / size)
}
