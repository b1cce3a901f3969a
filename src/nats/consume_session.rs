//! One session of a durable: decide where it starts, read around what the client cannot parse, pull.
//!
//! Invariants: nothing is acked before the inbox has answered for it, and it answers after the commit · an ack is known
//! to have arrived, or the consumer is looked at · what a session loses comes again, because the next one starts where
//! the database is.

use std::sync::Arc;
use std::time::Duration;

use async_nats::{Client, Event};
use tokio::sync::mpsc;

use crate::limits;
use crate::nats::api::{ApiFault, StreamInfo};
use crate::nats::connect::Events;
use crate::nats::connection::{End, down};
use crate::nats::consume::{Context, PullSettings};
use crate::nats::consume_plan::{self, ConsumerConfig, ConsumerFacts, Plan, PullLimits};
use crate::nats::consume_pull::Pulling;
use crate::nats::durable::Durable;
use crate::nats::reader::Reader;
use crate::ports::{Delivery, Receipt, STANDING_BY};
use outboxd_core::inbox::deliveries::Deliveries;
use outboxd_core::inbox::identity::Inbound;
use outboxd_core::inbox::progress::{Position, Seen};

/// Longest wait for the inbox to answer for what is on its way, after a connection was lost.
const AFTERMATH: Duration = Duration::from_secs(5);

/// What one session leaves to the next.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The last session was lost: perhaps over a message that the client cannot parse.
    pub(super) broken: bool,
    /// The inbox has answered for messages since this was last looked at.
    pub(super) progressed: bool,
    /// Why such a message could not be read around, to be told where the connection breaks again.
    pub(super) blind: String,
    /// The consumer that was deleted in order to be re-created, until its successor exists.
    replaced: Option<ConsumerConfig>,
}

/// Runs one session to its end.
pub(super) async fn run(context: &Context, history: &mut History, client: Client, mut events: Events) -> End {
    let durable = Durable::new(client, events.denials.clone(), &context.settings);
    let mut preparation = Preparation { context, settings: &context.settings, durable, history };
    let ready = match preparation.prepare().await {
        Ok(ready) => ready,
        Err(end) => return with_complaint(end, &mut events),
    };
    // complaints about what the preparation did without are dealt with
    while let Ok(event) = events.heard.try_recv() {
        if matches!(event, Event::Disconnected | Event::Closed) {
            return End::Lost { reason: "the connection was lost".into() };
        }
    }
    let mut pulling = match Pulling::start(context, preparation.durable, ready, events).await {
        Ok(pulling) => pulling,
        Err(end) => return end,
    };
    let end = pulling.run(history).await.err().unwrap_or(End::Stopped);
    if matches!(end, End::Lost { .. } | End::Down { .. }) {
        // what is at the inbox now decides where the next session starts
        let _ = tokio::time::timeout(AFTERMATH, pulling.await_answers(history)).await;
    }
    end
}

/// What a session knows when it begins to pull.
pub(super) struct Ready {
    pub(super) stream: Arc<str>,
    pub(super) stream_created: Arc<str>,
    /// The last message that the inbox has got.
    pub(super) after: u64,
    /// See [`StreamInfo::is_covered_by`].
    pub(super) whole: bool,
    pub(super) deliveries: Deliveries,
    /// When the consumer was made.
    pub(super) consumer_created: String,
    pub(super) limits: PullLimits,
}

/// Adds what the server has said beside a request that it did not answer.
fn with_complaint(mut end: End, events: &mut Events) -> End {
    if let End::Down { refused: false, reason } = &mut end {
        while let Ok(event) = events.heard.try_recv() {
            if let Event::ServerError(error) = event {
                *reason = format!("{reason} (the server says: {error})");
            }
        }
    }
    end
}

impl From<ApiFault> for End {
    fn from(fault: ApiFault) -> Self {
        End::Down { refused: matches!(fault, ApiFault::Denied { .. }), reason: fault.to_string() }
    }
}

/// A consumer configuration that the server rejects, for example above `max_consumers`, is retried after a growing delay.
fn not_configured(fault: ApiFault) -> End {
    match fault {
        ApiFault::Refused { ref error, .. } if error.code == 400 => {
            End::Down { refused: true, reason: fault.to_string() }
        }
        fault => fault.into(),
    }
}

fn no_position(reason: String) -> End {
    down(format!("the database does not give the position of the inbox: {reason}"))
}

struct Preparation<'a> {
    context: &'a Context,
    settings: &'a PullSettings,
    durable: Durable,
    history: &'a mut History,
}

