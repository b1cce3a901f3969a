//! Builds, installs, uses, upgrades and purges the Debian package with the commands in `docs/install.md` and
//! `docs/install/by-hand.md`. Requires cargo-deb.

mod application;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use outboxd_lab::server::NatsServer;

use super::http::combined_output;
use super::machine::{DATABASE, Machine};
use crate::support::{assert_contains, code_block};

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");
pub(crate) const PAGE: &str =
    concat!(include_str!("../../docs/install.md"), include_str!("../../docs/install/by-hand.md"));
const SCRIPT: &str = "packaging/deb/build";

/// Runs the page's command that builds the file `name`, with the executable under test in place of a release build.
pub(crate) fn build_package(directory: &Path, name: &str) -> PathBuf {
    let start = format!("{SCRIPT} target/deb/outboxd");
    let end = format!(" --output {name}");
    let options = PAGE.lines().find_map(|line| line.strip_prefix(&start)?.strip_suffix(&end)).expect(name);
    build_package_with(options, directory, name)
}

fn build_package_with(options: &str, directory: &Path, name: &str) -> PathBuf {
    let mut command = Command::new(Path::new(REPOSITORY).join(SCRIPT));
    command.arg(env!("CARGO_BIN_EXE_outboxd")).args(options.split_whitespace());
    // xz takes many seconds to compress a debug build.
    command.args(["--fast", "--no-dbgsym", "--strip", "--compress-type", "gz", "--compress-system"]);
    command.args(["--output", name]).current_dir(directory).stdin(Stdio::null());
    let result = command.output().unwrap();
    assert!(result.status.success(), "this needs `cargo install cargo-deb --locked`: {}", combined_output(&result));
    directory.join(name)
}

fn stdout_of(program: &str, arguments: &[&str], file: &Path) -> String {
    let result = Command::new(program).args(arguments).arg(file).output().unwrap();
    assert!(result.status.success(), "{program}: {}", combined_output(&result));
    String::from_utf8_lossy(&result.stdout).into_owned()
}

/// Checks the license notices of a package.
#[track_caller]
pub(crate) fn assert_covers_linked_crates(notices: &str) {
    let is_listed = |name: &str| notices.lines().any(|line| line.starts_with(&format!("{name} ")));
    assert!(["tokio", "ractor", "libsqlite3-sys", "ring"].into_iter().all(is_listed));
    assert!(!["proptest", "serde_derive", "outboxd-core"].into_iter().any(is_listed));
    // The last two are in the subdirectories of bundled C code.
    for holder in ["Tokio Contributors", "Microsoft Corporation, Daan Leijen", "fiat-crypto authors"] {
        assert!(notices.contains(holder), "no notice of {holder}");
    }
}

/// Returns the commands of the block that contains `needle`.
pub(crate) fn commands(needle: &str) -> Vec<&'static str> {
    code_block(PAGE, "console", needle).lines().filter_map(|line| line.strip_prefix("$ ")).collect()
}

/// Runs documented commands in the machine, where the user is already root. Returns their output.
#[track_caller]
pub(crate) fn run_documented(machine: &Machine, script: &str) -> String {
    let script = script.replace("sudo -u outboxd ", "runuser -u outboxd -- ").replace("sudo ", "");
    let login = "cd /root; export HOME=/root PATH=/usr/local/bin:$PATH:/root/.cargo/bin";
    let result = machine.try_run(&["sh", "-ec", &format!("{login}\n{script}")]);
    let output = combined_output(&result);
    // `doctor` may warn about this machine's disk.
    let has_only_warnings = script.ends_with("doctor") && output.contains(", 0 fail");
    assert!(result.status.success() || has_only_warnings, "{script}: {output}\n{}", machine.journal());
    output
}

/// Runs the block that contains `needle` at once, as a reader who pastes it does.
#[track_caller]
pub(crate) fn paste(machine: &Machine, needle: &str) -> String {
    run_documented(machine, &commands(needle).join("\n"))
}

