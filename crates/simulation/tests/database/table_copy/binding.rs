//! A table without a source column takes the events of one source.

use outboxd_capture::CaptureOptions;
use outboxd_copy::SchemaDifference;
use outboxd_copy::handler::sources;
use outboxd_copy::handler::status::SourceConflict;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::types::TableTarget;
use outboxd_store::outbox::generated_source;

use super::deployment::Deployment;
use super::{Receiver, Site};
use crate::capture::kinds::Kind;

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v)";
const ROWS: &str = "INSERT INTO t VALUES (1, 'shop'), (2, 'shop')";
const PREPARED: &str = "0194f1c2-7b3a-7def-8123-456789abcdef";

/// Returns the events of a source that overwrites one row and deletes another.
fn vandalism(name: &'static str) -> Vec<InboundMessage> {
    let mut site = Site::new(name, TABLE);
    site.capture("t", CaptureOptions::default());
    site.change("INSERT INTO t VALUES (1, 'spam'), (2, 'spam'); DELETE FROM t WHERE id = 2")
}

fn left_out(source: &str) -> [SourceConflict; 1] {
    [SourceConflict::LeftOut { source: source.into(), tables: vec!["t".into()], has_rows: false }]
}

/// Returns the source that a file with the source [`PREPARED`] gets at its first start.
fn generated() -> String {
    let dir = tempfile::tempdir().unwrap();
    Site::new(PREPARED, "").write(|tx| generated_source::replace(tx, &dir.path().join("app.db")))
}

fn without_events(source: &str, has_run: bool) -> Deployment {
    let mut site = Deployment::without_copy(Kind::Inline, TABLE, TableTarget::default());
    site.identity.source = source.into();
    site.identity.has_run = has_run;
    site.init(false);
    site
}

#[test]
fn second_source_is_left_out_and_reported_until_it_is_dismissed() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.stream.extend(vandalism("forum"));
    site.deliver();
    assert_eq!((site.difference(), site.copy.status().conflicts), (None, left_out("forum").into()));
    for _ in 0..2 {
        site.copy.site.write(|tx| sources::remove(tx, "forum"));
        site.stream.extend(vandalism("forum"));
        site.deliver();
        site.assert_equal();
    }
    site.resync();
    site.assert_confirmed();
}

#[test]
fn source_that_has_run_keeps_its_table_although_another_sends_first() {
    for by_script in [false, true] {
        let mut site = Deployment::without_copy(Kind::Inline, TABLE, TableTarget::default());
        site.copy.site.run(TABLE);
        if by_script {
            site.register_by_script()
        } else {
            drop(site.init(false))
        }
        site.stream.extend(vandalism("forum"));
        site.change(ROWS);
        assert_eq!((site.difference(), site.copy.status().conflicts), (None, left_out("forum").into()));
    }
}

#[test]
fn events_of_a_second_source_neither_wait_nor_add_columns() {
    let target = TableTarget { adds_columns: true, ..TableTarget::default() };
    let mut copy = Receiver::with_target(TABLE, target);
    let mut shop = Site::new("shop", TABLE);
    shop.capture("t", CaptureOptions::default());
    copy.apply(&shop.change(ROWS));
    let mut forum =
        Site::captured("CREATE TABLE t (id INTEGER PRIMARY KEY, v, w); CREATE TABLE u (id TEXT PRIMARY KEY)");
    copy.apply(&forum.change("INSERT INTO u VALUES (1); INSERT INTO t VALUES (1, 2, 3)"));
    copy.apply(&forum.change("INSERT INTO u VALUES (2)"));
    copy.retry();
    copy.assert_equals(&shop, "t");
    assert_eq!(copy.status().conflicts, left_out("site"));
}

#[test]
fn source_with_a_new_outbox_stops_visibly_until_it_is_adopted() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.identity.source = "new".into();
    site.change("DELETE FROM t WHERE id = 1");
    let differences = site.init(false).differences;
    assert_eq!(differences[0].difference, SchemaDifference::OtherSource { source: "test".into() });
    site.resync();
    assert_eq!(site.copy.site.texts("SELECT v FROM t"), ["shop", "shop"]);
    assert_eq!(site.copy.status().conflicts, left_out("new"));

    for _ in 0..2 {
        assert!(site.init(true).needs_resync);
    }
    site.resync();
    site.assert_confirmed();
    site.stream.extend(vandalism("test"));
    site.deliver();
    assert_eq!((site.difference(), site.copy.status().conflicts), (None, left_out("test").into()));
}

#[test]
fn adoption_keeps_the_report_of_another_source() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.stream.extend(vandalism("staging"));
    site.identity.source = "new".into();
    site.change("DELETE FROM t WHERE id = 1");
    site.init(true);
    site.resync();
    assert_eq!((site.difference(), site.copy.status().conflicts), (None, left_out("staging").into()));
}

#[test]
fn adoption_replaces_a_source_that_has_sent_nothing_and_asks_for_the_events_that_were_left_out() {
    let mut site = without_events("old", true);
    site.identity.source = "new".into();
    site.change(ROWS);
    site.copy.site.write(|tx| sources::remove(tx, "new"));
    assert!(site.init(true).needs_resync);
    site.resync();
    site.assert_confirmed();
}

#[test]
fn source_that_has_never_run_may_start_under_another_name() {
    for name in [generated(), "configured".into()] {
        let mut site = without_events(PREPARED, false);
        site.identity.source = name;
        site.change(ROWS);
        site.assert_equal();
        site.stream.extend(vandalism("forum"));
        site.deliver();
        assert_eq!(site.difference(), None);
    }
}

#[test]
fn unused_file_keeps_its_copy_when_it_is_moved_and_its_clone_is_left_out() {
    let mut site = without_events(PREPARED, true);
    site.identity.source = generated();
    site.change(ROWS);
    site.assert_equal();
    for clone in [generated(), PREPARED.into()] {
        site.stream.extend(vandalism(clone.leak()));
    }
    site.deliver();
    assert_eq!((site.difference(), site.copy.status().conflicts.len()), (None, 2));
}

#[test]
fn writer_of_an_earlier_release_continues_although_another_source_is_recorded() {
    let mut site = without_events("recorded", true);
    site.copy.add_earlier_writer("test");
    site.identity.source = "test".into();
    site.change(ROWS);
    site.assert_equal();
}

#[test]
fn two_sources_can_have_tables_of_their_own_in_one_copy() {
    const OTHER: &str = "CREATE TABLE u (id INTEGER PRIMARY KEY)";
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.copy.site.run(OTHER);
    let mut forum = Site::captured(&format!("{TABLE}; {OTHER}"));
    site.stream.extend(forum.change("INSERT INTO u VALUES (1); INSERT INTO t VALUES (1, 'spam')"));
    site.deliver();
    site.stream.extend(forum.change("INSERT INTO u VALUES (2)"));
    site.deliver();
    site.copy.assert_equals(&forum, "u");
    assert_eq!(site.difference(), None);
    let reports = site.reports();
    assert!(reports.len() == 1 && !reports[0].contains("copy remove"), "that would empty u: {reports:?}");
}

#[test]
fn node_that_was_restored_from_the_file_of_its_peer_takes_the_events_of_that_peer() {
    let mut node = Receiver::new(TABLE);
    let mut peer = Site::captured(TABLE);
    node.retry();
    node.add_earlier_writer("hub");
    node.apply(&peer.change(ROWS));
    node.assert_equals(&peer, "t");
}
