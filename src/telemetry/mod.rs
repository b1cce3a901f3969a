//! Observability: the shared status, heartbeats, metrics, logs, traces and service manager notifications.

pub mod attempts;
pub mod board;
mod journal;
pub mod logging;
pub mod metrics;
pub mod notify;
pub mod progress;
pub mod recent;
pub mod repeats;
pub mod trace;
pub mod words;
