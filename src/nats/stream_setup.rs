//! Creates the stream if it is missing and validates its configuration. An existing stream is never modified.
//!
//! Every setting that could invalidate an ack or lose an event yields a [`StreamFinding`]. Fatal findings stop
//! publishing until a later check finds them fixed. The others are warnings for `doctor` and `status`.

mod differences;

use std::fmt;
use std::time::Duration;

use async_nats::ServerInfo;
use serde_json::json;

use crate::config::{Manage, Stream};
use crate::limits;
use crate::nats::api::{Api, Cluster, RequestError, StreamConfig, StreamInfo, StreamState, nanos, none_if_missing};
use crate::nats::timers::{INFO_TIMEOUT, PAUSE_POLL_INTERVAL, PAUSE_TIMEOUT};
use crate::nats::{PauseProbe, PublishSettings};
use crate::ports::StreamCapabilities;
use outboxd_event::jetstream::error_codes::{INVALID_JSON, STREAM_NAME_EXISTS, STREAM_NOT_FOUND};
use outboxd_event::jetstream::replicas::ReplicaShortage;

/// The severity of a [`StreamFinding`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    Warning,
    /// Publishing would lose or duplicate events, or cannot work at all.
    Fatal,
}

/// A problem with one setting of the stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamFinding {
    pub severity: Severity,
    /// The name of the setting in the `nats` CLI and the JSON configuration.
    pub field: &'static str,
    pub actual: String,
    /// Empty if there is no single correct value.
    pub expected: String,
    /// How to fix the problem.
    pub fix: String,
}

impl StreamFinding {
    fn new(severity: Severity, field: &'static str, is: &str, should: &str, fix: &str) -> Self {
        Self { severity, field, actual: is.into(), expected: should.into(), fix: fix.into() }
    }

    /// Describes the problem without the fix.
    pub(crate) fn problem(&self) -> String {
        match self.expected.as_str() {
            "" => format!("{} is {}", self.field, self.actual),
            should => format!("{} is {}, should be {should}", self.field, self.actual),
        }
    }
}

impl fmt::Display for StreamFinding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.problem(), self.fix)
    }
}

/// The result of a successful stream check.
#[derive(Clone, Debug)]
pub(crate) struct StreamView {
    pub capabilities: StreamCapabilities,
    pub findings: Vec<StreamFinding>,
    /// The keys of `[stream]` whose values the stream does not have, because they apply only when it is created.
    pub differences: Vec<(&'static str, StreamFinding)>,
    /// Why the stream cannot store messages at the moment, if its state shows that.
    pub full: Option<String>,
    /// Used to detect whether the stream has changed since it rejected a message.
    pub size: StreamSize,
    /// Empty if there is no domain, and `None` if the response did not say.
    pub(super) domain: Option<String>,
    /// This check created the stream.
    pub(super) newly_created: bool,
    /// The stream is behind a leaf node connection.
    pub(super) is_remote: bool,
}

/// The size and the limits of a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamSize {
    pub messages: u64,
    pub bytes: u64,
    pub(super) max_msgs: i64,
    pub(super) max_bytes: i64,
}

impl StreamView {
    fn with_round_trip(mut self, round_trip: Duration) -> Self {
        self.capabilities.round_trip = round_trip;
        self
    }

    /// Combines the fatal findings and a full stream into one message. Returns `None` if publishing is possible.
    pub(super) fn blocking_reason(&self) -> Option<String> {
        let fatal = self.findings.iter().filter(|f| f.severity == Severity::Fatal).map(StreamFinding::to_string);
        let all: Vec<String> = fatal.chain(self.full.clone()).collect();
        (!all.is_empty()).then(|| format!("stream {}: {}", self.capabilities.stream, all.join("; ")))
    }
}

