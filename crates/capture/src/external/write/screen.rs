//! Keeps secrets out of the events that the reader writes. This module handles the secrets that can be recognized only
//! from the values of a row.

use foldhash::HashMap;
use rusqlite::Transaction;

use super::event::Draft;
use crate::common::plan::Image;
use crate::common::secrets::SecretRules;
use crate::common::secrets::rows::{self, Omitted, RowRules};
use crate::external::notice::Notice;
use crate::external::store::{self, Cursor, Record};
use outboxd_store::sqlite::error::Result;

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
    /// The labels of the columns that are [about to be withheld](rows::about_to_be_withheld).
    withheld: Vec<String>,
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

    /// Stores the newly found secrets in their records.
    pub(super) fn save(self, cursor: &mut Cursor) -> Result<Vec<Notice>> {
        let mut notices = Vec::new();
        for capture in self.captures.into_values().flatten().filter(|capture| !capture.found.is_empty()) {
            // The transaction may have changed other parts of the record.
            let mut record = store::record(self.tx, capture.id)?;
            record.spec.secrets = capture.record.spec.secrets;
            store::save_record(self.tx, Some(capture.id), &record)?;
            cursor.invalidate_cached_captures();
            notices.push(Notice::FoundSecret { table: record.table, columns: capture.found });
        }
        Ok(notices)
    }
}

impl ScreenedCapture {
    fn read(tx: &Transaction<'_>, aggregate_type: &str) -> Result<Option<Self>> {
        let Some((id, _)) = store::find(tx, aggregate_type)? else { return Ok(None) };
        let record = store::record(tx, id)?;
        let Some(rules) = RowRules::of(&record.table, &record.spec, SecretRules::Current) else { return Ok(None) };
        let withheld = rows::about_to_be_withheld(&record.spec);
        let withheld = withheld.iter().flat_map(|column| record.spec.names_of(column)).cloned().collect();
        Ok(Some(Self { id, record, rules, withheld, found: Vec::new() }))
    }

    fn find_secrets(&mut self, event: &Draft<'_>) -> Omitted {
        let Draft { layout, row, hidden, .. } = *event;
        let before = if layout.image() == Image::Both { event.before.unwrap_or_default() } else { &[] };
        let mut omitted =
            self.rules.judge_change(layout.labelled(&row.values), layout.labelled(before), row.unsent_name);
        omitted.everywhere.extend_from_slice(&self.withheld);
        omitted.everywhere.retain(|label| !hidden.contains(label));
        omitted.before.retain(|label| !hidden.contains(label));
        for label in omitted.everywhere.iter().chain(&omitted.before) {
            if rows::note(&mut self.record.spec, label) {
                self.found.push(label.clone());
            }
        }
        omitted
    }
}
