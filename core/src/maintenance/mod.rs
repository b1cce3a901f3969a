//! Operations on a database as a whole.
//!
//! | Purpose | Modules |
//! |---|---|
//! | Creating and removing our tables | [`init()`], [`dropped_tables`], [`uninstall`] |
//! | Migrations and upgrades | [`migrate`], [`classic`], [`upgrade`] |
//! | Checking a database | [`check`], [`configured`] |
//! | Backups | [`backup`], [`restore`] |
//! | Deleting old rows | [`retention`] |
//! | Opening a database without a daemon, and upgrading it if necessary | [`direct`] |
//! | The `outboxd maintenance` command | [`session`], [`lock`] |

pub mod backup;
#[cfg(feature = "daemon")]
pub mod check;
#[cfg(feature = "daemon")]
pub mod classic;
#[cfg(feature = "daemon")]
pub mod configured;
pub mod direct;
pub mod dropped_tables;
mod init;
#[cfg(feature = "daemon")]
pub mod lock;
#[cfg(feature = "daemon")]
pub mod migrate;
#[cfg(feature = "daemon")]
pub mod restore;
#[cfg(feature = "daemon")]
pub mod retention;
#[cfg(feature = "daemon")]
pub mod session;
#[cfg(feature = "daemon")]
pub mod uninstall;
pub mod upgrade;

pub use init::{InitReport, init, init_external_outbox, try_init};
