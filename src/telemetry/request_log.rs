//! The latest requests of each webhook, for `outboxd webhook log` and the dashboard.
//!
//! They are kept in memory, so a request costs no write. Failed requests have their own share of it, because a busy
//! webhook's successes would displace them within a second.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::limits;
use outboxd_event::{Millis, time};
use outboxd_relay::webhook::route::Route;
use outboxd_relay::webhook::types::{EventLabel, PostResult, ResultClass};

/// A request that has ended.
#[derive(Debug)]
pub(crate) struct Exchange {
    pub sent_at: Millis,
    pub duration: Duration,
    pub route: Route,
    pub events: Arc<[EventLabel]>,
    pub tenant: Option<Arc<str>>,
    pub result: PostResult,
    pub class: ResultClass,
}

impl Exchange {
    /// The status, and the start of the response or why there is none.
    fn response(&self) -> (Option<u16>, &str) {
        match &self.result {
            PostResult::Response { status, detail, .. } => (Some(*status), detail),
            PostResult::NotSent(reason) | PostResult::NoResponse(reason) | PostResult::Invalid(reason) => {
                (None, reason)
            }
        }
    }

    fn size(&self) -> usize {
        let text =
            |event: &EventLabel| event.id.len() + event.event_type.len() + event.key.kind.len() + event.key.id.len();
        let events: usize = self.events.iter().map(|event| size_of::<EventLabel>() + text(event)).sum();
        size_of::<Self>() + events + self.route.path.as_str().len() + self.response().1.len()
    }
}

/// A request to a webhook and its result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LoggedRequest {
    /// When it was sent, as an RFC 3339 time.
    pub at: String,
    /// The tenant of its events, or null without tenants.
    pub tenant: Option<String>,
    /// The IDs of its events.
    pub events: Vec<String>,
    /// The type and the aggregate of each of these events, in the same order.
    pub event_details: Vec<LoggedEvent>,
    pub method: String,
    /// The segments that `path` appended to the URL, whose own path may be a secret.
    pub path: String,
    pub result: RequestResult,
    /// Null if there was no response.
    pub status: Option<u16>,
    pub duration_seconds: f64,
    /// The start of the response's body without secrets, or why there was no response.
    pub response: String,
}

/// An event of a request.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub(crate) struct LoggedEvent {
    pub event_type: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
}

impl From<&EventLabel> for LoggedEvent {
    fn from(event: &EventLabel) -> Self {
        Self {
            event_type: event.event_type.to_string(),
            aggregate_type: event.key.kind.to_string(),
            aggregate_id: event.key.id.to_string(),
        }
    }
}

impl From<&Exchange> for LoggedRequest {
    fn from(exchange: &Exchange) -> Self {
        let (status, response) = exchange.response();
        Self {
            at: time::rfc3339(exchange.sent_at),
            tenant: exchange.tenant.as_deref().map(Into::into),
            events: exchange.events.iter().map(|event| event.id.to_string()).collect(),
            event_details: exchange.events.iter().map(LoggedEvent::from).collect(),
            method: exchange.route.method.to_string(),
            path: exchange.route.path.as_str().into(),
            result: exchange.class.into(),
            status,
            duration_seconds: exchange.duration.as_secs_f64(),
            response: response.into(),
        }
    }
}

/// What the response to a request, or its absence, means for the delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RequestResult {
    Delivered,
    /// The endpoint is unreachable, or has answered 429 or 503.
    Outage,
    /// The endpoint refuses an event.
    Rejected,
    /// Either the endpoint or an event is at fault.
    Ambiguous,
    /// The endpoint wants no more events.
    Gone,
}

impl From<ResultClass> for RequestResult {
    fn from(class: ResultClass) -> Self {
        match class {
            ResultClass::Delivered => Self::Delivered,
            ResultClass::Outage => Self::Outage,
            ResultClass::Rejected => Self::Rejected,
            ResultClass::Ambiguous => Self::Ambiguous,
            ResultClass::Gone => Self::Gone,
        }
    }
}

/// Selects requests, which must match all of its conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RequestFilter {
    pub event: Option<String>,
    pub tenant: Option<String>,
    pub only_failed: bool,
    pub limit: usize,
}

impl RequestFilter {
    fn matches(&self, exchange: &Exchange) -> bool {
        self.event.as_ref().is_none_or(|id| exchange.events.iter().any(|event| event.id == *id))
            && self.tenant.as_deref().is_none_or(|name| exchange.tenant.as_deref() == Some(name))
            && !(self.only_failed && exchange.class == ResultClass::Delivered)
    }
}

