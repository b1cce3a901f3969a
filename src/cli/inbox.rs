//! `outboxd inbox`. `list` and `show` read the database directly, and the other commands go through
//! [`control`](super::control).

mod args;
mod replay;
mod waiting;

use serde::Serialize;

use crate::cli::args::ChangeFlags;
use crate::cli::context::Context;
use crate::cli::control::bulk::{BulkChange, RowsReport, Target};
use crate::cli::render::{self, Listing, cells};
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::control::operate::{self, RowState};
use crate::control::protocol::{Request, to_json};
use crate::telemetry::humanize::count;
pub(super) use args::InboxCommand;
use args::{ListedState, MessageFilter, MessageId, MessageSelector, SelectedState};
use outboxd_inbox::commands::browse::{WaitingGroups, WaitingId};
use outboxd_inbox::store::messages::{self, MessageDetails, MessageSummary};
use outboxd_relay::webhook::settings::matches_event_type;
use outboxd_setup::direct::open;

pub(super) fn dispatch(context: &Context, command: InboxCommand) -> Result<Exit, CliError> {
    match command {
        InboxCommand::List { state, filter, limit, json } => {
            let stored_state = match state {
                Some(ListedState::Waiting) => {
                    return json.print(&waiting::list(context, &filter.for_waiting(), limit)?);
                }
                Some(ListedState::Dead) | None => "dead",
                Some(ListedState::Stored) => "stored",
                Some(ListedState::Done) => "done",
            };
            let mut list = MessageList { rows: find(context, stored_state, &filter, limit)?, ..MessageList::default() };
            match state {
                // Programs pass the IDs to `retry` and `discard`, so the array stays one of dead letters.
                None if json.json => list.left_out = waiting::mention(context, "list them with --state waiting")?,
                None => list.waiting = Some(waiting::groups(context, &filter.for_waiting())?),
                Some(_) => {}
            }
            json.print(&list)
        }
        InboxCommand::Show { id: MessageId::Waiting(id), json } => json.print(&waiting::show(context, id)?),
        InboxCommand::Show { id: MessageId::Stored(id), json } => {
            json.print(&messages::show(&open(context.database())?, id)?)
        }
        InboxCommand::Retry { which, change } => change.json.print(&retry(context, which, change)?),
        InboxCommand::Replay(options) => replay::run(context, &options),
        InboxCommand::Discard { which, reason, change } => {
            change.json.print(&discard(context, which, &reason, change)?)
        }
    }
}

fn retry(context: &Context, which: MessageSelector, flags: ChangeFlags) -> Result<RowsReport, CliError> {
    let (selection, mut notes) = select(context, which)?;
    if let Selection::Dead(ids) = &selection {
        let conn = open(context.database())?;
        let mut overtaken = 0;
        for id in ids {
            overtaken += usize::from(messages::may_be_overtaken(&conn, *id)?);
        }
        notes.extend(overtaken_note(overtaken));
    }
    let report = match selection {
        selection if flags.dry_run => preview(context, &selection, RowState::Done),
        Selection::Dead(ids) => BulkChange::for_rows(context, "retry", ids.len(), flags.json.json).retry(ids),
        Selection::Waiting(ids) => BulkChange::for_rows(context, "retry", ids.len(), flags.json.json).retry(ids),
    };
    Ok(report?.with_preface(notes))
}

/// Returns the warning about dead letters that do not hold their aggregates, if there are any.
fn overtaken_note(dead_letters: usize) -> Option<String> {
    (dead_letters > 0).then(|| {
        format!(
            "later events may have passed {}, so a retry can bring back an older state; see \
             docs/consuming/failures.md#order-after-a-dead-letter",
            count(dead_letters as u64, "dead letter")
        )
    })
}

fn discard(
    context: &Context,
    which: MessageSelector,
    reason: &str,
    flags: ChangeFlags,
) -> Result<RowsReport, CliError> {
    let (selection, notes) = select(context, which)?;
    let report = match selection {
        selection if flags.dry_run => preview(context, &selection, RowState::Discarded),
        Selection::Dead(ids) => BulkChange::for_rows(context, "discard", ids.len(), flags.json.json)
            .run(&Target::named(&ids), |ids| Request::InboxDiscard { ids, reason: reason.to_owned() }),
        Selection::Waiting(ids) => waiting::discard(context, ids, reason, flags.json.json),
    };
    Ok(report?.with_preface(notes))
}

/// The messages in one state. If none was asked for, these are the dead letters, with a summary of the waiting events.
#[derive(Default, Serialize)]
#[serde(transparent)]
struct MessageList {
    rows: Vec<MessageSummary>,
    #[serde(skip)]
    waiting: Option<WaitingGroups>,
    /// The note that stands for that summary beside JSON.
    #[serde(skip)]
    left_out: Option<String>,
}

impl Report for MessageList {
    /// The table has the columns that fit a terminal.
    fn text(&self, out: &mut Output) {
        let rows = self.rows.iter().map(|row| {
            let mark = if row.may_be_overtaken { " (later events may have passed it)" } else { "" };
            let reason = row.reason.as_ref().map(|reason| format!("{reason}{mark}"));
            cells![row.id, row.received_at, row.subject, row.event_id, reason]
        });
        let listing = Listing::of(["id", "received_at", "subject", "event_id", "reason"], rows);
        let groups = self.waiting.as_ref().filter(|groups| groups.events > 0);
        if groups.is_none() || !listing.is_empty() {
            out.table(&listing);
        }
        out.notes(overtaken_note(self.rows.iter().filter(|row| row.may_be_overtaken).count()));
        let Some(groups) = groups else { return };
        if !listing.is_empty() {
            out.line("");
        }
        waiting::describe_groups(groups, out);
    }