/// Checks the stream, creating it first if it is missing, `stream.manage` is `create` and publishing is not paused.
///
/// A session that `is_publishing` must stop first, or its next events would enter the new stream before the lost ones.
///
/// The error is a message for the operator. The session stays unusable until a later check succeeds.
pub(super) async fn check_stream(
    api: &Api,
    settings: &PublishSettings,
    is_publishing: bool,
    pause: &PauseProbe,
) -> Result<StreamView, String> {
    let name = &settings.stream.name;
    let server = api.client.server_info();
    let asked_at = tokio::time::Instant::now();
    let found = none_if_missing(STREAM_NOT_FOUND, api.any_stream_info().await);
    let round_trip = asked_at.elapsed();
    if let Some(info) = found.map_err(|fault| describe_error(&fault, settings))? {
        let view = evaluate(&info, settings, &server, false).with_round_trip(round_trip);
        if info.is_from_leader() {
            return Ok(view);
        }
        return Err(view.blocking_reason().unwrap_or_else(|| describe_error(&RequestError::NoLeader, settings)));
    }
    match settings.stream.manage {
        Manage::Create if is_publishing => return Err(format!("stream {name} does not exist")),
        Manage::Create if !is_unpaused(pause).await => {
            return Err(format!("stream {name} does not exist, and is not created while publishing is paused"));
        }
        Manage::Create => {}
        Manage::Check | Manage::Off => {
            return Err(format!("stream {name} does not exist: create it, or set stream.manage = \"create\""));
        }
    }
    let info = create(api, settings, &server.version).await.map_err(|fault| match fault {
        RequestError::Rejected { error, .. } => format!("stream {name} does not exist and cannot be created: {error}"),
        RequestError::Denied { denied } => format!("stream {name} does not exist and cannot be created: {denied}"),
        other => describe_error(&other, settings),
    })?;
    Ok(evaluate(&info, settings, &server, true).with_round_trip(round_trip))
}

/// Waits briefly for a daemon that is starting to read its pause.
async fn is_unpaused(pause: &PauseProbe) -> bool {
    let deadline = tokio::time::Instant::now() + PAUSE_TIMEOUT;
    while pause().is_none() && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
    }
    pause() == Some(false)
}

async fn create(api: &Api, settings: &PublishSettings, version: &str) -> Result<StreamInfo, RequestError> {
    let atomic = supports_atomic_batches(version);
    let result: Result<StreamInfo, RequestError> =
        api.stream_request("STREAM.CREATE", create_request(settings, atomic)).await;
    match result {
        // The server that hosts the stream's domain may be older than the connected one.
        Err(fault) if atomic && fault.code() == INVALID_JSON => {
            api.stream_request("STREAM.CREATE", create_request(settings, false)).await
        }
        // Another daemon created the stream first.
        Err(fault) if fault.code() == STREAM_NAME_EXISTS => api.stream_info().await,
        other => other,
    }
}

fn create_request(settings: &PublishSettings, atomic: bool) -> bytes::Bytes {
    let stream = &settings.stream;
    let mut config = json!({
        "name": stream.name,
        "description": "events of a transactional outbox, made by outboxd",
        "subjects": stream.subjects,
        "retention": "limits",
        "storage": "file",
        // A full stream must reject new events rather than drop unread ones.
        "discard": "new",
        "num_replicas": stream.replicas,
        "max_age": nanos(stream.max_age),
        "max_bytes": if stream.max_bytes == 0 { -1 } else { i64::try_from(stream.max_bytes).unwrap_or(i64::MAX) },
        "max_msgs": -1,
        "max_consumers": -1,
        "max_msgs_per_subject": -1,
        "max_msg_size": -1,
        "duplicate_window": nanos(clamp_duplicate_window(stream.duplicate_window, stream.max_age)),
        "allow_direct": true,
    });
    if atomic && let Some(object) = config.as_object_mut() {
        object.insert("allow_atomic".into(), true.into());
    }
    config.to_string().into()
}

/// Limits the duplicate window to `max_age`, because the server rejects a longer one.
fn clamp_duplicate_window(window: Duration, max_age: Duration) -> Duration {
    if max_age.is_zero() { window } else { window.min(max_age) }
}

