//! The write of a webhook: moves its position, records results, and adds rows for what the position skips.
//!
//! Operators change the same rows, so the job never overwrites: it inserts only rows that are absent, and updates only
//! rows that are pending.

use std::collections::{BTreeMap, BTreeSet};

use foldhash::HashSet;
use rusqlite::Transaction;

use crate::webhook::deliveries::{self, Queue};
use crate::webhook::fence::{Control, Fence};
use crate::webhook::read::DueTimes;
use crate::webhook::store::outcomes::{Changes, Entry};
use crate::webhook::{order, store, summary, sweep};
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::{audit, floors, status};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "record the deliveries of a webhook";

/// One transaction of a webhook.
#[derive(Clone, Debug)]
pub struct WriteJob {
    pub fence: Fence,
    pub now: Millis,
    /// The position before and after the job.
    pub from: Seq,
    pub to: Seq,
    /// The events between the two positions that have no result yet.
    pub unfinished: Vec<Unfinished>,
    pub results: Vec<DeliveryResult>,
    /// Events that a read has reported as outdated.
    pub outdated: Vec<Seq>,
    /// Pauses the webhook for this reason.
    pub pause: Option<String>,
    /// Records that the pause of this revision has taken effect.
    pub idle_revision: Option<i64>,
}

/// An event that needs a delivery row when the position passes it.
#[derive(Clone, Debug)]
pub struct Unfinished {
    pub seq: Seq,
    pub key: AggregateKey,
    pub is_scheduled: bool,
}

/// The new state of a delivery.
#[derive(Clone, Debug)]
pub struct DeliveryResult {
    pub seq: Seq,
    pub key: AggregateKey,
    pub outcome: DeliveryUpdate,
}

/// What to record about an event at a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryUpdate {
    /// The event was delivered.
    Finished,
    /// The event does not match the webhook. A new event that does not match needs no result.
    Skipped,
    /// The event is to be read again, unchanged.
    Requeued,
    /// The request failed at `failed_at`. `attempts` is the new total, which grows only if the failure counts.
    Retry { attempts: u32, reason: String, failed_at: Millis, due_at: Millis },
    /// The event waits for an operator, and so do its successors if it `blocks`.
    Failed { attempts: u32, reason: String, blocks: bool },
}

/// The result of a [`WriteJob`].
#[derive(Clone, Debug)]
pub struct WriteOutput {
    pub control: Control,
    pub next_due: DueTimes,
    /// The number of events whose summary status became `published`.
    pub published: usize,
    /// Set if a trigger or constraint of the application rejected a summary status. The deliveries were recorded all
    /// the same, and the next sweep tries again.
    pub rejected: Option<StoreError>,
}

impl WriteJob {
    pub fn run(&self, tx: &Transaction<'_>) -> Result<Fenced<WriteOutput>> {
        let webhook = &*self.fence.webhook;
        self.fence.run(tx, |control| {
            if !store::advance(tx, webhook, self.from, self.to)? {
                return Ok(Fenced::Lost);
            }
            self.write_deliveries(tx)?;
            let delivered = self.results.iter().filter(|result| result.outcome == DeliveryUpdate::Finished);
            floors::end_passed(tx, delivered.map(|result| result.seq))?;
            if let Some(reason) = &self.pause {
                store::set_pause(tx, webhook, Some(Millis::MAX), Some(reason))?;
                audit::write(tx, "outboxd", "pause", &format!("webhook {webhook}"), reason)?;
            }
            if let Some(revision) = self.idle_revision {
                store::mark_idle(tx, webhook, revision)?;
            }
            let mut output = WriteOutput {
                control: self.fence.control(tx)?.unwrap_or(control),
                next_due: DueTimes::read(tx, webhook)?,
                published: 0,
                rejected: None,
            };
            if store::is_summarizing(tx)? {
                self.summarize(tx, &mut output)?;
            }
            Ok(Fenced::Applied(output))
        })
    }

