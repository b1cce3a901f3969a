//! Derives the default ids of a handler's events from the inbound event, so that a second run gives the same ids.
//!
//! An id is a hash of the [`Cause`], the emitted type, and the number of earlier events of that type in the run. With one
//! counter for all types, a handler that has gained a statement would send another event under a used id. The aggregate
//! id is left out, because it can be a new row id. Receivers remember the ids, so the hash must never change.
//!
//! | an event | its id |
//! |---|---|
//! | has an explicit id | stays |
//! | is inserted into `outboxd_emit` or enqueued [during] a run | is derived. The event is ignored if the outbox has the id |
//! | is a captured change | is generated, because a copy needs every change of the row, also those of a rebuild |
//! | is any other | is generated |
//!
//! Applications run the stored triggers of the view too, so the derivation is a TEMP trigger on the inbox's connection.
//! SQLite runs it before the stored ones. It stays between transactions, because creating it makes SQLite compile all
//! statements again.

use std::cell::RefCell;
use std::collections::BTreeMap;

use rusqlite::Connection;
use rusqlite::functions::FunctionFlags;
use twox_hash::XxHash64;

use crate::schema::ddl;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::as_text;
use outboxd_event::derived_id;

const STEP: &str = "prepare the ids of a handler's events";

/// Any INSTEAD OF trigger makes SQLite accept an insert into the view, even if the stored triggers are missing. During
/// a run, [`prepare`] has ruled that out. At other times the trigger checks it, or the event would be lost.
///
/// OFFSET keeps SQLite from flattening the subquery, which would derive two ids.
const TRIGGER: &str = "CREATE TEMP TRIGGER outboxd_derive_id INSTEAD OF INSERT ON main.outboxd_emit
WHEN CASE WHEN outboxd_is_in_handler() THEN NEW.event_id IS NULL
    ELSE NOT EXISTS (SELECT 1 FROM main.sqlite_master WHERE name = 'outboxd_emit_insert') END
BEGIN
    SELECT RAISE(ABORT, 'outboxd: the view outboxd_emit has lost its triggers') WHERE NOT outboxd_is_in_handler();
    INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data, schema_version, headers_json, event_id)
    SELECT NEW.aggregate_type, NEW.aggregate_id, NEW.event_type, NEW.data, NEW.schema_version, NEW.headers_json, derived.id
    FROM (SELECT outboxd_next_id(NEW.event_type) AS id LIMIT -1 OFFSET 0) AS derived
    WHERE NOT EXISTS (SELECT 1 FROM main.outbox_events WHERE event_id = derived.id);
    SELECT RAISE(IGNORE);
END";

/// What a handler runs for. No field contains a NUL.
#[derive(Clone, Copy, Debug)]
pub struct Cause<'a> {
    /// The source of this database.
    pub own_source: &'a str,
    /// The stored name of the inbox, which a rename of its durable does not change.
    pub inbox: &'a str,
    /// The source of the inbound event.
    pub source: &'a str,
    /// The id of the inbound event.
    pub event_id: &'a str,
}

/// One run of a handler.
struct HandlerRun {
    cause: String,
    /// The number of derived ids, by event type.
    counts: BTreeMap<String, u64>,
}

impl HandlerRun {
    fn next_id(&mut self, event_type: &str) -> String {
        let count = self.counts.entry(event_type.to_owned()).or_default();
        let name = format!("{}\0{event_type}\0{count}", self.cause);
        *count += 1;
        let [high, low] = [0, 1].map(|seed| XxHash64::oneshot(seed, name.as_bytes()));
        derived_id::from_hash(high, low)
    }
}

thread_local! {
    /// The handler that this thread is running.
    static RUN: RefCell<Option<HandlerRun>> = const { RefCell::new(None) };
}

/// Ends the run when dropped, even if the handler panics.
struct RunGuard;

impl Drop for RunGuard {
    fn drop(&mut self) {
        RUN.set(None);
    }
}

/// Runs a handler, in a transaction for which [`prepare`] was called. Each run counts from zero.
pub fn during<T>(cause: Cause<'_>, handler: impl FnOnce() -> T) -> T {
    let cause = [cause.own_source, cause.inbox, cause.source, cause.event_id].join("\0");
    RUN.set(Some(HandlerRun { cause, counts: BTreeMap::new() }));
    let _guard = RunGuard;
    handler()
}

/// Returns the id for the next event of this type, or `None` unless this thread is running a handler.
pub fn next(event_type: &str) -> Option<String> {
    RUN.with_borrow_mut(|run| run.as_mut().map(|run| run.next_id(event_type)))
}

/// Returns the version of the event with this id, if the outbox has it.
pub fn find_version(conn: &Connection, event_id: &str) -> Result<Option<i64>> {
    const SQL: &str = "SELECT aggregate_version FROM outbox_events WHERE event_id = ?1";
    conn.fetch_optional(SQL, [event_id], |row| row.get(0)).step("look up a derived id")
}

