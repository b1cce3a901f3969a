//! `outboxd events list`. Pending and failed events are listed oldest first, others newest first.

use serde::Serialize;

use super::args::{ListOptions, ListedStatus};
use super::change::at_each_webhook;
use super::selection::EventReader;
use crate::cli::context::{self, Context};
use crate::cli::render::{self, Listing};
use crate::cli::report::Output;
use crate::cli::tenants::{FileUse, Scope, TenantSet};
use crate::cli::{CliError, Exit};
use crate::telemetry::humanize::count;
use outboxd_admin::reports::browse::{self, EventFilter, EventPages, EventSummary, StatusFilter};

#[derive(Serialize)]
struct ListedEvent {
    /// Set if the list covers all tenants.
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    #[serde(flatten)]
    event: EventSummary,
}

impl ListedEvent {
    /// The table has only the most useful columns.
    const COLUMNS: [&str; 7] = ["seq", "event_id", "aggregate", "version", "event_type", "status", "last_error"];

    fn into_cells(self) -> [String; 7] {
        let status = self.event.label().to_owned();
        let EventSummary {
            seq, event_id, aggregate_type, aggregate_id, aggregate_version, event_type, last_error, ..
        } = self.event;
        let aggregate = [aggregate_type, aggregate_id].join("/");
        let version = aggregate_version.to_string();
        [seq.to_string(), event_id, aggregate, version, event_type, status, last_error.unwrap_or_default()]
    }
}

/// Prints a list page by page, so that its length does not matter.
struct Printer<'a> {
    options: &'a ListOptions,
    printed: usize,
    /// The widths of the table's columns so far.
    widths: Vec<usize>,
}

impl<'a> Printer<'a> {
    fn new(options: &'a ListOptions) -> Self {
        Self { options, printed: 0, widths: Vec::new() }
    }

    fn print(&mut self, events: Vec<ListedEvent>) -> Result<Exit, CliError> {
        let earlier = self.printed;
        self.printed += events.len();
        if self.options.json.json {
            return render::text(&render::json_elements(earlier, &events));
        }
        if events.is_empty() {
            return Ok(Exit::Ok);
        }
        let tenants = Vec::from_iter(events.iter().filter_map(|listed| listed.tenant.clone()));
        let listing = Listing::of(ListedEvent::COLUMNS, events.into_iter().map(ListedEvent::into_cells));
        let listing = listing.with_tenants(tenants.iter().map(String::as_str));
        listing.widen(&mut self.widths);
        if earlier == 0 { render::table(&listing) } else { render::text(&listing.to_rows(&self.widths)) }
    }

    fn finish(self, hints: Vec<String>) -> Result<Exit, CliError> {
        let limit = self.options.limit;
        let mut out = Output::default();
        if self.options.json.json {
            out.text(render::json_end(self.printed));
        } else if self.printed == 0 {
            out.note("none");
        } else if self.printed == limit as usize {
            out.note(format!("showing the first {}; use --limit to see more", count(limit.into(), "event")));
        }
        out.notes(hints);
        out.print()
    }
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
        Scope::File(context) => render::with_exit(list_file(context, options, &filter), Exit::Ok),
        Scope::Tenants(tenants) => list_tenants(tenants, options, &filter),
    }
}

/// The database is closed while the output is written, which may block.
fn list_file(context: &Context, options: &ListOptions, filter: &EventFilter) -> Result<Exit, CliError> {
    let open = || EventReader::open(context, &options.which.matching);
    let listed = |events: Vec<_>| events.into_iter().map(|event| ListedEvent { tenant: None, event }).collect();
    let reader = open()?;
    let mut pages = EventPages::new(&reader.conn, reader.complete(filter), options.limit as usize)?;
    let is_by_id = !options.which.ids.is_empty();
    let first = if is_by_id { find(&reader, options, filter)? } else { read_page(&reader, filter, &mut pages)? };
    let hints = if first.is_empty() { hints(&reader, filter)? } else { Vec::new() };
    drop(reader);
    let mut printer = Printer::new(options);
    printer.print(listed(first))?;
    while !is_by_id && !pages.is_finished() {
        let events = read_page(&open()?, filter, &mut pages)?;
        printer.print(listed(events))?;
    }
    printer.finish(hints)
}

fn read_page(
    reader: &EventReader<'_>,
    filter: &EventFilter,
    pages: &mut EventPages,
) -> Result<Vec<EventSummary>, CliError> {
    let mut events = pages.read(&reader.conn)?;
    browse::add_all_errors(&reader.conn, filter, &mut events)?;
    Ok(events)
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
    let mut printer = Printer::new(options);
    let printed = printer.print(events).and_then(|_| printer.finish(Vec::new()));
    summary.finish_after(render::with_exit(printed, Exit::Ok), "read")
}
