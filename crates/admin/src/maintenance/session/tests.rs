use std::cell::{Cell, RefCell};
use std::os::unix::fs::PermissionsExt;

use super::*;
use outboxd_capture::{CaptureOptions, Image};
use outboxd_store::sqlite::statements::CachedStatements;

/// Keeps the messages, and runs a hook at each check.
struct Recorder<'a> {
    messages: RefCell<Vec<String>>,
    on_check: &'a dyn Fn() -> Result<()>,
}

impl<'a> Recorder<'a> {
    fn new(on_check: &'a dyn Fn() -> Result<()>) -> Self {
        Self { messages: RefCell::default(), on_check }
    }
}

impl Observer for Recorder<'_> {
    fn info(&self, message: &str) {
        self.messages.borrow_mut().push(message.into());
    }

    fn warn(&self, message: &str) {
        self.info(&format!("warning: {message}"));
    }

    fn check(&self) -> Result<()> {
        (self.on_check)()
    }
}

/// A database with the captured tables `orders` and `users`, and an empty outbox.
struct Shop {
    maintenance: Maintenance,
    _dir: tempfile::TempDir,
}

impl Shop {
    fn new() -> Self {
        Self::with(CaptureOptions::default())
    }

    /// `options` are those of `orders`.
    fn with(options: CaptureOptions) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("shop.db");
        outboxd_setup::init(&database, "shop", false).unwrap();
        let maintenance = Maintenance {
            database,
            settings: ConnectionSettings::default(),
            source: "shop".into(),
            actor: "test".into(),
        };
        let shop = Self { maintenance, _dir: dir };
        shop.sql(
            "CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT, note TEXT);
            INSERT INTO orders VALUES (1, 'first', NULL), (2, 'second', 'call'), (3, 'third', NULL);
            CREATE TABLE users (name TEXT PRIMARY KEY, score REAL); INSERT INTO users VALUES ('u', 0.1)",
        );
        shop.capture(CaptureOptions { table: "orders".into(), ..options });
        shop.capture(CaptureOptions { table: "users".into(), ..CaptureOptions::default() });
        shop
    }

    fn open(&self) -> Connection {
        let conn = Connection::open(&self.maintenance.database).unwrap();
        conn.execute_batch("PRAGMA synchronous = OFF").unwrap();
        conn
    }

    fn sql(&self, sql: &str) {
        self.open().execute_batch(sql).unwrap();
    }

    fn capture(&self, definition: CaptureOptions) {
        self.maintenance.change(&mut self.open(), |tx| capture::inline::add(tx, "test", &definition, false)).unwrap();
        capture::inline::sidecar::save(&self.open());
    }

    fn prepare(&self, drop_triggers: bool) {
        self.maintenance.prepare("migrate", drop_triggers, &Recorder::new(&|| Ok(()))).unwrap();
    }

    /// Returns the messages.
    fn finish(&self) -> String {
        let recorder = Recorder::new(&|| Ok(()));
        self.maintenance.finish(&recorder).unwrap();
        assert!(!is_unfinished(&self.maintenance.database));
        recorder.messages.into_inner().join("\n")
    }

    /// Returns the events that `finish` writes after the migration.
    fn migrate(&self, drop_triggers: bool, migration: &str) -> Vec<String> {
        self.prepare(drop_triggers);
        self.sql(migration);
        let before = self.events().len();
        let messages = self.finish();
        assert_eq!(self.missed(), [""; 0], "{messages}");
        assert!(!messages.contains("backfill"), "{messages}");
        assert_eq!(capture::inline::gaps(&self.open()).unwrap(), []);
        self.events().split_off(before)
    }

    fn events(&self) -> Vec<String> {
        const SQL: &str = "SELECT event_type || ' ' || aggregate_id || ' ' || (payload_json -> 'data') FROM outbox_events ORDER BY seq";
        self.open()
            .fetch_all(SQL, [], |row| Ok(String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?).into_owned()))
            .unwrap()
    }

    fn missed(&self) -> Vec<String> {
        missed::list(&self.open()).unwrap().into_iter().map(|missed| missed.table).collect()
    }

    fn baseline(&self) -> PathBuf {
        baseline::path(&self.maintenance.database)
    }
}

