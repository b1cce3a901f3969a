//! Decides where a durable consumer starts, given the state of the database and the server. Performs no I/O.
//!
//! - [`start`] decides the position. A consumer at any other position is re-created just after it, so that messages
//!   that were in flight are redelivered immediately and in order.
//! - A consumer belongs to one database. A copy that was deleted and made again replaces that of its predecessor.
//! - Settings that the server can update are updated. Other changes are rejected with the field and both values.
//! - Limits and pauses belong to the consumer's administrator, and survive updates and re-creation.

mod consumer_limits;

use std::collections::HashMap;
use std::ops::RangeInclusive;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::config::{Deliver, Inbox};
use crate::nats::api::{StreamInfo, nanos};
use consumer_limits::{ACK_PENDING_KEY, DEFAULT_ACK_PENDING};
pub(super) use consumer_limits::{PullLimits, lower_to_limit};
use outboxd_core::event::time;
use outboxd_core::inbox::start::{self, Progress, Start, StartPolicy, StartReason, StreamFacts, StreamReads};
use outboxd_core::inbox::types::{Backlog, InboxPosition};
use outboxd_core::jetstream::subject::matches;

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

    /// Returns whether these filters match every message of the stream. If so, a sequence that is not delivered must
    /// have been removed from the stream.
    pub(super) fn is_covered_by(&self, filters: &[String]) -> bool {
        // A `>` in the stream's subject stands for several tokens, but `matches` treats it as one.
        let is_covered = |subject: &String| {
            filters.iter().any(|filter| matches(filter, subject) && (filter.ends_with('>') || !subject.ends_with('>')))
        };
        self.config.retention == "limits"
            && !self.config.subjects.is_empty()
            && self.config.subjects.iter().all(is_covered)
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
    /// The last processed sequence. A new consumer starts after it.
    pub(in crate::nats) start_after: u64,
    /// The consumer is at another position and must be deleted and re-created. A consumer that is kept has its unacked
    /// messages nak'ed instead, so that they are redelivered first.
    pub(super) recreate: bool,
    /// Settings of the existing consumer that have to be changed.
    pub(in crate::nats) fields_to_update: Vec<&'static str>,
    /// A warning for the operator.
    pub(in crate::nats) warning: Option<String>,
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

/// Like [`plan_session`], without reading any message of the stream.
pub(in crate::nats) fn plan_start(
    inbox: &Inbox,
    owner: Owner<'_>,
    stream: &StreamInfo,
    position: Option<&InboxPosition>,
    consumer: Option<&ConsumerInfo>,
) -> Result<StartPlan, String> {
    let recorded = position.cloned().map(Progress::from);
    plan_session(inbox, owner, stream, &StreamReads::new(), recorded.as_ref(), consumer)
}

/// Decides how to start. On error, returns a message for the operator, and nothing must be changed.
pub(super) fn plan_session(
    inbox: &Inbox,
    owner: Owner<'_>,
    stream: &StreamInfo,
    reads: &StreamReads,
    recorded: Option<&Progress>,
    consumer: Option<&ConsumerInfo>,
) -> Result<StartPlan, String> {
    let position = recorded.map(|recorded| &recorded.position);
    if stream.is_work_queue() && inbox.deliver == Deliver::New {
        return Err(format!(
            "stream {} is a work queue, so inbox.deliver = \"new\" would discard the messages waiting in it; set it \
             to \"all\"",
            inbox.stream
        ));
    }
    // A stream that drops what was acked no longer has the events that a new copy needs.
    let is_new = position.is_none() && !stream.retains_until_acked();
    if is_new && consumer.is_some_and(|consumer| owner.has_replaced(consumer)) {
        let warning = format!(
            "durable {} belonged to an earlier copy that this database has replaced; reading the stream again",
            inbox.durable
        );
        let plan = plan_start(inbox, owner, stream, None, None)?;
        return Ok(StartPlan { recreate: true, warning: Some(warning), ..plan });
    }
    let mut update = consumer.map_or(Ok(Vec::new()), |consumer| fields_to_update(inbox, &consumer.config))?;
    // Servers before 2.10 do not store metadata.
    if let Some(consumer) = consumer.filter(|c| !c.config.metadata.is_empty()) {
        match consumer.config.metadata.get(SOURCE_KEY) {
            Some(source) if source == owner.source => {}
            Some(source) if consumer.num_waiting > 0 || position.is_none() => {
                let Inbox { durable, stream, .. } = inbox;
                return Err(format!(
                    "durable {durable} on stream {stream} belongs to another database ({source}), and each would \
                     receive only some of the events; set a different inbox.durable for this database, or run `nats \
                     consumer rm {stream} {durable}` if the other database is gone"
                ));
            }
            Some(_) | None => update.push("metadata"),
        }
    }
    let facts = StreamFacts {
        name: &inbox.stream,
        created: &stream.created,
        first_seq: stream.state.first_seq,
        last_seq: stream.state.last_seq,
        now: time::parse(&stream.ts),
        reads,
    };
    let policy = StartPolicy {
        is_only_new: inbox.deliver == Deliver::New,
        server_position: consumer.map(|consumer| consumer.ack_floor.stream_seq),
    };
    let start = start::decide(recorded, facts, policy);
    let start_after = start.progress.position.acked_seq;
    let is_at_position =
        |c: &ConsumerInfo| c.num_ack_pending + c.num_waiting == 0 && c.delivered.stream_seq == start_after;
    // An inbox without a filter counts what it has missed, and other streams remove messages in their ordinary course.
    let misses_silently = !stream.is_covered_by(&inbox.filter_subjects) && !stream.retains_until_acked();
    Ok(StartPlan {
        start_after,
        recreate: consumer.is_some_and(|consumer| !is_at_position(consumer) && !stream.has_interest_retention()),
        fields_to_update: update,
        warning: start_warning(inbox, stream, position, &start),
        wanted_read: start.wanted_read,
        maybe_expired: start.removed_unread(stream.state.first_seq).filter(|_| misses_silently),
        new_progress: (recorded != Some(&start.progress)).then_some(start.progress),
    })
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
        StartReason::Recognized => {
            let previous = &recorded?.stream_created;
            format!(
                "stream {stream} was restored ({created}, previously {previous}); continuing after sequence {after}, \
                 which this inbox has already seen"
            )
        }
        StartReason::RolledBack if after < info.state.last_seq => {
            let acked = recorded?.acked_seq;
            format!(
                "the stream has lost messages and reused their sequence numbers; {acked} was already processed, \
                 continuing after sequence {after} of stream {stream}"
            )
        }
        StartReason::RolledBack => {
            let acked = recorded?.acked_seq;
            format!(
                "stream {stream} was rolled back to sequence {after}, but {acked} was already processed; continuing \
                 after its last message"
            )
        }
    })
}

