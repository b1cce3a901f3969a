//! Tests both topologies of `docs/leaf-nodes.md`, using the settings from that page.
//!
//! Two sites commit events while their connections to the hub are interrupted repeatedly.

mod large;

use std::time::Duration;

use outboxd_lab::application::{Application, EventGenerator, ExpectedEvents};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use outboxd_lab::server::{NatsServer, unused_port};
use outboxd_lab::workdir::Workdir;

use super::support::leaf::{hub_options, start_leaf};
use super::support::proxy::Proxy;
use super::support::{await_in, code_block, eventually, executable, s};

const PAGE: &str = include_str!("../../docs/leaf-nodes.md");

/// Total number of outages, alternating between the sites.
const OUTAGES: usize = 10;

/// Number of events that a site commits during each outage.
const EVENTS_PER_OUTAGE: usize = 100;

/// A leaf node with a daemon and an application. The field order is the drop order.
struct Site {
    producer: Producer,
    servers: (Node, NatsServer),
    link: Proxy,
}

struct Hub {
    nats: NatsServer,
    leaf_port: u16,
    ledger: ExpectedEvents,
    dir: Workdir,
}

impl Hub {
    fn start() -> Self {
        let dir = Workdir::new("leaf-nodes").expect("a working directory");
        let leaf_port = unused_port().expect("a port");
        let nats = NatsServer::start_with_options(&dir.path().join("hub"), hub_options(leaf_port)).expect("the hub");
        Self { nats, leaf_port, ledger: ExpectedEvents::default(), dir }
    }

    fn client(&self) -> Client {
        Client::connect(&self.nats.url()).expect("a client")
    }

    /// Starts a site whose daemon uses the TOML in `settings`.
    fn site(&self, name: &str, settings: &str) -> Site {
        let link = Proxy::start(self.leaf_port);
        let nats = start_leaf(self.dir.path(), name, &link);
        let mut node = Node::new(&executable(), self.dir.path(), name, &nats.url()).expect("a node");
        node.set("relay.lease", "3s").set("relay.ack_wait", "1s").set("log.format", "text");
        for (table, value) in settings.parse::<toml::Table>().expect("TOML") {
            let toml::Value::Table(keys) = value else {
                node.set(&table, value);
                continue;
            };
            for (key, value) in keys {
                node.set(&format!("{table}.{key}"), value);
            }
        }
        node.write_config().expect("config.toml");
        node.init(&[]).expect("db init");
        node.start().expect("up");
        let record = node.dir().join("committed");
        let application = Application::open(&node.database(), &record, &self.ledger).expect("an application");
        let producer = Producer::start(application, EventGenerator::new(name, 20), 5, Duration::from_millis(20));
        Site { producer, servers: (node, nats), link }
    }

    /// Interrupts the connections, then verifies the hub's `stream` against the events that the sites committed.
    fn verify_with_outages(&self, stream: &str, sites: [Site; 2]) {
        let client = self.client();
        let stored = || client.count(stream).unwrap_or(0);
        eventually("the first events at the hub", s(60), || if stored() > 100 { Ok(()) } else { Err(stored()) });
        for outage in 0..OUTAGES {
            let Site { producer, link, .. } = &sites[outage % sites.len()];
            let committed = producer.committed();
            link.cut();
            await_in("commits during the outage", EVENTS_PER_OUTAGE.., s(60), || producer.committed() - committed);
            let accepted_before = link.accepted();
            link.reset();
            await_in("the leaf node to reconnect", accepted_before + 1.., s(60), || link.accepted());
        }
        // The servers must keep running until the hub has all events.
        let servers = sites.map(|site| {
            site.producer.stop().expect("no commit failed");
            (site.servers, site.link)
        });
        let committed = self.ledger.count() as u64;
        eventually("everything at the hub", s(180), || if stored() >= committed { Ok(()) } else { Err(stored()) });
        let proof = DeliveryReport::check(&self.ledger, &client.messages(stream).expect("the stream"));
        assert!(proof.passed(), "{proof}");
        drop(servers);
    }
}

#[test]
fn hub_sourcing_from_site_streams_has_every_event_once_in_order() {
    let hub = Hub::start();
    let settings = code_block(PAGE, "toml", "[relay]");
    let sites = ["north", "south"].map(|name| hub.site(name, &settings.replace("north", name)));
    let mut all: serde_json::Value = serde_json::from_str(code_block(PAGE, "json", "\"sources\"")).expect("JSON");
    let created = hub.client().create_stream("ALL", &[], |stream| {
        stream.sources = serde_json::from_value(all["sources"].take()).expect("sources");
    });
    created.expect("a stream at the hub");
    hub.verify_with_outages("ALL", sites);
}

#[test]
fn shared_hub_stream_has_every_event_once_in_order() {
    let hub = Hub::start();
    let settings = code_block(PAGE, "toml", "domain = \"hub\"");
    let sites = ["north", "south"].map(|name| hub.site(name, settings));
    hub.verify_with_outages("EVENTS", sites);
}
