//! Measures one backlog on one link. Every wait has a limit, and a daemon that completes nothing gets a share of zero.
//!
//! | Phase | Ends |
//! |---|---|
//! | Startup | At the first completed event, or after [`STARTUP_LIMIT`] |
//! | Ramp, in which the daemon's windows grow | At the next completed event after half of the duration |
//! | Measurement | At the next completed event after the duration |

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::usage::{Usage, capacity};
use super::{Backlog, LinkProfile, wire_size};
use crate::application::{self, EventGenerator, OutboxProbe};
use crate::bench::latency::sleep_interruptibly;
use crate::bench::{BenchContext, BenchFixture, ServerProfile, inbox};
use crate::link::{Line, Link};
use crate::nats_client::Client;
use crate::node::Node;
use crate::process::last_line;
use crate::{LabError, cannot, ensure};

const STARTUP_LIMIT: Duration = Duration::from_secs(20);

/// How long the ramp and the measurement wait for the next completed event. Events complete in bursts, so a period
/// that began or ended between two bursts would count too many or too few.
const ALIGNMENT_LIMIT: Duration = Duration::from_secs(4);

/// How long a sender on loopback may take to fill the stream for an inbox.
const PUBLISH_LIMIT: Duration = Duration::from_secs(120);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A lower bound for the subject and the headers of a message, with which a backlog is sized.
const MIN_OVERHEAD_BYTES: usize = 250;

/// How many of the measured events are read from the stream to find the size of a message.
const SIZE_SAMPLES: usize = 50;

/// Counts the published events. No index covers them, so this subtracts the other two states.
const PUBLISHED: &str = "SELECT (SELECT max(seq) FROM outbox_events)
    - (SELECT count(*) FROM outbox_events WHERE status = 'pending')
    - (SELECT count(*) FROM outbox_events WHERE status = 'failed')";

/// Counts the applied events. Each event raises the version of its asset by one.
const APPLIED: &str = "SELECT coalesce(sum(version), 0) FROM assets";

/// The progress of a case at one moment.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    completed: usize,
    traffic_bytes: u64,
}

/// A backlog, and a daemon that reaches its server through a link. The field order is the drop order.
pub(super) struct Case {
    backlog: Backlog,
    profile: LinkProfile,
    duration: Duration,
    /// The node that consumes the stream. Without one, the fixture's node is measured.
    inbox: Option<Node>,
    link: Link,
    fixture: BenchFixture,
}

impl Case {
    pub(super) fn prepare(
        ctx: &BenchContext<'_>,
        backlog: Backlog,
        payload_bytes: usize,
        profile: LinkProfile,
    ) -> Result<Self, LabError> {
        let duration = ctx.options.duration;
        // A cluster would advertise its own addresses, with which a client can bypass the link.
        let mut fixture = ctx.fixture_with_profile("link", ServerProfile::Default)?;
        let mut events = EventGenerator::new("asset", backlog.aggregates()).with_payload_size(payload_bytes);
        let count = backlog_size(profile.line, payload_bytes, duration);
        fixture.fill_with(&mut events, count)?;
        let inbox = match backlog {
            Backlog::Sender | Backlog::OneAggregate => None,
            Backlog::Inbox => {
                publish_all(&mut fixture.node)?;
                Some(inbox::receiver(ctx, &fixture, "plant-b", ("assets", ""))?)
            }
        };
        let link = Link::start(fixture.nats.port(), profile.line)?;
        let url = link.url();
        let mut case = Self { backlog, profile, duration, inbox, link, fixture };
        case.node().set("nats.urls", vec![url]).write_config()?;
        Ok(case)
    }

