//! The stream: made where it is missing and we may, otherwise only judged; an operator's stream is never altered.
//!
//! Everything that could make an ack a lie or an event vanish is a [`Finding`]: the fatal ones stop publishing until
//! they are fixed (the stream is looked at again every second), the others are warnings for `doctor` and `status`.

use std::fmt;
use std::time::Duration;

use async_nats::ServerInfo;
use serde_json::json;

use crate::config::Manage;
use crate::limits;
use crate::nats::Settings;
use crate::nats::api::{ANSWER, Api, ApiFault, Cluster, StreamConfig, StreamInfo, StreamState, nanos};
use crate::ports::Topology;
use outboxd_core::relay::codes::{INVALID_JSON, STREAM_NAME_EXISTS};

/// How much a finding matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Warning,
    /// Publishing would lose or duplicate events, or cannot work at all.
    Fatal,
}

/// One setting of the stream that is not as it should be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    pub severity: Severity,
    /// Name of the setting as the `nats` command line and the JSON configuration call it.
    pub field: &'static str,
    pub is: String,
    /// Empty where no single value would be right.
    pub should: String,
    /// What to do.
    pub fix: String,
}

impl Finding {
    fn new(severity: Severity, field: &'static str, is: &str, should: &str, fix: &str) -> Self {
        Self { severity, field, is: is.into(), should: should.into(), fix: fix.into() }
    }

    /// What is wrong, without what to do.
    pub fn what(&self) -> String {
        match self.should.as_str() {
            "" => format!("{} is {}", self.field, self.is),
            should => format!("{} is {}, should be {should}", self.field, self.is),
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.what(), self.fix)
    }
}

/// A look at the stream that succeeded.
#[derive(Clone, Debug)]
pub struct StreamView {
    pub topology: Topology,
    pub findings: Vec<Finding>,
    /// Why nothing can be stored now, where the numbers say so.
    pub full: Option<String>,
    /// Messages and bytes, to tell whether anything has changed since a refusal.
    pub size: Size,
    /// Empty where there is none; `None` where this look was not told.
    pub(super) domain: Option<String>,
    /// It was made by this look.
    pub(super) made: bool,
}

/// Contents and ceilings of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    pub messages: u64,
    pub bytes: u64,
    pub(super) max_msgs: i64,
    pub(super) max_bytes: i64,
}

impl StreamView {
    /// The fatal findings and a full store, as one reason; `None` where publishing can work.
    pub(super) fn obstacle(&self) -> Option<String> {
        let fatal = self.findings.iter().filter(|f| f.severity == Severity::Fatal).map(Finding::to_string);
        let all: Vec<String> = fatal.chain(self.full.clone()).collect();
        (!all.is_empty()).then(|| format!("stream {}: {}", self.topology.stream, all.join("; ")))
    }
}

/// Looks at the stream, making it first where it is missing and `stream.manage` is `create`.
///
/// Errors are reasons for people; the link is unusable then, and asks again.
pub(super) async fn look(api: &Api, settings: &Settings) -> Result<StreamView, String> {
    let (name, server) = (&settings.stream.name, api.client.server_info());
    if let Some(info) = api.find().await.map_err(|fault| explain(&fault, settings))? {
        return Ok(judge(&info, settings, &server, false));
    }
    match settings.stream.manage {
        Manage::Create => {}
        Manage::Check | Manage::Off => {
            return Err(format!("stream {name} does not exist: create it, or set stream.manage = \"create\""));
        }
    }
    let info = create(api, settings, &server.version).await.map_err(|fault| match fault {
        ApiFault::Refused { error, .. } => format!("stream {name} does not exist and cannot be created: {error}"),
        ApiFault::Denied { denied } => format!("stream {name} does not exist and cannot be created: {denied}"),
        other => explain(&other, settings),
    })?;
    Ok(judge(&info, settings, &server, true))
}

