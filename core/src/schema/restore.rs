//! Our tables after somebody has dropped them: a migration tool that takes what no model names for tables to drop.
//!
//! Views and the triggers on tables of the application outlive that, and from then on every write of the application to a
//! captured table fails. So the tables come back first. The events in them are lost to the database; those that were
//! published are in the stream, and it is read before anything new goes out, so that versions go on above them.

use std::path::Path;

use rusqlite::{Connection, Transaction};

use crate::capture;
use crate::outbox::{audit, owner, rewound};
use crate::schema::{self, ddl, portable, repair};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::Statements;

/// Whether the file has had our tables: something of ours is left that nobody else makes.
pub(crate) fn has_remains(conn: &Connection) -> Result<bool> {
    let is_there = |name| schema::stored_sql(conn, name).map(|found| found.is_some());
    Ok(!capture::trigger_names(conn)?.is_empty() || is_there(ddl::EMIT_VIEW.name)? || is_there("outboxd_meta")?)
}

/// Names of our tables that are not in the file, in the order in which they are made.
pub fn missing_tables(conn: &Connection) -> Result<Vec<&'static str>> {
    const THERE: &str = "SELECT lower(name) FROM sqlite_master WHERE type = 'table'";
    let there: Vec<String> = conn.list(THERE, [], |r| r.get(0)).step("read the schema")?;
    let tables = ddl::objects().filter(|object| object.kind == "table");
    Ok(tables.map(|object| object.name).filter(|name| !there.iter().any(|t| t == name)).collect())
}

/// Restores what is missing beside an existing outbox, and updates outdated definitions. Unless a table is missing, other
/// objects that merely differ are left to `db migrate`.
pub(super) fn parts(tx: &Transaction<'_>) -> Result<Vec<String>> {
    let done = if missing_tables(tx)?.is_empty() {
        drop_earlier_views(tx)?;
        [portable::update_tables(tx)?, repair::create_missing(tx)?].concat()
    } else {
        [schema::fix(tx)?, capture::adopt(tx, "db init")?].concat()
    };
    if !done.is_empty() {
        audit::write(tx, "db init", "restore", "schema", &done.join("; "))?;
    }
    Ok(done)
}

/// Drops views that have the definition of an earlier release, so that they are recreated with the current one.
fn drop_earlier_views(tx: &Transaction<'_>) -> Result<()> {
    repair::record_debezium(tx)?;
    for view in [ddl::EMIT_VIEW, ddl::DEBEZIUM_VIEW] {
        if schema::stored_sql(tx, view.name)?.is_some_and(|(_, sql)| view.is_earlier_view(&sql)) {
            tx.execute_batch(&format!("DROP VIEW {}", view.name)).step("update a view")?;
        }
    }
    Ok(())
}

