//! Prevents publishing from a restored database until it has been reconciled with the stream.
//!
//! [`RestoreGate`] wraps the broker and reports the connection as up only after the database has been compared with the
//! stream. Normally that takes a single request. A database that is known to be a backup is never published from
//! without this comparison.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::config::Config;
use crate::database::Tools;
use crate::database::writer::Kind;
use crate::limits;
use crate::nats::JetStream;
use crate::nats::inspect::Inspector;
use crate::nats::recall::Recall;
use crate::ports::{Broker, Clock, Found, Link, Outlet, ReportSink, Sought, Unreadable};
use outboxd_core::outbox::lease::Epoch;
use outboxd_core::outbox::rewound::{Comparison, Lost};
use outboxd_core::relay::recalled::Page;
use outboxd_core::sqlite::direct;
use outboxd_core::sqlite::error::{StoreError, chain};

/// How long to scan the stream for evidence of a restore when nothing else suggests one.
///
/// The limit is needed because a stream shared by many sources may have none of this source's events near its end.
const LOOK: Duration = Duration::from_secs(2);

/// How long the connection is reported as down at startup, so that the takeover happens first. After that, a standby
/// reports the actual state.
const TAKE_OVER: Duration = Duration::from_secs(1);

/// The number of failed comparisons after which the stream that a backup used to publish to is skipped if it is
/// unreadable.
const PATIENCE: u32 = 3;

/// The [`Broker`] given to the relay. It hides a working connection until the comparison is complete.
pub(super) struct Gate {
    broker: Arc<JetStream>,
    link: watch::Sender<Link>,
    /// The epoch in which this daemon became the leader, or 0. Every new epoch requires a new comparison.
    owner: watch::Sender<Epoch>,
    clock: Arc<dyn Clock>,
}

impl Gate {
    pub(super) fn new(broker: Arc<JetStream>, clock: Arc<dyn Clock>) -> Self {
        let connection = watch::Sender::new(Link::Down { since: clock.now(), reason: "not connected yet".into() });
        Self { broker, link: connection, owner: watch::Sender::new(0), clock }
    }

    /// Forwards the connection state to the relay. An `Up` state is withheld unless `compared` is still the current
    /// epoch.
    fn show(&self, state: Link, compared: Epoch) {
        self.link.send_modify(|reported| {
            if compared == *self.owner.borrow() || state.topology().is_none() {
                *reported = state;
            }
        });
    }

    /// Reports the connection as unusable, which stops publishing.
    fn wait(&self, reason: &str) {
        self.link.send_modify(|reported| {
            let since = reported.outage().map_or_else(|| self.clock.now(), |outage| outage.since);
            *reported = Link::Unusable { since, reason: reason.to_owned() };
        });
    }

    /// Forwards the connection state and runs the comparison after every takeover. Returns when the broker is closed.
    ///
    /// `relays` is true if this daemon is a candidate for leader.
    pub(super) async fn keep(self: Arc<Self>, tools: Tools, source: String, relays: bool) {
        let (mut connection, mut epochs) = (self.broker.link(), self.owner.subscribe());
        if relays {
            let _ = tokio::time::timeout(TAKE_OVER, epochs.wait_for(|epoch| *epoch > 0)).await;
        }
        let (mut compared, mut failures) = (0, 0_u32);
        loop {
            let (state, epoch) = (connection.borrow_and_update().clone(), *epochs.borrow_and_update());
            let is_up = state.topology().is_some();
            if compared != epoch && is_up {
                if self.compare(&tools, &source, epoch, &connection, failures).await {
                    (compared, failures) = (epoch, 0);
                } else {
                    failures = failures.saturating_add(1);
                }
            }
            self.show(state, compared);
            tokio::select! {
                changed = connection.changed() => if changed.is_err() { return },
                _ = epochs.changed() => {}
                () = tokio::time::sleep(limits::PROBE), if compared != epoch && is_up => {}
            }
        }
    }

