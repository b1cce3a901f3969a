//! Limits in the JWTs of an account and a user.

use super::{Operator, UNLIMITED};
use crate::jetstream::{TIMEOUT, TestBroker, message, rejection, stored};
use outboxd::ports::Message;
use outboxd_event::jetstream::types::{ErrorClass, PublishResult};
use outboxd_lab::wait;

/// Sends messages as the relay does, retrying after each lost connection until there is a definite result.
fn deliver(fixture: &mut TestBroker, messages: &[Message]) -> PublishResult {
    for _ in 0..10 {
        fixture.await_up();
        let request_id = fixture.results().len() as u64;
        fixture.submit_batch(request_id, messages.to_vec());
        match fixture.result(request_id) {
            PublishResult::Unknown { .. } | PublishResult::NotSent => {}
            result => return result,
        }
    }
    panic!("no definite result: {:?}", fixture.results())
}

#[test]
fn message_above_the_user_payload_limit_fails_alone() {
    let (_site, settings) = Operator::new().start(UNLIMITED, 10_000);
    let mut fixture = TestBroker::connected(settings);
    let batch = [message("a", "1", "{}"), message("a", "2", &"x".repeat(900_000)), message("a", "3", "{}")];
    assert_eq!(deliver(&mut fixture, &batch), PublishResult::BatchRejected);
    assert_eq!(deliver(&mut fixture, &batch[..1]), stored(1));
    let result = deliver(&mut fixture, &batch[1..2]);
    let (class, _, detail) = rejection(&result);
    assert!(class == ErrorClass::Event && detail.contains("max_payload"), "{result:?}");
    assert_eq!(deliver(&mut fixture, &batch[2..]), stored(2));
}

#[test]
fn losing_the_account_tier_is_an_outage() {
    let tier = |name: &str| format!(r#""tiered_limits":{{"{name}":{{{UNLIMITED}}}}}"#);
    let keys = Operator::new();
    let (mut site, settings) = keys.start(&tier("R1"), -1);
    let mut fixture = TestBroker::connected(settings);
    assert_eq!(fixture.send(0, message("a", "1", "{}")), stored(1));
    let mut change_tier = |name: &str, reloads: usize| {
        site.server.reconfigure(&keys.server_config(&tier(name))).expect("reloaded");
        wait::until("the reload", TIMEOUT, || {
            let log = site.server.log();
            if log.matches("Reloaded server configuration").count() == reloads { Ok(()) } else { Err(log) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    };
    change_tier("R3", 1);
    // After the first rejection the stream's size differs from the last known one, which counts as a sign of recovery.
    for _ in 0..2 {
        let result = deliver(&mut fixture, &[message("a", "2", "{}")]);
        assert_eq!((rejection(&result).0, rejection(&result).1), (ErrorClass::Outage, 10_120));
    }
    fixture.await_up();
    let link = fixture.state();
    assert!(link.outage().is_some_and(|outage| outage.reason.contains("10120")), "until a publish succeeds: {link:?}");
    change_tier("R1", 2);
    assert_eq!(deliver(&mut fixture, &[message("a", "2", "{}")]), stored(2));
}
