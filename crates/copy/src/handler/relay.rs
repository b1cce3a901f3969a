//! Keeps a change from circulating between copies that capture what they apply.
//!
//! The event that such a capture writes lists, in [`VIA`], a hash for each table that the change has been in. A table
//! that finds itself there does not apply the change again. Comparing values would not do: the echoes of two quick
//! updates would overwrite each other for ever.

use rusqlite::Transaction;
use twox_hash::XxHash64;

use super::session::{CopySession, Effect};
use super::target::TargetTable;
use outboxd_capture::external::log;
use outboxd_event::headers::VIA;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::{Seq, limits};
use outboxd_inbox::handlers::{HandlerContext, HandlerError};
use outboxd_store::outbox::generation::highest_seq;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::triggers;

/// The events after one `seq` and up to another, which an inline capture has written, and the headers that they need.
#[derive(Debug)]
pub(super) struct RelayedEvents {
    after: Seq,
    last: Seq,
    headers: String,
}

/// The way of a change up to this copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Path<'a> {
    /// The value of [`VIA`] in its event.
    pub(super) via: Option<&'a str>,
    /// The source and the table of its event.
    pub(super) source: &'a str,
    pub(super) table: &'a str,
    pub(super) own_source: &'a str,
}

fn token(source: &str, table: &str) -> String {
    format!("{:016x}", XxHash64::oneshot(0, format!("{source}\n{}", table.to_ascii_lowercase()).as_bytes()))
}

impl<'a> Path<'a> {
    pub(super) fn of(event: &'a InboundEvent<'_>, context: &'a HandlerContext<'_>, table: &'a str) -> Self {
        Self {
            via: context.message.headers.get(VIA),
            source: &event.source,
            table,
            own_source: &context.settings.own_source,
        }
    }

    /// Returns whether the change has already been in this table.
    pub(super) fn includes(self, table: &TargetTable) -> bool {
        let Some(via) = self.via else { return false };
        let own = token(self.own_source, &table.name);
        via.split(',').enumerate().any(|(hop, token)| token == own || hop >= limits::COPY_HOPS)
    }

    fn headers(self, table: &TargetTable) -> String {
        let from = token(self.source, self.table);
        let earlier = self.via.iter().flat_map(|via| via.split(',')).take(limits::COPY_HOPS);
        let is_token = |hop: &&str| hop.len() == from.len() && hop.bytes().all(|b| b.is_ascii_hexdigit());
        let earlier = earlier.filter(is_token).filter(|hop| *hop != from);
        let own = token(self.own_source, &table.name);
        serde_json::json!({ VIA: Vec::from_iter(earlier.chain([&*from, &*own])).join(",") }).to_string()
    }

    /// Runs `write`, and marks the events that the captures of `table` make of its changes.
    pub(super) fn relay<T>(
        self,
        tx: &Transaction<'_>,
        session: &CopySession,
        table: &TargetTable,
        write: impl FnOnce() -> std::result::Result<T, HandlerError>,
    ) -> std::result::Result<T, HandlerError> {
        let outbox_end = table.has_inbound_capture.then(|| highest_seq(tx)).transpose()?;
        let log_end = table.has_external_capture.then(|| log::end(tx)).transpose()?;
        let result = write()?;
        if let Some(after) = outbox_end {
            session.push(Effect::Relayed(RelayedEvents {
                after,
                last: highest_seq(tx)?,
                headers: self.headers(table),
            }));
        }
        if let Some(after) = log_end {
            log::set_headers(tx, after, &self.headers(table))?;
        }
        Ok(result)
    }
}

/// Gives relayed events their headers. A trigger protects pending events because the relay may have read them, but
/// these are not committed yet.
pub(super) fn set_headers(tx: &Transaction<'_>, relayed: &[RelayedEvents]) -> Result<()> {
    const SQL: &str =
        "UPDATE outbox_events SET headers_json = ?3 WHERE seq > ?1 AND seq <= ?2 AND headers_json IS NULL";
    const STEP: &str = "mark the events of copied changes";
    if relayed.is_empty() {
        return Ok(());
    }
    let update =
        |events: &RelayedEvents| tx.execute_cached(SQL, (events.after, events.last, &events.headers)).map(drop);
    triggers::without(tx, || relayed.iter().try_for_each(update)).step(STEP)
}
