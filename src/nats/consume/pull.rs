//! The pull loop: requests messages, passes them to the inbox in batches, and acks them.
//!
//! The inbox holds at most two batches, and at most three more are collected or requested, plus what covers a long
//! round trip. Progress acks prevent the redelivery of slow batches. After two missed heartbeats, the session checks that
//! the consumer still exists.
//!
//! A session that receives nothing polls the consumer's state every few seconds, because the server does not notify
//! clients of a pause, or of the backlog that grows behind a full inbox.
//! After a quiet minute it polls once a minute, to spare a metered link.
//! While a large message arrives, it neither polls nor pulls, and no timeout runs.
//! After a rejected request it reads the consumer's limits again, and ends if they do not explain the rejection.

mod heartbeats;
mod replay;
mod requests;
mod window;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Event, HeaderMap, Message, Subject, Subscriber};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, MissedTickBehavior};

use crate::limits;
use crate::nats::api::RequestError;
use crate::nats::connect::ClientEvents;
use crate::nats::consume::ConsumeContext;
use crate::nats::consume::batch_size::BatchSize;
use crate::nats::consume::batches::BatchBuffer;
use crate::nats::consume::durable::DurableConsumer;
use crate::nats::consume::plan::{ConsumerInfo, resume_advice};
use crate::nats::consume::session::{LOST_BATCH, SessionHistory, SessionStart};
use crate::nats::permissions::PermissionError;
use crate::nats::reconnect::SessionEnd;
use crate::nats::timers::{
    ACK_CONFIRM_TIMEOUT, CONSUMER_POLL_INTERVAL, LATE_RESPONSE, MAX_PULL_TICK, MIN_PULL_TICK, PULL_SILENCE_TIMEOUT,
    QUIET_POLL_INTERVAL, SECOND_POLL_DELAY, SEND_TIMEOUT,
};
use crate::ports::Delivery;
use crate::telemetry::shared_status::ConsumerState;
use heartbeats::OverdueDelivery;
use outboxd_event::jetstream::inbound::{InboundHeaders, InboundMessage};
use outboxd_event::link;
use outboxd_inbox::consumer::deliveries;
use outboxd_inbox::types::AckAction;
use requests::{PullRequests, Remainder};
use window::PullWindow;

/// This many consecutive failed checks end the session. A check without any response ends it at once.
const MAX_FAILED_CHECKS: u32 = 2;

/// Tracks whether the server is still responding.
struct Liveness {
    last_received: Instant,
    last_delivered: Instant,
    overdue: OverdueDelivery,
    /// Failed checks since `last_received`.
    failed_checks: u32,
    /// The server's last error, formatted as a suffix for our own message.
    last_error: String,
}

/// The state of the pull loop on one connection.
pub(super) struct PullSession<'a> {
    context: &'a ConsumeContext,
    durable: DurableConsumer,
    ready: SessionStart,
    events: ClientEvents,
    inbox: String,
    messages: Subscriber,
    requests: PullRequests,
    liveness: Liveness,
    batches: BatchBuffer,
    batch_size: BatchSize,
    /// When the inbox began its current batch.
    batch_started: Instant,
    /// The timestamp of the last message that was passed to the inbox.
    last_stored_at: Option<i64>,
    /// The batch ID and deadline of each ack that the server has not confirmed yet.
    confirmations: VecDeque<(u64, Instant)>,
    /// The messages that this session has yet to receive, as of the last delivery or poll.
    undelivered: Option<u64>,
    /// The lag that the status shows.
    shown_lag: Option<u64>,
    /// Whether the status shows the inbox as connected.
    flows: bool,
    paused: bool,
    next_poll: Instant,
    last_poll: Instant,
    /// When the session last had a message to work on, or else its start.
    last_busy: Instant,
    /// The server's reason for rejecting a request that was within the known limits.
    rejection: Option<String>,
    /// A message may have taken so long to arrive that the server is due to redeliver it. A request that precedes its
    /// ack would download it again.
    pulls_after_ack: bool,
}

type StepResult = Result<(), SessionEnd>;

