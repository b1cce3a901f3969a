//! An application whose tables are captured in any of the three ways, for a webhook and optionally a stream.

use std::path::PathBuf;

use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;
use serde_json::Value;

use super::erase;
use crate::support::{World, await_outbox, await_status, eventually, execute, query_string, s, try_run};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Inline,
    External,
    ReadOnly,
}

pub(super) struct Shop {
    pub(super) node: Node,
    receiver: Receiver,
    world: World,
    kind: Kind,
    has_stream: bool,
}

impl Shop {
    /// Starts the daemon, and waits until the rows that `setup` has inserted are delivered.
    pub(super) fn start(kind: Kind, has_stream: bool, setup: &str) -> Self {
        println!("{kind:?}, stream: {has_stream}");
        let world = World::new();
        let receiver = Receiver::start().expect("receiver starts");
        let mut node = if kind == Kind::Inline { world.node("shop") } else { world.bare_node("shop") };
        node.add_webhook("crm", &receiver.url()).set("nats.enabled", has_stream);
        if kind != Kind::Inline {
            std::fs::File::create(node.database()).expect("create file");
            node.set("database.path", "outboxd.db").set("capture.database", "app.db");
            node.set("capture.read_only", kind == Kind::ReadOnly);
        }
        if kind == Kind::External {
            execute(&node, &try_run(&node, "db schema --emit-table").ok().expect("a definition"));
        }
        execute(&node, setup);
        node.set("capture.tables", vec!["*"]).set("capture.backfill", true).start().expect("daemon starts");
        let shop = Self { node, receiver, world, kind, has_stream };
        shop.await_event(0, "people.snapshot");
        shop
    }

    pub(super) fn outbox(&self) -> PathBuf {
        if self.kind == Kind::Inline { self.node.database() } else { self.node.dir().join("outboxd.db") }
    }

    /// Runs statements in one transaction, and waits until they have caused this many events.
    pub(super) fn change(&self, statements: &str, events: usize) {
        let expected = self.events().len() + events;
        execute(&self.node, &format!("PRAGMA foreign_keys = ON; BEGIN IMMEDIATE; {statements}; COMMIT"));
        self.await_events(expected);
    }

    /// Returns the events that the webhook has received, without repeated deliveries.
    pub(super) fn events(&self) -> Vec<Value> {
        let mut events: Vec<Value> = Vec::new();
        for event in self.receiver.accepted().iter().map(|request| request.json()) {
            if events.iter().all(|known| known["event_id"] != event["event_id"]) {
                events.push(event);
            }
        }
        events
    }

    pub(super) fn sent_after(&self, skipped: usize) -> String {
        Value::from(&self.events()[skipped..]).to_string()
    }

    pub(super) fn await_events(&self, total: usize) {
        eventually("the events", s(60), || if self.events().len() >= total { Ok(()) } else { Err(self.sent_after(0)) });
        self.await_idle();
    }

    /// Waits for an event that contains `text`, after the first `skipped` ones.
    pub(super) fn await_event(&self, skipped: usize, text: &str) {
        eventually(text, s(60), || match self.sent_after(skipped) {
            sent if sent.contains(text) => Ok(()),
            sent => Err(format!("{sent}\n{}", self.node.log())),
        });
        self.await_idle();
    }

    pub(super) fn await_idle(&self) {
        await_status(&self.node, "the end of the comparisons", s(60), |status| {
            status["capture"]["external"]["comparing"].as_array().is_none_or(Vec::is_empty)
        });
        await_status(&self.node, "the deliveries", s(60), |status| status["webhooks"][0]["pending"] == 0);
        await_outbox(&self.outbox(), "pending", 0..=0, s(60));
    }

    /// Erases `people/p1` once nothing is undelivered, and returns the report.
    pub(super) fn erase(&self, flags: &str) -> Value {
        eventually("the erasure", s(60), || match erase(&self.node, flags) {
            (0, report) => Ok(report),
            (1, refusal) => Err(refusal),
            failure => panic!("{failure:?}"),
        })
    }

    /// Returns the payloads in the outbox and in the stream.
    pub(super) fn stored(&self) -> String {
        const SQL: &str = "SELECT coalesce(group_concat(payload_json), '') FROM outbox_events";
        let mut payloads = query_string(&self.outbox(), SQL);
        if self.has_stream {
            for message in self.world.client().messages("EVENTS").expect("read stream") {
                payloads.push_str(&String::from_utf8_lossy(&message.payload));
            }
        }
        payloads
    }

    pub(super) fn stop(&mut self) {
        self.node.stop(s(60)).expect("stopped");
    }

    pub(super) fn restart(&mut self) {
        self.node.start().expect("daemon starts");
    }
}
