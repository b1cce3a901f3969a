//! Tests of the configuration: the default file, parsing, relations between keys, overrides, file discovery and
//! reloads.

mod capture;
mod limits;
mod parser;
mod paths;
mod relations;
mod reload;
mod sources;
mod spellings;
mod tenants;
mod webhook_overrides;
mod webhooks;

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use outboxd::config::keys::{Attribute, HANDLER_KEYS, KEYS, Key, tables};
use outboxd::config::{self, Apply, Config, LoadedConfig, Problem, Problems};
use proptest::prelude::*;

const PATH: &str = "/srv/app/config.toml";

fn parse(text: &str) -> Result<LoadedConfig, Problems> {
    config::parse(Path::new(PATH), text, &[])
}

fn parse_env(variables: &[(&str, &str)]) -> Result<LoadedConfig, Problems> {
    let variables: Vec<_> = variables.iter().map(|(n, v)| ((*n).to_owned(), (*v).to_owned())).collect();
    config::parse(Path::new(PATH), "", &variables)
}

/// Returns the errors of an invalid configuration, without the file's path.
fn problems(text: &str) -> Vec<String> {
    let problems = parse(text).expect_err(&format!("expected an error for:\n{text}"));
    problems.0.iter().map(|p| p.to_string().replace(&format!("{PATH}:"), "")).collect()
}

fn warnings(text: &str) -> Vec<String> {
    let loaded = parse(text).unwrap_or_else(|p| panic!("expected no error for:\n{text}\n{p}"));
    loaded.warnings.iter().map(|p| p.to_string().replace(&format!("{PATH}:"), "")).collect()
}

/// Returns whether the default configuration has a value for this key.
fn is_in_defaults(key: &Key) -> bool {
    !["webhook.", "capture.table.", "capture.query."].iter().any(|table| key.path.starts_with(table))
}

/// Returns a file that sets `key` to `value`, and otherwise only what its table requires.
fn file_with(key: &Key, value: &str) -> String {
    let url = if key.path == "webhook.url" { ("webhook.url_file", "'url'") } else { ("webhook.url", "'https://a'") };
    let required = [
        ("webhook.name", "'a'"),
        url,
        ("capture.table.name", "'a'"),
        ("capture.query.type", "'a'"),
        ("capture.query.sql", "'SELECT 1'"),
    ];
    let is_in_table = |path: &str| path.rsplit_once('.').is_some_and(|(table, _)| key.path.starts_with(table));
    let others = required.into_iter().filter(|(path, _)| is_in_table(path) && *path != key.path);
    let application = key.path.starts_with("capture.query.").then_some(("capture.database", "'app.db'"));
    others.chain(application).chain([(key.path, value)]).map(|(path, value)| format!("{path} = {value}\n")).collect()
}

#[track_caller]
fn assert_one(found: &[String], location: &str, fragments: &[&str]) {
    assert_eq!(found.len(), 1, "{found:#?}");
    assert!(found[0].starts_with(location), "{found:#?}");
    for fragment in fragments {
        assert!(found[0].contains(fragment), "{fragment:?} is missing in {found:#?}");
    }
}

// The default file and the reference page.

fn checked_in_file() -> String {
    std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/config.toml")).unwrap()
}

/// Asserts that a checked-in file matches its generated contents. If not, writes them to a file that can be copied over
/// it.
fn assert_generated(file: &str, expected: &str) {
    let found = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap_or_default();
    if found != expected {
        // Other tests run in this directory, and must find no config.toml there.
        let name = format!("generated-{}", Path::new(file).file_name().unwrap().display());
        let copy = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        std::fs::write(&copy, expected).unwrap();
        panic!("{file} is out of date with src/config/keys.rs; to update it, run: cp {} {file}", copy.display());
    }
}

#[test]
fn config_toml_is_up_to_date() {
    assert_generated("config.toml", &config::default_file());
}

/// Generates the reference page: its existing introduction, followed by one table per TOML table.
fn reference() -> String {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/configuration.md")).unwrap();
    let mut text = page.split_once("\n## Top level\n").expect("the first generated heading").0.to_owned();
    for table in tables() {
        let heading = match table {
            "" => "Top level".to_owned(),
            "webhook" | "capture.table" | "capture.query" => format!("[[{table}]]"),
            _ => format!("[{table}]"),
        };
        let keys = KEYS.iter().filter(|key| key.split().0 == table);
        let variable = |key: &Key| match key.split().0 {
            "capture.table" | "capture.query" => None,
            _ => Some(key.env_var()),
        };
        text += &reference_table(&heading, keys, variable);
        if table == "inbox" {
            text += &reference_table("[[inbox.handler]]", HANDLER_KEYS.iter(), |_| None);
        }
    }
    text
}

