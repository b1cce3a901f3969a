//! Applies an operator's changes.
//!
//! A change goes through the daemon if one is running, and is otherwise applied directly to the database. A tenant's
//! file is always changed directly, and its daemon notices that like any other write.

pub(super) mod bulk;

use std::future::ready;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use rusqlite::Connection;

use crate::cli::context::{self, Context};
use crate::cli::error::CliError;
use crate::control::operate::series::{FrontEnd, Series};
use crate::control::operate::{self, Outcome, OutcomeKind};
use crate::control::protocol::{Fault, Request, WebhookAction};
use crate::limits;
use outboxd_capture::inline::sidecar;
use outboxd_copy::TableCopier;
use outboxd_inbox::handlers::Handlers;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_setup::upgrade;
use outboxd_store::outbox::pause;
use outboxd_store::sqlite::connection::{self, ConnectionSettings, Synchronous};
use outboxd_store::sqlite::error::{Step, StoreError};
use outboxd_store::sqlite::journal::Journal;
use outboxd_store::sqlite::wal;
use outboxd_store::sqlite::writes::yielder::Yielder;

const COMMIT: &str = "commit the change";

/// Applies a change through the daemon or, if none is running, directly in one transaction.
///
/// A daemon that does not respond or denies access is never bypassed.
pub(super) fn change<T: OutcomeKind>(context: &Context, request: &Request) -> Result<T, CliError> {
    Session::new(context).change(request)
}

/// A series of changes. Without a daemon they share one connection, because opening one parses the whole schema and
/// closing the last one checkpoints the WAL.
pub(super) struct Session<'a> {
    context: &'a Context,
    conn: Option<Connection>,
    yielder: Option<Yielder>,
}

impl<'a> Session<'a> {
    pub(super) fn new(context: &'a Context) -> Self {
        Self { context, conn: None, yielder: None }
    }

    pub(super) fn database(&self) -> &Path {
        self.context.database()
    }

    /// Like [`change`].
    pub(super) fn change<T: OutcomeKind>(&mut self, request: &Request) -> Result<T, CliError> {
        if self.context.config().tenant.is_none()
            && let Some(outcome) = self.context.ask(request)?
        {
            return Ok(outcome);
        }
        self.context.require_valid()?;
        Ok(T::from_outcome(self.apply(request)?)?)
    }

    fn apply(&mut self, request: &Request) -> Result<Outcome, StoreError> {
        let conn = match &mut self.conn {
            Some(conn) => conn,
            none => none.insert(open(self.context)?),
        };
        let is_series = matches!(
            request,
            Request::CaptureAdd { .. }
                | Request::CaptureBackfill { .. }
                | Request::CopyResync { .. }
                | Request::CaptureExclude { .. }
                | Request::Erase { .. }
                | Request::EventsDiscard { is_backlog: true, .. }
                | Request::Webhook {
                    action: WebhookAction::Remove(_) | WebhookAction::Discard { is_backlog: true, .. },
                    ..
                }
        );
        let path = self.context.database();
        let mut outcome = if is_series {
            let yielder = self.yielder.get_or_insert_with(|| Yielder::new(&path.canonicalize().unwrap_or(path.into())));
            apply_yielding(self.context, conn, yielder, request)?
        } else {
            apply_directly(self.context, conn, request)?
        };
        if request.adds_or_removes_capture() {
            sidecar::save(conn);
        }
        if let Outcome::Paused(paused) = &mut outcome {
            // A pause of all tenants waits for their files together.
            let timeout = if self.context.is_one_of_many() { Duration::ZERO } else { limits::PAUSE_WAIT };
            paused.obeyed = await_pause(conn, request, timeout)?;
        }
        Ok(outcome)
    }
}