fn lost(reason: impl Into<String>) -> SessionEnd {
    SessionEnd::Lost { reason: reason.into() }
}

/// Ends the session because this session has not received a delivery. No later message may be applied before it.
fn missed_delivery() -> SessionEnd {
    lost("a delivery was lost or went to another client; resuming at the recorded position")
}

/// Ends the session because a pull request was rejected. The next session starts after a backoff.
fn rejected(description: &str) -> SessionEnd {
    SessionEnd::Failed { rejected: true, reason: format!("the server rejects pull requests: {description}") }
}

/// Ends the session because the client's task has exited.
fn disconnected(history: &SessionHistory) -> SessionEnd {
    lost(format!("the connection was lost{}", history.direct_read_error))
}

impl<'a> PullSession<'a> {
    pub(super) async fn start(
        context: &'a ConsumeContext,
        durable: DurableConsumer,
        ready: SessionStart,
        events: ClientEvents,
    ) -> Result<Self, SessionEnd> {
        let client = &durable.api.client;
        let inbox = client.new_inbox();
        let messages = client.subscribe(format!("{inbox}.>")).await.map_err(|e| lost(e.to_string()))?;
        let now = Instant::now();
        let max_bytes = limits::INBOX_BATCH_BYTES.max(client.max_payload().saturating_mul(2));
        let window = PullWindow::new(2 * max_bytes, ready.message_size, ready.round_trip, ready.undelivered);
        let requests = PullRequests::new(ready.limits, max_bytes, window, now);
        Ok(Self {
            context,
            durable,
            ready,
            events,
            inbox,
            messages,
            requests,
            liveness: Liveness {
                last_received: now,
                last_delivered: now,
                overdue: OverdueDelivery::default(),
                failed_checks: 0,
                last_error: String::new(),
            },
            batches: BatchBuffer::new(),
            batch_size: BatchSize::new(context.settings.inbox.batch),
            batch_started: now,
            last_stored_at: None,
            confirmations: VecDeque::new(),
            undelivered: None,
            shown_lag: None,
            flows: false,
            paused: false,
            next_poll: now + SECOND_POLL_DELAY,
            last_poll: now,
            last_busy: now,
            rejection: None,
            pulls_after_ack: false,
        })
    }

    /// Pulls until the session ends. Returns `Ok` if it was asked to stop.
    pub(super) async fn run(&mut self, history: &mut SessionHistory) -> StepResult {
        let mut tick = tokio::time::interval(self.tick_interval());
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.pull().await?;
        self.poll(history).await?;
        loop {
            self.handle_rejection().await?;
            if self.ready.deliveries.skipped {
                // Keep the link busy during the round trip of `verify_consumer_identity`.
                self.pull().await?;
            }
            self.deliver_batches().await?;
            self.show_lag();
            // Read this before pulling, so that a delay that ends in between still wakes the loop.
            let not_before = self.requests.not_before();
            let is_delayed = not_before > Instant::now();
            self.pull().await?;
            tokio::select! {
                biased;
                () = self.context.stop.cancelled() => return self.drain(history).await,
                () = self.context.changed() => return self.restart(history).await,
                () = self.context.check_replay.notified() => self.follow_replay(history).await?,
                (batch_id, dispositions) = self.batches.next_result() => self.on_batch_result(batch_id, dispositions, history).await?,
                message = self.messages.next() => {
                    let Some(message) = message else { return Err(disconnected(history)) };
                    self.on_message(message)?;
                    self.drain_messages()?;
                }
                event = self.events.receiver.recv() => self.on_event(event, history)?,
                _ = tick.tick() => self.on_tick(history).await?,
                () = tokio::time::sleep_until(not_before), if is_delayed => {}
            }
        }
    }

    /// Ends the session in order, so that the next one starts at once.
    async fn restart(&mut self, history: &mut SessionHistory) -> StepResult {
        self.drain(history).await?;
        Err(SessionEnd::Reconnect)
    }

