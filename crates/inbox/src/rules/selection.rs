//! Which events a replay is for.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::rules::passed;
use crate::types::MessageMarker;
use outboxd_event::envelope::json;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, text, time};
use outboxd_store::suggestion::shell;

/// An event is selected if it meets every condition that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// Patterns in which `*` stands for any text.
    pub event_types: Vec<String>,
    /// The type and id of an aggregate.
    pub aggregate: Option<(String, String)>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// The earliest [`event_time`].
    pub from: Option<Millis>,
    /// Whether the events that were applied run again.
    pub is_again: bool,
}

impl Selection {
    pub(crate) fn contains(&self, message: &InboundMessage, event: &InboundEvent<'_>) -> bool {
        self.contains_at_any_time(event) && self.from.is_none_or(|from| event_time(message) >= from)
    }

    /// Returns whether the event meets all conditions except `from`.
    pub(crate) fn contains_at_any_time(&self, event: &InboundEvent<'_>) -> bool {
        let has_type = |pattern: &String| text::matches_pattern(pattern, &event.event_type);
        let has_aggregate = |(kind, id): &(String, String)| {
            event.aggregate_type.as_deref() == Some(kind) && event.aggregate_id.as_deref() == Some(id)
        };
        (self.event_types.is_empty() || self.event_types.iter().any(has_type))
            && self.aggregate.as_ref().is_none_or(has_aggregate)
            && self.source.as_deref().is_none_or(|source| event.source == source)
    }

    /// Returns whether a replay of this selection repeats one of `other`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        let is_covered = |narrow: &String| self.event_types.iter().any(|wide| text::matches_pattern(wide, narrow));
        let has_types =
            self.event_types.is_empty() || !other.event_types.is_empty() && other.event_types.iter().all(is_covered);
        let has_aggregate = self.aggregate.is_none() || self.aggregate == other.aggregate;
        let has_period = self.from.is_none_or(|from| other.from.is_some_and(|other| from <= other));
        let has_source = self.source.is_none() || self.source == other.source;
        has_types && has_aggregate && has_source && has_period && (self.is_again || !other.is_again)
    }

    /// Returns the options of the command, each with its value if it has one.
    pub fn options(&self) -> Vec<(&'static str, Option<String>)> {
        let mut options = Vec::from_iter(self.event_types.iter().map(|pattern| ("--type", Some(pattern.clone()))));
        options.extend(self.aggregate.iter().map(|(kind, id)| ("--aggregate", Some(format!("{kind}/{id}")))));
        options.extend(self.source.iter().map(|source| ("--source", Some(source.clone()))));
        options.extend(self.from.map(|from| ("--from", Some(time::rfc3339(from)))));
        if options.is_empty() {
            options.push(("--all", None));
        }
        if self.is_again {
            options.push(("--again", None));
        }
        options
    }
}

/// Writes the options of the command.
impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = self.options().into_iter().map(|(name, value)| match value {
            Some(value) => shell::option(name, &value),
            None => name.to_owned(),
        });
        f.write_str(&Vec::from_iter(words).join(" "))
    }
}

/// Returns the earlier of the event's own time and the time at which the stream stored the message. The stored time
/// alone would make an event that was sent again look young.
pub(crate) fn event_time(message: &InboundMessage) -> Millis {
    let stored_at = passed::millis(MessageMarker::of(message));
    own_time(message).map_or(stored_at, |own| own.min(stored_at))
}

/// Returns the time of a CloudEvent in either mode, or of an envelope.
pub(crate) fn own_time(message: &InboundMessage) -> Option<Millis> {
    if let Some(header) = message.headers.get("ce-time") {
        return time::parse(header);
    }
    let mut occurred_at = None;
    let mut attribute = None;
    let mut is_cloud_event = false;
    let body = json::text(&message.payload).ok()?;
    let read = json::members(body, |name, value| match &*name {
        "occurred_at" => occurred_at = Some(value),
        "time" => attribute = Some(value),
        "specversion" => is_cloud_event = true,
        _ => {}
    });
    read.ok()?;
    let member = if is_cloud_event { attribute } else { occurred_at };
    time::parse(&json::string(member?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_time_is_the_earlier_of_its_own_and_the_stored_time() {
        let time_of = |header: Option<&str>, body: &'static str| {
            let headers = header.map(|time| ("ce-time", time)).into_iter().collect();
            event_time(&InboundMessage {
                headers,
                payload: body.into(),
                stored_at: 9_000_000_000,
                ..Default::default()
            })
        };
        assert_eq!(time_of(Some("1970-01-01T00:00:01Z"), "{}"), 1_000);
        assert_eq!(time_of(None, r#"{"occurred_at": "1970-01-01T00:00:02Z"}"#), 2_000);
        assert_eq!(time_of(None, r#"{"time": "1970-01-01T00:00:03Z", "specversion": "1.0"}"#), 3_000);
        for (header, body) in [(Some("2030-01-01T00:00:00Z"), "{}"), (None, r#"{"time": "1970-01-01"}"#), (None, "x")] {
            assert_eq!(time_of(header, body), 9_000, "{body}");
        }
    }

    #[test]
    fn selection_is_written_as_options() {
        assert_eq!(Selection { is_again: true, ..Selection::default() }.to_string(), "--all --again");
        let aggregate = Some(("order".into(), "7".into()));
        let selection = Selection {
            event_types: vec!["order.*".into()],
            aggregate,
            source: Some("shop".into()),
            from: Some(0),
            is_again: false,
        };
        assert_eq!(
            selection.to_string(),
            "--type 'order.*' --aggregate order/7 --source shop --from 1970-01-01T00:00:00.000Z"
        );
    }
}
