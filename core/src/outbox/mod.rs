//! The outbox in SQL: functions over a transaction or a connection, each beside its statement.
//!
//! ```text
//!  insert ──▶ rows ──▶ lease ──▶ (published) ──▶ lease::settle ──▶ retention
//!                        │ owner, mark, pause: whose outbox it is, whether it is still the same, whether it may go
//!                        │ subjects: where in the stream an event may stand already
//!  operate, replay, restore, rewound: what people do to it     figures, browse, exam, audit: what people see of it
//! ```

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
