//! A local cluster of three nats-servers, each with its own process, port and directory.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use crate::nats_client::Client;
use crate::server::{NatsServer, unused_port};
use crate::{LabError, wait};

/// The cluster size: the smallest that survives the loss of one server.
pub const SERVERS: usize = 3;

/// How long the cluster may take to elect a leader and place a stream on all servers.
const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);

/// How many sets of route ports to try. Another process can take a port before the server binds it.
const MAX_ATTEMPTS: usize = 5;

/// Starts the servers in subdirectories of `dir` and waits until a stream with three replicas can be created.
pub fn start(dir: &Path) -> Result<Vec<NatsServer>, LabError> {
    let mut attempt = 1;
    let servers = loop {
        match try_start(&dir.join(format!("cluster-{attempt}"))) {
            Err(_) if attempt < MAX_ATTEMPTS => attempt += 1,
            started => break started?,
        }
    };
    let client = Client::connect(&servers[0].url())?;
    wait::until("a stream replicated to all servers", FORMATION_TIMEOUT, || {
        client.create_stream("LAB", &["lab.formed"], |config| config.num_replicas = SERVERS)
    })?;
    client.delete_stream("LAB")?;
    Ok(servers)
}

fn try_start(dir: &Path) -> Result<Vec<NatsServer>, LabError> {
    let mut ports = BTreeSet::new();
    while ports.len() < SERVERS {
        ports.insert(unused_port()?);
    }
    let routes: Vec<String> = ports.iter().map(|port| format!("nats-route://127.0.0.1:{port}")).collect();
    let routes = routes.join(", ");
    let start = |port: &u16| {
        let cluster = format!("cluster {{ name: lab, listen: \"127.0.0.1:{port}\", routes: [{routes}] }}");
        NatsServer::start_with(&dir.join(format!("server-{port}")), &cluster)
    };
    ports.iter().map(start).collect()
}
