//! The package as a release has it (docs/adr/0006), installed, used, upgraded and purged by the commands of
//! docs/install.md. Needs cargo-deb.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use outboxd_lab::server::NatsServer;

use super::http::{commands, said};
use super::machine::{DATABASE, Machine};

const REPOSITORY: &str = env!("CARGO_MANIFEST_DIR");

/// Runs the page's `cargo deb` command for the file `name`, with the executable under test in place of a release build.
fn package(folder: &Path, page: &str, name: &str) -> PathBuf {
    let output = format!(" --output {name}");
    let documented = page.lines().find_map(|line| line.strip_prefix("cargo ")?.strip_suffix(&output)).expect(name);
    let (target, file) = (folder.join("target"), folder.join(name));
    let program = target.join("release/outboxd");
    if !program.exists() {
        fs::create_dir_all(target.join("release")).unwrap();
        fs::copy(env!("CARGO_BIN_EXE_outboxd"), &program).unwrap();
    }
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    command.args(documented.split(' ')).args(["--no-build", "--locked", "--fast", "--no-dbgsym", "--strip"]);
    // xz takes many seconds for a program without optimisation
    command.args(["--compress-type", "gz", "--compress-system"]);
    command.arg("--output").arg(&file).current_dir(REPOSITORY).env("CARGO_TARGET_DIR", &target).stdin(Stdio::null());
    let done = command.output().unwrap();
    assert!(done.status.success(), "this needs `cargo install cargo-deb --locked`: {}", said(&done));
    file
}

fn output(program: &str, arguments: &[&str], file: &Path) -> String {
    let done = Command::new(program).args(arguments).arg(file).output().unwrap();
    assert!(done.status.success(), "{program}: {}", said(&done));
    String::from_utf8_lossy(&done.stdout).into_owned()
}

/// A command of the page, typed inside: there we are root already.
fn typed(machine: &Machine, command: &str) -> Output {
    let command = command.replace("sudo -u outboxd ", "runuser -u outboxd -- ").replace("sudo ", "");
    machine.try_run(&["sh", "-c", &format!("cd /root && {command}")])
}

#[test]
fn the_page_about_installing_leads_from_the_package_to_the_first_event_an_upgrade_and_a_purge() {
    let folder = tempfile::tempdir().unwrap();
    let nats = NatsServer::start(&folder.path().join("nats")).unwrap();
    let machine = Machine::bare();
    let page = fs::read_to_string(Path::new(REPOSITORY).join("docs/install.md")).unwrap();
    let [first, next] = ["outboxd.deb", "outboxd-next.deb"].map(|name| package(folder.path(), &page, name));
    let listed = output("dpkg-deb", &["--contents"], &first);
    for file in ["/usr/bin/outboxd", "/outboxd.service", "/man1/outboxd.1.gz", "/man1/outboxd-events-retry.1.gz"] {
        assert!(listed.contains(file), "no {file} in {listed}");
    }
    machine.put_file("root/outboxd.deb", &first);
    machine.put_file("root/outboxd-next.deb", &next);

    let commands: Vec<String> = commands(&page).into_iter().map(|(command, _)| command).collect();
    let mut process = String::new();
    for command in &commands {
        let done = typed(&machine, command);
        assert!(done.status.success(), "{command}: {}\n{}", said(&done), machine.journal());
        if command.contains("install ./outboxd.deb") {
            assert!(said(&done).contains("outboxd does not run yet"), "{}", said(&done));
            assert_eq!(machine.property("ActiveState"), "inactive", "nobody has said which database");
            let sections = output("readelf", &["--sections", "--wide"], &machine.path("usr/bin/outboxd"));
            assert!(![".debug_info", ".symtab"].iter().any(|section| sections.contains(section)), "it is stripped");
            // our server has another port, and so has HTTP: other tests run beside this one
            let config = machine.read("etc/outboxd/config.toml").replace("nats://127.0.0.1:4222", &nats.url());
            machine.configure(&format!("{config}\n[http]\nlisten = \"127.0.0.1:0\"\n"));
        } else if command.contains("database.conf") {
            // the application that the example is for
            machine.run(&["useradd", "--system", "--user-group", "shop"]);
            machine.run(&["install", "-d", "-o", "shop", "-g", "shop", "-m", "2770", "/srv/shop/data"]);
            machine.run(&["systemctl", "daemon-reload"]);
        } else if command.contains("INSERT INTO") {
            machine.await_published(DATABASE, 1);
        } else if command.contains("events show") {
            assert!(said(&done).contains("EVENTS"), "stream and sequence are shown: {}", said(&done));
            process = machine.property("MainPID");
        } else if command.contains("next.deb") {
            machine.await_property("MainPID", |pid| pid != process && pid != "0");
            machine.await_property("ActiveState", |state| state == "active");
            assert!(machine.read("etc/outboxd/config.toml").contains(&nats.url()), "the configuration is kept");
            machine.commit(DATABASE, 10, 3);
            machine.await_published(DATABASE, 4);
        } else if command.contains("remove") {
            assert_eq!(machine.property("ActiveState"), "inactive");
            assert!(machine.path("etc/outboxd/config.toml").exists() && !machine.path("usr/bin/outboxd").exists());
        } else if command.contains("purge") {
            assert!(said(&done).contains("/var/lib/outboxd is kept"), "{}", said(&done));
        }
    }
    assert!(commands.last().is_some_and(|last| last.contains("purge")), "{commands:?}");
    assert!(!machine.path("etc/outboxd").exists() && !machine.path("usr/lib/systemd/system/outboxd.service").exists());
    machine.await_published(DATABASE, 4);
}
