//! Guesses which columns and values are secrets.
//!
//! | Module | Purpose |
//! |---|---|
//! | `names` | Judge a column by its name and the name of its table |
//! | `harmless` | The exceptions to `names`, such as `pass INTEGER` |
//! | `related` | Judge a column by the other columns of its table, and by the secret keys that it refers to |
//! | `settings` | Judge a value by the name of its row, in a table of names and values |
//! | `values` | Judge a value by its form |
//! | `embedded`, `json` | Find a secret inside a longer text, and inside JSON |
//! | `rows` | Apply `settings` and `values` to the row of one event |
//! | `name_lookup` | Find the name of a row whose event lacks that name |
//! | `sample` | Judge a column by the rows that exist when the column is first captured |

mod embedded;
pub(crate) mod harmless;
mod json;
pub(crate) mod name_lookup;
mod names;
pub(crate) mod related;
pub mod rows;
pub(crate) mod sample;
pub(crate) mod settings;
pub mod values;

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::spec::CaptureSpec;
pub(crate) use names::{extends, may_be_secret, words};
use outboxd_store::sqlite::error::Result;

/// Which version of the rules applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SecretRules {
    Current,
    /// The stricter rules of earlier releases. They apply to the tables and queries that such a release has held back,
    /// so that an upgrade does not publish them. The records of those releases have no version, hence the default.
    #[default]
    Former,
}

/// Returns the columns of `spec` that may hold a secret, judging by the schema alone.
pub(crate) fn by_schema(conn: &Connection, table: &str, spec: &CaptureSpec, rules: SecretRules) -> Result<Vec<String>> {
    let harmless = harmless::columns(conn, table, spec, rules)?;
    let related = related::secret_columns(conn, table, rules)?;
    let has_secret_name = |column: &String| may_be_secret(table, column) && !harmless.contains(column);
    Ok(spec.columns.iter().filter(|column| has_secret_name(column) || related.contains(column)).cloned().collect())
}
