//! Detects the application's migration tools. Some drop every table without a model, including ours, unless they are
//! configured not to.

use std::fmt;

use rusqlite::Connection;

use crate::schema::{self, ddl, webhooks};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// A migration tool, recognized by its bookkeeping table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationTool {
    pub name: &'static str,
    /// The configuration that makes it ignore our tables.
    pub advice: String,
}

const ALEMBIC: &str = "in env.py, give both calls of context.configure this argument: include_name=lambda name, kind, _: \
    kind != \"table\" or not name.startswith((\"outbox\", \"inbox_events\", \"processed_events\"))";
const DJANGO: &str = "it changes only the tables of its own models, so no configuration is needed";
const RAILS: &str = "in config/initializers/outboxd.rb: ActiveRecord::SchemaDumper.ignore_tables += [/\\Aoutbox/, \
    \"inbox_events\", \"processed_events\"]; and after each db:schema:load: outboxd db init";
/// drizzle-kit crashes on a view that the filter hides, and drops a view that the schema does not declare.
const DRIZZLE: &str = "in drizzle.config.ts: tablesFilter: [\"!outbox_*\", \"!outboxd_!(emit)\", \"!inbox_events\", \
    \"!processed_events\"]; and in the schema: export const outboxdEmit = sqliteView(\"outboxd_emit\", {}).existing();";

const PRISMA: &str = "Prisma";

impl MigrationTool {
    /// Returns true if the advice lists our tables by name, so that it must be updated when a table is added.
    pub fn lists_tables(&self) -> bool {
        self.name == PRISMA
    }
}

impl fmt::Display for MigrationTool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.name, self.advice)
    }
}

/// Returns the migration tools that manage this database.
pub fn find(conn: &Connection) -> Result<Vec<MigrationTool>> {
    let known = [
        ("alembic_version", "Alembic", ALEMBIC.to_owned()),
        ("django_migrations", "Django", DJANGO.to_owned()),
        ("ar_internal_metadata", "Rails", RAILS.to_owned()),
        ("_prisma_migrations", PRISMA, prisma(conn)?),
        ("__drizzle_migrations", "Drizzle", DRIZZLE.to_owned()),
    ];
    select(conn, known)
}

/// Like [`find`], for a database that has only the change log.
pub fn find_for_log(conn: &Connection) -> Result<Vec<MigrationTool>> {
    let known = [
        (
            "alembic_version",
            "Alembic",
            "in env.py, give both calls of context.configure this argument: include_name=lambda name, *_: name != \"outboxd_changes\"",
        ),
        (
            "ar_internal_metadata",
            "Rails",
            "in config/initializers/outboxd.rb: ActiveRecord::SchemaDumper.ignore_tables += [\"outboxd_changes\"]",
        ),
        (
            "_prisma_migrations",
            PRISMA,
            "in prisma.config.ts: experimental: { externalTables: true }, tables: { external: [\"outboxd_changes\"] }",
        ),
        ("__drizzle_migrations", "Drizzle", "in drizzle.config.ts: tablesFilter: [\"!outboxd_changes\"]"),
    ];
    select(conn, known.map(|(table, name, advice)| (table, name, advice.to_owned())))
}

/// Returns the tools whose bookkeeping table exists.
fn select(
    conn: &Connection,
    known: impl IntoIterator<Item = (&'static str, &'static str, String)>,
) -> Result<Vec<MigrationTool>> {
    const SQL: &str = "SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?1";
    let mut found = Vec::new();
    for (table, name, advice) in known {
        if conn.exists(SQL, [table]).step("detect migration tools")? {
            found.push(MigrationTool { name, advice });
        }
    }
    Ok(found)
}

/// Returns what to log when the webhook tables were created, if a migration tool has a list of our tables.
pub fn webhook_tables_hint(conn: &Connection) -> Result<Option<String>> {
    let deliveries = webhooks::DELIVERIES.name;
    let webhooks = webhooks::WEBHOOKS.name;
    let tool = find(conn)?.into_iter().find(MigrationTool::lists_tables);
    Ok(tool.map(|tool| {
        format!(
            "the tables {webhooks} and {deliveries} are new; update the list for {tool}, which names the tables that \
             migrations must ignore"
        )
    }))
}

/// Returns the advice for Prisma, which lists every table because Prisma does not support patterns. The webhook tables
/// are listed before they exist, so that the list stays valid when a webhook is added.
fn prisma(conn: &Connection) -> Result<String> {
    let mut tables: Vec<&str> = ddl::objects()
        .chain(webhooks::OBJECTS)
        .filter(|object| object.kind == "table")
        .map(|object| object.name)
        .collect();
    for optional in ddl::OPTIONAL_TABLES {
        if schema::stored_sql(conn, optional)?.is_some() {
            tables.push(optional);
        }
    }
    let tables = tables.join("\", \"");
    Ok(format!("in prisma.config.ts: experimental: {{ externalTables: true }}, tables: {{ external: [\"{tables}\"] }}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tools_are_recognized_by_their_tables() {
        let conn = Connection::open_in_memory().unwrap();
        assert_eq!(find(&conn).unwrap(), []);
        conn.execute_batch("CREATE TABLE alembic_version (x); CREATE TABLE _prisma_migrations (x)").unwrap();
        let found = find(&conn).unwrap();
        assert_eq!(found.iter().map(|tool| tool.name).collect::<Vec<_>>(), ["Alembic", "Prisma"]);
        assert!(found[1].advice.contains("\"outboxd_meta\""), "{found:?}");
    }

    #[test]
    fn only_prisma_needs_to_hear_of_the_webhook_tables() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch("CREATE TABLE alembic_version (x); CREATE TABLE __drizzle_migrations (x)").unwrap();
        assert_eq!(webhook_tables_hint(&conn).unwrap(), None);
        conn.execute_batch("CREATE TABLE _prisma_migrations (x)").unwrap();
        let hint = webhook_tables_hint(&conn).unwrap().unwrap();
        for table in ["outbox_events", "outboxd_webhooks", "outboxd_webhook_deliveries"] {
            assert!(hint.contains(&format!("\"{table}\"")), "{hint}");
        }
    }
}
