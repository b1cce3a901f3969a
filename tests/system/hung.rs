//! A disk that does not answer: the file system below the database is frozen, so that every write to it hangs in the
//! kernel, as on a lost network disk. It takes root to mount and to freeze one.

use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use outboxd_lab::application::{self, Application, EventGenerator};

use super::support::{World, assert_proven, eventually, get, s};

fn run(command: &str, arguments: &[&Path]) {
    let mut words = command.split(' ');
    let status = Command::new(words.next().expect("a program")).args(words).args(arguments).status();
    assert!(status.as_ref().is_ok_and(std::process::ExitStatus::success), "{command} {arguments:?}: {status:?}");
}

/// A file system of its own, gone when this is dropped.
struct Disk(PathBuf);

impl Disk {
    fn mount(at: PathBuf) -> Self {
        let image = at.with_extension("img");
        std::fs::File::create(&image).and_then(|file| file.set_len(64 << 20)).expect("an image");
        std::fs::create_dir(&at).expect("a folder");
        run("mkfs.ext4 -q -F", &[&image]);
        run("mount -o loop", &[&image, &at]);
        Self(at)
    }

    fn freeze(&self) -> Frozen<'_> {
        run("fsfreeze --freeze", &[&self.0]);
        Frozen(self)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Thaws when it is dropped, also by a test that fails: whoever writes cannot even be killed until then.
struct Frozen<'a>(&'a Disk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = Command::new("fsfreeze").arg("--unfreeze").arg(&self.0.0).status();
    }
}

#[test]
fn a_disk_that_hangs_turns_health_red_and_the_daemon_goes_on_after_it() {
    let world = World::new();
    let disk = Disk::mount(world.path().join("disk"));
    let database = disk.0.join("app.db");
    let socket = world.path().join("notify");
    let manager = UnixDatagram::bind(&socket).expect("bound");
    manager.set_nonblocking(true).expect("set");
    let pings = || {
        let mut buffer = [0; 4_096];
        let next = || manager.recv(&mut buffer).ok().map(|size| String::from_utf8_lossy(&buffer[..size]).into_owned());
        std::iter::from_fn(next).filter(|message| message.contains("WATCHDOG=1")).count()
    };
    let mut node = world.bare_node("plant-a");
    node.set("database.path", database.display().to_string()).set("http.listen", "127.0.0.1:0");
    node.set("admin.socket", node.dir().join("socket").display().to_string());
    node.set_env("NOTIFY_SOCKET", socket.display().to_string()).set_env("WATCHDOG_USEC", "1000000");
    node.write_config().expect("written");
    node.init(&["--example"]).expect("db init");
    node.start().expect("up");
    let address = node.http_address().expect("served");
    let mut application =
        Application::open(&database, &node.dir().join("committed"), &world.ledger).expect("an application");
    let mut events = EventGenerator::new("asset", 10);
    application.commit(&events.take(100)).expect("committed");
    let published = || application::count_by_status(&database, "published").unwrap_or(0);
    eventually("published", s(20), || if published() == 100 { Ok(()) } else { Err(published()) });
    assert_eq!(get(&address, "/livez").0, 200);

    // due when nothing can be written any more
    let due = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as i64 + 2_000;
    let scheduled: Vec<_> = events.take(50).into_iter().map(|event| (event, due)).collect();
    application.schedule(&scheduled).expect("committed");
    let frozen = disk.freeze();
    let begun = Instant::now();
    let body = eventually("red", s(30), || {
        // a manager that reads nothing holds up the ping after the tenth, which then comes late
        pings();
        match get(&address, "/livez") {
            (503, body) => Ok(body),
            (status, body) => Err(format!("{status} {body}")),
        }
    });
    assert!(body.contains("loop writer made no progress"), "{body}");
    println!("red {:?} after the disk stopped to answer", begun.elapsed());
    // an application waits as well, and its commit counts all the same
    let waits = std::thread::spawn(move || application.commit(&events.take(50)).map(|_| application));
    pings();
    // what is measured is time without a ping: three times the limit
    std::thread::sleep(Duration::from_secs(3));
    assert_eq!(pings(), 0, "the watchdog is pinged for a daemon that hangs");
    assert!(!waits.is_finished(), "the disk answers: nothing was tested");

    drop(frozen);
    let application = waits.join().expect("no panic").expect("the commit went through");
    eventually("green again", s(30), || match get(&address, "/livez") {
        (200, _) => Ok(()),
        (status, body) => Err(format!("{status} {body}")),
    });
    eventually("all published", s(30), || if published() == 200 { Ok(()) } else { Err(published()) });
    eventually("pinged again", s(10), || if pings() > 0 { Ok(()) } else { Err("silence") });
    assert!(node.daemon().expect("started").try_wait().is_none(), "the same process goes on");
    assert_proven(&world);
    // before the disk goes
    drop(application);
    assert_eq!(node.stop(s(20)).expect("it ends").code(), Some(0), "{}", node.log());
}
