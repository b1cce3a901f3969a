//! `outboxd service install` and `service uninstall` under a real systemd. Each machine has a network of its own, so a
//! minimal configuration can use the default ports.

mod commands;
mod example;
mod refusals;
mod setups;

use std::io::Write;
use std::process::Output;

use outboxd_lab::server_binary;

use crate::http::combined_output;
use crate::machine::Machine;
use crate::network_namespace::NetworkNamespace;
use crate::package::{build_package, commands, paste, run_documented};
use crate::support::{assert_contains, await_eq, executable, s};

/// Where `cargo install` puts the executable.
const CARGO_BIN: &str = "/root/.cargo/bin/outboxd";
const COPY: &str = "/usr/local/bin/outboxd";
const SHOP: &str = "/srv/shop/data/app.db";
const BLOG: &str = "/srv/blog/data/app.db";
const EMIT: &str =
    "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('order', 7, 'a.b', '{}')";

/// A machine with the applications `shop` and `blog`, on which outboxd is only built.
struct Host {
    machine: Machine,
    _network: NetworkNamespace,
}

impl Host {
    fn boot() -> Self {
        let network = NetworkNamespace::enter();
        let host = Self { machine: Machine::boot_bare(), _network: network };
        host.machine.copy_file(CARGO_BIN, &executable());
        for (user, database) in [("shop", SHOP), ("blog", BLOG)] {
            host.sh(&format!("useradd -m -U {user}; install -d -o {user} -g {user} -m 0700 /srv/{user}/data"));
            host.sql(user, database, "CREATE TABLE orders (id INTEGER PRIMARY KEY)");
        }
        host
    }

    /// Adds the user `admin`, who has outboxd on the `PATH` and may use sudo.
    fn boot_with_sudo() -> Self {
        let host = Self::boot();
        host.sh(&format!("useradd -m admin; install {CARGO_BIN} {COPY}; echo 127.0.0.1 machine >> /etc/hosts"));
        host.sh("echo 'admin ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/admin");
        host
    }

    fn start_nats(&self) {
        self.start_nats_with("");
    }

    fn start_nats_with(&self, options: &str) {
        self.machine.copy_file("usr/sbin/nats-server", &server_binary::nats_server().unwrap());
        self.sh(&format!(
            "systemd-run --unit nats-server /usr/sbin/nats-server -js -a 127.0.0.1 -sd /var/lib/nats {options}"
        ));
    }

    fn run_as_admin(&self, script: &str) -> Output {
        let script = format!("cd; PATH=/usr/local/bin:$PATH\n{script}");
        self.machine.try_run(&["runuser", "-u", "admin", "--", "bash", "-ec", &script])
    }

    /// Returns the exit code and the output of a script that `admin` runs.
    fn try_admin(&self, script: &str) -> (Option<i32>, String) {
        let result = self.run_as_admin(script);
        (result.status.code(), combined_output(&result))
    }

    #[track_caller]
    fn admin(&self, script: &str) -> String {
        self.admin_exits(0, script)
    }

    #[track_caller]
    fn admin_exits(&self, code: i32, script: &str) -> String {
        let (found, output) = self.try_admin(script);
        assert_eq!(found, Some(code), "{script}: {output}\n{}", self.machine.journal());
        output
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        run_documented(&self.machine, script)
    }

    /// Runs a subcommand that has to exit with `code`, and returns its output.
    #[track_caller]
    fn fail(&self, code: i32, arguments: &str) -> String {
        let result = self.machine.try_run(&["sh", "-c", &format!("{CARGO_BIN} {arguments}")]);
        let output = combined_output(&result);
        assert_eq!(result.status.code(), Some(code), "{arguments}: {output}");
        output
    }

    #[track_caller]
    fn sql(&self, user: &str, database: &str, sql: &str) -> String {
        self.machine.run(&["runuser", "-u", user, "--", "sqlite3", "-cmd", ".timeout 30000", database, sql])
    }

    #[track_caller]
    fn assert_delivers(&self, user: &str, database: &str) {
        self.sql(user, database, EMIT);
        let query = "SELECT count(*) FROM outbox_events WHERE status != 'published'";
        await_eq("the event to be published", "0\n", s(60), || self.sql(user, database, query));
    }

    fn show(&self, unit: &str, property: &str) -> String {
        self.machine.run(&["systemctl", "show", "--value", "--property", property, unit]).trim().to_owned()
    }

