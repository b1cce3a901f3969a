//! The actors that publish the outbox of one database.
//!
//! - `supervisor` runs the leader election. While this daemon is the leader, it starts the publishers and webhooks
//!   and restarts those that crash.
//! - [`publisher`] moves one partition of the aggregates from the outbox to the stream.
//! - [`reporter`] turns a publisher's telemetry events into logs, metrics and status.
//! - `webhook` posts events to one HTTP endpoint.
//!
//! The actors only perform I/O. Their decisions are made by the state machines in the `leader`, `publisher` and
//! `webhook` modules of `outboxd_relay`. If one of an actor's [tasks](crate::database::actor_tasks) panics, the actor
//! crashes and is restarted.

pub mod publisher;
pub(crate) mod reporter;
mod screen;
mod supervisor;
mod webhook;

pub use supervisor::{RelayArgs, RelayMsg};
pub(crate) use supervisor::{RelaySupervisor, ReloadFn};
