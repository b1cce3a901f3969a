//! Connects the table handlers to the inbox.

use std::any::Any;
use std::sync::Arc;

use rusqlite::{Connection, Transaction};

use super::displaced::RowRestorer;
use super::resync::MarkerHandler;
use super::session::CopySession;
use super::sweep::{self, Sweeper};
use super::{TableHandler, own, routing, state};
use outboxd_event::Millis;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::handlers::copier::{Copier, CopyNotice, CopyTransaction, Gap};
use outboxd_inbox::handlers::enforcement::{Enforcement, EnforcementGuard};
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_inbox::handlers::{Handler, HandlerContext, HandlerError};
use outboxd_inbox::types::{Disposition, InboxSettings, TableTarget};
use outboxd_store::sqlite::error::Result;

/// The implementation of `apply = "table"`.
#[derive(Debug)]
pub struct TableCopier;

impl Copier for TableCopier {
    fn row_handler(&self, pattern: &str, target: &TableTarget) -> Arc<dyn Handler> {
        Arc::new(InSession(TableHandler::new(pattern, target)))
    }

    fn marker_handler(&self, target: &TableTarget) -> Arc<dyn Handler> {
        Arc::new(InSession(MarkerHandler(target.clone())))
    }

    fn restorer(&self) -> Arc<dyn Handler> {
        Arc::new(InSession(RowRestorer::default()))
    }

    fn begin(&self, tx: &Transaction<'_>, settings: &InboxSettings) -> Result<Box<dyn CopyTransaction>> {
        if settings.is_copy() {
            state::create_tables(tx)?;
        }
        Ok(Box::new(CopySession::default()))
    }

    fn record_gap(&self, tx: &Transaction<'_>, gap: Gap<'_>) -> Result<()> {
        match gap {
            Gap::Dropped => state::record_loss(tx),
            Gap::NewPosition => state::record_new_position(tx),
            Gap::Discarded { source, aggregate_type } => state::record_discard(tx, source, aggregate_type),
        }
    }

    fn sources_digest(&self, tx: &Transaction<'_>) -> Result<u64> {
        routing::digest(tx)
    }
}

impl CopySession {
    pub(super) fn of<'a>(context: &HandlerContext<'a>) -> &'a Self {
        let session: &dyn Any = context.copies;
        session.downcast_ref().expect("an inbox gets its handlers and their transaction from the same copier")
    }
}

impl CopyTransaction for CopySession {
    fn note_gap(&self, tx: &Transaction<'_>, gap: Gap<'_>) -> Result<()> {
        if let Gap::Dropped = gap {
            return self.note_loss(tx);
        }
        TableCopier.record_gap(tx, gap)?;
        self.invalidate();
        Ok(())
    }

    fn note_own_event(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        message: &InboundMessage,
        target: &TableTarget,
    ) -> Result<()> {
        own::note_event(tx, self, event, message, target)
    }

    fn note_other_event(&self, tx: &Transaction<'_>, event: &InboundEvent<'_>) -> Result<()> {
        self.note_shared_versions(tx, event)
    }

    fn sweep(
        &self,
        tx: &Transaction<'_>,
        inbox: &Inbox,
        enforcement: &EnforcementGuard<'_>,
        failure: Option<&str>,
        now: Millis,
    ) -> Result<()> {
        Sweeper { tx, inbox, session: self, enforcement, now }.run(failure)
    }

    fn is_sweeping(&self, tx: &Transaction<'_>, inbox: &Inbox) -> Result<bool> {
        sweep::is_due(tx, inbox.name())
    }

    fn finish(&self, tx: &Transaction<'_>, inbox: &Inbox, now: Millis) -> Result<Vec<CopyNotice>> {
        self.perform_effects(tx, inbox.name(), now)
    }
}

/// Takes back what a handler has added to the session if it fails, as the inbox does with its writes.
struct InSession<H>(H);

impl<H: Handler> Handler for InSession<H> {
    fn apply(
        &self,
        tx: &Transaction<'_>,
        event: &InboundEvent<'_>,
        context: &HandlerContext<'_>,
    ) -> std::result::Result<Disposition, HandlerError> {
        let session = CopySession::of(context);
        let mark = session.mark();
        self.0.apply(tx, event, context).inspect_err(|_| session.roll_back(mark))
    }

    fn accepts(&self, conn: &Connection, event: &InboundEvent<'_>) -> bool {
        self.0.accepts(conn, event)
    }

    fn enforcement(&self) -> Enforcement {
        self.0.enforcement()
    }
}