#[test]
fn documented_commands_install_upgrade_and_purge_the_package() {
    let directory = tempfile::tempdir().unwrap();
    let nats = NatsServer::start(&directory.path().join("nats")).unwrap();
    let machine = Machine::boot_bare();
    let [first, next] = ["outboxd.deb", "outboxd-next.deb"].map(|name| build_package(directory.path(), name));
    let listed = stdout_of("dpkg-deb", &["--contents"], &first);
    assert_contains(
        &listed,
        &["/usr/bin/outboxd", "/outboxd.service", "/man1/outboxd.1.gz", "/man1/outboxd-events-retry.1.gz"],
    );
    assert_contains(
        &listed,
        &["/bash-completion/completions/outboxd", "/vendor-completions/_outboxd", "/outboxd.fish"],
    );
    for example in fs::read_dir(Path::new(REPOSITORY).join("systemd/outboxd.service.d")).unwrap() {
        let file = Path::new("/usr/share/doc/outboxd/examples").join(example.unwrap().path().file_stem().unwrap());
        assert!(listed.contains(file.to_str().unwrap()), "no {} in {listed}", file.display());
    }
    machine.copy_file("root/outboxd.deb", &first);
    machine.copy_file("root/outboxd-next.deb", &next);

    let installed = paste(&machine, "install ./outboxd.deb");
    assert!(installed.contains("outboxd is not running yet"), "{installed}");
    assert_eq!(machine.property("ActiveState"), "inactive", "installing does not start the service");
    assert_covers_linked_crates(&stdout_of("zcat", &[], &machine.path("usr/share/doc/outboxd/THIRD-PARTY-NOTICES.gz")));
    let sections = stdout_of("readelf", &["--sections", "--wide"], &machine.path("usr/bin/outboxd"));
    assert!(![".debug_info", ".symtab"].iter().any(|section| sections.contains(section)), "it is stripped");
    // Tests run in parallel, so NATS and HTTP cannot use their default ports.
    let config = machine.read("etc/outboxd/config.toml").replace("nats://127.0.0.1:4222", &nats.url());
    machine.configure(&format!("{config}\n[http]\nlisten = \"127.0.0.1:0\"\n"));

    paste(&machine, "INSERT INTO");
    machine.await_published(DATABASE, 1);
    paste(&machine, "outboxd status");
    let event = paste(&machine, "events show");
    assert!(event.contains("EVENTS"), "stream and sequence are shown: {event}");
    paste(&machine, "systemctl reload");

    let pid_before_upgrade = machine.property("MainPID");
    // An instance that cannot restart does not fail the upgrade.
    machine.run(&[
        "sh",
        "-ec",
        "cd /etc/outboxd; cp -p config.toml broken.toml; systemctl start outboxd@broken; rm broken.toml",
    ]);
    assert_contains(&paste(&machine, "next.deb"), &["an instance did not restart"]);
    machine.await_property("MainPID", |pid| pid != pid_before_upgrade && pid != "0");
    machine.await_property("ActiveState", |state| state == "active");
    assert!(machine.read("etc/outboxd/config.toml").contains(&nats.url()), "the configuration is kept");
    machine.commit(DATABASE, 10, 3);
    machine.await_published(DATABASE, 4);

    // The second instance has a unit file of its own, which does not come from the package.
    machine.run(&["cp", "/usr/lib/systemd/system/outboxd@.service", "/etc/systemd/system/outboxd@own.service"]);
    machine.run(&["systemctl", "enable", "outboxd@blog", "outboxd@own"]);

    let [remove, purge] = commands("apt-get purge")[..] else { panic!("two commands remove the package") };
    run_documented(&machine, remove);
    assert_eq!(machine.property("ActiveState"), "inactive");
    assert!(machine.path("etc/outboxd/config.toml").exists() && !machine.path("usr/bin/outboxd").exists());
    // An instance leaves an empty directory if its database is elsewhere.
    machine.run(&["mkdir", "/var/lib/outboxd@blog"]);
    let purged = run_documented(&machine, purge);
    assert!(purged.contains("keeping /var/lib/outboxd because"), "{purged}");
    assert!(!machine.path("var/lib/outboxd@blog").exists());
    let links = machine.run(&["find", "/etc/systemd/system", "-type", "l", "-name", "outboxd*"]);
    assert_eq!(links, "/etc/systemd/system/multi-user.target.wants/outboxd@own.service\n");
    assert!(!machine.path("etc/outboxd").exists() && !machine.path("usr/lib/systemd/system/outboxd.service").exists());
    machine.await_published(DATABASE, 4);
}

#[test]
fn released_package_requires_only_the_glibc_that_it_is_linked_for() {
    const RELEASE: &str = include_str!("../../tools/release");
    let between = |start: &str, end: &str| RELEASE.split_once(start).unwrap().1.split_once(end).unwrap().0;
    let glibc = between("--target \"$host.", "\"");
    let options = between(&format!("{SCRIPT} \"$program\""), "--output");
    let directory = tempfile::tempdir().unwrap();
    let package = build_package_with(options, directory.path(), "outboxd.deb");

    let control = stdout_of("dpkg-deb", &["--field"], &package);
    assert_contains(&control, &["Package: outboxd\n", &format!("Depends: libc6 (>= {glibc}), systemd\n")]);
    assert_contains(&stdout_of("dpkg-deb", &["--contents"], &package), &["/usr/bin/outboxd", "/outboxd.service"]);
}

#[test]
fn every_block_of_the_install_page_is_run() {
    let tests =
        [include_str!("package.rs"), include_str!("package/application.rs"), include_str!("service.rs")].concat();
    let calls = tests.split("machine, \"").skip(1).chain(tests.split("commands(\"").skip(1));
    let needles = calls.filter_map(|rest| rest.split('"').next());
    let pasted: Vec<&str> = needles.map(|needle| code_block(PAGE, "console", needle)).collect();
    for rest in PAGE.split("```console\n").skip(1) {
        let block = rest.split("\n```").next().unwrap();
        assert!(pasted.contains(&block), "no test runs this block:\n{block}");
    }
}
