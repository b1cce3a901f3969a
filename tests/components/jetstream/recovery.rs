//! Publishing resumes promptly once the cause of an outage is gone, without excessive connection attempts.

use std::time::{Duration, Instant};

use super::{TIMEOUT, TestBroker, TestServer, message, rejection, stored};
use crate::proxy::Proxy;
use outboxd::ports::ConnectionState;
use outboxd_event::jetstream::types::{ErrorClass, PublishResult};
use outboxd_lab::server::ServerOptions;
use outboxd_lab::wait;

/// Waits for two more attempts to connect. They are at least a second apart, and not a probe interval.
pub(super) fn assert_backs_off(proxy: &Proxy) {
    let started = Instant::now();
    proxy.await_connections(2);
    assert!(started.elapsed() >= Duration::from_secs(1), "two attempts in {:?}", started.elapsed());
}

/// The unit tests of `ReconnectSchedule` check how soon.
#[test]
fn reconnects_after_a_server_restart() {
    let mut site = TestServer::new();
    let fixture = TestBroker::connected(site.settings());
    for round in 0..7 {
        if round % 2 == 0 { site.server.kill() } else { site.server.stop() }.expect("stopped");
        fixture.await_state("disconnected", |link| matches!(link, ConnectionState::Down { .. }));
        site.server.restart().expect("restarted");
        fixture.await_up();
    }
}

#[test]
fn full_server_or_account_is_an_outage_until_space_is_freed() {
    let account = "accounts { A { jetstream { max_file: 300KB }, users: [ { user: a, password: a } ] } }\n\
                   no_auth_user: a";
    for (jetstream, extra, code) in [("max_file_store: 300KB", "", 10_023), ("", account, 10_002)] {
        let site = TestServer::with_options(ServerOptions {
            jetstream: jetstream.into(),
            extra: extra.into(),
            ..ServerOptions::default()
        });
        let mut fixture = TestBroker::connected(site.settings());
        assert_eq!(fixture.send(0, message("a", "0", "{}")), stored(1));
        let client = site.client();
        client.create_stream("OTHER", &["other.>"], |_| ()).expect("another stream");
        for size in [100_000, 3_000, 10] {
            let payload = "x".repeat(size);
            let error = (0..100).find_map(|_| client.publish("other.x", &[], payload.as_bytes()).err());
            assert!(error.is_some(), "the server exceeded its storage limit");
        }
        let result = fixture.send(1, message("a", "1", "{}"));
        assert_eq!((rejection(&result).0, rejection(&result).1), (ErrorClass::Outage, code), "{result:?}");
        // The first outage ends at once if the broker's last stream check predates the stored message, because the
        // stream's size appears to have changed. Retry as a publisher does.
        let mut request_id = 1;
        wait::until("the outage", TIMEOUT, || {
            let state = fixture.state();
            let is_reported = state.outage().is_some_and(|outage| outage.reason.contains("rejects all messages"));
            if state.is_connected() && is_reported {
                return Ok(());
            }
            request_id += 1;
            let result = fixture.send(request_id, message("a", "1", "{}"));
            Err(format!("{state:?}, then {result:?}"))
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
        client.delete_stream("OTHER").expect("deleted");
        wait::until("published again", TIMEOUT, || {
            request_id += 1;
            match fixture.send(request_id, message("a", "1", "{}")) {
                PublishResult::Stored { stream_seq: 2, .. } => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    }
}

#[test]
fn hung_connection_attempt_does_not_delay_recovery() {
    let site = TestServer::new();
    // A busy machine can let the hung attempt time out first. Without parallel attempts, it always does.
    wait::until("a connection before the hung attempt fails", TIMEOUT, || {
        let proxy = Proxy::start(site.server.port());
        proxy.blackhole();
        let mut settings = site.settings();
        settings.nats.urls = vec![proxy.url()];
        let fixture = TestBroker::start(settings);
        let connecting = fixture.state();
        wait::until("a second attempt", TIMEOUT, || if proxy.accepted() > 1 { Ok(()) } else { Err("none") })
            .unwrap_or_else(|timeout| panic!("{timeout}"));
        proxy.resume();
        match fixture.await_state("a result", |link| *link != connecting) {
            ConnectionState::Up { .. } => Ok(()),
            failed => Err(format!("{failed:?}")),
        }
    })
    .unwrap_or_else(|timeout| panic!("{timeout}"));
}

#[test]
fn rejected_credentials_are_retried_with_backoff() {
    let site = TestServer::with_config("authorization { user: app, password: right }");
    let proxy = Proxy::start(site.server.port());
    let mut settings = site.settings();
    settings.nats.urls = vec![proxy.url()];
    settings.nats.user = "app".into();
    settings.nats.password_file = Some(site.write_file("pw", "wrong\n"));
    let fixture = TestBroker::start(settings);
    fixture.await_down("refuses the credentials");
    assert_backs_off(&proxy);
    site.write_file("pw", "right\n");
    fixture.await_up();
}

#[test]
fn oversized_messages_cause_few_connections() {
    let site = TestServer::new();
    let proxy = Proxy::start(site.server.port());
    let mut settings = site.settings();
    settings.nats.urls = vec![proxy.url()];
    let mut fixture = TestBroker::connected(settings);
    let before = proxy.accepted();
    let started = Instant::now();
    for request_id in 0..10 {
        let result = fixture.send(request_id, message("a", &request_id.to_string(), &"x".repeat(2 << 20)));
        assert_eq!(rejection(&result).0, ErrorClass::Event, "{result:?}");
    }
    let connections = proxy.accepted() - before;
    let elapsed = started.elapsed();
    assert!(u128::from(connections) <= 1 + elapsed.as_millis() / 250, "{connections} connections in {elapsed:?}");
}

#[test]
fn oversized_message_fails_in_time_if_no_server_responds() {
    let site = TestServer::new();
    // Each address takes five seconds to time out, so trying them all would take longer than the test waits.
    let proxies = [(); 20].map(|()| Proxy::start(site.server.port()));
    let mut settings = site.settings();
    settings.nats.urls = proxies.iter().map(Proxy::url).collect();
    settings.ack_wait = Duration::from_secs(1);
    let mut fixture = TestBroker::connected(settings);
    proxies.iter().for_each(Proxy::blackhole);
    let result = fixture.send(1, message("a", "1", &"x".repeat(2 << 20)));
    assert_eq!(rejection(&result).0, ErrorClass::Event, "{result:?}");
}