    /// Requests the consumer's state. Returns `None` if the session is asked to stop first.
    async fn consumer_info(&self) -> Option<Result<Option<ConsumerInfo>, RequestError>> {
        let api = &self.durable.api;
        // The response may be behind a large message, of which a leaf node passes on nothing until it is complete.
        let is_hidden = self.ready.is_remote && self.requests.may_deliver_large_message();
        api.link.set_hidden_until(is_hidden.then(|| Instant::now() + link::longest_transit(api.client.max_payload())));
        let mut request = pin!(self.context.stop.run_until_cancelled(self.durable.info()));
        let info = loop {
            match tokio::time::timeout(MAX_PULL_TICK, &mut request).await {
                Ok(info) => break info,
                Err(_) if api.link.is_receiving(Instant::now()) => self.report_download(),
                Err(_) => {}
            }
        };
        api.link.set_hidden_until(None);
        info
    }

    /// Shows an inbox as connected while its first message arrives, unless that has failed before.
    fn report_download(&self) {
        if !self.flows && !self.paused && !self.ready.was_download_interrupted {
            self.context.report_state(ConsumerState::Pulling, "");
        }
    }

    /// Reads the consumer's state. Other persistent failures than a silent server are detected as missing heartbeats.
    async fn poll(&mut self, history: &SessionHistory) -> StepResult {
        self.last_poll = Instant::now();
        let consumer = match self.consumer_info().await {
            Some(Ok(Some(consumer))) => consumer,
            Some(Err(error @ RequestError::Timeout { .. })) => return Err(lost(error.to_string())),
            Some(Ok(None) | Err(_)) | None => return Ok(()),
        };
        self.observe(&consumer);
        self.undelivered = Some(consumer.num_pending + self.awaiting_redelivery(&consumer));
        // The inbox counts as connected once the server has accepted a request, as shown by a message, a heartbeat or
        // `num_waiting`. Ignore `num_waiting` if an unparsable message may be breaking every connection.
        if history.direct_read_error.is_empty() && consumer.num_waiting > 0 {
            self.flows();
        }
        // The response may have waited behind a large message, which decides whether to pull.
        self.drain_messages()
    }

    /// Returns how many of the consumer's unacknowledged messages this session does not have.
    fn awaiting_redelivery(&self, consumer: &ConsumerInfo) -> u64 {
        // The server may not have counted the latest acks yet.
        if !self.confirmations.is_empty() {
            return 0;
        }
        consumer.num_ack_pending.saturating_sub(self.batches.unacked() as u64)
    }

    fn show_lag(&mut self) {
        let lag = self.undelivered.map(|undelivered| undelivered + self.batches.unacked() as u64);
        if std::mem::replace(&mut self.shown_lag, lag) != lag {
            self.context.report_lag(lag);
        }
    }

    fn flows(&mut self) {
        if !self.paused && !std::mem::replace(&mut self.flows, true) {
            self.context.report_state(ConsumerState::Pulling, "");
        }
    }

    /// Applies the consumer's current limits and pause. Returns whether the limits have changed.
    fn observe(&mut self, consumer: &ConsumerInfo) -> bool {
        let inbox = &self.context.settings.inbox;
        let was_paused = std::mem::replace(&mut self.paused, consumer.paused);
        if let Some(until) = consumer.paused_until() {
            self.flows = false;
            self.context.report_state(
                ConsumerState::Failing,
                &format!("the consumer is paused until {until}; {}", resume_advice(inbox)),
            );
        } else if was_paused {
            self.flows();
        }
        let changed = self.requests.set_limits(consumer.config.pull_limits);
        if changed {
            let limits = consumer.config.limits().join(", ");
            tracing::info!(durable = inbox.durable, limits, "inbox: the consumer's limits have changed");
        }
        changed
    }

    /// After a rejected request, continues under the consumer's new limits or ends the session.
    async fn handle_rejection(&mut self) -> StepResult {
        let Some(description) = self.rejection.take() else { return Ok(()) };
        let Some(info) = self.consumer_info().await else { return Ok(()) };
        match info {
            Ok(Some(consumer)) if self.observe(&consumer) => Ok(()),
            Ok(Some(_)) => Err(rejected(&description)),
            Ok(None) => Err(lost("the consumer was deleted")),
            Err(error) => Err(lost(error.to_string())),
        }
    }

