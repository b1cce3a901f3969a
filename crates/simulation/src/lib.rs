//! The tests that need several crates. This crate has no code of its own, and is not published.
//!
//! `tests/simulation` runs the real state machines and their SQL under injected faults, and `tests/database` tests them on
//! real SQLite files. Start with the `main.rs` of either. `benches/simulate.rs` is `cargo simulate`.
