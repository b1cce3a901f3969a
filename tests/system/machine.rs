//! A disposable machine with its own systemd, which `boot-systemd.sh` boots in new namespaces for a single test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use outboxd_lab::process::Process;
use outboxd_lab::wait;

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// A booted machine. It is powered off on drop.
pub(crate) struct Machine {
    _boot: Process,
    _dir: tempfile::TempDir,
    pid: String,
}

impl Machine {
    /// Boots a machine and installs the binary, unit, user and directories as the package would. `nats` is the URL of a
    /// server outside the machine.
    pub(crate) fn boot(nats: &str) -> Self {
        let machine = Self::boot_bare();
        machine.install(nats);
        machine
    }

    /// Boots a machine without installing outboxd.
    pub(crate) fn boot_bare() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let work = dir.path().join("work");
        let units = dir.path().join("units");
        fs::create_dir(&units).unwrap();
        let log = fs::File::create(dir.path().join("console")).unwrap();
        let mut command = Command::new(Path::new(REPOSITORY).join("tests/system/boot-systemd.sh"));
        command.args([&work, &units]).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        let boot = Process::spawn(&mut command, "boot-systemd.sh").unwrap();
        let pid_file = work.join("pid");
        let console = dir.path().join("console");
        let pid = wait::until("systemd is started", Duration::from_secs(20), || {
            fs::read_to_string(&pid_file).map_err(|_| fs::read_to_string(&console).unwrap_or_default())
        })
        .unwrap();
        let machine = Self { _boot: boot, _dir: dir, pid: pid.trim().into() };
        machine.await_up();
        // Container images forbid packages to start services. Updating the man page index would only cost time.
        machine.run(&["rm", "-f", "/usr/sbin/policy-rc.d", "/var/lib/man-db/auto-update"]);
        machine
    }

    fn await_up(&self) {
        wait::until("the machine is up", Duration::from_secs(60), || {
            let output = self.try_run(&["systemctl", "is-system-running"]);
            let state = String::from_utf8_lossy(&output.stdout).trim().to_owned();
            if state == "running" {
                Ok(())
            } else {
                Err(format!("{state} {}", String::from_utf8_lossy(&output.stderr)))
            }
        })
        .unwrap();
    }

    fn install(&self, nats: &str) {
        self.copy_file("usr/bin/outboxd", Path::new(env!("CARGO_BIN_EXE_outboxd")));
        let systemd = Path::new(REPOSITORY).join("systemd");
        self.copy_file("run/systemd/system/outboxd.service", &systemd.join("outboxd.service"));
        self.run(&["systemctl", "daemon-reload"]);
        self.copy_file("usr/lib/sysusers.d/outboxd.conf", &systemd.join("sysusers.d/outboxd.conf"));
        self.copy_file("usr/lib/tmpfiles.d/outboxd.conf", &systemd.join("tmpfiles.d/outboxd.conf"));
        self.run(&["systemd-sysusers", "/usr/lib/sysusers.d/outboxd.conf"]);
        self.run(&["systemd-tmpfiles", "--create", "/usr/lib/tmpfiles.d/outboxd.conf"]);
        self.configure(&config(nats));
    }

    /// Returns the host path of a path inside the machine.
    pub(crate) fn path(&self, inside: &str) -> PathBuf {
        Path::new("/proc").join(&self.pid).join("root").join(inside.trim_start_matches('/'))
    }

    pub(crate) fn copy_file(&self, inside: &str, file: &Path) {
        let target = self.path(inside);
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::copy(file, &target).unwrap_or_else(|e| panic!("copy {} into the machine: {e}", file.display()));
    }

    pub(crate) fn read(&self, inside: &str) -> String {
        fs::read_to_string(self.path(inside)).unwrap_or_else(|e| panic!("read {inside} in the machine: {e}"))
    }

    pub(crate) fn write(&self, inside: &str, text: &str) {
        let target = self.path(inside);
        fs::create_dir_all(target.parent().unwrap()).unwrap();
        fs::write(&target, text).unwrap();
    }

    /// Writes the configuration file with the package's permissions: owned by root and readable by the service.
    pub(crate) fn configure(&self, text: &str) {
        self.write("etc/outboxd/config.toml", text);
        self.run(&["chown", "root:outboxd", "/etc/outboxd/config.toml"]);
        self.run(&["chmod", "0640", "/etc/outboxd/config.toml"]);
    }

    /// Runs a command as root inside the machine, with a timeout.
    pub(crate) fn try_run(&self, command: &[&str]) -> Output {
        Command::new("timeout")
            .args(["--kill-after=5", "60", "nsenter", "--target", &self.pid])
            .args(["--mount", "--uts", "--ipc", "--pid", "--cgroup", "--root", "--wd"])
            .args(["env", "-i", "PATH=/usr/sbin:/usr/bin:/sbin:/bin", "SYSTEMD_PAGER=cat"])
            .args(command)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    /// Like [`Self::try_run`], but panics if the command fails. Returns its standard output.
    #[track_caller]
    pub(crate) fn run(&self, command: &[&str]) -> String {
        let output = self.try_run(command);
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{command:?}: {}\n{out}{err}\n{}", output.status, self.journal());
        out.into_owned()
    }

    /// Returns a systemd property of the service.
    pub(crate) fn property(&self, name: &str) -> String {
        self.run(&["systemctl", "show", "--value", "--property", name, "outboxd.service"]).trim().into()
    }

    /// Waits until a property satisfies `condition`, and returns its value.
    #[track_caller]
    pub(crate) fn await_property(&self, name: &str, condition: impl Fn(&str) -> bool) -> String {
        wait::until(format!("{name} of the service"), Duration::from_secs(60), || {
            let value = self.property(name);
            if condition(&value) { Ok(value) } else { Err(value) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}\n{}", self.journal()))
    }

    /// Returns the service's journal.
    pub(crate) fn journal(&self) -> String {
        let output = self.try_run(&["journalctl", "--no-pager", "--output=short-iso", "--unit=outboxd.service"]);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Commits `count` events from a separate process, as an application would.
    pub(crate) fn commit(&self, database: &str, first: usize, count: usize) {
        let sql: String = (first..first + count)
            .map(|i| {
                format!(
                    "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, \
                     schema_version, payload_json) VALUES ('evt-{i}', 'asset', 'a', {}, 'asset.updated', 1, '{{}}');",
                    i + 1
                )
            })
            .collect();
        self.run(&["sqlite3", "-cmd", ".timeout 10000", database, &format!("BEGIN IMMEDIATE; {sql} COMMIT;")]);
    }

    /// Waits until another process holds the write lock.
    pub(crate) fn await_locked(&self, database: &str) {
        wait::until("the database is locked", Duration::from_secs(30), || {
            let output = self.try_run(&["sqlite3", database, "BEGIN IMMEDIATE; ROLLBACK;"]);
            if output.status.success() { Err("free") } else { Ok(()) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    }

    pub(crate) fn await_published(&self, database: &str, count: usize) {
        wait::until("events are published", Duration::from_secs(60), || {
            let query = "SELECT count(*) FROM outbox_events WHERE status = 'published' AND stream_seq IS NOT NULL";
            let published = self.run(&["sqlite3", "-readonly", database, query]).trim().to_owned();
            if published == count.to_string() { Ok(()) } else { Err(published) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}\n{}", self.journal()));
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.try_run(&["systemctl", "poweroff", "--force", "--force"]);
    }
}

/// Returns the configuration of a packaged installation.
pub(crate) fn config(nats: &str) -> String {
    format!(
        "source = \"machine\"\n[database]\npath = \"{DATABASE}\"\n[nats]\nurls = [\"{nats}\"]\n[http]\nlisten = \"127.0.0.1:0\"\n"
    )
}

/// The database path in [`config`].
pub(crate) const DATABASE: &str = "/var/lib/outboxd/outboxd.db";
