//! Records erasures in the audit log, and removes the data that other entries hold. The entries themselves stay.

use std::collections::HashSet;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::places::Eraser;
use super::{Aggregates, ERASE, FIND, Inventory, inbound};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{AggregateKey, AggregateName, Seq};
use outboxd_inbox::store::columns;
use outboxd_store::outbox::audit;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

pub(super) const VERB: &str = "erase";
pub(super) const UNFINISHED: &str = "erase unfinished";

/// The detail of an erasure's entry.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ErasureRecord {
    pub(super) reason: String,
    pub(super) forced: bool,
    /// The aggregate's last version. It can be too low if the application assigns the versions.
    pub(super) version: i64,
    /// `None` without NATS, and in the entries of earlier releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) scope: Option<ErasureScope>,
}

/// Which of an aggregate's messages an erasure removes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureScope {
    pub source: String,
    /// Later events are not erased.
    pub last_seq: Seq,
}

pub(super) fn record(
    tx: &Transaction<'_>,
    actor: &str,
    aggregate: &AggregateKey,
    record: &ErasureRecord,
) -> Result<()> {
    let detail = serde_json::json!(record);
    audit::write(tx, actor, VERB, &AggregateName(aggregate.clone()).to_string(), &detail.to_string())
}

pub(super) fn record_unfinished(tx: &Transaction<'_>, actor: &str, aggregate: &AggregateName) -> Result<()> {
    audit::write(tx, actor, UNFINISHED, &aggregate.to_string(), "some data was left; repeat the erasure")
}

/// The detail of a discard: an outbox event, or an inbound `message`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Discard {
    aggregate_type: String,
    aggregate_id: String,
    message: Option<DiscardedMessage>,
    erased: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct DiscardedMessage {
    aggregate_type: Option<String>,
    aggregate_id: Option<String>,
    headers_json: Option<String>,
    payload: String,
}

impl Discard {
    fn holds_data_of(self, aggregates: &Aggregates) -> bool {
        let contains = |kind: &str, id: &str| aggregates.contains(&AggregateKey::new(kind, id));
        match self.message {
            _ if self.erased => false,
            None => contains(&self.aggregate_type, &self.aggregate_id),
            Some(DiscardedMessage { aggregate_type: Some(kind), aggregate_id: Some(id), .. }) => contains(&kind, &id),
            Some(DiscardedMessage { headers_json, payload, .. }) => {
                let headers = columns::parse_headers(headers_json.as_deref());
                let message = InboundMessage { headers, payload: payload.into(), ..InboundMessage::default() };
                inbound::owner(&message, aggregates).is_some()
            }
        }
    }
}

/// Finds the discards, which hold whole events, and the retries of inbound events in which an earlier release has
/// stored a handler's error.
pub(super) fn find(conn: &Connection, aggregates: &Aggregates, _: &mut Inventory) -> Result<Vec<i64>> {
    const SQL: &str = "SELECT id, verb = 'inbox retry', target, detail FROM outboxd_audit
        WHERE verb GLOB '* discard*' OR verb = 'inbox retry' AND detail GLOB '*:*' ORDER BY id DESC";
    let mut statement = conn.prepare(SQL).step(FIND)?;
    let mut entries = statement.query([]).step(FIND)?;
    let mut found = Vec::new();
    let mut discarded = HashSet::new();
    while let Some(entry) = entries.next().step(FIND)? {
        let target = text(entry, 2).step(FIND)?;
        let holds_data = if entry.get(1).step(FIND)? {
            discarded.contains(&*target) || inbound::is_owned(conn, &target, aggregates)?
        } else {
            let discard: Discard = serde_json::from_str(&text(entry, 3).step(FIND)?).unwrap_or_default();
            let is_inbound = discard.message.is_some();
            let holds_data = discard.holds_data_of(aggregates);
            if holds_data && is_inbound {
                discarded.insert(target.into_owned());
            }
            holds_data
        };
        if holds_data {
            found.push(entry.get(0).step(FIND)?);
        }
    }
    // A retry is found through the discard that follows it.
    found.reverse();
    Ok(found)
}

pub(super) fn erase(eraser: &Eraser<'_>, id: i64) -> Result<bool> {
    const SQL: &str =
        "UPDATE outboxd_audit SET detail = iif(verb = 'inbox retry', 'erased', json_set(json_remove(detail,
            '$.payload_json', '$.payload_hex', '$.headers_json', '$.last_error',
            '$.message.payload', '$.message.headers_json', '$.message.reason'), '$.erased', json('true')))
        WHERE id = ?1";
    eraser.tx.execute_cached(SQL, [id]).step(ERASE).map(|_| true)
}
