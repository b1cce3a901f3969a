//! Inserts events for producers that cannot open the database themselves.
//!
//! # Invariants
//!
//! - The columns agree with the envelope in the payload.
//! - Validation is left to the schema's triggers and is not duplicated here.
//! - A rejected event leaves the transaction unchanged.

use rusqlite::{Connection, params};

use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values;
use outboxd_event::envelope::NewEvent;
use outboxd_event::{INSERT, Millis, time};

/// Options that accompany an event's envelope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InsertOptions {
    pub headers_json: Option<String>,
    /// A time in one of the forms that [`outboxd_event::time`] accepts.
    pub available_at: Option<String>,
    /// The current maximum message size in bytes, if known. Checked by [`super::submit`].
    pub max_message_size: Option<usize>,
}

/// The result of inserting one event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InsertResult {
    Created,
    /// An identical event already exists.
    Exists,
    /// A different event has the same ID.
    IdConflict {
        what: String,
    },
    /// A different event has the same aggregate version.
    VersionConflict {
        what: String,
    },
    /// A validation trigger or a constraint rejected the event.
    Rejected {
        what: String,
    },
}

/// Inserts one event in the open transaction.
///
/// # Errors
/// Returns a database error, after which the transaction cannot continue. A rejected event is not an error.
pub fn enqueue(tx: &Connection, event: &NewEvent, extras: &InsertOptions) -> Result<InsertResult> {
    interpret(tx, event, insert(tx, event, extras))
}

/// Like [`enqueue`], for an event that was committed to another file at the time `at`. The event is due at once.
pub fn enqueue_dated(
    tx: &Connection,
    event: &NewEvent,
    headers_json: Option<&str>,
    at: Millis,
) -> Result<InsertResult> {
    const SQL: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, headers_json, created_at, available_at) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?9)";
    let values = params![
        event.event_id,
        event.aggregate_type,
        event.aggregate_id,
        event.aggregate_version,
        event.event_type,
        event.schema_version,
        String::from_utf8_lossy(&event.payload),
        headers_json,
        time::format_stored(at),
    ];
    interpret(tx, event, tx.execute_cached(SQL, values))
}

fn interpret(tx: &Connection, event: &NewEvent, inserted: rusqlite::Result<usize>) -> Result<InsertResult> {
    match inserted.step("insert an event") {
        Ok(1..) => Ok(InsertResult::Created),
        Ok(0) => Ok(InsertResult::Exists),
        Err(error) => match error.constraint_message() {
            Some(text) if text.contains("a different event has this event_id") => id_conflict(tx, event),
            Some(text) if text.contains("a different event has this version") => version_conflict(tx, event),
            Some(what) => Ok(InsertResult::Rejected { what }),
            None => Err(error),
        },
    }
}

fn insert(tx: &Connection, event: &NewEvent, extras: &InsertOptions) -> rusqlite::Result<usize> {
    const REQUIRED_COLUMNS: &str =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)";
    // The payload was already validated as UTF-8.
    let payload = String::from_utf8_lossy(&event.payload);
    let values = params![
        event.event_id,
        event.aggregate_type,
        event.aggregate_id,
        event.aggregate_version,
        event.event_type,
        event.schema_version,
        payload,
        extras.headers_json,
        extras.available_at,
    ];
    if extras.headers_json.is_none() && extras.available_at.is_none() {
        // A row with only the required columns takes the validation trigger's fast path.
        return tx.execute_cached(REQUIRED_COLUMNS, &values[..7]);
    }
    tx.execute_cached(INSERT, values)
}

fn id_conflict(tx: &Connection, event: &NewEvent) -> Result<InsertResult> {
    const SQL: &str = "SELECT aggregate_type || '/' || aggregate_id || ' version ' || aggregate_version
        FROM outbox_events WHERE event_id = ?1";
    let known = tx
        .fetch_optional(SQL, [&event.event_id], |r| Ok(values::text(r, 0)?.into_owned()))
        .step("read the conflicting event")?;
    let details = known.map(|known| format!(" ({known})")).unwrap_or_default();
    Ok(InsertResult::IdConflict { what: format!("a different event has the id {}{details}", event.event_id) })
}

fn version_conflict(tx: &Connection, event: &NewEvent) -> Result<InsertResult> {
    const SQL: &str = "SELECT event_id, (SELECT max(aggregate_version) FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2)
        FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version = ?3";
    let NewEvent { aggregate_type, aggregate_id, aggregate_version, .. } = event;
    let version = (aggregate_type, aggregate_id, aggregate_version);
    let known: Option<(String, i64)> = tx
        .fetch_optional(SQL, version, |r| Ok((values::text(r, 0)?.into_owned(), r.get(1)?)))
        .step("read the conflicting event")?;
    let details = known.map(|(id, latest)| format!(": event {id}; the latest is version {latest}")).unwrap_or_default();
    let what = format!("a different event has version {aggregate_version} of {aggregate_type}/{aggregate_id}{details}");
    Ok(InsertResult::VersionConflict { what })
}

