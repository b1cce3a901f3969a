//! Tables that a file may repeat, and the list of all keys of one configuration.
//!
//! A key of a repeated table, or of a table nested in one, has a value per table. It is addressed by its [`Key`] and
//! the index of the table. Every other key has the index 0.

use crate::config::keys::{CaptureQuery, CaptureTable, Config, Inbox, KEYS, Key, Webhook};
use crate::config::value::Value;

/// The maximum number of `[[webhook]]` tables.
pub const MAX_WEBHOOKS: usize = 256;

/// A table that is written once as `[name]`, or any number of times as `[[name]]`.
pub struct RepeatedTable {
    pub name: &'static str,
    /// The maximum number of tables.
    pub max: usize,
    pub(super) len: fn(&Config) -> usize,
    /// Appends a table that has the default values.
    pub(super) push: fn(&mut Config),
    /// Returns the name that identifies a table across reloads. Without one, tables are identified by their position,
    /// and changing their number requires a restart.
    pub(super) label: Option<fn(&Config, usize) -> &str>,
}

/// There is always at least one inbox, which is disabled by default.
pub(crate) const INBOX: RepeatedTable = RepeatedTable {
    name: "inbox",
    max: usize::MAX,
    len: |config| config.inboxes().count(),
    push: |config| config.more_inboxes.push(Inbox::default()),
    label: None,
};

pub const WEBHOOK: RepeatedTable = RepeatedTable {
    name: "webhook",
    max: MAX_WEBHOOKS,
    len: |config| config.webhooks.len(),
    push: |config| config.webhooks.push(Webhook::default()),
    label: Some(|config, index| &config.webhooks[index].name),
};

pub(crate) const CAPTURE_TABLE: RepeatedTable = RepeatedTable {
    name: "capture.table",
    max: 4_096,
    len: |config| config.capture.table.len(),
    push: |config| config.capture.table.push(CaptureTable::default()),
    label: Some(|config, index| &config.capture.table[index].name),
};

pub(crate) const CAPTURE_QUERY: RepeatedTable = RepeatedTable {
    name: "capture.query",
    max: 64,
    len: |config| config.capture.query.len(),
    push: |config| config.capture.query.push(CaptureQuery::default()),
    label: Some(|config, index| &config.capture.query[index].r#type),
};

pub(crate) const REPEATED_TABLES: [&RepeatedTable; 4] = [&INBOX, &WEBHOOK, &CAPTURE_TABLE, &CAPTURE_QUERY];

pub(super) fn inbox(config: &mut Config, index: usize) -> &mut Inbox {
    match index {
        0 => &mut config.inbox,
        _ => &mut config.more_inboxes[index - 1],
    }
}

pub(super) fn webhook(config: &mut Config, index: usize) -> &mut Webhook {
    &mut config.webhooks[index]
}

impl RepeatedTable {
    /// Returns the repeated table that a dotted path names or lies in.
    pub(crate) fn of(path: &str) -> Option<&'static Self> {
        let is_inside = |rest: &str| rest.is_empty() || rest.starts_with('.');
        REPEATED_TABLES.into_iter().find(|table| path.strip_prefix(table.name).is_some_and(is_inside))
    }

    /// Returns whether the default configuration has no such table.
    pub(crate) fn is_optional(&self) -> bool {
        (self.len)(&Config::default()) == 0
    }

    /// Returns how output refers to each of the tables, such as `inbox`, `inbox[1]` or `webhook[billing]`.
    pub(super) fn display_names(&self, config: &Config) -> Vec<String> {
        let name = |index| match self.label {
            Some(label) => format!("{}[{}]", self.name, label(config, index)),
            None if index == 0 => self.name.to_owned(),
            None => format!("{}[{index}]", self.name),
        };
        (0..(self.len)(config)).map(name).collect()
    }
}

/// Returns the key that a plain value sets if it is written in place of a table: `max_rate = 10` is short for
/// `max_rate = { events = 10 }`.
pub(super) fn shorthand(table: &str) -> Option<&'static Key> {
    table.ends_with(".max_rate").then(|| crate::config::keys::find(&format!("{table}.events")))?
}

/// A key and its value in one configuration.
pub(super) struct KeyEntry {
    /// The dotted path with the table's display name, such as `relay.batch` or `webhook[billing].timeout`.
    pub(super) name: String,
    pub(super) key: &'static Key,
    pub(super) index: usize,
    pub(super) value: Value,
}

impl KeyEntry {
    /// Returns the value as TOML, without its secrets.
    pub(super) fn text(&self) -> String {
        self.key.masked(&self.value)
    }
}

/// Returns all keys in file order.
pub(super) fn entries(config: &Config) -> Vec<KeyEntry> {
    let mut config = config.clone();
    let mut entries = Vec::with_capacity(KEYS.len());
    let table_name = |key: &Key| RepeatedTable::of(key.path).map_or("", |table| table.name);
    for keys in KEYS.chunk_by(|one, next| table_name(one) == table_name(next)) {
        let names = RepeatedTable::of(keys[0].path).map_or(vec![String::new()], |table| table.display_names(&config));
        for (index, display_name) in names.iter().enumerate() {
            entries.extend(keys.iter().map(|key| KeyEntry {
                name: format!("{display_name}{}", &key.path[table_name(key).len()..]),
                key,
                index,
                value: (key.field)(&mut config, index).value(),
            }));
        }
    }
    entries
}
