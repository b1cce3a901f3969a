//! Our schema as a script for an application's migration.
//!
//! The tool owns the transaction, so the script has no `BEGIN` and no `PRAGMA`. SQL has no conditional DDL beyond
//! `IF NOT EXISTS`, so where that is not enough, the script fails before it changes anything.

use crate::schema::{ddl, versions};

/// The comment between two statements of [`migration_script`], at which tools that run one statement at a time can
/// split it. Semicolons do not serve, because triggers contain them. The spelling is Drizzle's. A blank line follows,
/// and no statement contains one, so that serves too.
pub const STATEMENT_SEPARATOR: &str = "--> statement-breakpoint";

/// Returns SQL that creates what `db init` creates. It runs inside or outside a transaction, any number of times, and
/// needs SQLite 3.35 or later. The daemon converts the database to WAL mode and adds the webhook tables itself.
///
/// | the database has | the script |
/// |---|---|
/// | this schema | restores missing objects, and keeps all rows |
/// | the schema of an earlier release | adds objects, and leaves the upgrade to the daemon |
/// | any other version | changes nothing, and fails if it would have to |
/// | a table with one of our names that is not ours | fails |
pub fn migration_script() -> String {
    let meta = ddl::objects().filter(|object| object.name == "outboxd_meta");
    let others = ddl::objects().filter(|object| object.name != "outboxd_meta");
    let mut statements = vec![CREATE_CHECKS.to_owned(), CHECK_TABLES.to_owned()];
    statements.extend(meta.map(create_if_missing));
    statements.extend([check_version(), "DROP TABLE temp.outboxd_migration_checks".to_owned()]);
    statements.extend(others.map(create_if_missing));
    statements.push(insert_meta());
    format!(
        "-- the tables of outboxd {program} (schema version {version}), for a migration; SQLite 3.35 or newer\n\
         -- the external setup needs the table of `outboxd db schema --emit-table` instead\n{};\n",
        statements.join(&format!(";\n{STATEMENT_SEPARATOR}\n\n")),
        program = env!("CARGO_PKG_VERSION"),
        version = ddl::VERSION,
    )
}

/// Only a trigger can `RAISE`, but SQLite also reports the name of a constraint that fails.
const CREATE_CHECKS: &str = "CREATE TEMP TABLE IF NOT EXISTS outboxd_migration_checks (
    other_outbox INTEGER
        CONSTRAINT \"outboxd: the table outbox_events already exists; convert it with `outboxd db migrate`\"
        CHECK (NOT other_outbox),
    other_processed INTEGER
        CONSTRAINT \"outboxd: the database has an incompatible table processed_events; rename it first\"
        CHECK (NOT other_processed),
    emit_table INTEGER
        CONSTRAINT \"outboxd: the database has the table outboxd_emit, which takes the same INSERT; it needs no outbox\"
        CHECK (NOT emit_table),
    other_version INTEGER
        CONSTRAINT \"outboxd: the database has another schema version; print this script again with its outboxd\"
        CHECK (NOT other_version)
)";

const CHECK_TABLES: &str = "INSERT INTO outboxd_migration_checks (emit_table, other_outbox, other_processed) VALUES (
    (SELECT count(*) FROM sqlite_master WHERE lower(name) = 'outboxd_emit' AND type = 'table'),
    (SELECT max(lower(name) = 'outbox_events') > max(name IN ('outboxd_meta', 'outboxd_emit')) FROM sqlite_master),
    (SELECT sum(lower(name) IN ('event_id', 'processed_at')) < 2 FROM pragma_table_info('processed_events')))";

/// A later version may have removed one of our objects, which must not come back.
fn check_version() -> String {
    let known = versions::RELEASED.into_iter().chain([ddl::VERSION]).map(|version| version.to_string());
    let names: Vec<String> = ddl::objects().map(|object| format!("'{}'", object.name)).collect();
    let lines: Vec<String> = names.chunks(4).map(|line| line.join(", ")).collect();
    format!(
        "INSERT INTO outboxd_migration_checks (other_version)
SELECT (SELECT count(*) FROM sqlite_master WHERE lower(name) IN (
    {names})) < {count}
FROM outboxd_meta WHERE key = 'schema_version' AND CAST(value AS INTEGER) NOT IN ({known})",
        names = lines.join(",\n    "),
        count = names.len(),
        known = known.collect::<Vec<_>>().join(", "),
    )
}

/// SQLite stores the statement without `IF NOT EXISTS`, so the result equals that of `db init`.
fn create_if_missing(object: &ddl::SchemaObject) -> String {
    object.sql.replacen(object.name, &format!("IF NOT EXISTS {}", object.name), 1)
}

fn insert_meta() -> String {
    format!(
        "-- source identifies this outbox; keep the random value, so that no two databases share it
INSERT INTO outboxd_meta (key, value)
SELECT * FROM (VALUES ('schema_version', {version}), ('source', lower(hex(randomblob(16)))), ('epoch', 0),
    ('created_at', strftime('%Y-%m-%d %H:%M:%f', 'now')), ('created_by', 'db schema'), ('origin', 'init'))
WHERE NOT EXISTS (SELECT 1 FROM outboxd_meta WHERE key = 'schema_version')
ON CONFLICT (key) DO NOTHING",
        version = ddl::VERSION,
    )
}
