//! NATS diagnostics for `doctor`: the stream, the permission to publish, and the inbox's durable consumer.
//!
//! Nothing is changed, stored or delivered. The test message uses the trace-only mode of NATS ADR-41, which requires
//! nats-server 2.11.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_nats::HeaderMap;
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::config::Inbox;
use crate::nats::PublishSettings;
use crate::nats::api::{Api, StreamInfo, none_if_missing};
use crate::nats::consume::PullSettings;
use crate::nats::consume::durable::DurableConsumer;
use crate::nats::consume::plan::{self, ConsumerInfo, Refusal, ServerAge};
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::permissions::PermissionError;
use crate::nats::read::{ReadContext, StreamEntry, StreamReader, msg_id};
use crate::nats::stream_setup::{self, StreamView};
use crate::nats::timers::{SAMPLE_TIME, TRACE_TIMEOUT};
use outboxd_event::jetstream::ack_validation::is_foreign_domain;
use outboxd_event::jetstream::error_codes::STREAM_NOT_FOUND;
use outboxd_event::{Millis, time};
use outboxd_inbox::rules::start::{Recorded, StreamReads};

/// The newest messages are read in ranges of this length.
const SAMPLE_RANGE: u64 = 20;

/// The state of the stream that the relay publishes to.
#[derive(Clone, Debug)]
pub(crate) struct StreamDiagnostics {
    /// The result of the relay's own stream check.
    pub view: StreamView,
    /// The used fraction of the tightest limit, from 0 to 1. `None` if the stream never rejects messages for being
    /// full.
    pub usage: Option<f64>,
    /// The server's time of the response.
    pub server_time: Option<Millis>,
    /// The consumers' filters, if retention is by interest and they do not cover all subjects of the relay.
    pub partial_interest: Option<Vec<String>>,
    /// Streams that listen on the destination of this stream's `republish`. They reject the relay's events.
    pub republished_to: Vec<String>,
}

/// What would have happened to a trace-only message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TraceResult {
    /// Whether our stream would have stored it, and the other domains in which a stream of the same name would have.
    Stored { here: bool, copies: Vec<String> },
    /// Our stream would have acked and dropped it, because retention is by interest and no consumer matches the
    /// subject.
    Dropped,
    /// It crosses into this account, where the trace ends unless the export has `allow_trace`.
    Imported { account: String },
    /// Publishing is allowed, but the route could not be traced.
    Allowed,
    /// This user may not publish to the subject.
    Forbidden,
    /// The test could not be run, for the given reason.
    Skipped(String),
}

/// The state of the inbox's durable consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ConsumerDiagnostics {
    NoStream,
    /// The consumer conflicts with the settings.
    Incompatible(Refusal),
    /// No filter matches any of these subjects of the stream.
    NoMatch {
        subjects: Vec<String>,
    },
    /// The consumer does not exist, and the daemon will create it.
    Missing,
    /// The consumer does not exist, and the stream has reached `max_consumers`.
    LimitReached {
        max_consumers: usize,
    },
    Paused {
        until: String,
        advice: String,
    },
    Usable {
        /// Settings that the daemon changes when it connects.
        update: Vec<&'static str>,
        /// Stream messages after the last processed one, including those on other subjects.
        behind: u64,
        /// Delivered and not acked.
        unacked: u64,
        /// A warning for the operator.
        note: Option<String>,
        /// Name and value of each limit that the inbox adapts to.
        limits: Vec<String>,
        /// The consumer's `inactive_threshold`, if the stream drops the consumer's messages when it is deleted.
        loses_messages_after: Option<Duration>,
    },
}

impl Inspector {
    /// Checks the stream that the relay publishes to. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if JetStream is unavailable, a permission is missing, or the stream has no leader.
    pub(crate) async fn diagnose_stream(
        &self,
        settings: &PublishSettings,
    ) -> Result<Option<StreamDiagnostics>, StreamReadError> {
        let api = self.api(settings);
        let found = none_if_missing(STREAM_NOT_FOUND, api.any_stream_info().await);
        let found =
            found.map_err(|error| StreamReadError::new(&error, stream_setup::describe_error(&error, settings)))?;
        let Some(info) = found else { return Ok(None) };
        Ok(Some(StreamDiagnostics {
            view: stream_setup::evaluate(&info, settings, &self.server_info(), false),
            usage: usage(&info),
            server_time: time::parse(&info.ts),
            partial_interest: partial_interest(&api, &info, settings).await,
            republished_to: republished_to(&api, &info).await.unwrap_or_default(),
        }))
    }

