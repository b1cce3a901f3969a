//! Measures the cost per event at low rates: the daemon's CPU time, wakeups and system calls. The baseline is the CPU
//! time of the application's own commit.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::application::EventGenerator;
use crate::bench::latency::{verify_delivery, wait_until_published};
use crate::bench::{BenchContext, PAYLOAD_BYTES, at_rates, micros_per_event, millis};
use crate::platform::procfs::read_thread_files;
use crate::process::{Process, wakeups};
use crate::{LabError, cannot, wait};

/// Transactions per second, with one event each.
const RATES: [u64; 4] = [10, 50, 200, 1_000];

/// At this rate, the CPU time per event must meet either the absolute target or the one relative to a commit.
const TARGET_RATE: u64 = 50;
const TARGET_CPU_MS: f64 = 0.7;
const TARGET_CPU_RATIO: f64 = 2.5;

/// The number of events for which system calls are counted.
const TRACED_EVENTS: usize = 50;

pub(super) fn trickle(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    at_rates(&RATES, |per_second| trickle_at(ctx, per_second))
}

fn trickle_at(ctx: &BenchContext<'_>, per_second: u64) -> Result<Value, LabError> {
    let seconds = ctx.options.duration.as_secs().max(1);
    ctx.heading_with_profile(&format!(
        "trickle: another process commits one event per transaction, {per_second} per second for {seconds} s"
    ));
    let mut fixture = ctx.fixture("trickle")?;
    fixture.node.start()?;
    let mut application = fixture.application()?;
    let mut events = EventGenerator::new("asset", 50).with_payload_size(PAYLOAD_BYTES);
    let interval = Duration::from_secs(1) / u32::try_from(per_second).unwrap_or(u32::MAX);
    let count = (seconds * per_second) as usize;
    let daemon = fixture.node.daemon()?.id();
    // The first event wakes an idle daemon, so it is not measured.
    application.commit(&events.take(1))?;
    wait_until_published(&mut fixture, 1)?;
    let before = fixture.node.cpu_seconds()?;
    let woken_before = wakeups(daemon)?;
    let commit_cpu = application.commit_at_interval(&mut events, interval, count)?.as_secs_f64();
    let messages = wait_until_published(&mut fixture, count + 1)?;
    let cpu = fixture.node.cpu_seconds()? - before;
    let woken = wakeups(daemon)?.saturating_sub(woken_before);
    let latency = millis(verify_delivery(&fixture, &messages)?.latency(0.5));
    let trace = SyscallCounter::attach(daemon, "all", &fixture.dir.path().join("calls"))?;
    if trace.is_some() {
        application.commit_at_interval(&mut events, interval, TRACED_EVENTS)?;
        wait_until_published(&mut fixture, count + 1 + TRACED_EVENTS)?;
    }
    let calls = trace.map(SyscallCounter::finish).transpose()?;
    let cpu = micros_per_event(cpu, count) / 1e3;
    let commit_cpu = micros_per_event(commit_cpu, count) / 1e3;
    let woken = woken as f64 / count as f64;
    let calls = calls.map(|calls| calls as f64 / TRACED_EVENTS as f64);
    let ratio = cpu / commit_cpu;
    ctx.row("application CPU", &format!("{commit_cpu:.2} ms"), "per commit");
    let name = "daemon CPU";
    let value = format!("{cpu:.2} ms");
    if per_second == TARGET_RATE {
        let target = format!("at most {TARGET_CPU_MS} ms or {TARGET_CPU_RATIO}x a commit, measured {ratio:.1}x");
        ctx.target_row(name, &value, &target, cpu <= TARGET_CPU_MS || ratio <= TARGET_CPU_RATIO);
    } else {
        ctx.row(name, &value, &format!("per event, {ratio:.1}x a commit"));
    }
    ctx.row("thread wakeups", &format!("{woken:.1}"), "per event");
    match calls {
        Some(calls) => ctx.row("system calls", &format!("{calls:.0}"), "per event"),
        None => ctx.row("system calls", "?", "requires strace and root"),
    }
    ctx.row("p50", &format!("{latency:.2} ms"), "from the return of COMMIT to the stream's timestamp");
    Ok(json!({
        "events": count, "cpu_ms_per_event": cpu, "commit_cpu_ms": commit_cpu, "times_commit": ratio,
        "wake_ups_per_event": woken, "system_calls_per_event": calls, "p50_ms": latency,
    }))
}

/// Counts a process's system calls with strace.
pub(super) struct SyscallCounter {
    strace: Process,
    summary_path: PathBuf,
}

impl SyscallCounter {
    /// Starts counting `calls`, a list as for `strace --trace`. Returns `None` if strace is not installed or not
    /// permitted to attach.
    pub(super) fn attach(pid: u32, calls: &str, summary_path: &Path) -> Result<Option<Self>, LabError> {
        let mut command = Command::new("strace");
        command.args(["-f", "-c", "-e", &format!("trace={calls}"), "-p", &pid.to_string(), "-o"]).arg(summary_path);
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let Ok(mut strace) = Process::spawn(&mut command, "strace") else { return Ok(None) };
        let traced = wait::until("strace to attach", Duration::from_secs(10), || match strace.try_wait() {
            Some(_) => Ok(false),
            None if is_traced(pid) => Ok(true),
            None => Err("not yet"),
        })?;
        Ok(traced.then(|| Self { strace, summary_path: summary_path.to_owned() }))
    }

    pub(super) fn finish(mut self) -> Result<u64, LabError> {
        self.strace.signal(Signal::INT)?;
        self.strace.wait(Duration::from_secs(10))?;
        let text = std::fs::read_to_string(&self.summary_path).map_err(cannot("read the strace summary"))?;
        parse_total(&text).ok_or_else(|| LabError::failed(format!("the strace summary has no total: {text}")))
    }
}

/// Returns whether every thread of the process is being traced.
fn is_traced(pid: u32) -> bool {
    let statuses = read_thread_files(pid, "status").unwrap_or_default();
    !statuses.is_empty() && statuses.iter().all(|status| !status.contains("TracerPid:\t0\n"))
}

/// Parses the total number of calls from the output of `strace -c`.
fn parse_total(summary: &str) -> Option<u64> {
    let line = summary.lines().rfind(|line| line.ends_with(" total"))?;
    line.split_whitespace().nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_total_from_strace_summary() {
        let summary = "% time     seconds  usecs/call     calls    errors syscall\n\
                     ------ ----------- ----------- --------- --------- ----------------\n \
                     60.00    0.000600           6       100         3 futex\n\
                     ------ ----------- ----------- --------- --------- ----------------\n\
                     100.00    0.001000           5       174         3 total\n";
        assert_eq!(parse_total(summary), Some(174));
        assert_eq!(parse_total("strace: cannot attach"), None);
    }
}
