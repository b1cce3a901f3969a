//! Measures what an operation costs the commands and the daemon of one node.

use std::process::ExitStatus;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::Value;

use crate::bench::drain::DRAIN_TIMEOUT;
use crate::node::Node;
use crate::platform::procfs;
use crate::process::{self, Process};
use crate::{LabError, cannot, ensure, wait};

/// A daemon is quiet once it has used less than [`QUIET_CPU_SECONDS`] in this time.
const QUIET_PERIOD: Duration = Duration::from_millis(200);
const QUIET_CPU_SECONDS: f64 = 0.004;

/// The time between two readings of a command's peak memory.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Cost {
    pub(super) command_cpu_ms: f64,
    pub(super) daemon_cpu_ms: f64,
    pub(super) command_peak_mib: f64,
    pub(super) daemon_peak_mib: f64,
}

impl Cost {
    pub(super) fn cpu_ms(&self) -> f64 {
        self.command_cpu_ms + self.daemon_cpu_ms
    }

    pub(super) fn peak_mib(&self) -> f64 {
        self.command_peak_mib + self.daemon_peak_mib
    }

    /// Divides the CPU time by the number of times that the operation was repeated.
    pub(super) fn per(self, repeats: usize) -> Self {
        let command_cpu_ms = self.command_cpu_ms / repeats as f64;
        let daemon_cpu_ms = self.daemon_cpu_ms / repeats as f64;
        Self { command_cpu_ms, daemon_cpu_ms, ..self }
    }
}

/// A running measurement.
#[derive(Default)]
pub(super) struct Meter {
    cost: Cost,
    /// The daemon's CPU seconds that precede the operation, or `None` if no daemon takes part.
    daemon_cpu_before: Option<f64>,
}

impl Meter {
    /// Begins a measurement as soon as the node's running daemon is quiet.
    pub(super) fn beside_daemon(node: &mut Node) -> Result<Self, LabError> {
        Ok(Self { cost: Cost::default(), daemon_cpu_before: Some(cpu_when_quiet(node)?) })
    }

    /// Starts the daemon as a part of the operation, so its startup counts.
    pub(super) fn spawn_daemon(&mut self, node: &mut Node) -> Result<(), LabError> {
        self.daemon_cpu_before = Some(0.0);
        node.spawn()
    }

    /// Runs a command whose arguments are separated by spaces, and returns its output.
    pub(super) fn run(&mut self, node: &Node, command: &str) -> Result<String, LabError> {
        let arguments = Vec::from_iter(command.split(' '));
        node.cli_with(&arguments, |process| self.watch(process))?.ok()
    }

    /// Like [`Self::run`], with `--json`.
    pub(super) fn run_json(&mut self, node: &Node, command: &str) -> Result<Value, LabError> {
        let output = self.run(node, &format!("{command} --json"))?;
        serde_json::from_str(&output).map_err(cannot(format!("parse the output of `{command}`")))
    }

    /// Ends the measurement. If a daemon takes part, waits until it is quiet and then stops it.
    pub(super) fn finish(mut self, node: &mut Node) -> Result<Cost, LabError> {
        if let Some(before) = self.daemon_cpu_before {
            self.cost.daemon_cpu_ms = (cpu_when_quiet(node)? - before) * 1_000.0;
            let (_, peak) = node.resident_bytes()?;
            self.cost.daemon_peak_mib = mib(peak);
            node.stop_cleanly()?;
        }
        Ok(self.cost)
    }

    /// Waits for a command to exit, and reads its CPU time before it is reaped.
    ///
    /// The peak memory is sampled, because `ru_maxrss` would include the memory of this process before the `exec`.
    fn watch(&mut self, command: &mut Process) -> Result<ExitStatus, LabError> {
        let start = Instant::now();
        while !procfs::is_zombie(command.id())? {
            // A process that is exiting has already released its memory.
            if let Ok((_, peak)) = process::resident_bytes(command.id()) {
                self.cost.command_peak_mib = self.cost.command_peak_mib.max(mib(peak));
            }
            wait::check_interrupted()?;
            ensure(start.elapsed() < DRAIN_TIMEOUT, || format!("the command still runs after {DRAIN_TIMEOUT:?}"))?;
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        self.cost.command_cpu_ms += process::cpu_seconds(command.id())? * 1_000.0;
        command.wait(DRAIN_TIMEOUT)
    }
}

/// Waits until the daemon is quiet, and returns its CPU seconds.
fn cpu_when_quiet(node: &mut Node) -> Result<f64, LabError> {
    let start = Instant::now();
    loop {
        let before = node.cpu_seconds()?;
        std::thread::sleep(QUIET_PERIOD);
        let after = node.cpu_seconds()?;
        if after - before < QUIET_CPU_SECONDS {
            return Ok(after);
        }
        wait::check_interrupted()?;
        ensure(start.elapsed() < DRAIN_TIMEOUT, || format!("the daemon is still busy after {DRAIN_TIMEOUT:?}"))?;
    }
}

fn mib(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
