//! Finds where a selection differs from what an operator may expect: its sources, the types that match nothing, and the
//! events that `--from` leaves out.

use std::collections::BTreeMap;

use super::SourceForecast;
use crate::event::time;
use crate::inbound::identity::InboundEvent;
use crate::inbox::handlers::inboxes::Inbox;
use crate::inbox::rules::admission::Record;
use crate::inbox::rules::passed;
use crate::inbox::rules::selection::Selection;
use crate::inbox::store::dedupe_records::DedupeRecords;
use crate::inbox::types::MessageMarker;
use crate::jetstream::inbound::InboundMessage;
use crate::sqlite::error::Result;
use crate::text;

/// The number of sources that are named. A service with a file per tenant has thousands.
const MAX_SOURCES: usize = 20;

#[derive(Debug)]
pub(super) struct Coverage {
    /// The patterns of `--type` that no event has matched so far.
    pub unmatched_patterns: Vec<String>,
    /// The events that would run, by source.
    sources: BTreeMap<String, u64>,
}

impl Coverage {
    pub(super) fn new(selection: &Selection) -> Self {
        Self { unmatched_patterns: selection.event_types.clone(), sources: BTreeMap::new() }
    }

    /// Takes every event that is read.
    pub(super) fn on_event(&mut self, event: &InboundEvent<'_>) {
        self.unmatched_patterns.retain(|pattern| !text::matches_pattern(pattern, &event.event_type));
    }

    pub(super) fn on_run(&mut self, event: &InboundEvent<'_>) {
        if let Some(events) = self.sources.get_mut(&*event.source) {
            *events += 1;
        } else if self.sources.len() < MAX_SOURCES {
            self.sources.insert(event.source.to_string(), 1);
        }
    }

    pub(super) fn sources(&self) -> Vec<SourceForecast> {
        self.sources.iter().map(|(source, events)| SourceForecast { source: source.clone(), events: *events }).collect()
    }
}

/// Returns whether an event that is not selected is left out only for its own time, although it has been stored and
/// applied since `--from`.
pub(super) fn is_late(
    selection: &Selection,
    inbox: &Inbox,
    records: &DedupeRecords<'_>,
    message: &InboundMessage,
    event: &InboundEvent<'_>,
) -> Result<bool> {
    let Some(from) = selection.from else { return Ok(false) };
    if passed::millis(MessageMarker::of(message)) < from || !selection.contains_at_any_time(event) {
        return Ok(false);
    }
    // The message may be a second copy of an event that was applied in time.
    Ok(records.classify(&inbox.dedupe_key(event), &time::format_stored(from - 1))? == Record::New)
}
