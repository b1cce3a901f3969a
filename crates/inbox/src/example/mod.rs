//! The example domain: assets that are written together with their events.

pub mod assets;
pub mod idempotency;
