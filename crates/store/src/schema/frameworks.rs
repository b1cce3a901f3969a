//! Recommends connection settings for the application's framework, which is recognized by its tables or its files.
//!
//! outboxd is a second writer. Beside it, an application should begin write transactions with `BEGIN IMMEDIATE`, have a
//! busy timeout, and leave the database in WAL mode.

use std::fmt;
use std::path::Path;

use rusqlite::Connection;

use crate::schema;
use crate::sqlite::error::{Result, Step};

/// The page that lists what outboxd changes for an application.
pub const COMPATIBILITY_PAGE: &str = "docs/compatibility.md";

/// A framework and the settings that it needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Framework {
    pub name: &'static str,
    /// Pairs of table and column, all of which exist in this framework's databases.
    signature: &'static [(&'static str, &'static str)],
    pub settings: &'static str,
    /// How to keep connections open between requests.
    pub keep_open: &'static str,
}

impl Framework {
    /// Returns true for the advice that applies to any application.
    pub fn is_general(&self) -> bool {
        self.signature.is_empty()
    }
}

impl fmt::Display for Framework {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "settings for {}: {}", self.name, self.settings)
    }
}

const LARAVEL: &str = "Laravel";

const KEEP_OPEN: &str = "use a connection pool, or in PHP set PDO::ATTR_PERSISTENT => true";

const KNOWN: &[Framework] = &[
    Framework {
        name: "Django",
        signature: &[("django_migrations", "app")],
        settings: r#"in settings.py (Django 5.1 or later): DATABASES["default"]["OPTIONS"] = {"transaction_mode": "IMMEDIATE", "timeout": 30}; under WSGI also DATABASES["default"]["CONN_MAX_AGE"] = None, because capture triggers make new connections slower"#,
        keep_open: r#"in settings.py, set DATABASES["default"]["CONN_MAX_AGE"] = None (under WSGI)"#,
    },
    Framework {
        name: "Rails",
        signature: &[("ar_internal_metadata", "key")],
        settings: "in config/database.yml: `timeout: 30000`, and before Rails 8 also `default_transaction_mode: immediate`",
        keep_open: "in config/database.yml, set `idle_timeout: 0`",
    },
    Framework {
        name: LARAVEL,
        signature: &[("migrations", "migration"), ("migrations", "batch")],
        settings: "in the sqlite connection of config/database.php: 'transaction_mode' => 'IMMEDIATE' (needs PHP 8.4 or \
            later), 'busy_timeout' => 30000, 'journal_mode' => 'WAL'; with many captured tables also 'options' => \
            [PDO::ATTR_PERSISTENT => true], because their triggers make new connections slower; warning: before \
            Laravel 12, `migrate:fresh` and `db:wipe` empty the file, which corrupts a WAL database that another process \
            has open, so stop the daemon first and run `outboxd db init` afterwards",
        keep_open: "in config/database.php, set 'options' => [PDO::ATTR_PERSISTENT => true]",
    },
    Framework {
        name: "Prisma",
        signature: &[("_prisma_migrations", "migration_name")],
        settings: "new PrismaBetterSqlite3({ url, timeout: 30000 }); the driver adapters cannot use BEGIN IMMEDIATE, so \
            start each $transaction with a write, or retry it; migrations lock the whole file, so run them as \
            `outboxd maintenance -- npx prisma migrate deploy`",
        keep_open: "share one PrismaClient between requests",
    },
    Framework {
        name: "Drizzle",
        signature: &[("__drizzle_migrations", "hash")],
        settings: "db.transaction(work, { behavior: \"immediate\" }) for each transaction that writes, and \
            db.run(\"PRAGMA busy_timeout = 30000\") after connecting",
        keep_open: "share one drizzle() client between requests",
    },
    Framework {
        name: "SQLAlchemy",
        signature: &[("alembic_version", "version_num")],
        settings: "create_engine(url, connect_args={\"timeout\": 30}); if a \"begin\" event listener executes BEGIN, make \
            it BEGIN IMMEDIATE; do not set the driver's autocommit to False, which implies a plain BEGIN",
        keep_open: "share one engine with poolclass=QueuePool; before version 2.0 the default is NullPool",
    },
    Framework {
        name: "Gitea",
        signature: &[("repository", "lower_name"), ("repo_unit", "repo_id")],
        settings: "under [database] in app.ini: SQLITE_TIMEOUT = 30000 and SQLITE_JOURNAL_MODE = WAL; Gitea already uses \
            BEGIN IMMEDIATE, but also SQLite's shared cache, so concurrent requests can still fail with \"database is \
            locked\" and must be retried",
        keep_open: "under [database] in app.ini, raise MAX_IDLE_CONNS",
    },
    Framework {
        name: "PocketBase",
        signature: &[("_collections", "listRule"), ("_params", "value")],
        settings: "it already uses WAL mode and a busy timeout of 10 s; the stock executable has no setting for BEGIN \
            IMMEDIATE; in a Go build, add _txlock=immediate to the connection string in Config.DBConnect",
        keep_open: KEEP_OPEN,
    },
];

