//! A resync, from the source's transactions to the copy's sweep.

use std::time::Duration;

use outboxd_copy::handler::status::ResyncStatus;
use outboxd_event::inbound::identity::identify;
use outboxd_inbox::types::TableTarget;

use super::deployment::Deployment;
use crate::capture::kinds::{KINDS, Kind};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, v UNIQUE)";
const ROWS: &str = "INSERT INTO t VALUES (1, 'a'), (2, 'b'), (3, 'c')";

/// Returns a deployment whose copy lacks a row, has one that differs, and an extra one with the missing row's value.
fn damaged(kind: Kind) -> Deployment {
    let site = Deployment::new(kind, TABLE, ROWS);
    site.copy.site.run("DELETE FROM t WHERE id = 1; UPDATE t SET v = 'x' WHERE id = 2; INSERT INTO t VALUES (9, 'a')");
    site
}

fn has_extra_row(site: &Deployment) -> bool {
    !site.copy.site.dump("SELECT 1 FROM t WHERE id = 9").is_empty()
}

#[test]
fn missing_and_different_rows_are_written_and_extra_ones_removed() {
    for kind in KINDS {
        let mut site = damaged(kind);
        let first = site.stream.len();
        site.resync();
        site.assert_confirmed();
        let mut types =
            Vec::from_iter(site.stream[first..].iter().map(|message| identify(message).unwrap().event_type));
        types.sort();
        assert_eq!(
            types,
            ["outboxd_resync.finished", "outboxd_resync.started", "t.snapshot", "t.snapshot", "t.snapshot"]
        );
    }
}

#[test]
fn table_is_not_confirmed_while_a_row_is_displaced() {
    let mut site = Deployment::new(Kind::Inline, "CREATE TABLE Items (id INTEGER PRIMARY KEY, v)", "");
    site.copy.site.run("CREATE UNIQUE INDEX own ON Items (v)");
    site.change("INSERT INTO Items VALUES (1, 'a'), (2, 'a')");
    site.resync();
    let table = &site.copy.status().tables[0];
    assert_eq!((&table.confirmed_at, table.displaced), (&None, 1));
    site.copy.site.run("DROP INDEX own");
    site.deliver();
    site.assert_confirmed();
}

#[test]
fn empty_table_empties_its_copy() {
    for kind in KINDS {
        let mut site = Deployment::new(kind, TABLE, "");
        site.copy.site.run(ROWS);
        site.resync();
        site.assert_confirmed();
    }
}

#[test]
fn nothing_is_removed_until_the_last_row_has_arrived() {
    let mut site = damaged(Kind::Inline);
    site.send_rows(|_| {});
    let last = site.stream.iter().rposition(|message| identify(message).unwrap().event_type == "t.snapshot").unwrap();
    let late = site.stream.remove(last);
    site.deliver();
    assert!(has_extra_row(&site));
    assert_eq!(site.copy.status().tables[0].resync, Some(ResyncStatus { arrived: 2, expected: Some(3) }));
    site.copy.now += 300_001;
    site.copy.assert_divergence("a resync was interrupted");
    site.stream.push(late);
    site.deliver();
    site.assert_confirmed();
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn sweep_takes_many_pages_and_keeps_the_rows_that_change_meanwhile() {
    const MANY: &str = "WITH n(i) AS (SELECT 10 UNION ALL SELECT i + 1 FROM n WHERE i < 1500) INSERT INTO t SELECT";
    for kind in KINDS {
        let mut site = Deployment::new(kind, TABLE, &format!("{MANY} i * 2, i FROM n"));
        site.copy.site.run(&format!("{MANY} i * 2 + 1, -i FROM n"));
        site.budget = Duration::from_millis(5);
        let mut step = 10;
        site.send_rows(|site| {
            step += 1;
            site.change(&format!("INSERT INTO t VALUES ({step} * 2 + 1, NULL); DELETE FROM t WHERE id = {step} * 20"));
        });
        site.deliver();
        site.assert_confirmed();
    }
}

#[test]
fn replayed_resync_removes_nothing() {
    let mut site = damaged(Kind::Inline);
    let first = site.stream.len();
    site.resync();
    let resync = first..site.stream.len();
    site.change("INSERT INTO t VALUES (4, 'd'); DELETE FROM t WHERE id = 1");
    site.replay(resync.clone());
    site.deliver();
    site.assert_confirmed();

    // The same holds if the copy has never seen that resync.
    site.copy.site.run("DROP TABLE outboxd_copy_tables; DROP TABLE outboxd_copy_rows");
    site.replay(resync);
    site.deliver();
    assert_eq!(site.copy.site.texts("SELECT v FROM t WHERE id = 4"), ["d"]);
}

#[test]
fn second_resync_supersedes_an_unfinished_one() {
    for kind in KINDS {
        let mut site = damaged(kind);
        let interrupted = site.start_resync("t");
        site.deliver();
        assert!(has_extra_row(&site));
        site.resync();
        site.assert_confirmed();
        assert!(site.scan(&interrupted).unwrap_err().to_string().contains("run it again"));
    }
}

#[test]
fn resync_whose_start_was_purged_removes_nothing_and_is_reported() {
    let mut site = damaged(Kind::Inline);
    let resync = site.start_resync("t");
    site.purge();
    while !site.scan(&resync).unwrap() {}
    site.deliver();
    assert!(has_extra_row(&site));
    site.copy.assert_divergence("missed events");
    site.resync();
    site.assert_confirmed();
}

#[test]
fn loss_during_a_resync_outlasts_it() {
    let mut site = damaged(Kind::Inline);
    site.send_rows(|_| {});
    let last = site.stream.pop().unwrap();
    site.deliver();
    site.source.run("DELETE FROM t WHERE id = 3");
    site.purge();
    site.stream.push(last);
    site.deliver();
    assert!(!has_extra_row(&site));
    site.copy.assert_divergence("missed events");
    assert_eq!(site.copy.status().tables[0].confirmed_at, None);
}

#[test]
fn trigger_that_refuses_the_sweep_is_reported() {
    let target = TableTarget { fires_triggers: true, ..Default::default() };
    let mut site = Deployment::without_copy(Kind::Inline, TABLE, target);
    site.init(false);
    site.copy.site.run(
        "INSERT INTO t VALUES (9, 'z'); CREATE TRIGGER keep BEFORE DELETE ON t BEGIN SELECT RAISE(ABORT, 'kept'); END",
    );
    site.resync();
    site.copy.assert_divergence("could not remove the extra rows");
    site.copy.site.run("DROP TRIGGER keep");
    site.resync();
    site.assert_confirmed();
}
