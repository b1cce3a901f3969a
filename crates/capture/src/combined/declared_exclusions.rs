//! Finds the columns that new declarations will exclude, in captures of either kind.

use rusqlite::{Connection, Transaction};

use super::hidden_columns::recorded_specs;
use crate::common::declared::Declarations;
use crate::common::exclusion::{about_to_be_hidden, begin_for};
use outboxd_store::sqlite::error::Result;

/// The columns that declarations will hide once they are applied, by aggregate type.
///
/// A daemon applies the declarations only after its relay has started. By then the relay may already have sent pending
/// events that contain these columns, so the exclusion has to begin earlier.
#[derive(Clone, Debug, Default)]
pub struct DeclaredExclusions(Vec<(String, Vec<String>)>);

impl DeclaredExclusions {
    pub fn read(conn: &Connection, declarations: &Declarations) -> Result<Self> {
        if declarations.options.is_empty() {
            return Ok(Self::default());
        }
        let mut exclusions = Vec::new();
        for (table, spec) in recorded_specs(conn)? {
            let columns = about_to_be_hidden(&spec, &table, declarations);
            if !columns.is_empty() {
                exclusions.push((spec.aggregate_type, columns));
            }
        }
        Ok(Self(exclusions))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn begin(&self, tx: &Transaction<'_>) -> Result<()> {
        self.0.iter().try_for_each(|(aggregate_type, columns)| begin_for(tx, aggregate_type, columns.clone()))
    }
}
