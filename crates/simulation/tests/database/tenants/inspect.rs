//! What an inspection finds in files of every kind. `model` compares due events with what the relay does.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use outboxd_capture::{self as capture, CaptureOptions};
use outboxd_event::limits::TENANT_BACKLOG;
use outboxd_event::time;
use outboxd_relay::webhook::settings::UrlDigest;
use outboxd_relay::webhook::store;
use outboxd_store::outbox::{pause, reconcile};
use outboxd_store::schema::ddl;
use outboxd_store::sqlite::claim::FileClaim;
use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::stamp::FileStamp;
use outboxd_tenants::identity;
use outboxd_tenants::types::{Inspection, Task};
use rusqlite::Connection;

use super::{HOUR, TenantFile, events, ready};

fn unusable(file: &mut TenantFile) -> String {
    let findings = file.inspect();
    let Inspection::Unusable(why) = findings.inspection else { panic!("{findings:?}") };
    why
}

#[test]
fn file_without_our_tables_is_untouched() {
    assert_eq!(TenantFile::missing().inspect().inspection, Inspection::Missing);
    for sql in ["", "CREATE TABLE t (a)", "PRAGMA journal_mode = WAL; CREATE TABLE t (a)"] {
        let mut file = TenantFile::missing();
        Connection::open(&file.path).unwrap().execute_batch(sql).unwrap();
        let before = FileStamp::read(&file.path);
        assert_eq!(file.inspect().inspection, Inspection::Uninitialized, "{sql}");
        assert_eq!((FileStamp::read(&file.path), file.file_names()), (before, vec!["acme.db".into()]), "{sql}");
    }
}

#[test]
fn wal_that_arrives_before_its_database_is_kept() {
    let mut file = TenantFile::missing();
    std::fs::write(sidecar(&file.path, "-wal"), "frames").unwrap();
    std::fs::write(&file.path, "").unwrap();
    assert_eq!(file.inspect().inspection, Inspection::Uninitialized);
    assert_eq!(file.file_names(), ["acme.db", "acme.db-wal"]);
}

#[test]
fn unusable_files_come_with_advice_for_their_tenant() {
    let classic = format!("CREATE TABLE outbox_events ({})", ddl::CLASSIC_COLUMNS.join(", "));
    for (is_ours, sql, expected) in [
        (false, &*classic, "`outboxd db migrate --tenant acme`"),
        (false, "CREATE TABLE outbox_events (a)", "incompatible table outbox_events"),
        (true, "UPDATE outboxd_meta SET value = 99 WHERE key = 'schema_version'", "schema version 99, newer"),
        (true, "DROP TABLE outbox_events", "`outboxd db init --tenant acme`"),
        (true, "DROP TABLE outboxd_meta", "`outboxd db init --tenant acme`"),
    ] {
        let mut file = if is_ours { TenantFile::new() } else { TenantFile::missing() };
        file.execute(sql);
        let why = unusable(&mut file);
        assert!(why.contains(expected), "{sql}: {why}");
    }
    let mut file = TenantFile::new();
    std::fs::hard_link(&file.path, file.dir.path().join("link")).unwrap();
    assert!(unusable(&mut file).contains("hard links"));
    std::fs::remove_file(&file.path).unwrap();
    std::fs::write(&file.path, "not a database".repeat(50)).unwrap();
    assert!(unusable(&mut file).contains("acme.db is not a SQLite database"));
}

#[test]
fn incomplete_file_is_damaged_once_it_stops_growing() {
    let mut file = TenantFile::new();
    let copy = std::fs::File::options().write(true).open(&file.path).unwrap();
    copy.set_len(8_192).unwrap();
    copy.set_modified(UNIX_EPOCH + Duration::from_millis(file.now.unsigned_abs())).unwrap();
    assert!(matches!(file.inspect().inspection, Inspection::Unavailable(_)));
    file.now += 1_000;
    assert!(unusable(&mut file).contains("`outboxd db check --tenant acme`"));
}

#[test]
fn abandoned_wal_is_read_and_emptied_once() {
    let mut file = TenantFile::new();
    let claim = FileClaim::acquire(&file.path).unwrap();
    file.execute(&events("a", 3));
    assert!(matches!(file.inspect().inspection, Inspection::Unavailable(_)), "the file is claimed");
    drop(claim);
    for (checkpoints, expected) in [(false, false), (true, true), (true, false)] {
        file.settings.checkpoints = checkpoints;
        let before = FileStamp::read(&file.path);
        assert_eq!(file.state().last_seq, 3);
        assert_eq!(FileStamp::read(&file.path) != before, expected);
    }
}

