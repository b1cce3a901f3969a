//! The end of a pause, as the status and the commands show it.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use outboxd_event::{Millis, time};

/// When a pause ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub(crate) enum PauseEnd {
    /// The pause lasts until `outboxd resume`.
    #[serde(rename = "until resume")]
    OnResume,
    /// An RFC 3339 timestamp.
    #[serde(untagged)]
    At(String),
}

impl PauseEnd {
    /// Converts the stored end of a pause, which is `Millis::MAX` if it has no time limit.
    pub(crate) fn new(end: Millis) -> Self {
        if end == Millis::MAX { Self::OnResume } else { Self::At(time::rfc3339(end)) }
    }

    /// Orders the ends by time. The timestamps have a fixed width, and are in UTC.
    pub(crate) fn sort_key(&self) -> (bool, &str) {
        match self {
            Self::At(timestamp) => (false, timestamp),
            Self::OnResume => (true, ""),
        }
    }
}

impl fmt::Display for PauseEnd {
    /// Formats the end as a phrase that follows "until".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OnResume => "resume",
            Self::At(timestamp) => timestamp,
        })
    }
}
