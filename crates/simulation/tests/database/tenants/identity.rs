//! Which source a file gets under a new name.

use outboxd_store::outbox::{audit, lease};
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::lock_file::LeaderLock;
use outboxd_tenants::identity;
use outboxd_tenants::types::Ownership;

use super::{TenantFile, events};

const PUBLISH: &str = "UPDATE outbox_events SET status = 'published', stream_seq = seq";

#[test]
fn copy_of_a_template_gets_a_new_source_once() {
    let mut file = TenantFile::new();
    file.execute(&events("seed", 2));
    let copied = file.state();
    assert_eq!((&*copied.source, &copied.ownership), ("template", &Ownership::Unpublished));
    let source = identity::adopt(&mut file.connect(), "acme", &copied).unwrap();
    let adopted = file.state();
    assert!(source != "template" && *adopted.source == source && adopted.ownership == Ownership::Own);

    let mut conn = file.connect();
    assert_eq!((identity::adopt(&mut conn, "acme", &adopted).unwrap(), conn.total_changes()), (source, 0));
    assert!(matches!(identity::adopt(&mut conn, "acme", &copied), Err(StoreError::Conflict(_))));
}

#[test]
fn any_trace_of_publishing_keeps_the_source() {
    for (trace, has_published) in [
        ("", false),
        (PUBLISH, true),
        ("DELETE FROM outbox_events", true),
        ("UPDATE outbox_events SET attempt_count = 1", true),
        ("INSERT INTO outboxd_suspects (seq) VALUES (1)", true),
        ("INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '1')", true),
    ] {
        let mut file = TenantFile::new();
        file.write(|tx| identity::assign(tx, "old", "known").and_then(|()| lease::take_over(tx, false)));
        file.execute(&(events("a", 1) + trace));
        let state = file.state();
        assert_eq!(state.ownership == Ownership::Moved { from: Some("old".into()) }, has_published, "{trace}");
        let source = identity::adopt(&mut file.connect(), "acme", &state).unwrap();
        assert_eq!((source == "known", file.state().ownership), (has_published, Ownership::Own), "{trace}");
    }
}

#[test]
fn file_that_was_opened_for_its_events_counts_as_having_published() {
    let mut file = TenantFile::new();
    for (sql, expected) in
        [(String::new(), Ownership::Unpublished), (events("a", 1), Ownership::Moved { from: Some("acme".into()) })]
    {
        file.execute(&sql);
        let state = file.state();
        identity::adopt(&mut file.connect(), "acme", &state).unwrap();
        assert_eq!(identity::ownership(&file.connect(), "other").unwrap(), expected);
    }
}

#[test]
fn source_that_was_restored_from_the_lock_file_is_kept() {
    let mut file = TenantFile::new();
    LeaderLock::try_acquire(&file.path).unwrap().unwrap().record_source("template");
    assert_eq!(file.state().ownership, Ownership::Moved { from: None });
}

#[test]
fn new_source_is_audited() {
    let mut file = TenantFile::new();
    let source = file.write(|tx| identity::assign_new_source(tx, "acme", "ann"));
    let state = file.state();
    let entry = audit::list(&file.connect(), 1).unwrap().remove(0);
    assert_eq!((&*state.source, state.ownership), (&*source, Ownership::Own));
    assert_eq!((&*entry.actor, entry.detail), ("ann", format!("template was replaced by {source}")));
}
