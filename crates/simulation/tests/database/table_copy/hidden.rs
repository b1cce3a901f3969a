//! Values that a source omits, and columns that it no longer publishes.

use outboxd_capture::CaptureOptions;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::types::{HandlerAction, TableTarget};
use serde_json::{Value, json};

use super::deployment::Deployment;
use super::{Receiver, Site, tick};
use crate::capture::kinds::{KINDS, Kind};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, name TEXT, note TEXT)";
const ROWS: &str = "INSERT INTO t VALUES (1, 'Ann', 'old'), (2, 'Bob', 'kept')";
const HASH: &str = "$2b$12$MadeUp0123MadeUp0123MadeUp0123MadeUp0123MadeUp0123Mad";
const FORMER: &str = "no longer publishes the column note";

fn notes(site: &Site) -> Vec<String> {
    site.texts("SELECT name || ' ' || quote(note) FROM t ORDER BY 1")
}

fn replace_with_secret() -> String {
    format!("UPDATE t SET name = 'Anna', note = '{HASH}' WHERE id = 1")
}

fn without_note() -> CaptureOptions {
    CaptureOptions { table: "t".into(), exclude: Some(vec!["note".into()]), ..CaptureOptions::default() }
}

fn refreshed_without_note() -> CaptureOptions {
    CaptureOptions { refresh: true, ..without_note() }
}

fn exclude_note(site: &Site) {
    tick();
    site.write(|tx| outboxd_capture::inline::add(tx, "test", &refreshed_without_note(), false));
}

fn exclude_note_in(site: &mut Deployment) {
    site.publish();
    match site.kind {
        Kind::Inline => drop(
            site.in_outbox(|tx| outboxd_capture::inline::add(tx, "test", &refreshed_without_note(), false)).unwrap(),
        ),
        _ => site.source.capture(&without_note()),
    }
    site.deliver();
}

/// Removes the note from events, as the relay does if it is a secret.
fn omit_note(mut events: Vec<InboundMessage>) -> Vec<InboundMessage> {
    for event in &mut events {
        let mut envelope: Value = serde_json::from_slice(&event.payload).unwrap();
        envelope["data"].as_object_mut().unwrap().remove("note");
        envelope["capture"]["omitted"] = json!(["note"]);
        event.payload = envelope.to_string().into();
    }
    events
}

#[test]
fn omitted_value_is_cleared_and_nothing_else() {
    let mut site = Deployment::new(Kind::External, TABLE, ROWS);
    site.copy.site.run("ALTER TABLE t ADD own; UPDATE t SET own = 'mine'");
    site.change(&replace_with_secret());
    assert_eq!(notes(&site.copy.site), ["Anna NULL", "Bob 'kept'"]);

    // An earlier release has kept the value.
    site.copy.site.run("UPDATE t SET note = 'old' WHERE id = 1");
    site.resync();
    assert_eq!(notes(&site.copy.site), ["Anna NULL", "Bob 'kept'"]);
    site.change("UPDATE t SET note = 'new' WHERE id = 1");
    assert_eq!(site.copy.site.texts("SELECT own FROM t"), ["mine", "mine"]);
    site.assert_confirmed();
}

#[test]
fn value_that_is_omitted_only_before_the_change_is_written() {
    let mut source = Site::captured(TABLE);
    let mut copy = Receiver::new(TABLE);
    let mut events = source.change(ROWS);
    let mut envelope: Value = serde_json::from_slice(&events[0].payload).unwrap();
    envelope["capture"]["omitted"] = json!(["note", "unknown"]);
    events[0].payload = envelope.to_string().into();
    copy.apply(&events);
    copy.assert_equals(&source, "t");
}

#[test]
fn displaced_row_does_not_bring_back_an_omitted_value() {
    let mut source = Site::captured(TABLE);
    let mut copy = Receiver::new(&TABLE.replace("name TEXT", "name TEXT UNIQUE"));
    copy.apply(&source.change(&format!("{ROWS}; UPDATE t SET name = 'Bob' WHERE id = 1")));
    copy.apply(&omit_note(source.change(&replace_with_secret())));
    assert_eq!(notes(&copy.site), ["Anna NULL", "Bob 'kept'"]);
}

#[test]
fn not_null_column_keeps_its_value_and_is_reported_until_it_allows_null() {
    for constraint in ["NOT NULL", "NOT NULL DEFAULT ''"] {
        let mut site = Deployment::without_copy(Kind::External, TABLE, TableTarget::default());
        site.copy.site.run(&TABLE.replace("note TEXT", &format!("note TEXT {constraint}")));
        site.change(ROWS);
        site.change(&replace_with_secret());
        assert_eq!(notes(&site.copy.site), ["Anna 'old'", "Bob 'kept'"]);
        site.copy.assert_divergence("NOT NULL");
        site.resync();
        site.copy.assert_divergence("NOT NULL");
        site.copy.site.run("ALTER TABLE t DROP note; ALTER TABLE t ADD note TEXT");
        site.resync();
        assert_eq!(site.reports(), [""; 0]);
    }
}

