//! Where a durable starts, decided from what the database and the server say. Pure.
//!
//! Rules: the database's settled sequence is the position; a consumer that does not stand exactly there is re-created at
//! the sequence after it, so that what was in flight comes again at once and in order. A stream that was re-created
//! starts at its beginning whatever `deliver` says, because nobody knows what it has got meanwhile. Settings that the
//! server can change are changed, others are refused with field, old and new value.
//!
//! Limits and a pause belong to the consumer's administrator: an update or a re-creation keeps them.

mod consumer_limits;

use std::collections::HashMap;
use std::ops::RangeInclusive;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::config::{Deliver, Inbox};
use crate::nats::api::{StreamInfo, nanos};
use consumer_limits::{ACK_PENDING, DEFAULT_ACK_PENDING};
pub(super) use consumer_limits::{PullLimits, lower_to_limit};
use outboxd_core::inbox::progress::{Position, Seen};
use outboxd_core::subject::matches;

/// Key in the consumer's metadata under which `inbox.deliver` of its first start is kept.
const DELIVER: &str = "outboxd.deliver";

/// Key for the identity of the database that the durable belongs to.
const SOURCE: &str = "outboxd.source";

impl StreamInfo {
    fn is_queue(&self) -> bool {
        self.config.retention == "workqueue"
    }

    /// Whether a durable with these filters takes every message of this stream. A sequence that it does not deliver is then
    /// a message that the stream has dropped.
    pub(super) fn is_covered_by(&self, filters: &[String]) -> bool {
        // a `>` in the subject stands for several tokens, and `matches` sees one
        let takes = |subject: &String| {
            filters.iter().any(|filter| matches(filter, subject) && (filter.ends_with('>') || !subject.ends_with('>')))
        };
        self.config.retention == "limits" && !self.config.subjects.is_empty() && self.config.subjects.iter().all(takes)
    }

    /// A message stays until somebody has acked it.
    pub(super) fn keeps_what_is_unacked(&self) -> bool {
        self.is_queue() || self.lives_by_interest()
    }

    /// Deleting the only consumer of such a stream deletes the messages that it has not acked.
    pub(super) fn lives_by_interest(&self) -> bool {
        self.config.retention == "interest"
    }
}

/// The part of `CONSUMER.INFO` that matters here.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ConsumerFacts {
    /// Another one of the same name has another time.
    pub(super) created: String,
    pub(super) config: ConsumerConfig,
    pub(super) delivered: Sequences,
    pub(super) ack_floor: Sequences,
    pub(super) num_ack_pending: u64,
    pub(super) num_waiting: u64,
    pub(super) paused: bool,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Sequences {
    pub(super) consumer_seq: u64,
    pub(super) stream_seq: u64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct ConsumerConfig {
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
    /// Its filter subjects; empty if it takes every subject.
    pub(super) fn filters(&self) -> Vec<String> {
        let single = Some(&self.filter_subject).filter(|filter| !filter.is_empty());
        self.filter_subjects.iter().chain(single).cloned().collect()
    }
}

/// How to end the pause of an inbox's consumer.
pub(super) fn resume_advice(inbox: &Inbox) -> String {
    format!("`nats consumer resume {} {}` ends the pause earlier", inbox.stream, inbox.durable)
}

impl ConsumerFacts {
    /// The end of its pause, if it is paused.
    pub(super) fn paused_until(&self) -> Option<&str> {
        self.config.pause_until.as_deref().filter(|_| self.paused)
    }

    /// The sequences of the stream among which its unacked messages lie; `None` where it has none.
    pub(super) fn unacked(&self) -> Option<RangeInclusive<u64>> {
        (self.num_ack_pending > 0).then(|| self.ack_floor.stream_seq.saturating_add(1)..=self.delivered.stream_seq)
    }
}

/// What to do before the first pull.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// To be recorded before anything else.
    pub(super) establish: Option<Position>,
    /// The last settled sequence: a consumer that is made begins behind it.
    pub(super) floor: u64,
    /// The consumer does not stand there: delete it and make it again. Any other one goes on, and what it has unacked, which
    /// was ours, is given back to come first.
    pub(super) recreate: bool,
    /// Settings of the existing consumer that have to be changed.
    pub(super) update: Vec<&'static str>,
    /// Something that a person should know.
    pub(super) note: Option<String>,
}

/// Messages that may be unacked before the server stops to deliver: more than are on their way.
pub(super) fn max_ack_pending(batch: usize) -> i64 {
    i64::try_from(batch.saturating_mul(8)).unwrap_or(i64::MAX).max(DEFAULT_ACK_PENDING)
}

