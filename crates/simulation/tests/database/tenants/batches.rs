//! Batches of a tenant whose file is closed after every request.

use std::collections::VecDeque;
use std::sync::Arc;

use outboxd_event::Millis;
use outboxd_relay::webhook::request::RequestBuilder;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::state_machine::{
    Assignment, EndpointMemory, WebhookEffect, WebhookEnv, WebhookInput, WebhookStateMachine,
};
use outboxd_relay::webhook::store;
use outboxd_relay::webhook::types::PostResult;
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{self, Fenced};
use rusqlite::Transaction;

use super::{TenantFile, events};

/// Runs a webhook until its first request has ended, and returns the size of that. The endpoint rejects `guilty`.
fn one_turn(
    tx: &Transaction<'_>,
    settings: &Arc<WebhookSettings>,
    memory: &mut Option<EndpointMemory>,
    now: Millis,
) -> usize {
    let epoch = lease::take_over(tx, false).unwrap();
    let generation = OutboxGeneration::read(tx).unwrap();
    let builder = RequestBuilder::new(settings.clone(), "acme");
    let mut machine =
        WebhookStateMachine::new(Assignment { settings: settings.clone(), epoch, generation, may_overlap: false });
    machine.serve_tenant(memory.take());
    let mut inputs = VecDeque::from([WebhookInput::Tick]);
    let mut effects = Vec::new();
    let mut size = 0;
    while let Some(input) = inputs.pop_front() {
        machine.step(input, WebhookEnv { now, monotonic: 0 }, &mut || 0.5, &mut effects);
        for effect in effects.drain(..) {
            match effect {
                WebhookEffect::Read(job) => {
                    let Fenced::Applied(read) = job.run(tx).unwrap() else { panic!("fenced") };
                    let prepared = read.prepare(|event| builder.prepare(event), || true);
                    inputs.push_back(WebhookInput::Read(Ok(Fenced::Applied(prepared))));
                }
                WebhookEffect::Write(job) => inputs.push_back(WebhookInput::Written(job.run(tx))),
                WebhookEffect::Post(seq, request) => {
                    size = request.events.len();
                    let status = if String::from_utf8_lossy(&request.body).contains("guilty") { 422 } else { 204 };
                    let result = PostResult::Response { status, retry_after: None, detail: String::new() };
                    inputs.extend([WebhookInput::Drain, WebhookInput::Posted(seq, result)]);
                }
                WebhookEffect::Drained => *memory = machine.take_memory(),
                _ => {}
            }
        }
    }
    size
}

#[test]
fn splitting_continues_when_the_file_is_opened_again() {
    let file = TenantFile::new();
    let settings = Arc::new(WebhookSettings { batch: Some(8), ..WebhookSettings::new("bulk") });
    file.write(|tx| store::register(tx, std::slice::from_ref(&settings), false));
    file.execute(&["guilty", "b", "c", "d", "e", "f", "g", "h"].map(|aggregate| events(aggregate, 1)).concat());
    let mut memory = None;
    let sizes = [(); 8].map(|()| file.write(|tx| Ok(one_turn(tx, &settings, &mut memory, file.now))));
    assert_eq!(sizes, [8, 4, 2, 1, 1, 2, 4, 0]);
}