    /// Compares the database with the stream and returns whether publishing may start.
    ///
    /// If the comparison is required and fails, the reported connection state gives the reason. If `connection` changed in
    /// the meantime, a failed comparison is retried on the new connection.
    async fn compare(
        &self,
        tools: &Tools,
        source: &str,
        epoch: Epoch,
        connection: &watch::Receiver<Link>,
        failures: u32,
    ) -> bool {
        let apply_page = |comparison: Comparison, page: Page| {
            if comparison.is_needed() {
                self.wait("the database may be older than the stream; comparing them before publishing");
            }
            tools.writer.write(Kind::Operate, move |tx| comparison.clone().take(tx, &page, "outboxd"))
        };
        let compared = async {
            let comparison =
                tools.store.read(move |conn| Comparison::begin(conn, Some(epoch))).await.map_err(Unfinished::early)?;
            let required = comparison.is_needed();
            let scan =
                self.broker.recall().await.map_err(|error| Unfinished { needed: required, why: error.to_string() })?;
            compare(scan, source, failures, comparison, apply_page).await
        };
        match compared.await {
            Ok(None) => true,
            Ok(Some(lost)) => {
                tracing::warn!(
                    "the database is older than the stream, possibly restored from a backup: {lost}; new events \
                     continue with higher versions"
                );
                true
            }
            Err(Unfinished { needed: true, why }) => {
                self.wait(&format!(
                    "the database may be older than the stream, and the comparison has not succeeded yet: {why}"
                ));
                false
            }
            Err(Unfinished { needed: false, .. }) if connection.has_changed().unwrap_or(true) => false,
            Err(Unfinished { needed: false, why }) => {
                tracing::warn!(why, "cannot check whether the database is older than the stream; publishing anyway");
                true
            }
        }
    }
}

impl Broker for Gate {
    fn link(&self) -> watch::Receiver<Link> {
        self.link.subscribe()
    }

    fn outlet(&self, reports: ReportSink) -> Box<dyn Outlet> {
        self.broker.outlet(reports)
    }

    fn look_up(&self, sought: Vec<Sought>) -> BoxFuture<'static, Result<Found, Unreadable>> {
        self.broker.look_up(sought)
    }

    fn suspect(&self) {
        self.broker.suspect();
    }

    fn taken_over(&self, epoch: Epoch) {
        // Set the epoch first, so that `forward_state` cannot report the connection as up between the two steps.
        self.owner.send_replace(epoch);
        if self.link.borrow().topology().is_some() {
            self.wait("comparing the database with the stream before publishing");
        }
    }
}

/// Reconciles a database that no daemon has open with the stream. Returns `None` if no events were lost.
///
/// # Errors
/// Returns a description of why the comparison failed. The next daemon to publish from the database then performs it.
pub async fn compare_file(config: &Config, file: &Path, source: &str, actor: &str) -> Result<Option<Lost>, String> {
    let inspector = Inspector::connect(&config.nats).await.map_err(|error| error.to_string())?;
    let stream = &config.stream;
    let Some(scan) = inspector.recall(&stream.name, &stream.domain).await.map_err(|error| error.to_string())? else {
        return Err(format!("stream {} does not exist", stream.name));
    };
    let comparison = direct::read(file, |conn| Comparison::begin(conn, None)).map_err(|error| chain(&error))?;
    let apply_page = |comparison: Comparison, page: Page| {
        std::future::ready(direct::change(file, |tx| comparison.take(tx, &page, actor)))
    };
    compare(scan, source, 0, comparison, apply_page).await.map_err(|error| error.why)
}

/// A comparison that could not be completed.
struct Unfinished {
    /// The database was restored or is a backup, so nothing may be published until a comparison succeeds.
    needed: bool,
    why: String,
}

impl Unfinished {
    /// A database error leaves it unknown whether there was a restore, so the comparison stays required.
    fn early(error: StoreError) -> Self {
        Self { needed: true, why: chain(&error) }
    }
}

/// Scans the stream backwards until it reaches events that the database knows. `apply_page` processes one page in one
/// transaction.
async fn compare<F: Future<Output = Result<Comparison, StoreError>>>(
    mut scan: Recall,
    source: &str,
    failures: u32,
    mut comparison: Comparison,
    apply_page: impl Fn(Comparison, Page) -> F,
) -> Result<Option<Lost>, Unfinished> {
    let started = Instant::now();
    let mut former = match comparison.former.take() {
        Some(name) if name != scan.stream() => scan.of_stream(&name).await,
        Some(_) | None => None,
    };
    comparison.former = former.as_ref().map(|former| former.stream().to_owned());
    while !comparison.is_done() && (comparison.is_needed() || started.elapsed() < LOOK) {
        let required = comparison.is_needed();
        let stream = former.as_mut().filter(|_| comparison.former.is_some()).unwrap_or(&mut scan);
        let page = match stream.older(source).await {
            Ok(page) => page,
            // Skipping the former stream is safe because nothing is published to it any more.
            Err(_) if failures >= PATIENCE && comparison.former.take().is_some() => continue,
            Err(error) => return Err(Unfinished { needed: required, why: error.to_string() }),
        };
        comparison = apply_page(comparison, page).await.map_err(Unfinished::early)?;
    }
    Ok(comparison.lost())
}