/// Returns the settings of the existing consumer that need an update, or the reason why it cannot be used.
fn fields_to_update(inbox: &Inbox, current: &ConsumerConfig) -> Result<Vec<&'static str>, String> {
    let durable = &inbox.durable;
    let reject = |field: &str, old: &str, new: &str| {
        Err(format!(
            "durable {durable} on stream {}: {field} is {old} and cannot be changed to {new}; its position is \
             unchanged. Restore the value, or choose another inbox.durable and set inbox.name = \"{}\" to keep the \
             record of processed events",
            inbox.stream,
            inbox.name()
        ))
    };
    if !current.deliver_subject.is_empty() {
        return reject("deliver_subject", &format!("{:?} (a push consumer)", current.deliver_subject), "empty (pull)");
    }
    if current.ack_policy != "explicit" {
        return reject("ack_policy", &current.ack_policy, "explicit");
    }
    let previous = match current.metadata.get(DELIVER_KEY) {
        Some(previous) => Some(previous.as_str()),
        None => Some(current.deliver_policy.as_str()).filter(|policy| matches!(*policy, "all" | "new")),
    };
    let requested = deliver_name(inbox.deliver);
    if let Some(previous) = previous.filter(|previous| *previous != requested) {
        return reject("inbox.deliver", &format!("{previous:?}"), &format!("{requested:?}"));
    }
    let mut old = current.filters();
    let mut new = inbox.filter_subjects.clone();
    old.sort();
    new.sort();
    if old != new {
        return reject("inbox.filter_subjects", &format!("{old:?}"), &format!("{new:?}"));
    }
    let differs = [
        ("ack_wait", current.ack_wait != nanos(inbox.ack_wait)),
        (
            "max_ack_pending",
            current.ack_pending_limit().is_none() && current.max_ack_pending != max_ack_pending(inbox.batch),
        ),
        ("max_deliver", current.max_deliver != -1),
        ("backoff", !current.backoff.is_empty()),
        ("headers_only", current.headers_only),
        ("priority_groups", !current.priority_groups.is_empty()),
    ];
    Ok(differs.into_iter().filter_map(|(field, differs)| differs.then_some(field)).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::Config;
    use crate::nats::api::{Cluster, StreamConfig, StreamState};

    use outboxd_core::inbox::types::MessageMarker;

    impl StartPlan {
        fn new_position(&self) -> Option<InboxPosition> {
            self.new_progress.as_ref().map(|progress| progress.position.clone())
        }
    }

    const HUB: Owner<'_> = Owner { source: "hub", copy_file: None };
    const OTHER: Owner<'_> = Owner { source: "other", copy_file: None };

    fn inbox() -> Inbox {
        Config::default().inbox
    }

    fn stream(last_seq: u64) -> StreamInfo {
        let subjects = vec!["events.>".into()];
        let config = StreamConfig { retention: "limits".into(), subjects, ..StreamConfig::default() };
        let state = StreamState { first_seq: 5, last_seq, ..StreamState::default() };
        let (domain, ts) = Default::default();
        StreamInfo { config, created: "t1".into(), state, domain, ts, cluster: Cluster::default() }
    }

    fn at(acked_seq: u64) -> InboxPosition {
        InboxPosition {
            stream: "EVENTS".into(),
            stream_created: "t1".into(),
            acked_seq,
            last_seen: MessageMarker::default(),
        }
    }

    fn consumer(delivered: u64, acked: u64, pending: u64, waiting: u64) -> ConsumerInfo {
        let config = serde_json::from_value(consumer_config(&inbox(), HUB, &stream(0), 0)).unwrap();
        ConsumerInfo {
            created: "t2".into(),
            config,
            delivered: SequencePair { consumer_seq: delivered + 1, stream_seq: delivered },
            ack_floor: SequencePair { consumer_seq: acked, stream_seq: acked },
            num_ack_pending: pending,
            num_waiting: waiting,
            paused: false,
        }
    }

    #[test]
    fn new_consumer_starts_at_deliver_policy_and_records_it() {
        let all = plan_start(&inbox(), HUB, &stream(100), None, None).unwrap();
        assert_eq!((all.start_after, all.new_position()), (4, Some(at(4))));
        let new = Inbox { deliver: Deliver::New, ..inbox() };
        let new = plan_start(&new, HUB, &stream(100), None, None).unwrap();
        assert_eq!((new.start_after, new.new_position()), (100, Some(at(100))));
    }

    #[test]
    fn lost_consumer_is_recreated_at_the_database_position() {
        for deliver in [Deliver::All, Deliver::New] {
            let inbox = Inbox { deliver, ..inbox() };
            let p = plan_start(&inbox, HUB, &stream(100), Some(&at(42)), None).unwrap();
            assert_eq!((p.start_after, p.new_position(), p.warning), (42, None, None));
        }
    }

    #[test]
    fn consumer_is_resumed_only_at_the_database_position() {
        let start = |c: ConsumerInfo| {
            let p = plan_start(&inbox(), HUB, &stream(100), Some(&at(42)), Some(&c)).unwrap();
            (p.start_after, p.recreate)
        };
        assert_eq!(start(consumer(42, 42, 0, 0)), (42, false));
        assert_eq!(start(consumer(40, 40, 0, 0)), (42, true), "its acks were lost");
        assert_eq!(start(consumer(60, 42, 18, 0)), (42, true), "messages were in flight at the crash");
        assert_eq!(start(consumer(60, 60, 0, 0)), (42, true), "the database was restored");
    }

    #[test]
    fn recreated_or_rolled_back_stream_is_detected() {
        let mut recreated = stream(10);
        recreated.created = "t2".into();
        for deliver in [Deliver::All, Deliver::New] {
            let inbox = Inbox { deliver, ..inbox() };
            let p = plan_start(&inbox, HUB, &recreated, Some(&at(42)), None).unwrap();
            assert_eq!(p.start_after, 0);
            assert_eq!(p.new_position().map(|e| (e.stream_created, e.acked_seq)), Some(("t2".into(), 0)));
            assert!(p.warning.is_some_and(|n| n.contains("re-created")));
        }
        let rolled_back = plan_start(&inbox(), HUB, &stream(30), Some(&at(42)), None).unwrap();
        assert_eq!((rolled_back.start_after, rolled_back.new_position()), (30, Some(at(30))));
    }

    #[test]
    fn consumer_unknown_to_the_database_keeps_its_position() {
        let p = plan_start(&inbox(), HUB, &stream(100), None, Some(&consumer(60, 60, 0, 0))).unwrap();
        assert_eq!((p.start_after, p.recreate, p.new_position()), (60, false, Some(at(60))));
        let moved = InboxPosition { stream: "OTHER".into(), ..at(7) };
        assert_eq!(plan_start(&inbox(), HUB, &stream(100), Some(&moved), None).unwrap().start_after, 4);
    }

    #[test]
    fn interest_consumer_is_kept_and_work_queue_starts_at_first_message() {
        let mut interest = stream(100);
        interest.config.retention = "interest".into();
        let c = consumer(60, 50, 10, 0);
        let p = plan_start(&inbox(), HUB, &interest, Some(&at(42)), Some(&c)).unwrap();
        assert_eq!((p.start_after, p.recreate, c.unacked()), (42, false, Some(51..=60)));

        let mut queue = stream(100);
        queue.config.retention = "workqueue".into();
        let config = consumer_config(&inbox(), HUB, &queue, 42);
        assert_eq!((&config["deliver_policy"], config.get("opt_start_seq")), (&json!("all"), None));
        let new = Inbox { deliver: Deliver::New, ..inbox() };
        assert!(plan_start(&new, HUB, &queue, None, None).unwrap_err().contains("work queue"));
    }

    #[test]
    fn only_an_inbox_with_a_filter_is_warned_of_removed_sequences() {
        let filtered = Inbox { filter_subjects: vec!["events.a.>".into()], ..inbox() };
        let expired = |inbox: &Inbox, stream: &StreamInfo, position: Option<InboxPosition>| {
            plan_start(inbox, HUB, stream, position.as_ref(), None).unwrap().maybe_expired
        };
        assert_eq!(expired(&filtered, &stream(100), Some(at(2))), Some(3..=4));
        assert_eq!(expired(&filtered, &stream(100), Some(at(4))), None, "it had read all that has expired");
        assert_eq!(expired(&filtered, &stream(100), None), None, "a new inbox has missed nothing");
        assert_eq!(expired(&inbox(), &stream(100), Some(at(2))), None, "these are counted as missed");
        let mut queue = stream(100);
        queue.config.retention = "workqueue".into();
        assert_eq!(expired(&filtered, &queue, Some(at(2))), None, "other consumers have taken them");
    }

    #[test]
    fn detects_whether_filters_cover_the_stream() {
        let is_covered = |subjects: &[&str], filters: &[&str]| {
            let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
            let mut stream = stream(9);
            stream.config.subjects = texts(subjects);
            stream.is_covered_by(&texts(filters))
        };
        assert!(is_covered(&["events.>"], &["events.>"]) && is_covered(&["a.*", "b.c"], &["b.>", "a.*"]));
        assert!(is_covered(&["events.*.x"], &["events.>"]));
        for (subjects, filters) in [
            (&["events.>"][..], &["events.a.>"][..]),
            (&["events.>"], &["events.*"]),
            (&["a", "b"], &["a"]),
            (&[], &[">"]),
        ] {
            assert!(!is_covered(subjects, filters), "{subjects:?} {filters:?}");
        }
    }

    #[test]
    fn max_ack_pending_follows_the_batch_only_while_outboxd_has_set_it() {
        let after = |asked_for_batch, max_ack_pending, batch| {
            let mut current = consumer(42, 42, 0, 0);
            let config = consumer_config(&Inbox { batch: asked_for_batch, ..inbox() }, HUB, &stream(0), 0);
            current.config = ConsumerConfig { max_ack_pending, ..serde_json::from_value(config).unwrap() };
            let inbox = Inbox { batch, ..inbox() };
            let mut config = consumer_config(&inbox, HUB, &stream(0), 0);
            current.config.carry_over(&mut config);
            let update = plan_start(&inbox, HUB, &stream(100), Some(&at(42)), Some(&current)).unwrap().fields_to_update;
            (config["max_ack_pending"].as_i64().unwrap(), !update.is_empty())
        };
        assert_eq!(after(2_000, 16_000, 4_000), (32_000, true));
        assert_eq!(after(256, 50, 4_000), (50, false));
        assert_eq!(after(4_000, 10_000, 4_000), (10_000, false));
    }

    #[test]
    fn mutable_settings_are_updated_and_others_rejected() {
        let c = consumer(42, 42, 0, 0);
        let slow = Inbox { ack_wait: Duration::from_secs(9), batch: 4_000, ..inbox() };
        let p = plan_start(&slow, HUB, &stream(100), Some(&at(42)), Some(&c)).unwrap();
        assert_eq!(p.fields_to_update, ["ack_wait", "max_ack_pending"]);

        let new = Inbox { deliver: Deliver::New, ..inbox() };
        let error = plan_start(&new, HUB, &stream(100), Some(&at(42)), Some(&c)).unwrap_err();
        assert!(error.contains("inbox.deliver is \"all\" and cannot be changed to \"new\""), "{error}");

        let other = Inbox { filter_subjects: vec!["events.a.>".into(), "events.b.>".into()], ..inbox() };
        let error = plan_start(&other, HUB, &stream(100), Some(&at(42)), Some(&c)).unwrap_err();
        assert!(
            error.contains("inbox.filter_subjects is [\"events.>\"] and cannot be changed to [\"events.a.>\""),
            "{error}"
        );

        let theirs = plan_start(&inbox(), OTHER, &stream(100), None, Some(&consumer(42, 42, 0, 1))).unwrap_err();
        assert!(theirs.contains("belongs to another database (hub)"), "{theirs}");
        assert!(
            plan_start(&inbox(), OTHER, &stream(100), None, Some(&c)).is_err(),
            "it would skip the other's messages"
        );
        let successor = plan_start(&inbox(), OTHER, &stream(100), Some(&at(42)), Some(&c)).unwrap();
        assert_eq!(successor.fields_to_update, ["metadata"], "an idle consumer is taken over");

        let mut push = consumer(42, 42, 0, 0);
        push.config.deliver_subject = "x".into();
        assert!(plan_start(&inbox(), HUB, &stream(100), None, Some(&push)).is_err());
        let mut limited = consumer(42, 42, 0, 0);
        limited.config.max_deliver = 5;
        assert_eq!(
            plan_start(&inbox(), HUB, &stream(100), Some(&at(42)), Some(&limited)).unwrap().fields_to_update,
            ["max_deliver"]
        );
    }

    #[test]
    fn only_a_new_copy_with_the_same_file_or_source_replaces_an_idle_consumer() {
        let copy = |source, file| Owner { source, copy_file: Some(file) };
        let config = consumer_config(&inbox(), copy("old", "edge:/copy.db"), &stream(0), 0);
        let idle = ConsumerInfo { config: serde_json::from_value(config).unwrap(), ..consumer(42, 42, 0, 0) };
        let new = copy("new", "edge:/copy.db");
        for successor in [new, copy("old", "hub:/copy.db")] {
            let plan = plan_start(&inbox(), successor, &stream(100), None, Some(&idle)).unwrap();
            assert_eq!((plan.recreate, plan.start_after), (true, 4));
        }

        let busy = ConsumerInfo { num_waiting: 1, ..idle.clone() };
        let mut interest = stream(100);
        interest.config.retention = "interest".into();
        for (owner, stream, consumer) in [
            (copy("new", "hub:/copy.db"), stream(100), &idle),
            (OTHER, stream(100), &idle),
            (new, stream(100), &busy),
            (new, interest, &idle),
        ] {
            let error = plan_start(&inbox(), owner, &stream, None, Some(consumer)).unwrap_err();
            assert!(error.contains("`nats consumer rm EVENTS outboxd`"), "{error}");
        }
    }
}
