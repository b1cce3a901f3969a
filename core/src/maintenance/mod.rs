//! Operations that span the outbox, the inboxes and the captures.
//!
//! | purpose | modules |
//! |---|---|
//! | creating, upgrading and removing our tables | [`init()`], [`migrate`], [`upgrade`], [`classic`], [`dropped_tables`], [`uninstall`] |
//! | backups | [`backup`], [`restore`] |
//! | deleting old rows | [`retention`] |
//! | inspection | [`statistics`], [`browse`], [`check`], [`diagnostics`] |
//! | access without a daemon | [`direct`] |
//! | the `outboxd maintenance` command | [`session`], [`lock`] |

pub mod backup;
pub mod browse;
pub mod check;
pub mod classic;
pub mod diagnostics;
pub mod direct;
pub mod dropped_tables;
mod init;
pub mod lock;
pub mod migrate;
pub mod restore;
pub mod retention;
pub mod session;
pub mod statistics;
pub mod uninstall;
pub mod upgrade;

pub use init::{InitReport, init};