    /// Returns the timer interval. A short `ack_wait` needs frequent progress acks.
    fn tick_interval(&self) -> Duration {
        MAX_PULL_TICK.min(self.context.settings.inbox.ack_wait / 6).max(MIN_PULL_TICK)
    }

    /// Handles the messages that have already arrived, up to a full batch.
    fn drain_messages(&mut self) -> StepResult {
        while self.batches.collected() < self.batch_size.get()
            && let Some(Some(message)) = self.messages.next().now_or_never()
        {
            self.on_message(message)?;
        }
        Ok(())
    }

    fn on_message(&mut self, mut message: Message) -> StepResult {
        let now = Instant::now();
        self.liveness.last_received = now;
        self.liveness.failed_checks = 0;
        // Identify deliveries by their reply subject, because a publisher can put any status into a message.
        let reply = message.reply.take();
        let metadata = reply.as_ref().and_then(|reply| deliveries::parse(reply));
        let (Some(metadata), Some(reply)) = (metadata, reply) else { return self.on_status(&message, now) };
        let silence = now - std::mem::replace(&mut self.liveness.last_delivered, now);
        if message.length > link::INITIAL_BYTES {
            self.on_large_message(metadata.stream_seq, silence, now);
        }
        self.paused = false;
        self.next_poll = now + CONSUMER_POLL_INTERVAL;
        self.flows();
        self.requests.on_delivered(message.length, metadata.pending, now);
        if !self.ready.deliveries.advance(metadata) {
            return Err(missed_delivery());
        }
        self.undelivered = Some(metadata.pending);
        let inbound = InboundMessage {
            stream_seq: metadata.stream_seq,
            stored_at: metadata.stored_at,
            subject: message.subject.as_str().to_owned(),
            headers: convert_headers(message.headers.as_ref()),
            payload: message.payload,
            unreadable: None,
        };
        self.batches.push(inbound, reply, now);
        Ok(())
    }

    /// Avoids downloading a large message again. `silence` is the time since the previous delivery.
    fn on_large_message(&mut self, stream_seq: u64, silence: Duration, now: Instant) {
        self.pulls_after_ack |= silence > self.progress_interval();
        if self.durable.api.link.has_moved_within(LATE_RESPONSE, now) {
            self.ready.failed_reads.record_slow_message(stream_seq, now.into_std());
        }
    }

    /// Handles the server's replies to pull requests and acks.
    fn on_status(&mut self, message: &Message, now: Instant) -> StepResult {
        let description = message.description.as_deref().unwrap_or_default();
        let header = |name: &str| Some(message.headers.as_ref()?.get(name)?.as_str());
        let subject = message.subject.strip_prefix(self.inbox.as_str()).unwrap_or_default();
        let remainder = Remainder {
            tag: subject.strip_prefix(".p.").unwrap_or_default(),
            messages: header("Nats-Pending-Messages").and_then(|messages| messages.parse().ok()),
            bytes: header("Nats-Pending-Bytes").and_then(|bytes| bytes.parse().ok()),
        };
        match message.status.map(|status| status.as_u16()) {
            // The confirmation of an ack.
            None => {
                if let Some(number) = subject.strip_prefix(".a.").and_then(|number| number.parse::<u64>().ok()) {
                    self.confirmations.retain(|(waiting, _)| *waiting > number);
                }
            }
            // A heartbeat.
            Some(100) => {
                if let Some(last_delivery) = header("Nats-Last-Consumer").and_then(|seq| seq.parse().ok()) {
                    self.liveness.overdue.on_heartbeat(last_delivery, self.ready.deliveries.next, now);
                }
                self.flows();
            }
            // A request that was filled.
            Some(409) if description.contains("Batch Completed") => self.requests.on_filled(remainder),
            Some(503) => {
                return Err(lost(
                    "no responders for acks and pull requests: the consumer was deleted or JetStream is disabled",
                ));
            }
            Some(409) if description.contains("Consumer Deleted") => return Err(lost("the consumer was deleted")),
            // The request has expired.
            Some(408) => {
                self.requests.on_ended(remainder);
                self.flows();
            }
            Some(409) if description.contains("Exceeds MaxBytes") => {
                self.requests.on_out_of_bytes(remainder, now);
            }
            Some(409) if description.contains("Leadership Change") || description.contains("Server Shutdown") => {
                tracing::debug!(description, "inbox: the server ended a pull request");
                self.requests.on_ended(remainder);
            }
            // One of MaxRequestBatch, MaxRequestMaxBytes, MaxRequestExpires and MaxWaiting.
            Some(409) if description.starts_with("Exceeded") => {
                if self.requests.on_rejected(remainder.tag) {
                    self.rejection = Some(description.to_owned());
                }
            }
            Some(code) => return Err(rejected(&format!("{description} (status {code})"))),
        }
        Ok(())
    }