#[test]
fn default_of_a_not_null_column_is_no_older_value() {
    let mut source = Site::captured(TABLE);
    let mut copy = Receiver::new(&TABLE.replace("note TEXT", "note TEXT NOT NULL DEFAULT ''"));
    copy.apply(&omit_note(source.change(&format!("{ROWS}; UPDATE t SET name = 'Anna' WHERE id = 1"))));
    assert_eq!(notes(&copy.site), ["Anna ''", "Bob ''"]);
    assert_eq!(copy.divergences(), [""; 0]);
}

#[test]
fn excluded_column_is_reported_until_a_resync_clears_it() {
    let notice_by: [fn(&mut Deployment); 3] = [|_| {}, |site| drop(site.init(false)), Deployment::register_by_script];
    for kind in KINDS {
        for notice in notice_by {
            let mut site = Deployment::new(kind, TABLE, ROWS);
            site.copy.site.run("ALTER TABLE t ADD own; UPDATE t SET own = 'mine'");
            exclude_note_in(&mut site);
            notice(&mut site);
            site.change("UPDATE t SET name = 'Anna' WHERE id = 1");
            site.copy.assert_divergence(FORMER);
            site.resync();
            assert_eq!(notes(&site.copy.site), ["Anna NULL", "Bob NULL"]);
            assert_eq!(site.copy.site.texts("SELECT own FROM t"), ["mine", "mine"]);
            assert_eq!(site.reports(), [""; 0]);
        }
    }
}

#[test]
fn resync_clears_a_column_whose_exclusion_no_event_has_shown() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    exclude_note_in(&mut site);
    site.resync();
    assert_eq!(notes(&site.copy.site), ["Ann NULL", "Bob NULL"]);
    assert_eq!(site.reports(), [""; 0]);
}

#[test]
fn former_column_without_values_is_not_reported() {
    let mut site = Deployment::new(Kind::Inline, TABLE, "INSERT INTO t VALUES (1, 'Ann', NULL)");
    site.migrate("ALTER TABLE t DROP note");
    site.change("UPDATE t SET name = 'Anna'");
    site.assert_equal();
}

#[test]
fn earlier_events_that_fill_an_excluded_column_are_reported() {
    let mut site = Deployment::without_copy(Kind::Inline, TABLE, TableTarget::default());
    site.migrate(ROWS);
    site.in_outbox(|tx| outboxd_capture::inline::add(tx, "test", &refreshed_without_note(), false)).unwrap();
    site.copy.site.run(TABLE);
    site.init(false);
    site.deliver();
    site.copy.assert_divergence(FORMER);
    site.resync();
    assert_eq!(notes(&site.copy.site), ["Ann NULL", "Bob NULL"]);
}

#[test]
fn event_with_an_omitted_value_shows_a_vanished_column() {
    let mut site = Deployment::new(Kind::External, TABLE, ROWS);
    exclude_note_in(&mut site);
    site.change(&format!("UPDATE t SET name = '{HASH}' WHERE id = 1"));
    site.copy.assert_divergence(FORMER);
}

#[test]
fn values_of_a_renamed_column_survive_a_resync_that_comes_before_the_copy_is_renamed() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.migrate("ALTER TABLE t RENAME note TO body");
    site.resync();
    assert_eq!(notes(&site.copy.site), ["Ann 'old'", "Bob 'kept'"]);
    site.copy.site.run("ALTER TABLE t RENAME note TO body");
    site.deliver();
    site.assert_confirmed();
}

#[test]
fn resync_clears_a_former_column_only_in_the_rows_of_its_source() {
    let target = TableTarget { source_column: Some("site".into()), ..TableTarget::default() };
    let mut site = Deployment::without_copy(Kind::Inline, TABLE, target);
    site.options.source_column = Some("site".into());
    site.init(false);
    site.change(ROWS);
    site.stream.extend(Site::captured(TABLE).change("INSERT INTO t VALUES (1, 'Cy', 'theirs')"));
    exclude_note_in(&mut site);
    site.resync();
    assert_eq!(notes(&site.copy.site), ["Ann NULL", "Bob NULL", "Cy 'theirs'"]);
    assert_eq!(site.reports(), [""; 0]);
}

#[test]
fn column_that_another_source_publishes_in_the_same_rows_is_kept() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.copy.add_earlier_writer("site");
    site.stream.extend(Site::captured(TABLE).change("INSERT INTO t VALUES (1, 'Ann', 'theirs')"));
    exclude_note_in(&mut site);
    site.resync();
    assert_eq!(notes(&site.copy.site), ["Ann 'theirs'", "Bob 'kept'"]);
}

/// Returns a node that captures the table that it copies.
fn node(name: &'static str, inbound: bool) -> Receiver {
    let node = Receiver::named(name, TABLE, vec![("*".into(), HandlerAction::Table(TableTarget::default()))]);
    node.site.capture("t", CaptureOptions { inbound: Some(inbound), ..CaptureOptions::default() });
    node
}

