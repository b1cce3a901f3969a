//! Runs a program under Callgrind and reads the totals from its profile.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::isolation::isolated_command;
use crate::{LabError, cannot, ensure};

/// The functions through which Rust code and SQLite allocate. None of them calls another.
const ALLOCATORS: [&str; 5] =
    ["mi_malloc_aligned", "mi_zalloc_aligned", "mi_realloc_aligned", "sqlite3MemMalloc", "sqlite3MemRealloc"];

/// Returns the command to which the program and its arguments are appended. It needs files that are written to `dir`.
pub(super) fn command(profile: &Path, dir: &Path) -> Result<Command, LabError> {
    let mut command = isolated_command("valgrind");
    command.env("LD_PRELOAD", build_slow_clock(dir)?);
    // Callgrind counts `rep movsb` and `rep stosb` once per byte, so glibc is told to use its vector loops.
    command.env("GLIBC_TUNABLES", "glibc.cpu.hwcaps=-ERMS");
    command.args(["--quiet", "--tool=callgrind", "--compress-strings=no"]);
    command.arg(format!("--callgrind-out-file={}", profile.display()));
    Ok(command)
}

/// Compiles `slow_clock.c`, and returns the path of the library.
fn build_slow_clock(dir: &Path) -> Result<PathBuf, LabError> {
    let source = dir.join("slow_clock.c");
    let library = dir.join("slow_clock.so");
    std::fs::write(&source, include_str!("slow_clock.c")).map_err(cannot("write slow_clock.c"))?;
    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&library).arg(&source).arg("-ldl");
    let output = compiler.output().map_err(cannot("run cc"))?;
    ensure(output.status.success(), || String::from_utf8_lossy(&output.stderr))?;
    Ok(library)
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Profile {
    pub(super) instructions: u64,
    pub(super) allocations: u64,
}

impl Profile {
    pub(super) fn read(path: &Path) -> Result<Self, LabError> {
        let step = format!("read the profile {}", path.display());
        let text = std::fs::read_to_string(path).map_err(cannot(&step))?;
        Self::parse(&text).ok_or("it is incomplete").map_err(cannot(step))
    }

    /// A line `calls=COUNT POSITION` counts the calls of the function in the preceding line `cfn=NAME`.
    fn parse(text: &str) -> Option<Self> {
        let mut instructions = None;
        let mut allocations = 0;
        let mut callee = "";
        for line in text.lines() {
            if let Some(name) = line.strip_prefix("cfn=") {
                callee = name;
            } else if let Some(call) = line.strip_prefix("calls=")
                && ALLOCATORS.contains(&callee)
            {
                allocations += first_number(call)?;
            } else if let Some(totals) = line.strip_prefix("totals:") {
                instructions = first_number(totals);
            }
        }
        Some(Self { instructions: instructions?, allocations })
    }
}

fn first_number(text: &str) -> Option<u64> {
    text.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_calls_of_allocators_count_and_a_profile_needs_its_totals() {
        let calls = "fn=main\n0 5\ncfn=mi_malloc_aligned\ncalls=3 0\n0 60\ncfn=memcpy\ncalls=9 0\n0 90\n\
                     fn=sqlite3Malloc\ncfn=sqlite3MemMalloc\ncalls=4 0\n0 80\n";
        assert_eq!(Profile::parse(calls), None);
        let complete = format!("{calls}\ntotals: 235\n");
        assert_eq!(Profile::parse(&complete), Some(Profile { instructions: 235, allocations: 7 }));
    }
}