    fn on_event(&mut self, event: Option<Event>, history: &mut SessionHistory) -> StepResult {
        match event {
            Some(Event::Disconnected | Event::Closed) | None => Err(disconnected(history)),
            Some(Event::ServerError(error)) => {
                tracing::warn!(%error, "inbox: the server reported an error");
                let text = error.to_string();
                if let Some(denied) = PermissionError::parse(&text) {
                    return Err(SessionEnd::Failed { rejected: true, reason: denied.to_string() });
                }
                self.liveness.last_error = format!(" (server error: {text})");
                Ok(())
            }
            Some(
                Event::Connected
                | Event::LameDuckMode
                | Event::Draining
                | Event::SlowConsumer(_)
                | Event::ClientError(_),
            ) => Ok(()),
        }
    }

    /// If sequences were skipped, checks that the consumer has not been re-created since the session started. Returns
    /// `false` if the session is asked to stop first.
    async fn verify_consumer_identity(&mut self) -> Result<bool, SessionEnd> {
        if !self.ready.deliveries.skipped {
            return Ok(true);
        }
        match self.consumer_info().await {
            None => return Ok(false),
            Some(Ok(Some(consumer))) if consumer.created == self.ready.consumer_created => {}
            Some(Ok(_)) => {
                return Err(lost("another client has re-created the consumer; resuming at the recorded position"));
            }
            Some(Err(error)) => return Err(lost(error.to_string())),
        }
        self.ready.deliveries.skipped = false;
        Ok(true)
    }

    /// Passes the batches that are ready to the inbox.
    async fn deliver_batches(&mut self) -> StepResult {
        let batch = self.batch_size.get();
        while self.batches.has_batch_ready(batch) {
            // Check once per batch rather than once per message.
            if !self.verify_consumer_identity().await? {
                break;
            }
            if self.batches.is_idle() {
                self.batch_started = Instant::now();
            }
            let (messages, receipt) = self.batches.take_batch(batch);
            let ready = &mut self.ready;
            let last = messages.iter().map(|message| message.stream_seq).fold(ready.after, u64::max);
            let last_stored_at = messages.last().map(|message| message.stored_at);
            self.context.sink.deliver(Delivery {
                stream: Arc::clone(&ready.stream),
                stream_created: Arc::clone(&ready.stream_created),
                previous_seq: std::mem::replace(&mut ready.after, last),
                previous_stored_at: std::mem::replace(&mut self.last_stored_at, last_stored_at),
                unfiltered: ready.covers_stream,
                backlog: ready.backlog,
                listed_by: None,
                messages,
                receipt,
            });
        }
        Ok(())
    }

    /// Sends the pull requests that are due.
    async fn pull(&mut self) -> StepResult {
        let batch = self.batch_size.get();
        let now = Instant::now();
        // The server processes acks and requests independently, so only the confirmation orders them.
        self.pulls_after_ack &= self.batches.unacked() > 0 || !self.confirmations.is_empty();
        if self.pulls_after_ack || self.batches.is_at_byte_limit() {
            return Ok(());
        }
        let was_open = self.requests.is_open();
        while let Some(request) = self.requests.next(batch, self.batches.collected(), now) {
            if !was_open {
                // No request was open, so the silence so far was expected.
                self.liveness.last_received = now;
            }
            let send = self.durable.api.client.publish_with_reply(
                self.durable.subject("CONSUMER.MSG.NEXT"),
                format!("{}.p.{}", self.inbox, request.tag),
                request.body.to_string().into(),
            );
            send_with_timeout(send).await?;
        }
        Ok(())
    }

