//! `cargo simulate`: runs the simulation in `tests/simulation` for any number of seeds.
//!
//! This is a bench target because those are built with optimizations and are not run by `cargo test`.

#[allow(dead_code, unused_imports, reason = "its tests are compiled without a test harness here")]
#[path = "../tests/simulation/main.rs"]
mod simulation;

fn main() {
    simulation::main();
}
