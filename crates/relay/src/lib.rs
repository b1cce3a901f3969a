//! The relay's decisions: which events are published or posted when, and by which daemon.
//!
//! [`publisher`] delivers to a stream, [`webhook`] to an HTTP endpoint, and [`leader`] elects the daemon that runs them. Each
//! is a state machine, whose effects the daemon's actors perform. Start with [`publisher::next_action`], which says what
//! follows each publish result, and then read [`publisher::state_machine`].
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

pub mod leader;
pub mod publisher;
pub mod webhook;
