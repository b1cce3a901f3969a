//! Publishes events to JetStream.
//!
//! A `worker` thread keeps a connection open and runs one `session` on it at a time. The session passes requests
//! through the `pipeline`, which builds their headers with `header_block`. It validates the server's replies in `acks`,
//! and uses `session_state` to decide whether publishing is possible. `duplicate_source` detects another relay
//! that publishes under the same source.

mod acks;
pub(crate) mod duplicate_source;
mod fair_queue;
mod header_block;
pub(crate) mod pipeline;
pub(crate) mod session;
mod session_state;
mod throttle;
mod uploads;
pub(crate) mod worker;
