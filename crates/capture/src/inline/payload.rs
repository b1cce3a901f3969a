//! Reads the payload of an event that a capture trigger has written.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;

use crate::common::plan::Image;

/// A JSON string, which is copied only if it has escapes.
#[derive(Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Text<'a>(#[serde(borrow)] pub(super) Cow<'a, str>);

/// The members of a JSON object, unparsed, so that no number is rounded.
pub(super) type Object<'a> = BTreeMap<Text<'a>, &'a RawValue>;

/// The member `capture` of a payload.
#[derive(Debug, Deserialize)]
pub(super) struct Metadata<'a> {
    /// Distinguishes the member from one of the same name in an application's own event.
    #[serde(rename = "table")]
    _table: IgnoredAny,
    #[serde(borrow)]
    pub(super) key: Vec<Text<'a>>,
    #[serde(default)]
    pub(super) image: Image,
    #[serde(borrow, default)]
    pub(super) types: Object<'a>,
    pub(super) omitted: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct Payload<'a> {
    #[serde(borrow)]
    data: Object<'a>,
    #[serde(borrow)]
    capture: Metadata<'a>,
}

impl Metadata<'_> {
    /// Returns the storage class of a value that JSON may represent as a string.
    pub(super) fn storage_class(&self, column: &str) -> Option<&str> {
        let (_, class) = self.types.iter().find(|(Text(name), _)| name == column)?;
        serde_json::from_str(class.get()).ok()
    }
}

/// The change of one row.
#[derive(Debug)]
pub(super) struct CapturedChange<'a> {
    /// The row after the change, or the deleted row.
    pub(super) row: Object<'a>,
    /// The row before an update. It is empty if the event has only one row.
    pub(super) before: Object<'a>,
    pub(super) metadata: Metadata<'a>,
}

impl<'a> CapturedChange<'a> {
    /// Returns `None` if no capture has written the payload. An application can write events of the same type.
    pub(super) fn parse(payload: &'a str) -> Option<Self> {
        let Payload { data, capture: metadata } = serde_json::from_str(payload).ok()?;
        if metadata.image != Image::Both {
            return Some(Self { row: data, before: Object::new(), metadata });
        }
        let image = |name: &'static str| serde_json::from_str(data.get(&Text(name.into()))?.get()).ok();
        match (image("after"), image("before")) {
            (Some(row), before) => Some(Self { row, before: before.unwrap_or_default(), metadata }),
            (None, before) => Some(Self { row: before?, before: Object::new(), metadata }),
        }
    }
}
