//! SQL operations on the outbox. Each is a function over a connection or transaction.
//!
//! An event is inserted by the application or by [`insert`], read by [`rows`], then leased and marked as published by
//! [`lease`]. [`generation`] and [`pause`] guard those writes. [`operations`] and [`replay`] implement operator
//! commands, which [`audit`] records, and [`reconcile`] repairs an outbox that was restored from a backup.

pub mod audit;
pub mod browse;
pub mod exam;
pub mod figures;
pub mod insert;
pub mod lease;
pub mod mark;
pub mod operate;
pub mod owner;
pub mod pause;
pub mod replay;
pub mod restore;
pub mod retention;
pub mod rewound;
pub mod rows;
pub mod subjects;
pub mod submit;
