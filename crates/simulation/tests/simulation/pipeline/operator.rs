//! The operator's commands at the receiver, which mirror `src/control/operate`, and the receiver's retention.

use outboxd_admin::maintenance::retention::{self, RetentionClass};
use outboxd_copy::TableCopier;
use outboxd_event::Millis;
use outboxd_inbox::commands::browse::{self, WaitingFilter, WaitingRow};
use outboxd_inbox::commands::waiting::RetryState;
use outboxd_inbox::commands::{dead_letters, waiting};
use outboxd_inbox::handlers::Handlers;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_inbox::store::messages::{self, MessageSummary};
use outboxd_inbox::types::OnFailedPolicy;
use outboxd_store::outbox::audit;
use outboxd_store::sqlite::error::{Result, StoreError};
use rusqlite::Transaction;
use serde_json::{Value, json};

use super::super::database::SOURCE;
use super::super::rng::Rng;
use super::receiver::NAME;
use super::simulator::{FAULTS_END, NOBODY, RUN_TIME, Simulator};

const RETENTION_INTERVAL: usize = 2_000;
/// How often the operator releases the held aggregates once the faults have ended.
const RELEASE_INTERVAL: usize = 3_000;

fn audit_discard(tx: &Transaction<'_>, message: &Value) -> Result<()> {
    audit::write(tx, "operator", "inbox discard", "", &json!({ "message": message }).to_string())
}

impl Simulator {
    pub(super) fn schedule_routine_work(&mut self) {
        if self.settings.retention.is_some() {
            for at in (0..FAULTS_END + 10_000).step_by(RETENTION_INTERVAL) {
                self.after(at, NOBODY, Self::expire_records);
            }
        }
        if self.settings.on_failed != OnFailedPolicy::Skip {
            for at in (FAULTS_END..RUN_TIME - 5_000).step_by(RELEASE_INTERVAL) {
                self.after(at, NOBODY, Self::release_aggregates);
            }
        }
    }

    pub(super) fn inboxes(&self) -> Inboxes {
        let settings = vec![self.receiver.inbox.settings.clone()];
        Inboxes::new(self.inbox.conn(), settings, &Handlers::new(), &TableCopier).expect("the inboxes are created")
    }

    /// Leaves out the messages of other publishers.
    fn dead_letters(&self) -> Vec<MessageSummary> {
        let mut letters = messages::list(self.inbox.conn(), "dead", 0, usize::MAX).expect("the dead letters are read");
        letters.retain(|letter| letter.source.as_deref() == Some(SOURCE));
        letters
    }

    fn waiting_events(&self, inboxes: &Inboxes) -> Vec<WaitingRow> {
        let rows = browse::list(self.inbox.conn(), inboxes, &WaitingFilter::default(), usize::MAX, self.system_time());
        rows.expect("the waiting events are read")
    }

    fn release_aggregates(&mut self) {
        self.retry_all();
        self.discard_dead_letters();
    }

    /// Retries the dead letters by id, like `inbox retry --all`.
    pub(super) fn retry_all(&mut self) {
        for letter in self.dead_letters() {
            self.retry_dead_letter(&letter, false);
        }
    }

    pub(super) fn retry_some(&mut self, rng: &mut Rng) {
        let mut letters = self.dead_letters();
        letters.sort_by_cached_key(|_| rng.next());
        letters.retain(|_| !rng.one_in(4));
        for letter in letters {
            self.retry_dead_letter(&letter, rng.one_in(5));
        }
        let inboxes = self.inboxes();
        let now = self.system_time();
        for row in self.waiting_events(&inboxes).into_iter().filter(|_| rng.one_in(2)) {
            let retried = self.inbox.write(|tx| waiting::retry(tx, &inboxes, row.id, now));
            let (state, _) = retried.expect("the event is retried");
            self.log(|| format!("operator: retries the waiting {:?}: {state:?}", row.event_id));
            self.observe_effects();
        }
        self.notify_consumer();
    }

