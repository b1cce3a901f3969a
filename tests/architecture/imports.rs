//! Which directories may import each other, and where each external crate may be used.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::assert_none;
use crate::source::{CRATES, Source, all_sources, root, sources};

/// The top-level modules of a crate, each with the modules that it may import.
type Layers = &'static [(&'static str, &'static [&'static str])];

#[rustfmt::skip]
const CORE_LAYERS: Layers = &[
    ("limits", &[]),
    ("text", &[]),
    ("backoff", &[]),
    ("platform", &[]),
    ("suggestion", &[]),
    ("event", &["limits"]),
    ("rate_limiter", &["event"]),
    ("wire", &["event"]),
    ("jetstream", &["event", "limits", "text", "wire"]),
    ("sqlite", &["event", "limits", "platform"]),
    ("schema", &["event", "limits", "sqlite"]),
    ("outbox", &["event", "jetstream", "limits", "schema", "sqlite", "text"]),
    ("enqueue", &["event", "outbox", "schema", "sqlite"]),
    ("capture", &["event", "limits", "outbox", "schema", "sqlite", "suggestion", "text"]),
    ("example", &["event", "limits", "outbox", "schema", "sqlite"]),
    ("inbound", &["event", "jetstream", "limits", "wire"]),
    ("inbox", &["backoff", "capture", "event", "example", "inbound", "jetstream", "limits", "schema", "sqlite", "suggestion", "text"]),
    ("webhook", &["backoff", "event", "inbound", "limits", "outbox", "rate_limiter", "schema", "sqlite", "suggestion", "text", "wire"]),
    ("publisher", &["backoff", "event", "jetstream", "limits", "outbox", "rate_limiter", "schema", "sqlite", "text", "webhook", "wire"]),
    ("leader", &["event", "jetstream", "limits", "outbox", "publisher", "schema", "sqlite", "webhook"]),
    ("copy", &["capture", "event", "inbound", "inbox", "jetstream", "limits", "outbox", "schema", "sqlite", "suggestion", "text", "webhook"]),
    ("erase", &["capture", "copy", "event", "inbound", "inbox", "jetstream", "limits", "outbox", "schema", "sqlite", "text", "webhook"]),
    ("reports", &["capture", "copy", "event", "inbox", "outbox", "schema", "sqlite", "webhook"]),
    ("maintenance", &["capture", "erase", "event", "limits", "outbox", "platform", "schema", "sqlite", "text", "webhook"]),
    ("dev", &["capture", "event", "maintenance", "outbox", "schema", "sqlite", "webhook"]),
    ("tenants", &["backoff", "capture", "event", "limits", "maintenance", "outbox", "reports", "schema", "sqlite", "suggestion", "webhook"]),
    ("lib", &["enqueue", "maintenance", "sqlite"]),
];

#[rustfmt::skip]
const DAEMON_LAYERS: Layers = &[
    ("platform", &[]),
    ("limits", &["platform"]),
    ("signals", &[]),
    ("exit", &[]),
    ("ports", &["limits"]),
    ("config", &["limits"]),
    ("telemetry", &["limits", "platform"]),
    ("database", &["limits", "platform", "ports", "telemetry"]),
    ("nats", &["config", "limits", "platform", "ports", "telemetry"]),
    ("http_client", &["config", "limits", "ports"]),
    ("relay", &["database", "limits", "ports", "telemetry"]),
    ("inbox", &["database", "http_client", "limits", "ports", "telemetry"]),
    ("control", &["config", "database", "exit", "limits", "platform", "ports", "relay", "telemetry"]),
    ("http", &["config", "control", "database", "limits", "ports", "telemetry"]),
    ("daemon", &["config", "control", "database", "exit", "http", "http_client", "inbox", "limits", "nats", "platform", "ports", "relay", "signals", "telemetry"]),
    ("cli", &["config", "control", "daemon", "database", "exit", "http", "http_client", "limits", "nats", "platform", "ports", "signals", "telemetry"]),
    ("library", &["config", "daemon", "exit"]),
    ("lib", &["library"]),
    ("main", &["cli"]),
];

