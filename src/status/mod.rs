//! What state a database is in.

pub(crate) mod document;
pub(crate) mod orphaned_wals;
pub mod problems;
pub(crate) mod stats;
pub(crate) mod supervision;
pub(crate) mod tenants;
