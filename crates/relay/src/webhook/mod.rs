//! Delivery of events to HTTP endpoints: at least once, in order per aggregate, and concurrently across aggregates.
//!
//! Each webhook has a position in `outboxd_webhooks`, which is a `seq` of the outbox. Events that the position has
//! passed without finishing them have a row in `outboxd_webhook_deliveries`. A healthy webhook therefore costs the
//! application's INSERT nothing, and the daemon one small write per batch.
//!
//! [`state_machine`] makes the decisions, with the events in `window` and the endpoint's state in `health` and
//! `throttle`. [`read`] and [`write`](mod@write) are the jobs that it asks for, and [`request`] turns an event into a
//! request, which [`batch`] may join with others. [`sharing`] coordinates the state machines of tenants that post to one
//! endpoint.
//!
//! # Invariants
//!
//! - W1: Every matching event up to the position was delivered, was discarded, or has a delivery row. A new
//!   webhook is owed only the events that were pending, and sends nothing until those have their rows.
//! - W2: An event is sent only after the delivery of its predecessor has been recorded, so a crash can repeat only the
//!   last event of an aggregate.
//! - W3: Attempts grow only through results that are specific to the event.
//! - W4: A write without the current epoch changes nothing, and a replaced leader stops sending before its successor
//!   starts.
//! - W5: No event is sent before its scheduled time, or before its commit is on disk.
//! - W6: Without a stream, `outbox_events.status` summarizes the webhooks.
//! - W7: While the endpoint responds, an untried event that is first in its aggregate waits only for probes of the
//!   untried aggregates between it and the nearer end of the backlog, and for as many from the other end. A success
//!   among the oldest events ends that alternation, until they have failed for a second again.
//! - W8: A batch has at most one event per aggregate, and only a 2xx delivers it. Its failure costs no attempt.
//! - W9: Every finished event has a true [outcome](store::outcomes). It is `delivered` only if the endpoint accepted it.

pub mod batch;
pub mod deliveries;
pub mod event_state;
pub mod expression;
pub mod fence;
pub mod headers;
mod health;
pub mod members;
pub mod operations;
mod order;
pub mod read;
pub mod removal;
pub mod request;
pub mod route;
pub mod settings;
pub mod sharing;
pub mod state_machine;
pub mod store;
pub mod summary;
pub mod sweep;
mod throttle;
pub mod types;
mod window;
pub mod write;
