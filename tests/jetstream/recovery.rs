//! How soon an outage is over once its cause is gone: well within a second, whatever the cause was.

mod lookup;

use std::time::{Duration, Instant};

use super::proxy::Proxy;
use super::{Rig, SOON, Site, message, refusal, stored};
use outboxd::ports::Link;
use outboxd_core::relay::decide::{Class, Outcome};
use outboxd_lab::server::Plan;
use outboxd_lab::wait;

#[test]
fn an_outage_is_over_well_within_a_second_of_its_end() {
    let mut site = Site::new();
    let rig = Rig::up(site.settings());
    let mut waits = Vec::new();
    for round in 0..7 {
        if round % 2 == 0 { site.server.kill() } else { site.server.stop() }.expect("the broker goes");
        rig.await_link("link down", |link| matches!(link, Link::Down { .. }));
        // a different part of the pause between two probes each time
        std::thread::sleep(Duration::from_millis(150 * round));
        site.server.resume().expect("the broker is back");
        let back = Instant::now();
        rig.await_up();
        waits.push(back.elapsed());
    }
    waits.sort();
    // the median: a busy machine may be late, a wait that is built in always is
    assert!(waits[3] < Duration::from_millis(600), "{waits:?}");
}

#[test]
fn no_room_on_the_server_or_in_the_account_is_an_outage_until_others_make_some() {
    let account = "accounts { A { jetstream { max_file: 300KB }, users: [ { user: a, password: a } ] } }\n\
                   no_auth_user: a";
    for (jetstream, extra, wanted) in [("max_file_store: 300KB", "", 10_023), ("", account, 10_002)] {
        let site = Site::planned(Plan { jetstream: jetstream.into(), extra: extra.into(), ..Plan::default() });
        let mut rig = Rig::up(site.settings());
        assert_eq!(rig.send(0, message("a", "0", "{}")), stored(1));
        let client = site.client();
        client.create_stream("OTHER", &["other.>"], |_| ()).expect("somebody else's stream");
        for size in [100_000, 3_000, 10] {
            let payload = "x".repeat(size);
            let refused = (0..100).find_map(|_| client.publish("other.x", &[], payload.as_bytes()).err());
            assert!(refused.is_some(), "the server takes more than it may");
        }
        let outcome = rig.send(1, message("a", "1", "{}"));
        assert_eq!((refusal(&outcome).0, refusal(&outcome).1), (Class::Outage, wanted), "{outcome:?}");
        rig.await_outage("refuses everything");
        client.delete_stream("OTHER").expect("deleted");
        let mut ticket = 1;
        wait::until("published again", SOON, || {
            ticket += 1;
            match rig.send(ticket, message("a", "1", "{}")) {
                Outcome::Stored { stream_seq: 2, .. } => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .unwrap_or_else(|late| panic!("{late}"));
    }
}

#[test]
fn a_connection_that_hangs_since_the_network_was_away_delays_nothing() {
    let site = Site::new();
    let proxy = Proxy::to(site.server.port());
    proxy.swallow();
    let mut settings = site.settings();
    settings.nats.urls = vec![proxy.url()];
    let rig = Rig::start(settings);
    wait::until("an attempt to connect", SOON, || if proxy.accepted() > 0 { Ok(()) } else { Err("none") })
        .unwrap_or_else(|late| panic!("{late}"));
    proxy.pass_from_now();
    let back = Instant::now();
    rig.await_up();
    // the attempt that hangs is given up after five seconds
    assert!(back.elapsed() < Duration::from_millis(3_500), "{:?}", back.elapsed());
}

#[test]
fn refused_credentials_are_tried_ever_more_rarely() {
    let site = Site::with("authorization { user: app, password: right }");
    let proxy = Proxy::to(site.server.port());
    let mut settings = site.settings();
    settings.nats.urls = vec![proxy.url()];
    settings.nats.user = "app".into();
    settings.nats.password_file = Some(site.file("pw", "wrong\n"));
    let rig = Rig::start(settings);
    rig.await_down("refuses the credentials");
    std::thread::sleep(Duration::from_secs(6));
    // at 0, 1, 3 and 7 seconds
    let tried = proxy.accepted();
    assert!((2..=4).contains(&tried), "{tried} connections in six seconds");
    site.file("pw", "right\n");
    rig.await_up();
}

#[test]
fn messages_that_are_too_large_make_few_connections() {
    let site = Site::new();
    let proxy = Proxy::to(site.server.port());
    let mut settings = site.settings();
    settings.nats.urls = vec![proxy.url()];
    let mut rig = Rig::up(settings);
    let (before, begin) = (proxy.accepted(), Instant::now());
    for ticket in 0..10 {
        let outcome = rig.send(ticket, message("a", &ticket.to_string(), &"x".repeat(2 << 20)));
        assert_eq!(refusal(&outcome).0, Class::Row, "{outcome:?}");
    }
    let (made, took) = (proxy.accepted() - before, begin.elapsed());
    assert!(u128::from(made) <= 1 + took.as_millis() / 250, "{made} connections in {took:?}");
}

#[test]
fn a_message_that_is_too_large_is_told_in_time_where_no_server_answers() {
    let site = Site::new();
    let proxies = [(); 3].map(|()| Proxy::to(site.server.port()));
    let mut settings = site.settings();
    settings.nats.urls = proxies.iter().map(Proxy::url).collect();
    settings.ack_wait = Duration::from_secs(1);
    let mut rig = Rig::up(settings);
    proxies.iter().for_each(Proxy::swallow);
    let begin = Instant::now();
    let outcome = rig.send(1, message("a", "1", &"x".repeat(2 << 20)));
    assert_eq!(refusal(&outcome).0, Class::Row, "{outcome:?}");
    // each of the three is given up after five seconds
    assert!(begin.elapsed() < Duration::from_secs(10), "{:?}", begin.elapsed());
}