    /// Returns a stream that takes some of the configured stream's subjects. Without the permission to ask, there is none.
    pub(crate) async fn stream_with_subjects(&self, settings: &PublishSettings) -> Option<String> {
        let api = self.api(settings);
        for subject in &settings.stream.subjects {
            if let Some(name) = api.streams_for(subject).await.ok()?.pop() {
                return Some(name);
            }
        }
        None
    }

    fn api(&self, settings: &PublishSettings) -> Api {
        self.api_of(&settings.stream.domain, &settings.stream.name)
    }

    /// Publishes a message to `subject` that the server traces but neither stores nor delivers.
    pub(crate) async fn trace_publish(&self, settings: &PublishSettings, subject: &str) -> TraceResult {
        let version = self.server_info().version;
        if !stream_setup::version_at_least(&version, [2, 11, 0]) {
            return TraceResult::Skipped(format!(
                "nats-server {version} does not support message tracing, which requires 2.11"
            ));
        }
        let api = self.api(settings);
        let mut denied = pin!(self.events.permission_errors.watch(subject));
        let denied = tokio::select! {
            biased;
            denied = &mut denied => denied,
            // The error may have been recorded while the trace was being polled.
            result = self.trace(&api, subject) => match denied.now_or_never() {
                Some(denied) => denied,
                None => return result.unwrap_or_else(TraceResult::Skipped),
            },
        };
        match denied {
            PermissionError::Publish(_) => TraceResult::Forbidden,
            PermissionError::Inbox(_) => TraceResult::Skipped(denied.to_string()),
        }
    }

    /// Sends the test message and collects the trace events of the servers on its route.
    async fn trace(&self, api: &Api, subject: &str) -> Result<TraceResult, String> {
        let inbox = self.client.new_inbox();
        let mut collector = TraceCollector::new(api);
        let inbox_denied = self.events.permission_errors.watch(&inbox);
        let listening = async {
            let mut traces = self.client.subscribe(inbox.clone()).await.map_err(|e| e.to_string())?;
            self.send_trace_message(subject, inbox.clone()).await?;
            while !collector.is_complete() {
                let trace = traces.next().await.ok_or("the connection was lost")?;
                collector.add(&serde_json::from_slice(&trace.payload).map_err(|e| e.to_string())?);
            }
            Ok::<_, String>(())
        };
        let overdue = async {
            api.stream_info().await.map_err(|error| error.to_string())?;
            tokio::time::sleep(TRACE_TIMEOUT).await;
            Ok::<_, String>(())
        };
        tokio::select! {
            biased;
            result = listening => result.map(|()| collector.result()),
            // A server on the route did not report.
            result = overdue => result.map(|()| if collector.here { collector.result() } else { TraceResult::Allowed }),
            // This user may only publish to its event subjects and the API. Direct the trace to an allowed subject,
            // which at least tests the permission.
            _ = inbox_denied => {
                self.send_trace_message(subject, api.subject("STREAM.INFO")).await?;
                self.await_permission_errors(api, subject).await?;
                Ok(TraceResult::Allowed)
            }
        }
    }

    /// Waits until the errors for all earlier messages are recorded. The user must lack the permission to publish to an
    /// inbox.
    ///
    /// The client reports errors in order, but in a task of its own, so the response to a later request can overtake them.
    /// Another error cannot.
    async fn await_permission_errors(&self, api: &Api, subject: &str) -> Result<(), String> {
        let inbox = self.client.new_inbox();
        let denied = self.events.permission_errors.watch(&inbox);
        self.send_trace_message(subject, inbox).await?;
        api.stream_info().await.map_err(|error| error.to_string())?;
        // The permissions may have been reloaded.
        let _ = tokio::time::timeout(TRACE_TIMEOUT, denied).await;
        Ok(())
    }

    async fn send_trace_message(&self, subject: &str, destination: String) -> Result<(), String> {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Trace-Dest", destination.as_str());
        headers.insert("Nats-Trace-Only", "true");
        let sent = self.client.publish_with_headers(subject.to_owned(), headers, Bytes::from_static(b"{}")).await;
        sent.map_err(|e| e.to_string())?;
        self.client.flush().await.map_err(|e| e.to_string())
    }

