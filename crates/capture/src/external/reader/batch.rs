//! The rows of the log and the chunk of a comparison that one transaction turns into events.

use rusqlite::Connection;

use super::context::{Context, Outbox};
use super::file::ApplicationFile;
use crate::external::changes::Changes;
use crate::external::changes::compare::Chunk;
use crate::external::changes::stale::StaleDocuments;
use crate::external::emit::scan::Scan;
use crate::external::log::install::Schema;
use crate::external::write::job::Work;
use outboxd_store::sqlite::error::{Result, StoreError, chain};

/// What the reader has read from one snapshot, and commits in one transaction.
pub(super) struct Batch {
    pub(super) changes: Changes,
    /// The id of the capture that is being compared, with the next chunk or with the error that reading the chunk
    /// caused.
    pub(super) chunk: Option<(i64, Result<Chunk>)>,
}

/// Reads at most `limit` rows of the log, and the rows of the emit table that were inserted between those changes.
pub(super) fn read_changes(
    snapshot: &Connection,
    context: Context<'_>,
    schema: &Schema,
    limit: usize,
) -> Result<Changes> {
    let Context { settings, own, state, .. } = context;
    let position = state.cursor.position.unwrap_or_default();
    let hidden = state.hidden_by(&settings.declarations);
    if !context.reads_log() {
        let mut empty = Changes { position, is_complete: true, hidden, ..Changes::default() };
        empty.emitted.mark = state.cursor.emit_mark;
        return Ok(empty);
    }
    let emitted = Scan::new(snapshot, &schema.emit_table, state.cursor.emit_mark, limit)?;
    let mut changes = Changes::read(snapshot, &state.layouts, position, limit, emitted)?;
    changes.hidden = hidden;
    changes.stale = StaleDocuments::find_all(snapshot, own, state, schema, &changes)?;
    changes.remove_valueless(|layout| {
        let mut records = state.records.iter();
        records.find(|(_, record)| record.layout == layout.id && record.is_current(schema)).map(|(id, _)| *id)
    });
    changes.look_up_names(snapshot, state);
    Ok(changes)
}

/// Returns whether a table can be compared in the same snapshot as these changes. The changes must reach the end of the
/// log (L5), and none of them may have been logged without its values.
pub(super) fn allows_chunk(changes: &Changes) -> bool {
    changes.is_complete && changes.valueless.is_empty()
}

impl Batch {
    /// Commits the batch to outboxd's file. If a table cannot be compared, sets that table aside instead.
    pub(super) fn commit(
        self,
        file: &mut ApplicationFile,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<()> {
        let Self { changes, chunk } = self;
        let compared = chunk.as_ref().map(|(capture, _)| *capture);
        let compared = compared.or(changes.documents.iter().find(|chunk| !chunk.is_empty()).map(|chunk| chunk.capture));
        let chunk = match chunk {
            None => None,
            Some((_, Ok(chunk))) => Some(chunk),
            Some((capture, Err(error))) => return set_aside(outbox, capture, error),
        };
        let cursor = context.state.cursor;
        // L2: The application's commits must be on disk before the batch commits. This applies even to a batch without
        // events: if a power failure removed log rows below the stored position, the log would have a gap.
        let has_moved = changes.position != cursor.position.unwrap_or_default();
        let has_emitted = changes.emitted.has_news(cursor.emit_mark);
        let has_findings = chunk.iter().chain(&changes.documents).any(|chunk| !chunk.is_empty());
        let depends_on_snapshot = has_moved || has_emitted || has_findings;
        if context.settings.barrier && depends_on_snapshot {
            file.reader.sync()?;
        }
        match (outbox.commit(Work::Batch(Box::new(changes), chunk, context.clock)), compared) {
            (Err(error @ StoreError::Constraint(_)), Some(capture)) => set_aside(outbox, capture, error),
            (committed, _) => committed,
        }
    }
}

/// Sets a table aside, which means recording that the table cannot be compared and why. The batch is not committed, so
/// the next step reads the batch's changes again.
pub(super) fn set_aside(outbox: &mut Outbox<'_>, capture: i64, error: StoreError) -> Result<()> {
    outbox.commit(Work::SetAside(capture, describe_table_error(&error)))?;
    if error.is_corruption() { Err(error) } else { Ok(()) }
}

/// Says why a table cannot be compared, and what to do.
fn describe_table_error(error: &StoreError) -> String {
    match error {
        StoreError::Corrupt(_) => {
            "the table is damaged; check the application's file with PRAGMA integrity_check, or restore a backup".into()
        }
        StoreError::Constraint(cause) => format!(
            "the outbox rejects the event of a row ({cause}); choose another key, or add the table to capture.skip_tables"
        ),
        StoreError::Sqlite(cause) => format!(
            "its rows cannot be read ({cause}); exclude the generated column that fails, or add the table to \
             capture.skip_tables"
        ),
        other => chain(other),
    }
}
