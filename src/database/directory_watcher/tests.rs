//! Tests with real directories. Those without the thread call the tracker, so they can assert that nothing is reported.

use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver};
use std::time::SystemTime;

use tempfile::TempDir;

use super::*;
use outboxd_store::sqlite::stamp::FileStamp;

const TIMEOUT: Duration = Duration::from_secs(30);
const FLAT: &str = "root/{tenant}.db";
const NESTED: &str = "root/{tenant}/data/main.db";

struct Tree {
    dir: TempDir,
    pattern: TenantPattern,
}

impl Tree {
    fn new(pattern: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let pattern = TenantPattern::parse(&dir.path().join(pattern)).unwrap().unwrap();
        fs::create_dir_all(pattern.root()).unwrap();
        Self { dir, pattern }
    }

    fn path(&self, relative: &str) -> PathBuf {
        self.dir.path().join(relative)
    }

    /// Appends to a file, and creates it and its directories if necessary.
    fn write(&self, relative: &str) {
        let path = self.path(relative);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::File::options().create(true).append(true).open(path).unwrap().write_all(b"x").unwrap();
    }

    fn write_all(&self, files: &[&str]) {
        files.iter().for_each(|file| self.write(file));
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    fn wait_until_settled(&self) {
        for name in self.pattern.list().unwrap() {
            let stamp = FileStamp::read(&self.pattern.path(&name)).unwrap();
            while !stamp.is_settled(SystemTime::now()) {
                std::thread::sleep(Duration::from_millis(5));
            }
        }
    }

    fn tracker(&self, watches: Watches, max_watched: usize) -> Tracker {
        self.wait_until_settled();
        let mut tracker = Tracker::new(self.pattern.clone(), watches, max_watched);
        sweep(&mut tracker);
        tracker
    }

    fn spawn(&self, must_poll: bool) -> (DirectoryWatcher, Receiver<FileNotice>) {
        let (report, notices) = channel();
        (spawn(self.pattern.clone(), must_poll, report).unwrap(), notices)
    }
}

fn channel() -> (impl Fn(Vec<FileNotice>) + Send, Receiver<FileNotice>) {
    let (sender, receiver) = mpsc::channel();
    (move |batch: Vec<FileNotice>| batch.into_iter().for_each(|notice| _ = sender.send(notice)), receiver)
}

fn take_names(tracker: &mut Tracker) -> Vec<String> {
    let name = |notice| match notice {
        FileNotice::Changed(name) | FileNotice::Listed(name) => name.to_string(),
        FileNotice::ListingComplete => unreachable!("only the thread reports this"),
    };
    tracker.take_notices().into_iter().map(name).collect()
}

fn sweep(tracker: &mut Tracker) -> Vec<String> {
    tracker.begin_sweep().into_iter().for_each(|name| tracker.sweep(name));
    take_names(tracker)
}

fn poll_all(tracker: &mut Tracker) -> Vec<String> {
    tracker.begin_poll().into_iter().for_each(|name| tracker.poll(name, Instant::now()));
    take_names(tracker)
}

/// Waits for a notice about a tenant, and skips all others.
fn await_tenant(notices: &Receiver<FileNotice>, tenant: &str) {
    let expected = [FileNotice::Changed(tenant.into()), FileNotice::Listed(tenant.into())];
    while !expected.contains(&notices.recv_timeout(TIMEOUT).expect(tenant)) {}
}

/// Returns the notices up to the end of the first listing.
fn await_listing(notices: &Receiver<FileNotice>) -> Vec<FileNotice> {
    let all = std::iter::repeat_with(|| notices.recv_timeout(TIMEOUT).unwrap());
    all.take_while(|notice| *notice != FileNotice::ListingComplete).collect()
}

const NONE: [&str; 0] = [];

#[test]
fn thread_lists_every_file_and_then_reports_changes() {
    for must_poll in [false, true] {
        let tree = Tree::new(FLAT);
        let count = 2 * FILES_PER_STEP + 1;
        (0..count).for_each(|n| tree.write(&format!("root/t{n}.db")));
        tree.write_all(&["root/t0.db-shm", "root/.hidden.db", "root/notes.txt", "root/dir.db/x"]);
        tree.wait_until_settled();
        let (watcher, notices) = tree.spawn(must_poll);
        assert_eq!(await_listing(&notices).len(), count);
        assert_eq!(watcher.status().problem(), "");
        assert!(!must_poll || watcher.status().polled() >= count as u64);

        tree.write("root/t7.db-wal");
        await_tenant(&notices, "t7");
        tree.write("root/new.db");
        await_tenant(&notices, "new");
        fs::remove_file(tree.path("root/t9.db")).unwrap();
        await_tenant(&notices, "t9");

        drop(watcher);
        assert!(!notices.iter().any(|notice| notice == FileNotice::ListingComplete), "the thread has ended");
    }
}

#[test]
fn root_may_appear_later_and_be_replaced() {
    for must_poll in [false, true] {
        let tree = Tree::new("volume/root/{tenant}.db");
        fs::remove_dir_all(tree.path("volume")).unwrap();
        let (watcher, notices) = tree.spawn(must_poll);
        assert_eq!(await_listing(&notices), []);
        assert!(watcher.status().problem().contains("does not exist"));

        tree.write("volume/root/a.db");
        await_tenant(&notices, "a");
        // The root is not notified when its parent is renamed.
        tree.write("next/root/b.db");
        tree.rename("volume", "old");
        tree.rename("next", "volume");
        await_tenant(&notices, "b");
        fs::remove_dir_all(tree.path("volume/root")).unwrap();
        tree.write("volume/root/c.db");
        await_tenant(&notices, "c");
    }
}

#[test]
fn periodic_sweep_finds_a_write_that_caused_no_notification() {
    let tree = Tree::new(FLAT);
    tree.write("root/a.db");
    fs::hard_link(tree.path("root/a.db"), tree.path("elsewhere")).unwrap();
    tree.wait_until_settled();
    let tracker = Tracker::new(tree.pattern.clone(), Watches::new(DirectoryNotifier::new()), 10);
    let (report, notices) = channel();
    let _watcher = start(tracker, Duration::from_millis(20), report).unwrap();
    await_listing(&notices);
    tree.write("elsewhere");
    await_tenant(&notices, "a");
}

#[test]
fn polling_reports_only_what_has_changed() {
    let tree = Tree::new(NESTED);
    tree.write_all(&["root/a/data/main.db", "root/b/data/main.db", "root/c/other"]);
    let mut tracker = tree.tracker(Watches::new(Ok(None)), 10);
    fs::write(tree.path("root/b/data/main.db-wal"), "").unwrap();
    assert_eq!(poll_all(&mut tracker), NONE);
    assert!(!tracker.has_recent());

    for (file, tenant) in [("root/a/data/main.db-wal", "a"), ("root/c/data/main.db", "c"), ("root/d/data/main.db", "d")]
    {
        tree.write(file);
        tree.wait_until_settled();
        assert_eq!(poll_all(&mut tracker), [tenant]);
    }
    tree.write_all(&["root/a/data/main.db", "root/b/data/main.db"]);
    tracker.poll_recent(Instant::now());
    assert_eq!(take_names(&mut tracker), ["a"], "b has not changed recently");
    tracker.poll_recent(Instant::now() + limits::TENANT_RECENT);
    assert!(!tracker.has_recent());
}

#[test]
fn a_stamp_taken_during_a_write_is_not_trusted() {
    let tree = Tree::new(FLAT);
    tree.write_all(&["root/a.db", "root/a.db-wal"]);
    let mut tracker = tree.tracker(Watches::new(Ok(None)), 10);
    // As on a file system with timestamps in seconds, two writes leave the same stamp.
    let seconds = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    let modified = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds + 2);
    for _ in 0..2 {
        let mut wal = fs::File::options().write(true).open(tree.path("root/a.db-wal")).unwrap();
        wal.write_all(b"y").and_then(|()| wal.set_modified(modified)).unwrap();
        assert_eq!(poll_all(&mut tracker), ["a"]);
    }
}

