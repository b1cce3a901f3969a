//! The commit times of custom events that the application has dated otherwise, for example in local time.
//!
//! `created_at` is the event's one time, but the age of a pending event must count from its commit. `available_at`
//! cannot hold that time, because a value after `created_at` is a schedule, which later events may overtake.

use rusqlite::Transaction;

use crate::schema::meta;
use crate::sqlite::error::Result;
use outboxd_event::{Millis, time};

/// A smaller difference between the two times is not recorded.
const TOLERANCE_MILLIS: u64 = 5_000;

/// An SQL expression for the commit time of a row of `outbox_events`. The key is [`meta::COMMITTED_AT`].
#[doc(hidden)]
#[macro_export]
macro_rules! committed_at {
    () => {
        "coalesce((SELECT value FROM outboxd_meta WHERE key = 'committed at ' || event_id), created_at)"
    };
}

/// Two result columns for a row of `outbox_events`: its commit time, and its `available_at` if that is a time of its own.
#[doc(hidden)]
#[macro_export]
macro_rules! age_columns {
    () => {
        concat!($crate::outbox::commit_times::committed_at!(), ", nullif(available_at, created_at)")
    };
}

pub use age_columns;
pub use committed_at;

/// Records the commit time of an event, unless `created_at` is close to it.
pub fn record(tx: &Transaction<'_>, event_id: &str, created_at: Millis, committed_at: Millis) -> Result<()> {
    if created_at.abs_diff(committed_at) <= TOLERANCE_MILLIS {
        return Ok(());
    }
    meta::COMMITTED_AT.of(event_id).set(tx, &time::format_stored(committed_at))
}
