//! An application that writes to random tenants and creates, renames and deletes them, with a ledger of its commits.

use std::collections::{HashMap, HashSet, VecDeque};
use std::path::Path;
use std::time::Duration;

use outboxd_lab::application::{self, Application, EventGenerator, ExpectedEvents, NewEvent};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::nats_client::StoredMessage;
use outboxd_lab::receiver::Request;
use outboxd_lab::tenants::Tenants;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rusqlite::Connection;

use crate::support::{eventually, query_string, s};

/// Connections that the application keeps open. It closes the others after each commit.
const KEPT_CONNECTIONS: usize = 4;

/// More events than make a backlog, which the daemon schedules differently.
const BACKLOG: usize = outboxd_event::limits::TENANT_BACKLOG + 1;

struct TenantFile {
    /// Every name that the file has had, oldest first.
    names: Vec<String>,
    events: EventGenerator,
}

impl TenantFile {
    fn name(&self) -> &str {
        self.names.last().expect("a file has a name")
    }
}

pub(super) struct Workload {
    pub(super) rng: StdRng,
    tenants: Tenants,
    expected: ExpectedEvents,
    files: Vec<TenantFile>,
    /// The indexes of the files that have not been deleted.
    present: Vec<usize>,
    connections: VecDeque<(usize, Application)>,
    /// For each event ID, the index of its file, and that of the file's name at the time of the commit.
    origins: HashMap<String, (usize, usize)>,
}

impl Workload {
    /// Creates `count` files. `OUTBOXD_CHAOS_SEED` repeats the random choices of a run.
    pub(super) fn new(tenants: Tenants, count: usize) -> Self {
        let seed =
            std::env::var("OUTBOXD_CHAOS_SEED").map_or_else(|_| rand::random(), |s| s.parse().expect("a number"));
        println!("OUTBOXD_CHAOS_SEED={seed}");
        let mut workload = Self {
            rng: StdRng::seed_from_u64(seed),
            tenants,
            expected: ExpectedEvents::default(),
            files: Vec::new(),
            present: Vec::new(),
            connections: VecDeque::new(),
            origins: HashMap::new(),
        };
        (0..count).for_each(|_| _ = workload.create());
        workload
    }

    pub(super) fn file_count(&self) -> usize {
        self.present.len()
    }

    /// Commits to the next `count` files in turn, so that none is left out, and sometimes to one that has just had its
    /// turn, which the daemon may be closing.
    pub(super) fn write_in_turn(&mut self, count: usize) {
        for _ in 0..count {
            self.present.rotate_left(1);
            let events = self.rng.random_range(1..=4);
            self.write(self.present[0], events);
            if self.rng.random_bool(0.25) {
                let recent = self.present.len() - self.rng.random_range(1..=4);
                self.write(self.present[recent], 1);
            }
        }
    }

    /// Commits a backlog to a random file.
    pub(super) fn write_backlog(&mut self) {
        let file = self.pick();
        // With few aggregates, a webhook would need many round trips.
        let events = EventGenerator::new(&format!("backlog{}", self.origins.len()), 64).take(BACKLOG);
        self.commit(file, events);
    }

    /// Creates, renames and deletes one file each, right after a commit to it.
    pub(super) fn churn(&mut self) {
        let created = self.create();
        self.write(created, 2);
        let renamed = self.pick();
        self.write(renamed, 3);
        self.rename(renamed);
        self.write(renamed, 3);
        let deleted = self.pick();
        self.write(deleted, 1);
        self.delete(deleted);
    }

    fn pick(&mut self) -> usize {
        self.present[self.rng.random_range(0..self.present.len())]
    }

    fn create(&mut self) -> usize {
        let file = self.files.len();
        let name = format!("t{}", self.files.len());
        self.tenants.create(&name).expect("create tenant");
        self.files.push(TenantFile { events: EventGenerator::new(&name, 3), names: vec![name] });
        self.present.push(file);
        file
    }

    fn write(&mut self, file: usize, count: usize) {
        let events = self.files[file].events.take(count);
        self.commit(file, events);
    }

    fn commit(&mut self, file: usize, events: Vec<NewEvent>) {
        let kept = self.disconnect(file);
        let tenant = &self.files[file];
        let connect = || self.tenants.application(tenant.name(), &self.expected).expect("open tenant");
        let mut application = kept.unwrap_or_else(connect);
        application.commit(&events).unwrap_or_else(|error| panic!("{}: {error}", tenant.name()));
        self.origins.extend(events.into_iter().map(|event| (event.event_id, (file, tenant.names.len() - 1))));
        if self.rng.random_bool(0.2) {
            self.connections.push_front((file, application));
            self.connections.truncate(KEPT_CONNECTIONS);
        }
    }

