//! `outboxd events list`. Pending and failed events are listed oldest first, others newest first.

use serde::Serialize;

use super::args::{ListOptions, ListedStatus};
use super::change::at_each_webhook;
use super::selection::EventReader;
use crate::cli::context::{self, Context};
use crate::cli::render::{Listing, cells};
use crate::cli::report::{Output, Report};
use crate::cli::tenants::{FileUse, Scope, TenantSet};
use crate::cli::{CliError, Exit};
use crate::telemetry::humanize::count;
use outboxd_admin::reports::browse::{self, EventFilter, EventSummary, StatusFilter};

#[derive(Serialize)]
struct ListedEvent {
    /// Set if the list covers all tenants.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    #[serde(flatten)]
    event: EventSummary,
}

#[derive(Serialize)]
#[serde(transparent)]
struct EventList {
    events: Vec<ListedEvent>,
    #[serde(skip)]
    limit: u32,
    #[serde(skip)]
    hints: Vec<String>,
}

pub(super) fn list(scope: &Scope, options: &ListOptions) -> Result<Exit, CliError> {
    let status = options.status.map(|status| match status {
        ListedStatus::Pending => StatusFilter::Pending,
        ListedStatus::Published => StatusFilter::Published,
        ListedStatus::Failed => StatusFilter::Failed,
        ListedStatus::Retrying => StatusFilter::Retrying,
    });
    let filter = EventFilter { status, ..options.which.filter()? };
    match scope {
        Scope::File(context) => {
            let reader = EventReader::open(context, &options.which.matching)?;
            let found = find(&reader, options, &filter)?;
            let hints = if found.is_empty() { hints(&reader, &filter)? } else { Vec::new() };
            // Writing the output may block.
            drop(reader);
            let events = found.into_iter().map(|event| ListedEvent { tenant: None, event }).collect();
            options.json.print(&EventList { events, limit: options.limit, hints })
        }
        Scope::Tenants(tenants) => list_tenants(tenants, options, &filter),
    }
}

/// Explains an empty list.
fn hints(reader: &EventReader<'_>, filter: &EventFilter) -> Result<Vec<String>, CliError> {
    let mut hints = reader.misspelled_types()?;
    if matches!(filter.status, Some(StatusFilter::Failed | StatusFilter::Retrying)) {
        for filter in at_each_webhook(&reader.conn, filter)? {
            if let (Some(name), false) = (&filter.webhook, reader.first(&filter, 1)?.is_empty()) {
                hints.push(format!("webhook {name} has matching events; use --webhook {name} to list them"));
            }
        }
    }
    Ok(hints)
}

fn is_oldest_first(filter: &EventFilter) -> bool {
    filter.status.is_some_and(|status| status.is_oldest_first())
}

/// Returns the selected events. Those that are given by ID keep that order.
fn find(reader: &EventReader<'_>, options: &ListOptions, filter: &EventFilter) -> Result<Vec<EventSummary>, CliError> {
    if options.which.ids.is_empty() {
        return reader.first(filter, options.limit);
    }
    let mut found = Vec::new();
    for id in &options.which.ids {
        let Some(details) = browse::details(&reader.conn, id, context::now())? else { continue };
        // A list of its aggregate that starts at the event describes it as any other list would.
        let EventSummary { seq, aggregate_type, aggregate_id, .. } = details.line;
        let after = Some(if is_oldest_first(filter) { seq - 1 } else { seq.saturating_add(1) });
        let from_event = EventFilter { aggregate: Some((aggregate_type, aggregate_id)), after, ..filter.clone() };
        found.extend(reader.first(&from_event, 1)?.into_iter().filter(|event| event.seq == seq));
    }
    found.truncate(options.limit as usize);
    Ok(found)
}

/// The limit applies to all files together, whose events are ordered by their creation time.
fn list_tenants(tenants: &TenantSet, options: &ListOptions, filter: &EventFilter) -> Result<Exit, CliError> {
    let limit = options.limit as usize;
    let keep_first = |events: &mut Vec<ListedEvent>| {
        events.sort_by(|a, b| {
            let order =
                (&a.event.created_at, &a.tenant, a.event.seq).cmp(&(&b.event.created_at, &b.tenant, b.event.seq));
            if is_oldest_first(filter) { order } else { order.reverse() }
        });
        events.truncate(limit);
    };
    let mut events = Vec::new();
    let job = |context: &Context| find(&EventReader::open(context, &options.which.matching)?, options, filter);
    let summary = tenants.visit("list", FileUse::Read, job, |name, found| {
        events.extend(found.into_iter().map(|event| ListedEvent { tenant: Some(name.to_string()), event }));
        if events.len() / 2 > limit {
            keep_first(&mut events);
        }
    });
    keep_first(&mut events);
    summary.finish_after(options.json.print(&EventList { events, limit: options.limit, hints: Vec::new() }), "read")
}

impl Report for EventList {
    /// The table has only the most useful columns.
    fn text(&self, out: &mut Output) {
        let rows = self.events.iter().map(|ListedEvent { event, .. }| {
            let EventSummary { seq, event_id, aggregate_version, event_type, last_error, .. } = event;
            let aggregate = format!("{}/{}", event.aggregate_type, event.aggregate_id);
            cells![seq, event_id, aggregate, aggregate_version, event_type, event.label(), last_error]
        });
        let listing =
            Listing::of(["seq", "event_id", "aggregate", "version", "event_type", "status", "last_error"], rows);
        out.table(&listing.with_tenants(self.events.iter().filter_map(|listed| listed.tenant.as_deref())));
        if self.events.len() == self.limit as usize {
            out.note(format!("showing the first {}; use --limit to see more", count(self.limit.into(), "event")));
        }
        self.json_notes(out);
    }

    fn json_notes(&self, out: &mut Output) {
        out.notes(&self.hints);
    }
}
