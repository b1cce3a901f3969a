//! `cargo instructions`: prints what one event costs the daemon, for several executables side by side.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use outboxd_lab::instructions::{EventCost, Workload, check_tools, measure};
use outboxd_lab::{LabError, cannot};

/// Where the profiles are kept, relative to the working directory.
const PROFILES: &str = "target/instructions";

/// A backlog that takes Callgrind about ten seconds.
const EVENTS: usize = 10_000;

fn main() -> ExitCode {
    match compare() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn compare() -> Result<(), LabError> {
    let (workloads, executables) = read_arguments()?;
    check_tools()?;
    let profiles = std::path::absolute(PROFILES).map_err(cannot("find the working directory"))?;
    std::fs::create_dir_all(&profiles).map_err(cannot(format!("create {PROFILES}")))?;
    let mut heading = format!("{:<28}", "per event");
    for (number, executable) in (1..).zip(&executables) {
        println!("{number}: {}", executable.display());
        heading += &format!("{number:>14}{:10}", "");
    }
    println!("\n{}", heading.trim_end());
    for workload in workloads {
        let mut costs = Vec::new();
        for (number, executable) in (1..).zip(&executables) {
            let profile = profiles.join(format!("{}.{number}", workload.name()));
            costs.push(measure(executable, workload, EVENTS, &profile)?);
        }
        print_row(workload.name(), "instructions", 0, &costs, |cost| cost.instructions);
        print_row("", "allocations", 1, &costs, |cost| cost.allocations);
        print_row("", "system calls", 2, &costs, |cost| cost.system_calls);
    }
    println!("\nThe profiles for callgrind_annotate are in {PROFILES}.");
    Ok(())
}

fn read_arguments() -> Result<(Vec<Workload>, Vec<PathBuf>), LabError> {
    let names = Workload::ALL.map(Workload::name).join(", ");
    let usage = format!("usage: cargo instructions [WORKLOAD...] EXECUTABLE...\nworkloads: {names}");
    let mut workloads = Vec::new();
    let mut executables = Vec::new();
    for argument in std::env::args_os().skip(1) {
        if let Some(workload) = Workload::ALL.into_iter().find(|workload| argument == workload.name()) {
            workloads.push(workload);
        } else if let Ok(executable) = Path::new(&argument).canonicalize() {
            executables.push(executable);
        } else {
            return Err(LabError::failed(format!("{} is neither a workload nor a file\n{usage}", argument.display())));
        }
    }
    if executables.is_empty() {
        return Err(LabError::failed(usage));
    }
    if workloads.is_empty() {
        workloads.extend(Workload::ALL);
    }
    Ok((workloads, executables))
}

/// Prints one count of each executable, with its change from the first executable that supports the workload.
fn print_row(workload: &str, name: &str, decimals: usize, costs: &[Option<EventCost>], count: fn(&EventCost) -> f64) {
    let mut line = format!("{workload:<15}{name:<13}");
    let mut baseline: Option<f64> = None;
    for cost in costs {
        let Some(value) = cost.as_ref().map(count) else {
            line += &format!("{:>14}{:10}", "unsupported", "");
            continue;
        };
        let change = baseline.map(|baseline| format!("{:+.1} %", (value / baseline - 1.0) * 100.0));
        line += &format!("{value:>14.decimals$}{:>10}", change.unwrap_or_default());
        baseline.get_or_insert(value);
    }
    println!("{}", line.trim_end());
}
