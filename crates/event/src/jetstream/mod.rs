//! The JetStream protocol logic that needs no I/O.
//!
//! The NATS client in the `outboxd` crate sends and receives messages, and uses this module to interpret them.
//!
//! - [`message`] builds the message for an event, with [`subject`] and [`head`]. [`inbound`] is a received message.
//! - [`types`] defines the requests, results and connection state that publishers and the client exchange.
//! - [`ack`] classifies the reply to a publish, and [`ack_validation`] checks that its sequence is plausible.
//! - [`error_codes`] determines what each JetStream error means for an event.
//! - [`protocol_limits`] discovers size limits that a server enforces by closing the connection.
//! - [`replicas`] decides whether a stream has enough replicas to publish to.
//! - [`search`] finds in-doubt messages in a stream.
//! - [`first_stored`] is the header of an event that is published again after a loss.
//! - [`stored_event`] parses events that are read back from a stream.
//! - [`in_flight`] tracks the requests that are waiting for a reply.

pub mod ack;
pub mod ack_validation;
pub mod error_codes;
pub mod first_stored;
pub mod head;
pub mod in_flight;
pub mod inbound;
pub mod message;
pub mod protocol_limits;
pub mod replicas;
pub mod search;
pub mod stored_event;
pub mod subject;
pub mod types;
