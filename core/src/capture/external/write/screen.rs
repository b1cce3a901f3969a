//! Keeps the secrets that only a row reveals out of the events that the reader writes.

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
    pub(super) everywhere: Vec<String>,
    /// These are omitted only from the row before an update.
    pub(crate) former: Vec<String>,
}

/// Judges the events of one transaction.
pub(super) struct Screen<'a> {
    tx: &'a Transaction<'a>,
    /// By aggregate type. `None` for a capture whose rows are not judged.
    captures: HashMap<String, Option<ScreenedCapture>>,
}

struct ScreenedCapture {
    id: i64,
    record: Record,
    rules: RowRules,
    /// The columns in which this transaction has found the first secret.
    found: Vec<String>,
}

impl<'a> Screen<'a> {
    pub(crate) fn new(tx: &'a Transaction<'a>) -> Self {
        Self { tx, captures: HashMap::default() }
    }

    pub(super) fn omitted_columns(&mut self, event: &Draft<'_>) -> Result<Omitted> {
        let aggregate_type = event.layout.aggregate_type();
        if !self.captures.contains_key(aggregate_type) {
            self.captures.insert(aggregate_type.into(), ScreenedCapture::read(self.tx, aggregate_type)?);
        }
        let capture = self.captures.get_mut(aggregate_type).and_then(Option::as_mut);
        Ok(capture.map(|capture| capture.judge(event)).unwrap_or_default())
    }

    /// Records the new findings, and requests the plan that decides about their columns.
    pub(super) fn save(self, cursor: &mut Cursor) -> Result<Vec<Notice>> {
        let mut notices = Vec::new();
        for capture in self.captures.into_values().flatten().filter(|capture| !capture.found.is_empty()) {
            // The transaction may have changed other parts of the record.
            let mut record = store::record(self.tx, capture.id)?;
            record.spec.secrets = capture.record.spec.secrets;
            store::save_record(self.tx, Some(capture.id), &record)?;
            cursor.planned = cursor.revision;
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

    fn judge(&mut self, event: &Draft<'_>) -> Omitted {
        let spec = &mut self.record.spec;
        let mut omitted = Omitted::default();
        let before = event.before.unwrap_or_default();
        for (values, labels) in [(&event.row.values[..], &mut omitted.everywhere), (before, &mut omitted.former)] {
            let columns = event.layout.labels().iter().zip(values);
            let columns = columns.map(|(label, value)| (label.as_str(), value.as_value()));
            for secret in self.rules.judge(columns.filter(|(_, value)| !row::is_absent(*value))) {
                if rows::note(spec, &secret) {
                    self.found.push(secret.label.clone());
                }
                labels.push(secret.label);
            }
        }
        // The next plan withholds these columns, but it has to wait for the application's write lock.
        for (column, _) in spec.secrets.iter().filter(|(_, evidence)| **evidence == Evidence::Setting) {
            omitted.everywhere.extend(spec.names_of(column).cloned());
        }
        omitted
    }
}
