//! Backups and restores, by outboxd's commands and by `cp`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::RngExt;
use rustix::process::{FlockType, Signal, fcntl_getlk};

use super::site::Site;
use super::{Act, Scenario, TIMEOUT};
use crate::support::{Database, await_status, eventually, run, run_args};

pub(super) const ALL: &[(&str, Act)] = &[
    ("db-restore-shop", |scenario| db_restore(scenario, SHOP)),
    ("db-restore-billing", |scenario| db_restore(scenario, BILLING)),
    ("db-restore-copy", |scenario| db_restore(scenario, COPY)),
    ("cp-restore-shop", |scenario| cp_restore(scenario, SHOP)),
    ("cp-restore-billing", |scenario| cp_restore(scenario, BILLING)),
];

type Selector = fn(&mut Scenario) -> &mut Site;

const SHOP: Selector = |scenario| &mut scenario.shop;
pub(super) const BILLING: Selector = |scenario| &mut scenario.billing;
pub(super) const COPY: Selector = |scenario| &mut scenario.copy;

/// The backup and the replaced file may both have events that are not delivered yet.
fn db_restore(scenario: &mut Scenario, site: Selector) {
    scenario.work();
    let backup = choose_backup(scenario, site, |site, backup| {
        run_args(&site.node, &["db", "backup", &backup.display().to_string()]);
    });
    scenario.work();
    scenario.converge();
    scenario.work();
    let restored = site(scenario);
    restored.stop();
    run_args(&restored.node, &["db", "restore", &backup.display().to_string()]);
    run(&restored.node, "db check");
    restored.start();
    scenario.work();
}

/// Copies a backup over the file of a daemon that is idle or stopped.
fn cp_restore(scenario: &mut Scenario, site: Selector) {
    let backup = choose_backup(scenario, site, copy_idle_file);
    scenario.work();
    scenario.converge();
    let stops_daemon = scenario.rng.random_ratio(1, 3);
    println!("            the daemon is stopped: {stops_daemon}");
    let restored = site(scenario);
    let file = restored.file();
    if stops_daemon {
        restored.stop();
        cp(&backup, &file);
        restored.start();
    } else {
        while_idle(restored, || cp(&backup, &file));
    }
    scenario.work();
}

/// Returns a new backup, or sometimes the site's previous one, which other acts have followed.
fn choose_backup(scenario: &mut Scenario, site: Selector, back_up: fn(&mut Site, &Path)) -> PathBuf {
    let prefers_previous = scenario.rng.random_ratio(1, 3);
    let name = scenario.unique_name("backup");
    let site = site(scenario);
    if prefers_previous && let Some(previous) = &site.backup {
        println!("            from the earlier {}", previous.display());
        return previous.clone();
    }
    let backup = site.node.dir().join(name);
    back_up(site, &backup);
    if let Some(previous) = site.backup.replace(backup.clone()) {
        std::fs::remove_file(previous).expect("remove backup");
    }
    backup
}

pub(super) fn copy_idle_file(site: &mut Site, to: &Path) {
    let file = site.file();
    while_idle(site, || cp(&file, to));
}

/// Runs `action` once the daemon has delivered every event and has closed the file. The daemon is frozen meanwhile,
/// because on a slow machine one of its periodic writes could otherwise fall into a `cp`.
fn while_idle(site: &mut Site, action: impl FnOnce()) {
    await_status(&site.node, "an empty backlog", TIMEOUT, |status| {
        let webhooks = status["webhooks"].as_array().expect("a list");
        status["outbox"]["pending"] == 0 && webhooks.iter().all(|webhook| webhook["pending"] == 0)
    });
    // Opening the file for each poll would look like a busy application.
    let file = File::open(site.file()).expect("open file");
    eventually("the daemon to close the file", TIMEOUT, || {
        ensure_unlocked(&file)?;
        site.node.daemon().expect("daemon was started").freeze().expect("freeze daemon");
        ensure_unlocked(&file).inspect_err(|_| thaw(site))
    });
    action();
    thaw(site);
}

/// Each connection to a database in WAL mode holds a lock.
fn ensure_unlocked(file: &File) -> Result<(), &'static str> {
    let lock = fcntl_getlk(file, &FlockType::WriteLock.into()).expect("query locks");
    if lock.is_some() { Err("the file is open") } else { Ok(()) }
}

fn thaw(site: &mut Site) {
    site.node.signal(Signal::CONT).expect("send SIGCONT");
}

fn cp(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg(from).arg(to).status().expect("run cp").success());
}
