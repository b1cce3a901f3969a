//! The shared context of a benchmark run, and the servers, node and directory that each measurement gets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};

use crate::application::{Application, EventGenerator, ExpectedEvents};
use crate::bench::{BenchOptions, PAYLOAD_BYTES};
use crate::nats_client::Client;
use crate::node::Node;
use crate::platform::is_in_memory;
use crate::producer::Producer;
use crate::server::{NatsServer, ServerOptions};
use crate::workdir::{Workdir, sync_filesystem};
use crate::{LabError, cluster, server_binary, wait};

/// The durability and replication of the benchmark's nats-servers.
#[derive(Clone, Copy, Debug)]
pub enum ServerProfile {
    /// One server with the default configuration, which syncs every two minutes.
    Default,
    /// One server that syncs before each ack (`sync_interval: always`).
    Always,
    /// Three servers with a replica on each.
    R3,
}

impl ServerProfile {
    /// Returns the name used in the JSON output.
    fn name(self) -> &'static str {
        match self {
            Self::Default => "default",
            Self::Always => "always",
            Self::R3 => "r3",
        }
    }

    /// Returns the description used in headings and in the `server_words` JSON field.
    pub(super) fn description(self) -> &'static str {
        match self {
            Self::Default => "R1",
            Self::Always => "R1, sync_interval: always",
            Self::R3 => "R3, three servers",
        }
    }

    fn start(self, dir: &Path) -> Result<Servers, LabError> {
        let always = ServerOptions { jetstream: "sync_interval: always".to_owned(), ..ServerOptions::default() };
        Ok(Servers(match self {
            Self::Default => vec![NatsServer::start(dir)?],
            Self::Always => vec![NatsServer::start_with_options(dir, always)?],
            Self::R3 => cluster::start(dir)?,
        }))
    }
}

/// The servers of one measurement. Each has a replica of the stream.
pub(super) struct Servers(Vec<NatsServer>);

impl Servers {
    /// Returns the URL of the first server.
    pub(super) fn url(&self) -> String {
        self.0[0].url()
    }

    /// Returns the port of the first server.
    pub(super) fn port(&self) -> u16 {
        self.0[0].port()
    }

    fn urls(&self) -> Vec<String> {
        self.0.iter().map(NatsServer::url).collect()
    }

    /// Stops all servers, and then starts them again.
    pub(super) fn restart(&mut self) -> Result<(), LabError> {
        self.0.iter_mut().try_for_each(NatsServer::stop)?;
        self.0.iter_mut().try_for_each(NatsServer::restart)
    }

    /// Returns the total CPU seconds of all servers.
    pub(super) fn cpu_seconds(&self) -> Result<f64, LabError> {
        self.0.iter().map(NatsServer::cpu_seconds).sum()
    }
}

/// The state shared by all benchmarks of a run.
pub(super) struct BenchContext<'a> {
    pub(super) options: &'a BenchOptions,
    pub(super) dir: Workdir,
    pub(super) executable: PathBuf,
}

impl<'a> BenchContext<'a> {
    pub(super) fn new(options: &'a BenchOptions) -> Result<Self, LabError> {
        Ok(Self { options, dir: Workdir::new("bench")?, executable: crate::current_executable()? })
    }

    /// Describes the build and the machine, for the `about` object of the JSON output.
    pub(super) fn environment(&self, server: Option<&Path>) -> Value {
        let cores = std::thread::available_parallelism().map_or(0, usize::from);
        json!({
            "outboxd": env!("CARGO_PKG_VERSION"),
            "build": if cfg!(debug_assertions) { "debug" } else { "release" },
            "nats_server": server.map(server_binary::version_string),
            "server": self.options.server.name(),
            "server_words": self.options.server.description(),
            "cores": cores,
            "folder": self.dir.path(),
            "folder_in_memory": is_in_memory(self.dir.path()),
        })
    }

    /// Starts servers and initializes a node in a new directory. Does not create the stream or start the daemon.
    pub(super) fn fixture(&self, name: &str) -> Result<BenchFixture, LabError> {
        self.fixture_with_profile(name, self.options.server)
    }

    /// Like [`Self::fixture`], for a benchmark that chooses its own servers.
    pub(super) fn fixture_with_profile(&self, name: &str, profile: ServerProfile) -> Result<BenchFixture, LabError> {
        let dir = self.dir.subdir(name)?;
        let nats = profile.start(&dir.path().join("nats"))?;
        let mut node = Node::new(&self.executable, dir.path(), "plant-a", &nats.url())?;
        node.set("log.format", "text").set("nats.urls", nats.urls());
        node.set("stream.replicas", nats.0.len() as i64);
        node.write_config()?;
        node.init(&["--example"])?;
        Ok(BenchFixture { node, nats, expected: ExpectedEvents::default(), dir })
    }

    /// Starts servers with an empty stream and connects a client, for measuring a baseline.
    pub(super) fn baseline_servers(&self) -> Result<(Servers, Client, Workdir), LabError> {
        let dir = self.dir.subdir("raw")?;
        let nats = self.options.server.start(&dir.path().join("nats"))?;
        let client = Client::connect(&nats.url())?;
        client.create_stream("EVENTS", &["events.>"], |config| {
            config.num_replicas = nats.0.len();
            config.allow_atomic_publish = true;
        })?;
        Ok((nats, client, dir))
    }
}

/// The resources of one measurement. `dir` is declared last so that the processes exit before it is removed.
pub(super) struct BenchFixture {
    pub(super) node: Node,
    pub(super) nats: Servers,
    pub(super) expected: ExpectedEvents,
    pub(super) dir: Workdir,
}

impl BenchFixture {
    pub(super) fn application(&self) -> Result<Application, LabError> {
        Application::open(&self.node.database(), &self.dir.path().join("committed"), &self.expected)
    }

    /// Starts an application that commits one event of the standard size per `interval`.
    pub(super) fn start_producer(&self, name: &str, interval: Duration) -> Result<Producer, LabError> {
        Ok(Producer::start(
            self.application()?,
            EventGenerator::new(name, 50).with_payload_size(PAYLOAD_BYTES),
            1,
            interval,
        ))
    }

    /// Commits a backlog of events of the standard size, 1,000 per transaction.
    pub(super) fn fill(&self, events: usize, aggregates: usize) -> Result<(), LabError> {
        self.fill_with(&mut EventGenerator::new("asset", aggregates).with_payload_size(PAYLOAD_BYTES), events)
    }

    /// Commits a backlog in transactions of at most 1,000 events and about 4 MB.
    pub(super) fn fill_with(&self, events: &mut EventGenerator, count: usize) -> Result<(), LabError> {
        let mut application = self.application()?;
        let size = events.clone().next_event().payload.len().max(1);
        let chunk = (4_000_000 / size).clamp(1, 1_000);
        let mut left = count;
        while left > 0 {
            wait::check_interrupted()?;
            application.commit(&events.take(left.min(chunk)))?;
            left -= left.min(chunk);
        }
        sync_filesystem(self.dir.path())
    }
}
