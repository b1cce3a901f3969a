//! Limits in the JWTs of an account and a user.

use super::{Operator, UNLIMITED};
use crate::{Rig, SOON, message, refusal, stored};
use outboxd::ports::Message;
use outboxd_core::relay::decide::{Class, Outcome};
use outboxd_lab::wait;

/// Sends messages as the relay does: again after each lost connection, until there is a definite outcome.
fn deliver(rig: &mut Rig, messages: &[Message]) -> Outcome {
    for _ in 0..10 {
        rig.await_up();
        let ticket = rig.outcomes().len() as u64;
        rig.ship_run(ticket, messages.to_vec());
        match rig.outcome(ticket) {
            Outcome::Unknown { .. } | Outcome::NotSent => {}
            outcome => return outcome,
        }
    }
    panic!("no definite outcome: {:?}", rig.outcomes())
}

#[test]
fn a_message_above_the_payload_limit_of_the_user_fails_alone_also_in_a_batch() {
    let (_site, settings) = Operator::new().start(UNLIMITED, 10_000);
    let mut rig = Rig::up(settings);
    let run = [message("a", "1", "{}"), message("a", "2", &"x".repeat(900_000)), message("a", "3", "{}")];
    assert_eq!(deliver(&mut rig, &run), Outcome::RunRefused);
    assert_eq!(deliver(&mut rig, &run[..1]), stored(1));
    let outcome = deliver(&mut rig, &run[1..2]);
    let (class, _, detail) = refusal(&outcome);
    assert!(class == Class::Row && detail.contains("max_payload"), "{outcome:?}");
    assert_eq!(deliver(&mut rig, &run[2..]), stored(2));
}

#[test]
fn an_account_that_loses_the_tier_of_its_stream_has_an_outage() {
    let tier = |name: &str| format!(r#""tiered_limits":{{"{name}":{{{UNLIMITED}}}}}"#);
    let keys = Operator::new();
    let (mut site, settings) = keys.start(&tier("R1"), -1);
    let mut rig = Rig::up(settings);
    assert_eq!(rig.send(0, message("a", "1", "{}")), stored(1));
    let mut change_tier = |name: &str, reloads: usize| {
        site.server.reconfigure(&keys.server(&tier(name))).expect("reloaded");
        wait::until("the reload", SOON, || {
            let log = site.server.log();
            if log.matches("Reloaded server configuration").count() == reloads { Ok(()) } else { Err(log) }
        })
        .unwrap_or_else(|late| panic!("{late}"));
    };
    change_tier("R3", 1);
    // after the first refusal the stream's size differs from the one last seen, which counts as a sign of recovery
    for _ in 0..2 {
        let outcome = deliver(&mut rig, &[message("a", "2", "{}")]);
        assert_eq!((refusal(&outcome).0, refusal(&outcome).1), (Class::Outage, 10_120));
    }
    rig.await_up();
    let link = rig.link();
    assert!(link.outage().is_some_and(|outage| outage.reason.contains("10120")), "until a publish succeeds: {link:?}");
    change_tier("R1", 2);
    assert_eq!(deliver(&mut rig, &[message("a", "2", "{}")]), stored(2));
}
