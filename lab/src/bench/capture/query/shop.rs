//! An application whose orders are captured as documents, and the changes that the benchmark makes to them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rusqlite::Connection;

use crate::application::{self, now_ns};
use crate::bench::capture::delivery::{INTERVAL, order_id};
use crate::bench::capture::{create_database, summary};
use crate::bench::drain::DRAIN_TIMEOUT;
use crate::bench::{BenchContext, BenchFixture};
use crate::nats_client::Client;
use crate::node::Node;
use crate::workdir::sync_filesystem;
use crate::{LabError, cannot, ensure, wait};

pub(crate) const QUERY: &str = "SELECT o.id, c.name AS customer,
        (SELECT json_group_array(json_object('product', p.name, 'quantity', l.quantity))
        FROM lines l JOIN products p ON p.id = l.product_id WHERE l.order_id = o.id) AS lines
    FROM orders o LEFT JOIN customers c ON c.id = o.customer_id WHERE o.status = 'paid'";

const LINES_PER_ORDER: usize = 3;

/// An order whose id is a multiple of this number has a line with the bestseller, which is product 0.
const BESTSELLER_STRIDE: usize = 10;

/// A smaller shop would have no order with the bestseller.
pub(crate) const MIN_ORDERS: usize = BESTSELLER_STRIDE;

/// The time between two changed lines during a wide change. It leaves most of the daemon's time to the wide change.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);

const FIRST_PASS_TIMEOUT: Duration = Duration::from_secs(3_600);

const STREAM: &str = "EVENTS";

/// The format of the keys of orders and lines. Only a shop with integers can be changed.
#[derive(Clone, Copy)]
pub(crate) enum Keys {
    Integers,
    /// 26 hexadecimal digits without an order.
    Random,
    /// 26 characters that begin with a time.
    Ulids,
}

impl Keys {
    fn column_type(self) -> &'static str {
        match self {
            Self::Integers => "INTEGER",
            Self::Random | Self::Ulids => "TEXT",
        }
    }

    /// Returns the SQL for the key of the row with this number, which is an SQL expression too.
    fn expression(self, number: &str) -> String {
        let scattered = format!("({number}) * 2654435761 % 4294967296");
        match self {
            Self::Integers => number.into(),
            Self::Random => format!("printf('%08XA%017X', {scattered}, {number})"),
            Self::Ulids => format!("printf('01J%010X%013X', ({number}) * 60000, {scattered})"),
        }
    }
}

pub(super) struct Shop {
    orders: usize,
    rng: StdRng,
    conn: Connection,
    client: Client,
    fixture: BenchFixture,
}

/// The result of a change that reaches many documents.
pub(super) struct WideChange {
    pub(super) documents: usize,
    /// The time from the commit until the last document is in the stream.
    pub(super) duration: Duration,
    /// The sorted delays of the lines that were changed meanwhile.
    pub(super) line_latencies: Vec<Duration>,
}

struct ChangedLine {
    order: usize,
    committed_ns: i128,
}

/// The stream's timestamp of each changed order.
struct Arrivals(HashMap<usize, i128>);

impl Shop {
    /// Creates the application's file and declares the query. Leaves the daemon stopped.
    pub(super) fn create(ctx: &BenchContext<'_>, orders: usize, keys: Keys) -> Result<Self, LabError> {
        const FILE: &str = "shop.db";
        let mut fixture = ctx.fixture("query")?;
        let database = fixture.node.dir().join(FILE);
        create_database(&database, &setup(orders, keys))?;
        sync_filesystem(fixture.dir.path())?;
        fixture.node.set("capture.database", FILE).set_query("order", QUERY);
        // A verification would overlap only some of the rounds, and would hide a missed change.
        fixture.node.set("capture.verify", false);
        let conn = application::open(&database)?;
        let client = Client::connect(&fixture.nats.url())?;
        Ok(Self { orders, rng: StdRng::seed_from_u64(1), conn, client, fixture })
    }

    pub(super) fn orders(&self) -> usize {
        self.orders
    }

    pub(super) fn node(&mut self) -> &mut Node {
        &mut self.fixture.node
    }

    /// Returns the time that plain SQLite takes to compute all documents.
    pub(super) fn select_documents(&self) -> Result<Duration, LabError> {
        let mut select = self.conn.prepare(QUERY).map_err(cannot("prepare the query"))?;
        let start = Instant::now();
        let mut rows = select.raw_query();
        while rows.next().map_err(cannot("run the query"))?.is_some() {
            wait::check_interrupted()?;
        }
        Ok(start.elapsed())
    }

    pub(super) fn wait_for_first_pass(&self) -> Result<(), LabError> {
        let outbox = application::open(&self.fixture.node.database())?;
        wait::until("the query's first pass", FIRST_PASS_TIMEOUT, || {
            let captures = summary(&outbox)?;
            ensure(!captures.queries.is_empty() && captures.comparing.is_empty(), || format!("{captures:?}"))
        })
    }

