//! A database that went back is put in order before anything of it is published.
//!
//! The relay sees the link as up only once the database has been compared with the stream (`outbox/rewound.rs`). That takes
//! one question where all is well. A copy that is known to be one is never published from without it.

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

/// A stream that many sources share may have nothing of ours near its end. So long it is searched for a sign that the
/// database went back, where nothing else says so.
const LOOK: Duration = Duration::from_secs(2);

/// At the start the link is shown as down for so long, so that the take-over comes first. A daemon that stands by then shows it as
/// it is.
const TAKE_OVER: Duration = Duration::from_secs(1);

/// Failed comparisons after which the stream that a copy published to is skipped if it cannot be read.
const PATIENCE: u32 = 3;

/// The broker as the relay sees it.
pub(super) struct Gate {
    broker: Arc<JetStream>,
    link: watch::Sender<Link>,
    /// The epoch under which this daemon has taken the database over; 0 before. The database is in doubt with each.
    owner: watch::Sender<Epoch>,
    clock: Arc<dyn Clock>,
}

impl Gate {
    pub(super) fn new(broker: Arc<JetStream>, clock: Arc<dyn Clock>) -> Self {
        let link = watch::Sender::new(Link::Down { since: clock.now(), reason: "not connected yet".into() });
        Self { broker, link, owner: watch::Sender::new(0), clock }
    }

    /// Shows the link as it is; one that is up only where the database was not taken over again since it was compared.
    fn show(&self, now: Link, compared: Epoch) {
        self.link.send_modify(|shown| {
            if compared == *self.owner.borrow() || now.topology().is_none() {
                *shown = now;
            }
        });
    }

    /// Nothing is published now, for this reason.
    fn wait(&self, reason: &str) {
        self.link.send_modify(|shown| {
            let since = shown.outage().map_or_else(|| self.clock.now(), |outage| outage.since);
            *shown = Link::Unusable { since, reason: reason.to_owned() };
        });
    }

    /// Compares the database with the stream whenever it is in doubt, and shows the link. Runs as long as the broker does.
    /// `relays`: this daemon takes the database over, unless another one owns it.
    pub(super) async fn keep(self: Arc<Self>, tools: Tools, source: String, relays: bool) {
        let (mut link, mut owner) = (self.broker.link(), self.owner.subscribe());
        if relays {
            let _ = tokio::time::timeout(TAKE_OVER, owner.wait_for(|epoch| *epoch > 0)).await;
        }
        let (mut compared, mut failures) = (0, 0_u32);
        loop {
            let (now, epoch) = (link.borrow_and_update().clone(), *owner.borrow_and_update());
            let is_up = now.topology().is_some();
            if compared != epoch && is_up {
                if self.compare(&tools, &source, epoch, &link, failures).await {
                    (compared, failures) = (epoch, 0);
                } else {
                    failures = failures.saturating_add(1);
                }
            }
            self.show(now, compared);
            tokio::select! {
                changed = link.changed() => if changed.is_err() { return },
                _ = owner.changed() => {}
                () = tokio::time::sleep(limits::PROBE), if compared != epoch && is_up => {}
            }
        }
    }

    /// Whether publishing may begin; if not, the link that is shown says why. `link`: where it changes, the next one brings the
    /// next try.
    async fn compare(
        &self,
        tools: &Tools,
        source: &str,
        epoch: Epoch,
        link: &watch::Receiver<Link>,
        failures: u32,
    ) -> bool {
        let change = |comparison: Comparison, page: Page| {
            if comparison.is_needed() {
                self.wait("the database may be older than the stream, and is compared with it first");
            }
            tools.writer.write(Kind::Operate, move |tx| comparison.clone().take(tx, &page, "outboxd"))
        };
        let compared = async {
            let comparison =
                tools.store.read(move |conn| Comparison::begin(conn, Some(epoch))).await.map_err(Unfinished::early)?;
            let needed = comparison.is_needed();
            let recall = self.broker.recall().await.map_err(|error| Unfinished { needed, why: error.to_string() })?;
            compare(recall, source, failures, comparison, change).await
        };
        match compared.await {
            Ok(None) => true,
            Ok(Some(lost)) => {
                tracing::warn!("the database went back, from a backup perhaps: {lost}; new events go on above them");
                true
            }
            Err(Unfinished { needed: true, why }) => {
                self.wait(&format!(
                    "the database may be older than the stream, and cannot be compared with it yet: {why}"
                ));
                false
            }
            Err(Unfinished { needed: false, .. }) if link.has_changed().unwrap_or(true) => false,
            Err(Unfinished { needed: false, why }) => {
                tracing::warn!(
                    why,
                    "cannot see whether the database is older than the stream; publishing as if it were not"
                );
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
        // in this order: nobody can show the link as up in between
        self.owner.send_replace(epoch);
        if self.link.borrow().topology().is_some() {
            self.wait("the database is compared with the stream first");
        }
    }
}

/// Compares a file that no daemon has open yet. `None`: nothing was lost.
///
/// # Errors
/// Why it could not be compared, in words; whoever relays from it does it then.
pub async fn compare_file(config: &Config, file: &Path, source: &str, actor: &str) -> Result<Option<Lost>, String> {
    let inspector = Inspector::connect(&config.nats).await.map_err(|error| error.to_string())?;
    let stream = &config.stream;
    let Some(recall) = inspector.recall(&stream.name, &stream.domain).await.map_err(|error| error.to_string())? else {
        return Err(format!("there is no stream {}", stream.name));
    };
    let comparison = direct::read(file, |conn| Comparison::begin(conn, None)).map_err(|error| chain(&error))?;
    let change = |comparison: Comparison, page: Page| {
        std::future::ready(direct::change(file, |tx| comparison.take(tx, &page, actor)))
    };
    compare(recall, source, 0, comparison, change).await.map_err(|unfinished| unfinished.why)
}

/// A comparison that was broken off.
struct Unfinished {
    /// The database did go back, or is a copy: nothing may be published before it is compared.
    needed: bool,
    why: String,
}

impl Unfinished {
    /// Before anything was known.
    fn early(error: StoreError) -> Self {
        Self { needed: true, why: chain(&error) }
    }
}

/// Reads the stream from its end until the database knows the rest. `change` has a page taken in one transaction.
async fn compare<F: Future<Output = Result<Comparison, StoreError>>>(
    mut recall: Recall,
    source: &str,
    failures: u32,
    mut comparison: Comparison,
    change: impl Fn(Comparison, Page) -> F,
) -> Result<Option<Lost>, Unfinished> {
    let begun = Instant::now();
    let mut former = match comparison.former.take() {
        Some(name) if name != recall.stream() => recall.of_stream(&name).await,
        Some(_) | None => None,
    };
    comparison.former = former.as_ref().map(|former| former.stream().to_owned());
    while !comparison.is_done() && (comparison.is_needed() || begun.elapsed() < LOOK) {
        let needed = comparison.is_needed();
        let stream = former.as_mut().filter(|_| comparison.former.is_some()).unwrap_or(&mut recall);
        let page = match stream.older(source).await {
            Ok(page) => page,
            // nothing is published there now
            Err(_) if failures >= PATIENCE && comparison.former.take().is_some() => continue,
            Err(error) => return Err(Unfinished { needed, why: error.to_string() }),
        };
        comparison = change(comparison, page).await.map_err(Unfinished::early)?;
    }
    Ok(comparison.lost())
}
