//! Copies with several sources, and nodes that copy each other.

use outboxd_capture::CaptureOptions;
use outboxd_copy::handler::sources::{self, SourceRows};
use outboxd_copy::handler::status::SourceConflict;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::types::{HandlerAction, TableTarget};

use super::deployment::Deployment;
use super::{Receiver, Site, tick};
use crate::capture::kinds::Kind;
use crate::support::in_transaction;

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)";

fn source(name: &'static str) -> Site {
    let site = Site::new(name, TABLE);
    site.capture("t", CaptureOptions::default());
    site
}

fn hub() -> Receiver {
    let target = TableTarget { source_column: Some("tenant".into()), ..TableTarget::default() };
    Receiver::with_target("CREATE TABLE t (tenant TEXT, id INTEGER, v, PRIMARY KEY (tenant, id))", target)
}

fn of_tenant(name: &str, mut messages: Vec<InboundMessage>) -> Vec<InboundMessage> {
    messages.iter_mut().for_each(|message| message.headers.push("Outboxd-Tenant", name));
    messages
}

fn rows(hub: &Receiver) -> Vec<String> {
    hub.site.texts("SELECT tenant || ' ' || id || ' ' || v FROM t ORDER BY 1")
}

#[test]
fn second_source_of_an_earlier_release_is_reported_and_stops_the_sweep_until_it_is_removed() {
    let mut site = Deployment::new(Kind::Inline, TABLE, "INSERT INTO t VALUES (1, 'first'), (2, 'first')");
    site.copy.add_earlier_writer("other");
    site.stream.extend(source("other").change("INSERT INTO t VALUES (2, 'second'), (3, 'second')"));
    site.resync();
    let status = site.copy.status();
    let sources = vec!["test".into(), "other".into()];
    assert_eq!(status.conflicts, [SourceConflict::Shared { table: "t".into(), sources }]);
    assert!(status.tables[0].is_shared && status.tables[0].confirmed_at.is_none(), "{status:?}");
    assert_eq!(site.copy.site.texts("SELECT v FROM t"), ["first", "first", "second"]);

    let removed = site.copy.site.write(|tx| sources::remove(tx, "other"));
    assert_eq!(removed, [SourceRows { table: "t".into(), moved: 0, removed: 1, needs_resync: true }]);
    site.resync();
    site.assert_confirmed();
}

#[test]
fn resync_of_a_merged_copy_removes_only_the_rows_of_its_source() {
    let target = TableTarget { source_column: Some("tenant".into()), ..TableTarget::default() };
    let mut site = Deployment::without_copy(Kind::Inline, TABLE, target);
    site.options.source_column = Some("tenant".into());
    site.init(false);
    site.change("INSERT INTO t VALUES (1, 'a')");
    site.copy.site.run("INSERT INTO t VALUES ('test', 2, 'extra'), ('north', 2, 'kept')");
    site.resync();
    assert_eq!(rows(&site.copy), ["north 2 kept", "test 1 a"]);
}

#[test]
fn tenant_with_the_name_of_an_earlier_one_is_reported_and_keeps_its_own_rows() {
    let mut hub = hub();
    hub.apply(&of_tenant("acme", source("old").change("INSERT INTO t VALUES (1, 'old'), (2, 'old')")));
    hub.apply(&of_tenant("acme", source("new").change("INSERT INTO t VALUES (1, 'new')")));
    assert_eq!(hub.status().conflicts, [SourceConflict::Reused { name: "acme".into(), earlier: "old".into() }]);
    assert_eq!(rows(&hub), ["acme 1 new", "old 1 old", "old 2 old"]);
    hub.site.write(|tx| sources::remove(tx, "old"));
    assert_eq!((rows(&hub), hub.status().conflicts), (vec!["acme 1 new".to_owned()], vec![]));
}

