//! An event at a table handler, with what its headers and its envelope say about where it comes from.

use std::borrow::Cow;
use std::rc::Rc;

use rusqlite::Transaction;

use super::change;
use super::divergence::Divergence;
use super::names::NameClaim;
use super::session::CopySession;
use super::state::{CopiedTable, Origin};
use outboxd_event::envelope::cloudevent::decode_header;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::{Millis, Seq, time};
use outboxd_inbox::handlers::{HandlerContext, HandlerError};
use outboxd_inbox::types::TableTarget;
use outboxd_store::sqlite::error::Result;

pub(super) struct Arrival<'a> {
    pub(super) tx: &'a Transaction<'a>,
    pub(super) event: &'a InboundEvent<'a>,
    pub(super) context: &'a HandlerContext<'a>,
    pub(super) session: &'a CopySession,
    pub(super) target: &'a TableTarget,
    /// The aggregate type of the source's table.
    aggregate_type: &'a str,
    /// The value of the source column: the tenant if the message names one and the source keeps that name, and
    /// otherwise the event's source.
    pub(super) label: Cow<'a, str>,
    claim: NameClaim,
    /// When the source made the change.
    pub(super) at: Option<Millis>,
}

impl<'a> Arrival<'a> {
    pub(super) fn new(
        tx: &'a Transaction<'a>,
        event: &'a InboundEvent<'a>,
        context: &'a HandlerContext<'a>,
        target: &'a TableTarget,
        aggregate_type: Option<&'a str>,
    ) -> Result<Self> {
        let name: Cow<'a, str> = if target.source_column.is_none() {
            "".into()
        } else if let Some(tenant) = context.message.headers.get("Outboxd-Tenant").filter(|raw| !raw.is_empty()) {
            decode_header(tenant).unwrap_or(tenant.into())
        } else {
            Cow::Borrowed(&*event.source)
        };
        let at = change::occurred_at(event).or_else(|| time::parse(context.message.headers.get("ce-time")?));
        let aggregate_type = aggregate_type.unwrap_or_default();
        let session = CopySession::of(context);
        let claim = NameClaim::read(tx, session, &event.source, &name, at)?;
        let label = if matches!(claim, NameClaim::Yields(_)) { Cow::Borrowed(&*event.source) } else { name };
        Ok(Self { tx, event, context, session, target, aggregate_type, label, claim, at })
    }

    pub(super) fn header(&self, name: &str) -> Option<&'a str> {
        self.context.message.headers.get(name)
    }

    pub(super) fn origin<'b>(&'b self, table: &'b str) -> Origin<'b> {
        Origin { table, label: &self.label, source: &self.event.source, aggregate_type: self.aggregate_type }
    }

    /// Returns the state of the table to which the event is applied.
    pub(super) fn open(&self, table: &str) -> std::result::Result<Rc<CopiedTable>, HandlerError> {
        self.claim.settle(self.tx, self.session, &self.event.source, &self.label)?;
        Ok(self.session.open(self.tx, self.origin(table), Some(self.target))?)
    }

    pub(super) fn is_before(&self, time: Millis) -> bool {
        self.at.is_some_and(|at| at < time)
    }

    /// Returns the position of the event in its source's outbox.
    pub(super) fn seq(&self) -> Option<Seq> {
        self.header("Outboxd-Seq")?.parse().ok()
    }

    /// Returns whether the source wrote the event before a resync that has confirmed the table. As with versions, both
    /// its position and its time must show that.
    pub(super) fn is_superseded(&self, copy: &CopiedTable) -> bool {
        let Some(resync) = &copy.resync else { return false };
        let has_earlier_seq = || self.seq().zip(resync.seq).is_some_and(|(own, start)| own < start);
        self.precedes_confirmation(copy) && self.is_before(resync.at) && has_earlier_seq()
    }

    /// Returns whether the source made the change before the scan of a resync that has confirmed the table.
    fn precedes_confirmation(&self, copy: &CopiedTable) -> bool {
        copy.confirmed_at.is_some_and(|at| self.is_before(at))
    }

    /// Returns whether an operator has published the event again, under a new message id.
    pub(super) fn is_replay(&self) -> bool {
        self.header("Nats-Msg-Id").is_some_and(|id| !id.ends_with(&*self.event.event_id))
    }

    /// Returns whether the stream has the event before the start of the table's latest resync.
    pub(super) fn precedes_resync(&self, copy: &CopiedTable) -> bool {
        copy.resync.as_ref().is_some_and(|resync| self.context.message.stream_seq < resync.stream_seq)
    }

    /// Records a divergence that the event shows, unless a resync follows or has followed the event.
    pub(super) fn diverge(&self, copy: &CopiedTable, divergence: Divergence) -> Result<()> {
        let precedes_running_resync = copy.active_at.is_some() && self.precedes_resync(copy);
        if precedes_running_resync || self.precedes_confirmation(copy) {
            return Ok(());
        }
        self.session.diverge(self.tx, copy, divergence)
    }
}
