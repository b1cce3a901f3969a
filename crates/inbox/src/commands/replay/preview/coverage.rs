//! Finds where a selection differs from what an operator may expect: its sources, the types that match nothing, and the
//! events that `--from` leaves out.

use std::collections::{BTreeMap, BTreeSet};

use super::SourceForecast;
use crate::handlers::inboxes::Inbox;
use crate::rules::admission::Record;
use crate::rules::passed;
use crate::rules::selection::{Selection, event_time};
use crate::store::dedupe_records::DedupeRecords;
use crate::types::MessageMarker;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, text, time};
use outboxd_store::sqlite::error::Result;

/// The number of sources that are named. A service with a file per tenant has thousands.
const MAX_SOURCES: usize = 20;

#[derive(Debug, Default)]
pub(super) struct Coverage {
    /// The patterns of `--type` that no event has matched so far.
    pub unmatched_patterns: Vec<String>,
    /// The value of `--source`.
    selected_source: Option<String>,
    /// The sources of the tenants whose name was given as `--source`.
    pub tenant_sources: BTreeSet<String>,
    /// The time of the earliest [late](is_late) event of each source.
    pub late_sources: BTreeMap<String, Millis>,
    /// The events that would run, by source.
    sources: BTreeMap<String, SourceForecast>,
}

impl Coverage {
    pub(super) fn new(selection: &Selection) -> Self {
        let unmatched_patterns = selection.event_types.clone();
        Self { unmatched_patterns, selected_source: selection.source.clone(), ..Self::default() }
    }

    /// Takes every event that is read.
    pub(super) fn on_event(&mut self, message: &InboundMessage, event: &InboundEvent<'_>) {
        self.unmatched_patterns.retain(|pattern| !text::matches_pattern(pattern, &event.event_type));
        let Some(selected) = self.selected_source.as_deref() else { return };
        let is_tenant_name = event.source != selected && message.headers.tenant().as_deref() == Some(selected);
        if is_tenant_name && self.tenant_sources.len() < MAX_SOURCES {
            self.tenant_sources.insert(event.source.to_string());
        }
    }

    pub(super) fn on_late(&mut self, message: &InboundMessage, event: &InboundEvent<'_>) {
        let at = event_time(message);
        if let Some(earliest) = self.late_sources.get_mut(&*event.source) {
            *earliest = at.min(*earliest);
        } else if self.late_sources.len() < MAX_SOURCES {
            self.late_sources.insert(event.source.to_string(), at);
        }
    }

    pub(super) fn on_run(&mut self, message: &InboundMessage, event: &InboundEvent<'_>) {
        if let Some(known) = self.sources.get_mut(&*event.source) {
            known.events += 1;
        } else if self.sources.len() < MAX_SOURCES {
            let source = event.source.to_string();
            let tenant = message.headers.tenant().map(String::from);
            self.sources.insert(source.clone(), SourceForecast { source, tenant, events: 1 });
        }
    }

    pub(super) fn sources(&self) -> Vec<SourceForecast> {
        self.sources.values().cloned().collect()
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
