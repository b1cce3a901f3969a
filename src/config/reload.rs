//! Compares two configurations and determines what a reload must do.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

use crate::config::keys::{Attribute, Config, Handler, ReloadClass};
use crate::config::load::LoadedConfig;
use crate::config::tables::{KeyEntry, REPEATED_TABLES, RepeatedTable, WEBHOOK, entries};
use crate::config::value::{Value, quoted};

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    /// The dotted path, such as `relay.batch`. `inbox[1].batch` belongs to the second `[[inbox]]` table, and
    /// `webhook[billing].timeout` to the webhook named `billing`. If it was added or removed, the key is
    /// `webhook[billing]`.
    pub key: String,
    /// The old value as TOML, with secrets masked. `new` has the same format.
    pub old: String,
    pub new: String,
    pub class: ReloadClass,
    /// For a list of handlers, which of them differ. Text output has this in place of the two values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<String>,
}

impl KeyChange {
    fn new(key: impl Into<String>, old: impl Into<String>, new: impl Into<String>, class: ReloadClass) -> Self {
        Self { key: key.into(), old: old.into(), new: new.into(), class, summary: None }
    }

    /// Creates a change whose values are not shown.
    fn of_content(key: String, class: ReloadClass) -> Self {
        Self::new(key, "(old content)", "(new content)", class)
    }

    fn between(old: &KeyEntry, new: &KeyEntry) -> Self {
        let summary = match (&old.value, &new.value) {
            (Value::Handlers(old), Value::Handlers(new)) => Some(summarize_handlers(old, new)),
            _ => None,
        };
        Self { summary, ..Self::new(&new.name, old.text(), new.text(), new.key.class) }
    }
}

impl std::fmt::Display for KeyChange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.summary {
            Some(summary) => write!(f, "{}: {summary}", self.key),
            None => write!(f, "{}: {} -> {}", self.key, self.old, self.new),
        }
    }
}

/// Names the handlers that were added, changed or removed, by their event types.
fn summarize_handlers(old: &[Handler], new: &[Handler]) -> String {
    let has_type = |list: &[Handler], handler: &Handler| list.iter().any(|one| one.event_type == handler.event_type);
    let differing = new.iter().filter(|handler| !old.contains(handler));
    let differing = differing.map(|handler| (if has_type(old, handler) { "changed" } else { "added" }, handler));
    let removed = old.iter().filter(|handler| !has_type(new, handler)).map(|handler| ("removed", handler));
    let describe = |(change, handler): (&str, &Handler)| format!("{change} {}", quoted(&handler.event_type));
    let parts = Vec::from_iter(differing.chain(removed).map(describe));
    match parts.is_empty() {
        true if new.len() < old.len() => "removed a handler with a repeated event_type".into(),
        true => "reordered".into(),
        false => parts.join(", "),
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

    /// Returns whether this webhook was added or removed, or one of its keys or files has changed.
    pub fn affects_webhook(&self, name: &str) -> bool {
        let table = format!("{}[{name}]", WEBHOOK.name);
        self.changed.iter().any(|change| change.key.starts_with(&table))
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

/// Compares the running configuration with a new one, including the contents of the files of NATS and the webhooks. A
/// new password at the same path counts as a change.
pub fn plan(running: &LoadedConfig, next: &LoadedConfig) -> ReloadPlan {
    let mut plan = diff(&running.config, &next.config);
    for stamp in &next.fingerprints {
        let before = running.fingerprints.iter().find(|old| old.key == stamp.key && old.path == stamp.path);
        if let Some(error) = stamp.error() {
            plan.unreadable.push(error);
        } else if before.is_some_and(|old| old.hash != stamp.hash) {
            plan.changed.push(KeyChange::of_content(stamp.key.clone(), stamp.class));
        }
    }
    plan
}

/// Compares the values of two configurations.
pub fn diff(running: &Config, next: &Config) -> ReloadPlan {
    let before: HashMap<_, _> = entries(running).into_iter().map(|entry| (entry.name.clone(), entry)).collect();
    let changed_keys = entries(next).into_iter().filter_map(|new| {
        let old = before.get(&new.name).filter(|old| old.value != new.value)?;
        Some(match new.key.attribute {
            Attribute::Unlogged => KeyChange::of_content(new.name, new.key.class),
            _ => KeyChange::between(old, &new),
        })
    });
    let changed_tables = REPEATED_TABLES.into_iter().flat_map(|table| added_and_removed(table, running, next));
    ReloadPlan { changed: changed_keys.chain(changed_tables).collect(), unreadable: Vec::new() }
}

/// Returns the changes for the tables that only one of the configurations has.
fn added_and_removed(table: &RepeatedTable, running: &Config, next: &Config) -> Vec<KeyChange> {
    let before = table.display_names(running);
    let after = table.display_names(next);
    if table.label.is_some() {
        let removed = before.iter().filter(|name| !after.contains(name));
        let added = after.iter().filter(|name| !before.contains(name));
        let removed = removed.map(|name| KeyChange::new(name, "(configured)", "(absent)", ReloadClass::Hot));
        return removed
            .chain(added.map(|name| KeyChange::new(name, "(absent)", "(configured)", ReloadClass::Hot)))
            .collect();
    }
    let tables = |n: usize| format!("{n} {}", if n == 1 { "table" } else { "tables" });
    let old = tables(before.len());
    let new = tables(after.len());
    if old == new { Vec::new() } else { vec![KeyChange::new(table.name, old, new, ReloadClass::Restart)] }
}
