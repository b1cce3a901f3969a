//! The reconnect loop, which runs a [`ConnectionHandler`] on one connection after another until shutdown.
//!
//! Publishing and each inbox have their own connection and thread, because a message with unparsable headers terminates
//! the client that reads it.
//!
//! Each connection also has its own runtime. Dropping the runtime drops the client's task and every command that it has
//! not written, so nothing is sent after its result was reported as unknown.

use std::convert::Infallible;
use std::future::pending;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use async_nats::Client;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::runtime::Builder;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::Nats;
use crate::limits;
use crate::nats::connect::{self, ClientEvents, DialError, DialResult, Secrets};
use crate::nats::timers::{MAX_REJECTED_BACKOFF, PARALLEL_ATTEMPT_DELAY, REJECTED_BACKOFF};
use crate::telemetry::heartbeat::Heartbeat;
use outboxd_event::backoff::doubled;

/// The user of the connections that [`run`] opens.
pub(super) trait ConnectionHandler {
    /// Returns the current connection settings and the client name to show to the server.
    fn target(&mut self) -> (Nats, String);

    /// Resolves when the target changes.
    async fn changed(&self);

    /// Uses a connection until it ends.
    async fn run(&mut self, client: Client, events: ClientEvents) -> SessionEnd;

    /// Reports why there is no working connection.
    fn report_down(&self, reason: String);

    /// Reports a [`SessionEnd::Refused`].
    fn report_refused(&self, reason: String) {
        self.report_down(reason);
    }
}

/// How a session ended, or why it could not start.
#[derive(Debug)]
pub(super) enum SessionEnd {
    /// Shutdown was requested, and all in-flight work has been reported.
    Stopped,
    /// A new connection should be opened immediately.
    Reconnect,
    /// A working connection was lost.
    Lost { reason: String },
    /// The session could not start or continue. If `rejected`, retries back off.
    Failed { rejected: bool, reason: String },
    /// The session must not start until an operator acts. Retries back off.
    Refused { reason: String },
}

/// The shutdown signals of a connection thread.
#[derive(Clone)]
pub(super) struct Shutdown {
    /// Stop immediately.
    pub(super) abort: CancellationToken,
    /// Accept no new work and finish what is in flight. Also cancelled by `abort`.
    pub(super) drain: CancellationToken,
}

impl Shutdown {
    pub(super) fn new() -> Self {
        let abort = CancellationToken::new();
        Self { drain: abort.child_token(), abort }
    }
}

/// Connects and runs `handler` repeatedly until shutdown. Sends heartbeats for as long as the thread is alive.
pub(super) fn run(handler: &mut impl ConnectionHandler, stop: &Shutdown, heartbeat: Option<&Heartbeat>) {
    let mut schedule = ReconnectSchedule::new();
    while !stop.drain.is_cancelled() {
        let end = match Builder::new_current_thread().enable_all().max_blocking_threads(4).build() {
            Ok(runtime) => {
                let session = async {
                    tokio::select! {
                        end = connect_and_run(handler, stop, &mut schedule) => end,
                        () = stop.abort.cancelled() => SessionEnd::Stopped,
                        never = send_heartbeats(heartbeat) => match never {},
                    }
                };
                // Reconnect even if the handler panics.
                let end = catch_unwind(AssertUnwindSafe(|| runtime.block_on(session)));
                // Do not wait for a DNS lookup that hangs in the system resolver.
                runtime.shutdown_background();
                end.unwrap_or_else(|_| failed("the session panicked; see the log".into()))
            }
            Err(error) => {
                std::thread::sleep(limits::PROBE_INTERVAL);
                failed(format!("cannot start a runtime: {error}"))
            }
        };
        schedule.on_session_end(end, handler);
    }
}

/// Returns a failure that is retried at the normal interval.
pub(super) fn failed(reason: String) -> SessionEnd {
    SessionEnd::Failed { rejected: false, reason }
}

async fn send_heartbeats(heartbeat: Option<&Heartbeat>) -> Infallible {
    match heartbeat {
        Some(heartbeat) => heartbeat.beat_forever().await,
        None => pending().await,
    }
}

/// Waits for the next attempt, connects, and runs the handler until the session ends.
async fn connect_and_run(
    handler: &mut impl ConnectionHandler,
    stop: &Shutdown,
    schedule: &mut ReconnectSchedule,
) -> SessionEnd {
    let (nats, name) = handler.target();
    let connected = tokio::select! {
        connected = schedule.connect(&nats, &name) => connected,
        // The new settings may fix the problem.
        () = handler.changed() => return SessionEnd::Reconnect,
        () = stop.drain.cancelled() => return SessionEnd::Stopped,
    };
    match connected {
        Ok((client, events)) => handler.run(client, events).await,
        Err(DialError { rejected, reason }) => SessionEnd::Failed { rejected: rejected.is_some(), reason },
    }
}

/// Decides when to attempt the next connection.
struct ReconnectSchedule {
    last_attempt: Instant,
    /// The contents of the credential files at the last attempt.
    secrets: Option<Secrets>,
    /// Consecutive rejections.
    rejections: u32,
    /// Consecutive failed attempts.
    attempts: u64,
    next_attempt: Instant,
}

impl ReconnectSchedule {
    fn new() -> Self {
        let now = Instant::now();
        Self { last_attempt: now, secrets: None, rejections: 0, attempts: 0, next_attempt: now }
    }

