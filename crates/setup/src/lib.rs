//! What it takes to open a database. The crate `outboxd-admin` has the other operations on a database as a whole.
//!
//! | Purpose | Modules |
//! |---|---|
//! | Creating our tables | [`init()`], [`dropped_tables`] |
//! | Upgrading them, after a backup | [`upgrade`], [`backup`] |
//! | Opening a database without a daemon, and upgrading it if necessary | [`direct`] |

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

pub mod backup;
pub mod direct;
pub mod dropped_tables;
mod init;
pub mod upgrade;

pub use init::{InitReport, init, init_external_outbox, init_for_data_of, try_init};