/// External crates that only the listed files and directories may use.
const RESTRICTED_CRATES: &[(&str, &[&str])] = &[
    ("async_nats", &["src/nats"]),
    ("axum", &["src/http"]),
    ("clap", &["src/cli"]),
    ("deadpool_sqlite", &["src/database/pool.rs"]),
    ("outboxd_lab", &["src/cli/lab.rs"]),
    ("ractor", &["src/daemon", "src/database", "src/inbox", "src/relay"]),
    // The composition root supplies all randomness.
    ("rand", &["src/daemon"]),
];

/// Returns the source directory of the file's crate and the file's module path.
fn module_of(source: &Source) -> (&'static str, Vec<String>) {
    let directory = CRATES.into_iter().find(|directory| source.path.starts_with(directory)).unwrap();
    let relative = source.path.strip_prefix(directory).unwrap().with_extension("");
    (directory, relative.iter().map(|part| part.to_string_lossy().into_owned()).filter(|part| part != "mod").collect())
}

/// Resolves the file's `crate::` and `super::` paths to paths from the crate root.
fn internal_imports(source: &Source) -> Vec<(Vec<String>, usize)> {
    let (_, module) = module_of(source);
    let resolve = |path: &[String]| {
        let ups = path.iter().take_while(|segment| *segment == "super").count();
        match path[0].as_str() {
            "crate" => Some(path[1..].to_vec()),
            "super" => Some([&module[..module.len().saturating_sub(ups)], &path[ups..]].concat()),
            _ => None,
        }
    };
    let resolved = source.paths.iter().filter_map(|(path, line)| Some((resolve(path)?, *line)));
    resolved.filter(|(path, _)| !path.is_empty()).collect()
}

fn layer_violations(source: &Source, layers: Layers) -> Vec<String> {
    let layer = &module_of(source).1[0];
    let Some((_, allowed)) = layers.iter().find(|(name, _)| name == layer) else {
        return vec![source.violation(1, format!("add {layer} to the table in {}", file!()))];
    };
    let is_forbidden =
        |target: &str| target != layer && !allowed.contains(&target) && layers.iter().any(|(name, _)| *name == target);
    let forbidden = internal_imports(source).into_iter().filter(|(path, _)| is_forbidden(&path[0]));
    forbidden.map(|(path, line)| source.violation(line, format!("{layer} may not import {}", path[0]))).collect()
}

fn crate_violations(source: &Source) -> Vec<String> {
    let mut violations = Vec::new();
    for (name, allowed) in RESTRICTED_CRATES.iter().filter(|(_, allowed)| !source.is_in(allowed.iter().copied())) {
        let uses = source.paths.iter().filter(|(path, _)| path[0] == *name);
        violations.extend(uses.map(|(_, line)| source.violation(*line, format!("only {allowed:?} may use {name}"))));
    }
    violations
}

/// Reports the imports that form a cycle between sibling directories, at any depth.
fn cycles(sources: &[Source], is_directory: impl Fn(&Path) -> bool) -> Vec<String> {
    let mut edges: BTreeMap<(PathBuf, PathBuf), String> = BTreeMap::new();
    for source in sources {
        let (directory, module) = module_of(source);
        for (target, line) in internal_imports(source) {
            let Some(depth) = module.iter().zip(&target).position(|(a, b)| a != b) else { continue };
            let [from, to] = [&module, &target].map(|path| Path::new(directory).join(path[..=depth].join("/")));
            if is_directory(&from) && is_directory(&to) {
                let message = source.violation(line, format!("{} imports {}", from.display(), to.display()));
                edges.entry((from, to)).or_insert(message);
            }
        }
    }
    // An edge can be part of a cycle only if one edge enters its start and one leaves its end.
    loop {
        let (starts, ends): (BTreeSet<PathBuf>, BTreeSet<PathBuf>) = edges.keys().cloned().unzip();
        let before = edges.len();
        edges.retain(|(from, to), _| ends.contains(from) && starts.contains(to));
        if edges.len() == before {
            return edges.into_values().collect();
        }
    }
}

