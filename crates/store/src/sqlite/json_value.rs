//! Converts between SQLite values and the JSON of captured events, without losing a bit or a storage class.

use data_encoding::HEXLOWER;
use serde_json::Value as Json;

use crate::sqlite::sql_value::SqlValue;
use outboxd_event::envelope::json;

impl<'a> SqlValue<'a> {
    /// Reads a JSON value. `class` is its entry in `types`. Returns `None` if it is not a value of that class.
    pub fn decode(raw: &'a str, class: Option<&str>) -> Option<Self> {
        Some(match raw.as_bytes().first()? {
            b'"' => {
                let text = if raw.contains('\\') { json::string(raw)? } else { raw.get(1..raw.len() - 1)?.into() };
                match class {
                    Some(class) => Self::of_class(&text, class)?,
                    None => Self::Text(text),
                }
            }
            b'n' => Self::Null,
            b't' | b'f' => Self::Integer((raw == "true").into()),
            b'{' | b'[' => Self::Text(raw.into()),
            // Unlike serde_json, the standard library rounds correctly.
            _ => raw.parse().map(Self::Integer).or_else(|_| raw.parse().map(Self::Real)).ok()?,
        })
    }

    /// Reads a string that represents a value of this storage class.
    pub fn of_class(text: &str, class: &str) -> Option<Self> {
        match (class, text) {
            ("blob", _) => HEXLOWER.decode(text.as_bytes()).ok().map(Self::Blob),
            (RAW_TEXT, _) => HEXLOWER.decode(text.as_bytes()).ok().map(Self::RawText),
            ("integer", _) => text.parse().ok().map(Self::Integer),
            ("real", "Infinity") => Some(Self::Real(f64::INFINITY)),
            ("real", "-Infinity") => Some(Self::Real(f64::NEG_INFINITY)),
            _ => None,
        }
    }

    /// Returns the JSON and the class from which [`Self::decode`] restores the value.
    pub fn encode(&self) -> (Json, Option<&'static str>) {
        match self {
            Self::Null => (Json::Null, None),
            Self::Integer(number) => ((*number).into(), None),
            Self::Real(f64::INFINITY) => ("Infinity".into(), Some("real")),
            Self::Real(f64::NEG_INFINITY) => ("-Infinity".into(), Some("real")),
            Self::Real(number) => ((*number).into(), None),
            Self::Text(text) => (text.as_ref().into(), None),
            Self::RawText(bytes) => (HEXLOWER.encode(bytes).into(), Some(RAW_TEXT)),
            Self::Blob(bytes) => (HEXLOWER.encode(bytes).into(), Some("blob")),
        }
    }
}

/// The class of [`SqlValue::RawText`].
const RAW_TEXT: &str = "raw text";

#[cfg(test)]
mod tests {
    use super::SqlValue::*;
    use super::*;

    #[test]
    fn every_value_survives_encoding() {
        let reals = [2.0, 0.1, 1e20, 5e-324, f64::MAX, f64::INFINITY, f64::NEG_INFINITY].map(Real);
        let texts = ["", "cafe", "Infinity", "a\0\"\\\n€"].map(|text| Text(text.into()));
        let others = [Null, Integer(i64::MIN), Integer(2), Blob(vec![]), Blob(vec![0, 0xca]), RawText(vec![0xff])];
        for value in reals.into_iter().chain(texts).chain(others) {
            let (json, class) = value.encode();
            assert_eq!(SqlValue::decode(&json.to_string(), class), Some(value));
        }
    }

    #[test]
    fn value_that_contradicts_its_class_is_rejected() {
        for (raw, class) in
            [("\"abc\"", "blob"), ("\"zz\"", "blob"), ("\"1.5\"", "integer"), ("\"NaN\"", "real"), ("\"1\"", "date")]
        {
            assert_eq!(SqlValue::decode(raw, Some(class)), None, "{raw} as {class}");
        }
    }
}
