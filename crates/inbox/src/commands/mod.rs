//! What an operator can ask of an inbox. The caller opens the transaction.

pub mod browse;
pub mod dead_letters;
pub mod replay;
pub mod waiting;
