//! Decides where a durable consumer starts, given the state of the database and the server. Performs no I/O.
//!
//! - [`start`] decides the position. A consumer at any other position is re-created just after it, so that messages
//!   that were in flight are redelivered immediately and in order.
//! - An inbox that [cannot know its position](unknown_position) is refused.
//! - A consumer belongs to one database. A copy that was deleted and made again replaces that of its predecessor.
//! - [`changes`] decides which settings of an existing consumer are changed, and which are refused.
//! - Limits, pauses, the description and other metadata belong to the consumer's administrator, and survive updates and
//!   re-creation.

mod changes;
mod consumer_limits;
mod server_age;
#[cfg(test)]
mod tests;
mod unknown_position;

use std::collections::HashMap;
use std::ops::RangeInclusive;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::config::{Deliver, Inbox};
use crate::nats::api::{StreamInfo, nanos, unix_nanos};
use changes::{ExistingConsumer, FILTER_FIELD};
use consumer_limits::{ACK_PENDING_KEY, DEFAULT_ACK_PENDING};
pub(super) use consumer_limits::{PullLimits, lower_to_limit};
use outboxd_event::jetstream::subject::{covers, overlap};
use outboxd_event::time;
use outboxd_inbox::rules::start::{
    self, Progress, Recorded, Start, StartPolicy, StartReason, StreamFacts, StreamReads,
};
use outboxd_inbox::types::{Backlog, InboxPosition, MessageMarker};
pub(in crate::nats) use server_age::ServerAge;
pub(in crate::nats) use unknown_position::ChangedStream;

/// The consumer metadata key that records the original `inbox.deliver`.
const DELIVER_KEY: &str = "outboxd.deliver";

/// The consumer metadata key that records the source ID of the owning database.
const SOURCE_KEY: &str = "outboxd.source";

/// The consumer metadata key that records [`Owner::copy_file`].
const COPY_KEY: &str = "outboxd.copy";

/// The database that a consumer belongs to.
#[derive(Clone, Copy, Debug)]
pub(in crate::nats) struct Owner<'a> {
    pub(super) source: &'a str,
    /// Its host and path, if the inbox only copies tables.
    pub(super) copy_file: Option<&'a str>,
}

impl Owner<'_> {
    /// Returns whether the consumer is idle, and is that of an earlier copy with the same file or source.
    fn has_replaced(self, consumer: &ConsumerInfo) -> bool {
        let recorded = |key| consumer.config.metadata.get(key).map(String::as_str);
        let is_same = |file| recorded(COPY_KEY) == Some(file) || recorded(SOURCE_KEY) == Some(self.source);
        consumer.num_waiting == 0 && self.copy_file.is_some_and(is_same)
    }
}

impl StreamInfo {
    fn is_work_queue(&self) -> bool {
        self.config.retention == "workqueue"
    }

    pub(super) fn backlog(&self) -> Backlog {
        Backlog { first_seq: self.state.first_seq, last_seq: self.state.last_seq }
    }

    /// Returns the first message from `seq` on without reading it, if that is the stream's first or last message.
    pub(super) fn marker_from(&self, seq: u64) -> Option<MessageMarker> {
        let state = &self.state;
        let (stream_seq, time) = match seq {
            _ if state.messages == 0 => return None,
            _ if seq <= state.first_seq => (state.first_seq, &state.first_ts),
            _ if seq == state.last_seq => (state.last_seq, &state.last_ts),
            _ => return None,
        };
        let stored_at = unix_nanos(time);
        (stored_at > 0).then_some(MessageMarker { stream_seq, stored_at })
    }

    /// Returns whether these filters match every message of the stream. If so, a sequence that is not delivered must
    /// have been removed from the stream.
    pub(super) fn is_covered_by(&self, filters: &[String]) -> bool {
        self.config.retention == "limits"
            && !self.config.subjects.is_empty()
            && self.config.subjects.iter().all(|subject| covers(filters, subject))
    }

    /// Returns false if the stream takes no subject that the filter matches. The messages of a mirror, of a stream with
    /// sources and of one with a transform can have any subject.
    pub(in crate::nats) fn may_match(&self, filter: &str) -> bool {
        let config = &self.config;
        let has_other_subjects =
            config.mirror.is_some() || config.sources.is_some() || config.subject_transform.is_some();
        has_other_subjects || config.subjects.iter().any(|subject| overlap(filter, subject))
    }

    /// Returns whether the stream keeps each message until it is acked.
    pub(super) fn retains_until_acked(&self) -> bool {
        self.is_work_queue() || self.has_interest_retention()
    }

    /// Returns whether retention is by interest. Deleting the only consumer of such a stream deletes its unacked
    /// messages.
    pub(in crate::nats) fn has_interest_retention(&self) -> bool {
        self.config.retention == "interest"
    }
}