    /// Changes a line in each of at most `count` orders. Returns the sorted times from each commit to the stream.
    pub(super) fn line_latencies(&mut self, count: usize) -> Result<Vec<Duration>, LabError> {
        sync_filesystem(self.fixture.dir.path())?;
        let orders = self.shuffled_orders();
        let earlier = self.published()?;
        let mut changes = Vec::new();
        let mut next = Instant::now();
        for order in orders.into_iter().take(count) {
            changes.push(self.change_line(order)?);
            next += INTERVAL;
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        let arrivals = self.wait_for_documents(earlier, changes.len())?;
        arrivals.latencies(&changes)
    }

    /// Renames the bestseller, and changes lines of other orders while the bestseller's orders are being sent.
    pub(super) fn rename_bestseller(&mut self) -> Result<WideChange, LabError> {
        const RENAME: &str = "UPDATE products SET name = 'Renamed' WHERE id = 0";
        let documents = self.orders / BESTSELLER_STRIDE;
        let orders = self.shuffled_orders();
        let earlier = self.published()?;
        self.conn.execute_batch(RENAME).map_err(cannot("rename a product"))?;
        let renamed_ns = now_ns();
        let start = Instant::now();
        let mut changes = Vec::new();
        for order in orders {
            changes.push(self.change_line(order)?);
            std::thread::sleep(PROBE_INTERVAL);
            // The count includes the changed lines, so this ends a little early. On a slow machine, there is never a
            // moment at which all of them are published.
            if self.published()? >= earlier + documents {
                break;
            }
            ensure(start.elapsed() < DRAIN_TIMEOUT, || "the renamed product does not reach all of its orders")?;
        }
        let arrivals = self.wait_for_documents(earlier, documents + changes.len())?;
        let mut ended_ns = renamed_ns;
        for n in 1..=documents {
            ended_ns = ended_ns.max(arrivals.stored_ns(n * BESTSELLER_STRIDE)?);
        }
        // In a tiny shop, the rename can end before the first line is committed.
        let overlapping = changes.partition_point(|change| change.committed_ns <= ended_ns).max(1);
        let line_latencies = arrivals.latencies(&changes[..overlapping])?;
        Ok(WideChange { documents, duration: between(renamed_ns, ended_ns), line_latencies })
    }

    /// Returns each order without the bestseller once, because two changes of a document can share one event.
    fn shuffled_orders(&mut self) -> Vec<usize> {
        let mut orders = Vec::from_iter((1..=self.orders).filter(|order| !order.is_multiple_of(BESTSELLER_STRIDE)));
        orders.shuffle(&mut self.rng);
        orders
    }

    fn change_line(&self, order: usize) -> Result<ChangedLine, LabError> {
        const UPDATE: &str = "UPDATE lines SET quantity = quantity + 1 WHERE id = ?1";
        wait::check_interrupted()?;
        let last_line = (order * LINES_PER_ORDER) as i64;
        let mut update = self.conn.prepare_cached(UPDATE).map_err(cannot("prepare an UPDATE"))?;
        update.execute([last_line]).map_err(cannot("change a line"))?;
        Ok(ChangedLine { order, committed_ns: now_ns() })
    }

    fn published(&self) -> Result<usize, LabError> {
        Ok(self.client.count(STREAM)? as usize)
    }

    /// Waits for the `count` events that follow the stream's `earlier` events. Fails if there are more.
    fn wait_for_documents(&self, earlier: usize, count: usize) -> Result<Arrivals, LabError> {
        wait::until("the changed documents to be published", DRAIN_TIMEOUT, || {
            let published = self.published()? - earlier;
            ensure(published >= count, || format!("{published} of {count}"))
        })?;
        let messages = self.client.messages(STREAM)?;
        let new = &messages[earlier..];
        ensure(new.len() == count, || format!("the stream has {} events for {count} changed documents", new.len()))?;
        let times = new.iter().filter_map(|message| Some((order_id(message)? as usize, message.stored_ns)));
        Ok(Arrivals(times.collect()))
    }
}

impl Arrivals {
    fn stored_ns(&self, order: usize) -> Result<i128, LabError> {
        self.0.get(&order).copied().ok_or_else(|| LabError::failed(format!("the change of order {order} has no event")))
    }

    fn latencies(&self, changes: &[ChangedLine]) -> Result<Vec<Duration>, LabError> {
        let mut latencies = Vec::new();
        for change in changes {
            latencies.push(between(change.committed_ns, self.stored_ns(change.order)?));
        }
        latencies.sort_unstable();
        Ok(latencies)
    }
}

fn between(start_ns: i128, end_ns: i128) -> Duration {
    Duration::from_nanos(u64::try_from(end_ns - start_ns).unwrap_or(0))
}

/// Returns the statements that fill the shop. Customers and products are drawn at random, so that the read sets of
/// neighboring orders are far apart in outboxd's file.
pub(crate) fn setup(orders: usize, keys: Keys) -> String {
    let customers = orders.div_ceil(5);
    let products = orders.div_ceil(100);
    let lines = orders * LINES_PER_ORDER;
    let key_type = keys.column_type();
    let key = keys.expression("i");
    let order_of_line = keys.expression(&format!("1 + (i - 1) / {LINES_PER_ORDER}"));
    format!(
        "CREATE TABLE customers (id INTEGER PRIMARY KEY, name TEXT, city TEXT);
        CREATE TABLE products (id INTEGER PRIMARY KEY, name TEXT, stock INTEGER);
        CREATE TABLE orders (id {key_type} PRIMARY KEY, customer_id INTEGER, status TEXT);
        CREATE TABLE lines (id {key_type} PRIMARY KEY, order_id {key_type}, product_id INTEGER, quantity INTEGER);
        CREATE INDEX lines_order ON lines (order_id);
        CREATE TEMP VIEW numbers AS
            WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {lines}) SELECT i FROM n;
        INSERT INTO customers SELECT i, 'Customer ' || i, 'Oslo' FROM numbers LIMIT {customers};
        INSERT INTO products VALUES (0, 'Bestseller', 100);
        INSERT INTO products SELECT i, 'Product ' || i, 100 FROM numbers LIMIT {products};
        INSERT INTO orders SELECT {key}, 1 + abs(random() % {customers}), 'paid' FROM numbers LIMIT {orders};
        INSERT INTO lines SELECT {key}, {order_of_line}, 1 + abs(random() % {products}), 1 FROM numbers;
        UPDATE lines SET product_id = 0 WHERE rowid % ({LINES_PER_ORDER} * {BESTSELLER_STRIDE}) = 0"
    )
}
