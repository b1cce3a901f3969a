//! Retries, replays and discards events at webhooks, and pauses webhooks, for an operator.
//!
//! Where `webhook` is optional, `None` stands for every webhook concerned. An unknown name is an error that lists the
//! known ones. See also [`super::removal`].
//!
//! # Invariants
//!
//! - A change commits together with its audit entry, the summary status and a new revision of the webhook.
//! - An event that is queued again takes its old place in its aggregate, and only the head of a queue is due.
//! - The audit entry of a discard contains the payload, because retention may remove the event afterwards. The
//!   exception is [`discard_backlog`], whose purpose is to free space.
//! - An event that cannot be changed is reported with the reason, and does not affect the others.

mod backlog;
mod discards;
mod selection;

use std::collections::HashSet;

use rusqlite::{Connection, Transaction};
use serde_json::{Value, json};

use crate::webhook::deliveries::{self, Queue};
use crate::webhook::event_state::{EventState, EventStatus};
use crate::webhook::store::outcomes::{Changes, Entry};
use crate::webhook::{store, summary};
pub use backlog::discard_backlog;
pub use discards::RecentDiscards;
use outboxd_event::{Millis, time};
use outboxd_store::outbox::operations::{self as stream, OperationResult};
use outboxd_store::outbox::replay::WAS_ERASED;
use outboxd_store::outbox::rows::StoredText;
use outboxd_store::outbox::{audit, floors, status};
use outboxd_store::schema::webhooks::{bump_revision, resumes};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::statements::CachedStatements;
pub use selection::find_webhook;
use selection::{SelectedEvent, Selection};

/// Returns the verb under which the audit log records an `events` command.
fn audit_verb(command: &str, webhook: Option<&str>) -> String {
    webhook.map_or_else(|| format!("events {command}"), |name| format!("events {command} --webhook {name}"))
}

/// Resets failed deliveries to pending, with no attempts counted, and makes those that wait for a retry due now. An
/// event that reuses a version is then sent as it is.
pub fn retry(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: Option<&str>,
    ids: &[String],
    now: Millis,
) -> Result<OperationResult> {
    let selection = select_retry(tx, webhook, ids)?;
    for event in &selection.events {
        floors::accept_reuse(tx, event.seq)?;
    }
    if webhook.is_none() && store::is_summarizing(tx)? {
        for event in selection.events.iter().filter(|event| has_failed_elsewhere(event)) {
            status::retry(tx, &StoredText::event_id(tx, &event.id).step("set events to pending")?)?;
        }
    }
    enqueue_all(tx, actor, &audit_verb("retry", webhook), selection, now)
}

/// Returns what [`retry`] would do.
pub fn would_retry(conn: &Connection, webhook: Option<&str>, ids: &[String]) -> Result<OperationResult> {
    select_retry(conn, webhook, ids).map(Selection::into_result)
}

/// Returns whether the event's status is `failed` because of a stream or another relay. Once there are only webhooks,
/// retrying such an event sends it to all of them.
fn has_failed_elsewhere(event: &SelectedEvent) -> bool {
    event.status == "failed" && !event.is_summary
}

fn select_retry(conn: &Connection, webhook: Option<&str>, ids: &[String]) -> Result<Selection> {
    let replaces_stream = webhook.is_none() && store::is_summarizing(conn)?;
    Selection::read(conn, &selection::webhooks(conn, webhook)?, ids, |event| {
        if replaces_stream && has_failed_elsewhere(event) {
            event.states.retain(|(_, state)| can_be_retried(state) || *state == EventState::Done);
            return Ok(());
        }
        event.keep(can_be_retried).map_err(|why| format!("it has not failed: {why}"))
    })
}

fn can_be_retried(state: &EventState) -> bool {
    matches!(state, EventState::Failed(_)) || state.is_retrying()
}

/// Retries the events that have failed in the stream, and makes those due now that wait for a retry there or at any
/// webhook. A failure at a webhook is left to [`retry`], because it may concern only that webhook.
pub fn retry_with_stream(tx: &Transaction<'_>, actor: &str, ids: &[String], now: Millis) -> Result<OperationResult> {
    let in_stream = stream::end_backoff(tx, actor, ids)?;
    let at_webhooks = enqueue_all(tx, actor, &audit_verb("retry", None), select_retrying(tx, ids)?, now)?;
    Ok(combine(stream::retry(tx, actor, ids)?, [in_stream, at_webhooks]))
}