    fn json_notes(&self, out: &mut Output) {
        out.notes(&self.left_out);
    }
}

/// Returns up to `limit` rows of `inbox_events` that match the filter, oldest first.
fn find(context: &Context, state: &str, filter: &MessageFilter, limit: usize) -> Result<Vec<MessageSummary>, CliError> {
    const PAGE: usize = 1_000;
    let part = filter.matching.as_deref().unwrap_or_default().to_ascii_lowercase();
    let is_match = |row: &MessageSummary| {
        let has_type = |pattern| {
            row.event_type.as_deref().is_some_and(|actual| matches_event_type(std::slice::from_ref(pattern), actual))
        };
        filter.event_type.as_ref().is_none_or(has_type)
            && row.reason.as_deref().unwrap_or_default().to_ascii_lowercase().contains(&part)
    };
    let conn = open(context.database())?;
    let mut found = Vec::new();
    let mut after = 0;
    while found.len() < limit {
        let page = messages::list(&conn, state, after, PAGE)?;
        let Some(last) = page.last() else { break };
        after = last.id;
        found.extend(page.into_iter().filter(is_match).take(limit - found.len()));
    }
    Ok(found)
}

/// The messages to retry or discard.
enum Selection {
    Dead(Vec<i64>),
    Waiting(Vec<WaitingId>),
}

/// Returns the selected messages, and notes on what else might have been meant.
fn select(context: &Context, which: MessageSelector) -> Result<(Selection, Vec<String>), CliError> {
    let MessageSelector { ids, state, filter, all: _ } = which;
    let mut dead = Vec::new();
    let mut waiting = Vec::new();
    for id in ids {
        match id {
            MessageId::Stored(id) => dead.push(id),
            MessageId::Waiting(id) => waiting.push(id),
        }
    }
    let mut notes = Vec::new();
    let selection = match (dead.is_empty(), waiting.is_empty(), state) {
        (true, true, Some(SelectedState::Waiting)) => {
            let ids = waiting::ids(context, &filter.for_waiting())?;
            if ids.is_empty() {
                notes.push("no waiting events match".to_owned());
            }
            Selection::Waiting(ids)
        }
        (true, true, _) => {
            dead.extend(find(context, "dead", &filter, usize::MAX)?.iter().map(|row| row.id));
            if dead.is_empty() {
                notes.push("no dead letters match".to_owned());
            }
            if state.is_none() {
                notes.extend(waiting::mention(context, "select them with --state waiting")?);
            }
            Selection::Dead(dead)
        }
        (false, true, None | Some(SelectedState::Dead)) => Selection::Dead(dead),
        (true, false, None | Some(SelectedState::Waiting)) => Selection::Waiting(waiting),
        _ => {
            return Err(CliError::usage(
                "one command cannot select both dead letters, such as 7, and waiting events, such as w7",
            )
            .fix("run the command once for each kind, without --state"));
        }
    };
    Ok((selection, notes))
}

/// Reports what a command that puts the messages into `state` would do, without changing anything.
fn preview(context: &Context, selection: &Selection, state: RowState) -> Result<RowsReport, CliError> {
    let conn = open(context.database())?;
    Ok(RowsReport::of(match selection {
        Selection::Dead(ids) => operate::dead_letters::dry_run(&conn, ids, state)?,
        Selection::Waiting(ids) => operate::waiting::dry_run(&conn, ids, state)?,
    }))
}

impl Report for MessageDetails {
    fn text(&self, out: &mut Output) {
        describe_message(self, &self.payload, out);
    }
}

/// Writes a line for each column of a message that has a value, and then the payload.
fn describe_message(message: &impl Serialize, payload: &str, out: &mut Output) {
    let columns = to_json(message);
    let columns =
        columns.as_object().into_iter().flatten().filter(|(name, value)| *name != "payload" && !value.is_null());
    out.lines(columns.map(|(name, value)| format!("{name:<18} {}", render::cell(value))));
    out.lines(["", payload]);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::report::text_of;
    use serde_json::{Value, json};

    fn row() -> MessageSummary {
        MessageSummary {
            id: 7,
            source: None,
            event_id: None,
            event_type: None,
            aggregate_type: None,
            aggregate_id: None,
            aggregate_version: None,
            subject: "events.x".into(),
            stream: Some("EVENTS".into()),
            stream_seq: Some(9),
            state: "dead".into(),
            reason: Some("no identity: \u{1b}[31m".into()),
            received_at: "2026-10-07 01:20:00.000".into(),
            done_at: None,
            durable: "hub".into(),
            may_be_overtaken: false,
        }
    }

    #[test]
    fn json_list_has_every_column() {
        let value = json!(MessageList { rows: vec![row()], ..MessageList::default() });
        let first = value[0].as_object().unwrap();
        assert_eq!(first.len(), json!(row()).as_object().unwrap().len());
        assert_eq!((&first["id"], &first["stream_seq"], &first["done_at"]), (&json!(7), &json!(9), &Value::Null));
    }

    #[test]
    fn control_characters_in_messages_are_escaped() {
        let message =
            MessageDetails { row: row(), headers_json: None, payload: "\u{1b}]0;x\u{7}".into(), payload_bytes: 6 };
        let text = text_of(&message);
        assert!(!text.contains(['\u{1b}', '\u{7}']), "{text:?}");
        assert!(!text_of(&MessageList { rows: vec![row()], ..MessageList::default() }).contains('\u{1b}'));
    }
}
