//! What doctor says of users, rights, programs and disks that only root can arrange.

use std::path::Path;

use outboxd_lab::node::Node;

use super::http::said;
use super::machine::{DATABASE, Machine, config};
use super::storage::Disk;
use super::support::report::Report;
use super::support::{eventually, executable, s};
use super::{NOWHERE, world};

fn look(machine: &Machine) -> Report {
    Report::from(&machine.try_run(&["outboxd", "doctor", "--json"]))
}

/// Types what doctor printed, up to what it says in words.
fn fix(machine: &Machine, fix: &str) {
    machine.run(&["sh", "-c", fix.split(", then").next().unwrap_or(fix)]);
}

#[test]
fn files_that_the_service_may_not_use_are_named_and_the_printed_command_fixes_them() {
    let world = world(false);
    let machine = world.init();
    let folder = Path::new(DATABASE).parent().and_then(Path::to_str).expect("a folder");
    look(machine).says("owner and mode", "ok", "outboxd:outboxd", "");
    look(machine).says("secrets", "ok", "none in files", "");

    machine.run(&["useradd", "--system", "--user-group", "shop"]);
    machine.run(&["sh", "-c", &format!("chown shop:shop {DATABASE}* && chmod 0600 {DATABASE}*")]);
    let told = "outboxd, whom the daemon runs as, may not write /var/lib/outboxd/outboxd.db shop:shop 0600";
    fix(machine, &look(machine).says("owner and mode", "fail", told, "usermod -aG shop outboxd"));
    look(machine).says("owner and mode", "ok", "shop:shop 0660", "");

    machine.run(&["chmod", "2750", folder]);
    let told = "the group shop may write";
    fix(machine, &look(machine).says("owner and mode", "warn", told, "chmod 2770 /var/lib/outboxd"));
    look(machine).says("owner and mode", "ok", "", "");

    // by an editor that makes the file again
    machine.run(&["sh", "-c", "cd /etc/outboxd && chown root:root config.toml && chmod 0600 config.toml"]);
    let asked = machine.try_run(&["runuser", "-u", "outboxd", "--", "outboxd", "doctor", "--json"]);
    Report::from(&asked).says("configuration", "fail", "Permission denied", "config.toml");
    let told = "outboxd, whom the daemon runs as, may not read /etc/outboxd/config.toml";
    fix(machine, &look(machine).says("secrets", "fail", told, "chgrp outboxd /etc/outboxd/config.toml"));
    look(machine).says("secrets", "ok", "", "");

    machine.put("etc/outboxd/password", "s3cr3t");
    machine.run(&["chmod", "0600", "/etc/outboxd/password"]);
    let with_password = "[nats]\nuser = \"ann\"\npassword_file = \"password\"";
    machine.configure(&config(NOWHERE).replace("[nats]", with_password));
    let told = "may not read /etc/outboxd/password";
    fix(machine, &look(machine).says("secrets", "fail", told, "chmod 0640 /etc/outboxd/password"));
    look(machine).says("secrets", "ok", "", "");
    machine.run(&["mv", "/etc/outboxd/password", "/root/password"]);
    machine.run(&["chmod", "0700", "/root"]);
    machine.configure(&config(NOWHERE).replace("[nats]", &with_password.replace("\"password\"", "\"/root/password\"")));
    look(machine).says("secrets", "fail", "/root is root:root 0700", "move it to a folder that outboxd may enter");
}

#[test]
fn a_user_without_rights_and_a_program_with_an_old_sqlite_are_named() {
    let world = world(false);
    let machine = world.init();
    machine.run(&["systemctl", "start", "outboxd.service"]);
    machine.run(&["useradd", "--system", "--groups", "outboxd", "stranger"]);
    let asked = machine.try_run(&["runuser", "-u", "stranger", "--", "outboxd", "doctor", "--json"]);
    Report::from(&asked).says("daemon", "fail", "", "as root, as the daemon's user or as the owner of the database");

    machine.run(&["chmod", "0700", "/root"]);
    let elsewhere =
        ["runuser", "-u", "stranger", "--", "env", "OUTBOXD_DATABASE_PATH=/root/app.db", "outboxd", "db", "check"];
    let refused = said(&machine.try_run(&elsewhere));
    assert!(refused.contains("/root belongs to root:root with mode 0700, and stranger (uid "), "{refused}");

    // a relative path, from a folder that is closed
    let restore =
        "cd /root && OUTBOXD_DATABASE_PATH=/tmp/a.db runuser -u stranger -- outboxd --config /etc/outboxd/config.toml";
    let refused = said(&machine.try_run(&["sh", "-c", &format!("{restore} db restore copy.db")]));
    assert!(refused.contains("/root belongs to root:root with mode 0700"), "{refused}");

    // Debian's, which has the bug, as an application that stays
    let holder = format!("(echo 'SELECT count(*) FROM outbox_events;'; sleep 60) | sqlite3 {DATABASE}");
    machine.run(&["systemd-run", "--unit=holder", "sh", "-c", &holder]);
    let told = "this SQLite can lose commits when two programs checkpoint";
    eventually("the program", s(30), || look(machine).tells("other programs", "warn", told));
    let version = machine.run(&["sqlite3", "--version"]);
    let version = format!("SQLite {})", version.split(' ').next().expect("a version"));
    look(machine).says("other programs", "warn", "sqlite3 (pid ", "give them SQLite 3.51.3 or later");
    look(machine).says("other programs", "warn", &version, "until then keep backups");
}

#[test]
fn a_disk_that_is_nearly_full_is_named_before_it_is_full() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = Disk::mount(folder.path().join("disk"), "100m");
    let mut node = Node::new(&executable(), &disk.0, "a", NOWHERE).expect("a node");
    node.set("relay.enabled", false).write_config().expect("written");
    node.init(&[]).expect("db init");
    let with = |mib: usize| {
        std::fs::write(disk.0.join("of others"), vec![1; mib << 20]).expect("room");
        Report::of(&node)
    };
    with(0).says("disk", "ok", " free, the database has ", "");
    with(92).says("disk", "warn", " free, the database has ", "or shorten retention.published");
    with(96).says("disk", "fail", " free, the database has ", "free space on the disk of ");
    // as after a clean end
    ["-wal", "-shm"].iter().for_each(|end| drop(std::fs::remove_file(node.dir().join(format!("app.db{end}")))));
    std::fs::write(disk.0.join("of others"), vec![1; 200 << 20]).expect_err("no room");
    (0..)
        .find(|n| std::fs::write(disk.0.join(format!("crumb-{n}")), [1; 4096]).is_err())
        .expect("not for crumbs either");
    // not even for the shared memory of the log
    let refused = node.command(&["events", "list"]).output().expect("it ran");
    assert!(said(&refused).contains("the disk is full") && refused.status.code() == Some(69), "{refused:?}");
}