#[test]
fn name_that_two_tenants_have_had_does_not_say_which_rows_to_remove() {
    let mut hub = hub();
    hub.apply(&of_tenant("acme", source("old").change("INSERT INTO t VALUES (1, 'old')")));
    hub.apply(&of_tenant("acme", source("new").change("INSERT INTO t VALUES (1, 'new')")));
    let refusal = hub.site.write(|tx| Ok(sources::remove(tx, "acme").unwrap_err().to_string()));
    assert!(refusal.contains("old (an earlier database)"), "{refusal}");
    assert_eq!(rows(&hub), ["acme 1 new", "old 1 old"]);
}

#[test]
fn removal_by_source_includes_rows_that_are_older_than_the_record_of_events() {
    let mut hub = hub();
    hub.site.run("CREATE TABLE u (tenant TEXT, id INTEGER, PRIMARY KEY (tenant, id))");
    let mut other = Site::captured("CREATE TABLE u (id INTEGER PRIMARY KEY)");
    hub.apply(&of_tenant("bolt", other.change("INSERT INTO u VALUES (1)")));
    hub.site.run("INSERT INTO u VALUES ('acme', 1)");
    hub.apply(&of_tenant("acme", source("old").change("INSERT INTO t VALUES (1, 'old')")));
    hub.site.write(|tx| sources::remove(tx, "old"));
    assert_eq!(hub.site.texts("SELECT tenant FROM t UNION ALL SELECT tenant FROM u"), ["bolt"]);
}

#[test]
fn source_that_sends_after_its_removal_is_reported_until_a_resync() {
    let target = TableTarget { source_column: Some("tenant".into()), ..TableTarget::default() };
    let mut site = Deployment::without_copy(Kind::Inline, TABLE, target);
    site.options.source_column = Some("tenant".into());
    site.init(false);
    site.change("INSERT INTO t VALUES (1, 'a')");
    site.copy.site.write(|tx| sources::remove(tx, "test"));
    site.change("INSERT INTO t VALUES (2, 'b')");
    site.copy.assert_divergence("still in use");
    site.resync();
    assert_eq!((rows(&site.copy).len(), site.copy.divergences()), (2, vec![]));
    assert_eq!(site.copy.site.texts("SELECT key FROM outboxd_meta WHERE key LIKE 'copy discarded%'"), [""; 0]);
}

#[test]
fn new_tenant_with_the_name_of_a_removed_one_needs_no_resync() {
    let mut hub = hub();
    hub.apply(&of_tenant("acme", source("old").change("INSERT INTO t VALUES (1, 'old')")));
    hub.site.write(|tx| sources::remove(tx, "acme"));
    hub.apply(&of_tenant("acme", source("new").change("INSERT INTO t VALUES (1, 'new')")));
    assert_eq!((hub.status().conflicts, hub.divergences()), (vec![], vec![]));
}

#[test]
fn swap_that_only_one_tenant_has_revealed_is_repaired_by_the_first_command_of_each_report() {
    let mut hub = hub();
    let mut two = source("two");
    hub.apply(&of_tenant("y", source("one").change("INSERT INTO t VALUES (1, 'one'), (2, 'one')")));
    hub.apply(&of_tenant("z", two.change("INSERT INTO t VALUES (1, 'two'), (2, 'two')")));
    hub.apply(&of_tenant("y", two.change("UPDATE t SET v = v WHERE id = 1")));
    for (command, from, to) in [("copy move z y", "z", "y"), ("copy move one NAME", "one", "z")] {
        let report = hub.status().conflicts[0].to_string();
        assert!(report.split("`outboxd ").nth(1).unwrap().starts_with(command), "{report}");
        hub.site.write(|tx| sources::relabel(tx, from, to));
    }
    assert_eq!(rows(&hub), ["y 1 two", "y 2 two", "z 1 one", "z 2 one"]);
    assert_eq!((hub.status().conflicts, hub.divergences()), (vec![], vec![]));
}

