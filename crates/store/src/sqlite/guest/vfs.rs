//! A connection whose VFS cannot create, write, delete or lock anything.
//!
//! The VFS does not open files either. SQLite reads from the descriptors that [`UnlockedConnection::attach`] has
//! supplied, and keeps its WAL index in private memory. Each connection registers its own VFS, whose `pAppData` points
//! to the descriptors and the index.
#![allow(unsafe_code, reason = "a VFS is a C interface")]

use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ops::Range;
use std::path::Path;
use std::ptr::{self, NonNull};
use std::sync::Arc;

use foldhash::HashSet;
use parking_lot::Mutex;
use rusqlite::ffi::{self, sqlite3_file, sqlite3_io_methods, sqlite3_vfs};
use rusqlite::{Connection, OpenFlags};

use super::files::{Files, Part};
use super::index::REGION_BYTES;

#[derive(Debug, Default)]
struct State {
    /// `None` between two snapshots.
    files: Option<Arc<Files>>,
    /// The WAL index. SQLite keeps pointers to the regions, so a region must never be moved, freed or borrowed as a
    /// slice.
    regions: Vec<Vec<u64>>,
    reads: u64,
    /// The file and the offset of each read, while the reads are being recorded.
    recording: Option<HashSet<(Part, u64)>>,
}

impl State {
    /// Returns a pointer to the start of a region, which is [`REGION_BYTES`] long.
    fn region(&mut self, number: usize) -> *mut u8 {
        while self.regions.len() <= number {
            self.regions.push(vec![0; REGION_BYTES / size_of::<u64>()]);
        }
        self.regions[number].as_mut_ptr().cast()
    }
}

#[derive(Debug)]
pub(super) struct UnlockedConnection {
    /// Declared first, because it must close before its VFS is freed.
    conn: Connection,
    vfs: Vfs,
}

impl UnlockedConnection {
    pub(super) fn open(path: &Path, files: Arc<Files>) -> rusqlite::Result<Self> {
        let vfs = Vfs::register(State { files: Some(files), ..State::default() })?;
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let conn = Connection::open_with_flags_and_vfs(path, flags, vfs.name.as_c_str())?;
        Ok(Self { conn, vfs })
    }

    pub(super) fn conn(&self) -> &Connection {
        &self.conn
    }

    /// Sets the files that SQLite reads.
    pub(super) fn attach(&mut self, files: Arc<Files>) {
        self.vfs.state.lock().files = Some(files);
    }

    /// Releases the files. Every read fails until the next call of [`attach`](Self::attach).
    pub(super) fn detach(&mut self) {
        let mut state = self.vfs.state.lock();
        state.files = None;
        state.recording = None;
    }

    /// Overwrites the start of the WAL index.
    pub(super) fn set_index(&mut self, bytes: &[u8]) {
        let mut state = self.vfs.state.lock();
        for (number, part) in bytes.chunks(REGION_BYTES).enumerate() {
            // SAFETY: `part` is no longer than a region. SQLite is not using the region, because the connection is
            // borrowed mutably.
            unsafe { ptr::copy_nonoverlapping(part.as_ptr(), state.region(number), part.len()) };
        }
    }

    /// Returns how often SQLite has read from a file.
    pub(super) fn reads(&self) -> u64 {
        self.vfs.state.lock().reads
    }

    /// Returns a copy of some bytes of a region of the WAL index.
    pub(super) fn copy_index(&self, region: usize, bytes: Range<usize>) -> Vec<u8> {
        assert!(bytes.start <= bytes.end && bytes.end <= REGION_BYTES);
        let mut copy = vec![0; bytes.len()];
        let start = self.vfs.state.lock().region(region);
        // SAFETY: The bytes are within the region. SQLite is not writing to it, because only this thread can use the
        // connection.
        unsafe { ptr::copy_nonoverlapping(start.add(bytes.start), copy.as_mut_ptr(), copy.len()) };
        copy
    }

    /// Counts a read that has bypassed SQLite.
    pub(super) fn count_read(&self) {
        self.vfs.state.lock().reads += 1;
    }

    pub(super) fn start_recording(&self) {
        self.vfs.state.lock().recording = Some(HashSet::default());
    }

    pub(super) fn recorded_reads(&self) -> usize {
        self.vfs.state.lock().recording.as_ref().map_or(0, HashSet::len)
    }

    /// Returns the file and the offset of each read since [`start_recording`](Self::start_recording).
    pub(super) fn finish_recording(&self) -> HashSet<(Part, u64)> {
        self.vfs.state.lock().recording.take().unwrap_or_default()
    }
}

