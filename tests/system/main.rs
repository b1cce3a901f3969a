//! System tests, which need root or third-party programs such as systemd, Chromium and strace.
//!
//! Run them with `cargo test --features system --test system`. `.ci/run` installs what they need.

#![cfg(feature = "system")]

#[path = "../support/mod.rs"]
mod support;

mod applications;
mod atomic_batches;
mod barrier;
mod browser;
mod build_script;
mod containers;
mod dashboard;
mod doctor;
mod examples;
mod frameworks;
mod http;
mod hung_disk;
mod instructions;
mod machine;
mod meilisearch;
mod migrations;
mod monitoring;
mod mounts;
mod namespaces;
mod nats_disk;
mod nats_versions;
mod network_namespace;
mod nginx;
mod oldest_sqlite;
mod package;
mod pasted;
mod privileges;
mod rest;
mod service;
mod slow_disk;
mod storage;
mod system_calls;
mod systemd;
mod wheel;

use std::sync::LazyLock;

use machine::Machine;
use outboxd_lab::server::NatsServer;
use tokio::net::TcpSocket;

/// Returns a URL that refuses connections. Its port stays bound without listening, so no other process can take it.
fn unreachable_nats() -> String {
    static SOCKET: LazyLock<TcpSocket> = LazyLock::new(|| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        socket
    });
    format!("nats://{}", SOCKET.local_addr().unwrap())
}

/// A booted machine with outboxd installed, and optionally a NATS server outside it.
struct Fixture {
    machine: Machine,
    _nats: Option<NatsServer>,
    _dir: tempfile::TempDir,
    url: String,
}

fn fixture(with_nats: bool) -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let nats = with_nats.then(|| NatsServer::start(dir.path()).unwrap());
    let url = nats.as_ref().map_or_else(unreachable_nats, NatsServer::url);
    let machine = Machine::boot(&url);
    Fixture { machine, _nats: nats, _dir: dir, url }
}

impl Fixture {
    /// Creates the database as the service's user.
    fn init(&self) -> &Machine {
        self.machine.run(&["runuser", "-u", "outboxd", "--", "outboxd", "db", "init"]);
        &self.machine
    }
}
