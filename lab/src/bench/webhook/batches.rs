//! Compares batches with single requests, at the default concurrency.

use std::time::Duration;

use serde_json::{Value, json};

use super::WebhookFixture;
use crate::LabError;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, PAYLOAD_BYTES, median_of, millis};

pub(super) const BATCH: usize = 100;
const CONCURRENCY: usize = 16;

/// A kind of endpoint, and the target as a multiple of the rate of single requests.
pub(super) struct Comparison {
    description: &'static str,
    delay: Duration,
    /// Single requests get `--events` divided by this, so that a round takes a few seconds.
    divisor: usize,
    target: f64,
}

pub(super) const SLOW: Comparison =
    Comparison { description: "after 50 ms", delay: Duration::from_millis(50), divisor: 64, target: 30.0 };
pub(super) const INSTANT: Comparison =
    Comparison { description: "at once", delay: Duration::ZERO, divisor: 1, target: 3.0 };

pub(super) fn compare(ctx: &BenchContext<'_>, comparison: &Comparison) -> Result<Value, LabError> {
    let Comparison { description, delay, divisor, target } = *comparison;
    let events = ctx.options.events.max(CONCURRENCY);
    ctx.heading(&format!(
        "webhook batches: {} signed events of {PAYLOAD_BYTES} bytes, {} aggregates, batch = {BATCH}, \
         concurrency = {CONCURRENCY}, responses {description}",
        format_thousands(events as f64),
        AGGREGATES.min(events)
    ));
    let mut rounds = Vec::new();
    for number in 1..=ctx.options.rounds.max(1) {
        let batched = WebhookFixture::new(ctx, CONCURRENCY, Some(BATCH))?.drain(events, delay)?;
        let single = WebhookFixture::new(ctx, CONCURRENCY, None)?.drain((events / divisor).max(CONCURRENCY), delay)?;
        let note = format!("single requests {}", format_thousands(single.rate));
        ctx.row(&format!("round {number}"), &format_rate(batched.rate), &note);
        rounds.push((batched, single.rate));
    }
    let rate = median_of(&rounds, |(batched, _)| batched.rate);
    let single_rate = median_of(&rounds, |(_, single)| *single);
    let cpu = median_of(&rounds, |(batched, _)| batched.cpu_us_per_event);
    let size = median_of(&rounds, |(batched, _)| batched.events_per_request);
    let ratio = median_of(&rounds, |(batched, single)| batched.rate / single);
    ctx.row("batches, median", &format_rate(rate), &format!("CPU {cpu:.1} us/event; {size:.0} events per request"));
    ctx.row("single requests, median", &format_rate(single_rate), "");
    ctx.target_row(
        "batches / single",
        &format!("{ratio:.1} times"),
        &format!("at least {target} times"),
        ratio >= target,
    );
    Ok(json!({
        "events": events, "aggregates": AGGREGATES.min(events), "payload_bytes": PAYLOAD_BYTES, "batch": BATCH,
        "concurrency": CONCURRENCY, "delay_ms": millis(delay), "events_per_second": rate, "events_per_request": size,
        "cpu_us_per_event": cpu, "single_per_second": single_rate, "ratio_to_single": ratio,
    }))
}
