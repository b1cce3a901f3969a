//! The task that grants the tenants their turns at the webhook endpoints and reports which destinations are down.
//!
//! [`SharedEndpoint`] makes the decisions. The mailbox is bounded by the senders: each open tenant has at most
//! `concurrency` requests per webhook.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::ports::{Clock, ConnectionState};
use crate::telemetry::shared_status::SharedDatabaseStatus;
use outboxd_event::Millis;
use outboxd_event::text::sanitize_reason;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::sharing::{SharedEndpoint, Turn, TurnRequest};
use outboxd_relay::webhook::types::{PostResult, ResultClass};
use outboxd_tenants::types::Task;

type Mailbox = mpsc::UnboundedSender<Message>;

pub(super) enum Message {
    Configure(Vec<WebhookSettings>),
    /// Ends the delay that the endpoint of this webhook has asked for.
    Resume(Arc<str>),
    /// Asks for a turn. Dropping the receiver of `reply` withdraws the request.
    Ask {
        webhook: Arc<str>,
        request: TurnRequest,
        reply: oneshot::Sender<Permit>,
        dispatcher: Mailbox,
    },
    Finished {
        webhook: Arc<str>,
        turn: Turn,
        result: Option<PostResult>,
    },
}

/// A turn that has been granted. Dropping it ends the turn.
pub(super) struct Permit {
    webhook: Arc<str>,
    turn: Option<Turn>,
    result: Option<PostResult>,
    dispatcher: Mailbox,
}

impl Permit {
    pub(super) fn finish(mut self, result: &PostResult) {
        self.result = Some(result.clone());
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(turn) = self.turn.take() {
            let webhook = self.webhook.clone();
            let result = self.result.take();
            let _ = self.dispatcher.send(Message::Finished { webhook, turn, result });
        }
    }
}

pub(super) struct Dispatcher {
    endpoints: BTreeMap<Arc<str>, SharedEndpoint<(oneshot::Sender<Permit>, Mailbox)>>,
    /// `None` without a broker.
    connection: Option<watch::Receiver<ConnectionState>>,
    unavailable: watch::Sender<BTreeSet<Task>>,
    status: SharedDatabaseStatus,
    clock: Arc<dyn Clock>,
    started_at: Instant,
}

impl Dispatcher {
    /// Starts the task, which ends when nobody can send to it. Returns its mailbox and the unavailable tasks.
    pub(super) fn spawn(
        connection: Option<watch::Receiver<ConnectionState>>,
        status: SharedDatabaseStatus,
        clock: Arc<dyn Clock>,
    ) -> (Mailbox, watch::Receiver<BTreeSet<Task>>) {
        let (mailbox, messages) = mpsc::unbounded_channel();
        let (unavailable, receiver) = watch::channel(BTreeSet::new());
        let mut this =
            Self { endpoints: BTreeMap::new(), connection, unavailable, status, clock, started_at: Instant::now() };
        this.advance();
        tokio::spawn(this.run(messages));
        (mailbox, receiver)
    }

    async fn run(mut self, mut messages: mpsc::UnboundedReceiver<Message>) {
        loop {
            let wake_at = self.advance();
            let connection_changed = async { self.connection.as_mut()?.changed().await.ok() };
            tokio::select! {
                message = messages.recv() => match message {
                    Some(message) => self.handle(message),
                    None => return,
                },
                Some(()) = connection_changed => {}
                () = tokio::time::sleep_until(wake_at.unwrap_or(self.started_at)), if wake_at.is_some() => {}
            }
        }
    }

