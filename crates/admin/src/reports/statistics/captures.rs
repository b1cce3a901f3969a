//! What `status` reports about captured tables. Reads only the capture records, not the tables or their triggers.

use std::collections::BTreeMap;

use rusqlite::Connection;
use serde::Deserialize;

use outboxd_capture::declared::{SkippedTable, Survey};
use outboxd_capture::external::admin::report::ExternalCaptures;
use outboxd_capture::external::restore::returned;
use outboxd_capture::inline::backfill::missed;
use outboxd_capture::{CaptureOptions, Captures, Evidence, Image};
use outboxd_copy::resync;
use outboxd_relay::webhook;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// The captured tables that need an operator's attention.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaptureStats {
    /// Boxed, because the daemon keeps these statistics for each tenant. `None` if both lists are empty.
    pub unsent: Option<Box<UnsentRows>>,
    pub withheld: Box<[WithheldTable]>,
    /// Declared tables that are not captured.
    pub skipped: Box<[SkippedTable]>,
    pub external: Option<Box<ExternalCaptures>>,
    /// A restore has taken back changes that copies may have.
    pub is_resync_due: bool,
    /// Tables are declared by a pattern.
    pub has_pattern: bool,
}

/// The rows whose current state receivers may lack.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UnsentRows {
    /// Tables that need a backfill.
    pub missed: Vec<String>,
    /// The erased rows of inline captures that have come back.
    pub erased_rows: Vec<String>,
}

/// A table with columns or values that are not published until an operator decides.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct WithheldTable {
    #[serde(skip)]
    pub table: String,
    #[serde(rename = "withheld")]
    pub columns: Vec<String>,
    /// The columns in which a row has had a secret.
    pub secrets: BTreeMap<String, Evidence>,
    /// The columns that are excluded already.
    pub exclude: Vec<String>,
    pub image: Image,
    /// Present if the configuration declares the capture.
    pub declared: Option<Box<CaptureOptions>>,
}

impl WithheldTable {
    /// Returns the published columns of which events have omitted single values.
    pub fn partly_withheld(&self) -> Vec<String> {
        let is_published = |column: &&String| !self.columns.contains(column) && !self.exclude.contains(column);
        self.secrets.keys().filter(is_published).cloned().collect()
    }
}

impl CaptureStats {
    pub fn missed(&self) -> &[String] {
        self.unsent.as_ref().map_or(&[], |unsent| &unsent.missed)
    }

    pub fn erased_rows(&self) -> &[String] {
        self.unsent.as_ref().map_or(&[], |unsent| &unsent.erased_rows)
    }

    /// Reads the records. One that is not valid JSON is left out; `capture list` and `doctor` report it.
    pub fn read(conn: &Connection) -> Result<Self> {
        const SQL: &str = "SELECT table_name, spec FROM outboxd_captures
            WHERE instr(spec, '\"withheld\"') OR instr(spec, '\"secrets\"') ORDER BY table_name";
        let mut records: Vec<(String, String)> =
            conn.fetch_all(SQL, [], |r| r.try_into()).step("read the captured tables")?;
        let mut missed = Vec::from_iter(missed::list(conn)?.into_iter().map(|missed| missed.table));
        let mut external = None;
        if let Captures::External(report) = Captures::read(conn)? {
            let mut summary = report.summary(conn)?;
            if webhook::store::list(conn)?.iter().any(|webhook| webhook.is_configured) {
                summary.receivers_ahead = report.receivers_ahead(conn)?;
            }
            external = Some(Box::new(summary));
            records.extend(report.records_as_json());
            missed.extend(report.tables_needing_backfill());
        }
        let parse =
            |(table, spec): (String, String)| Some(WithheldTable { table, ..serde_json::from_str(&spec).ok()? });
        let omits_anything = |table: &WithheldTable| !table.columns.is_empty() || !table.secrets.is_empty();
        // Events that hold only the key have no other column anyway.
        let matters = |table: &WithheldTable| omits_anything(table) && table.image != Image::Key;
        // An unreadable survey is reported by itself.
        let survey = Survey::read(conn).unwrap_or_default().unwrap_or_default();
        let erased_rows = if external.is_some() { Vec::new() } else { returned::list(conn)? };
        let unsent = UnsentRows { missed, erased_rows };
        Ok(Self {
            unsent: (unsent != UnsentRows::default()).then(|| Box::new(unsent)),
            is_resync_due: resync::is_due(conn)?,
            has_pattern: survey.has_pattern,
            skipped: survey.skipped.into(),
            external,
            withheld: records.into_iter().filter_map(parse).filter(matters).collect(),
        })
    }
}
