//! Implementations that need only POSIX.

use std::io::{self, Read};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{AddressFamily, SocketType};
use tempfile::NamedTempFile;

use super::Credentials;
use outboxd_store::sqlite::accounts::{Accounts, SystemAccounts};
use outboxd_store::sqlite::locks;

/// Creates a stream socket that child processes do not inherit.
pub(crate) fn unix_socket() -> io::Result<OwnedFd> {
    let socket = rustix::net::socket(AddressFamily::UNIX, SocketType::STREAM, None)?;
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    Ok(socket)
}

/// A copy of a secret in a temporary file that only this user can read. Dropping it removes the file.
///
/// An unlinked file would not do: opening `/dev/fd/N` on macOS shares the offset, so it could be read only once.
#[derive(Debug)]
pub(crate) struct TemporaryCopy(NamedTempFile);

impl TemporaryCopy {
    pub(crate) fn new(mut contents: impl Read) -> io::Result<Self> {
        let mut file = NamedTempFile::with_prefix("outboxd-")?;
        io::copy(&mut contents, &mut file)?;
        Ok(Self(file))
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.0.path().to_owned()
    }
}

/// Returns one other process that has the database open, if there is any. `F_GETLK` reports a single holder.
pub(crate) fn processes_using(database: &Path) -> Vec<u32> {
    Vec::from_iter(locks::connected_pid(database))
}

/// Returns a process's user, and the groups that this user has after a login.
pub(crate) fn process_credentials(pid: u32) -> Option<Credentials> {
    let output = Command::new("/bin/ps").args(["-o", "uid=", "-o", "gid=", "-p", &pid.to_string()]).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let mut ids = text.split_whitespace().map_while(|id| id.parse().ok());
    let uid = ids.next()?;
    let gid = ids.next()?;
    Some(Credentials { uid, groups: SystemAccounts.group_list(uid, gid) })
}

/// Returns whether SIGHUP is ignored, as under `nohup`. A shell inherits that, and then survives its own signal.
pub(crate) fn is_hangup_ignored() -> bool {
    let status = Command::new("/bin/sh").args(["-c", "kill -HUP $$"]).stdin(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use outboxd_lab::isolation::in_own_process;
    use tokio::signal::unix::{SignalKind, signal};

    use super::*;
    use crate::platform;

    #[test]
    fn socket_is_closed_on_exec() {
        assert_eq!(rustix::io::fcntl_getfd(unix_socket().unwrap()), Ok(FdFlags::CLOEXEC));
    }

    #[test]
    fn copy_is_private_can_be_read_twice_and_is_removed() {
        let copy = TemporaryCopy::new(&b"secret"[..]).unwrap();
        let path = copy.path();
        assert_eq!([(); 2].map(|()| std::fs::read(&path).unwrap()), [b"secret"; 2]);
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        drop(copy);
        assert!(!path.exists());
    }

    #[test]
    fn idle_connection_of_another_process_is_found() {
        const SCRIPT: &str = "import sqlite3, sys\n\
            db = sqlite3.connect(sys.argv[1])\n\
            db.executescript('PRAGMA journal_mode = WAL; CREATE TABLE t (x)')\n\
            print(flush=True)\n\
            sys.stdin.read()";
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("app.db");
        let mut python = Command::new("python3");
        python.args(["-c", SCRIPT]).arg(&database).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = python.spawn().unwrap();
        child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        assert_eq!(processes_using(&database), [child.id()]);
        child.wait().unwrap();
        assert_eq!(processes_using(&database), [0; 0]);
    }

    #[test]
    fn credentials_are_those_of_the_process() {
        let Credentials { uid, groups } = process_credentials(std::process::id()).unwrap();
        assert_eq!((uid, groups[0]), (rustix::process::geteuid().as_raw(), rustix::process::getegid().as_raw()));
    }

    #[test]
    fn ignored_hangup_is_detected() {
        in_own_process("trap '' HUP", || {
            assert!(is_hangup_ignored());
            assert!(platform::is_hangup_ignored());

            let runtime = tokio::runtime::Runtime::new().unwrap();
            let _context = runtime.enter();
            let _handler = signal(SignalKind::hangup()).unwrap();
            assert!(!is_hangup_ignored());
            assert!(!platform::is_hangup_ignored());
        });
    }
}
