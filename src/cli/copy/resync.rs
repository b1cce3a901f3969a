//! `outboxd copy resync`: one request per transaction, and one table after the other.
//!
//! Each table's first event must be in the stream before its rows are read, so this needs a running relay.

use std::time::{Duration, Instant};

use serde::Serialize;

use crate::cli::capture::stall::{STALL_TIMEOUT, Stall};
use crate::cli::context::Context;
use crate::cli::control::Session;
use crate::cli::progress::Progress;
use crate::cli::render::escape_control;
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit};
use crate::control::client::RequestOutcome;
use crate::control::operate::{ResyncStep, Tally};
use crate::control::protocol::Request;
use crate::status::document::Status;
use crate::telemetry::humanize::count;
use crate::telemetry::shared_status::CaptureLog;
use outboxd_capture::Captures;
use outboxd_copy::resync::{self, ResyncProgress, StartState};
use outboxd_event::backoff::doubled;
use outboxd_setup::direct;
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::writes::pacer::Pacer;
use outboxd_store::suggest;

/// The pause between two looks at the daemon's progress doubles up to the second of these.
const POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(200)];

#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct ResyncReport(Vec<TableResult>);

#[derive(Serialize)]
struct TableResult {
    table: String,
    /// The rows that were sent.
    rows: u64,
    skipped: bool,
    /// Why the table was skipped.
    detail: String,
}

/// Resyncs these tables, or all that can have copies.
pub(super) fn resync(context: &Context, tables: &[String]) -> Result<ResyncReport, CliError> {
    if !context.uses_nats() {
        return Err(CliError::failure("this database publishes to no stream, so it has no copies")
            .fix(format!("to send every row to its webhooks, run `{}`", suggest!(CaptureBackfill, "--all"))));
    }
    let captured = direct::read(context.database(), resync::tables)?;
    if captured.is_empty() && tables.is_empty() {
        return Err(CliError::failure(format!("no table of {} is captured", context.database().display()))
            .fix("run this command at the source, and not at the copy"));
    }
    if !lock_file::has_relay(context.database()) && matches!(context.send(&Request::Status), RequestOutcome::NoDaemon) {
        return Err(CliError::unavailable("no daemon is running on this database; nothing was sent")
            .fix("start the daemon and try again"));
    }
    require_publishing(context)?;
    let mut resync = Resync::new(context)?;
    let mut results = Vec::new();
    for table in if tables.is_empty() { &captured } else { tables } {
        results.push(match resync.run(table) {
            Ok(ResyncProgress { table, rows, .. }) => {
                TableResult { table, rows, skipped: false, detail: String::new() }
            }
            Err(error) if error.exit == Exit::Failure && tables.len() != 1 => {
                TableResult { table: table.clone(), rows: 0, skipped: true, detail: error.message }
            }
            Err(error) => return Err(error),
        });
    }
    Ok(ResyncReport(results))
}

/// A first event that is published only later would begin a resync that never ends.
fn require_publishing(context: &Context) -> Result<(), CliError> {
    let Ok(Some(status)) = context.ask::<Status>(&context.status_request()) else { return Ok(()) };
    if status.paused_until.is_some() {
        return Err(CliError::unavailable("publishing is paused; nothing was sent")
            .fix(format!("run `{}` and try again", suggest!(Resume))));
    }
    if !status.nats.connected && !status.nats.connecting && !status.nats.reason.is_empty() {
        return Err(CliError::unavailable(format!("NATS is unavailable ({}); nothing was sent", status.nats.reason))
            .fix("try again once the daemon is connected"));
    }
    Ok(())
}

struct Resync<'a> {
    context: &'a Context,
    session: Session<'a>,
    progress: Progress,
    pacer: Pacer,
    /// In the external setup, the daemon reads the rows itself, and a request only asks how far it has come.
    is_external: bool,
}

impl<'a> Resync<'a> {
    fn new(context: &'a Context) -> Result<Self, CliError> {
        let is_external = direct::read(context.database(), Captures::read)?.is_external();
        let session = Session::new(context);
        let progress = Progress::spinner(context, "resync");
        Ok(Self { context, session, progress, pacer: Pacer::default(), is_external })
    }

