//! What operators see of a daemon that serves one file per tenant.
//!
//! The daemon records each file's condition and last statistics in a [`TenantTable`]. Status, metrics and the list of
//! tenants are computed from that table alone, so they never open a file and no file can delay them. A request that
//! needs a tenant's data opens the file through [`crate::control::tenants::TenantServices::open`].
//!
//! A tenant's problem is counted and named, but never affects the daemon's liveness or readiness.

mod entry;
mod peers;
mod table;
#[cfg(test)]
mod tests;
mod totals;

pub(crate) use entry::{SETUP_TIME, closed_condition};
pub(crate) use table::TenantTable;
