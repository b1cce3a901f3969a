//! Triggers that validate `created_at` and `available_at` and rewrite them to the stored form.
//!
//! Drivers bind times in many forms, but the classic relay compares `available_at` as text with `CURRENT_TIMESTAMP`,
//! and so do applications' own queries. These triggers implement the grammar of [`outboxd_event::time`] in SQL, within
//! the limits stated in [`super::ddl`]. A trigger cannot assign to `NEW`, so they update the row after it was written.
//!
//! SQLite compiles all three whenever it prepares an INSERT, in a time proportional to the number of their terms. Only
//! [`UPDATE`] has the grammar therefore, and [`INSERT`] uses it for both columns.

use outboxd_event::time::forms;

/// An SQL condition: the value is a valid time in the stored form, `YYYY-MM-DD hh:mm:ss[.f]`. The first term excludes
/// blobs. The modifier makes SQLite recompute the date, which exposes one that does not exist.
#[rustfmt::skip]
macro_rules! is_normalized {
    ($value:literal) => { concat!(
        "(", $value, " < x'' AND datetime(substr(", $value, ", 1, 19), '+0 days') || '.' IS
        CASE WHEN length(", $value, ") BETWEEN 21 AND 29 THEN rtrim(", $value, ", '0123456789') ELSE ", $value, " || '.' END)"
    ) };
}

/// An SQL expression: the value in the stored form, or NULL if it is not a time. From the innermost query outwards:
///
/// 1. trim the value (`v`);
/// 2. read it as a number (`n`), and split it into the minute (`m`), the seconds (`s`) and the zone (`z`);
/// 3. convert a Unix time, or convert the minute to UTC. SQLite validates the digits of the offset, and writes a year
///    before 0000 with a sign, which sorts before '0'.
///
/// `LIMIT 1 OFFSET 0` keeps SQLite from flattening the subquery, which would copy each expression to every use of its
/// name.
#[rustfmt::skip]
macro_rules! normalized {
    ($value:literal) => { concat!("(
        SELECT CASE
            WHEN v NOT GLOB '*[^0-9.]*' THEN CASE
                WHEN v GLOB '*.*.*' OR v GLOB '*.' THEN NULL
                WHEN n BETWEEN 100000000 AND 99999999999
                    THEN datetime(n, 'unixepoch') || substr(ltrim(v, '0123456789'), 1, 10)
                WHEN length(n) = 13 THEN datetime(n / 1000, 'unixepoch') || '.' || substr(n, 11) END
            WHEN v NOT GLOB '??????????[^ Tt]*' AND m = strftime('%Y-%m-%d %H:%M', m, '+0 days')
                AND s || '.0' GLOB ':[0-5][0-9].[0-9]*' AND s NOT GLOB '????*[:. ]*'
            THEN nullif(max('0', strftime('%Y-%m-%d %H:%M', m || CASE
                WHEN z IN ('', 'Z', 'z', 'UTC', 'GMT') OR z GLOB 'Z[[]*]' THEN ''
                WHEN z GLOB '[+-]??' THEN z || ':00'
                WHEN z || ' A' GLOB '[+-]???? [A-Z+-]*' THEN substr(z, 1, 3) || ':' || substr(z, 4, 2)
                WHEN z GLOB '[+-]??:??' OR z GLOB '[+-]??:??[[]*]' THEN substr(z, 1, 6) END)), '0') || substr(s, 1, 13) END
        FROM (
            SELECT v, CAST(v AS INTEGER) AS n, substr(v, 1, 10) || ' ' || substr(v || ' 00:00', 12, 5) AS m,
                coalesce(nullif(rtrim(replace(substr(v, 17), ltrim(substr(v, 17), '0123456789:. '), '')), ''), ':00') AS s,
                ltrim(substr(v, 17), '0123456789:. ') AS z
            FROM (SELECT trim(", $value, ", char(32, 9, 10, 13)) AS v) LIMIT 1 OFFSET 0))"
    ) };
}

/// Normalizes the times of a new row by assigning each in turn to `available_at`, which fires [`UPDATE`]. Meanwhile
/// `failing_since`, for which a new row has no use, tells the other two triggers that the row is new.
#[rustfmt::skip]
pub(super) const INSERT: &str = concat!(
"CREATE TRIGGER outboxd_time_insert AFTER INSERT ON outbox_events
WHEN NOT ", is_normalized!("NEW.available_at"), "
    OR NEW.created_at <> NEW.available_at AND NOT ", is_normalized!("NEW.created_at"), "
BEGIN
    UPDATE outbox_events SET failing_since = 'new', available_at = created_at WHERE seq = NEW.seq;
    UPDATE outbox_events SET created_at = available_at, available_at = NEW.available_at WHERE seq = NEW.seq;
    UPDATE outbox_events SET failing_since = NEW.failing_since WHERE seq = NEW.seq;
END");

/// Normalizes `available_at`. Three values that are not times mean "now" when an application's UPDATE assigns them,
/// because they have no other reading: the empty string, zero, and a `created_at` that someone has overwritten.
#[rustfmt::skip]
pub(super) const UPDATE: &str = concat!(
"CREATE TRIGGER outboxd_time_update AFTER UPDATE OF available_at ON outbox_events
WHEN NOT ", is_normalized!("NEW.available_at"), "
BEGIN
    UPDATE outbox_events SET available_at = coalesce(", normalized!("NEW.available_at"), ", CASE
        WHEN failing_since IS NOT 'new'
            AND (available_at = created_at OR available_at IN ('', '0') AND available_at <> OLD.available_at)
            THEN CURRENT_TIMESTAMP
        WHEN available_at = created_at THEN RAISE(ABORT, 'outboxd: created_at must be ", forms!(), "')
        ELSE RAISE(ABORT, 'outboxd: available_at must be ", forms!(), "') END)
    WHERE seq = NEW.seq;
END");

/// Records the aggregate of a row that was changed behind the relay's read position. A new row is ahead of it.
pub(super) const TOUCH_UPDATE: &str =
    "CREATE TRIGGER outboxd_touch_update AFTER UPDATE OF status, available_at ON outbox_events
WHEN OLD.status = 'failed' OR NEW.status = 'pending' AND (OLD.status <> 'pending'
    OR OLD.available_at <> NEW.available_at AND NEW.failing_since IS NOT 'new')
BEGIN
    DELETE FROM outboxd_touched WHERE aggregate_type = NEW.aggregate_type AND aggregate_id = NEW.aggregate_id;
    INSERT INTO outboxd_touched (aggregate_type, aggregate_id) VALUES (NEW.aggregate_type, NEW.aggregate_id);
END";