/// The configuration of the consumer, as the API takes it. A work queue begins with what is left of it, and the server
/// takes no other start there.
pub(super) fn consumer_config(inbox: &Inbox, source: &str, stream: &StreamInfo, floor: u64) -> Value {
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
        "metadata": { DELIVER: deliver(inbox.deliver), SOURCE: source, ACK_PENDING: ack_pending.to_string() },
    });
    if stream.is_queue() {
        config["deliver_policy"] = json!("all");
    } else {
        config["deliver_policy"] = json!("by_start_sequence");
        config["opt_start_seq"] = json!(floor.saturating_add(1));
    }
    match inbox.filter_subjects.as_slice() {
        [one] => config["filter_subject"] = json!(one),
        many => config["filter_subjects"] = json!(many),
    }
    config
}

fn deliver(deliver: Deliver) -> &'static str {
    match deliver {
        Deliver::All => "all",
        Deliver::New => "new",
    }
}

/// Decides. The error is a refusal for a person: nothing is changed.
pub(super) fn plan(
    inbox: &Inbox,
    source: &str,
    stream: &StreamInfo,
    position: Option<&Position>,
    consumer: Option<&ConsumerFacts>,
) -> Result<Plan, String> {
    if stream.is_queue() && inbox.deliver == Deliver::New {
        return Err(format!(
            "stream {} is a work queue, where inbox.deliver = \"new\" would throw away what waits in it: take \"all\"",
            inbox.stream
        ));
    }
    let mut update = consumer.map_or(Ok(Vec::new()), |consumer| changes(inbox, &consumer.config))?;
    // servers before 2.10 keep no metadata
    if let Some(consumer) = consumer.filter(|c| !c.config.metadata.is_empty()) {
        match consumer.config.metadata.get(SOURCE) {
            Some(owner) if owner == source => {}
            Some(owner) if consumer.num_waiting > 0 || position.is_none() => {
                return Err(format!(
                    "durable {} on stream {} belongs to another database ({owner}): each of the two would get a part \
                     of the events; give this one an inbox.durable of its own",
                    inbox.durable, inbox.stream
                ));
            }
            Some(_) | None => update.push("metadata"),
        }
    }
    let known = position.filter(|p| p.stream == inbox.stream);
    let (floor, note) = match (known, consumer) {
        (Some(p), _) if p.stream_created != stream.created => (
            0,
            Some(format!(
                "stream {} was re-created ({}, before: {}): starting at its beginning",
                inbox.stream, stream.created, p.stream_created
            )),
        ),
        (Some(p), _) if p.settled_seq > stream.state.last_seq => (
            stream.state.last_seq,
            Some(format!(
                "stream {} went back to sequence {}, {} was settled already: going on behind its end",
                inbox.stream, stream.state.last_seq, p.settled_seq
            )),
        ),
        (Some(p), _) => (p.settled_seq, None),
        (None, Some(consumer)) => (
            consumer.ack_floor.stream_seq,
            Some(format!(
                "durable {} is new to this database, the server has it at sequence {}: going on there",
                inbox.durable, consumer.ack_floor.stream_seq
            )),
        ),
        (None, None) => match inbox.deliver {
            Deliver::All => (stream.state.first_seq.saturating_sub(1), None),
            Deliver::New => (stream.state.last_seq, None),
        },
    };
    let seen = known.filter(|p| p.stream_created == stream.created).map_or_else(Seen::default, |p| p.seen);
    let wanted =
        Position { stream: inbox.stream.clone(), stream_created: stream.created.clone(), settled_seq: floor, seen };
    let establish = (position != Some(&wanted)).then_some(wanted);
    let is_there = |c: &ConsumerFacts| c.num_ack_pending + c.num_waiting == 0 && c.delivered.stream_seq == floor;
    let recreate = consumer.is_some_and(|consumer| !is_there(consumer) && !stream.lives_by_interest());
    Ok(Plan { establish, floor, recreate, update, note })
}

