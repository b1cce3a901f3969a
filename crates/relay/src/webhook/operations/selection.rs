//! Looks up the webhooks and events that an operator has named, and decides where a change applies.

use std::collections::HashSet;

use rusqlite::{Connection, Row};

use crate::webhook::event_state::{self, EventState};
use crate::webhook::store::{self, StoredWebhook};
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::operations::OperationResult;
use outboxd_store::outbox::replay::is_erased;
use outboxd_store::outbox::rows::{self, StoredText};
use outboxd_store::schema::webhooks::SUMMARY_MARKER;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;
use outboxd_store::suggestion::spelling::did_you_mean;

/// Looks up a webhook by name.
///
/// # Errors
/// Returns [`StoreError::NotFound`], which lists the known webhooks, if there is none of that name.
pub fn find_webhook(conn: &Connection, name: &str) -> Result<StoredWebhook> {
    let known = store::list(conn)?;
    known.iter().find(|webhook| webhook.name == name).cloned().ok_or_else(|| {
        let names: Vec<&str> = known.iter().map(|webhook| webhook.name.as_str()).collect();
        let hint = did_you_mean(name, &names);
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        StoreError::NotFound(format!(
            "there is no webhook {name:?} in this database (known webhooks: {names}); a new webhook is known once \
             the daemon has started or reloaded with it{hint}"
        ))
    })
}

/// Returns the named webhook, or all of them.
pub(super) fn webhooks(conn: &Connection, name: Option<&str>) -> Result<Vec<StoredWebhook>> {
    name.map_or_else(|| store::list(conn), |name| Ok(vec![find_webhook(conn, name)?]))
}

/// An event and its state at the webhooks in question.
#[derive(Debug)]
pub(super) struct SelectedEvent {
    pub(super) id: String,
    pub(super) seq: Seq,
    pub(super) key: AggregateKey,
    /// `outbox_events.status`.
    pub(super) status: String,
    /// Whether the status was written as a summary of the webhooks.
    pub(super) is_summary: bool,
    pub(super) is_erased: bool,
    /// The time for which the application scheduled the event.
    pub(super) scheduled_at: Option<Millis>,
    /// The name of each webhook and the state there. A decision keeps only those that are to be changed.
    pub(super) states: Vec<(String, EventState)>,
}

impl SelectedEvent {
    /// Keeps the webhooks whose state passes the test. If none does, returns the states for an operator to read.
    pub(super) fn keep(&mut self, test: impl Fn(&EventState) -> bool) -> Result<(), String> {
        if self.states.iter().any(|(_, state)| test(state)) {
            self.states.retain(|(_, state)| test(state));
            return Ok(());
        }
        let states: Vec<String> = self.states.iter().map(|(name, state)| describe(name, state)).collect();
        Err(if states.is_empty() { "no webhook is configured".into() } else { states.join(", ") })
    }
}

fn describe(webhook: &str, state: &EventState) -> String {
    match state {
        EventState::Unread | EventState::Pending(_) | EventState::Scheduled(_) => format!("it is pending at {webhook}"),
        EventState::Failed(_) => format!("it has failed at {webhook}"),
        EventState::Discarded => {
            format!("it was discarded at {webhook}, and delivery to that webhook has not reached it yet")
        }
        EventState::Done => format!("{webhook} is done with it"),
        EventState::Unmatched => format!("its type is not among the event_types of {webhook}"),
    }
}

/// The events that a change applies to, and those that it skips, each with the reason.
#[derive(Debug, Default)]
pub(super) struct Selection {
    pub(super) events: Vec<SelectedEvent>,
    left: Vec<(String, String)>,
}

impl Selection {
    /// Reads each event and asks `decide` whether it can be changed. A repeated ID is ignored.
    pub(super) fn read(
        conn: &Connection,
        webhooks: &[StoredWebhook],
        ids: &[String],
        decide: impl Fn(&mut SelectedEvent) -> Result<(), String>,
    ) -> Result<Self> {
        if let Some(unreadable) = webhooks.iter().find_map(|webhook| webhook.event_types.clone().err()) {
            return Err(unreadable.into());
        }
        let mut selection = Self::default();
        let mut seen = HashSet::new();
        for id in ids.iter().filter(|id| seen.insert(*id)) {
            let event = read_event(conn, webhooks, id)?.ok_or_else(|| "there is no such event".to_owned());
            match event.and_then(|mut event| decide(&mut event).map(|()| event)) {
                Ok(event) => selection.events.push(event),
                Err(why) => selection.left.push((id.clone(), why)),
            }
        }
        Ok(selection)
    }

    pub(super) fn seqs(&self) -> Vec<Seq> {
        self.events.iter().map(|event| event.seq).collect()
    }

    pub(super) fn into_result(self) -> OperationResult {
        OperationResult { done: self.events.into_iter().map(|event| event.id).collect(), left: self.left }
    }
}

pub(super) fn read_event(conn: &Connection, webhooks: &[StoredWebhook], id: &str) -> Result<Option<SelectedEvent>> {
    // The stream's relay also writes `available_at`, but only together with an attempt.
    const SQL: &str = concat!(
        "SELECT seq, aggregate_type, aggregate_id, event_type, status, stream IS ?2, created_at,
            iif(attempt_count = 0 OR stream IS ?2, available_at, NULL), ",
        is_erased!(),
        " FROM outbox_events WHERE event_id = ?1"
    );
    let read = |row: &Row<'_>| {
        let created_at = rows::timestamp(row, 6)?;
        let event = SelectedEvent {
            id: id.to_owned(),
            seq: row.get(0)?,
            key: rows::key(row, 1)?,
            status: row.get(4)?,
            is_summary: row.get(5)?,
            is_erased: row.get(8)?,
            scheduled_at: rows::timestamp(row, 7)?.filter(|at| Some(*at) > created_at),
            states: Vec::new(),
        };
        Ok((event, text(row, 3)?.into_owned()))
    };
    let found = StoredText::event_id(conn, id).and_then(|id| conn.fetch_optional(SQL, (id, SUMMARY_MARKER), read));
    let Some((mut event, event_type)) = found.step("read an event")? else { return Ok(None) };
    for webhook in webhooks {
        event.states.push((webhook.name.clone(), event_state::at(conn, webhook, event.seq, &event_type)?));
    }
    Ok(Some(event))
}
