//! Child processes that cannot outlive this process.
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

pub(crate) use crate::platform::cpu_seconds;
pub use crate::platform::procfs::resident_bytes_without_code;
pub(crate) use crate::platform::procfs::{ResourceUsage, resident_bytes, resource_usage, wakeups};
use crate::{LabError, cannot, platform, wait};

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
        wait::until("the process to stop", Duration::from_secs(5), || {
            if platform::is_stopped(self.id())? { Ok(()) } else { Err(LabError::failed("still running")) }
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
        platform::portable::state(pid).expect("ps runs").is_some_and(|state| state != 'Z')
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
    fn ps_reports_a_frozen_child_as_stopped() {
        let mut child = sleeper();
        let is_stopped = |child: &Process| platform::portable::is_stopped(child.id()).expect("ps runs");
        assert!(!is_stopped(&child));
        child.freeze().expect("frozen");
        assert!(is_stopped(&child));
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
