//! Tests of the daemon's parts, in this process. They mostly wait, so they share a target and run side by side.

mod actors;
mod consumer;
mod jetstream;
#[path = "../support/proxy.rs"]
#[allow(dead_code, unreachable_pub)]
mod proxy;
