//! The kinds of event that a captured row can have.

use serde::{Deserialize, Serialize};

/// The last part of an event type, such as `created` in `orders.created`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum EventKind {
    Created,
    Updated,
    Deleted,
    Snapshot,
}

impl EventKind {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Created => "created",
            Self::Updated => "updated",
            Self::Deleted => "deleted",
            Self::Snapshot => "snapshot",
        }
    }
}
