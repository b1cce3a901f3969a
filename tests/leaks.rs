//! A daemon holds no more descriptors, threads and tasks after many disturbances than after the first few.
//!
//! Tasks can be counted only from within, so the daemon is embedded, and this test has its process to itself.

mod support;

use std::collections::HashMap;
use std::path::PathBuf;

use outboxd::Daemon;
use outboxd_lab::node::Node;
use parking_lot::Mutex;
use tokio::runtime::{self, Handle, RuntimeFlavor};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use support::{World, await_i64, await_published, emit_event, eventually, execute, http_get, query_i64, run, s};

const FIRST_ROUNDS: usize = 2;
const FURTHER_ROUNDS: usize = 4;

/// The threads that the blocking pools may have added. A leak in every round exceeds this.
const POOL_THREADS: usize = FURTHER_ROUNDS - 1;

/// The database and its WAL, for the second connection that each of the two pools for reading may have opened.
const POOL_DESCRIPTORS: usize = 4;

static RUNTIMES: Mutex<Option<HashMap<runtime::Id, Handle>>> = Mutex::new(None);

/// Finds the daemon's two permanent runtimes by their log messages.
struct RuntimeFinder;

impl<S: tracing::Subscriber> Layer<S> for RuntimeFinder {
    fn on_event(&self, _: &tracing::Event<'_>, _: Context<'_, S>) {
        let is_permanent = |handle: &Handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread;
        let is_daemon = std::thread::current().name().is_some_and(|name| name.starts_with("outboxd"));
        if let Some(handle) = Handle::try_current().ok().filter(|handle| is_daemon && is_permanent(handle)) {
            RUNTIMES.lock().get_or_insert_default().insert(handle.id(), handle);
        }
    }
}

#[derive(Debug)]
struct Usage {
    /// Without those of the database, whose connections are opened on demand.
    descriptors: Vec<PathBuf>,
    database_descriptors: usize,
    threads: usize,
    tasks: usize,
}

impl Usage {
    fn read() -> Self {
        let entries = std::fs::read_dir("/proc/self/fd").expect("list descriptors");
        let targets = entries.filter_map(|entry| entry.ok()?.path().read_link().ok());
        let (database, descriptors): (Vec<_>, _) = targets.partition(|path| path.to_string_lossy().contains("app.db"));
        let runtimes = RUNTIMES.lock().clone().unwrap_or_default();
        assert_eq!(runtimes.len(), 2);
        Self {
            descriptors,
            database_descriptors: database.len(),
            threads: std::fs::read_dir("/proc/self/task").expect("list threads").count(),
            tasks: runtimes.values().map(|runtime| runtime.metrics().num_alive_tasks()).sum(),
        }
    }

    fn is_within(&self, first: &Self) -> bool {
        self.descriptors.len() <= first.descriptors.len()
            && self.database_descriptors <= first.database_descriptors + POOL_DESCRIPTORS
            && self.threads <= first.threads + POOL_THREADS
            && self.tasks <= first.tasks + 1
    }
}

/// Waits until the relay, the inbox and the search for another relay are connected.
fn await_connections(world: &World) {
    let port = format!(":{:04X}", world.nats.port());
    eventually("three connections", s(20), || {
        let table = std::fs::read_to_string("/proc/self/net/tcp").expect("read sockets");
        let rows = table.lines().map(|line| Vec::from_iter(line.split_whitespace()));
        let established = rows.filter(|row| row[2].ends_with(&port) && row[3] == "01").count();
        if established == 3 { Ok(()) } else { Err(established) }
    });
}

/// Causes a reconnect, a reload, a schema change with its takeover, a replay and some commands.
fn disturb(world: &mut World, node: &mut Node, round: usize) {
    const EPOCH: &str = "SELECT value FROM outboxd_meta WHERE key = 'epoch'";
    const REPLAYS: &str = "SELECT count(*) FROM outboxd_meta WHERE key LIKE 'inbox_replay:%'";
    world.nats.kill().expect("kill server");
    world.nats.restart().expect("restart server");
    node.set("relay.batch", 100 + round as i64).write_config().expect("write config");
    run(node, "reload");
    let epoch = query_i64(node, EPOCH);
    execute(node, &format!("CREATE TABLE migration_{round} (id)"));
    emit_event(node, &format!("event-{round}"), "7", "order.changed", "{}");
    await_i64(node, EPOCH, epoch + 1.., s(20));
    await_published(node, round, s(20));
    await_i64(node, "SELECT count(*) FROM effects", round as i64.., s(20));
    run(node, "inbox replay --all");
    await_i64(node, REPLAYS, 0..=0, s(20));
    for command in ["pause", "resume", "verify"] {
        run(node, command);
    }
    let address = node.http_address().expect("an HTTP address");
    for path in ["/readyz", "/metrics"] {
        assert_eq!(http_get(&address, path).0, 200);
    }
    await_connections(world);
}

#[test]
#[cfg_attr(not(all(feature = "full", target_os = "linux")), ignore = "needs Linux and --features full")]
fn descriptors_threads_and_tasks_stay_flat_over_many_disturbances() {
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(RuntimeFinder)).expect("subscribe");
    let mut world = World::new();
    let mut node = world.node("plant-a");
    execute(&node, "CREATE TABLE effects (event_id)");
    node.add_handler("*", "sql", "INSERT INTO effects (event_id) VALUES (:event_id)");
    node.set("inbox.own_events", "apply").set("http.listen", "127.0.0.1:0");
    node.write_config().expect("write config");
    let daemon = Daemon::builder().config_file(node.config()).start().expect("start daemon");
    await_connections(&world);

    let mut rounds = 1..;
    rounds.by_ref().take(FIRST_ROUNDS).for_each(|round| disturb(&mut world, &mut node, round));
    let first = Usage::read();
    rounds.take(FURTHER_ROUNDS).for_each(|round| disturb(&mut world, &mut node, round));
    eventually("the usage to return", s(30), || {
        let now = Usage::read();
        if now.is_within(&first) { Ok(()) } else { Err(format!("{first:#?} grew to {now:#?}")) }
    });
    daemon.stop().expect("stop daemon");
}