/// A registered VFS, with everything that it points to.
#[derive(Debug)]
struct Vfs {
    raw: NonNull<sqlite3_vfs>,
    name: CString,
    state: Arc<Mutex<State>>,
}

// SAFETY: `raw` is an owned allocation, which SQLite changes only under its own mutex.
unsafe impl Send for Vfs {}

impl Vfs {
    fn register(state: State) -> rusqlite::Result<Self> {
        let state = Arc::new(Mutex::new(state));
        let name = CString::new(format!("outboxd-guest-{:p}", Arc::as_ptr(&state)))?;
        // SAFETY: The name is a C string.
        let unix = unsafe { ffi::sqlite3_vfs_find(c"unix".as_ptr()) };
        if unix.is_null() {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_NOMEM), None));
        }
        // SAFETY: The unix VFS is static, and these fields of it never change. None of the functions that are taken from
        // it uses its VFS argument. Zero is valid for the remaining fields, which are optional functions and `pNext`.
        let vfs = unsafe {
            sqlite3_vfs {
                iVersion: 2,
                szOsFile: size_of::<OpenFile>() as c_int,
                mxPathname: (*unix).mxPathname,
                zName: name.as_ptr(),
                pAppData: Arc::as_ptr(&state).cast_mut().cast(),
                xOpen: Some(open),
                xDelete: Some(refuse_delete),
                xAccess: Some(exists),
                xFullPathname: (*unix).xFullPathname,
                xRandomness: (*unix).xRandomness,
                xSleep: (*unix).xSleep,
                xCurrentTime: (*unix).xCurrentTime,
                xCurrentTimeInt64: (*unix).xCurrentTimeInt64,
                ..std::mem::zeroed()
            }
        };
        let raw = NonNull::from(Box::leak(Box::new(vfs)));
        // SAFETY: The VFS, its name and its state stay in place until `drop` has unregistered it.
        unsafe { ffi::sqlite3_vfs_register(raw.as_ptr(), 0) };
        Ok(Self { raw, name, state })
    }
}

impl Drop for Vfs {
    fn drop(&mut self) {
        // SAFETY: `raw` comes from a box, and the only connection that knows its name is closed.
        unsafe {
            ffi::sqlite3_vfs_unregister(self.raw.as_ptr());
            drop(Box::from_raw(self.raw.as_ptr()));
        }
    }
}

/// What [`open`] stores in SQLite's file object. The state outlives the connection, and therefore each of its files.
#[repr(C)]
struct OpenFile<'a> {
    base: sqlite3_file,
    state: &'a Mutex<State>,
    part: Part,
}

static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    iVersion: 2,
    xClose: Some(zero),
    xRead: Some(read),
    xWrite: Some(refuse_write),
    xTruncate: Some(refuse_truncate),
    xSync: Some(do_nothing),
    xFileSize: Some(size),
    xLock: Some(pretend_to_lock),
    xUnlock: Some(do_nothing),
    xCheckReservedLock: Some(refuse_lock_query),
    xFileControl: Some(refuse_control),
    xSectorSize: Some(zero),
    xDeviceCharacteristics: Some(zero),
    xShmMap: Some(map_index),
    xShmLock: Some(pretend_to_lock_index),
    xShmBarrier: Some(skip_barrier),
    xShmUnmap: Some(do_nothing),
    xFetch: None,
    xUnfetch: None,
};

/// Accepts only the database and its WAL. The connection keeps temporary data in memory.
unsafe extern "C" fn open(
    vfs: *mut sqlite3_vfs,
    _path: *const c_char,
    file: *mut sqlite3_file,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    let part = if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
        Part::Database
    } else if flags & ffi::SQLITE_OPEN_WAL != 0 {
        Part::Wal
    } else {
        // SAFETY: SQLite passes a writable file object.
        unsafe { (*file).pMethods = ptr::null() };
        return ffi::SQLITE_CANTOPEN;
    };
    // SAFETY: `pAppData` is the state. `file` has `szOsFile` bytes and is aligned to 8. `granted` is null or writable.
    unsafe {
        let state = &*(*vfs).pAppData.cast();
        file.cast::<OpenFile>().write(OpenFile { base: sqlite3_file { pMethods: &METHODS }, state, part });
        if !granted.is_null() {
            granted.write(ffi::SQLITE_OPEN_READONLY);
        }
    }
    ffi::SQLITE_OK
}