/// Returns what [`retry_with_stream`] would do.
pub fn would_retry_with_stream(conn: &Connection, ids: &[String]) -> Result<OperationResult> {
    let retrying = [stream::would_end_backoff(conn, ids)?, select_retrying(conn, ids)?.into_result()];
    Ok(combine(stream::would_retry(conn, ids)?, retrying))
}

fn select_retrying(conn: &Connection, ids: &[String]) -> Result<Selection> {
    Selection::read(conn, &store::list(conn)?, ids, |event| event.keep(EventState::is_retrying))
}

/// Counts the events that `result` has skipped as changed if another operation has changed them.
fn combine(mut result: OperationResult, others: [OperationResult; 2]) -> OperationResult {
    let changed: HashSet<String> = others.into_iter().flat_map(|other| other.done).collect();
    result.done.extend(result.left.extract_if(.., |(id, _)| changed.contains(id)).map(|(id, _)| id));
    result
}

/// Queues events that a webhook is done with, including those from before its start.
pub fn replay(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: Option<&str>,
    ids: &[String],
    now: Millis,
) -> Result<OperationResult> {
    enqueue_all(tx, actor, &audit_verb("replay", webhook), select_replay(tx, webhook, ids)?, now)
}

/// Returns what [`replay`] would do.
pub fn would_replay(conn: &Connection, webhook: Option<&str>, ids: &[String]) -> Result<OperationResult> {
    select_replay(conn, webhook, ids).map(Selection::into_result)
}

/// Returns those of the events that the replay of a time range is about. Besides the ones that [`replay`] queues, these
/// are the ones that were discarded ahead of the position, so that the operator learns why they are skipped.
pub fn replay_candidates(conn: &Connection, webhook: Option<&str>, ids: &[String]) -> Result<Vec<String>> {
    let is_candidate = |state: &EventState| matches!(state, EventState::Done | EventState::Discarded);
    Ok(Selection::read(conn, &replay_targets(conn, webhook)?, ids, |event| event.keep(is_candidate))?
        .into_result()
        .done)
}

/// A `discarded` row is not replayed, because the leader may have read it and be about to pass the event.
fn select_replay(conn: &Connection, webhook: Option<&str>, ids: &[String]) -> Result<Selection> {
    Selection::read(conn, &replay_targets(conn, webhook)?, ids, |event| {
        if event.is_erased { Err(WAS_ERASED.into()) } else { event.keep(|state| *state == EventState::Done) }
    })
}

fn replay_targets(conn: &Connection, webhook: Option<&str>) -> Result<Vec<store::StoredWebhook>> {
    let mut webhooks = selection::webhooks(conn, webhook)?;
    webhooks.retain(|stored| stored.is_configured || webhook.is_some());
    Ok(webhooks)
}

fn enqueue_all(
    tx: &Transaction<'_>,
    actor: &str,
    verb: &str,
    selection: Selection,
    now: Millis,
) -> Result<OperationResult> {
    for event in &selection.events {
        for (webhook, state) in &event.states {
            if state.is_retrying() {
                deliveries::end_backoff(tx, webhook, event.seq)?;
            } else {
                let scheduled_at = event.scheduled_at.filter(|at| *at > now);
                deliveries::requeue(tx, Queue { webhook, key: &event.key }, event.seq, scheduled_at)?;
            }
        }
    }
    announce(tx, &selection, now)?;
    let changed = selection.into_result();
    // Every event is named, because only this entry shows that an earlier discard no longer applies.
    for ids in changed.done.chunks(stream::MAX_AUDITED_IDS) {
        stream::write_audit(tx, actor, verb, &OperationResult { done: ids.to_vec(), left: Vec::new() })?;
    }
    Ok(changed)
}

/// Updates the summary status of the changed events, and notifies the webhooks concerned.
fn announce(tx: &Transaction<'_>, selection: &Selection, now: Millis) -> Result<()> {
    if store::is_summarizing(tx)? {
        for event in &selection.events {
            summary::update(tx, event.seq, now)?;
        }
    }
    let mut names: Vec<&str> = selection.events.iter().flat_map(|e| &e.states).map(|(name, _)| &**name).collect();
    names.sort_unstable();
    names.dedup();
    names.into_iter().try_for_each(|name| bump_revision(tx, Some(name)))
}

