//! Conversions between SQLite values and Rust values.
//!
//! Text is read leniently: a column of any type yields a string, and invalid UTF-8 is replaced. One malformed row
//! therefore cannot make a query fail.

use std::borrow::Cow;

use rusqlite::functions::FunctionFlags;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};

use crate::sqlite::error::{Result, Step};
use outboxd_event as event;

/// Converts a stream sequence to an SQLite integer.
pub fn sql_seq(seq: u64) -> i64 {
    i64::try_from(seq).unwrap_or(i64::MAX)
}

/// Registers this module's SQL functions: `outboxd_owner` returns an aggregate's partition, and `outboxd_text` converts
/// a value to the text used in an [`AggregateKey`](outboxd_event::AggregateKey).
pub(crate) fn register(conn: &Connection) -> Result<()> {
    const STEP: &str = "register an SQL function";
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_DIRECTONLY;
    conn.create_scalar_function("outboxd_owner", 3, flags, |ctx| {
        let publishers = usize::try_from(ctx.get::<i64>(2)?).unwrap_or(1);
        Ok(event::partition(&as_text(ctx.get_raw(0)), &as_text(ctx.get_raw(1)), publishers) as i64)
    })
    .step(STEP)?;
    conn.create_scalar_function("outboxd_text", 1, flags, |ctx| Ok(as_text(ctx.get_raw(0)).into_owned())).step(STEP)
}

/// Reads a value of any type as text.
pub fn text<'a>(row: &'a Row<'_>, column: usize) -> rusqlite::Result<Cow<'a, str>> {
    row.get_ref(column).map(as_text)
}

/// Like [`text`], but returns `None` for NULL.
pub fn optional_text(row: &Row<'_>, column: usize) -> rusqlite::Result<Option<String>> {
    row.get_ref(column).map(|value| (value != ValueRef::Null).then(|| as_text(value).into_owned()))
}

pub fn as_text(value: ValueRef<'_>) -> Cow<'_, str> {
    match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => lossy(bytes),
        ValueRef::Integer(n) => n.to_string().into(),
        ValueRef::Real(x) => x.to_string().into(),
        ValueRef::Null => "".into(),
    }
}

/// Like [`String::from_utf8_lossy`], but several times faster for valid UTF-8.
pub fn lossy(bytes: &[u8]) -> Cow<'_, str> {
    std::str::from_utf8(bytes).map_or_else(|_| String::from_utf8_lossy(bytes), Cow::Borrowed)
}