/// Gives the connection its trigger, or removes it while the view lacks the stored one, so that handlers then wait for
/// the repair. Call it at the start of each transaction that runs handlers.
pub fn prepare(conn: &Connection) -> Result<()> {
    const SQL: &str = "SELECT EXISTS (SELECT 1 FROM main.sqlite_master WHERE name = ?1),
        EXISTS (SELECT 1 FROM temp.sqlite_master WHERE name = 'outboxd_derive_id')";
    let (is_wanted, exists) = conn.fetch_one(SQL, [ddl::EMIT_INSERT.name], |row| row.try_into()).step(STEP)?;
    match (is_wanted, exists) {
        (true, false) => create_trigger(conn).step(STEP),
        (false, true) => conn.execute_batch("DROP TRIGGER IF EXISTS temp.outboxd_derive_id").step(STEP),
        (true, true) | (false, false) => Ok(()),
    }
}

fn create_trigger(conn: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8;
    conn.create_scalar_function("outboxd_is_in_handler", 0, flags, |_| Ok(RUN.with_borrow(Option::is_some)))?;
    conn.create_scalar_function("outboxd_next_id", 1, flags, |ctx| Ok(next(&as_text(ctx.get_raw(0)))))?;
    conn.execute_batch(TRIGGER)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::repair;
    use crate::test_support::create_outbox;

    const CAUSE: Cause<'_> = Cause { own_source: "billing", inbox: "", source: "shop", event_id: "e1" };
    const EMIT: &str =
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('a', 1, 't', '{}')";

    /// Returns the inbox's connection and the application's.
    fn connect() -> (tempfile::TempDir, Connection, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, "test").unwrap();
        let [inbox, application] = [(); 2].map(|()| Connection::open(&path).unwrap());
        prepare(&inbox).unwrap();
        (dir, inbox, application)
    }

    fn emit_in_handler(conn: &Connection) -> rusqlite::Result<()> {
        prepare(conn).unwrap();
        during(CAUSE, || conn.execute_batch(EMIT))
    }

    fn are_derived(conn: &Connection) -> Vec<bool> {
        let is_derived = |row: &rusqlite::Row<'_>| Ok(derived_id::is_derived(&row.get::<_, String>(0)?));
        conn.fetch_all("SELECT event_id FROM outbox_events ORDER BY seq", [], is_derived).unwrap()
    }

    #[test]
    fn ids_keep_their_values() {
        let ids = during(CAUSE, || ["charge", "receipt", "charge"].map(|kind| next(kind).unwrap()));
        assert_eq!(
            ids,
            [
                "6207b7b2-57da-80bd-a611-d5daab901a49",
                "5c17ddaa-91a5-80bd-986b-fdaef724f6bb",
                "0d0674d2-e7bf-80bd-b80a-cc3d36b8c804"
            ]
        );
        assert!(ids.iter().all(|id| uuid::Uuid::parse_str(id).unwrap().get_version_num() == 8));
        assert_eq!(next("charge"), None);
    }

    #[test]
    fn inserts_outside_a_handler_get_generated_ids() {
        let (_dir, inbox, application) = connect();
        emit_in_handler(&inbox).unwrap();
        inbox.execute_batch(EMIT).unwrap();
        during(CAUSE, || application.execute_batch(EMIT)).unwrap();
        assert_eq!(are_derived(&inbox), [true, false, false]);
    }

    #[test]
    fn trigger_returns_after_a_rollback_and_survives_a_renamed_table() {
        let (_dir, _, inbox) = connect();
        inbox.execute_batch("BEGIN").unwrap();
        emit_in_handler(&inbox).unwrap();
        inbox.execute_batch("ROLLBACK").unwrap();
        prepare(&inbox).unwrap();
        inbox.execute_batch("CREATE TABLE a (id); ALTER TABLE a RENAME TO b").unwrap();
        emit_in_handler(&inbox).unwrap();
        assert_eq!(are_derived(&inbox), [true]);
    }

    #[test]
    fn no_event_is_lost_while_a_migration_has_dropped_the_view_or_its_triggers() {
        for recreate in ["", ddl::EMIT_VIEW.sql] {
            let (_dir, mut inbox, application) = connect();
            application.execute_batch(&format!("DROP VIEW outboxd_emit; {recreate}")).unwrap();
            assert!(inbox.execute_batch(EMIT).is_err());
            let error = emit_in_handler(&inbox).unwrap_err().to_string();
            assert!(error.contains("no such table") || error.contains("because it is a view"), "{error}");

            let tx = inbox.transaction().unwrap();
            repair::create_missing(&tx).unwrap();
            tx.commit().unwrap();
            emit_in_handler(&inbox).unwrap();
            assert_eq!(are_derived(&inbox), [true], "{recreate}");
        }
    }
}
