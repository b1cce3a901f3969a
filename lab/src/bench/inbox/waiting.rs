//! Measures whether the CPU time of an event, and of an operator's retry, depends on how many other events wait.

use std::time::Duration;

use serde_json::{Value, json};

use super::{PROCESSED, WAITING, await_count, receiver};
use crate::application::EventGenerator;
use crate::bench::drain::drain_backlog;
use crate::bench::report::format_thousands;
use crate::bench::{BenchContext, BenchFixture, PAYLOAD_BYTES, median_of};
use crate::nats_client::Client;
use crate::node::Node;
use crate::receiver::{Receiver, SigningSecret};
use crate::{LabError, application, cannot, wait};

/// The larger number of waiting events, unless `--pending` is lower. The smaller one is a hundredth of it.
const MANY: usize = 50_000;
const TARGET_RATIO: f64 = 1.5;

/// Each unrelated event gets a transaction of its own.
const EVENT_INTERVAL: Duration = Duration::from_millis(5);

/// The CPU milliseconds of the daemon with some number of waiting events.
struct Costs {
    event: f64,
    retry: f64,
}

pub(super) fn compare(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let many = ctx.options.pending.clamp(1, MANY);
    let few = many.div_ceil(100);
    let [few_text, many_text] = [few, many].map(|count| format_thousands(count as f64));
    ctx.heading(&format!("inbox: CPU time with {few_text} and with {many_text} waiting events"));
    let mut rounds = Vec::new();
    for _ in 0..ctx.options.rounds.max(1) {
        rounds.push([measure(ctx, few, few)?, measure(ctx, many, few)?]);
    }
    let report = |name: &str, cost: fn(&Costs) -> f64| {
        let [with_few, with_many] = [0, 1].map(|index| median_of(&rounds, |costs| cost(&costs[index])));
        let ratio = with_many / with_few;
        ctx.row(name, &format!("{with_few:.2} ms"), &format!("{with_many:.2} ms with {many_text}"));
        ctx.target_row("  many / few", &format!("{ratio:.2}x"), "at most 1.5x", ratio <= TARGET_RATIO);
        json!({ "cpu_ms": { "few": with_few, "many": with_many }, "ratio": ratio })
    };
    Ok(json!({
        "few": few,
        "many": many,
        "event": report("an event, HTTP handler down", |costs| costs.event),
        "retry": report("a retry of a holding dead letter", |costs| costs.retry),
    }))
}

/// Lets the first event of `waiting` aggregates wait, and measures a number of `samples` of each cost.
fn measure(ctx: &BenchContext<'_>, waiting: usize, samples: usize) -> Result<Costs, LabError> {
    let mut fixture = ctx.fixture("inbox-waiting")?;
    fixture.fill(waiting, waiting)?;
    drain_backlog(&mut fixture)?;
    let retry = retry_cost(ctx, &fixture, waiting, samples)?;
    let event = event_cost(ctx, &fixture, waiting, 4 * samples)?;
    Ok(Costs { event, retry })
}

fn retry_cost(ctx: &BenchContext<'_>, fixture: &BenchFixture, letters: usize, samples: usize) -> Result<f64, LabError> {
    let mut node = receiver(ctx, fixture, "holding", ("sql", "INSERT INTO invoices VALUES ((SELECT rate FROM tax))"))?;
    node.set("inbox.max_deliver", 1);
    node.write_config()?;
    let database = application::open(&node.database())?;
    let execute = |sql| database.execute_batch(sql).map_err(cannot("change the tables"));
    execute("CREATE TABLE invoices (rate NOT NULL); CREATE TABLE tax (rate)")?;
    node.spawn()?;
    await_count(&node, WAITING, letters)?;
    execute("INSERT INTO tax VALUES (19)")?;
    let mut command = vec!["inbox".to_owned(), "retry".to_owned()];
    command.extend((1..=samples).map(|id| id.to_string()));
    let before = node.cpu_seconds()?;
    node.cli(&command)?.ok()?;
    finish(node, before, samples)
}

fn event_cost(ctx: &BenchContext<'_>, fixture: &BenchFixture, waiting: usize, samples: usize) -> Result<f64, LabError> {
    let mut application = Receiver::start()?;
    application.stop();
    let mut node = receiver(ctx, fixture, "posting", ("store", ""))?;
    SigningSecret::generate().write(&node.dir().join("secret"))?;
    let url = application.url();
    let posted = [("event_type", "asset.created"), ("apply", "http"), ("url", &url), ("secret_file", "secret")];
    let posted = toml::Table::from_iter(posted.map(|(key, value)| (key.into(), value.into())));
    node.set("inbox.handler", vec![posted]).add_handler("asset.updated", "assets", "");
    node.start()?;
    await_count(&node, WAITING, waiting)?;
    let client = Client::connect(&fixture.nats.url())?;
    let mut events = EventGenerator::new("other", 1).with_payload_size(PAYLOAD_BYTES);
    // The first event of an aggregate would wait too.
    events.next_event();
    let before = node.cpu_seconds()?;
    for event in events.take(samples) {
        wait::check_interrupted()?;
        client.publish("events.asset.other.updated", &[], event.payload.as_bytes())?;
        std::thread::sleep(EVENT_INTERVAL);
    }
    await_count(&node, PROCESSED, samples)?;
    finish(node, before, samples)
}

/// Stops the node, and returns its CPU milliseconds per sample since it had used `before` seconds.
fn finish(mut node: Node, before: f64, samples: usize) -> Result<f64, LabError> {
    let used = node.cpu_seconds()? - before;
    node.stop_cleanly()?;
    Ok(1_000.0 * used / samples as f64)
}
