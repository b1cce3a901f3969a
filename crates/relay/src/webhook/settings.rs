//! The settings that decide what is sent to a webhook and when. The URL and the credentials belong to its HTTP client.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::webhook::batch::BatchFormat;
use crate::webhook::route::Method;
use crate::webhook::types::{PostResult, ResultClass};
use outboxd_event::rate_limiter::RequestRate;
use outboxd_event::wire::body::BodyFormat;

/// The settings of one webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WebhookSettings {
    pub name: String,
    /// `None` if the URL is not known.
    pub url_digest: Option<UrlDigest>,
    /// The names that it is known to have had, under whatever URL.
    pub former_names: Vec<String>,
    /// Patterns for [`matches_event_type`].
    pub event_types: Vec<String>,
    /// An SQL expression that selects events.
    pub filter: Option<String>,
    /// The name of a method, or an SQL expression for it.
    pub method: String,
    /// An SQL expression for the segments that are appended to the URL's path.
    pub path: Option<String>,
    pub trailing_slash: bool,
    /// An SQL expression for the request body.
    pub body: Option<String>,
    pub format: BodyFormat,
    /// The maximum number of events in a request, or `None` if events are not sent in batches.
    pub batch: Option<usize>,
    pub batch_format: BatchFormat,
    /// An SQL expression that turns the joined bodies of a batch into the request body.
    pub batch_body: Option<String>,
    /// Statuses that deliver or reject an event, besides those of [`PostResult::class`].
    pub delivered_statuses: MethodStatuses,
    pub rejected_statuses: Vec<u16>,
    /// The maximum number of requests in flight, at least 1.
    pub concurrency: usize,
    /// How long the HTTP client waits for a response.
    pub timeout: Duration,
    /// The waits between attempts. An event fails when its attempts exceed the length of this list.
    pub retry_schedule: Vec<Duration>,
    /// Whether a failed event blocks its successors.
    pub block_on_failure: bool,
    pub max_rate: RequestRate,
}

/// A cryptographic hash of a webhook's URL. The database stores it in place of the URL, which may be a secret.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct UrlDigest(pub String);

/// Statuses that have a meaning for the requests with any method, or with certain ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MethodStatuses {
    AnyMethod(Vec<u16>),
    ByMethod(BTreeMap<Method, Vec<u16>>),
}

impl Default for MethodStatuses {
    fn default() -> Self {
        Self::AnyMethod(Vec::new())
    }
}

impl MethodStatuses {
    fn contains(&self, method: Method, status: u16) -> bool {
        match self {
            Self::AnyMethod(statuses) => statuses.contains(&status),
            Self::ByMethod(lists) => lists.get(&method).is_some_and(|statuses| statuses.contains(&status)),
        }
    }
}

impl WebhookSettings {
    /// Returns settings that send every event unchanged, one at a time and without retries.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            url_digest: None,
            former_names: Vec::new(),
            event_types: vec!["*".into()],
            filter: None,
            method: "POST".into(),
            path: None,
            trailing_slash: false,
            body: None,
            format: BodyFormat::Envelope,
            batch: None,
            batch_format: BatchFormat::Array,
            batch_body: None,
            delivered_statuses: MethodStatuses::default(),
            rejected_statuses: Vec::new(),
            concurrency: 1,
            timeout: Duration::from_secs(15),
            retry_schedule: Vec::new(),
            block_on_failure: true,
            max_rate: RequestRate::default(),
        }
    }

    /// Returns what the result of a request with one event means. The endpoint's health follows this for any request.
    pub fn classify(&self, method: Method, result: &PostResult) -> ResultClass {
        match result {
            PostResult::Response { status, .. } if self.delivered_statuses.contains(method, *status) => {
                ResultClass::Delivered
            }
            PostResult::Response { status, .. } if self.rejected_statuses.contains(status) => ResultClass::Rejected,
            _ => result.class(),
        }
    }

    /// Like [`Self::classify`], for a request with this many events. One of `delivered_statuses` may concern only one of
    /// several events, so it rejects their batch.
    pub fn classify_batch(&self, method: Method, result: &PostResult, events: usize) -> ResultClass {
        match self.classify(method, result) {
            ResultClass::Delivered if events > 1 && result.class() != ResultClass::Delivered => ResultClass::Rejected,
            class => class,
        }
    }
}

/// Returns whether any pattern matches the event type. In a pattern, `*` stands for any text, including dots.
pub fn matches_event_type(patterns: &[String], event_type: &str) -> bool {
    patterns.iter().any(|pattern| outboxd_event::text::matches_pattern(pattern, event_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_statuses_override_the_defaults_and_deliver_no_batch() {
        use ResultClass::{Ambiguous, Delivered, Rejected};
        let delivered_statuses = MethodStatuses::AnyMethod(vec![200, 404, 410]);
        let rejected_statuses = vec![409];
        let settings = WebhookSettings { delivered_statuses, rejected_statuses, ..WebhookSettings::new("crm") };
        let classes = |events| {
            [200, 404, 410, 409, 422, 500].map(|status| {
                let result = PostResult::Response { status, retry_after: None, detail: String::new() };
                settings.classify_batch(Method::Post, &result, events)
            })
        };
        assert_eq!(classes(1), [Delivered, Delivered, Delivered, Rejected, Rejected, Ambiguous]);
        assert_eq!(classes(2), [Delivered, Rejected, Rejected, Rejected, Rejected, Ambiguous]);
    }

    #[test]
    fn status_for_one_method_delivers_no_other() {
        use ResultClass::{Delivered, Rejected};
        let delivered_statuses = MethodStatuses::ByMethod([(Method::Delete, vec![404])].into());
        let settings =
            WebhookSettings { delivered_statuses, rejected_statuses: vec![404], ..WebhookSettings::new("crm") };
        let not_found = PostResult::Response { status: 404, retry_after: None, detail: String::new() };
        assert_eq!(
            Method::ALL.map(|method| settings.classify(method, &not_found)),
            [Rejected, Rejected, Rejected, Delivered]
        );
    }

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