/// The fields of `CONSUMER.INFO` that outboxd uses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(in crate::nats) struct ConsumerInfo {
    /// The creation time, which distinguishes consumers of the same name.
    pub(super) created: String,
    pub(in crate::nats) config: ConsumerConfig,
    pub(super) delivered: SequencePair,
    pub(super) ack_floor: SequencePair,
    pub(in crate::nats) num_ack_pending: u64,
    pub(super) num_pending: u64,
    pub(super) num_waiting: u64,
    pub(super) paused: bool,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SequencePair {
    pub(super) consumer_seq: u64,
    pub(super) stream_seq: u64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(in crate::nats) struct ConsumerConfig {
    pub(super) description: String,
    pub(super) deliver_subject: String,
    pub(super) deliver_policy: String,
    pub(super) opt_start_seq: Option<u64>,
    /// RFC 3339.
    pub(super) opt_start_time: Option<String>,
    pub(super) ack_policy: String,
    /// Nanoseconds.
    pub(super) ack_wait: u64,
    pub(super) max_deliver: i64,
    pub(super) backoff: Vec<u64>,
    pub(super) filter_subject: String,
    pub(super) filter_subjects: Vec<String>,
    pub(super) max_ack_pending: i64,
    pub(super) headers_only: bool,
    pub(super) metadata: HashMap<String, String>,
    pub(super) priority_groups: Vec<String>,
    pub(super) replay_policy: String,
    #[serde(flatten)]
    pub(super) pull_limits: PullLimits,
    /// Nanoseconds.
    pub(super) inactive_threshold: u64,
    /// RFC 3339; may be in the past.
    pub(super) pause_until: Option<String>,
    pub(super) num_replicas: u64,
    pub(super) mem_storage: bool,
}

impl ConsumerConfig {
    /// Returns the filter subjects. Empty if the consumer matches every subject.
    pub(in crate::nats) fn filters(&self) -> Vec<String> {
        let single = Some(&self.filter_subject).filter(|filter| !filter.is_empty());
        self.filter_subjects.iter().chain(single).cloned().collect()
    }
}

/// Returns a hint on how to resume the inbox's paused consumer.
pub(in crate::nats) fn resume_advice(inbox: &Inbox) -> String {
    format!("run `nats consumer resume {} {}` to resume it earlier", inbox.stream, inbox.durable)
}

impl ConsumerInfo {
    /// Returns when the pause ends, if the consumer is paused.
    pub(in crate::nats) fn paused_until(&self) -> Option<&str> {
        if self.paused { self.config.pause_until.as_deref() } else { None }
    }

    /// Returns the sequence up to which the consumer needs no message. Until its first ack, a replicated consumer reports
    /// an ack floor of 0, wherever it starts.
    fn position(&self) -> u64 {
        if self.delivered.consumer_seq == 0 {
            return self.delivered.stream_seq;
        }
        let before_start = self.config.opt_start_seq.unwrap_or(0).saturating_sub(1);
        self.ack_floor.stream_seq.max(before_start)
    }

    /// Returns whether the consumer continues after this sequence, and has neither deliveries nor requests open.
    fn is_idle_at(&self, seq: u64) -> bool {
        self.num_ack_pending + self.num_waiting == 0 && self.delivered.stream_seq == seq
    }

    /// Returns the range of stream sequences that contains the unacked messages, if there are any.
    pub(super) fn unacked(&self) -> Option<RangeInclusive<u64>> {
        (self.num_ack_pending > 0).then(|| self.ack_floor.stream_seq.saturating_add(1)..=self.delivered.stream_seq)
    }
}

/// What to do before the first pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::nats) struct StartPlan {
    /// The progress to record in the database before anything else.
    pub(super) new_progress: Option<Progress>,
    /// See [`Start::wanted_read`].
    pub(super) wanted_read: Option<u64>,
    /// The sequences that the stream has removed before an inbox with a filter reached them.
    pub(super) maybe_expired: Option<RangeInclusive<u64>>,
    /// The last processed sequence, or the cursor of a replay. A new consumer starts after it.
    pub(in crate::nats) start_after: u64,
    /// The consumer is at another position and must be deleted and re-created. A consumer that is kept has its unacked
    /// messages nak'ed instead, so that they are redelivered first.
    pub(super) recreate: bool,
    /// Settings of the existing consumer that have to be changed.
    pub(in crate::nats) fields_to_update: Vec<&'static str>,
    /// A warning for the operator.
    pub(in crate::nats) warning: Option<String>,
    /// The stream has to be checked for old events before the progress is recorded.
    pub(super) stream_change: Option<ChangedStream>,
}