    /// Acks or terminates the messages of a batch according to the inbox's result.
    async fn on_batch_result(
        &mut self,
        batch_id: u64,
        dispositions: Option<Vec<AckAction>>,
        history: &mut SessionHistory,
    ) -> StepResult {
        let Some(replies) = self.batches.close(batch_id) else { return Ok(()) };
        let Some(dispositions) = dispositions else {
            return Err(if self.has_replay_changed().await { SessionEnd::Reconnect } else { lost(LOST_BATCH) });
        };
        history.progressed = true;
        let now = Instant::now();
        self.last_busy = now;
        self.batch_size.record(replies.len(), now - std::mem::replace(&mut self.batch_started, now));
        let last = replies.len().saturating_sub(1);
        let confirm = format!("{}.a.{batch_id}", self.inbox);
        let client = &self.durable.api.client;
        let send = async {
            for (index, (reply, disposition)) in replies.into_iter().zip(&dispositions).enumerate() {
                if index == last {
                    // The server processes acks in order, so the reply to the last one confirms them all.
                    client.publish_with_reply(reply, confirm.clone(), ack_payload(disposition)).await?;
                } else {
                    client.publish(reply, ack_payload(disposition)).await?;
                }
            }
            Ok::<(), async_nats::PublishError>(())
        };
        send_with_timeout(send).await?;
        self.confirmations.push_back((batch_id, Instant::now() + ACK_CONFIRM_TIMEOUT));
        Ok(())
    }

    async fn on_tick(&mut self, history: &mut SessionHistory) -> StepResult {
        let now = Instant::now();
        if !self.batches.is_idle() {
            self.last_busy = now;
        }
        self.send_progress_acks(now).await?;
        let link = &self.durable.api.link;
        let last_received = link.free_since(self.liveness.last_received, now);
        if link.is_receiving(now) && now < last_received + PULL_SILENCE_TIMEOUT {
            self.requests.on_link_busy(now);
            self.report_download();
            return Ok(());
        }
        if self.liveness.overdue.is_lost(self.ready.deliveries.next, self.liveness.last_delivered, now) {
            return Err(missed_delivery());
        }
        let unconfirmed = self.confirmations.front().is_some_and(|(_, until)| now > *until);
        let silent = self.requests.is_open() && now > last_received + PULL_SILENCE_TIMEOUT;
        if unconfirmed || silent {
            self.check_consumer(silent).await?;
        } else if now >= self.next_poll {
            self.next_poll = now + CONSUMER_POLL_INTERVAL;
            let idle_for = if self.flows { now.duration_since(self.last_busy) } else { Duration::ZERO };
            if needs_poll(idle_for, now.duration_since(self.last_poll)) {
                self.poll(history).await?;
            }
            self.follow_replay_when_idle(history).await?;
        }
        self.confirmations.retain(|(_, until)| now <= *until);
        Ok(())
    }

    /// Returns how long a message may be pending without a progress ack.
    fn progress_interval(&self) -> Duration {
        self.context.settings.inbox.ack_wait / 3
    }

    async fn send_progress_acks(&mut self, now: Instant) -> StepResult {
        let replies = self.batches.take_progress_due(now, self.progress_interval());
        self.send_acks("+WPI", replies).await
    }

    /// Sends the same ack payload to each subject.
    async fn send_acks(&self, payload: &'static str, replies: Vec<Subject>) -> StepResult {
        send_with_timeout(async {
            for reply in replies {
                self.durable.api.client.publish(reply, payload.into()).await?;
            }
            Ok::<(), async_nats::PublishError>(())
        })
        .await
    }

