//! Events that come from a producer that cannot open the file: the insert of an application, with its answer in words.
//!
//! Invariants: the columns say what the payload says · the guards of the schema decide, nothing is decided twice · a
//! refused event leaves the transaction as it was.

use rusqlite::{Connection, params};

use crate::enqueue::INSERT;
use crate::envelope::NewEvent;
use crate::limits;
use crate::outbox::rows;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::Statements;

/// What a producer may say about an event beside its envelope.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extras {
    pub headers_json: Option<String>,
    /// A time in a form of the contract.
    pub available_at: Option<String>,
    /// Largest message that can be sent now, in bytes; `None` where nobody knows. Checked by `submit`.
    pub largest: Option<usize>,
}

/// What became of one event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Enqueued {
    Created,
    /// The identical event is there.
    Exists,
    /// Another event has its id.
    KnownId {
        what: String,
    },
    /// Another event has its version of the aggregate.
    KnownVersion {
        what: String,
    },
    /// A guard or a constraint of the file refuses it.
    Refused {
        what: String,
    },
}

/// Inserts one event, in the transaction that is open.
///
/// # Errors
/// What concerns the file and not the event; the transaction cannot go on then.
pub fn enqueue(tx: &Connection, event: &NewEvent, extras: &Extras) -> Result<Enqueued> {
    match insert(tx, event, extras).step("insert an event") {
        Ok(1..) => Ok(Enqueued::Created),
        Ok(0) => Ok(Enqueued::Exists),
        Err(error) => match error.refusal() {
            Some(text) if text.contains("a different event has this event_id") => known_id(tx, event),
            Some(text) if text.contains("a different event has this version") => known_version(tx, event),
            Some(what) => Ok(Enqueued::Refused { what }),
            None => Err(error),
        },
    }
}

fn insert(tx: &Connection, event: &NewEvent, extras: &Extras) -> rusqlite::Result<usize> {
    const SEVEN: &str =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json) VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)";
    // the payload was read as UTF-8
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
        // the seven columns alone pass the guard without a closer look
        return tx.change(SEVEN, &values[..7]);
    }
    tx.change(INSERT, values)
}

fn known_id(tx: &Connection, event: &NewEvent) -> Result<Enqueued> {
    const SQL: &str = "SELECT aggregate_type || '/' || aggregate_id || ' version ' || aggregate_version
        FROM outbox_events WHERE event_id = ?1";
    let known = tx.find(SQL, [&event.event_id], |r| Ok(rows::text(r, 0)?.into_owned())).step("read a known event")?;
    let whose = known.map(|known| format!(", of {known}")).unwrap_or_default();
    Ok(Enqueued::KnownId { what: format!("a different event has the id {}{whose}", event.event_id) })
}

fn known_version(tx: &Connection, event: &NewEvent) -> Result<Enqueued> {
    const SQL: &str = "SELECT event_id, (SELECT max(aggregate_version) FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2)
        FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version = ?3";
    let NewEvent { aggregate_type, aggregate_id, aggregate_version, .. } = event;
    let version = (aggregate_type, aggregate_id, aggregate_version);
    let known: Option<(String, i64)> =
        tx.find(SQL, version, |r| Ok((rows::text(r, 0)?.into_owned(), r.get(1)?))).step("read a known event")?;
    let which = known.map(|(id, latest)| format!(": event {id}; the latest is version {latest}")).unwrap_or_default();
    let what = format!("a different event has version {aggregate_version} of {aggregate_type}/{aggregate_id}{which}");
    Ok(Enqueued::KnownVersion { what })
}

/// The next version of an aggregate, from the counter of `outboxd_emit`: it never goes back when old events are pruned.
///
/// # Errors
/// What concerns the file.
pub fn next_version(tx: &Connection, aggregate_type: &str, aggregate_id: &str) -> Result<i64> {
    const SQL: &str = "INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version)
        SELECT ?1, ?2, 1 + coalesce((SELECT max(aggregate_version) FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?3), 0)
        WHERE TRUE
        ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE
            SET version = 1 + max(excluded.version - 1, CASE WHEN version < ?4 THEN version ELSE 0 END)
        RETURNING version";
    let bound = (aggregate_type, aggregate_id, limits::VERSION_FOLLOWED, limits::VERSION);
    tx.one(SQL, bound, |r| r.get(0)).step("count the version of an aggregate")
}

