//! The event loop of one publishing connection, which decides whether publishing is possible.
//!
//! A session is a task on its own runtime. Each turn of the loop handles a bounded number of ready inputs, expires
//! overdue requests, passes some queued messages to the client, and delivers the turn's completions grouped by sender.
//!
//! Invariants:
//!
//! - Nothing is published before `STREAM.INFO` has been read on this connection.
//! - An ack is accepted only if its stream, domain and sequence are plausible.
//! - A session ends when its stream is replaced or truncated, so sequences never restart within a generation. It
//!   also ends when a stream behind a leaf node returns from an outage, in which it may have lost messages.
//! - However a session ends, it completes every open request.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use async_nats::{Client, Event, ServerError, Subscriber};
use foldhash::HashMap;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, Sink, StreamExt};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::limits;
use crate::nats::PublishSettings;
use crate::nats::api::{Api, RequestError};
use crate::nats::connect::probe::{self, CurrentLimits};
use crate::nats::connect::{ClientEvents, INTERRUPTED_DOWNLOAD};
use crate::nats::permissions::{self, PermissionError, STREAM_CREATED};
use crate::nats::publish::acks::UnconfirmedAck;
use crate::nats::publish::pipeline::{Pipeline, SendProgress, Submission};
use crate::nats::publish::session_state::{CheckSchedule, PublishHealth, SessionState};
use crate::nats::publish::uploads::{Upload, UploadHistory};
use crate::nats::publish::worker::{self, StateReporter};
use crate::nats::read::lookup::{self, LookupState};
use crate::nats::read::{FailedReads, ReadContext};
use crate::nats::reconnect::SessionEnd;
use crate::nats::stream_setup::{self, StreamView};
use crate::nats::timers::CONNECTION_CHECK_INTERVAL;
use crate::ports::{LookupError, LookupRequest, LookupResponse};
use outboxd_event::jetstream::ack::MessageComparison;
use outboxd_event::jetstream::ack_validation::AckValidator;
use outboxd_event::jetstream::protocol_limits::{ProtocolLimits, SizeLimit};
use outboxd_event::jetstream::types::DuplicateStatus;

/// A command from a publisher or the daemon.
pub(in crate::nats) enum SessionCommand {
    Publish {
        generation: u64,
        submission: Submission,
    },
    LookUp(Vec<LookupRequest>, oneshot::Sender<Result<LookupResponse, LookupError>>),
    CheckStream,
    /// Events are about to be requeued, so lookups must not rely on the acks so far.
    ForgetAcks,
    /// The stream has lost events since the connection of this generation began.
    Reconnect(u64),
    ThrottleBacklogs,
    /// Requests the context for reading the stream over this connection.
    ReadContext(oneshot::Sender<Arc<ReadContext>>),
}

/// How many acks, and how many commands, are handled in one turn.
const MAX_INPUTS_PER_TURN: usize = 256;

/// The limit on concurrent reads for comparing duplicates.
const MAX_COMPARISONS: usize = 64;

/// A connection whose reply inbox is denied is replaced after this many stream checks, at four per second.
const MAX_CHECKS_WITHOUT_INBOX: u64 = 40;

/// The result of one of the session's background tasks.
pub(super) enum TaskResult {
    StreamChecked(Box<StreamCheck>),
    Compared { id: u64, seq: u64, duplicate: DuplicateStatus, result: Result<MessageComparison, RequestError> },
    Limits(CurrentLimits),
}

/// What a session passes on to that of the next connection.
#[derive(Default)]
pub(super) struct SessionMemory {
    pub(super) limits: ProtocolLimits,
    pub(super) failed_reads: FailedReads,
    lookups: Arc<LookupState>,
    uploads: UploadHistory,
}

/// A finished stream check.
pub(super) struct StreamCheck {
    /// Checks are numbered from 1.
    number: u64,
    /// The next in-flight ID when the check started.
    next_id: u64,
    /// The number of completed messages when the check started.
    completed: u64,
    /// The highest known stream sequence when the check started.
    known_seq: u64,
    result: Result<StreamView, String>,
}

