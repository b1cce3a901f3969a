//! A hub with the JetStream domain `hub`, and leaf nodes whose connections to it can be interrupted.

use std::path::Path;

use outboxd_lab::server::{NatsServer, ServerOptions};

use super::proxy::Proxy;

/// Returns the options of a hub that accepts leaf nodes on this port.
pub fn hub_options(leaf_port: u16) -> ServerOptions {
    // Without `no_advertise`, a leaf node would learn this address and bypass the proxy.
    let extra = format!("leafnodes {{ listen: \"127.0.0.1:{leaf_port}\", no_advertise: true }}");
    ServerOptions { extra, jetstream: "domain: hub".into(), ..ServerOptions::default() }
}

/// Starts a leaf node with the domain `name`, which reaches the hub through `link`.
pub fn start_leaf(parent: &Path, name: &str, link: &Proxy) -> NatsServer {
    let remote = link.url().replace("nats://", "nats-leaf://");
    let options = ServerOptions {
        extra: format!("leafnodes {{ remotes: [ {{ url: \"{remote}\" }} ] }}"),
        jetstream: format!("domain: {name}"),
        ..ServerOptions::default()
    };
    NatsServer::start_with_options(&parent.join(format!("nats-{name}")), options).expect("start leaf node")
}