    fn monotonic(&self) -> Millis {
        self.started_at.elapsed().as_millis().try_into().unwrap_or(Millis::MAX / 4)
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Configure(webhooks) => self.configure(webhooks),
            Message::Resume(webhook) => {
                if let Some(endpoint) = self.endpoints.get_mut(&webhook) {
                    endpoint.resume();
                    self.record_retry_after(&webhook, None);
                }
            }
            Message::Ask { webhook, request, reply, dispatcher } => {
                if let Some(endpoint) = self.endpoints.get_mut(&webhook) {
                    endpoint.enqueue(request, (reply, dispatcher));
                }
            }
            Message::Finished { webhook, turn, result } => {
                let now = self.monotonic();
                let Some(endpoint) = self.endpoints.get_mut(&webhook) else { return };
                let method = turn.method();
                endpoint.finish(turn, result.as_ref(), now, rand::random());
                let outage_since = endpoint.outage_since(now);
                let retry_after = endpoint.retry_after(now);
                let clock_offset = self.clock.now() - now;
                if let Some(result) = result {
                    let class = endpoint.settings().classify(method, &result);
                    self.record_retry_after(&webhook, retry_after.map(|until| until + clock_offset));
                    self.record(&webhook, &result, class, outage_since.map(|since| since + clock_offset));
                }
            }
        }
    }

    fn configure(&mut self, webhooks: Vec<WebhookSettings>) {
        let mut previous = std::mem::take(&mut self.endpoints);
        for settings in webhooks {
            let name = Arc::from(settings.name.as_str());
            let mut endpoint = previous.remove(&name).unwrap_or_else(|| SharedEndpoint::new(settings.clone()));
            endpoint.reconfigure(settings);
            self.endpoints.insert(name, endpoint);
        }
        self.status.update(|status| {
            status.webhooks.retain(|name, _| self.endpoints.contains_key(name.as_str()));
            for name in self.endpoints.keys() {
                status.webhooks.entry(name.to_string()).or_default().retry_after = None;
            }
        });
    }

    fn record_retry_after(&self, webhook: &str, until: Option<Millis>) {
        self.status.update(|status| status.webhooks.get_mut(webhook).map(|live| live.retry_after = until));
    }

    /// Updates the status with a result, and logs the start and the end of an outage.
    fn record(&self, webhook: &str, result: &PostResult, class: ResultClass, outage_since: Option<Millis>) {
        let is_outage = outage_since.is_some();
        let now = self.clock.now();
        let reason = sanitize_reason(&result.describe());
        let was_outage = self.status.update(|status| {
            let live = status.webhooks.get_mut(webhook)?;
            let before = live.outage.take();
            let was_outage = before.is_some();
            live.last_response = Some((now, reason.clone()));
            if class == ResultClass::Delivered {
                live.outage = if is_outage { before } else { None };
            } else {
                live.last_error = Some((now, reason.clone()));
                live.outage = outage_since.map(|since| (before.map_or(since, |(since, _)| since), reason.clone()));
            }
            Some(was_outage)
        });
        match (was_outage, is_outage) {
            (Some(false), true) => {
                let reason = sanitize_reason(&result.summary());
                tracing::warn!(webhook, reason, "the webhook is unavailable for all tenants; the events are kept");
            }
            (Some(true), false) => tracing::info!(webhook, "the webhook is available again"),
            _ => {}
        }
    }

    /// Grants the turns that are due and updates the unavailable tasks. Returns when to do so again.
    fn advance(&mut self) -> Option<Instant> {
        let now = self.monotonic();
        let is_down = self.connection.as_mut().is_some_and(|state| state.borrow_and_update().capabilities().is_none());
        let mut unavailable = BTreeSet::new();
        if is_down {
            unavailable.insert(Task::Publish);
        }
        for (name, endpoint) in &mut self.endpoints {
            endpoint.retain(|(reply, _)| !reply.is_closed());
            while let Some((turn, (reply, dispatcher))) = endpoint.next_turn(now) {
                let _ = reply.send(Permit { webhook: name.clone(), turn: Some(turn), result: None, dispatcher });
            }
            if !endpoint.is_available(now) {
                unavailable.insert(Task::Deliver(name.clone()));
            }
        }
        if *self.unavailable.borrow() != unavailable {
            self.unavailable.send_replace(unavailable);
        }
        let next = self.endpoints.values().filter_map(|endpoint| endpoint.next_change(now)).min()?;
        Some(self.started_at + Duration::from_millis(next.unsigned_abs()))
    }
}
