//! Operations on a database as a whole. [`outboxd_setup`] has those that `init` needs.
//!
//! | Purpose | Modules |
//! |---|---|
//! | Migrating a classic outbox | [`migrate`], [`classic`] |
//! | Checking a database | [`check`], [`configured`] |
//! | Restoring a backup | [`restore`] |
//! | Deleting old rows | [`retention`] |
//! | Removing our tables | [`uninstall`] |
//! | The `outboxd maintenance` command | [`session`], [`lock`] |

pub mod check;
pub mod classic;
pub mod configured;
pub mod lock;
pub mod migrate;
pub mod restore;
pub mod retention;
pub mod session;
pub mod uninstall;
