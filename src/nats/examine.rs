//! What `doctor` learns from NATS: the stream as the relay judges it, whether we may publish, the durable of the inbox.
//!
//! Invariant: nothing is changed, stored or delivered. The trial message asks the server to trace it only (ADR-41 of
//! NATS, servers from 2.11 on).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_nats::HeaderMap;
use bytes::Bytes;
use futures_util::StreamExt;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::nats::Settings;
use crate::nats::api::{Api, StreamInfo};
use crate::nats::consume::PullSettings;
use crate::nats::consume_plan::{self, ConsumerFacts};
use crate::nats::denied::Denied;
use crate::nats::durable::Durable;
use crate::nats::inspect::{Inspector, NotRead};
use crate::nats::reader::{Entry, Reader, msg_id};
use crate::nats::topology::{self, StreamView};
use outboxd_core::event::Millis;
use outboxd_core::inbox::progress::Position;
use outboxd_core::relay::belief::is_elsewhere;
use outboxd_core::time;

/// Longest wait for what a trial message meets on its way, also behind a leaf node.
const TRIAL: Duration = Duration::from_secs(2);

/// The stream of the relay.
#[derive(Clone, Debug)]
pub struct StreamExam {
    /// As the relay sees it.
    pub seen: StreamView,
    /// How much of its tightest limit a stream that refuses more has used, 0 to 1; `None` where it refuses nothing.
    pub used: Option<f64>,
    /// The server's clock when it answered.
    pub now: Option<Millis>,
    /// The consumers' filters, if retention is by interest and they do not cover all subjects of the relay.
    pub partial_interest: Option<Vec<String>>,
    /// Streams that listen on the destination of this stream's `republish`. They refuse the relay's events.
    pub republished_to: Vec<String>,
}

/// What became of a message that was sent to be traced and not to be stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TrialPublish {
    /// Whether our stream would have stored it, and the other domains whose stream of the same name would have too.
    Stored { here: bool, copies: Vec<String> },
    /// Our stream would have acknowledged and dropped it: retention is by interest, and no consumer takes the subject.
    Dropped,
    /// It crosses into this account, where the trace ends unless the export has `allow_trace`.
    Imported { account: String },
    /// It may be published; where it goes could not be seen.
    Allowed,
    /// This user may not publish to the subject.
    Forbidden,
    /// It could not be tried, and why.
    Untried(String),
}

/// The durable of the inbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DurableExam {
    NoStream,
    /// It cannot be used with these settings: field, old and new value.
    Refused(String),
    /// There is none; the daemon makes it.
    Missing,
    /// There is none, and the stream has reached its `max_consumers`.
    NoRoom {
        max_consumers: usize,
    },
    Paused {
        until: String,
        advice: String,
    },
    Usable {
        /// Settings that the daemon changes when it connects.
        update: Vec<&'static str>,
        /// Messages of the stream behind the last settled one, those of other subjects included.
        behind: u64,
        /// Delivered and not acked.
        unacked: u64,
        /// Something that a person should know.
        note: Option<String>,
        /// Name and value of each limit that the inbox adapts to.
        limits: Vec<String>,
        /// The consumer's `inactive_threshold`, if the stream drops the consumer's messages when it is deleted.
        loses_messages_after: Option<Duration>,
    },
}

impl Inspector {
    /// The stream that the relay publishes to; `None` where there is none.
    ///
    /// # Errors
    /// In words, with what is missing: JetStream, a permission, a leader.
    pub async fn examine(&self, settings: &Settings) -> Result<Option<StreamExam>, NotRead> {
        let api = self.api(settings);
        let found = api.find().await.map_err(|fault| NotRead(topology::explain(&fault, settings)))?;
        let Some(info) = found else { return Ok(None) };
        Ok(Some(StreamExam {
            seen: topology::judge(&info, settings, &self.server(), false),
            used: used(&info),
            now: time::parse(&info.ts),
            partial_interest: partial_interest(&api, &info, settings).await,
            republished_to: republished_to(&api, &info).await.unwrap_or_default(),
        }))
    }

    fn api(&self, settings: &Settings) -> Api {
        Api::new(self.client.clone(), self.denials.clone(), &settings.stream.domain, &settings.stream.name)
    }

    /// Sends a message to `subject` that the server traces, and neither stores nor delivers.
    pub async fn try_publish(&self, settings: &Settings, subject: &str) -> TrialPublish {
        let version = self.server().version;
        if !topology::is_from(&version, [2, 11, 0]) {
            return TrialPublish::Untried(format!("nats-server {version} knows no trial messages; 2.11 does"));
        }
        let (api, denied) = (self.api(settings), self.denials.watch(subject));
        tokio::select! {
            biased;
            denied = denied => match denied {
                Denied::Publish(_) => TrialPublish::Forbidden,
                Denied::Answers(_) => TrialPublish::Untried(denied.to_string()),
            },
            trial = self.trace(&api, subject) => trial.unwrap_or_else(TrialPublish::Untried),
        }
    }

