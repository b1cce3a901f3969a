//! Storage problems that take root to set up: a full disk, read-only and bind mounts, and files owned by another user.

mod application_disk;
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

use super::fixture;
use super::http::combined_output;
use super::machine::DATABASE;
use super::support::fake_systemd::FakeSystemd;
use super::support::{World, assert_delivered, await_eq, eventually, http_get, query_i64, s};

/// A small tmpfs that is unmounted on drop.
pub(super) struct Tmpfs(pub(super) PathBuf);

impl Tmpfs {
    pub(super) fn mount(path: PathBuf, size: &str) -> Self {
        std::fs::create_dir_all(&path).expect("a directory");
        let options = format!("size={size}");
        let mounted = Command::new("mount").args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(&path).status();
        assert!(mounted.expect("mount runs").success(), "cannot mount a tmpfs at {}", path.display());
        Self(path)
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Unmount lazily, because a process may still have files open.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Keeps a disk full by consuming all space that becomes free. The space is released on drop.
struct DiskFiller {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
    file: PathBuf,
}

impl DiskFiller {
    fn start(disk: &Path) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let file = disk.join("other");
        let stopped = stop.clone();
        let mut writer = File::create(&file).expect("a file");
        let thread = std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                if writer.write(&[0; 4_096]).is_err() {
                    std::thread::sleep(Duration::from_millis(2));
                }
            }
        });
        Self { stop, thread: Some(thread), file }
    }
}

impl Drop for DiskFiller {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
        let _ = std::fs::remove_file(&self.file);
    }
}

#[test]
fn full_disk_pauses_publishing_and_counts_no_attempts() {
    let world = World::new();
    let disk = Tmpfs::mount(world.path().join("small"), "20m");
    let database = disk.0.join("app.db");
    let mut node = world.bare_node("plant-a");
    let socket = node.dir().join("socket").display().to_string();
    node.set("database.path", database.display().to_string()).set("admin.socket", socket);
    node.set("http.listen", "127.0.0.1:0");
    let systemd = FakeSystemd::watch(&mut node);
    node.write_config().expect("written");
    node.init(&["--example"]).expect("db init");
    node.start().expect("up");
    let address = node.http_address().expect("an HTTP address");
    let ready = || http_get(&address, "/readyz");
    let published = || application::count_by_status(&database, "published").unwrap_or(0);
    let mut application =
        Application::open(&database, &node.dir().join("committed"), &world.expected).expect("an application");
    let mut events = EventGenerator::new("asset", 30).with_payload_size(1_000);
    application.commit(&events.take(100)).expect("committed");
    eventually("published", s(20), || if published() == 100 { Ok(()) } else { Err(published()) });
    assert_eq!(ready().0, 200);

    let filler = DiskFiller::start(&disk.0);
    let mut committed = 100;
    let unready = eventually("/readyz reports the full disk", s(60), || {
        // The application's commits fail too, so only the successful ones are counted.
        let more = EventGenerator::new(&format!("late{committed}"), 10).with_payload_size(1_000).take(20);
        committed += if application.commit(&more).is_ok() { 20 } else { 0 };
        match ready() {
            (503, body) => Ok(body),
            (_, body) => Err(body),
        }
    });
    assert!(unready.contains("the disk is full"), "{unready}");
    // While no result can be recorded, publishing would resend the same events over and over.
    let client = world.client();
    let subscription = client.subscribe("events.>").expect("listening");
    systemd.await_pings(4);
    assert!(subscription.count() < 2_000, "{} messages on a full disk", subscription.count());
    assert!(node.daemon().expect("started").try_wait().is_none(), "{}", node.log());
    assert!(node.log().lines().count() < 60, "{}", node.log());

    drop(filler);
    eventually("all published", s(30), || if published() == committed { Ok(()) } else { Err(published()) });
    await_eq("ready again", 200, s(10), || ready().0);
    const RETRIED: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(query_i64(&database, RETRIED), 0, "the full disk counted as an attempt");
    assert_delivered(&world);
    // Close the database before the disk is unmounted.
    drop(application);
    assert_eq!(node.stop(s(20)).expect("the daemon exits").code(), Some(0), "{}", node.log());
}

#[test]
fn init_reports_a_read_only_file_system() {
    let dir = tempfile::tempdir().unwrap();
    let disk = Tmpfs::mount(dir.path().join("fixed"), "1m,ro");
    let mut init = Command::new(env!("CARGO_BIN_EXE_outboxd"));
    init.args(["db", "init"]).env("OUTBOXD_CONFIG", "/dev/null").env("OUTBOXD_DATABASE_PATH", disk.0.join("app.db"));
    let output = combined_output(&init.output().unwrap());
    assert!(output.contains("fixed is on a read-only file system"), "{output}");
}

/// A bind mount of a single file, as `-v app.db:/data/app.db` creates in a container. It is unmounted on drop.
struct BindMount(PathBuf);

impl BindMount {
    fn new(file: &Path, path: PathBuf) -> Self {
        File::create(&path).expect("a file to mount over");
        let mounted = Command::new("mount").arg("--bind").args([file, &path]).status();
        assert!(mounted.expect("mount runs").success(), "cannot bind-mount {}", file.display());
        Self(path)
    }
}

impl Drop for BindMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn database_mounted_without_its_directory_is_rejected() {
    let world = World::new();
    let outside = world.node("outside");
    let mut inside = world.bare_node("inside");
    let mount = BindMount::new(&outside.database(), inside.dir().join("app.db"));
    inside.spawn().expect("started");
    let status = inside.daemon().expect("started").wait(s(20)).expect("the daemon exits");
    assert_eq!(status.code(), Some(69), "{}", inside.log());
    assert!(
        inside.log().contains("it is mounted without its directory") && inside.log().contains("mount the directory"),
        "{}",
        inside.log()
    );
    drop(mount);
}

#[test]
fn files_of_another_user_are_reported_with_a_working_fix() {
    let fixture = fixture(true);
    let machine = fixture.init();
    let dir = Path::new(DATABASE).parent().and_then(Path::to_str).expect("a directory");
    let shm = format!("{DATABASE}-shm");
    // An administrator's sqlite3 shell leaves such a file behind when it is killed.
    machine.run(&["sh", "-c", &format!("touch {shm} && chown root:root {shm} && chmod 0644 {shm}")]);
    machine.try_run(&["systemctl", "start", "outboxd.service"]);
    machine.await_property("ExecMainStatus", |status| status == "69");
    let journal = machine.journal();
    let expected = format!("{shm} belongs to root:root with mode 0644, and outboxd (uid ");
    assert!(journal.contains(&expected), "{journal}");
    let advice = journal.split(&expected).nth(1).and_then(|rest| rest.split('`').nth(1)).expect("a command");
    machine.run(&["sh", "-c", advice]);
    // systemd restarts the service without further intervention.
    machine.await_property("ActiveState", |state| state == "active");
    machine.commit(DATABASE, 0, 3);
    machine.await_published(DATABASE, 3);

    machine.run(&["systemctl", "stop", "outboxd.service"]);
    // A clean stop has checkpointed the WAL, so these files can be removed.
    machine.run(&["rm", "-f", &shm, &format!("{DATABASE}-wal")]);
    machine.run(&["chown", "root:root", dir]);
    machine.run(&["chmod", "0755", dir]);
    // Run the daemon directly, because systemd would reset the owner of the state directory.
    let output = machine.try_run(&["runuser", "-u", "outboxd", "--", "outboxd", "run"]);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(69), "{stderr}");
    assert!(stderr.contains(&format!("{dir} belongs to root:root with mode ")), "{stderr}");
}
