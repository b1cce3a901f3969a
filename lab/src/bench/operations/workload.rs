//! The size and the shape of a case's data, and the steps and checks that the cases share.

use std::path::Path;

use serde_json::Value;

use crate::application::{self, EventGenerator, OutboxProbe};
use crate::bench::drain::DRAIN_TIMEOUT;
use crate::bench::retention::sample;
use crate::bench::{BenchContext, BenchFixture};
use crate::http::HttpClient;
use crate::nats_client::Client;
use crate::node::Node;
use crate::{LabError, cannot, ensure, wait};

use super::meter::{Cost, Meter};

/// The size of an aggregate without `--aggregates`.
pub(super) const EVENTS_PER_AGGREGATE: usize = 10;

/// The id of the aggregate that the first event of a backlog belongs to.
pub(super) const FIRST_AGGREGATE: &str = "asset-00000";

/// How often a cheap operation is repeated in one measurement.
pub(super) const REPEATS: usize = 10;

#[derive(Clone, Copy)]
pub(super) struct Workload<'a> {
    pub(super) ctx: &'a BenchContext<'a>,
    pub(super) events: usize,
    /// `None` gives each aggregate [`EVENTS_PER_AGGREGATE`] events.
    pub(super) aggregates: Option<usize>,
    pub(super) payload: usize,
}

impl<'a> Workload<'a> {
    pub(super) fn new(ctx: &'a BenchContext<'a>, events: usize) -> Self {
        Self { ctx, events, aggregates: ctx.options.aggregates, payload: ctx.options.payload }
    }

    pub(super) fn aggregate_count(&self) -> usize {
        self.aggregates.unwrap_or(self.events / EVENTS_PER_AGGREGATE).clamp(1, self.events)
    }

    /// Returns the number of events of [`FIRST_AGGREGATE`].
    pub(super) fn first_aggregate_events(&self) -> usize {
        self.events.div_ceil(self.aggregate_count())
    }

    /// Returns a site whose events are pending. Its daemon has never run.
    pub(super) fn pending(&self) -> Result<BenchFixture, LabError> {
        let site = self.ctx.fixture("operations")?;
        let mut events = EventGenerator::new("asset", self.aggregate_count()).with_payload_size(self.payload);
        application::insert_backlog(&site.node.database(), &mut events, self.events)?;
        Ok(site)
    }

    /// Returns a site whose events are published. Its daemon is stopped.
    pub(super) fn published(&self) -> Result<BenchFixture, LabError> {
        let mut site = self.pending()?;
        publish(&mut site, self.events)?;
        Ok(site)
    }

    /// Returns a site with the table `items`, which has a row for each event and is not captured yet.
    pub(super) fn with_table(&self) -> Result<BenchFixture, LabError> {
        let site = self.ctx.fixture("operations")?;
        let Self { events, payload, .. } = self;
        let fill = format!(
            "CREATE TABLE items {ITEM_COLUMNS};
            WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {events})
            INSERT INTO items SELECT i, 'item ' || i, hex(randomblob({payload} / 2)) FROM n"
        );
        execute(&site.node, &fill)?;
        Ok(site)
    }
}

pub(super) const ITEM_COLUMNS: &str = "(id INTEGER PRIMARY KEY, name TEXT, note TEXT)";

/// Runs the daemon until the stream has this many messages.
pub(super) fn publish(site: &mut BenchFixture, messages: usize) -> Result<(), LabError> {
    site.node.start()?;
    await_stream(site, messages)?;
    site.node.stop_cleanly()
}

/// Waits until the stream has this many messages and no event is pending. Fails if the stream has more.
pub(super) fn await_stream(site: &BenchFixture, messages: usize) -> Result<(), LabError> {
    let client = Client::connect(&site.nats.url())?;
    await_messages(&client, messages)?;
    OutboxProbe::open(&site.node.database())?.wait_until_drained(0, DRAIN_TIMEOUT)?;
    expect_count("messages in the stream", client.count("EVENTS")? as usize, messages)
}

/// Waits until the stream has at least this many messages.
pub(super) fn await_messages(client: &Client, messages: usize) -> Result<(), LabError> {
    wait::until("the events to reach the stream", DRAIN_TIMEOUT, || {
        let stored = client.count("EVENTS")?;
        ensure(stored >= messages as u64, || format!("{stored} of {messages}"))
    })
}

/// Measures one scrape of `/metrics`, in which `series` must have the value `expected`.
pub(super) fn scrape(node: &mut Node, series: &str, expected: usize) -> Result<Cost, LabError> {
    node.set("http.listen", "127.0.0.1:0").start()?;
    let mut http = HttpClient::connect(&node.http_address()?)?;
    let mut scrape_once = || {
        let metrics = http.send("GET", "/metrics", &[], b"")?.body;
        expect_count(series, sample(&metrics, series).unwrap_or(0.0) as usize, expected)
    };
    // The first scrape fills the daemon's caches.
    scrape_once()?;
    let meter = Meter::beside_daemon(node)?;
    for _ in 0..REPEATS {
        scrape_once()?;
    }
    Ok(meter.finish(node)?.per(REPEATS))
}

/// Commits the next event from a connection of its own.
pub(super) fn commit_next(database: &Path, events: &mut EventGenerator) -> Result<(), LabError> {
    application::insert_all(&mut application::open(database)?, &events.take(1))
}

pub(super) fn execute(node: &Node, sql: &str) -> Result<(), LabError> {
    application::open(&node.database())?.execute_batch(sql).map_err(cannot("prepare the database"))
}

pub(super) fn expect_count(what: &str, found: usize, expected: usize) -> Result<(), LabError> {
    ensure(found == expected, || format!("{what}: found {found}, expected {expected}"))
}

/// Fails unless a query of the node's database returns `expected`.
pub(super) fn expect_rows(node: &Node, query: &str, expected: usize) -> Result<(), LabError> {
    expect_count(query, application::query_i64(&node.database(), query)? as usize, expected)
}

/// Fails unless `list` is a JSON array of this length.
pub(super) fn expect_length(what: &str, list: &Value, expected: usize) -> Result<(), LabError> {
    expect_count(what, list.as_array().map_or(0, Vec::len), expected)
}
