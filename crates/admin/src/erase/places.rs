//! The list of the tables that can hold data of an aggregate.
//!
//! A table that stores payloads, or errors that can quote them, needs an entry here and a row in docs/data.md.

use rusqlite::{Connection, Transaction};

use super::{Aggregates, ERASE, FIND, Inventory, audit_log, inbound, is_referenced, outbound};
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_relay::webhook::store::{self, StoredWebhook};
use outboxd_store::outbox::{lease, rows};
use outboxd_store::schema::{self, ddl};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// One kind of row that an erasure covers.
pub struct Place {
    /// Its name in requests and in JSON.
    pub name: &'static str,
    /// What one row is called, and what several are.
    pub nouns: (&'static str, &'static str),
    /// Returns the rows that hold data, in the order of their erasure, and adds what is undelivered to the inventory.
    pub(super) find: fn(&Connection, &Aggregates, &mut Inventory) -> Result<Vec<i64>>,
    /// Erases a row, which may have changed or disappeared since it was found. Returns false if it keeps its data.
    pub(super) erase: fn(&Eraser<'_>, i64) -> Result<bool>,
}

/// A row through which others are found comes after them.
pub static PLACES: &[Place] = &[
    Place { name: "audit", nouns: ("audit entry", "audit entries"), find: audit_log::find, erase: audit_log::erase },
    Place {
        name: "waiting",
        nouns: ("waiting event", "waiting events"),
        find: inbound::find_waiting,
        erase: inbound::erase_waiting,
    },
    Place {
        name: "inbox",
        nouns: ("inbox event or dead letter", "inbox events and dead letters"),
        find: inbound::find_stored,
        erase: inbound::erase_stored,
    },
    Place {
        name: "outbox",
        nouns: ("outbox event", "outbox events"),
        find: outbound::find_events,
        erase: outbound::erase_event,
    },
    Place {
        name: "deliveries",
        nouns: ("webhook delivery", "webhook deliveries"),
        find: outbound::find_deliveries,
        erase: outbound::erase_deliveries,
    },
    Place {
        name: "saved_rows",
        nouns: ("row saved by a trigger", "rows saved by triggers"),
        find: find_saved_rows,
        erase: erase_saved_row,
    },
    Place {
        name: "responses",
        nouns: ("stored response", "stored responses"),
        find: find_responses,
        erase: erase_response,
    },
];

/// What the rows of one transaction have in common.
pub(super) struct Eraser<'a> {
    pub(super) tx: &'a Transaction<'a>,
    pub(super) force: bool,
    pub(super) webhooks: Vec<StoredWebhook>,
    /// The events that a relay may be publishing, in ascending order.
    in_flight: Vec<Seq>,
    pub(super) now: Millis,
    pub(super) is_inbox_referenced: bool,
    pub(super) is_outbox_referenced: bool,
}

impl<'a> Eraser<'a> {
    pub(super) fn new(tx: &'a Transaction<'a>, force: bool) -> Result<Self> {
        // Expired leases count, because the relay may still have their rows in memory.
        let in_flight = if lock_file::has_leader(tx) { lease::leased_rows(tx, Millis::MIN)? } else { vec![] };
        let is_inbox_referenced = is_referenced(tx, "inbox_events")?;
        let is_outbox_referenced = is_referenced(tx, "outbox_events")?;
        let now = tx.fetch_one("SELECT unixepoch() * 1000", [], |row| row.get(0)).step(ERASE)?;
        Ok(Self { tx, force, webhooks: store::list(tx)?, in_flight, now, is_inbox_referenced, is_outbox_referenced })
    }

    pub(super) fn is_in_flight(&self, seq: Seq) -> bool {
        self.in_flight.binary_search(&seq).is_ok()
    }
}

/// Returns the first column of the rows whose next two columns name one of the aggregates.
pub(super) fn select(conn: &Connection, sql: &str, aggregates: &Aggregates) -> Result<Vec<i64>> {
    let mut statement = conn.prepare(sql).step(FIND)?;
    let mut found = Vec::new();
    for row in statement.query_map([], |row| Ok((row.get::<_, i64>(0)?, rows::key(row, 1)?))).step(FIND)? {
        let (id, aggregate) = row.step(FIND)?;
        if aggregates.contains(&aggregate) {
            found.push(id);
        }
    }
    Ok(found)
}

/// The triggers of an inline capture leave a copy of a row behind if they turn out not to need it.
fn find_saved_rows(conn: &Connection, aggregates: &Aggregates, _: &mut Inventory) -> Result<Vec<i64>> {
    select(conn, "SELECT id, rtrim(aggregate_type, char(1)), aggregate_id FROM outboxd_capture_rows", aggregates)
}

/// The ID may belong to another copy by now. No trigger needs that either, because its statement has ended.
fn erase_saved_row(eraser: &Eraser<'_>, id: i64) -> Result<bool> {
    eraser.tx.execute_cached("DELETE FROM outboxd_capture_rows WHERE id = ?1", [id]).step(ERASE).map(|_| true)
}

/// Only requests for the example's assets have a stored response.
fn find_responses(conn: &Connection, aggregates: &Aggregates, _: &mut Inventory) -> Result<Vec<i64>> {
    const SQL: &str = "SELECT id, request ->> 'put' FROM outboxd_idempotency WHERE json_valid(request)";
    if schema::columns(conn, ddl::IDEMPOTENCY.name).step(FIND)?.is_empty() {
        return Ok(Vec::new());
    }
    let is_erased = |id: &str| aggregates.contains(&AggregateKey::new("asset", id));
    let found = conn.fetch_all(SQL, [], |row| is_erased(&text(row, 1)?).then(|| row.get(0)).transpose());
    Ok(found.step(FIND)?.into_iter().flatten().collect())
}

fn erase_response(eraser: &Eraser<'_>, id: i64) -> Result<bool> {
    eraser.tx.execute_cached("DELETE FROM outboxd_idempotency WHERE id = ?1", [id]).step(ERASE).map(|_| true)
}
