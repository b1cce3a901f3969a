//! A value exactly as SQLite stores it. Unlike that of rusqlite, its text may be invalid UTF-8.

use std::borrow::Cow;

use rusqlite::types::{FromSql, FromSqlResult, ToSql, ToSqlOutput, ValueRef};
use serde::{Deserialize, Serialize};

/// Its JSON, in which cursors are stored, loses nothing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "StoredValue", into = "StoredValue")]
pub enum SqlValue<'a> {
    Null,
    Integer(i64),
    Real(f64),
    Text(Cow<'a, str>),
    /// Text that is not UTF-8.
    RawText(Vec<u8>),
    Blob(Vec<u8>),
}

pub type OwnedValue = SqlValue<'static>;

impl SqlValue<'_> {
    pub fn text(bytes: &[u8]) -> Self {
        match String::from_utf8(bytes.into()) {
            Ok(text) => Self::Text(text.into()),
            Err(error) => Self::RawText(error.into_bytes()),
        }
    }

    pub fn into_owned(self) -> OwnedValue {
        self.as_value().into()
    }

    pub fn as_value(&self) -> ValueRef<'_> {
        match self {
            Self::Null => ValueRef::Null,
            Self::Integer(number) => ValueRef::Integer(*number),
            Self::Real(number) => ValueRef::Real(*number),
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::RawText(bytes) => ValueRef::Text(bytes),
            Self::Blob(bytes) => ValueRef::Blob(bytes),
        }
    }
}

impl From<ValueRef<'_>> for OwnedValue {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(number) => Self::Integer(number),
            ValueRef::Real(number) => Self::Real(number),
            ValueRef::Text(bytes) => Self::text(bytes),
            ValueRef::Blob(bytes) => Self::Blob(bytes.into()),
        }
    }
}

impl FromSql for OwnedValue {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        Ok(value.into())
    }
}

impl ToSql for SqlValue<'_> {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(self.as_value()))
    }
}

/// The JSON of a value.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredValue {
    Integer(i64),
    Text(String),
    Blob(Vec<u8>),
    RawText {
        text: Vec<u8>,
    },
    /// The bits of a real, which may be infinite.
    Real {
        real: u64,
    },
    Null,
}

impl From<SqlValue<'_>> for StoredValue {
    fn from(value: SqlValue<'_>) -> Self {
        match value {
            SqlValue::Null => Self::Null,
            SqlValue::Integer(number) => Self::Integer(number),
            SqlValue::Real(number) => Self::Real { real: number.to_bits() },
            SqlValue::Text(text) => Self::Text(text.into_owned()),
            SqlValue::RawText(text) => Self::RawText { text },
            SqlValue::Blob(bytes) => Self::Blob(bytes),
        }
    }
}

impl From<StoredValue> for SqlValue<'_> {
    fn from(value: StoredValue) -> Self {
        match value {
            StoredValue::Null => Self::Null,
            StoredValue::Integer(number) => Self::Integer(number),
            StoredValue::Real { real } => Self::Real(f64::from_bits(real)),
            StoredValue::Text(text) => Self::Text(text.into()),
            StoredValue::RawText { text } => Self::RawText(text),
            StoredValue::Blob(bytes) => Self::Blob(bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_cursor_keeps_its_format() {
        const STORED: &str = r#"[-7,"é",[1,2],{"text":[255]},{"real":9218868437227405312}]"#;
        let cursor = [
            SqlValue::Integer(-7),
            SqlValue::text("é".as_bytes()),
            SqlValue::Blob(vec![1, 2]),
            SqlValue::text(b"\xff"),
            SqlValue::Real(f64::INFINITY),
        ];
        assert_eq!(serde_json::from_str::<Vec<OwnedValue>>(STORED).unwrap(), cursor);
        assert_eq!(serde_json::to_string(&cursor).unwrap(), STORED);
    }
}