    fn write_deliveries(&self, tx: &Transaction<'_>) -> Result<()> {
        const PASS_DISCARDED: &str = "DELETE FROM outboxd_webhook_deliveries
            WHERE webhook = ?1 AND seq > ?2 AND seq <= ?3 AND state = 'discarded' RETURNING seq";
        let webhook = &*self.fence.webhook;
        let mut changed_queues = HashSet::default();
        for Unfinished { seq, key, is_scheduled } in &self.unfinished {
            // The event may have been rescheduled or deleted since it was read, and the sweep has found no row for it.
            let facts = if *is_scheduled { sweep::event_facts(tx, *seq, self.now)? } else { None };
            deliveries::insert(tx, Queue { webhook, key }, *seq, facts.and_then(|facts| facts.scheduled_at))?;
            changed_queues.insert(key);
        }
        for result in self.results.iter().filter(|result| self.has_row(result)) {
            if result.seq > self.from {
                deliveries::insert(tx, Queue { webhook, key: &result.key }, result.seq, None)?;
            }
            self.write_result(tx, result)?;
            changed_queues.insert(&result.key);
        }
        let discarded = tx.fetch_all(PASS_DISCARDED, (webhook, self.from, self.to), |row| row.get(0)).step(STEP)?;
        self.outcomes(discarded).write(tx, webhook)?;
        for key in changed_queues {
            deliveries::promote(tx, Queue { webhook, key })?;
        }
        order::on_advanced(tx, webhook, self.to)?;
        self.outdated.iter().try_for_each(|seq| sweep::repair(tx, webhook, *seq, self.now))
    }

    /// An event that the position passes without a result or a row was filtered. A discard has recorded itself, but a
    /// request that was in flight may have succeeded since.
    fn outcomes(&self, discarded: Vec<Seq>) -> Changes {
        let finished = self.results.iter().filter_map(|result| match result.outcome {
            DeliveryUpdate::Finished => Some((result.seq, Some(Entry::delivered(self.now)))),
            DeliveryUpdate::Skipped => Some((result.seq, Some(Entry::filtered(self.now)))),
            DeliveryUpdate::Requeued | DeliveryUpdate::Retry { .. } | DeliveryUpdate::Failed { .. } => None,
        });
        let mut named = BTreeMap::from_iter(finished);
        for seq in discarded {
            named.entry(seq).or_insert(None);
        }
        let with_new_row = self.results.iter().filter(|result| result.seq > self.from && self.has_row(result));
        let attempted = with_new_row.map(|result| result.seq);
        for seq in self.unfinished.iter().map(|event| event.seq).chain(attempted) {
            named.entry(seq).or_insert(Some(Entry::NONE));
        }
        Changes { passed: Some((self.from.saturating_add(1)..=self.to, Entry::filtered(self.now))), named }
    }

    /// Returns false in the usual case, in which an event is finished before the position reaches it.
    fn has_row(&self, result: &DeliveryResult) -> bool {
        result.seq <= self.from || !matches!(result.outcome, DeliveryUpdate::Finished | DeliveryUpdate::Skipped)
    }

    fn write_result(&self, tx: &Transaction<'_>, result: &DeliveryResult) -> Result<()> {
        const UPDATE: &str = "UPDATE outboxd_webhook_deliveries
            SET state = ?3, blocks = ?4, due_at = ?5, attempts = ?6, last_error = ?7, last_error_at = ?8
            WHERE webhook = ?1 AND seq = ?2 AND state = 'pending'";
        let webhook = &*self.fence.webhook;
        let seq = result.seq;
        let values = match &result.outcome {
            DeliveryUpdate::Requeued => return Ok(()),
            DeliveryUpdate::Retry { attempts, reason, failed_at, due_at } => {
                (webhook, seq, "pending", true, Some(*due_at), attempts, reason, *failed_at)
            }
            // An event that was deleted in the meantime must not block its aggregate.
            DeliveryUpdate::Failed { attempts, reason, blocks } if sweep::event_facts(tx, seq, self.now)?.is_some() => {
                (webhook, seq, "failed", *blocks, None, attempts, reason, self.now)
            }
            DeliveryUpdate::Finished | DeliveryUpdate::Skipped | DeliveryUpdate::Failed { .. } => {
                return deliveries::delete(tx, webhook, seq).map(drop);
            }
        };
        tx.execute_cached(UPDATE, values).map(drop).step(STEP)
    }

    fn summarize(&self, tx: &Transaction<'_>, output: &mut WriteOutput) -> Result<()> {
        // A rejected statement changes nothing. RAISE(ROLLBACK) also ends the transaction, which fails the job.
        let is_rejection = |error: &StoreError| error.is_row_rejection() && !tx.is_autocommit();
        let changed = self.results.iter().filter(|result| self.has_row(result)).map(|result| result.seq);
        let mut seqs: BTreeSet<Seq> = changed.chain(self.outdated.iter().copied()).collect();
        match status::publish_delivered(tx, self.from, self.to, self.now) {
            Ok(published) => output.published = published,
            Err(error) if is_rejection(&error) => seqs.extend(summary::pending_between(tx, self.from, self.to)?),
            Err(error) => return Err(error),
        }
        seqs.extend(summary::failed_between(tx, self.from, self.to)?);
        for seq in seqs {
            match summary::update(tx, seq, self.now) {
                Ok(is_published) => output.published += usize::from(is_published),
                Err(error) if is_rejection(&error) => output.rejected = Some(error),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
