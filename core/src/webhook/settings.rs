//! The settings that decide what is sent to a webhook and when. The URL and the credentials belong to its HTTP client.

use std::time::Duration;

use crate::jetstream::message::BodyFormat;
use crate::rate_limiter::MaxRate;

/// The settings of one webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookSettings {
    pub name: String,
    /// Patterns for [`matches_event_type`].
    pub event_types: Vec<String>,
    /// An SQL expression that selects events.
    pub filter: Option<String>,
    /// An SQL expression for the request body.
    pub body: Option<String>,
    pub format: BodyFormat,
    /// The maximum number of requests in flight, at least 1.
    pub concurrency: usize,
    /// How long the HTTP client waits for a response.
    pub timeout: Duration,
    /// The waits between attempts. An event fails when its attempts exceed the length of this list.
    pub retry_schedule: Vec<Duration>,
    /// Whether a failed event blocks its successors.
    pub block_on_failure: bool,
    pub max_rate: MaxRate,
}

impl WebhookSettings {
    /// Returns settings that send every event unchanged, one at a time and without retries.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            event_types: vec!["*".into()],
            filter: None,
            body: None,
            format: BodyFormat::Envelope,
            concurrency: 1,
            timeout: Duration::from_secs(15),
            retry_schedule: Vec::new(),
            block_on_failure: true,
            max_rate: MaxRate::default(),
        }
    }
}

/// Returns whether any pattern matches the event type. In a pattern, `*` stands for any text, including dots.
pub fn matches_event_type(patterns: &[String], event_type: &str) -> bool {
    patterns.iter().any(|pattern| crate::text::matches_pattern(pattern, event_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn star_matches_any_text() {
        let matches = |pattern: &str, event_type| matches_event_type(&[pattern.into()], event_type);
        for pattern in ["*", "order.line.added", "order.*", "*.added", "order.*.added", "*line*", "o*r*e*d"] {
            assert!(matches(pattern, "order.line.added"), "{pattern}");
        }
        for pattern in ["", "order", "Order.*", "*.paid", "order.line.added.*", "*added*line*", "order.l*line.added"] {
            assert!(!matches(pattern, "order.line.added"), "{pattern}");
        }
    }
}