/// Gives events to both nodes, followed by their echoes.
fn exchange(east: &mut Receiver, west: &mut Receiver, events: &[InboundMessage]) {
    east.apply(events);
    west.apply(events);
    let echoes = [east.site.change(""), west.site.change("")].concat();
    if !echoes.is_empty() {
        exchange(east, west, &echoes);
    }
}

#[test]
fn null_in_place_of_a_secret_does_not_travel_back() {
    for inbound in [false, true] {
        let mut east = node("east", inbound);
        let mut west = node("west", inbound);
        let events = east.site.change(ROWS);
        exchange(&mut east, &mut west, &events);
        let events = omit_note(east.site.change("UPDATE t SET note = 'secret' WHERE id = 1"));
        exchange(&mut east, &mut west, &events);
        assert_eq!(notes(&west.site), ["Ann NULL", "Bob 'kept'"]);

        east.apply(&west.site.change("UPDATE t SET name = name || '!', note = NULL"));
        assert_eq!(notes(&east.site), ["Ann! 'secret'", "Bob! NULL"]);
        east.apply(&west.site.change("UPDATE t SET note = 'new'; UPDATE t SET note = NULL"));
        assert_eq!(notes(&east.site), ["Ann! NULL", "Bob! NULL"]);
    }
}

#[test]
fn null_in_an_excluded_column_does_not_travel_back() {
    let mut east = node("east", false);
    let mut west = node("west", false);
    let events = east.site.change(ROWS);
    exchange(&mut east, &mut west, &events);
    exclude_note(&east.site);
    let events = east.site.change("UPDATE t SET name = 'Anna' WHERE id = 1");
    exchange(&mut east, &mut west, &events);
    east.apply(&west.site.change("UPDATE t SET note = NULL"));
    assert_eq!(notes(&east.site), ["Anna 'old'", "Bob 'kept'"]);
}

#[test]
fn resync_keeps_and_reports_a_former_column_that_the_copy_writes_too() {
    let mut site = Deployment::new(Kind::Inline, TABLE, ROWS);
    site.copy.site.capture("t", CaptureOptions::default());
    site.stream.extend(site.copy.site.change("UPDATE t SET note = 'mine' WHERE id = 1"));
    exclude_note_in(&mut site);
    site.resync();
    assert_eq!(notes(&site.copy.site), ["Ann 'mine'", "Bob 'kept'"]);
    site.copy.assert_divergence("may be its own");

    exclude_note(&site.copy.site);
    site.stream.extend(site.copy.site.change("UPDATE t SET name = 'Anna' WHERE id = 1"));
    site.resync();
    assert_eq!(notes(&site.copy.site), ["Ann 'mine'", "Bob 'kept'"]);
    assert_eq!(site.reports(), [""; 0]);
}

#[test]
fn secret_that_the_copy_had_before_is_cleared_unless_it_may_be_its_own() {
    let rows = format!("INSERT INTO t VALUES (1, 'Ann', '{HASH}')");
    let events = omit_note(Site::captured(TABLE).change(&rows));
    let mut plain = Receiver::new(&format!("{TABLE}; {rows}"));
    plain.apply(&events);
    assert_eq!(notes(&plain.site), ["Ann NULL"]);

    let mut captured = Receiver::new(&format!("{TABLE}; {rows}"));
    captured.site.capture("t", CaptureOptions::default());
    captured.apply(&events);
    assert_eq!(captured.site.texts("SELECT note FROM t"), [HASH]);
    captured.assert_divergence("may be its own");
}

#[test]
fn secret_setting_of_two_nodes_from_one_file_survives_a_change_by_the_peer() {
    let rows = "INSERT INTO t VALUES (1, 'smtp_password', 'Xk29fq71'), (2, 'motto', 'old')";
    let mut owner = Receiver::new(&format!("{TABLE}; {rows}"));
    owner.site.capture("t", CaptureOptions::default());
    let mut plain = Receiver::new(&format!("{TABLE}; {rows}"));
    let mut peer = Site::new("peer", &format!("{TABLE}; {rows}"));
    peer.capture("t", CaptureOptions::default());
    for _ in 0..2 {
        let events = omit_note(peer.change("UPDATE t SET note = note || '!'"));
        owner.apply(&events);
        plain.apply(&events);
        assert_eq!(notes(&owner.site), ["motto NULL", "smtp_password 'Xk29fq71'"]);
        assert_eq!(notes(&plain.site), ["motto NULL", "smtp_password NULL"]);
    }
}

#[test]
fn link_of_a_chain_passes_the_cleared_value_on() {
    let mut source = Site::captured(TABLE);
    let mut link = node("link", true);
    let mut last = Receiver::new(TABLE);
    link.apply(&source.change(ROWS));
    link.apply(&omit_note(source.change(&replace_with_secret())));
    last.apply(&link.site.change(""));
    assert_eq!(notes(&last.site), ["Anna NULL", "Bob 'kept'"]);
}
