//! The check that precedes every read and write of a webhook.

use std::sync::Arc;

use rusqlite::Connection;

use crate::webhook::store;
use outboxd_event::{Millis, Seq};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{self, Epoch, Fenced};
use outboxd_store::outbox::pause;
use outboxd_store::schema::webhooks::resumes;
use outboxd_store::sqlite::error::Result;

/// Identifies a webhook, the leader that delivers to it, and the outbox that the leader has read from.
#[derive(Clone, Debug)]
pub struct Fence {
    pub webhook: Arc<str>,
    pub epoch: Epoch,
    pub generation: OutboxGeneration,
}

/// The stored state of a webhook that the leader must follow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Control {
    pub position: Seq,
    /// Grows when an operator changes the deliveries or a pause.
    pub revision: i64,
    /// Changes when an operator resumes the webhook, whether or not it was paused.
    pub resumes: i64,
    /// The end of the webhook's own pause, or [`Millis::MAX`] while all publishing is paused.
    pub paused_until: Option<Millis>,
    /// Whether the leader has recorded that the pause has taken effect.
    pub is_idle: bool,
}

impl Fence {
    /// Runs `job` in the same transaction as the check. Returns [`Fenced::Lost`] if another daemon is the leader, or
    /// the outbox was migrated, emptied or restored.
    pub(super) fn run<T>(
        &self,
        conn: &Connection,
        job: impl FnOnce(Control) -> Result<Fenced<T>>,
    ) -> Result<Fenced<T>> {
        self.generation.fence(conn, || {
            let control = if lease::is_current_epoch(conn, self.epoch)? { self.control(conn)? } else { None };
            control.map_or(Ok(Fenced::Lost), job)
        })
    }

    pub(super) fn control(&self, conn: &Connection) -> Result<Option<Control>> {
        // A running webhook is starting again if its deliveries were lost. The next takeover queues them.
        let stored = store::get(conn, &self.webhook)?.filter(|stored| !stored.is_starting);
        let Some(stored) = stored else { return Ok(None) };
        let paused_until = if pause::is_paused(conn)? { Some(Millis::MAX) } else { stored.paused_until };
        Ok(Some(Control {
            position: stored.position,
            revision: stored.revision,
            resumes: resumes::count(conn, &self.webhook)?,
            paused_until,
            is_idle: stored.is_idle,
        }))
    }
}