#[test]
fn polling_slows_down_as_it_gets_more_expensive() {
    assert_eq!(poll_interval(Duration::from_micros(50)), limits::TENANT_POLL);
    assert_eq!(poll_interval(Duration::from_millis(40)), Duration::from_secs(1));
}

#[test]
fn missing_inotify_instance_is_explained() {
    let tree = Tree::new(FLAT);
    let mut tracker = tree.tracker(Watches::new(Err(rustix::io::Errno::MFILE.into())), 10);
    assert!(tracker.problem().contains("fs.inotify.max_user_instances"));
    tree.write("root/a.db");
    assert_eq!(poll_all(&mut tracker), ["a"]);
}

#[cfg(target_os = "linux")]
mod notifications {
    use std::os::fd::{AsFd, AsRawFd};
    use std::os::unix::fs::{PermissionsExt, symlink};
    use std::path::Path;

    use super::*;

    fn watching(tree: &Tree) -> Tracker {
        tree.tracker(Watches::new(DirectoryNotifier::new()), usize::MAX)
    }

    /// The kernel queues an event before the call that caused it returns.
    fn notified(tracker: &mut Tracker) -> Vec<String> {
        while rustix::io::ioctl_fionread(tracker.notifier().unwrap()).unwrap() > 0 {
            tracker.read_notifications();
        }
        take_names(tracker)
    }

