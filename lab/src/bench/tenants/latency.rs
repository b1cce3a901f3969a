//! The latency from a commit in an idle file to the stream, alone and while another tenant's backlog is published.
//!
//! The application opens the file for each commit and closes it again, like one that has too many files to keep open.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::Fleet;
use crate::application::{self, EventGenerator, ExpectedEvents, OutboxProbe};
use crate::bench::latency::PERCENTILES;
use crate::bench::report::format_thousands;
use crate::bench::{AGGREGATES, BenchContext, PAYLOAD_BYTES, millis, rate};
use crate::checker::{DeliveryReport, percentile};
use crate::nats_client::Client;
use crate::workdir::sync_filesystem;
use crate::{LabError, cannot, ensure, wait};

/// The files that are written to in turn, and the time between two commits.
const WRITTEN_FILES: usize = 100;
const INTERVAL: Duration = Duration::from_millis(20);

const TARGET_P99: Duration = Duration::from_millis(50);

const BACKLOG_TENANT: &str = "backlog";
const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn measure(ctx: &BenchContext<'_>, files: usize) -> Result<Value, LabError> {
    let mut fleet = Fleet::new(ctx, files)?;
    let prepared = prepare_backlog(&fleet, ctx.options.pending)?;
    fleet.start()?;
    let mut writer = Writer::new(&fleet)?;
    let heading = |case: &str| ctx.heading_with_profile(&format!("tenants: commit to stream, {case}"));

    heading("the first event of a copy of the template");
    let count = writer.files.len();
    let first = report(ctx, &writer.run(|committed| Ok(committed < count))?);

    heading(&format!("one of {} idle files", format_thousands(files as f64)));
    fleet.wait_until_idle()?;
    let end = Instant::now() + ctx.options.duration;
    let alone = writer.run(|_| Ok(Instant::now() < end))?;
    let mut results = json!({ "first_event": first, "alone": report(ctx, &alone) });

    heading(&format!("beside a backlog of {}", format_thousands(ctx.options.pending as f64)));
    let stored = writer.client.count("EVENTS")?;
    let backlog = fleet.tenants.path(BACKLOG_TENANT);
    std::fs::rename(prepared, &backlog).map_err(cannot("move the backlog into place"))?;
    wait::until("the backlog to start", TIMEOUT, || {
        ensure(writer.client.count("EVENTS")? > stored, || "nothing was published")
    })?;
    let probe = OutboxProbe::open(&backlog)?;
    let client = Client::connect(&fleet.fixture.nats.url())?;
    let stored = client.count("EVENTS")?;
    let started = Instant::now();
    let mut backlog_rate = 0.0;
    let beside = writer.run(|committed| {
        let should_continue = started.elapsed() < ctx.options.duration && !probe.is_drained_after(0)?;
        if !should_continue {
            let published = (client.count("EVENTS")? - stored) as usize;
            backlog_rate = rate(published.saturating_sub(committed), started.elapsed());
        }
        Ok(should_continue)
    })?;
    results["beside_backlog"] = report(ctx, &beside);
    let ratio = percentile(&beside, 0.99).div_duration_f64(percentile(&alone, 0.99));
    ctx.row("p99 / p99 alone", &format!("{ratio:.1}x"), "");
    ctx.row("backlog", &format!("{} ev/s", format_thousands(backlog_rate)), "meanwhile");
    results["backlog_per_second"] = backlog_rate.into();
    results["backlog_events"] = ctx.options.pending.into();
    results["p99_ratio"] = ratio.into();
    Ok(results)
}

/// Creates a file with `count` pending events outside the tenants' directory, and returns its path.
fn prepare_backlog(fleet: &Fleet, count: usize) -> Result<PathBuf, LabError> {
    let path = fleet.fixture.dir.path().join("backlog.db");
    std::fs::copy(fleet.tenants.template(), &path).map_err(cannot("copy the template"))?;
    let mut events = EventGenerator::new(BACKLOG_TENANT, AGGREGATES).with_payload_size(PAYLOAD_BYTES);
    application::insert_backlog(&path, &mut events, count.max(1))?;
    sync_filesystem(fleet.fixture.dir.path()).map(|()| path)
}

fn report(ctx: &BenchContext<'_>, latencies: &[Duration]) -> Value {
    let mut results = json!({ "events": latencies.len() });
    for (name, quantile) in PERCENTILES {
        let latency = percentile(latencies, quantile);
        let value = format!("{:.2} ms", millis(latency));
        match name {
            "p50" => ctx.row(name, &value, &format!("of {} events", latencies.len())),
            "p99" => ctx.target_row(name, &value, "below 50 ms", latency < TARGET_P99),
            _ => ctx.row(name, &value, ""),
        }
        results[format!("{name}_ms")] = millis(latency).into();
    }
    results
}

/// Commits single events to the files in turn.
struct Writer<'a> {
    fleet: &'a Fleet,
    client: Client,
    files: Vec<(&'a str, EventGenerator)>,
    committed: usize,
}

impl<'a> Writer<'a> {
    fn new(fleet: &'a Fleet) -> Result<Self, LabError> {
        let events = |name| EventGenerator::new(name, 1).with_payload_size(PAYLOAD_BYTES);
        let files = fleet.names.iter().take(WRITTEN_FILES).map(|name| (name.as_str(), events(name))).collect();
        Ok(Self { fleet, client: Client::connect(&fleet.fixture.nats.url())?, files, committed: 0 })
    }

    /// Commits until `should_continue` returns false for the number of commits so far. Returns the sorted latencies.
    fn run(
        &mut self,
        mut should_continue: impl FnMut(usize) -> Result<bool, LabError>,
    ) -> Result<Vec<Duration>, LabError> {
        let expected = ExpectedEvents::default();
        let earlier = self.committed;
        let files = self.files.len();
        while self.committed == earlier || should_continue(self.committed - earlier)? {
            wait::check_interrupted()?;
            let next = Instant::now() + INTERVAL;
            let (name, events) = &mut self.files[self.committed % files];
            self.fleet.tenants.application(name, &expected)?.commit(&events.take(1))?;
            self.committed += 1;
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        let subjects: Vec<_> = self.files.iter().map(|(name, _)| format!("events.{name}.>")).collect();
        let messages = wait::until("all events to be published", TIMEOUT, || {
            let messages = self.client.messages_on("EVENTS", &subjects)?;
            let count = messages.len();
            ensure(count >= self.committed, || format!("{count} of {}", self.committed)).map(|()| messages)
        })?;
        let report = DeliveryReport::check(&expected, &messages[earlier..]);
        ensure(report.passed(), || format!("the delivery check failed: {report}")).map(|()| report.latencies)
    }
}