async fn create(api: &Api, settings: &Settings, version: &str) -> Result<StreamInfo, ApiFault> {
    let atomic = takes_batches(version);
    let made: Result<StreamInfo, ApiFault> = api.ask("STREAM.CREATE", blueprint(settings, atomic)).await;
    match made {
        // the server that answers for the stream's domain may be older than the one we are connected to
        Err(fault) if atomic && fault.code() == INVALID_JSON => {
            api.ask("STREAM.CREATE", blueprint(settings, false)).await
        }
        // another node was faster
        Err(fault) if fault.code() == STREAM_NAME_EXISTS => api.info().await,
        other => other,
    }
}

fn blueprint(settings: &Settings, atomic: bool) -> bytes::Bytes {
    let stream = &settings.stream;
    let mut config = json!({
        "name": stream.name,
        "description": "events of a transactional outbox, made by outboxd",
        "subjects": stream.subjects,
        "retention": "limits",
        "storage": "file",
        // a full stream must stop us, not push out what nobody has read yet
        "discard": "new",
        "num_replicas": stream.replicas,
        "max_age": nanos(stream.max_age),
        "max_bytes": if stream.max_bytes == 0 { -1 } else { i64::try_from(stream.max_bytes).unwrap_or(i64::MAX) },
        "max_msgs": -1,
        "max_consumers": -1,
        "max_msgs_per_subject": -1,
        "max_msg_size": -1,
        "duplicate_window": nanos(window_of(stream.duplicate_window, stream.max_age)),
        "allow_direct": true,
    });
    if atomic && let Some(object) = config.as_object_mut() {
        object.insert("allow_atomic".into(), true.into());
    }
    config.to_string().into()
}

/// The server refuses a duplicate window above the maximum age.
fn window_of(window: Duration, max_age: Duration) -> Duration {
    if max_age.is_zero() { window } else { window.min(max_age) }
}

/// Why the API gave nothing, and what to look at.
pub(super) fn explain(fault: &ApiFault, settings: &Settings) -> String {
    let domain = &settings.stream.domain;
    let where_ = if domain.is_empty() { String::new() } else { format!(" in domain {domain}") };
    match fault {
        ApiFault::Absent { why, .. } => why.clone(),
        ApiFault::Silent { .. } => {
            format!("JetStream{where_} does not answer within {ANSWER:?}: it is stalled, or the stream has no leader")
        }
        ApiFault::Denied { denied } => denied.to_string(),
        ApiFault::Refused { error, .. } => format!("stream {}{where_} cannot be read: {error}", settings.stream.name),
        _ => {
            format!("stream {}{where_}: {fault}", settings.stream.name)
        }
    }
}

/// Atomic batches whose messages carry ids: 2.12.1 and later.
fn takes_batches(version: &str) -> bool {
    is_from(version, [2, 12, 1])
}

/// Whether a server is of this version or a later one. One that cannot be read is not.
pub(super) fn is_from(version: &str, first: [u64; 3]) -> bool {
    let core = version.trim_start_matches('v').split(['-', '+']).next().unwrap_or_default();
    let numbers: Result<Vec<u64>, _> = core.split('.').take(3).map(str::parse::<u64>).collect();
    numbers.is_ok_and(|numbers| numbers.len() == 3 && numbers.as_slice() >= first.as_slice())
}

/// The leader of the stream writes its own version there (since 2.11); it may sit behind a leaf node.
pub(super) fn version_of_stream<'a>(config: &'a StreamConfig, server: &'a str) -> &'a str {
    config.metadata.get("_nats.ver").map_or(server, String::as_str)
}

