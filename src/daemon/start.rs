//! Daemon startup: opens the database and starts the broker, the actors and the listeners.

use std::path::Path;
use std::sync::Arc;

use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use crate::config::{Config, LoadedConfig};
use crate::control::dashboard_keys::DashboardKeys;
use crate::control::history::{self, History};
use crate::control::ingest::Ingest;
use crate::control::rates::RateMeter;
use crate::control::socket::{self, PreboundSockets, SocketListener};
use crate::control::starting::StartupSocket;
use crate::control::tenants::TenantServices;
use crate::control::{self, ControlMsg, DatabaseServices, Services};
use crate::daemon::broker::BrokerLink;
use crate::daemon::capture::first_pass;
use crate::daemon::capture::known_outboxes::{self, KnownOutboxes};
use crate::daemon::database::{Database, Destinations};
use crate::daemon::settings::http_settings;
use crate::daemon::webhooks::{WebhookClients, object_to_abandoning_stream};
use crate::daemon::{Daemon, Environment, RunOptions, StartError, SystemClock, capture, fail, maintenance};
use crate::database::DatabaseContext;
use crate::database::commit_watcher::CommitSource;
use crate::database::current_store::CurrentStore;
use crate::database::policy::FilePolicy;
use crate::database::pool::Store;
use crate::database::writer::Writer;
use crate::exit::Exit;
use crate::ports::Clock;
use crate::relay::ReloadFn;
use crate::signals::Signals;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::sd_notify::Notifier;
use crate::telemetry::shared_status::SharedStatus;
use crate::{http, limits};
use outboxd_admin::maintenance::lock::SharedLock;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::suggestion::spelling::advise_similar_file;

/// The process-wide parts that exist before any database is opened.
pub(super) struct Startup {
    pub(super) loaded: LoadedConfig,
    options: RunOptions,
    pub(super) environment: Environment,
    /// The configuration, with copies of the files that only root could read.
    pub(super) config: Config,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) shared_status: SharedStatus,
    pub(super) metrics: Metrics,
    pub(super) webhooks: WebhookClients,
    control: (mpsc::Sender<ControlMsg>, mpsc::Receiver<ControlMsg>),
    /// The control socket, if it was bound before the database was opened.
    listener: Option<SocketListener>,
}

impl Startup {
    pub(super) fn new(
        mut loaded: LoadedConfig,
        options: RunOptions,
        environment: Environment,
    ) -> Result<Self, StartError> {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock);
        let shared_status = SharedStatus::default();
        let metrics = Metrics::new();
        shared_status.process.update(|status| {
            status.started_at = clock.now();
            status.config.generation = 1;
            status.config.digest = loaded.digest.clone();
            status.config.file_digest = Some(loaded.file_digest.clone());
        });
        for warning in &loaded.warnings {
            tracing::warn!("{warning}");
        }
        if loaded.config.capture.declarations().has_pattern() {
            tracing::info!(
                "a table that matches a pattern publishes every column that is not excluded or recognized as a \
                 secret; check the columns with `{}`",
                outboxd_store::suggest!(CaptureList)
            );
        }
        let mut config = environment.user.with_readable_files(&loaded.config);
        let webhooks = WebhookClients::start(&config, shared_status.clone())?;
        config.url_digests = webhooks.url_digests();
        loaded.config.url_digests = webhooks.url_digests();
        let control = mpsc::channel(16);
        Ok(Self {
            loaded,
            options,
            environment,
            config,
            clock,
            shared_status,
            metrics,
            webhooks,
            control,
            listener: None,
        })
    }

    /// Starts the listeners and tells the service manager that the daemon is ready. `path` is that of the database, or
    /// the pattern of the tenants' files.
    pub(super) fn finish<D>(
        self,
        database: D,
        broker: BrokerLink,
        database_services: DatabaseServices,
        tenants: Option<TenantServices>,
        store: CurrentStore,
        path: &Path,
    ) -> Daemon<D> {
        let Self { loaded, options, environment, config, clock, shared_status, metrics, webhooks, control, listener } =
            self;
        let Environment { signals, notifier, logging, user, work } = environment;
        let services = Services {
            process_status: shared_status.process.clone(),
            metrics,
            clock,
            control: control.0,
            keys: DashboardKeys::default(),
            sockets: user.sockets.clone(),
            streams: broker.eraser(),
            database: database_services,
            tenants,
        };
        let sampled = services.clone();
        tokio::spawn(async move { sampled.database.rates.run(&sampled.metrics).await });
        tokio::spawn(history::run(services.clone(), store.clone()));
        let stop_listeners = CancellationToken::new();
        let (http_settings, settings_rx) = watch::channel(http_settings(&config));
        let http = tokio::spawn(http::run(services.clone(), settings_rx, stop_listeners.clone()));
        let sockets = socket::candidates(config.admin.socket.as_deref(), path);
        // The path of the socket can change when the database is created, because links are then resolved.
        let listener = listener.filter(|listener| listener.path() == socket::choose(&sockets));
        // A command that follows the notification must find the socket.
        let listener = listener.or_else(|| bind_control_socket(&config, path, &user.sockets));
        tokio::spawn(control::server::run(
            listener,
            services.clone(),
            webhooks.testers(),
            sockets,
            path.to_owned(),
            stop_listeners.clone(),
        ));

        notifier.ready(&services.health().doing);
        tokio::spawn(notifier.clone().run_watchdog(services.shared_status(), crate::status::activity::summary));
        announce_start(&services, &loaded, path, stop_listeners.clone());
        Daemon {
            loaded,
            options,
            logging,
            user,
            generation: 1,
            broker,
            webhooks,
            database,
            store,
            maintenance_lock: None,
            work,
            signals,
            control: control.1,
            services,
            http,
            http_settings,
            stop_listeners,
            notifier,
            heartbeat: shared_status.process.loops().register("main", crate::daemon::MAIN_LOOP_TIMEOUT),
        }
    }
}

