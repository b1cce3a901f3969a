//! Events that a webhook's `filter` leaves out can be told from those that its endpoint received.

use serde_json::Value;

use super::*;

fn get(node: &Node, path: &str) -> Value {
    let response = node.http_with_key().and_then(|mut http| http.send("GET", path, &[], b"")).expect(path);
    serde_json::from_str(&response.body).expect("JSON")
}

/// Waits until `chat` has finished `total` events, and exactly these are marked as filtered, newest first.
#[track_caller]
fn await_filtered(node: &Node, total: usize, expected: &[&str]) {
    eventually("the events to be finished", TIMEOUT, || {
        let list = get(node, "/v1/events?webhook=chat&status=published");
        let events = list["events"].as_array().expect("a list");
        let filtered = events.iter().filter(|event| event["filtered"] == true).map(|event| &event["event_id"]);
        if events.len() == total && Vec::from_iter(filtered) == expected.iter().collect::<Vec<_>>() {
            Ok(())
        } else {
            Err(list.to_string())
        }
    });
}

#[test]
fn filtered_events_stay_marked_after_the_filter_changes_until_they_are_replayed() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "chat");
    node.set("http.listen", "127.0.0.1:0").set_webhook("chat", "filter", ":aggregate_id = 'tank'");
    node.start().expect("start");
    let events = [NewEvent::asset("evt-1", "tank", 1, "Tank"), NewEvent::asset("evt-2", "pump", 1, "Pump")];
    site.application(&node).commit(&events).expect("commit");
    await_filtered(&node, 2, &["evt-2"]);
    let delivery = |id: &str| {
        let shown: Value = serde_json::from_str(&run_args(&node, &["events", "show", id, "--json"])).expect("JSON");
        (shown["webhooks"][0]["status"].clone(), shown["webhooks"][0]["filtered"].clone())
    };
    assert_eq!(delivery("evt-1"), ("published".into(), Value::Null));
    assert_eq!(delivery("evt-2"), ("published".into(), true.into()));
    assert_eq!(get(&node, "/v1/events/2?by=seq")["timeline"][1]["what"], "filtered at chat");

    node.set_webhook("chat", "filter", ":aggregate_id = 'pump'").write_config().expect("write config");
    run(&node, "reload");
    site.application(&node).commit(&[NewEvent::asset("evt-3", "tank", 2, "Tank")]).expect("commit");
    await_filtered(&node, 3, &["evt-3", "evt-2"]);

    let replayed = node.cli(&["events", "replay", "--webhook", "chat", "evt-2", "evt-3"]).expect("command runs");
    assert_eq!(replayed.code, Some(0), "{replayed:?}");
    assert!(replayed.stderr.contains("webhook chat skips the events that its filter"), "{replayed:?}");
    await_filtered(&node, 3, &["evt-3"]);
    assert_eq!(receiver.accepted_ids(), ["evt-1", "evt-2"]);
}
