//! Read-only reports about a database, for the commands, the dashboard and the metrics.
//!
//! | Module | Contents |
//! |---|---|
//! | [`statistics`] | The counts, backlogs and file sizes of `status` |
//! | [`browse`] | Lists of events, and the details of one |
//! | [`diagnostics`] | What `doctor` reads |

pub mod browse;
pub mod diagnostics;
pub mod statistics;