    fn watch_count(tracker: &Tracker) -> usize {
        let info = format!("/proc/self/fdinfo/{}", tracker.notifier().unwrap().as_fd().as_raw_fd());
        fs::read_to_string(info).unwrap().matches("inotify wd:").count()
    }

    fn chmod(path: &Path) {
        fs::set_permissions(path, fs::Permissions::from_mode(0o700)).unwrap();
    }

    #[test]
    fn each_change_to_a_file_or_its_wal_is_reported_once() {
        let tree = Tree::new(FLAT);
        let mut tracker = watching(&tree);
        let steps: [(&dyn Fn(), &[&str]); 9] = [
            (&|| tree.write("root/a.db"), &["a"]),
            (&|| (0..50).for_each(|n| tree.write(["root/a.db", "root/a.db-wal"][n % 2])), &["a"]),
            (&|| tree.write("root/a.db-wal"), &["a"]),
            (&|| tree.rename("root/a.db-wal", "wal"), &[]),
            (&|| tree.rename("wal", "root/a.db-wal"), &["a"]),
            (&|| chmod(&tree.path("root/a.db")), &["a"]),
            (&|| tree.rename("root/a.db", "root/b.db"), &["a", "b"]),
            (&|| tree.rename("root/b.db", "root/a.db"), &["b", "a"]),
            (&|| fs::remove_file(tree.path("root/a.db")).unwrap(), &["a"]),
        ];
        for (index, (step, expected)) in steps.into_iter().enumerate() {
            step();
            assert_eq!(notified(&mut tracker), expected, "step {index}");
        }
        assert!(!tracker.needs_polling() && sweep(&mut tracker).is_empty());
    }