    /// Checks the inbox's durable consumer as the daemon would at startup. `position` is the one recorded in the
    /// database.
    ///
    /// # Errors
    /// Fails if the stream or the consumer cannot be read.
    pub(crate) async fn diagnose_consumer(
        &self,
        settings: PullSettings,
        recorded: &Recorded,
    ) -> Result<ConsumerDiagnostics, StreamReadError> {
        let settings = Arc::new(settings);
        let durable = DurableConsumer::new(self.client.clone(), &self.events, &settings);
        let Some(stream) = durable.api.find_stream().await? else { return Ok(ConsumerDiagnostics::NoStream) };
        let inbox = &settings.inbox;
        if let Err(refusal) = ServerAge::of(&stream, &self.server_info()).check(inbox) {
            return Ok(ConsumerDiagnostics::Incompatible(refusal));
        }
        let consumer = durable.info().await?;
        let reads = StreamReads::new();
        let plan = match plan::plan_session(inbox, settings.owner(), &stream, &reads, recorded, consumer.as_ref()) {
            Ok(plan) => plan,
            Err(refusal) => return Ok(ConsumerDiagnostics::Incompatible(refusal)),
        };
        if !inbox.filter_subjects.iter().any(|filter| stream.may_match(filter)) {
            return Ok(ConsumerDiagnostics::NoMatch { subjects: stream.config.subjects });
        }
        let Some(consumer) = consumer else {
            return Ok(match usize::try_from(stream.config.max_consumers) {
                Ok(max) if max > 0 && stream.state.consumer_count >= max => {
                    ConsumerDiagnostics::LimitReached { max_consumers: max }
                }
                _ => ConsumerDiagnostics::Missing,
            });
        };
        if let Some(until) = consumer.paused_until() {
            return Ok(ConsumerDiagnostics::Paused {
                until: until.into(),
                advice: plan::resume_advice(&settings.inbox),
            });
        }
        Ok(ConsumerDiagnostics::Usable {
            update: plan.fields_to_update,
            behind: stream.state.last_seq.saturating_sub(plan.start_after),
            unacked: consumer.num_ack_pending,
            note: plan.warning,
            limits: consumer.config.limits(),
            loses_messages_after: if stream.has_interest_retention() {
                consumer.config.inactive_threshold()
            } else {
                None
            },
        })
    }

    /// Returns whether the server of an inbox's stream is known to drop the mark of the database that owns a consumer.
    pub(crate) async fn drops_consumer_owner(&self, inbox: &Inbox) -> bool {
        let api = self.api_of(&inbox.domain, &inbox.stream);
        let stream = api.find_stream().await.ok().flatten();
        stream.is_some_and(|stream| ServerAge::of(&stream, &self.server_info()) == ServerAge::Before2_10)
    }

    /// Returns the sequence and message ID of up to `count` of the newest messages, or of fewer on a slow link.
    ///
    /// # Errors
    /// Fails if the stream cannot be read.
    pub(crate) async fn newest_ids(
        &self,
        settings: &PublishSettings,
        last_seq: u64,
        count: u64,
    ) -> Result<Vec<(u64, String)>, StreamReadError> {
        let from = last_seq.saturating_sub(count).saturating_add(1).max(1);
        let reader = StreamReader::open(ReadContext::new(self.api(settings), self.nats.clone())).await?;
        let mut newest = Vec::new();
        let began = Instant::now();
        for last in (from..=last_seq).rev().step_by(SAMPLE_RANGE as usize) {
            let first = last.saturating_sub(SAMPLE_RANGE - 1).max(from);
            let on_entry = |StreamEntry { message, .. }| {
                newest.extend(msg_id(&message).map(|id| (message.stream_seq, id.to_owned())));
            };
            reader.scan(first..=last, on_entry).await?;
            if began.elapsed() >= SAMPLE_TIME {
                break;
            }
        }
        newest.sort_unstable();
        Ok(newest)
    }
}

