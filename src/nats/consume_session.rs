//! One session of a durable consumer: finds the start position, reads past unparsable messages, then pulls.
//!
//! Invariants:
//!
//! - A message is acked only after the inbox has committed it.
//! - Every ack is either confirmed by the server or followed by a check of the consumer.
//! - Messages that a session loses are redelivered, because the next session starts at the database's position.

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
use crate::nats::reader::{ReadContext, Reader};
use crate::ports::{Delivery, Receipt, STANDING_BY};
use outboxd_core::inbox::deliveries::Deliveries;
use outboxd_core::inbox::identity::Inbound;
use outboxd_core::inbox::progress::{Position, Seen};

/// How long to wait for the results of open batches after the connection was lost.
const AFTERMATH: Duration = Duration::from_secs(5);

/// State that carries over from one session to the next.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The previous session lost its connection, possibly because of an unparsable message.
    pub(super) broken: bool,
    /// The inbox has processed messages since this flag was last reset.
    pub(super) progressed: bool,
    /// Why the stream could not be read directly. Appended to the error if the connection breaks again.
    pub(super) blind: String,
    /// The configuration of a consumer that was deleted for re-creation, kept until its replacement exists.
    replaced: Option<ConsumerConfig>,
}

/// Runs one session to its end.
pub(super) async fn run(context: &Context, history: &mut History, client: Client, mut events: Events) -> End {
    let durable = Durable::new(client, events.denials.clone(), &context.settings);
    let read_context = ReadContext::new(durable.api.clone(), context.settings.nats.clone());
    let mut setup = Preparation { context, settings: &context.settings, durable, read_context, history };
    let ready = match setup.prepare().await {
        Ok(ready) => ready,
        Err(end) => return with_complaint(end, &mut events),
    };
    // Discard server errors from the setup, which has already worked around them.
    while let Ok(event) = events.heard.try_recv() {
        if matches!(event, Event::Disconnected | Event::Closed) {
            return End::Lost { reason: "the connection was lost".into() };
        }
    }
    let mut session = match Pulling::start(context, setup.durable, ready, events).await {
        Ok(session) => session,
        Err(end) => return end,
    };
    let end = session.run(history).await.err().unwrap_or(End::Stopped);
    if matches!(end, End::Lost { .. } | End::Down { .. }) {
        // The batches that the inbox still holds determine where the next session starts.
        let _ = tokio::time::timeout(AFTERMATH, session.await_answers(history)).await;
    }
    end
}

/// The state from which the pull loop starts.
pub(super) struct Ready {
    pub(super) stream: Arc<str>,
    pub(super) stream_created: Arc<str>,
    /// The sequence of the last message passed to the inbox.
    pub(super) after: u64,
    /// See [`StreamInfo::is_covered_by`].
    pub(super) whole: bool,
    pub(super) deliveries: Deliveries,
    /// The consumer's creation time.
    pub(super) consumer_created: String,
    pub(super) limits: PullLimits,
}

