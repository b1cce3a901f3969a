//! The inbox, which applies each inbound event to the database exactly once.
//!
//! [`identity`] parses a message into an event. [`apply`] then runs its [handler](handlers) in the transaction that
//! writes the dedupe record and advances the consumer's [`position`]. An event that cannot be applied yet is stored in
//! the [`waiting`] table, and one that can never be applied becomes a dead letter.

pub mod application;
pub mod apply;
pub mod deliveries;
pub mod handlers;
pub mod identity;
pub mod letters;
pub mod position;
pub mod progress;
pub mod raw;
pub mod sql;
pub mod versions;
pub mod waiting;
