//! Compares inspections with what the real state machines do when they are started on the same file.
//!
//! A task must be due exactly when its state machine would send or write something, and not a millisecond earlier.

use std::collections::VecDeque;
use std::sync::Arc;

use outboxd_event::{Millis, time};
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherEnv, PublisherInput, PublisherStateMachine};
use outboxd_relay::webhook::state_machine::{Assignment, WebhookEffect, WebhookEnv, WebhookInput, WebhookStateMachine};
use outboxd_relay::webhook::types::{PostResult, Prepared, WebhookRequest};
use outboxd_relay::webhook::{operations, store};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{self, Fenced};
use outboxd_store::outbox::rows;
use outboxd_tenants::inspect::inspect_open;
use outboxd_tenants::types::{Task, WithStats};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rusqlite::{Connection, Transaction};

use super::{HOUR, TenantFile, due, events, ready};
use crate::publisher::{rules, up};
use crate::support::sized;

const WEBHOOK: &str = "hook";

#[derive(Clone, Debug)]
enum Step {
    Insert(u8),
    /// Assigns to the row with this index. `$later` is the time after the delay.
    Update(u8, &'static str, Millis),
    Delete(u8),
    Wait(Millis),
    /// Runs the webhook against an endpoint that answers with this status.
    Deliver(u16),
    RetryAtWebhook(u8),
    PauseWebhook(Millis),
}

fn step() -> impl Strategy<Value = Step> {
    let assignment = prop::sample::select(vec![
        "available_at = $later",
        "available_at = $later, attempt_count = 1",
        "status = 'failed'",
        "status = 'failed', holds = 0",
        "status = 'published'",
        "status = 'pending'",
    ]);
    let delay = || 1..9_000_i64;
    prop_oneof![
        3 => (0..2_u8).prop_map(Step::Insert),
        9 => (any::<u8>(), assignment, delay()).prop_map(|(row, set, delay)| Step::Update(row, set, delay)),
        1 => any::<u8>().prop_map(Step::Delete),
        2 => delay().prop_map(Step::Wait),
        5 => prop::sample::select(vec![200, 422, 422]).prop_map(Step::Deliver),
        1 => any::<u8>().prop_map(Step::RetryAtWebhook),
        1 => delay().prop_map(Step::PauseWebhook),
    ]
}

/// Returns whether a new publisher leases a row at `now`.
fn publishes(tx: &Transaction<'_>, file: &TenantFile, now: Millis) -> bool {
    let ordered = file.settings.ordered;
    let block_on_failure = file.settings.block_on_failure;
    let settings = Arc::new(RelaySettings { ordered, block_on_failure, ..(*rules()).clone() });
    let epoch = lease::take_over(tx, false).unwrap();
    let generation = OutboxGeneration::read(tx).unwrap();
    rows::clear_modified(tx, i64::MAX).unwrap();
    let mut machine = PublisherStateMachine::new(0, Partitioning::new(1), epoch, generation, settings, false);
    let env = PublisherEnv {
        now,
        monotonic: 0,
        connection: &up(1),
        last_ack: 0,
        max_rows_per_write: None,
        tracing_enabled: false,
    };
    let mut inputs = VecDeque::from([PublisherInput::Wake]);
    let mut effects = Vec::new();
    while let Some(input) = inputs.pop_front() {
        machine.step(input, &env, &mut || 0.5, &mut effects);
        for effect in effects.drain(..) {
            match effect {
                PublisherEffect::Read(job) => inputs.push_back(PublisherInput::RowsRead(job.run(tx))),
                PublisherEffect::ReadAndLease(job) => inputs.push_back(PublisherInput::RowsReadAndLeased(job.run(tx))),
                PublisherEffect::Lease(_) | PublisherEffect::Publish { .. } => return true,
                _ => {}
            }
        }
    }
    false
}

/// Runs a new webhook until it is idle, with the system clock stopped. Returns whether it had anything to do.
fn delivers(tx: &Transaction<'_>, file: &TenantFile, now: Millis, status: u16) -> bool {
    let epoch = lease::take_over(tx, false).unwrap();
    let generation = OutboxGeneration::read(tx).unwrap();
    let settings = file.settings.webhooks[0].clone();
    let mut machine = WebhookStateMachine::new(Assignment { settings, epoch, generation, may_overlap: false });
    let mut effects = Vec::new();
    let mut has_acted = false;
    for monotonic in (0..900).step_by(100) {
        let mut inputs = VecDeque::from([WebhookInput::Tick]);
        while let Some(input) = inputs.pop_front() {
            machine.step(input, WebhookEnv { now, monotonic }, &mut || 0.5, &mut effects);
            for effect in effects.drain(..) {
                inputs.push_back(match effect {
                    WebhookEffect::Read(job) => {
                        let Fenced::Applied(read) = job.run(tx).unwrap() else { panic!("fenced") };
                        let prepared = read.prepare(|_| Prepared::Send(WebhookRequest::default()), || true);
                        WebhookInput::Read(Ok(Fenced::Applied(prepared)))
                    }
                    WebhookEffect::Write(job) => {
                        has_acted |= job.idle_revision.is_none() || !job.outdated.is_empty();
                        WebhookInput::Written(job.run(tx))
                    }
                    WebhookEffect::Post(seq, _) => {
                        has_acted = true;
                        WebhookInput::Posted(seq, PostResult::Response { status, retry_after: None, detail: "".into() })
                    }
                    _ => continue,
                });
            }
        }
    }
    has_acted
}

fn apply(conn: &mut Connection, file: &mut TenantFile, step: &Step) {
    let tx = conn.transaction().unwrap();
    let row = |index: &u8| format!("seq = 1 + {index} % (SELECT max(seq) FROM outbox_events)");
    match step {
        Step::Insert(aggregate) => tx.execute_batch(&events(&aggregate.to_string(), 1)).unwrap(),
        Step::Update(index, set, delay) => {
            let set = set.replace("$later", &format!("'{}'", time::format_stored(file.now + delay)));
            tx.execute_batch(&format!("UPDATE outbox_events SET {set} WHERE {}", row(index))).unwrap();
        }
        Step::Delete(index) => tx.execute_batch(&format!("DELETE FROM outbox_events WHERE {}", row(index))).unwrap(),
        Step::Wait(delay) => file.now += delay,
        Step::Deliver(status) => drop(delivers(&tx, file, file.now, *status)),
        Step::RetryAtWebhook(index) => {
            let id =
                tx.query_row(&format!("SELECT event_id FROM outbox_events WHERE {}", row(index)), [], |r| r.get(0));
            operations::retry(&tx, "ann", Some(WEBHOOK), &Vec::from_iter(id), file.now).unwrap();
        }
        Step::PauseWebhook(delay) => store::set_pause(&tx, WEBHOOK, Some(file.now + delay), None).unwrap(),
    }
    tx.commit().unwrap();
}

/// Checks a due time against `acts`, which runs a state machine at a given time.
fn check(due: Option<Millis>, earliest: Millis, mut acts: impl FnMut(Millis) -> bool) -> Result<(), TestCaseError> {
    let Some(due) = due.map(|due| due.max(earliest)) else {
        prop_assert!(!acts(earliest) && !acts(earliest + HOUR), "work is missed");
        return Ok(());
    };
    prop_assert!(acts(due), "nothing happens at {}", due - earliest);
    prop_assert!(due == earliest || !acts(due - 1), "work is due before {}", due - earliest);
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: sized(8, 32), rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn tasks_are_due_exactly_when_the_relay_acts(
        (has_stream, ordered, block_on_failure) in any::<(bool, bool, bool)>(),
        steps in prop::collection::vec(step(), 10..40),
    ) {
        let mut file = TenantFile::new();
        file.add_webhook(WEBHOOK);
        let settings = &mut file.settings;
        settings.has_stream = has_stream;
        settings.ordered = ordered;
        settings.block_on_failure = block_on_failure;
        file.write(|tx| store::register(tx, &file.settings.webhooks, has_stream));
        let mut conn = file.connect();
        for step in &steps {
            apply(&mut conn, &mut file, step);
            let TenantFile { path, settings, cache, now, .. } = &mut file;
            let state = ready(inspect_open(&conn, path, "acme", settings, cache, WithStats::Never, *now));
            if has_stream {
                check(due(&state, &Task::Publish), file.now, |at| publishes(&conn.transaction().unwrap(), &file, at))?;
            }
            // A paused webhook only sweeps, which can wait.
            let resumes_at = store::get(&conn, WEBHOOK).unwrap().unwrap().paused_until.unwrap_or(0);
            let delivery = due(&state, &Task::Deliver(WEBHOOK.into()));
            prop_assert!(resumes_at <= file.now || delivery.is_none_or(|due| due >= resumes_at));
            check(delivery, file.now.max(resumes_at), |at| delivers(&conn.transaction().unwrap(), &file, at, 200))?;
        }
    }
}
