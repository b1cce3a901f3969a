//! The actors that publish the outbox of one database.
//!
//! - `supervisor` runs the leader election. While this daemon is the leader, it starts the publishers and restarts
//!   those that crash.
//! - [`publisher`] moves one partition of the aggregates from the outbox to the stream.
//! - [`reporter`] turns a publisher's telemetry events into logs, metrics and status.
//!
//! Both actors only perform I/O. Their decisions are made by the state machines in the `leader` and `publisher` modules
//! of `outboxd_core`.

pub mod publisher;
pub mod reporter;
mod supervisor;

pub use supervisor::{RelayArgs, RelayMsg, RelaySupervisor, ReloadFn, SupervisorState};
