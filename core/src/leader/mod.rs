//! Leader election between daemons that share a database.
//!
//! Only the leader publishes the outbox and consumes the inboxes. The other daemons stand by and take over if it exits
//! or freezes. Every takeover starts a new epoch, which fences the writes of earlier leaders.
//!
//! [`election`] is the state machine, which performs no I/O. [`store`] has the lock file, the heartbeats and the
//! takeover transaction.

pub mod election;
pub mod store;
