//! Secrets that are saved while a daemon is delivering reach neither the stream nor a webhook.

use outboxd_lab::receiver::Receiver;
use serde_json::json;

use super::declared::{await_captured, execute};
use super::{World, eventually, s};
use crate::support::doctor::DoctorReport;
use crate::support::{await_status, run};

const TABLES: &str = "CREATE TABLE settings (id INTEGER PRIMARY KEY, name, value);
    CREATE TABLE zones (id INTEGER PRIMARY KEY, content)";

const WRITES: [&str; 4] = [
    "INSERT INTO settings VALUES (1, 'title', 'Tracker')",
    "INSERT INTO settings VALUES (2, 'mail_api_key', 'hidden')",
    "INSERT INTO zones VALUES (1, 'Private-key-format: v1.2 PrivateKey: hidden')",
    "INSERT INTO settings VALUES (3, 'colour', 'crimson')",
];

#[test]
fn secret_that_is_saved_later_reaches_no_destination() {
    for (is_external, has_stream, has_webhook) in
        [(false, true, true), (false, true, false), (false, false, true), (true, true, true)]
    {
        let world = World::new();
        let receiver = Receiver::start().expect("start receiver");
        let mut node = world.bare_node("shop");
        node.init(&[]).expect("db init");
        let file = if is_external { node.dir().join("shop.db") } else { node.database() };
        execute(&file, TABLES);
        if is_external {
            node.set("capture.database", "shop.db");
        }
        if has_webhook {
            node.add_webhook("all", &receiver.url());
        }
        node.set("nats.enabled", has_stream).set("capture.tables", vec!["*"]).start().expect("start daemon");
        await_captured(&node, &["settings", "zones"]);
        let bodies = || {
            let messages = world.client().messages("EVENTS").unwrap_or_default();
            let stored = messages.iter().map(|message| String::from_utf8_lossy(&message.payload).into_owned());
            let posted =
                receiver.requests().into_iter().map(|request| String::from_utf8_lossy(&request.body).into_owned());
            Vec::from_iter(stored.chain(posted))
        };
        let destinations = usize::from(has_stream) + usize::from(has_webhook);
        for (sql, marker) in WRITES.into_iter().zip(["Tracker", "mail_api_key", "zones.created", "crimson"]) {
            execute(&file, sql);
            eventually("the event", s(60), || {
                let received = bodies().iter().filter(|body| body.contains(marker)).count();
                if received >= destinations { Ok(()) } else { Err(node.log()) }
            });
        }
        let status = await_status(&node, "both columns", s(60), |status| {
            status["capture"]["withheld_values"][1]["columns"] == json!(["content"]) && status["outbox"]["pending"] == 0
        });
        assert_eq!(status["capture"]["withheld_values"][0]["columns"], json!(["value"]));
        assert!(!bodies().concat().contains("hidden") && !node.log().contains("hidden"), "{:?}", bodies());
        assert!(node.log().contains("a row may have a secret"));
        assert_eq!(bodies().len(), WRITES.len() * destinations, "no event is added or repeated");
        assert_eq!(bodies().concat().matches(r#""omitted":["value"]"#).count(), destinations);
        assert!(node.cli(&["doctor"]).expect("run doctor").stdout.contains("some values of value may be secrets"));
        DoctorReport::run(&node).assert_finding("captured columns", "ok", "some values of value", "review the column");
        if has_stream {
            run(&node, "verify");
        }
        let status = node.cli(&["status"]).expect("run status").stdout;
        assert_eq!(status.matches("a pattern publishes every other column").count(), 1, "{status}");
        assert!(run(&node, "capture list").contains("  settings: id, name, value\n"));
    }
}
