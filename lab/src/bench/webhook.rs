//! Measures delivery to a webhook without a broker: throughput, latency from commit to request, and memory with a large
//! backlog.
//!
//! The baseline is a bare pooled HTTP client that posts the same bodies and headers to the same receiver with the same
//! concurrency. It has no database, computes no signatures and keeps no order. Batches are compared with single requests.

mod bare_client;
mod batches;
mod tally;

use std::time::Duration;

use serde_json::{Value, json};

use crate::application::{self, Application, EventGenerator, ExpectedEvents};
use crate::bench::drain::{DRAIN_TIMEOUT, percent};
use crate::bench::latency::{PERCENTILES, sleep_interruptibly};
use crate::bench::memory::TARGET_PEAK_MIB;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, PAYLOAD_BYTES, median_of, micros_per_event, millis};
use crate::checker::percentile;
use crate::node::Node;
use crate::receiver::{Receiver, Request, SigningSecret};
use crate::workdir::{Workdir, sync_filesystem};
use crate::{LabError, ensure, wait};

use bare_client::BareClient;
use tally::Tally;

const WEBHOOK: &str = "bench";

/// How long to wait for anything but a drain.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A kind of endpoint, and the target as a fraction of the bare client's rate.
struct Workload {
    description: &'static str,
    delay: Duration,
    concurrency: usize,
    /// The backlog is `--events` divided by this, so that a round takes a few seconds.
    divisor: usize,
    target: f64,
}

const SLOW: Workload = Workload {
    description: "after 50 ms",
    delay: Duration::from_millis(50),
    concurrency: 64,
    divisor: 16,
    target: 0.9,
};
const INSTANT: Workload =
    Workload { description: "at once", delay: Duration::ZERO, concurrency: 16, divisor: 1, target: 0.8 };

/// The time between commits in the latency measurement.
const COMMIT_INTERVAL: Duration = Duration::from_millis(5);

/// The number of round trips that the latency is compared with.
const BARE_ROUND_TRIPS: usize = 200;

const TARGET_P50: Duration = Duration::from_millis(3);

pub(super) fn webhook(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    Ok(json!({
        "slow_receiver": throughput(ctx, &SLOW)?,
        "instant_receiver": throughput(ctx, &INSTANT)?,
        "slow_receiver_batches": batches::compare(ctx, &batches::SLOW)?,
        "instant_receiver_batches": batches::compare(ctx, &batches::INSTANT)?,
        "latency": latency(ctx)?,
        "memory": memory(ctx, None)?,
        "memory_batches": memory(ctx, Some(batches::BATCH))?,
    }))
}

/// A node with one signed webhook, and its receiver. `dir` is last so that the daemon exits before it is removed.
struct WebhookFixture {
    node: Node,
    receiver: Receiver,
    secret: SigningSecret,
    dir: Workdir,
}

impl WebhookFixture {
    fn new(ctx: &BenchContext<'_>, concurrency: usize, batch: Option<usize>) -> Result<Self, LabError> {
        let dir = ctx.dir.subdir("webhook")?;
        let receiver = Receiver::start()?;
        let secret = SigningSecret::generate();
        let mut node = Node::without_nats(&ctx.executable, dir.path(), "plant-a")?;
        secret.write(&node.dir().join("secret"))?;
        node.set("log.format", "text").add_webhook(WEBHOOK, &receiver.url());
        node.set_webhook(WEBHOOK, "secret_file", "secret").set_webhook(WEBHOOK, "concurrency", concurrency as i64);
        node.set_webhook(WEBHOOK, "batch", batch.unwrap_or(0) as i64).write_config()?;
        node.init(&[])?;
        Ok(Self { node, receiver, secret, dir })
    }

    /// Commits the first `count` of [`backlog`], 1,000 per transaction.
    fn fill(&self, count: usize) -> Result<(), LabError> {
        let mut connection = application::open(&self.node.database())?;
        let mut events = backlog();
        for done in (0..count).step_by(1_000) {
            wait::check_interrupted()?;
            application::insert_all(&mut connection, &events.take((count - done).min(1_000)))?;
        }
        sync_filesystem(self.dir.path())
    }

