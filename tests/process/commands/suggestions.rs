//! Suggested commands run as printed, in a directory that has neither the configuration nor the database.

use std::path::PathBuf;
use std::process::Command;

use outboxd_lab::tenants::{FLAT, Tenants};

use super::*;
use crate::support::{World, executable};

/// The large value causes advice.
const USERS: &str =
    "CREATE TABLE users (id INTEGER PRIMARY KEY, photo BLOB); INSERT INTO users VALUES (1, zeroblob(200000))";

/// An operator's shell.
struct Shell {
    dir: PathBuf,
    /// The global options that the operator types.
    options: &'static str,
}

impl Shell {
    fn new(parent: &Path, options: &'static str) -> Self {
        let dir = parent.join("elsewhere");
        std::fs::create_dir_all(&dir).expect("created");
        Self { dir, options }
    }

    /// Returns whether a command line succeeds, and both outputs.
    fn execute(&self, line: &str) -> (bool, String) {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", line]).current_dir(&self.dir).env_clear();
        let output = shell.env("PATH", executable().parent().expect("a directory")).output().expect("sh runs");
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    }

    fn outboxd(&self, command: &str) -> String {
        self.execute(&format!("outboxd {} {command}", self.options)).1
    }

    /// Runs `command` and then what it suggests, and returns the output of that.
    #[track_caller]
    fn follow(&self, command: &str) -> String {
        let text = self.outboxd(command);
        let suggestion = suggested(&text).pop().unwrap_or_else(|| panic!("{command} suggests nothing: {text}"));
        let (is_success, output) = self.execute(suggestion);
        assert!(is_success, "{command} suggests {suggestion}: {output}");
        output
    }

    /// Follows advice from the command line, from core, and from the daemon if one is running.
    #[track_caller]
    fn assert_advice_works(&self) {
        self.outboxd("pause --webhook hook");
        assert_eq!(self.follow("resume"), "resumed\n");
        assert!(self.follow("events show missing").contains("order.paid"));
        assert!(self.follow("events show 1").contains("order.paid"));
        self.follow("capture add users");
        assert!(self.follow("capture refresh missing").contains("--exclude photo"));
        self.outboxd("capture remove users --forget-versions");
    }
}

/// Starts the daemon and waits until it has delivered an event from each file, which registers the webhook there.
fn start(site: &Site, node: &mut Node, files: &[PathBuf]) -> Receiver {
    let receiver = site.webhook(node, "hook");
    files.iter().for_each(|file| emit(file, "o1", "order.paid"));
    node.start().expect("the daemon starts");
    // The events of different files have the same ID.
    let requests = || Some(receiver.requests().len()).filter(|count| *count >= files.len()).ok_or("too few");
    crate::support::eventually("a request for each file", TIMEOUT, requests);
    receiver
}

fn with_and_without_daemon(node: &mut Node, shell: &Shell) {
    shell.assert_advice_works();
    node.stop(TIMEOUT).expect("the daemon stops");
    shell.assert_advice_works();
}

fn single_file(options: &'static str) {
    let site = Site::new();
    let mut node = site.node("my shop");
    let database = node.database();
    execute(&database, USERS);
    let _receiver = start(&site, &mut node, &[database]);
    with_and_without_daemon(&mut node, &Shell::new(site.path(), options));
}

#[test]
fn advice_names_the_database() {
    single_file("--database '../my shop/app.db'");
}

#[test]
fn advice_names_the_configuration() {
    single_file("--config '../my shop/config.toml'");
}

/// Returns a running daemon with the tenants `acme` and `globex`.
fn tenants(site: &Site) -> (Node, Tenants, Receiver) {
    let mut node = site.node("saas");
    execute(&node, USERS);
    let tenants = Tenants::configure(&mut node, FLAT).expect("configured");
    let files = ["acme", "globex"].map(|name| tenants.create(name).expect("created"));
    let receiver = start(site, &mut node, &files);
    (node, tenants, receiver)
}

#[test]
fn advice_names_the_tenant_and_leaves_the_others_alone() {
    let site = Site::new();
    let (mut node, _tenants, _receiver) = tenants(&site);
    run_expecting(&node, "pause --webhook hook --tenant globex", 0);
    with_and_without_daemon(&mut node, &Shell::new(site.path(), "--config ../saas/config.toml --tenant acme"));
    assert_eq!(run_expecting(&node, "resume --webhook hook --tenant globex", 0), "resumed\n");
}

#[test]
fn merged_output_suggests_commands_for_the_tenants_that_it_is_about() {
    let site = Site::new();
    let (mut node, tenants, _receiver) = tenants(&site);
    node.stop(TIMEOUT).unwrap();
    let shell = Shell::new(site.path(), "--config ../saas/config.toml");
    assert!(shell.follow("capture add users").contains("2 tenants: 2 done"));

    shell.outboxd("pause --webhook hook");
    assert!(shell.follow("resume").contains("acme, globex:\n  resumed\n"));
    shell.outboxd("pause --webhook hook --tenant acme");
    assert_eq!(shell.follow("resume"), "resumed\n");

    // Without --tenant, this advice would end the capture of the tenant that still has the table.
    execute(&tenants.path("acme"), "DROP TABLE users");
    let listed = shell.outboxd("capture list");
    assert!(listed.contains("`outboxd capture remove --tenant "), "{listed}");
}

#[test]
fn advice_of_a_comparison_names_the_source() {
    let world = World::new();
    let mut shop = world.node("shop");
    let source = shop.database();
    let shell = Shell::new(world.path(), "");
    assert!(shell.outboxd("copy init ../shop/app.db copy.db").contains("--database ../shop/app.db`"));
    execute(&source, "CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (1)");
    shell.outboxd("capture add orders --database ../shop/app.db");
    assert!(shell.follow("copy compare ../shop/app.db copy.db").contains("ready to receive 1 table"));
    shop.start().expect("the daemon starts");
    let resync = shell.follow("copy compare ../shop/app.db copy.db");
    assert!(resync.starts_with("sent 1 row of 1 table"), "{resync}");
}
