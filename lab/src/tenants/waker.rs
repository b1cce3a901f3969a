//! Wakes idle tenants one after the other, as fast as the daemon publishes their events.

use std::time::{Duration, Instant};

use crate::application::{self, EventGenerator};
use crate::nats_client::{Client, Subscription};
use crate::tenants::Tenants;
use crate::{LabError, cannot, ensure, wait};

/// Events that may be committed but not yet published. This is enough to keep a daemon with the default settings busy.
const MAX_OUTSTANDING: usize = 64;

/// How long the daemon may go without publishing.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// An application that commits one event to each tenant in turn. Nothing else may publish meanwhile.
#[derive(Debug)]
pub struct Waker {
    tenants: Tenants,
    files: Vec<(String, EventGenerator)>,
    published: Subscription,
    committed: usize,
}

impl Waker {
    pub fn new(tenants: &Tenants, names: &[String], client: &Client) -> Result<Self, LabError> {
        let files = names.iter().map(|name| (name.clone(), EventGenerator::new(name, 1))).collect();
        Ok(Self { tenants: tenants.clone(), files, published: client.subscribe("events.>")?, committed: 0 })
    }

    /// Returns the number of events committed so far.
    pub fn committed(&self) -> usize {
        self.committed
    }

    /// Commits `count` events and waits until they are published.
    pub fn wake(&mut self, count: usize) -> Result<(), LabError> {
        // The daemon must have time to close a file before its next turn.
        let files = self.files.len();
        let outstanding = (self.files.len() / 4).min(MAX_OUTSTANDING);
        for _ in 0..count {
            self.wait_for_published(self.committed.saturating_sub(outstanding))?;
            let (name, events) = &mut self.files[self.committed % files];
            let mut connection = application::open(&self.tenants.path(name))?;
            // The daemon should have the disk to itself.
            connection.pragma_update(None, "synchronous", "OFF").map_err(cannot("set synchronous"))?;
            application::insert_all(&mut connection, &events.take(1))?;
            self.committed += 1;
        }
        self.wait_for_published(self.committed)
    }

    /// Polls more often than [`wait::until`], which would limit the rate.
    fn wait_for_published(&self, count: usize) -> Result<(), LabError> {
        let start = Instant::now();
        loop {
            wait::check_interrupted()?;
            let published = self.published.count();
            if published >= count {
                return Ok(());
            }
            ensure(start.elapsed() < STALL_TIMEOUT, || format!("only {published} of {count} events were published"))?;
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
