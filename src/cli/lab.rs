//! `outboxd demo` and `bench`, which run this binary as a child process, and the nats-server of `dev`. Server packages
//! are built without them.

use std::io::{BufRead, BufReader};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use clap::ValueEnum;
use outboxd_lab::process::Process;
use outboxd_lab::{LabError, bench, cannot, demo, server, server_binary};
use rustix::process::Signal;

use crate::cli::args::{Backlog, BenchArgs, Benchmark, LinkProfile, ServerProfile};
use crate::cli::{CliError, Exit, render};
use outboxd_admin::dev::DevDirectory;

pub(super) fn demo(fast: bool, keep: bool) -> Result<Exit, CliError> {
    Ok(Exit::from(demo::run(demo::DemoOptions { fast, keep })))
}

pub(super) fn bench(options: BenchArgs) -> Result<Exit, CliError> {
    let measures = if options.measures.is_empty() { default_benchmarks() } else { options.measures };
    let code = bench::run(bench::BenchOptions {
        benchmarks: measures.into_iter().map(measure).collect(),
        server: match options.server {
            ServerProfile::Default => bench::ServerProfile::Default,
            ServerProfile::Always => bench::ServerProfile::Always,
            ServerProfile::R3 => bench::ServerProfile::R3,
        },
        events: options.events,
        aggregates: options.aggregates,
        payload: options.payload,
        rounds: options.rounds,
        duration: options.duration,
        history: bench::History { published: options.published, failed: options.failed, backoff: options.backoff },
        pending: options.pending,
        files: options.files,
        wakes: options.wakes,
        links: chosen_or_all(options.links).into_iter().map(link_profile).collect(),
        backlogs: chosen_or_all(options.backlogs).into_iter().map(backlog).collect(),
        json: options.json.json,
    });
    Ok(Exit::from(code))
}

/// Leaves out `link`, whose results depend on the imitated links rather than on this machine, and `operations`,
/// which takes minutes by itself.
fn default_benchmarks() -> Vec<Benchmark> {
    let is_default = |benchmark: &Benchmark| !matches!(benchmark, Benchmark::Link | Benchmark::Operations);
    Benchmark::value_variants().iter().copied().filter(is_default).collect()
}

fn chosen_or_all<T: ValueEnum>(chosen: Vec<T>) -> Vec<T> {
    if chosen.is_empty() { T::value_variants().to_vec() } else { chosen }
}

fn link_profile(profile: LinkProfile) -> bench::LinkProfile {
    match profile {
        LinkProfile::Broadband => bench::LinkProfile::BROADBAND,
        LinkProfile::Weak4g => bench::LinkProfile::WEAK_4G,
        LinkProfile::LteM => bench::LinkProfile::LTE_M,
        LinkProfile::Satellite => bench::LinkProfile::SATELLITE,
    }
}

fn backlog(backlog: Backlog) -> bench::Backlog {
    match backlog {
        Backlog::Sender => bench::Backlog::Sender,
        Backlog::OneAggregate => bench::Backlog::OneAggregate,
        Backlog::Inbox => bench::Backlog::Inbox,
    }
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
        Benchmark::Erase => bench::Benchmark::ERASE,
        Benchmark::Memory => bench::Benchmark::MEMORY,
        Benchmark::Idle => bench::Benchmark::IDLE,
        Benchmark::Inbox => bench::Benchmark::INBOX,
        Benchmark::Ingest => bench::Benchmark::INGEST,
        Benchmark::Webhook => bench::Benchmark::WEBHOOK,
        Benchmark::Tenants => bench::Benchmark::TENANTS,
        Benchmark::Capture => bench::Benchmark::CAPTURE,
        Benchmark::Link => bench::Benchmark::LINK,
        Benchmark::Operations => bench::Benchmark::OPERATIONS,
    }
}

/// The nats-server of `dev`. It does not outlive this process.
///
/// It takes flags, because its directory can have any name, and only its token from a file. Its log tells when it is
/// ready, so that nothing connects to another program that has the port.
pub(super) struct PrivateServer {
    directory: DevDirectory,
    port: u16,
    process: Process,
    log: Receiver<String>,
}

impl PrivateServer {
    /// The time limit for each step of the start, which includes reading the store, and for stopping.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Locates the executable, and downloads it if necessary.
    pub(super) fn find() -> Result<(), CliError> {
        server_binary::nats_server().map(drop).map_err(unavailable)
    }

    /// Starts the server with its store in `directory`, on `port` if that is free.
    pub(super) fn start(directory: &DevDirectory, port: Option<u16>) -> Result<Self, CliError> {
        if let Some(Ok(server)) = port.map(|port| Self::start_on(directory, port)) {
            return Ok(server);
        }
        server::unused_port().and_then(|port| Self::start_on(directory, port)).map_err(unavailable)
    }

    fn start_on(directory: &DevDirectory, port: u16) -> Result<Self, LabError> {
        let (output, input) = std::io::pipe().map_err(cannot("create a pipe"))?;
        let mut command = Command::new(server_binary::nats_server()?);
        command.args(["--jetstream", "--addr", "127.0.0.1", "--port", &port.to_string(), "--store_dir"]);
        command.arg(directory.path().join("store")).arg("--config").arg(directory.server_config());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(input);
        let process = Process::spawn(&mut command, "nats-server")?;
        // The command holds the other end of the pipe.
        drop(command);
        let (sender, log) = mpsc::channel::<String>();
        let lines = BufReader::new(output).split(b'\n').map_while(Result::ok);
        let mut lines = lines.map(|line| String::from_utf8_lossy(&line).into_owned());
        std::thread::spawn(move || lines.try_for_each(|line| sender.send(line)));
        let mut last: String = "no output".into();
        while let Ok(line) = log.recv_timeout(Self::TIMEOUT) {
            last = line;
            if last.contains("Listening for client connections") {
                return Ok(Self { directory: directory.clone(), port, process, log });
            }
        }
        Err(LabError::failed(format!("nats-server did not start: {last}")))
    }

    pub(super) fn port(&self) -> u16 {
        self.port
    }

    /// Prints the errors that the server has logged, and returns its status if it has exited.
    pub(super) fn poll(&mut self) -> Option<ExitStatus> {
        let errors = self.log.try_iter().filter(|line| line.contains("[ERR]") || line.contains("[FTL]"));
        for line in errors {
            render::stderr(&format!("nats-server: {line}"));
        }
        self.process.try_wait()
    }

    /// Starts a server that has exited again, on the same port.
    pub(super) fn restart(&mut self) -> Result<(), CliError> {
        *self = Self::start_on(&self.directory, self.port).map_err(unavailable)?;
        Ok(())
    }

    /// Stops the server gracefully, if it is running.
    pub(super) fn stop(mut self) -> Result<(), CliError> {
        // This fails only if it has already exited.
        let _ = self.process.signal(Signal::TERM);
        self.process.wait(Self::TIMEOUT).map(drop).map_err(unavailable)
    }
}

fn unavailable(error: LabError) -> CliError {
    CliError::unavailable(error.to_string())
}
