//! Finds the events that a stream has lost, and makes them pending again before anything newer is published.
//!
//! [`state_machine`] decides, [`jobs`] has its transactions, and [`stream`] says what a stream's state proves.
//! `provisional` has the rules for an empty sequence. The [gate](crate::gate) starts the checks.
//!
//! # Invariants
//!
//! - R1: An event is requeued only if the stream's leader has another message at its sequence, ends before it, or
//!   has nothing there while the ack is provisional and the server may have restarted.
//! - R2: Nothing is requeued while publishing is paused, if `stream.refill` is false, or if the lost stream or its
//!   successor removes consumed messages.
//! - R3: A requeued event is in doubt until it is acknowledged. The publisher looks it up on each connection.
//! - R4: A requeued event has no column that has been excluded since it was published.
//! - R5: Acks are confirmed only by a check that has finished, so an interrupted check hides no loss.
//! - R6: A loss that is not refilled is recorded together with the stream, so it is reported again after a restart.

pub mod jobs;
mod probes;
mod provisional;
pub mod state_machine;
pub mod stream;
