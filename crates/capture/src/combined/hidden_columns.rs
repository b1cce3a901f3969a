//! Finds the columns that earlier events may have, but that must no longer be sent.

use rusqlite::Connection;

use crate::common::exclusion::{self, Exclusion};
use crate::common::spec::CaptureSpec;
use crate::external::store::State;
use crate::inline::record;
use outboxd_event::Seq;
use outboxd_store::sqlite::error::Result;

/// Columns that must be removed from the events of an aggregate type, up to the event `until`.
pub struct HiddenColumns {
    pub aggregate_type: String,
    /// The names that the columns have had in events.
    pub names: Vec<String>,
    pub until: Seq,
}

/// Returns each capture of either kind, with its table.
pub(super) fn recorded_specs(conn: &Connection) -> Result<Vec<(String, CaptureSpec)>> {
    let external = State::read(conn, None)?.into_iter().flat_map(|state| state.records.into_values());
    Ok(record::recorded(conn)?.into_iter().chain(external.map(|record| (record.table, record.spec))).collect())
}

pub fn hidden_columns(conn: &Connection) -> Result<Vec<HiddenColumns>> {
    let specs = recorded_specs(conn)?;
    let mut hidden = Vec::new();
    // An exclusion also covers a capture that has been removed, or whose new options have not been applied yet.
    for Exclusion { aggregate_type, columns, until, .. } in Exclusion::read_all(conn)? {
        let is_captured = specs.iter().any(|(_, spec)| spec.aggregate_type == aggregate_type);
        // Without its end, an exclusion could reach the events of a column that was included again.
        if let Some(until) = until.or((!is_captured).then_some(Seq::MAX)) {
            hidden.push(HiddenColumns { aggregate_type, names: columns, until });
        }
    }
    for (_, spec) in specs {
        let names = exclusion::hidden(&spec);
        hidden.push(HiddenColumns { aggregate_type: spec.aggregate_type, names, until: Seq::MAX });
    }
    hidden.retain(|columns| !columns.names.is_empty());
    Ok(hidden)
}