/// What has to be changed at the existing consumer, or why it cannot be used.
fn changes(inbox: &Inbox, have: &ConsumerConfig) -> Result<Vec<&'static str>, String> {
    let durable = &inbox.durable;
    let refuse = |field: &str, old: &str, new: &str| {
        Err(format!(
            "durable {durable} on stream {}: {field} is {old} and cannot become {new}; its position is kept: restore \
             the value, or take another inbox.durable with inbox.name = \"{}\", so that it knows what it has processed",
            inbox.stream,
            inbox.name()
        ))
    };
    if !have.deliver_subject.is_empty() {
        return refuse("deliver_subject", &format!("{:?} (a push consumer)", have.deliver_subject), "empty (pull)");
    }
    if have.ack_policy != "explicit" {
        return refuse("ack_policy", &have.ack_policy, "explicit");
    }
    let was = match have.metadata.get(DELIVER) {
        Some(was) => Some(was.as_str()),
        None => Some(have.deliver_policy.as_str()).filter(|policy| matches!(*policy, "all" | "new")),
    };
    let wanted = deliver(inbox.deliver);
    if let Some(was) = was.filter(|was| *was != wanted) {
        return refuse("inbox.deliver", &format!("{was:?}"), &format!("{wanted:?}"));
    }
    let mut old = have.filters();
    let mut new = inbox.filter_subjects.clone();
    old.sort();
    new.sort();
    if old != new {
        return refuse("inbox.filter_subjects", &format!("{old:?}"), &format!("{new:?}"));
    }
    let differs = [
        ("ack_wait", have.ack_wait != nanos(inbox.ack_wait)),
        ("max_ack_pending", have.ack_pending_limit().is_none() && have.max_ack_pending != max_ack_pending(inbox.batch)),
        ("max_deliver", have.max_deliver != -1),
        ("backoff", !have.backoff.is_empty()),
        ("headers_only", have.headers_only),
        ("priority_groups", !have.priority_groups.is_empty()),
    ];
    Ok(differs.into_iter().filter_map(|(field, differs)| differs.then_some(field)).collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::config::Config;
    use crate::nats::api::{Cluster, StreamConfig, StreamState};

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

    fn at(settled_seq: u64) -> Position {
        Position { stream: "EVENTS".into(), stream_created: "t1".into(), settled_seq, seen: Seen::default() }
    }

    fn consumer(delivered: u64, acked: u64, pending: u64, waiting: u64) -> ConsumerFacts {
        let config = serde_json::from_value(consumer_config(&inbox(), "hub", &stream(0), 0)).unwrap();
        ConsumerFacts {
            created: "t2".into(),
            config,
            delivered: Sequences { consumer_seq: delivered + 1, stream_seq: delivered },
            ack_floor: Sequences { consumer_seq: acked, stream_seq: acked },
            num_ack_pending: pending,
            num_waiting: waiting,
            paused: false,
        }
    }

    #[test]
    fn a_new_durable_starts_where_deliver_says_and_records_it_first() {
        let all = plan(&inbox(), "hub", &stream(100), None, None).unwrap();
        assert_eq!((all.floor, all.establish), (4, Some(at(4))));
        let new = Inbox { deliver: Deliver::New, ..inbox() };
        let new = plan(&new, "hub", &stream(100), None, None).unwrap();
        assert_eq!((new.floor, new.establish), (100, Some(at(100))));
    }

    #[test]
    fn a_lost_consumer_is_made_again_where_the_database_is() {
        for deliver in [Deliver::All, Deliver::New] {
            let inbox = Inbox { deliver, ..inbox() };
            let p = plan(&inbox, "hub", &stream(100), Some(&at(42)), None).unwrap();
            assert_eq!((p.floor, p.establish, p.note), (42, None, None));
        }
    }

    #[test]
    fn a_consumer_that_stands_elsewhere_is_made_again_and_one_at_rest_is_resumed() {
        let start = |c: ConsumerFacts| {
            let p = plan(&inbox(), "hub", &stream(100), Some(&at(42)), Some(&c)).unwrap();
            (p.floor, p.recreate)
        };
        assert_eq!(start(consumer(42, 42, 0, 0)), (42, false));
        assert_eq!(start(consumer(40, 40, 0, 0)), (42, true), "its acks were lost");
        assert_eq!(start(consumer(60, 42, 18, 0)), (42, true), "in flight when we died");
        assert_eq!(start(consumer(60, 60, 0, 0)), (42, true), "the database was restored");
    }

    #[test]
    fn a_stream_that_was_made_again_or_went_back_is_noticed() {
        let mut again = stream(10);
        again.created = "t2".into();
        for deliver in [Deliver::All, Deliver::New] {
            let inbox = Inbox { deliver, ..inbox() };
            let p = plan(&inbox, "hub", &again, Some(&at(42)), None).unwrap();
            assert_eq!(p.floor, 0);
            assert_eq!(p.establish.map(|e| (e.stream_created, e.settled_seq)), Some(("t2".into(), 0)));
            assert!(p.note.is_some_and(|n| n.contains("re-created")));
        }
        let back = plan(&inbox(), "hub", &stream(30), Some(&at(42)), None).unwrap();
        assert_eq!((back.floor, back.establish), (30, Some(at(30))));
    }

    #[test]
    fn a_durable_that_only_the_server_knows_goes_on_there() {
        let p = plan(&inbox(), "hub", &stream(100), None, Some(&consumer(60, 60, 0, 0))).unwrap();
        assert_eq!((p.floor, p.recreate, p.establish), (60, false, Some(at(60))));
        let moved = Position { stream: "OTHER".into(), ..at(7) };
        assert_eq!(plan(&inbox(), "hub", &stream(100), Some(&moved), None).unwrap().floor, 4);
    }

    #[test]
    fn a_consumer_whose_end_would_delete_messages_goes_on_and_a_queue_begins_with_what_is_left() {
        let mut interest = stream(100);
        interest.config.retention = "interest".into();
        let c = consumer(60, 50, 10, 0);
        let p = plan(&inbox(), "hub", &interest, Some(&at(42)), Some(&c)).unwrap();
        assert_eq!((p.floor, p.recreate, c.unacked()), (42, false, Some(51..=60)));

        let mut queue = stream(100);
        queue.config.retention = "workqueue".into();
        let config = consumer_config(&inbox(), "hub", &queue, 42);
        assert_eq!((&config["deliver_policy"], config.get("opt_start_seq")), (&json!("all"), None));
        let new = Inbox { deliver: Deliver::New, ..inbox() };
        assert!(plan(&new, "hub", &queue, None, None).unwrap_err().contains("work queue"));
    }

    #[test]
    fn a_durable_for_all_of_a_stream_is_told_from_one_for_a_part() {
        let is_whole = |subjects: &[&str], filters: &[&str]| {
            let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
            let mut stream = stream(9);
            stream.config.subjects = texts(subjects);
            stream.is_covered_by(&texts(filters))
        };
        assert!(is_whole(&["events.>"], &["events.>"]) && is_whole(&["a.*", "b.c"], &["b.>", "a.*"]));
        assert!(is_whole(&["events.*.x"], &["events.>"]));
        for (subjects, filters) in [
            (&["events.>"][..], &["events.a.>"][..]),
            (&["events.>"], &["events.*"]),
            (&["a", "b"], &["a"]),
            (&[], &[">"]),
        ] {
            assert!(!is_whole(subjects, filters), "{subjects:?} {filters:?}");
        }
    }

    #[test]
    fn max_ack_pending_follows_the_batch_only_while_outboxd_has_set_it() {
        let after = |asked_for_batch, max_ack_pending, batch| {
            let mut have = consumer(42, 42, 0, 0);
            let config = consumer_config(&Inbox { batch: asked_for_batch, ..inbox() }, "hub", &stream(0), 0);
            have.config = ConsumerConfig { max_ack_pending, ..serde_json::from_value(config).unwrap() };
            let inbox = Inbox { batch, ..inbox() };
            let mut config = consumer_config(&inbox, "hub", &stream(0), 0);
            have.config.carry_over(&mut config);
            let update = plan(&inbox, "hub", &stream(100), Some(&at(42)), Some(&have)).unwrap().update;
            (config["max_ack_pending"].as_i64().unwrap(), !update.is_empty())
        };
        assert_eq!(after(2_000, 16_000, 4_000), (32_000, true));
        assert_eq!(after(256, 50, 4_000), (50, false));
        assert_eq!(after(4_000, 10_000, 4_000), (10_000, false));
    }

    #[test]
    fn allowed_settings_are_changed_and_others_refused_with_old_and_new_value() {
        let c = consumer(42, 42, 0, 0);
        let slow = Inbox { ack_wait: Duration::from_secs(9), batch: 4_000, ..inbox() };
        let p = plan(&slow, "hub", &stream(100), Some(&at(42)), Some(&c)).unwrap();
        assert_eq!(p.update, ["ack_wait", "max_ack_pending"]);

        let new = Inbox { deliver: Deliver::New, ..inbox() };
        let refusal = plan(&new, "hub", &stream(100), Some(&at(42)), Some(&c)).unwrap_err();
        assert!(refusal.contains("inbox.deliver is \"all\" and cannot become \"new\""), "{refusal}");

        let other = Inbox { filter_subjects: vec!["events.a.>".into(), "events.b.>".into()], ..inbox() };
        let refusal = plan(&other, "hub", &stream(100), Some(&at(42)), Some(&c)).unwrap_err();
        assert!(
            refusal.contains("inbox.filter_subjects is [\"events.>\"] and cannot become [\"events.a.>\""),
            "{refusal}"
        );

        let theirs = plan(&inbox(), "other", &stream(100), None, Some(&consumer(42, 42, 0, 1))).unwrap_err();
        assert!(theirs.contains("belongs to another database (hub)"), "{theirs}");
        assert!(plan(&inbox(), "other", &stream(100), None, Some(&c)).is_err(), "it would skip what the other has had");
        let heir = plan(&inbox(), "other", &stream(100), Some(&at(42)), Some(&c)).unwrap();
        assert_eq!(heir.update, ["metadata"], "nobody pulls: it changes hands");

        let mut push = consumer(42, 42, 0, 0);
        push.config.deliver_subject = "x".into();
        assert!(plan(&inbox(), "hub", &stream(100), None, Some(&push)).is_err());
        let mut limited = consumer(42, 42, 0, 0);
        limited.config.max_deliver = 5;
        assert_eq!(plan(&inbox(), "hub", &stream(100), Some(&at(42)), Some(&limited)).unwrap().update, ["max_deliver"]);
    }
}