#[test]
fn backlog_begins_above_the_limit() {
    let mut file = TenantFile::new();
    assert_eq!(file.state().tasks, []);
    file.execute(&events("a", TENANT_BACKLOG));
    assert!(!file.state().has_backlog);
    file.execute(&events("a", 1));
    assert!(file.state().has_backlog);
}

#[test]
fn long_search_is_continued_and_not_repeated() {
    let mut file = TenantFile::new();
    file.execute(&(events("a", 10_500) + "UPDATE outbox_events SET status = 'failed' WHERE seq = 1"));
    let publish = |file: &mut TenantFile| file.due(&Task::Publish);
    assert_eq!([(); 3].map(|()| publish(&mut file)), [Some(0), None, None]);
    file.execute(&events("b", 1));
    assert_eq!((publish(&mut file), file.state().has_backlog), (Some(0), false));
    file.execute("UPDATE outbox_events SET status = 'published' WHERE aggregate_id = 'b'");
    assert_eq!(publish(&mut file), None);
    file.execute("UPDATE outbox_events SET status = 'pending' WHERE seq = 1");
    assert_eq!([(); 3].map(|()| publish(&mut file)), [Some(0); 3]);
}

#[test]
fn pause_leaves_only_its_own_end_to_do() {
    let mut file = TenantFile::new();
    file.add_webhook("hook");
    file.write(|tx| store::register(tx, &file.settings.webhooks, true));
    file.execute(&events("a", 1));
    file.write(|tx| pause::begin(tx, "ann", file.now, None));
    assert_eq!(file.state().tasks, []);
    file.write(|tx| pause::begin(tx, "ann", file.now, Some(HOUR)));
    assert_eq!(file.state().tasks, [(Task::Housekeeping, file.now + HOUR)]);
    file.now += HOUR;
    assert_eq!(file.state().tasks, [(Task::Housekeeping, 0)]);
    file.write(|tx| pause::resume(tx, "ann"));
    assert_eq!(file.state().tasks, [(Task::Publish, 0), (Task::Deliver("hook".into()), 0)]);
}

#[test]
fn file_of_an_earlier_release_is_registered_again() {
    for key in ["webhook_trigger", "webhook_url:hook"] {
        let mut file = TenantFile::new();
        file.add_webhook("hook");
        Arc::make_mut(&mut file.settings.webhooks[0]).url_digest = Some(UrlDigest("digest".into()));
        file.write(|tx| store::register(tx, &file.settings.webhooks, true));
        file.execute(&format!("DELETE FROM outboxd_meta WHERE key = '{key}'"));
        assert_eq!(file.state().tasks, [(Task::Housekeeping, 0)], "{key}");
        file.write(|tx| store::register(tx, &file.settings.webhooks, true));
        assert_eq!(file.state().tasks, []);
    }
}

#[test]
fn webhooks_are_registered_once_for_each_configuration() {
    let mut file = TenantFile::new();
    for name in ["first", "second"] {
        file.add_webhook(name);
        assert_eq!(file.state().tasks, [(Task::Housekeeping, 0)]);
        file.write(|tx| store::register(tx, &file.settings.webhooks, true));
        assert_eq!(file.state().tasks, []);
    }
    file.write(|tx| store::register(tx, &[], true));
    assert_eq!(file.state().tasks, [], "another daemon has other webhooks");
    file.settings.has_stream = false;
    assert_eq!(file.state().tasks, [(Task::Housekeeping, 0)]);
}

#[test]
fn backup_and_older_schema_are_opened_without_events() {
    let mut file = TenantFile::new();
    file.write(|tx| reconcile::mark_as_backup(tx));
    assert_eq!(file.state().tasks, [], "a template has nothing to compare with the stream");
    file.write(|tx| identity::assign(tx, "acme", "known"));
    assert_eq!(file.state().tasks, [(Task::Publish, 0)]);
    file.execute("UPDATE outboxd_meta SET value = 1 WHERE key = 'schema_version'");
    assert_eq!(file.state().tasks, [(Task::Housekeeping, 0)]);
}

