//! What breaks. [`Chaos::heal`] ends all of it.

use std::time::Duration;

use outboxd_lab::application;
use rand::RngExt;

use super::super::support::freeze_without_the_lock;
use super::{Chaos, Play};

pub(super) const ALL: &[(&str, Play)] = &[
    ("kill-daemon", kill_daemon),
    ("kill-server", kill_server),
    ("freeze-daemon", freeze_daemon),
    ("freeze-server", freeze_server),
    ("cut-link", cut_link),
    ("lose-answers", lose_answers),
    ("lock-database", lock_database),
];

/// One of a side or both.
fn kill_daemon(chaos: &mut Chaos) -> Option<String> {
    let killed = [&[0][..], &[1], &[0, 1]][chaos.dice.random_range(0..3)];
    let (side, nodes) = chaos.side();
    for which in killed {
        nodes[*which].kill().expect("killed");
    }
    Some(format!("{killed:?} of the {side}"))
}

fn kill_server(chaos: &mut Chaos) -> Option<String> {
    chaos.world.nats.kill().expect("killed");
    Some("killed".into())
}

fn freeze_daemon(chaos: &mut Chaos) -> Option<String> {
    let which = chaos.dice.random_range(0..2);
    let (side, nodes) = chaos.side();
    let database = nodes[0].database();
    if nodes[which].daemon().expect("it was started").try_wait().is_some() {
        return None; // an operator's play killed it in this round
    }
    freeze_without_the_lock(&mut nodes[which], &database);
    Some(format!("{which} of the {side}"))
}

fn freeze_server(chaos: &mut Chaos) -> Option<String> {
    chaos.world.nats.freeze().expect("frozen");
    Some("frozen".into())
}

fn cut_link(chaos: &mut Chaos) -> Option<String> {
    let which = chaos.dice.random_range(0..2);
    chaos.links[which].cut();
    chaos.cut = Some(which);
    Some(format!("{which}"))
}

/// The server stores, and nobody learns of it.
fn lose_answers(chaos: &mut Chaos) -> Option<String> {
    let which = chaos.dice.random_range(0..2);
    chaos.links[which].swallow_answers();
    chaos.cut = Some(which);
    Some(format!("of link {which}"))
}

/// Another program keeps the lock of the database for a while.
fn lock_database(chaos: &mut Chaos) -> Option<String> {
    let length = Duration::from_millis(chaos.dice.random_range(50..2_500));
    let (side, nodes) = chaos.side();
    let other = application::open(&nodes[0].database()).expect("another program");
    other.execute_batch("BEGIN IMMEDIATE").expect("locked");
    chaos.locker = Some(std::thread::spawn(move || {
        std::thread::sleep(length);
        other.execute_batch("ROLLBACK").expect("free again");
    }));
    Some(format!("of the {side} for {length:?}"))
}
