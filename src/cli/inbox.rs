//! `outboxd inbox`. `list` and `show` read the database directly, and `retry` and `discard` go through [`control`].

mod args;
mod waiting;

use serde_json::{Value, json};

use crate::cli::args::ChangeFlags;
use crate::cli::context::Context;
use crate::cli::render::{self, Listing, escape_control};
use crate::cli::{CliError, Exit, control};
use crate::control::operate;
use crate::control::protocol::Request;
pub(super) use args::InboxCommand;
use args::{ListedState, MessageFilter, MessageId, MessageSelector, SelectedState};
use outboxd_core::inbox::messages::{self, MessageSummary};
use outboxd_core::inbox::waiting::browse::WaitingId;
use outboxd_core::maintenance::direct::open;

pub(super) fn dispatch(context: &Context, command: InboxCommand) -> Result<Exit, CliError> {
    match command {
        InboxCommand::List { state, filter, limit, json } => list(context, state, &filter, limit, json.json),
        InboxCommand::Show { id: MessageId::Waiting(id), json } => waiting::show(context, id, json.json),
        InboxCommand::Show { id: MessageId::Stored(id), json } => {
            let message = json!(messages::show(&open(context.database())?, id)?);
            if json.json { render::json(&message) } else { render::text(&text(&message)) }
        }
        InboxCommand::Retry { which, change: ChangeFlags { dry_run, json } } => match select(context, which)? {
            selection if dry_run => preview(context, &selection, "done", json.json),
            Selection::Dead(ids) => control::bulk(context, "retry", ids, |ids| Request::InboxRetry { ids }, json.json),
            Selection::Waiting(ids) => waiting::retry(context, ids, json.json),
        },
        InboxCommand::Discard { which, reason, change: ChangeFlags { dry_run, json } } => match select(context, which)?
        {
            selection if dry_run => preview(context, &selection, "discarded", json.json),
            Selection::Dead(ids) => {
                let request = |ids| Request::InboxDiscard { ids, reason: reason.clone() };
                control::bulk(context, "discard", ids, request, json.json)
            }
            Selection::Waiting(ids) => waiting::discard(context, ids, &reason, json.json),
        },
    }
}

/// Prints the messages in one state. Without a state, it prints the dead letters and a summary of the waiting events.
fn list(
    context: &Context,
    state: Option<ListedState>,
    filter: &MessageFilter,
    limit: usize,
    as_json: bool,
) -> Result<Exit, CliError> {
    let stored_state = match state {
        Some(ListedState::Waiting) => return waiting::list(context, &filter.for_waiting(), limit, as_json),
        Some(ListedState::Dead) | None => "dead",
        Some(ListedState::Stored) => "stored",
        Some(ListedState::Done) => "done",
    };
    let rows = find(context, stored_state, filter, limit)?;
    if as_json {
        // Programs pass these IDs to `retry` and `discard`, so the array stays one of dead letters.
        if state.is_none() {
            waiting::mention(context, "list them with --state waiting")?;
        }
        return render::json(&json!(rows));
    }
    let groups = state.is_none().then(|| waiting::groups(context, &filter.for_waiting())).transpose()?;
    let Some(groups) = groups.filter(|groups| groups.events > 0) else { return render::list(&listing(&rows), false) };
    if !rows.is_empty() {
        render::list(&listing(&rows), false)?;
        render::text("\n")?;
    }
    waiting::print_groups(&groups)
}

/// Builds a table with the columns that fit a terminal.
fn listing(rows: &[MessageSummary]) -> Listing {
    Listing::from_rows(&["id", "received_at", "subject", "event_id", "reason"], rows)
}

/// Returns up to `limit` rows of `inbox_events` that match the filter, oldest first.
fn find(context: &Context, state: &str, filter: &MessageFilter, limit: usize) -> Result<Vec<MessageSummary>, CliError> {
    const PAGE: usize = 1_000;
    let part = filter.matching.as_deref().unwrap_or_default().to_ascii_lowercase();
    let is_match = |row: &MessageSummary| {
        (filter.event_type.is_none() || row.event_type == filter.event_type)
            && row.reason.as_deref().unwrap_or_default().to_ascii_lowercase().contains(&part)
    };
    let (conn, mut found, mut after) = (open(context.database())?, Vec::new(), 0);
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

fn select(context: &Context, which: MessageSelector) -> Result<Selection, CliError> {
    let MessageSelector { ids, state, filter, all: _ } = which;
    let (mut dead, mut waiting) = (Vec::new(), Vec::new());
    for id in ids {
        match id {
            MessageId::Stored(id) => dead.push(id),
            MessageId::Waiting(id) => waiting.push(id),
        }
    }
    match (dead.is_empty(), waiting.is_empty(), state) {
        (true, true, Some(SelectedState::Waiting)) => {
            waiting::ids(context, &filter.for_waiting()).map(Selection::Waiting)
        }
        (true, true, _) => {
            dead.extend(find(context, "dead", &filter, usize::MAX)?.iter().map(|row| row.id));
            if dead.is_empty() {
                render::stderr("no dead letters match");
            }
            if state.is_none() {
                waiting::mention(context, "select them with --state waiting")?;
            }
            Ok(Selection::Dead(dead))
        }
        (false, true, None | Some(SelectedState::Dead)) => Ok(Selection::Dead(dead)),
        (true, false, None | Some(SelectedState::Waiting)) => Ok(Selection::Waiting(waiting)),
        _ => Err(CliError::usage("a command takes either dead letters, such as 7, or waiting events, such as w7")
            .fix("run it once for each kind, without --state")),
    }
}

/// Prints what a retry or discard would do, without changing anything. `state` is the resulting state: `done` for a
/// retry and `discarded` for a discard.
fn preview(context: &Context, selection: &Selection, state: &str, as_json: bool) -> Result<Exit, CliError> {
    let conn = open(context.database())?;
    let rows = match selection {
        Selection::Dead(ids) => operate::dry_run_dead_letters(&conn, ids, state)?,
        Selection::Waiting(ids) => operate::waiting::dry_run(&conn, ids, state)?,
    };
    control::print_results(rows, as_json)
}

/// Formats a message with one line per column. Control characters are escaped, because the content is untrusted.
fn text(message: &Value) -> String {
    let mut text = String::new();
    for (name, value) in message.as_object().into_iter().flatten() {
        if name != "payload" && !value.is_null() {
            text.push_str(&format!("{name:<18} {}\n", render::cell(value)));
        }
    }
    text.push_str(&format!("\n{}\n", escape_control(message["payload"].as_str().unwrap_or_default())));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_core::inbox::messages::MessageDetails;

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
        }
    }

    #[test]
    fn json_list_has_every_column() {
        let value = json!([row()]);
        let first = value[0].as_object().unwrap();
        assert_eq!(first.len(), json!(row()).as_object().unwrap().len());
        assert_eq!((&first["id"], &first["stream_seq"], &first["done_at"]), (&json!(7), &json!(9), &Value::Null));
    }

    #[test]
    fn control_characters_in_messages_are_escaped() {
        let message =
            MessageDetails { row: row(), headers_json: None, payload: "\u{1b}]0;x\u{7}".into(), payload_bytes: 6 };
        let text = text(&json!(message));
        assert!(!text.contains(['\u{1b}', '\u{7}']), "{text:?}");
        assert!(!listing(&[row()]).to_table(Some(200)).contains('\u{1b}'));
    }
}
