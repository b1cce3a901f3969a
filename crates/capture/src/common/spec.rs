//! The stored definition of a capture, and how an operator's options change it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::derived::{self, Inputs};
use super::plan::Image;
use super::secrets::rows::Evidence;
use super::secrets::settings::SettingColumns;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::suggestion::spelling::did_you_mean;

/// The options of `capture add`. An option that is left out keeps its value from the existing capture, or has its
/// default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CaptureOptions {
    pub table: String,
    /// Columns of the key; default: the primary key.
    pub key: Option<Vec<String>>,
    /// Aggregate type; default: the name of the table.
    pub aggregate_type: Option<String>,
    /// Default: [`Image::After`].
    pub image: Option<Image>,
    /// Columns that no event carries.
    pub exclude: Option<Vec<String>>,
    /// Also capture what the inbox applies; default: no.
    pub inbound: Option<bool>,
    /// Allow changing an existing capture.
    #[serde(default)]
    pub refresh: bool,
    // The options are stored in `CaptureSpec::declared`, which is also part of the text of an installed trigger. The
    // remaining options are omitted when unset, because an unchanged capture would otherwise differ from its triggers.
    /// Publish only these columns and the key. An empty list removes the restriction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub columns: Option<Vec<String>>,
    /// Publish these columns, which are withheld, excluded or not listed. Implies `refresh`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub include: Option<Vec<String>>,
    /// Let the daemon publish added columns and the new names of renamed ones; default: yes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follow: Option<bool>,
    /// Write no event for an UPDATE that changes no published column; default: no.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip_unchanged: Option<bool>,
    /// Let the triggers look columns up by name, so that a migration can rename a column and then drop it. Default:
    /// only in a PocketBase database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by_name: Option<bool>,
}

/// The *record* of a capture: its stored definition, in the `spec` column of `outboxd_captures`.
///
/// The default of each field is the behavior of the releases that did not have the field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaptureSpec {
    #[serde(rename = "type")]
    pub aggregate_type: String,
    /// The key columns. The list is empty until the table has been inspected, and an empty list means the primary key.
    pub key: Vec<String>,
    pub image: Image,
    #[serde(default)]
    pub(crate) exclude: Vec<String>,
    #[serde(default)]
    pub(crate) inbound: bool,
    /// All columns of the table when the triggers were created.
    pub columns: Vec<String>,
    /// Whether the key is the table's primary key. If so, the key changes when the table is rebuilt with another
    /// primary key.
    #[serde(default)]
    pub(crate) key_is_primary: bool,
    /// Whether the table has a primary key that was passed over, because every row had NULL in it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_unfilled_primary_key: bool,
    #[serde(default)]
    pub(crate) follow: bool,
    #[serde(default)]
    pub(crate) skip_unchanged: bool,
    #[serde(default)]
    pub(crate) by_name: bool,
    /// If the allow-list is set, events carry only these columns and the key.
    #[serde(rename = "only", default, skip_serializing_if = "Option::is_none")]
    pub(crate) allow_list: Option<Vec<String>>,
    /// Columns that may hold a secret and wait for the operator's decision.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub withheld: Vec<String>,
    /// The columns in which a secret value has been found. If such a column is not `withheld`, events omit only its
    /// secret values.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) secrets: BTreeMap<String, Evidence>,
    /// The columns that have held the names and the values of settings, if a migration has obscured which they are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) former_settings: Option<Box<SettingColumns>>,
    /// Excluded columns that no longer exist. They are excluded again if they come back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) retired: Vec<String>,
    /// Without `follow`: added columns that wait for `capture refresh`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) pending: Vec<String>,
    /// Without `follow`: renamed columns, and the names that events use for them until `capture refresh`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) labels: BTreeMap<String, String>,
    /// The names that renamed columns have had in events.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) former_names: BTreeMap<String, Vec<String>>,
    /// The inputs of the generated columns.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) generated: Inputs,
    /// Whether `capture add` has applied the rules for secrets. Earlier releases published every column whole, and
    /// their captures keep doing so, because a copy may need the values.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_screened: bool,
    /// The columns that `capture add --include` has named.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) included: Vec<String>,
    /// The options in the configuration that the record was made from. `None` if `capture add` made it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) declared: Option<Box<CaptureOptions>>,
    /// True for an external capture, including a read-only capture.
    #[serde(rename = "is_logged", default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_external: bool,
}

/// Returns the options of `capture add` that correspond to the stored record of `table`.
pub fn flags_of_record(table: &str, record: &str) -> Vec<String> {
    serde_json::from_str::<CaptureSpec>(record).map(|spec| spec.flags(table)).unwrap_or_default()
}

/// Finds a name as SQLite does, ignoring ASCII case, and returns its spelling in the list.
pub(crate) fn lookup<'a>(names: &'a [String], name: &str) -> Option<&'a String> {
    names.iter().find(|candidate| candidate.eq_ignore_ascii_case(name))
}