/// Appends the server's protocol errors to the reason, since they may explain why a request got no response.
fn with_complaint(mut end: End, events: &mut Events) -> End {
    if let End::Down { refused: false, reason } = &mut end {
        while let Ok(event) = events.heard.try_recv() {
            if let Event::ServerError(error) = event {
                *reason = format!("{reason} (server error: {error})");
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

/// Converts an error from creating or updating the consumer. A configuration that the server rejects, for example
/// because of `max_consumers`, is retried with backoff.
fn not_configured(fault: ApiFault) -> End {
    match fault {
        ApiFault::Refused { ref error, .. } if error.code == 400 => {
            End::Down { refused: true, reason: fault.to_string() }
        }
        fault => fault.into(),
    }
}

fn no_position(reason: String) -> End {
    down(format!("cannot read or record the inbox position in the database: {reason}"))
}

struct Preparation<'a> {
    context: &'a Context,
    settings: &'a PullSettings,
    durable: Durable,
    read_context: Arc<ReadContext>,
    history: &'a mut History,
}

impl Preparation<'_> {
    /// Brings the database position and the consumer into agreement before the first pull.
    async fn prepare(&mut self) -> Result<Ready, End> {
        if self.history.broken {
            // Reading the stream directly would bypass a pause.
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
                // This user may not delete the consumer, so keep it and nak its unacked messages.
                Err(fault @ (ApiFault::Refused { .. } | ApiFault::Denied { .. })) => {
                    tracing::warn!(%fault, "inbox: cannot re-create the consumer, using the existing one");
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

    /// Returns the stream, the consumer and the start plan. Unless this daemon is the leader, first waits until no
    /// other client pulls from the consumer.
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
                // A position that was moved back must be recorded too.
                plan.establish = plan.establish.or(position.filter(|position| recorded.as_ref() != Some(position)));
                return Ok((stream, consumer, plan));
            }
            self.context.tell(false, &format!("another daemon is pulling from the durable consumer; {STANDING_BY}"));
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

    /// Returns the position, moved back if the stream has lost processed messages and reused their sequences. This
    /// happens when a server that syncs lazily loses power, or when it is restored from a backup.
    async fn intact(&self, stream: &StreamInfo, mut position: Position) -> Result<Position, End> {
        let Seen { stream_seq: seen, stored_at } = position.seen;
        if seen == 0 || position.stream != self.settings.inbox.stream || position.stream_created != stream.created {
            return Ok(position);
        }
        let reader = Reader::new(self.read_context.clone(), stream.clone());
        match reader.first(seen, ">").await.map(|found| found.map(|entry| entry.message)) {
            // Either this is the same message, or that one has expired and this is a later one.
            Ok(Some(next)) if next.stream_seq != seen || next.stored_at == stored_at => return Ok(position),
            Ok(None) if stream.state.last_seq >= seen => return Ok(position),
            Ok(Some(_) | None) => {}
            Err(fault @ ApiFault::Lost { .. }) => return Err(fault.into()),
            Err(fault) => {
                tracing::debug!(%fault, "inbox: cannot check whether the stream has lost messages");
                return Ok(position);
            }
        }
        // Binary search for the first message that is newer than the newest one seen.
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
                "inbox: the stream has lost messages and reused their sequence numbers"
            );
            position.settled_seq = last_old;
        }
        position.seen = Seen::default();
        Ok(position)
    }

    /// After a lost connection, reads batches directly from the stream until one contains no unparsable message.
    async fn read_around(&mut self) -> Result<(), End> {
        let stream = self.stream().await?;
        while let Some(after) = self.settled(&stream).await? {
            let batch = match self.window(after).await {
                Ok(batch) => batch,
                Err(fault @ ApiFault::Lost { .. }) => return Err(fault.into()),
                Err(fault) => {
                    // This user may be unable to read the stream. Mention that only if the connection breaks again.
                    self.history.blind = format!(
                        ", possibly because of an unparsable message; reading the stream directly failed: {fault}"
                    );
                    return Ok(());
                }
            };
            self.history.blind.clear();
            let unparsable = batch.iter().rev().find(|message| breaks_the_client(message)).map(|m| m.stream_seq);
            if !batch.is_empty() {
                self.deliver_read(&stream, after, batch).await?;
            }
            let Some(seq) = unparsable else { return Ok(()) };
            let stream = &self.settings.inbox.stream;
            tracing::warn!(stream, seq, "inbox: read a message directly because the client cannot parse it");
            if self.context.stop.is_cancelled() {
                return Err(End::Stopped);
            }
        }
        Ok(())
    }

    /// Returns the sequence up to which this stream is processed. Returns `None` if the database has no position for
    /// it, which the start plan handles.
    async fn settled(&self, stream: &StreamInfo) -> Result<Option<u64>, End> {
        let position = self.context.inlet.position().await.map_err(no_position)?;
        let is_same_stream =
            |p: &Position| p.stream == self.settings.inbox.stream && p.stream_created == stream.created;
        Ok(position.filter(is_same_stream).map(|position| position.settled_seq))
    }

    /// Acks pending messages that the database has already processed. A stream that retains messages until they are
    /// acked would otherwise redeliver an unparsable one forever.
    async fn ack_settled(&self) -> Result<(), End> {
        let stream = self.stream().await?;
        let Some(acked) = self.settled(&stream).await?.filter(|_| stream.keeps_what_is_unacked()) else {
            return Ok(());
        };
        let consumer = self.durable.info().await?;
        let Some(unacked) = consumer.as_ref().and_then(ConsumerFacts::unacked) else { return Ok(()) };
        let (first, last) = unacked.into_inner();
        if let Err(fault) = self.durable.ack(first..=last.min(acked)).await {
            tracing::debug!(%fault, "inbox: processed messages may be redelivered");
        }
        Ok(())
    }

    /// Reads up to one batch of messages with sequences above `after`.
    async fn window(&self, after: u64) -> Result<Vec<Inbound>, ApiFault> {
        let inbox = &self.settings.inbox;
        let reader = Reader::open(self.read_context.clone()).await?;
        let mut batch = Vec::new();
        let mut next = after.saturating_add(1);
        let mut bytes = 0;
        while batch.len() < inbox.batch && bytes < limits::INBOX_BATCH_BYTES {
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
            batch.push(message);
        }
        Ok(batch)
    }

    async fn deliver_read(&mut self, stream: &StreamInfo, after: u64, messages: Vec<Inbound>) -> Result<(), End> {
        let (sender, mut results) = mpsc::unbounded_channel();
        self.context.inlet.deliver(Delivery {
            stream: self.settings.inbox.stream.as_str().into(),
            stream_created: stream.created.as_str().into(),
            after,
            whole: stream.is_covered_by(&self.settings.inbox.filter_subjects),
            messages,
            receipt: Receipt::new(0, sender),
        });
        let Some((_, Some(_))) = results.recv().await else { return Err(down(LOST_BATCH.into())) };
        self.history.progressed = true;
        Ok(())
    }
}

/// Returns whether the client would fail to parse the message. It splits the control line at any Unicode whitespace.
fn breaks_the_client(message: &Inbound) -> bool {
    let is_illegal = |c: char| c.is_whitespace() || c == char::REPLACEMENT_CHARACTER;
    message.unreadable.is_some() || message.subject.contains(is_illegal)
}

/// The reason given when the consumer actor exits while holding a batch, or the database rejects the whole batch.
pub(super) const LOST_BATCH: &str = "the inbox could not process a batch; it will be redelivered";
