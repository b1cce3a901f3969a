//! A child process that cannot outlive its owner, and the signals a test needs.
//!
//! Each child has a guard beside it: a shell that waits on a pipe whose other end only we hold. However we end, also by
//! SIGKILL, the pipe closes and the guard kills the process group that it leads. The guard comes first and the child is
//! born into its group, so there is no moment in which a child runs unguarded. (A parent-death signal would need unsafe
//! code, and follows the thread that started the child, not the process.)

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::{Trouble, cannot, wait};

/// A running child and its guard.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    guard: Option<Child>,
}

impl Process {
    /// Starts `command` in the process group of its guard, so that a Ctrl-C at the terminal reaches us only.
    pub fn spawn(command: &mut Command, name: &str) -> Result<Self, Trouble> {
        let mut guard = Command::new("/bin/sh")
            .args(["-c", "read -r _; kill -9 0"])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(cannot(format!("start the guard of {name}")))?;
        let group = i32::try_from(guard.id()).map_err(|e| Trouble::failed(e.to_string()))?;
        match command.process_group(group).spawn() {
            Ok(child) => Ok(Self { name: name.to_owned(), child, guard: Some(guard) }),
            Err(error) => {
                let _ = guard.kill();
                let _ = guard.wait();
                Err(cannot(format!("start {name}"))(error))
            }
        }
    }

    /// The same without an input; both outputs go to the end of a file.
    pub(crate) fn spawn_logged(command: &mut Command, name: &str, log: &Path) -> Result<Self, Trouble> {
        let open = || {
            let opened = File::options().create(true).append(true).open(log);
            opened.map_err(cannot(format!("open {}", log.display())))
        };
        Self::spawn(command.stdin(Stdio::null()).stdout(open()?).stderr(open()?), name)
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal; a child that has ended is an error, so that no stranger with its number is hit.
    pub fn signal(&mut self, signal: Signal) -> Result<(), Trouble> {
        if let Some(status) = self.ended() {
            return Err(Trouble::failed(format!("{} has ended already ({status})", self.name)));
        }
        let sent = kill_process(Pid::from_child(&self.child), signal);
        sent.map_err(cannot(format!("send {signal:?} to {}", self.name)))
    }

    /// SIGSTOP, then waits until no thread of it runs: the signal is on its way when `kill` returns.
    pub fn freeze(&mut self) -> Result<(), Trouble> {
        self.signal(Signal::STOP)?;
        let runs = |stat: &String| !stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T'));
        wait::until("a stopped process", Duration::from_secs(5), || {
            threads(self.id(), "stat")?.into_iter().find(runs).map_or(Ok(()), |stat| Err(Trouble::Failed(stat)))
        })
    }

    /// How it ended, if it has.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten()?;
        self.dismiss_guard();
        Some(status)
    }

    /// Waits until it ends by itself.
    pub fn wait(&mut self, bound: Duration) -> Result<ExitStatus, Trouble> {
        let what = format!("end of {}", self.name);
        wait::until(what, bound, || self.ended().ok_or("it still runs"))
    }

    /// SIGKILL, then waits for the end. A child that has ended already stays as it is.
    pub fn kill(&mut self) -> Result<ExitStatus, Trouble> {
        self.child.kill().map_err(cannot(format!("kill {}", self.name)))?;
        let status = self.child.wait().map_err(cannot(format!("wait for {}", self.name)))?;
        self.dismiss_guard();
        Ok(status)
    }