/// Hides a rollback journal from SQLite. No snapshot begins while the journal is hot.
unsafe extern "C" fn exists(vfs: *mut sqlite3_vfs, path: *const c_char, _flags: c_int, answer: *mut c_int) -> c_int {
    // SAFETY: `pAppData` is the state.
    let state = unsafe { &*(*vfs).pAppData.cast::<Mutex<State>>() };
    // SAFETY: SQLite passes a C string.
    let is_wal = unsafe { CStr::from_ptr(path) }.to_bytes().ends_with(b"-wal");
    let has_wal = state.lock().files.as_ref().is_some_and(|files| files.has_wal());
    // SAFETY: SQLite passes a writable integer.
    unsafe { answer.write(c_int::from(is_wal && has_wal)) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn read(file: *mut sqlite3_file, buffer: *mut c_void, length: c_int, offset: i64) -> c_int {
    let (Ok(length), Ok(offset)) = (usize::try_from(length), u64::try_from(offset)) else {
        return ffi::SQLITE_IOERR_READ;
    };
    // SAFETY: `open` has initialized the file.
    let file = unsafe { &*file.cast::<OpenFile>() };
    // SAFETY: SQLite lends `length` writable bytes. They are initialized here, with the zeros that a short read must leave.
    let buffer = unsafe {
        buffer.cast::<u8>().write_bytes(0, length);
        std::slice::from_raw_parts_mut(buffer.cast::<u8>(), length)
    };
    let mut state = file.state.lock();
    state.reads += 1;
    if let Some(recording) = &mut state.recording {
        recording.insert((file.part, offset));
    }
    match state.files.as_ref().map(|files| files.read(file.part, buffer, offset)) {
        Some(Ok(count)) if count == length => ffi::SQLITE_OK,
        Some(Ok(_)) => ffi::SQLITE_IOERR_SHORT_READ,
        Some(Err(_)) | None => ffi::SQLITE_IOERR_READ,
    }
}

unsafe extern "C" fn size(file: *mut sqlite3_file, answer: *mut i64) -> c_int {
    // SAFETY: `open` has initialized the file.
    let file = unsafe { &*file.cast::<OpenFile>() };
    let Some(Ok(size)) = file.state.lock().files.as_ref().map(|files| files.size(file.part)) else {
        return ffi::SQLITE_IOERR_FSTAT;
    };
    // SAFETY: SQLite passes a writable integer.
    unsafe { answer.write(size.cast_signed()) };
    ffi::SQLITE_OK
}

unsafe extern "C" fn map_index(
    file: *mut sqlite3_file,
    number: c_int,
    length: c_int,
    _may_extend: c_int,
    address: *mut *mut c_void,
) -> c_int {
    let (Ok(number), Ok(REGION_BYTES)) = (usize::try_from(number), usize::try_from(length)) else {
        return ffi::SQLITE_IOERR_SHMMAP;
    };
    // SAFETY: `open` has initialized the file.
    let file = unsafe { &*file.cast::<OpenFile>() };
    let region = file.state.lock().region(number);
    // SAFETY: SQLite passes a writable pointer. The region stays in place for as long as the state exists.
    unsafe { address.write(region.cast()) };
    ffi::SQLITE_OK
}

extern "C" fn pretend_to_lock(_: *mut sqlite3_file, level: c_int) -> c_int {
    if level > ffi::SQLITE_LOCK_SHARED { ffi::SQLITE_READONLY } else { ffi::SQLITE_OK }
}

extern "C" fn pretend_to_lock_index(_: *mut sqlite3_file, _first: c_int, _count: c_int, _flags: c_int) -> c_int {
    ffi::SQLITE_OK
}

extern "C" fn refuse_write(_: *mut sqlite3_file, _data: *const c_void, _length: c_int, _offset: i64) -> c_int {
    ffi::SQLITE_READONLY
}

extern "C" fn refuse_truncate(_: *mut sqlite3_file, _size: i64) -> c_int {
    ffi::SQLITE_READONLY
}

extern "C" fn refuse_delete(_: *mut sqlite3_vfs, _path: *const c_char, _syncs_directory: c_int) -> c_int {
    ffi::SQLITE_READONLY
}

/// SQLite checks for a reserved lock only if it sees a journal, and [`exists`] hides the journal.
extern "C" fn refuse_lock_query(_: *mut sqlite3_file, _answer: *mut c_int) -> c_int {
    ffi::SQLITE_IOERR_CHECKRESERVEDLOCK
}

extern "C" fn refuse_control(_: *mut sqlite3_file, _operation: c_int, _argument: *mut c_void) -> c_int {
    ffi::SQLITE_NOTFOUND
}

extern "C" fn do_nothing(_: *mut sqlite3_file, _: c_int) -> c_int {
    ffi::SQLITE_OK
}

/// Returns 0, which means success for `xClose`, the default size for `xSectorSize`, and no special properties for
/// `xDeviceCharacteristics`.
extern "C" fn zero(_: *mut sqlite3_file) -> c_int {
    0
}

extern "C" fn skip_barrier(_: *mut sqlite3_file) {}