/// The state of one publishing connection.
pub(super) struct PublishSession {
    pub(super) reporter: StateReporter,
    pub(super) settings: Arc<PublishSettings>,
    client: Client,
    pub(super) read_context: Arc<ReadContext>,
    pub(super) pipeline: Pipeline,
    state: SessionState,
    pub(super) checks: CheckSchedule,
    pub(super) health: PublishHealth,
    pub(super) validator: AckValidator,
    /// Another domain in which a stream of this name stores our events too.
    pub(super) copy_domain: Option<String>,
    /// While the limits are being checked, the `max_payload` that the client knew at the start. A later INFO can change it.
    checked_max_payload: Option<usize>,
    /// Set if the stream may have been replaced. Nothing is sent until the check with this number has ended.
    awaited_check: Option<u64>,
    has_created_stream: bool,
    has_seen_advisory: bool,
    /// Publishing has worked on this connection.
    was_up: bool,
    /// A stream check has failed since then.
    was_interrupted: bool,
    /// The stream is behind a leaf node.
    is_remote: bool,
    pub(super) upload: Option<Upload>,
    /// The stream's message size limit in bytes, including headers, as of the latest check.
    pub(super) max_message: usize,
    /// Maps requests that got a "no responders" status to the latest check at that time. A later check determines the
    /// cause.
    pub(super) no_responders: HashMap<u64, u64>,
    pub(super) unconfirmed_acks: Vec<UnconfirmedAck>,
    pub(super) comparison_permits: Arc<Semaphore>,
    /// Background tasks, which are cancelled when the session ends.
    pub(super) tasks: FuturesUnordered<BoxFuture<'static, TaskResult>>,
    send_progress: SendProgress,
    /// The end of the stream as it was last passed to the reporter.
    reported_seq: u64,
    last_error: Option<String>,
    /// Set while draining. The session ends when nothing is in flight, or at this deadline.
    drain_deadline: Option<Instant>,
}

/// The inputs that wake a session.
pub(super) struct SessionInputs {
    pub(super) commands: mpsc::UnboundedReceiver<SessionCommand>,
    pub(super) events: ClientEvents,
    /// Cancelled to finish the in-flight requests and stop.
    pub(super) drain: CancellationToken,
}

impl PublishSession {
    /// Runs until the connection ends, and completes every request before returning. Updates `memory` with what was
    /// learned on this connection.
    pub(super) async fn run(
        client: Client,
        owner: StateReporter,
        settings: Arc<PublishSettings>,
        mut inputs: SessionInputs,
        memory: &mut SessionMemory,
    ) -> SessionEnd {
        let inbox = format!("{}.", client.new_inbox());
        let subscribed = client.subscribe(format!("{inbox}*")).await;
        let announced = client.subscribe(format!("{STREAM_CREATED}{}", settings.stream.name)).await;
        let api = Api::new(client.clone(), &inputs.events, &settings.stream.domain, &settings.stream.name);
        memory.lookups.hand_on();
        let read_context =
            ReadContext::succeeding(api, settings.nats.clone(), memory.failed_reads.clone(), memory.lookups.clone());
        let mut session = Self::new(read_context, owner, settings, inbox, std::mem::take(&mut memory.limits));
        session.pipeline.uploads = std::mem::take(&mut memory.uploads);
        let end = match (subscribed, announced) {
            (Ok(mut acks), Ok(mut creations)) => session.event_loop(&mut inputs, &mut acks, &mut creations).await,
            (Err(error), _) | (_, Err(error)) => SessionEnd::Lost { reason: error.to_string() },
        };
        if let SessionEnd::Lost { reason } = &end {
            session.pipeline.record_connection_loss(SizeLimit::from_server_error(reason));
            session.record_interrupted_upload(Instant::now());
        }
        session.close(&mut inputs.commands, &end).await;
        memory.limits = std::mem::take(&mut session.pipeline.limits);
        memory.uploads = std::mem::take(&mut session.pipeline.uploads);
        end
    }

    fn new(
        read_context: Arc<ReadContext>,
        reporter: StateReporter,
        settings: Arc<PublishSettings>,
        inbox: String,
        limits: ProtocolLimits,
    ) -> Self {
        let api = &read_context.api;
        let client = api.client.clone();
        let now = Instant::now();
        Self {
            pipeline: Pipeline::new(inbox, &api.stream, settings.ack_wait, limits),
            reporter,
            settings,
            client,
            state: SessionState::New,
            checks: CheckSchedule::default(),
            health: PublishHealth::new(now),
            validator: AckValidator::new(api.domain.clone(), now.into_std()),
            read_context,
            copy_domain: None,
            checked_max_payload: None,
            awaited_check: None,
            has_created_stream: false,
            has_seen_advisory: false,
            was_up: false,
            was_interrupted: false,
            is_remote: false,
            upload: None,
            max_message: 0,
            no_responders: HashMap::default(),
            unconfirmed_acks: Vec::new(),
            comparison_permits: Arc::new(Semaphore::new(MAX_COMPARISONS)),
            tasks: FuturesUnordered::new(),
            send_progress: SendProgress::Idle,
            reported_seq: 0,
            last_error: None,
            drain_deadline: None,
        }
    }

