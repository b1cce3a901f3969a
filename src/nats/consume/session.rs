//! One session of a durable consumer: finds the start position, reads past unparsable messages, then pulls.
//!
//! Invariants:
//!
//! - The start is decided and recorded before any message is applied or acked. The recorded position is the only
//!   evidence that the stream was rolled back, and the next batch overwrites it.
//! - A message is acked only after the inbox has committed it.
//! - Every ack is either confirmed by the server or followed by a check of the consumer.
//! - Messages that a session loses are redelivered, because the next session starts at the database's position.
//! - A check of the stream is skipped only if the server refuses the read, and the status then says so. If a message
//!   does not get through, the check assumes that the stream has lost the message that the inbox saw there.
//! - During a replay, a session starts at its cursor instead, after the same check of the position.

mod direct_read;
mod replay;
mod stream_change;

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::{Client, Event};

use crate::limits;
use crate::nats::api::{RequestError, StreamInfo};
use crate::nats::connect::{ClientEvents, INTERRUPTED_DOWNLOAD};
use crate::nats::consume::durable::DurableConsumer;
use crate::nats::consume::expiry_warning::ExpiryWarning;
use crate::nats::consume::plan::{self, ConsumerConfig, ConsumerInfo, PullLimits, Refusal, ServerAge, StartPlan};
use crate::nats::consume::pull::PullSession;
use crate::nats::consume::{ConsumeContext, PullSettings};
use crate::nats::read::{FailedReads, ReadContext, StreamReader};
use crate::nats::reconnect::{SessionEnd, failed};
use crate::nats::timers::{BATCH_RESULT_TIMEOUT, SETUP_GRACE};
use crate::ports::SinkError;
use crate::telemetry::shared_status::ConsumerState;
use outboxd_event::link;
use outboxd_inbox::consumer::deliveries::DeliveryTracker;
use outboxd_inbox::rules::start::{self, StreamReads};
use outboxd_inbox::store::replay::{Interruption, Replay};
use outboxd_inbox::types::{Backlog, MessageMarker};
use outboxd_store::sqlite::error::chain;

/// State that carries over from one session to the next.
#[derive(Debug, Default)]
pub(super) struct SessionHistory {
    /// The previous session lost its connection, and possibly some acks.
    pub(super) connection_lost: bool,
    /// The previous session lost its connection before it had processed any of its backlog. That is the only sign of an
    /// unparsable message, which ends the client with an error or with silence.
    needs_direct_read: bool,
    /// A session lost its connection in the middle of a large message, and none has made progress since.
    was_download_interrupted: bool,
    /// The inbox has processed messages since this flag was last reset.
    pub(super) progressed: bool,
    /// Why the stream could not be read directly. Appended to the error if the connection breaks again.
    pub(super) direct_read_error: String,
    /// The configuration of a consumer that was deleted for re-creation, kept until its replacement exists.
    replaced: Option<ConsumerConfig>,
    expiry_warning: ExpiryWarning,
    failed_reads: FailedReads,
    checked: stream_change::CheckedPrefix,
    /// Why the messages that the consumer had passed over before its filter was widened could not be read.
    passed_over_refusal: Option<RequestError>,
    /// Why the last check for a rollback was skipped.
    rollback_refusal: Option<RequestError>,
}

impl SessionHistory {
    /// Describes the checks that were skipped, or returns an empty text.
    fn skipped_checks(&self, durable: &str) -> String {
        match (&self.passed_over_refusal, &self.rollback_refusal) {
            (Some(why), _) => format!("inbox {durable} may have skipped events when its filter was widened: {why}"),
            (None, Some(why)) => format!("inbox {durable} runs without its check for a rollback of the stream: {why}"),
            (None, None) => String::new(),
        }
    }
}

/// Runs one session to its end.
pub(super) async fn run(
    context: &ConsumeContext,
    history: &mut SessionHistory,
    client: Client,
    events: ClientEvents,
) -> SessionEnd {
    if history.was_download_interrupted {
        // Replaces the reason of a failed attempt to connect.
        context.report_progress(INTERRUPTED_DOWNLOAD);
    }
    let monitor = events.link.clone();
    let mut end = prepare_and_pull(context, history, client, events).await;
    let is_interrupted = monitor.has_incomplete_message();
    let was_interrupted = history.was_download_interrupted && !history.progressed;
    history.was_download_interrupted = is_interrupted || was_interrupted;
    if is_interrupted && let SessionEnd::Lost { reason } | SessionEnd::Failed { reason, .. } = &mut end {
        INTERRUPTED_DOWNLOAD.clone_into(reason);
        // The link is the more likely cause, and a message that is read directly is a third larger.
        history.needs_direct_read &= was_interrupted;
    }
    end
}

