//! Compares the definition of a copy's table with the one that its source would give it now.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use crate::handler::registry::KnownColumns;
use outboxd_store::sqlite::affinity::Affinity;
use outboxd_store::sqlite::definition::{ColumnDefinition, IndexDefinition, TableDefinition};
use outboxd_store::sqlite::sql_text::{mentions, normalize};

/// A difference between a copy's table and its source's.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum SchemaDifference {
    MissingColumn {
        column: String,
    },
    /// The source has lost one column and gained another.
    PossibleRename {
        from: String,
        to: String,
    },
    /// No source publishes the column any more.
    FormerColumn {
        column: String,
    },
    /// No source is known to have published it, or another one still does.
    OwnColumn {
        column: String,
    },
    /// With `keeps_values`, the copy's column has no type and so stores every value as it is.
    Type {
        column: String,
        source: String,
        copy: String,
        keeps_values: bool,
    },
    Key {
        columns: Vec<String>,
    },
    ExtraUnique {
        terms: String,
    },
    MissingUnique {
        terms: String,
    },
    /// The table copies this source, and leaves out the events of the given one.
    OtherSource {
        source: String,
    },
}

impl SchemaDifference {
    /// Returns whether it keeps the copy from becoming equal, even after a resync.
    pub fn prevents_equality(&self) -> bool {
        matches!(
            self,
            Self::Type { keeps_values: false, .. }
                | Self::Key { .. }
                | Self::ExtraUnique { .. }
                | Self::OtherSource { .. }
        )
    }

    /// Returns whether bringing the table in line takes a new table.
    pub fn needs_rebuild(&self) -> bool {
        !matches!(
            self,
            Self::MissingColumn { .. }
                | Self::PossibleRename { .. }
                | Self::OwnColumn { .. }
                | Self::OtherSource { .. }
        )
    }
}

impl fmt::Display for SchemaDifference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let or_untyped = |declared: &str| if declared.is_empty() { "untyped".to_owned() } else { declared.to_owned() };
        match self {
            Self::MissingColumn { column } => write!(f, "the copy lacks the column {column}"),
            Self::PossibleRename { from, to } => {
                write!(f, "the column {from} may have been renamed to {to}; older rows have no value for {to}")
            }
            Self::FormerColumn { column } => write!(f, "the source no longer publishes the column {column}"),
            Self::OwnColumn { column } => write!(f, "the column {column} is only in the copy"),
            Self::Type { column, source, copy, .. } => {
                write!(
                    f,
                    "the column {column} is {} in the source and {} in the copy",
                    or_untyped(source),
                    or_untyped(copy)
                )
            }
            Self::Key { columns } => write!(f, "the copy has no unique key on ({})", columns.join(", ")),
            Self::ExtraUnique { terms } => write!(f, "only the copy has a unique index on {terms}"),
            Self::MissingUnique { terms } => write!(f, "the copy lacks the unique index on {terms}"),
            Self::OtherSource { source } => {
                write!(f, "the table is a copy of the source {source}, and leaves out the events of this database")
            }
        }
    }
}

/// Returns what the index covers, in a form that is equal for indexes that admit the same rows.
pub(super) fn signature(index: &IndexDefinition) -> String {
    let Some(columns) = &index.columns else {
        return format!("({}", normalize(index.terms.as_deref().unwrap_or_default())).to_lowercase();
    };
    let term = |(name, collation): &(String, String)| match collation.eq_ignore_ascii_case("BINARY") {
        true => name.to_ascii_lowercase(),
        false => format!("{name} collate {collation}").to_ascii_lowercase(),
    };
    format!("({})", Vec::from_iter(BTreeSet::from_iter(columns.iter().map(term))).join(", "))
}

/// Returns whether a column is part of the index.
pub(super) fn uses(index: &IndexDefinition, column: &str) -> bool {
    index.columns.iter().flatten().any(|(name, _)| name.eq_ignore_ascii_case(column))
        || index.terms.as_ref().is_some_and(|terms| mentions(terms, column))
}

