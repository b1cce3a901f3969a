//! The inbox, which applies each inbound event to the database exactly once.
//!
//! [`identity`](outboxd_event::inbound::identity) parses a message into an event. [`apply`] then runs its handler in the
//! transaction that writes the dedupe record and advances the consumer's position. An event that cannot be applied yet
//! waits in the database, and one that has used up its attempts becomes a dead letter.
//!
//! A layer imports only from the rows above its own:
//!
//! | layer | content |
//! |---|---|
//! | [`types`] | the settings, and what can become of a message |
//! | [`rules`] | decisions without I/O |
//! | [`store`] | the stored records and their SQL |
//! | [`handlers`] | the handlers, and the inboxes that have them |
//! | [`apply`] | the transactions that run handlers |
//! | [`commands`], [`consumer`] | what an operator asks for, and what the daemon does by itself |
//!
//! Start with [`apply`]. [`example`] has the `assets` table of the example, which one of the handlers writes.
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

pub mod apply;
pub mod commands;
pub mod consumer;
pub mod example;
pub mod handlers;
pub mod rules;
pub mod store;
pub mod types;
