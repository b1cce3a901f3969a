//! An upgrade at night goes wrong, and the version before comes back. The version to come is planted: its schema has one
//! step more than that of this program.

use outboxd_core::schema::ddl;
use outboxd_lab::application::{self, EventGenerator};

use super::support::{World, assert_proven, await_published, s};

#[test]
fn the_command_that_an_upgrade_names_brings_back_the_version_before_and_its_events() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let (mut application, mut events) = (world.application(&node), EventGenerator::new("asset", 5));
    node.start().expect("up");
    application.commit(&events.take(20)).expect("committed");
    await_published(&node, 20, s(20));
    node.stop(s(20)).expect("stopped");
    application.commit(&events.take(10)).expect("committed");
    drop(application);

    let copy = format!("{}.schema-{}.bak", node.database().display(), ddl::VERSION);
    let conn = application::open(&node.database()).expect("open");
    conn.execute_batch("UPDATE outboxd_meta SET value = value + 1 WHERE key = 'schema_version'").expect("upgraded");
    let refused = node.cli(&["run"]).expect("it ran");
    assert!(refused.code == Some(78) && !refused.stderr.contains(&copy), "there is no copy to name: {refused:?}");
    conn.execute_batch("UPDATE outboxd_meta SET value = value - 1 WHERE key = 'schema_version'").expect("undone");

    node.cli(&["db", "backup", &copy]).expect("it ran").ok().expect("the copy that an upgrade saves");
    conn.execute_batch(
        "DROP TABLE outboxd_leases; UPDATE outboxd_meta SET value = value + 1 WHERE key = 'schema_version'",
    )
    .expect("upgraded");
    conn.execute_batch("CREATE TABLE written_after_the_upgrade (a)").expect("an application writes on");
    drop(conn);

    node.init(&[]).expect("the containers of the application start behind it");
    let refused = node.cli(&["run"]).expect("it ran");
    let command = format!("outboxd db restore {copy}");
    assert!(refused.code == Some(78) && refused.stderr.contains(&command), "{command}: {refused:?}");
    let arguments: Vec<&str> = command.split(' ').skip(1).collect();
    node.cli(&arguments).expect("it ran").ok().expect("the copy is back");
    node.start().expect("the version before runs");
    await_published(&node, 30, s(20));
    world.application(&node).commit(&events.take(10)).expect("committed");
    await_published(&node, 40, s(20));
    assert_proven(&world);
}