    async fn event_loop(
        &mut self,
        inputs: &mut SessionInputs,
        acks: &mut Subscriber,
        creations: &mut Subscriber,
    ) -> SessionEnd {
        let timer = sleep(Duration::ZERO);
        tokio::pin!(timer);
        loop {
            let SessionInputs { commands, events, drain } = &mut *inputs;
            tokio::select! {
                biased;
                Some(event) = events.receiver.recv() => self.on_event(event),
                Some(_) = creations.next() => self.on_stream_created(),
                Some(result) = self.tasks.next() => self.on_task_result(result),
                ack = acks.next() => match ack {
                    Some(ack) => self.on_ack(&ack, Instant::now()),
                    None => return self.lost(),
                },
                Some(command) = commands.recv() => self.on_command(command),
                () = drain.cancelled(), if self.drain_deadline.is_none() => {
                    self.drain_deadline = Some(Instant::now() + self.settings.ack_wait);
                }
                () = timer.as_mut() => {}
                _ = poll_fn(|cx| Pin::new(&mut self.client).poll_ready(cx)), if self.send_progress == SendProgress::Full => {}
                () = tokio::task::yield_now(), if self.send_progress == SendProgress::More => {}
            }
            self.drain_inputs(inputs, acks);
            if let Some(end) = self.finish_turn(inputs).await {
                return end;
            }
            let wake = self.next_wake();
            if timer.is_elapsed() || wake < timer.deadline() {
                timer.as_mut().reset(wake);
            }
        }
    }

    /// Handles other inputs that are ready, so that one wake-up serves many.
    fn drain_inputs(&mut self, inputs: &mut SessionInputs, acks: &mut Subscriber) {
        let now = Instant::now();
        for _ in 0..MAX_INPUTS_PER_TURN {
            let Some(Some(ack)) = acks.next().now_or_never() else { break };
            self.on_ack(&ack, now);
        }
        while let Some(Some(result)) = self.tasks.next().now_or_never() {
            self.on_task_result(result);
        }
        for _ in 0..MAX_INPUTS_PER_TURN {
            let Ok(command) = inputs.commands.try_recv() else { break };
            self.on_command(command);
        }
    }

    /// Performs the work that follows every wake-up. Returns `Some` if the session ends.
    async fn finish_turn(&mut self, inputs: &mut SessionInputs) -> Option<SessionEnd> {
        let now = Instant::now();
        if !self.read_context.api.is_open() {
            return Some(self.lost());
        }
        self.track_upload(now);
        // Expire before sending, because this process may have been suspended until after its lease ran out.
        let expired = self.pipeline.expire(now, self.waiting_since(now));
        if expired > 0 {
            self.on_ack_timeouts(expired, now);
        }
        if self.health.expire_probation(now) {
            self.reporter.confirm_recovery();
        }
        // Bypass Tokio's cooperative budget, so that `Pending` really means that the client's queue is full.
        self.send_progress = match self.awaited_check {
            Some(_) => SendProgress::Idle,
            None => {
                unconstrained(poll_fn(|cx| Poll::Ready(self.pipeline.send_queued(&mut self.client, cx, now)))).await
            }
        };
        self.check_stream_if_due(now);
        self.recheck_limits(now, &inputs.events);
        self.pipeline.flush();
        self.report_stream_end();
        self.read_context.own_acks.announce(!self.pipeline.is_empty());
        let deadline = self.drain_deadline?;
        let is_done = self.pipeline.is_empty() && inputs.commands.is_empty();
        let end = if inputs.drain.is_cancelled() { SessionEnd::Stopped } else { SessionEnd::Reconnect };
        (is_done || deadline <= now).then_some(end)
    }

    /// Returns the time from which `ack_wait` counts for a request that may still be queued.
    fn waiting_since(&self, now: Instant) -> Instant {
        self.read_context.api.link.free_since(self.health.last_ack(), now)
    }

