//! Which directories may import each other, and where each external crate may be used.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::assert_none;
use crate::source::{CRATES, Source, all_sources, root, sources};

/// The top-level modules of a crate, each with the modules that it may import.
type Layers = &'static [(&'static str, &'static [&'static str])];

#[rustfmt::skip]
const EVENT_LAYERS: Layers = &[
    ("limits", &[]),
    ("text", &[]),
    ("aggregate_name", &[]),
    ("backoff", &[]),
    ("derived_id", &[]),
    ("link", &[]),
    ("time", &[]),
    ("headers", &["limits"]),
    ("envelope", &["headers", "limits", "time"]),
    ("quote", &[]),
    ("rate_limiter", &[]),
    ("wire", &["derived_id", "envelope", "headers", "time"]),
    ("jetstream", &["envelope", "headers", "limits", "text", "time", "wire"]),
    ("inbound", &["envelope", "headers", "jetstream", "limits", "time", "wire"]),
    ("lib", &["envelope", "headers", "limits", "time"]),
];

#[rustfmt::skip]
const STORE_LAYERS: Layers = &[
    ("platform", &[]),
    ("suggestion", &[]),
    ("sqlite", &["platform", "suggestion"]),
    ("schema", &["sqlite"]),
    ("outbox", &["schema", "sqlite"]),
    ("test_support", &["schema", "sqlite"]),
    ("lib", &[]),
];

#[rustfmt::skip]
const RELAY_LAYERS: Layers = &[
    ("webhook", &[]),
    ("publisher", &["webhook"]),
    ("leader", &["publisher", "webhook"]),
    ("refill", &[]),
    ("gate", &["refill"]),
    ("lib", &[]),
];

#[rustfmt::skip]
const ADMIN_LAYERS: Layers = &[
    ("erase", &[]),
    ("reports", &[]),
    ("maintenance", &["erase"]),
    ("dev", &["maintenance"]),
    ("lib", &[]),
];

#[rustfmt::skip]
const CORE_LAYERS: Layers = &[
    ("enqueue", &[]),
    ("lib", &["enqueue"]),
];

#[rustfmt::skip]
const DAEMON_LAYERS: Layers = &[
    ("platform", &[]),
    ("limits", &["platform"]),
    ("signals", &[]),
    ("exit", &[]),
    ("tls", &[]),
    ("ports", &["limits"]),
    ("config", &["limits"]),
    ("telemetry", &["limits", "platform"]),
    ("database", &["limits", "platform", "ports", "telemetry"]),
    ("nats", &["config", "limits", "platform", "ports", "telemetry", "tls"]),
    ("http_client", &["config", "limits", "ports", "tls"]),
    ("relay", &["database", "limits", "ports", "telemetry"]),
    ("inbox", &["database", "http_client", "limits", "ports", "telemetry"]),
    ("status", &["config", "database", "limits", "platform", "ports", "telemetry"]),
    ("control", &["config", "database", "exit", "limits", "platform", "ports", "relay", "status", "telemetry"]),
    ("http", &["config", "control", "database", "limits", "ports", "status", "telemetry"]),
    ("daemon", &["config", "control", "database", "exit", "http", "http_client", "inbox", "limits", "nats", "platform", "ports", "relay", "signals", "status", "telemetry"]),
    ("cli", &["config", "control", "daemon", "database", "exit", "http", "http_client", "limits", "nats", "platform", "ports", "signals", "status", "telemetry"]),
    ("library", &["config", "daemon", "exit"]),
    ("lib", &["library"]),
    ("main", &["cli"]),
];

/// The crates whose modules are layers. Cargo keeps the crates themselves in order.
#[rustfmt::skip]
const LAYERED_CRATES: &[(&str, Layers)] = &[
    ("crates/event/src", EVENT_LAYERS),
    ("crates/store/src", STORE_LAYERS),
    ("crates/relay/src", RELAY_LAYERS),
    ("crates/admin/src", ADMIN_LAYERS),
    ("core/src", CORE_LAYERS),
    ("src", DAEMON_LAYERS),
];

