//! A harness that runs outboxd end to end, with a real nats-server, daemons as child processes, applications that write
//! events, and subscribers and HTTP endpoints that receive them. `outboxd demo`, `outboxd bench` and the integration
//! tests are built on it.
//!
//! Invariants:
//!
//! - Only processes that the harness started are ever signalled.
//! - No child process outlives its owner, whether the owner returns, panics or is killed.
//! - The checks share no code with the product that they check.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

pub mod application;
mod background;
pub mod baseline;
pub mod bench;
pub mod checker;
pub mod cluster;
pub mod demo;
pub mod history;
pub mod http;
pub mod instructions;
pub mod isolation;
pub mod link;
pub mod lock_sampler;
pub mod nats_client;
pub mod node;
mod platform;
pub mod process;
pub mod producer;
pub mod receiver;
pub mod server;
pub mod server_binary;
pub mod tenants;
pub mod wait;
pub mod workdir;

use std::fmt::Display;
use std::io::Write;
use std::path::PathBuf;

use outboxd_store::sqlite::error::{StoreError, chain};

/// An error of the harness. The message is shown to users of `outboxd demo` and `outboxd bench`.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// No nats-server is installed and none could be downloaded. The message says what to do.
    #[error("{0}")]
    ServerNotFound(String),
    /// A step failed, or a process behaved unexpectedly.
    #[error("{0}")]
    Failed(String),
}

impl LabError {
    /// Creates a [`LabError::Failed`] with the given message.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::Failed(message.into())
    }
}

/// Includes the source chain, because a `StoreError` itself only names the step that failed.
impl From<StoreError> for LabError {
    fn from(error: StoreError) -> Self {
        Self::Failed(chain(&error))
    }
}

/// Returns a closure for `map_err` that formats an error as "cannot {step}: {error}".
pub fn cannot<E: Display>(step: impl Into<String>) -> impl FnOnce(E) -> LabError {
    move |e| LabError::Failed(format!("cannot {}: {e}", step.into()))
}

/// Returns an error with the given message unless `condition` is true.
pub(crate) fn ensure<W: Into<String>>(condition: bool, message: impl FnOnce() -> W) -> Result<(), LabError> {
    if condition { Ok(()) } else { Err(LabError::failed(message())) }
}

/// Writes to stdout, ignoring errors such as a closed pipe.
pub(crate) fn print(text: &str) {
    let mut out = std::io::stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// Returns the path of the running executable, which the demo and the benchmarks start as the daemon.
pub fn current_executable() -> Result<PathBuf, LabError> {
    std::env::current_exe().map_err(cannot("find the path of this executable"))
}
