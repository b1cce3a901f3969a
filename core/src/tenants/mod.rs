//! One database file per tenant, all served by one daemon.
//!
//! A file is closed unless it has work. Everything that must survive a restart is stored in the file itself, so there is
//! no catalog, and a file can be moved to another daemon.

pub mod advice;
pub mod claim;
pub mod compared;
pub mod identity;
pub mod inspect;
pub mod pattern;
pub mod scheduler;
pub mod stamp;
pub mod types;