/// Describes a failed stream request and its likely cause.
pub(super) fn describe_error(fault: &RequestError, settings: &PublishSettings) -> String {
    let domain = &settings.stream.domain;
    let location = if domain.is_empty() { String::new() } else { format!(" in domain {domain}") };
    match fault {
        RequestError::NoResponders { why, .. } => why.clone(),
        RequestError::Timeout { .. } => {
            format!(
                "JetStream{location} does not respond within {INFO_TIMEOUT:?}: it is stalled, or the stream has no leader"
            )
        }
        RequestError::Denied { denied } => denied.to_string(),
        RequestError::Rejected { error, .. } => {
            format!("stream {}{location} cannot be read: {error}", settings.stream.name)
        }
        _ => {
            format!("stream {}{location}: {fault}", settings.stream.name)
        }
    }
}

/// Returns whether the server accepts message IDs in atomic batches, which requires 2.12.1.
fn supports_atomic_batches(version: &str) -> bool {
    version_at_least(version, [2, 12, 1])
}

/// Returns whether `version` is at least `minimum`. An unparsable version is not.
pub(super) fn version_at_least(version: &str, minimum: [u64; 3]) -> bool {
    let core = version.trim_start_matches('v').split(['-', '+']).next().unwrap_or_default();
    let numbers: Result<Vec<u64>, _> = core.split('.').take(3).map(str::parse::<u64>).collect();
    numbers.is_ok_and(|numbers| numbers.len() == 3 && numbers.as_slice() >= minimum.as_slice())
}

/// Returns the version of the stream's leader, which may be behind a leaf node. Servers record it in the stream's
/// metadata since 2.11. Falls back to the version of the connected server.
pub(super) fn stream_server_version<'a>(config: &'a StreamConfig, server: &'a str) -> &'a str {
    config.metadata.get("_nats.ver").map_or(server, String::as_str)
}

/// Evaluates a `STREAM.INFO` response.
pub(super) fn evaluate(
    info: &StreamInfo,
    settings: &PublishSettings,
    server: &ServerInfo,
    just_created: bool,
) -> StreamView {
    let config = &info.config;
    let StreamState { messages, bytes, last_seq, .. } = info.state;
    let version = stream_server_version(config, &server.version);
    let atomic_batches = config.allow_atomic && supports_atomic_batches(version);
    let size_limits = [config.max_msg_size, config.max_bytes].into_iter().filter_map(|size| usize::try_from(size).ok());
    let max_message_bytes = size_limits.filter(|size| *size > 0).fold(server.max_payload, usize::min);
    let capabilities = StreamCapabilities {
        stream: config.name.as_str().into(),
        created: info.created.clone(),
        last_seq,
        atomic_batches,
        max_batch: if atomic_batches { limits::ATOMIC_BATCH } else { 1 },
        max_message_bytes,
        duplicate_window: duration_from_nanos(config.duplicate_window),
        server_version: version.to_owned(),
        replicas: config.num_replicas,
        replica_shortage: replica_shortage(info, &settings.stream),
        round_trip: Duration::ZERO,
        store: info.store_state(server),
    };
    let mut findings = Vec::new();
    // A newly created stream is still electing its leader.
    if !just_created {
        findings.extend(missing_leader_finding(&info.cluster));
    }
    add_fatal_findings(config, settings, &mut findings);
    add_warnings(config, settings, version, &mut findings);
    findings.extend(capabilities.replica_shortage.as_ref().and_then(replica_finding));
    let differences = differences::find(config, &settings.stream);
    for (key, difference) in &differences {
        // The default of no limit leaves the limits to the stream's administrator.
        let is_set = match *key {
            differences::MAX_AGE => !settings.stream.max_age.is_zero(),
            differences::MAX_BYTES => settings.stream.max_bytes > 0,
            _ => false,
        };
        if is_set {
            findings.push(difference.clone());
        }
    }
    StreamView {
        findings,
        differences,
        full: full_reason(info).or_else(|| no_interest_reason(info)),
        size: StreamSize { messages, bytes, max_msgs: config.max_msgs, max_bytes: config.max_bytes },
        domain: (!just_created).then(|| info.domain.clone()),
        capabilities,
        newly_created: just_created,
        is_remote: !just_created && !info.is_local(server),
    }
}

