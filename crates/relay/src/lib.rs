//! The relay's decisions: which events are published or posted when, and by which daemon.
//!
//! [`publisher`] delivers to a stream, [`webhook`] to an HTTP endpoint, and [`leader`] elects the daemon that runs them.
//! [`gate`] holds the publishers back until [`refill`] has checked the stream for lost events. Each is a state machine,
//! whose effects the daemon performs. Start with [`publisher::next_action`], which says what follows each publish result,
//! and then read [`publisher::state_machine`].
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

pub mod gate;
pub mod leader;
pub mod publisher;
pub mod refill;
pub mod webhook;
