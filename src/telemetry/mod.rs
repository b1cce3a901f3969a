//! Observability: the shared status, heartbeats, metrics, logs, traces and service manager notifications.

pub mod attempts;
pub mod heartbeat;
pub mod humanize;
mod journal;
pub mod log_repeats;
pub mod logging;
pub mod metrics;
pub mod recent_log;
pub mod sd_notify;
pub mod shared_status;
pub mod trace;
