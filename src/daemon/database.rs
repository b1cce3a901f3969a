//! An open database with its actors and background tasks: the WAL watcher, pause tracking, captures and inboxes.
//!
//! Process-wide resources (the destinations, the metrics and the clock) are passed in. This module does not depend
//! on signals, the service manager or the HTTP server.

use std::sync::Arc;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::config::{Config, Watch};
use crate::daemon::broker::BrokerLink;
use crate::daemon::capture::{CaptureTasks, declared, erasures, exclusions};
use crate::daemon::duplicate_source::{self, TwinWatch};
use crate::daemon::gate::GatedBroker;
use crate::daemon::inboxes::{self, RunningInboxes};
use crate::daemon::pause::follow_pause;
use crate::daemon::settings::{durability, publisher_counts, relay_settings, retention_policy};
use crate::daemon::supervisor::{ActorTree, RootArgs, SettingsUpdate};
use crate::daemon::{StartError, fail, store_failure};
use crate::database::commit_watcher::{self, CommitSource, CommitWatcher, WatchEvent};
use crate::database::pool::Store;
use crate::database::{ActorSlot, DatabaseContext, LeaderStatus, last_close};
use crate::exit::Exit;
use crate::inbox::consumer::{ConsumerArgs, ConsumerMsg};
use crate::limits;
use crate::ports::{Broker, ConnectionState, WebhookEndpoints};
use crate::relay::{RelayArgs, RelayMsg, ReloadFn};
use crate::telemetry::shared_status::{DatabasePhase, SharedDatabaseStatus};
use outboxd_inbox::handlers::Handlers;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_relay::leader::election::LeaderInput;
use outboxd_store::outbox::pause::{self, Pause};
use outboxd_store::sqlite::error::StoreError;

/// Where the relay delivers events.
#[derive(Clone)]
pub(super) struct Destinations {
    pub(super) broker: BrokerLink,
    pub(super) endpoints: watch::Receiver<WebhookEndpoints>,
}

/// A handle to an open database and everything that runs on it.
pub(super) struct Database {
    pub(super) store: Store,
    /// The source name that identifies this database's events.
    pub(super) source: String,
    pub(super) status: SharedDatabaseStatus,
    pub(super) actors: ActorTree,
    pub(super) inboxes: RunningInboxes,
    /// Notified when the pause stored in the database may have changed.
    pause_changed: Arc<Notify>,
    /// Notified when the record of a new file may have changed.
    twin_changed: Arc<Notify>,
    pub(super) captures: CaptureTasks,
    context: DatabaseContext,
    relay: ActorSlot<RelayMsg>,
    watcher: Option<CommitWatcher>,
    /// Background tasks, which are aborted when the handle is dropped.
    tasks: JoinSet<()>,
}