#[test]
fn new_tenant_inherits_no_rows_in_a_table_that_it_has_not_written() {
    let mut hub = hub();
    hub.site.run("CREATE TABLE u (tenant TEXT, id INTEGER, PRIMARY KEY (tenant, id))");
    let mut old = Site::captured(&format!("{TABLE}; CREATE TABLE u (id INTEGER PRIMARY KEY)"));
    hub.apply(&of_tenant("acme", old.change("INSERT INTO u VALUES (1)")));
    hub.apply(&of_tenant("acme", source("new").change("INSERT INTO t VALUES (1, 'new')")));
    assert_eq!(hub.site.texts("SELECT tenant FROM u"), ["site"]);
}

#[test]
fn late_or_replayed_events_of_an_earlier_tenant_do_not_take_the_name_back() {
    let mut hub = hub();
    let mut old = source("old");
    let early = of_tenant("acme", old.change("INSERT INTO t VALUES (1, 'old')"));
    hub.apply(&early);
    tick();
    hub.apply(&of_tenant("acme", source("new").change("INSERT INTO t VALUES (1, 'new')")));
    hub.apply(&of_tenant("acme", old.change("UPDATE t SET v = 'late'")));
    assert_eq!(rows(&hub), ["acme 1 new", "old 1 late"]);

    hub.site.write(|tx| sources::remove(tx, "old"));
    hub.site.run("DELETE FROM processed_events");
    hub.apply(&early);
    assert_eq!(rows(&hub), ["acme 1 new", "old 1 old"]);
    assert_eq!(hub.status().conflicts, [SourceConflict::Reused { name: "acme".into(), earlier: "old".into() }]);
}

#[test]
fn renamed_tenant_whose_name_was_reused_gets_its_rows_back() {
    let mut hub = hub();
    let mut old = source("old");
    hub.apply(&of_tenant("acme", old.change("INSERT INTO t VALUES (1, 'old'), (2, 'old')")));
    hub.apply(&of_tenant("acme", source("new").change("INSERT INTO t VALUES (1, 'new')")));
    let late = in_transaction(&hub.site.conn, |tx| sources::relabel(tx, "acme", "inc")).unwrap_err().to_string();
    assert!(late.contains("several databases have had the name acme"), "{late}");
    hub.site.write(|tx| sources::relabel(tx, "old", "inc"));
    hub.apply(&of_tenant("inc", old.change("DELETE FROM t WHERE id = 2")));
    assert_eq!(rows(&hub), ["acme 1 new", "inc 1 old"]);
    assert_eq!((hub.status().conflicts, hub.divergences()), (vec![], vec![]));
}

#[test]
fn renamed_tenant_is_reported_and_its_later_rows_survive_the_move() {
    let mut hub = hub();
    let mut tenant = source("one");
    let early = tenant.change("INSERT INTO t VALUES (1, 'old'), (2, 'old'), (3, 'old')");
    hub.apply(&of_tenant("acme", early.clone()));
    hub.apply(&of_tenant("inc", tenant.change("UPDATE t SET v = 'new' WHERE id = 1; DELETE FROM t WHERE id = 2")));
    assert_eq!(hub.status().conflicts, [SourceConflict::Renamed { from: "acme".into(), to: "inc".into() }]);
    let moved = hub.site.write(|tx| sources::relabel(tx, "acme", "inc"));
    assert_eq!(moved, [SourceRows { table: "t".into(), moved: 1, removed: 2, needs_resync: false }]);
    hub.site.run("DELETE FROM processed_events");
    hub.apply(&of_tenant("inc", early));
    assert_eq!(rows(&hub), ["inc 1 new", "inc 3 old"]);
    assert_eq!((hub.status().conflicts, hub.divergences()), (vec![], vec![]));
}

