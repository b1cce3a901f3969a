//! What the workspace's manifests and the split into crates must keep true.

use crate::assert_none;
use crate::source::{Source, read, sources};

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

/// A filter such as `outboxd_core=debug` may be that of a program which embeds the daemon, and has its own subscriber.
#[test]
fn log_lines_of_internal_crates_keep_their_released_targets() {
    for source in sources("crates") {
        let is_log_call = |path: &[String]| matches!(path, [first, _] if first == "tracing" && path[1] != "Level");
        let calls = source.paths.iter().filter(|(path, _)| is_log_call(path)).count();
        let targets = source.text.matches("target: LOG_TARGET").count();
        assert_eq!(calls, targets, "{}: give each log line a LOG_TARGET", source.path.display());
    }
    let is_declared = |source: &&Source| source.text.contains("const LOG_TARGET");
    for source in sources("crates/store").iter().filter(is_declared) {
        assert!(source.text.contains(r#"const LOG_TARGET: &str = "outboxd_core::"#), "{}", source.path.display());
    }
}
