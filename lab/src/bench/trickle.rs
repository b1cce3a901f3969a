//! Measures the cost per event at low rates: the daemon's CPU time, wakeups and system calls. The baseline is the CPU
//! time of the application's own commit.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::application::Generator;
use crate::bench::latency::{all_published, proven};
use crate::bench::{Ground, PAYLOAD, at_rates, each, millis};
use crate::process::{Process, threads, wake_ups};
use crate::{Trouble, cannot, wait};

/// Transactions per second, with one event each.
const RATES: [u64; 4] = [10, 50, 200, 1_000];

/// At this rate, the CPU time per event must meet either the absolute target or the one relative to a commit.
const JUDGED: u64 = 50;
const MOST: f64 = 0.7;
const TIMES: f64 = 2.5;

/// The number of events for which system calls are counted.
const COUNTED: usize = 50;

pub(super) fn trickle(ctx: &Ground<'_>) -> Result<Value, Trouble> {
    at_rates(&RATES, |per_second| trickle_at(ctx, per_second))
}

fn trickle_at(ctx: &Ground<'_>, per_second: u64) -> Result<Value, Trouble> {
    let seconds = ctx.options.duration.as_secs().max(1);
    ctx.heading_on_servers(&format!(
        "trickle: another process commits one event per transaction, {per_second} per second for {seconds} s"
    ));
    let mut fixture = ctx.world("trickle")?;
    fixture.node.start()?;
    let (mut application, mut events) = (fixture.application()?, Generator::new("asset", 50).sized(PAYLOAD));
    let interval = Duration::from_secs(1) / u32::try_from(per_second).unwrap_or(u32::MAX);
    let count = (seconds * per_second) as usize;
    let daemon = fixture.node.daemon()?.id();
    // The first event wakes an idle daemon, so it is not measured.
    application.commit(&events.take(1))?;
    all_published(&mut fixture, 1)?;
    let (before, woken_before) = (fixture.node.cpu_seconds()?, wake_ups(daemon)?);
    let commit_cpu = application.commit_steadily(&mut events, interval, count)?.as_secs_f64();
    let messages = all_published(&mut fixture, count + 1)?;
    let (cpu, woken) = (fixture.node.cpu_seconds()? - before, wake_ups(daemon)?.saturating_sub(woken_before));
    let latency = millis(proven(&fixture, &messages)?.latency(0.5));
    let trace = Trace::attach(daemon, &fixture.folder.path().join("calls"))?;
    if trace.is_some() {
        application.commit_steadily(&mut events, interval, COUNTED)?;
        all_published(&mut fixture, count + 1 + COUNTED)?;
    }
    let calls = trace.map(Trace::calls).transpose()?;
    let (cpu, commit_cpu, woken) = (each(cpu, count) / 1e3, each(commit_cpu, count) / 1e3, woken as f64 / count as f64);
    let calls = calls.map(|calls| calls as f64 / COUNTED as f64);
    let ratio = cpu / commit_cpu;
    ctx.figure("application CPU", &format!("{commit_cpu:.2} ms"), "per commit");
    let (name, value) = ("daemon CPU", format!("{cpu:.2} ms"));
    if per_second == JUDGED {
        let target = format!("at most {MOST} ms or {TIMES}x a commit, measured {ratio:.1}x");
        ctx.goal(name, &value, &target, cpu <= MOST || ratio <= TIMES);
    } else {
        ctx.figure(name, &value, &format!("per event, {ratio:.1}x a commit"));
    }
    ctx.figure("thread wakeups", &format!("{woken:.1}"), "per event");
    match calls {
        Some(calls) => ctx.figure("system calls", &format!("{calls:.0}"), "per event"),
        None => ctx.figure("system calls", "?", "requires strace and root"),
    }
    ctx.figure("p50", &format!("{latency:.2} ms"), "from the return of COMMIT to the stream's timestamp");
    Ok(json!({
        "events": count, "cpu_ms_per_event": cpu, "commit_cpu_ms": commit_cpu, "times_commit": ratio,
        "wake_ups_per_event": woken, "system_calls_per_event": calls, "p50_ms": latency,
    }))
}

/// Counts a process's system calls with strace.
struct Trace {
    strace: Process,
    table: PathBuf,
}

impl Trace {
    /// Attaches strace. Returns `None` if strace is not installed or not permitted to attach.
    fn attach(pid: u32, summary_path: &Path) -> Result<Option<Self>, Trouble> {
        let mut command = Command::new("strace");
        command.args(["-f", "-c", "-p", &pid.to_string(), "-o"]).arg(summary_path);
        command.stdin(Stdio::null()).stderr(Stdio::null());
        let Ok(mut strace) = Process::spawn(&mut command, "strace") else { return Ok(None) };
        let traced = wait::until("strace to attach", Duration::from_secs(10), || match strace.ended() {
            Some(_) => Ok(false),
            None if is_traced(pid) => Ok(true),
            None => Err("not yet"),
        })?;
        Ok(traced.then(|| Self { strace, table: summary_path.to_owned() }))
    }

    fn calls(mut self) -> Result<u64, Trouble> {
        self.strace.signal(Signal::INT)?;
        self.strace.wait(Duration::from_secs(10))?;
        let text = std::fs::read_to_string(&self.table).map_err(cannot("read the strace summary"))?;
        total(&text).ok_or_else(|| Trouble::failed(format!("the strace summary has no total: {text}")))
    }
}

/// Returns whether every thread of the process is being traced.
fn is_traced(pid: u32) -> bool {
    let statuses = threads(pid, "status").unwrap_or_default();
    !statuses.is_empty() && statuses.iter().all(|status| !status.contains("TracerPid:\t0\n"))
}

/// Parses the total number of calls from the output of `strace -c`.
fn total(summary: &str) -> Option<u64> {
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
        assert_eq!(total(summary), Some(174));
        assert_eq!(total("strace: cannot attach"), None);
    }
}
