//! The pull loop: requests messages, passes them to the inbox in batches, and acks them.
//!
//! The inbox holds at most two batches, and at most three more are collected or requested. Progress acks prevent the
//! redelivery of slow batches. After two missed heartbeats, the session checks that the consumer still exists.
//!
//! An idle session polls the consumer's state every few seconds, because the server does not notify clients of a pause.
//! After a rejected request it reads the consumer's limits again, and ends if they do not explain the rejection.

mod requests;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Event, HeaderMap, Message, Subject, Subscriber};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, MissedTickBehavior};

use crate::limits;
use crate::nats::connect::Events;
use crate::nats::connection::End;
use crate::nats::consume::Context;
use crate::nats::consume_batches::Batches;
use crate::nats::consume_plan::{ConsumerFacts, resume_advice};
use crate::nats::consume_session::{History, LOST_BATCH, Ready};
use crate::nats::denied::Denied;
use crate::nats::durable::Durable;
use crate::ports::Delivery;
use outboxd_core::inbox::deliveries;
use outboxd_core::inbox::identity::{Headers, Inbound};
use outboxd_core::inbox::progress::Fate;
use requests::Requests;

/// Interval at which the consumer's state is read while no messages arrive.
const POLL: Duration = Duration::from_secs(5);
/// The consumer is checked if nothing arrives for this long.
const SILENCE: Duration = Duration::from_secs(11);
/// The consumer is checked if an ack is not confirmed within this time.
const CONFIRM: Duration = Duration::from_secs(10);
/// How long to wait for space in the client's send queue.
const SEND: Duration = Duration::from_secs(10);
/// This many consecutive failed checks end the session, which takes at most twice the silence timeout.
const MISSES: u32 = 2;
/// Bounds of the timer interval.
const TICK: Duration = Duration::from_secs(1);
const SHORTEST_TICK: Duration = Duration::from_millis(50);

/// Tracks whether the server is still responding.
struct Signs {
    last: Instant,
    /// Failed checks since `last_received`.
    misses: u32,
    /// The server's last error, formatted as a suffix for our own message.
    complaint: String,
}

/// The state of the pull loop on one connection.
pub(super) struct Pulling<'a> {
    context: &'a Context,
    durable: Durable,
    ready: Ready,
    events: Events,
    inbox: String,
    messages: Subscriber,
    requests: Requests,
    signs: Signs,
    batches: Batches,
    /// The batch ID and deadline of each ack that the server has not confirmed yet.
    confirmations: VecDeque<(u64, Instant)>,
    /// Whether the status shows the inbox as connected.
    flows: bool,
    paused: bool,
    next_poll: Instant,
    /// The server's reason for rejecting a request that was within the known limits.
    refusal: Option<String>,
}

type Step = Result<(), End>;

fn lost(reason: impl Into<String>) -> End {
    End::Lost { reason: reason.into() }
}

/// Ends the session because a pull request was rejected. The next session starts after a backoff.
fn refused(description: &str) -> End {
    End::Down { refused: true, reason: format!("the server rejects pull requests: {description}") }
}

/// Ends the session because the client's task has exited.
fn cut_off(history: &History) -> End {
    lost(format!("the connection was lost{}", history.blind))
}

impl<'a> Pulling<'a> {
    pub(super) async fn start(
        context: &'a Context,
        durable: Durable,
        ready: Ready,
        events: Events,
    ) -> Result<Self, End> {
        let client = &durable.api.client;
        let inbox = client.new_inbox();
        let messages = client.subscribe(format!("{inbox}.>")).await.map_err(|e| lost(e.to_string()))?;
        let now = Instant::now();
        let max_bytes = limits::INBOX_BATCH_BYTES.max(client.max_payload().saturating_mul(2));
        let requests = Requests::new(ready.limits, max_bytes, now);
        Ok(Self {
            context,
            durable,
            ready,
            events,
            inbox,
            messages,
            requests,
            signs: Signs { last: now, misses: 0, complaint: String::new() },
            batches: Batches::new(),
            confirmations: VecDeque::new(),
            flows: false,
            paused: false,
            next_poll: now + POLL,
            refusal: None,
        })
    }

