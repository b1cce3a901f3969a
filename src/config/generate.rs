//! Generates the default `config.toml` and the JSON Schema from the table of keys.

use serde_json::{Value as Json, json};
use textwrap::{Options, WordSplitter};

use crate::config::keys::{Attribute, HANDLER_KEYS, KEYS, Key, ReloadClass, ValueKind, tables};
use crate::config::rate;
use crate::config::tables::{REPEATED_TABLES, RepeatedTable, shorthand};
use outboxd_relay::webhook::route::Method;

const HEADER: &str = "\
# outboxd configuration, with every key set to its default. Omitted keys keep their defaults; unknown keys are errors.
#
# Relative paths are relative to this file. Durations: \"200ms\", \"30s\", \"5m\", \"7d\". Sizes: 4096 or \"4MiB\".
# To override a key, set OUTBOXD_ followed by its path in upper case, for example OUTBOXD_RELAY_BATCH=256.
# `outboxd config check` validates this file. `outboxd config show` prints the effective values and their origins.
#
# `outboxd reload` (or SIGHUP) applies changes immediately. Changing a key marked [reconnect] opens a new NATS
# connection. Changing a key marked [restart] makes the whole reload fail; restart the daemon instead.
";

/// The keys that stay unset, because their defaults depend on `--webhook`, on `database.path` and on the handler.
const DEPENDENT_DEFAULTS: [&str; 3] = ["nats.enabled", "relay.subject", "inbox.on_failed"];

/// Returns the default `config.toml`, which lists every key with its default and description. Tables that are absent by
/// default are commented out.
pub fn default_file() -> String {
    let mut text = HEADER.to_owned();
    for table in tables() {
        let optional = RepeatedTable::of(table).filter(|repeated| repeated.is_optional());
        let prefix = if optional.is_some() { "# " } else { "" };
        text.push_str(&match optional {
            Some(repeated) if repeated.name == table => format!("\n# [[{table}]]\n"),
            _ if table.is_empty() => "\n".to_owned(),
            _ => format!("\n{prefix}[{table}]\n"),
        });
        for key in KEYS.iter().filter(|key| key.split().0 == table) {
            push_key(&mut text, key, prefix);
        }
    }
    text
}

/// Appends the description and the default of a key, starting each line with `prefix`.
fn push_key<T>(text: &mut String, key: &Key<T>, prefix: &str) {
    let note = match (key.class, key.attribute) {
        (_, Attribute::Required) => " [required]".to_owned(),
        (ReloadClass::Hot, _) => String::new(),
        (ReloadClass::Reconnect | ReloadClass::Restart, _) => format!(" [{}]", key.class),
    };
    let layout = Options::new(116).break_words(false).word_splitter(WordSplitter::NoHyphenation);
    for line in textwrap::wrap(&format!("{}{note}", key.doc), layout) {
        text.push_str(&format!("{prefix}# {line}\n"));
    }
    if matches!(key.kind, ValueKind::Handlers) {
        text.push_str(&format!("# [[{}]]\n", key.path));
        for key in HANDLER_KEYS.iter() {
            push_key(text, key, "# ");
        }
    } else {
        let prefix = if DEPENDENT_DEFAULTS.contains(&key.path) { "# " } else { prefix };
        text.push_str(&format!("{prefix}{} = {}\n", key.split().1, key.default));
    }
}

/// Returns the JSON Schema (draft 2020-12) of the configuration file, for use by editors.
pub fn schema() -> Json {
    let mut root = object("outboxd configuration");
    root["$schema"] = json!("https://json-schema.org/draft/2020-12/schema");
    for table in tables() {
        let mut node = &mut root;
        for part in table.split('.').filter(|part| !part.is_empty()) {
            node = &mut node["properties"][part];
            if node.is_null() {
                *node = object(part);
            }
        }
        add_properties(node, KEYS.iter().filter(|key| key.split().0 == table));
        if let Some(key) = shorthand(table) {
            // Each keyword applies only to values of its own type.
            let plain = property(key);
            let plain_types = plain["type"].as_array().cloned().unwrap_or_else(|| vec![plain["type"].clone()]);
            node["type"] = [vec![json!("object")], plain_types].concat().into();
            for keyword in ["minimum", "maximum", "pattern"] {
                if let Some(value) = plain.get(keyword) {
                    node[keyword] = value.clone();
                }
            }
        }
    }
    for table in REPEATED_TABLES {
        let node = table.name.split('.').fold(&mut root, |node, part| &mut node["properties"][part]);
        node["items"] = node.clone();
        node["type"] = json!(["object", "array"]);
        if table.max < usize::MAX {
            node["maxItems"] = table.max.into();
        }
    }
    root
}