/// The modules of one directory in rows. A module may import only from the rows before its own.
type Order = &'static [&'static [&'static str]];

const CAPTURE_ORDER: Order = &[&["common"], &["inline", "external"], &["combined"]];

const EXTERNAL_ORDER: Order = &[
    &["log"],
    &["query"],
    &["store"],
    &["application"],
    &["emit"],
    &["notice"],
    &["changes"],
    &["restore"],
    &["plan"],
    &["write"],
    &["admin"],
    &["erase"],
    &["reader"],
];

const INBOX_ORDER: Order =
    &[&["example", "types"], &["rules"], &["store"], &["handlers"], &["apply"], &["commands", "consumer"]];

const INBOX_STORE_ORDER: Order = &[
    &["columns", "dedupe_table", "position", "quota", "skipped"],
    &["dedupe_records", "durables", "twin", "waiting"],
    &["given_up", "messages", "record_summary", "replay"],
    &["given_up_index", "rename"],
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
fn module_of(source: &Source) -> (&'static Path, Vec<String>) {
    let directory = CRATES.iter().find(|directory| source.path.starts_with(directory)).unwrap();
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

/// Reports the imports between the modules of `directory` that go against `order`. The re-exports of the directory
/// itself are refused too, because they would hide the direction of an import.
fn order_violations(source: &Source, directory: &[&str], order: Order) -> Vec<String> {
    let directory: Vec<String> = directory.iter().map(ToString::to_string).collect();
    let (_, module) = module_of(source);
    let Some([own, ..]) = module.strip_prefix(directory.as_slice()) else { return Vec::new() };
    if own == "lib" {
        return Vec::new();
    }
    let Some(row) = order.iter().position(|names| names.contains(&own.as_str())) else {
        return vec![source.violation(1, format!("add {own} to the order in {}", file!()))];
    };
    let allowed = order[..row].concat();
    let mut violations = Vec::new();
    for (path, line) in internal_imports(source) {
        let Some([target, ..]) = path.strip_prefix(directory.as_slice()) else { continue };
        if target != own && !allowed.contains(&target.as_str()) {
            violations.push(source.violation(line, format!("{own} may import only {allowed:?}, not {target}")));
        }
    }
    violations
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
            let [from, to] = [&module, &target].map(|path| directory.join(path[..=depth].join("/")));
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
    for (directory, layers) in LAYERED_CRATES {
        assert_none(sources(directory).iter().flat_map(|source| layer_violations(source, layers)));
    }
}

#[test]
fn capture_imports_go_one_way() {
    let sources = sources("crates/capture/src");
    assert_none(sources.iter().flat_map(|source| order_violations(source, &[], CAPTURE_ORDER)));
    assert_none(sources.iter().flat_map(|source| order_violations(source, &["external"], EXTERNAL_ORDER)));
}

#[test]
fn inbox_imports_go_one_way() {
    let sources = sources("crates/inbox/src");
    assert_none(sources.iter().flat_map(|source| order_violations(source, &[], INBOX_ORDER)));
    assert_none(sources.iter().flat_map(|source| order_violations(source, &["store"], INBOX_STORE_ORDER)));
}

#[test]
fn order_check_refuses_every_other_direction() {
    let cases = [
        ("inline/x.rs", "use crate::common::spec;", 0),
        ("combined/x.rs", "use crate::{external::log, inline::record};", 0),
        ("common/x.rs", "use super::spec; use outboxd_store::sqlite;", 0),
        ("lib.rs", "use crate::combined;", 0),
        ("common/x.rs", "use super::super::inline;", 1),
        ("inline/x.rs", "use crate::external::log;", 1),
        ("external/x.rs", "fn f() { crate::inline::list() }", 1),
        ("external/x.rs", "use crate::combined::kind;", 1),
        ("common/x.rs", "use crate::Captures;", 1),
        ("common/x.rs", "use crate::{self};", 1),
        ("unlisted.rs", "", 1),
    ];
    for (path, text, expected) in cases {
        let source = Source::new(format!("crates/capture/src/{path}"), text);
        let found = order_violations(&source, &[], CAPTURE_ORDER);
        assert_eq!(found.len(), expected, "{path}: {text}\n{found:?}");
    }
}

#[test]
fn layers_may_import_only_layers_listed_above_them() {
    for (_, layers) in LAYERED_CRATES {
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
