//! Finds the events that the selectors of `outboxd events` stand for.

use std::collections::BTreeSet;

use rusqlite::Connection;

use super::args::{EventMatch, EventSelector};
use crate::cli::args::ChangeFlags;
use crate::cli::context::{self, Context};
use crate::cli::control::bulk::{BulkChange, Target};
use crate::cli::progress::Progress;
use crate::cli::{CliError, args, time_arg};
use outboxd_admin::reports::browse::{self, EventFilter, EventPages, EventSummary, SubjectFilter};
use outboxd_event::Millis;
use outboxd_event::jetstream::subject;
use outboxd_relay::webhook::settings::matches_event_type;
use outboxd_setup::direct;
use outboxd_store::suggestion::spelling::did_you_mean;

/// The number of events that are searched for the correct spelling of a type.
const RECENT_EVENTS: u32 = 10_000;

/// An event to change.
pub(super) type SelectedEvent = Target<String>;

impl From<EventSummary> for SelectedEvent {
    fn from(event: EventSummary) -> Self {
        Self { id: event.event_id, payload_bytes: event.payload_bytes }
    }
}

impl EventMatch {
    /// Converts the options to a filter, which lacks only the subject.
    ///
    /// # Errors
    /// Returns a usage error for an aggregate without a slash, or an invalid subject.
    pub(super) fn filter(&self) -> Result<EventFilter, CliError> {
        if let Some(pattern) = &self.subject {
            subject::check_filter(pattern).map_err(|error| CliError::usage(format!("--subject {pattern}: {error}")))?;
        }
        Ok(EventFilter {
            aggregate: self.aggregate.as_deref().map(args::parse_aggregate).transpose()?,
            event_types: self.event_types.clone(),
            webhook: self.webhook.clone(),
            ..EventFilter::default()
        })
    }
}

impl EventSelector {
    /// Like [`EventMatch::filter`], with the times.
    pub(super) fn filter(&self) -> Result<EventFilter, CliError> {
        self.filter_at(context::now())
    }

    fn filter_at(&self, now: Millis) -> Result<EventFilter, CliError> {
        let from = self.from.as_deref().map(|text| time_arg::parse_time(text, now)).transpose()?;
        let to = self.to.as_deref().map(|text| time_arg::parse_range_end(text, now)).transpose()?;
        if from.zip(to).is_some_and(|(from, to)| to < from) {
            return Err(CliError::usage("--to is before --from"));
        }
        let age = self.older_than.map(|age| Millis::try_from(age.as_millis()).unwrap_or(Millis::MAX));
        let ends = [to.map(|to| to.saturating_add(1)), age.map(|age| now.saturating_sub(age))];
        Ok(EventFilter {
            created_since: from,
            created_before: ends.into_iter().flatten().min(),
            ..self.matching.filter()?
        })
    }

    pub(super) fn webhook(&self) -> Option<&str> {
        self.matching.webhook.as_deref()
    }

    /// Begins a change of the selected events. A user who only names events may have no access to the database's file.
    pub(super) fn change<'a>(
        &self,
        context: &'a Context,
        progress: Option<Progress>,
        flags: ChangeFlags,
    ) -> Result<BulkChange<'a>, CliError> {
        let only_reads = flags.dry_run && self.ids.is_empty();
        let reader = only_reads.then(|| direct::open(context.database())).transpose()?;
        Ok(BulkChange::new(context, progress, flags.json.json).dry_run_on(reader))
    }

    /// Returns whether the selection means the same in every tenant's file: a webhook's endpoint is shared by all.
    pub(super) fn is_for_all_tenants(&self) -> bool {
        self.webhook().is_some() && self.ids.is_empty()
    }
}

/// A database in which events are selected. It applies `--subject`, which depends on the configuration.
pub(super) struct EventReader<'a> {
    pub(super) conn: Connection,
    matching: &'a EventMatch,
    subject: Option<SubjectFilter>,
}

impl<'a> EventReader<'a> {
    pub(super) fn open(context: &Context, matching: &'a EventMatch) -> Result<Self, CliError> {
        let conn = direct::open(context.database())?;
        let source = context.source(&conn)?;
        let template = context.config().relay.template();
        let subject = matching.subject.clone().map(|pattern| SubjectFilter { pattern, template, source });
        Ok(Self { conn, matching, subject })
    }

    /// Adds the subject to a filter.
    pub(super) fn complete(&self, filter: &EventFilter) -> EventFilter {
        EventFilter { subject: self.subject.clone(), ..filter.clone() }
    }

    /// Returns the first matching events in the order of `events list`, with the errors of all destinations.
    pub(super) fn first(&self, filter: &EventFilter, limit: u32) -> Result<Vec<EventSummary>, CliError> {
        let mut events = browse::find(&self.conn, &self.complete(filter), limit)?;
        browse::add_all_errors(&self.conn, filter, &mut events)?;
        Ok(events)
    }

    /// Visits the events in the order of `events list`, apart from those that are committed during the call.
    pub(super) fn for_each_page(
        &self,
        filter: &EventFilter,
        mut visit: impl FnMut(Vec<EventSummary>) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut pages = EventPages::new(&self.conn, self.complete(filter), usize::MAX)?;
        while !pages.is_finished() {
            visit(pages.read(&self.conn)?)?;
        }
        Ok(())
    }

    /// Returns a note for each `--type` that no recent event has, but that resembles the type of one.
    pub(super) fn misspelled_types(&self) -> Result<Vec<String>, CliError> {
        if self.matching.event_types.is_empty() {
            return Ok(Vec::new());
        }
        let recent = browse::find(&self.conn, &EventFilter::default(), RECENT_EVENTS)?;
        let known = BTreeSet::from_iter(recent.into_iter().map(|event| event.event_type));
        let note = |pattern: &String| {
            let is_known = known.iter().any(|known| matches_event_type(std::slice::from_ref(pattern), known));
            let hint = Some(did_you_mean(pattern, &known)).filter(|hint| !is_known && !hint.is_empty())?;
            Some(format!("no recent event has the type {pattern:?}{hint}"))
        };
        Ok(self.matching.event_types.iter().filter_map(note).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::cli::Exit;

    #[test]
    fn selectors_are_parsed_or_rejected() {
        let filter_with = |change: fn(&mut EventSelector)| {
            let mut which = EventSelector::default();
            change(&mut which);
            which.filter_at(10_000)
        };
        let filter = filter_with(|which| {
            which.matching.aggregate = Some("asset/a/b".into());
            which.older_than = Some(Duration::from_secs(3));
            which.from = Some("9s".into());
            which.to = Some("1s".into());
        })
        .unwrap();
        assert_eq!(filter.aggregate, Some(("asset".into(), "a/b".into())));
        assert_eq!((filter.created_since, filter.created_before), (Some(1_000), Some(7_000)));
        assert_eq!(filter_with(|which| which.to = Some("1s".into())).unwrap().created_before, Some(9_001));
        let oldest = filter_with(|which| which.older_than = Some(Duration::MAX)).unwrap();
        assert_eq!(oldest.created_before, Some(10_000 - i64::MAX));
        for bad in [
            filter_with(|which| which.matching.aggregate = Some("asset".into())),
            filter_with(|which| which.matching.subject = Some("a.>.b".into())),
            filter_with(|which| (which.from, which.to) = (Some("1s".into()), Some("2s".into()))),
        ] {
            assert_eq!(bad.unwrap_err().exit, Exit::Usage);
        }
    }
}
