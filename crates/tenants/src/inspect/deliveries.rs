//! Finds the work of the webhooks: their registration, new events, due deliveries and rows that a sweep would repair.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use rusqlite::Connection;

use super::{DueWork, InspectSettings, Inspector, add_task, insert_count};
use crate::types::{FileState, Task};
use outboxd_event::{Millis, limits};
use outboxd_relay::webhook::store::{self, StoredWebhook, renames};
use outboxd_relay::webhook::sweep::{self, SweepCursor};
use outboxd_store::outbox::generation;
use outboxd_store::schema::{meta, webhooks};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "look for due deliveries";

/// The most pages of a sweep that one inspection reads.
const SWEEP_PAGES: usize = 3;

/// What earlier inspections have established about the webhooks of a file.
#[derive(Clone, Debug, Default)]
pub(super) struct WebhookChecks {
    /// The hash of the settings that the file was last seen to have registered.
    registered: Option<u64>,
    /// The sweeps that are too long for one inspection.
    sweeps: Vec<LongSweep>,
}

#[derive(Clone, Debug)]
struct LongSweep {
    webhook: String,
    /// The number of modified events when it began.
    modifications: i64,
    /// `None` if it has finished.
    next: Option<SweepCursor>,
}

impl Inspector<'_> {
    pub(super) fn find_deliveries(&mut self, conn: &Connection, state: &mut FileState, is_paused: bool) -> Result<()> {
        let settings = self.settings;
        let checks = &mut self.cache.webhooks;
        let now = self.now;
        if !settings.has_stream && settings.webhooks.is_empty() {
            return Ok(());
        }
        let has_tables = webhooks::exist_unless_dropped(conn)?;
        let stored = if has_tables { store::list(conn)? } else { Vec::new() };
        let is_summary_current = !has_tables || store::is_summarizing(conn)? != settings.has_stream;
        // Once is enough. Two daemons with different webhooks would otherwise take turns at registering them.
        let hash = Some(hash_registration(settings));
        let is_known = checks.registered == hash;
        if !is_known && is_summary_current && is_registered(settings, &stored) && has_records(conn, settings, &stored)?
        {
            checks.registered = hash;
        } else if !is_known {
            add_task(state, Task::Housekeeping, Some(0), now);
        }
        if is_paused {
            return Ok(());
        }
        for name in settings.webhooks.iter().map(|webhook| webhook.name.as_str()) {
            let due_at = match stored.iter().find(|stored| stored.name == name) {
                Some(stored) if stored.paused_until == Some(Millis::MAX) => None,
                Some(stored) => {
                    let work = checks.find_due(conn, stored, state, now)?;
                    let resumes_at = stored.paused_until.unwrap_or(0);
                    state.has_backlog |= work.has_backlog && resumes_at <= now;
                    work.due_at.map(|at| at.max(resumes_at))
                }
                // It will start with the pending events.
                None => generation::has_pending(conn)?.then_some(0),
            };
            add_task(state, Task::Deliver(name.into()), due_at, now);
        }
        Ok(())
    }
}

fn is_registered(settings: &InspectSettings, stored: &[StoredWebhook]) -> bool {
    let configured = || stored.iter().filter(|stored| stored.is_configured);
    configured().count() == settings.webhooks.len()
        && settings.webhooks.iter().all(|webhook| {
            configured()
                .any(|stored| stored.name == webhook.name && stored.event_types.as_ref() == Ok(&webhook.event_types))
        })
}

/// Returns whether the file has what a registration records besides the rows of its webhooks.
fn has_records(conn: &Connection, settings: &InspectSettings, stored: &[StoredWebhook]) -> Result<bool> {
    for webhook in settings.webhooks.iter().filter(|webhook| webhook.url_digest.is_some()) {
        if renames::url_digest(conn, &webhook.name)? != webhook.url_digest {
            return Ok(false);
        }
    }
    Ok(stored.is_empty() || meta::WEBHOOK_TRIGGER.exists(conn)? && renames::unfinished(conn)?.is_empty())
}

fn hash_registration(settings: &InspectSettings) -> u64 {
    let webhooks = Vec::from_iter(
        settings.webhooks.iter().map(|webhook| (&webhook.name, &webhook.event_types, &webhook.url_digest)),
    );
    BuildHasherDefault::<DefaultHasher>::default().hash_one((settings.has_stream, webhooks))
}

impl WebhookChecks {
    fn find_due(
        &mut self,
        conn: &Connection,
        webhook: &StoredWebhook,
        state: &FileState,
        now: Millis,
    ) -> Result<DueWork> {
        // The last column is true if the position refers to an outbox that has been reset since.
        const SQL: &str = "SELECT (SELECT count(*) FROM (SELECT 1 FROM outbox_events WHERE seq > w.position LIMIT ?2)),
                (SELECT count(*) FROM (SELECT 1 FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_queue
                    WHERE webhook = ?1 AND blocks = 1 LIMIT ?2)),
                (SELECT min(due_at) FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due
                    WHERE webhook = ?1 AND due_at IS NOT NULL),
                EXISTS (SELECT 1 FROM outbox_events WHERE seq = w.position AND event_id IS NOT w.position_event_id)
            FROM outboxd_webhooks w WHERE name = ?1";
        let backlog = limits::TENANT_BACKLOG as i64;
        let (unread, queued, due_at, was_reset): (i64, i64, Option<Millis>, bool) =
            conn.fetch_one(SQL, (&webhook.name, backlog + 1), |row| row.try_into()).step(STEP)?;
        let has_due_row = due_at.is_some_and(|at| at <= now);
        let is_due = unread > 0
            || has_due_row
            || was_reset
            || webhook.is_starting
            || webhook.position > state.last_seq
            || self.needs_sweep(conn, &webhook.name, now)?;
        let has_backlog = unread + if has_due_row { queued } else { 0 } > backlog;
        Ok(DueWork { due_at: if is_due { Some(0) } else { due_at }, has_backlog })
    }

    /// Returns whether the application may have reset, rescheduled or deleted an event that the position has passed.
    fn needs_sweep(&mut self, conn: &Connection, webhook: &str, now: Millis) -> Result<bool> {
        let modifications = insert_count(conn, "outboxd_touched")?;
        let earlier = self.sweeps.extract_if(.., |sweep| sweep.webhook == webhook).last();
        let earlier = earlier.filter(|sweep| sweep.modifications == modifications).map(|sweep| sweep.next);
        let mut next = earlier.flatten().or(Some(SweepCursor::START));
        let mut outdated = Vec::new();
        for _ in 0..SWEEP_PAGES {
            let Some(cursor) = next else { break };
            let following = sweep::scan(conn, webhook, cursor, now, &mut outdated)?;
            if !outdated.is_empty() {
                break;
            }
            next = following;
        }
        // The first pages are read in any case, because no trigger counts the deletion of a published event.
        if earlier == Some(None) && outdated.is_empty() {
            next = None;
        }
        if next.is_some() || earlier.is_some() {
            self.sweeps.push(LongSweep { webhook: webhook.into(), modifications, next });
        }
        Ok(next.is_some())
    }
}