/// Runs `work` in a savepoint of the open transaction, and rolls back to it if `work` fails.
///
/// # Errors
/// Returns the error of `work`, or a database error.
pub fn with_savepoint<T, E: From<StoreError>>(
    tx: &Connection,
    work: impl FnOnce() -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    let sql = |text| tx.execute_cached(text, []).step("use a savepoint");
    sql("SAVEPOINT outboxd_event")?;
    let result = work();
    if result.is_err() {
        // A full disk aborts the transaction and its savepoints, so the rollback may fail. The first error is the one
        // to report.
        let _ = sql("ROLLBACK TO outboxd_event").and_then(|_| sql("RELEASE outboxd_event"));
        return result;
    }
    sql("RELEASE outboxd_event")?;
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::outbox::submit::Submission;
    use crate::test_support::create_outbox;
    use outboxd_event::envelope;
    use outboxd_event::envelope::SubmittedEvent;
    use outboxd_event::jetstream::message;

    use crate::sqlite::connection::{self, Access, ConnectionSettings};

    fn fresh() -> (tempfile::TempDir, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, "test").unwrap();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        (dir, conn)
    }

    fn event(id: &str, version: i64) -> NewEvent {
        let payload = format!(
            "{{\"event_id\":\"{id}\",\"event_type\":\"t.x\",\"schema_version\":1,\"aggregate_type\":\"t\",\"aggregate_id\":\"a\",\
             \"aggregate_version\":{version},\"occurred_at\":\"2026-12-01T12:00:00Z\",\"data\":{{}}}}"
        );
        envelope::parse_event(&payload.into_bytes().into()).unwrap()
    }

    fn count(conn: &Connection) -> i64 {
        conn.query_row("SELECT count(*) FROM outbox_events", [], |r| r.get(0)).unwrap()
    }

    #[test]
    fn duplicates_conflicts_and_rejections_are_distinguished() {
        let (_dir, mut conn) = fresh();
        let tx = conn.transaction().unwrap();
        let put = |e: &NewEvent| enqueue(&tx, e, &InsertOptions::default()).unwrap();
        assert_eq!(put(&event("e1", 1)), InsertResult::Created);
        assert_eq!(put(&event("e1", 1)), InsertResult::Exists);
        assert_eq!(put(&event("e9", 9)), InsertResult::Created);
        let InsertResult::IdConflict { what } = put(&event("e1", 2)) else { panic!() };
        assert_eq!(what, "a different event has the id e1 (t/a version 1)");
        let InsertResult::VersionConflict { what } = put(&event("e2", 1)) else { panic!() };
        assert_eq!(what, "a different event has version 1 of t/a: event e1; the latest is version 9");
        let bad = NewEvent { aggregate_type: String::new(), ..event("e3", 3) };
        let InsertResult::Rejected { what } = put(&bad) else { panic!() };
        assert!(what.contains("aggregate_type must be"), "{what}");
        tx.commit().unwrap();
        assert_eq!(count(&conn), 2);
        let kept: (Vec<u8>, String) = conn
            .query_row("SELECT CAST(payload_json AS BLOB), typeof(payload_json) FROM outbox_events", [], |r| {
                Ok((r.get(0)?, r.get(1)?))
            })
            .unwrap();
        assert_eq!((kept.0, kept.1.as_str()), (event("e1", 1).payload.to_vec(), "text"));
    }

    #[test]
    fn headers_and_available_at_are_stored() {
        let (_dir, mut conn) = fresh();
        let tx = conn.transaction().unwrap();
        let extras = InsertOptions {
            headers_json: Some("{\"x\":\"1\"}".into()),
            available_at: Some("2030-01-01T00:00:00Z".into()),
            max_message_size: None,
        };
        assert_eq!(enqueue(&tx, &event("e1", 1), &extras).unwrap(), InsertResult::Created);
        let only = InsertOptions { headers_json: extras.headers_json.clone(), ..InsertOptions::default() };
        assert_eq!(enqueue(&tx, &event("e2", 2), &only).unwrap(), InsertResult::Created);
        let sql = "SELECT group_concat(headers_json || ' ' || (available_at > created_at), ';') FROM outbox_events";
        let all: String = tx.query_row(sql, [], |r| r.get(0)).unwrap();
        assert_eq!(all, "{\"x\":\"1\"} 1;{\"x\":\"1\"} 0");
    }

    #[test]
    fn oversized_event_is_rejected_on_insert() {
        let (_dir, mut conn) = fresh();
        let tx = conn.transaction().unwrap();
        let one = event("e1", 1);
        let headers_json = Some("{\"x\":\"1\"}".to_owned());
        let size = message::max_message_size(&one, headers_json.as_deref());
        let put = |max_message_size| {
            let extras =
                InsertOptions { headers_json: headers_json.clone(), max_message_size, ..InsertOptions::default() };
            Submission { extras, subjects: None, now: 0 }.insert(&tx, &SubmittedEvent::Envelope(one.clone()))
        };
        let InsertResult::Rejected { what } = put(Some(size - 1)).unwrap() else { panic!() };
        assert!(what.contains(&format!("accepts at most {}", size - 1)), "{what}");
        assert_eq!(put(Some(size)).unwrap(), InsertResult::Created);
        assert_eq!(put(None).unwrap(), InsertResult::Exists);
        assert_eq!(put(Some(size - 1)).unwrap(), InsertResult::Exists, "a retry still finds its event");
    }

    #[test]
    fn batch_insert_is_atomic() {
        let (_dir, mut conn) = fresh();
        let tx = conn.transaction().unwrap();
        let submission = Submission { extras: InsertOptions::default(), subjects: None, now: 0 };
        let all = |events: &[NewEvent]| {
            let events: Vec<SubmittedEvent> = events.iter().cloned().map(SubmittedEvent::Envelope).collect();
            submission.insert_all(&tx, &events).unwrap()
        };
        assert_eq!(all(&[event("e1", 1), event("e1", 1)]), Ok(vec![InsertResult::Created, InsertResult::Exists]));
        let (index, why) = all(&[event("e2", 2), event("e3", 3), event("e4", 1)]).unwrap_err();
        assert!(index == 2 && matches!(why, InsertResult::VersionConflict { .. }));
        assert_eq!(all(&[event("e5", 5)]), Ok(vec![InsertResult::Created]));
        tx.commit().unwrap();
        assert_eq!(count(&conn), 2, "the rejected batch leaves no rows");
    }
}