/// Puts the outbox back with all that belongs to it, or the first rows of `outboxd_meta` where a dump without rows made our
/// tables. It is a database that went back to its beginning: see [`rewound::mark_copy`].
pub(super) fn outbox(tx: &Transaction<'_>, path: &Path, source: &str) -> Result<Vec<String>> {
    schema::keep_processed(tx)?;
    let known = owner::last_source(path).unwrap_or_default();
    let source = if source.is_empty() { &known } else { source };
    let is_dropped = schema::stored_sql(tx, ddl::OUTBOX.name)?.is_none();
    let mut done = schema::fix(tx)?;
    // of dropped tables the version is known, or lost with them
    let different = if is_dropped { Vec::new() } else { schema::differences(tx)? };
    if !different.is_empty() {
        return Err(StoreError::Refused(format!(
            "the tables of outboxd came from a dump without rows, and another version of outboxd made them ({}): copy the rows \
             of outboxd_meta too, then `outboxd db migrate`",
            different.join("; ")
        )));
    }
    schema::write_meta(tx, source, "init")?;
    rewound::mark_copy(tx)?;
    done.extend(capture::adopt(tx, "db init")?);
    done.push(if is_dropped {
        "events that were not published yet are lost; before new ones go out they are compared with the stream, so that \
         versions go on above those that receivers have seen"
            .into()
    } else {
        "the table outboxd_meta had no rows, as after a dump without rows; its first rows are back".into()
    });
    audit::write(tx, "db init", "restore", "schema", &done.join("; "))?;
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::capture::Definition;
    use crate::outbox::owner::OwnerLock;
    use crate::sqlite::connection::{self, Access, Settings};

    const ORDER: &str = "INSERT INTO orders (state) VALUES ('placed')";

    /// A shop whose orders are captured, and its file.
    fn shop(dir: &tempfile::TempDir) -> (std::path::PathBuf, Connection) {
        let path = dir.path().join("shop.db");
        schema::init(&path, "", false).unwrap();
        let mut conn = connection::open(&path, Access::Write, &Settings::default()).unwrap().conn;
        conn.execute_batch("CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT, secret TEXT)").unwrap();
        let tx = conn.transaction().unwrap();
        let (aggregate_type, exclude) = (Some("order".to_owned()), Some(vec!["secret".to_owned()]));
        let wanted = Definition { table: "orders".into(), aggregate_type, exclude, ..Definition::default() };
        capture::add(&tx, "ann", &wanted, false).unwrap();
        tx.commit().unwrap();
        conn.execute_batch(ORDER).unwrap();
        (path, conn)
    }

    fn whole(conn: &Connection) {
        assert_eq!(schema::differences(conn).unwrap(), [""; 0]);
        let captures = capture::list(conn).unwrap();
        let told: Vec<_> =
            captures.iter().map(|c| (&c.table[..], &c.aggregate_type[..], &c.exclude[..], c.state)).collect();
        assert_eq!(told, [("orders", "order", &["secret".to_owned()][..], "ok")]);
        let before: i64 = conn.query_row("SELECT count(*) FROM outbox_events", [], |r| r.get(0)).unwrap();
        conn.execute_batch(ORDER).unwrap();
        let after: i64 = conn.query_row("SELECT count(*) FROM outbox_events", [], |r| r.get(0)).unwrap();
        assert_eq!(after, before + 1);
    }

    #[test]
    fn a_tool_that_drops_all_our_tables_is_undone_and_the_source_stays() {
        let dir = tempfile::tempdir().unwrap();
        let (path, conn) = shop(&dir);
        let source = schema::meta_get(&conn, "source").unwrap().unwrap();
        OwnerLock::try_take(&path).unwrap().unwrap().note_source(&source);
        for object in ddl::objects().filter(|object| object.kind == "table") {
            conn.execute_batch(&format!("DROP TABLE {}", object.name)).unwrap();
        }
        assert!(conn.execute_batch(ORDER).is_err(), "the shop is down");
        let made = schema::init(&path, "", false).unwrap();
        assert_eq!((made.tables, &made.source), (false, &source));
        assert!(made.restored.iter().any(|what| what == "orders is captured as before"), "{made:?}");
        whole(&conn);
        assert!(rewound::Comparison::begin(&conn, None).unwrap().is_needed(), "versions began again at one");
        assert_eq!(schema::init(&path, "", false).unwrap().restored, [""; 0]);
    }

    #[test]
    fn a_dump_without_rows_becomes_an_outbox_of_its_own() {
        let dir = tempfile::tempdir().unwrap();
        let (_, conn) = shop(&dir);
        const SCHEMA: &str = "SELECT group_concat(sql, ';\n') FROM (SELECT sql FROM sqlite_master
            WHERE sql IS NOT NULL AND name NOT LIKE 'sqlite_%' ORDER BY rowid)";
        let dump: String = conn.query_row(SCHEMA, [], |r| r.get(0)).unwrap();
        let copy = |name: &str, dump: &str| {
            let path = dir.path().join(name);
            let copy = Connection::open(&path).unwrap();
            copy.execute_batch(dump).unwrap();
            (path, copy)
        };
        let (path, copied) = copy("test.db", &dump);
        assert!(matches!(schema::require(&copied, &path), Err(StoreError::NoTables { .. })));
        let made = schema::init(&path, "", false).unwrap();
        assert!(made.restored.iter().any(|what| what.contains("after a dump without rows")), "{made:?}");
        assert!(!made.restored.iter().any(|what| what.contains("are lost")), "{made:?}");
        assert_ne!(made.source, schema::meta_get(&conn, "source").unwrap().unwrap(), "two databases, two sources");
        whole(&copied);
        assert_eq!(schema::init(&path, "", false).unwrap().restored, [""; 0]);

        let (path, _) = copy("older.db", &dump.replace("    failing_since     INTEGER,\n", ""));
        assert!(schema::init(&path, "", false).unwrap_err().to_string().contains("lacks failing_since"));
    }

    #[test]
    fn whichever_table_was_dropped_comes_back() {
        for object in ddl::objects().filter(|object| object.kind == "table") {
            let dir = tempfile::tempdir().unwrap();
            let (path, conn) = shop(&dir);
            conn.execute_batch(&format!("DROP TABLE {}", object.name)).unwrap();
            assert_eq!(missing_tables(&conn).unwrap(), [object.name]);
            let made = schema::init(&path, "", false).unwrap();
            assert!(!made.restored.is_empty(), "{}", object.name);
            whole(&conn);
        }
    }
}
