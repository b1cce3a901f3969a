//! Observability: the shared status, heartbeats, metrics, logs, traces and service manager notifications.

pub(crate) mod attempts;
pub(crate) mod heartbeat;
pub(crate) mod humanize;
mod journal;
mod log_mask;
pub(crate) mod log_repeats;
pub mod logging;
pub mod metrics;
pub(crate) mod recent_log;
pub(crate) mod request_log;
pub(crate) mod sd_notify;
pub mod shared_status;
pub(crate) mod trace;

/// Logs something that happens whenever a database is opened. The first argument is the tenant, if any.
///
/// That is news for a single database, but a tenant's file is opened all the time, so its lines have the debug level.
macro_rules! routine {
    ($tenant:expr, $($line:tt)+) => {
        match $tenant {
            None => tracing::info!($($line)+),
            Some(tenant) => tracing::debug!(tenant, $($line)+),
        }
    };
}
pub(crate) use routine;
