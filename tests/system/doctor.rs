//! `outboxd doctor` findings about users, permissions, other programs and disks, which take root to set up.

use std::path::Path;

use outboxd_lab::node::Node;

use super::http::combined_output;
use super::machine::{DATABASE, Machine, config};
use super::storage::Tmpfs;
use super::support::doctor::DoctorReport;
use super::support::{eventually, executable, s};
use super::{fixture, unreachable_nats};

fn run_doctor(machine: &Machine) -> DoctorReport {
    DoctorReport::from_output(&machine.try_run(&["outboxd", "doctor", "--json"]))
}

/// Runs the shell command at the start of a suggested fix, ignoring the instructions that follow it.
fn apply_fix(machine: &Machine, fix: &str) {
    machine.run(&["sh", "-c", fix.split(", then").next().unwrap_or(fix)]);
}

#[test]
fn inaccessible_files_are_reported_with_a_working_fix() {
    let fixture = fixture(false);
    let machine = fixture.init();
    let dir = Path::new(DATABASE).parent().and_then(Path::to_str).expect("a directory");
    run_doctor(machine).assert_finding("owner and mode", "ok", "outboxd:outboxd", "");
    run_doctor(machine).assert_finding("secrets", "ok", "none in files", "");

    machine.run(&["useradd", "--system", "--user-group", "shop"]);
    machine.run(&["sh", "-c", &format!("chown shop:shop {DATABASE}* && chmod 0600 {DATABASE}*")]);
    let detail = "the daemon's user outboxd cannot write /var/lib/outboxd/outboxd.db shop:shop 0600";
    apply_fix(
        machine,
        &run_doctor(machine).assert_finding("owner and mode", "fail", detail, "usermod -aG shop outboxd"),
    );
    run_doctor(machine).assert_finding("owner and mode", "ok", "shop:shop 0660", "");

    machine.run(&["chmod", "2750", dir]);
    let detail = "the group shop can write";
    apply_fix(
        machine,
        &run_doctor(machine).assert_finding("owner and mode", "warn", detail, "chmod g+rwxs /var/lib/outboxd"),
    );
    run_doctor(machine).assert_finding("owner and mode", "ok", "", "");

    // A database that root has copied into place belongs to root.
    machine.run(&["sh", "-c", &format!("chown root:root {DATABASE}* && chmod 0644 {DATABASE}*")]);
    apply_fix(machine, &run_doctor(machine).assert_finding("owner and mode", "fail", "root:root", "chown outboxd "));
    run_doctor(machine).assert_finding("owner and mode", "ok", "outboxd:root 0644", "");

    // An editor that recreates the file has this effect.
    machine.run(&["sh", "-c", "cd /etc/outboxd && chown root:root config.toml && chmod 0600 config.toml"]);
    let output = machine.try_run(&["runuser", "-u", "outboxd", "--", "outboxd", "doctor", "--json"]);
    DoctorReport::from_output(&output).assert_finding("configuration", "fail", "Permission denied", "config.toml");
    let detail = "the daemon's user outboxd cannot read /etc/outboxd/config.toml";
    apply_fix(
        machine,
        &run_doctor(machine).assert_finding("secrets", "fail", detail, "chgrp outboxd /etc/outboxd/config.toml"),
    );
    run_doctor(machine).assert_finding("secrets", "ok", "", "");

    machine.write("etc/outboxd/password", "s3cr3t");
    machine.run(&["chmod", "0600", "/etc/outboxd/password"]);
    let with_password = "[nats]\nuser = \"ann\"\npassword_file = \"password\"";
    machine.configure(&config(&unreachable_nats()).replace("[nats]", with_password));
    let detail = "cannot read /etc/outboxd/password";
    apply_fix(
        machine,
        &run_doctor(machine).assert_finding("secrets", "fail", detail, "chmod 0640 /etc/outboxd/password"),
    );
    run_doctor(machine).assert_finding("secrets", "ok", "", "");
    machine.run(&["mv", "/etc/outboxd/password", "/root/password"]);
    machine.run(&["chmod", "0700", "/root"]);
    machine.configure(
        &config(&unreachable_nats()).replace("[nats]", &with_password.replace("\"password\"", "\"/root/password\"")),
    );
    run_doctor(machine).assert_finding(
        "secrets",
        "fail",
        "/root is root:root 0700",
        "move the file to a directory that outboxd can access",
    );
}

