//! Handles the restore of outboxd's file or of the application's file from a backup.
//!
//! | Module | Purpose |
//! |---|---|
//! | `restored` | Make a restored outbox send the rows again that have had later events |
//! | `succession` | Let a restored outbox continue the captures of the file that it replaces |
//! | `returned` | Notice an erased row that a restore of the application's file has brought back |

pub mod restored;
pub mod returned;
pub mod succession;
