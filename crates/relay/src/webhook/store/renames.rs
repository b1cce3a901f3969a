//! Hands the progress of a renamed webhook over to its new name.
//!
//! One registration renames a webhook if all of these hold:
//!
//! - The old name was configured until now, and is gone.
//! - The database does not know the new name.
//! - Both have the same URL, and an event type in common. Webhooks that share a URL usually differ in their types.
//!   A backup or a tenant's file can have missed several changes, so a known former name counts too.
//! - Neither of them has a second such counterpart, because the wrong filter would drop a backlog.
//!
//! A webhook may have a million deliveries, so every registration moves only some. Until the last one has moved, both
//! names have a row with the same position, so that no event is deleted, and the new webhook is starting.

use std::sync::Arc;

use rusqlite::{Connection, Transaction};

use super::{StoredWebhook, outcomes};
use crate::webhook::deliveries;
use crate::webhook::settings::{UrlDigest, WebhookSettings, matches_event_type};
use outboxd_store::outbox::audit;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};

/// The number of deliveries, or of pages of outcomes, that one transaction moves.
const ROWS_PER_STEP: u32 = 500;

/// A change of a webhook's name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rename {
    pub old: String,
    pub new: String,
}

/// Returns whether two webhooks are alike enough to be one webhook under two names.
pub fn is_same_receiver(one: &WebhookSettings, other: &WebhookSettings) -> bool {
    if other.former_names.contains(&one.name) {
        return true;
    }
    let covers_any = |patterns: &[String], others: &[String]| others.iter().any(|it| matches_event_type(patterns, it));
    let has_same_url = one.url_digest.is_some() && one.url_digest == other.url_digest;
    has_same_url
        && (covers_any(&one.event_types, &other.event_types) || covers_any(&other.event_types, &one.event_types))
}

/// Returns which of the webhooks that one change has `removed` continue as which of those that it has `added`.
pub fn pair(removed: &[Arc<WebhookSettings>], added: &[Arc<WebhookSettings>]) -> Vec<Rename> {
    let mut candidates = Vec::new();
    for old in removed {
        let successors = added.iter().filter(|new| is_same_receiver(old, new));
        candidates.extend(successors.map(|new| Rename { old: old.name.clone(), new: new.name.clone() }));
    }
    let is_unique = |rename: &&Rename| {
        candidates.iter().filter(|other| other.old == rename.old || other.new == rename.new).count() == 1
    };
    candidates.iter().filter(is_unique).cloned().collect()
}

/// Returns the renames that lead from the recorded webhooks to the `configured` ones.
pub(super) fn find(conn: &Connection, configured: &[Arc<WebhookSettings>]) -> Result<Vec<Rename>> {
    let known = super::list(conn)?;
    let mut removed = Vec::new();
    for old in known.iter().filter(|old| old.is_configured && configured.iter().all(|new| new.name != old.name)) {
        removed.extend(recorded_settings(conn, old)?.map(Arc::new));
    }
    let mut added = configured.to_vec();
    added.retain(|new| known.iter().all(|old| old.name != new.name));
    Ok(pair(&removed, &added))
}

/// Returns the settings that a registration has recorded, or `None` if the event types are unreadable.
pub fn recorded_settings(conn: &Connection, webhook: &StoredWebhook) -> Result<Option<WebhookSettings>> {
    let Ok(event_types) = webhook.event_types.clone() else { return Ok(None) };
    let url_digest = url_digest(conn, &webhook.name)?;
    let former_names = former_names(conn, &webhook.name)?;
    Ok(Some(WebhookSettings { url_digest, former_names, event_types, ..WebhookSettings::new(&webhook.name) }))
}

fn former_names(conn: &Connection, webhook: &str) -> Result<Vec<String>> {
    let names = meta::WEBHOOK_FORMER_NAMES.of(webhook).get(conn)?.unwrap_or_default();
    Ok(names.split_whitespace().map(String::from).collect())
}

/// Returns the digest of the URL that a webhook was last registered with. Earlier releases did not record it.
pub fn url_digest(conn: &Connection, webhook: &str) -> Result<Option<UrlDigest>> {
    Ok(meta::WEBHOOK_URL.of(webhook).get(conn)?.map(UrlDigest))
}

/// Returns the renames whose rows have not all moved yet.
pub fn unfinished(conn: &Connection) -> Result<Vec<Rename>> {
    let mut renames = Vec::new();
    for new in meta::WEBHOOK_RENAMED.list(conn)? {
        let old = meta::WEBHOOK_RENAMED.of(&new).get(conn)?;
        renames.extend(old.map(|old| Rename { old, new }));
    }
    Ok(renames)
}

/// Adds the row of the new name, with the position and the pause of the old one.
pub(super) fn begin(tx: &Transaction<'_>, Rename { old, new }: &Rename) -> Result<()> {
    const COPY: &str =
        "INSERT INTO outboxd_webhooks (name, position, position_event_id, event_types, paused_until, pause_reason)
        SELECT ?2, position, position_event_id, event_types, paused_until, pause_reason
        FROM outboxd_webhooks WHERE name = ?1";
    tx.execute(COPY, [old, new]).step("rename a webhook")?;
    let unqueued_until = meta::WEBHOOK_START.of(old).get(tx)?.unwrap_or(0);
    meta::WEBHOOK_START.of(new).set(tx, unqueued_until)?;
    meta::WEBHOOK_RENAMED.of(new).set(tx, old)?;
    let mut names = former_names(tx, old)?;
    names.push(old.clone());
    meta::WEBHOOK_FORMER_NAMES.of(new).set(tx, &names.join(" "))?;
    audit::write(tx, "outboxd", "webhook rename", old, &format!("continues as {new}"))
}

/// Moves the next rows, and returns whether the rename is finished.
pub(super) fn step(tx: &Transaction<'_>, Rename { old, new }: &Rename) -> Result<bool> {
    let is_finished =
        deliveries::transfer(tx, old, new, ROWS_PER_STEP)? && outcomes::transfer(tx, old, new, ROWS_PER_STEP)?;
    if is_finished {
        super::delete(tx, old)?;
        meta::WEBHOOK_RENAMED.of(new).delete(tx)?;
    }
    Ok(is_finished)
}

/// Moves all remaining rows in this transaction.
pub fn finish(tx: &Transaction<'_>, rename: &Rename) -> Result<()> {
    while !step(tx, rename)? {}
    Ok(())
}
