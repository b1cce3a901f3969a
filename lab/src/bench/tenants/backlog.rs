//! The rate at which a backlog in many files is published, compared with the same backlog under a single `path`.
//!
//! The rate also depends on the number of aggregates in a file, because a few are published in atomic batches. Each
//! comparison therefore has the same number on both sides.

use std::time::Duration;

use serde_json::{Value, json};

use super::{DESCRIPTOR_LIMIT, Fleet};
use crate::application::EventGenerator;
use crate::bench::drain::{DRAIN_TIMEOUT, percent, verified_messages};
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, BenchFixture, PAYLOAD_BYTES, median_of, rate};
use crate::nats_client::Client;
use crate::{LabError, ensure, wait};

const FILES: usize = 100;
const FEW_AGGREGATES: usize = 10;
const TARGET_RATIO: f64 = 0.5;

pub(super) fn measure(ctx: &BenchContext<'_>, max_files: usize) -> Result<Value, LabError> {
    let mut results = compare(ctx, max_files, AGGREGATES)?;
    results["few_aggregates"] = compare(ctx, max_files, FEW_AGGREGATES)?;
    Ok(results)
}

fn compare(ctx: &BenchContext<'_>, max_files: usize, aggregates: usize) -> Result<Value, LabError> {
    let files = FILES.min(max_files);
    let per_file = ctx.options.events.div_ceil(files).max(1);
    let events = per_file * files;
    ctx.heading_with_profile(&format!(
        "tenants: {} pending events in {files} files, and in one, with {} aggregates per file",
        format_thousands(events as f64),
        format_thousands(aggregates as f64)
    ));
    let mut rounds = Vec::new();
    for round in 1..=ctx.options.rounds.max(1) {
        let spread = drain_spread(ctx, files, per_file, aggregates)?;
        let single = drain_single(ctx, events, aggregates)?;
        ctx.row(&format!("round {round}"), &format_rate(spread), &format!("one file {}", format_thousands(single)));
        rounds.push((spread, single));
    }
    let spread = median_of(&rounds, |round| round.0);
    let single = median_of(&rounds, |round| round.1);
    let ratio = median_of(&rounds, |(spread, single)| spread / single);
    ctx.row(&format!("{files} files, median"), &format_rate(spread), "from the first message to the last");
    ctx.row("one file, median", &format_rate(single), "a path without {tenant}");
    ctx.target_row(&format!("{files} files / one file"), &percent(ratio), "at least 50 %", ratio >= TARGET_RATIO);
    Ok(json!({
        "files": files, "events": events, "aggregates_per_file": aggregates, "events_per_second": spread, "single_path_events_per_second": single,
        "ratio_to_single_path": ratio,
    }))
}

fn drain_spread(ctx: &BenchContext<'_>, files: usize, per_file: usize, aggregates: usize) -> Result<f64, LabError> {
    let Fleet { fixture, tenants, names } = Fleet::new(ctx, files)?;
    for name in &names {
        let mut events = EventGenerator::new(name, aggregates).with_payload_size(PAYLOAD_BYTES);
        tenants.application(name, &fixture.expected)?.commit(&events.take(per_file))?;
    }
    drain(fixture)
}

fn drain_single(ctx: &BenchContext<'_>, events: usize, aggregates: usize) -> Result<f64, LabError> {
    let mut fixture = ctx.fixture("single")?;
    fixture.node.limit_descriptors(DESCRIPTOR_LIMIT);
    fixture.fill(events, aggregates)?;
    drain(fixture)
}

/// Starts the daemon, and returns the rate by the stream's timestamps.
fn drain(mut fixture: BenchFixture) -> Result<f64, LabError> {
    let client = Client::connect(&fixture.nats.url())?;
    let events = fixture.expected.count();
    fixture.node.spawn()?;
    wait::until("the backlog to be published", DRAIN_TIMEOUT, || {
        let stored = client.count("EVENTS")?;
        ensure(stored >= events as u64, || format!("{stored} of {events}"))
    })?;
    fixture.node.stop_cleanly()?;
    let messages = verified_messages(&fixture)?;
    let elapsed = messages[messages.len() - 1].stored_ns - messages[0].stored_ns;
    Ok(rate(events, Duration::from_nanos(u64::try_from(elapsed).unwrap_or(0))))
}
