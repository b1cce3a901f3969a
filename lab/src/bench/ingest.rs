//! Measures the rate of HTTP ingest. The baseline inserts the same batches directly into the database.

use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};

use crate::application::{self, EventGenerator, NewEvent};
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, PAYLOAD_BYTES, median, micros_per_event, rate};
use crate::{LabError, ensure, wait};

/// Events per request, and per transaction of the baseline.
const BATCH: usize = 500;

pub(super) fn ingest(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let events = ctx.options.events;
    ctx.heading(&format!(
        "ingest: {} events of {PAYLOAD_BYTES} bytes, {BATCH} per NDJSON request, one connection, synchronous=full, relay off",
        format_thousands(events as f64)
    ));
    let mut generator = EventGenerator::new("asset", AGGREGATES).with_payload_size(PAYLOAD_BYTES);
    let batches: Vec<Vec<NewEvent>> = (0..events.div_ceil(BATCH)).map(|_| generator.take(BATCH)).collect();
    let mut http = vec![];
    let mut direct = vec![];
    let mut cpu = vec![];
    for round in 1..=ctx.options.rounds.max(1) {
        let (http_rate, cpu_used) = measure_http(ctx, &batches)?;
        let direct_rate = measure_direct_insert(ctx, &batches)?;
        ctx.row(
            &format!("round {round}"),
            &format_rate(http_rate),
            &format!("direct insert {}", format_rate(direct_rate)),
        );
        http.push(http_rate);
        direct.push(direct_rate);
        cpu.push(cpu_used);
    }
    let ratios: Vec<f64> = http.iter().zip(&direct).map(|(h, d)| h / d).collect();
    let rate = median(&http);
    let direct_median = median(&direct);
    let ratio = median(&ratios);
    let target = "at least 10,000 ev/s, from the first request to the last response";
    ctx.target_row("HTTP, median", &format_rate(rate), target, rate >= 10_000.0);
    let note = format!("the same batches, {BATCH} per transaction, no HTTP");
    ctx.row("direct insert, median", &format_rate(direct_median), &note);
    ctx.target_row(
        "HTTP / direct",
        &format!("{:.0} %", ratio * 100.0),
        "at least 70 %, median of the rounds",
        ratio >= 0.7,
    );
    ctx.row("daemon CPU", &format!("{:.1} us", median(&cpu)), "per event");
    Ok(json!({
        "events": batches.len() * BATCH, "payload_bytes": PAYLOAD_BYTES, "batch": BATCH,
        "rounds": { "http": http, "direct": direct },
        "events_per_second": rate, "direct_per_second": direct_median, "ratio_to_direct": ratio,
        "cpu_us_per_event": median(&cpu),
    }))
}

fn measure_http(ctx: &BenchContext<'_>, batches: &[Vec<NewEvent>]) -> Result<(f64, f64), LabError> {
    let bodies: Vec<String> = batches.iter().map(|batch| to_ndjson(batch)).collect();
    let mut fixture = ctx.fixture("ingest")?;
    fixture.node.set("relay.enabled", false).set("http.listen", "127.0.0.1:0");
    fixture.node.start()?;
    let mut connection = fixture.node.http_with_key()?;
    let before = fixture.node.cpu_seconds()?;
    let start = Instant::now();
    for body in &bodies {
        wait::check_interrupted()?;
        let response = connection.post("/v1/events", "application/x-ndjson", body)?;
        let created = response.body.matches("\"result\":\"created\"").count();
        let is_accepted = response.status == 200 && created == BATCH;
        ensure(is_accepted, || format!("{created} of {BATCH} events were accepted, HTTP status {}", response.status))?;
    }
    let elapsed = start.elapsed();
    let cpu_used = fixture.node.cpu_seconds()? - before;
    let events = verify_count(&fixture.node.database(), batches)?;
    Ok((rate(events, elapsed), micros_per_event(cpu_used, events)))
}

fn measure_direct_insert(ctx: &BenchContext<'_>, batches: &[Vec<NewEvent>]) -> Result<f64, LabError> {
    let fixture = ctx.fixture("insert")?;
    let mut connection = application::open(&fixture.node.database())?;
    let start = Instant::now();
    for batch in batches {
        wait::check_interrupted()?;
        application::insert_all(&mut connection, batch)?;
    }
    let elapsed = start.elapsed();
    Ok(rate(verify_count(&fixture.node.database(), batches)?, elapsed))
}

fn to_ndjson(batch: &[NewEvent]) -> String {
    batch.iter().flat_map(|event| [event.payload.as_str(), "\n"]).collect()
}

/// Checks that all events were inserted and returns their number.
fn verify_count(database: &Path, batches: &[Vec<NewEvent>]) -> Result<usize, LabError> {
    let inserted = application::count_by_status(database, "pending")?;
    let expected = batches.len() * BATCH;
    ensure(inserted == expected as i64, || format!("{inserted} of {expected} events were inserted"))?;
    Ok(expected)
}
