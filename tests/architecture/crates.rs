//! What the workspace's manifests and the split into crates must keep true.

use crate::assert_none;
use crate::source::read;

/// The crates of the outbox itself.
const OUTBOX: [&str; 4] = ["event", "store", "relay", "inbox"];

fn manifest(path: &str) -> toml::Table {
    read(path).parse().unwrap()
}

/// Returns the project's own crates in a section of a manifest, without their prefix.
fn own_dependencies(manifest: &toml::Table, section: &str) -> Vec<String> {
    let names = manifest.get(section).and_then(toml::Value::as_table).into_iter().flat_map(toml::Table::keys);
    names.filter_map(|name| name.strip_prefix("outboxd-")).map(str::to_owned).collect()
}

#[test]
fn outbox_depends_on_nothing_that_is_built_on_top() {
    for name in OUTBOX {
        let manifest = manifest(&format!("crates/{name}/Cargo.toml"));
        let all = ["dependencies", "dev-dependencies"].map(|section| own_dependencies(&manifest, section)).concat();
        let others = all.iter().filter(|dependency| !OUTBOX.contains(&dependency.as_str()));
        assert_none(others.map(|dependency| format!("{name} may not depend on {dependency}")));
    }
}

#[test]
fn core_without_features_links_no_sqlite() {
    let core = manifest("core/Cargo.toml");
    for name in ["outboxd-setup", "outboxd-store", "rusqlite"] {
        assert_eq!(core["dependencies"][name].get("optional"), Some(&true.into()), "{name}");
    }
    assert!(manifest("crates/event/Cargo.toml")["dependencies"].get("rusqlite").is_none());
}
