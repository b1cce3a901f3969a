//! The thread that prints each event of `dev` as it is published.

use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::cli::{CliError, Exit, context, event_data, render};
use outboxd_admin::dev::feed::{Feed, FeedItem};
use outboxd_admin::maintenance::lock::{self, SharedLock};
use outboxd_admin::reports::browse::{self, EventDetails, EventSummary};
use outboxd_setup::direct;
use outboxd_store::sqlite::error::{StoreError, chain};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the exit waits for the last lines. The reader of the output may have stalled.
const FINISH_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Screen {
    /// Dropping it asks the thread to finish.
    running: Sender<()>,
    result: Receiver<Result<Exit, CliError>>,
    thread: JoinHandle<()>,
}

impl Screen {
    /// Prints `first`, then the feed, and `last` at the end.
    pub(super) fn start(database: &Path, feed: Feed, first: String, last: String) -> Self {
        let (running, stop) = mpsc::channel();
        let (done, result) = mpsc::channel();
        let database = database.to_owned();
        let thread = std::thread::spawn(move || {
            let followed = render::text(&first).and_then(|_| follow(&database, feed, &stop));
            // The send fails only if the process is exiting.
            let _ = done.send(followed.and_then(|()| render::text(&last)));
        });
        Self { running, result, thread }
    }

    /// Returns whether the output can no longer be written.
    pub(super) fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }

    /// Prints the remaining events, and returns the result of writing.
    pub(super) fn finish(self) -> Result<Exit, CliError> {
        drop(self.running);
        self.result.recv_timeout(FINISH_TIMEOUT).unwrap_or(Ok(Exit::Ok))
    }
}

/// Why a poll ended early.
enum PollError {
    Database(StoreError),
    Output(CliError),
}

impl From<StoreError> for PollError {
    fn from(error: StoreError) -> Self {
        Self::Database(error)
    }
}

/// Prints the feed until `stop` is disconnected or the output fails. Errors of the database may pass, so they only
/// cause a warning.
fn follow(database: &Path, mut feed: Feed, stop: &Receiver<()>) -> Result<(), CliError> {
    let mut reader = None;
    let mut reported = String::new();
    let mut pause = Duration::ZERO;
    loop {
        let is_last = stop.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected);
        let started = Instant::now();
        match poll(database, &mut reader, &mut feed) {
            Ok(()) => reported.clear(),
            Err(PollError::Output(error)) => return Err(error),
            Err(PollError::Database(error)) => {
                reader = None;
                let message = chain(&error);
                if message != reported && !matches!(error, StoreError::Maintenance { .. }) {
                    render::stderr(&format!("outboxd: warning: cannot show events: {message}"));
                }
                reported = message;
            }
        }
        if is_last {
            return Ok(());
        }
        // A large backlog makes polls expensive, and they must leave time for the daemon.
        pause = (4 * started.elapsed()).clamp(POLL_INTERVAL, 10 * POLL_INTERVAL);
    }
}

/// Like a daemon, the reader holds the maintenance lock while it has the database open.
fn poll(database: &Path, reader: &mut Option<(Connection, SharedLock)>, feed: &mut Feed) -> Result<(), PollError> {
    lock::check(database)?;
    let (conn, _) = match reader {
        Some(reader) => reader,
        none => {
            let lock = SharedLock::acquire(database)?;
            none.insert((direct::open(database)?, lock))
        }
    };
    for (seq, outcomes) in feed.poll(conn)? {
        // A discarded event is gone.
        let Some(event) = browse::details(conn, seq, context::now())? else { continue };
        for outcome in &outcomes {
            render::text(&format_line(&event, outcome)).map_err(PollError::Output)?;
        }
    }
    Ok(())
}

fn format_line(event: &EventDetails, outcome: &FeedItem) -> String {
    let EventSummary { event_id, event_type, aggregate_type, aggregate_id, aggregate_version, .. } = &event.line;
    let name = render::escape_control(&format!("{event_type} {aggregate_type}/{aggregate_id} v{aggregate_version}"));
    let data = event_data::preview(&event.payload_json);
    match outcome {
        FeedItem::Published => format!("published  {name}  {data}\n"),
        FeedItem::Error { webhook, reason, is_final } => {
            let place = webhook.as_ref().map_or(String::new(), |name| format!(" at webhook {name}"));
            let why = render::escape_control(&format!("event {event_id}{place}: {reason}"));
            format!("{:<10} {name}  {data}\n{:<10} {why}\n", if *is_final { "failed" } else { "retrying" }, "")
        }
    }
}