impl Database {
    /// Starts the actors and background tasks without waiting for NATS.
    ///
    /// `reload` asks the daemon to reload its configuration. Without `commits`, the relay sees only the events that
    /// exist now, until [`watch_commits`](Self::watch_commits) is called.
    pub(super) async fn start(
        context: DatabaseContext,
        config: Config,
        handlers: Handlers,
        Destinations { broker, endpoints }: Destinations,
        reload: ReloadFn,
        commits: Option<CommitSource>,
    ) -> Result<Self, StartError> {
        // The scheduler keeps the sources of tenants distinct.
        let is_single_file = config.tenant.is_none();
        if is_single_file {
            duplicate_source::replace_generated_source(&config, &context.store).await?;
        }
        let source = resolve_source(&config, &context.store).await?;
        let paused = context.store.read(pause::read).await.map_err(store_failure)?;
        let inboxes = load_inboxes(&config, &source, &handlers, &context.store).await?;
        exclusions::finish_before_publishing(&context, config.capture.declarations()).await;
        erasures::withhold_before_publishing(&context).await.map_err(store_failure)?;

        let twin_watch = if is_single_file { Some(TwinWatch::new(&context, &config, &source).await?) } else { None };
        let is_held = twin_watch.as_ref().is_some_and(TwinWatch::is_held_at_start);
        let may_publish = twin_watch.as_ref().map_or_else(|| watch::channel(true).1, TwinWatch::may_publish);
        let twin_changed = Arc::new(Notify::new());

        let has_relay = config.relay.enabled;
        // Without a relay there is no leader election, so the consumers need not wait for one.
        let election =
            watch::Sender::new(if has_relay || is_held { LeaderStatus::TakingOver } else { LeaderStatus::Leader });
        let (inboxes, consumers) = RunningInboxes::new(&config, &source, inboxes, &context, &election, &twin_changed);
        let leadership = election.subscribe();
        let (gate, gate_task) = broker.gated(&context, &config, &source, may_publish).await.unzip();
        if let (Some(gate), Some(_)) = (&gate, paused) {
            gate.set_paused(true);
        }
        let relay_args = has_relay.then(|| RelayArgs {
            context: context.clone(),
            broker: gate.clone().map(|gate| Arc::new(gate) as Arc<dyn Broker>),
            endpoints,
            rng: rand::random,
            settings: Arc::new(relay_settings(&config, &source)),
            partitioning: publisher_counts(&config),
            paused: paused.is_some(),
            is_held,
            reload,
            leadership: election.clone(),
        });
        let relay = ActorSlot::default();
        let actors = start_actors(&context, &config, relay_args, relay.clone(), consumers).await?;
        let mut database = Self {
            store: context.store.clone(),
            source,
            status: context.shared_status.clone(),
            actors,
            inboxes,
            pause_changed: Arc::new(Notify::new()),
            twin_changed,
            captures: CaptureTasks::new(context.clone(), &config),
            context,
            relay,
            watcher: None,
            tasks: JoinSet::new(),
        };
        let connection = gate.as_ref().filter(|_| has_relay).map(|gate| gate.connection_state());
        if let Some(connection) = connection.clone() {
            database.tasks.spawn(track_relay_connection(connection, database.status.clone()));
        }
        if let Some(task) = gate_task {
            database.tasks.spawn(task);
        }
        if let Some(twin_watch) = twin_watch {
            database.watch_for_twin(twin_watch, &broker, (!has_relay).then_some(election));
        }

        // A tenant's file can be closed at any time, so inspections start its monitors, and resyncs are left to the
        // operator.
        let runs_captures = config.tenant.is_none();
        if runs_captures {
            declared::apply_at_start(&database.context, config.capture.inline_declarations()).await;
        }
        database.status.update(|status| {
            status.phase = if paused.is_some() { DatabasePhase::Paused } else { DatabasePhase::Running };
            status.rate_limit = describe_rate_limit(&config);
        });
        database.track_pause(paused, gate);
        if let Some(commits) = commits {
            database.watch_commits(commits, config.database.watch).await.map_err(store_failure)?;
        }
        database.tasks.spawn(last_close::run(database.context.clone(), config.database.watch == Watch::Poll));
        if runs_captures {
            database.captures.start(&config, leadership, connection).await.map_err(store_failure)?;
        }
        Ok(database)
    }

    /// Starts the task that holds a copy. Without a relay, that task also takes the place of the `election`.
    fn watch_for_twin(&mut self, watch: TwinWatch, broker: &BrokerLink, election: Option<watch::Sender<LeaderStatus>>) {
        let reconfigure = self.actors.reconfigure_fn();
        let set_held = move |is_held| match &election {
            Some(election) => {
                election.send_replace(if is_held { LeaderStatus::Standby } else { LeaderStatus::Leader });
            }
            None => reconfigure(SettingsUpdate::Held(is_held)),
        };
        self.tasks.spawn(watch.run(broker.for_announcements(), self.twin_changed.clone(), set_held));
    }

    /// Call after `pause` or `resume`. The latter also releases a file that a twin has stopped.
    pub(super) fn on_pause_changed(&self) {
        self.pause_changed.notify_one();
        self.twin_changed.notify_one();
    }

    /// Starts the task that passes each change of the stored pause on to the gate and the actors.
    fn track_pause(&mut self, paused: Option<Pause>, gate: Option<GatedBroker>) {
        let reconfigure = self.actors.reconfigure_fn();
        let apply_pause = move |update| {
            if let (Some(gate), SettingsUpdate::Paused(is_paused)) = (&gate, &update) {
                gate.set_paused(*is_paused);
            }
            reconfigure(update);
        };
        self.tasks.spawn(follow_pause(self.context.clone(), paused, self.pause_changed.clone(), apply_pause));
    }

    /// Starts the commit watcher unless it is running. It first reports what has happened so far.
    pub(super) async fn watch_commits(&mut self, commits: CommitSource, watch: Watch) -> Result<(), StoreError> {
        if self.watcher.is_none() {
            let relay = self.relay.clone();
            let pause_changed = self.pause_changed.clone();
            self.watcher = Some(start_watcher(&self.context, commits, watch, relay, pause_changed).await?);
            self.pause_changed.notify_one();
        }
        Ok(())
    }

    /// Stops all actors and tasks and closes all connections. See [`ActorTree::stop`] for `in_flight`.
    pub(super) async fn close(&mut self, in_flight: bool) {
        self.stop(in_flight).await;
        self.store.close().await;
    }

