//! The consumer's HTTP deliveries: starts them and buffers their results for the writer.
//!
//! Only the oldest waiting event of an aggregate is eligible for delivery, so events of different aggregates can be
//! delivered concurrently without reordering. An event's row stays in the database until its result is committed, so it
//! is delivered again after a crash. No transaction is open during a request.

use std::sync::Arc;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{ConsumerMsg, ConsumerState};
use crate::database::actor_tasks::{input_task, spawn_input};
use crate::database::pool::Store;
use crate::inbox::delivery_client::DeliveryClient;
use outboxd_event::inbound::identity::identify;
use outboxd_event::{Millis, quote, time};
use outboxd_inbox::apply::retries::{self, CompletedDelivery, DeliveryOutcome};
use outboxd_inbox::consumer::ConsumerInput;
use outboxd_inbox::consumer::endpoint::{DeliveryResult, EndpointState};
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_inbox::rules::fingerprint::Fingerprint;
use outboxd_store::sqlite::error::{Result, chain};

/// How many results may wait for the writer before new deliveries are suspended.
const MAX_UNRECORDED: usize = 64;

/// The outcome of trying to deliver one row.
#[derive(Debug)]
pub enum DeliveryAttempt {
    /// The row's event, unless it could not be read, and the result.
    Sent(Option<Fingerprint>, DeliveryResult),
    /// The row's event no longer has an HTTP handler.
    NoHttpHandler(Option<Fingerprint>),
    /// The row is gone, or is no longer eligible for delivery.
    NotPending,
}

/// The HTTP delivery state of one consumer.
#[derive(Default)]
pub(super) struct HttpDeliveries {
    client: DeliveryClient,
    endpoint: EndpointState,
    outage_since: Millis,
    /// Whether the database may have eligible rows that no commit of the consumer has reported.
    has_more: bool,
    is_reading: bool,
    /// Dropping the consumer aborts these requests.
    tasks: JoinSet<()>,
    /// When the timer that ends the current backoff fires.
    wake_at: Option<Instant>,
    /// Whether the log has said that a replay waits for a request, and no request has ended since.
    has_reported_replay: bool,
    /// Set during shutdown, when no new delivery starts. Notified once all results are committed.
    drained: Option<Arc<Notify>>,
}

impl HttpDeliveries {
    /// Notes that the database has events to deliver.
    pub(super) fn expect_more(&mut self) {
        self.has_more = true;
    }

    /// Aborts all deliveries, after another daemon has become the leader.
    pub(super) fn reset(&mut self) {
        (self.tasks, self.endpoint) = Default::default();
        self.has_more = true;
    }

    /// Stops starting deliveries. The returned `Notify` fires when the last result is committed.
    pub(super) fn start_draining(&mut self) -> Arc<Notify> {
        self.drained.get_or_insert_default().clone()
    }

    fn is_draining(&self) -> bool {
        self.drained.is_some()
    }

    /// Returns why some events are to be sent again, if that is for failures that did not count.
    pub(super) fn retry_reason(&self) -> Option<&str> {
        self.endpoint.retry_reason()
    }

    /// Describes the application's current outage, if there is one.
    pub(super) fn problem(&self) -> Option<String> {
        let reason = self.endpoint.outage_reason()?;
        Some(format!("the application has not accepted events since {}: {reason}", time::rfc3339(self.outage_since)))
    }
}

impl ConsumerState {
    pub(super) fn notify_if_drained(&self) {
        if let Some(ending) = &self.http.drained
            && self.http.endpoint.is_idle()
            && self.machine.unrecorded_deliveries().is_empty()
        {
            ending.notify_one();
        }
    }

    /// Returns the rows whose requests have begun, and whose results are not committed.
    pub(super) fn posted_rows(&self) -> Vec<i64> {
        let unrecorded = self.machine.unrecorded_deliveries().iter().map(|delivery| delivery.id);
        self.http.endpoint.in_flight().chain(unrecorded).collect()
    }

    pub(super) fn report_waiting_replay(&mut self) {
        if !std::mem::replace(&mut self.http.has_reported_replay, true) {
            let durable = &self.args.inbox.settings.durable;
            tracing::info!(durable, "inbox: the replay waits for an HTTP request of a selected aggregate");
        }
    }

    /// Starts as many deliveries as the limits allow.
    pub(super) fn start_deliveries(&mut self) {
        let posts = &mut self.http;
        if self.subscription.is_none() || posts.is_draining() {
            return;
        }
        while posts.tasks.try_join_next().is_some() {}
        let now = Instant::now();
        let std_now = now.into_std();
        while self.machine.unrecorded_deliveries().len() < MAX_UNRECORDED
            && let Some(id) = self.http.endpoint.start_next(std_now)
        {
            self.spawn_delivery(id);
        }
        let posts = &self.http;
        if posts.endpoint.wants_events() && posts.has_more && !posts.is_reading {
            self.prefetch();
        }
        let next = self.http.endpoint.next_deadline(std_now).map(Instant::from_std);
        if let Some(next) = next
            && self.http.wake_at != Some(next)
        {
            self.http.wake_at = Some(next);
            self.myself.send_after(next - now, || ConsumerMsg::Wake);
        }
    }

