//! Finds the events that the selectors of `outboxd events` stand for.

use std::collections::BTreeSet;

use rusqlite::Connection;

use super::args::{EventMatch, EventSelector};
use crate::cli::context::{self, Context};
use crate::cli::{CliError, args, time_arg, verify};
use outboxd_admin::reports::browse::{self, EventDetails, EventFilter, EventSummary};
use outboxd_event::Millis;
use outboxd_event::jetstream::subject::{self, SubjectTemplate};
use outboxd_relay::webhook::settings::matches_event_type;
use outboxd_setup::direct;
use outboxd_store::outbox::generation::highest_seq;
use outboxd_store::outbox::replay::OutboxRecord;
use outboxd_store::suggestion::spelling::did_you_mean;

/// The number of events that are read at once. No snapshot is held in between, so that the WAL can be reset.
const PAGE: u32 = 10_000;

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

    /// Returns whether the selection means the same in every tenant's file: a webhook's endpoint is shared by all.
    pub(super) fn is_for_all_tenants(&self) -> bool {
        self.webhook().is_some() && self.ids.is_empty()
    }
}

/// A database in which events are selected. It applies `--subject`, which depends on the configuration.
pub(super) struct EventReader<'a> {
    pub(super) conn: Connection,
    matching: &'a EventMatch,
    template: SubjectTemplate,
    source: String,
}

impl<'a> EventReader<'a> {
    pub(super) fn open(context: &Context, matching: &'a EventMatch) -> Result<Self, CliError> {
        let conn = direct::open(context.database())?;
        let source = context.source(&conn)?;
        Ok(Self { conn, matching, template: context.config().relay.template(), source })
    }

    pub(super) fn has_subject(&self, event: &OutboxRecord) -> bool {
        self.matching.subject.as_deref().is_none_or(|pattern| {
            let subject = self.template.render(&verify::subject_fields(event, &self.source));
            subject.is_ok_and(|subject| subject::matches(pattern, &subject))
        })
    }

    /// Removes the events with another subject.
    pub(super) fn with_subject(&self, events: Vec<EventSummary>) -> Result<Vec<EventSummary>, CliError> {
        if self.matching.subject.is_none() {
            return Ok(events);
        }
        let mut matching = Vec::new();
        for event in events {
            let details = browse::details(&self.conn, event.seq, context::now())?;
            if details.is_some_and(|details| self.has_subject(&record(details))) {
                matching.push(event);
            }
        }
        Ok(matching)
    }

    /// Returns the first matching events in the order of `events list`, with the errors of all destinations.
    pub(super) fn first(&self, filter: &EventFilter, limit: u32) -> Result<Vec<EventSummary>, CliError> {
        let mut filter = filter.clone();
        let mut found = Vec::new();
        loop {
            let page = browse::find_with_all_errors(&self.conn, &filter, limit)?;
            let is_full_page = page.len() == limit as usize;
            filter.after = if is_full_page { page.last().map(|last| last.seq) } else { None };
            found.extend(self.with_subject(page)?);
            if found.len() >= limit as usize || filter.after.is_none() {
                found.truncate(limit as usize);
                return Ok(found);
            }
        }
    }

    /// Visits the events of a filter that lists them oldest first, apart from those that are committed during the call.
    pub(super) fn for_each_page(
        &self,
        filter: &EventFilter,
        mut visit: impl FnMut(Vec<EventSummary>) -> Result<(), CliError>,
    ) -> Result<(), CliError> {
        let mut filter = filter.clone();
        let end = highest_seq(&self.conn)?;
        loop {
            let mut events = browse::find(&self.conn, &filter, PAGE)?;
            events.retain(|event| event.seq <= end);
            filter.after = events.get(PAGE as usize - 1).map(|last| last.seq);
            visit(self.with_subject(events)?)?;
            if filter.after.is_none() {
                return Ok(());
            }
        }
    }

    /// Returns a note for each `--type` that no recent event has, but that resembles the type of one.
    pub(super) fn misspelled_types(&self) -> Result<Vec<String>, CliError> {
        if self.matching.event_types.is_empty() {
            return Ok(Vec::new());
        }
        let recent = browse::find(&self.conn, &EventFilter::default(), PAGE)?;
        let known = BTreeSet::from_iter(recent.into_iter().map(|event| event.event_type));
        let note = |pattern: &String| {
            let is_known = known.iter().any(|known| matches_event_type(std::slice::from_ref(pattern), known));
            let hint = Some(did_you_mean(pattern, &known)).filter(|hint| !is_known && !hint.is_empty())?;
            Some(format!("no recent event has the type {pattern:?}{hint}"))
        };
        Ok(self.matching.event_types.iter().filter_map(note).collect())
    }
}

/// Returns the columns that a subject is made of.
fn record(EventDetails { line, schema_version, .. }: EventDetails) -> OutboxRecord {
    let EventSummary { event_id, aggregate_type, aggregate_id, event_type, .. } = line;
    OutboxRecord { event_id, aggregate_type, aggregate_id, event_type, schema_version, ..OutboxRecord::default() }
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
