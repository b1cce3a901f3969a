//! Limits that an administrator, the stream, the account or the server puts on the inbox's consumer.

use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::nats::consume::plan::ConsumerConfig;
use outboxd_event::jetstream::error_codes::ApiError;

/// The metadata key that records the `max_ack_pending` requested by outboxd. If the consumer has another value, that
/// value is a limit.
pub(super) const ACK_PENDING_KEY: &str = "outboxd.max_ack_pending";

/// The smallest `max_ack_pending` that outboxd asks for.
pub(super) const DEFAULT_ACK_PENDING: i64 = 8_192;

/// The server's default for `max_waiting`, far more requests than a session has open.
const DEFAULT_MAX_WAITING: usize = 512;

/// JetStream error codes for a consumer setting above a limit of the server, the account or the stream.
const ACK_PENDING_EXCEEDED: u32 = 10_121;
const BATCH_EXCEEDED: u32 = 10_125;
const INACTIVE_THRESHOLD_EXCEEDED: u32 = 10_153;

/// The limits that a consumer puts on pull requests. On the wire, zero or less means no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(in crate::nats) struct PullLimits {
    max_batch: i64,
    max_bytes: i64,
    /// Nanoseconds.
    max_expires: i64,
    max_waiting: i64,
}

fn positive<T: TryFrom<i64>>(limit: i64) -> Option<T> {
    if limit > 0 { T::try_from(limit).ok() } else { None }
}

impl PullLimits {
    pub(in crate::nats) fn batch(&self) -> Option<usize> {
        positive(self.max_batch)
    }

    pub(in crate::nats) fn bytes(&self) -> Option<usize> {
        positive(self.max_bytes)
    }

    pub(in crate::nats) fn expires(&self) -> Option<Duration> {
        positive(self.max_expires).map(Duration::from_nanos)
    }

    /// Returns the limit on open requests if it is below the server's default.
    pub(in crate::nats) fn waiting(&self) -> Option<usize> {
        positive(self.max_waiting).filter(|max| *max < DEFAULT_MAX_WAITING)
    }
}

impl ConsumerConfig {
    /// Returns `max_ack_pending` if it was set by an administrator or a broker limit rather than by outboxd.
    pub(super) fn ack_pending_limit(&self) -> Option<i64> {
        let requested = self.metadata.get(ACK_PENDING_KEY).and_then(|requested| requested.parse().ok());
        Some(self.max_ack_pending).filter(|max| *max != requested.unwrap_or(DEFAULT_ACK_PENDING))
    }

    /// Returns how long the server keeps the consumer without pull requests. `None` means indefinitely.
    pub(in crate::nats) fn inactive_threshold(&self) -> Option<Duration> {
        Some(Duration::from_nanos(self.inactive_threshold)).filter(|threshold| !threshold.is_zero())
    }

    /// Returns the name and value of each limit, for the log and `doctor`.
    pub(in crate::nats) fn limits(&self) -> Vec<String> {
        let number = |limit: Option<usize>| limit.map(|limit| limit.to_string());
        let time = |limit: Option<Duration>| limit.map(|limit| humantime::format_duration(limit).to_string());
        let limits = [
            ("max_ack_pending", number(self.ack_pending_limit().and_then(positive))),
            ("max_batch", number(self.pull_limits.batch())),
            ("max_bytes", number(self.pull_limits.bytes())),
            ("max_expires", time(self.pull_limits.expires())),
            ("max_waiting", number(self.pull_limits.waiting())),
            ("inactive_threshold", time(self.inactive_threshold())),
        ];
        limits.into_iter().filter_map(|(name, value)| Some(format!("{name} {}", value?))).collect()
    }

    /// Copies the settings that belong to the administrator into the configuration that replaces this one.
    pub(in crate::nats) fn carry_over(&self, config: &mut Value) {
        if let Some(limit) = self.ack_pending_limit() {
            config["max_ack_pending"] = json!(limit);
        }
        let PullLimits { max_batch, max_bytes, max_expires, max_waiting } = self.pull_limits;
        config["max_batch"] = json!(max_batch);
        config["max_bytes"] = json!(max_bytes);
        config["max_expires"] = json!(max_expires);
        config["max_waiting"] = json!(max_waiting);
        config["inactive_threshold"] = json!(self.inactive_threshold);
        config["num_replicas"] = json!(self.num_replicas);
        config["mem_storage"] = json!(self.mem_storage);
        if !self.description.is_empty() {
            config["description"] = json!(self.description);
        }
        let is_reserved = |key: &str| key.starts_with("outboxd.") || key.starts_with("_nats.");
        for (key, value) in self.metadata.iter().filter(|(key, _)| !is_reserved(key)) {
            config["metadata"][key] = json!(value);
        }
        // Servers before 2.11 do not know this field.
        if let Some(until) = &self.pause_until {
            config["pause_until"] = json!(until);
        }
    }
}

/// Lowers the setting that the server rejected for exceeding a limit. Returns whether to retry.
///
/// The error is the only source for the limits of the server, and it names one limit at a time.
pub(in crate::nats) fn lower_to_limit(config: &mut Value, error: &ApiError) -> bool {
    let (field, limit) = match error.err_code {
        ACK_PENDING_EXCEEDED => {
            let named = error.description.rsplit(' ').next().and_then(|number| number.parse().ok());
            ("max_ack_pending", named.unwrap_or(0))
        }
        // The server replaces zero with a value that it allows.
        BATCH_EXCEEDED => ("max_batch", 0),
        INACTIVE_THRESHOLD_EXCEEDED => ("inactive_threshold", 0),
        _ => return false,
    };
    let is_above = config[field].as_u64().is_some_and(|value| value > limit);
    if is_above {
        config[field] = json!(limit);
    }
    is_above
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_setting_is_lowered_once_per_limit() {
        let error = |err_code, text: &str| ApiError { code: 400, err_code, description: text.into() };
        let mut config = json!({ "max_ack_pending": 8_192, "max_batch": 500 });
        let ack_pending = error(10_121, "consumer max ack pending exceeds system limit of 100");
        let batch = error(10_125, "consumer max request batch exceeds server limit of 20");
        for error in [ack_pending, batch] {
            assert!(lower_to_limit(&mut config, &error));
            assert!(!lower_to_limit(&mut config, &error), "the same rejection again");
        }
        assert!(!lower_to_limit(&mut config, &error(10_026, "maximum consumers limit reached")));
        assert_eq!(config, json!({ "max_ack_pending": 100, "max_batch": 0 }));
        assert!(lower_to_limit(&mut config, &error(10_121, "no number")));
        assert_eq!(config["max_ack_pending"], 0);
    }
}
