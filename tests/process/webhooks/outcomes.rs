//! What `events show` says has become of an event at each webhook.

use outboxd_lab::application::NewEvent;
use serde_json::Value;

use super::*;

#[test]
fn each_webhook_shows_what_became_of_an_event_also_after_a_restart() {
    let (site, mut node, taken) = Site::with_webhook("shop", "taken");
    let _picky = site.webhook(&mut node, "picky");
    let _narrow = site.webhook(&mut node, "narrow");
    let refusing = site.webhook(&mut node, "refusing");
    refusing.always(Response::status(422));
    node.set_webhook("picky", "filter", "0").set_webhook("narrow", "event_types", vec!["none"]);
    node.start().unwrap();
    site.application(&node).commit(&[NewEvent::asset("evt-1", "tank", 1, "Tank")]).unwrap();
    await_webhook(&node, "refusing", "a rejection", |webhook| webhook["retries"]["events"] == 1);
    run(&node, "events discard --webhook refusing --reason test evt-1");
    let show = |node: &Node| -> Value { serde_json::from_str(&run(node, "events show evt-1 --json")).unwrap() };
    eventually("the event to be finished", TIMEOUT, || match show(&node) {
        shown if shown["status"] == "published" => Ok(()),
        shown => Err(shown.to_string()),
    });
    node.kill().unwrap();
    let late = site.webhook(&mut node, "late");
    node.set_webhook("picky", "filter", "1").set_webhook("narrow", "event_types", vec!["*"]);
    node.set_webhook("taken", "event_types", vec!["none"]);
    node.start().unwrap();

    let await_outcomes = |late: &str| {
        let expected = format!("late {late}, narrow filtered, picky filtered, refusing discarded, taken delivered");
        eventually("the outcomes", TIMEOUT, || {
            let shown = show(&node);
            let dated = shown["webhooks"].as_array().unwrap().iter().filter(|at| at["outcome_at"].is_string());
            let outcomes = Vec::from_iter(dated.map(|at| format!("{} {}", at["name"], at["outcome"])));
            if outcomes.join(", ").replace('"', "") == expected { Ok(()) } else { Err(shown.to_string()) }
        });
    };
    await_outcomes("never_owed");
    let text = run(&node, "events show evt-1");
    assert!(text.starts_with("event_id") && text.contains("never owed"), "{text}");
    run(&node, "events replay --webhook late evt-1");
    await_outcomes("delivered");
    assert_eq!([taken.accepted_ids(), late.accepted_ids()], [["evt-1"], ["evt-1"]]);
}