const GENERAL: Framework = Framework {
    name: "the application",
    signature: &[],
    settings: "begin each transaction that writes with BEGIN IMMEDIATE, set PRAGMA busy_timeout = 30000 on each connection, \
        and set no journal_mode other than WAL",
    keep_open: KEEP_OPEN,
};

/// Returns the frameworks that have left tables in the database or whose project contains it, or general advice if none is recognized.
pub fn detect(conn: &Connection) -> Vec<Framework> {
    // Listing the columns of a view or a virtual table fails if it needs an extension of the application.
    let exists = |(table, column): &(&str, &str)| {
        schema::columns(conn, table).is_ok_and(|names| names.iter().any(|name| name == column))
    };
    // Laravel's warning is needed before the first migration has created a table.
    let is_laravel = conn.path().is_some_and(|path| is_in_laravel_project(Path::new(path)));
    let is_used =
        |framework: &&Framework| framework.signature.iter().all(exists) || is_laravel && framework.name == LARAVEL;
    let found: Vec<_> = KNOWN.iter().filter(is_used).copied().collect();
    if found.is_empty() { vec![GENERAL] } else { found }
}

fn is_in_laravel_project(database: &Path) -> bool {
    database.ancestors().skip(1).any(|dir| dir.ends_with("database") && dir.with_file_name("artisan").is_file())
}

/// Returns a warning if the database stores text as UTF-16.
pub fn encoding_warning(conn: &Connection) -> Result<Option<String>> {
    let encoding: String = conn.query_row("PRAGMA encoding", [], |row| row.get(0)).step("read the encoding")?;
    Ok((encoding != "UTF-8").then(|| {
        format!(
            "the database's encoding is {encoding}: insert payload_json as text, not as a blob, and decode \
             inbox_events.payload as UTF-8 in the application, because CAST(payload AS TEXT) garbles it"
        )
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frameworks_are_recognized_by_their_tables() {
        for (tables, names) in [
            ("", &["the application"][..]),
            (
                "CREATE TABLE migrations (id, timestamp, name); CREATE TABLE repository (lower_name)",
                &["the application"],
            ),
            ("CREATE VIEW migrations AS SELECT custom() AS migration, 1 AS batch", &["the application"]),
            ("CREATE TABLE django_migrations (id, app, name, applied)", &["Django"]),
            ("CREATE TABLE ar_internal_metadata (key, value)", &["Rails"]),
            ("CREATE TABLE migrations (id, migration, batch)", &["Laravel"]),
            ("CREATE TABLE repository (id, lower_name); CREATE TABLE repo_unit (id, repo_id)", &["Gitea"]),
            ("CREATE TABLE _collections (id, listRule); CREATE TABLE _params (id, value)", &["PocketBase"]),
            ("CREATE TABLE alembic_version (version_num)", &["SQLAlchemy"]),
            (
                "CREATE TABLE __drizzle_migrations (id, hash); CREATE TABLE _prisma_migrations (id, migration_name)",
                &["Prisma", "Drizzle"],
            ),
        ] {
            let conn = Connection::open_in_memory().unwrap();
            conn.execute_batch(tables).unwrap();
            let found: Vec<_> = detect(&conn).iter().map(|framework| framework.name).collect();
            assert_eq!(found, names, "{tables}");
        }
    }
}