    /// Delivers a backlog of `count` events to a receiver that responds after `delay`, and stops the daemon.
    fn drain(&mut self, count: usize, delay: Duration) -> Result<Drain, LabError> {
        self.fill(count)?;
        let tally = Tally::ordered(&self.receiver, delay);
        self.node.spawn()?;
        let (rate, first) = tally.wait_for(count, DRAIN_TIMEOUT)?;
        self.wait_until_published(count)?;
        ensure(self.secret.has_signed(&first), || "the first request has no valid signature")?;
        let cpu_us_per_event = micros_per_event(self.node.cpu_seconds()?, count);
        self.node.stop_cleanly()?;
        sync_filesystem(self.dir.path())?;
        Ok(Drain { rate, cpu_us_per_event, events_per_request: count as f64 / tally.requests() as f64, first })
    }

    /// Waits until the outbox shows `count` events as published.
    fn wait_until_published(&self, count: usize) -> Result<(), LabError> {
        let probe = application::OutboxProbe::open(&self.node.database())?;
        probe.wait_until_drained(0, TIMEOUT)?;
        let published = probe.published_count()?;
        ensure(published == count, || format!("{published} of {count} events were published"))
    }
}

/// The measurements of [`WebhookFixture::drain`].
struct Drain {
    /// Events per second, from the first request.
    rate: f64,
    cpu_us_per_event: f64,
    events_per_request: f64,
    first: Request,
}

fn backlog() -> EventGenerator {
    EventGenerator::new("asset", AGGREGATES).with_payload_size(PAYLOAD_BYTES)
}

/// The results of one round. Rates are in events per second.
struct WebhookRound {
    rate: f64,
    bare_rate: f64,
    cpu_us_per_event: f64,
}

fn throughput(ctx: &BenchContext<'_>, workload: &Workload) -> Result<Value, LabError> {
    let Workload { description, concurrency, target, .. } = *workload;
    let events = (ctx.options.events / workload.divisor).max(concurrency);
    ctx.heading(&format!(
        "webhook: {} signed events of {PAYLOAD_BYTES} bytes, {} aggregates, concurrency = {concurrency}, \
         responses {description}",
        format_thousands(events as f64),
        AGGREGATES.min(events)
    ));
    let mut rounds = Vec::new();
    for number in 1..=ctx.options.rounds.max(1) {
        let round = run_round(ctx, workload, events)?;
        let note = format!("bare client {}", format_thousands(round.bare_rate));
        ctx.row(&format!("round {number}"), &format_rate(round.rate), &note);
        rounds.push(round);
    }
    let rate = median_of(&rounds, |round| round.rate);
    let bare_rate = median_of(&rounds, |round| round.bare_rate);
    let cpu = median_of(&rounds, |round| round.cpu_us_per_event);
    let ratio = median_of(&rounds, |round| round.rate / round.bare_rate);
    ctx.row("outboxd, median", &format_rate(rate), &format!("CPU {cpu:.1} us/event; from the first request"));
    ctx.row("bare client, median", &format_rate(bare_rate), "no database, no signing, no order");
    ctx.target_row("outboxd / bare client", &percent(ratio), &format!("at least {}", percent(target)), ratio >= target);
    Ok(json!({
        "events": events, "aggregates": AGGREGATES.min(events), "payload_bytes": PAYLOAD_BYTES,
        "concurrency": concurrency, "delay_ms": millis(workload.delay),
        "events_per_second": rate, "rounds": rounds.iter().map(|round| round.rate).collect::<Vec<_>>(),
        "cpu_us_per_event": cpu, "bare_per_second": bare_rate, "ratio_to_bare": ratio,
    }))
}

/// Drains a backlog with outboxd and then posts the same events with the bare client. The receiver times both.
fn run_round(ctx: &BenchContext<'_>, workload: &Workload, events: usize) -> Result<WebhookRound, LabError> {
    let mut fixture = WebhookFixture::new(ctx, workload.concurrency, None)?;
    let Drain { rate, cpu_us_per_event, first, .. } = fixture.drain(events, workload.delay)?;

    let bodies = backlog().take(events).into_iter().map(|event| event.payload.into()).collect();
    let tally = Tally::unordered(&fixture.receiver, workload.delay);
    BareClient::new(&fixture.receiver.url(), &first)?.post_all(bodies, workload.concurrency)?;
    let (bare_rate, _) = tally.wait_for(events, TIMEOUT)?;
    Ok(WebhookRound { rate, bare_rate, cpu_us_per_event })
}

