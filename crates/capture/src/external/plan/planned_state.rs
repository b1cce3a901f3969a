//! The state of the captures that a plan writes to outboxd's file.

use std::sync::Arc;

use rusqlite::Transaction;

use crate::common::declared::Survey;
use crate::external::log::Position;
use crate::external::log::layout::Layout;
use crate::external::restore::restored;
use crate::external::store::comparison::Comparison;
use crate::external::store::verified::Verified;
use crate::external::store::{self, CapturedFile, Record, read_sets};
use outboxd_store::sqlite::error::Result;

/// The state of all captures that a plan has decided on.
#[derive(Clone, Debug)]
pub(crate) struct PlannedState {
    pub(super) file: CapturedFile,
    pub(super) survey: Survey,
    pub(super) captures: Vec<Capture>,
    pub(super) removed: Vec<i64>,
    /// The layouts of the tables that are not captured themselves, but are logged because queries read them.
    pub(super) layouts: Vec<Arc<Layout>>,
    /// The tables whose capture began after the backup from which the outbox was restored.
    pub(super) resumed: Vec<String>,
    /// Another outbox has read the emit table so far, and its version counters are lost.
    pub(super) takes_over_emit_table: bool,
    pub(crate) position: Position,
    /// The fingerprint of the schema that this state was planned for. `None` until all triggers are in place.
    pub(crate) schema: Option<i64>,
}

/// The planned state of one table or query.
#[derive(Clone, Debug)]
pub(super) struct Capture {
    /// `None` for a new capture.
    pub(super) id: Option<i64>,
    pub(super) record: Record,
    /// `None` if the plan only keeps the record, and does not update the triggers.
    pub(super) layout: Option<Arc<Layout>>,
    pub(super) comparison: Option<Comparison>,
}

impl PlannedState {
    pub(crate) fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        self.file.write(tx)?;
        Survey::write(tx, Some(&self.survey))?;
        for id in &self.removed {
            store::delete(tx, *id)?;
        }
        for layout in &self.layouts {
            store::save_layout(tx, layout)?;
        }
        for Capture { id, record, layout, comparison } in &self.captures {
            // A plan that installs triggers is written twice, before and after the installation. The second write must
            // find the ids that the first has given to new captures.
            let id = id.or(store::find(tx, &record.spec.aggregate_type)?.map(|(id, _)| id));
            if let Some(id) = id {
                forget_rows_without_key(tx, id, record)?;
            }
            let id = store::save_record(tx, id, record)?;
            if let Some(layout) = layout {
                store::save_layout(tx, layout)?;
            }
            store::save_comparison(tx, id, comparison.as_ref())?;
            match &record.query {
                Some(_) if record.is_undeclared => read_sets::forget(tx, id)?,
                Some(_) => read_sets::create_tables(tx)?,
                None => {}
            }
            if self.resumed.contains(&record.table) {
                restored::resume_capture(tx, id, record)?;
            }
        }
        if self.takes_over_emit_table {
            restored::unsettle_custom_events(tx)?;
        }
        if self.schema.is_some() {
            restored::record_plan(tx, &self.file)?;
        }
        Ok(())
    }
}

/// Resets the number of rows without a key if the plan replaces that key because of them.
fn forget_rows_without_key(tx: &Transaction<'_>, id: i64, planned: &Record) -> Result<()> {
    let verified = Verified::read(tx, id)?;
    if verified.without_key == 0 {
        return Ok(());
    }
    let former = store::record(tx, id)?;
    if former.needs_new_key && former.spec.key != planned.spec.key {
        Verified { without_key: 0, ..verified }.write(tx, id)?;
    }
    Ok(())
}
