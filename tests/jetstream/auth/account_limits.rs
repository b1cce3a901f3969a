//! Limits in the JWTs of an account and a user.

use super::{Operator, UNLIMITED};
use crate::{Rig, SOON, message, refusal, stored};
use outboxd::ports::Message;
use outboxd_core::relay::decide::{Class, Outcome};
use outboxd_lab::wait;

/// Sends messages as the relay does, retrying after each lost connection until there is a definite result.
fn deliver(fixture: &mut Rig, messages: &[Message]) -> Outcome {
    for _ in 0..10 {
        fixture.await_up();
        let request_id = fixture.outcomes().len() as u64;
        fixture.ship_run(request_id, messages.to_vec());
        match fixture.outcome(request_id) {
            Outcome::Unknown { .. } | Outcome::NotSent => {}
            result => return result,
        }
    }
    panic!("no definite result: {:?}", fixture.outcomes())
}

#[test]
fn message_above_the_user_payload_limit_fails_alone() {
    let (_site, settings) = Operator::new().start(UNLIMITED, 10_000);
    let mut fixture = Rig::up(settings);
    let batch = [message("a", "1", "{}"), message("a", "2", &"x".repeat(900_000)), message("a", "3", "{}")];
    assert_eq!(deliver(&mut fixture, &batch), Outcome::RunRefused);
    assert_eq!(deliver(&mut fixture, &batch[..1]), stored(1));
    let result = deliver(&mut fixture, &batch[1..2]);
    let (class, _, detail) = refusal(&result);
    assert!(class == Class::Row && detail.contains("max_payload"), "{result:?}");
    assert_eq!(deliver(&mut fixture, &batch[2..]), stored(2));
}

#[test]
fn losing_the_account_tier_is_an_outage() {
    let tier = |name: &str| format!(r#""tiered_limits":{{"{name}":{{{UNLIMITED}}}}}"#);
    let keys = Operator::new();
    let (mut site, settings) = keys.start(&tier("R1"), -1);
    let mut fixture = Rig::up(settings);
    assert_eq!(fixture.send(0, message("a", "1", "{}")), stored(1));
    let mut change_tier = |name: &str, reloads: usize| {
        site.server.reconfigure(&keys.server(&tier(name))).expect("reloaded");
        wait::until("the reload", SOON, || {
            let log = site.server.log();
            if log.matches("Reloaded server configuration").count() == reloads { Ok(()) } else { Err(log) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    };
    change_tier("R3", 1);
    // After the first rejection the stream's size differs from the last known one, which counts as a sign of recovery.
    for _ in 0..2 {
        let result = deliver(&mut fixture, &[message("a", "2", "{}")]);
        assert_eq!((refusal(&result).0, refusal(&result).1), (Class::Outage, 10_120));
    }
    fixture.await_up();
    let link = fixture.link();
    assert!(link.outage().is_some_and(|outage| outage.reason.contains("10120")), "until a publish succeeds: {link:?}");
    change_tier("R1", 2);
    assert_eq!(deliver(&mut fixture, &[message("a", "2", "{}")]), stored(2));
}