    /// Pulls until the session ends. Returns `Ok` if it was asked to stop.
    pub(super) async fn run(&mut self, history: &mut History) -> Step {
        let mut tick = tokio::time::interval(self.beat());
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.pull().await?;
        // The inbox counts as connected once the server has accepted a request, as shown by a message, a heartbeat or
        // `num_waiting`. Ignore `num_waiting` if an unparsable message may be breaking every connection.
        if let Ok(Some(consumer)) = self.durable.info().await {
            self.observe(&consumer);
            if history.blind.is_empty() && consumer.num_waiting > 0 {
                self.flows();
            }
        }
        loop {
            self.adapt().await?;
            self.hand_over().await?;
            // Read this before pulling, so that a delay that ends in between still wakes the loop.
            let not_before = self.requests.not_before();
            let is_delayed = not_before > Instant::now();
            self.pull().await?;
            tokio::select! {
                biased;
                () = self.context.stop.cancelled() => return self.finish(history).await,
                () = self.context.changed() => {
                    self.finish(history).await?;
                    return Err(End::Again);
                }
                (batch_id, dispositions) = self.batches.answer() => self.answer(batch_id, dispositions, history).await?,
                message = self.messages.next() => {
                    let Some(message) = message else { return Err(cut_off(history)) };
                    self.take(message)?;
                    self.take_ready()?;
                }
                event = self.events.heard.recv() => self.event(event, history)?,
                _ = tick.tick() => self.tick().await?,
                () = tokio::time::sleep_until(not_before), if is_delayed => {}
            }
        }
    }

    fn flows(&mut self) {
        if !self.paused && !std::mem::replace(&mut self.flows, true) {
            self.context.tell(true, "");
        }
    }

