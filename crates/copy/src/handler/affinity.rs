//! Predicts how a column converts the values that are written to it (<https://sqlite.org/datatype3.html>, section 3).

use rusqlite::Connection;

use outboxd_store::sqlite::affinity::Affinity;
use outboxd_store::sqlite::sql_value::{OwnedValue, SqlValue};
use outboxd_store::sqlite::statements::CachedStatements;

/// Returns what a column stores in place of `value`, or `None` if it stores the value itself.
pub(super) fn convert(
    affinity: Affinity,
    conn: &Connection,
    value: &SqlValue<'_>,
) -> rusqlite::Result<Option<OwnedValue>> {
    // The comparison gives the text numeric affinity, so it is true only for a well-formed number.
    const NUMBER: &str = "SELECT CAST(?1 AS NUMERIC) WHERE CAST(?1 AS NUMERIC) = ?1";
    let query = |sql| conn.fetch_optional(sql, [value], |row| row.get_ref(0).map(SqlValue::from));
    Ok(match (affinity, value) {
        (Affinity::Text, SqlValue::Integer(_) | SqlValue::Real(_)) => query("SELECT CAST(?1 AS TEXT)")?,
        (Affinity::Real, SqlValue::Integer(number)) => Some(SqlValue::Real(*number as f64)),
        (Affinity::Numeric, SqlValue::Real(number)) => exact_integer(*number).map(SqlValue::Integer),
        (Affinity::Numeric | Affinity::Real, SqlValue::Text(text)) if text.trim().parse::<f64>().is_ok() => {
            let Some(number) = query(NUMBER)? else { return Ok(None) };
            Some(convert(affinity, conn, &number)?.unwrap_or(number))
        }
        _ => None,
    })
}

/// Returns the integer that equals a real, if there is one.
pub(super) fn exact_integer(number: f64) -> Option<i64> {
    (number.fract() == 0.0 && number.abs() < i64::MAX as f64).then_some(number as i64)
}

#[cfg(test)]
mod tests {
    use super::SqlValue::{Blob, Integer, Null, Real, Text};
    use super::*;

    #[test]
    fn prediction_is_what_sqlite_stores() {
        let conn = Connection::open_in_memory().unwrap();
        let texts =
            ["", "01067", " 7 ", "1e3", "2.50", "0x10", "inf", "NaN", "1e999", "9223372036854775808", "7 a", "."];
        let reals = [2.0, 0.5, 1e18, 1e19, -9.223_372_036_854_776e18, f64::INFINITY].map(Real);
        let others = [Null, Integer(7), Integer(i64::MAX), Blob(b"7".into())];
        let values = Vec::from_iter(texts.map(|text| Text(text.into())).into_iter().chain(reals).chain(others));
        for declared in ["", "INT", "VARCHAR(9)", "BLOB", "DOUBLE", "DATETIME", "ANY", "FLOATING POINT"] {
            conn.execute_batch(&format!("DROP TABLE IF EXISTS t; CREATE TABLE t (v {declared})")).unwrap();
            for value in &values {
                conn.execute("REPLACE INTO t (rowid, v) VALUES (1, ?1)", [value]).unwrap();
                let stored = conn.query_row("SELECT v FROM t", [], |row| row.get_ref(0).map(SqlValue::from));
                let predicted = convert(Affinity::of(declared, false), &conn, value).unwrap();
                assert_eq!(predicted.as_ref().unwrap_or(value), &stored.unwrap(), "{value:?} as {declared}");
            }
        }
    }
}