    fn run(&mut self, table: &str) -> Result<ResyncProgress, CliError> {
        let mut progress = self.step(table, None)?.progress;
        self.progress.set_message(format!("{}: waiting for the stream", escape_control(table)));
        self.await_start(&progress.id)?;
        let mut interval = POLL_INTERVALS[0];
        let mut stall = Stall::default();
        loop {
            let started = Instant::now();
            let step = self.step(&progress.table, Some(&progress.id))?;
            progress = step.progress;
            if progress.finished {
                return Ok(progress);
            }
            self.progress.set_message(format!("{}: {}", escape_control(table), count(progress.rows, "row")));
            if self.is_external {
                self.check_reader(&mut stall)?;
                wait(&mut interval);
            } else {
                std::thread::sleep(self.pacer.pause_unless_alone(started.elapsed(), step.alone));
            }
        }
    }

    /// Runs one transaction. It can be repeated, so the command outlasts a restart of the daemon.
    fn step(&mut self, table: &str, id: Option<&str>) -> Result<ResyncStep, CliError> {
        let started = Instant::now();
        let mut interval = POLL_INTERVALS[0];
        let request = Request::CopyResync { table: table.into(), id: id.map(String::from) };
        loop {
            match self.session.change(&request) {
                Err(error) if error.exit == Exit::Unavailable && started.elapsed() < STALL_TIMEOUT => {
                    wait(&mut interval)
                }
                result => return result,
            }
        }
    }

    /// Waits for as long as the relay makes progress towards the first event.
    fn await_start(&self, id: &str) -> Result<(), CliError> {
        let conn = direct::open(self.context.database())?;
        let mut fewest = u64::MAX;
        let mut progressed_at = Instant::now();
        let mut interval = POLL_INTERVALS[0];
        loop {
            match StartState::read(&conn, id)? {
                StartState::Acknowledged => return Ok(()),
                StartState::Failed(reason) => {
                    let discard = suggest!(EventsDiscard, id, "--reason", "WHY");
                    return Err(CliError::unavailable(format!("the first event of the resync has failed: {reason}"))
                        .fix(format!("remove the cause, run `{discard}`, and try again")));
                }
                StartState::Pending { ahead } if ahead < fewest => {
                    fewest = ahead;
                    progressed_at = Instant::now();
                }
                StartState::Pending { .. } if progressed_at.elapsed() > STALL_TIMEOUT => {
                    return Err(CliError::unavailable("the daemon does not publish the first event of the resync")
                        .fix(format!("see `{}` for the reason, and try again", suggest!(Status))));
                }
                StartState::Pending { .. } => {}
            }
            wait(&mut interval);
        }
    }

    /// Fails if the log reader cannot go on. It continues the resync by itself once it can.
    fn check_reader(&self, stall: &mut Stall) -> Result<(), CliError> {
        const FIX: &str =
            "the daemon continues the resync of this table when it can; run the command again for the remaining tables";
        let problem = match self.context.ask::<Status>(&Request::Status) {
            Ok(Some(status)) => status.capture.log.and_then(CaptureLog::into_hindrance),
            _ if lock_file::has_relay(self.context.database()) => None,
            _ => Some("the daemon has stopped".to_owned()),
        };
        let lasting = stall.lasting(problem, Instant::now());
        lasting.map_or(Ok(()), |problem| Err(CliError::unavailable(problem).fix(FIX)))
    }
}

fn wait(interval: &mut Duration) {
    std::thread::sleep(*interval);
    *interval = doubled(*interval, 1, POLL_INTERVALS[1]);
}

impl Report for ResyncReport {
    fn text(&self, out: &mut Output) {
        let (skipped, done): (Vec<_>, Vec<_>) = self.0.iter().partition(|result| result.skipped);
        out.lines(skipped.iter().map(|result| format!("{}: skipped; {}", result.table, result.detail)));
        let rows = count(done.iter().map(|result| result.rows).sum(), "row");
        let tables = count(done.len() as u64, "table");
        out.line(format!(
            "sent {rows} of {tables}; the status of each copy shows when that copy is equal to the source"
        ));
    }

    fn exit(&self) -> Exit {
        let skipped = self.0.iter().filter(|result| result.skipped).count();
        Tally { changed: self.0.len() - skipped, unchanged: skipped }.exit()
    }
}
