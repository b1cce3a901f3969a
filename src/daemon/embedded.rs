//! Runs the daemon inside another program.
//!
//! The daemon gets its own thread and runtimes, so it works whether or not the host uses an async runtime. Signal
//! handling, logging and the service manager are left to the host.

use std::sync::mpsc as blocking;
use std::thread::JoinHandle;

use tokio::sync::mpsc;

use crate::config::LoadedConfig;
use crate::control::Services;
use crate::daemon::{Daemon, DaemonUser, Environment, RunOptions, run_on_runtimes, work_threads};
use crate::exit::Exit;
use crate::signals::{Signal, Signals};
use crate::status::document::Status;
use crate::telemetry::sd_notify::Notifier;
use outboxd_store::sqlite::error::{StoreError, chain};

/// The host's handle to a running daemon.
///
/// It holds only channels, because anything that owns connections must be dropped inside the daemon's runtime.
#[derive(Debug)]
pub(crate) struct EmbeddedDaemon {
    signals: mpsc::UnboundedSender<Signal>,
    status_requests: mpsc::UnboundedSender<StatusRequest>,
    thread: JoinHandle<Exit>,
}

/// The channel on which a caller waits for the status.
type StatusRequest = blocking::SyncSender<Result<Status, StoreError>>;

/// Starts the daemon and blocks until it is running. Does not wait for NATS.
///
/// # Errors
/// Returns a description of why the daemon cannot start.
pub(crate) fn start(loaded: LoadedConfig, options: RunOptions) -> Result<EmbeddedDaemon, String> {
    let (result_tx, result_rx) = blocking::sync_channel(1);
    let (signal_tx, signals) = Signals::from_channel();
    let (status_requests, requests) = mpsc::unbounded_channel();
    let run = move || {
        let started = result_tx.clone();
        let threads = work_threads(&loaded);
        let daemon = async move |work| {
            let notifier = Notifier::default();
            let user = DaemonUser::default();
            let environment = Environment { signals, notifier, logging: None, user, work };
            let daemon = Daemon::start(loaded, options, environment).await?;
            tokio::spawn(serve_status(daemon.services.clone(), requests));
            // The send fails only if the host panicked while waiting.
            let _ = started.send(Ok(()));
            Ok(daemon.run().await)
        };
        run_on_runtimes(threads, daemon).unwrap_or_else(|failure| {
            let _ = result_tx.send(Err(failure.message));
            failure.code
        })
    };
    let spawned = std::thread::Builder::new().name("outboxd-main".into()).spawn(run);
    let thread = spawned.map_err(|error| format!("cannot start a thread: {error}"))?;
    result_rx.recv().map_err(|_| "the daemon panicked during startup".to_owned())??;
    Ok(EmbeddedDaemon { signals: signal_tx, status_requests, thread })
}

async fn serve_status(services: Services, mut requests: mpsc::UnboundedReceiver<StatusRequest>) {
    while let Some(request) = requests.recv().await {
        // The send fails only if the caller panicked while waiting.
        let _ = request.send(services.status().await);
    }
}

impl EmbeddedDaemon {
    /// Returns the current status, or `None` if the daemon has exited.
    ///
    /// # Errors
    /// Returns a description of why the database cannot be read.
    pub(crate) fn status(&self) -> Result<Option<Status>, String> {
        let (reply_tx, reply_rx) = blocking::sync_channel(1);
        // If the daemon has exited, the request is dropped and `recv` fails below.
        let _ = self.status_requests.send(reply_tx);
        reply_rx.recv().ok().transpose().map_err(|error| chain(&error))
    }

    /// Returns whether the daemon has exited by itself.
    pub(crate) fn has_exited(&self) -> bool {
        self.thread.is_finished()
    }

    /// Shuts the daemon down gracefully and returns the exit code it would have as a process.
    pub(crate) fn stop(self) -> Exit {
        // The send fails if the daemon has already exited.
        let _ = self.signals.send(Signal::Stop);
        self.thread.join().unwrap_or(Exit::Internal)
    }
}
