//! Leader election between daemons that share a database.
//!
//! Only the leader publishes the outbox and consumes the inboxes. The other daemons stand by and take over if it exits
//! or freezes. Every takeover starts a new epoch, which fences the writes of earlier leaders.
//!
//! [`election`] is the state machine, which performs no I/O. [`jobs`] are the transactions that it asks for, and
//! [`store`] has their SQL. The lock file is in [`sqlite::lock_file`](outboxd_store::sqlite::lock_file).

pub mod election;
pub mod jobs;
pub mod store;
