//! Finds what an external capture holds about the aggregates that `outboxd erase` removes.
//!
//! | Module | Purpose |
//! |---|---|
//! | `logged_rows` | Find their rows in the change log, and prune the log past those rows |
//! | `emitted_rows` | Find and delete their rows in the emit table |
//! | `documents` | Find the documents of captured queries that have read their rows |

pub mod documents;
#[cfg(feature = "daemon")]
pub mod emitted_rows;
#[cfg(feature = "daemon")]
pub mod logged_rows;
