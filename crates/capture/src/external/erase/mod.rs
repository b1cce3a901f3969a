//! Finds what an external capture holds about the aggregates that `outboxd erase` removes.
//!
//! | Module | Purpose |
//! |---|---|
//! | `logged_rows` | Find the aggregates' rows in the change log, and prune the log past those rows |
//! | `emitted_rows` | Find and delete the aggregates' rows in the emit table |
//! | `documents` | Find the documents of captured queries that have read the aggregates' rows |

pub mod documents;
pub mod emitted_rows;
pub mod logged_rows;