    pub(super) fn measure(&mut self) -> Result<Usage, LabError> {
        let database = application::open(&self.node().database())?;
        self.node().spawn()?;
        self.await_progress(&database, STARTUP_LIMIT)?;
        sleep_interruptibly(ramp(self.duration))?;
        let first = self.await_progress(&database, ALIGNMENT_LIMIT)?;
        sleep_interruptibly(self.duration)?;
        let last = self.await_progress(&database, ALIGNMENT_LIMIT)?;
        self.kill_daemon()?;
        let count = self.fixture.expected.count();
        ensure(last.completed < count, || format!("the backlog of {count} events ran out on {}", self.profile.title))?;
        Ok(Usage {
            profile: self.profile,
            elapsed: last.at - first.at,
            events: last.completed.saturating_sub(first.completed),
            message_bytes: self.mean_message_bytes(first.completed + 1..=last.completed)?,
            traffic_bytes: last.traffic_bytes - first.traffic_bytes,
        })
    }

    fn node(&mut self) -> &mut Node {
        self.inbox.as_mut().unwrap_or(&mut self.fixture.node)
    }

    fn sample(&self, database: &Connection) -> Result<Sample, LabError> {
        let at = Instant::now();
        let traffic = self.link.traffic();
        let (query, traffic_bytes) = match self.backlog {
            Backlog::Sender | Backlog::OneAggregate => (PUBLISHED, traffic.up),
            Backlog::Inbox => (APPLIED, traffic.down),
        };
        let completed = database.query_row(query, [], |row| row.get::<_, u32>(0));
        let completed = completed.map_err(cannot("count the completed events"))?;
        Ok(Sample { at, completed: completed as usize, traffic_bytes })
    }

    /// Returns a sample as soon as another event has completed, or when `limit` has passed.
    fn await_progress(&self, database: &Connection, limit: Duration) -> Result<Sample, LabError> {
        let before = self.sample(database)?;
        loop {
            sleep_interruptibly(POLL_INTERVAL)?;
            let sample = self.sample(database)?;
            if sample.completed > before.completed || sample.at - before.at >= limit {
                return Ok(sample);
            }
        }
    }

    /// Kills the daemon, because a clean stop would wait for the link. Fails if the daemon has exited by itself.
    fn kill_daemon(&mut self) -> Result<(), LabError> {
        let node = self.node();
        match node.daemon()?.try_wait() {
            Some(status) => Err(LabError::failed(format!("the daemon exited ({status}): {}", last_line(&node.log())))),
            None => node.kill(),
        }
    }

    /// Returns the mean size on the wire of messages that are spread over these stream sequences.
    fn mean_message_bytes(&self, sequences: RangeInclusive<usize>) -> Result<f64, LabError> {
        let client = Client::connect(&self.fixture.nats.url())?;
        let step = sequences.clone().count().div_ceil(SIZE_SAMPLES).max(1);
        let mut sizes = Vec::new();
        for sequence in sequences.step_by(step) {
            let message = client.message("EVENTS", sequence as u64)?;
            sizes.push(match self.backlog {
                Backlog::Sender | Backlog::OneAggregate => wire_size::published(&message),
                Backlog::Inbox => wire_size::delivered(&message),
            });
        }
        let total: usize = sizes.iter().sum();
        Ok(total as f64 / sizes.len().max(1) as f64)
    }
}

fn ramp(duration: Duration) -> Duration {
    duration / 2
}

/// Returns a number of events that outlasts a case, even if the daemon uses the whole line.
fn backlog_size(line: Line, payload_bytes: usize, duration: Duration) -> usize {
    // Each of the three phases ends with a burst.
    let busy_time = ramp(duration) + duration + 3 * ALIGNMENT_LIMIT;
    let message_bytes = payload_bytes + MIN_OVERHEAD_BYTES;
    (capacity(line, busy_time) / message_bytes as f64).ceil() as usize
}

/// Runs a sender until its outbox is empty.
fn publish_all(sender: &mut Node) -> Result<(), LabError> {
    let probe = OutboxProbe::open(&sender.database())?;
    sender.spawn()?;
    probe.wait_until_drained(0, PUBLISH_LIMIT)?;
    sender.stop_cleanly()
}
