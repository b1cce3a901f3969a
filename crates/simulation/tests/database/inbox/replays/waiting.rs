//! Tests for replays that begin while events wait.

use super::*;

const ROWS: &str = "SELECT count(*) FROM outboxd_inbox_waiting";
/// Fails for the events in the table `failing`.
const CHECKED: &str = "INSERT INTO log SELECT iif(:event_id IN failing, NULL, :event_id)";

/// Returns a message for each id, such as `a1x`: its aggregate, a number and its type.
fn typed(ids: &[&str]) -> Vec<InboundMessage> {
    ids.iter().zip(1..).map(|(id, seq)| at(seq, id, &id[2..], &id[..1])).collect()
}

fn of_type(event_type: &str) -> Selection {
    Selection { event_types: vec![event_type.into()], ..Selection::default() }
}

/// Returns an inbox with `hold` that has read the stream without a handler for the type `x`, and has one now.
fn holding(stream: &[InboundMessage], failing: &[&str]) -> Fixture {
    let mut fixture = having_read(&[], "y", CHECKED);
    fixture.change(|settings| settings.on_failed = OnFailedPolicy::Auto);
    fixture.conn.execute_batch("CREATE TABLE failing (id)").unwrap();
    fixture.fail(failing);
    fixture.apply(stream.to_vec());
    fixture.set_handler("*", CHECKED);
    fixture
}

impl Fixture {
    fn fail(&self, ids: &[&str]) {
        self.conn.execute("DELETE FROM failing", []).unwrap();
        for id in ids {
            self.conn.execute("INSERT INTO failing VALUES (?1)", [id]).unwrap();
        }
    }

    /// Retries the dead letters from the newest to the oldest, and then the events behind them.
    fn release(&mut self) {
        self.fail(&[]);
        while self.int(DEAD) > 0 {
            self.retry_dead_letter(self.int("SELECT max(id) FROM inbox_events WHERE state = 'dead'"));
        }
        self.after(MAX_RETRY_DELAY);
        assert_eq!(self.int(ROWS), 0);
    }

    fn cancel(&mut self) {
        let inboxes = self.inboxes();
        let tx = self.conn.transaction().unwrap();
        commands::replay::cancel(&tx, &inboxes, "hub", "root").unwrap().unwrap();
        tx.commit().unwrap();
    }
}

#[test]
fn skipped_dead_and_waiting_events_run_once_and_in_order() {
    let stream = typed(&["a1x", "a2y", "b1y", "a3x", "a4y", "b2y", "a4y"]);
    let mut fixture = holding(&stream, &["a2y", "b1y"]);
    fixture.fail(&[]);
    let selection = Selection { aggregate: Some(("asset".into(), "a".into())), ..Selection::default() };
    let forecast = fixture.preview(&stream, selection.clone()).unwrap().forecast;
    assert_eq!((forecast.events, forecast.dead_letters, forecast.waiting_events), (4, 1, 1));
    assert_eq!(forecast.held_aggregates, 0);
    assert_eq!(fixture.preview(&stream, of_type("x")).unwrap().forecast.held_aggregates, 1);
    fixture.replay(&stream, selection);
    fixture.after(MAX_RETRY_DELAY);
    assert_eq!(fixture.take_log(), "a1x a2y a3x a4y");
    assert_eq!((fixture.int(ROWS), fixture.int(DEAD)), (2, 1), "the other aggregate is still held");
}

#[test]
fn replayed_events_that_must_wait_take_their_places_wherever_the_replay_ends() {
    let ids = ["a1x", "a2y", "a3x", "a4y", "a5y", "a6x", "a7y"];
    let stream = typed(&ids);
    for selection in [of_type("x"), Selection::default()] {
        for failing in [&["a1x"][..], &["a2y"], &["a3x"], &["a2y", "a6x"], &[]] {
            for read in 0..=stream.len() {
                let mut fixture = holding(&stream, &["a2y"]);
                fixture.fail(failing);
                fixture.begin(&stream, selection.clone());
                for index in 0..read {
                    fixture.deliver(index as u64, &stream[index..=index]).unwrap();
                    fixture.after(MAX_RETRY_DELAY);
                }
                if read < stream.len() {
                    fixture.cancel();
                }
                fixture.release();
                let runs = ids.iter().enumerate().filter(|(index, id)| *index < read || id.ends_with('y'));
                let expected = Vec::from_iter(runs.map(|(_, id)| *id)).join(" ");
                assert_eq!(fixture.take_log(), expected, "{selection}, {failing:?}, {read} read");
            }
        }
    }
}

