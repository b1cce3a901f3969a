//! Faults for the chaos test. [`Chaos::heal`] clears all of them.

use std::time::Duration;

use outboxd_lab::application;
use rand::RngExt;

use super::super::support::freeze_outside_transaction;
use super::{Action, Chaos};

pub(super) const ALL: &[(&str, Action)] = &[
    ("kill-daemon", kill_daemon),
    ("kill-server", kill_server),
    ("freeze-daemon", freeze_daemon),
    ("freeze-server", freeze_server),
    ("cut-connection", cut_connection),
    ("drop-responses", drop_responses),
    ("lock-database", lock_database),
];

/// Kills one or both daemons of a side.
fn kill_daemon(chaos: &mut Chaos) -> Option<String> {
    let killed = [&[0][..], &[1], &[0, 1]][chaos.rng.random_range(0..3)];
    let (side, nodes) = chaos.random_side();
    for index in killed {
        nodes[*index].kill().expect("kill");
    }
    Some(format!("{killed:?} of the {side}"))
}

fn kill_server(chaos: &mut Chaos) -> Option<String> {
    chaos.world.nats.kill().expect("kill");
    Some("killed".into())
}

fn freeze_daemon(chaos: &mut Chaos) -> Option<String> {
    let index = chaos.rng.random_range(0..2);
    let (side, nodes) = chaos.random_side();
    let database = nodes[0].database();
    if nodes[index].daemon().expect("daemon was started").try_wait().is_some() {
        return None; // An operator action killed it earlier in this round.
    }
    freeze_outside_transaction(&mut nodes[index], &database);
    Some(format!("{index} of the {side}"))
}

fn freeze_server(chaos: &mut Chaos) -> Option<String> {
    chaos.world.nats.freeze().expect("freeze");
    Some("frozen".into())
}

fn cut_connection(chaos: &mut Chaos) -> Option<String> {
    let index = chaos.rng.random_range(0..2);
    chaos.proxies[index].cut();
    chaos.faulty_proxy = Some(index);
    Some(format!("{index}"))
}

/// The server stores messages, but its acks are lost.
fn drop_responses(chaos: &mut Chaos) -> Option<String> {
    let index = chaos.rng.random_range(0..2);
    chaos.proxies[index].drop_responses();
    chaos.faulty_proxy = Some(index);
    Some(format!("on proxy {index}"))
}

/// Holds the write lock of a database for a random time, as another process might.
fn lock_database(chaos: &mut Chaos) -> Option<String> {
    let duration = Duration::from_millis(chaos.rng.random_range(50..2_500));
    let (side, nodes) = chaos.random_side();
    let other = application::open(&nodes[0].database()).expect("open database");
    other.execute_batch("BEGIN IMMEDIATE").expect("take write lock");
    chaos.locker = Some(std::thread::spawn(move || {
        std::thread::sleep(duration);
        other.execute_batch("ROLLBACK").expect("release write lock");
    }));
    Some(format!("of the {side} for {duration:?}"))
}
