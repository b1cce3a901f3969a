//! Keeps the undelivered events of a backup from sending values that were erased after the backup was made.
//!
//! [`db restore`](super::restore) repeats the erasures of the file that it replaces. After any other restore, only the
//! row hashes of the inline captures know them, and the application may already have written new events.
//!
//! | An undelivered event of an erased aggregate | is |
//! |---|---|
//! | from before the erasure | erased again. A captured deletion stays, with only its key. |
//! | a later deletion, unless a new row has been created with the id | sent with only its key, because the row is reported |
//! | a later snapshot, under the same condition | erased too, and the row is reported |
//! | any other later event | left alone, because it may be about somebody else |

use std::collections::BTreeMap;

use rusqlite::{Connection, Transaction};

use super::audit_log::VERB;
use super::places::Eraser;
use super::{FIND, deletions, outbound};
use outboxd_capture::inline::reconcile::{self, UndoneErasure, UndoneErasures};
use outboxd_event::{AggregateName, Seq, time};
use outboxd_store::outbox::commit_times::committed_at;
use outboxd_store::outbox::delivered::delivered_seq;
use outboxd_store::outbox::replay::is_erased;
use outboxd_store::outbox::rows;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// The undelivered events of one aggregate that have erased values.
#[derive(Debug, Default)]
struct ExposedEvents {
    to_erase: Vec<Seq>,
    /// A later event shows that the restore has brought the row back.
    has_returned: bool,
    is_reused: bool,
}

/// The events that [`Self::withhold`] keeps back.
#[derive(Debug)]
pub struct ReturnedEvents(BTreeMap<AggregateName, ExposedEvents>);

impl ReturnedEvents {
    /// Returns `None` if there are none.
    pub fn find(conn: &Connection) -> reconcile::Result<Option<Self>> {
        let erasures = UndoneErasures::read(conn)?;
        if erasures.is_empty() {
            return Ok(None);
        }
        let mut found = BTreeMap::new();
        for (name, events) in read_undelivered(conn, &erasures)? {
            let has_values = !events.to_erase.is_empty() || events.has_returned;
            if has_values && !erasures.get(&name).map_or(Ok(true), |erasure| was_repeated(conn, &name, erasure))? {
                found.insert(name, events);
            }
        }
        Ok((!found.is_empty()).then_some(Self(found)))
    }

    /// Returns the number of aggregates. Call it before the relay starts.
    pub fn withhold(&self, tx: &Transaction<'_>) -> Result<usize> {
        let eraser = Eraser::new(tx, true)?;
        for (name, events) in &self.0 {
            // Deleting an undelivered event releases those behind it, so they go first.
            for seq in events.to_erase.iter().rev() {
                let is_reduced = is_deletion(tx, *seq)? && deletions::reduce(&eraser, *seq)?;
                if !is_reduced {
                    outbound::erase_event(&eraser, *seq)?;
                }
            }
            if events.has_returned {
                meta::ERASED_ROW_RETURNED.of(name).set(tx)?;
            }
        }
        Ok(self.0.len())
    }
}

fn read_undelivered(conn: &Connection, erasures: &UndoneErasures) -> Result<BTreeMap<AggregateName, ExposedEvents>> {
    const SQL: &str = concat!(
        "SELECT aggregate_type, aggregate_id, seq, event_type, ",
        committed_at!(),
        r#", instr(payload_json, '"capture":') > 0"#,
        " FROM outbox_events WHERE seq > ?1 AND NOT ",
        deletions::is_reduced!(),
        " AND NOT ",
        is_erased!(),
        " ORDER BY seq"
    );
    let mut statement = conn.prepare(SQL).step(FIND)?;
    let mut events = statement.query([delivered_seq(conn)?]).step(FIND)?;
    let mut found = BTreeMap::<_, ExposedEvents>::new();
    while let Some(event) = events.next().step(FIND)? {
        let name = AggregateName(rows::key(event, 0).step(FIND)?);
        let Some(erasure) = erasures.get(&name) else { continue };
        let seq: Seq = event.get(2).step(FIND)?;
        let event_type = text(event, 3).step(FIND)?;
        let change = event_type.strip_prefix(name.0.kind.as_str());
        // A restored database assigns the lost `seq` values again, and an application can choose `created_at`.
        let times = time::parse(&text(event, 4).step(FIND)?).zip(time::parse(&erasure.at));
        let is_earlier = seq <= erasure.last_seq && times.is_some_and(|(committed, erased)| committed <= erased);
        let is_captured: bool = event.get(5).step(FIND)?;
        let exposed = found.entry(name).or_default();
        match change {
            _ if is_earlier => exposed.to_erase.push(seq),
            Some(".created") => exposed.is_reused = true,
            _ if exposed.is_reused => {}
            Some(".deleted") if is_captured => exposed.has_returned = true,
            Some(".snapshot") if is_captured => {
                exposed.to_erase.push(seq);
                exposed.has_returned = true;
            }
            _ => {}
        }
    }
    Ok(found)
}

fn is_deletion(conn: &Connection, seq: Seq) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outbox_events WHERE seq = ?1 AND event_type = aggregate_type || '.deleted'";
    conn.exists(SQL, [seq]).step(FIND)
}

/// Returns whether `db restore` or an operator has already erased the aggregate in this file.
fn was_repeated(conn: &Connection, name: &AggregateName, erasure: &UndoneErasure) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_audit WHERE verb = ?1 AND target = ?2 AND at >= ?3";
    conn.exists(SQL, (VERB, name.to_string(), &erasure.at)).step(FIND)
}