    /// Reports the beginning and the end of an upload to the connection's monitor.
    fn track_upload(&mut self, now: Instant) {
        let upload = self.pipeline.upload(self.health.last_ack(), now);
        if std::mem::replace(&mut self.upload, upload) == upload {
            return;
        }
        let link = &self.read_context.api.link;
        let Some(Upload { bytes, .. }) = upload else { return link.end_upload(now) };
        let ping_interval = self.settings.nats.ping_interval;
        let is_far = self.is_remote || self.read_context.api.is_far();
        link.begin_upload(self.pipeline.uploads.allowance(bytes, ping_interval, is_far, now), now);
        // The response shows that the upload has ended, also if the server ignores the message.
        self.checks.request();
    }

    fn record_interrupted_upload(&mut self, now: Instant) {
        if let Some(Upload { bytes, .. }) = self.upload.take() {
            self.read_context.api.link.end_upload(now);
            self.pipeline.uploads.on_interrupted(bytes, now);
        }
    }

    /// Passes on the end of the stream now and then. See [`StateReporter::raise_last_seq`].
    fn report_stream_end(&mut self) {
        const STEP: u64 = 1_024;
        let known_seq = self.validator.highest_known_seq();
        if self.state == SessionState::Up && known_seq.abs_diff(self.reported_seq) >= STEP {
            self.reported_seq = known_seq;
            self.reporter.raise_last_seq(known_seq);
        }
    }

    fn lost(&self) -> SessionEnd {
        if self.read_context.api.link.has_incomplete_message() {
            return SessionEnd::Lost { reason: INTERRUPTED_DOWNLOAD.into() };
        }
        let reason = self.last_error.clone().unwrap_or_else(|| "the server closed the connection".into());
        SessionEnd::Lost { reason }
    }

    fn next_wake(&self) -> Instant {
        let now = Instant::now();
        let expiry = self.pipeline.next_expiry(self.waiting_since(now));
        let due = [expiry, self.pipeline.throttle.next_change(), self.next_check(now), self.drain_deadline];
        due.into_iter().flatten().fold(now + CONNECTION_CHECK_INTERVAL, Instant::min)
    }

    fn on_command(&mut self, command: SessionCommand) {
        match command {
            SessionCommand::Publish { generation, submission }
                if self.state == SessionState::Up && self.reporter.generation == generation =>
            {
                self.pipeline.enqueue(submission, Instant::now());
            }
            // Dropping the submission reports its requests as not sent.
            SessionCommand::Publish { .. } => {}
            SessionCommand::LookUp(requests, mut reply) => {
                let lookup = lookup::look_up(self.read_context.clone(), requests);
                tokio::spawn(async move {
                    tokio::select! {
                        // The caller may have stopped waiting.
                        result = lookup => drop(reply.send(result)),
                        () = reply.closed() => {}
                    }
                });
            }
            SessionCommand::ThrottleBacklogs => self.pipeline.throttle.engage(Instant::now()),
            SessionCommand::CheckStream => {
                self.read_context.own_acks.forget();
                self.checks.request();
            }
            SessionCommand::ForgetAcks => self.read_context.own_acks.forget(),
            SessionCommand::Reconnect(generation) if self.reporter.generation == generation => {
                self.start_draining(&format!(
                    "stream {} may have lost events; reconnecting",
                    self.settings.stream.name
                ));
            }
            SessionCommand::Reconnect(_) => {}
            // The caller may have stopped waiting.
            SessionCommand::ReadContext(reply) => drop(reply.send(self.read_context.clone())),
        }
    }

    /// Another client can replace the stream between two publishes, and the next event would overtake the lost ones.
    fn on_stream_created(&mut self) {
        // The advisory of our own creation can arrive before or after its reply.
        let is_own = self.has_created_stream && !self.has_seen_advisory;
        self.has_seen_advisory = true;
        if self.state == SessionState::Up && !is_own {
            self.awaited_check.get_or_insert(self.checks.last() + 1);
            self.checks.request();
        }
    }

    fn on_event(&mut self, event: Event) {
        match event {
            Event::ServerError(ServerError::Other(text)) if permissions::is_advisory_denied(&text) => {}
            Event::ServerError(ServerError::Other(text)) => match PermissionError::parse(&text) {
                Some(PermissionError::Publish(subject)) => self.pipeline.complete_forbidden(&subject),
                Some(denied @ PermissionError::Inbox(_)) => self.set_unusable(denied.to_string()),
                None => self.last_error = Some(text),
            },
            Event::ServerError(error) => self.last_error = Some(error.to_string()),
            Event::LameDuckMode => self.start_draining("the server is shutting down (lame duck mode)"),
            Event::ClientError(error) => self.last_error = Some(error.to_string()),
            // The connection state is polled in every turn.
            Event::Connected | Event::Disconnected | Event::Draining | Event::Closed | Event::SlowConsumer(_) => {}
        }
    }

