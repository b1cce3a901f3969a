//! Replays that fetch their few messages by sequence.

use super::*;

/// Returns 100 messages, of which those at 10 and 50 belong to the aggregate `a`.
fn sparse_stream() -> Vec<InboundMessage> {
    let aggregate = |seq| if seq == 10 || seq == 50 { "a" } else { "b" };
    (1..=100).map(|seq| at(seq, &format!("{}{seq}", aggregate(seq)), "asset.updated", aggregate(seq))).collect()
}

fn again_for(id: &str) -> Selection {
    Selection { aggregate: Some(("asset".into(), id.into())), ..again() }
}

fn having_applied(stream: &[InboundMessage]) -> Fixture {
    let fixture = having_read(stream, "*", RECORD);
    fixture.take_log();
    fixture
}

impl Fixture {
    fn deliver_listed(&mut self, replay: &Replay, messages: &[InboundMessage]) -> Result<ApplyResult> {
        let listed_by = Some(replay.started_at);
        let batch = InboundBatch { previous_seq: replay.cursor, listed_by, ..self.batch(messages.to_vec()) };
        let tx = self.conn.transaction().unwrap();
        let result = apply(&tx, &self.inbox, &batch, 0..messages.len(), None, self.now, BUDGET)?;
        tx.commit().unwrap();
        Ok(result)
    }

    fn running_replay(&self) -> Replay {
        replay::list(&self.conn).unwrap().remove(0)
    }
}

#[test]
fn list_ends_where_the_preview_has_ended() {
    let mut stream = sparse_stream();
    let mut fixture = having_applied(&stream);
    let order = fixture.preview(&stream, again_for("a")).unwrap().order.unwrap();
    stream.push(at(101, "a101", "asset.updated", "a"));
    fixture.apply(stream[100..].to_vec());
    let tx = fixture.conn.transaction().unwrap();
    let replay = commands::replay::begin(&tx, &fixture.inbox, &order, "root", fixture.now).unwrap();
    tx.commit().unwrap();
    assert_eq!((replay.listed_sequences(), fixture.take_log().as_str()), (Some(&[10, 50][..]), "a101"));

    fixture.deliver_listed(&replay, &stream[9..10]).unwrap();
    assert_eq!(fixture.running_replay().listed_sequences(), Some(&[50][..]));
    fixture.deliver_listed(&replay, &stream[49..50]).unwrap();
    fixture.deliver_listed(&replay, &[]).unwrap();
    let rest = fixture.running_replay();
    assert_eq!((rest.cursor, rest.listed_sequences()), (100, None));
    let ended = fixture.deliver(100, &stream[100..]).unwrap().ended_replay.unwrap();
    assert_eq!((ended.interruption, fixture.take_log().as_str()), (None, "a10 a50 a101"));
}

#[test]
fn listed_message_that_is_missing_or_no_longer_selected_is_reported() {
    let stream = sparse_stream();
    let mut fixture = having_applied(&stream);
    let replay = fixture.begin(&stream, again_for("a"));
    fixture.deliver_listed(&replay, &[at(10, "other", "asset.updated", "b")]).unwrap();
    let ended = fixture.deliver_listed(&replay, &[]).unwrap().ended_replay.unwrap();
    assert_eq!((ended.interruption, ended.shortfall()), (Some(Interruption::MessagesRemoved), 2));
    assert_eq!(fixture.take_log(), "");
}

#[test]
fn listed_batch_of_a_cancelled_replay_does_not_move_the_next_one() {
    let stream = sparse_stream();
    let mut fixture = having_applied(&stream);
    let cancelled = fixture.begin(&stream, again_for("a"));
    let inboxes = fixture.inboxes();
    let tx = fixture.conn.transaction().unwrap();
    commands::replay::cancel(&tx, &inboxes, "hub", "root").unwrap();
    tx.commit().unwrap();
    assert!(matches!(fixture.deliver_listed(&cancelled, &stream[9..10]), Err(StoreError::Conflict(_))));

    fixture.now += 1;
    let next = fixture.begin(&stream, again_for("b"));
    assert_eq!(next.listed_sequences(), None, "reading the stream is faster");
    fixture.deliver(0, &stream[..20]).unwrap();
    for messages in [&stream[49..50], &[]] {
        assert!(matches!(fixture.deliver_listed(&cancelled, messages), Err(StoreError::Conflict(_))));
    }
    assert_eq!(fixture.running_replay().cursor, 20);
}