#[test]
fn unauthorized_user_and_old_sqlite_are_reported() {
    let fixture = fixture(false);
    let machine = fixture.init();
    machine.run(&["systemctl", "start", "outboxd.service"]);
    machine.run(&["useradd", "--system", "--groups", "outboxd", "stranger"]);
    let output = machine.try_run(&["runuser", "-u", "stranger", "--", "outboxd", "doctor", "--json"]);
    DoctorReport::from_output(&output).assert_finding(
        "daemon",
        "fail",
        "",
        "as root, as the daemon's user or as the owner of the database",
    );

    // Without the service's configuration, the daemon's user is unknown.
    machine.run(&["chmod", "0750", "/var/lib/outboxd"]);
    machine.run(&["sh", "-c", "echo 'nats.enabled = false' > /tmp/own.toml"]);
    let as_stranger = |command: &str| {
        let line = format!("outboxd --config /tmp/own.toml --database {DATABASE} {command}");
        combined_output(&machine.try_run(&["runuser", "-u", "stranger", "--", "sh", "-c", &line]))
    };
    let report = as_stranger("doctor");
    assert!(report.contains("not allowed to control") && !report.contains("the daemon's user stranger"), "{report}");
    machine.run(&["chmod", "0700", "/var/lib/outboxd"]);
    let refusal = as_stranger("db check");
    assert!(refusal.contains("run outboxd as its owner, outboxd"), "{refusal}");
    machine.run(&["chmod", "2770", "/var/lib/outboxd"]);

    machine.run(&["chmod", "0700", "/root"]);
    let elsewhere =
        ["runuser", "-u", "stranger", "--", "env", "OUTBOXD_DATABASE_PATH=/root/app.db", "outboxd", "db", "check"];
    let message = combined_output(&machine.try_run(&elsewhere));
    assert!(message.contains("/root belongs to root:root with mode 0700, and stranger (uid "), "{message}");

    // The backup's path is relative to a working directory that the user cannot access.
    let restore =
        "cd /root && OUTBOXD_DATABASE_PATH=/tmp/a.db runuser -u stranger -- outboxd --config /etc/outboxd/config.toml";
    let message = combined_output(&machine.try_run(&["sh", "-c", &format!("{restore} db restore copy.db")]));
    assert!(message.contains("/root belongs to root:root with mode 0700"), "{message}");

    // Debian's sqlite3, which has the WAL-reset bug, stands in for a long-running application.
    let holder =
        format!("(echo 'SELECT count(*) FROM outbox_events;'; sleep 60) | sqlite3 -cmd '.timeout 10000' {DATABASE}");
    machine.run(&["systemd-run", "--unit=holder", "sh", "-c", &holder]);
    let detail = "this SQLite version can lose commits when two processes checkpoint";
    eventually("sqlite3 is reported", s(30), || run_doctor(machine).check_finding("other programs", "warn", detail));
    let version = machine.run(&["sqlite3", "--version"]);
    let version = format!("SQLite {})", version.split(' ').next().expect("a version"));
    run_doctor(machine).assert_finding("other programs", "warn", "sqlite3 (pid ", "upgrade to SQLite 3.51.3 or later");
    run_doctor(machine).assert_finding("other programs", "warn", &version, "keep backups until then");
}

#[test]
fn nearly_full_disk_is_reported() {
    let dir = tempfile::tempdir().expect("a directory");
    let disk = Tmpfs::mount(dir.path().join("disk"), "100m");
    let mut node = Node::new(&executable(), &disk.0, "a", &unreachable_nats()).expect("a node");
    node.set("relay.enabled", false).write_config().expect("written");
    node.init(&[]).expect("db init");
    let with_used_mib = |mib: usize| {
        std::fs::write(disk.0.join("ballast"), vec![1; mib << 20]).expect("written");
        DoctorReport::run(&node)
    };
    with_used_mib(0).assert_finding("disk", "ok", " free, the database uses ", "");
    with_used_mib(92).assert_finding("disk", "fail", " free, the database uses ", "or shorten retention.published");
    with_used_mib(96).assert_finding("disk", "fail", " free, the database uses ", "free up space on the disk of ");
    // A clean shutdown removes these files.
    ["-wal", "-shm"].iter().for_each(|suffix| drop(std::fs::remove_file(node.dir().join(format!("app.db{suffix}")))));
    std::fs::write(disk.0.join("ballast"), vec![1; 200 << 20]).expect_err("the disk is full");
    (0..)
        .find(|n| std::fs::write(disk.0.join(format!("ballast-{n}")), [1; 4096]).is_err())
        .expect("the last block is used");
    // There is no space left even for the -shm file.
    let output = node.command(&["events", "list"]).output().expect("events list");
    assert!(combined_output(&output).contains("the disk is full") && output.status.code() == Some(69), "{output:?}");
}