    /// Returns the executable that a unit's daemon runs.
    fn running_executable(&self, unit: &str) -> String {
        self.sh(&format!("readlink /proc/{}/exe", self.show(unit, "MainPID"))).trim().to_owned()
    }

    /// Lists everything that an installation can leave in the system's directories.
    fn installed_files(&self) -> String {
        self.sh(
            "find /etc/systemd /etc/sysusers.d /etc/tmpfiles.d /usr/local/bin -path '*outboxd*' 2> /dev/null | sort",
        )
    }

    /// Makes the built executable differ from the installed copy, as a new version would.
    fn rebuild(&self) {
        let mut file = std::fs::File::options().append(true).open(self.machine.path(CARGO_BIN)).unwrap();
        file.write_all(b"next").unwrap();
    }

    fn install_package(&self) -> String {
        let directory = tempfile::tempdir().unwrap();
        self.machine.copy_file("root/outboxd.deb", &build_package(directory.path(), "outboxd.deb"));
        self.sh("apt-get install --option Dpkg::Options::=--force-confold ./outboxd.deb")
    }
}

#[test]
fn documented_commands_install_upgrade_and_remove_two_services() {
    let host = Host::boot();
    let machine = &host.machine;
    let [init, install] = commands("service install --database")[..] else { panic!("two commands") };
    host.sh(init);
    let database_files = || host.sh(&format!("stat --format '%U %G %a' /srv/shop/data {SHOP}"));
    let before = database_files();
    let plan = host.sh(&format!("{install} --dry-run"));
    assert_contains(
        &plan,
        &["would write /usr/local/bin/outboxd\n", "    User=shop\n", "    ReadWritePaths=/srv/shop/data\n"],
    );
    assert_eq!(host.installed_files(), "");

    // A strict umask must not hide the files from the service.
    let installed = host.sh(&format!("umask 077; {install}"));
    assert_contains(&installed, &["outboxd.service is running as shop", "the service is waiting for NATS"]);
    assert_eq!(database_files(), before);
    assert_eq!(["User", "UnitFileState"].map(|name| host.show("outboxd", name)), ["shop", "enabled"]);
    assert_eq!(host.sh(&format!("stat --format '%U %a' {COPY}")), "root 755\n");
    host.start_nats();
    host.assert_delivers("shop", SHOP);
    assert_contains(&paste(machine, "events list"), &["order/7"]);

    machine.write("root/outboxd.creds", "");
    paste(machine, "outboxd.creds");
    host.sh("echo '[relay]\nbatch = 64' >> /etc/outboxd/config.toml");
    paste(machine, "systemctl reload");
    let repeated = host.sh(install);
    assert!(
        !repeated.contains("wrote") && machine.read("etc/outboxd/config.toml").contains("batch = 64"),
        "{repeated}"
    );

    let pid = host.show("outboxd", "MainPID");
    paste(machine, "blog.toml --database");
    assert_eq!(host.show("outboxd", "MainPID"), pid, "an instance does not restart the other services");
    assert_eq!(host.sh("stat --format '%U %a' /var/lib/outboxd /var/lib/outboxd@blog"), "shop 2770\nblog 2770\n");
    host.assert_delivers("blog", BLOG);

    host.rebuild();
    host.sh(&format!("{CARGO_BIN} service install --no-start; echo typo = 1 >> /etc/outboxd/blog.toml"));
    assert_contains(&host.fail(3, "service install"), &["outboxd@blog.service keeps running", "typo"]);
    host.assert_delivers("blog", BLOG);
    host.sh("sed -i /typo/d /etc/outboxd/blog.toml");
    assert_contains(&paste(machine, "~/.cargo/bin"), &["restarted outboxd@blog.service"]);
    host.sh(&format!("cmp {CARGO_BIN} {COPY}"));
    assert_eq!(["outboxd", "outboxd@blog"].map(|unit| host.running_executable(unit)), [COPY; 2]);

    let [uninstall_blog, uninstall] = commands("service uninstall")[..] else { panic!("two commands") };
    assert_contains(
        &host.fail(78, &format!("service uninstall --database {BLOG}")),
        &["--config /etc/outboxd/blog.toml"],
    );
    host.sh(uninstall);
    assert_eq!(["ActiveState", "UnitFileState"].map(|name| host.show("outboxd", name)), ["inactive", "disabled"]);
    host.sh("systemctl restart outboxd@blog");
    host.assert_delivers("blog", BLOG);
    host.sh(uninstall_blog);
    assert_eq!(host.installed_files(), "");
    assert_contains(&host.sh(uninstall), &["outboxd.service is not installed"]);

    // The configuration and the pending events are still there.
    host.sql("shop", SHOP, EMIT);
    host.sh("outboxd service install");
    host.assert_delivers("shop", SHOP);
}

