//! Inline capture: triggers that write each change of a table to the outbox of the same file, in the same transaction.

pub mod backfill;
pub mod declared;
pub(crate) mod drift;
pub(crate) mod emit;
pub mod health;
pub(crate) mod install;
pub(crate) mod installed;
pub(crate) mod reconcile;
pub(crate) mod record;
pub(crate) mod recover;
pub(crate) mod redefined;
pub mod sidecar;
pub mod triggers;
