//! The header of an event that is published again because a stream has lost it.
//!
//! The header says where the event was stored before, so that a consumer can recognize an event which it has already
//! passed. An event that was lost several times has one location for each loss, oldest first:
//!
//! ```text
//! Outboxd-First-Stored: 2026-03-01T08:00:00.123456789Z 4711 2026-03-02T10:15:00.250Z, 2026-03-03T...
//! ```

pub use crate::StreamLocation;
use crate::jetstream::inbound::InboundHeaders;
use crate::time;

pub const HEADER: &str = "Outboxd-First-Stored";

impl StreamLocation {
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let stream_created = words.next()?.to_owned();
        let stream_seq = words.next()?.parse().ok()?;
        let acked_at = time::parse(words.next()?)?;
        Some(Self { stream_created, stream_seq, acked_at })
    }
}

/// Returns the value of the header.
pub fn format(locations: &[StreamLocation]) -> String {
    let describe = |location: &StreamLocation| {
        format!("{} {} {}", location.stream_created, location.stream_seq, time::rfc3339(location.acked_at))
    };
    Vec::from_iter(locations.iter().map(describe)).join(", ")
}

/// Returns the locations in a message's header, if it has one. A malformed location is left out.
pub fn read(headers: &InboundHeaders) -> impl Iterator<Item = StreamLocation> {
    let value = headers.iter().find(|(name, _)| *name == HEADER).map_or("", |(_, value)| value);
    value.split(',').filter_map(StreamLocation::parse)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_value(value: &str) -> Vec<StreamLocation> {
        read(&InboundHeaders::from_iter([("ce-id", "e1"), (HEADER, value)])).collect()
    }

    #[test]
    fn locations_round_trip() {
        let location = |created: &str, stream_seq| StreamLocation {
            stream_created: created.into(),
            stream_seq,
            acked_at: 1_772_446_500_250,
        };
        let locations = [location("2026-03-01T08:00:00.123456789Z", 4711), location("2026-03-03T00:00:00Z", 1)];
        assert_eq!(read_value(&format(&locations)), locations);
        assert_eq!(format(&locations[1..]), "2026-03-03T00:00:00Z 1 2026-03-02T10:15:00.250Z");
    }

    #[test]
    fn malformed_locations_are_left_out() {
        assert_eq!(read(&InboundHeaders::default()).count(), 0);
        for value in ["", ",", "a", "a 1", "a -1 2026-03-02T10:15:00Z", "a 1 soon"] {
            assert_eq!(read_value(value), [], "{value}");
        }
        assert_eq!(read_value("a 1 soon, b 2 2026-03-02T10:15:00Z")[0].stream_seq, 2);
    }
}
