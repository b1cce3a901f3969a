//! Finds the events that a stream has lost, and makes them pending again before anything newer is published.
//!
//! [`state_machine`] decides, [`jobs`] has its transactions, and [`stream`] says what a stream's state proves.
//! [`holes`] has the rules for a loss that can only be suspected. The daemon and the simulation perform the effects.
//!
//! # Invariants
//!
//! - R1: An event is requeued only if the stream's leader has another message at its sequence, or ends before it.
//! - R2: Nothing is requeued while publishing is paused, if `stream.refill` is false, or if the lost stream or its
//!   successor removes consumed messages.
//! - R3: A requeued event is in doubt until it is acknowledged. The publisher looks it up on each connection.
//! - R4: A requeued event has no column that has been excluded since it was published.
//! - R5: A lost end is recorded in the transaction that requeues its events, and stays recorded until a check has found
//!   no hole below it.

pub mod holes;
pub mod jobs;
pub mod state_machine;
pub mod stream;
