//! The rows of `outboxd_webhooks`: registration, positions and pauses.

pub mod outcomes;
mod pages;
pub mod renames;
mod start;

use std::sync::Arc;

use rusqlite::{Connection, Row, Transaction};

use crate::webhook::settings::{UrlDigest, WebhookSettings, matches_event_type};
use outboxd_event::{Millis, Seq};
use outboxd_store::outbox::generation::highest_seq;
use outboxd_store::outbox::status;
use outboxd_store::schema::{meta, webhooks};
use outboxd_store::sqlite::error::{Result, Step, UnreadableRecord};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;
use outboxd_store::suggest;

/// A row of `outboxd_webhooks`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredWebhook {
    pub name: String,
    /// Every event up to this `seq` is finished or has a delivery row.
    pub position: Seq,
    /// The patterns that the webhook was last registered with. The sender uses those of the configuration.
    pub event_types: Result<Vec<String>, Box<UnreadableRecord>>,
    /// False if the leader's configuration no longer has this webhook.
    pub is_configured: bool,
    /// The end of the webhook's own pause, which is [`Millis::MAX`] if it is indefinite.
    pub paused_until: Option<Millis>,
    /// Set if the endpoint caused the pause.
    pub pause_reason: Option<String>,
    /// Grows with every change by an operator.
    pub revision: i64,
    /// Whether the leader has seen this revision, is paused and has no request in flight.
    pub is_idle: bool,
    /// Whether [`register`] has yet to queue some of the events that were pending when it was added, or to move some from
    /// its old name. It must not send.
    pub is_starting: bool,
}

impl StoredWebhook {
    /// Returns false if the webhook is known not to take events of this type. With unreadable event types, no event is
    /// passed over or counted as done, and the operators' commands on its events are refused.
    pub fn may_take(&self, event_type: &str) -> bool {
        self.event_types.as_ref().map_or(true, |patterns| matches_event_type(patterns, event_type))
    }
}

const COLUMNS: &str = "name, position, event_types, configured, paused_until, pause_reason, revision,
    idle_revision IS revision, EXISTS (SELECT 1 FROM outboxd_meta WHERE key = ?1 || name)";

fn read_webhook(row: &Row<'_>) -> rusqlite::Result<StoredWebhook> {
    let name: String = row.get(0)?;
    let unreadable = |error: serde_json::Error| {
        let remove = suggest!(WebhookRemove, &name);
        Box::new(UnreadableRecord {
            record: format!("the list of event types of webhook {name}"),
            why: error.to_string(),
            remedy: format!("restart the daemon with this webhook in its configuration, or run `{remove}`"),
        })
    };
    let event_types = serde_json::from_str(&text(row, 2)?).map_err(unreadable);
    Ok(StoredWebhook {
        name,
        position: row.get(1)?,
        event_types,
        is_configured: row.get(3)?,
        paused_until: row.get(4)?,
        pause_reason: row.get(5)?,
        revision: row.get(6)?,
        is_idle: row.get(7)?,
        is_starting: row.get(8)?,
    })
}

/// Returns all webhooks by name, or none if the tables do not exist.
pub fn list(conn: &Connection) -> Result<Vec<StoredWebhook>> {
    if !webhooks::exist(conn)? {
        return Ok(Vec::new());
    }
    conn.fetch_all(
        &format!("SELECT {COLUMNS} FROM outboxd_webhooks ORDER BY name"),
        [meta::WEBHOOK_START.prefix()],
        read_webhook,
    )
    .step("read the webhooks")
}

/// Returns one webhook. The tables must exist.
pub fn get(conn: &Connection, name: &str) -> Result<Option<StoredWebhook>> {
    let sql = format!("SELECT {COLUMNS} FROM outboxd_webhooks WHERE name = ?2");
    conn.fetch_optional(&sql, [meta::WEBHOOK_START.prefix(), name], read_webhook).step("read a webhook")
}

/// Returns whether the last leader had no stream, so that `outbox_events.status` summarizes the webhooks.
pub fn is_summarizing(conn: &Connection) -> Result<bool> {
    meta::WEBHOOKS_ONLY.exists(conn)
}

/// Records the leader's webhooks, and returns whether a table had to be created.
///
/// A new webhook is owed the pending events and all later ones. The call must be repeated in another transaction while
/// one [is starting](StoredWebhook::is_starting). A webhook that is no longer configured keeps its position and rows,
/// unless it was [renamed](renames).
pub fn register(tx: &Transaction<'_>, configured: &[Arc<WebhookSettings>], has_stream: bool) -> Result<bool> {
    const UPDATE: &str = "UPDATE outboxd_webhooks SET event_types = ?2, configured = 1 WHERE name = ?1";
    const STEP: &str = "register the webhooks";
    if configured.is_empty() && !webhooks::exist(tx)? {
        return Ok(false);
    }
    let has_new_table = webhooks::create(tx)?;
    set_summarizing(tx, !has_stream)?;
    rewind_after_reset(tx)?;
    follow_renames(tx, configured)?;
    tx.execute("UPDATE outboxd_webhooks SET configured = 0, idle_revision = NULL", []).step(STEP)?;
    for webhook in configured {
        let event_types = serde_json::Value::from(webhook.event_types.clone()).to_string();
        if tx.execute_cached(UPDATE, (&webhook.name, &event_types)).step(STEP)? == 0 {
            start::insert(tx, &webhook.name, &event_types)?;
        }
        if let Some(UrlDigest(digest)) = &webhook.url_digest {
            meta::WEBHOOK_URL.of(&webhook.name).set(tx, digest)?;
        }
    }
    webhooks::protect_backlog(tx)?;
    for webhook in list(tx)?.iter().filter(|webhook| webhook.is_configured && webhook.is_starting) {
        if !meta::WEBHOOK_RENAMED.of(&webhook.name).exists(tx)? {
            start::step(tx, webhook)?;
        }
    }
    Ok(has_new_table)
}