    fn on_task_result(&mut self, result: TaskResult) {
        match result {
            TaskResult::StreamChecked(check) => self.on_stream_check(*check),
            TaskResult::Compared { id, seq, duplicate, result } => self.on_compared(id, seq, duplicate, result),
            TaskResult::Limits(current) => self.on_limits(current),
        }
    }

    /// Confirms the known size limits on a new connection before failing oversized events, since the limits may have
    /// been raised. Events that arrive close together share one check.
    fn recheck_limits(&mut self, now: Instant, events: &ClientEvents) {
        if self.checked_max_payload.is_some() || !self.pipeline.has_oversized() {
            return;
        }
        let Some(probes) = self.pipeline.limits.recheck(now.into_std()) else {
            return self.pipeline.resolve_oversized(true);
        };
        self.checked_max_payload = Some(self.client.max_payload());
        // The time limit ensures that the requests complete even if no server responds.
        let time_limit = self.settings.ack_wait + probe::expected_time(events);
        let current = probe::current_limits(self.settings.nats.clone(), probes, time_limit);
        self.tasks.push(Box::pin(async move {
            sleep(limits::PROBE_INTERVAL).await;
            TaskResult::Limits(current.await)
        }));
    }

    fn on_limits(&mut self, CurrentLimits { max_payload, probed }: CurrentLimits) {
        let checked = self.checked_max_payload.take();
        let mut changed = max_payload.is_some() && max_payload != checked;
        for (probe, result) in probed {
            changed |= self.pipeline.limits.record(probe, result);
        }
        self.pipeline.resolve_oversized(!changed);
        if changed {
            self.start_draining("the server's size limits have changed; reconnecting");
        }
    }

    /// Stops accepting requests, so that the session ends once those in flight have completed.
    fn start_draining(&mut self, reason: &str) {
        self.state = SessionState::Draining;
        self.pipeline.cancel_unsent();
        self.drain_deadline.get_or_insert(Instant::now() + self.settings.ack_wait);
        self.reporter.report_down(reason.to_owned());
    }

    fn next_check(&self, now: Instant) -> Option<Instant> {
        self.checks.due(self.state, !self.unconfirmed_acks.is_empty(), now)
    }

    fn check_stream_if_due(&mut self, now: Instant) {
        if self.next_check(now).is_none_or(|due| due > now) {
            return;
        }
        let number = self.checks.begin(self.state, now);
        let next_id = self.pipeline.next_id();
        let completed = self.pipeline.settled();
        let known_seq = self.validator.highest_known_seq();
        let is_publishing = self.state == SessionState::Up;
        let context = self.read_context.clone();
        let settings = self.settings.clone();
        let pause = self.reporter.pause_probe();
        self.tasks.push(Box::pin(async move {
            let result = stream_setup::check_stream(&context.api, &settings, is_publishing, &pause).await;
            TaskResult::StreamChecked(Box::new(StreamCheck { number, next_id, completed, known_seq, result }))
        }));
    }

    fn on_stream_check(&mut self, StreamCheck { number, next_id, completed, known_seq, result }: StreamCheck) {
        self.awaited_check.take_if(|awaited| *awaited <= number);
        self.checks.end();
        if let Ok(view) = &result {
            self.pipeline.mark_received(next_id);
            self.is_remote = view.is_remote;
        }
        match result {
            Ok(view)
                if self.validator.is_truncated(&view.capabilities.created, view.capabilities.last_seq, known_seq) =>
            {
                // A new connection generation makes the publishers discard the sequences that they rely on.
                self.start_draining(&format!(
                    "stream {} has lost its last messages; reconnecting",
                    view.capabilities.stream
                ));
            }
            Ok(view) if self.validator.is_recreated(&view.capabilities.created) => {
                self.start_draining(&format!("stream {} was created again; reconnecting", view.capabilities.stream));
                self.on_stream_view(view, number, completed);
            }
            // Its server may have restarted, which has not ended our connection to the leaf node.
            Ok(view) if view.is_remote && self.was_interrupted => {
                self.start_draining(&format!("stream {} is reachable again; reconnecting", view.capabilities.stream));
                self.on_stream_view(view, number, completed);
            }
            Ok(view) => self.on_stream_view(view, number, completed),
            // Acks are still arriving, so the API may just be slow.
            Err(_) if self.state == SessionState::Up && self.health.has_reply_since_check(&self.checks) => {
                self.checks.request()
            }
            Err(reason) => {
                let reason = match &self.last_error {
                    Some(error) => format!("{reason}; server error: {error}"),
                    None => reason,
                };
                self.set_unusable(reason);
                self.was_interrupted = self.was_up;
                // The server does not restore a denied subscription when the permission is granted, so only a new
                // connection can recover.
                if number >= MAX_CHECKS_WITHOUT_INBOX && self.read_context.api.denials.inbox_denied.get().is_some() {
                    self.drain_deadline = Some(Instant::now());
                }
            }
        }
        self.resolve_no_responders(number, self.state == SessionState::Up);
    }