#[test]
fn package_provides_the_unit_and_keeps_its_files() {
    let host = Host::boot();
    host.start_nats();
    let message = host.install_package();
    let advised = Vec::from_iter(message.lines().filter(|line| line.starts_with("  sudo ")));
    let installed = host.sh(&advised.join("\n"));
    assert_eq!(installed.matches("wrote").count(), 2, "the configuration and the drop-in: {installed}");
    assert_eq!(host.running_executable("outboxd"), "/usr/bin/outboxd");
    assert_eq!(host.sh("stat --format '%G %a' /etc/outboxd/config.toml /run/outboxd"), "outboxd 640\noutboxd 1775\n");
    host.assert_delivers("shop", SHOP);

    host.sh("outboxd service uninstall");
    assert_eq!(host.installed_files(), "");
    assert_eq!(["ActiveState", "LoadState"].map(|name| host.show("outboxd", name)), ["inactive", "loaded"]);
}

#[test]
fn services_move_to_a_package_that_is_installed_later() {
    let host = Host::boot();
    host.start_nats();
    paste(&host.machine, "service install --database");
    paste(&host.machine, "blog.toml --database");
    let message = host.install_package();
    assert_contains(&message, &["shadow this package's files"]);
    host.sh(message.lines().find(|line| line.starts_with("  sudo ")).expect("a command"));
    assert_eq!(["outboxd", "outboxd@blog"].map(|unit| host.running_executable(unit)), ["/usr/bin/outboxd"; 2]);
    assert!(!host.machine.path(COPY).exists());
    assert_eq!(host.sh("find /etc/systemd/system -name 'outboxd*' -xtype l"), "", "no link is left without a target");
    assert_eq!(host.show("outboxd@blog", "UnitFileState"), "enabled");
    host.assert_delivers("blog", BLOG);
}

#[test]
fn failed_start_prints_the_reason_and_an_image_starts_nothing() {
    let host = Host::boot();
    host.sh(&format!("outboxd db init {SHOP}"));
    // systemd's own programs take a missing directory to mean that it is not running.
    let without_systemd = "unshare --mount sh -ec 'mount -t tmpfs none /run; \"$@\"' sh";
    let install = format!("{without_systemd} outboxd service install --database {SHOP}");
    assert_contains(&host.sh(&format!("{install} 2>&1 || true")), &["systemd is not running", "--no-start"]);
    host.sh(&format!("{install} --no-start; systemctl daemon-reload"));
    assert_eq!(["ActiveState", "UnitFileState"].map(|name| host.show("outboxd", name)), ["inactive", "enabled"]);

    let own = "etc/systemd/system/outboxd.service.d/override.conf";
    host.machine.write(own, "[Service]\nEnvironment=OUTBOXD_RELAY_BATCH=many\n");
    assert_contains(&host.fail(78, "service install"), &["OUTBOXD_RELAY_BATCH of outboxd.service"]);
    host.machine.write(own, "[Service]\nExecStart=\nExecStart=env OUTBOXD_RELAY_BATCH=many outboxd run\n");
    assert_contains(&host.fail(1, "service install"), &["did not start", "OUTBOXD_RELAY_BATCH"]);
    assert_contains(&host.sh("outboxd service uninstall"), &["override.conf stays"]);
    assert_eq!(host.installed_files(), format!("/etc/systemd/system/outboxd.service.d\n/{own}\n"));
}

#[test]
fn restart_leaves_the_applications_memory_and_other_services_sockets_alone() {
    let host = Host::boot();
    for (user, database, config) in [("shop", SHOP, "config"), ("blog", BLOG, "blog")] {
        let text = format!("database.path = '{database}'\nadmin.socket = '/run/outboxd/{user}.sock'\nhttp.listen = ''");
        host.machine.write(&format!("etc/outboxd/{config}.toml"), &text);
        host.sh(&format!("export OUTBOXD_CONFIG=/etc/outboxd/{config}.toml; outboxd db init; outboxd service install"));
    }
    host.sh("setpriv --reuid shop --regid shop --clear-groups touch /dev/shm/shop; systemctl restart outboxd");
    assert_eq!(
        host.sh("stat --format %U /dev/shm/shop /run/outboxd/shop.sock /run/outboxd/blog.sock"),
        "shop\nshop\nblog\n"
    );
}
