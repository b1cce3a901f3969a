//! Tests of the times and sources that a preview suggests.

use super::*;
use outboxd_inbox::commands::replay::preview::LostPeriod;
use outboxd_inbox::rules::passed::{self, Passed};

impl Fixture {
    fn change_passed(&mut self, change: impl FnOnce(&mut Passed)) {
        let mut progress = position::read_progress(&self.conn, "hub").unwrap().unwrap();
        change(&mut progress.passed);
        let tx = self.conn.transaction().unwrap();
        session::write_progress(&tx, &self.inbox, &progress).unwrap();
        tx.commit().unwrap();
    }
}

fn again_from(from: Millis) -> Selection {
    Selection { from: Some(from), ..again() }
}

#[test]
fn time_before_the_beginning_of_the_inbox_is_accepted_with_a_warning() {
    let stream = stream_of(&["a1", "b1", "c1"]);
    let mut fixture = having_read(&stream[2..], "*", RECORD);
    let created = position::read(&fixture.conn, "hub").unwrap().unwrap().stream_created;
    fixture.change_passed(|passed| passed.add_range(&created, passed::stored_by(2, NOW + 2 * MINUTE)));
    let plan = fixture.preview(&stream, again_from(NOW)).unwrap();
    assert_eq!((plan.forecast.events, plan.forecast.before_inbox_events), (3, 2));
    let plan = fixture.preview(&stream, again_from(plan.after_beginning.unwrap())).unwrap();
    assert_eq!((plan.forecast.events, plan.after_beginning), (1, None));

    fixture.replay(&stream, again_from(NOW));
    assert_eq!(fixture.preview(&stream, again_from(NOW)).unwrap().after_beginning, None, "it has applied them now");
}

#[test]
fn time_that_is_suggested_after_a_loss_ends_the_warning() {
    let stream = stream_of(&["a1", "b1", "c1"]);
    let mut fixture = having_read(&stream, "*", RECORD);
    fixture.change_passed(|passed| passed.add_range("t0", MessageMarker::of(&stream[1])));
    let period = fixture.preview(&stream, again_from(NOW)).unwrap().lost_period.unwrap();
    assert_eq!(period, LostPeriod { complete_from: NOW + 2 * MINUTE + 1, refilled_from: Some(NOW + MINUTE) });
    let plan = fixture.preview(&stream, again_from(period.complete_from)).unwrap();
    assert_eq!((plan.forecast.events, plan.lost_period), (1, None));
}

#[test]
fn late_sender_gets_no_time_for_which_the_stream_may_lack_events() {
    let mut stream = [at(1, "a1", "x", "a"), at(70, "b1", "x", "b")];
    stream[1].headers.push("ce-time", &time::rfc3339(NOW));
    let mut fixture = having_read(&stream[..1], "*", RECORD);
    fixture.now += 20 * MINUTE;
    fixture.apply(stream[1..].to_vec());
    fixture.change_passed(|passed| passed.add_range("t0", MessageMarker::of(&stream[0])));
    let plan = fixture.preview(&stream, again_from(NOW + 65 * MINUTE)).unwrap();
    assert_eq!((plan.forecast.late_events, plan.late_sources.len(), plan.lost_period), (1, 0, None));
}

#[test]
fn name_of_a_tenant_leads_to_its_source() {
    let mut stream = stream_of(&["a1", "b1"]);
    stream[1] = from_source("0199-7f", stream[1].clone());
    stream[1].headers.push("Outboxd-Tenant", "Z%C3%BCrich");
    let fixture = having_read(&stream, "*", RECORD);
    let of_source =
        |source: &str| fixture.preview(&stream, Selection { source: Some(source.into()), ..again() }).unwrap();
    assert_eq!(Vec::from_iter(of_source("Zürich").tenant_sources), ["0199-7f"]);
    let plan = of_source("0199-7f");
    assert_eq!((plan.forecast.sources[0].tenant.as_deref(), plan.tenant_sources.len()), (Some("Zürich"), 0));
}
