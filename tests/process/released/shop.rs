//! A daemon that sends an application's captured changes to one webhook.

use std::path::{Path, PathBuf};

use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;
use serde_json::Value;

use super::scenario;
use crate::support::webhooks::TIMEOUT;
use crate::support::{await_status, execute};

pub(super) struct Shop {
    pub(super) node: Node,
    pub(super) outbox: PathBuf,
    receiver: Receiver,
}

impl Shop {
    pub(super) fn inline(executable: &Path, dir: &Path) -> Self {
        Self::named("inline", executable, dir)
    }

    /// Verification is off, so that no comparison makes up for stored state that is misread.
    pub(super) fn external(executable: &Path, dir: &Path) -> Self {
        let mut shop = Self::named("external", executable, dir);
        shop.node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.verify", false);
        Self { outbox: shop.node.dir().join("outboxd.db"), ..shop }
    }

    fn named(name: &str, executable: &Path, dir: &Path) -> Self {
        let receiver = Receiver::start().expect("a receiver");
        let mut node = scenario::configured(Node::without_nats(executable, dir, name).expect("a node"));
        node.add_webhook("all", &receiver.url());
        Self { outbox: node.database(), node, receiver }
    }

    pub(super) fn events(&self) -> Vec<Value> {
        self.receiver.accepted().iter().map(|request| request.json()).collect()
    }

    /// Waits until at least this many events have arrived, and the daemon has nothing left to do.
    pub(super) fn await_events(&self, count: usize) -> Value {
        self.receiver.wait_for_accepted(count, TIMEOUT).unwrap_or_else(|error| panic!("{error}\n{}", self.node.log()));
        await_status(&self.node, "the daemon to be idle", TIMEOUT, |status| {
            status["capture"]["external"]["comparing"].as_array().is_none_or(Vec::is_empty)
                && status["outbox"]["pending"] == 0
        })
    }

    /// Empties the WALs, so that the database files can be saved alone.
    pub(super) fn checkpoint(&self) {
        for file in [&self.node.database(), &self.outbox] {
            execute(file, "PRAGMA wal_checkpoint(TRUNCATE)");
        }
    }
}