    /// Applies the consumer's current limits and pause. Returns whether the limits have changed.
    fn observe(&mut self, consumer: &ConsumerFacts) -> bool {
        let inbox = &self.context.settings.inbox;
        let was_paused = std::mem::replace(&mut self.paused, consumer.paused);
        if let Some(until) = consumer.paused_until() {
            self.flows = false;
            self.context.tell(false, &format!("the consumer is paused until {until}; {}", resume_advice(inbox)));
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
    async fn adapt(&mut self) -> Step {
        let Some(description) = self.refusal.take() else { return Ok(()) };
        match self.durable.info().await {
            Ok(Some(consumer)) if self.observe(&consumer) => Ok(()),
            Ok(Some(_)) => Err(refused(&description)),
            Ok(None) => Err(lost("the consumer was deleted")),
            Err(error) => Err(lost(error.to_string())),
        }
    }

    /// Returns the timer interval. A short `ack_wait` needs frequent progress acks.
    fn beat(&self) -> Duration {
        TICK.min(self.context.settings.inbox.ack_wait / 6).max(SHORTEST_TICK)
    }

    /// Handles the messages that have already arrived, up to a full batch.
    fn take_ready(&mut self) -> Step {
        while self.batches.collected() < self.context.settings.inbox.batch
            && let Some(Some(message)) = self.messages.next().now_or_never()
        {
            self.take(message)?;
        }
        Ok(())
    }

    fn take(&mut self, mut message: Message) -> Step {
        let now = Instant::now();
        (self.signs.last, self.signs.misses) = (now, 0);
        // Identify deliveries by their reply subject, because a publisher can put any status into a message.
        let reply = message.reply.take();
        let metadata = reply.as_ref().and_then(|reply| deliveries::parse(reply));
        let (Some(metadata), Some(reply)) = (metadata, reply) else { return self.status(&message) };
        (self.paused, self.next_poll) = (false, now + POLL);
        self.flows();
        self.requests.delivered(message.length);
        if !self.ready.deliveries.follows(metadata) {
            return Err(lost("a delivery was lost or went to another client; resuming at the recorded position"));
        }
        let inbound = Inbound {
            stream_seq: metadata.stream_seq,
            stored_at: metadata.stored_at,
            subject: message.subject.to_string(),
            headers: headers(message.headers.as_ref()),
            payload: message.payload,
            unreadable: None,
        };
        self.batches.collect(inbound, reply, now);
        Ok(())
    }

    /// Handles the server's replies to pull requests and acks.
    fn status(&mut self, message: &Message) -> Step {
        let description = message.description.as_deref().unwrap_or_default();
        // An ended request reports its remaining messages and bytes in headers.
        let remaining = |name: &str| message.headers.as_ref()?.get(name)?.as_str().parse::<usize>().ok();
        let subject = message.subject.strip_prefix(self.inbox.as_str()).unwrap_or_default();
        match message.status.map(|status| status.as_u16()) {
            // The confirmation of an ack.
            None => {
                if let Some(number) = subject.strip_prefix(".a.").and_then(|number| number.parse::<u64>().ok()) {
                    self.confirmations.retain(|(waiting, _)| *waiting > number);
                }
            }
            // A heartbeat, or a request that was filled.
            Some(100) => self.flows(),
            Some(409) if description.contains("Batch Completed") => {}
            Some(503) => {
                return Err(lost(
                    "no responders for acks and pull requests: the consumer was deleted or JetStream is disabled",
                ));
            }
            Some(409) if description.contains("Consumer Deleted") => return Err(lost("the consumer was deleted")),
            // The request has expired.
            Some(408) => {
                self.requests.ended(remaining("Nats-Pending-Messages"));
                self.flows();
            }
            Some(409) if description.contains("Exceeds MaxBytes") => {
                self.requests.out_of_bytes(remaining("Nats-Pending-Messages"), remaining("Nats-Pending-Bytes"));
            }
            Some(409) if description.contains("Leadership Change") || description.contains("Server Shutdown") => {
                tracing::debug!(description, "inbox: the server ended a pull request");
                self.requests.ended(remaining("Nats-Pending-Messages"));
            }
            // One of MaxRequestBatch, MaxRequestMaxBytes, MaxRequestExpires and MaxWaiting.
            Some(409) if description.starts_with("Exceeded") => {
                if self.requests.refused(subject.strip_prefix(".p.").unwrap_or_default()) {
                    self.refusal = Some(description.to_owned());
                }
            }
            Some(code) => return Err(refused(&format!("{description} (status {code})"))),
        }
        Ok(())
    }

    fn event(&mut self, event: Option<Event>, history: &mut History) -> Step {
        match event {
            Some(Event::Disconnected | Event::Closed) | None => Err(cut_off(history)),
            Some(Event::ServerError(error)) => {
                tracing::warn!(%error, "inbox: the server reported an error");
                let text = error.to_string();
                if let Some(denied) = Denied::of(&text) {
                    return Err(End::Down { refused: true, reason: denied.to_string() });
                }
                self.signs.complaint = format!(" (server error: {text})");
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

    /// If sequences were skipped, checks that the consumer has not been re-created since the session started.
    async fn confirm(&mut self) -> Step {
        let ready = &mut self.ready;
        if !std::mem::take(&mut ready.deliveries.skipped) {
            return Ok(());
        }
        match self.durable.info().await {
            Ok(Some(consumer)) if consumer.created == ready.consumer_created => Ok(()),
            Ok(_) => Err(lost("another client has re-created the consumer; resuming at the recorded position")),
            Err(error) => Err(lost(error.to_string())),
        }
    }

    /// Passes the batches that are ready to the inbox.
    async fn hand_over(&mut self) -> Step {
        let batch = self.context.settings.inbox.batch;
        while self.batches.is_due(batch) {
            // Check once per batch rather than once per message.
            self.confirm().await?;
            let (messages, receipt) = self.batches.hand_over(batch);
            let ready = &mut self.ready;
            let last = messages.iter().map(|message| message.stream_seq).fold(ready.after, u64::max);
            self.context.inlet.deliver(Delivery {
                stream: Arc::clone(&ready.stream),
                stream_created: Arc::clone(&ready.stream_created),
                after: std::mem::replace(&mut ready.after, last),
                whole: ready.whole,
                messages,
                receipt,
            });
        }
        Ok(())
    }

    /// Sends a pull request if one is due.
    async fn pull(&mut self) -> Step {
        let (batch, now) = (self.context.settings.inbox.batch, Instant::now());
        if self.batches.is_heavy() {
            return Ok(());
        }
        let was_open = self.requests.is_open();
        let Some(request) = self.requests.next(batch, self.batches.collected(), now) else { return Ok(()) };
        if !was_open {
            // No request was open, so the silence so far was expected.
            self.signs.last = now;
        }
        let send = self.durable.api.client.publish_with_reply(
            self.durable.subject("CONSUMER.MSG.NEXT"),
            format!("{}.p.{}", self.inbox, request.tag),
            request.body.to_string().into(),
        );
        sent(send).await
    }

    /// Acks or terminates the messages of a batch according to the inbox's result.
    async fn answer(&mut self, batch_id: u64, dispositions: Option<Vec<Fate>>, history: &mut History) -> Step {
        let Some(replies) = self.batches.close(batch_id) else { return Ok(()) };
        let Some(dispositions) = dispositions else { return Err(lost(LOST_BATCH)) };
        history.progressed = true;
        let last = replies.len().saturating_sub(1);
        let confirm = format!("{}.a.{batch_id}", self.inbox);
        let client = &self.durable.api.client;
        let send = async {
            for (index, (reply, disposition)) in replies.into_iter().zip(&dispositions).enumerate() {
                if index == last {
                    // The server processes acks in order, so the reply to the last one confirms them all.
                    client.publish_with_reply(reply, confirm.clone(), ack(disposition)).await?;
                } else {
                    client.publish(reply, ack(disposition)).await?;
                }
            }
            Ok::<(), async_nats::PublishError>(())
        };
        sent(send).await?;
        self.confirmations.push_back((batch_id, Instant::now() + CONFIRM));
        Ok(())
    }

    async fn tick(&mut self) -> Step {
        let now = Instant::now();
        self.keep_alive(now).await?;
        let unconfirmed = self.confirmations.front().is_some_and(|(_, until)| now > *until);
        let silent = self.requests.is_open() && now.duration_since(self.signs.last) > SILENCE;
        if unconfirmed || silent {
            self.look(silent).await?;
        } else if now >= self.next_poll {
            self.next_poll = now + POLL;
            // A persistent failure is also detected as silence.
            if let Ok(Some(consumer)) = self.durable.info().await {
                self.observe(&consumer);
            }
        }
        self.confirmations.retain(|(_, until)| now <= *until);
        Ok(())
    }

    /// Sends progress acks for the messages that have been pending for a third of `ack_wait`.
    async fn keep_alive(&mut self, now: Instant) -> Step {
        let replies = self.batches.touch(now, self.context.settings.inbox.ack_wait / 3);
        self.say("+WPI", replies).await
    }

    /// Sends the same ack payload to each subject.
    async fn say(&self, payload: &'static str, replies: Vec<Subject>) -> Step {
        sent(async {
            for reply in replies {
                self.durable.api.client.publish(reply, payload.into()).await?;
            }
            Ok::<(), async_nats::PublishError>(())
        })
        .await
    }

    /// Checks that the consumer still exists and that the server responds.
    async fn look(&mut self, silent: bool) -> Step {
        let reason = match self.durable.info().await {
            Ok(Some(consumer)) if silent => {
                self.requests.ended(None);
                match consumer.config.pull_limits.waiting().filter(|max| consumer.num_waiting >= *max as u64) {
                    Some(max) => {
                        format!("the server drops pull requests: the consumer's max_waiting of {max} is reached")
                    }
                    None => format!("the server sends neither messages nor heartbeats{}", self.signs.complaint),
                }
            }
            Ok(Some(_)) => return Ok(()),
            Ok(None) => return Err(lost("the consumer was deleted")),
            Err(error) => error.to_string(),
        };
        self.signs.misses += 1;
        if self.signs.misses >= MISSES { Err(lost(reason)) } else { Ok(()) }
    }

    /// Stops pulling, acks the batches that the inbox still holds, and naks the remaining messages.
    async fn finish(&mut self, history: &mut History) -> Step {
        let interval = self.beat();
        while !self.batches.is_answered() {
            tokio::select! {
                (batch_id, dispositions) = self.batches.answer() => self.answer(batch_id, dispositions, history).await?,
                event = self.events.heard.recv() => self.event(event, history)?,
                () = tokio::time::sleep(interval) => self.keep_alive(Instant::now()).await?,
            }
        }
        let replies = self.batches.give_back();
        self.say("-NAK", replies).await?;
        // A failed flush only loses acks. Those messages are redelivered and deduplicated.
        let _ = tokio::time::timeout(SEND, self.durable.api.client.flush()).await;
        Ok(())
    }

    /// Waits for the results of all open batches without acking them.
    pub(super) async fn await_answers(&mut self, history: &mut History) {
        while !self.batches.is_answered() {
            let (batch_id, dispositions) = self.batches.answer().await;
            history.progressed |= dispositions.is_some();
            self.batches.close(batch_id);
        }
    }
}

/// Returns the ack payload as specified in NATS ADR-13. `+TERM` accepts a reason since nats-server 2.10.4.
fn ack(disposition: &Fate) -> Bytes {
    match disposition {
        Fate::Ack => Bytes::from_static(b"+ACK"),
        Fate::Terminate { reason } => format!("+TERM {reason}").into(),
    }
}

fn headers(map: Option<&HeaderMap>) -> Headers {
    let fields = map.into_iter().flat_map(HeaderMap::iter);
    fields.flat_map(|(name, values)| values.iter().map(move |value| (name, value))).collect()
}

/// Runs a send with a timeout, because it would hang if the connection is lost while the client's queue is full.
async fn sent<E: std::fmt::Display>(send: impl Future<Output = Result<(), E>>) -> Step {
    match tokio::time::timeout(SEND, send).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(lost(format!("cannot send: {error}"))),
        Err(_) => Err(lost(format!("cannot send within {SEND:?}"))),
    }
}