    fn on_stream_view(&mut self, mut view: StreamView, number: u64, settled: u64) {
        let now = Instant::now();
        let domain = &self.read_context.api.domain;
        view.findings.extend(self.copy_domain.as_deref().map(|other| stream_setup::remote_copy_finding(domain, other)));
        if view.newly_created {
            self.has_created_stream = true;
            // The response to the creation does not say where the stream is.
            self.checks.request();
        }
        let last_seq = view.capabilities.last_seq;
        self.validator.observe_stream(&view.capabilities.created, last_seq, settled, now.into_std());
        self.validator.observe_domain(view.domain.take());
        self.max_message = view.capabilities.max_message_bytes;
        self.health.set_size(view.size);
        self.resolve_unconfirmed_acks(number, last_seq);
        if self.state == SessionState::Draining {
            return;
        }
        if let Some(reason) = view.blocking_reason() {
            self.reporter.set_findings(view.findings);
            self.set_unusable(reason);
        } else if self.health.try_resume(now, self.settings.ack_wait) {
            self.last_error = None;
            self.state = SessionState::Up;
            self.was_up = true;
            self.reporter.report_up(view, self.health.is_on_probation());
            self.reporter.raise_last_seq(last_seq);
        }
    }

    /// Handles ack timeouts, which may affect only some subjects or all of JetStream.
    fn on_ack_timeouts(&mut self, expired: usize, now: Instant) {
        self.checks.request();
        self.reporter.count_ack_timeouts(expired);
        if self.upload.is_some_and(|upload| self.pipeline.in_flight_mut(upload.id).is_none()) {
            self.record_interrupted_upload(now);
        }
        let wait = self.settings.ack_wait;
        let has_responded_since_outage = self.health.is_on_probation();
        if self.state == SessionState::Up && self.health.on_ack_timeout(now, wait) {
            // A server that cannot write a message may only log that, and send no error. Unlike a stalled network, it
            // still responds to the check of the stream.
            let advice = if has_responded_since_outage {
                stream_setup::full_disk_advice(&self.settings.stream.name)
            } else {
                "if this lasts, check the network, and the server's log and disk space".to_owned()
            };
            self.set_unusable(format!("nothing was acknowledged for {}; {advice}", humantime::format_duration(wait)));
        }
    }

    pub(super) fn set_unusable(&mut self, reason: String) {
        if self.state == SessionState::Draining {
            return;
        }
        self.state = SessionState::Unusable;
        self.health.cancel_probation();
        self.pipeline.cancel_unsent();
        self.reporter.report_unusable(reason);
    }

    /// Completes all remaining requests and stops accepting commands.
    async fn close(&mut self, commands: &mut mpsc::UnboundedReceiver<SessionCommand>, end: &SessionEnd) {
        let reason = match end {
            SessionEnd::Lost { reason } | SessionEnd::Failed { reason, .. } | SessionEnd::Refused { reason } => {
                reason.clone()
            }
            SessionEnd::Reconnect => "reconnecting".into(),
            SessionEnd::Stopped => worker::STOPPED.into(),
        };
        // A session that reconnects has already reported its reason when it started draining.
        if !matches!(end, SessionEnd::Reconnect) {
            self.reporter.report_down(reason.clone());
        }
        commands.close();
        // Dropping the remaining commands reports publish requests as not sent and lookups as failed.
        while commands.recv().await.is_some() {}
        self.pipeline.abandon(&reason);
    }
}
