//! The size of a stored message in the NATS client protocol.

use crate::nats_client::StoredMessage;

/// Typical reply subjects. The stream does not store them.
const PUBLISH_REPLY: &str = "_INBOX.0123456789012345678901.1000";
const DELIVERY_REPLY: &str = "$JS.ACK.EVENTS.plant-b.1.1000.1000.1800000000000000000.1000";

/// Returns the bytes that a client sends to publish the message. In an atomic batch, only the commit has a reply
/// subject.
pub(super) fn published(message: &StoredMessage) -> usize {
    let is_in_batch = message.headers.contains_key("Nats-Batch-Id");
    let is_commit = message.headers.contains_key("Nats-Batch-Commit");
    let subject = &message.subject;
    let command =
        if is_in_batch && !is_commit { format!("HPUB {subject}") } else { format!("HPUB {subject} {PUBLISH_REPLY}") };
    framed(&command, message)
}

/// Returns the bytes that the server sends to deliver the message to a consumer.
pub(super) fn delivered(message: &StoredMessage) -> usize {
    framed(&format!("HMSG {} 1 {DELIVERY_REPLY}", message.subject), message)
}

fn framed(command: &str, message: &StoredMessage) -> usize {
    let fields: usize = message.headers.iter().map(|(name, value)| name.len() + value.len() + ": \r\n".len()).sum();
    let header_bytes = "NATS/1.0\r\n\r\n".len() + fields;
    let total_bytes = header_bytes + message.payload.len();
    let control_line = format!("{command} {header_bytes} {total_bytes}\r\n");
    control_line.len() + total_bytes + "\r\n".len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(header: &str) -> StoredMessage {
        let headers = [(header.to_owned(), "7".to_owned())].into();
        StoredMessage { sequence: 1, subject: "events.a".into(), headers, payload: "{}".into(), stored_ns: 0 }
    }

    #[test]
    fn sizes_are_those_of_the_protocol() {
        let rest = "28 30\r\nNATS/1.0\r\nNats-Msg-Id: 7\r\n\r\n{}\r\n";
        assert_eq!(published(&message("Nats-Msg-Id")), format!("HPUB events.a {PUBLISH_REPLY} {rest}").len());
        assert_eq!(delivered(&message("Nats-Msg-Id")), format!("HMSG events.a 1 {DELIVERY_REPLY} {rest}").len());
        let batched = "HPUB events.a 30 32\r\nNATS/1.0\r\nNats-Batch-Id: 7\r\n\r\n{}\r\n";
        assert_eq!(published(&message("Nats-Batch-Id")), batched.len());
    }
}