/// Does `work` in the transaction that is open; nothing of it stays where it ends with an error.
///
/// # Errors
/// Those of `work`, and what concerns the file.
pub fn whole<T, E: From<StoreError>>(
    tx: &Connection,
    work: impl FnOnce() -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    let sql = |text| tx.change(text, []).step("use a savepoint");
    sql("SAVEPOINT outboxd_event")?;
    let done = work();
    if done.is_err() {
        // a full disk has ended the transaction with its savepoints: the first error is the one to tell
        let _ = sql("ROLLBACK TO outboxd_event").and_then(|_| sql("RELEASE outboxd_event"));
        return done;
    }
    sql("RELEASE outboxd_event")?;
    done
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::envelope::Posted;
    use crate::outbox::submit::Submission;
    use crate::sqlite::connection::{self, Access, Settings};
    use crate::{message, schema};

    fn fresh() -> (tempfile::TempDir, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        schema::init(&path, "test", false).unwrap();
        let conn = connection::open(&path, Access::Write, &Settings::default()).unwrap().conn;
        (dir, conn)
    }

    fn event(id: &str, version: i64) -> NewEvent {
        let payload = format!(
            "{{\"event_id\":\"{id}\",\"event_type\":\"t.x\",\"schema_version\":1,\"aggregate_type\":\"t\",\"aggregate_id\":\"a\",\
             \"aggregate_version\":{version},\"occurred_at\":\"2026-12-01T12:00:00Z\",\"data\":{{}}}}"
        );
        crate::envelope::event(&payload.into_bytes().into()).unwrap()
    }

    fn count(conn: &Connection) -> i64 {
        conn.query_row("SELECT count(*) FROM outbox_events", [], |r| r.get(0)).unwrap()
    }

    #[test]
    fn the_guards_decide_and_their_answers_are_told_apart() {
        let (_dir, mut conn) = fresh();
        let tx = conn.transaction().unwrap();
        let put = |e: &NewEvent| enqueue(&tx, e, &Extras::default()).unwrap();
        assert_eq!(put(&event("e1", 1)), Enqueued::Created);
        assert_eq!(put(&event("e1", 1)), Enqueued::Exists);
        assert_eq!(put(&event("e9", 9)), Enqueued::Created);
        let Enqueued::KnownId { what } = put(&event("e1", 2)) else { panic!() };
        assert_eq!(what, "a different event has the id e1, of t/a version 1");
        let Enqueued::KnownVersion { what } = put(&event("e2", 1)) else { panic!() };
        assert_eq!(what, "a different event has version 1 of t/a: event e1; the latest is version 9");
        let bad = NewEvent { aggregate_type: String::new(), ..event("e3", 3) };
        let Enqueued::Refused { what } = put(&bad) else { panic!() };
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
    fn headers_and_a_time_reach_their_columns() {
        let (_dir, mut conn) = fresh();
        let tx = conn.transaction().unwrap();
        let extras = Extras {
            headers_json: Some("{\"x\":\"1\"}".into()),
            available_at: Some("2030-01-01T00:00:00Z".into()),
            largest: None,
        };
        assert_eq!(enqueue(&tx, &event("e1", 1), &extras).unwrap(), Enqueued::Created);
        let only = Extras { headers_json: extras.headers_json.clone(), ..Extras::default() };
        assert_eq!(enqueue(&tx, &event("e2", 2), &only).unwrap(), Enqueued::Created);
        let sql = "SELECT group_concat(headers_json || ' ' || (available_at > created_at), ';') FROM outbox_events";
        let all: String = tx.query_row(sql, [], |r| r.get(0)).unwrap();
        assert_eq!(all, "{\"x\":\"1\"} 1;{\"x\":\"1\"} 0");
    }

    #[test]
    fn what_the_server_would_refuse_is_refused_before_it_holds_its_aggregate() {
        let (_dir, mut conn) = fresh();
        let tx = conn.transaction().unwrap();
        let (one, headers_json) = (event("e1", 1), Some("{\"x\":\"1\"}".to_owned()));
        let size = message::most_bytes(&one, headers_json.as_deref());
        let put = |largest| {
            let extras = Extras { headers_json: headers_json.clone(), largest, ..Extras::default() };
            Submission { extras, subjects: None, now: 0 }.insert(&tx, &Posted::Envelope(one.clone()))
        };
        let Enqueued::Refused { what } = put(Some(size - 1)).unwrap() else { panic!() };
        assert!(what.contains(&format!("takes {}", size - 1)), "{what}");
        assert_eq!(put(Some(size)).unwrap(), Enqueued::Created);
        assert_eq!(put(None).unwrap(), Enqueued::Exists);
        assert_eq!(put(Some(size - 1)).unwrap(), Enqueued::Exists, "a retry still finds its event");
    }

    #[test]
    fn an_array_is_inserted_whole_or_not_at_all() {
        let (_dir, mut conn) = fresh();
        let tx = conn.transaction().unwrap();
        let submission = Submission { extras: Extras::default(), subjects: None, now: 0 };
        let all = |events: &[NewEvent]| {
            let events: Vec<Posted> = events.iter().cloned().map(Posted::Envelope).collect();
            submission.insert_all(&tx, &events).unwrap()
        };
        assert_eq!(all(&[event("e1", 1), event("e1", 1)]), Ok(vec![Enqueued::Created, Enqueued::Exists]));
        let (index, why) = all(&[event("e2", 2), event("e3", 3), event("e4", 1)]).unwrap_err();
        assert!(index == 2 && matches!(why, Enqueued::KnownVersion { .. }));
        assert_eq!(all(&[event("e5", 5)]), Ok(vec![Enqueued::Created]));
        tx.commit().unwrap();
        assert_eq!(count(&conn), 2, "nothing of the refused array");
    }
}