    /// The guard goes as soon as its charge is reaped. Its group goes with it, unless the child left processes behind.
    fn dismiss_guard(&mut self) {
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
pub fn write_script(path: &Path, text: &str) -> Result<(), Trouble> {
    let step = format!("write {}", path.display());
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"printf %s "$2" > "$1" && chmod 755 "$1""#, "sh"]).arg(path).arg(text);
    let done = shell.output().map_err(cannot(&step))?;
    if done.status.success() { Ok(()) } else { Err(cannot(step)(last_words(&String::from_utf8_lossy(&done.stderr)))) }
}

/// Clock ticks a second in `/proc/*/stat`: 100 in every ABI of Linux that Rust supports.
const TICKS: f64 = 100.0;

/// CPU seconds that a process has used, user and system, to a hundredth.
pub fn cpu_seconds(id: u32) -> Result<f64, Trouble> {
    let stat = proc_file(id, "stat")?;
    // the fields after the name in parentheses; utime and stime are the 14th and 15th of the whole line
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or("").split_whitespace().collect();
    let ticks: u64 = fields.iter().skip(11).take(2).filter_map(|f| f.parse::<u64>().ok()).sum();
    Ok(ticks as f64 / TICKS)
}

/// Resident memory of a process in bytes: now, and the most that it ever had.
pub fn resident_bytes(id: u32) -> Result<(u64, u64), Trouble> {
    let status = proc_file(id, "status")?;
    let bytes = |name: &str| {
        let kib = number(&status, name);
        kib.map(|k| k * 1024).ok_or_else(|| Trouble::failed(format!("no {name} in /proc/{id}/status")))
    };
    Ok((bytes("VmRSS:")?, bytes("VmHWM:")?))
}

/// How often the threads of a process have gone to sleep and were woken, those that have ended left out.
pub fn wake_ups(id: u32) -> Result<u64, Trouble> {
    Ok(threads(id, "status")?.iter().filter_map(|status| number(status, "voluntary_ctxt_switches:")).sum())
}

/// The number behind a name in a `status` of `/proc`.
fn number(status: &str, name: &str) -> Option<u64> {
    status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}

/// A file of `/proc` for each thread of a process.
pub(crate) fn threads(id: u32, name: &str) -> Result<Vec<String>, Trouble> {
    let folder = format!("/proc/{id}/task");
    let threads = std::fs::read_dir(&folder).map_err(cannot(format!("read {folder}")))?;
    // a thread may end meanwhile
    Ok(threads.flatten().filter_map(|thread| std::fs::read_to_string(thread.path().join(name)).ok()).collect())
}

fn proc_file(id: u32, name: &str) -> Result<String, Trouble> {
    let path = format!("/proc/{id}/{name}");
    std::fs::read_to_string(&path).map_err(cannot(format!("read {path}")))
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.kill();
        self.dismiss_guard();
    }
}

/// What a program has written to a file; empty where there is none.
pub(crate) fn output(file: &Path) -> String {
    std::fs::read(file).map(|b| String::from_utf8_lossy(&b).into_owned()).unwrap_or_default()
}

/// The last line of an output that is not empty.
pub(crate) fn last_words(output: &str) -> &str {
    output.lines().rfind(|l| !l.trim().is_empty()).unwrap_or("it said nothing")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn alive(pid: u32) -> bool {
        // a zombie is dead too: only its parent has not looked yet
        std::fs::read_to_string(format!("/proc/{pid}/stat"))
            .is_ok_and(|stat| !stat.rsplit(')').next().unwrap_or("").trim_start().starts_with('Z'))
    }

    fn sleeper() -> Process {
        Process::spawn(Command::new("sleep").arg("600"), "sleeper").expect("sleep starts")
    }

    #[test]
    fn a_child_ends_with_its_owner_also_while_frozen() {
        let mut child = sleeper();
        child.signal(Signal::STOP).expect("stopped");
        let pid = child.id();
        drop(child);
        assert!(!alive(pid));
    }

    #[test]
    fn a_guard_kills_the_child_when_the_owner_cannot() {
        let mut child = sleeper();
        let pid = child.id();
        // what the guard sees of a killed owner: its pipe closes
        drop(child.guard.as_mut().expect("a guard").stdin.take());
        wait::until("the child killed", Duration::from_secs(10), || if alive(pid) { Err("alive") } else { Ok(()) })
            .expect("the guard killed it");
    }

    #[test]
    fn a_new_script_runs_while_other_threads_spawn_children() {
        let dir = crate::workdir::Workdir::new("script").expect("a folder");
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
    fn a_signal_to_an_ended_child_is_an_error() {
        let mut child = Process::spawn(&mut Command::new("true"), "true").expect("true starts");
        let status = child.wait(Duration::from_secs(10)).expect("it ends");
        assert!(status.success());
        assert!(child.signal(Signal::TERM).is_err());
        assert!(child.kill().expect("killing it is no error").success());
    }
}
