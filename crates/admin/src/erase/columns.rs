//! Removes excluded columns from the captured events that no destination can have yet.
//!
//! Any other event stays as it is, unless it is [sent again](super::excluded).

use std::time::{Duration, Instant};

use rusqlite::{Connection, Row, Transaction};

use outboxd_capture::exclusion::Exclusion;
use outboxd_event::{Millis, Seq};
use outboxd_relay::webhook::event_state::{self, EventState};
use outboxd_relay::webhook::store::{self, StoredWebhook};
use outboxd_store::outbox::{lease, reconcile};
use outboxd_store::schema::ddl;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::literal;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

const STEP: &str = "remove excluded columns from events";

/// How long one transaction works. It changes the schema, which every connection then parses again, so it is longer
/// than the [budget of other series](outboxd_store::sqlite::writes::pacer::TIME_BUDGET).
const TIME_BUDGET: Duration = Duration::from_millis(40);

/// The rows that are read between two looks at the clock.
const PAGE_ROWS: u32 = 64;

/// Continues the exclusion of an aggregate type for one transaction, and returns its new state.
pub fn advance(tx: &Transaction<'_>, aggregate_type: &str) -> Result<Option<Exclusion>> {
    let Some(mut exclusion) = Exclusion::read(tx, aggregate_type)? else { return Ok(None) };
    let mut editor = Editor::new(tx, &exclusion.columns)?;
    let started = Instant::now();
    while let Some((after, last)) = exclusion.remaining {
        exclusion.remaining = editor.edit_page(&mut exclusion, after, last)?.map(|after| (after, last));
        if started.elapsed() >= TIME_BUDGET {
            break;
        }
    }
    if editor.is_unguarded {
        tx.execute_batch(ddl::GUARD_UPDATE.sql).step(STEP)?;
    }
    exclusion.write(tx)?;
    Ok(Some(exclusion))
}

struct Editor<'a> {
    tx: &'a Transaction<'a>,
    select: String,
    update: String,
    sent: Sent,
    /// Whether the trigger that protects pending events has been dropped.
    is_unguarded: bool,
}

impl<'a> Editor<'a> {
    fn new(tx: &'a Transaction<'a>, columns: &[String]) -> Result<Self> {
        let edited = without_columns(columns);
        let select = format!(
            "SELECT seq, event_type, status = 'published', {}
             FROM outbox_events WHERE seq > ?1 AND seq <= ?2 ORDER BY seq LIMIT {PAGE_ROWS}",
            has_columns(&edited)
        );
        let update = format!("UPDATE outbox_events SET payload_json = {edited} WHERE seq = ?1");
        Ok(Self { tx, select, update, sent: Sent::read(tx)?, is_unguarded: false })
    }

    /// Examines the next rows, and returns the last of them unless there were none.
    fn edit_page(&mut self, exclusion: &mut Exclusion, after: Seq, last: Seq) -> Result<Option<Seq>> {
        let read = |row: &Row<'_>| Ok((row.get(0)?, text(row, 1)?.into_owned(), row.get(2)?, row.get(3)?));
        let page: Vec<(Seq, String, bool, bool)> =
            self.tx.fetch_all(&self.select, (after, last, &exclusion.aggregate_type), read).step(STEP)?;
        for (seq, event_type, is_published, _) in page.iter().filter(|(.., has_columns)| *has_columns) {
            if *is_published || self.sent.may_include(self.tx, *seq, event_type)? {
                exclusion.still_in += 1;
                continue;
            }
            if !std::mem::replace(&mut self.is_unguarded, true) {
                // This also changes the schema version, so a relay that has read the event reads it again.
                self.tx.execute_batch("DROP TRIGGER IF EXISTS outboxd_guard_update").step(STEP)?;
            }
            self.tx.execute_cached(&self.update, [seq]).step(STEP)?;
            exclusion.removed_from += 1;
        }
        Ok(page.last().map(|(seq, ..)| *seq))
    }
}

/// Returns a condition for a captured change of the aggregate type `?3` whose payload differs from `edited`.
pub(super) fn has_columns(edited: &str) -> String {
    format!(
        "CASE WHEN aggregate_type = ?3
            AND event_type IN (?3 || '.created', ?3 || '.updated', ?3 || '.deleted', ?3 || '.snapshot')
            AND json_valid(payload_json) THEN {edited} <> json(payload_json) ELSE 0 END"
    )
}

/// Returns an expression for `payload_json` without these columns.
pub(super) fn without_columns(columns: &[String]) -> String {
    /// Below SQLite's limit on the arguments of a function.
    const PATHS_PER_CALL: usize = 100;
    let remove = |objects: &[&str]| {
        let label = |column: &String| serde_json::Value::from(column.as_str());
        let paths = objects.iter().flat_map(|object| columns.iter().map(move |column| (object, label(column))));
        let paths = Vec::from_iter(paths.map(|(object, label)| literal(&format!("$.{object}.{label}"))));
        let call = |json: String, paths: &[String]| format!("json_remove({json}, {})", paths.join(", "));
        paths.chunks(PATHS_PER_CALL).fold("payload_json".to_owned(), call)
    };
    // The value of a column is never an object, so one means `image = "both"`.
    format!(
        "iif('object' IN (json_type(payload_json, '$.data.before'), json_type(payload_json, '$.data.after')), {}, {})",
        remove(&["data.before", "data.after", "capture.types"]),
        remove(&["data", "capture.types"])
    )
}

/// The signs that an event which is not published may have reached a destination.
struct Sent {
    /// The end of a backup that has not been compared with the stream.
    backup_end: Option<Seq>,
    leased: Vec<Seq>,
    webhooks: Vec<StoredWebhook>,
}

impl Sent {
    fn read(conn: &Connection) -> Result<Self> {
        let leased = lease::leased_rows(conn, Millis::MIN)?;
        let backup_end = if reconcile::is_unreconciled_backup(conn)? { reconcile::backup_end(conn)? } else { None };
        Ok(Self { backup_end, leased, webhooks: store::list(conn)? })
    }

    fn may_include(&self, conn: &Connection, seq: Seq, event_type: &str) -> Result<bool> {
        const IS_IN_DOUBT: &str = "SELECT floor >= 0 FROM outboxd_suspects WHERE seq = ?1";
        if self.backup_end.is_some_and(|end| seq <= end) || self.leased.binary_search(&seq).is_ok() {
            return Ok(true);
        }
        // A row without a lower bound is about to be sent again, which must not repeat the columns.
        if let Some(is_in_doubt) = conn.fetch_optional(IS_IN_DOUBT, [seq], |row| row.get(0)).step(STEP)? {
            return Ok(is_in_doubt);
        }
        for webhook in &self.webhooks {
            let state = event_state::at(conn, webhook, seq, event_type)?;
            if state == EventState::Done || state.row().is_some_and(|row| row.attempts > 0) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
