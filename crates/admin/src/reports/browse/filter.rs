//! Selects the events to list.

use rusqlite::Row;
use rusqlite::types::ValueRef;
use serde::Deserialize;

use super::summary::{
    AGGREGATE_ID, AGGREGATE_TYPE, CREATED_AT, EVENT_ID, EVENT_TYPE, LAST_ERROR, SCHEMA_VERSION, STATUS,
};
use outboxd_event::jetstream::subject::{self, SubjectFields, SubjectTemplate};
use outboxd_event::{Millis, Seq};
use outboxd_relay::webhook::event_state::{EventState, EventStatus};
use outboxd_relay::webhook::settings::matches_event_type;
use outboxd_store::outbox::rows::{integer, timestamp};
use outboxd_store::sqlite::values::text;

/// The states by which events can be selected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StatusFilter {
    Pending,
    Published,
    Failed,
    /// The pending events that have been refused and wait for a retry.
    Retrying,
}

impl StatusFilter {
    /// Returns whether the events are listed in queue order.
    pub fn is_oldest_first(self) -> bool {
        self != Self::Published
    }

    fn status(self) -> EventStatus {
        match self {
            Self::Pending | Self::Retrying => EventStatus::Pending,
            Self::Published => EventStatus::Published,
            Self::Failed => EventStatus::Failed,
        }
    }
}

/// Selects events by the subject that they would be published to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubjectFilter {
    pub pattern: String,
    pub template: SubjectTemplate,
    pub source: String,
}

impl SubjectFilter {
    fn matches(&self, row: &Row<'_>) -> rusqlite::Result<bool> {
        let fields = SubjectFields {
            aggregate_type: &text(row, AGGREGATE_TYPE)?,
            aggregate_id: &text(row, AGGREGATE_ID)?,
            event_type: &text(row, EVENT_TYPE)?,
            event_id: &text(row, EVENT_ID)?,
            schema_version: integer(row, SCHEMA_VERSION)?.unwrap_or(0),
            source: &self.source,
        };
        Ok(self.template.render(&fields).is_ok_and(|rendered| subject::matches(&self.pattern, &rendered)))
    }
}

/// Selects the events to list. An event must match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    pub status: Option<StatusFilter>,
    /// Type and id.
    pub aggregate: Option<(String, String)>,
    /// The id of an aggregate of any type.
    pub aggregate_id: Option<String>,
    /// Patterns for [`matches_event_type`], of which one must match. Without any, every type is selected.
    pub event_types: Vec<String>,
    pub subject: Option<SubjectFilter>,
    /// Created at or after this time.
    pub created_since: Option<Millis>,
    /// Created before this time.
    pub created_before: Option<Millis>,
    /// Resumes the list after this event.
    pub after: Option<Seq>,
    /// Lists the events of this webhook. `status` then refers to the state there.
    pub webhook: Option<String>,
}

impl EventFilter {
    /// Returns whether the events are listed in queue order.
    pub(crate) fn is_oldest_first(&self) -> bool {
        self.status.is_some_and(StatusFilter::is_oldest_first)
    }

    /// Returns the `seq` after which the list begins, in its order.
    pub(super) fn cursor(&self) -> Seq {
        self.after.unwrap_or(if self.is_oldest_first() { Seq::MIN } else { Seq::MAX })
    }

    pub(super) fn matches_type(&self, event_type: &str) -> bool {
        self.event_types.is_empty() || matches_event_type(&self.event_types, event_type)
    }

    /// Tests the type, the aggregate id, the subject and the creation time of a row.
    pub(super) fn matches_content(&self, row: &Row<'_>) -> rusqlite::Result<bool> {
        if !self.event_types.is_empty() && !self.matches_type(&text(row, EVENT_TYPE)?) {
            return Ok(false);
        }
        if let Some(id) = &self.aggregate_id
            && *id != text(row, AGGREGATE_ID)?
        {
            return Ok(false);
        }
        if let Some(subject) = &self.subject
            && !subject.matches(row)?
        {
            return Ok(false);
        }
        if self.created_since.is_none() && self.created_before.is_none() {
            return Ok(true);
        }
        // An invalid time must not hide an event.
        let Some(at) = timestamp(row, CREATED_AT)? else { return Ok(true) };
        Ok(self.created_since.is_none_or(|since| at >= since) && self.created_before.is_none_or(|before| at < before))
    }

    /// Tests the status that a row has in the outbox.
    pub(super) fn matches_stored_status(&self, row: &Row<'_>) -> rusqlite::Result<bool> {
        let Some(wanted) = self.status else { return Ok(true) };
        if wanted == StatusFilter::Retrying && row.get_ref(LAST_ERROR)? == ValueRef::Null {
            return Ok(false);
        }
        Ok(row.get::<_, EventStatus>(STATUS)? == wanted.status())
    }

    /// Tests the state of an event at a webhook.
    pub(super) fn matches_state(&self, state: &EventState) -> bool {
        match self.status {
            None => true,
            Some(StatusFilter::Retrying) => state.is_retrying(),
            Some(wanted) => wanted.status() == EventStatus::from(state),
        }
    }
}