    /// Reports how a session ended and schedules the next attempt.
    fn on_session_end(&mut self, end: SessionEnd, handler: &impl ConnectionHandler) {
        self.attempts =
            if matches!(end, SessionEnd::Failed { .. } | SessionEnd::Refused { .. }) { self.attempts + 1 } else { 0 };
        let is_refused = matches!(end, SessionEnd::Refused { .. });
        let (rejected, reason) = match end {
            SessionEnd::Stopped | SessionEnd::Reconnect => {
                self.rejections = 0;
                self.next_attempt = self.last_attempt;
                return;
            }
            SessionEnd::Lost { reason } => (false, reason),
            SessionEnd::Failed { rejected, reason } => (rejected, reason),
            SessionEnd::Refused { reason } => (true, reason),
        };
        if is_refused {
            handler.report_refused(reason);
        } else {
            handler.report_down(reason);
        }
        self.rejections = if rejected { self.rejections.saturating_add(1) } else { 0 };
        self.next_attempt = self.last_attempt + retry_delay(self.rejections).max(limits::probe_interval(self.attempts));
    }

    /// Waits until the next attempt is due, then connects.
    ///
    /// During a network outage TCP retransmits at growing intervals, so one pending attempt would notice the recovery
    /// late. Another attempt therefore starts every second, and the first to finish wins.
    async fn connect(&mut self, nats: &Nats, name: &str) -> DialResult {
        self.wait(nats).await;
        self.last_attempt = Instant::now();
        let secrets: &Secrets = self.secrets.insert(Secrets::read(nats)?);
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.push(connect::dial_on_this_runtime(nats, secrets, name));
            if let Ok(Some(result)) = timeout(PARALLEL_ATTEMPT_DELAY, attempts.next()).await {
                return result;
            }
        }
    }

    /// Sleeps until the next attempt is due or a credential file changes.
    async fn wait(&self, nats: &Nats) {
        while Instant::now() < self.next_attempt {
            sleep_until(self.next_attempt.min(Instant::now() + limits::PROBE_INTERVAL)).await;
            if self.secrets.as_ref().is_some_and(|old| Secrets::read(nats).is_ok_and(|new| new != *old)) {
                return;
            }
        }
    }
}

/// Returns the delay between attempts after this many consecutive rejections.
fn retry_delay(rejections: u32) -> Duration {
    match rejections {
        0 => limits::PROBE_INTERVAL,
        _ => doubled(REJECTED_BACKOFF, rejections - 1, MAX_REJECTED_BACKOFF),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::config::Config;

    /// A handler for a server that never responds. Its target changes immediately, and the second target requests
    /// shutdown.
    struct ChangingHandler {
        nats: Nats,
        stop: Shutdown,
        targets: u32,
        reasons: RefCell<Vec<String>>,
    }

    impl ConnectionHandler for ChangingHandler {
        fn target(&mut self) -> (Nats, String) {
            self.targets += 1;
            if self.targets > 1 {
                self.stop.drain.cancel();
            }
            (self.nats.clone(), "mute".into())
        }

        async fn changed(&self) {
            if self.targets > 1 {
                pending().await
            }
        }

        async fn run(&mut self, _: Client, _: ClientEvents) -> SessionEnd {
            SessionEnd::Stopped
        }

        fn report_down(&self, reason: String) {
            self.reasons.borrow_mut().push(reason);
        }
    }

    #[test]
    fn pending_attempt_does_not_block_reconfiguration_or_shutdown() {
        // The kernel accepts the connection, but nothing responds.
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("nats://{}", server.local_addr().unwrap());
        let nats = Nats { urls: vec![url], ..Config::default().nats };
        let stop = Shutdown::new();
        let mut handler = ChangingHandler { nats, stop: stop.clone(), targets: 0, reasons: RefCell::default() };
        run(&mut handler, &stop, None);
        assert_eq!((handler.targets, handler.reasons.take()), (2, vec![]), "must not wait for the attempt to fail");
    }

    #[test]
    fn lost_connection_is_retried_every_probe_interval() {
        let nats = Config::default().nats;
        let stop = Shutdown::new();
        let handler = ChangingHandler { nats, stop, targets: 0, reasons: RefCell::default() };
        let mut schedule = ReconnectSchedule::new();
        for end in [SessionEnd::Lost { reason: String::new() }, failed(String::new()), failed(String::new())] {
            schedule.on_session_end(end, &handler);
            assert_eq!(schedule.next_attempt - schedule.last_attempt, limits::PROBE_INTERVAL);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn changed_credential_file_ends_the_backoff() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let nats = Nats { token_file: Some(file.path().to_owned()), ..Config::default().nats };
        std::fs::write(&file, "wrong").unwrap();
        for (token, expected) in [("wrong", MAX_REJECTED_BACKOFF), ("right", limits::PROBE_INTERVAL)] {
            let secrets = Secrets::read(&nats).ok();
            let started = Instant::now();
            let next_attempt = started + MAX_REJECTED_BACKOFF;
            std::fs::write(&file, token).unwrap();
            ReconnectSchedule { secrets, next_attempt, ..ReconnectSchedule::new() }.wait(&nats).await;
            assert_eq!(started.elapsed(), expected, "{token}");
        }
    }

    #[test]
    fn only_consecutive_rejections_increase_the_delay() {
        assert_eq!(retry_delay(0), limits::PROBE_INTERVAL);
        let seconds: Vec<u64> = (1..9).map(|n| retry_delay(n).as_secs()).collect();
        assert_eq!(seconds, [1, 2, 4, 8, 16, 30, 30, 30]);
        assert_eq!(retry_delay(u32::MAX), MAX_REJECTED_BACKOFF);
    }
}
