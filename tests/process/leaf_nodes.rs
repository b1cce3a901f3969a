//! `docs/leaf-nodes.md`: two sites and a hub with the settings of the page. Both sites write while the links to the hub are
//! cut again and again.

mod large;

use std::time::Duration;

use outboxd_lab::application::{Application, EventGenerator, ExpectedEvents};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use outboxd_lab::server::{NatsServer, ServerOptions, unused_port};
use outboxd_lab::workdir::Workdir;

use super::support::proxy::Proxy;
use super::support::{eventually, executable, s};

const PAGE: &str = include_str!("../../docs/leaf-nodes.md");

/// Cuts in all, at each site in turn.
const CUTS: usize = 10;

/// Events that a site commits while its link is cut.
const MEANWHILE: usize = 100;

/// The first block of a language on the page that contains a word.
fn block(language: &str, word: &str) -> &'static str {
    let fence = format!("```{language}\n");
    let mut blocks = PAGE.split(&fence).skip(1).filter_map(|rest| rest.split("\n```").next());
    blocks.find(|code| code.contains(word)).unwrap_or_else(|| panic!("no {language} block with {word}"))
}

/// A server that is a leaf node of the hub, with an outboxd and an application. Fields drop in this order.
struct Site {
    producer: Producer,
    servers: (Node, NatsServer),
    link: Proxy,
}

struct Hub {
    nats: NatsServer,
    leaves: u16,
    ledger: ExpectedEvents,
    dir: Workdir,
}

impl Hub {
    fn start() -> Self {
        let dir = Workdir::new("leaf-nodes").expect("a folder");
        let leaves = unused_port().expect("a port");
        // without `no_advertise` a leaf node learns this address, and goes around the proxy
        let extra = format!("leafnodes {{ listen: \"127.0.0.1:{leaves}\", no_advertise: true }}");
        let plan = ServerOptions { extra, jetstream: "domain: hub".into(), ..ServerOptions::default() };
        let nats = NatsServer::start_with_options(&dir.path().join("hub"), plan).expect("the hub");
        Self { nats, leaves, ledger: ExpectedEvents::default(), dir }
    }

    fn client(&self) -> Client {
        Client::connect(&self.nats.url()).expect("a client")
    }

    /// A site whose outboxd has these settings of the page.
    fn site(&self, name: &str, settings: &str) -> Site {
        let link = Proxy::to(self.leaves);
        let remote = link.url().replace("nats://", "nats-leaf://");
        let plan = ServerOptions {
            extra: format!("leafnodes {{ remotes: [ {{ url: \"{remote}\" }} ] }}"),
            jetstream: format!("domain: {name}"),
            ..ServerOptions::default()
        };
        let nats =
            NatsServer::start_with_options(&self.dir.path().join(format!("nats-{name}")), plan).expect("a leaf node");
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

    /// Cuts the links, then compares a stream of the hub with what the sites have committed.
    fn proves(&self, stream: &str, sites: [Site; 2]) {
        let client = self.client();
        let stored = || client.count(stream).unwrap_or(0);
        eventually("the first events at the hub", s(60), || if stored() > 100 { Ok(()) } else { Err(stored()) });
        for cut in 0..CUTS {
            let Site { producer, link, .. } = &sites[cut % sites.len()];
            let committed = producer.committed();
            link.cut();
            eventually("events while the link is cut", s(60), || match producer.committed() - committed {
                more if more >= MEANWHILE => Ok(()),
                more => Err(more),
            });
            let tried = link.accepted();
            link.pass();
            eventually("the link", s(60), || if link.accepted() > tried { Ok(()) } else { Err("no connection") });
        }
        // the servers stay until the hub has everything
        let servers = sites.map(|site| {
            site.producer.stop().expect("the application was never refused");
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
fn a_hub_that_copies_the_streams_of_its_sites_has_every_event_once_and_in_order() {
    let hub = Hub::start();
    let settings = block("toml", "[relay]");
    let sites = ["north", "south"].map(|name| hub.site(name, &settings.replace("north", name)));
    let mut all: serde_json::Value = serde_json::from_str(block("json", "\"sources\"")).expect("JSON");
    let created = hub.client().create_stream("ALL", &[], |stream| {
        stream.sources = serde_json::from_value(all["sources"].take()).expect("sources");
    });
    created.expect("a stream at the hub");
    hub.proves("ALL", sites);
}

#[test]
fn a_hub_that_its_sites_publish_to_has_every_event_once_and_in_order() {
    let hub = Hub::start();
    let settings = block("toml", "domain = \"hub\"");
    let sites = ["north", "south"].map(|name| hub.site(name, settings));
    hub.proves("EVENTS", sites);
}