async fn prepare_and_pull(
    context: &ConsumeContext,
    history: &mut SessionHistory,
    client: Client,
    mut events: ClientEvents,
) -> SessionEnd {
    let durable = DurableConsumer::new(client, &events, &context.settings);
    let read_context = ReadContext::succeeding(
        durable.api.clone(),
        context.settings.nats.clone(),
        history.failed_reads.clone(),
        Arc::default(),
    );
    let mut setup = SessionSetup { context, settings: &context.settings, durable, read_context, history };
    let stopped = async {
        context.stop.cancelled().await;
        tokio::time::sleep(SETUP_GRACE).await;
    };
    let prepared = tokio::select! {
        prepared = setup.prepare() => prepared,
        () = stopped => Err(SessionEnd::Stopped),
    };
    let ready = match prepared {
        Ok(ready) => ready,
        Err(end) => return with_server_errors(end, &mut events),
    };
    // Discard server errors from the setup, which has already worked around them.
    while let Ok(event) = events.receiver.try_recv() {
        if matches!(event, Event::Disconnected | Event::Closed) {
            return SessionEnd::Lost { reason: "the connection was lost".into() };
        }
    }
    let has_backlog = ready.undelivered > 0;
    let progressed_before = std::mem::take(&mut setup.history.progressed);
    let mut session = match PullSession::start(context, setup.durable, ready, events).await {
        Ok(session) => session,
        Err(end) => return end,
    };
    let end = session.run(history).await.err().unwrap_or(SessionEnd::Stopped);
    context.report_lag(None);
    if matches!(end, SessionEnd::Lost { .. } | SessionEnd::Failed { .. }) {
        // The batches that the inbox still holds determine where the next session starts.
        let _ = tokio::time::timeout(BATCH_RESULT_TIMEOUT, session.await_results(history)).await;
    }
    if history.progressed {
        history.direct_read_error.clear();
    }
    history.needs_direct_read = matches!(end, SessionEnd::Lost { .. }) && has_backlog && !history.progressed;
    history.progressed |= progressed_before;
    end
}

/// The state from which the pull loop starts.
pub(super) struct SessionStart {
    pub(super) stream: Arc<str>,
    pub(super) stream_created: Arc<str>,
    /// The sequence of the last message passed to the inbox.
    pub(super) after: u64,
    /// See [`StreamInfo::is_covered_by`].
    pub(super) covers_stream: bool,
    pub(super) backlog: Backlog,
    pub(super) deliveries: DeliveryTracker,
    /// The consumer's creation time.
    pub(super) consumer_created: String,
    pub(super) limits: PullLimits,
    /// The messages that the consumer has to deliver, or to deliver again.
    pub(super) undelivered: u64,
    /// The mean size of the stream's messages.
    pub(super) message_size: usize,
    /// How long the last request of the setup took.
    pub(super) round_trip: Duration,
    /// The stream is behind a leaf node.
    pub(super) is_remote: bool,
    pub(super) failed_reads: FailedReads,
    pub(super) was_download_interrupted: bool,
    /// The replay at whose cursor the session has started.
    pub(super) replay: Option<Replay>,
}

/// Appends the server's protocol errors to the reason, since they may explain why a request got no response.
fn with_server_errors(mut end: SessionEnd, events: &mut ClientEvents) -> SessionEnd {
    if let SessionEnd::Failed { rejected: false, reason } = &mut end {
        while let Ok(event) = events.receiver.try_recv() {
            if let Event::ServerError(error) = event {
                *reason = format!("{reason} (server error: {error})");
            }
        }
    }
    end
}

impl From<RequestError> for SessionEnd {
    fn from(fault: RequestError) -> Self {
        SessionEnd::Failed { rejected: matches!(fault, RequestError::Denied { .. }), reason: fault.to_string() }
    }
}

impl From<Refusal> for SessionEnd {
    fn from(refusal: Refusal) -> Self {
        SessionEnd::Refused { reason: refusal.to_string() }
    }
}