    /// Checks that the consumer still exists and that the server responds.
    async fn check_consumer(&mut self, silent: bool) -> StepResult {
        let Some(info) = self.consumer_info().await else { return Ok(()) };
        // The response may have waited behind a large message.
        let last_received = self.liveness.last_received;
        self.drain_messages()?;
        let reason = match info {
            Ok(Some(consumer)) if silent && self.liveness.last_received == last_received => {
                self.requests.on_ended(Remainder::default());
                match consumer.config.pull_limits.waiting().filter(|max| consumer.num_waiting >= *max as u64) {
                    Some(max) => {
                        format!("the server drops pull requests: the consumer's max_waiting of {max} is reached")
                    }
                    None => format!("the server sends neither messages nor heartbeats{}", self.liveness.last_error),
                }
            }
            Ok(Some(_)) => return Ok(()),
            Ok(None) => return Err(lost("the consumer was deleted")),
            Err(error @ RequestError::Timeout { .. }) => return Err(lost(error.to_string())),
            Err(error) => error.to_string(),
        };
        self.liveness.failed_checks += 1;
        if self.liveness.failed_checks >= MAX_FAILED_CHECKS { Err(lost(reason)) } else { Ok(()) }
    }

    /// Stops pulling, acks the batches that the inbox still holds, and naks the remaining messages.
    async fn drain(&mut self, history: &mut SessionHistory) -> StepResult {
        let interval = self.tick_interval();
        while !self.batches.is_idle() {
            tokio::select! {
                (batch_id, dispositions) = self.batches.next_result() => self.on_batch_result(batch_id, dispositions, history).await?,
                event = self.events.receiver.recv() => self.on_event(event, history)?,
                () = tokio::time::sleep(interval) => self.send_progress_acks(Instant::now()).await?,
            }
        }
        let replies = self.batches.discard_collected();
        self.send_acks("-NAK", replies).await?;
        // A failed flush only loses acks. Those messages are redelivered and deduplicated.
        let _ = tokio::time::timeout(SEND_TIMEOUT, self.durable.api.client.flush()).await;
        Ok(())
    }

    /// Waits for the results of all open batches without acking them.
    pub(super) async fn await_results(&mut self, history: &mut SessionHistory) {
        while !self.batches.is_idle() {
            let (batch_id, dispositions) = self.batches.next_result().await;
            history.progressed |= dispositions.is_some();
            self.batches.close(batch_id);
        }
    }
}

/// Returns whether to read the consumer's state, given that no message has arrived for [`CONSUMER_POLL_INTERVAL`].
fn needs_poll(idle_for: Duration, since_last_poll: Duration) -> bool {
    idle_for < QUIET_POLL_INTERVAL || since_last_poll >= QUIET_POLL_INTERVAL
}

/// Returns the ack payload as specified in NATS ADR-13. `+TERM` accepts a reason since nats-server 2.10.4.
fn ack_payload(disposition: &AckAction) -> Bytes {
    match disposition {
        AckAction::Ack => Bytes::from_static(b"+ACK"),
        AckAction::Terminate { reason } => format!("+TERM {reason}").into(),
    }
}

fn convert_headers(map: Option<&HeaderMap>) -> InboundHeaders {
    let fields = map.into_iter().flat_map(HeaderMap::iter);
    fields.flat_map(|(name, values)| values.iter().map(move |value| (name, value))).collect()
}

/// Runs a send with a timeout, because it would hang if the connection is lost while the client's queue is full.
async fn send_with_timeout<E: std::fmt::Display>(send: impl Future<Output = Result<(), E>>) -> StepResult {
    match tokio::time::timeout(SEND_TIMEOUT, send).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(lost(format!("cannot send: {error}"))),
        Err(_) => Err(lost(format!("cannot send within {SEND_TIMEOUT:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_inbox_polls_once_a_minute_after_its_first_minute() {
        let mut polls = vec![0];
        for second in (5..=240).step_by(5) {
            let since_last_poll = Duration::from_secs(second - polls[polls.len() - 1]);
            if needs_poll(Duration::from_secs(second), since_last_poll) {
                polls.push(second);
            }
        }
        assert_eq!(polls[10..], [50, 55, 115, 175, 235]);
    }
}
