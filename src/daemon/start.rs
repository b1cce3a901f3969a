//! Daemon startup: opens the database and starts the broker, the actors and the listeners.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, LoadedConfig};
use crate::control::dashboard_keys::DashboardKeys;
use crate::control::history::{self, History};
use crate::control::ingest::Ingest;
use crate::control::rates::RateMeter;
use crate::control::{self, ControlMsg, DatabaseServices, Services};
use crate::daemon::broker::BrokerLink;
use crate::daemon::database::{Database, Destinations};
use crate::daemon::settings::http_settings;
use crate::daemon::webhooks::{WebhookClients, refuse_to_abandon_stream};
use crate::daemon::{Daemon, Environment, RunOptions, StartError, SystemClock, exit, fail, maintenance};
use crate::database::DatabaseContext;
use crate::database::current_store::CurrentStore;
use crate::database::pool::Store;
use crate::database::writer::Writer;
use crate::http;
use crate::limits;
use crate::ports::Clock;
use crate::relay::ReloadFn;
use crate::signals::Signals;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::sd_notify::Notifier;
use crate::telemetry::shared_status::SharedStatus;
use outboxd_core::maintenance::lock::SharedLock;
use outboxd_core::sqlite::error::{StoreError, chain};

impl Daemon {
    pub(super) async fn start(
        loaded: LoadedConfig,
        options: RunOptions,
        environment: Environment,
    ) -> Result<Self, StartError> {
        let Environment { mut signals, notifier, logging, user, work } = environment;
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let (shared_status, metrics) = (SharedStatus::default(), Metrics::new());
        shared_status.process.update(|status| {
            status.started_at = clock.now();
            status.config.generation = 1;
            status.config.digest = loaded.digest.clone();
        });
        for warning in &loaded.warnings {
            tracing::warn!("{warning}");
        }
        let config = &user.with_readable_files(&loaded.config);
        let webhooks = WebhookClients::start(config, shared_status.database.clone())?;
        let (store, maintenance_lock) =
            notifier.with_extended_timeout("opening the database", open(config, &mut signals, &notifier)).await?;
        if loaded.is_nats_implicitly_disabled {
            refuse_to_abandon_stream(&store).await?;
        }
        let broker = BrokerLink::start(config, &shared_status.process, &clock)?;
        let (control_sender, control) = mpsc::channel(16);
        let context = DatabaseContext {
            store,
            writer: Writer::default(),
            clock,
            shared_status: shared_status.database.clone(),
            metrics,
        };
        let (owned_config, handlers) = (config.clone(), options.handlers.clone());
        let (refresh, is_embedded) = (reload_before_takeover(control_sender.clone()), !signals.is_from_process());
        let destinations = Destinations { broker: broker.clone(), endpoints: webhooks.endpoints() };
        let start = Database::start(context.clone(), owned_config, handlers, destinations, refresh, is_embedded);
        let started = work.spawn(start).await;
        let database = started.map_err(|error| fail(exit::INTERNAL, "cannot start the actors", &error))??;
        let DatabaseContext { store, writer, clock, metrics, .. } = context;
        let source = &database.source;
        let current = CurrentStore::from(store.clone());

        let services = Services {
            process_status: shared_status.process.clone(),
            metrics,
            clock: clock.clone(),
            control: control_sender,
            keys: DashboardKeys::default(),
            sockets: user.sockets.clone(),
            database: DatabaseServices {
                status: shared_status.database.clone(),
                stats: control::stats::reader(current.clone(), source.clone(), clock),
                writer: writer.clone(),
                ingest: Ingest::new(current.clone(), writer),
                rates: RateMeter::default(),
                history: History::default(),
                inboxes: database.inboxes.current(),
            },
            tenants: None,
        };
        configure_ingest(&services.database.ingest, config, source);
        let sampled = services.clone();
        tokio::spawn(async move { sampled.database.rates.run(&sampled.metrics).await });
        tokio::spawn(history::run(services.clone(), current.clone()));
        let stop_listeners = CancellationToken::new();
        let (http_settings, settings_rx) = watch::channel(http_settings(config));
        let http = tokio::spawn(http::run(services.clone(), settings_rx, stop_listeners.clone()));
        let sockets = control::socket::candidates(config.admin.socket.as_deref(), store.path());
        tokio::spawn(control::server::run(services.clone(), sockets, store.path().to_owned(), stop_listeners.clone()));
        broker.watch_for_duplicate(source, &shared_status.database, &stop_listeners);

        notifier.ready(&shared_status.snapshot().summary());
        tokio::spawn(notifier.clone().run_watchdog(shared_status.clone()));
        tracing::info!(
            version = env!("CARGO_PKG_VERSION"),
            source,
            database = %store.path().display(),
            config = loaded.display_path(),
            "outboxd started"
        );
        let heartbeat = shared_status.process.loops().register("main", crate::daemon::MAIN_LOOP_TIMEOUT);
        Ok(Self {
            loaded,
            options,
            logging,
            user,
            generation: 1,
            broker,
            webhooks,
            database,
            store: current,
            maintenance_lock,
            work,
            signals,
            control,
            services,
            http,
            http_settings,
            stop_listeners,
            notifier,
            heartbeat,
        })
    }
}