fn rebuild(columns: &str, rows: &str) -> String {
    format!(
        "CREATE TABLE new ({columns}); INSERT INTO new {rows}; DROP TABLE orders; ALTER TABLE new RENAME TO orders;"
    )
}

const COLUMNS: &str = "id INTEGER PRIMARY KEY, state TEXT, note TEXT";

#[test]
fn only_rows_that_changed_in_a_rebuild_get_events() {
    let shop = Shop::new();
    let rows = "VALUES (1, 'first', NULL), (3, 'THIRD', NULL), (4, 'new', NULL)";
    assert_eq!(
        shop.migrate(false, &rebuild(COLUMNS, rows)),
        [
            r#"orders.deleted 2 {"id":2}"#,
            r#"orders.snapshot 3 {"id":3,"state":"THIRD","note":null}"#,
            r#"orders.snapshot 4 {"id":4,"state":"new","note":null}"#,
        ]
    );
    shop.sql("DELETE FROM orders WHERE id = 4");
    assert!(shop.events()[3].starts_with("orders.deleted 4"));
}

#[test]
fn a_migration_that_changes_no_row_writes_no_event() {
    for (drop_triggers, migration) in [
        (false, "VACUUM".to_owned()),
        (true, "VACUUM".to_owned()),
        (false, "ALTER TABLE orders ADD COLUMN color TEXT".to_owned()),
        (false, "ALTER TABLE orders RENAME TO sales".to_owned()),
        (
            false,
            rebuild("note TEXT, state TEXT NOT NULL, id INTEGER PRIMARY KEY", "SELECT note, state, id FROM orders"),
        ),
    ] {
        assert_eq!(Shop::new().migrate(drop_triggers, &migration), [""; 0], "{migration}");
    }
}

#[test]
fn changes_that_had_complete_events_get_no_second_one() {
    for image in [Image::After, Image::Both, Image::Key] {
        let shop = Shop::with(CaptureOptions { image: Some(image), ..CaptureOptions::default() });
        let changes =
            "UPDATE orders SET state = 'paid'; DELETE FROM orders WHERE id = 2; INSERT INTO orders (id) VALUES (9)";
        assert_eq!(shop.migrate(false, changes), [""; 0], "{image:?}");
    }
}

#[test]
fn rows_are_compared_with_their_last_event() {
    let shop = Shop::new();
    let with_events = "UPDATE orders SET state = 'x' WHERE id = 1; DELETE FROM orders WHERE id = 2;
        UPDATE orders SET state = 'kept' WHERE id = 3; INSERT INTO orders (id) VALUES (9);
        INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('orders', 3, 'orders.mailed', '{}');";
    let undo = rebuild(COLUMNS, "VALUES (1, 'first', NULL), (2, 'second', 'call'), (3, 'kept', NULL)");
    assert_eq!(
        shop.migrate(false, &format!("{with_events} {undo}")),
        [
            r#"orders.deleted 9 {"id":9}"#,
            r#"orders.snapshot 1 {"id":1,"state":"first","note":null}"#,
            r#"orders.snapshot 2 {"id":2,"state":"second","note":"call"}"#,
        ]
    );
}

