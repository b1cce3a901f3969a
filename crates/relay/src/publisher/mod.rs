//! The publisher state machine, which moves events from the outbox to the stream.
//!
//! This module makes decisions and performs no I/O. It has no runtime, network or clock, so the daemon and the
//! simulation tests drive the same code. Start reading at [`state_machine::PublisherStateMachine`].
//!
//! # The path of an event
//!
//! ```text
//! outbox_events
//!      |  ReadJob
//!      v
//! PendingEvent        fetch           reads rows while there is room in memory
//!      |              queues          admits a row or defers it behind earlier rows of its aggregate
//!      |  LeaseJob
//!      v
//! LeasedEvent         leases          tracks and renews the lease
//!      |
//!      v
//! InFlightRequest     queues          picks the next events of an aggregate
//!      |              send            fills the send window and forms atomic batches
//!      v
//! PublishRequest
//!      |  JetStream
//!      v
//! PublishCompletion   next_action     maps the PublishResult to a NextAction
//!      |              completion      applies it: record, park, look up or resend
//!      |              broker_health   decides what to probe while no acks arrive
//!      v
//! LeasedUpdate        result_buffer   groups row updates into transactions
//!      |  RecordResultsJob
//!      v
//! outbox_events
//! ```
//!
//! The other modules support this path:
//!
//! - `attempts` remembers when the in-doubt rows were sent, which limits their lookups.
//! - `batch_tuner` measures whether atomic batches are faster than pipelined messages.
//! - `rewind` reads the outbox again from its start after many modifications.
//! - `send_window` limits the bytes in flight to what the link carries.
//! - `stream_position` tracks the last sequence of the stream.
//! - `jobs` defines the database transactions.
//! - `settings` holds the validated configuration.
//! - `telemetry` defines the events behind logs, metrics and status.
//!
//! # Terms
//!
//! - A **lease** is a database record, committed before events are sent, that says they may be in flight. It has a
//!   **lower bound**: the last known stream sequence, above which those events will be stored.
//! - An event is **in doubt** if it may have been stored without an ack, for example after a timeout or a crash. It is
//!   **looked up** in the stream, above the lower bound, before it is sent again.
//! - An aggregate is **parked** while it waits to retry a subject that was rejected or not answered. This does not
//!   count as an attempt.
//! - An aggregate is **blocked** if its oldest event has failed and `relay.on_failed` is `"hold"`.
//! - A publisher is **stalled** while the broker answers nothing. It then sends only probes.
//! - A publisher is **fenced** when the database rejects its epoch or outbox generation, because another daemon has
//!   taken over or the outbox may have been replaced. It then stops.
//!
//! The `leader` module decides which daemon runs publishers, and starts and stops them.

mod attempts;
pub mod batch_tuner;
mod broker_health;
mod completion;
mod fetch;
pub mod jobs;
mod leases;
pub mod next_action;
pub mod queues;
mod result_buffer;
mod rewind;
mod send;
mod send_window;
pub mod settings;
pub mod state_machine;
mod stream_position;
pub mod telemetry;