#[test]
fn directories_have_no_import_cycles() {
    // `name.rs` with a `name/` beside it is a single module whose parts are in separate files.
    assert_none(cycles(&all_sources(), |path| root().join(path).join("mod.rs").is_file()));
}

#[test]
fn cycle_check_finds_indirect_and_nested_cycles() {
    let count = |files: &[(&str, &str)]| {
        cycles(&files.iter().map(|(path, text)| Source::new(path, text)).collect::<Vec<_>>(), |_| true).len()
    };
    let a = ("src/a/x.rs", "use crate::b::X;");
    let b = ("src/b/x.rs", "use crate::c::X;");
    assert_eq!(count(&[a, b]), 0);
    assert_eq!(count(&[a, b, ("src/c/x.rs", "use crate::{a::X, d::X};")]), 3);
    assert_eq!(count(&[("src/n/p/x.rs", "use crate::n::q::X;"), ("src/n/q/mod.rs", "use super::p::X;")]), 2);
}

#[test]
fn modules_import_only_their_listed_layers() {
    for (directory, layers) in [("core/src", CORE_LAYERS), ("src", DAEMON_LAYERS)] {
        assert_none(sources(directory).iter().flat_map(|source| layer_violations(source, layers)));
    }
}

#[test]
fn the_two_kinds_of_capture_do_not_import_each_other() {
    for (kind, other) in [("inline", "external"), ("external", "inline")] {
        let sources = sources(&format!("core/src/capture/{kind}"));
        assert!(!sources.is_empty());
        for source in sources {
            let imports = internal_imports(&source).into_iter();
            let forbidden = imports.filter(|(path, _)| path.starts_with(&["capture".into(), other.into()]));
            assert_none(forbidden.map(|(_, line)| source.violation(line, format!("{kind} may not import {other}"))));
        }
    }
}

#[test]
fn layers_may_import_only_layers_listed_above_them() {
    for layers in [CORE_LAYERS, DAEMON_LAYERS] {
        for (index, (name, allowed)) in layers.iter().enumerate() {
            let misplaced = allowed.iter().filter(|import| !layers[..index].iter().any(|(above, _)| above == *import));
            assert_none(misplaced.map(|import| format!("{name} may import {import}, which is not above it")));
        }
    }
}

#[test]
fn restricted_crates_are_used_only_where_listed() {
    assert_none(sources("src").iter().flat_map(crate_violations));
}

#[test]
fn import_checks_see_every_form_of_path() {
    let cases = [
        ("src/config/x.rs", "use crate::database::pool;", 1),
        ("src/config/x.rs", "use crate::{limits, database::{pool, writer}};", 2),
        ("src/config/x.rs", "fn f() { crate::relay::go() }", 1),
        ("src/config/x.rs", "fn f() { assert!(crate::relay::go()) }", 1),
        ("src/config/x.rs", "use super::super::database;", 1),
        ("src/config/x/y.rs", "use super::super::database;", 0),
        ("src/config/x/y.rs", "use super::super::super::database;", 1),
        ("src/config/mod.rs", "use super::database;", 1),
        ("src/config/x.rs", "// crate::database is no import\nconst A: &str = \"crate::database\";", 0),
        ("src/relay/x.rs", "use async_nats::Client;", 1),
        ("src/nats/x.rs", "use ractor;", 1),
        ("src/nats/x.rs", "use super::ractor::x;", 0),
        ("src/control/x.rs", "use crate::nats::publish;", 1),
        ("src/config/x.rs", "fn f() {}\n#[cfg(test)]\nmod tests { use crate::database; }", 0),
        ("src/config/x.rs", "#[cfg(test)]\nuse crate::database;", 1),
        ("src/unlisted/x.rs", "", 1),
    ];
    for (path, text, expected) in cases {
        let source = Source::new(path, text);
        let found = [layer_violations(&source, DAEMON_LAYERS), crate_violations(&source)].concat();
        assert_eq!(found.len(), expected, "{path}: {text}\n{found:?}");
    }
}
