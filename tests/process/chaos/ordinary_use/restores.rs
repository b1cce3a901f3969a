//! Backups and restores, by outboxd's commands and by `cp`.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use rand::RngExt;
use rustix::process::{FlockType, fcntl_getlk};

use super::site::Site;
use super::{Act, Scenario, TIMEOUT};
use crate::support::{Database, await_eq, await_status, eventually, run, run_args};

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
    await_idle(restored);
    if stops_daemon {
        restored.stop();
    }
    cp(&backup, &restored.file());
    if stops_daemon {
        restored.start();
    }
    scenario.work();
}

/// Returns a new backup, or sometimes the site's previous one, which other acts have followed.
fn choose_backup(scenario: &mut Scenario, site: Selector, back_up: fn(&Site, &Path)) -> PathBuf {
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

/// Repeats the `cp` if the daemon has written meanwhile, because the manual promises a whole copy only otherwise.
pub(super) fn copy_idle_file(site: &Site, to: &Path) {
    let modified = || std::fs::metadata(site.file()).and_then(|file| file.modified()).expect("read file time");
    eventually("a copy of the idle file", TIMEOUT, || {
        await_idle(site);
        let before = modified();
        cp(&site.file(), to);
        let is_undisturbed = !is_open(site) && modified() == before;
        if is_undisturbed { Ok(()) } else { Err("the daemon has opened the file") }
    });
}

/// Waits until the daemon has delivered every event and has closed the file.
fn await_idle(site: &Site) {
    await_status(&site.node, "an empty backlog", TIMEOUT, |status| {
        let webhooks = status["webhooks"].as_array().expect("a list");
        status["outbox"]["pending"] == 0 && webhooks.iter().all(|webhook| webhook["pending"] == 0)
    });
    await_eq("the daemon to close the file", false, TIMEOUT, || is_open(site));
}

/// Each connection to a database in WAL mode holds a lock. This process must have none, which closing the file would drop.
fn is_open(site: &Site) -> bool {
    let file = File::open(site.file()).expect("open file");
    fcntl_getlk(&file, &FlockType::WriteLock.into()).expect("query locks").is_some()
}

fn cp(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg(from).arg(to).status().expect("run cp").success());
}