    /// With `still_fails`, the handler has not been fixed for this event.
    fn retry_dead_letter(&mut self, letter: &MessageSummary, still_fails: bool) {
        let event_id = letter.event_id.as_deref().expect("the dead letter has its content");
        if still_fails {
            self.make_handler_fail(event_id);
        }
        let inboxes = self.inboxes();
        let now = self.system_time();
        let state = match self.inbox.write(|tx| dead_letters::retry(tx, &inboxes, letter.id, now)) {
            // A replay has yet to reach the message.
            Err(StoreError::Refused(_)) => RetryState::Left,
            retried => retried.expect("the dead letter is retried").state,
        };
        self.log(|| format!("operator: retries {event_id}: {state:?}"));
        match state {
            RetryState::Done | RetryState::Queued => self.oracle.on_retried(event_id),
            _ => self.make_handler_succeed(event_id),
        }
        self.observe_effects();
        self.notify_consumer();
    }

    pub(super) fn discard_dead_letters(&mut self) {
        for letter in self.dead_letters() {
            let discard =
                |tx: &Transaction<'_>| audit_discard(tx, &json!(dead_letters::discard(tx, &TableCopier, letter.id)?));
            self.inbox.write(discard).expect("the dead letter is discarded");
            let event_id = letter.event_id.expect("the dead letter has its content");
            self.log(|| format!("operator: discards {event_id}"));
            self.oracle.on_discarded(&event_id);
        }
    }

    /// Discards an event that the database has only once.
    pub(super) fn discard_waiting_event(&mut self, rng: &mut Rng) {
        let inboxes = self.inboxes();
        let rows = self.waiting_events(&inboxes);
        let letters = self.dead_letters();
        let is_unique = |row: &&WaitingRow| {
            let has_twin = rows.iter().any(|other| other.id != row.id && other.event_id == row.event_id);
            !has_twin && letters.iter().all(|letter| letter.event_id != row.event_id)
        };
        let Some(row) = rows.iter().filter(is_unique).min_by_key(|_| rng.next()) else { return };
        let now = self.system_time();
        let discard = |tx: &Transaction<'_>| {
            audit_discard(
                tx,
                &json!(waiting::discard(tx, &inboxes, &TableCopier, &mut Default::default(), row.id, now)?),
            )
        };
        self.inbox.write(discard).expect("the event is discarded");
        let event_id = row.event_id.as_deref().expect("a waiting event has an id");
        self.log(|| format!("operator: discards the waiting {event_id}"));
        self.make_handler_succeed(event_id);
        self.oracle.on_waiting_discarded(event_id);
        self.notify_consumer();
    }

    pub(super) fn rename_durable(&mut self, downtime: Millis) {
        let durable = format!("{NAME}{}", self.next_id());
        self.crash_receiver(downtime);
        self.receiver.reconfigure(|settings| settings.durable = durable);
    }

    pub(super) fn expire_records(&mut self) {
        const CLASS: RetentionClass = RetentionClass::Processed;
        const RECORDS: &str = "SELECT event_id FROM processed_events WHERE event_id GLOB 'plant-a:*'";
        let Some(retention) = self.settings.retention else { return };
        let recorded = self.query_inbox(RECORDS);
        let expired = retention::find_expired(self.inbox.conn(), CLASS, self.system_time() - retention, 0, 1_000);
        // One row for each transaction, because a transaction has a budget of real time.
        for id in expired.expect("the records are read").ids {
            self.inbox.write(|tx| retention::delete(tx, CLASS, &[id])).expect("the record is deleted");
        }
        let kept = self.query_inbox(RECORDS);
        for key in recorded.iter().filter(|key| !kept.contains(key)) {
            self.log(|| format!("receiver: the record {key} expires"));
            self.oracle.on_record_expired(key);
        }
    }
}
