//! Captures created by an earlier release. After an upgrade their columns can be dropped, and no new column is
//! published.

use outboxd_lab::node::Node;

use super::scenario;
use super::{fixture, older_schemas};
use crate::support::{execute, query_column, run, try_run_json};

fn last_data(node: &Node) -> String {
    query_column(node, "SELECT payload_json -> 'data' FROM outbox_events ORDER BY seq DESC LIMIT 1").remove(0)
}

#[test]
fn column_renamed_before_the_upgrade_keeps_its_event_name_and_can_be_dropped() {
    for (release, _) in older_schemas() {
        let (_world, node) = scenario::unpack(&fixture(release));
        execute(&node, "ALTER TABLE orders RENAME COLUMN state TO phase; ALTER TABLE orders ADD COLUMN note");
        run(&node, "db migrate");
        execute(&node, "UPDATE orders SET phase = 'paid', note = 'new'");
        assert_eq!(last_data(&node), r#"{"id":1,"state":"paid"}"#, "{release}");
        execute(&node, "ALTER TABLE orders DROP COLUMN phase; UPDATE orders SET note = 'newer'");
        assert_eq!(last_data(&node), r#"{"id":1}"#, "{release}");
        run(&node, "capture refresh");
        execute(&node, "DELETE FROM orders");
        assert_eq!(last_data(&node), r#"{"id":1,"note":"newer"}"#, "{release}");
    }
}

#[test]
fn lost_capture_record_is_recovered_from_the_triggers_of_each_release() {
    for (release, _) in older_schemas() {
        let (_world, node) = scenario::unpack(&fixture(release));
        execute(&node, "DROP TABLE outboxd_captures");
        run(&node, "db migrate");
        let captures = try_run_json(&node, "capture list");
        assert_eq!([&captures[0]["type"], &captures[1]["type"]], ["customers", "order"], "{release}");
        execute(&node, "UPDATE orders SET state = 'paid'");
        assert_eq!(last_data(&node), r#"{"id":1,"state":"paid"}"#, "{release}");
        execute(&node, "UPDATE customers SET password = 'secret'");
        assert_eq!(last_data(&node), r#"{"id":1}"#, "{release}");
    }
}
