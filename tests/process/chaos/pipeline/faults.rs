//! The faults of the pipeline. Each one ends with the server and all daemons running.

use rand::RngExt;
use rand::seq::{IndexedMutRandom, IndexedRandom, SliceRandom};

use super::{Pipeline, Role, random_sleep, restart_if_killed};
use crate::support::store::{self, SavedStore};

pub(super) type Fault = fn(&mut Pipeline);

/// Every run begins with the case that a short run must not miss by chance.
pub(super) const FIRST: (&str, Fault) = ("lose-end-and-reuse-it", lose_end_and_reuse_it);

pub(super) const ALL: &[(&str, Fault)] = &[
    ("kill-daemon", kill_daemon),
    ("kill-server", kill_server),
    ("lose-end", lose_end),
    ("lose-end-of-messages", lose_end_of_messages),
    ("wipe-store", wipe_store),
    ("return-store", return_store),
];

/// The order in which the daemons reconnect.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Random,
    /// One sender after the other publishes its backlog, and the inboxes follow.
    SendersFirst,
}

pub(super) fn kill_daemon(pipeline: &mut Pipeline) {
    pipeline.commit(60);
    random_sleep(&mut pipeline.rng, 50);
    kill_any_daemon(pipeline);
    random_sleep(&mut pipeline.rng, 500);
    pipeline.restart_killed_daemons();
}

pub(super) fn kill_server(pipeline: &mut Pipeline) {
    pipeline.commit(60);
    random_sleep(&mut pipeline.rng, 50);
    outage(pipeline, Order::Random, |_| ());
}

/// A power failure that loses everything after the last sync.
fn lose_end(pipeline: &mut Pipeline) {
    let synced = sync_and_continue(pipeline);
    lose_messages(pipeline, Order::Random, |pipeline| synced.put_back(&pipeline.world));
}

/// A power failure after which new events take sequences that both inboxes have processed.
fn lose_end_and_reuse_it(pipeline: &mut Pipeline) {
    let synced = sync_and_continue(pipeline);
    let last = pipeline.commit(20);
    pipeline.await_applied(&last);
    lose_messages(pipeline, Order::SendersFirst, |pipeline| synced.put_back(&pipeline.world));
}

/// A power failure after which the consumers are ahead of the stream.
fn lose_end_of_messages(pipeline: &mut Pipeline) {
    let synced = sync_and_continue(pipeline);
    lose_messages(pipeline, Order::Random, |pipeline| synced.put_messages_back(&pipeline.world));
}

fn wipe_store(pipeline: &mut Pipeline) {
    sync_and_continue(pipeline);
    wipe_store_at_once(pipeline);
}

/// Loses the stream. The inboxes must have reconnected since the previous loss.
pub(super) fn wipe_store_at_once(pipeline: &mut Pipeline) {
    lose_messages(pipeline, Order::Random, |pipeline| store::wipe(&pipeline.world));
}

/// Puts back any earlier store, which may be that of a stream that has been replaced since.
fn return_store(pipeline: &mut Pipeline) {
    sync_and_continue(pipeline);
    let earlier = pipeline.stores.choose(&mut pipeline.rng).expect("a store was saved").clone();
    pipeline.log(&format!("  {earlier:?}"));
    lose_messages(pipeline, Order::Random, |pipeline| earlier.put_back(&pipeline.world));
}

/// Saves the store, and lets more events through. The inboxes may or may not have applied them when this returns.
fn sync_and_continue(pipeline: &mut Pipeline) -> SavedStore {
    // The guarantees have an exception for a second loss before an inbox has reconnected.
    pipeline.await_applied(&pipeline.event_after_loss);
    let name = format!("store{}", pipeline.stores.len());
    let synced = SavedStore::take(&mut pipeline.world, &name);
    pipeline.stores.push(synced.clone());
    let last = pipeline.commit(20);
    if pipeline.rng.random_bool(0.7) {
        pipeline.await_applied(&last);
    } else {
        random_sleep(&mut pipeline.rng, 100);
    }
    synced
}

fn lose_messages(pipeline: &mut Pipeline, order: Order, damage: impl FnOnce(&Pipeline)) {
    outage(pipeline, order, damage);
    pipeline.event_after_loss = pipeline.commit(1);
}

/// Kills the server, damages its store and starts it again. The daemons then reconnect one by one.
fn outage(pipeline: &mut Pipeline, order: Order, damage: impl FnOnce(&Pipeline)) {
    pipeline.world.nats.kill().expect("kill server");
    for site in &pipeline.sites {
        site.link.cut();
    }
    damage(pipeline);
    pipeline.commit(60);
    if order == Order::Random && pipeline.rng.random_ratio(1, 4) {
        kill_any_daemon(pipeline);
    }
    random_sleep(&mut pipeline.rng, 500);
    pipeline.world.nats.restart().expect("start server");
    let mut indexes = Vec::from_iter(0..pipeline.sites.len());
    indexes.shuffle(&mut pipeline.rng);
    if order == Order::SendersFirst {
        indexes.sort_by_key(|index| pipeline.sites[*index].role == Role::Inbox);
    }
    for index in indexes {
        let has_head_start = order == Order::SendersFirst || pipeline.rng.random_bool(0.6);
        reconnect(pipeline, index, has_head_start);
        pipeline.commit(10);
    }
    if pipeline.rng.random_ratio(1, 4) {
        kill_any_daemon(pipeline);
        pipeline.restart_killed_daemons();
    }
}

/// Lets one daemon reach the server. With a head start, it catches up before the next daemon may connect.
fn reconnect(pipeline: &mut Pipeline, index: usize, has_head_start: bool) {
    let site = &mut pipeline.sites[index];
    site.link.reset();
    restart_if_killed(&mut site.node);
    let site = &pipeline.sites[index];
    pipeline.log(&format!("  {} reconnects, with a head start: {has_head_start}", site.name));
    // Behind a leaf node, an inbox may not notice the outage for ten seconds.
    if has_head_start && site.leaf.is_none() {
        site.await_caught_up(&pipeline.world);
    }
}

fn kill_any_daemon(pipeline: &mut Pipeline) {
    let site = pipeline.sites.choose_mut(&mut pipeline.rng).expect("choose site");
    site.node.kill().expect("kill daemon");
    let name = site.name;
    pipeline.log(&format!("  {name} is killed"));
}
