//! `outboxd bench`: measures throughput and latency on this machine, and compares them with baselines from the same
//! run.
//!
//! Shared machines are noisy, so the variants being compared are interleaved (A B C, A B C, ...) and medians are
//! reported. Ratios are more reliable than absolute rates. The daemons are child processes of this executable, and the
//! benchmark starts its own nats-servers.

mod capture;
mod context;
mod drain;
mod erase;
mod flatness;
mod impact;
mod inbox;
mod ingest;
mod latency;
mod link;
mod memory;
mod operations;
mod report;
mod resync;
mod retention;
mod sqlite_baseline;
mod table_copy;
mod tenants;
mod trickle;
mod webhook;

use std::time::Duration;

use serde_json::{Value, json};

use crate::{LabError, server_binary, wait};

pub use crate::history::History;
pub use context::ServerProfile;
use context::{BenchContext, BenchFixture};
pub use link::{Backlog, LinkProfile};

/// Runs a benchmark, prints its results and returns them as JSON.
type BenchmarkFn = fn(&BenchContext<'_>) -> Result<Value, LabError>;

/// A benchmark: its key in the JSON output and the function that runs it.
#[derive(Clone, Copy, Debug)]
pub struct Benchmark(&'static str, BenchmarkFn);

impl Benchmark {
    /// Drain rate of a backlog, compared with publishing alone and with the database work alone.
    pub const DRAIN: Self = Self("drain", drain::drain);
    /// Drain rate of a single aggregate's backlog, compared with plain atomic batches.
    pub const ONE_AGGREGATE: Self = Self("one_aggregate", drain::one_aggregate);
    /// Latency from another process's commit to the stream, compared with the round trip of a plain publish.
    pub const LATENCY: Self = Self("latency", latency::latency);
    /// CPU time and system calls per event at low rates, compared with the application's own commit.
    pub const TRICKLE: Self = Self("trickle", trickle::trickle);
    /// Delay from a scheduled event's due time to the stream.
    pub const SCHEDULED: Self = Self("scheduled", latency::scheduled);
    /// Drain rate and polling cost with and without a long history.
    pub const FLATNESS: Self = Self("flatness", flatness::flatness);
    /// An application's commit latency with and without a busy relay.
    pub const IMPACT: Self = Self("impact", impact::impact);
    /// How long retention holds the write lock, and its effect on an application's commits.
    pub const RETENTION: Self = Self("retention", retention::retention);
    /// How long it takes to erase one aggregate from a long history, and how long that holds the write lock.
    pub const ERASE: Self = Self("erase", erase::erase);
    /// Peak memory while draining large rows and many rows, and while an inbox applies those or makes them wait.
    pub const MEMORY: Self = Self("memory", memory::memory);
    /// CPU and memory use of an idle daemon.
    pub const IDLE: Self = Self("idle", latency::idle);
    /// Rate at which a second node applies events, the table handler compared with an SQL upsert, and the cost of a
    /// backlog and of waiting events.
    pub const INBOX: Self = Self("inbox", inbox::inbox);
    /// Rate of HTTP ingest, compared with direct inserts.
    pub const INGEST: Self = Self("ingest", ingest::ingest);
    /// Throughput, latency and memory of a webhook, compared with a bare HTTP client.
    pub const WEBHOOK: Self = Self("webhook", webhook::webhook);
    /// Idle cost, latency, throughput and wake rate of a daemon that serves a file per tenant.
    pub const TENANTS: Self = Self("tenants", tenants::tenants);
    /// Cost of capturing tables, compared with a handwritten trigger, a plain drain and a `SELECT *`.
    pub const CAPTURE: Self = Self("capture", capture::capture);
    /// The share of four slow links that the backlog of a sender or an inbox uses.
    pub const LINK: Self = Self("link", link::link);
    /// CPU time and peak memory of the operations other than the drain, at two sizes, compared with the drain.
    pub const OPERATIONS: Self = Self("operations", operations::operations);

    fn needs_server(&self) -> bool {
        self.0 != Self::WEBHOOK.0
    }
}

/// Options for [`run`].
#[derive(Clone, Debug)]
pub struct BenchOptions {
    /// The benchmarks to run, in order.
    pub benchmarks: Vec<Benchmark>,
    /// The durability and replication of the nats-servers.
    pub server: ServerProfile,
    /// The number of events in a backlog.
    pub events: usize,
    /// The number of aggregates in `operations`. With `None`, each aggregate has ten events.
    pub aggregates: Option<usize>,
    /// The payload size in `operations`, in bytes.
    pub payload: usize,
    /// How many times each comparison is repeated.
    pub rounds: usize,
    /// The duration of the latency, trickle, impact and idle benchmarks, and of such measurements in other ones.
    pub duration: Duration,
    /// The rows that precede the backlog in `flatness`. `retention` removes this many published rows, and `erase`
    /// publishes as many.
    pub history: History,
    /// The number of small pending rows in `memory`, `webhook` and `tenants`, and of the rows that `capture` compares
    /// and `inbox` resyncs.
    pub pending: usize,
    /// The largest number of idle files in `tenants`. Its other measurements use a tenth of them.
    pub files: usize,
    /// How many times `tenants` wakes an idle file.
    pub wakes: usize,
    /// The links that `link` imitates.
    pub links: Vec<LinkProfile>,
    /// The backlogs that `link` measures on each link.
    pub backlogs: Vec<Backlog>,
    /// Whether to print only a single JSON object.
    pub json: bool,
}

/// The payload size of a benchmark event.
const PAYLOAD_BYTES: usize = 300;

/// The number of aggregates in a backlog.
const AGGREGATES: usize = 1_000;

/// Runs the benchmarks and prints the results. Returns the exit code: 0 on success, 69 if a nats-server is needed but
/// not available, and 1 on any other error.
pub fn run(options: BenchOptions) -> u8 {
    match run_benchmarks(&options) {
        Ok(result) => {
            if options.json {
                crate::print(&format!("{result:#}\n"));
            }
            0
        }
        Err(error) => {
            eprintln!("outboxd bench: {error}");
            if matches!(error, LabError::ServerNotFound(_)) { 69 } else { 1 }
        }
    }
}

fn run_benchmarks(options: &BenchOptions) -> Result<Value, LabError> {
    crate::platform::procfs::ensure_available()?;
    wait::install_signal_handlers();
    let server = options.benchmarks.iter().any(Benchmark::needs_server).then(server_binary::nats_server).transpose()?;
    let ctx = BenchContext::new(options)?;
    let environment = ctx.environment(server.as_deref());
    ctx.print_environment(&environment);
    let mut result = json!({ "about": environment });
    for Benchmark(name, run) in &options.benchmarks {
        wait::check_interrupted()?;
        result[*name] = run(&ctx)?;
    }
    Ok(result)
}

/// Calls `measure` for each rate and collects the results in a JSON object.
fn at_rates(per_second: &[u64], measure: impl Fn(u64) -> Result<Value, LabError>) -> Result<Value, LabError> {
    per_second.iter().map(|rate| Ok((format!("at_{rate}_per_second"), measure(*rate)?))).collect()
}

/// Returns events per second.
fn rate(events: usize, elapsed: Duration) -> f64 {
    events as f64 / elapsed.as_secs_f64()
}

/// Converts a total time in seconds to microseconds per event.
fn micros_per_event(seconds: f64, events: usize) -> f64 {
    seconds * 1e6 / events.max(1) as f64
}

fn millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1_000.0
}

/// Returns the median. For an even number of values, returns the lower of the middle two.
fn median(values: &[f64]) -> f64 {
    median_of(values, |value| *value)
}

/// Returns the median of `value` over all rounds.
fn median_of<T>(rounds: &[T], value: impl Fn(&T) -> f64) -> f64 {
    let mut sorted: Vec<f64> = rounds.iter().map(value).collect();
    sorted.sort_by(f64::total_cmp);
    sorted.get(sorted.len().saturating_sub(1) / 2).copied().unwrap_or(0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_is_a_measured_value() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0]), 1.0);
        assert_eq!(median(&[]), 0.0);
    }
}
