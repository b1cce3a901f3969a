//! Watches any number of directories with one inotify instance.

use std::ffi::OsStr;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

use crate::platform::{DirectoryEvent, EntryChange, WatchId};

/// Without `MASK_ADD`, watching a directory again clears its mask for a moment, and events are lost.
const EVENTS: WatchFlags = WatchFlags::MODIFY
    .union(WatchFlags::ATTRIB)
    .union(WatchFlags::CREATE)
    .union(WatchFlags::DELETE)
    .union(WatchFlags::MOVE)
    .union(WatchFlags::MOVE_SELF)
    .union(WatchFlags::EXCL_UNLINK)
    .union(WatchFlags::ONLYDIR)
    .union(WatchFlags::MASK_ADD);

/// Room for about 2,000 events.
const BUFFER_BYTES: usize = 64 * 1_024;

/// An inotify instance. Its descriptor is readable while events are queued.
#[derive(Debug)]
pub(crate) struct DirectoryNotifier(OwnedFd);

impl DirectoryNotifier {
    /// Returns `None` only on a platform without notifications.
    pub(crate) fn new() -> io::Result<Option<Self>> {
        Ok(Some(Self(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?)))
    }

    /// Watches a directory, following symbolic links. A directory that is already watched keeps its ID.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`] if the user has no watches left.
    pub(crate) fn watch(&self, directory: &Path) -> io::Result<WatchId> {
        Ok(inotify::add_watch(&self.0, directory, EVENTS)?)
    }

    pub(crate) fn unwatch(&self, id: WatchId) {
        // This fails if the directory was deleted, which has removed the watch.
        let _ = inotify::remove_watch(&self.0, id);
    }

    /// Passes one buffer of events to `handle`, without waiting. Returns whether another full buffer is queued.
    pub(crate) fn read(&self, mut handle: impl FnMut(DirectoryEvent<'_>)) -> bool {
        let mut buffer = [MaybeUninit::uninit(); BUFFER_BYTES];
        let mut reader = inotify::Reader::new(&self.0, &mut buffer);
        while let Ok(event) = reader.next() {
            let flags = event.events();
            handle(match event.file_name() {
                Some(name) => DirectoryEvent::Entry(event.wd(), OsStr::from_bytes(name.to_bytes()), change(flags)),
                None if flags.contains(ReadFlags::QUEUE_OVERFLOW) => DirectoryEvent::Overflow,
                None => DirectoryEvent::Directory(event.wd()),
            });
            if reader.is_buffer_empty() {
                return rustix::io::ioctl_fionread(&self.0).is_ok_and(|queued| queued > BUFFER_BYTES as u64);
            }
        }
        false
    }
}

fn change(flags: ReadFlags) -> EntryChange {
    if flags.contains(ReadFlags::MODIFY) {
        EntryChange::Written
    } else if flags.contains(ReadFlags::MOVED_TO) {
        EntryChange::MovedIn
    } else {
        EntryChange::Other
    }
}

impl AsFd for DirectoryNotifier {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