/// Tells HTTP ingest the source and, if there is a stream, the subjects that events must fit into.
pub(super) fn configure_ingest(ingest: &Ingest, config: &Config, source: &str) {
    if config.nats.enabled {
        ingest.set_subject_rule(config.relay.template(), source);
    } else {
        ingest.set_source(source);
    }
}

/// Logs a database error that prevents startup and chooses the exit code.
pub(super) fn store_failure(error: StoreError) -> StartError {
    let code = match &error {
        StoreError::Classic { .. } | StoreError::Newer { .. } | StoreError::Foreign { .. } => exit::CONFIGURATION,
        // Restarting would not repair a corrupt database.
        error if error.is_corruption() => exit::CONFIGURATION,
        StoreError::Crashed(_) => exit::INTERNAL,
        _ => exit::UNAVAILABLE,
    };
    fail(code, "cannot start", &chain(&error))
}

/// Opens the database, waiting for maintenance or another program's lock as a running daemon would.
///
/// An embedded daemon fails immediately instead, because the host program itself may hold the lock.
async fn open(
    config: &Config,
    signals: &mut Signals,
    notifier: &Notifier,
) -> Result<(Store, Option<SharedLock>), StartError> {
    let (path, may_wait) = (&config.database.path, signals.is_from_process());
    let attempts = async {
        let mut reported = "";
        loop {
            let error = match maintenance::open(path, config).await {
                Ok(opened) => return Ok(opened),
                Err(error) => error,
            };
            let status = match error {
                StoreError::Busy(_) if may_wait => "waiting for another program to unlock the database",
                StoreError::Maintenance { .. } if may_wait => "waiting for maintenance to finish",
                _ => return Err(store_failure(error)),
            };
            if std::mem::replace(&mut reported, status) != status {
                tracing::warn!(error = %chain(&error), database = %path.display(), "{status}");
                notifier.status(status);
            }
            tokio::time::sleep(limits::PROBE_INTERVAL).await;
        }
    };
    tokio::select! {
        opened = attempts => opened,
        () = signals.stop_requested() => {
            const STOPPED: &str = "stopped during startup";
            tracing::info!("{STOPPED}");
            Err(StartError { code: exit::OK, message: STOPPED.into() })
        }
    }
}

/// Returns the callback that reloads the configuration before a standby takes over.
///
/// An invalid configuration is reported like any rejected reload, and the running one remains in effect.
pub(super) fn reload_before_takeover(control: mpsc::Sender<ControlMsg>) -> ReloadFn {
    Arc::new(move || {
        let control = control.clone();
        Box::pin(async move {
            tracing::info!("the relay has no leader; reloading the configuration before taking over");
            let (reply, reloaded) = oneshot::channel();
            // The send fails only if the daemon is exiting, in which case there is no takeover.
            if control.send(ControlMsg::Reload { reply }).await.is_ok() {
                let _ = reloaded.await;
            }
        })
    })
}
