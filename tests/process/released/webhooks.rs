//! The early releases have no webhooks, so they must never work on a database in which a webhook is owed events.

use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;

use super::scenario;
use super::{EARLY_RELEASES, await_rows, fixture, schema_version};
use crate::support::{World, execute, query_column, run, s};

const WEBHOOK_TABLES: &str = "SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB 'outboxd_webhook*'";

/// Upgrades a release's database by running a daemon whose webhook is down. Returns it with `owed` in the stream.
fn upgrade_with_webhook(release: &str) -> (World, Node) {
    let (world, mut node) = scenario::unpack(&fixture(release));
    let mut receiver = Receiver::start().expect("a receiver");
    receiver.stop();
    node.add_webhook("billing", &receiver.url());
    node.start().expect("daemon starts");
    execute(
        &node,
        "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
        VALUES ('owed', 'a', 1, 'a.made', '{}')",
    );
    await_rows(&node, "SELECT status FROM outbox_events WHERE event_id = 'owed'", &["published"]);
    node.stop(s(30)).expect("stopped");
    (world, node)
}

/// Each of them refuses a higher schema version, and the way back is the backup from the upgrade.
#[test]
fn webhook_tables_exist_only_under_a_schema_version_that_releases_refuse() {
    for &(release, version) in EARLY_RELEASES {
        let (_world, node) = upgrade_with_webhook(release);
        let backup = format!("app.db.schema-{version}.bak");
        assert_eq!(query_column(&node.dir().join(&backup), WEBHOOK_TABLES), [""; 0]);
        let assert_refusable = || {
            assert_eq!(query_column(&node, WEBHOOK_TABLES).len(), 2);
            assert!(EARLY_RELEASES.iter().all(|(_, known)| schema_version(&node.database()) > *known));
        };
        assert_refusable();
        // This carries the webhook over into the older file.
        run(&node, &format!("db restore {backup}"));
        assert_refusable();
    }
}

#[test]
#[ignore = "needs the executable of a release; tests/released/regenerate runs it"]
fn release_refuses_a_database_with_webhooks() {
    let executable = std::env::var_os("OUTBOXD_RECORD_EXECUTABLE").expect("OUTBOXD_RECORD_EXECUTABLE is set");
    let (world, node) = upgrade_with_webhook(EARLY_RELEASES[0].0);
    execute(&node, "UPDATE outbox_events SET published_at = '2020-01-01 00:00:00' WHERE status = 'published'");
    run(&node, "db backup copy.db");
    let mut old = Node::new(executable.as_ref(), world.path(), "old", &world.nats.url()).expect("a node");
    old.set("database.path", node.database().display().to_string()).write_config().expect("config.toml");
    for command in ["run", "db prune", "db migrate", "db uninstall --yes --force"] {
        let output = old.cli(&command.split(' ').collect::<Vec<_>>()).expect("command runs");
        assert_eq!(output.code, Some(78), "{command}: {output:?}");
    }
    let restored =
        old.cli(&["db", "restore", &node.dir().join("copy.db").display().to_string()]).expect("command runs");
    assert_ne!(restored.code, Some(0), "{restored:?}");
    await_rows(&node, "SELECT status FROM outbox_events WHERE event_id = 'owed'", &["published"]);
}