/// Gives up failed or owed events at one webhook, saving each in its own audit entry. A request that is already in
/// flight may still arrive.
///
/// # Errors
/// Refuses a blank `reason`.
pub fn discard(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: &str,
    ids: &[String],
    reason: &str,
    now: Millis,
) -> Result<OperationResult> {
    stream::require_reason(reason)?;
    let selection = select_discard(tx, webhook, ids)?;
    for event in &selection.events {
        for (_, state) in &event.states {
            audit_discard(tx, actor, webhook, &event.id, state, reason)?;
        }
    }
    give_up(tx, webhook, &selection, now)?;
    Ok(selection.into_result())
}

fn give_up(tx: &Transaction<'_>, webhook: &str, selection: &Selection, now: Millis) -> Result<()> {
    const MARK: &str =
        "INSERT INTO outboxd_webhook_deliveries (webhook, seq, aggregate_type, aggregate_id, state, blocks)
        VALUES (?1, ?2, ?3, ?4, 'discarded', 0)";
    let position = find_webhook(tx, webhook)?.position;
    for event in &selection.events {
        dequeue(tx, webhook, event)?;
        if event.seq > position {
            tx.execute_cached(MARK, (webhook, event.seq, &*event.key.kind, &*event.key.id)).step("discard events")?;
        }
    }
    let named = selection.events.iter().map(|event| (event.seq, Some(Entry::discarded(now))));
    Changes { passed: None, named: named.collect() }.write(tx, webhook)?;
    announce(tx, selection, now)
}

/// Returns what [`discard`] would do.
pub fn would_discard(conn: &Connection, webhook: &str, ids: &[String]) -> Result<OperationResult> {
    select_discard(conn, webhook, ids).map(Selection::into_result)
}

fn select_discard(conn: &Connection, webhook: &str, ids: &[String]) -> Result<Selection> {
    Selection::read(conn, &[find_webhook(conn, webhook)?], ids, |event| event.keep(EventState::is_unfinished))
}

fn dequeue(tx: &Transaction<'_>, webhook: &str, event: &SelectedEvent) -> Result<()> {
    if deliveries::delete(tx, webhook, event.seq)? {
        deliveries::promote(tx, Queue { webhook, key: &event.key })?;
    }
    Ok(())
}

/// Records the event as a discard from the stream does, but with its status, attempts and error at the webhook.
fn audit_discard(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: &str,
    id: &str,
    state: &EventState,
    reason: &str,
) -> Result<()> {
    const STEP: &str = "discard events";
    let (_, event) = stream::row_as_json(tx, id, reason).step(STEP)?;
    let at_webhook: Value = json!({
        "webhook": webhook,
        "status": state.status(),
        "attempt_count": state.row().map_or(0, |row| row.attempts),
        "last_error": state.row().and_then(|row| row.last_error.as_deref()),
    });
    let detail: String =
        tx.fetch_one("SELECT json_patch(?1, ?2)", (event, at_webhook.to_string()), |row| row.get(0)).step(STEP)?;
    audit::write(tx, actor, &audit_verb("discard", Some(webhook)), id, &detail)
}

/// Permanently deletes failed or pending events, saving each in its own audit entry, and unblocks their aggregates at
/// every webhook.
///
/// With `even_if_stored`, it also deletes events that are or may be in the stream. This frees an ID or version that was
/// taken by mistake.
///
/// # Errors
/// Refuses a blank `reason`.
pub fn discard_everywhere(
    tx: &Transaction<'_>,
    actor: &str,
    ids: &[String],
    reason: &str,
    even_if_stored: bool,
) -> Result<OperationResult> {
    stream::require_reason(reason)?;
    let allowed = would_discard_everywhere(tx, ids, even_if_stored)?;
    let selection = Selection::read(tx, &store::list(tx)?, &allowed.done, |_| Ok(()))?;
    dequeue_everywhere(tx, &selection)?;
    stream::delete_events(tx, actor, &allowed.done, reason)?;
    Ok(allowed)
}

fn dequeue_everywhere(tx: &Transaction<'_>, selection: &Selection) -> Result<()> {
    for event in &selection.events {
        for (webhook, _) in &event.states {
            dequeue(tx, webhook, event)?;
        }
    }
    if !selection.events.is_empty() {
        bump_revision(tx, None)?;
    }
    Ok(())
}

