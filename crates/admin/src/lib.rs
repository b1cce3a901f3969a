//! What looks after a database as a whole, and therefore knows the relay, the inbox and the captures.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`reports`] | Read-only statistics and event lists. Start here |
//! | [`maintenance`] | Checks, migrations, restores, retention and the uninstall |
//! | [`erase`] | Removing an aggregate's data, and excluded columns |
//! | [`dev`] | The checks, files and event feed of `outboxd dev` |
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

pub mod dev;
pub mod erase;
pub mod maintenance;
pub mod reports;
