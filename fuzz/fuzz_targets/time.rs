//! Timestamps: round trips, agreement with the triggers that implement the same grammar in SQL, and agreement with jiff
//! and SQLite wherever they accept the same text.

#![no_main]

use libfuzzer_sys::fuzz_target;
use outboxd_event::time;
use outboxd_store::schema::ddl::{TIME_INSERT, TIME_UPDATE};
use rusqlite::Connection;

thread_local! {
    static DB: Connection = {
        let db = Connection::open_in_memory().unwrap();
        let table = "CREATE TABLE outbox_events (seq INTEGER PRIMARY KEY, created_at TEXT, available_at TEXT, failing_since)";
        db.execute_batch(&[table, TIME_INSERT.sql, TIME_UPDATE.sql].join(";")).unwrap();
        db
    };
}

fuzz_target!(|text: &str| {
    let parsed = time::parse(text);
    assert_eq!(parsed.is_some(), time::to_rfc3339(text).is_some());
    // SQLite's string functions stop at a NUL.
    if !text.contains('\0') {
        assert_eq!(stored_by_triggers(text), time::normalize(text));
    }
    let Some(millis) = parsed else { return };

    let rfc3339 = time::to_rfc3339(text).unwrap();
    for written in [&rfc3339, &time::normalize(text).unwrap(), &time::format_stored(millis), &time::rfc3339(millis)] {
        assert_eq!(time::parse(written), Some(millis), "{written}");
    }
    assert_eq!(time::to_rfc3339(&rfc3339).as_ref(), Some(&rfc3339));

    for form in [text, &rfc3339] {
        if let Ok(timestamp) = form.parse::<jiff::Timestamp>() {
            assert_eq!(timestamp.as_nanosecond().div_euclid(1_000_000), i128::from(millis), "jiff: {form}");
        }
    }
    assert_eq!(sqlite_millis(&time::format_stored(millis)), Some(millis));
});

fn stored_by_triggers(text: &str) -> Option<String> {
    DB.with(|db| {
        let insert = "REPLACE INTO outbox_events VALUES (1, ?1, ?1, NULL)";
        db.prepare_cached(insert).unwrap().execute([text]).ok()?;
        Some(db.query_row("SELECT available_at FROM outbox_events", [], |row| row.get(0)).unwrap())
    })
}

fn sqlite_millis(text: &str) -> Option<i64> {
    const SQL: &str = "SELECT CAST(round(unixepoch(?1, 'subsec') * 1000) AS INTEGER)";
    DB.with(|db| db.prepare_cached(SQL).unwrap().query_row([text], |row| row.get(0)).unwrap())
}
