//! Tests of the start plan.

use std::time::Duration;

use super::*;
use crate::config::Config;
use crate::nats::api::{Cluster, StreamConfig, StreamState};

use outboxd_inbox::types::MessageMarker;

impl StartPlan {
    fn new_position(&self) -> Option<InboxPosition> {
        self.new_progress.as_ref().map(|progress| progress.position.clone())
    }
}

/// Plans without reading any message of the stream.
fn plan_start(
    inbox: &Inbox,
    owner: Owner<'_>,
    stream: &StreamInfo,
    position: Option<&InboxPosition>,
    consumer: Option<&ConsumerInfo>,
) -> Result<StartPlan, String> {
    let recorded = Recorded { progress: position.cloned().map(Progress::from), ..Recorded::default() };
    let plan = plan_session(inbox, owner, stream, &StreamReads::new(), &recorded, consumer);
    plan.map_err(|refusal| refusal.to_string())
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
        num_pending: 0,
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
fn only_acks_beyond_the_position_show_a_restore() {
    let progress =
        |c: ConsumerInfo| plan_start(&inbox(), HUB, &stream(100), Some(&at(42)), Some(&c)).unwrap().new_progress;
    assert_eq!(progress(consumer(60, 42, 18, 0)), None, "messages were in flight at a crash");
    let mut restored = Progress::from(at(42));
    restored.passed.set_undone("t1", 60);
    assert_eq!(progress(consumer(60, 50, 10, 0)), Some(restored));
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
fn prepared_consumer_starts_where_it_says_although_its_ack_floor_is_0() {
    let start = |position, consumer| plan_start(&inbox(), HUB, &stream(100), position, Some(consumer)).unwrap();
    let mut unused = prepared(50, 0, 0);
    unused.delivered.consumer_seq = 0;
    assert_eq!((start(None, &unused).start_after, start(None, &unused).recreate), (50, false));
    let stored = at(42);
    assert_eq!(start(Some(&stored), &unused).start_after, 42, "the stored position decides");
    let unacked = prepared(60, 0, 60);
    assert_eq!(start(None, &unacked).start_after, 0, "nothing that was only delivered is skipped");
    let mut started_later = prepared(60, 0, 10);
    started_later.config.opt_start_seq = Some(51);
    assert_eq!(start(None, &started_later).start_after, 50);
}

#[test]
fn prepared_consumer_with_another_policy_is_refused_with_the_matching_setting() {
    let mut prepared = consumer(50, 0, 0, 0);
    prepared.config.metadata.clear();
    prepared.config.deliver_policy = "new".into();
    let refusal = plan_start(&inbox(), HUB, &stream(100), None, Some(&prepared)).unwrap_err();
    assert!(refusal.contains("set inbox.deliver = \"new\""), "{refusal}");
}

#[test]
fn consumer_unknown_to_the_database_keeps_its_position() {
    let p = plan_start(&inbox(), HUB, &stream(100), None, Some(&prepared(60, 60, 0))).unwrap();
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
    for (subjects, filters) in
        [(&["events.>"][..], &["events.a.>"][..]), (&["events.>"], &["events.*"]), (&["a", "b"], &["a"]), (&[], &[">"])]
    {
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
    assert!(plan_start(&inbox(), OTHER, &stream(100), None, Some(&c)).is_err(), "it would skip the other's messages");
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

fn filtered(filters: &[&str]) -> Inbox {
    Inbox { filter_subjects: filters.iter().map(|filter| (*filter).to_owned()).collect(), ..inbox() }
}

/// Returns an idle consumer at sequence 42.
fn consumer_with(filters: &[&str]) -> ConsumerInfo {
    let config = serde_json::from_value(consumer_config(&filtered(filters), HUB, &stream(0), 0)).unwrap();
    ConsumerInfo { config, ..consumer(42, 42, 0, 0) }
}

fn stream_with(retention: &str) -> StreamInfo {
    let mut stream = stream(100);
    stream.config.retention = retention.into();
    stream
}

#[test]
fn wider_filter_continues_at_the_position() {
    let current = consumer_with(&["events.a.*"]);
    for wider in [&["events.>"][..], &["events.*.*"], &["events.b.>", "events.a.*"]] {
        for (retention, recreate) in [("limits", true), ("interest", false)] {
            let p = plan_start(&filtered(wider), HUB, &stream_with(retention), Some(&at(42)), Some(&current)).unwrap();
            assert_eq!((p.widens_filter(), p.start_after, p.recreate), (true, 42, recreate), "{wider:?} {retention}");
        }
    }
    let current = consumer_with(&["events.a.>", "events.b.>"]);
    let reordered = filtered(&["events.b.>", "events.a.>"]);
    let p = plan_start(&reordered, HUB, &stream(100), Some(&at(42)), Some(&current)).unwrap();
    assert_eq!((p.widens_filter(), p.recreate), (false, false));
}

#[test]
fn other_changes_of_the_filter_are_refused_with_advice_that_loses_nothing() {
    let current = consumer_with(&["events.a.>"]);
    let position = InboxPosition { last_seen: MessageMarker { stream_seq: 42, stored_at: 1 }, ..at(42) };
    for (filter, owner, retention, advice) in [
        ("events.b.>", HUB, "limits", "`nats consumer rm EVENTS outboxd`"),
        ("events.a.*", HUB, "limits", "`nats consumer rm EVENTS outboxd`"),
        ("events.b.>", HUB, "interest", "`nats consumer edit EVENTS outboxd`"),
        ("events.>", HUB, "workqueue", "add an [[inbox]]"),
        ("events.>", OTHER, "limits", "takes the consumer over"),
    ] {
        let stream = stream_with(retention);
        let error = plan_start(&filtered(&[filter]), owner, &stream, Some(&position), Some(&current)).unwrap_err();
        assert!(error.contains(advice) && !error.contains("inbox.durable"), "{error}");
    }
    let mut foreign = current;
    foreign.config.metadata.clear();
    let error = plan_start(&inbox(), HUB, &stream(100), None, Some(&foreign)).unwrap_err();
    assert!(error.contains("another inbox.durable") && !error.contains("consumer rm"), "{error}");
}

#[test]
fn filter_that_matches_nothing_can_be_corrected() {
    let mistyped = consumer_with(&["evnts.>"]);
    let correct = |current| plan_start(&inbox(), HUB, &stream(100), Some(&at(4)), Some(current));
    assert!(correct(&mistyped).unwrap().widens_filter());
    let with_backlog = ConsumerInfo { num_pending: 3, ..mistyped.clone() };
    assert!(correct(&with_backlog).is_err(), "the stream once had that subject");
}

#[test]
fn only_a_stream_with_its_own_subjects_rules_out_a_filter() {
    assert!(stream(9).may_match("*.a.>") && !stream(9).may_match("orders.>"));
    for field in ["mirror", "sources", "subject_transform"] {
        let config = serde_json::from_value(json!({ "subjects": ["events.>"], field: {} })).unwrap();
        assert!(StreamInfo { config, ..stream(9) }.may_match("orders.>"), "{field}");
    }
}

/// Returns a consumer that no outboxd has used.
fn prepared(delivered: u64, acked: u64, pending: u64) -> ConsumerInfo {
    let mut prepared = consumer(delivered, acked, pending, 0);
    prepared.config.metadata.clear();
    prepared
}

fn plan_for(inbox: &Inbox, recorded: &Recorded, consumer: Option<&ConsumerInfo>) -> Result<StartPlan, Refusal> {
    plan_session(inbox, HUB, &stream(100), &StreamReads::new(), recorded, consumer)
}

fn only_new() -> Inbox {
    Inbox { deliver: Deliver::New, ..inbox() }
}

#[test]
fn successor_of_a_lost_database_is_refused_until_it_wants_only_new_events() {
    let ours = consumer(60, 60, 0, 0);
    let refusal = plan_for(&inbox(), &Recorded::default(), Some(&ours)).unwrap_err();
    assert!(refusal.problem.contains("up to sequence 60"), "{refusal}");
    let first = plan_for(&only_new(), &Recorded::default(), Some(&ours)).unwrap();
    assert_eq!((first.start_after, first.fields_to_update), (60, vec!["metadata"]));
    // The daemon may crash before it has updated the consumer. 0.1.4 has recorded the same without being told to.
    let recorded = Recorded { progress: first.new_progress, ..Recorded::default() };
    for inbox in [only_new(), inbox()] {
        assert_eq!(plan_for(&inbox, &recorded, Some(&ours)).unwrap().start_after, 60);
    }
}

#[test]
fn consumer_is_adopted_if_no_history_is_missing() {
    let start = |inbox: &Inbox, stream: &StreamInfo, consumer: &ConsumerInfo| {
        plan_start(inbox, HUB, stream, None, Some(consumer)).unwrap().start_after
    };
    let classic = prepared(60, 60, 0);
    assert_eq!(start(&inbox(), &stream(100), &classic), 60, "another program has applied those events");
    assert_eq!(start(&inbox(), &stream(100), &consumer(4, 4, 0, 0)), 4, "the stream no longer has them");
    assert_eq!(start(&inbox(), &stream_with("workqueue"), &consumer(60, 60, 0, 0)), 60);
    let config = serde_json::from_value(consumer_config(&only_new(), HUB, &stream(0), 0)).unwrap();
    assert_eq!(start(&only_new(), &stream(100), &ConsumerInfo { config, ..consumer(60, 60, 0, 0) }), 60);
}

#[test]
fn renamed_durable_continues_at_the_position_and_takes_no_consumer_from_another_database() {
    let renamed = Recorded { progress: Some(at(60).into()), former_durable: Some("old".into()), ..Recorded::default() };
    for inbox in [inbox(), only_new()] {
        assert_eq!(plan_for(&inbox, &renamed, None).unwrap().new_position(), Some(at(60)));
    }
    let idle = consumer(70, 70, 0, 0);
    let refusal = plan_session(&inbox(), OTHER, &stream(100), &StreamReads::new(), &renamed, Some(&idle)).unwrap_err();
    assert!(refusal.problem.contains("belongs to another database"), "{refusal}");
}

#[test]
fn new_name_beside_an_unclaimed_position_has_to_be_written() {
    let new = Recorded { unclaimed: vec!["old".into()], ..Recorded::default() };
    let advice = plan_for(&inbox(), &new, None).unwrap_err().advice;
    assert!(advice.contains(r#"inbox.name = "old""#) && advice.contains(r#"inbox.name = "outboxd""#), "{advice}");
    assert_eq!(plan_for(&Inbox { name: "outboxd".into(), ..inbox() }, &new, None).unwrap().start_after, 4);
    let running = Recorded { progress: Some(at(60).into()), ..new };
    assert_eq!(plan_for(&inbox(), &running, None).unwrap().start_after, 60);
}

#[test]
fn only_a_stream_with_another_name_is_checked_for_events_whose_records_have_expired() {
    let is_checked = |inbox: &Inbox, position: InboxPosition, pruned_until| {
        let recorded = Recorded { progress: Some(position.into()), pruned_until, ..Recorded::default() };
        plan_for(inbox, &recorded, None).unwrap().stream_change.is_some()
    };
    let elsewhere = InboxPosition { stream: "OLD".into(), ..at(60) };
    assert!(is_checked(&inbox(), elsewhere.clone(), Some(1)));
    assert!(!is_checked(&inbox(), elsewhere.clone(), None));
    assert!(!is_checked(&only_new(), elsewhere, Some(1)));
    assert!(!is_checked(&inbox(), InboxPosition { stream_created: "t0".into(), ..at(60) }, Some(1)));
}

#[test]
fn other_stream_is_checked_for_events_from_before_the_inbox_began() {
    let old = StreamInfo { created: "t0".into(), ts: "2027-01-01T00:00:00Z".into(), ..stream(100) };
    let began = plan_start(&Inbox { stream: "OLD".into(), ..only_new() }, HUB, &old, None, None).unwrap();
    let recorded = Recorded { progress: began.new_progress, ..Recorded::default() };
    assert!(plan_for(&inbox(), &recorded, None).unwrap().stream_change.is_some());
}

#[test]
fn other_stream_is_read_from_its_beginning_wherever_an_old_consumer_is() {
    let elsewhere = InboxPosition { stream: "OTHER".into(), ..at(7) };
    for inbox in [inbox(), only_new()] {
        let plan = plan_start(&inbox, HUB, &stream(100), Some(&elsewhere), Some(&consumer(60, 60, 0, 0))).unwrap();
        assert_eq!((plan.start_after, plan.recreate), (4, true));
    }
}
