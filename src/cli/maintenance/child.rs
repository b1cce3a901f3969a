//! Runs a child process and forwards signals to it.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::select_all;
use rustix::process::{Pid, Signal, getpgrp, kill_process};
use rustix::termios::tcgetpgrp;
use tokio::process::Command;
use tokio::runtime::Builder;
use tokio::signal::unix::{self, SignalKind};

use crate::platform;

/// A signal within this time after the child's exit was meant for the child: supervisors signal a process and then its
/// group.
const LATE_SIGNAL_WINDOW: Duration = Duration::from_millis(500);

/// Runs a program with inherited standard streams. Returns its exit code, or 128 plus the signal that ended it.
///
/// The handlers stay installed afterwards, and a later termination signal sets `is_interrupted`.
pub(super) fn run(program: &OsStr, arguments: &[OsString], is_interrupted: Arc<AtomicBool>) -> io::Result<i32> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let (status, mut signals) = runtime.block_on(async {
        let mut signals = Signals::install()?;
        let mut child = Command::new(program).args(arguments).spawn()?;
        loop {
            tokio::select! {
                status = child.wait() => return io::Result::Ok((status?, signals)),
                signal = signals.next() => {
                    let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
                    if let Some(pid) = pid
                        && !is_from_terminal(signal)
                    {
                        let _ = kill_process(pid, signal);
                    }
                }
            }
        }
    })?;
    let exited = Instant::now();
    // If the thread cannot be spawned, the remaining work still runs but cannot be interrupted.
    let _ = std::thread::Builder::new().spawn(move || {
        runtime.block_on(async {
            while [Signal::USR1, Signal::USR2].contains(&signals.next().await) || exited.elapsed() < LATE_SIGNAL_WINDOW
            {
            }
            is_interrupted.store(true, Ordering::Relaxed);
        });
    });
    Ok(status.code().unwrap_or_else(|| 128 + status.signal().unwrap_or_default()))
}

struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    fn install() -> io::Result<Self> {
        // A handler would undo `nohup`, for the child too.
        let hangup = (!platform::is_hangup_ignored()).then_some(Signal::HUP);
        let all = [Signal::TERM, Signal::INT, Signal::QUIT, Signal::USR1, Signal::USR2].into_iter().chain(hangup);
        let install = |signal: Signal| Ok((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        all.map(install).collect::<io::Result<_>>().map(Self)
    }

    async fn next(&mut self) -> Signal {
        let (_, index, _) = select_all(self.0.iter_mut().map(|(_, stream)| Box::pin(stream.recv()))).await;
        self.0[index].0
    }
}

/// Returns whether the signal probably came from the terminal, which signals the whole foreground group, including the
/// child. Forwarding it would look like a second Ctrl-C, on which many programs exit without cleaning up.
fn is_from_terminal(signal: Signal) -> bool {
    let foreground = [tcgetpgrp(io::stdin()), tcgetpgrp(io::stdout()), tcgetpgrp(io::stderr())];
    [Signal::INT, Signal::QUIT].contains(&signal) && foreground.contains(&Ok(getpgrp()))
}
