//! What state a database is in. `status`, `doctor`, the list of tenants, the dashboard and the metrics all show it.
//!
//! Data flows one way, and no view is changed after it is built:
//!
//! | Step | Modules |
//! |---|---|
//! | Reading | [`stats`] and the live status for a daemon, [`files`] without one, and [`tenants`] for many files |
//! | Everything that is known at one moment | [`snapshot`] |
//! | Finding and wording what is wrong | [`problems`] |
//! | The status as it is released | [`document`], [`activity`] |

pub(crate) mod activity;
pub(crate) mod document;
pub(crate) mod files;
pub(crate) mod orphaned_wals;
pub(crate) mod pause_end;
pub(crate) mod problems;
pub(crate) mod snapshot;
pub(crate) mod startup;
pub(crate) mod stats;
pub(crate) mod supervision;
pub(crate) mod tenant_summary;
pub(crate) mod tenants;
