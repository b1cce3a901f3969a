//! Counts the instructions, allocations and system calls that a daemon needs per event. `cargo instructions` prints them.
//!
//! Counts show a difference of a few percent, which times on a shared machine do not. Each workload runs with a small
//! and a large backlog, and the difference leaves out the daemon's startup and shutdown.

mod callgrind;
mod strace;
mod workload;

use std::path::Path;
use std::process::Command;

use crate::LabError;
use crate::workdir::Workdir;

pub use workload::Workload;

/// The large backlog has this many times the events of the small one.
const LARGE_FACTOR: usize = 5;

/// What one event costs the daemon, over all of its threads.
#[derive(Clone, Copy, Debug)]
pub struct EventCost {
    /// Instructions in user space.
    pub instructions: f64,
    /// Allocations and reallocations, by Rust code and by SQLite.
    pub allocations: f64,
    pub system_calls: f64,
}

/// Checks that the programs which do the counting are installed.
pub fn check_tools() -> Result<(), LabError> {
    for tool in ["valgrind", "strace", "cc"] {
        let output = Command::new(tool).arg("--version").output();
        output.map_err(|error| LabError::failed(format!("cannot run {tool} ({error}); install it")))?;
    }
    Ok(())
}

/// Measures `executable` with up to `events` events, and writes the Callgrind profile of the large backlog to `profile`.
/// Both paths must be absolute.
///
/// Returns `None` if the executable rejects the workload's configuration, as one from before that feature does.
pub fn measure(
    executable: &Path,
    workload: Workload,
    events: usize,
    profile: &Path,
) -> Result<Option<EventCost>, LabError> {
    if !workload.is_supported(executable)? {
        return Ok(None);
    }
    let few = (events / LARGE_FACTOR).max(1);
    let many = few * LARGE_FACTOR;
    let small = Totals::count(executable, workload, few, profile)?;
    let large = Totals::count(executable, workload, many, profile)?;
    let per_event = |small: u64, large: u64| large.saturating_sub(small) as f64 / (many - few) as f64;
    Ok(Some(EventCost {
        instructions: per_event(small.profile.instructions, large.profile.instructions),
        allocations: per_event(small.profile.allocations, large.profile.allocations),
        system_calls: per_event(small.system_calls, large.system_calls),
    }))
}

/// The counts from a daemon's start to its exit.
struct Totals {
    profile: callgrind::Profile,
    system_calls: u64,
}

impl Totals {
    /// System calls are counted in a run of their own, because Valgrind runs one thread at a time and has no vDSO.
    fn count(executable: &Path, workload: Workload, events: usize, profile: &Path) -> Result<Self, LabError> {
        let dir = Workdir::new("counters")?;
        workload.run(executable, events, callgrind::command(profile, dir.path())?)?;
        let summary = dir.path().join("summary");
        workload.run(executable, events, strace::command(&summary))?;
        Ok(Self { profile: callgrind::Profile::read(profile)?, system_calls: strace::read_total(&summary)? })
    }
}
