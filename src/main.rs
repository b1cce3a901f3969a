//! The `outboxd` executable, a thin wrapper around [`outboxd::cli::main`].

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

/// Events are read on one thread, published on another and recorded on a third. The system allocator is slow at freeing
/// memory across threads (docs/design.md).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    outboxd::cli::main(std::env::args_os()).into()
}