/// Begins the renames that the configuration implies, and continues the unfinished ones.
fn follow_renames(tx: &Transaction<'_>, configured: &[Arc<WebhookSettings>]) -> Result<()> {
    let is_configured = |name: &str| configured.iter().any(|webhook| webhook.name == name);
    // If the names have changed again, the next change applies to the whole backlog.
    for rename in renames::unfinished(tx)? {
        if is_configured(&rename.old) || !is_configured(&rename.new) {
            renames::finish(tx, &rename)?;
        }
    }
    for rename in renames::find(tx, configured)? {
        renames::begin(tx, &rename)?;
    }
    for rename in renames::unfinished(tx)? {
        renames::step(tx, &rename)?;
    }
    Ok(())
}

/// Deletes the row of a webhook that has no deliveries left.
pub(super) fn delete(tx: &Transaction<'_>, name: &str) -> Result<()> {
    tx.execute("DELETE FROM outboxd_webhooks WHERE name = ?1", [name]).step("remove the webhook")?;
    meta::WEBHOOK_RESUMES.of(name).delete(tx)?;
    meta::WEBHOOK_URL.of(name).delete(tx)?;
    meta::WEBHOOK_RENAMED.of(name).delete(tx)?;
    meta::WEBHOOK_FORMER_NAMES.of(name).delete(tx)?;
    outcomes::delete(tx, name)?;
    meta::WEBHOOK_START.of(name).delete(tx)
}

/// Records whether the status summarizes the webhooks. When a stream is added, events that have only failed at a
/// webhook become pending, so that they do not block their aggregates in the stream.
fn set_summarizing(tx: &Transaction<'_>, summarizing: bool) -> Result<()> {
    if summarizing {
        return meta::WEBHOOKS_ONLY.set(tx);
    }
    if meta::WEBHOOKS_ONLY.delete_if_exists(tx)? {
        status::retry_summaries(tx)?;
    }
    Ok(())
}

/// Restarts the webhooks whose position refers to an earlier outbox. A test suite may empty `outbox_events` and reset
/// its sequence, and new events would then be skipped.
fn rewind_after_reset(tx: &Transaction<'_>) -> Result<()> {
    const REWIND: &str = "UPDATE outboxd_webhooks SET position = 0, position_event_id = NULL
        WHERE position > ?1
            OR EXISTS (SELECT 1 FROM outbox_events WHERE seq = position AND event_id IS NOT position_event_id)
        RETURNING name";
    const STEP: &str = "check the positions of the webhooks";
    let rewound: Vec<String> = tx.fetch_all(REWIND, [highest_seq(tx)?], |row| row.get(0)).step(STEP)?;
    for name in rewound {
        tx.execute("DELETE FROM outboxd_webhook_deliveries WHERE webhook = ?1", [&name]).step(STEP)?;
        outcomes::delete(tx, &name)?;
    }
    Ok(())
}

/// Moves a webhook's position. Returns false, and changes nothing, if it is not at `from`.
pub fn advance(tx: &Transaction<'_>, name: &str, from: Seq, to: Seq) -> Result<bool> {
    const SQL: &str = "UPDATE outboxd_webhooks
        SET position = ?3, position_event_id = (SELECT event_id FROM outbox_events WHERE seq = ?3)
        WHERE name = ?1 AND position = ?2";
    Ok(tx.execute_cached(SQL, (name, from, to)).step("move the position of a webhook")? == 1)
}

/// Pauses a webhook until the given time, or resumes it.
pub fn set_pause(tx: &Transaction<'_>, name: &str, until: Option<Millis>, reason: Option<&str>) -> Result<()> {
    const SQL: &str =
        "UPDATE outboxd_webhooks SET paused_until = ?2, pause_reason = ?3, revision = revision + 1 WHERE name = ?1";
    tx.execute_cached(SQL, (name, until, reason)).map(drop).step("pause or resume a webhook")
}

/// Records that the leader has stopped sending because of a pause that it saw at `revision`.
pub fn mark_idle(tx: &Transaction<'_>, name: &str, revision: i64) -> Result<()> {
    tx.execute_cached("UPDATE outboxd_webhooks SET idle_revision = ?2 WHERE name = ?1", (name, revision))
        .map(drop)
        .step("record that a webhook is idle")
}