/// A session blocks, so its futures are complete when they are returned. See [`drive`].
impl FrontEnd for Session<'_> {
    type Error = CliError;

    fn run_one<T: OutcomeKind>(&mut self, request: &Request) -> impl Future<Output = Result<T, CliError>> + Send {
        ready(self.change(request))
    }

    fn fault(error: &CliError) -> Fault {
        Fault { exit: error.exit, what: error.message.clone(), fix: error.fix.clone() }
    }

    fn rest(duration: Duration) -> impl Future<Output = ()> + Send {
        std::thread::sleep(duration);
        ready(())
    }
}

/// A [`Session`] whose changes form one paced [`Series`].
pub(super) struct PacedSession<'a> {
    session: Session<'a>,
    series: Series,
}

impl<'a> PacedSession<'a> {
    pub(super) fn new(context: &'a Context) -> Self {
        Self { session: Session::new(context), series: Series::default() }
    }

    /// Like [`change`], after the pause that the previous change calls for.
    pub(super) fn change<T: OutcomeKind>(&mut self, request: &Request) -> Result<T, CliError> {
        drive(self.series.run_next(&mut self.session, request))
    }
}

/// Runs one of the [`series`](operate::series) on a [`Session`].
pub(super) fn drive<T>(series: impl Future<Output = T>) -> T {
    series.now_or_never().expect("a session's futures are always ready")
}

fn open(context: &Context) -> Result<Connection, StoreError> {
    let path = context.database();
    let settings =
        ConnectionSettings { busy_timeout: context.config().database.busy_timeout, ..ConnectionSettings::default() };
    let mut conn = connection::open_outbox(path, &settings)?.conn;
    upgrade::prepare_to_write(&mut conn, path)?;
    Ok(conn)
}

pub(super) fn inboxes(context: &Context, conn: &Connection) -> Result<Inboxes, StoreError> {
    Inboxes::new(conn, context.config().inbox_settings(&context.source(conn)?), &Handlers::default(), &TableCopier)
}

/// Like [`apply_directly`], for long series of requests. Like the daemon, it yields to the open transactions of other
/// processes, because a commit makes a deferred transaction fail.
fn apply_yielding(
    context: &Context,
    conn: &Connection,
    yielder: &Yielder,
    request: &Request,
) -> Result<Outcome, StoreError> {
    // An erasure holds the write lock no longer than retention, so it syncs the WAL afterwards.
    let syncs_later = matches!(request, Request::Erase { .. }) && Journal::of(conn)? == Journal::Wal;
    connection::set_synchronous(conn, if syncs_later { Synchronous::Normal } else { Synchronous::Full })?;
    let inboxes = inboxes(context, conn)?;
    let actor = context::actor();
    loop {
        let tx = yielder.begin(conn).map_err(|error| error.with_path(context.database()))?;
        let outcome = operate::execute(&tx, request, &inboxes, &actor, context::now())?;
        if yielder.may_commit(&tx)? {
            tx.commit().step(COMMIT)?;
            yielder.finish();
            if syncs_later {
                wal::sync(Path::new(conn.path().unwrap_or_default()))?;
            }
            return Ok(outcome);
        }
    }
}

fn apply_directly(context: &Context, conn: &mut Connection, request: &Request) -> Result<Outcome, StoreError> {
    let tx = connection::begin(conn, context.database())?;
    let inboxes = inboxes(context, &tx)?;
    let outcome = operate::execute(&tx, request, &inboxes, &context::actor(), context::now());
    let committed = outcome.and_then(|outcome| tx.commit().step(COMMIT).map(|()| outcome));
    committed.or_else(|error| operate::after_rollback(request, error))
}

/// Waits until the pause is in effect. A daemon with a different socket, or none, may be publishing from this database.
fn await_pause(conn: &Connection, request: &Request, timeout: Duration) -> Result<bool, StoreError> {
    let deadline = Instant::now() + timeout;
    while !operate::pause_has_taken_effect(conn, request, context::now())? {
        if Instant::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(pause::POLL_INTERVAL);
    }
    Ok(true)
}