impl StartPlan {
    /// Returns whether the existing consumer has a narrower filter than the inbox.
    pub(super) fn widens_filter(&self) -> bool {
        self.fields_to_update.contains(&FILTER_FIELD)
    }

    /// Starts at the cursor of a replay instead of the position.
    pub(super) fn rewind(&mut self, cursor: u64, consumer: Option<&ConsumerInfo>) {
        self.start_after = cursor;
        self.recreate = consumer.is_some_and(|consumer| self.widens_filter() || !consumer.is_idle_at(cursor));
    }
}

/// Why the inbox cannot start with its settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{problem}; {advice}")]
pub(crate) struct Refusal {
    pub problem: String,
    /// A way out that neither skips nor repeats an event.
    pub advice: String,
}

/// Returns the `max_ack_pending` to request, which is more than a session ever has in flight.
pub(super) fn max_ack_pending(batch: usize) -> i64 {
    i64::try_from(batch.saturating_mul(8)).unwrap_or(i64::MAX).max(DEFAULT_ACK_PENDING)
}

/// Returns the consumer configuration for the API. On a work queue the server only allows starting at the first
/// remaining message.
pub(super) fn consumer_config(inbox: &Inbox, owner: Owner<'_>, stream: &StreamInfo, ack_floor: u64) -> Value {
    let ack_pending = max_ack_pending(inbox.batch);
    let mut config = json!({
        "durable_name": inbox.durable,
        "name": inbox.durable,
        "description": "the inbox of an outboxd; its position is kept in the database",
        "ack_policy": "explicit",
        "ack_wait": nanos(inbox.ack_wait),
        "max_deliver": -1,
        "replay_policy": "instant",
        "max_ack_pending": ack_pending,
        "metadata": { DELIVER_KEY: deliver_name(inbox.deliver), SOURCE_KEY: owner.source, ACK_PENDING_KEY: ack_pending.to_string() },
    });
    if let Some(file) = owner.copy_file {
        config["metadata"][COPY_KEY] = json!(file);
    }
    if stream.is_work_queue() {
        config["deliver_policy"] = json!("all");
    } else {
        config["deliver_policy"] = json!("by_start_sequence");
        config["opt_start_seq"] = json!(ack_floor.saturating_add(1));
    }
    match inbox.filter_subjects.as_slice() {
        [one] => config["filter_subject"] = json!(one),
        many => config["filter_subjects"] = json!(many),
    }
    config
}

fn deliver_name(deliver: Deliver) -> &'static str {
    match deliver {
        Deliver::All => "all",
        Deliver::New => "new",
    }
}

