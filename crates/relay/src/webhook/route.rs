//! The parts of a request line that an event may choose: the method, and segments at the end of the URL's path.

use std::fmt;
use std::str::FromStr;

use serde_json::Value;
use serde_json::value::RawValue;

use outboxd_event::limits;
use outboxd_event::wire::escape::escape;

/// The method and the path of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Route {
    pub method: Method,
    pub path: PathSuffix,
}

/// The methods that change a resource.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Method {
    #[default]
    Post,
    Put,
    Patch,
    Delete,
}

impl Method {
    pub const ALL: [Self; 4] = [Self::Post, Self::Put, Self::Patch, Self::Delete];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
            Self::Delete => "DELETE",
        }
    }
}

impl FromStr for Method {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|method| method.as_str().eq_ignore_ascii_case(name.trim()));
        found.ok_or_else(|| "the method must be POST, PUT, PATCH or DELETE".into())
    }
}

impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Any number of percent-encoded segments, each after a slash. A URL that ends with them stays below its own
/// path, even at a server that decodes them before it resolves `..`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PathSuffix(String);

impl PathSuffix {
    /// Encodes the items of a JSON array. Errors do not quote them, because they are payload.
    pub fn from_json(json: &[u8]) -> Result<Self, String> {
        let segments: Vec<&RawValue> = serde_json::from_slice(json).map_err(|_| NOT_AN_ARRAY)?;
        let is_unreserved = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        let mut path = String::new();
        for (number, segment) in (1..).zip(segments) {
            let text = match serde_json::from_str(segment.get()).map_err(|_| NOT_AN_ARRAY)? {
                Value::String(text) => text,
                // Converting it would round a long one, and so address another resource.
                Value::Number(_) => segment.get().to_owned(),
                Value::Null => return Err(format!("segment {number} is NULL; check the member that it is read from")),
                _ => return Err(format!("segment {number} is neither text nor a number")),
            };
            if let Some(problem) = escape_from_segment(&text) {
                return Err(format!(
                    "segment {number} {problem}, which could address another resource; encode it, for example with \
                     hex(), or leave the event out with filter"
                ));
            }
            path.push('/');
            escape(&text, is_unreserved, &mut path);
            if path.len() > limits::WEBHOOK_PATH_BYTES {
                return Err(format!("the encoded path is longer than {} bytes", limits::WEBHOOK_PATH_BYTES));
            }
        }
        Ok(Self(path))
    }

    pub fn with_trailing_slash(self) -> Self {
        Self(self.0 + "/")
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Returns how a segment could lead out of its place, if it could.
fn escape_from_segment(text: &str) -> Option<&'static str> {
    // Servlet containers drop what follows a semicolon.
    let mut names = text.split(['/', '\\']).map(|part| part.split(';').next().unwrap_or_default());
    if names.any(|part| matches!(part, "." | "..")) {
        Some("has . or .. as a part of a path")
    } else if text.split(['/', '\\']).all(str::is_empty) {
        Some("is empty, or has only slashes")
    } else if text.contains('/') && !text.trim_matches('/').contains('/') {
        // A proxy merges them with the slashes around the segment, which leaves another valid id.
        Some("has slashes only at its ends")
    } else {
        None
    }
}

pub(super) const NOT_AN_ARRAY: &str =
    "the result must be a JSON array of segments, such as json_array('documents', :aggregate_id)";

#[cfg(test)]
mod tests {
    use percent_encoding::percent_decode_str;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn path(segments: &Value) -> Result<String, String> {
        PathSuffix::from_json(segments.to_string().as_bytes()).map(|path| path.0)
    }

    #[test]
    fn segments_are_text_or_numbers() {
        assert_eq!(path(&json!([])).unwrap(), "");
        assert_eq!(path(&json!(["a/b", 7, "%2e", "é?#\\", "..."])).unwrap(), "/a%2Fb/7/%252e/%C3%A9%3F%23%5C/...");
        assert_eq!(PathSuffix::from_json(b"[123456789012345678901, 1.10]").unwrap().0, "/123456789012345678901/1.10");
        for (segments, expected) in [
            (json!(["docs", ""]), "segment 2 is empty"),
            (json!(["/"]), "only slashes"),
            (json!(["b/"]), "only at its ends"),
            (json!(["//c"]), "only at its ends"),
            (json!(["../users/1"]), "another resource"),
            (json!(["a\\..\\.."]), "another resource"),
            (json!(["a/./b"]), "another resource"),
            (json!(["..;/admin"]), "another resource"),
            (json!(["."]), "another resource"),
            (json!(["docs", ".."]), "another resource"),
            (json!(["docs", null]), "segment 2 is NULL"),
            (json!([["a", "b"]]), "neither text nor a number"),
            (json!("docs/7"), "must be a JSON array"),
            (json!(["é".repeat(700)]), "longer than 4096 bytes"),
        ] {
            assert!(path(&segments).is_err_and(|error| error.contains(expected)), "{segments}");
        }
    }

    proptest! {
        #[test]
        fn any_text_stays_one_segment(text in "[./\\\\?#%;@: \r\n\0a-zé]{1,12}") {
            let Ok(path) = path(&json!([text])) else {
                let has_outer_slash = text.trim_matches('/') != text;
                prop_assert!(text.contains('.') || has_outer_slash || text.trim_matches(['/', '\\']).is_empty());
                return Ok(());
            };
            prop_assert!(text.split(['/', '\\']).all(|part| part != "." && part != ".."));
            let segment = path.strip_prefix('/').unwrap();
            prop_assert!(segment.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".%".contains(&byte)));
            prop_assert_eq!(percent_decode_str(segment).decode_utf8().unwrap(), text);
        }
    }
}