/// Judges what `STREAM.INFO` said.
pub(super) fn judge(info: &StreamInfo, settings: &Settings, server: &ServerInfo, made: bool) -> StreamView {
    let config = &info.config;
    let StreamState { messages, bytes, last_seq, .. } = info.state;
    let version = version_of_stream(config, &server.version);
    let atomic = config.allow_atomic && takes_batches(version);
    let ceilings = [config.max_msg_size, config.max_bytes].into_iter().filter_map(|size| usize::try_from(size).ok());
    let max_message = ceilings.filter(|size| *size > 0).fold(server.max_payload, usize::min);
    let topology = Topology {
        stream: config.name.as_str().into(),
        created: info.created.clone(),
        last_seq,
        atomic,
        max_batch: if atomic { limits::ATOMIC_BATCH } else { 1 },
        max_message,
        duplicate_window: duration(config.duplicate_window),
        server_version: version.to_owned(),
        replicas: config.num_replicas,
    };
    // one that was made a moment ago elects its leader now
    let mut findings: Vec<Finding> = leaderless(&info.cluster).filter(|_| !made).into_iter().collect();
    obstacles(config, settings, &mut findings);
    doubts(config, settings, version, &mut findings);
    StreamView {
        findings,
        full: fullness(info).or_else(|| no_interest(info)),
        size: Size { messages, bytes, max_msgs: config.max_msgs, max_bytes: config.max_bytes },
        domain: (!made).then(|| info.domain.clone()),
        topology,
        made,
    }
}

