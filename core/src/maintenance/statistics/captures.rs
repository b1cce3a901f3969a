//! What `status` reports about captured tables. Reads only the capture records, not the tables or their triggers.

use rusqlite::Connection;
use serde::Deserialize;

use crate::capture::Image;
use crate::capture::backfill::missed;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// The captured tables that need an operator's attention.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaptureStats {
    /// Tables that need a backfill.
    pub missed: Vec<String>,
    pub withheld: Vec<WithheldTable>,
}

/// A table with columns that are not published until an operator decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct WithheldTable {
    #[serde(skip)]
    pub table: String,
    #[serde(rename = "withheld")]
    pub columns: Vec<String>,
    /// The columns that are excluded already.
    pub exclude: Vec<String>,
    pub image: Image,
}

impl CaptureStats {
    /// Reads the records. One that is not valid JSON is left out; `capture list` and `doctor` report it.
    pub fn read(conn: &Connection) -> Result<Self> {
        const SQL: &str =
            "SELECT table_name, spec FROM outboxd_captures WHERE instr(spec, '\"withheld\"') ORDER BY table_name";
        let records: Vec<(String, String)> =
            conn.fetch_all(SQL, [], |r| r.try_into()).step("read the captured tables")?;
        let parse =
            |(table, spec): (String, String)| Some(WithheldTable { table, ..serde_json::from_str(&spec).ok()? });
        // Events that hold only the key have no other column anyway.
        let matters = |table: &WithheldTable| !table.columns.is_empty() && table.image != Image::Key;
        Ok(Self {
            missed: missed::list(conn)?.into_iter().map(|missed| missed.table).collect(),
            withheld: records.into_iter().filter_map(parse).filter(matters).collect(),
        })
    }
}
