//! The daemon for a `database.path` with `{tenant}`, which serves every file that matches.
//!
//! ```text
//!  directory watcher ──notices──▶ runner ──▶ inspections of closed files
//!  HTTP requests ───────────────▶   │
//!                                   └──────▶ a task for each open file, with the actors of a single-file daemon
//! ```
//!
//! The process-wide parts, such as the NATS connection, the listeners and reloading, are those of a single-file daemon.
//! No failure of a file ends the process. A deploy that moves a symbolic link to the directory does ([`moved_root`]).

mod active;
mod destinations;
mod handover;
mod inspector;
mod moved_root;
mod problem_log;
mod requests;
mod runner;
mod settings;
mod suspension;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use crate::config::{Config, LoadedConfig, ReloadPlan, Watch};
use crate::control::tenants::{OpenTenant, TenantServices};
use crate::control::{ControlMsg, Services};
use crate::daemon::broker::BrokerLink;
use crate::daemon::database::describe_rate_limit;
use crate::daemon::reload::Reconfigurable;
use crate::daemon::start::{Startup, store_failure};
use crate::daemon::{Daemon, Environment, RunOptions, StartError, fail, maintenance};
use crate::database::directory_watcher::{self, DirectoryWatcher};
use crate::exit::Exit;
use crate::limits;
use crate::signals::Signal;
use crate::status::tenants::TenantTable;
use crate::telemetry::shared_status::{DatabasePhase, RelayRole};
use active::Shutdown;
use destinations::SharedDestinations;
use outboxd_inbox::handlers::Handlers;
use outboxd_store::sqlite::error::StoreError;
use outboxd_tenants::pattern::TenantPattern;
use runner::{Runner, RunnerArgs, RunnerMsg};
use settings::TenantSettings;

/// How long a forced stop waits for the open files to record that they did not crash.
const FORCED_STOP_TIMEOUT: Duration = Duration::from_millis(300);

/// How long a reload waits for the open files. One that is stuck applies the configuration later.
const RECONFIGURE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the tenants of a running daemon.
pub(super) struct Tenants {
    /// The root of `database.path`, which may contain symbolic links.
    configured_root: PathBuf,
    /// The pattern of the files that are served. Its root was resolved at startup.
    pattern: TenantPattern,
    runner: mpsc::UnboundedSender<RunnerMsg>,
    /// Cancelled when the runner has ended.
    ended: CancellationToken,
    shutdown: Shutdown,
    _watcher: DirectoryWatcher,
}

impl Reconfigurable for Tenants {
    type Prepared = ();

    async fn prepare(&self, _: &Config, _: &Handlers) -> Result<(), String> {
        Ok(())
    }

    async fn apply(&self, config: &Config, (): (), _: &ReloadPlan, services: &Services) {
        let (applied, unapplied) = watch::channel(());
        // If the runner has crashed, the main loop exits next.
        let _ = self.runner.send(RunnerMsg::Reconfigure(TenantSettings::new(config, self.pattern.clone()), unapplied));
        let _ = tokio::time::timeout(RECONFIGURE_TIMEOUT, applied.closed()).await;
        services.database.status.update(|status| status.rate_limit = describe_rate_limit(config));
    }
}

