//! Which of the application's tables are captured, for comparing the files of tenants.

use std::collections::BTreeMap;

use rusqlite::Connection;

use outboxd_capture as capture;
use outboxd_event::{Millis, time};
use outboxd_store::schema::{dependents, meta};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// The application's tables, in lower case and sorted. One whose capture an operator has removed is in neither list.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TableSets {
    pub captured: Vec<String>,
    pub uncaptured: Vec<String>,
    /// The options of `capture add` for each captured table that has any.
    pub options: BTreeMap<String, Vec<String>>,
}

/// What a file captures, and since when.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaptureCoverage {
    pub tables: TableSets,
    /// When outboxd's tables were created.
    pub initialized_at: Option<Millis>,
    /// When the oldest capture was added.
    pub captured_at: Option<Millis>,
}

impl CaptureCoverage {
    pub(super) fn read(conn: &Connection) -> Result<Self> {
        const STEP: &str = "list the captured tables";
        const CAPTURED: &str = "SELECT table_name, created_at, spec FROM outboxd_captures ORDER BY lower(table_name)";
        // Earlier releases recorded a removal only in the audit log.
        const UNCAPTURED: &str = "SELECT lower(name) FROM sqlite_master
            WHERE type = 'table' AND lower(name) NOT GLOB 'sqlite_*'
            EXCEPT SELECT lower(table_name) FROM outboxd_captures
            EXCEPT SELECT substr(key, length(?1) + 1) FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff'
            EXCEPT SELECT lower(target) FROM (SELECT verb, target FROM outboxd_audit ORDER BY id DESC LIMIT 1000)
                WHERE verb = 'capture remove'
            ORDER BY 1";
        let captures: Vec<(String, String, String)> = conn.fetch_all(CAPTURED, [], |row| row.try_into()).step(STEP)?;
        let captured_at = captures.iter().filter_map(|(_, at, _)| time::parse(at)).min();
        let captured = captures.iter().map(|(table, ..)| table.to_ascii_lowercase()).collect();
        let options =
            captures.iter().map(|(table, _, spec)| (table.to_ascii_lowercase(), capture::flags_of_record(table, spec)));
        let options = options.filter(|(_, flags)| !flags.is_empty()).collect();
        let mut uncaptured: Vec<String> =
            conn.fetch_all(UNCAPTURED, [meta::UNCAPTURED.prefix()], |row| row.get(0)).step(STEP)?;
        uncaptured.retain(|table| !dependents::is_ours(table));
        let initialized_at = meta::CREATED_AT.get(conn)?.as_deref().and_then(time::parse);
        Ok(Self { tables: TableSets { captured, uncaptured, options }, initialized_at, captured_at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_capture as capture;

    #[test]
    fn table_whose_capture_was_removed_is_in_neither_list() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("app.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        let mut conn = Connection::open(path).unwrap();
        let tx = conn.transaction().unwrap();
        for table in ["Orders", "notes", "drafts"] {
            tx.execute_batch(&format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY)")).unwrap();
        }
        for table in ["Orders", "drafts"] {
            let options = capture::CaptureOptions { table: table.into(), ..Default::default() };
            capture::inline::add(&tx, "test", &options, false).unwrap();
        }
        capture::inline::remove(&tx, "test", "drafts", false, false).unwrap();
        let coverage = CaptureCoverage::read(&tx).unwrap();
        assert_eq!(
            coverage.tables,
            TableSets { captured: vec!["orders".into()], uncaptured: vec!["notes".into()], ..TableSets::default() }
        );
        assert!(coverage.initialized_at.is_some() && coverage.initialized_at <= coverage.captured_at, "{coverage:?}");
    }
}