#[test]
fn migration_is_repaired_when_it_is_over_or_else_reported() {
    let mut file = TenantFile::new();
    file.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    file.write(|tx| {
        capture::inline::add(tx, "ann", &CaptureOptions { table: "t".into(), ..Default::default() }, false)
    });
    assert_eq!(file.state().tasks, []);
    file.execute("ALTER TABLE t ADD COLUMN b");
    let changed_at = UNIX_EPOCH + Duration::from_millis(file.now.unsigned_abs());
    std::fs::File::open(&file.path).unwrap().set_modified(changed_at).unwrap();
    assert_eq!(file.state().tasks, [(Task::Housekeeping, file.now + 3_000)]);
    assert_eq!([2_999, 3_000].map(|later| file.cache.due_repair(file.now + later).is_some()), [false, true]);

    file.settings.updates_captures = false;
    let findings = file.inspect();
    let warning = outboxd_store::suggestion::Target::for_tenant("acme").enter(|| findings.warnings[0].to_string());
    assert!(warning.contains("`outboxd capture refresh --tenant acme`"), "{findings:?}");
    assert_eq!(ready(findings).tasks, []);
    file.execute("DROP INDEX idx_outbox_delivery");
    assert_eq!(file.state().tasks, [(Task::Housekeeping, 0)]);
}

/// Returns a tenant with the captured table `t`, which has been inspected.
fn with_capture() -> TenantFile {
    let mut file = TenantFile::new();
    file.execute("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    file.write(|tx| {
        capture::inline::add(tx, "ann", &CaptureOptions { table: "t".into(), ..Default::default() }, false)
    });
    capture::inline::sidecar::save(&file.connect());
    assert_eq!(file.state().tasks, []);
    file
}

#[test]
fn schema_that_keeps_changing_delays_a_repair_for_a_limited_time() {
    let mut file = with_capture();
    file.execute("DROP TABLE t; CREATE TABLE t (id INTEGER PRIMARY KEY)");
    let start = file.now;
    let mut inspect_at = |second: i64| {
        file.now = start + second * 1_000;
        file.execute("CREATE TABLE staging (x); DROP TABLE staging");
        let changed_at = UNIX_EPOCH + Duration::from_millis(file.now.unsigned_abs());
        std::fs::File::open(&file.path).unwrap().set_modified(changed_at).unwrap();
        let is_reported = !file.inspect().warnings.is_empty();
        (file.cache.due_repair(file.now).is_some(), is_reported)
    };
    assert_eq!([0, 2, 4, 6].map(&mut inspect_at), [(false, false); 4]);
    assert_eq!([8, 10].map(&mut inspect_at), [(false, true), (true, true)]);
}

#[test]
fn emptied_records_are_due_for_repair_and_a_lost_capture_is_reported() {
    let mut file = with_capture();
    file.execute("DELETE FROM outboxd_captures");
    assert_eq!(file.state().tasks, [(Task::Housekeeping, 0)]);
    file.execute("DROP TABLE t; CREATE TABLE t (id INTEGER PRIMARY KEY)");
    let findings = file.inspect();
    assert!(format!("{}", findings.warnings[0]).contains("its capture was lost"), "{findings:?}");
    assert_eq!(ready(findings).tasks, []);
}

#[test]
fn only_deletable_rows_make_retention_due() {
    let mut file = TenantFile::new();
    file.settings.retention[0].1 = Duration::from_secs(24 * 3_600);
    let long_ago = time::format_stored(file.now - 48 * HOUR);
    file.execute(&format!(
        "{} UPDATE outbox_events SET status = 'failed', published_at = '{long_ago}'",
        events("a", 2)
    ));
    assert_eq!(file.due(&Task::Housekeeping), None);
    file.execute("UPDATE outbox_events SET status = 'published', stream_seq = 1 WHERE seq = 2");
    assert_eq!(file.due(&Task::Housekeeping), Some(0));
}

#[test]
fn published_events_of_a_long_history_are_counted_from_its_ends() {
    let mut file = TenantFile::new();
    file.execute(&(events("a", 2_000) + "UPDATE sqlite_sequence SET seq = 900000 WHERE name = 'outbox_events'"));
    file.execute("DELETE FROM outbox_events WHERE seq > 3");
    file.execute(&(events("a", 1_500) + "UPDATE outbox_events SET status = 'published' WHERE seq > 1"));
    let stats = file.inspect().stats.unwrap();
    assert_eq!((stats.counts.outbox.pending, stats.published), (1, 1_502));
}
