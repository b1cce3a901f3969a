//! Builds, installs, uses, upgrades and purges the Debian package with the commands in `docs/install.md`. Requires
//! cargo-deb.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use outboxd_lab::server::NatsServer;

use super::http::{combined_output, console_commands};
use super::machine::{DATABASE, Machine};

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// Runs the page's command that builds the file `name`, with the executable under test in place of a release build.
fn build_package(directory: &Path, page: &str, name: &str) -> PathBuf {
    const SCRIPT: &str = "packaging/deb/build";
    let start = format!("{SCRIPT} target/deb/outboxd");
    let end = format!(" --output {name}");
    let options = page.lines().find_map(|line| line.strip_prefix(&start)?.strip_suffix(&end)).expect(name);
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

/// Runs a documented command in the machine, where the user is already root.
fn run_documented(machine: &Machine, command: &str) -> Output {
    let command = command.replace("sudo -u outboxd ", "runuser -u outboxd -- ").replace("sudo ", "");
    machine.try_run(&["sh", "-c", &format!("cd /root && {command}")])
}

#[test]
fn documented_commands_install_upgrade_and_purge_the_package() {
    let directory = tempfile::tempdir().unwrap();
    let nats = NatsServer::start(&directory.path().join("nats")).unwrap();
    let machine = Machine::boot_bare();
    let page = fs::read_to_string(Path::new(REPOSITORY).join("docs/install.md")).unwrap();
    let [first, next] = ["outboxd.deb", "outboxd-next.deb"].map(|name| build_package(directory.path(), &page, name));
    let listed = stdout_of("dpkg-deb", &["--contents"], &first);
    for file in ["/usr/bin/outboxd", "/outboxd.service", "/man1/outboxd.1.gz", "/man1/outboxd-events-retry.1.gz"] {
        assert!(listed.contains(file), "no {file} in {listed}");
    }
    for file in ["/bash-completion/completions/outboxd", "/vendor-completions/_outboxd", "/outboxd.fish"] {
        assert!(listed.contains(file), "no {file} in {listed}");
    }
    for example in fs::read_dir(Path::new(REPOSITORY).join("systemd/outboxd.service.d")).unwrap() {
        let file = Path::new("/usr/share/doc/outboxd/examples").join(example.unwrap().path().file_stem().unwrap());
        assert!(listed.contains(file.to_str().unwrap()), "no {} in {listed}", file.display());
    }
    machine.copy_file("root/outboxd.deb", &first);
    machine.copy_file("root/outboxd-next.deb", &next);

    let commands: Vec<String> = console_commands(&page).into_iter().map(|(command, _)| command).collect();
    let mut pid_before_upgrade = String::new();
    for command in &commands {
        let result = run_documented(&machine, command);
        assert!(result.status.success(), "{command}: {}\n{}", combined_output(&result), machine.journal());
        if command.contains("install ./outboxd.deb") {
            assert!(combined_output(&result).contains("outboxd is not running yet"), "{}", combined_output(&result));
            assert_eq!(machine.property("ActiveState"), "inactive", "installing does not start the service");
            let sections = stdout_of("readelf", &["--sections", "--wide"], &machine.path("usr/bin/outboxd"));
            assert!(![".debug_info", ".symtab"].iter().any(|section| sections.contains(section)), "it is stripped");
            // Tests run in parallel, so NATS and HTTP cannot use their default ports.
            let config = machine.read("etc/outboxd/config.toml").replace("nats://127.0.0.1:4222", &nats.url());
            machine.configure(&format!("{config}\n[http]\nlisten = \"127.0.0.1:0\"\n"));
        } else if command.contains("database.conf") {
            // Create the user and the directory that the example drop-in refers to.
            machine.run(&["useradd", "--system", "--user-group", "shop"]);
            machine.run(&["install", "-d", "-o", "shop", "-g", "shop", "-m", "2770", "/srv/shop/data"]);
            machine.run(&["systemctl", "daemon-reload"]);
        } else if command.contains("INSERT INTO") {
            machine.await_published(DATABASE, 1);
        } else if command.contains("events show") {
            assert!(
                combined_output(&result).contains("EVENTS"),
                "stream and sequence are shown: {}",
                combined_output(&result)
            );
            pid_before_upgrade = machine.property("MainPID");
        } else if command.contains("next.deb") {
            machine.await_property("MainPID", |pid| pid != pid_before_upgrade && pid != "0");
            machine.await_property("ActiveState", |state| state == "active");
            assert!(machine.read("etc/outboxd/config.toml").contains(&nats.url()), "the configuration is kept");
            machine.commit(DATABASE, 10, 3);
            machine.await_published(DATABASE, 4);
        } else if command.contains("remove") {
            assert_eq!(machine.property("ActiveState"), "inactive");
            assert!(machine.path("etc/outboxd/config.toml").exists() && !machine.path("usr/bin/outboxd").exists());
        } else if command.contains("purge") {
            assert!(
                combined_output(&result).contains("keeping /var/lib/outboxd because"),
                "{}",
                combined_output(&result)
            );
        }
    }
    assert!(commands.last().is_some_and(|last| last.contains("purge")), "{commands:?}");
    assert!(!machine.path("etc/outboxd").exists() && !machine.path("usr/lib/systemd/system/outboxd.service").exists());
    machine.await_published(DATABASE, 4);
}
