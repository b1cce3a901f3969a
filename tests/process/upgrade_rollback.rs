//! Rolling back a failed upgrade. The newer release is simulated by incrementing the schema version.

use outboxd_lab::application::{self, EventGenerator};
use outboxd_store::schema::ddl;

use super::support::{World, assert_delivered, await_published, run_args, s};

#[test]
fn suggested_restore_command_rolls_back_an_upgrade() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 5);
    node.start().expect("daemon starts");
    application.commit(&events.take(20)).expect("committed");
    await_published(&node, 20, s(20));
    node.stop(s(20)).expect("stopped");
    application.commit(&events.take(10)).expect("committed");
    drop(application);

    let backup = format!("{}.schema-{}.bak", node.database().display(), ddl::VERSION);
    let conn = application::open(&node.database()).expect("open");
    conn.execute_batch("UPDATE outboxd_meta SET value = value + 1 WHERE key = 'schema_version'").expect("upgraded");
    let refused = node.cli(&["run"]).expect("command runs");
    assert!(
        refused.code == Some(78) && !refused.stderr.contains(&backup),
        "no backup exists yet, so none is suggested: {refused:?}"
    );
    conn.execute_batch("UPDATE outboxd_meta SET value = value - 1 WHERE key = 'schema_version'").expect("undone");

    run_args(&node, &["db", "backup", &backup]);
    conn.execute_batch(
        "DROP TABLE outboxd_leases; UPDATE outboxd_meta SET value = value + 1 WHERE key = 'schema_version'",
    )
    .expect("upgraded");
    conn.execute_batch("CREATE TABLE written_after_the_upgrade (a)").expect("written after the upgrade");
    drop(conn);

    node.init(&[]).expect("`db init` succeeds, so application containers can start");
    let refused = node.cli(&["run"]).expect("command runs");
    let command = format!("outboxd db restore {backup}");
    assert!(refused.code == Some(78) && refused.stderr.contains(&command), "{command}: {refused:?}");
    let arguments: Vec<&str> = command.split(' ').skip(1).collect();
    run_args(&node, &arguments);
    node.start().expect("previous version starts");
    await_published(&node, 30, s(20));
    world.application(&node).commit(&events.take(10)).expect("committed");
    await_published(&node, 40, s(20));
    assert_delivered(&world);
}