impl Daemon<Tenants> {
    /// Starts the daemon without waiting for any file.
    pub(super) fn start_tenants(
        configured: TenantPattern,
        loaded: LoadedConfig,
        options: RunOptions,
        environment: Environment,
    ) -> Result<Self, StartError> {
        let pattern = moved_root::resolve(&configured);
        outboxd_tenants::check_mount(&pattern).map_err(store_failure)?;
        let startup = Startup::new(loaded, options, environment)?;
        let Startup { config, shared_status, clock, .. } = &startup;
        let table = TenantTable::default();
        let pause = {
            let table = table.clone();
            let clock = clock.clone();
            Arc::new(move || table.is_paused(clock.now()))
        };
        let broker = BrokerLink::start(config, &shared_status.process, clock, pause)?;
        let status = shared_status.database.clone();
        status.update(|status| {
            status.phase = DatabasePhase::Running;
            status.relay_role = RelayRole::Active;
            status.rate_limit = describe_rate_limit(config);
        });
        let (runner, messages) = mpsc::unbounded_channel();
        let shutdown = Shutdown::default();
        let services =
            TenantServices { pattern: configured.clone(), table: table.clone(), open: open_tenant(runner.clone()) };
        let totals = services.totals(status.clone(), clock.clone());
        let args = RunnerArgs {
            settings: TenantSettings::new(config, pattern.clone()),
            max_open: settings::max_open(config.tenants.max_active),
            is_nats_implicitly_disabled: startup.loaded.is_nats_implicitly_disabled,
            status: status.clone(),
            destinations: SharedDestinations::new(config, startup.webhooks.endpoints(), &broker, status, clock.clone()),
            table: table.clone(),
            metrics: startup.metrics.clone(),
            ingest: totals.ingest.clone(),
            clock: clock.clone(),
            heartbeat: shared_status.process.loops().register("tenants", limits::STALL),
            shutdown: shutdown.clone(),
            myself: runner.clone(),
        };
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        startup.environment.work.spawn(async move {
            let _guard = guard;
            Runner::new(args).run(messages).await;
        });
        startup.environment.work.spawn(suspension::follow_maintenance(pattern.root().to_owned(), runner.clone()));
        let notices = runner.clone();
        let report = move |batch| drop(notices.send(RunnerMsg::Notices(batch)));
        let watcher = directory_watcher::spawn(pattern.clone(), config.database.watch == Watch::Poll, report)
            .map_err(|error| fail(Exit::Internal, "cannot watch the tenants' directory", &error))?;
        table.set_watcher(watcher.status());
        let path = config.database.path.clone();
        let configured_root = configured.root().to_owned();
        let tenants = Tenants { configured_root, pattern, runner, ended, shutdown, _watcher: watcher };
        Ok(startup.finish(tenants, broker, totals, Some(services), Default::default(), &path))
    }

    /// Runs the main loop, which handles signals and control messages, and returns the exit code.
    pub(super) async fn run_tenants(mut self) -> Exit {
        let mut root_check = tokio::time::interval(maintenance::POLL_INTERVAL);
        root_check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            self.heartbeat.set_idle();
            tokio::select! {
                biased;
                signal = self.signals.next() => match signal {
                    Signal::Reload => drop(self.reload().await),
                    Signal::Stop => {
                        let code = self.close_tenants().await;
                        return self.finish_shutdown(code);
                    }
                    Signal::StopNow => return Exit::Failure,
                },
                () = self.database.ended.cancelled() => {
                    tracing::error!("the tenants' scheduler crashed; exiting so that the service manager can restart the daemon");
                    return Exit::Internal;
                }
                // An open file notices a pause by itself, and there is no inbox.
                Some(control) = self.control.recv() => if let ControlMsg::Reload { reply } = control {
                    // The client may have disconnected. The result is also in the status and the log.
                    let _ = reply.send(self.reload().await);
                },
                _ = root_check.tick() => if let Some(new) = self.check_configured_root() {
                    return self.leave_old_directory(&new).await;
                },
            }
        }
    }

    /// Closes all files gracefully and returns the exit code. A file that cannot be drained does not affect the code.
    async fn close_tenants(&mut self) -> Exit {
        self.begin_shutdown();
        let ingest = self.services.database.ingest.clone();
        let runner = self.database.runner.clone();
        self.database.shutdown.started.cancel();
        let ended = self.database.ended.clone();
        let code = self
            .wait_for_drain(async {
                ingest.close().await;
                let _ = runner.send(RunnerMsg::Drain);
                ended.cancelled().await;
                Exit::Ok
            })
            .await;
        self.stop_serving(code).await;
        if code == Exit::Failure {
            self.database.shutdown.forced.cancel();
            let _ = tokio::time::timeout(FORCED_STOP_TIMEOUT, ended.cancelled()).await;
        }
        code
    }
}

fn open_tenant(runner: mpsc::UnboundedSender<RunnerMsg>) -> OpenTenant {
    Arc::new(move |name| {
        let (reply, response) = oneshot::channel();
        // If the runner has ended, the reply is dropped.
        let _ = runner.send(RunnerMsg::Request(name, reply));
        let closed = |_| Err(StoreError::Crashed("the tenant's file was closed".into()));
        Box::pin(async move { response.await.unwrap_or_else(closed) })
    })
}
