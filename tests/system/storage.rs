//! Disks and rights that only root can arrange: a disk that is full, files that another user left behind.

mod litestream;

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use outboxd_lab::application::{self, Application, EventGenerator};

use super::http::said;
use super::machine::DATABASE;
use super::support::{World, assert_proven, eventually, get, s};
use super::world;

/// A small disk of its own; taken away when it is dropped.
pub(super) struct Disk(pub(super) PathBuf);

impl Disk {
    pub(super) fn mount(at: PathBuf, size: &str) -> Self {
        std::fs::create_dir(&at).expect("a folder");
        let options = format!("size={size}");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&at).status();
        assert!(mounted.expect("mount runs").success(), "cannot mount a small disk at {}", at.display());
        Self(at)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// A program that takes every byte that becomes free, until it is dropped; then it gives all of them back.
struct Glutton {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    file: PathBuf,
}

impl Glutton {
    fn on(disk: &Path) -> Self {
        let (stop, file) = (Arc::new(AtomicBool::new(false)), disk.join("other"));
        let (stopped, mut to) = (stop.clone(), File::create(&file).expect("a file"));
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                if to.write(&[0; 4_096]).is_err() {
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
        });
        Self { stop, thread: Some(thread), file }
    }
}

impl Drop for Glutton {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
        let _ = std::fs::remove_file(&self.file);
    }
}

#[test]
fn a_full_disk_pauses_publishing_is_named_and_costs_nothing() {
    let world = World::new();
    let disk = Disk::mount(world.path().join("small"), "20m");
    let database = disk.0.join("app.db");
    let mut node = world.bare_node("plant-a");
    let socket = node.dir().join("socket").display().to_string();
    node.set("database.path", database.display().to_string()).set("admin.socket", socket);
    node.set("http.listen", "127.0.0.1:0");
    node.write_config().expect("written");
    node.init(&["--example"]).expect("db init");
    node.start().expect("up");
    let address = node.http_address().expect("served");
    let ready = || get(&address, "/readyz");
    let published = || application::count_by_status(&database, "published").unwrap_or(0);
    let mut application =
        Application::open(&database, &node.dir().join("committed"), &world.ledger).expect("an application");
    let mut events = EventGenerator::new("asset", 30).with_payload_size(1_000);
    application.commit(&events.take(100)).expect("committed");
    eventually("published", s(20), || if published() == 100 { Ok(()) } else { Err(published()) });
    assert_eq!(ready().0, 200);

    let glutton = Glutton::on(&disk.0);
    let mut committed = 100;
    let unready = eventually("the full disk in readiness", s(60), || {
        // the application is refused too, and knows it
        let more = EventGenerator::new(&format!("late{committed}"), 10).with_payload_size(1_000).take(20);
        committed += if application.commit(&more).is_ok() { 20 } else { 0 };
        match ready() {
            (503, body) => Ok(body),
            (_, body) => Err(body),
        }
    });
    assert!(unready.contains("the disk is full"), "{unready}");
    // what is sent while nothing can be stored would be sent again and again
    let (client, seconds) = (world.client(), 3);
    let wire = client.subscribe("events.>").expect("listening");
    std::thread::sleep(s(seconds));
    assert!(wire.count() < 2_000, "{} messages in {seconds} s on a full disk", wire.count());
    assert!(node.daemon().expect("started").try_wait().is_none(), "{}", node.log());
    assert!(node.log().lines().count() < 60, "{}", node.log());

    drop(glutton);
    eventually("all published", s(30), || if published() == committed { Ok(()) } else { Err(published()) });
    eventually("ready again", s(10), || match ready() {
        (200, _) => Ok(()),
        (_, body) => Err(body),
    });
    const PAID: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(application::query_i64(&database, PAID).expect("readable"), 0, "the full disk was counted");
    assert_proven(&world);
    // before the disk goes
    drop(application);
    assert_eq!(node.stop(s(20)).expect("it ends").code(), Some(0), "{}", node.log());
}

#[test]
fn a_folder_that_cannot_be_written_is_named_where_a_database_should_be_made() {
    let folder = tempfile::tempdir().unwrap();
    let disk = Disk::mount(folder.path().join("fixed"), "1m,ro");
    let mut init = Command::new(env!("CARGO_BIN_EXE_outboxd"));
    init.args(["db", "init"]).env("OUTBOXD_CONFIG", "/dev/null").env("OUTBOXD_DATABASE_PATH", disk.0.join("app.db"));
    let refused = said(&init.output().unwrap());
    assert!(refused.contains("fixed is on a file system that is mounted read-only"), "{refused}");
}

/// A file that is mounted over another, as a container does with `-v app.db:/data/app.db`; taken away when it is dropped.
struct Bound(PathBuf);

impl Bound {
    fn over(file: &Path, at: PathBuf) -> Self {
        File::create(&at).expect("a file to mount over");
        let mounted = Command::new("mount").arg("--bind").args([file, &at]).status();
        assert!(mounted.expect("mount runs").success(), "cannot mount {} alone", file.display());
        Self(at)
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn a_database_that_is_mounted_without_its_folder_is_refused() {
    let world = World::new();
    let outside = world.node("outside");
    let mut inside = world.bare_node("inside");
    let mount = Bound::over(&outside.database(), inside.dir().join("app.db"));
    inside.spawn().expect("started");
    let ended = inside.daemon().expect("started").wait(s(20)).expect("it ends");
    assert_eq!(ended.code(), Some(69), "{}", inside.log());
    assert!(
        inside.log().contains("it is mounted alone") && inside.log().contains("mount the folder"),
        "{}",
        inside.log()
    );
    drop(mount);
}

#[test]
fn files_that_another_user_left_behind_are_named_with_what_fixes_them() {
    let world = world(true);
    let machine = world.init();
    let folder = Path::new(DATABASE).parent().and_then(Path::to_str).expect("a folder");
    let log = format!("{DATABASE}-shm");
    // what an administrator's shell leaves when it is killed
    machine.run(&["sh", "-c", &format!("touch {log} && chown root:root {log} && chmod 0644 {log}")]);
    machine.try_run(&["systemctl", "start", "outboxd.service"]);
    machine.await_property("ExecMainStatus", |status| status == "69");
    let journal = machine.journal();
    let told = format!("{log} belongs to root:root with mode 0644, and outboxd (uid ");
    assert!(journal.contains(&told), "{journal}");
    let advice = journal.split(&told).nth(1).and_then(|rest| rest.split('`').nth(1)).expect("a command");
    machine.run(&["sh", "-c", advice]);
    // without another hand
    machine.await_property("ActiveState", |state| state == "active");
    machine.commit(DATABASE, 0, 3);
    machine.await_published(DATABASE, 3);

    machine.run(&["systemctl", "stop", "outboxd.service"]);
    // an orderly stop has written them back
    machine.run(&["rm", "-f", &log, &format!("{DATABASE}-wal")]);
    machine.run(&["chown", "root:root", folder]);
    machine.run(&["chmod", "0755", folder]);
    // by hand: the service manager would give its state folder back to the user
    let refused = machine.try_run(&["runuser", "-u", "outboxd", "--", "outboxd", "run"]);
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert_eq!(refused.status.code(), Some(69), "{said}");
    assert!(said.contains(&format!("{folder} belongs to root:root with mode ")), "{said}");
}
