//! Reading messages across a leaf node connection, which is closed by any message above `max_payload`.

use async_nats::jetstream::stream::{Config, Source};

use super::domain;
use crate::jetstream::{TIMEOUT, TestBroker, TestServer, lookup_request, message, stored};
use outboxd::nats::PublishSettings;
use outboxd::ports::{LookupResult, Message};
use outboxd_event::jetstream::types::{DuplicateStatus, PublishResult};
use outboxd_lab::server::unused_port;
use outboxd_lab::wait;

const MAX_PAYLOAD: usize = 128 * 1_024;

/// Too large for `STREAM.MSG.GET`, but not for `DIRECT.GET`.
const LARGE: usize = MAX_PAYLOAD / 10 * 9;

/// The subjects that `docs/security.md` lists for a node without an inbox.
const LEAST_PRIVILEGE: &str = r#"permissions: { publish: [
    "events.>", "$JS.hub.API.STREAM.INFO.EVENTS", "$JS.hub.API.STREAM.MSG.GET.EVENTS", "$JS.hub.API.DIRECT.GET.EVENTS"
] }"#;

/// Which user is limited to [`LEAST_PRIVILEGE`].
#[derive(Clone, Copy, Debug, PartialEq)]
enum Restricted {
    Nobody,
    /// The user of outboxd, at the leaf node.
    Relay,
    /// The user of the leaf node, at the hub.
    Leaf,
}

/// A hub that hosts the stream, and a leaf node with a lower `max_payload`.
struct LeafSetup {
    hub: TestServer,
    leaf: TestServer,
    _stores: tempfile::TempDir,
}

impl LeafSetup {
    fn new(restricted: Restricted, change: impl FnOnce(&mut Config)) -> Self {
        let port = unused_port().expect("a port");
        let stores = tempfile::tempdir().expect("a directory");
        let users = |name: &str, who| {
            let permissions = if restricted == who { LEAST_PRIVILEGE } else { "" };
            format!(
                "no_auth_user: admin\nauthorization {{ users: [\n{{ user: admin, password: secret }}\n\
                 {{ user: {name}, password: secret\n{permissions} }}\n] }}\n"
            )
        };
        let hub = TestServer::with_config(&format!(
            "{}{}leafnodes {{ listen: \"127.0.0.1:{port}\" }}",
            domain("hub", stores.path()),
            users("site", Restricted::Leaf)
        ));
        hub.create_stream(change);
        let leaf = TestServer::with_config(&format!(
            "{}{}max_payload: {MAX_PAYLOAD}\nleafnodes {{ remotes: [ {{ url: \"nats-leaf://site:secret@127.0.0.1:{port}\" }} ] }}",
            domain("leaf", stores.path()),
            users("relay", Restricted::Relay)
        ));
        Self { hub, leaf, _stores: stores }
    }

    fn settings(&self) -> PublishSettings {
        let mut settings = self.leaf.settings();
        settings.stream.domain = "hub".into();
        settings.nats.user = "relay".into();
        settings.nats.password_file = Some(self.leaf.write_file("password", "secret"));
        settings
    }

    fn disconnects(&self) -> usize {
        self.leaf.server.log().matches("maximum payload exceeded").count()
    }

    /// Looks up the messages, which are stored from sequence `first` on, and one that was never sent.
    fn assert_found(&self, messages: &[Message], first: u64) {
        let mut requests: Vec<_> = messages.iter().map(|message| lookup_request(message, 0)).collect();
        requests.push(lookup_request(&message("a", "never", "{}"), 0));
        let found = (first..).take(messages.len()).map(|stream_seq| LookupResult::Stored { stream_seq });
        let expected = found.chain([LookupResult::Missing]).collect();
        assert_eq!(TestBroker::connected(self.settings()).look_up(requests), Ok(expected));
        assert_eq!(self.disconnects(), 0);
    }
}

fn sized(id: &str, bytes: usize) -> Message {
    message("a", id, &"x".repeat(bytes))
}

/// Publishes to a stream that ends at `last`.
fn publish(fixture: &mut TestBroker, messages: &[Message], last: u64) {
    for (seq, message) in (last + 1..).zip(messages) {
        assert_eq!(fixture.send(seq, message.clone()), stored(seq));
    }
}

/// Returns the largest message that the leaf node accepts, give or take a few bytes.
fn largest(id: &str) -> Message {
    sized(id, MAX_PAYLOAD - 110)
}

