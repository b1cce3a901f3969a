//! The owner's acts, except for restores. Each one begins with idle receivers, and ends with all daemons running.

use std::time::Duration;

use rand::RngExt;

use super::site::{Site, TOTAL};
use super::{Act, Scenario, TIMEOUT, application, oracle, restores};
use crate::support::store::SavedStore;
use crate::support::{Database, await_in, await_outbox, eventually, execute, run_json, s};

pub(super) const ALL: &[(&str, Act)] = &[
    ("handler-bug", |scenario| handler_bug(scenario, "inbox list --state waiting")),
    ("rebuild-table", rebuild_table),
    ("rename-webhook", rename_webhook),
    ("rename-durable", rename_durable),
    ("second-daemon", second_daemon),
    ("start-elsewhere", start_elsewhere),
    ("power-cut", |scenario| cut_power(scenario, Loss::End)),
    ("power-cut-with-hole", |scenario| cut_power(scenario, Loss::Hole)),
];

/// This act waits for [`HANDLER_BACKOFF`], so only a long run has it, and only once.
pub(super) const SLOW: (&str, Act) = ("dead-letter", |scenario| handler_bug(scenario, "inbox list"));

/// How long the default settings retry an event before it becomes a dead letter.
const HANDLER_BACKOFF: Duration = s(122);

/// What a power cut does to the latest messages of the stream.
#[derive(Clone, Copy)]
enum Loss {
    End,
    /// The stream's index has reached the disk, so their sequences count as used.
    Hole,
}

/// Billing's handler fails for an order without a total, which then gets one. The owner fixes the handler once the
/// command `list` shows an event.
fn handler_bug(scenario: &mut Scenario, list: &str) {
    scenario.billing.set_billing_handlers(&format!("nullif({TOTAL}, 0)"));
    scenario.billing.reload();
    scenario.work();
    application::place_order(&scenario.shop, 0);
    execute(&scenario.shop, "UPDATE orders SET total = 5 WHERE total = 0");
    let listed_events = || run_json(&scenario.billing.node, list).as_array().expect("a list").len();
    await_in(list, 1.., HANDLER_BACKOFF + TIMEOUT, listed_events);
    scenario.billing.set_billing_handlers(TOTAL);
    scenario.billing.reload();
}

/// Migrates the shop's database, beside the daemon or during a deployment that stops it.
fn rebuild_table(scenario: &mut Scenario) {
    let stops_daemon = scenario.rng.random_bool(0.5);
    scenario.work();
    if stops_daemon {
        scenario.shop.stop();
    }
    application::migrate(&scenario.shop, &mut scenario.rng);
    scenario.work();
    if stops_daemon {
        scenario.shop.start();
    }
}

/// Renames the shop's webhook while it has a backlog of events that the stream already has.
fn rename_webhook(scenario: &mut Scenario) {
    scenario.endpoint.set_down(true);
    scenario.work();
    await_outbox(&scenario.shop, "pending", 0..=0, TIMEOUT);
    let new_name = scenario.unique_name("orders");
    scenario.shop.node.remove_webhook(&scenario.webhook).add_webhook(&new_name, &scenario.endpoint.url());
    scenario.webhook = new_name;
    if scenario.rng.random_bool(0.5) {
        scenario.shop.reload();
    } else {
        scenario.shop.restart();
    }
    scenario.endpoint.set_down(false);
}

/// Renames billing's durable, without a thought of `inbox.name`.
fn rename_durable(scenario: &mut Scenario) {
    let new_name = scenario.unique_name("billing");
    scenario.billing.node.set("inbox.durable", new_name);
    scenario.work();
    scenario.billing.restart();
}

/// Runs a copy of the shop's file and configuration for a while. Its application replaces all orders.
fn second_daemon(scenario: &mut Scenario) {
    let name = scenario.unique_name("shop");
    let node = scenario.shop.node.copy_to(&scenario.world.path().join(&name)).expect("copy configuration");
    let mut second = Site::with_node(&name, node);
    restores::copy_idle_file(&mut scenario.shop, &second.file());
    execute(&second, "DELETE FROM orders");
    application::fill(&second, &mut scenario.rng);
    second.start();
    scenario.second_shop = Some(second);
    scenario.work();
    scenario.converge();
    scenario.second_shop.take().expect("a second shop").stop();
}

/// Starts the shop's daemon in a directory that lacks its configuration, as `service install --database FILE` does.
/// The owner goes back to the shop's directory only after the copy has followed some changes.
fn start_elsewhere(scenario: &mut Scenario) {
    let mut elsewhere = Site::unconfigured(&scenario.world, "elsewhere");
    elsewhere.node.set("database.path", scenario.shop.file().display().to_string());
    scenario.shop.stop();
    elsewhere.start();
    // The first changes may come before the daemon has looked at the triggers.
    for _ in 0..2 {
        scenario.work();
        eventually("the copy to follow the shop", TIMEOUT, || oracle::check_copy(scenario));
    }
    elsewhere.stop();
    scenario.work();
    scenario.shop.start();
}

/// The server loses messages that one receiver has not read, because its daemon is stopped.
fn cut_power(scenario: &mut Scenario, loss: Loss) {
    let absent = if scenario.rng.random_bool(0.5) { restores::BILLING } else { restores::COPY };
    absent(scenario).stop();
    let name = scenario.unique_name("store");
    let synced = SavedStore::take(&mut scenario.world, &name);
    scenario.work();
    await_outbox(&scenario.shop, "pending", 0..=0, TIMEOUT);
    match loss {
        Loss::End => {
            scenario.world.nats.kill().expect("kill server");
            synced.put_back(&scenario.world);
        }
        Loss::Hole => {
            // The server writes its index when it stops.
            scenario.world.nats.stop().expect("stop server");
            synced.put_messages_back_without_index(&scenario.world);
        }
    }
    synced.remove();
    scenario.work();
    scenario.world.nats.restart().expect("start server");
    absent(scenario).start();
}
