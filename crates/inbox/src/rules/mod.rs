//! The inbox's decisions. They perform no I/O, and take the time as an argument.

pub(crate) mod admission;
pub(crate) mod dedupe;
pub(crate) mod digest;
pub mod expiry;
pub mod fingerprint;
pub mod passed;
pub mod routes;
pub mod selection;
pub mod start;
