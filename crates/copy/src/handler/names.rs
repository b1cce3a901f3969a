//! Keeps the rows of two tenants apart that have had the same name.
//!
//! A source that loses a name is *set aside*: its rows get its source as their value in the source column, and so do
//! its later events. That lasts until `copy move` or `copy remove`, or until no other source has the name.
//!
//! | The source of an event | Its row gets |
//! |---|---|
//! | has rows under the name, or no other source has | the name |
//! | was set aside, or sent the event before the other source's rows were written | the source |
//! | is new under the name | the name, after the other source is set aside |

use rusqlite::{Connection, Transaction};

use super::session::{CopySession, Effect};
use super::sources;
use super::state::{CopiedTable, READ};
use super::status::SourceConflict;
use outboxd_event::Millis;
use outboxd_inbox::handlers::HandlerError;
use outboxd_inbox::handlers::copier::CopyNotice;
use outboxd_store::schema::meta::COPY_SET_ASIDE;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// How the source of an event relates to the tenant's name in that event.
#[derive(Debug)]
pub(super) enum NameClaim {
    Undisputed,
    /// It takes the name from the sources that have rows under it.
    Takes,
    /// It leaves this name to another source.
    Yields(String),
}

/// Returns whether a source has written rows under a name.
pub(super) fn has_name(conn: &Connection, source: &str, name: &str) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_copy_tables WHERE source = ?1 AND label = ?2 AND has_events";
    conn.exists(SQL, [source, name]).step(READ)
}

/// Returns the tables in which other sources have rows under a name.
fn holders(conn: &Connection, source: &str, name: &str) -> Result<Vec<CopiedTable>> {
    const CONDITION: &str = "table_name IN (SELECT name FROM sqlite_master WHERE type = 'table')
        AND label = ?2 AND source NOT IN (?1, ?2) AND has_events";
    CopiedTable::select(conn, CONDITION, [source, name])
}

/// Returns the sources that have rows under a name. There are none if the name is itself a source.
pub(super) fn current_sources(conn: &Connection, name: &str) -> Result<Vec<String>> {
    const SQL: &str = "SELECT DISTINCT source FROM outboxd_copy_tables WHERE label = ?1 AND has_events
        AND NOT EXISTS (SELECT 1 FROM outboxd_copy_tables WHERE source = ?1) ORDER BY source";
    conn.fetch_all(SQL, [name], |row| row.get(0)).step(READ)
}

/// Returns the sources that have lost a name, and are still set aside.
pub(super) fn earlier_sources(conn: &Connection, name: &str) -> Result<Vec<String>> {
    let mut sources = Vec::new();
    for source in COPY_SET_ASIDE.list(conn)? {
        if COPY_SET_ASIDE.of(&source).get(conn)?.as_deref() == Some(name) {
            sources.push(source);
        }
    }
    Ok(sources)
}

/// Returns the names under which a source is recorded, and no other source has written rows.
pub(super) fn undisputed_names(conn: &Connection, source: &str) -> Result<Vec<String>> {
    const SQL: &str = "SELECT DISTINCT label FROM outboxd_copy_tables WHERE source = ?1 AND label <> ''
        AND label NOT IN (SELECT label FROM outboxd_copy_tables WHERE source <> ?1 AND has_events)";
    conn.fetch_all(SQL, [source], |row| row.get(0)).step(READ)
}

/// Returns whether tables have rows, all of which were written after `at`.
fn has_only_later_rows(conn: &Connection, copies: &[CopiedTable], at: Millis) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_copy_rows WHERE copy = ?1 AND at <= ?2";
    let mut has_rows = false;
    for copy in copies {
        if conn.exists(SQL, (copy.id, at)).step(READ)? {
            return Ok(false);
        }
        has_rows |= conn.exists(SQL, (copy.id, Millis::MAX)).step(READ)?;
    }
    Ok(has_rows)
}

impl NameClaim {
    /// Judges an event that `source` has written at the time `at`.
    pub(super) fn read(
        conn: &Connection,
        session: &CopySession,
        source: &str,
        name: &str,
        at: Option<Millis>,
    ) -> Result<Self> {
        if name.is_empty() || name == source || session.has_name(conn, source, name)? {
            return Ok(Self::Undisputed);
        }
        let holders = holders(conn, source, name)?;
        if holders.is_empty() {
            return Ok(Self::Undisputed);
        }
        let is_set_aside = COPY_SET_ASIDE.of(source).get(conn)?.as_deref() == Some(name);
        if is_set_aside || has_only_later_rows(conn, &holders, at.unwrap_or(Millis::MAX))? {
            return Ok(Self::Yields(name.into()));
        }
        Ok(Self::Takes)
    }

    /// Acts on the claim, before the event is written with `label` in the source column.
    pub(super) fn settle(
        &self,
        tx: &Transaction<'_>,
        session: &CopySession,
        source: &str,
        label: &str,
    ) -> std::result::Result<(), HandlerError> {
        match self {
            Self::Undisputed => {}
            Self::Yields(name) => record(tx, session, source, name)?,
            Self::Takes => {
                for holder in holders(tx, source, label)? {
                    // All tables of a source move together.
                    if has_name(tx, &holder.source, label)? {
                        session.invalidate();
                        sources::set_aside(tx, &holder.source, label)?;
                        record(tx, session, &holder.source, label)?;
                    }
                }
            }
        }
        Ok(())
    }
}

/// Records that a source has lost a name, and reports that once.
fn record(tx: &Transaction<'_>, session: &CopySession, source: &str, name: &str) -> Result<()> {
    let key = COPY_SET_ASIDE.of(source);
    if key.get(tx)?.as_deref() == Some(name) {
        return Ok(());
    }
    let conflict = SourceConflict::Reused { name: name.into(), earlier: source.into() };
    session.push(Effect::Notice(CopyNotice::Conflict { what: conflict.to_string() }));
    key.set(tx, name)
}
