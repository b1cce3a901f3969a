//! The advice of a copy that leaves out the events of a source.

use outboxd_lab::node::Node;
use serde_json::Value;

use super::{await_comparison, copy_node};
use crate::support::doctor::DoctorReport;
use crate::support::{World, await_status, execute, problems, run, s};

const SHOP: &str = "../shop/app.db";

fn application(world: &World, name: &str) -> Node {
    let mut node = world.bare_node(name);
    node.write_config().expect("written");
    run(&node, "db init");
    execute(&node, "CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT)");
    run(&node, "capture add people");
    execute(&node, &format!("INSERT INTO people VALUES (1, '{name}'), (2, '{name}')"));
    node.start().expect("up");
    node
}

fn await_left_out(copy: &Node, source: &str) {
    await_status(copy, "a source that is left out", s(30), |status| status["copy"]["conflicts"][0]["source"] == source);
}

#[test]
fn second_application_is_left_out_and_a_renamed_source_is_adopted() {
    let world = World::new();
    let mut shop = application(&world, "shop");
    let mut copy = copy_node(&world, "copy", toml::Table::new());
    run(&copy, &format!("copy init {SHOP}"));
    copy.start().expect("up");
    await_comparison(&copy, SHOP, "the copy is equal: 2 rows");

    let _forum = application(&world, "forum");
    await_left_out(&copy, "forum");
    DoctorReport::run(&copy).assert_finding("copied tables", "warn", "left out", "outboxd copy remove forum");
    assert_eq!(run(&copy, "copy remove forum"), "people: removed 0 rows\n");
    await_status(&copy, "no problem", s(30), |status| problems(status).is_empty());
    await_comparison(&copy, SHOP, "the copy is equal: 2 rows");

    shop.stop(s(30)).expect("stopped");
    shop.set("source", "store").write_config().expect("written");
    shop.start().expect("up");
    await_comparison(&copy, SHOP, "to make the copy follow this database");
    execute(&shop, "DELETE FROM people WHERE id = 1");
    await_left_out(&copy, "store");
    await_comparison(&copy, SHOP, "--alter");
    assert!(run(&copy, &format!("copy init {SHOP}")).contains("a copy of the source shop"));
    run(&copy, &format!("copy init {SHOP} --alter"));
    run(&shop, "copy resync");
    let is_confirmed = |status: &Value| status["copy"]["tables"][0]["confirmed_at"].is_string();
    await_status(&copy, "a confirmed table", s(30), |status| is_confirmed(status) && problems(status).is_empty());
    await_comparison(&copy, SHOP, "the copy is equal: 1 row");

    // A backup has no lock file, and still stores the first name.
    run(&shop, "db backup backup.db");
    assert!(run(&shop, "copy schema backup.db").contains("'store'"));
}
