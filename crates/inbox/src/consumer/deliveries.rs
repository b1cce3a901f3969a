//! Parses the metadata in the reply subject of a JetStream message, and detects lost deliveries.

/// The metadata in the reply subject of a pulled message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryMetadata {
    pub stream_seq: u64,
    /// The consumer sequence, which counts every delivery including redeliveries.
    pub consumer_seq: u64,
    /// The server's timestamp, in nanoseconds since the Unix epoch.
    pub stored_at: i64,
    /// How many messages the consumer had yet to deliver after this one.
    pub pending: u64,
}

/// Parses `$JS.ACK.<stream>.<consumer>.<delivered>.<stream seq>.<consumer seq>.<time>.<pending>`, or the longer form
/// `$JS.ACK.<domain>.<account>.<stream>.<consumer>. ...[.<token>]` (ADR-15 of nats-architecture-and-design).
pub fn parse(reply: &str) -> Option<DeliveryMetadata> {
    let rest = reply.strip_prefix("$JS.ACK.")?;
    let tokens = 1 + rest.bytes().filter(|byte| *byte == b'.').count();
    let skip = match tokens {
        7 => 2,
        n if n >= 9 => 4,
        _ => return None,
    };
    // An array pattern compares bytes directly, which is faster than a search for tokens this short.
    let mut numbers = rest.split(['.']).skip(skip + 1);
    let stream_seq = numbers.next()?.parse().ok()?;
    let consumer_seq = numbers.next()?.parse().ok()?;
    let stored_at = numbers.next()?.parse().ok()?;
    let pending = numbers.next()?.parse().ok()?;
    Some(DeliveryMetadata { stream_seq, consumer_seq, stored_at, pending })
}

/// Detects gaps in the deliveries of one session.
///
/// Consumer sequences are contiguous. A gap means that a message was lost in transit or went to another client, and no
/// later message may be applied before it.
///
/// If another client recreates the consumer and receives exactly as many messages as this session has, the consumer
/// sequence still matches. Only the skipped stream sequences reveal that case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryTracker {
    /// The next expected consumer sequence.
    pub next: u64,
    /// The highest stream sequence seen so far.
    pub newest: u64,
    /// Stream sequences were skipped. Either they do not match the consumer's filter, or the consumer was recreated.
    pub skipped: bool,
}

impl DeliveryTracker {
    /// Records a delivery and returns whether it has the expected consumer sequence.
    pub fn advance(&mut self, metadata: DeliveryMetadata) -> bool {
        let follows = metadata.consumer_seq == self.next;
        self.next += u64::from(follows);
        self.skipped |= metadata.stream_seq > self.newest.saturating_add(1);
        self.newest = self.newest.max(metadata.stream_seq);
        follows
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_in_consumer_sequence_is_detected() {
        let mut deliveries = DeliveryTracker { next: 7, newest: 10, skipped: false };
        let mut follows = |consumer_seq, stream_seq| {
            deliveries.advance(DeliveryMetadata { stream_seq, consumer_seq, stored_at: 0, pending: 0 })
        };
        assert!(follows(7, 11) && follows(8, 14), "12 and 13 do not match the filter");
        assert!(follows(9, 11), "a redelivery is not a gap");
        assert!(!follows(12, 20), "deliveries 10 and 11 went to another client");
        assert!(follows(10, 15));
    }

    #[test]
    fn recreated_consumer_is_detected_by_skipped_stream_sequences() {
        let mut deliveries = DeliveryTracker { next: 1, newest: 10, skipped: false };
        let mut skips = |consumer_seq, stream_seq| {
            assert!(deliveries.advance(DeliveryMetadata { stream_seq, consumer_seq, stored_at: 0, pending: 0 }));
            std::mem::take(&mut deliveries.skipped)
        };
        assert!(!skips(1, 11) && !skips(2, 12));
        assert!(skips(3, 15), "13 and 14 were the first two deliveries of a recreated consumer");
        assert!(!skips(4, 12) && !skips(5, 16), "a redelivery");
    }

    #[test]
    fn both_reply_subject_forms_are_parsed() {
        let metadata =
            Some(DeliveryMetadata { stream_seq: 17, consumer_seq: 21, stored_at: 1_700_000_000_000, pending: 5 });
        assert_eq!(parse("$JS.ACK.EVENTS.hub.2.17.21.1700000000000.5"), metadata);
        assert_eq!(parse("$JS.ACK._.ACCHASH.EVENTS.hub.2.17.21.1700000000000.5"), metadata);
        assert_eq!(parse("$JS.ACK.dom.ACCHASH.EVENTS.hub.2.17.21.1700000000000.5.token"), metadata);
        for other in ["", "_INBOX.x", "$JS.ACK.EVENTS.hub", "$JS.ACK.EVENTS.hub.2.x.21.1.5", "$JS.ACK.a.b.c.d.e.f.g.h"]
        {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
