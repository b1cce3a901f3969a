//! The relay's heart: what becomes of an event between the outbox and the stream. No runtime, no network, no clock.
//!
//! # The way of an event
//!
//! ```text
//!                what it is called         who decides what follows
//! outbox_events
//!      |  ReadJob
//!      v
//!  PendingEvent   a row as it was read     intake    is there room for more?
//!      |                                   lanes     may it go, or does it wait for an earlier one of its aggregate?
//!      |  LeaseJob
//!      v
//!  Row            an event under a lease   leases    is it still ours?
//!      |
//!      v
//!  Flight         rows of one aggregate    lanes     which go out together?
//!      |                                   flights   is there room in the window, and is a batch worth it?
//!      |
//!      v
//!  Shipment       messages for the stream  - - - - > the stream stores them, or not
//!      |
//!      v
//!  Report         its Outcome              decide    from the Outcome to a Decision
//!      |                                   outcomes  carries it out: settle, park, look, send again
//!      |                                   health    does the stream take anything at all?
//!      v
//!  Settlement     a Verdict on one row     settler   what does the writer write next?
//!      |  SettleJob
//!      v
//! outbox_events
//! ```
//!
//! [`machine::Machine`] holds these parts and has the only way in. Each part is one file and keeps its state to itself. `pace`
//! measures whether batches are faster, `throttle` keeps to a rate, `stream_end` knows where the stream ends, `rules` are the
//! configuration, `jobs` the transactions, and `happening` is what people are told.
//!
//! The client of NATS asks here what an answer means (`answers`, `codes`, `belief`), which sizes the server rejects
//! (`protocol_limits`), and how events are found in the stream (`search`, `recalled`). Both keep their flights in an `under_way`.
//!
//! [`owner::Owner`] stands above the publishers: it decides which daemon relays, and starts and ends them.

pub mod answers;
pub mod belief;
pub mod codes;
pub mod decide;
mod flights;
pub mod happening;
mod health;
mod intake;
pub mod jobs;
pub mod lanes;
mod leases;
pub mod machine;
mod outcomes;
pub mod owner;
pub mod pace;
pub mod protocol_limits;
pub mod recalled;
pub mod rules;
pub mod search;
mod settler;
pub mod stream;
mod stream_end;
mod throttle;
pub mod under_way;