/// Decides how to start. After a refusal, nothing must be changed.
pub(in crate::nats) fn plan_session(
    inbox: &Inbox,
    owner: Owner<'_>,
    stream: &StreamInfo,
    reads: &StreamReads,
    known: &Recorded,
    consumer: Option<&ConsumerInfo>,
) -> Result<StartPlan, Refusal> {
    let recorded = known.progress.as_ref();
    let position = recorded.map(|recorded| &recorded.position);
    if position.is_none() && inbox.name.is_empty() && !known.unclaimed.is_empty() {
        return Err(unknown_position::new_name(inbox, &known.unclaimed));
    }
    if stream.is_work_queue() && inbox.deliver == Deliver::New {
        let problem = format!(
            "stream {} is a work queue, so inbox.deliver = \"new\" would discard the messages waiting in it",
            inbox.stream
        );
        return Err(Refusal { problem, advice: "set it to \"all\"".into() });
    }
    // A stream that drops what was acked no longer has the events that a new copy needs.
    let is_new = position.is_none() && !stream.retains_until_acked();
    if is_new && consumer.is_some_and(|consumer| owner.has_replaced(consumer)) {
        let warning = format!(
            "durable {} belonged to an earlier copy that this database has replaced; reading the stream again",
            inbox.durable
        );
        let plan = plan_session(inbox, owner, stream, &StreamReads::new(), known, None)?;
        return Ok(StartPlan { recreate: true, warning: Some(warning), ..plan });
    }
    let former_stream = position.map(|position| &position.stream).filter(|former| **former != inbox.stream);
    let is_renamed = known.former_durable.is_some();
    let of_consumer = recorded.filter(|_| former_stream.is_none() && !is_renamed);
    let existing = consumer.map(|consumer| ExistingConsumer { inbox, owner, stream, recorded: of_consumer, consumer });
    let update = existing.map_or(Ok(Vec::new()), |existing| existing.fields_to_update())?;
    let facts = StreamFacts {
        name: &inbox.stream,
        created: &stream.created,
        first_seq: stream.state.first_seq,
        last_seq: stream.state.last_seq,
        now: time::parse(&stream.ts),
        reads,
    };
    let wants_history = inbox.deliver == Deliver::All;
    let is_marked = existing.is_some_and(|existing| existing.marked_source().is_some());
    // The position of an inbox's old consumer is too early if the inbox returns to a stream, and too late after a restore.
    let is_outdated = is_marked && former_stream.is_some();
    let policy = StartPolicy {
        is_only_new: !wants_history,
        server_position: consumer.map(ConsumerInfo::position).filter(|_| !is_outdated),
    };
    let mut start = start::decide(recorded, facts, policy);
    let start_after = start.progress.position.acked_seq;
    if is_new && is_marked && start_after >= stream.state.first_seq.max(1) {
        if wants_history {
            return Err(unknown_position::lost_database(inbox, start_after));
        }
        start.progress.passed.set_unread(&stream.created, start_after);
    }
    let is_read_anew = wants_history && start.reason != StartReason::Recognized;
    let unrecorded_until = known.pruned_until.max(start.progress.passed.unrecorded_until());
    let stream_change = former_stream.zip(unrecorded_until).filter(|_| is_read_anew);
    // A message is acked only after its commit, so the database has gone back.
    let is_ahead = |consumer: &&ConsumerInfo| consumer.ack_floor.stream_seq > start_after;
    let may_be_restored = start.reason == StartReason::Continued || is_outdated;
    if let Some(consumer) = consumer.filter(is_ahead).filter(|_| may_be_restored) {
        start.progress.passed.set_undone(&stream.created, consumer.delivered.stream_seq);
    }
    // The old filter may have moved the consumer past messages of the added subjects.
    let has_old_filter = update.contains(&FILTER_FIELD);
    let is_at_position = |consumer: &ConsumerInfo| consumer.is_idle_at(start_after) && !has_old_filter;
    // An inbox without a filter counts what it has missed, and other streams remove messages in their ordinary course.
    let misses_silently = !stream.is_covered_by(&inbox.filter_subjects) && !stream.retains_until_acked();
    Ok(StartPlan {
        start_after,
        recreate: consumer.is_some_and(|consumer| !is_at_position(consumer) && !stream.has_interest_retention()),
        fields_to_update: update,
        warning: start_warning(inbox, stream, position, &start).or_else(|| rename_warning(inbox, known, start_after)),
        stream_change: stream_change
            .map(|(former, unrecorded_until)| ChangedStream { former_stream: former.clone(), unrecorded_until }),
        wanted_read: start.wanted_read,
        maybe_expired: start.removed_unread(stream.state.first_seq).filter(|_| misses_silently),
        new_progress: (is_renamed || recorded != Some(&start.progress)).then_some(start.progress),
    })
}

/// Returns the warning that a renamed durable reads nothing again.
fn rename_warning(inbox: &Inbox, known: &Recorded, after: u64) -> Option<String> {
    let former = known.former_durable.as_ref()?;
    let stream = &known.progress.as_ref()?.position.stream;
    let durable = &inbox.durable;
    Some(format!(
        "durable {durable} replaces {former}, and continues after sequence {after}; unless another database uses the \
         old consumer, remove it with `nats consumer rm {stream} {former}`"
    ))
}

/// Tells the operator why the consumer does not simply continue at the `recorded` position.
fn start_warning(inbox: &Inbox, info: &StreamInfo, recorded: Option<&InboxPosition>, start: &Start) -> Option<String> {
    let Inbox { durable, stream, .. } = inbox;
    let created = &info.created;
    let after = start.progress.position.acked_seq;
    Some(match start.reason {
        StartReason::New | StartReason::Continued => return None,
        StartReason::Adopted => format!(
            "durable {durable} is new to this database; continuing at its position on the server, sequence {after}"
        ),
        StartReason::Recreated => {
            let previous = &recorded?.stream_created;
            format!("stream {stream} was re-created ({created}, previously {previous}); starting at its beginning")
        }
        StartReason::Recognized if recorded?.stream != *stream => {
            let former = &recorded?.stream;
            format!("stream {stream} has the messages of {former}; continuing after sequence {after}")
        }
        StartReason::Recognized => {
            let previous = &recorded?.stream_created;
            format!(
                "stream {stream} was restored ({created}, previously {previous}); continuing after sequence {after}, \
                 which this inbox has already seen"
            )
        }
        StartReason::RolledBack if recorded?.acked_seq <= info.state.last_seq => {
            let acked = recorded?.acked_seq;
            format!(
                "the stream has lost messages and reused their sequence numbers; {acked} was already processed, \
                 continuing after sequence {after} of stream {stream}"
            )
        }
        StartReason::RolledBack => {
            let end = info.state.last_seq;
            let acked = recorded?.acked_seq;
            format!(
                "stream {stream} was rolled back to sequence {end}, but {acked} was already processed; continuing \
                 after sequence {after}"
            )
        }
    })
}