/// Requests with their numbers, oldest first. The latest one is kept whatever its size.
#[derive(Default)]
struct Ring {
    entries: VecDeque<(u64, Arc<Exchange>)>,
    bytes: usize,
}

impl Ring {
    fn push(&mut self, number: u64, exchange: Arc<Exchange>) {
        self.bytes += exchange.size();
        while let Some((_, oldest)) = self.entries.pop_front_if(|_| self.bytes > limits::REQUEST_LOG_BYTES) {
            self.bytes -= oldest.size();
        }
        self.entries.push_back((number, exchange));
    }
}

#[derive(Default)]
struct Rings {
    count: u64,
    all: Ring,
    failed: Ring,
}

/// The log of one webhook. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct RequestLog(Arc<Mutex<Rings>>);

impl RequestLog {
    pub(crate) fn record(&self, exchange: Exchange) {
        let exchange = Arc::new(exchange);
        let rings = &mut *self.0.lock();
        rings.count += 1;
        if exchange.class != ResultClass::Delivered {
            rings.failed.push(rings.count, exchange.clone());
        }
        rings.all.push(rings.count, exchange);
    }

    /// Returns the matching requests that ended last, newest first.
    pub(crate) fn list(&self, filter: &RequestFilter) -> Vec<LoggedRequest> {
        let kept: BTreeMap<u64, Arc<Exchange>> = {
            let rings = self.0.lock();
            rings.failed.entries.iter().chain(&rings.all.entries).cloned().collect()
        };
        let matching = kept.values().rev().filter(|exchange| filter.matches(exchange));
        matching.take(filter.limit).map(|exchange| LoggedRequest::from(&**exchange)).collect()
    }
}

/// The logs of the configured webhooks, by name. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct RequestLogs(Arc<Mutex<BTreeMap<String, RequestLog>>>);

impl RequestLogs {
    pub(crate) fn get(&self, webhook: &str) -> Option<RequestLog> {
        self.0.lock().get(webhook).cloned()
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }

    pub(crate) fn clear(&self) {
        for log in self.0.lock().values() {
            *log.0.lock() = Rings::default();
        }
    }

    pub(crate) fn replace(&self, logs: BTreeMap<String, RequestLog>) {
        *self.0.lock() = logs;
    }
}

/// Omits the requests, because responses may quote payloads.
impl fmt::Debug for RequestLogs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RequestLogs").field(&self.names()).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_event::AggregateKey;

    fn record(log: &RequestLog, event: &str, status: u16) {
        let result = PostResult::Response { status, retry_after: None, detail: String::new() };
        log.record(Exchange {
            sent_at: 0,
            duration: Duration::ZERO,
            route: Route::default(),
            events: [EventLabel::new(1, event, "order.paid", AggregateKey::new("order", "1"))].into(),
            tenant: Some(status.to_string().into()),
            class: result.class(),
            result,
        });
    }

    fn events(log: &RequestLog, filter: RequestFilter) -> Vec<String> {
        log.list(&RequestFilter { limit: usize::MAX, ..filter }).into_iter().flat_map(|it| it.events).collect()
    }

    #[test]
    fn successes_displace_each_other_but_no_failure() {
        let log = RequestLog::default();
        record(&log, "bad", 422);
        (0..10_000).for_each(|number| record(&log, &number.to_string(), 204));
        let kept = events(&log, RequestFilter::default());
        assert!((1_000..5_000).contains(&kept.len()), "{}", kept.len());
        assert_eq!([&kept[0], &kept[1], &kept[kept.len() - 1]], ["9999", "9998", "bad"]);

        let huge = "x".repeat(2 * limits::REQUEST_LOG_BYTES);
        record(&log, &huge, 204);
        assert!(events(&log, RequestFilter::default()) == [&huge, "bad"]);
    }

    #[test]
    fn filter_selects_by_event_tenant_and_result() {
        let log = RequestLog::default();
        [("a", 500), ("b", 204), ("a", 200)].into_iter().for_each(|(event, status)| record(&log, event, status));
        assert_eq!(events(&log, RequestFilter { event: Some("a".into()), ..RequestFilter::default() }), ["a", "a"]);
        assert_eq!(events(&log, RequestFilter { tenant: Some("204".into()), ..RequestFilter::default() }), ["b"]);
        assert_eq!(events(&log, RequestFilter { only_failed: true, ..RequestFilter::default() }), ["a"]);
        assert_eq!(log.list(&RequestFilter { limit: 1, ..RequestFilter::default() })[0].status, Some(200));
    }
}