    #[test]
    fn readers_and_other_files_cause_no_notice() {
        let tree = Tree::new(FLAT);
        let open = || rusqlite::Connection::open(tree.path("root/a.db")).unwrap();
        open().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x)").unwrap();
        let mut tracker = watching(&tree);
        let reader = open();
        reader.execute_batch("SELECT * FROM t").unwrap();
        ["root/a.db-wal", "root/a.db-shm"].into_iter().for_each(|file| chmod(&tree.path(file)));
        tree.write_all(&["root/a.db.outboxd.lock", "root/app.log", "root/gone.db-wal"]);
        drop(reader);
        assert_eq!(notified(&mut tracker), NONE);
        assert_eq!(sweep(&mut tracker), NONE);
    }

    #[test]
    fn nested_directories_appear_are_renamed_and_vanish() {
        let tree = Tree::new(NESTED);
        let mut tracker = watching(&tree);
        // The file exists before its directories are watched.
        tree.write("root/a/data/main.db");
        assert_eq!(notified(&mut tracker), ["a"]);
        for directory in ["root/b", "root/b/data"] {
            fs::create_dir(tree.path(directory)).unwrap();
            assert_eq!(notified(&mut tracker), NONE);
        }
        tree.write("root/b/data/main.db");
        assert_eq!(notified(&mut tracker), ["b"]);
        assert_eq!(watch_count(&tracker), 5);

        tree.rename("root/a", "root/c");
        assert_eq!(notified(&mut tracker), ["a", "c"]);
        tree.write("root/c/data/main.db-wal");
        assert_eq!(notified(&mut tracker), ["c"]);
        tree.rename("root/c/data", "root/c/old");
        assert_eq!(notified(&mut tracker), ["c"]);
        tree.write("root/c/old/main.db");
        assert_eq!(notified(&mut tracker), NONE);

        tree.rename("root/c", "archive");
        fs::remove_dir_all(tree.path("root/b")).unwrap();
        assert_eq!(notified(&mut tracker), ["b"]);
        assert_eq!((watch_count(&tracker), tracker.polled_count()), (1, 0));
    }

    #[test]
    fn link_to_a_file_is_followed_to_its_wal() {
        let tree = Tree::new(FLAT);
        tree.write("disk/one.sqlite");
        symlink("disk/one.sqlite", tree.path("current")).unwrap();
        symlink("../current", tree.path("root/a.db")).unwrap();
        let mut tracker = watching(&tree);
        tree.write("disk/one.sqlite-wal");
        assert_eq!(notified(&mut tracker), ["a"]);

        symlink("disk/two.sqlite", tree.path("next")).unwrap();
        tree.rename("next", "current");
        assert_eq!(notified(&mut tracker), ["a"]);
        for (file, expected) in [("disk/one.sqlite-wal", &NONE[..]), ("disk/two.sqlite", &["a"])] {
            tree.write(file);
            assert_eq!(notified(&mut tracker), expected);
        }
    }

    #[test]
    fn link_to_a_directory_is_polled_only_while_it_dangles() {
        let tree = Tree::new(NESTED);
        symlink("../disk", tree.path("root/a")).unwrap();
        let mut tracker = watching(&tree);
        assert_eq!((tracker.polled_count(), tracker.problem().as_str()), (1, ""));
        tree.write("disk/data/main.db");
        assert_eq!((poll_all(&mut tracker), tracker.polled_count()), (vec!["a".into()], 0));
        tree.write("disk/data/main.db-wal");
        assert_eq!(notified(&mut tracker), ["a"]);
        tree.rename("disk", "moved");
        assert_eq!((notified(&mut tracker), tracker.polled_count()), (vec!["a".into()], 1));
    }

    #[test]
    fn sweep_after_an_overflow_finds_the_lost_changes() {
        let tree = Tree::new(FLAT);
        tree.write_all(&["root/written.db", "root/removed.db", "root/same.db"]);
        let mut tracker = watching(&tree);
        let capacity = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
        // Alternating events are not merged.
        let mut logs = ["root/1.log", "root/2.log"].map(|file| fs::File::create(tree.path(file)).unwrap());
        (0..capacity.trim().parse().unwrap()).for_each(|n: usize| logs[n % 2].write_all(b"x").unwrap());
        tree.write_all(&["root/written.db-wal", "root/created.db"]);
        fs::remove_file(tree.path("root/removed.db")).unwrap();
        assert_eq!(notified(&mut tracker), NONE);
        assert!(tracker.needs_sweep());
        let mut found = sweep(&mut tracker);
        found.sort();
        assert_eq!(found, ["created", "removed", "written"]);
    }

    #[test]
    fn directory_beyond_the_watch_limit_is_polled() {
        let tree = Tree::new(NESTED);
        let files = ["root/a/data/main.db", "root/b/data/main.db"];
        tree.write_all(&files);
        let mut watches = Watches::new(DirectoryNotifier::new());
        watches.is_beyond_limit = |directory| directory.ends_with("b/data");
        let mut tracker = tree.tracker(watches, usize::MAX);
        assert!(tracker.problem().contains("fs.inotify.max_user_watches"));
        tree.write_all(&files);
        assert_eq!([notified(&mut tracker), poll_all(&mut tracker)], [["a"], ["b"]]);
    }

    #[test]
    fn files_beyond_the_limit_are_polled_until_there_is_room() {
        let tree = Tree::new(FLAT);
        tree.write_all(&["root/a.db", "root/b.db"]);
        let mut tracker = tree.tracker(Watches::new(DirectoryNotifier::new()), 2);
        assert_eq!(tracker.problem(), "");
        tree.write("root/c.db");
        tree.wait_until_settled();
        assert_eq!(notified(&mut tracker), ["c"]);
        assert!(tracker.problem().contains("more than 2 tenants") && tracker.polled_count() == 1);
        tree.write("root/c.db-wal");
        assert_eq!(poll_all(&mut tracker), ["c"]);

        fs::remove_file(tree.path("root/a.db")).unwrap();
        notified(&mut tracker);
        sweep(&mut tracker);
        assert_eq!((tracker.problem().as_str(), tracker.polled_count()), ("", 0));
    }
}