impl Daemon {
    pub(super) async fn start(
        loaded: LoadedConfig,
        options: RunOptions,
        environment: Environment,
    ) -> Result<Self, StartError> {
        let mut startup = Startup::new(loaded, options, environment)?;
        let Startup { loaded, options, environment, config, clock, shared_status, metrics, webhooks, control, .. } =
            &mut startup;
        let Environment { signals, notifier, work, user, .. } = environment;
        capture::external::check_flags(&options.load, config)
            .map_err(|why| fail(Exit::Config, "cannot start", &why))?;
        capture::external::refuse_unwritable_application(config)?;
        let socket = StartupSocket::hold(bind_control_socket(config, &config.database.path, &user.sockets));
        // `dev` and a program that embeds the daemon leave the user's state directory alone.
        let application = config.capture.database.as_deref().filter(|_| signals.is_from_process());
        let known = application.and_then(|path| KnownOutboxes::of_process(path, user.has_switched()));
        let opening = open(config, known.as_ref(), signals, notifier);
        let (store, maintenance_lock) = notifier.with_extended_timeout("opening the database", opening).await?;
        if loaded.is_nats_implicitly_disabled
            && let Some(why) = object_to_abandoning_stream(&store).await.map_err(store_failure)?
        {
            return Err(fail(Exit::Config, "cannot start", &why));
        }
        capture::external::refuse_shared_outbox(config, &store).await?;
        capture::external::keep_apart_from_original(config, &store).await?;
        if let Some(known) = known {
            known.remember(store.path());
        }
        let status = shared_status.database.clone();
        let pause = Arc::new(move || status.snapshot().phase.is_paused());
        let broker = BrokerLink::start(config, &shared_status.process, clock, pause)?;
        let context = DatabaseContext {
            store: store.clone(),
            writer: Writer::default(),
            clock: clock.clone(),
            shared_status: shared_status.database.clone(),
            metrics: metrics.clone(),
            policy: file_policy(config, signals),
        };
        let handlers = options.handlers.clone();
        let reload = reload_before_takeover(control.0.clone());
        let destinations = Destinations { broker: broker.clone(), endpoints: webhooks.endpoints() };
        let start = Database::start(
            context.clone(),
            config.clone(),
            handlers,
            destinations,
            reload,
            Some(commit_source(signals)),
        );
        let started = work.spawn(start).await;
        let database =
            started.map_err(|error| fail(Exit::Internal, "cannot start the daemon's internal tasks", &error))??;
        let current = CurrentStore::from(store.clone());
        let ingest = Ingest::new(current.clone(), context.writer.clone());
        let services = database_services(&context, &database, current.clone(), config, ingest);
        startup.listener = socket.release().await;
        let mut daemon = startup.finish(database, broker, services, None, current, store.path());
        daemon.maintenance_lock = maintenance_lock;
        Ok(daemon)
    }
}

