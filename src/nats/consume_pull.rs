//! The pulling itself: requests to the server, batches for the inbox, its answers told to the broker.
//!
//! Bounds: two batches are with the inbox at most, three more are collected or asked for. A batch that takes long is kept
//! alive at the server by progress acks. Silence longer than two heartbeats is looked into.
//!
//! An idle session reads the consumer's state every few seconds, because the server does not notify clients of a pause.
//! A refused request makes it read the consumer's limits again. If those do not explain the refusal, the session ends.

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
/// Silence that is looked into.
const SILENCE: Duration = Duration::from_secs(11);
/// An ack whose arrival was not confirmed by then is looked into.
const CONFIRM: Duration = Duration::from_secs(10);
/// Longest wait for the client to take what is sent.
const SEND: Duration = Duration::from_secs(10);
/// Looks in vain, one after the other, that end the session: within twice the silence.
const MISSES: u32 = 2;
/// Longest time between two looks at the clock.
const TICK: Duration = Duration::from_secs(1);
const SHORTEST_TICK: Duration = Duration::from_millis(50);

/// What was heard of the server.
struct Signs {
    last: Instant,
    /// Looks in vain since then.
    misses: u32,
    /// The last error that it sent, in words.
    complaint: String,
}

/// One session that pulls.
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
    /// Acks whose arrival the server has not confirmed: the ticket of their batch, and until when it has to.
    confirmations: VecDeque<(u64, Instant)>,
    /// The board says that messages flow.
    flows: bool,
    paused: bool,
    next_poll: Instant,
    /// Why the server refused a request that was within the known limits.
    refusal: Option<String>,
}

type Step = Result<(), End>;

fn lost(reason: impl Into<String>) -> End {
    End::Lost { reason: reason.into() }
}

/// Ends the session over a refused pull request. The next one starts after a growing delay.
fn refused(description: &str) -> End {
    End::Down { refused: true, reason: format!("the server refuses pull requests: {description}") }
}

