//! Code that reads both inline and external captures. Neither `inline` nor `external` imports these modules.
//!
//! | Module | Purpose |
//! |---|---|
//! | `kind` | Find the kind of capture that an outbox has, and pass a question on to that kind |
//! | `declared_exclusions` | Find the columns that new declarations will exclude |
//! | `hidden_columns` | Find the columns that earlier events may have, but that must no longer be sent |
//! | `unsent_rows` | Find out whether a table has rows that have never had an event |
//! | `connection_cost` | Measure the time that the triggers add to each new connection |

pub mod connection_cost;
pub(crate) mod declared_exclusions;
pub(crate) mod hidden_columns;
pub(crate) mod kind;
pub(crate) mod unsent_rows;
