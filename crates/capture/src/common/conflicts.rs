//! SQL that finds the rows which conflict with `NEW` under a unique constraint, and which OR REPLACE would remove.

use super::plan::{TriggerPlan, column};
use super::row_json::with_placeholders;
use super::sqlite_limits::chain;
use outboxd_store::sqlite::sql_text::quote;

/// A unique constraint of the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum UniqueConstraint {
    /// Columns with their collations.
    Columns(Vec<(String, String)>),
    /// The rowid, by a name that no column has.
    Rowid(&'static str),
    /// An expression index or a partial index. Column references are unqualified, and `columns` lists the columns used.
    Expression { terms: Vec<String>, filter: Option<String>, columns: Vec<String> },
}

impl UniqueConstraint {
    pub(crate) fn columns(&self) -> Vec<&String> {
        match self {
            Self::Columns(columns) => columns.iter().map(|(name, _)| name).collect(),
            Self::Rowid(_) => Vec::new(),
            Self::Expression { columns, .. } => columns.iter().collect(),
        }
    }

    /// Returns a condition that is true if the stored row `x` conflicts with `NEW` under this constraint.
    fn conflict(&self) -> String {
        self.conflict_of(&|name| column("x", name), &|name| column("NEW", name))
    }

    /// Like [`Self::conflict`]. `stored` and `new` return the SQL for a column of the stored row and of the new row.
    pub(crate) fn conflict_of(&self, stored: &dyn Fn(&String) -> String, new: &dyn Fn(&String) -> String) -> String {
        match self {
            Self::Columns(columns) => {
                let equal = |(name, collation): &(String, String)| {
                    format!("{} = {} COLLATE {}", stored(name), new(name), quote(collation))
                };
                chain(&Vec::from_iter(columns.iter().map(equal)), "AND")
            }
            Self::Rowid(name) => format!("x.{name} = NEW.{name}"),
            Self::Expression { terms, filter, columns } => {
                // To evaluate an expression for NEW, the query selects the expression from a copy of that row. The
                // expression then needs no rewriting.
                let row: Vec<String> = columns.iter().map(|c| format!("{} AS {}", new(c), quote(c))).collect();
                let from = if row.is_empty() { String::new() } else { format!(" FROM (SELECT {})", row.join(", ")) };
                let terms = terms.iter().map(|term| format!("({term}) = (SELECT {term}{from})"));
                let filter = filter.iter().map(|filter| format!("({filter}) AND (SELECT {filter}{from})"));
                chain(&Vec::from_iter(terms.chain(filter)), "AND")
            }
        }
    }
}

impl TriggerPlan {
    /// Returns a query for the keys of the rows that conflict under `uniques`, as `k1`, `k2` and so on. It may also
    /// yield a row of NULLs.
    pub(crate) fn conflicting_keys(&self, uniques: &[UniqueConstraint]) -> String {
        let table = quote(&self.table);
        let query = |unique: &UniqueConstraint| {
            let source = format!("FROM {table} AS x WHERE {}", unique.conflict());
            let droppable = self.droppable(unique.columns());
            let select = |(i, value): (usize, String)| {
                if droppable.is_empty() {
                    return format!("{value} COLLATE BINARY AS k{i}");
                }
                let value = with_placeholders(format!("(SELECT {value} {source})"), "x", &droppable, "NULL");
                format!("{} COLLATE BINARY AS k{i}", with_placeholders(value, "NEW", &droppable, "NULL"))
            };
            let key = (1..).zip(self.key_of("x")).map(select).collect::<Vec<_>>().join(", ");
            if droppable.is_empty() { format!("SELECT {key} {source}") } else { format!("SELECT {key}") }
        };
        uniques.iter().map(query).collect::<Vec<_>>().join(" UNION ")
    }

    /// Returns the columns that an UPDATE must change to cause a conflict or to change the key, apart from the rowid.
    pub(crate) fn unique_columns(&self) -> Vec<&String> {
        let mut columns: Vec<&String> =
            self.uniques.iter().flat_map(UniqueConstraint::columns).chain(self.key_columns()).collect();
        columns.extend(&self.generator_inputs);
        columns.sort();
        columns.dedup();
        columns
    }

    /// Returns a subquery that is true if an UPDATE changes the rowid or one of the [`Self::unique_columns`]. The
    /// caller adds the placeholders for the columns that can be dropped.
    pub(crate) fn unique_column_change(&self) -> String {
        let columns = self.unique_columns();
        let changed =
            columns.iter().map(|c| format!("{} IS NOT {} COLLATE BINARY", column("OLD", c), column("NEW", c)));
        let rowid = self.uniques.iter().filter_map(|unique| match unique {
            UniqueConstraint::Rowid(name) => Some(format!("OLD.{name} IS NOT NEW.{name}")),
            _ => None,
        });
        format!("(SELECT {})", chain(&Vec::from_iter(changed.chain(rowid)), "OR"))
    }

    /// Returns [`Self::unique_column_change`] with the placeholders of an inline capture.
    pub(crate) fn changes_a_unique_column(&self) -> String {
        let droppable = self.droppable(self.unique_columns());
        let condition = with_placeholders(self.unique_column_change(), "OLD", &droppable, "NULL");
        with_placeholders(condition, "NEW", &droppable, "NULL")
    }
}