/// The table has only two columns, because a column for each property pushes the descriptions off a laptop's screen.
fn reference_table<'a, T: 'a>(
    heading: &str,
    keys: impl Iterator<Item = &'a Key<T>>,
    variable: fn(&Key<T>) -> Option<String>,
) -> String {
    let mut text = format!("\n## {heading}\n");
    text += "\n| Key | Description |\n|---|---|\n";
    for key in keys {
        let default = match key.attribute {
            Attribute::Required => "**Required.**".to_owned(),
            _ => format!("**Default:** `{}`.", key.default),
        };
        let values = format!("{default} **Must be** {}.", key.kind.describe());
        let mut sources = format!("**Reload:** {}.", key.class);
        if let Some(variable) = variable(key) {
            sources += &format!(" **Environment:** `{variable}`.");
        }
        let cells = [format!("`{}`", key.split().1), [key.doc, &values, &sources].join("<br>")];
        text.push_str(&format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | ")));
    }
    text
}

#[test]
fn reference_page_is_up_to_date() {
    assert_generated("docs/reference/configuration.md", &reference());
}

#[test]
fn config_toml_contains_the_defaults() {
    let loaded = parse(&checked_in_file()).unwrap();
    let mut defaults = Config::default();
    defaults.database.path = "/srv/app/outboxd.db".into();
    assert_eq!(loaded.config, defaults);
    assert_eq!(loaded.warnings, []);
}

#[test]
fn config_toml_sets_every_effective_key_except_handlers_webhooks_and_dependent_defaults() {
    let loaded = parse(&checked_in_file()).unwrap();
    let set: BTreeSet<&str> = loaded.origins.keys().map(String::as_str).collect();
    let all: BTreeSet<&str> = KEYS
        .iter()
        .filter(|key| is_in_defaults(key))
        .map(|key| key.path)
        .filter(|path| !["inbox.handler", "inbox.on_failed", "nats.enabled", "relay.subject"].contains(path))
        .collect();
    assert_eq!(set, all);
}

#[test]
fn keys_without_effect_are_skipped_with_a_warning() {
    for table in ["[inbox]", "[[inbox]]"] {
        let text = format!("{table}\non_gap = 'apply'\ngap_wait = '1m'");
        assert_eq!(parse(&text).unwrap().config, parse(table).unwrap().config);
        let expected = ["2:1: inbox.on_gap has no effect; remove it", "3:1: inbox.gap_wait has no effect; remove it"];
        assert_eq!(warnings(&text), expected);
    }
    for variable in [("OUTBOXD_INBOX_ON_GAP", "wait"), ("OUTBOXD_INBOX_GAP_WAIT", "1m")] {
        let warnings = parse_env(&[variable]).unwrap().warnings;
        assert!(warnings[0].message.ends_with("has no effect; remove the variable"), "{warnings:?}");
    }
}

#[test]
fn webhook_flag_needs_no_broker_beside_config_toml() {
    let webhook = Some("https://example.com/events".to_owned());
    let options = outboxd::config::LoadOptions { text: Some(checked_in_file()), webhook, ..Default::default() };
    assert!(!outboxd::config::load(&options).unwrap().config.nats.enabled);
}

#[test]
fn every_field_of_the_configuration_is_a_key() {
    let text = format!("{:#?}", Config::default());
    let mut tables = Vec::new();
    let mut fields = Vec::new();
    // The debug output has one line per field, and a nested table's line ends with a brace.
    for line in text.lines().skip(1) {
        match line.trim().split_once(": ") {
            Some((table, value)) if value.ends_with('{') => tables.push(format!("{table}.")),
            Some((name, _)) => fields.push(tables.concat() + name),
            None if line.trim() == "}," => drop(tables.pop()),
            None => {}
        }
    }
    assert!(fields.len() > KEYS.iter().filter(|key| is_in_defaults(key)).count(), "{fields:?}");
    fields.retain(|field| !KEYS.iter().any(|key| key.path == field));
    assert_eq!(
        fields,
        [
            "tenant",
            "pattern_path",
            "webhooks",
            "url_digests",
            "former_names",
            "more_inboxes",
            "capture.table",
            "capture.query"
        ],
        "only derived fields and the lists of repeated tables may lack a key"
    );
}

/// Returns the commented-out lines of `config.toml` from `header` to the next plain table, uncommented.
fn example(header: &str) -> String {
    let text = checked_in_file();
    let lines = text[text.find(&format!("\n# {header}")).unwrap()..].lines().take_while(|line| !line.starts_with('['));
    lines.map(|line| format!("{}\n", line.strip_prefix("# ").unwrap_or(line))).collect()
}

#[test]
fn examples_in_config_toml_are_valid_when_uncommented() {
    let loaded = parse(&example("[[inbox.handler]]")).unwrap();
    assert_eq!((loaded.config.inbox.handler.len(), loaded.config.inbox.handler[0].apply), (1, Apply::Assets));

    let name = "billing".to_owned();
    let url = "https://example.com".to_owned();
    let loaded = parse(&example("[[webhook]]").replace("\nurl = \"\"", &format!("\nurl = '{url}'"))).unwrap();
    assert_eq!(loaded.config.webhooks, [config::Webhook { name, url, ..Default::default() }]);
    assert_eq!(loaded.origins.len(), KEYS.iter().filter(|key| key.path.starts_with("webhook.")).count());

    let loaded = parse(&format!("capture.database = 'shop.db'{}", example("[[capture.table]]"))).unwrap();
    assert_eq!(loaded.config.capture.table[0].name, "users");
    assert_eq!(loaded.config.capture.query[0].r#type, "order");
}

#[test]
fn config_toml_lines_fit_in_120_columns() {
    let wide: Vec<String> = checked_in_file().lines().filter(|l| l.chars().count() > 120).map(str::to_owned).collect();
    assert_eq!(wide, [""; 0]);
}

#[test]
fn empty_file_gives_the_defaults() {
    assert_eq!(parse("").unwrap().config, parse(&checked_in_file()).unwrap().config);
}

#[test]
fn default_of_each_key_can_be_written_in_a_file() {
    for key in KEYS.iter().filter(|key| is_in_defaults(key)) {
        let text = match key.path.rsplit_once('.') {
            Some((table, name)) => format!("[{table}]\n{name} = {}\n", key.default),
            None => format!("{} = {}\n", key.path, key.default),
        };
        let loaded = parse(&text).unwrap_or_else(|p| panic!("{}: {p}", key.path));
        assert!(config::diff(&parse("").unwrap().config, &loaded.config).is_empty(), "{}", key.path);
        assert_eq!(loaded.origins.keys().collect::<Vec<_>>(), [&key.path]);
    }
}

// Conversions and the JSON Schema.

#[test]
fn defaults_convert_to_runtime_types() {
    let config = Config::default();
    let rules = config.relay.retry_policy();
    assert_eq!(rules.backoff.max_delay(1), Duration::from_millis(200));
    assert_eq!(rules.backoff.max_delay(99), Duration::from_secs(60));
    assert!(config.relay.template().covered_by(&config.stream.subjects, ""));
    assert_eq!(config.http.address().unwrap().port(), 8787);
}

#[test]
fn schema_has_every_key_with_its_default() {
    let schema = config::schema();
    for key in KEYS {
        let pointer: String = key.path.split('.').map(|part| format!("/properties/{part}")).collect();
        let property = schema.pointer(&pointer).unwrap_or_else(|| panic!("{} is not in the schema", key.path));
        assert_eq!(property["default"].is_null(), key.attribute == Attribute::Required, "{}", key.path);
        assert!(property["description"].as_str().is_some_and(|d| d.starts_with(key.doc)), "{}", key.path);
    }
    assert_eq!(schema["additionalProperties"], false);
    assert_eq!(schema["properties"]["nats"]["properties"]["tls"]["additionalProperties"], false);
}

// Corrupted input.

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// Parsing a corrupted file never panics, and every problem's line lies within the file.
    #[test]
    fn corrupted_file_never_panics(
        at in 0usize..8_000, cut in 0usize..40, inserted in "[\\[\\]{}\"'=.#a-z0-9 \n\\\\ü]{0,6}",
    ) {
        let mut text = checked_in_file();
        let at = (0..=at.min(text.len())).rev().find(|i| text.is_char_boundary(*i)).unwrap();
        let end = (at + cut..=text.len()).find(|i| text.is_char_boundary(*i)).unwrap_or(text.len()).max(at);
        text.replace_range(at..end, &inserted);
        if let Err(Problems(problems)) = parse(&text) {
            prop_assert!(!problems.is_empty());
            for Problem { location: place, .. } in problems {
                if let config::Location::File { line, .. } = place {
                    prop_assert!(line >= 1 && line <= text.lines().count() + 1);
                }
            }
        }
    }
}
