//! The daemon's side of the inbox: the consumer actor, and HTTP delivery to the application.

pub mod consumer;
mod delivery_client;