/// Computes [`StreamDiagnostics::partial_interest`]. Also returns `None` if this user may not list the consumers.
async fn partial_interest(api: &Api, info: &StreamInfo, settings: &PublishSettings) -> Option<Vec<String>> {
    #[derive(Deserialize)]
    struct Page {
        total: usize,
        consumers: Vec<ConsumerInfo>,
    }
    // Filters apply to transformed subjects, which the relay's template does not describe.
    if !info.has_interest_retention() || info.state.consumer_count == 0 || info.config.subject_transform.is_some() {
        return None;
    }
    let mut filters = BTreeSet::new();
    let mut offset = 0;
    loop {
        let page: Page =
            api.stream_request("CONSUMER.LIST", json!({ "offset": offset }).to_string().into()).await.ok()?;
        for consumer in &page.consumers {
            match consumer.config.filters() {
                all_subjects if all_subjects.is_empty() => return None,
                some => filters.extend(some),
            }
        }
        offset += page.consumers.len();
        if page.consumers.is_empty() || offset >= page.total {
            let filters: Vec<String> = filters.into_iter().collect();
            return (!(settings.covers_subjects)(&filters)).then_some(filters);
        }
    }
}

/// Computes [`StreamDiagnostics::republished_to`]. Returns `None` if the stream does not republish or this user may
/// not list the streams.
async fn republished_to(api: &Api, info: &StreamInfo) -> Option<Vec<String>> {
    let destination = info.config.republish.as_ref()?.dest.as_ref()?;
    // `$1` and `{{wildcard(1)}}` are replaced with tokens of the original subject.
    let is_variable =
        |token: &str| token.contains("{{") || token.strip_prefix('$').is_some_and(|n| n.parse::<u8>().is_ok());
    let tokens: Vec<&str> = destination.split('.').map(|token| if is_variable(token) { "*" } else { token }).collect();
    api.streams_for(&tokens.join(".")).await.ok()
}

/// Returns the used fraction of the tightest limit at which the stream rejects messages.
fn usage(info: &StreamInfo) -> Option<f64> {
    let config = &info.config;
    let state = &info.state;
    let fraction = |used: u64, max: i64| (max > 0).then(|| used as f64 / max as f64);
    let fractions = [fraction(state.messages, config.max_msgs), fraction(state.bytes, config.max_bytes)];
    if config.discard == "new" { fractions.into_iter().flatten().reduce(f64::max) } else { None }
}

/// Reconstructs the route of a test message from the trace events of its servers, which arrive in any order.
struct TraceCollector<'a> {
    api: &'a Api,
    /// The hop IDs, such as `1.2`, of the servers that the message was forwarded to. The first server's ID is empty.
    expected_hops: BTreeSet<String>,
    reported_hops: BTreeSet<String>,
    here: bool,
    /// Our stream has interest retention and no consumer for the subject.
    dropped: bool,
    copies: BTreeSet<String>,
    /// The last account that it crossed into.
    account: Option<String>,
}

impl<'a> TraceCollector<'a> {
    fn new(api: &'a Api) -> Self {
        let expected_hops = BTreeSet::from([String::new()]);
        Self {
            api,
            expected_hops,
            reported_hops: BTreeSet::new(),
            here: false,
            dropped: false,
            copies: BTreeSet::new(),
            account: None,
        }
    }

    /// Adds one server's trace. An event has `hop` if the message was forwarded, and `stream` if JetStream would have
    /// stored it.
    fn add(&mut self, trace: &Value) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        self.reported_hops.insert(text(&trace["request"]["header"]["Nats-Trace-Hop"][0]));
        for event in trace["events"].as_array().into_iter().flatten() {
            self.expected_hops.extend(event["hop"].as_str().map(str::to_owned));
            // A service import or a stream export.
            if event["type"] == "si" || event["type"] == "se" {
                self.account = Some(text(&event["acc"]));
            }
            // Other streams reject our events because of their `Nats-Expected-Stream` header.
            if event["stream"] == self.api.stream {
                let domain = text(&trace["server"]["domain"]);
                if is_foreign_domain(&self.api.domain, &domain) {
                    self.copies.insert(domain);
                } else {
                    self.here = true;
                    self.dropped |= event["nointerest"] == true;
                }
            }
        }
    }

    fn is_complete(&self) -> bool {
        self.expected_hops.is_subset(&self.reported_hops)
    }

    fn result(&self) -> TraceResult {
        match &self.account {
            Some(account) if !self.here => TraceResult::Imported { account: account.clone() },
            _ if self.dropped => TraceResult::Dropped,
            _ => TraceResult::Stored { here: self.here, copies: self.copies.iter().cloned().collect() },
        }
    }
}
