//! Removes secrets from the events of inline captures, between the relay's read and its first attempt.
//!
//! Every publisher and every webhook passes the events that it reads through [`FlaggedEvents::find`], and sends only the
//! payloads that result. No destination therefore has an event that is changed here, even if a lease covers the event.
//!
//! The deletion of an erased row that a restore has brought back is reduced to its key in the same way.

use std::collections::BTreeMap;

use bytes::Bytes;
use rusqlite::{Connection, Transaction};
use serde_json::Value;

use super::{columns, deletions};
use outboxd_capture::inline::screen::{self, Screen, SecretColumns};
use outboxd_capture::secrets::rows::Omitted;
use outboxd_event::{AggregateName, PendingEvent, Seq};
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::rows::{self, HasEvents};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::triggers;

const STEP: &str = "remove secrets from captured events";

/// The `seq` and the id of each event that must not be sent as it was read.
#[derive(Debug)]
pub struct FlaggedEvents(Vec<(Seq, String)>);

/// The result of [`FlaggedEvents::remove_secrets`].
#[derive(Debug, Default)]
pub struct Removal {
    /// The payload to send for each flagged event. `None` if the event has been deleted since it was read.
    payloads: BTreeMap<Seq, Option<Bytes>>,
    pub found: Vec<SecretColumns>,
}

impl FlaggedEvents {
    /// Returns `None` if all events of a read may be sent as they are.
    pub fn find(conn: &Connection, read: &mut Fenced<impl HasEvents>) -> Result<Option<Self>> {
        let Fenced::Applied(output) = read else { return Ok(None) };
        let mut screen = Screen::new(conn);
        let mut flagged = Vec::new();
        for event in output.events() {
            if without_erased_values(conn, event)?.is_some() || judge(conn, &mut screen, event)?.is_some() {
                flagged.push((event.seq, event.event_id.clone()));
            }
        }
        Ok((!flagged.is_empty()).then_some(Self(flagged)))
    }

    /// Removes the secrets from the stored events, unless that has been done for another destination meanwhile.
    pub fn remove_secrets(&self, tx: &Transaction<'_>) -> Result<Removal> {
        let mut screen = Screen::new(tx);
        let mut removal = Removal::default();
        let mut edits = Vec::new();
        let mut reductions = Vec::new();
        let mut labels_by_type = BTreeMap::<_, Vec<String>>::new();
        for (seq, event_id) in &self.0 {
            let event = rows::read_event(tx, *seq)?.filter(|event| event.event_id == *event_id);
            if let Some(event) = &event
                && let Some(payload) = without_erased_values(tx, event)?
            {
                reductions.push((*seq, payload));
            } else if let Some(event) = &event
                && let Some(omitted) = judge(tx, &mut screen, event)?
            {
                labels_by_type.entry(event.key.kind.clone()).or_default().extend(omitted.labels());
                edits.push((*seq, omitted));
            }
            removal.payloads.insert(*seq, event.map(|event| event.payload));
        }
        let edit_all = || {
            for (seq, omitted) in &edits {
                removal.payloads.insert(*seq, Some(omit(tx, *seq, omitted)?));
            }
            for (seq, payload) in &reductions {
                tx.execute_cached("UPDATE outbox_events SET payload_json = ?2 WHERE seq = ?1", (seq, payload))?;
                removal.payloads.insert(*seq, Some(payload.clone().into()));
            }
            Ok(())
        };
        // A trigger protects pending events. Dropping it would change the schema, which restarts the relay.
        triggers::without(tx, edit_all).step(STEP)?;
        for (aggregate_type, labels) in labels_by_type {
            removal.found.extend(screen::record_secrets(tx, &aggregate_type, labels)?);
        }
        Ok(removal)
    }
}

impl Removal {
    /// Gives the events of the read their new payloads. The read counts as fenced if a flagged event is gone.
    pub fn apply_to<T: HasEvents>(&self, read: Fenced<T>) -> Fenced<T> {
        let Fenced::Applied(mut output) = read else { return read };
        for event in output.events() {
            match self.payloads.get(&event.seq) {
                Some(Some(payload)) => event.payload = payload.clone(),
                Some(None) => return Fenced::Lost,
                None => {}
            }
        }
        Fenced::Applied(output)
    }
}

/// Returns the payload to send if the event deletes an erased row that has come back, and has more than the key.
fn without_erased_values(conn: &Connection, event: &PendingEvent) -> Result<Option<String>> {
    let is_deletion = event.event_type.strip_prefix(event.key.kind.as_str()) == Some(".deleted");
    if !is_deletion || !meta::ERASED_ROW_RETURNED.of(AggregateName(event.key.clone())).exists(conn)? {
        return Ok(None);
    }
    let payload = String::from_utf8_lossy(&event.payload);
    Ok(deletions::key_only(conn, &payload)?.filter(|reduced| *reduced != payload))
}

fn judge(conn: &Connection, screen: &mut Screen<'_>, event: &PendingEvent) -> Result<Option<Omitted>> {
    const IS_PUBLISHED: &str =
        "SELECT 1 FROM outbox_events WHERE seq = ?1 AND status = 'published' AND payload_json = ?2";
    let Some(omitted) = screen.judge(event)? else { return Ok(None) };
    // An event that was published while its column was included must stay equal to the stream's message.
    let is_published = conn.exists(IS_PUBLISHED, (event.seq, String::from_utf8_lossy(&event.payload))).step(STEP)?;
    Ok(if is_published { None } else { Some(omitted) })
}

/// Edits a stored event, and returns its new payload.
fn omit(tx: &Transaction<'_>, seq: Seq, omitted: &Omitted) -> rusqlite::Result<Bytes> {
    const REMOVE_FORMER: &str = "UPDATE outbox_events
        SET payload_json = json_remove(payload_json, '$.data.before.' || json_quote(?2)) WHERE seq = ?1";
    for label in &omitted.before {
        tx.execute_cached(REMOVE_FORMER, (seq, label))?;
    }
    let sql = format!(
        "UPDATE outbox_events SET payload_json = json_set({}, '$.capture.omitted', json(?2))
         WHERE seq = ?1 RETURNING payload_json",
        columns::without_columns(&omitted.everywhere)
    );
    let labels = Value::from(omitted.labels()).to_string();
    tx.fetch_one(&sql, (seq, labels), |row| Ok(Bytes::copy_from_slice(row.get_ref(0)?.as_bytes()?)))
}