/// Returns how `existing` differs from `wanted`, whose first index is the key.
pub(super) fn find(
    wanted: &TableDefinition,
    existing: &TableDefinition,
    known: &KnownColumns,
) -> Vec<SchemaDifference> {
    let only_in = |one: &TableDefinition, other: &TableDefinition| {
        Vec::from_iter(one.columns.iter().map(|column| column.name.clone()).filter(|name| other.column(name).is_none()))
    };
    let missing = only_in(wanted, existing);
    let extra = only_in(existing, wanted);
    let vanished = extra.iter().filter(|name| known.may_have_vanished(name));
    let rename =
        |(from, to): (&String, &String)| SchemaDifference::PossibleRename { from: from.clone(), to: to.clone() };
    let mut found = Vec::from_iter(vanished.zip(&missing).map(rename));
    found.extend(missing.into_iter().map(|column| SchemaDifference::MissingColumn { column }));
    found.extend(extra.iter().cloned().map(|column| match known.is_former(&column) {
        true => SchemaDifference::FormerColumn { column },
        false => SchemaDifference::OwnColumn { column },
    }));
    for column in &wanted.columns {
        found.extend(existing.column(&column.name).and_then(|own| compare_types((wanted, column), (existing, own))));
    }
    let is_own = |index: &IndexDefinition| extra.iter().any(|name| !known.is_former(name) && uses(index, name));
    found.extend(compare_uniques(wanted, existing, is_own));
    found
}

fn compare_types(
    (wanted, column): (&TableDefinition, &ColumnDefinition),
    (existing, own): (&TableDefinition, &ColumnDefinition),
) -> Option<SchemaDifference> {
    let affinity = Affinity::of(&own.declared, existing.is_strict);
    let expression = |column: &ColumnDefinition| column.expression.as_deref().map(normalize);
    // An ordinary column can take the values of a generated one from the events.
    let has_expression = own.expression.is_none() || expression(own) == expression(column);
    let describe = |column: &ColumnDefinition| {
        let generated = column.expression.as_ref().map(|expression| format!(" AS {expression}"));
        format!("{}{}", column.declared, generated.unwrap_or_default()).trim_start().to_owned()
    };
    (affinity != Affinity::of(&column.declared, wanted.is_strict) || !has_expression).then(|| SchemaDifference::Type {
        column: column.name.clone(),
        source: describe(column),
        copy: describe(own),
        keeps_values: affinity == Affinity::None && has_expression,
    })
}

fn compare_uniques(
    wanted: &TableDefinition,
    existing: &TableDefinition,
    is_own: impl Fn(&IndexDefinition) -> bool,
) -> Vec<SchemaDifference> {
    let Some((key, others)) = wanted.indexes.split_first() else { return Vec::new() };
    let signatures = |indexes: &mut dyn Iterator<Item = &IndexDefinition>| {
        BTreeSet::from_iter(indexes.filter(|index| index.is_unique).map(signature))
    };
    let present = signatures(&mut existing.indexes.iter().filter(|index| !is_own(index)));
    let all = signatures(&mut wanted.indexes.iter());
    let needed = signatures(&mut others.iter());
    let is_in_key = |columns: &Vec<(String, String)>| columns.iter().all(|(name, _)| uses(key, name));
    let has_key = existing.indexes.iter().any(|index| index.is_unique && index.columns.as_ref().is_some_and(is_in_key));
    let columns = key.columns.iter().flatten().map(|(name, _)| name.clone()).collect();
    let extra = present.difference(&all).cloned().map(|terms| SchemaDifference::ExtraUnique { terms });
    let missing = needed.difference(&present).cloned().map(|terms| SchemaDifference::MissingUnique { terms });
    let mut differences = Vec::new();
    if !has_key {
        differences.push(SchemaDifference::Key { columns });
    }
    differences.extend(extra);
    differences.extend(missing);
    differences
}