/// Converts an error from creating or updating the consumer. A configuration that the server rejects, for example
/// because of `max_consumers`, is retried with backoff.
fn configuration_error(fault: RequestError) -> SessionEnd {
    match fault {
        RequestError::Rejected { ref error, .. } if error.code == 400 => {
            SessionEnd::Failed { rejected: true, reason: fault.to_string() }
        }
        fault => fault.into(),
    }
}

fn position_error(error: SinkError) -> SessionEnd {
    let reason = chain(&error);
    failed(format!("cannot read or record the inbox position in the database: {reason}"))
}

struct SessionSetup<'a> {
    context: &'a ConsumeContext,
    settings: &'a PullSettings,
    durable: DurableConsumer,
    read_context: Arc<ReadContext>,
    history: &'a mut SessionHistory,
}

/// A start plan whose position is in the database, and the state of the server that the plan is based on.
struct RecordedStart {
    stream: StreamInfo,
    consumer: Option<ConsumerInfo>,
    plan: StartPlan,
    replay: Option<Replay>,
}

impl SessionSetup<'_> {
    /// Brings the database position and the consumer into agreement before the first pull.
    async fn prepare(&mut self) -> Result<SessionStart, SessionEnd> {
        let mut start = self.record_start().await?;
        let may_need_acks = self.history.connection_lost && start.stream.retains_until_acked();
        if may_need_acks || self.history.needs_direct_read {
            self.recover(&start).await?;
            start = self.record_start().await?;
        }
        self.history.connection_lost = false;
        self.history.needs_direct_read = false;
        if self.apply_listed_messages(&start).await? {
            start = self.record_start().await?;
        }
        if self.end_exhausted_replay(&start).await? {
            start = self.record_start().await?;
        }
        if start.plan.widens_filter() {
            self.report_wider_filter(start.replay.as_ref().map_or(start.plan.start_after, |replay| replay.end));
        }
        if start.plan.recreate {
            start.consumer = self.delete_consumer(&start).await?;
        }
        // A consumer that is kept does not go back to the messages that its old filter has passed over.
        if let Some(kept) = start.consumer.as_ref().filter(|kept| start.plan.widens_filter() && !kept.paused) {
            self.read_passed_over(&start, kept).await?;
        }
        let RecordedStart { stream, consumer, plan, replay } = start;
        let next = if let Some(consumer) = &consumer {
            if !plan.fields_to_update.is_empty() {
                self.durable.update(&stream, consumer).await.map_err(configuration_error)?;
                tracing::info!(fields = plan.fields_to_update.join(", "), "inbox: changed the consumer's settings");
            }
            self.durable.nak_unacked(consumer).await?;
            consumer.delivered.consumer_seq + 1
        } else {
            self.durable
                .create(&stream, plan.start_after, self.history.replaced.as_ref())
                .await
                .map_err(configuration_error)?;
            1
        };
        self.history.replaced = None;
        self.context.report_unchecked(self.history.skipped_checks(&self.settings.inbox.durable));
        let asked = Instant::now();
        let consumer = self.durable.info().await?.unwrap_or_default();
        let round_trip = asked.elapsed();
        let limits = consumer.config.limits().join(", ");
        if !limits.is_empty() {
            tracing::info!(durable = self.settings.inbox.durable, limits, "inbox: the consumer has limits");
        }
        if let Some(replay) = &replay {
            replay::log_start(replay);
        }
        let covers_stream = stream.is_covered_by(&self.settings.inbox.filter_subjects);
        let is_remote = !stream.is_local(&self.durable.api.client.server_info());
        Ok(SessionStart {
            is_remote,
            was_download_interrupted: self.history.was_download_interrupted,
            failed_reads: self.history.failed_reads.clone(),
            stream: self.settings.inbox.stream.as_str().into(),
            backlog: stream.backlog(),
            stream_created: stream.created.into(),
            after: plan.start_after,
            covers_stream,
            deliveries: DeliveryTracker { next, newest: plan.start_after, skipped: false },
            undelivered: consumer.num_pending + consumer.num_ack_pending,
            message_size: stream.state.mean_message_size(),
            round_trip,
            consumer_created: consumer.created,
            limits: consumer.config.pull_limits,
            replay,
        })
    }

    /// Deletes the consumer, so that it can be created at the position. Returns it if this user may not delete it. Its
    /// unprocessed messages then have to be nak'ed.
    async fn delete_consumer(&mut self, start: &RecordedStart) -> Result<Option<ConsumerInfo>, SessionEnd> {
        self.history.replaced = start.consumer.as_ref().map(|consumer| consumer.config.clone());
        match self.durable.delete().await {
            Ok(()) => Ok(None),
            Err(fault) if start.replay.is_some() => Err(self.on_consumer_kept(fault).await),
            Err(fault @ (RequestError::Rejected { .. } | RequestError::Denied { .. })) => {
                tracing::warn!(%fault, "inbox: cannot re-create the consumer, using the existing one");
                self.ack_processed(start.consumer.as_ref(), start.plan.start_after).await;
                Ok(self.durable.info().await?)
            }
            Err(fault) => Err(fault.into()),
        }
    }

    fn report_wider_filter(&self, after_seq: u64) {
        let inbox = &self.settings.inbox;
        let durable = &inbox.durable;
        let filter_subjects = inbox.filter_subjects.join(", ");
        if after_seq == 0 {
            return tracing::info!(durable, filter_subjects, "inbox: the filter has changed");
        }
        tracing::warn!(
            durable,
            filter_subjects,
            after_seq,
            "inbox: the filter was widened; continuing at the stored position, so the added subjects have no complete \
             history"
        );
        self.context.sink.report_loss();
    }

    /// Decides where the inbox continues, and records that position. It changes nothing on the server.
    async fn record_start(&mut self) -> Result<RecordedStart, SessionEnd> {
        let (stream, consumer, mut plan) = self.wait_for_plan().await?;
        if let Some(change) = &plan.stream_change {
            self.check_stream_change(&stream, plan.start_after, change).await?;
        }
        let inbox = &self.settings.inbox;
        if let Some(note) = &plan.warning {
            tracing::warn!(durable = inbox.durable, "inbox: {note}");
        }
        if let Some(removed) = &plan.maybe_expired {
            self.history.expiry_warning.report(&inbox.durable, &inbox.stream, removed);
        }
        if let Some(progress) = plan.new_progress.take() {
            self.context.sink.set_position(progress).await.map_err(position_error)?;
        }
        if stream.is_covered_by(&inbox.filter_subjects) && self.lacks_next(&stream, plan.start_after).await? {
            self.context.sink.report_loss();
        }
        let obstacle = stream.retains_until_acked().then_some(Interruption::StreamDropsMessages);
        let replay = self.context.sink.resume_replay(obstacle).await.map_err(position_error)?;
        if let Some(replay) = &replay {
            plan.rewind(replay.cursor, consumer.as_ref());
        }
        Ok(RecordedStart { stream, consumer, plan, replay })
    }

    /// Moves the position past a message that may have broken the previous connection, and repeats a work queue's acks.
    async fn recover(&mut self, start: &RecordedStart) -> Result<(), SessionEnd> {
        // Reading the stream directly would bypass a pause.
        let is_paused = start.consumer.as_ref().is_some_and(|consumer| consumer.paused);
        let mut position = start.plan.start_after;
        if self.history.needs_direct_read && !is_paused {
            position = self.read_past_unparsable(start).await?;
        }
        if start.stream.retains_until_acked() {
            self.ack_processed(start.consumer.as_ref(), position).await;
        }
        Ok(())
    }

    /// Acks the pending messages up to `position`. A consumer that is kept, or one of a work queue, would otherwise
    /// redeliver an unparsable message forever.
    async fn ack_processed(&self, consumer: Option<&ConsumerInfo>, position: u64) {
        let Some(unacked) = consumer.and_then(ConsumerInfo::unacked) else { return };
        let (first, last) = unacked.into_inner();
        if let Err(fault) = self.durable.ack(first..=last.min(position)).await {
            tracing::debug!(%fault, "inbox: processed messages may be redelivered");
        }
    }

    /// Returns the stream, the consumer and the start plan. Unless this daemon is the leader, first waits until no
    /// other client pulls from the consumer.
    async fn wait_for_plan(&mut self) -> Result<(StreamInfo, Option<ConsumerInfo>, StartPlan), SessionEnd> {
        loop {
            let stream = self.stream_info().await?;
            let (consumer, plan) = self.plan(&stream).await?;
            if self.settings.is_leader || consumer.as_ref().is_none_or(|consumer| consumer.num_waiting == 0) {
                return Ok((stream, consumer, plan));
            }
            self.context.report_state(
                ConsumerState::Waiting,
                "another daemon is pulling from the durable consumer; standing by",
            );
            tokio::select! {
                () = self.context.stop.cancelled() => return Err(SessionEnd::Stopped),
                () = self.context.changed() => return Err(SessionEnd::Reconnect),
                () = tokio::time::sleep(limits::PROBE_INTERVAL) => {}
            }
        }
    }

    /// Returns whether the message after `seq` has been removed. A later one would show that too, but none may come.
    async fn lacks_next(&self, stream: &StreamInfo, seq: u64) -> Result<bool, RequestError> {
        let state = &stream.state;
        if stream.retains_until_acked() || state.last_seq <= seq {
            return Ok(false);
        }
        if state.first_seq > seq + 1 {
            return Ok(true);
        }
        let has_gaps = state.messages <= state.last_seq - state.first_seq;
        if !has_gaps {
            return Ok(false);
        }
        let reader = StreamReader::new(self.read_context.clone(), stream.clone());
        match reader.first(seq + 1, ">").await {
            Ok(next) => Ok(next.is_none()),
            Err(fault) if fault.is_refusal() => Ok(false),
            Err(fault) => Err(fault),
        }
    }

    async fn stream_info(&self) -> Result<StreamInfo, SessionEnd> {
        let found = self.durable.api.find_stream().await?;
        found.ok_or_else(|| failed(format!("stream {} does not exist", self.settings.inbox.stream)))
    }

    /// Returns the consumer and the start plan, after reading the messages that the plan depends on.
    async fn plan(&mut self, stream: &StreamInfo) -> Result<(Option<ConsumerInfo>, StartPlan), SessionEnd> {
        ServerAge::of(stream, &self.durable.api.client.server_info()).check(&self.settings.inbox)?;
        let recorded = self.context.sink.position().await.map_err(position_error)?;
        let consumer = self.durable.info().await?;
        let inbox = &self.settings.inbox;
        let owner = self.settings.owner();
        let reader = StreamReader::new(self.read_context.clone(), stream.clone());
        let mut reads = StreamReads::new();
        let mut assumption = None;
        loop {
            let mut plan = plan::plan_session(inbox, owner, stream, &reads, &recorded, consumer.as_ref())?;
            let Some(seq) = plan.wanted_read else {
                self.history.rollback_refusal = None;
                if let Some(why) = assumption.filter(|_| plan.warning.is_some()) {
                    let after = plan.start_after;
                    plan.warning =
                        Some(format!("continuing after sequence {after}, in case the stream has lost messages: {why}"));
                }
                return Ok((consumer, plan));
            };
            match self.explain_if_slow(reader.first(seq, ">")).await {
                Ok(found) => reads.insert(seq, found.map(|entry| MessageMarker::of(&entry.message))),
                // A later read follows a sign of a rollback. The inbox would skip events if it started without it.
                Err(fault) if fault.is_refusal() && reads.is_empty() => {
                    self.on_rollback_check_refused(fault);
                    return Ok((consumer, plan));
                }
                Err(RequestError::Unreadable { .. }) if let Some(marker) = stream.marker_from(seq) => {
                    reads.insert(seq, Some(marker))
                }
                Err(RequestError::Unreadable { why })
                    if let Some(marker) = start::assume_unseen(&recorded, &stream.created, seq) =>
                {
                    assumption = Some(why);
                    reads.insert(seq, Some(marker))
                }
                Err(fault) => {
                    return Err(failed(format!("cannot check whether the stream has lost messages: {fault}")));
                }
            };
        }
    }

    /// Runs a read of the check for a rollback, and names the check in the status if the read is slow.
    async fn explain_if_slow<T>(&self, read: impl Future<Output = T>) -> T {
        let mut read = std::pin::pin!(read);
        if let Ok(result) = tokio::time::timeout(link::TARGET_DELAY, &mut read).await {
            return result;
        }
        if !self.history.was_download_interrupted {
            self.context
                .report_progress("the server is slow to respond to the check whether the stream has lost messages");
        }
        read.await
    }

    fn on_rollback_check_refused(&mut self, fault: RequestError) {
        if self.history.rollback_refusal.is_none() {
            tracing::warn!(
                durable = self.settings.inbox.durable,
                %fault,
                "inbox: cannot check whether the stream has lost messages; until the stream can be read, a power \
                 failure at the NATS server can make the inbox skip events"
            );
        }
        self.history.rollback_refusal = Some(fault);
    }
}

/// The reason given when the consumer actor exits while holding a batch, or the database rejects the whole batch.
pub(super) const LOST_BATCH: &str = "the inbox could not process a batch; it will be redelivered";
