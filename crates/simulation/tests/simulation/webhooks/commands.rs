//! What the application, operators, retention and the stream do to the database.

use outboxd_admin::maintenance::retention::{self, RetentionClass};
use outboxd_event::{Millis, Seq, time};
use outboxd_relay::webhook::removal::{self, RemovalStep};
use outboxd_relay::webhook::{operations, store};
use outboxd_store::outbox::operations::OperationResult;
use outboxd_store::outbox::pause;
use outboxd_store::sqlite::error::Result;
use rusqlite::{Params, Transaction};

use super::plan::{EventType, PlannedEvent, WEBHOOKS};
use super::simulator::{SimEvent, Simulator};

const OPERATOR: &str = "operator";

fn execute(tx: &Transaction<'_>, sql: &str, params: impl Params) -> Result<usize> {
    Ok(tx.prepare_cached(sql)?.execute(params)?)
}

fn event_ids(seqs: &[Seq]) -> Vec<String> {
    seqs.iter().map(|seq| format!("e{seq}")).collect()
}

fn changed_seqs(result: &OperationResult) -> Vec<Seq> {
    result.done.iter().map(|id| id[1..].parse().expect("an ID of the simulation")).collect()
}

impl Simulator {
    /// Runs an application transaction that inserts events. It is not synced.
    pub(crate) fn commit(&mut self, events: &[PlannedEvent]) {
        const SQL: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
                event_type, schema_version, payload_json, created_at, available_at)
            VALUES ('e' || ?1, 'order', ?2, ?1, ?3, 1, json_object('seq', ?1), ?4, ?5)";
        let now = self.system_time();
        let first = self.oracle.events.len() as Seq + 1;
        let insert = |tx: &Transaction<'_>| {
            events.iter().zip(first..).try_for_each(|(event, seq)| {
                let [created, due] = [now, now + event.delay.unwrap_or(0)].map(time::format_stored);
                execute(tx, SQL, (seq, event.aggregate.to_string(), event.event_type.name(), created, due)).map(drop)
            })
        };
        self.database.write(insert).expect("the application can write");
        for (event, seq) in events.iter().zip(first..) {
            self.log(|| format!("committed {seq}: {event:?}"));
            self.oracle.on_commit(*event, event.delay.map(|delay| now + delay));
        }
        self.notify_commit(None);
        if self.configuration.has_stream {
            let delay = self.rng.pick(&[1, 1, 2_000]);
            self.schedule(delay, SimEvent::Publish);
        }
    }

    /// Marks the events that are due as a publisher does.
    pub(crate) fn publish_to_stream(&mut self) {
        const SQL: &str = "UPDATE outbox_events SET status = 'published', published_at = ?1, stream = 'EVENTS',
            stream_seq = seq, attempt_count = attempt_count + 1 WHERE status = 'pending' AND available_at <= ?1";
        if self.configuration.has_stream {
            let now = time::format_stored(self.system_time());
            self.database.write(|tx| execute(tx, SQL, [now])).expect("the stream records its results");
        }
    }

    /// Postpones an event as a publisher does after a rejection. For a webhook, that is not a schedule.
    pub(crate) fn retry_in_stream(&mut self, seq: Seq, delay: Millis) {
        const SQL: &str = "UPDATE outbox_events SET attempt_count = attempt_count + 1, available_at = ?3,
            failing_since = 1 WHERE seq = ?1 AND status = 'pending' AND available_at <= ?2";
        if self.configuration.has_stream {
            self.transact(|tx, now| {
                // No publisher runs until a leader has recorded that there is a stream.
                if store::is_summarizing(tx)? {
                    return Ok(0);
                }
                execute(tx, SQL, (seq, time::format_stored(now), time::format_stored(now + delay)))
            });
        }
    }

    /// Undoes [`Self::retry_in_stream`]. Without a stream, a webhook may wait for that time, which is minutes at most.
    pub(crate) fn end_stream_backoffs(&mut self) {
        const SQL: &str = "UPDATE outbox_events SET available_at = created_at WHERE failing_since IS NOT NULL";
        self.transact(|tx, _| execute(tx, SQL, []));
    }

    /// Returns false if the event is no longer waiting for its first attempt.
    pub(crate) fn reschedule(&mut self, seq: Seq, delay: Millis) -> bool {
        const SQL: &str =
            "UPDATE outbox_events SET available_at = ?2 WHERE seq = ?1 AND status = 'pending' AND attempt_count = 0";
        // An event whose time is not after its creation is not scheduled, even if the clock has been set back since.
        const IS_SCHEDULED: &str = "SELECT 1 FROM outbox_events WHERE seq = ?1 AND available_at > created_at";
        let at = self.system_time() + delay;
        let is_changed = self.transact(|tx, _| execute(tx, SQL, (seq, time::format_stored(at)))) > 0;
        if is_changed {
            self.log(|| format!("rescheduled {seq} for {delay} ms from now"));
            let is_scheduled = self.database.conn().prepare_cached(IS_SCHEDULED).and_then(|mut s| s.exists([seq]));
            self.oracle.on_reschedule(seq, if is_scheduled.expect("the outbox") { at } else { 0 });
        }
        is_changed
    }

    pub(crate) fn change_schema(&mut self) {
        self.transact(|tx, _| Ok(tx.execute_batch("CREATE TABLE migration (id); DROP TABLE migration")?));
    }

    pub(crate) fn cancel(&mut self, seq: Seq) {
        const SQL: &str = "DELETE FROM outbox_events WHERE seq = ?1 AND status <> 'published'";
        if self.transact(|tx, _| execute(tx, SQL, [seq])) > 0 {
            self.log(|| format!("deleted {seq}"));
            self.oracle.on_delete(seq);
        }
    }

    /// Asks for a retry or a replay with plain SQL.
    pub(crate) fn reset_status(&mut self, seq: Seq) {
        const SQL: &str = "UPDATE outbox_events SET status = 'pending', attempt_count = 0
            WHERE seq = ?1 AND status <> 'pending' AND stream_seq IS NULL";
        if !self.configuration.has_stream && self.transact(|tx, _| execute(tx, SQL, [seq])) > 0 {
            self.log(|| format!("set {seq} to pending"));
            self.oracle.event_mut(seq).is_reset = true;
        }
    }

    /// Deletes what retention would if every event had expired.
    pub(crate) fn prune(&mut self) {
        let seqs = self.oracle.seqs().take(50);
        // One row per call, because a call stops after some real time.
        let pruned = self.transact(|tx, _| {
            let mut pruned = Vec::new();
            for seq in seqs {
                let changes = tx.total_changes();
                retention::delete(tx, RetentionClass::Published, &[seq])?;
                pruned.extend((tx.total_changes() > changes).then_some(seq));
            }
            Ok(pruned)
        });
        self.log(|| format!("pruned {pruned:?}"));
        pruned.into_iter().for_each(|seq| self.oracle.on_prune(seq));
    }

    pub(crate) fn retry(&mut self, webhook: Option<usize>, seqs: &[Seq]) {
        let name = webhook.map(|webhook| WEBHOOKS[webhook]);
        let result = self.transact(|tx, now| operations::retry(tx, OPERATOR, name, &event_ids(seqs), now));
        self.log(|| format!("retried {:?} at {name:?}", changed_seqs(&result)));
        self.oracle.on_command(self.database.conn());
    }

    pub(crate) fn replay(&mut self, webhook: Option<usize>, seqs: &[Seq]) {
        let name = webhook.map(|webhook| WEBHOOKS[webhook]);
        let result = self.transact(|tx, now| operations::replay(tx, OPERATOR, name, &event_ids(seqs), now));
        self.log(|| format!("replayed {:?} at {name:?}", changed_seqs(&result)));
        self.oracle.on_command(self.database.conn());
    }

    pub(crate) fn discard(&mut self, webhook: Option<usize>, seqs: &[Seq]) {
        let name = webhook.map(|webhook| WEBHOOKS[webhook]);
        let ids = event_ids(seqs);
        let result = self.transact(|tx, now| match name {
            Some(name) => operations::discard(tx, OPERATOR, name, &ids, "a test", now),
            None => operations::discard_everywhere(tx, OPERATOR, &ids, "a test", true),
        });
        self.log(|| format!("discarded {:?} at {name:?}", changed_seqs(&result)));
        for seq in changed_seqs(&result) {
            (0..3).filter(|at| webhook.is_none_or(|only| only == *at)).for_each(|at| self.oracle.on_discard(at, seq));
            if webhook.is_none() {
                self.oracle.on_delete(seq);
            }
        }
        self.oracle.on_command(self.database.conn());
    }

    /// Pauses one webhook or all. Only the pause of one webhook expires here, because that needs no further actor.
    pub(crate) fn pause(&mut self, webhook: Option<usize>, duration: Option<Millis>) {
        self.log(|| format!("paused {:?} for {duration:?}", webhook.map(|webhook| WEBHOOKS[webhook])));
        self.oracle.before_pause_command();
        self.transact(|tx, now| match webhook {
            Some(webhook) => operations::pause(tx, OPERATOR, WEBHOOKS[webhook], now, duration).map(drop),
            None => pause::begin(tx, OPERATOR, now, None).map(drop),
        });
        self.oracle.on_command(self.database.conn());
    }

    /// Ends the global pause and that of one webhook.
    pub(crate) fn resume(&mut self, webhook: usize) {
        self.log(|| format!("resumed {}", WEBHOOKS[webhook]));
        self.oracle.before_pause_command();
        self.oracle.resume_commands += 1;
        self.transact(|tx, now| {
            pause::resume(tx, OPERATOR).and(operations::resume(tx, OPERATOR, WEBHOOKS[webhook], now))
        });
        self.oracle.on_command(self.database.conn());
    }

    /// Resumes the webhooks whose pause has taken effect. One that had expired before the clock was set back has nothing
    /// to wait for, and an idle webhook does not notice it.
    pub(crate) fn lift_pauses(&mut self) {
        for webhook in 0..3 {
            let is_idle = self.oracle.stored(webhook).is_some_and(|stored| stored.is_configured && stored.is_idle);
            if (is_idle || !self.oracle.is_paused(webhook)) && self.oracle.has_pause(webhook) {
                self.resume(webhook);
            }
        }
    }

    /// Runs `webhook remove` for the webhooks that are no longer configured.
    pub(crate) fn remove_webhooks(&mut self) {
        for (webhook, name) in WEBHOOKS.iter().enumerate() {
            if self.oracle.stored(webhook).is_some_and(|stored| !stored.is_configured) {
                self.log(|| format!("removed {name}"));
                while !self.transact(|tx, now| removal::remove_step(tx, OPERATOR, name, RemovalStep::default(), now)) {}
                self.oracle.on_command(self.database.conn());
            }
        }
    }

    /// Removes every reason why an event could wait.
    pub(crate) fn clean_up(&mut self) {
        self.oracle.is_cured = true;
        self.remove_webhooks();
        for seq in self.oracle.seqs() {
            let event = self.oracle.event(seq);
            if let Some(due_at) = event.due_at.filter(|at| !event.is_deleted && *at > self.system_time())
                && !self.reschedule(seq, 0)
                && self.oracle.is_scheduled(seq)
            {
                self.clock_offset += due_at - self.system_time();
                self.follow_clock();
            }
        }
        for webhook in 0..3 {
            let failed = self.oracle.seqs().filter(|seq| self.oracle.has_failed(webhook, *seq));
            let (broken, fixed): (Vec<Seq>, Vec<Seq>) =
                failed.partition(|seq| self.oracle.event(*seq).planned.event_type == EventType::Broken);
            if !broken.is_empty() {
                self.discard(Some(webhook), &broken);
            }
            if !fixed.is_empty() {
                self.retry(Some(webhook), &fixed);
            }
        }
    }
}