/// Logs that the daemon has started. Users take this to mean that changes get events, so an external capture must have
/// begun.
fn announce_start(services: &Services, loaded: &LoadedConfig, path: &Path, stop: CancellationToken) {
    let source = Some(services.database.ingest.source()).filter(|source| !source.is_empty());
    let database = path.display().to_string();
    let config = loaded.display_path();
    let announce =
        move || tracing::info!(version = env!("CARGO_PKG_VERSION"), source, %database, config, "outboxd started");
    if loaded.config.capture.database.is_none() || !first_pass::is_pending(services) {
        return announce();
    }
    let services = services.clone();
    tokio::spawn(stop.run_until_cancelled_owned(async move {
        first_pass::wait(&services).await;
        announce();
    }));
}

/// Returns `None` on failure. The server then tries again, and reports the reason.
fn bind_control_socket(config: &Config, database: &Path, prebound: &PreboundSockets) -> Option<SocketListener> {
    let candidates = socket::candidates(config.admin.socket.as_deref(), database);
    SocketListener::bind(socket::choose(&candidates), control::server::socket_mode(database), prebound).ok()
}

/// Returns what the handlers of requests use of an open database.
pub(super) fn database_services(
    context: &DatabaseContext,
    database: &Database,
    store: CurrentStore,
    config: &Config,
    ingest: Ingest,
) -> DatabaseServices {
    configure_ingest(&ingest, config, &database.source);
    DatabaseServices {
        status: context.shared_status.clone(),
        read_check: crate::status::stats::read_check(store.clone()),
        stats: crate::status::stats::reader(store, database.source.clone(), context.clock.clone()),
        writer: context.writer.clone(),
        ingest,
        rates: RateMeter::default(),
        history: History::default(),
        inboxes: database.inboxes.current(),
    }
}

pub(super) fn commit_source(signals: &Signals) -> CommitSource {
    if signals.is_from_process() { CommitSource::OtherProcesses } else { CommitSource::Embedded }
}

pub(super) fn file_policy(config: &Config, signals: &Signals) -> FilePolicy {
    let is_shared = signals.is_from_process() && config.capture.database.is_none();
    if is_shared { FilePolicy::SHARED } else { FilePolicy::ALWAYS_OPEN }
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
    let mut message = chain(&error);
    if let StoreError::NoFile { path } = &error
        && let Some(advice) = advise_similar_file(path)
    {
        message += &format!("; {advice}");
    }
    fail(Exit::of_startup(&error), "cannot start", &message)
}

/// Opens the database, waiting for maintenance or another program's lock as a running daemon would.
///
/// An embedded daemon fails immediately instead, because the host program itself may hold the lock.
async fn open(
    config: &Config,
    known: Option<&KnownOutboxes>,
    signals: &mut Signals,
    notifier: &Notifier,
) -> Result<(Store, Option<SharedLock>), StartError> {
    let path = &config.database.path;
    let is_embedded = !signals.is_from_process();
    let may_wait = !is_embedded;
    let attempts = async {
        let mut reported = "";
        let mut may_create = true;
        loop {
            let error = match maintenance::open(path, config, None).await {
                Ok(opened) => return Ok(opened),
                Err(error) => error,
            };
            if let Some(application) = &config.capture.database
                && matches!(error, StoreError::NoFile { .. } | StoreError::NoTables { .. })
                && std::mem::take(&mut may_create)
            {
                if !is_embedded && let Some(why) = known_outboxes::objection(config, known) {
                    return Err(fail(Exit::Config, "cannot start", &why));
                }
                outboxd_setup::init_external_outbox(path, &config.source, application).map_err(store_failure)?;
                tracing::info!(database = %path.display(), "created outboxd's own database");
                continue;
            }
            let status = match error {
                StoreError::Busy(_) if may_wait => "waiting for another program to unlock the database",
                StoreError::Maintenance { .. } if may_wait => "waiting for maintenance to finish",
                StoreError::LostLocks { .. } if may_wait => "waiting for a restart of the application",
                StoreError::SeparateWal { .. } if may_wait => "waiting for a program with a separate WAL to stop",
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
            Err(StartError { code: Exit::Ok, message: STOPPED.into() })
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
            tracing::info!("no daemon is the leader for this database; reloading the configuration before taking over");
            let (reply, reloaded) = oneshot::channel();
            // The send fails only if the daemon is exiting, in which case there is no takeover.
            if control.send(ControlMsg::Reload { reply }).await.is_ok() {
                let _ = reloaded.await;
            }
        })
    })
}
