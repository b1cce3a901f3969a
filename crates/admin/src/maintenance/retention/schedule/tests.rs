use super::*;
use outboxd_event::time::format_stored;
use outboxd_store::schema;

const START: Millis = 1_800_000_000_000;
const HOUR: Millis = 3_600_000;
const WEEK: Millis = 7 * DAY;

/// Returns a database with one audit row, written at [`START`].
fn database() -> Connection {
    let mut conn = Connection::open_in_memory().unwrap();
    let tx = conn.transaction().unwrap();
    schema::create(&tx, "a").unwrap();
    tx.execute("INSERT INTO outboxd_audit (at, actor, verb, target) VALUES (?1, '', '', '')", [format_stored(START)])
        .unwrap();
    tx.commit().unwrap();
    conn
}

fn at(wall: Millis, uptime: Millis) -> ProcessTime {
    ProcessTime { wall, trusted: wall, uptime }
}

fn due(conn: &Connection, period: Millis, is_open: bool, time: ProcessTime) -> Option<Millis> {
    let periods = RetentionClass::ALL.map(|class| (class, Duration::from_millis(period.unsigned_abs())));
    next_round(conn, &periods, is_open, time).unwrap()
}

fn write<T>(conn: &Connection, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
    let tx = conn.unchecked_transaction().unwrap();
    let result = job(&tx).unwrap();
    tx.commit().unwrap();
    result
}

#[test]
fn expired_rows_are_batched_for_at_most_an_hour() {
    let conn = database();
    assert_eq!(due(&conn, 0, false, at(START + WEEK, 0)), None, "zero keeps rows forever");
    assert_eq!(due(&conn, 2_000, false, at(START, 0)), Some(START + 2_500));
    let half_an_hour_late = at(START + WEEK + HOUR / 2, 0);
    assert_eq!(due(&conn, WEEK, false, half_an_hour_late), Some(START + WEEK + HOUR));
    assert_eq!(due(&conn, WEEK, true, half_an_hour_late), Some(0), "an open file finishes its round");
    assert_eq!(due(&conn, WEEK, false, at(START + WEEK + HOUR, 0)), Some(0));
}

#[test]
fn rows_that_survive_a_round_are_retried_later() {
    let conn = database();
    let time = at(START + 2 * WEEK, 2 * DAY);
    write(&conn, |tx| record_leftovers(tx, begin_round(tx, time)?));
    assert_eq!(due(&conn, WEEK, true, time), Some(time.wall + HOUR));
    assert_eq!(due(&conn, 1_000, true, time), Some(time.wall + MIN_RETRY_DELAY));
    assert_eq!(due(&conn, WEEK, false, at(time.wall + HOUR, 2 * DAY)), Some(0));
}

#[test]
fn clock_that_jumps_ahead_expires_nothing() {
    let conn = database();
    let jumped = ProcessTime { wall: START + 50 * WEEK, trusted: START + 2 * DAY, uptime: 2 * DAY };
    assert_eq!(due(&conn, WEEK, false, jumped), Some(jumped.wall + DAY));
    assert_eq!(write(&conn, |tx| begin_round(tx, jumped)), jumped.trusted);
}

#[test]
fn clock_that_is_ahead_at_startup_is_trusted_after_a_day_or_at_a_later_start() {
    let conn = database();
    let ahead = START + 50 * WEEK;
    write(&conn, |tx| begin_round(tx, at(START, 0)));
    assert_eq!(due(&conn, WEEK, false, at(ahead, 0)), Some(0), "the start has to be recorded");
    for hours in 0..20 {
        let time = at(ahead + hours * HOUR, hours * HOUR);
        assert_eq!(write(&conn, |tx| begin_round(tx, time)), START + hours * HOUR);
        assert_eq!(due(&conn, WEEK, false, time), Some(ahead + DAY));
    }
    assert_eq!(due(&conn, WEEK, false, at(ahead + DAY, DAY)), Some(0));
    assert_eq!(write(&conn, |tx| begin_round(tx, at(ahead + DAY, 0))), ahead);
}
