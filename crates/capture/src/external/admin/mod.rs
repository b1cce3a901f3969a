//! Reports, checks and prunes an external capture. Commands use these modules with or without a daemon.
//!
//! | Module | Purpose |
//! |---|---|
//! | `report` | What commands show about the captures, and what they ask the reader to do |
//! | `prune` | Prune the change log and the emit table |
//! | `read_only` | Find what a read-only capture cannot handle, and remove the triggers that remain from before |
//! | `inspection` | Check the integrity of the application's file for `doctor` |
//! | `query_check` | Check the declared queries without a daemon |
//! | `waiting` | Find a row of the emit table that has no event yet, and the reason |

pub mod inspection;
pub mod prune;
pub mod query_check;
pub mod read_only;
pub mod report;
pub mod waiting;
