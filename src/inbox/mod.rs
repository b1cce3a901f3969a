//! The daemon's side of the inbox: the consumer actor, and HTTP delivery to the application.

mod client;
pub mod consumer;
