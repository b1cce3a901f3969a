//! The model of an endpoint: what it does with a request, and what the HTTP client reports.

use std::time::Duration;

use outboxd_event::{Millis, Seq};
use outboxd_relay::webhook::types::{PostResult, WebhookRequest};
use serde_json::{Deserializer, Value};

use super::super::rng::Rng;

/// The time after which the HTTP client gives up on a request.
pub(crate) const TIMEOUT: Millis = 3_000;

/// The `delivered_statuses` and `rejected_statuses` of the webhooks. With the first, the endpoint says that it already has
/// an event, and processes no other event of the request.
pub(crate) const DELIVERED_STATUS: u16 = 409;
pub(crate) const REJECTED_STATUS: u16 = 406;

/// Returns the events in the body of a request, which is one payload, an array of them, or one per line.
pub(crate) fn events_in(request: &WebhookRequest) -> Vec<Seq> {
    let documents = Deserializer::from_slice(&request.body).into_iter().map(|document| document.expect("JSON"));
    let payloads = documents.flat_map(|document| match document {
        Value::Array(items) => items,
        single => vec![single],
    });
    payloads.map(|payload| payload["seq"].as_i64().expect("a payload of the simulation")).collect()
}

/// A way in which an endpoint fails a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Misbehavior {
    /// The connection is refused.
    Refuses,
    /// The response has this status, and the event is not processed.
    Responds(u16),
    /// Like [`Self::Responds`], with `Retry-After`.
    AsksToWait(u16, Millis),
    /// The request is never processed or answered.
    Hangs,
    /// The event is processed, but the connection closes before the response.
    LosesResponse,
    /// The event is processed after the client has given up.
    ProcessesLate,
}

/// What becomes of a request. Times are relative to its start.
#[derive(Debug)]
pub(crate) struct Exchange {
    /// When the endpoint processes the event, if it does.
    pub(crate) processed_after: Option<Millis>,
    pub(crate) result_after: Millis,
    pub(crate) result: PostResult,
}

/// The endpoint of one webhook.
#[derive(Debug, Default)]
pub(crate) struct Receiver {
    /// The longest time that a healthy request takes.
    pub(crate) latency: Millis,
    /// What happens to every request until the given time.
    pub(crate) outage: Option<(Misbehavior, Millis)>,
    /// What happens to the next requests, one each.
    pub(crate) next: Vec<Misbehavior>,
    /// A request with more events than this takes too long for a proxy, which responds with 504.
    pub(crate) max_events: Option<usize>,
}

impl Receiver {
    /// Decides the result of a request that starts now. `poison` is how the endpoint fails one of its events.
    pub(crate) fn handle(&mut self, poison: Option<Misbehavior>, now: Millis, rng: &mut Rng) -> Exchange {
        let outage = self.outage.filter(|(_, until)| now < *until).map(|(misbehavior, _)| misbehavior);
        let arrival = rng.between(0, self.latency / 2);
        let reply = arrival + rng.between(1, self.latency / 2 + 1);
        let response = |status, retry_after: Option<Millis>| PostResult::Response {
            status,
            retry_after: retry_after.map(|wait| Duration::from_millis(wait.unsigned_abs())),
            detail: String::new(),
        };
        let timed_out = || PostResult::NoResponse("timed out".into());
        let (processed_after, result_after, result) = match outage.or(poison).or_else(|| self.next.pop()) {
            None => (Some(arrival), reply, response(rng.pick(&[200, 202, 204]), None)),
            Some(Misbehavior::Refuses) => (None, arrival, PostResult::NotSent("connection refused".into())),
            Some(Misbehavior::Responds(status)) => (None, reply, response(status, None)),
            Some(Misbehavior::AsksToWait(status, wait)) => (None, reply, response(status, Some(wait))),
            Some(Misbehavior::Hangs) => (None, TIMEOUT, timed_out()),
            Some(Misbehavior::LosesResponse) => (Some(arrival), reply, PostResult::NoResponse("closed".into())),
            Some(Misbehavior::ProcessesLate) => (Some(TIMEOUT + rng.between(1, 2_000)), TIMEOUT, timed_out()),
        };
        Exchange { processed_after, result_after, result }
    }
}