fn replica_shortage(info: &StreamInfo, wanted: &Stream) -> Option<ReplicaShortage> {
    let configured = info.config.num_replicas.max(1);
    let origin = info.cluster.desired.as_ref().and_then(|desired| desired.origin.as_ref());
    let before_scaling = origin.and_then(|origin| origin.replicas).unwrap_or(configured);
    let actual = configured.min(before_scaling.max(1));
    (actual < wanted.replicas).then(|| ReplicaShortage {
        stream: info.config.name.clone(),
        domain: wanted.domain.clone(),
        actual,
        wanted: wanted.replicas,
        is_growing: configured >= wanted.replicas,
    })
}

/// It is no more than a warning, because only a database can tell whether it has to wait for the replicas.
fn replica_finding(shortage: &ReplicaShortage) -> Option<StreamFinding> {
    let actual = shortage.actual.to_string();
    let wanted = shortage.wanted.to_string();
    let finding = StreamFinding::new(Severity::Warning, "num_replicas", &actual, &wanted, &shortage.repair_command());
    (!shortage.is_growing).then_some(finding)
}

/// Converts the API's nanoseconds to a duration.
pub(super) fn duration_from_nanos(nanos: i64) -> Duration {
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
}

fn full_reason(info: &StreamInfo) -> Option<String> {
    let config = &info.config;
    let state = &info.state;
    if config.discard != "new" {
        return None;
    }
    let size_limits = [(state.messages, config.max_msgs, "messages"), (state.bytes, config.max_bytes, "bytes")];
    let is_reached = |(used, max, _): &(u64, i64, &str)| u64::try_from(*max).is_ok_and(|max| max > 0 && *used >= max);
    let (used, max, unit) = size_limits.into_iter().find(is_reached)?;
    Some(format!("full: {used} of {max} {unit}, discard new"))
}

/// Detects a stream with interest retention and no consumer, which acks messages and discards them.
fn no_interest_reason(info: &StreamInfo) -> Option<String> {
    (info.config.retention == "interest" && info.state.consumer_count == 0).then(|| {
        "retention is interest and there is no consumer, so every event would be discarded: create a consumer first"
            .into()
    })
}

/// Detects a stream without a leader. It accepts no messages, although a follower still responds to `STREAM.INFO`.
fn missing_leader_finding(cluster: &Cluster) -> Option<StreamFinding> {
    if !cluster.leader.is_empty() || cluster.replicas.is_empty() {
        return None;
    }
    let offline: Vec<&str> = cluster.replicas.iter().filter(|r| !r.current).map(|r| r.name.as_str()).collect();
    let missing = offline.len();
    let all = cluster.replicas.len();
    let actual = format!("missing, {missing} of {all} replicas are unreachable ({})", offline.join(", "));
    let fix = "restart nats-server on those hosts; a leader is elected within seconds once a majority of the replicas is \
         running";
    Some(StreamFinding::new(Severity::Fatal, "leader", &actual, "", fix))
}

/// Returns what to do about a server that has stopped storing messages without saying why.
pub(crate) fn full_disk_advice(stream: &str) -> String {
    format!(
        "if the server's disk is full, free some space, restart the server, and set a limit such as \
         `nats stream edit {stream} --max-age=30d`"
    )
}

/// Advice on separating sites that are connected through leaf nodes.
pub(crate) const LEAF_NODE_ADVICE: &str = "leaf nodes share subjects: give each site its own with relay.subject = \
                         \"events.{source}.{aggregate_type}.{aggregate_id}.{event}\" and stream.subjects = \
                         [\"events.NAME.>\"], or let all publish to the hub's stream with stream.domain \
                         (docs/leaf-nodes.md)";

