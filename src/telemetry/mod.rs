//! Observability: the shared status, heartbeats, metrics, logs, traces and service manager notifications.

pub mod attempts;
mod journal;
pub mod logging;
pub mod metrics;
pub mod notify;
pub mod progress;
pub mod recent;
pub mod repeats;
pub mod shared_status;
pub mod trace;
pub mod words;
