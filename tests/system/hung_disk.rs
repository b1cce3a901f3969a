//! The database's disk hangs.
//!
//! The file system is frozen, so every write blocks in the kernel, as on an unreachable network disk. Needs root to
//! mount and freeze it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use outboxd_lab::application::{self, Application, EventGenerator};

use super::support::fake_systemd::FakeSystemd;
use super::support::{World, assert_delivered, await_eq, eventually, http_get, s};

fn run(command: &str, arguments: &[&Path]) {
    let mut words = command.split(' ');
    let status = Command::new(words.next().expect("a program")).args(words).args(arguments).status();
    assert!(status.as_ref().is_ok_and(std::process::ExitStatus::success), "{command} {arguments:?}: {status:?}");
}

/// An ext4 file system on a loop device. It is unmounted on drop.
struct LoopDisk(PathBuf);

impl LoopDisk {
    fn mount(path: PathBuf) -> Self {
        let image = path.with_extension("img");
        std::fs::File::create(&image).and_then(|file| file.set_len(64 << 20)).expect("an image");
        std::fs::create_dir(&path).expect("a directory");
        run("mkfs.ext4 -q -F", &[&image]);
        run("mount -o loop", &[&image, &path]);
        Self(path)
    }

    fn freeze(&self) -> FreezeGuard<'_> {
        run("fsfreeze --freeze", &[&self.0]);
        FreezeGuard(self)
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Thaws the file system on drop, even if the test fails. Until then, a process that writes to it cannot be killed.
struct FreezeGuard<'a>(&'a LoopDisk);

impl Drop for FreezeGuard<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.0).status();
    }
}

#[test]
fn hung_disk_fails_liveness_until_it_recovers() {
    let world = World::new();
    let disk = LoopDisk::mount(world.path().join("disk"));
    let database = disk.0.join("app.db");
    let mut node = world.bare_node("plant-a");
    node.set("database.path", database.display().to_string()).set("http.listen", "127.0.0.1:0");
    node.set("admin.socket", node.dir().join("socket").display().to_string());
    let systemd = FakeSystemd::watch(&mut node);
    node.write_config().expect("written");
    node.init(&["--example"]).expect("db init");
    node.start().expect("up");
    let address = node.http_address().expect("an HTTP address");
    let mut application =
        Application::open(&database, &node.dir().join("committed"), &world.expected).expect("an application");
    let mut events = EventGenerator::new("asset", 10);
    application.commit(&events.take(100)).expect("committed");
    let published = || application::count_by_status(&database, "published").unwrap_or(0);
    eventually("published", s(20), || if published() == 100 { Ok(()) } else { Err(published()) });
    assert_eq!(http_get(&address, "/livez").0, 200);

    // These events become due after the disk is frozen.
    let due = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as i64 + 10_000;
    let scheduled: Vec<_> = events.take(50).into_iter().map(|event| (event, due)).collect();
    application.schedule(&scheduled).expect("committed");
    let frozen = disk.freeze();
    let body = eventually("/livez fails", s(60), || match http_get(&address, "/livez") {
        (503, body) => Ok(body),
        (status, body) => Err(format!("{status} {body}")),
    });
    assert!(body.contains("loop writer has made no progress"), "{body}");
    // The application blocks too, and its commit succeeds after the thaw.
    let blocked_commit = std::thread::spawn(move || application.commit(&events.take(50)).map(|_| application));
    systemd.assert_stuck_without_pings();
    assert!(!blocked_commit.is_finished(), "the disk is not frozen, so the test proves nothing");

    drop(frozen);
    let application = blocked_commit.join().expect("no panic").expect("committed");
    await_eq("/livez succeeds again", 200, s(30), || http_get(&address, "/livez").0);
    eventually("all published", s(30), || if published() == 200 { Ok(()) } else { Err(published()) });
    systemd.await_pings(1);
    assert!(node.daemon().expect("started").try_wait().is_none(), "the daemon exited");
    assert_delivered(&world);
    // Close the database before the disk is unmounted.
    drop(application);
    assert_eq!(node.stop(s(20)).expect("the daemon exits").code(), Some(0), "{}", node.log());
}
