//! SQL operations on the outbox. Each is a function over a connection or transaction.
//!
//! An event is inserted by the application, by [`insert`] or, for HTTP ingest, by [`submit`]. It is read by [`rows`],
//! then leased and marked as published by [`lease`]. [`generation`] and [`pause`] guard those writes, and [`subjects`]
//! keeps the subject templates under which an in-doubt event may be stored. `destinations` has the streams and sources,
//! and [`versions`] the version counters. [`status`] has every change of an event's status. [`derived_ids`] gives
//! the events of an inbox's handler their ids. [`version_order`] orders the events of an aggregate. [`recovered`] has the
//! age of the rows that a crash has left in doubt.
//!
//! [`operations`] and [`replay`] implement operator commands, which [`audit`] records. [`reconcile`] repairs an outbox
//! that was restored from a backup, and [`stream_history`] tells whether it has ever published to a stream.
//! [`private_stream`] tells whether that was the stream of `outboxd dev`. [`lost_events`] requeues the events that a
//! stream has lost, and `lost_locations` remembers where they were. [`checked_stream`] is the stream that the acks refer
//! to, and [`stream_gaps`] remembers the aggregate types whose earlier events the stream lacks. [`stream_use`] tells
//! whether the database has used the current stream. [`provisional`] has the acks that a power failure could still undo,
//! and [`only_copies`] the rows that retention must keep for that reason.
//!
//! [`generated_source`] and [`new_file`] keep a copy of a database apart from its original.
//! [`rollback`] notices a restore from the lock file. [`floors`] and [`version_base`] keep a restored outbox from reusing
//! versions. [`delivered`] records for the inline captures which events a restore may have taken back.

pub mod audit;
pub mod checked_stream;
pub mod commit_times;
pub mod delivered;
pub mod derived_ids;
pub mod destinations;
pub mod floors;
pub mod generated_source;
pub mod generation;
pub mod insert;
pub mod lease;
pub mod lost_events;
pub mod lost_locations;
pub mod new_file;
pub mod only_copies;
pub mod operations;
pub mod origin;
pub mod pause;
pub mod private_stream;
pub mod provisional;
pub mod reconcile;
pub mod recovered;
pub mod repeats;
pub mod replay;
pub mod rollback;
pub mod rows;
pub mod status;
pub mod stored_ids;
pub mod stream_gaps;
pub mod stream_history;
pub mod stream_use;
pub mod subjects;
pub mod submit;
pub mod version_base;
pub mod version_order;
pub mod versions;