#[test]
fn tenants_that_swap_their_names_or_return_to_one_can_be_moved() {
    let mut hub = hub();
    let mut one = source("one");
    let mut two = source("two");
    hub.apply(&of_tenant("y", one.change("INSERT INTO t VALUES (1, 'one'), (2, 'one')")));
    hub.apply(&of_tenant("z", two.change("INSERT INTO t VALUES (3, 'two'), (4, 'two')")));
    hub.apply(&of_tenant("z", one.change("UPDATE t SET v = v WHERE id = 1")));
    hub.apply(&of_tenant("y", two.change("UPDATE t SET v = v WHERE id = 3")));
    let renamed = |from: &str, to: &str| SourceConflict::Renamed { from: from.into(), to: to.into() };
    assert_eq!(hub.status().conflicts, [renamed("one", "z"), renamed("two", "y")]);
    hub.site.write(|tx| sources::relabel(tx, "one", "z"));
    hub.site.write(|tx| sources::relabel(tx, "two", "y"));
    assert_eq!(rows(&hub), ["y 3 two", "y 4 two", "z 1 one", "z 2 one"]);
    assert_eq!(hub.status().conflicts, []);

    for name in ["x", "z"] {
        hub.apply(&of_tenant(name, one.change("UPDATE t SET v = v WHERE id = 1")));
    }
    assert_eq!(hub.status().conflicts, [renamed("x", "z")]);
}

#[test]
fn move_ignores_a_source_that_only_init_has_named() {
    let mut hub = hub();
    let mut tenant = source("one");
    hub.apply(&of_tenant("acme", tenant.change("INSERT INTO t VALUES (1, 'a'), (2, 'b')")));
    hub.site.run(
        "INSERT INTO outboxd_copy_tables (table_name, label, source, aggregate_type, source_column)
        VALUES ('t', 'acme', 'template', 't', 'tenant')",
    );
    hub.apply(&of_tenant("inc", tenant.change("UPDATE t SET v = v WHERE id = 1")));
    hub.site.write(|tx| sources::relabel(tx, "acme", "inc"));
    assert_eq!((rows(&hub).len(), hub.status().conflicts), (2, vec![]));
}

/// Returns a node that captures the table that it copies.
fn relay(name: &'static str) -> Receiver {
    let node = Receiver::named(name, TABLE, vec![("*".into(), HandlerAction::Table(TableTarget::default()))]);
    node.site.capture("t", CaptureOptions { inbound: Some(true), ..CaptureOptions::default() });
    node
}

#[test]
fn changes_end_after_one_trip_around_a_ring() {
    for size in [2, 3] {
        let mut nodes = Vec::from_iter(["a", "b", "c"].into_iter().take(size).map(relay));
        let mut events = nodes[0].site.change("INSERT INTO t VALUES (1, 0); UPDATE t SET v = 1; UPDATE t SET v = 2");
        for next in (1..size).chain([0]) {
            assert_eq!(events.len(), 3);
            nodes[next].apply(&events);
            events = nodes[next].site.change("");
        }
        assert_eq!(events.len(), 0);
        for node in &nodes {
            assert_eq!((node.site.dump("SELECT v FROM t"), node.divergences()), (vec!["[Integer(2)]".into()], vec![]));
        }
    }
}

#[test]
fn two_nodes_that_write_one_table_say_that_it_can_stay_different() {
    let mut a = relay("a");
    let mut b = relay("b");
    let events =
        [a.site.change("INSERT INTO t VALUES (1, 'a')"), b.site.change("INSERT INTO t VALUES (1, 'b')")].concat();
    for node in [&mut a, &mut b] {
        node.apply(&events);
        assert!(node.status().tables[0].is_shared);
    }
}

#[test]
fn lost_deletion_stays_reported_while_the_copy_writes_the_table_too() {
    let mut site = Deployment::new(Kind::Inline, TABLE, "INSERT INTO t VALUES (1, 0), (2, 0)");
    site.copy.site.capture("t", CaptureOptions { inbound: Some(true), ..CaptureOptions::default() });
    let own = site.copy.site.change("INSERT INTO t VALUES (3, 0)");
    site.source.run("INSERT INTO t VALUES (3, 0); DELETE FROM t WHERE id = 1");
    site.publish();
    site.purge();
    site.stream.extend(own);
    site.resync();
    site.copy.assert_divergence("rows that the source has deleted");
    assert!(site.copy.status().tables[0].needs_alter);
    site.init(true);
    site.resync();
    site.assert_confirmed();
}
