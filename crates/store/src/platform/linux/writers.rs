//! Finds out whether a file is written, or is open for writing, whether or not its writer takes a lock.

use std::collections::HashMap;
use std::fs::File;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::libc;
use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use crate::platform::FileSystem;

/// One inotify instance serves the process, because a user may have only a few and closing one takes milliseconds.
static WATCHES: Mutex<Option<Watches>> = Mutex::new(None);

struct Watches {
    inotify: OwnedFd,
    /// By watch descriptor.
    files: HashMap<i32, WatchedFile>,
    /// Numbers the writes of all files, so that no two files have the same last write.
    sequence: u64,
}

struct WatchedFile {
    handles: usize,
    last_write: u64,
}

impl Watches {
    fn read_events(&mut self) {
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(&self.inotify, &mut buffer);
        while let Ok(event) = events.next() {
            self.sequence += 1;
            let has_overflowed = event.events().contains(ReadFlags::QUEUE_OVERFLOW);
            for (descriptor, file) in &mut self.files {
                if has_overflowed || *descriptor == event.wd() {
                    file.last_write = self.sequence;
                }
            }
        }
    }
}

/// Notices every write of one file.
#[derive(Debug)]
pub(crate) struct WriteWatch(i32);

impl WriteWatch {
    /// Returns `None` if the file cannot be watched, or can be written without this kernel's knowledge.
    pub(crate) fn new(path: &Path) -> Option<Self> {
        if super::file_system(path) != FileSystem::Local {
            return None;
        }
        let mut watches = WATCHES.lock();
        if watches.is_none() {
            let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok()?;
            *watches = Some(Watches { inotify, files: HashMap::new(), sequence: 0 });
        }
        let watches = watches.as_mut()?;
        // Without MASK_ADD, the kernel briefly clears the mask of an existing watch, and a write could go unreported.
        let descriptor = inotify::add_watch(&watches.inotify, path, WatchFlags::MODIFY | WatchFlags::MASK_ADD).ok()?;
        watches.sequence += 1;
        let new_file = WatchedFile { handles: 0, last_write: watches.sequence };
        watches.files.entry(descriptor).or_insert(new_file).handles += 1;
        Some(Self(descriptor))
    }

    /// Returns a number that changes after each write. Watches of one file that exist together return the same number.
    pub(crate) fn last_write(&self) -> u64 {
        let mut watches = WATCHES.lock();
        let watches = watches.as_mut().expect("a watch has been added");
        watches.read_events();
        watches.files[&self.0].last_write
    }
}

impl Drop for WriteWatch {
    fn drop(&mut self) {
        let mut watches = WATCHES.lock();
        let Some(watches) = watches.as_mut() else { return };
        let Some(file) = watches.files.get_mut(&self.0) else { return };
        file.handles -= 1;
        if file.handles == 0 {
            watches.files.remove(&self.0);
            // The kernel has already removed the watch of a deleted file.
            let _ = inotify::remove_watch(&watches.inotify, self.0);
        }
    }
}

/// Returns whether any process has the file open for writing, or `None` if this user may not ask. `file` must be read-only.
///
/// The kernel grants a read lease only if nobody has. A program that opens the file in the microseconds for which the lease
/// is held waits for its end, and the holder gets a signal. SIGURG is chosen for that, because it is ignored by default.
#[allow(unsafe_code, reason = "neither rustix nor nix has leases")]
pub(crate) fn is_open_for_writing(file: &File) -> Option<bool> {
    const F_SETSIG: libc::c_int = 10;
    // The end of a lease resets the descriptor's signal to SIGIO, which would end the process.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _guard = ONE_AT_A_TIME.lock();
    // SAFETY: The descriptor is open, and both commands take an integer.
    let control = |command, argument: libc::c_int| match unsafe { libc::fcntl(file.as_raw_fd(), command, argument) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error().kind()),
    };
    control(F_SETSIG, libc::SIGURG).ok()?;
    match control(libc::F_SETLEASE, libc::F_RDLCK) {
        Ok(()) => control(libc::F_SETLEASE, libc::F_UNLCK).ok().map(|()| false),
        Err(std::io::ErrorKind::WouldBlock) => Some(true),
        Err(_) => None,
    }
}

/// Returns whether this process has the file open for writing.
pub(crate) fn is_written_by_this_process(path: &Path) -> bool {
    has_writable_descriptor("/proc/self/fd", path)
}

/// Returns whether a process has the file open for writing. Returns false if the process is hidden from this user.
pub(crate) fn is_written_by(pid: i32, path: &Path) -> bool {
    has_writable_descriptor(&format!("/proc/{pid}/fd"), path)
}

fn has_writable_descriptor(directory: &str, path: &Path) -> bool {
    let (Ok(file), Ok(descriptors)) = (path.metadata(), std::fs::read_dir(directory)) else { return false };
    descriptors.flatten().any(|link| {
        let is_same = link.path().metadata().is_ok_and(|open| open.dev() == file.dev() && open.ino() == file.ino());
        // The mode of the link is that of the descriptor.
        is_same && link.metadata().is_ok_and(|link| !link.permissions().readonly())
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn each_write_is_noticed_and_a_read_is_not() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let watch = WriteWatch::new(file.path()).unwrap();
        for _ in 0..3 {
            let before = watch.last_write();
            std::fs::read(file.path()).unwrap();
            assert_eq!(WriteWatch::new(file.path()).unwrap().last_write(), before);
            file.as_file().write_all_at(b"x", 0).unwrap();
            assert_ne!(watch.last_write(), before);
        }
    }
}