#[test]
fn waiting_event_continues_once_the_replay_has_passed_it_even_without_its_message() {
    let stream = typed(&["a1x", "a2y", "a3x", "b1x"]);
    let mut fixture = having_read(&stream, "y", "INSERT INTO missing VALUES (1)");
    fixture.set_handler("*", RECORD);
    let remaining = [stream[0].clone(), stream[2].clone(), stream[3].clone()];
    fixture.begin(&remaining, of_type("x"));
    assert_eq!(wait_reason(&fixture.after(MAX_RETRY_DELAY)[0]), "a replay has yet to reach this event");
    fixture.deliver(0, &remaining[..2]).unwrap();
    assert_eq!(fixture.take_log(), "a1x");
    fixture.after(MAX_RETRY_DELAY);
    assert_eq!(fixture.take_log(), "a2y a3x");
}

#[test]
fn full_inbox_has_room_for_its_replay() {
    let stream = typed(&["a1x", "a2y"]);
    let mut fixture = holding(&stream, &["a2y"]);
    fixture.conn.execute_batch("UPDATE outboxd_inbox_waiting SET bytes = 1 << 40").unwrap();
    let is_full = |fixture: &mut Fixture| {
        let tx = fixture.conn.transaction().unwrap();
        retry_waiting(&tx, &fixture.inbox, &[], fixture.now).unwrap().waiting.is_full(true)
    };
    assert!(is_full(&mut fixture));
    fixture.begin(&stream, of_type("x"));
    assert!(!is_full(&mut fixture));
    fixture.cancel();
    assert!(is_full(&mut fixture));
}

#[test]
fn only_a_selected_event_that_awaits_http_delivery_prevents_a_replay() {
    let stream = typed(&["a1x", "a2y"]);
    let mut fixture = having_read(&stream[..1], "other", RECORD);
    let http = HandlerAction::Http(HttpTarget::default());
    fixture.change(|settings| settings.handlers = vec![("x".into(), sql(RECORD)), ("y".into(), http)]);
    let order = fixture.preview(&stream[..1], Selection::default()).unwrap().order.unwrap();
    fixture.apply(stream[1..].to_vec());
    assert!(fixture.refusal(&stream, Selection::default()).contains("waiting for HTTP delivery"));
    let tx = fixture.conn.transaction().unwrap();
    assert!(commands::replay::begin(&tx, &fixture.inbox, &order, "root", NOW).is_err(), "it arrived after the preview");
    drop(tx);

    fixture.begin(&stream, of_type("x"));
    assert_eq!(fixture.events_to_post(), "");
    assert!(message_to_deliver(&fixture.conn, &fixture.inbox, 1).unwrap().is_none());
    fixture.deliver(0, &stream).unwrap();
    assert_eq!((fixture.take_log(), fixture.events_to_post()), ("a1x".into(), "a2y".into()));
}

#[test]
fn sequences_of_a_lost_stream_prevent_only_a_replay_of_their_aggregate_and_the_advice_works() {
    let mut fixture = holding(&typed(&["a1x", "a2y", "a3y", "b1x"]), &["a2y"]);
    let refilled = typed(&["b1x", "a1x", "a2y", "a3y"]);
    let other = Selection { aggregate: Some(("asset".into(), "b".into())), ..Selection::default() };
    assert!(fixture.preview(&refilled, other).is_ok());
    let refusal = fixture.refusal(&refilled, of_type("x"));
    assert!(refusal.contains("on_failed = \"skip\"") && !refusal.contains("discard"), "{refusal}");

    fixture.change(|settings| settings.on_failed = OnFailedPolicy::Skip);
    fixture.after(MAX_RETRY_DELAY);
    fixture.take_log();
    fixture.fail(&[]);
    fixture.replay(&refilled, again());
    assert_eq!((fixture.take_log(), fixture.int(DEAD)), ("b1x a1x a2y a3y".into(), 0));
}
