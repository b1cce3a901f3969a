//! Runs one handler for one event, together with the event's dedupe record.

use std::time::Instant;

use rusqlite::Connection;

use super::ApplyJob;
use crate::handlers::{Handler, HandlerContext, HandlerError};
use crate::store::dedupe_table;
use crate::types::Disposition;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::limits;
use outboxd_store::outbox::derived_ids::{self, Cause};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;

/// Removes the progress handler when dropped, so that it cannot affect the next job even if the handler panics.
struct TimeoutGuard<'a>(&'a Connection);

impl Drop for TimeoutGuard<'_> {
    fn drop(&mut self) {
        // This only fails if SQLite was built without progress handlers, in which case none is installed.
        let _ = self.0.progress_handler(0, None::<fn() -> bool>);
    }
}

/// The result of one attempt to handle an event.
pub(super) type HandlerResult = std::result::Result<Disposition, HandlerError>;

impl ApplyJob<'_> {
    /// Writes the dedupe record and runs the handler, atomically.
    pub(super) fn attempt(
        &self,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        handler: &dyn Handler,
    ) -> Result<HandlerResult> {
        self.enforcement.set(handler.enforcement())?;
        let key = self.inbox.dedupe_key(event);
        let run = || derived_ids::during(self.cause(event), || self.run_handler(message, event, handler));
        if self.has_triggers {
            return self.in_savepoint(|| self.run_once(&key, event, run));
        }
        // A savepoint copies each page that changes in it, so the record is written outside and deleted after a failure.
        self.run_once(&key, event, || {
            // A failed statement rolls itself back.
            let result = if handler.is_single_statement() { run()? } else { self.in_savepoint(run)? };
            if result.is_err() {
                self.dedupe.delete(&key)?;
            }
            Ok(result)
        })
    }

    /// Writes the dedupe record, and calls `run` unless the event is a duplicate.
    fn run_once(
        &self,
        key: &str,
        event: &InboundEvent<'_>,
        run: impl FnOnce() -> Result<HandlerResult>,
    ) -> Result<HandlerResult> {
        match self.insert_dedupe_record(key, event) {
            Ok(true) => run(),
            Ok(false) => Ok(Ok(Disposition::Duplicate)),
            Err(error) => self.blame_dedupe_table(error).map(Err),
        }
    }

    /// Calls `run`, and rolls back its changes if the handler fails.
    fn in_savepoint(&self, run: impl FnOnce() -> Result<HandlerResult>) -> Result<HandlerResult> {
        self.tx.execute_cached("SAVEPOINT outboxd_message", []).step("create the savepoint for a message")?;
        let result = run()?;
        if result.is_err() {
            self.tx.execute_cached("ROLLBACK TO outboxd_message", []).step("roll back a message")?;
        }
        self.tx.execute_cached("RELEASE outboxd_message", []).step("release the savepoint for a message")?;
        Ok(result)
    }

    fn cause<'b>(&'b self, event: &'b InboundEvent<'_>) -> Cause<'b> {
        let own_source = &self.inbox.settings.own_source;
        Cause { own_source, inbox: self.inbox.name(), source: &event.source, event_id: &event.event_id }
    }

    /// Lets an event wait if its record was refused by a table that takes no record at all. Returns any other error.
    fn blame_dedupe_table(&self, error: StoreError) -> Result<HandlerError> {
        let is_refused = matches!(error, StoreError::Constraint(_) | StoreError::Sqlite(_)) && !self.tx.is_autocommit();
        let problem = if is_refused { dedupe_table::find_problem(self.tx)? } else { None };
        let Some(problem) = problem else { return Err(error) };
        let doctor = suggest!(Doctor);
        Ok(HandlerError::Blocked(format!(
            "processed_events cannot take the inbox's records: {problem}; run `{doctor}`"
        )))
    }

    pub(super) fn context<'b>(&'b self, message: &'b InboundMessage) -> HandlerContext<'b> {
        let settings = &self.inbox.settings;
        let now = self.now;
        HandlerContext {
            settings,
            stream: &self.stream,
            message,
            now,
            timestamp: &self.timestamp,
            copies: &*self.copies,
            schema_cookie: self.schema_cookie,
        }
    }

    /// Runs the handler, interrupting its statements after [`limits::HANDLER_TIMEOUT`].
    pub(super) fn run_handler(
        &self,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        handler: &dyn Handler,
    ) -> Result<HandlerResult> {
        /// The number of SQLite VM instructions between two clock checks, which take a fraction of a millisecond.
        const STEPS: i32 = 10_000;
        let began = Instant::now();
        let is_timed_out = move || began.elapsed() > limits::HANDLER_TIMEOUT;
        self.tx.progress_handler(STEPS, Some(is_timed_out)).step("set the timeout of a handler")?;
        let guard = TimeoutGuard(self.tx);
        let outcome = handler.apply(self.tx, event, &self.context(message));
        drop(guard);
        let stopped =
            || format!("the handler of type {:?} was stopped after {:?}", event.event_type, limits::HANDLER_TIMEOUT);
        let result = match outcome {
            // A full disk also rolls the transaction back, but the handler is not to blame for that.
            Err(HandlerError::Store(error)) => return Err(error),
            Err(_) if is_timed_out() => Err(HandlerError::Failed(stopped())),
            result => result,
        };
        if self.tx.is_autocommit() {
            // ON CONFLICT ROLLBACK, RAISE(ROLLBACK) or an interrupted write has rolled back the other messages too.
            let rolled_back =
                || format!("the handler of type {:?} rolled the whole transaction back", event.event_type);
            return Err(StoreError::RolledBack(if is_timed_out() { stopped() } else { rolled_back() }));
        }
        Ok(result)
    }

    /// Writes the dedupe record. Returns `false` if the event is a duplicate.
    fn insert_dedupe_record(&self, key: &str, event: &InboundEvent<'_>) -> Result<bool> {
        // The new record is kept even if an older one exists, because the two are equivalent.
        Ok(self.dedupe.insert(key, self.record_timestamp())?
            && !self.dedupe.has_older_format(&self.inbox.settings, event)?)
    }
}