    fn prefetch(&mut self) {
        self.http.is_reading = true;
        self.http.has_more = false;
        let store = self.args.context.store.clone();
        let inbox = Arc::clone(&self.args.inbox);
        let read = async move { store.read(move |conn| retries::awaiting_delivery(conn, &inbox)).await };
        spawn_input(&self.myself, read, ConsumerMsg::Prefetched);
    }

    pub(super) fn on_prefetched(&mut self, result: Result<Vec<i64>>) {
        self.http.is_reading = false;
        match result {
            Ok(ids) => self.offer_deliveries(ids),
            // The next recount sets `has_more` again.
            Err(error) => tracing::warn!(error = chain(&error), "inbox: cannot read the events awaiting HTTP delivery"),
        }
    }

    /// Queues the rows whose results are not waiting for the writer.
    pub(super) fn offer_deliveries(&mut self, ids: Vec<i64>) {
        let completed = self.machine.unrecorded_deliveries();
        let is_completed = |id: &i64| completed.iter().any(|posted| posted.id == *id);
        self.http.endpoint.offer(ids.into_iter().filter(|id| !is_completed(id)));
    }

    fn spawn_delivery(&mut self, id: i64) {
        let store = self.args.context.store.clone();
        let client = self.http.client.clone();
        let inbox = Arc::clone(&self.args.inbox);
        let now = self.args.context.clock.now();
        let delivery = async move { deliver(&store, &inbox, &client, id, now).await };
        let to_message = move |attempt| ConsumerMsg::DeliveryFinished(id, attempt);
        self.http.tasks.spawn(input_task(self.myself.clone(), delivery, to_message));
    }

    /// Handles the outcome of a delivery.
    pub(super) fn on_delivery_finished(&mut self, id: i64, attempt: DeliveryAttempt) {
        if !self.http.endpoint.is_in_flight(id) {
            // The delivery started before this daemon lost leadership.
            return;
        }
        self.http.has_reported_replay = false;
        let (event, outcome) = match attempt {
            DeliveryAttempt::NotPending => return self.http.endpoint.cancel(id),
            DeliveryAttempt::NoHttpHandler(event) => {
                self.http.endpoint.cancel(id);
                (event, DeliveryOutcome::NoHandler)
            }
            DeliveryAttempt::Sent(event, response) => {
                let was_unavailable = self.http.endpoint.outage_reason().is_some();
                let result = self.http.endpoint.record_result(id, response, Instant::now().into_std());
                self.report_endpoint_state(was_unavailable);
                let Some(result) = result else { return };
                (event, result.into())
            }
        };
        self.step(ConsumerInput::Delivered(CompletedDelivery { id, event, outcome }));
    }

    fn report_endpoint_state(&mut self, was_unavailable: bool) {
        let durable = &self.args.inbox.settings.durable;
        match self.http.endpoint.outage_reason() {
            Some(reason) if !was_unavailable => {
                tracing::warn!(
                    durable,
                    reason = &*quote::hide(reason),
                    "inbox: the application is unavailable; events wait without using up attempts"
                );
                self.http.outage_since = self.args.context.clock.now();
            }
            None if was_unavailable => tracing::info!(durable, "inbox: the application accepts events again"),
            Some(_) | None => {}
        }
        self.update_status();
    }
}

/// Reads a waiting event and posts it to the application.
async fn deliver(store: &Store, inbox: &Arc<Inbox>, client: &DeliveryClient, id: i64, now: Millis) -> DeliveryAttempt {
    let owner = Arc::clone(inbox);
    let (message, failures) = match store.read(move |conn| retries::message_to_deliver(conn, &owner, id)).await {
        Ok(Some(row)) => row,
        Ok(None) => return DeliveryAttempt::NotPending,
        Err(error) => {
            return DeliveryAttempt::Sent(None, DeliveryResult::Unavailable { reason: chain(&error), pause: None });
        }
    };
    let Ok(event) = identify(&message) else { return DeliveryAttempt::NoHttpHandler(None) };
    let fingerprint = Some(Fingerprint::of(&event));
    match inbox.http_target(&event.event_type) {
        Some(target) => DeliveryAttempt::Sent(fingerprint, client.post(target, &message, &event, failures, now).await),
        None => DeliveryAttempt::NoHttpHandler(fingerprint),
    }
}