    fn disconnect(&mut self, file: usize) -> Option<Application> {
        let index = self.connections.iter().position(|(open, _)| *open == file)?;
        self.connections.remove(index).map(|(_, application)| application)
    }

    fn rename(&mut self, file: usize) {
        self.disconnect(file);
        let tenant = &mut self.files[file];
        let path = self.tenants.path(tenant.name());
        let name = format!("t{file}-{}", tenant.names.len());
        // A directory is renamed atomically. A file and its WAL are not, so nobody else may use them meanwhile.
        let _exclusive = (path.parent() == Some(&self.tenants.root())).then(|| lock_exclusively(&path));
        self.tenants.rename(tenant.name(), &name).expect("rename tenant");
        println!("renamed {} to {name}", tenant.name());
        tenant.names.push(name);
    }

    fn delete(&mut self, file: usize) {
        self.disconnect(file);
        self.tenants.delete(self.files[file].name()).expect("delete tenant");
        println!("deleted {}", self.files[file].name());
        self.present.retain(|present| *present != file);
    }

    /// Returns the IDs of the events that are not among `arrived`, and whose files still exist.
    pub(super) fn missing<'a>(&self, arrived: impl Iterator<Item = &'a str>) -> Vec<&str> {
        let arrived: HashSet<&str> = arrived.collect();
        let expected = self.origins.iter().filter(|(_, (file, _))| self.present.contains(file));
        expected.map(|(id, _)| id.as_str()).filter(|id| !arrived.contains(id)).collect()
    }

    /// Asserts that the stream has each event once, in order, under its tenant and with a source of its file alone.
    pub(super) fn verify_stream(&self, messages: &[StoredMessage]) {
        self.verify(DeliveryReport::check(&self.expected, messages));
        let mut sources = HashMap::new();
        let mut files = HashMap::new();
        for message in messages {
            let tenant = message.header("Outboxd-Tenant");
            let source = message.header("ce-source");
            let file = self.verify_tenant(message.header("ce-id"), tenant);
            assert!(message.subject.starts_with(&format!("events.{tenant}.asset.")), "{message:?}");
            assert_eq!(*sources.entry(file).or_insert(source), source, "{tenant} changed its source");
            assert_eq!(*files.entry(source).or_insert(file), file, "{tenant} has another file's source");
        }
    }

    /// Asserts that a webhook has received each event, in order and under its tenant.
    pub(super) fn verify_requests(&self, requests: &[Request]) {
        self.verify(DeliveryReport::check_requests(&self.expected, requests));
        requests
            .iter()
            .for_each(|request| _ = self.verify_tenant(request.event_id(), request.header("Outboxd-Tenant")));
    }

    fn verify(&self, mut report: DeliveryReport) {
        // Events that were still pending were deleted with their file.
        report.lost.retain(|id| self.present.contains(&self.origins[id].0));
        assert!(report.passed(), "{report}");
        println!("{report}");
    }

    /// Asserts that the event's file has had the name `tenant` since the commit. Returns the index of the file.
    fn verify_tenant(&self, event_id: &str, tenant: &str) -> usize {
        let (file, name) = self.origins[event_id];
        let names = &self.files[file].names;
        // A daemon that has the file open may notice a rename only after it has read the next commit.
        assert!(names[name.saturating_sub(1)..].iter().any(|name| name == tenant), "{event_id} came from {tenant:?}");
        file
    }

    /// Asserts that every file is intact and has recorded all its events as published.
    pub(super) fn verify_files(&self) {
        for file in &self.present {
            let path = self.tenants.path(self.files[*file].name());
            let committed = self.origins.values().filter(|origin| origin.0 == *file).count() as i64;
            assert_eq!(query_string(&path, "PRAGMA integrity_check"), "ok", "{path:?}");
            assert_eq!(application::count_by_status(&path, "published").expect("query"), committed, "{path:?}");
        }
    }
}

/// Waits until the daemon has closed the file, and returns a connection that keeps it out. The WAL is then empty.
fn lock_exclusively(path: &Path) -> Connection {
    // The daemon keeps a file open for longer while another connection is open, so each attempt has a new one.
    eventually("the daemon to close the file", s(60), || {
        let connection = application::open(path).expect("open tenant");
        connection.busy_timeout(Duration::ZERO)?;
        let lock = "PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT; PRAGMA wal_checkpoint(TRUNCATE)";
        connection.execute_batch(lock).map(|()| connection)
    })
}