fn add_properties<'a, T: 'a>(object: &mut Json, keys: impl Iterator<Item = &'a Key<T>>) {
    let mut required = Vec::new();
    for key in keys {
        object["properties"][key.split().1] = property(key);
        if key.attribute == Attribute::Required {
            required.push(key.split().1);
        }
    }
    if !required.is_empty() {
        object["required"] = required.into();
    }
}

fn object(title: &str) -> Json {
    json!({ "title": title, "type": "object", "additionalProperties": false, "properties": {} })
}

fn status_list(min: u16) -> Json {
    json!({ "type": "array", "items": { "type": "integer", "minimum": min, "maximum": 599, "not": { "enum": [429, 503] } } })
}

fn property<T>(key: &Key<T>) -> Json {
    const DURATION: &str = r"^\s*([0-9]+(\.[0-9]+)?\s*[A-Za-zµ]+\s*)+$";
    const SIZE: &str = r"^\s*[0-9]+(\.[0-9]+)?\s*([kKmMgGtT][iI]?)?[bB]?\s*$";
    const RATE: &str = r"^\s*[0-9]+\s*/\s*(s|sec|second|m|min|minute|h|hour)\s*$";
    let mut property = match &key.kind {
        ValueKind::Text { .. } | ValueKind::Path { required: false } => json!({ "type": "string" }),
        ValueKind::Path { required: true } => json!({ "type": "string", "minLength": 1 }),
        ValueKind::Bool => json!({ "type": "boolean" }),
        ValueKind::Count { min, max } => json!({ "type": "integer", "minimum": min, "maximum": max }),
        ValueKind::Size { min } => json!({ "oneOf": [
            { "type": "integer", "minimum": min },
            { "type": "string", "pattern": SIZE },
        ] }),
        ValueKind::Duration { .. } => json!({ "type": "string", "pattern": DURATION }),
        ValueKind::DurationList { max_len } => {
            json!({ "type": "array", "maxItems": max_len, "items": { "type": "string", "pattern": DURATION } })
        }
        ValueKind::StatusList { min } => status_list(*min),
        ValueKind::StatusesByMethod => json!({ "oneOf": [
            status_list(200),
            {
                "type": "object",
                "propertyNames": { "enum": Method::ALL.map(Method::as_str) },
                "additionalProperties": status_list(200),
            },
        ] }),
        // Each keyword applies only to values of its own type.
        ValueKind::Rate => {
            json!({ "type": ["integer", "string"], "minimum": 0, "maximum": rate::MAX_COUNT, "pattern": RATE })
        }
        ValueKind::Factor => json!({ "type": "number", "minimum": 1 }),
        ValueKind::Choice(names) => json!({ "enum": names() }),
        ValueKind::TextList { min_len: 0, .. } => json!({ "type": "array", "items": { "type": "string" } }),
        ValueKind::TextList { min_len, .. } => {
            json!({ "type": "array", "minItems": min_len, "items": { "type": "string" } })
        }
        ValueKind::Handlers => {
            let mut handler = object("handler");
            add_properties(&mut handler, HANDLER_KEYS.iter());
            handler["properties"]["event_type"]["pattern"] = r"^([^*]+\*?|\*)$".into();
            json!({ "type": "array", "items": handler })
        }
    };
    let default = json!(key.default.parse::<toml::Value>().expect("defaults are valid TOML"));
    match key.attribute {
        Attribute::Required => property["examples"] = json!([default]),
        _ => property["default"] = default,
    }
    let description = format!("{}\nMust be {}. On reload: {}.", key.doc, key.kind.describe(), key.class);
    property["description"] = description.into();
    property
}
