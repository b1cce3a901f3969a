//! The inbox, which applies each inbound event to the database exactly once.
//!
//! [`identity`](crate::inbound::identity) parses a message into an event. [`apply`] then runs its [handler](handlers) in the transaction that
//! writes the dedupe record and advances the consumer's [`position`]. An event that cannot be applied yet is stored in
//! the [`waiting`] table, and one that can never be applied becomes a dead letter.

mod admission;
pub mod apply;
pub mod consumer;
pub mod copier;
pub(crate) mod dedupe;
mod dedupe_records;
pub mod dedupe_table;
pub mod deliveries;
pub mod earlier_durables;
pub mod endpoint;
pub(crate) mod enforcement;
mod expiry;
pub mod fingerprint;
pub(crate) mod given_up;
pub mod handlers;
pub mod inboxes;
pub mod messages;
pub mod passed;
pub mod position;
mod quota;
pub mod raw_headers;
pub mod replay;
pub(crate) mod routes;
pub(crate) mod skipped;
pub mod sql;
pub mod start;
pub mod types;
pub mod version_tracker;
pub mod waiting;