/// Returns the finding that a stream of the same name in another domain also stores our events.
pub(super) fn remote_copy_finding(ours: &str, other: &str) -> StreamFinding {
    let ours = if ours.is_empty() { "not set" } else { ours };
    let actual = format!("{ours}, and the stream of this name in {} stores the same events", describe_domain(other));
    StreamFinding::new(Severity::Warning, "domain", &actual, "", LEAF_NODE_ADVICE)
}

/// Describes a domain for messages.
pub(crate) fn describe_domain(domain: &str) -> String {
    if domain.is_empty() { "the JetStream without a domain".into() } else { format!("domain {domain}") }
}

/// Adds the settings that make publishing impossible or acks meaningless.
fn add_fatal_findings(config: &StreamConfig, settings: &PublishSettings, findings: &mut Vec<StreamFinding>) {
    let mut fatal = |field, actual: &str, expected: &str, fix: &str| {
        findings.push(StreamFinding::new(Severity::Fatal, field, actual, expected, fix));
    };
    let name = &config.name;
    if config.mirror.is_some() {
        fatal("mirror", "set", "unset", "set stream.name to the stream that it mirrors");
    } else if !(settings.covers_subjects)(&config.subjects) {
        let expected = format!("a set that covers {}", settings.subject);
        let fix = format!("nats stream edit {name} --subjects=..., or change relay.subject");
        fatal("subjects", &format!("{:?}", config.subjects), &expected, &fix);
    }
    if config.no_ack {
        let fix = format!("nats stream edit {name} --ack: without acks, publishing cannot be confirmed");
        fatal("no_ack", "true", "false", &fix);
    }
    if config.sealed {
        fatal("sealed", "true", "false", "a sealed stream accepts no messages; use another stream");
    }
    if config.allow_msg_counter {
        fatal("allow_msg_counter", "true", "false", "a counter stream cannot store events; use another stream");
    }
}

/// Adds the settings that work but weaken the guarantees.
fn add_warnings(config: &StreamConfig, settings: &PublishSettings, version: &str, findings: &mut Vec<StreamFinding>) {
    let mut warn = |field, actual: &str, expected: &str, fix: &str| {
        findings.push(StreamFinding::new(Severity::Warning, field, actual, expected, fix));
    };
    let name = &config.name;
    if config.retention != "limits" {
        let fix = "consumed messages are removed from this stream, and a server restart forgets their IDs, so a resent \
             event may be stored twice and verify cannot find it";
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
        let fix = "a server restart loses acknowledged events; create the stream with file storage";
        warn("storage", &config.storage, "file", fix);
    }
    let limited = config.max_msgs > 0 || config.max_bytes > 0;
    if limited && config.discard != "new" {
        let fix = format!(
            "nats stream edit {name} --discard=new: at its limit the stream drops its oldest events, even unread \
                 ones"
        );
        warn("discard", &config.discard, "new", &fix);
    }
    if config.max_msgs_per_subject > 0 {
        let fix = format!("nats stream edit {name} --max-msgs-per-subject=-1, unless only the latest events matter");
        warn("max_msgs_per_subject", &config.max_msgs_per_subject.to_string(), "-1", &fix);
    }
    let window = duration_from_nanos(config.duplicate_window);
    let needed = settings.lease + 2 * settings.ack_wait;
    if window <= needed {
        let expected = format!("more than lease + 2 x ack_wait = {}", humantime::format_duration(needed));
        let fix = format!("nats stream edit {name} --dupe-window=2m, or shorten relay.lease");
        warn("duplicate_window", &humantime::format_duration(window).to_string(), &expected, &fix);
    }
    if config.subject_transform.is_some() {
        let fix = "consumers must filter by the transformed subjects";
        warn("subject_transform", "set", "unset", fix);
    }
    if !version_at_least(version, [2, 15, 1]) {
        let fix = "upgrade nats-server: earlier versions lost acknowledged messages in published tests";
        warn("server version", version, "2.15.1 or later", fix);
    }
}

#[cfg(test)]
mod tests;