pub fn contains(names: &[String], name: &str) -> bool {
    lookup(names, name).is_some()
}

impl CaptureSpec {
    /// Returns the defaults for a table that is not captured yet.
    pub(crate) fn new(table: &str, columns: Vec<String>, by_name: bool) -> Self {
        Self { aggregate_type: table.into(), columns, follow: true, by_name, ..Self::default() }
    }

    /// Returns true if events may carry this column. A column that the record does not know is never published.
    pub(crate) fn publishes(&self, column: &str) -> bool {
        let is_hidden = [&self.exclude, &self.withheld, &self.pending].iter().any(|list| contains(list, column));
        let is_listed = self.allow_list.as_ref().is_none_or(|allow_list| contains(allow_list, column));
        contains(&self.key, column) || (contains(&self.columns, column) && is_listed && !is_hidden)
    }

    /// Returns the name of a column, and the other names that it has had in events.
    pub(crate) fn names_of(&self, column: &str) -> impl Iterator<Item = &String> + use<'_> {
        let former = self.former_names.get(column).into_iter().flatten();
        lookup(&self.columns, column).into_iter().chain(self.labels.get(column)).chain(former)
    }

    /// Returns whether the rules for secrets in rows apply, unless the options turn them off.
    pub(crate) fn has_rules_for_rows(&self) -> bool {
        self.declared.is_some() || self.is_screened
    }

    /// Returns whether the operator has asked for a column by its name. The column need not exist yet.
    pub(crate) fn is_chosen(&self, column: &str) -> bool {
        let is_in =
            |list: &Vec<String>| contains(list, column) || self.names_of(column).any(|name| contains(list, name));
        match &self.declared {
            Some(options) => [&options.include, &options.columns, &options.key].into_iter().flatten().any(is_in),
            None => is_in(&self.included) || self.is_screened && self.allow_list.as_ref().is_some_and(is_in),
        }
    }

    /// Updates `included` for the options of `capture add`.
    pub(crate) fn remember_choices(&mut self, options: &CaptureOptions) {
        let excluded = options.exclude.iter().flatten();
        let revoked = Vec::from_iter(excluded.flat_map(|column| self.names_of(column)).cloned());
        self.included.retain(|name| !contains(&revoked, name));
        for name in options.include.iter().flatten() {
            let Some(column) = lookup(&self.columns, name) else { continue };
            let has_effect = self.is_screened || self.generated.contains_key(column);
            if has_effect && !contains(&self.included, column) {
                self.included.push(column.clone());
            }
        }
    }

    /// Returns whether the operator excludes columns. Any new column may then be a copy of an excluded column.
    pub(crate) fn has_exclusions(&self) -> bool {
        let declared = self.declared.as_ref().and_then(|options| options.exclude.as_ref());
        !self.exclude.is_empty() || declared.is_some_and(|names| !names.is_empty())
    }

    /// Withholds the generated columns that are computed from an excluded or withheld column, and returns them.
    pub(crate) fn withhold_generated(&mut self) -> Vec<String> {
        if self.allow_list.is_some() || self.generated.is_empty() {
            return Vec::new();
        }
        let mut hidden = [&self.exclude[..], &self.withheld].concat();
        hidden.retain(|column| !self.publishes(column));
        let is_exempt = |column: &str| contains(&self.key, column) || self.is_chosen(column);
        let computed = derived::computed_from(&self.generated, &hidden, is_exempt);
        self.pending.retain(|column| !computed.contains(column));
        for column in &computed {
            self.withhold(column);
        }
        computed
    }

    /// Adds a column to `withheld`, and keeps that list in the order of the table.
    pub(crate) fn withhold(&mut self, column: &str) {
        let is_withheld = |name: &&String| *name == column || self.withheld.contains(name);
        self.withheld = self.columns.iter().filter(is_withheld).cloned().collect();
        if let Some(label) = self.labels.remove(column) {
            self.former_names.entry(column.into()).or_default().push(label);
        }
    }

    /// Returns the published columns in which single values have been omitted from events as secrets.
    pub(crate) fn partly_withheld(&self) -> impl Iterator<Item = &String> {
        self.secrets.keys().filter(|column| self.publishes(column))
    }

    /// Returns the name of the rowid, if the rowid is the key and no column is an alias of the rowid.
    pub fn rowid_key(&self) -> Option<&String> {
        self.key.first().filter(|name| self.is_external && !contains(&self.columns, name))
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a spec has only strings as keys")
    }

    /// Returns the flags of `capture add` that produce the same events for `table` in another file.
    pub fn flags(&self, table: &str) -> Vec<String> {
        let hidden = [&self.exclude[..], &self.withheld].concat();
        let is_included =
            |column: &&String| self.allow_list.is_none() && self.publishes(column) && self.is_chosen(column);
        let included = Vec::from_iter(self.columns.iter().filter(is_included).map(String::as_str));
        let image = match self.image {
            Image::After => None,
            Image::Both => Some("both".to_owned()),
            Image::Key => Some("key".to_owned()),
        };
        let values = [
            ("--type", (self.aggregate_type != table).then(|| self.aggregate_type.clone())),
            ("--key", (!self.key_is_primary).then(|| self.key.join(","))),
            ("--image", image),
            ("--exclude", (!hidden.is_empty()).then(|| hidden.join(","))),
            ("--include", (!included.is_empty()).then(|| included.join(","))),
            ("--columns", self.allow_list.as_ref().map(|allow_list| allow_list.join(","))),
        ];
        let switches =
            [("--skip-unchanged", self.skip_unchanged), ("--no-follow", !self.follow), ("--inbound", self.inbound)];
        let values = values.into_iter().filter_map(|(flag, value)| Some([flag.to_owned(), value?])).flatten();
        values.chain(switches.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned())).collect()
    }

    /// Applies an operator's options. `self.columns` must be the table's current columns.
    pub(crate) fn with_options(mut self, options: &CaptureOptions) -> Result<Self> {
        self.aggregate_type = options.aggregate_type.clone().unwrap_or(self.aggregate_type);
        let name = &self.aggregate_type;
        if name.is_empty() || name.len() > 200 || name.chars().any(char::is_control) {
            return Err(StoreError::UnsupportedTable(
                "the type is not valid: an aggregate type has 1 to 200 bytes and no control characters; choose another \
                 type with --type"
                    .into(),
            ));
        }
        self.key = options.key.clone().unwrap_or(self.key);
        self.image = options.image.unwrap_or(self.image);
        self.inbound = options.inbound.unwrap_or(self.inbound);
        self.follow = options.follow.unwrap_or(self.follow);
        self.skip_unchanged = options.skip_unchanged.unwrap_or(self.skip_unchanged);
        self.by_name = options.by_name.unwrap_or(self.by_name);
        if let Some(names) = &options.exclude {
            self.exclude = self.resolve(&options.table, names, &self.retired, "to leave out")?;
            self.withheld.retain(|column| !contains(names, column));
        }
        if let Some(names) = &options.columns {
            let former = self.allow_list.take().unwrap_or_default();
            if !names.is_empty() {
                let mut allow_list = self.resolve(&options.table, names, &former, "for --columns")?;
                allow_list
                    .extend(former.into_iter().filter(|name| contains(names, name) && !contains(&self.columns, name)));
                self.allow_list = Some(allow_list);
                self.withheld.retain(|column| !contains(names, column));
            }
        }
        for column in self.resolve(&options.table, options.include.as_deref().unwrap_or_default(), &[], "to include")? {
            self.exclude.retain(|name| *name != column);
            self.withheld.retain(|name| *name != column);
            if let Some(allow_list) = self.allow_list.as_mut().filter(|allow_list| !allow_list.contains(&column)) {
                allow_list.push(column);
            }
        }
        let excluded = options.exclude.as_deref().unwrap_or_default();
        if let Some(name) =
            options.columns.iter().chain(&options.include).flatten().find(|name| contains(excluded, name))
        {
            return Err(StoreError::UnsupportedTable(format!(
                "{name} is both excluded and included; name it in one option only"
            )));
        }
        self.withhold_generated();
        Ok(self)
    }

    /// Returns the named columns in the order and spelling of the table. Names in `dropped` are accepted and skipped,
    /// so that a deployment can repeat its command after a migration.
    fn resolve(&self, table: &str, names: &[String], dropped: &[String], purpose: &str) -> Result<Vec<String>> {
        if let Some(name) = names.iter().find(|name| !contains(&self.columns, name) && !contains(dropped, name)) {
            let columns = self.columns.join(", ");
            let similar = did_you_mean(name, &self.columns);
            return Err(StoreError::UnsupportedTable(format!(
                "{table} has no column {name} {purpose}; it has {columns}{similar}"
            )));
        }
        Ok(self.columns.iter().filter(|column| contains(names, column)).cloned().collect())
    }

    /// Returns true if both records produce the same events from the same table, both as the table is and after a
    /// migration.
    pub(crate) fn has_same_options(&self, other: &Self) -> bool {
        self.has_same_events(other)
            && (self.follow, self.by_name, self.allow_list.is_some())
                == (other.follow, other.by_name, other.allow_list.is_some())
            && (&self.exclude, &self.withheld, &self.included) == (&other.exclude, &other.withheld, &other.included)
    }

    /// Returns true if both records produce the same events from the table's current columns.
    fn has_same_events(&self, other: &Self) -> bool {
        let options = |spec: &Self| (spec.aggregate_type.clone(), spec.key.clone(), spec.image, spec.inbound);
        let is_same = |column: &String| self.publishes(column) == other.publishes(column);
        options(self) == options(other)
            && self.skip_unchanged == other.skip_unchanged
            && (self.image == Image::Key || self.columns.iter().all(is_same))
    }
}
