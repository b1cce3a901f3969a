//! `outboxd tenants remove`.

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::receiver::{Receiver, Response};
use outboxd_lab::tenants::{FLAT, NESTED, Tenants};
use serde_json::json;

use super::commands::{column, commit, expect_json, node_with};
use crate::support::{World, assert_contains, await_status, execute, run_expecting, s};

/// Returns the entries of the tenants' directory whose names start with `prefix`.
pub(super) fn entries(tenants: &Tenants, prefix: &str) -> Vec<String> {
    let names = tenants.root().read_dir().expect("listed").flatten().map(|entry| entry.file_name());
    names.map(|name| name.to_string_lossy().into_owned()).filter(|name| name.starts_with(prefix)).collect()
}

#[test]
fn pending_events_are_delivered_before_the_files_are_removed() {
    let world = World::new();
    let receiver = Receiver::start().expect("a receiver");
    receiver.always(Response::ok().after(std::time::Duration::from_millis(300)));
    let (mut node, tenants) = node_with(&world, FLAT, &["a", "other"]);
    node.add_webhook("slow", &receiver.url()).start().expect("the daemon starts");
    commit(&world, &tenants, "a", &mut EventGenerator::new("a", 1), 4);
    assert_contains(&run_expecting(&node, "tenants remove a --yes", 0), &["removed: ", "a.db\n"]);
    assert_eq!((receiver.accepted().len(), world.client().count("EVENTS").expect("counted")), (4, 4));
    await_status(&node, "the tenant is gone", s(30), |status| status["tenants"]["total"] == 1);
    assert!(node.stop(s(30)).expect("stopped").success());
    assert_eq!(entries(&tenants, "a"), [""; 0]);
    assert!(!node.log().contains("has disappeared"), "{}", node.log());
}

#[test]
fn nothing_is_removed_without_confirmation_or_with_undelivered_events() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a"]);
    assert_contains(&run_expecting(&node, "tenants remove b --yes", 69), &["no tenant \"b\""]);
    assert_contains(&run_expecting(&node, "tenants remove ../a --yes", 2), &["contains a slash"]);
    assert_contains(&run_expecting(&node, "tenants remove a", 2), &["--yes", "`outboxd db backup --tenant a FILE`"]);
    let application = application::open(&tenants.path("a")).expect("opened");
    application.execute_batch("SELECT * FROM orders").expect("read");
    let holder = format!("process {}", std::process::id());
    assert_contains(&run_expecting(&node, "tenants remove a --yes --force", 1), &[&holder, "nothing was removed"]);
    drop(application);

    commit(&world, &tenants, "a", &mut EventGenerator::new("a", 2), 2);
    assert_contains(&run_expecting(&node, "tenants remove a --yes", 1), &["2 pending events", "no daemon", "--force"]);
    execute(&tenants.path("a"), "UPDATE outbox_events SET status = 'failed', last_error = 'refused' WHERE seq = 1");
    assert_contains(&run_expecting(&node, "tenants remove a --yes", 1), &["1 failed event", "events list --tenant a"]);
    let outcome = |command: &str| {
        let report = expect_json(&node, command, 0);
        json!([report["pending"], report["failed"], report["removed"], tenants.path("a").exists()])
    };
    assert_eq!(outcome("tenants remove a --dry-run"), json!([1, 1, false, true]));
    assert_eq!(outcome("tenants remove a --yes --force"), json!([1, 1, true, false]));
    assert_eq!(entries(&tenants, "a"), [""; 0]);
}

#[test]
fn own_directory_goes_too_unless_it_has_other_files() {
    let world = World::new();
    let (node, tenants) = node_with(&world, NESTED, &["a", "backed-up", "damaged"]);
    let backup = outboxd_store::sqlite::connection::sidecar(&tenants.path("backed-up"), ".schema-5.bak");
    std::fs::write(&backup, "").expect("written");
    std::fs::write(tenants.path("damaged"), [b'x'; 8_192]).expect("written");
    run_expecting(&node, "tenants remove a --yes", 0);
    assert_contains(&run_expecting(&node, "tenants remove backed-up --yes", 0), &["kept: ", ".schema-5.bak"]);
    assert_contains(&run_expecting(&node, "tenants remove damaged --yes", 78), &["not a SQLite database", "--force"]);
    run_expecting(&node, "tenants remove damaged --yes --force", 0);
    assert_eq!(entries(&tenants, ""), ["backed-up"]);
    assert!(backup.exists());
}

#[test]
fn target_of_a_symbolic_link_is_kept() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a"]);
    let target = node.dir().join("elsewhere.db");
    std::fs::rename(tenants.path("a"), &target).expect("moved");
    std::os::unix::fs::symlink(&target, tenants.path("a")).expect("linked");
    assert_contains(&run_expecting(&node, "tenants remove a --yes", 0), &["kept: ", "elsewhere.db\n"]);
    assert!(target.exists() && !tenants.path("a").is_symlink());
}

#[test]
fn list_keeps_its_spellings() {
    let world = World::new();
    let (node, _tenants) = node_with(&world, FLAT, &["a"]);
    for command in ["tenants --json", "tenants list --json", "tenants --json list"] {
        let listed = serde_json::from_str(&run_expecting(&node, command, 0)).expect(command);
        assert_eq!(column(&listed, "name"), ["a"], "{command}");
    }
}
