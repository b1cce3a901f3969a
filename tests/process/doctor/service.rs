//! Which systemd unit `doctor` checks. A script stands in for `systemctl`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use outboxd_lab::node::Node;
use outboxd_lab::process::write_script;

use super::offline_node;
use crate::support::doctor::DoctorReport;

/// Returns what `systemctl show` prints for a unit that reads `config`.
fn unit(name: &str, user: &str, config: &Path) -> String {
    let config = config.display();
    format!("Environment=\"OUTBOXD_CONFIG={config}\"\nUser={user}\nId={name}.service\nLoadState=loaded\n")
}

fn doctor_with(node: &Node, units: &[String], arguments: &[&str]) -> DoctorReport {
    let script = format!("#!/bin/sh\necho '{}'\n", units.join("\n"));
    write_script(&node.dir().join("systemctl"), &script).expect("write script");
    let output = node.command(&["doctor", "--json"]).args(arguments).env("PATH", node.dir()).output();
    DoctorReport::from_output(&output.expect("run command"))
}

#[test]
fn only_the_unit_that_serves_the_database_is_checked() {
    let (_dir, node) = offline_node("shop");
    node.init(&[]).expect("db init");
    std::fs::set_permissions(node.database(), PermissionsExt::from_mode(0o600)).expect("chmod");
    let units = [
        unit("outboxd", "daemon", Path::new("/etc/outboxd/config.toml")),
        unit("outboxd@shop", "nobody", &node.config()),
    ];
    let report = doctor_with(&node, &units, &[]);
    report.assert_finding("owner and mode", "fail", "the daemon's user nobody cannot write", "");
    report.assert_finding("daemon", "warn", "no daemon is running", "`systemctl start outboxd@shop`");

    doctor_with(&node, &units[..1], &[]).assert_finding("owner and mode", "ok", "", "");

    let other = ["--database", "other.db"];
    node.init(&other).expect("db init");
    doctor_with(&node, &units, &other).assert_finding("owner and mode", "ok", "other.db", "");
}
