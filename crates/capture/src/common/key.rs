//! Finds the key of a table, and checks that the key can identify each row. Pure.

use super::conflicts::UniqueConstraint;
use super::plan::KeyColumn;
use super::spec::contains;
use super::table::refused;
use outboxd_store::sqlite::affinity::Affinity;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::table_info::{ColumnInfo, TableInfo};
use outboxd_store::suggestion::spelling::did_you_mean;

/// The number of key columns in `outboxd_capture_rows`, which limits the key of an inline capture.
const KEY_MAX: usize = 8;

/// The parts of a table's definition from which its key is chosen.
pub(super) struct KeyFinder<'a> {
    pub(crate) info: &'a TableInfo,
    pub(crate) columns: &'a [ColumnInfo],
    pub(crate) uniques: &'a [UniqueConstraint],
    /// The table has an `INTEGER PRIMARY KEY`.
    pub(super) has_rowid_alias: bool,
}

impl KeyFinder<'_> {
    /// Returns the `requested` key, or the table's default key if `requested` is empty.
    ///
    /// Only an external capture may have the rowid as its key.
    pub(crate) fn key(&self, requested: &[String], is_external: bool) -> Result<Vec<KeyColumn>> {
        let allows_rowid_key = is_external && !self.info.is_without_rowid;
        let rowid = if allows_rowid_key { rowid_name(self.columns) } else { None };
        if let (Some(rowid), [only]) = (rowid, requested)
            && only.eq_ignore_ascii_case(rowid)
        {
            let key = KeyColumn { name: rowid.into(), is_rowid: true, is_nullable: false, collation: "BINARY".into() };
            return Ok(vec![key]);
        }
        let found = self.find(requested)?;
        if !is_external && found.len() > KEY_MAX {
            let table = &self.info.name;
            let length = found.len();
            return refused(format!(
                "the key of {table} has {length} columns, but an inline capture allows at most {KEY_MAX}"
            ));
        }
        let names = Vec::from_iter(found.iter().map(|column| column.name.clone()));
        self.check_unique(&names, rowid)?;
        let index = key_index(&names, self.uniques).unwrap_or_default();
        let describe = |column: &ColumnInfo| {
            if !is_external {
                check_inline_type(&self.info.name, column, self.info.is_strict)?;
            }
            let is_rowid = column.pk > 0 && self.has_rowid_alias;
            let collation = index.iter().find(|(name, _)| *name == column.name).map_or("BINARY", |(_, name)| name);
            let is_nullable = !is_rowid && !column.is_not_null;
            Ok(KeyColumn { name: column.name.clone(), is_rowid, is_nullable, collation: collation.into() })
        };
        found.into_iter().map(describe).collect()
    }

    fn primary_key(&self) -> Vec<&ColumnInfo> {
        let mut primary = Vec::from_iter(self.columns.iter().filter(|column| column.pk > 0));
        primary.sort_by_key(|column| column.pk);
        primary
    }

    fn find(&self, requested: &[String]) -> Result<Vec<&ColumnInfo>> {
        let table = &self.info.name;
        let mut found: Vec<&ColumnInfo> = Vec::new();
        for name in requested {
            let Some(column) = self.columns.iter().find(|column| column.name.eq_ignore_ascii_case(name)) else {
                let similar = did_you_mean(name, self.columns.iter().map(|column| &column.name));
                return refused(format!("{table} has no column {name} for the key{similar}"));
            };
            if found.iter().any(|earlier| earlier.name == column.name) {
                return refused(format!("the column {name} is in the key twice"));
            }
            found.push(column);
        }
        if found.is_empty() {
            found = self.primary_key();
        }
        if found.is_empty() {
            found = unique_key(self.columns, self.uniques);
        }
        if found.is_empty() {
            return refused(format!(
                "{table} has no primary key to identify its rows; name unique columns with --key (the rowid cannot be \
                 used, because VACUUM may change it)"
            ));
        }
        Ok(found)
    }

    /// Checks that a unique constraint covers `key`. `rowid` is the name of the rowid, if the error message can offer
    /// the rowid as an alternative key.
    fn check_unique(&self, key: &[String], rowid: Option<&str>) -> Result<()> {
        // An INTEGER PRIMARY KEY has no index.
        let primary = self.primary_key();
        let has_primary = !primary.is_empty() && primary.iter().all(|column| contains(key, &column.name));
        if has_primary || key_index(key, self.uniques).is_some() {
            return Ok(());
        }
        let alternative = rowid.map(|rowid| format!(", or set key = [{rowid:?}]")).unwrap_or_default();
        refused(format!(
            "{} has no unique constraint on {}, so two rows could have the same key; create a unique index \
             first{alternative}",
            self.info.name,
            key.join(", ")
        ))
    }
}

/// Returns an alias of the rowid that no column shadows.
pub(crate) fn rowid_name(columns: &[ColumnInfo]) -> Option<&'static str> {
    ["rowid", "_rowid_", "oid"].into_iter().find(|name| !columns.iter().any(|c| c.name.eq_ignore_ascii_case(name)))
}

/// Returns the columns of the shortest unique constraint that allows no NULL. The result is empty if there is no such
/// constraint.
pub(super) fn unique_key<'a>(columns: &'a [ColumnInfo], uniques: &[UniqueConstraint]) -> Vec<&'a ColumnInfo> {
    let find = |name: &String| columns.iter().find(|column| column.name == *name && column.is_not_null);
    let plain = uniques.iter().filter(|unique| matches!(unique, UniqueConstraint::Columns(_)));
    let keys = plain.filter_map(|unique| unique.columns().into_iter().map(find).collect::<Option<Vec<_>>>());
    keys.min_by_key(Vec::len).unwrap_or_default()
}

/// Returns the columns and collations of a unique constraint whose columns are all in `key`.
fn key_index<'a>(key: &[String], uniques: &'a [UniqueConstraint]) -> Option<&'a [(String, String)]> {
    uniques.iter().find_map(|unique| match unique {
        UniqueConstraint::Columns(columns) if columns.iter().all(|(name, _)| contains(key, name)) => {
            Some(columns.as_slice())
        }
        _ => None,
    })
}

/// Rejects a key column that has no type or holds real numbers. The triggers of an inline capture cannot give each
/// value of such a column its own aggregate id.
fn check_inline_type(table: &str, column: &ColumnInfo, strict: bool) -> Result<()> {
    let declared = column.declared.to_ascii_uppercase();
    let name = &column.name;
    if declared.is_empty() || (strict && declared == "ANY") {
        return refused(format!(
            "the key column {name} of {table} has no type, so two rows with the keys 1 and '1' would get the same id \
             in events; give the column a type"
        ));
    }
    if Affinity::of(&declared, strict) == Affinity::Real {
        return refused(format!("the key column {name} of {table} holds real numbers, which cannot identify a row"));
    }
    Ok(())
}
