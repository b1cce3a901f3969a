//! `outboxd demo` and `bench`, which run this binary as a child process. Server packages are built without them.

use clap::ValueEnum;
use outboxd_lab::{bench, demo};

use crate::cli::args::{BenchArgs, Benchmark, ServerProfile};
use crate::cli::{CliError, Exit};

pub(super) fn demo(fast: bool, keep: bool) -> Result<Exit, CliError> {
    Ok(Exit::from_code(demo::run(demo::DemoOptions { fast, keep })))
}

pub(super) fn bench(options: BenchArgs) -> Result<Exit, CliError> {
    let measures = if options.measures.is_empty() { Benchmark::value_variants() } else { &options.measures };
    let code = bench::run(bench::BenchOptions {
        benchmarks: measures.iter().copied().map(measure).collect(),
        server: match options.server {
            ServerProfile::Default => bench::ServerProfile::Default,
            ServerProfile::Always => bench::ServerProfile::Always,
            ServerProfile::R3 => bench::ServerProfile::R3,
        },
        events: options.events,
        rounds: options.rounds,
        duration: options.duration,
        history: bench::History { published: options.published, failed: options.failed, backoff: options.backoff },
        pending: options.pending,
        json: options.json.json,
    });
    Ok(Exit::from_code(code))
}

fn measure(measure: Benchmark) -> bench::Benchmark {
    match measure {
        Benchmark::Drain => bench::Benchmark::DRAIN,
        Benchmark::OneAggregate => bench::Benchmark::ONE_AGGREGATE,
        Benchmark::Latency => bench::Benchmark::LATENCY,
        Benchmark::Trickle => bench::Benchmark::TRICKLE,
        Benchmark::Scheduled => bench::Benchmark::SCHEDULED,
        Benchmark::Flatness => bench::Benchmark::FLATNESS,
        Benchmark::Impact => bench::Benchmark::IMPACT,
        Benchmark::Retention => bench::Benchmark::RETENTION,
        Benchmark::Memory => bench::Benchmark::MEMORY,
        Benchmark::Idle => bench::Benchmark::IDLE,
        Benchmark::Inbox => bench::Benchmark::INBOX,
        Benchmark::Ingest => bench::Benchmark::INGEST,
        Benchmark::Webhook => bench::Benchmark::WEBHOOK,
    }
}
