//! The databases and their daemons. A configuration has only addresses, paths, names and handlers.

use std::path::PathBuf;

use outboxd_lab::node::Node;
use rusqlite::Connection;

use super::{TIMEOUT, application};
use crate::support::{Database, World, executable, execute, run, run_args};

const SHOP_TABLES: &str = "CREATE TABLE charges (cause TEXT NOT NULL)";

const BILLING_TABLES: &str = "
    CREATE TABLE orders (source TEXT, id INTEGER, total INTEGER NOT NULL, PRIMARY KEY (source, id));
    CREATE TABLE applied (event_id TEXT NOT NULL)";

/// No handler compares versions or ignores a repeat, so that an event out of order or a second effect shows.
const RECORD_CHARGE: &str = "INSERT INTO charges (cause) VALUES (:data ->> 'cause')";
const DELETE_ORDER: &str = "DELETE FROM orders WHERE source = :source AND id = :aggregate_id";
const EMIT_CHARGE: &str = "
    INSERT INTO applied (event_id) VALUES (:event_id);
    INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
    VALUES ('charge', :aggregate_id, 'charge.requested', json_object('cause', :event_id))";

/// The expression by which billing's handler reads an order's total.
pub(super) const TOTAL: &str = ":data ->> 'total'";

pub(super) struct Site {
    pub(super) name: String,
    pub(super) node: Node,
    /// The source that the daemon has reported at its latest start.
    pub(super) source: String,
    /// The latest backup.
    pub(super) backup: Option<PathBuf>,
}

impl Database for Site {
    fn file(&self) -> PathBuf {
        self.node.database()
    }
}

impl Site {
    /// Returns a site whose configuration has only addresses and the database's path.
    pub(super) fn unconfigured(world: &World, name: &str) -> Self {
        let mut node = Node::new(&executable(), world.path(), name, &world.nats.url()).expect("create node");
        node.unset("source").set("http.listen", "127.0.0.1:0");
        Self::with_node(name, node)
    }

    pub(super) fn with_node(name: &str, node: Node) -> Self {
        node.write_config().expect("write config");
        Self { name: name.to_owned(), node, source: String::new(), backup: None }
    }

    pub(super) fn shop(world: &World, webhook: &str, url: &str) -> Self {
        let mut site = Self::unconfigured(world, "shop");
        site.create_database(&format!("{}; {SHOP_TABLES}", application::create_orders("orders")));
        site.node.set("capture.tables", vec!["orders"]).add_webhook(webhook, url);
        site.node.add_handler("charge.requested", "sql", RECORD_CHARGE);
        site.start();
        site
    }

    pub(super) fn billing(world: &World, url: &str) -> Self {
        let mut site = Self::unconfigured(world, "billing");
        site.create_database(BILLING_TABLES);
        site.node.set("inbox.durable", "billing").add_webhook("charges", url);
        site.set_billing_handlers(TOTAL);
        site.start();
        site
    }

    pub(super) fn table_copy(world: &World, shop: &Self) -> Self {
        let mut site = Self::unconfigured(world, "copy");
        run_args(&site.node, &["copy", "init", &shop.file().display().to_string(), "app.db"]);
        site.node.set("inbox.durable", "copy").add_handler("*", "table", "");
        site.start();
        site
    }

    fn create_database(&self, tables: &str) {
        Connection::open(self.file()).expect("create database");
        execute(self, tables);
        run(&self.node, "db init");
    }

    /// Replaces billing's handlers. `total` is the expression that reads an order's total.
    pub(super) fn set_billing_handlers(&mut self, total: &str) {
        let write_order = format!(
            "INSERT INTO orders (source, id, total) VALUES (:source, :aggregate_id, {total})
             ON CONFLICT (source, id) DO UPDATE SET total = excluded.total"
        );
        self.node.set("inbox.handler", toml::value::Array::new());
        self.node.add_handler("orders.*", "sql", &format!("{write_order}; {EMIT_CHARGE}"));
        self.node.add_handler("orders.deleted", "sql", &format!("{DELETE_ORDER}; {EMIT_CHARGE}"));
    }

    pub(super) fn start(&mut self) {
        self.node.start().expect("start daemon");
        let status = self.node.status().expect("read status");
        self.source = status["source"].as_str().expect("a source").to_owned();
    }

    pub(super) fn stop(&mut self) {
        let status = self.node.stop(TIMEOUT).expect("stop daemon");
        assert!(status.success(), "{} has stopped with {status}", self.name);
    }

    pub(super) fn restart(&mut self) {
        self.stop();
        self.start();
    }

    pub(super) fn reload(&self) {
        self.node.write_config().expect("write config");
        run(&self.node, "reload");
    }
}
