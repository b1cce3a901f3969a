//! Child processes that cannot outlive this process, and their statistics from `/proc`.
//!
//! Each child has a guard: a shell that reads from a pipe whose write end only this process holds. When this process
//! exits, even by SIGKILL, the pipe closes and the guard kills its process group. The guard starts first and the child
//! is spawned into its group, so the child is never unguarded.
//!
//! A parent-death signal would need unsafe code, and it fires when the spawning thread exits rather than the process.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::{LabError, cannot, wait};

/// A running child and its guard.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    guard: Option<Child>,
}

impl Process {
    /// Spawns `command` in its guard's process group, which also keeps Ctrl-C in the terminal from reaching it.
    pub fn spawn(command: &mut Command, name: &str) -> Result<Self, LabError> {
        let mut guard = Command::new("/bin/sh")
            .args(["-c", "read -r _; kill -9 0"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(cannot(format!("start the guard process for {name}")))?;
        let group = i32::try_from(guard.id()).map_err(|e| LabError::failed(e.to_string()))?;
        match command.process_group(group).spawn() {
            Ok(child) => Ok(Self { name: name.to_owned(), child, guard: Some(guard) }),
            Err(error) => {
                let _ = guard.kill();
                let _ = guard.wait();
                Err(cannot(format!("start {name}"))(error))
            }
        }
    }

    /// Like [`Self::spawn`], with no stdin and with stdout and stderr appended to `log`.
    pub(crate) fn spawn_logged(command: &mut Command, name: &str, log: &Path) -> Result<Self, LabError> {
        let open = || {
            let opened = File::options().create(true).append(true).open(log);
            opened.map_err(cannot(format!("open {}", log.display())))
        };
        Self::spawn(command.stdin(Stdio::null()).stdout(open()?).stderr(open()?), name)
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal. Fails if the child has exited, because its PID may have been reused.
    pub fn signal(&mut self, signal: Signal) -> Result<(), LabError> {
        if let Some(status) = self.try_wait() {
            return Err(LabError::failed(format!("{} has already exited ({status})", self.name)));
        }
        let sent = kill_process(Pid::from_child(&self.child), signal);
        sent.map_err(cannot(format!("send {signal:?} to {}", self.name)))
    }

    /// Sends SIGSTOP and waits until all threads have stopped, because the signal is delivered asynchronously.
    pub fn freeze(&mut self) -> Result<(), LabError> {
        self.signal(Signal::STOP)?;
        let is_running = |stat: &String| !stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'));
        wait::until("the process to stop", Duration::from_secs(5), || {
            read_thread_files(self.id(), "stat")?
                .into_iter()
                .find(is_running)
                .map_or(Ok(()), |stat| Err(LabError::Failed(stat)))
        })
    }

    /// Returns the exit status if the child has exited.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten()?;
        self.stop_guard();
        Some(status)
    }

    /// Waits for the child to exit.
    pub fn wait(&mut self, timeout: Duration) -> Result<ExitStatus, LabError> {
        let what = format!("{} to exit", self.name);
        wait::until(what, timeout, || self.try_wait().ok_or("still running"))
    }

    /// Sends SIGKILL and waits for the child to exit. Succeeds if it has already exited.
    pub fn kill(&mut self) -> Result<ExitStatus, LabError> {
        self.child.kill().map_err(cannot(format!("kill {}", self.name)))?;
        let status = self.child.wait().map_err(cannot(format!("wait for {}", self.name)))?;
        self.stop_guard();
        Ok(status)
    }

    /// Stops the guard once the child is reaped. Any processes that the child left in the group keep running.
    fn stop_guard(&mut self) {
        if let Some(mut guard) = self.guard.take() {
            let _ = guard.kill();
            let _ = guard.wait();
        }
    }
}

/// Writes an executable script.
///
/// A child process writes the file. If this process opened it, a child that another thread is spawning would hold the
/// descriptor until its `exec`, and running the script meanwhile would fail with ETXTBSY.
pub fn write_script(path: &Path, text: &str) -> Result<(), LabError> {
    let step = format!("write {}", path.display());
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"printf %s "$2" > "$1" && chmod 755 "$1""#, "sh"]).arg(path).arg(text);
    let output = shell.output().map_err(cannot(&step))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(cannot(step)(last_line(&String::from_utf8_lossy(&output.stderr))))
    }
}

/// The unit of times in `/proc/*/stat`. It is 100 on every Linux ABI that Rust supports.
const TICKS_PER_SECOND: f64 = 100.0;

/// Returns a process's user and system CPU time in seconds, with a resolution of 10 ms.
pub fn cpu_seconds(id: u32) -> Result<f64, LabError> {
    let stat = proc_file(id, "stat")?;
    // Skip the name in parentheses, which may contain spaces. utime and stime are fields 14 and 15 of the line.
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
    let ticks: u64 = fields.iter().skip(11).take(2).filter_map(|f| f.parse::<u64>().ok()).sum();
    Ok(ticks as f64 / TICKS_PER_SECOND)
}

/// Returns a process's current and peak resident memory in bytes.
pub fn resident_bytes(id: u32) -> Result<(u64, u64), LabError> {
    let status = proc_file(id, "status")?;
    let bytes = |name: &str| {
        let kib = status_field(&status, name);
        kib.map(|k| k * 1024).ok_or_else(|| LabError::failed(format!("no {name} in /proc/{id}/status")))
    };
    Ok((bytes("VmRSS:")?, bytes("VmHWM:")?))
}

/// Returns the number of voluntary context switches of a process's live threads.
pub fn wakeups(id: u32) -> Result<u64, LabError> {
    Ok(read_thread_files(id, "status")?
        .iter()
        .filter_map(|status| status_field(status, "voluntary_ctxt_switches:"))
        .sum())
}

/// Parses a numeric field of a `/proc/*/status` file.
fn status_field(status: &str, name: &str) -> Option<u64> {
    status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// Reads `/proc/{id}/task/*/{name}` for every thread of a process.
pub(crate) fn read_thread_files(id: u32, name: &str) -> Result<Vec<String>, LabError> {
    let dir = format!("/proc/{id}/task");
    let threads = std::fs::read_dir(&dir).map_err(cannot(format!("read {dir}")))?;
    // Read errors are ignored because a thread may exit at any time.
    Ok(threads.flatten().filter_map(|thread| std::fs::read_to_string(thread.path().join(name)).ok()).collect())
}

fn proc_file(id: u32, name: &str) -> Result<String, LabError> {
    let path = format!("/proc/{id}/{name}");
    std::fs::read_to_string(&path).map_err(cannot(format!("read {path}")))
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
        self.stop_guard();
    }
}

/// Reads a program's output file. Returns an empty string if there is none.
pub(crate) fn read_output(file: &Path) -> String {
    std::fs::read(file).map(|b| String::from_utf8_lossy(&b).into_owned()).unwrap_or_default()
}

/// Returns the last non-blank line of `output`.
pub(crate) fn last_line(output: &str) -> &str {
    output.lines().rfind(|l| !l.trim().is_empty()).unwrap_or("no output")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alive(pid: u32) -> bool {
        // A zombie has exited and is only waiting to be reaped.
        std::fs::read_to_string(format!("/proc/{pid}/stat"))
            .is_ok_and(|stat| !stat.rsplit(')').next().unwrap_or("").trim_start().starts_with('Z'))
    }

    fn sleeper() -> Process {
        Process::spawn(Command::new("sleep").arg("600"), "sleeper").expect("sleep starts")
    }

    #[test]
    fn drop_kills_stopped_child() {
        let mut child = sleeper();
        child.signal(Signal::STOP).expect("stopped");
        let pid = child.id();
        drop(child);
        assert!(!alive(pid));
    }

    #[test]
    fn guard_kills_child_when_owner_dies() {
        let mut child = sleeper();
        let pid = child.id();
        // Closing the pipe is what the guard observes when its owner is killed.
        drop(child.guard.as_mut().expect("a guard").stdin.take());
        wait::until(
            "the child to be killed",
            Duration::from_secs(10),
            || if alive(pid) { Err("alive") } else { Ok(()) },
        )
        .expect("the guard killed it");
    }

    #[test]
    fn a_new_script_runs_while_other_threads_spawn_children() {
        let dir = crate::workdir::Workdir::new("script").expect("a temporary directory");
        let write_and_run = |thread: u32| {
            for round in 0..25 {
                let path = dir.path().join(format!("{thread}-{round}"));
                write_script(&path, "#!/bin/sh\nprintf '%s\\n' \"$1\"\n").expect("written");
                assert_eq!(Command::new(&path).arg("ok").output().expect("the script runs").stdout, b"ok\n");
            }
        };
        std::thread::scope(|scope| (0..8).for_each(|thread| _ = scope.spawn(move || write_and_run(thread))));
    }

    #[test]
    fn signalling_exited_child_fails() {
        let mut child = Process::spawn(&mut Command::new("true"), "true").expect("true starts");
        let status = child.wait(Duration::from_secs(10)).expect("it exits");
        assert!(status.success());
        assert!(child.signal(Signal::TERM).is_err());
        assert!(child.kill().expect("killing an exited child succeeds").success());
    }
}