/// The duration that the API writes as these nanoseconds.
pub(super) fn duration(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

fn fullness(info: &StreamInfo) -> Option<String> {
    let (config, state) = (&info.config, &info.state);
    if config.discard != "new" {
        return None;
    }
    let ceilings = [(state.messages, config.max_msgs, "messages"), (state.bytes, config.max_bytes, "bytes")];
    let is_reached = |(is, max, _): &(u64, i64, &str)| u64::try_from(*max).is_ok_and(|max| max > 0 && *is >= max);
    let (is, max, what) = ceilings.into_iter().find(is_reached)?;
    Some(format!("full: {is} of {max} {what}, discard new"))
}

/// A stream that keeps only what a consumer waits for acks the rest too, and throws it away.
fn no_interest(info: &StreamInfo) -> Option<String> {
    (info.config.retention == "interest" && info.state.consumer_count == 0).then(|| {
        "retention is interest and there is no consumer, so that every event would vanish: create a consumer first"
            .into()
    })
}

/// A stream without a leader takes nothing, and a follower still answers for it as if all were well.
fn leaderless(cluster: &Cluster) -> Option<Finding> {
    if !cluster.leader.is_empty() || cluster.replicas.is_empty() {
        return None;
    }
    let away: Vec<&str> = cluster.replicas.iter().filter(|r| !r.current).map(|r| r.name.as_str()).collect();
    let (missing, all) = (away.len(), cluster.replicas.len());
    let is = format!("missing, {missing} of {all} replicas are out of reach ({})", away.join(", "));
    let fix =
        "start nats-server there again; a leader is elected within seconds once more than half of the replicas run";
    Some(Finding::new(Severity::Fatal, "leader", &is, "", fix))
}

/// How sites behind leaf nodes are kept apart.
pub const APART: &str = "leaf nodes share subjects: give each site its own with relay.subject = \
                         \"events.{source}.{aggregate_type}.{aggregate_id}.{event}\" and stream.subjects = \
                         [\"events.NAME.>\"], or let all publish to the hub's stream with stream.domain \
                         (docs/leaf-nodes.md)";

/// A stream of the same name in another domain stores our events too.
pub(super) fn copied(ours: &str, other: &str) -> Finding {
    let ours = if ours.is_empty() { "not set" } else { ours };
    let is = format!("{ours}, and the stream of this name in {} stores the same events", in_words(other));
    Finding::new(Severity::Warning, "domain", &is, "", APART)
}

/// A domain as a reader knows it.
pub fn in_words(domain: &str) -> String {
    if domain.is_empty() { "the JetStream without a domain".into() } else { format!("domain {domain}") }
}

/// What makes publishing impossible or its acks worthless.
fn obstacles(config: &StreamConfig, settings: &Settings, found: &mut Vec<Finding>) {
    let mut fatal = |field, is: &str, should: &str, fix: &str| {
        found.push(Finding::new(Severity::Fatal, field, is, should, fix));
    };
    let name = &config.name;
    if config.mirror.is_some() {
        fatal("mirror", "set", "unset", "name the stream that it mirrors in stream.name");
    } else if !(settings.covers)(&config.subjects) {
        let should = format!("a set that covers {}", settings.subject);
        let fix = format!("nats stream edit {name} --subjects=..., or change relay.subject");
        fatal("subjects", &format!("{:?}", config.subjects), &should, &fix);
    }
    if config.no_ack {
        let fix = format!("nats stream edit {name} --ack: without acks nothing can ever be proven");
        fatal("no_ack", "true", "false", &fix);
    }
    if config.sealed {
        fatal("sealed", "true", "false", "a sealed stream takes nothing more: name another");
    }
    if config.allow_msg_counter {
        fatal("allow_msg_counter", "true", "false", "name another stream: a counter stream takes no events");
    }
}

/// What works, but not as well as its user may think.
fn doubts(config: &StreamConfig, settings: &Settings, version: &str, found: &mut Vec<Finding>) {
    let mut warn = |field, is: &str, should: &str, fix: &str| {
        found.push(Finding::new(Severity::Warning, field, is, should, fix));
    };
    let name = &config.name;
    if config.retention != "limits" {
        let fix = "messages leave this stream when they are consumed, and their ids are forgotten at a restart: an event \
                   that is sent again may be stored twice, and verify cannot find it";
        let dropped = match config.retention.as_str() {
            "interest" => "an event on a subject without a consumer is acknowledged and dropped; ",
            _ => "",
        };
        warn("retention", &config.retention, "limits", &format!("{dropped}{fix}"));
    }
    if config.persist_mode == "async" {
        let fix = "the server acknowledges events before it writes them, so a crash of the server can lose them even with \
                   sync_interval: always; the mode cannot be edited: create the stream again without it";
        warn("persist_mode", "async", "default", fix);
    }
    if config.storage != "file" {
        let fix = "a restart of the server loses what was acknowledged; make the stream with file storage";
        warn("storage", &config.storage, "file", fix);
    }
    let limited = config.max_msgs > 0 || config.max_bytes > 0;
    if limited && config.discard != "new" {
        let fix =
            format!("nats stream edit {name} --discard=new: at its limit the stream drops its oldest events, unread");
        warn("discard", &config.discard, "new", &fix);
    }
    if config.max_msgs_per_subject > 0 {
        let fix = format!("nats stream edit {name} --max-msgs-per-subject=-1, unless only the latest events count");
        warn("max_msgs_per_subject", &config.max_msgs_per_subject.to_string(), "-1", &fix);
    }
    if !limited && config.max_age <= 0 && config.max_msgs_per_subject <= 0 {
        let is = "unlimited, and so are max_bytes and max_msgs: the stream grows until the disk is full";
        let fix = format!(
            "nats stream edit {name} --max-age=30d, or --max-bytes=...; stream.max_age is for a stream that outboxd makes"
        );
        warn("max_age", is, "", &fix);
    }
    let window = duration(config.duplicate_window);
    let needed = settings.lease + 2 * settings.ack_wait;
    if window <= needed {
        let should = format!("more than lease + 2 x ack_wait = {}", humantime::format_duration(needed));
        let fix = format!("nats stream edit {name} --dupe-window=2m, or shorten relay.lease");
        warn("duplicate_window", &humantime::format_duration(window).to_string(), &should, &fix);
    }
    let replicas = settings.stream.replicas;
    if config.num_replicas < replicas {
        let fix = format!("nats stream edit {name} --replicas={replicas}");
        warn("num_replicas", &config.num_replicas.to_string(), &replicas.to_string(), &fix);
    }
    if config.subject_transform.is_some() {
        let fix = "consumers must filter by the transformed subjects";
        warn("subject_transform", "set", "unset", fix);
    }
    if !is_from(version, [2, 15, 1]) {
        let fix = "upgrade nats-server: earlier versions lost acknowledged messages in published tests";
        warn("server version", version, "2.15.1 or later", fix);
    }
}

#[cfg(test)]
#[path = "topology_tests.rs"]
mod tests;