fn latency(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let seconds = ctx.options.duration.as_secs().max(1);
    let per_second = (Duration::from_secs(1).as_millis() / COMMIT_INTERVAL.as_millis()) as usize;
    ctx.heading(&format!(
        "webhook latency: another process commits one event per transaction, {per_second} per second for {seconds} s"
    ));
    let count = seconds as usize * per_second;
    let expected = ExpectedEvents::default();
    let mut fixture = WebhookFixture::new(ctx, INSTANT.concurrency, None)?;
    fixture.node.start()?;
    let mut application =
        Application::open(&fixture.node.database(), &fixture.dir.path().join("committed"), &expected)?;
    application.commit_at_interval(&mut backlog(), COMMIT_INTERVAL, count)?;
    let requests = fixture.receiver.wait_for_accepted(count, TIMEOUT)?;
    fixture.wait_until_published(count)?;
    fixture.node.stop_cleanly()?;
    let report = fixture.receiver.check(&expected);
    ensure(report.passed() && report.repeated.is_empty(), || format!("the delivery check failed: {report}"))?;
    ensure(requests.iter().all(|request| fixture.secret.has_signed(request)), || "a request has no valid signature")?;

    let bare_client = BareClient::new(&fixture.receiver.url(), &requests[0])?;
    let round_trips = bare_client.round_trips(&requests[0].body, BARE_ROUND_TRIPS, COMMIT_INTERVAL)?;
    let mut results = json!({ "events": count });
    for (name, quantile) in PERCENTILES {
        let relay = millis(report.latency(quantile));
        let bare = millis(percentile(&round_trips, quantile));
        ctx.row(name, &format!("{relay:.2} ms"), &format!("bare request and response {bare:.2} ms"));
        results[format!("{name}_ms")] = relay.into();
        results[format!("bare_{name}_ms")] = bare.into();
    }
    let p50 = report.latency(0.5);
    ctx.target_row("commit to request, p50", &format!("{:.2} ms", millis(p50)), "below 3 ms", p50 < TARGET_P50);
    Ok(results)
}

fn memory(ctx: &BenchContext<'_>, batch: Option<usize>) -> Result<Value, LabError> {
    let rows = ctx.options.pending.max(1);
    let outage = ctx.options.duration / 2;
    ctx.heading(&format!(
        "webhook memory: {} pending events{}; the endpoint is down for {:.1} s and then takes them all",
        format_thousands(rows as f64),
        batch.map(|batch| format!(", batch = {batch}")).unwrap_or_default(),
        outage.as_secs_f64()
    ));
    let peak_mib = |node: &mut Node| node.resident_bytes().map(|(_, peak)| peak as f64 / f64::from(1 << 20));
    let mut fixture = WebhookFixture::new(ctx, INSTANT.concurrency, batch)?;
    fixture.fill(rows)?;
    fixture.receiver.stop();
    fixture.node.start()?;
    sleep_interruptibly(outage)?;
    // Counting the backlog for the status is part of what a daemon does during an outage.
    wait::until("the status to show the outage", TIMEOUT, || {
        let status = fixture.node.webhook_status(WEBHOOK)?;
        ensure(status["state"] == "outage" && status["failed"] == 0, || status.to_string())
    })?;
    let outage_peak = peak_mib(&mut fixture.node)?;
    ctx.row("peak during the outage", &format!("{outage_peak:.1} MiB"), "");

    let tally = Tally::ordered(&fixture.receiver, Duration::ZERO);
    fixture.receiver.restart()?;
    let (rate, _) = tally.wait_for(rows, DRAIN_TIMEOUT)?;
    fixture.wait_until_published(rows)?;
    let peak = peak_mib(&mut fixture.node)?;
    fixture.node.stop_cleanly()?;
    ctx.target_row("peak resident memory", &format!("{peak:.1} MiB"), "below 64 MiB", peak < TARGET_PEAK_MIB);
    ctx.row("drain rate", &format_rate(rate), "after the outage");
    Ok(json!({
        "rows": rows, "outage_peak_resident_mib": outage_peak, "peak_resident_mib": peak, "events_per_second": rate,
    }))
}
