//! SQL operations on the outbox. Each is a function over a connection or transaction.
//!
//! An event is inserted by the application or by [`insert`], read by [`rows`], then leased and marked as published by
//! [`lease`]. [`generation`] and [`pause`] guard those writes. [`operations`] and [`replay`] implement operator
//! commands, which [`audit`] records, and [`reconcile`] repairs an outbox that was restored from a backup.

pub mod audit;
pub mod generation;
pub mod insert;
pub mod lease;
pub mod operations;
pub mod pause;
pub mod reconcile;
pub mod replay;
pub mod rows;
pub mod subjects;
pub mod submit;