#[test]
fn messages_up_to_max_payload_are_found_with_and_without_direct_gets() {
    for allow_direct in [true, false] {
        let setup = LeafSetup::new(Restricted::Nobody, |config| config.allow_direct = allow_direct);
        // This message must never cross the leaf node connection.
        setup.hub.client().publish("events.asset.a.updated", &[], &[0; 4 * MAX_PAYLOAD]).expect("published");
        let messages = [sized("1", 10), sized("2", LARGE), largest("3"), sized("4", 0)];
        publish(&mut TestBroker::connected(setup.settings()), &messages, 1);
        setup.assert_found(&messages, 2);
        let consumers = setup.hub.client().stream("EVENTS").expect("the stream").cached_info().state.consumer_count;
        assert_eq!(consumers, 0);
    }
}

#[test]
fn large_duplicate_is_compared() {
    for allow_direct in [true, false] {
        let setup = LeafSetup::new(Restricted::Nobody, |config| config.allow_direct = allow_direct);
        let mut fixture = TestBroker::connected(setup.settings());
        let messages = [sized("1", LARGE), largest("2")];
        publish(&mut fixture, &messages, 0);
        for (stream_seq, message) in (1..).zip(messages) {
            assert_eq!(
                fixture.send(10 + stream_seq, message),
                PublishResult::Stored { stream_seq, duplicate: DuplicateStatus::Verified }
            );
        }
        let other = sized("1", if allow_direct { 10 } else { LARGE - 1 });
        assert!(matches!(fixture.send(20, other), PublishResult::Collision { stream_seq: 1, .. }));
        assert_eq!(setup.disconnects(), 0);
    }
}

#[test]
fn without_permission_for_consumers_direct_gets_are_used_despite_a_mirror() {
    for restricted in [Restricted::Relay, Restricted::Leaf] {
        let setup = LeafSetup::new(restricted, |config| config.allow_direct = true);
        let messages: Vec<_> = (0..8).map(|n| sized(&n.to_string(), LARGE)).collect();
        publish(&mut TestBroker::connected(setup.settings()), &messages, 0);
        let client = setup.hub.client();
        let created = client.create_stream("RECENT", &[], |config| {
            config.mirror = Some(Source { name: "EVENTS".into(), ..Source::default() });
            config.max_messages = 1;
            config.allow_direct = true;
            config.mirror_direct = true;
        });
        created.expect("a mirror");
        wait::until("the mirror has caught up", TIMEOUT, || {
            let last = client.stream("RECENT").expect("the mirror").cached_info().state.last_sequence;
            if last == 8 { Ok(()) } else { Err(last) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
        setup.assert_found(&messages, 1);
    }
}

#[test]
fn without_consumers_and_direct_gets_the_error_names_the_missing_permission() {
    let setup = LeafSetup::new(Restricted::Relay, |config| config.allow_direct = false);
    let mut fixture = TestBroker::connected(setup.settings());
    let messages = [sized("1", MAX_PAYLOAD / 2), sized("2", LARGE)];
    publish(&mut fixture, &messages[..1], 0);
    setup.assert_found(&messages[..1], 1);

    publish(&mut fixture, &messages[1..], 1);
    let error = fixture.look_up(vec![lookup_request(&messages[1], 0)]).expect_err("it does not fit").to_string();
    assert!(error.contains("too large for the leaf node connection"), "{error}");
    assert!(error.contains("may not publish to $JS.hub.API.CONSUMER.CREATE.EVENTS."), "{error}");
}

#[test]
fn headers_that_the_client_cannot_parse_are_skipped() {
    use std::io::Write;

    let setup = LeafSetup::new(Restricted::Nobody, |config| config.allow_direct = true);
    let client = setup.hub.client();
    let block = "NATS/1.0\r\nno colon here\r\n\r\n";
    let mut socket = std::net::TcpStream::connect(("127.0.0.1", setup.hub.server.port())).expect("connected");
    write!(socket, "CONNECT {{\"headers\":true}}\r\nHPUB events.x {0} {0}\r\n{block}\r\n", block.len()).expect("sent");
    wait::until("it is stored", TIMEOUT, || client.count("EVENTS").ok().filter(|count| *count == 1).ok_or("not yet"))
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    let messages = [largest("1")];
    publish(&mut TestBroker::connected(setup.settings()), &messages, 1);
    setup.assert_found(&messages, 2);
}
