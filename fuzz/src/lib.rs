//! The configuration module of the main crate, compiled from its source files.
//!
//! Depending on the crate itself would build the whole daemon with coverage instrumentation.

#![allow(dead_code, unused_imports, reason = "the rest of the daemon is missing here")]

#[path = "../../src/config/mod.rs"]
pub mod config;
#[path = "../../src/limits.rs"]
pub mod limits;
#[path = "../../src/platform/sizes.rs"]
mod platform;