/// The client's task has ended, whatever it ended over.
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

    /// Pulls until it has to end; `Ok` where it was told to.
    pub(super) async fn run(&mut self, history: &mut History) -> Step {
        let mut tick = tokio::time::interval(self.beat());
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.pull().await?;
        // messages flow once the server has taken a request: a message or a heartbeat shows that, or the consumer says so.
        // Its word does not count where a message breaks each connection and cannot be read around
        if let Ok(Some(consumer)) = self.durable.info().await {
            self.observe(&consumer);
            if history.blind.is_empty() && consumer.num_waiting > 0 {
                self.flows();
            }
        }
        loop {
            self.adapt().await?;
            self.hand_over().await?;
            // read before the pull, so that a delay that ends in between still wakes the loop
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
                (ticket, fates) = self.batches.answer() => self.answer(ticket, fates, history).await?,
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

    /// Takes the limits and the pause from the consumer's state, and returns whether the limits have changed.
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

    /// After a refused request, continues under the consumer's new limits or ends the session.
    async fn adapt(&mut self) -> Step {
        let Some(description) = self.refusal.take() else { return Ok(()) };
        match self.durable.info().await {
            Ok(Some(consumer)) if self.observe(&consumer) => Ok(()),
            Ok(Some(_)) => Err(refused(&description)),
            Ok(None) => Err(lost("the consumer was deleted")),
            Err(fault) => Err(lost(fault.to_string())),
        }
    }

    /// Between two looks at the clock: a short `ack_wait` needs them often.
    fn beat(&self) -> Duration {
        TICK.min(self.context.settings.inbox.ack_wait / 6).max(SHORTEST_TICK)
    }

    /// What arrived already, without waiting, up to a batch.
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
        // a message of the stream is told by its reply subject, whatever status a publisher wrote into it
        let reply = message.reply.take();
        let place = reply.as_ref().and_then(|reply| deliveries::parse(reply));
        let (Some(place), Some(reply)) = (place, reply) else { return self.status(&message) };
        (self.paused, self.next_poll) = (false, now + POLL);
        self.flows();
        self.requests.delivered(message.length);
        if !self.ready.deliveries.follows(place) {
            return Err(lost("a delivery was lost or went to another client; going on at the settled position"));
        }
        let inbound = Inbound {
            stream_seq: place.stream_seq,
            stored_at: place.stored_at,
            subject: message.subject.to_string(),
            headers: headers(message.headers.as_ref()),
            payload: message.payload,
            unreadable: None,
        };
        self.batches.collect(inbound, reply, now);
        Ok(())
    }

    /// What the server says about our requests and acks.
    fn status(&mut self, message: &Message) -> Step {
        let description = message.description.as_deref().unwrap_or_default();
        // what an ended request had left
        let left = |name: &str| message.headers.as_ref()?.get(name)?.as_str().parse::<usize>().ok();
        let subject = message.subject.strip_prefix(self.inbox.as_str()).unwrap_or_default();
        match message.status.map(|status| status.as_u16()) {
            // an ack of an ack
            None => {
                if let Some(number) = subject.strip_prefix(".a.").and_then(|number| number.parse::<u64>().ok()) {
                    self.confirmations.retain(|(waiting, _)| *waiting > number);
                }
            }
            // a heartbeat; a request that got all it asked for
            Some(100) => self.flows(),
            Some(409) if description.contains("Batch Completed") => {}
            Some(503) => {
                return Err(lost("the consumer is gone, or JetStream is off: nobody takes its acks and requests"));
            }
            Some(409) if description.contains("Consumer Deleted") => return Err(lost("the consumer was deleted")),
            // expired
            Some(408) => {
                self.requests.ended(left("Nats-Pending-Messages"));
                self.flows();
            }
            Some(409) if description.contains("Exceeds MaxBytes") => {
                self.requests.out_of_bytes(left("Nats-Pending-Messages"), left("Nats-Pending-Bytes"));
            }
            Some(409) if description.contains("Leadership Change") || description.contains("Server Shutdown") => {
                tracing::debug!(description, "inbox: the server ended a pull request");
                self.requests.ended(left("Nats-Pending-Messages"));
            }
            // MaxRequestBatch, MaxRequestMaxBytes, MaxRequestExpires, MaxWaiting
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
                tracing::warn!(%error, "inbox: the server complains");
                let text = error.to_string();
                if let Some(denied) = Denied::of(&text) {
                    return Err(End::Down { refused: true, reason: denied.to_string() });
                }
                self.signs.complaint = format!(" (it says: {text})");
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

    /// Looks, where sequences were skipped, whether the consumer is still the one that this session began with.
    async fn confirm(&mut self) -> Step {
        let ready = &mut self.ready;
        if !std::mem::take(&mut ready.deliveries.skipped) {
            return Ok(());
        }
        match self.durable.info().await {
            Ok(Some(consumer)) if consumer.created == ready.consumer_created => Ok(()),
            Ok(_) => Err(lost("another client has re-created the consumer; going on at the settled position")),
            Err(fault) => Err(lost(fault.to_string())),
        }
    }

    /// Gives collected messages to the inbox.
    async fn hand_over(&mut self) -> Step {
        let batch = self.context.settings.inbox.batch;
        while self.batches.is_due(batch) {
            // once for what is written together, not for each message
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

    /// Asks for more.
    async fn pull(&mut self) -> Step {
        let (batch, now) = (self.context.settings.inbox.batch, Instant::now());
        if self.batches.is_heavy() {
            return Ok(());
        }
        let was_open = self.requests.is_open();
        let Some(request) = self.requests.next(batch, self.batches.collected(), now) else { return Ok(()) };
        if !was_open {
            // nothing was asked for until now: nothing could be heard
            self.signs.last = now;
        }
        let send = self.durable.api.client.publish_with_reply(
            self.durable.subject("CONSUMER.MSG.NEXT"),
            format!("{}.p.{}", self.inbox, request.tag),
            request.body.to_string().into(),
        );
        sent(send).await
    }

    /// The inbox has answered for a batch: tells the broker.
    async fn answer(&mut self, ticket: u64, fates: Option<Vec<Fate>>, history: &mut History) -> Step {
        let Some(replies) = self.batches.close(ticket) else { return Ok(()) };
        let Some(fates) = fates else { return Err(lost(LOST_BATCH)) };
        history.progressed = true;
        let last = replies.len().saturating_sub(1);
        let confirm = format!("{}.a.{ticket}", self.inbox);
        let client = &self.durable.api.client;
        let tell = async {
            for (index, (reply, fate)) in replies.into_iter().zip(&fates).enumerate() {
                if index == last {
                    // the server takes acks in their order: this answer confirms those before it
                    client.publish_with_reply(reply, confirm.clone(), ack(fate)).await?;
                } else {
                    client.publish(reply, ack(fate)).await?;
                }
            }
            Ok::<(), async_nats::PublishError>(())
        };
        sent(tell).await?;
        self.confirmations.push_back((ticket, Instant::now() + CONFIRM));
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
            // a failure that lasts is also noticed as silence
            if let Ok(Some(consumer)) = self.durable.info().await {
                self.observe(&consumer);
            }
        }
        self.confirmations.retain(|(_, until)| now <= *until);
        Ok(())
    }

    /// Progress acks for everything that is here for long.
    async fn keep_alive(&mut self, now: Instant) -> Step {
        let replies = self.batches.touch(now, self.context.settings.inbox.ack_wait / 3);
        self.say("+WPI", replies).await
    }

    /// Tells the broker the same about each of these messages.
    async fn say(&self, word: &'static str, replies: Vec<Subject>) -> Step {
        sent(async {
            for reply in replies {
                self.durable.api.client.publish(reply, word.into()).await?;
            }
            Ok::<(), async_nats::PublishError>(())
        })
        .await
    }

    /// Looks whether the consumer is there.
    async fn look(&mut self, silent: bool) -> Step {
        let miss = match self.durable.info().await {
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
            Err(fault) => fault.to_string(),
        };
        self.signs.misses += 1;
        if self.signs.misses >= MISSES { Err(lost(miss)) } else { Ok(()) }
    }

    /// Pulls no more: waits for the inbox, tells the broker, and gives back what was not handed over.
    async fn finish(&mut self, history: &mut History) -> Step {
        let beat = self.beat();
        while !self.batches.is_answered() {
            tokio::select! {
                (ticket, fates) = self.batches.answer() => self.answer(ticket, fates, history).await?,
                event = self.events.heard.recv() => self.event(event, history)?,
                () = tokio::time::sleep(beat) => self.keep_alive(Instant::now()).await?,
            }
        }
        let replies = self.batches.give_back();
        self.say("-NAK", replies).await?;
        // a connection that does not flush loses acks only: their messages come again and are duplicates
        let _ = tokio::time::timeout(SEND, self.durable.api.client.flush()).await;
        Ok(())
    }

    /// Waits until the inbox has answered for everything, telling nobody.
    pub(super) async fn await_answers(&mut self, history: &mut History) {
        while !self.batches.is_answered() {
            let (ticket, fates) = self.batches.answer().await;
            history.progressed |= fates.is_some();
            self.batches.close(ticket);
        }
    }
}

/// The ack of the protocol (nats-architecture-and-design, ADR-13; `+TERM` with its reason since server 2.10.4).
fn ack(fate: &Fate) -> Bytes {
    match fate {
        Fate::Ack => Bytes::from_static(b"+ACK"),
        Fate::Terminate { reason } => format!("+TERM {reason}").into(),
    }
}

fn headers(map: Option<&HeaderMap>) -> Headers {
    let fields = map.into_iter().flat_map(HeaderMap::iter);
    fields.flat_map(|(name, values)| values.iter().map(move |value| (name, value))).collect()
}

/// A send that does not hang where the connection is gone and the client's queue is full.
async fn sent<E: std::fmt::Display>(send: impl Future<Output = Result<(), E>>) -> Step {
    match tokio::time::timeout(SEND, send).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(error)) => Err(lost(format!("cannot send: {error}"))),
        Err(_) => Err(lost(format!("cannot send within {SEND:?}"))),
    }
}
