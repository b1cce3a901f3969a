//! Commits the events of changes to outboxd's file, together with the row hashes and the position in the log.
//!
//! | Module | Purpose |
//! |---|---|
//! | `job` | The transactions that the reader asks the writer to run |
//! | `batch` | Turn changes and the chunks of comparisons into events and row hashes |
//! | `event`, `bulk_insert` | Render the event of a change, and insert many events at once |
//! | `screen` | Keep the secrets of a row out of its event |
//! | `erasure_guard` | Keep the erased states of rows out of events |
//! | `keyless` | Count the rows whose key is NULL, which cannot have events |

mod batch;
mod bulk_insert;
mod erasure_guard;
mod event;
pub mod job;
mod keyless;
mod screen;
