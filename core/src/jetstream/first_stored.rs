//! The header of an event that is published again because a stream has lost it.
//!
//! The header says where the event was stored before, so that a consumer can recognize an event which it has already
//! passed. An event that was lost several times has a place for each, oldest first:
//!
//! ```text
//! Outboxd-First-Stored: 2026-03-01T08:00:00.123456789Z 4711 2026-03-02T10:15:00.250Z, 2026-03-03T...
//! ```

pub use crate::event::StoredPlace;
use crate::event::time;
use crate::jetstream::inbound::InboundHeaders;

pub const HEADER: &str = "Outboxd-First-Stored";

impl StoredPlace {
    fn parse(text: &str) -> Option<Self> {
        let mut words = text.split_whitespace();
        let stream_created = words.next()?.to_owned();
        let stream_seq = words.next()?.parse().ok()?;
        let acked_at = time::parse(words.next()?)?;
        Some(Self { stream_created, stream_seq, acked_at })
    }
}

/// Returns the value of the header.
pub fn format(places: &[StoredPlace]) -> String {
    let describe = |place: &StoredPlace| {
        format!("{} {} {}", place.stream_created, place.stream_seq, time::rfc3339(place.acked_at))
    };
    Vec::from_iter(places.iter().map(describe)).join(", ")
}

/// Returns the places in a message's header, if it has one. A malformed place is left out.
pub fn read(headers: &InboundHeaders) -> impl Iterator<Item = StoredPlace> {
    let value = headers.iter().find(|(name, _)| *name == HEADER).map_or("", |(_, value)| value);
    value.split(',').filter_map(StoredPlace::parse)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_value(value: &str) -> Vec<StoredPlace> {
        read(&InboundHeaders::from_iter([("ce-id", "e1"), (HEADER, value)])).collect()
    }

    #[test]
    fn places_round_trip() {
        let place = |created: &str, stream_seq| StoredPlace {
            stream_created: created.into(),
            stream_seq,
            acked_at: 1_772_446_500_250,
        };
        let places = [place("2026-03-01T08:00:00.123456789Z", 4711), place("2026-03-03T00:00:00Z", 1)];
        assert_eq!(read_value(&format(&places)), places);
        assert_eq!(format(&places[1..]), "2026-03-03T00:00:00Z 1 2026-03-02T10:15:00.250Z");
    }

    #[test]
    fn malformed_places_are_left_out() {
        assert_eq!(read(&InboundHeaders::default()).count(), 0);
        for value in ["", ",", "a", "a 1", "a -1 2026-03-02T10:15:00Z", "a 1 soon"] {
            assert_eq!(read_value(value), [], "{value}");
        }
        assert_eq!(read_value("a 1 soon, b 2 2026-03-02T10:15:00Z")[0].stream_seq, 2);
    }
}