    /// Like [`close`](Self::close), but leaves the store open.
    pub(super) async fn stop(&mut self, in_flight: bool) {
        self.captures.stop().await;
        self.tasks.shutdown().await;
        self.actors.stop(in_flight).await;
        self.actors.stopped().await;
        if let Some(watcher) = self.watcher.take() {
            // Dropping the watcher joins its thread, which blocks.
            let _ = tokio::task::spawn_blocking(move || drop(watcher)).await;
        }
    }

    /// Applies a new configuration. It governs everything that is committed after this returns.
    pub(super) async fn reconfigure_actors(&self, config: &Config) {
        self.actors.reconfigure(SettingsUpdate::Durability(durability(config)));
        self.actors.reconfigure(SettingsUpdate::Relay(Arc::new(relay_settings(config, &self.source))));
        self.actors.reconfigure(SettingsUpdate::Retention(retention_policy(config)));
        self.captures.reconfigure(config);
        self.actors.flush().await;
        self.status.update(|status| status.rate_limit = describe_rate_limit(config));
    }
}

pub(super) fn describe_rate_limit(config: &Config) -> Option<String> {
    Some(config.relay.max_rate.describe()).filter(|limit| config.nats.enabled && !limit.is_empty())
}

/// Returns the configured source, or else the one that `db init` stored.
pub(super) async fn resolve_source(config: &Config, store: &Store) -> Result<String, StartError> {
    if !config.source.is_empty() {
        return Ok(config.source.clone());
    }
    let stored = store.read(|conn| outboxd_store::schema::meta::SOURCE.get(conn)).await.map_err(store_failure)?;
    stored.filter(|source| !source.is_empty()).ok_or_else(|| {
        fail(
            Exit::Config,
            "no source name",
            &"the database does not store a source name; set `source` in the configuration",
        )
    })
}

/// Loads the inboxes. A handler that can never work is a configuration error.
async fn load_inboxes(
    config: &Config,
    source: &str,
    handlers: &Handlers,
    store: &Store,
) -> Result<Inboxes, StartError> {
    let (inboxes, problems) = inboxes::load(config, source, handlers, store).await.map_err(store_failure)?;
    for found in problems {
        let text = found.to_string();
        if !found.problem.is_transient() {
            return Err(fail(Exit::Config, "invalid inbox handler", &text));
        }
        // Not fatal: a running daemon also tolerates this while a migration changes the schema.
        tracing::error!(reason = text, "an inbox handler does not match the schema; its events wait until it does");
    }
    Ok(inboxes)
}

async fn start_actors(
    context: &DatabaseContext,
    config: &Config,
    relay: Option<RelayArgs>,
    relay_slot: ActorSlot<RelayMsg>,
    consumers: Vec<(ConsumerArgs, ActorSlot<ConsumerMsg>)>,
) -> Result<ActorTree, StartError> {
    let args = RootArgs {
        context: context.clone(),
        durability: durability(config),
        retention: retention_policy(config),
        relay,
        relay_slot,
        consumers,
    };
    ActorTree::start(args)
        .await
        .map_err(|error| fail(Exit::Internal, "cannot start the daemon's internal tasks", &error))
}

async fn start_watcher(
    context: &DatabaseContext,
    commits: CommitSource,
    watch: Watch,
    relay: ActorSlot<RelayMsg>,
    pause_changed: Arc<Notify>,
) -> Result<CommitWatcher, StoreError> {
    let heartbeat = context.shared_status.loops().register("watch", limits::STALL);
    let report = move |event| match event {
        WatchEvent::Work { touched } => relay.cast(RelayMsg::Input(LeaderInput::Wake { modified: touched })),
        WatchEvent::SchemaChanged(generation) => {
            relay.cast(RelayMsg::Input(LeaderInput::GenerationObserved(generation)))
        }
        WatchEvent::PauseChanged => pause_changed.notify_one(),
        WatchEvent::WebhooksChanged => relay.cast(RelayMsg::Input(LeaderInput::WebhooksChanged)),
        WatchEvent::Heartbeat => heartbeat.beat(),
    };
    let store = context.store.clone();
    // Opening its connection blocks.
    let started =
        tokio::task::spawn_blocking(move || commit_watcher::spawn(&store, commits, watch == Watch::Poll, report));
    started.await.map_err(|error| StoreError::Crashed(format!("while starting the commit watcher: {error}")))?
}

/// Copies every change of the connection state that the relay sees to the database status.
async fn track_relay_connection(mut connection: watch::Receiver<ConnectionState>, shared_status: SharedDatabaseStatus) {
    let first = connection.borrow_and_update().clone();
    shared_status.update(|status| status.record_connection_state(first));
    while connection.changed().await.is_ok() {
        let state = connection.borrow_and_update().clone();
        // The check that follows a pause is no outage.
        if !state.is_connecting() {
            shared_status.update(|status| status.record_connection_state(state));
        }
    }
}