impl Preparation<'_> {
    /// Everything before the first pull.
    async fn prepare(&mut self) -> Result<Ready, End> {
        if self.history.broken {
            // reading the stream directly would bypass a pause
            if !matches!(self.durable.info().await, Ok(Some(consumer)) if consumer.paused) {
                self.read_around().await?;
            }
            self.ack_settled().await?;
            self.history.broken = false;
        }
        let (stream, mut consumer, plan) = self.find().await?;
        if let Some(note) = &plan.note {
            tracing::warn!(durable = self.settings.inbox.durable, "inbox: {note}");
        }
        if let Some(position) = plan.establish {
            self.context.inlet.establish(position).await.map_err(no_position)?;
        }
        let whole = stream.is_covered_by(&self.settings.inbox.filter_subjects);
        if plan.recreate {
            self.history.replaced = consumer.as_ref().map(|consumer| consumer.config.clone());
            match self.durable.delete().await {
                Ok(()) => consumer = None,
                // not for this user: it goes on with what is unacked
                Err(fault @ (ApiFault::Refused { .. } | ApiFault::Denied { .. })) => {
                    tracing::warn!(%fault, "inbox: the consumer cannot be re-created, going on with it as it is");
                }
                Err(fault) => return Err(fault.into()),
            }
        }
        let next = if let Some(consumer) = &consumer {
            if !plan.update.is_empty() {
                self.durable.update(&stream, consumer).await.map_err(not_configured)?;
                tracing::info!(fields = plan.update.join(", "), "inbox: changed the consumer's settings");
            }
            self.durable.release(consumer).await?;
            consumer.delivered.consumer_seq + 1
        } else {
            self.durable.create(&stream, plan.floor, self.history.replaced.as_ref()).await.map_err(not_configured)?;
            1
        };
        self.history.replaced = None;
        let consumer = self.durable.info().await?.unwrap_or_default();
        let limits = consumer.config.limits().join(", ");
        if !limits.is_empty() {
            tracing::info!(durable = self.settings.inbox.durable, limits, "inbox: the consumer has limits");
        }
        Ok(Ready {
            stream: self.settings.inbox.stream.as_str().into(),
            stream_created: stream.created.into(),
            after: plan.floor,
            whole,
            deliveries: Deliveries { next, newest: plan.floor, skipped: false },
            consumer_created: consumer.created,
            limits: consumer.config.pull_limits,
        })
    }

    /// What database and server say, once nobody else pulls from the durable. Where this daemon owns the database nobody
    /// is waited for.
    async fn find(&self) -> Result<(StreamInfo, Option<ConsumerFacts>, Plan), End> {
        loop {
            let stream = self.stream().await?;
            let recorded = self.context.inlet.position().await.map_err(no_position)?;
            let position = match recorded.clone() {
                Some(position) => Some(self.intact(&stream, position).await?),
                None => None,
            };
            let consumer = self.durable.info().await?;
            let PullSettings { inbox, source, owns, .. } = self.settings;
            let mut plan = consume_plan::plan(inbox, source, &stream, position.as_ref(), consumer.as_ref())
                .map_err(|reason| End::Down { refused: true, reason })?;
            if *owns || consumer.as_ref().is_none_or(|consumer| consumer.num_waiting == 0) {
                // one that was moved back is recorded, too
                plan.establish = plan.establish.or(position.filter(|position| recorded.as_ref() != Some(position)));
                return Ok((stream, consumer, plan));
            }
            self.context.tell(false, &format!("another daemon pulls from the durable; {STANDING_BY}"));
            tokio::select! {
                () = self.context.stop.cancelled() => return Err(End::Stopped),
                () = self.context.changed() => return Err(End::Again),
                () = tokio::time::sleep(limits::PROBE) => {}
            }
        }
    }

    async fn stream(&self) -> Result<StreamInfo, End> {
        let found = self.durable.api.find().await?;
        found.ok_or_else(|| down(format!("stream {} does not exist", self.settings.inbox.stream)))
    }

    /// The position, moved back where the stream has lost messages that were settled, and has given their numbers to
    /// others: after a power cut of a server that syncs lazily, or where it was restored from a backup.
    async fn intact(&self, stream: &StreamInfo, mut position: Position) -> Result<Position, End> {
        let Seen { stream_seq: seen, stored_at } = position.seen;
        if seen == 0 || position.stream != self.settings.inbox.stream || position.stream_created != stream.created {
            return Ok(position);
        }
        let reader = Reader::new(Arc::new(self.durable.api.clone()), self.settings.nats.clone(), stream.clone());
        match reader.first(seen, ">").await.map(|found| found.map(|entry| entry.message)) {
            // the message itself; or it has expired, and what follows is younger
            Ok(Some(next)) if next.stream_seq != seen || next.stored_at == stored_at => return Ok(position),
            Ok(None) if stream.state.last_seq >= seen => return Ok(position),
            Ok(Some(_) | None) => {}
            Err(fault @ ApiFault::Lost { .. }) => return Err(fault.into()),
            Err(fault) => {
                tracing::debug!(%fault, "inbox: cannot look whether the stream is the one that was read");
                return Ok(position);
            }
        }
        // the first message that is younger than the newest one that was seen
        let (mut low, mut high) = (stream.state.first_seq.max(1), stream.state.last_seq.saturating_add(1));
        while low < high {
            let middle = low + (high - low) / 2;
            match reader.first(middle, ">").await?.map(|entry| entry.message) {
                Some(next) if next.stored_at <= stored_at => low = next.stream_seq.saturating_add(1),
                Some(_) | None => high = middle,
            }
        }
        let last_old = low.saturating_sub(1);
        if last_old < position.settled_seq {
            tracing::warn!(
                stream = self.settings.inbox.stream,
                settled = position.settled_seq,
                going_on_after = last_old,
                "inbox: the stream has lost messages and given their numbers to others"
            );
            position.settled_seq = last_old;
        }
        position.seen = Seen::default();
        Ok(position)
    }

    /// After a lost connection: reads the stream itself, one message after the other, until what comes next is nothing that
    /// the client cannot parse.
    async fn read_around(&mut self) -> Result<(), End> {
        let stream = self.stream().await?;
        while let Some(floor) = self.settled(&stream).await? {
            let window = match self.window(floor).await {
                Ok(window) => window,
                Err(fault @ ApiFault::Lost { .. }) => return Err(fault.into()),
                Err(fault) => {
                    // not for this user: then only a connection that breaks again is one that breaks over a message
                    self.history.blind =
                        format!(", perhaps over a message that cannot be parsed, and around it: {fault}");
                    return Ok(());
                }
            };
            self.history.blind.clear();
            let culprit = window.iter().rev().find(|message| breaks_the_client(message)).map(|m| m.stream_seq);
            if !window.is_empty() {
                self.deliver_read(&stream, floor, window).await?;
            }
            let Some(seq) = culprit else { return Ok(()) };
            let stream = &self.settings.inbox.stream;
            tracing::warn!(stream, seq, "inbox: read around a message that the client cannot parse");
            if self.context.stop.is_cancelled() {
                return Err(End::Stopped);
            }
        }
        Ok(())
    }

    /// Up to where everything of this stream is settled; `None` for a durable without a position here, or of another
    /// stream, which is for the plan.
    async fn settled(&self, stream: &StreamInfo) -> Result<Option<u64>, End> {
        let position = self.context.inlet.position().await.map_err(no_position)?;
        let is_here = |p: &Position| p.stream == self.settings.inbox.stream && p.stream_created == stream.created;
        Ok(position.filter(is_here).map(|position| position.settled_seq))
    }

    /// Acks what is settled and was delivered all the same: a stream that keeps what is not acked would deliver it again,
    /// for ever where the client cannot parse it.
    async fn ack_settled(&self) -> Result<(), End> {
        let stream = self.stream().await?;
        let Some(settled) = self.settled(&stream).await?.filter(|_| stream.keeps_what_is_unacked()) else {
            return Ok(());
        };
        let consumer = self.durable.info().await?;
        let Some(unacked) = consumer.as_ref().and_then(ConsumerFacts::unacked) else { return Ok(()) };
        let (first, last) = unacked.into_inner();
        if let Err(fault) = self.durable.ack(first..=last.min(settled)).await {
            tracing::debug!(%fault, "inbox: what is settled may be delivered again");
        }
        Ok(())
    }

    /// Up to a batch of messages above `floor`.
    async fn window(&self, floor: u64) -> Result<Vec<Inbound>, ApiFault> {
        let inbox = &self.settings.inbox;
        let reader = Reader::open(Arc::new(self.durable.api.clone()), self.settings.nats.clone()).await?;
        let mut window = Vec::new();
        let mut next = floor.saturating_add(1);
        let mut bytes = 0;
        while window.len() < inbox.batch && bytes < limits::INBOX_BATCH_BYTES {
            let mut first: Option<Inbound> = None;
            for filter in &inbox.filter_subjects {
                if let Some(found) = reader.first_whole(next, filter).await?
                    && first.as_ref().is_none_or(|first| found.stream_seq < first.stream_seq)
                {
                    first = Some(found);
                }
            }
            let Some(message) = first else { break };
            next = message.stream_seq.saturating_add(1);
            bytes += message.bytes();
            window.push(message);
        }
        Ok(window)
    }

    async fn deliver_read(&mut self, stream: &StreamInfo, floor: u64, messages: Vec<Inbound>) -> Result<(), End> {
        let (answers, mut answered) = mpsc::unbounded_channel();
        self.context.inlet.deliver(Delivery {
            stream: self.settings.inbox.stream.as_str().into(),
            stream_created: stream.created.as_str().into(),
            after: floor,
            whole: stream.is_covered_by(&self.settings.inbox.filter_subjects),
            messages,
            receipt: Receipt::new(0, answers),
        });
        let Some((_, Some(_))) = answered.recv().await else { return Err(down(LOST_BATCH.into())) };
        self.history.progressed = true;
        Ok(())
    }
}

/// The client reads the subject from a line of text, which it splits where Unicode has a blank.
fn breaks_the_client(message: &Inbound) -> bool {
    let is_odd = |c: char| c.is_whitespace() || c == char::REPLACEMENT_CHARACTER;
    message.unreadable.is_some() || message.subject.contains(is_odd)
}

/// The consumer actor ended with a batch, or the database refused it as a whole.
pub(super) const LOST_BATCH: &str = "the inbox could not take a batch; it comes again";