    /// Where such a message goes, as far as the servers on its way tell. The error says why it was not tried.
    async fn trace(&self, api: &Api, subject: &str) -> Result<TrialPublish, String> {
        let (inbox, mut route) = (self.client.new_inbox(), Route::new(api));
        let unheard = self.denials.watch(&inbox);
        let listening = async {
            let mut traces = self.client.subscribe(inbox.clone()).await.map_err(|e| e.to_string())?;
            self.send_trial(subject, inbox.clone()).await?;
            while !route.is_whole() {
                let trace = traces.next().await.ok_or("the connection was lost")?;
                route.add(&serde_json::from_slice(&trace.payload).map_err(|e| e.to_string())?);
            }
            Ok::<_, String>(())
        };
        tokio::select! {
            heard = tokio::time::timeout(TRIAL, listening) => match heard {
                Ok(Err(reason)) => Err(reason),
                // a server on the way tells nothing
                Err(_) if !route.here => Ok(TrialPublish::Allowed),
                Ok(Ok(())) | Err(_) => Ok(route.trial()),
            },
            // a user who may publish to its events and the API alone: the trace goes where it may, and is not heard
            _ = unheard => {
                self.send_trial(subject, api.subject("STREAM.INFO")).await?;
                // the server answers in order: a complaint about the trial comes first
                api.info().await.map_err(|fault| fault.to_string())?;
                Ok(TrialPublish::Allowed)
            }
        }
    }

    async fn send_trial(&self, subject: &str, traced_to: String) -> Result<(), String> {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Trace-Dest", traced_to.as_str());
        headers.insert("Nats-Trace-Only", "true");
        let sent = self.client.publish_with_headers(subject.to_owned(), headers, Bytes::from_static(b"{}")).await;
        sent.map_err(|e| e.to_string())?;
        self.client.flush().await.map_err(|e| e.to_string())
    }

    /// The durable of the inbox as the daemon would find it now. `position` is what the database has recorded.
    ///
    /// # Errors
    /// The stream or the consumer cannot be read, in words.
    pub async fn durable(&self, settings: PullSettings, position: Option<&Position>) -> Result<DurableExam, NotRead> {
        let settings = Arc::new(settings);
        let durable = Durable::new(self.client.clone(), self.denials.clone(), &settings);
        let Some(stream) = durable.api.find().await? else { return Ok(DurableExam::NoStream) };
        let consumer = durable.info().await?;
        let plan = match consume_plan::plan(&settings.inbox, &settings.source, &stream, position, consumer.as_ref()) {
            Ok(plan) => plan,
            Err(refusal) => return Ok(DurableExam::Refused(refusal)),
        };
        let Some(consumer) = consumer else {
            return Ok(match usize::try_from(stream.config.max_consumers) {
                Ok(max) if max > 0 && stream.state.consumer_count >= max => DurableExam::NoRoom { max_consumers: max },
                _ => DurableExam::Missing,
            });
        };
        if let Some(until) = consumer.paused_until() {
            return Ok(DurableExam::Paused {
                until: until.into(),
                advice: consume_plan::resume_advice(&settings.inbox),
            });
        }
        Ok(DurableExam::Usable {
            update: plan.update,
            behind: stream.state.last_seq.saturating_sub(plan.floor),
            unacked: consumer.num_ack_pending,
            note: plan.note,
            limits: consumer.config.limits(),
            loses_messages_after: consumer.config.inactive_threshold().filter(|_| stream.lives_by_interest()),
        })
    }

    /// Sequence and message id of the stream's newest messages, at most `count`.
    ///
    /// # Errors
    /// The stream cannot be read back, in words.
    pub async fn newest(&self, settings: &Settings, last_seq: u64, count: u64) -> Result<Vec<(u64, String)>, NotRead> {
        let from = last_seq.saturating_sub(count).saturating_add(1).max(1);
        let reader = Reader::open(Arc::new(self.api(settings)), self.nats.clone()).await?;
        let mut newest = Vec::new();
        let each =
            |Entry { message, .. }| newest.extend(msg_id(&message).map(|id| (message.stream_seq, id.to_owned())));
        reader.scan(from..=last_seq, each).await?;
        newest.sort_unstable();
        Ok(newest)
    }
}