#[test]
fn an_event_that_lacked_a_new_column_is_followed_by_a_complete_one() {
    let migration = "ALTER TABLE orders ADD COLUMN total INTEGER; UPDATE orders SET total = 7 WHERE id = 1";
    assert_eq!(
        Shop::new().migrate(false, migration),
        [r#"orders.snapshot 1 {"id":1,"state":"first","note":null,"total":7}"#]
    );
}

#[test]
fn a_default_a_drop_and_a_rename_change_the_rows_that_have_a_value() {
    assert_eq!(Shop::new().migrate(false, "ALTER TABLE orders ADD COLUMN total INTEGER DEFAULT 0").len(), 3);
    assert_eq!(
        Shop::new().migrate(false, "ALTER TABLE orders DROP COLUMN note"),
        [r#"orders.snapshot 2 {"id":2,"state":"second"}"#]
    );
    assert_eq!(
        Shop::new().migrate(false, "ALTER TABLE orders RENAME COLUMN note TO remark"),
        [r#"orders.snapshot 2 {"id":2,"state":"second","remark":"call"}"#]
    );
}

#[test]
fn a_new_primary_key_deletes_the_old_ids() {
    let migration =
        rebuild("shop TEXT, id INTEGER, PRIMARY KEY (shop, id)", "SELECT 'a/b', id FROM orders WHERE id = 1");
    assert_eq!(
        Shop::new().migrate(false, &migration),
        [
            r#"orders.deleted 1 {"id":1}"#,
            r#"orders.deleted 2 {"id":2}"#,
            r#"orders.deleted 3 {"id":3}"#,
            r#"orders.snapshot a~1b/1 {"shop":"a/b","id":1}"#,
        ]
    );
}

#[test]
fn a_renamed_table_is_compared_without_its_triggers() {
    let migration = "ALTER TABLE orders RENAME TO sales; DELETE FROM sales WHERE id = 1";
    assert_eq!(Shop::new().migrate(true, migration), [r#"orders.deleted 1 {"id":1}"#]);
}

#[test]
fn events_have_the_shape_of_the_image() {
    let migrate = |image| {
        let shop = Shop::with(CaptureOptions { image: Some(image), ..CaptureOptions::default() });
        shop.migrate(true, "DELETE FROM orders WHERE id = 2; UPDATE orders SET state = 's' WHERE id = 1")
    };
    assert_eq!(migrate(Image::Key), [r#"orders.deleted 2 {"id":2}"#, r#"orders.snapshot 1 {"id":1}"#]);
    let row = r#"{"id":1,"state":"s","note":null}"#;
    assert_eq!(
        migrate(Image::Both),
        [
            r#"orders.deleted 2 {"before":{"id":2},"after":null}"#.into(),
            format!(r#"orders.snapshot 1 {{"before":{row},"after":{row}}}"#)
        ]
    );
}

#[test]
fn keys_of_any_storage_class_and_the_last_bit_of_a_real_are_compared() {
    let shop = Shop::new();
    shop.sql("INSERT INTO users VALUES (x'00ff', 1), (x'01', 1), ('', 1), (CAST(x'61ff' AS TEXT), 1)");
    let migration =
        "UPDATE users SET score = 0.10000000000000002 WHERE name = 'u'; DELETE FROM users WHERE name IN (x'01', '');
        UPDATE users SET score = 2 WHERE score = 1";
    let events = shop.migrate(true, migration);
    let heads: Vec<&str> = events.iter().map(|event| event.split(" {").next().unwrap()).collect();
    assert_eq!(
        heads,
        [
            "users.deleted (empty)",
            "users.deleted 01",
            "users.snapshot a\u{fffd}",
            "users.snapshot u",
            "users.snapshot 00ff"
        ]
    );
}

#[test]
fn storage_classes_are_compared_and_reported() {
    const TYPES: &str = "SELECT event_type || (payload_json -> '$.capture.types') FROM outbox_events ORDER BY seq";
    let shop = Shop::new();
    shop.sql("CREATE TABLE files (id BLOB PRIMARY KEY, body); INSERT INTO files VALUES (x'01', 1), (x'02', 'ab')");
    shop.capture(CaptureOptions { table: "files".into(), ..CaptureOptions::default() });
    shop.migrate(true, "DELETE FROM files WHERE id = x'01'; UPDATE files SET body = unhex(body)");
    let types: Vec<String> = shop.open().fetch_all(TYPES, [], |row| row.get(0)).unwrap();
    assert_eq!(types, [r#"files.deleted{"id":"blob"}"#, r#"files.snapshot{"id":"blob","body":"blob"}"#]);
}

#[test]
fn an_excluded_column_is_not_compared_and_the_baseline_holds_no_values() {
    let shop = Shop::with(CaptureOptions { exclude: Some(vec!["note".into()]), ..CaptureOptions::default() });
    std::fs::set_permissions(&shop.maintenance.database, std::fs::Permissions::from_mode(0o664)).unwrap();
    shop.prepare(true);
    let saved = String::from_utf8_lossy(&std::fs::read(shop.baseline()).unwrap()).into_owned();
    assert!(saved.contains(r#"{"id":2}"#) && !saved.contains("second") && !saved.contains("call"));
    assert_eq!(shop.baseline().metadata().unwrap().permissions().mode() & 0o777, 0o660);
    shop.sql("UPDATE orders SET note = 'other'");
    shop.finish();
    assert_eq!(shop.events(), [""; 0]);
}

#[test]
fn a_dropped_table_is_reported_and_the_others_are_compared() {
    let shop = Shop::new();
    shop.prepare(true);
    shop.sql("DROP TABLE orders; DELETE FROM users");
    let messages = shop.finish();
    assert!(messages.contains("warning: orders is not being captured"), "{messages}");
    assert_eq!(shop.events(), [r#"users.deleted u {"name":"u"}"#]);
}

#[test]
fn changes_that_were_missed_before_stay_reported() {
    let shop = Shop::new();
    shop.sql(&rebuild(COLUMNS, "SELECT * FROM orders WHERE id > 1"));
    shop.prepare(true);
    shop.sql("DELETE FROM orders WHERE id = 2");
    assert!(shop.finish().contains("outboxd capture backfill orders"));
    assert_eq!((shop.events(), shop.missed()), (vec![r#"orders.deleted 2 {"id":2}"#.into()], vec!["orders".into()]));
}

#[test]
fn a_table_whose_events_are_refused_is_reported() {
    let shop = Shop::new();
    shop.prepare(true);
    shop.sql(
        "DELETE FROM orders; DELETE FROM users; CREATE TRIGGER veto BEFORE INSERT ON outbox_events
        WHEN NEW.aggregate_id = '2' BEGIN SELECT RAISE(ABORT, 'not this one'); END",
    );
    assert!(shop.finish().contains("not this one"));
    assert_eq!(shop.missed(), ["orders"]);
    assert_eq!(shop.events().last().unwrap(), r#"users.deleted u {"name":"u"}"#);
}

#[test]
fn wal_mode_and_our_schema_are_restored() {
    let shop = Shop::new();
    let migration =
        "PRAGMA journal_mode = DELETE; DROP VIEW outboxd_emit; DROP TABLE outboxd_versions; DELETE FROM users";
    assert_eq!(shop.migrate(true, migration), [r#"users.deleted u {"name":"u"}"#]);
    assert_eq!(shop.open().fetch_one("PRAGMA journal_mode", [], |row| row.get::<_, String>(0)).unwrap(), "wal");
    assert_eq!(schema::differences(&shop.open()).unwrap(), [""; 0]);
}

#[test]
fn events_that_were_lost_with_the_outbox_are_reported() {
    let shop = Shop::new();
    shop.sql("UPDATE users SET score = 5");
    shop.prepare(false);
    shop.sql("DELETE FROM orders WHERE id = 1; DROP TABLE outbox_events");
    shop.finish();
    assert_eq!((shop.events(), shop.missed()), (vec![r#"orders.deleted 1 {"id":1}"#.into()], vec!["users".into()]));
}

#[test]
fn a_database_that_was_reset_is_not_initialized() {
    let shop = Shop::new();
    shop.prepare(false);
    std::fs::write(&shop.maintenance.database, "").unwrap();
    let error = shop.maintenance.finish(&Recorder::new(&|| Ok(()))).unwrap_err();
    assert!(matches!(error, StoreError::NoTables { .. }), "{error:?}");
    outboxd_setup::init(&shop.maintenance.database, "shop", false).unwrap();
    assert!(shop.finish().contains("orders cannot be compared"));
}

#[test]
fn a_row_that_the_application_changes_after_the_comparison_keeps_its_own_event() {
    let shop = Shop::new();
    shop.prepare(true);
    shop.sql("DELETE FROM orders WHERE id = 1; UPDATE orders SET state = 'migrated'");
    // The first check comes after the snapshot has begun.
    let is_done = Cell::new(false);
    let write = || {
        if !is_done.replace(true) {
            shop.sql("INSERT INTO orders (id) VALUES (1); DELETE FROM orders WHERE id = 2");
        }
        Ok(())
    };
    shop.maintenance.finish(&Recorder::new(&write)).unwrap();
    let events = shop.events();
    let heads: Vec<&str> = events.iter().map(|event| event.split(" {").next().unwrap()).collect();
    assert_eq!(heads, ["orders.created 1", "orders.deleted 2", "orders.snapshot 3"]);
}

#[test]
fn a_table_that_loses_its_triggers_during_the_comparison_is_compared_later() {
    let shop = Shop::new();
    shop.prepare(true);
    shop.sql("DELETE FROM orders WHERE id = 1");
    let is_done = Cell::new(false);
    let migrate = || {
        if !is_done.replace(true) {
            shop.sql(&rebuild(COLUMNS, "VALUES (1, 'back', NULL)"));
        }
        Ok(())
    };
    shop.maintenance.finish(&Recorder::new(&migrate)).unwrap();
    assert_eq!(shop.events(), [""; 0]);
    assert_eq!(shop.migrate(false, "SELECT 1").len(), 3);
}

#[test]
fn an_interrupted_comparison_is_finished_by_the_next_run_without_duplicates() {
    const ROWS: usize = 2_000;
    let shop = Shop::new();
    shop.prepare(true);
    shop.sql(&format!(
        "WITH RECURSIVE n (i) AS (SELECT 4 UNION ALL SELECT i + 1 FROM n LIMIT {ROWS}) INSERT INTO orders (id) SELECT i FROM n"
    ));
    let stop = || if shop.events().is_empty() { Ok(()) } else { Err(StoreError::Refused("stop".into())) };
    assert!(shop.maintenance.finish(&Recorder::new(&stop)).is_err());
    assert!((1..ROWS).contains(&shop.events().len()), "the events take more than one transaction");
    assert!(is_unfinished(&shop.maintenance.database));
    assert_eq!(shop.migrate(false, "SELECT 1"), [""; 0]);
    assert_eq!(shop.events().len(), ROWS);
}

#[test]
fn a_damaged_baseline_is_reported() {
    let shop = Shop::new();
    marker::create(&shop.maintenance.database).unwrap();
    assert_eq!((shop.finish(), shop.missed()), (String::new(), vec![]));
    shop.prepare(false);
    std::fs::write(shop.baseline(), [b'x'; 4096]).unwrap();
    assert!(shop.finish().contains("cannot be compared"));
    assert_eq!(shop.missed(), ["orders", "users"]);
}

#[test]
fn the_baseline_of_a_tenant_is_not_applied_to_the_next_one() {
    let old = Shop::new();
    let new = Shop::new();
    old.sql("INSERT INTO outboxd_meta VALUES ('tenant', 'acme')");
    new.sql(
        "DELETE FROM orders; DELETE FROM outbox_events; UPDATE outboxd_meta SET value = 'new' WHERE key = 'source'",
    );
    old.prepare(false);
    std::fs::rename(&new.maintenance.database, &old.maintenance.database).unwrap();
    assert!(old.finish().contains("another source"));
    assert_eq!(old.events(), [""; 0]);
    assert!(!String::from_utf8_lossy(&std::fs::read(old.baseline()).unwrap()).contains(r#"{"id":2}"#));
}

#[test]
fn only_one_process_finishes_a_comparison() {
    let shop = Shop::new();
    shop.prepare(false);
    let claim = MarkerClaim::acquire(&shop.maintenance.database).unwrap();
    let error = shop.maintenance.finish(&Recorder::new(&|| Ok(()))).unwrap_err();
    assert!(claim.is_some() && matches!(error, StoreError::Maintenance { .. }), "{error:?}");
}
