//! An open database with its actors and background tasks: the WAL watcher, pause tracking, captures and inboxes.
//!
//! Process-wide resources (the NATS connection, the shared status and the clock) are passed in. This module does not
//! depend on signals, the service manager or HTTP.

use std::sync::Arc;

use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use crate::config::{Config, Plan};
use crate::daemon::captures;
use crate::daemon::inboxes::{self, Consuming, Problem};
use crate::daemon::parts::{crew, durability, keep, rules};
use crate::daemon::pause::follow_pause;
use crate::daemon::rewound::Gate;
use crate::daemon::root::{Change, RootArgs, Tree};
use crate::daemon::{Failure, exit, fail, schema_repair, store_failure};
use crate::database::pool::Store;
use crate::database::watch::{self as file_watch, Seen, Watcher};
use crate::database::{Slot, Tools};
use crate::limits;
use crate::nats::JetStream;
use crate::ports::{Broker, Clock, Link};
use crate::relay::{Refresh, RelayArgs, RelayMsg};
use crate::telemetry::board::{Board, State};
use outboxd_core::inbox::apply::Inboxes;
use outboxd_core::inbox::handlers::Handlers;
use outboxd_core::outbox::pause;
use outboxd_core::relay::owner::OwnerInput;

/// A handle to an open database and everything that runs on it.
pub(super) struct Database {
    pub(super) store: Store,
    /// The source name that identifies this database's events.
    pub(super) source: String,
    pub(super) tree: Tree,
    pub(super) consuming: Consuming,
    /// Notified when the pause stored in the database may have changed.
    pub(super) pause: Arc<Notify>,
    watcher: Option<Watcher>,
    /// Background tasks, which are aborted when the handle is dropped.
    tasks: JoinSet<()>,
}

impl Database {
    /// Starts the actors and background tasks without waiting for NATS.
    ///
    /// `refresh` asks the daemon to reload its configuration. `is_embedded` means that the application may have the
    /// database open in this same process.
    pub(super) async fn start(
        tools: Tools,
        config: Config,
        handlers: Handlers,
        broker: Arc<JetStream>,
        refresh: Refresh,
        is_embedded: bool,
    ) -> Result<Self, Failure> {
        let Tools { store, clock, board, .. } = &tools;
        let source = source(&config, store).await?;
        let paused = store.read(pause::read).await.map_err(store_failure)?;
        let (inboxes, problems) = inboxes::load(&config, &source, &handlers, store).await.map_err(store_failure)?;
        for Problem { text, may_pass } in problems {
            if !may_pass {
                return Err(fail(exit::CONFIGURATION, "invalid inbox handler", &text));
            }
            // Not fatal: a running daemon also tolerates this while a migration changes the schema.
            tracing::error!(reason = text, "an inbox handler does not match the schema; its events wait until it does");
        }
        let relay = Slot::default();
        let relays = config.relay.enabled;
        // Without a relay there is no leader election, so the consumers need not wait for one.
        let owns = watch::Sender::new(!relays);
        let (inboxes, consumers) = Consuming::new(&config, &source, inboxes, &tools, &owns);
        let gate = Arc::new(Gate::new(broker, clock.clone()));
        let args = RootArgs {
            tools: tools.clone(),
            durability: durability(&config),
            keep: keep(&config),
            relay: relays.then(|| RelayArgs {
                tools: tools.clone(),
                broker: gate.clone(),
                dice: rand::random,
                rules: Arc::new(rules(&config, &source)),
                crew: crew(&config),
                paused: paused.is_some(),
                refresh,
                owns,
            }),
            relay_slot: relay.clone(),
            consumers,
        };
        let actors =
            Tree::start(args).await.map_err(|error| fail(exit::INTERNAL, "cannot start the actors", &error))?;
        let pause_changed = Arc::new(Notify::new());
        let watcher = watch_file(&tools, is_embedded, relay, pause_changed.clone())?;
        let mut tasks = JoinSet::new();
        tasks.spawn(gate.clone().keep(tools.clone(), source.clone(), relays));
        tasks.spawn(mirror_link(gate.link(), board.clone(), clock.clone()));
        tasks.spawn(captures::guard(tools.clone(), config.capture.restore));
        tasks.spawn(schema_repair::run(tools.clone()));
        board.write(|status| status.state = if paused.is_some() { State::Paused } else { State::Running });
        tasks.spawn(follow_pause(tools.clone(), paused, pause_changed.clone(), actors.adopter()));
        Ok(Self {
            store: store.clone(),
            source,
            tree: actors,
            consuming: inboxes,
            pause: pause_changed,
            watcher: Some(watcher),
            tasks,
        })
    }

    /// Stops all actors and tasks and closes all connections. See [`ActorTree::stop`] for `in_flight`.
    pub(super) async fn close(&mut self, in_flight: bool) {
        self.tasks.shutdown().await;
        self.tree.stop(in_flight).await;
        self.tree.given_up().await;
        let watcher = self.watcher.take();
        // Dropping the watcher joins its thread, which blocks.
        let _ = tokio::task::spawn_blocking(move || drop(watcher)).await;
        self.store.close().await;
    }

    /// Applies a new configuration. It governs everything that is committed after this returns.
    pub(super) async fn adopt(&self, config: &Config, inboxes: Inboxes, plan: &Plan) {
        self.tree.adopt(Change::Durability(durability(config)));
        self.tree.adopt(Change::Rules(Arc::new(rules(config, &self.source))));
        // A secret file may have new contents under the same path, so the settings alone do not show every change.
        self.consuming.adopt(config, &self.source, inboxes, &self.tree, plan.touches("nats."));
        self.tree.adopt(Change::Keep(keep(config)));
        self.tree.adopted().await;
    }
}

/// Returns the configured source, or else the one that `db init` stored.
async fn source(config: &Config, store: &Store) -> Result<String, Failure> {
    if !config.source.is_empty() {
        return Ok(config.source.clone());
    }
    let stored = store.read(|conn| outboxd_core::schema::meta_get(conn, "source")).await.map_err(store_failure)?;
    stored.filter(|source| !source.is_empty()).ok_or_else(|| {
        fail(
            exit::CONFIGURATION,
            "no source name",
            &"the database does not store one; set `source` in the configuration",
        )
    })
}

fn watch_file(
    tools: &Tools,
    is_embedded: bool,
    relay: Slot<RelayMsg>,
    pause_changed: Arc<Notify>,
) -> Result<Watcher, Failure> {
    let heartbeat = tools.board.loops().register("watch", limits::STALL);
    let report = move |event| match event {
        Seen::Work { touched } => relay.cast(RelayMsg::Hear(OwnerInput::Wake { touched })),
        Seen::Schema(end) => relay.cast(RelayMsg::Hear(OwnerInput::Marked(end))),
        Seen::Pause => pause_changed.notify_one(),
        Seen::Looking => heartbeat.beat(),
    };
    file_watch::start(&tools.store, is_embedded, report).map_err(store_failure)
}

/// Copies every change of the NATS connection state to the shared status.
async fn mirror_link(mut connection: watch::Receiver<Link>, board: Board, clock: Arc<dyn Clock>) {
    connection.mark_changed();
    while connection.changed().await.is_ok() {
        let state = connection.borrow_and_update().clone();
        // Shutdown closes the connection deliberately, which is not an outage.
        board.write(|status| {
            if status.state != State::Draining {
                status.note_link(&state, clock.now());
            }
        });
    }
}