/// Returns what [`discard_everywhere`] would do. Without a stream, no event is in doubt.
pub fn would_discard_everywhere(conn: &Connection, ids: &[String], even_if_stored: bool) -> Result<OperationResult> {
    if !store::is_summarizing(conn)? {
        return stream::would_discard(conn, ids, even_if_stored);
    }
    let selection = Selection::read(conn, &store::list(conn)?, ids, |event| {
        let is_unfinished = event.status != "published" || event.states.iter().any(|(_, state)| state.is_unfinished());
        if is_unfinished || even_if_stored { Ok(()) } else { Err(stream::ALREADY_PUBLISHED.into()) }
    });
    selection.map(Selection::into_result)
}

/// Skips the events that have failed at the stream and are pending at a webhook, and returns the others as done. A
/// failure at one destination is no reason to take an event from another.
pub fn skip_undelivered(conn: &Connection, ids: &[String]) -> Result<OperationResult> {
    let webhooks = store::list(conn)?;
    if webhooks.is_empty() {
        return Ok(OperationResult { done: ids.to_vec(), left: Vec::new() });
    }
    let selection = Selection::read(conn, &webhooks, ids, |event| {
        let pending = event.states.iter().filter(|(_, state)| EventStatus::from(state) == EventStatus::Pending);
        let names = Vec::from_iter(pending.map(|(name, _)| name.as_str()));
        if names.is_empty() || !has_failed_elsewhere(event) {
            return Ok(());
        }
        Err(format!(
            "it is still pending at {}; discard it after its delivery there, or now for every destination with \
             --even-if-undelivered",
            names.join(", ")
        ))
    });
    selection.map(Selection::into_result)
}

/// Returns the names of the webhooks at which each event has failed.
pub fn failed_at(conn: &Connection, ids: &[&str]) -> Result<Vec<Vec<String>>> {
    let webhooks = store::list(conn)?;
    let names = |id: &&str| {
        let event = if webhooks.is_empty() { None } else { selection::read_event(conn, &webhooks, id)? };
        let states = event.into_iter().flat_map(|event| event.states);
        Ok(states.filter(|(_, state)| matches!(state, EventState::Failed(_))).map(|(name, _)| name).collect())
    };
    ids.iter().map(names).collect()
}

/// Pauses one webhook for `duration` milliseconds, or until [`resume`]. Returns the end of the pause, which is
/// [`Millis::MAX`] if it is indefinite.
pub fn pause(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: &str,
    now: Millis,
    duration: Option<Millis>,
) -> Result<Millis> {
    find_webhook(tx, webhook)?;
    let until = duration.map_or(Millis::MAX, |duration| now.saturating_add(duration));
    store::set_pause(tx, webhook, Some(until), None)?;
    let end = if until == Millis::MAX { "resume".into() } else { time::format_stored(until) };
    audit::write(tx, actor, "pause", &format!("webhook {webhook}"), &format!("until {end}"))?;
    Ok(until)
}

/// Ends a webhook's own pause, whether an operator or the endpoint caused it. Returns false if it was not paused.
/// In either case it ends the delay that the endpoint has asked for, if any.
pub fn resume(tx: &Transaction<'_>, actor: &str, webhook: &str, now: Millis) -> Result<bool> {
    let stored = find_webhook(tx, webhook)?;
    resumes::record(tx, webhook)?;
    if !is_paused(&stored, now) {
        return Ok(false);
    }
    store::set_pause(tx, webhook, None, None)?;
    audit::write(tx, actor, "resume", &format!("webhook {webhook}"), &stored.pause_reason.unwrap_or_default())?;
    Ok(true)
}

/// Returns the names of the configured webhooks that have a pause of their own.
pub fn paused(conn: &Connection, now: Millis) -> Result<Vec<String>> {
    let paused = store::list(conn)?.into_iter().filter(|webhook| webhook.is_configured && is_paused(webhook, now));
    Ok(paused.map(|webhook| webhook.name).collect())
}

/// Returns whether a webhook's pause has taken effect, which means that no request is in flight.
pub fn pause_has_taken_effect(conn: &Connection, webhook: &str, now: Millis) -> Result<bool> {
    // There is nothing to wait for if the pause has ended meanwhile.
    let is_sending = |stored: store::StoredWebhook| stored.is_configured && !stored.is_idle && is_paused(&stored, now);
    Ok(!store::get(conn, webhook)?.is_some_and(is_sending) || !lock_file::has_leader(conn))
}

/// Returns whether the webhook has a pause of its own.
pub fn is_paused(webhook: &store::StoredWebhook, now: Millis) -> bool {
    webhook.paused_until.is_some_and(|until| until > now)
}
