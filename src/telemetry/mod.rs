//! Observability: the shared status, heartbeats, metrics, logs, traces and service manager notifications.

pub mod attempts;
pub mod heartbeat;
pub mod humanize;
mod journal;
pub mod log_repeats;
pub mod logging;
pub mod metrics;
pub mod recent_log;
pub mod request_log;
pub mod sd_notify;
pub mod shared_status;
pub mod trace;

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
