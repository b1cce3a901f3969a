//! Compares two configurations and determines what a reload must do.

use serde::{Deserialize, Serialize};

use crate::config::keys::{Config, KEYS, Key, ReloadClass};
use crate::config::load::LoadedConfig;
use crate::config::value::Value;

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The dotted path, such as `relay.batch`. `inbox[1].batch` belongs to the second `[[inbox]]` table.
    pub key: String,
    /// The old value as TOML, masked if the key is secret. `new` has the same format.
    pub old: String,
    pub new: String,
    pub class: ReloadClass,
}

impl std::fmt::Display for KeyChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {} -> {}", self.key, self.old, self.new)
    }
}

/// The changes that a reload would apply, in file order.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ReloadPlan {
    pub changed: Vec<KeyChange>,
    /// An error message for each credentials or certificate file that cannot be read.
    pub unreadable: Vec<String>,
}

impl ReloadPlan {
    pub fn is_empty(&self) -> bool {
        self.changed.is_empty()
    }

    /// Returns whether a change in one of `tables`, given as prefixes such as `nats.`, requires a new connection.
    pub fn needs_reconnect(&self, tables: &[&str]) -> bool {
        let mut changes = self.changed.iter().filter(|change| change.class == ReloadClass::Reconnect);
        changes.any(|change| tables.iter().any(|table| change.key.starts_with(table)))
    }

    /// Returns whether `key` changed. A prefix that ends in a dot, such as `nats.`, matches the whole table.
    pub fn affects(&self, key: &str) -> bool {
        self.changed.iter().any(|change| change.key == key || (key.ends_with('.') && change.key.starts_with(key)))
    }

    /// Returns why the reload must be rejected, or `None` if it can be applied. The reason names every key that
    /// requires a restart and every unreadable file.
    pub fn rejection_reason(&self) -> Option<String> {
        let restart: Vec<String> = self
            .changed
            .iter()
            .filter(|change| change.class == ReloadClass::Restart)
            .map(KeyChange::to_string)
            .collect();
        let mut reasons = Vec::new();
        if !restart.is_empty() {
            reasons.push(format!("a restart is required to change {}", restart.join("; ")));
        }
        reasons.extend(self.unreadable.iter().cloned());
        (!reasons.is_empty()).then(|| format!("nothing was changed: {}", reasons.join("; ")))
    }
}

/// Compares the running configuration with a new one, including the contents of the files named in `[nats]`. A new
/// password at the same path counts as a change.
pub fn plan(running: &LoadedConfig, next: &LoadedConfig) -> ReloadPlan {
    let mut plan = diff(&running.config, &next.config);
    for stamp in &next.fingerprints {
        let before = running.fingerprints.iter().find(|old| old.key == stamp.key && old.path == stamp.path);
        match &stamp.hash {
            Err(reason) => {
                plan.unreadable.push(format!("{}: cannot read {}: {reason}", stamp.key, stamp.path.display()))
            }
            Ok(content) if before.is_some_and(|old| old.hash.as_ref() != Ok(content)) => {
                let (old, new) = ("(old content)".to_owned(), "(new content)".to_owned());
                plan.changed.push(KeyChange { key: stamp.key.to_owned(), old, new, class: ReloadClass::Reconnect });
            }
            Ok(_) => {}
        }
    }
    plan
}

/// Compares the values of two configurations.
pub fn diff(running: &Config, next: &Config) -> ReloadPlan {
    let pairs = entries(running).into_iter().zip(entries(next)).filter(|(old, new)| old.value != new.value);
    let mut changed: Vec<KeyChange> = pairs
        .map(|(old, new)| KeyChange { old: old.text(), new: new.text(), class: old.key.class, key: old.name })
        .collect();
    let (old, new) = (running.inboxes().count(), next.inboxes().count());
    if old != new {
        let tables = |n: usize| format!("{n} {}", if n == 1 { "table" } else { "tables" });
        changed.push(KeyChange {
            key: "inbox".into(),
            old: tables(old),
            new: tables(new),
            class: ReloadClass::Restart,
        });
    }
    ReloadPlan { changed, unreadable: Vec::new() }
}

/// A key and its value in one configuration.
pub(super) struct KeyEntry {
    /// The dotted path. `inbox[1].batch` belongs to the second `[[inbox]]` table.
    pub(super) name: String,
    pub(super) key: &'static Key,
    /// The index of the key's `[[inbox]]` table, or 0 for keys in other tables.
    pub(super) inbox_index: usize,
    pub(super) value: Value,
}

impl KeyEntry {
    /// Returns the value as TOML, masked if it is secret and not empty.
    pub(super) fn text(&self) -> String {
        let is_empty = matches!(&self.value, Value::Text(text) if text.is_empty());
        if self.key.secret && !is_empty { "\"***\"".into() } else { self.value.to_string() }
    }
}

/// Returns all keys in file order, followed by the keys of each `[[inbox]]` table after the first.
pub(super) fn entries(config: &Config) -> Vec<KeyEntry> {
    let mut entries = Vec::with_capacity(KEYS.len());
    for (inbox_index, mut config) in config.per_inbox().enumerate() {
        for key in KEYS.iter().filter(|key| inbox_index == 0 || key.path.starts_with("inbox.")) {
            let name = match inbox_index {
                0 => key.path.to_owned(),
                _ => key.path.replacen("inbox", &format!("inbox[{inbox_index}]"), 1),
            };
            entries.push(KeyEntry { name, key, inbox_index, value: (key.field)(&mut config).value() });
        }
    }
    entries
}
