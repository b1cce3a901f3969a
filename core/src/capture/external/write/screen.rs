//! Keeps secrets out of the events that the reader writes. This module handles the secrets that can be recognized only
//! from the values of a row.

use foldhash::HashMap;
use rusqlite::Transaction;

use super::event::Draft;
use crate::capture::common::secrets::rows::{self, Evidence, RowRules};
use crate::capture::external::log::row;
use crate::capture::external::notice::Notice;
use crate::capture::external::store::{self, Cursor, Record};
use crate::sqlite::error::Result;

/// The columns that an event must omit.
#[derive(Debug, Default)]
pub(super) struct Omitted {
    /// The columns that are omitted from the whole event.
    pub(super) everywhere: Vec<String>,
    /// The columns that are omitted only from the row's values before an update.
    pub(super) before_only: Vec<String>,
}

/// Checks the events of one transaction for secrets.
pub(super) struct Screen<'a> {
    tx: &'a Transaction<'a>,
    /// The captures by aggregate type. `None` for a capture whose rows are not checked.
    captures: HashMap<String, Option<ScreenedCapture>>,
}

struct ScreenedCapture {
    id: i64,
    record: Record,
    rules: RowRules,
    /// The columns in which this transaction has found a secret for the first time.
    found: Vec<String>,
}

impl<'a> Screen<'a> {
    pub(super) fn new(tx: &'a Transaction<'a>) -> Self {
        Self { tx, captures: HashMap::default() }
    }

    pub(super) fn omitted_columns(&mut self, event: &Draft<'_>) -> Result<Omitted> {
        let aggregate_type = event.layout.aggregate_type();
        if !self.captures.contains_key(aggregate_type) {
            self.captures.insert(aggregate_type.into(), ScreenedCapture::read(self.tx, aggregate_type)?);
        }
        let capture = self.captures.get_mut(aggregate_type).and_then(Option::as_mut);
        Ok(capture.map(|capture| capture.find_secrets(event)).unwrap_or_default())
    }

    /// Stores the newly found secrets in their records, and requests a plan, which decides whether to withhold their
    /// columns.
    pub(super) fn save(self, cursor: &mut Cursor) -> Result<Vec<Notice>> {
        let mut notices = Vec::new();
        for capture in self.captures.into_values().flatten().filter(|capture| !capture.found.is_empty()) {
            // The transaction may have changed other parts of the record.
            let mut record = store::record(self.tx, capture.id)?;
            record.spec.secrets = capture.record.spec.secrets;
            store::save_record(self.tx, Some(capture.id), &record)?;
            cursor.invalidate_cached_captures();
            cursor.require_new_plan();
            notices.push(Notice::FoundSecret { table: record.table, columns: capture.found });
        }
        Ok(notices)
    }
}

impl ScreenedCapture {
    fn read(tx: &Transaction<'_>, aggregate_type: &str) -> Result<Option<Self>> {
        let Some((id, _)) = store::find(tx, aggregate_type)? else { return Ok(None) };
        let record = store::record(tx, id)?;
        let rules = RowRules::of(&record.table, &record.spec);
        Ok(rules.map(|rules| Self { id, record, rules, found: Vec::new() }))
    }

    fn find_secrets(&mut self, event: &Draft<'_>) -> Omitted {
        let spec = &mut self.record.spec;
        let mut omitted = Omitted::default();
        let before = event.before.unwrap_or_default();
        for (values, labels) in [(&event.row.values[..], &mut omitted.everywhere), (before, &mut omitted.before_only)] {
            let columns = event.layout.labels().iter().zip(values);
            let columns = columns.map(|(label, value)| (label.as_str(), value.as_value()));
            for secret in self.rules.judge(columns.filter(|(_, value)| !row::is_absent(*value))) {
                if rows::note(spec, &secret) {
                    self.found.push(secret.label.clone());
                }
                labels.push(secret.label);
            }
        }
        // The next plan withholds these columns. That plan has to wait for the application's write lock, so the columns
        // are omitted here in the meantime.
        for (column, _) in spec.secrets.iter().filter(|(_, evidence)| **evidence == Evidence::Setting) {
            omitted.everywhere.extend(spec.names_of(column).cloned());
        }
        omitted
    }
}
