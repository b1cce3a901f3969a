//! Generates the default `config.toml` and the JSON Schema from the table of keys.

use serde_json::{Value as Json, json};

use crate::config::keys::{KEYS, Key, ReloadClass, ValueKind, tables};
use crate::config::value::{Apply, names};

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

const HANDLER_EXAMPLE: &str = "\
# [[inbox.handler]]
# event_type = \"asset.*\"  # An exact type, a prefix followed by *, or \"*\".
# apply = \"assets\"        # \"assets\" updates the example table, \"store\" saves the event in inbox_events, \"sql\" runs
#                         # the statements below, and \"http\" posts it to a local application at least once.
# sql = \"\"                # For \"sql\": statements to run in the deduplication transaction. Parameters: :event_id,
#                         # :event_type, :aggregate_type, :aggregate_id, :aggregate_version, :source, :event (JSON)
#                         # and :data (JSON).
# url = \"\"                # For \"http\": the application's endpoint, such as \"http://127.0.0.1:3000/outbox\".
# secret_file = \"\"        # For \"http\": file with the signing secret. docs/consuming.md shows how to create one.
";

/// Returns the default `config.toml`, which lists every key with its default and description.
pub fn default_file() -> String {
    let mut text = HEADER.to_owned();
    for table in tables() {
        text.push('\n');
        if !table.is_empty() {
            text.push_str(&format!("[{table}]\n"));
        }
        for key in KEYS.iter().filter(|key| key.split().0 == table) {
            let class = match key.class {
                ReloadClass::Hot => String::new(),
                ReloadClass::Reconnect | ReloadClass::Restart => format!(" [{}]", key.class.as_str()),
            };
            for line in wrap(&format!("{}{class}", key.doc), 116) {
                text.push_str(&format!("# {line}\n"));
            }
            match key.kind {
                ValueKind::Handlers => text.push_str(HANDLER_EXAMPLE),
                _ => text.push_str(&format!("{} = {}\n", key.split().1, key.default)),
            }
        }
    }
    text
}

/// Wraps text at spaces into lines of at most `width` characters. A longer word gets a line of its own.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= width => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

/// Returns the JSON Schema (draft 2020-12) of the configuration file, for use by editors.
pub fn schema() -> Json {
    let mut root = object("outboxd configuration");
    root["$schema"] = json!("https://json-schema.org/draft/2020-12/schema");
    for key in KEYS {
        let (table, name) = key.split();
        let mut node = &mut root;
        for part in table.split('.').filter(|part| !part.is_empty()) {
            node = &mut node["properties"][part];
            if node.is_null() {
                *node = object(part);
            }
        }
        node["properties"][name] = property(key);
    }
    // `inbox` is either one table or an array of such tables.
    let inbox = &mut root["properties"]["inbox"];
    inbox["items"] = inbox.clone();
    inbox["type"] = json!(["object", "array"]);
    root
}

fn object(title: &str) -> Json {
    json!({ "title": title, "type": "object", "additionalProperties": false, "properties": {} })
}

fn property(key: &Key) -> Json {
    const DURATION: &str = r"^\s*([0-9]+(\.[0-9]+)?\s*[A-Za-zµ]+\s*)+$";
    const SIZE: &str = r"^\s*[0-9]+(\.[0-9]+)?\s*([kKmMgGtT][iI]?)?[bB]?\s*$";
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
        ValueKind::Factor => json!({ "type": "number", "minimum": 1 }),
        ValueKind::Choice(names) => json!({ "enum": names() }),
        ValueKind::TextList { min_len: 0, .. } => json!({ "type": "array", "items": { "type": "string" } }),
        ValueKind::TextList { min_len, .. } => {
            json!({ "type": "array", "minItems": min_len, "items": { "type": "string" } })
        }
        ValueKind::Handlers => json!({ "type": "array", "items": {
            "type": "object",
            "additionalProperties": false,
            "required": ["event_type", "apply"],
            "properties": {
                "event_type": { "type": "string", "pattern": r"^([^*]+\*?|\*)$" },
                "apply": { "enum": names::<Apply>() },
                "sql": { "type": "string" },
                "url": { "type": "string" },
                "secret_file": { "type": "string" },
            },
        } }),
    };
    property["default"] = json!(key.default.parse::<toml::Value>().expect("defaults are valid TOML"));
    let description = format!("{}\nMust be {}. On reload: {}.", key.doc, key.kind.describe(), key.class.as_str());
    property["description"] = description.into();
    property
}