/// See [`StreamExam::partial_interest`]. Also `None` if this user may not list the consumers.
async fn partial_interest(api: &Api, info: &StreamInfo, settings: &Settings) -> Option<Vec<String>> {
    #[derive(Deserialize)]
    struct Page {
        total: usize,
        consumers: Vec<ConsumerFacts>,
    }
    // filters apply to transformed subjects, which the relay's template does not describe
    if !info.lives_by_interest() || info.state.consumer_count == 0 || info.config.subject_transform.is_some() {
        return None;
    }
    let (mut filters, mut offset) = (BTreeSet::new(), 0);
    loop {
        let page: Page = api.ask("CONSUMER.LIST", json!({ "offset": offset }).to_string().into()).await.ok()?;
        for consumer in &page.consumers {
            match consumer.config.filters() {
                all_subjects if all_subjects.is_empty() => return None,
                some => filters.extend(some),
            }
        }
        offset += page.consumers.len();
        if page.consumers.is_empty() || offset >= page.total {
            let filters: Vec<String> = filters.into_iter().collect();
            return (!(settings.covers)(&filters)).then_some(filters);
        }
    }
}

/// See [`StreamExam::republished_to`]. `None` if there are none, or if this user may not list the streams.
async fn republished_to(api: &Api, info: &StreamInfo) -> Option<Vec<String>> {
    #[derive(Deserialize)]
    struct Names {
        streams: Option<Vec<String>>,
    }
    const WHAT: &str = "STREAM.NAMES";
    let destination = info.config.republish.as_ref()?["dest"].as_str()?;
    // `$1` and `{{wildcard(1)}}` stand for tokens of the original subject
    let is_variable =
        |token: &str| token.contains("{{") || token.strip_prefix('$').is_some_and(|n| n.parse::<u8>().is_ok());
    let tokens: Vec<&str> = destination.split('.').map(|token| if is_variable(token) { "*" } else { token }).collect();
    let body = json!({ "subject": tokens.join(".") }).to_string();
    let names: Names = api.request(WHAT, format!("{}.{WHAT}", api.prefix), body.into()).await.ok()?;
    names.streams
}

/// How full the tightest limit is at which the stream refuses messages.
fn used(info: &StreamInfo) -> Option<f64> {
    let (config, state) = (&info.config, &info.state);
    let share = |is: u64, max: i64| (max > 0).then(|| is as f64 / max as f64);
    let shares = [share(state.messages, config.max_msgs), share(state.bytes, config.max_bytes)];
    if config.discard == "new" { shares.into_iter().flatten().reduce(f64::max) } else { None }
}

/// The way of a trial message through clusters and leaf nodes. Its servers tell their parts in any order.
struct Route<'a> {
    api: &'a Api,
    /// Numbers of the servers that it was sent on to, as NATS gives them (`1.2`); the first server has none.
    sent_to: BTreeSet<String>,
    heard_of: BTreeSet<String>,
    here: bool,
    /// Our stream has no consumer for the subject, and keeps only what has one.
    dropped: bool,
    copies: BTreeSet<String>,
    /// The last account that it crossed into.
    account: Option<String>,
}

impl<'a> Route<'a> {
    fn new(api: &'a Api) -> Self {
        let sent_to = BTreeSet::from([String::new()]);
        Self {
            api,
            sent_to,
            heard_of: BTreeSet::new(),
            here: false,
            dropped: false,
            copies: BTreeSet::new(),
            account: None,
        }
    }

    /// Takes what one server tells of the message: an event has `hop` where it went on to another server, and `stream` where
    /// JetStream would have stored it.
    fn add(&mut self, trace: &Value) {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        self.heard_of.insert(text(&trace["request"]["header"]["Nats-Trace-Hop"][0]));
        for event in trace["events"].as_array().into_iter().flatten() {
            self.sent_to.extend(event["hop"].as_str().map(str::to_owned));
            // a service import or a stream export
            if event["type"] == "si" || event["type"] == "se" {
                self.account = Some(text(&event["acc"]));
            }
            // a stream of another name refuses our events, because they name their stream
            if event["stream"] == self.api.stream {
                let domain = text(&trace["server"]["domain"]);
                if is_elsewhere(&self.api.domain, &domain) {
                    self.copies.insert(domain);
                } else {
                    self.here = true;
                    self.dropped |= event["nointerest"] == true;
                }
            }
        }
    }

    fn is_whole(&self) -> bool {
        self.sent_to.is_subset(&self.heard_of)
    }

    fn trial(&self) -> TrialPublish {
        match &self.account {
            Some(account) if !self.here => TrialPublish::Imported { account: account.clone() },
            _ if self.dropped => TrialPublish::Dropped,
            _ => TrialPublish::Stored { here: self.here, copies: self.copies.iter().cloned().collect() },
        }
    }
}
