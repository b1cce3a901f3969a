//! `outboxd demo` and `bench`, which run this binary as a child process. Server packages are built without them.

use clap::ValueEnum;
use outboxd_lab::{bench, demo};

use crate::cli::verbs::{Bench, Measure, Server};
use crate::cli::{CliError, Exit};

pub(super) fn demo(fast: bool, keep: bool) -> Result<Exit, CliError> {
    Ok(Exit::from_code(demo::run(demo::DemoOptions { fast, keep })))
}

pub(super) fn bench(options: Bench) -> Result<Exit, CliError> {
    let measures = if options.measures.is_empty() { Measure::value_variants() } else { &options.measures };
    let code = bench::run(bench::BenchOptions {
        measures: measures.iter().copied().map(measure).collect(),
        server: match options.server {
            Server::Default => bench::Setting::Default,
            Server::Always => bench::Setting::Always,
            Server::R3 => bench::Setting::R3,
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

fn measure(measure: Measure) -> bench::Measure {
    match measure {
        Measure::Drain => bench::Measure::DRAIN,
        Measure::OneAggregate => bench::Measure::ONE_AGGREGATE,
        Measure::Latency => bench::Measure::LATENCY,
        Measure::Trickle => bench::Measure::TRICKLE,
        Measure::Scheduled => bench::Measure::SCHEDULED,
        Measure::Flatness => bench::Measure::FLATNESS,
        Measure::Impact => bench::Measure::IMPACT,
        Measure::Retention => bench::Measure::RETENTION,
        Measure::Memory => bench::Measure::MEMORY,
        Measure::Idle => bench::Measure::IDLE,
        Measure::Inbox => bench::Measure::INBOX,
        Measure::Ingest => bench::Measure::INGEST,
    }
}
