//! Triggers that validate `created_at` and `available_at` and rewrite them to the stored form.
//!
//! Drivers bind times in many forms, but the classic relay compares `available_at` as text with `CURRENT_TIMESTAMP`,
//! and so do applications' own queries. These triggers implement the grammar of [`crate::event::time`] in SQL, within
//! the limits stated in [`super::ddl`]. A trigger cannot assign to `NEW`, so they update the row after it was written.

use crate::event::time::forms;

/// An SQL condition: the value is a valid time in the stored form, `YYYY-MM-DD hh:mm:ss[.f]`. The modifier makes SQLite
/// recompute the date, which exposes one that does not exist.
#[rustfmt::skip]
macro_rules! is_normalized {
    ($value:literal) => { concat!(
        "(", $value, " IS datetime(substr(", $value, ", 1, 19), '+0 days') || substr(", $value, ", 20) AND ", $value, " >= '0'
        AND (length(", $value, ") = 19
            OR length(", $value, ") BETWEEN 21 AND 29 AND rtrim(substr(", $value, ", 20), '0123456789') = '.')) IS TRUE"
    ) };
}

/// An SQL expression: the value in the stored form, or NULL if it is not a time. From the innermost query outwards:
///
/// 1. trim the value (`v`);
/// 2. turn a date or a Unix time into a date with a time of day (`t`);
/// 3. split off the zone (`z`) and the seconds (`s`);
/// 4. convert the minute (`m`) to UTC. SQLite validates the digits of the offset.
///
/// `LIMIT 1 OFFSET 0` keeps SQLite from flattening the subqueries, which would copy each expression to every use of its
/// name and slow down the preparation of every INSERT.
#[rustfmt::skip]
macro_rules! normalized {
    ($value:literal) => { concat!("(
        SELECT utc || substr(coalesce(nullif(s, ''), ':00'), 1, 13) FROM (
          SELECT s, m, strftime('%Y-%m-%d %H:%M', m || CASE
              WHEN z IN ('', 'Z', 'z', 'UTC', 'GMT') OR z GLOB 'Z[[]*]' THEN '+00:00'
              WHEN z GLOB '[+-]??' THEN z || ':00'
              WHEN z GLOB '[+-]????' OR z GLOB '[+-]???? [A-Z+-]*' THEN substr(z, 1, 3) || ':' || substr(z, 4, 2)
              WHEN z GLOB '[+-]??:??' OR z GLOB '[+-]??:??[[]*]' THEN substr(z, 1, 6) END) AS utc
          FROM (
            SELECT substr(t, 1, 10) || ' ' || substr(t, 12, 5) AS m, ltrim(ltrim(substr(t, 17), '0123456789:.')) AS z,
                substr(t, 17, length(t) - 16 - length(ltrim(substr(t, 17), '0123456789:.'))) AS s
            FROM (
              SELECT CASE WHEN v GLOB '????-??-??' THEN v || ' 00:00'
                  WHEN v GLOB '*[^0-9.]*' OR v GLOB '*.*.*' OR v GLOB '*.' THEN v
                  WHEN CAST(v AS INTEGER) BETWEEN 100000000 AND 99999999999
                      THEN datetime(CAST(v AS INTEGER), 'unixepoch') || ltrim(v, '0123456789')
                  WHEN CAST(v AS INTEGER) BETWEEN 1000000000000 AND 9999999999999
                      THEN datetime(CAST(v AS INTEGER) / 1000, 'unixepoch') || printf('.%03d', CAST(v AS INTEGER) % 1000) END AS t
              FROM (SELECT trim(", $value, ", char(32, 9, 10, 13)) AS v) LIMIT 1 OFFSET 0)
            WHERE t GLOB '????-??-??[ Tt]??:??*' LIMIT 1 OFFSET 0) LIMIT 1 OFFSET 0)
        WHERE utc >= '0' AND m = strftime('%Y-%m-%d %H:%M', m, '+0 days')
          AND (s = '' OR s GLOB ':[0-5][0-9]' OR s GLOB ':[0-5][0-9].[0-9]*' AND substr(s, 5) NOT GLOB '*[^0-9]*'))"
    ) };
}

/// Normalizes `created_at` of a new row. Assigning `available_at` to itself fires [`UPDATE`], which normalizes that
/// column.
#[rustfmt::skip]
pub(super) const INSERT: &str = concat!(
"CREATE TRIGGER outboxd_time_insert AFTER INSERT ON outbox_events
WHEN NOT ", is_normalized!("NEW.available_at"), "
    OR NEW.created_at IS NOT NEW.available_at AND NOT ", is_normalized!("NEW.created_at"), "
BEGIN
    UPDATE outbox_events SET available_at = NEW.available_at, created_at = coalesce(", normalized!("NEW.created_at"), ",
        RAISE(ABORT, 'outboxd: created_at must be ", forms!(), "'))
    WHERE seq = NEW.seq;
END");

/// Normalizes `available_at`. Three values that are not times mean "now" when an UPDATE assigns them, because they have
/// no other reading: the empty string, zero, and a `created_at` that someone has overwritten.
#[rustfmt::skip]
pub(super) const UPDATE: &str = concat!(
"CREATE TRIGGER outboxd_time_update AFTER UPDATE OF available_at ON outbox_events
WHEN NOT ", is_normalized!("NEW.available_at"), "
BEGIN
    UPDATE outbox_events SET available_at = coalesce(", normalized!("NEW.available_at"), ",
        CASE WHEN NEW.available_at IS NEW.created_at OR NEW.available_at IN ('', '0') AND NEW.available_at IS NOT OLD.available_at
            THEN CURRENT_TIMESTAMP END,
        RAISE(ABORT, 'outboxd: available_at must be ", forms!(), "'))
    WHERE seq = NEW.seq;
END");

/// Records the aggregate of a row that was changed behind the relay's read position. Normalizing `available_at` is not
/// such a change: the row is new, or the UPDATE that assigned the value has been recorded already.
#[rustfmt::skip]
pub(super) const TOUCH_UPDATE: &str = concat!(
"CREATE TRIGGER outboxd_touch_update AFTER UPDATE OF status, available_at ON outbox_events
WHEN OLD.status = 'failed' OR NEW.status = 'pending' AND (OLD.status <> 'pending'
    OR OLD.available_at IS NOT NEW.available_at AND ", is_normalized!("OLD.available_at"), ")
BEGIN
    DELETE FROM outboxd_touched WHERE aggregate_type = NEW.aggregate_type AND aggregate_id = NEW.aggregate_id;
    INSERT INTO outboxd_touched (aggregate_type, aggregate_id) VALUES (NEW.aggregate_type, NEW.aggregate_id);
END");
