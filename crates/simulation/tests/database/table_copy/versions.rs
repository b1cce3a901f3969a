//! An old event never undoes a newer one.

use outboxd_inbox::types::Disposition::{Applied, Stale};

use super::deployment::Deployment;
use super::tick;
use crate::capture::kinds::{KINDS, Kind};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)";

#[test]
fn replay_neither_reverts_a_row_nor_brings_back_a_deleted_one() {
    for kind in KINDS {
        let mut site = Deployment::new(kind, TABLE, "INSERT INTO t VALUES (1, 'old'), (2, 'old')");
        site.change("UPDATE t SET v = 'new' WHERE id = 1; DELETE FROM t WHERE id = 2");
        site.replay(..2);
        assert_eq!(site.deliver(), [Stale, Stale]);
        site.assert_equal();
    }
}

#[test]
fn later_event_with_a_lower_version_is_applied_and_reported() {
    let mut site = Deployment::new(Kind::Inline, TABLE, "INSERT INTO t VALUES (1, 0)");
    let backup = site.back_up_source();
    site.change("UPDATE t SET v = 1; UPDATE t SET v = 2; INSERT INTO t VALUES (2, 'lost')");
    site.restore_source(&backup);
    assert_eq!(site.change("UPDATE t SET v = 'restored'"), [Applied]);
    assert_eq!(site.copy.site.texts("SELECT v FROM t"), ["restored", "lost"]);
    site.copy.assert_divergence("versions have started again");
    site.resync();
    site.assert_confirmed();
    site.change("INSERT INTO t VALUES (2, 'again')");
    site.assert_equal();
}

#[test]
fn copy_of_an_earlier_release_accepts_any_first_event_of_a_row() {
    let mut site = Deployment::new(Kind::Inline, TABLE, "INSERT INTO t VALUES (1, 0), (2, 0); UPDATE t SET v = 1");
    site.copy
        .site
        .run("DROP TABLE outboxd_copy_tables; DROP TABLE outboxd_copy_rows; INSERT INTO t VALUES (3, 'extra')");
    assert_eq!(site.change("UPDATE t SET v = 2 WHERE id = 1"), [Applied]);
    assert_eq!(site.reports(), [""; 0]);
    site.replay(..4);
    site.deliver();
    assert_eq!(site.copy.site.dump("SELECT v FROM t WHERE id < 3"), ["[Integer(1)]", "[Integer(2)]"]);
    site.resync();
    site.assert_confirmed();
}

#[test]
fn gap_in_the_versions_of_a_row_is_reported() {
    let mut site = Deployment::new(Kind::Inline, TABLE, "INSERT INTO t VALUES (1, 0)");
    site.source.run("UPDATE t SET v = 1; DELETE FROM outbox_events");
    tick();
    assert_eq!(site.change("UPDATE t SET v = 2"), [Applied]);
    site.copy.assert_divergence("missed events");
}

#[test]
fn events_of_the_application_for_the_same_aggregate_are_no_gap() {
    let mut site = Deployment::new(Kind::Inline, TABLE, "INSERT INTO t VALUES (1, 0)");
    site.change(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('t', '1', 't.shipped', '{}');
        UPDATE t SET v = 1",
    );
    site.assert_equal();
}

#[test]
fn replay_does_not_bring_back_a_row_that_the_copy_never_had_before_a_resync() {
    let mut site = Deployment::new(Kind::Inline, TABLE, "");
    site.source.run("INSERT INTO t VALUES (77, 0); DELETE FROM t");
    site.purge();
    site.resync();
    site.replay(..1);
    assert_eq!(site.deliver(), [Stale]);
    site.assert_confirmed();
}
