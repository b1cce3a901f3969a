//! One database with all that belongs to it: its actors, the watch on its file, its pause, its captures, its inboxes.
//!
//! What the process has once is lent to it: the connection that publishes, the board, the clock. Nothing here knows of
//! signals, the service manager or HTTP.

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

/// A database at work.
pub(super) struct Database {
    pub(super) store: Store,
    /// The producer that its events name.
    pub(super) source: String,
    pub(super) tree: Tree,
    pub(super) consuming: Consuming,
    /// Told where the pause in the file may be another one.
    pub(super) pause: Arc<Notify>,
    watcher: Option<Watcher>,
    /// They end with this value.
    tasks: JoinSet<()>,
}

impl Database {
    /// Starts everything that works on it. The link to NATS is never waited for.
    ///
    /// `refresh` has the daemon read its configuration again. `is_guest`: the application may have the database open in this
    /// very process.
    pub(super) async fn start(
        tools: Tools,
        config: Config,
        handlers: Handlers,
        broker: Arc<JetStream>,
        refresh: Refresh,
        is_guest: bool,
    ) -> Result<Self, Failure> {
        let Tools { store, clock, board, .. } = &tools;
        let source = source(&config, store).await?;
        let paused = store.read(pause::read).await.map_err(store_failure)?;
        let (inboxes, problems) = inboxes::load(&config, &source, &handlers, store).await.map_err(store_failure)?;
        for Problem { text, may_pass } in problems {
            if !may_pass {
                return Err(fail(exit::CONFIGURATION, "an inbox handler cannot work", &text));
            }
            // as in a daemon that runs while a migration changes the schema
            tracing::error!(reason = text, "an inbox handler cannot work now; its events wait until the schema fits");
        }
        let relay = Slot::default();
        let relays = config.relay.enabled;
        // who does not relay has no ownership to wait for
        let owns = watch::Sender::new(!relays);
        let (consuming, consumers) = Consuming::new(&config, &source, inboxes, &tools, &owns);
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
        let tree = Tree::start(args).await.map_err(|error| fail(exit::INTERNAL, "cannot start the actors", &error))?;
        let pause = Arc::new(Notify::new());
        let watcher = watch_file(&tools, is_guest, relay, pause.clone())?;
        let mut tasks = JoinSet::new();
        tasks.spawn(gate.clone().keep(tools.clone(), source.clone(), relays));
        tasks.spawn(mirror_link(gate.link(), board.clone(), clock.clone()));
        tasks.spawn(captures::guard(tools.clone(), config.capture.restore));
        tasks.spawn(schema_repair::run(tools.clone()));
        board.write(|facts| facts.state = if paused.is_some() { State::Paused } else { State::Running });
        tasks.spawn(follow_pause(tools.clone(), paused, pause.clone(), tree.adopter()));
        Ok(Self { store: store.clone(), source, tree, consuming, pause, watcher: Some(watcher), tasks })
    }

    /// Stops everything that works on the database and closes all connections. `in_flight`: see [`Tree::stop`].
    pub(super) async fn close(&mut self, in_flight: bool) {
        self.tasks.shutdown().await;
        self.tree.stop(in_flight).await;
        self.tree.given_up().await;
        let watcher = self.watcher.take();
        // Dropping it joins its thread.
        let _ = tokio::task::spawn_blocking(move || drop(watcher)).await;
        self.store.close().await;
    }

    /// Another configuration. What is committed after this returns is treated by it.
    pub(super) async fn adopt(&self, config: &Config, inboxes: Inboxes, plan: &Plan) {
        self.tree.adopt(Change::Durability(durability(config)));
        self.tree.adopt(Change::Rules(Arc::new(rules(config, &self.source))));
        // a new password under the old name is a change too
        self.consuming.adopt(config, &self.source, inboxes, &self.tree, plan.touches("nats."));
        self.tree.adopt(Change::Keep(keep(config)));
        self.tree.adopted().await;
    }
}

/// The configured source, or the one made at `db init`.
async fn source(config: &Config, store: &Store) -> Result<String, Failure> {
    if !config.source.is_empty() {
        return Ok(config.source.clone());
    }
    let kept = store.read(|conn| outboxd_core::schema::meta_get(conn, "source")).await.map_err(store_failure)?;
    kept.filter(|source| !source.is_empty()).ok_or_else(|| {
        fail(exit::CONFIGURATION, "no source", &"the database has none; set `source` in the configuration")
    })
}

fn watch_file(tools: &Tools, is_guest: bool, relay: Slot<RelayMsg>, pause: Arc<Notify>) -> Result<Watcher, Failure> {
    let heart = tools.board.loops().register("watch", limits::STALL);
    let report = move |seen| match seen {
        Seen::Work { touched } => relay.cast(RelayMsg::Hear(OwnerInput::Wake { touched })),
        Seen::Schema(end) => relay.cast(RelayMsg::Hear(OwnerInput::Marked(end))),
        Seen::Pause => pause.notify_one(),
        Seen::Looking => heart.beat(),
    };
    file_watch::start(&tools.store, is_guest, report).map_err(store_failure)
}

/// Keeps the board's facts about NATS as the link has them.
async fn mirror_link(mut link: watch::Receiver<Link>, board: Board, clock: Arc<dyn Clock>) {
    link.mark_changed();
    while link.changed().await.is_ok() {
        let now = link.borrow_and_update().clone();
        // a stop ends the connection itself: that is no outage
        board.write(|facts| {
            if facts.state != State::Draining {
                facts.note_link(&now, clock.now());
            }
        });
    }
}
