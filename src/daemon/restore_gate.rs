//! Prevents publishing from a restored database until it has been reconciled with the stream.
//!
//! [`RestoreGate`] wraps the broker and reports the connection as up only after the database has been compared with the
//! stream. Normally that takes a single request. A database that is known to be a backup is never published from
//! without this comparison. A tenant's file is opened many times, and is compared only if its [`ComparedMarker`] does
//! not vouch for it.
//!
//! A comparison that gets no response is repeated, and publishing waits. Only a server that refuses the read lets
//! publishing start without it, and the status then says so.

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use rusqlite::Connection;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use super::reported_connection::{PauseState, ReportedConnection};
use super::stream_loss::{LossMemory, LossMonitor};
use crate::config::Config;
use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::limits;
use crate::nats::JetStream;
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::reverse_scan::ReverseScan;
use crate::ports::{
    Broker, CompletionSink, ConnectionState, LookupError, LookupRequest, LookupResponse, PublishSender, SharedTuning,
};
use crate::telemetry::shared_status::SharedDatabaseStatus;
use outboxd_admin::refill::state_machine::Obstacle;
use outboxd_capture as capture;
use outboxd_capture::external::restore::restored;
use outboxd_core::maintenance::direct;
use outboxd_event::jetstream::stored_event::StoredEventPage;
use outboxd_event::jetstream::subject::{SubjectTemplate, encode_token};
use outboxd_event::rate_limiter::SharedRateLimiter;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::reconcile::{LostEvents, Reconciliation};
use outboxd_store::outbox::subjects;
use outboxd_store::sqlite::error::{StoreError, chain};
pub(crate) use outboxd_tenants::compared::ComparedMarker;
use outboxd_tenants::types::TenantName;

/// How long to scan the stream for evidence of a restore when nothing else suggests one.
///
/// The limit is needed because a stream shared by many sources may have none of this source's events near its end. The first
/// page is read regardless.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long the connection is reported as down at startup, so that the takeover happens first. After that, a standby
/// reports the actual state.
const TAKEOVER_WAIT: Duration = Duration::from_secs(1);

/// The status names a check that takes longer than this.
const SLOW_CHECK: Duration = Duration::from_secs(2);

/// What a tenant's relay keeps across openings or shares with the other tenants. Empty for a single file.
#[derive(Clone, Default)]
pub(super) struct TenantLink {
    pub(super) marker: ComparedMarker,
    pub(super) loss: LossMemory,
    /// One for each partition.
    pub(super) rate_limiters: Arc<[Arc<Mutex<SharedRateLimiter>>]>,
    pub(super) tuning: SharedTuning,
}

/// The [`Broker`] given to the relay. It hides a working connection until the comparison is complete.
pub(super) struct RestoreGate {
    broker: Arc<JetStream>,
    connection: ReportedConnection,
    status: SharedDatabaseStatus,
    subjects: Option<TenantSubjects>,
    link: TenantLink,
    /// The first epoch needs no comparison.
    is_trusted: bool,
    /// See [`Reconciliation::stream_of_repeats`].
    stream_of_repeats: Option<String>,
}

impl RestoreGate {
    /// Creates the gate of a database whose relay has not taken over yet.
    pub(super) async fn new(
        broker: Arc<JetStream>,
        context: &DatabaseContext,
        config: &Config,
        link: TenantLink,
    ) -> Self {
        link.loss.show(&context.shared_status);
        let marker = link.marker.clone();
        let is_trusted = config.tenant.is_some()
            && context.store.read(move |conn| marker.take(conn)).await.is_ok_and(|is_same| is_same);
        let connection = ReportedConnection::new(context.clock.clone());
        let subjects = TenantSubjects::new(config);
        let stream_of_repeats = config.capture.database.is_some().then(|| config.stream.name.clone());
        Self {
            broker,
            connection,
            status: context.shared_status.clone(),
            subjects,
            link,
            is_trusted,
            stream_of_repeats,
        }
    }

    /// Forwards the connection state and runs the comparison after every takeover. Returns when the broker is closed.
    ///
    /// `has_relay` is true if this daemon is a candidate for leader.
    pub(super) async fn run(self: Arc<Self>, context: DatabaseContext, source: String, has_relay: bool) {
        let mut connection = self.broker.connection_state();
        let mut epochs = self.connection.epochs();
        if has_relay {
            let _ = timeout(TAKEOVER_WAIT, epochs.wait_for(|epoch| *epoch > 0)).await;
        }
        let mut compared = 0;
        let mut must_retry = false;
        let mut loss = LossMonitor::new(&self.broker, &context, &self.link.loss);
        let mut pauses = self.connection.pauses();
        let mut last_pause = PauseState::default();
        loop {
            let state = connection.borrow_and_update().clone();
            let epoch = *epochs.borrow_and_update();
            let is_up = state.capabilities().is_some();
            let is_trusted = self.is_trusted && compared == 0;
            if compared != epoch && (is_up || is_trusted) {
                let compare = self.compare(&context, &source, epoch, &connection);
                let reason = "comparing the database with the stream before publishing";
                if is_trusted || self.explain_if_slow(compare, reason, must_retry).await {
                    self.link.marker.set_compared(epoch);
                    compared = epoch;
                }
            }
            loss.end_settled_report().await;
            let pause = *pauses.borrow_and_update();
            if std::mem::replace(&mut last_pause, pause) != pause {
                loss.require_check();
            }
            // A paused relay sends nothing, and `set_paused` takes the connection back.
            let checked = if pause.is_paused || compared != epoch {
                Ok(())
            } else {
                let reason = "checking the stream for lost events before publishing";
                self.explain_if_slow(loss.update(&state, epoch), reason, must_retry).await
            };
            let is_held_back = match checked {
                // The epoch fences such a relay.
                Ok(()) | Err(Obstacle::MayNotPublish) => false,
                Err(Obstacle::Paused) => true,
                Err(Obstacle::Replaced) => {
                    self.broker.check_stream();
                    true
                }
                Err(Obstacle::Unanswered(why)) => {
                    self.broker.check_stream();
                    self.connection.block(&format!("the stream cannot be checked for lost events yet: {why}"));
                    true
                }
            };
            if !is_held_back {
                self.connection.forward(state, compared, pause.resumes);
            }
            must_retry = (compared != epoch && is_up) || is_held_back;
            tokio::select! {
                changed = connection.changed() => if changed.is_err() { return },
                _ = epochs.changed() => {}
                _ = pauses.changed() => {}
                () = tokio::time::sleep(limits::PROBE_INTERVAL), if must_retry || loss.is_reporting() => {}
            }
        }
    }

    /// Runs a check, and shows `reason` in the status if it is slow. A retry keeps the reason of the earlier failure.
    async fn explain_if_slow<T>(&self, check: impl Future<Output = T>, reason: &str, is_retry: bool) -> T {
        let mut check = pin!(check);
        if let Ok(result) = timeout(SLOW_CHECK, &mut check).await {
            return result;
        }
        if !is_retry {
            self.connection.block(reason);
        }
        check.await
    }

    /// Must be called before the relay learns of a pause or its end.
    pub(super) fn set_paused(&self, is_paused: bool) {
        self.connection.set_paused(is_paused);
    }

    /// Compares the database with the stream and returns whether publishing may start.
    ///
    /// If publishing must wait, the reported connection state gives the reason. If `connection` changed in the meantime,
    /// a refused comparison is retried on the new connection.
    async fn compare(
        &self,
        context: &DatabaseContext,
        source: &str,
        epoch: Epoch,
        connection: &watch::Receiver<ConnectionState>,
    ) -> bool {
        let apply_page = |comparison: Reconciliation, page: StoredEventPage| {
            if comparison.is_needed() {
                self.connection.block("the database may be older than the stream; comparing them before publishing");
            }
            context.writer.write(JobKind::Operate, move |tx| comparison.clone().process_page(tx, &page, "outboxd"))
        };
        let compared = async {
            let subjects = self.subjects.clone();
            let own_source = source.to_owned();
            let (mut comparison, filters) = context
                .store
                .read(move |conn| begin(conn, Some(epoch), subjects.as_ref(), &own_source))
                .await
                .map_err(CompareError::from_store)?;
            comparison.stream_of_repeats.clone_from(&self.stream_of_repeats);
            let required = comparison.is_needed();
            let scan =
                self.broker.reverse_scan(filters).await.map_err(|error| CompareError::from_read(error, required))?;
            compare(scan, source, comparison, apply_page).await
        };
        let tenant = context.shared_status.tenant();
        let refusal = match compared.await {
            Ok(Comparison { lost: Some(lost), .. }) => {
                tracing::warn!(
                    tenant,
                    "the database is older than the stream, possibly restored from a backup: {lost}; new events \
                     continue with higher versions"
                );
                None
            }
            Ok(Comparison { is_complete: false, .. }) => {
                tracing::info!(
                    tenant,
                    "the end of the stream shows no sign of a restore; older messages were not read within {SCAN_TIMEOUT:?}"
                );
                None
            }
            Ok(_) => None,
            Err(CompareError::Required(why)) => {
                self.connection.block(&format!(
                    "the database may be older than the stream, and the comparison has not succeeded yet: {why}"
                ));
                return false;
            }
            Err(CompareError::Unanswered(why)) => {
                self.broker.check_stream();
                self.connection.block(&format!("the database cannot be compared with the stream yet: {why}"));
                return false;
            }
            Err(CompareError::Refused(_)) if connection.has_changed().unwrap_or(true) => return false,
            Err(CompareError::Refused(why)) => {
                tracing::warn!(
                    tenant,
                    why,
                    "cannot check whether the database is older than the stream; publishing anyway"
                );
                Some(why)
            }
        };
        self.link.loss.set_restore_refusal(refusal, &context.shared_status);
        true
    }
}

/// Counts a lookup in the status until it is dropped.
struct ShownLookup(SharedDatabaseStatus);

impl ShownLookup {
    fn new(status: SharedDatabaseStatus) -> Self {
        status.update(|status| status.lookups += 1);
        Self(status)
    }
}

impl Drop for ShownLookup {
    fn drop(&mut self) {
        // The status may have been reset since.
        self.0.update(|status| status.lookups = status.lookups.saturating_sub(1));
    }
}

impl Broker for RestoreGate {
    fn connection_state(&self) -> watch::Receiver<ConnectionState> {
        self.connection.states()
    }

    fn sender(&self, completions: CompletionSink) -> Box<dyn PublishSender> {
        self.broker.sender(completions)
    }

    fn look_up(&self, requests: Vec<LookupRequest>) -> BoxFuture<'static, Result<LookupResponse, LookupError>> {
        let shown = ShownLookup::new(self.status.clone());
        let lookup = self.broker.look_up(requests);
        Box::pin(async move {
            let _shown = shown;
            lookup.await
        })
    }

    fn check_stream(&self) {
        self.broker.check_stream();
    }

    fn shared_tuning(&self) -> Option<&SharedTuning> {
        self.subjects.as_ref().map(|_| &self.link.tuning)
    }

    fn shared_rate_limiter(&self, partition: usize) -> Option<Arc<Mutex<SharedRateLimiter>>> {
        self.link.rate_limiters.get(partition).cloned()
    }

    fn on_takeover(&self, epoch: Epoch) {
        self.connection.take_over(epoch);
    }
}

/// Reconciles a database that no daemon has open with the stream. Returns `None` if no events were lost.
///
/// # Errors
/// Returns a description of why the comparison failed. The next daemon to publish from the database then performs it.
pub(crate) async fn compare_file(
    config: &Config,
    file: &Path,
    source: &str,
    actor: &str,
) -> Result<Option<LostEvents>, String> {
    let inspector = Inspector::connect(&config.nats).await.map_err(|error| error.to_string())?;
    let stream = &config.stream;
    let subjects = TenantSubjects::new(config);
    let (mut comparison, filters) =
        direct::read(file, |conn| begin(conn, None, subjects.as_ref(), source)).map_err(|error| chain(&error))?;
    let application = direct::read(file, capture::application_path).map_err(|error| chain(&error))?;
    comparison.stream_of_repeats = application.is_some().then(|| stream.name.clone());
    let scan = inspector.reverse_scan(&stream.name, &stream.domain, filters).await;
    let Some(scan) = scan.map_err(|error| error.to_string())? else {
        return Err(format!("stream {} does not exist", stream.name));
    };
    let apply_page = |comparison: Reconciliation, page: StoredEventPage| {
        std::future::ready(direct::write(file, |tx| comparison.process_page(tx, &page, actor)))
    };
    let compared = compare(scan, source, comparison, apply_page).await;
    compared.map(|compared| compared.lost).map_err(|error| error.to_string())
}

/// What determines the subjects of a tenant's events.
#[derive(Clone)]
struct TenantSubjects {
    name: TenantName,
    template: SubjectTemplate,
}

impl TenantSubjects {
    fn new(config: &Config) -> Option<Self> {
        config.tenant.clone().map(|name| Self { name, template: config.relay.template() })
    }

    /// Returns filters for the current subjects and for those that the file has recorded, or nothing if the current
    /// ones do not tell the tenants apart.
    fn filters(&self, recorded: &[String], source: &str) -> Vec<String> {
        let mut filters = vec![self.template.filter(source)];
        let is_in_filter = |text: &str| {
            let mut token = String::new();
            encode_token(text, &mut token);
            filters[0].contains(&token)
        };
        if !is_in_filter(&self.name) && !is_in_filter(source) {
            return Vec::new();
        }
        for template in recorded.iter().filter_map(|text| SubjectTemplate::parse(text).ok()) {
            let filter = template.filter(source);
            if !filters.contains(&filter) {
                filters.push(filter);
            }
        }
        filters
    }
}

/// Starts a comparison, and returns it with the filters for its scan.
fn begin(
    conn: &Connection,
    epoch: Option<Epoch>,
    tenant: Option<&TenantSubjects>,
    source: &str,
) -> Result<(Reconciliation, Vec<String>), StoreError> {
    let filters = match tenant {
        Some(tenant) => tenant.filters(&subjects::read(conn)?, source),
        None => Vec::new(),
    };
    let mut reconciliation = Reconciliation::begin(conn, epoch)?;
    reconciliation.on_lost = restored::doubt_published;
    Ok((reconciliation, filters))
}

/// The result of a comparison.
struct Comparison {
    lost: Option<LostEvents>,
    /// `false` if the scan has stopped at [`SCAN_TIMEOUT`].
    is_complete: bool,
}

/// Why a comparison could not be completed.
#[derive(Debug, thiserror::Error)]
enum CompareError {
    /// The database was restored or is a backup, so nothing may be published until a comparison succeeds.
    #[error("{0}")]
    Required(String),
    /// Nothing suggests a restore so far, and the next attempt may succeed.
    #[error("{0}")]
    Unanswered(String),
    /// Nothing suggests a restore so far, and the server does not serve the read.
    #[error("{0}")]
    Refused(String),
}

impl CompareError {
    /// A database error leaves it unknown whether there was a restore, so the comparison stays required.
    fn from_store(error: StoreError) -> Self {
        Self::Required(chain(&error))
    }

    fn from_read(error: StreamReadError, is_required: bool) -> Self {
        match error {
            _ if is_required => Self::Required(error.to_string()),
            StreamReadError::Unanswered(why) => Self::Unanswered(why),
            StreamReadError::Refused(why) => Self::Refused(why),
        }
    }
}

/// Scans the stream backwards until it reaches events that the database knows. `apply_page` processes one page in one
/// transaction.
///
/// The stream that a backup used to publish to is skipped if the server refuses to read it. That is safe, because
/// nothing is published to it any more.
async fn compare<F: Future<Output = Result<Reconciliation, StoreError>>>(
    mut scan: ReverseScan,
    source: &str,
    mut comparison: Reconciliation,
    apply_page: impl Fn(Reconciliation, StoredEventPage) -> F,
) -> Result<Comparison, CompareError> {
    let deadline = Instant::now() + SCAN_TIMEOUT;
    let mut former = match comparison.former_stream.take() {
        Some(name) if name != scan.stream() => match scan.for_stream(&name).await {
            Ok(former) => former,
            Err(StreamReadError::Refused(_)) => None,
            Err(error) => return Err(CompareError::from_read(error, comparison.is_needed())),
        },
        Some(_) | None => None,
    };
    comparison.former_stream = former.as_ref().map(|former| former.stream().to_owned());
    let mut is_first_page = true;
    while !comparison.is_done() {
        let required = comparison.is_needed();
        let stream = match &mut former {
            Some(former) if comparison.former_stream.is_some() => former,
            _ => &mut scan,
        };
        let read = stream.next_page(source);
        let page = if required || std::mem::take(&mut is_first_page) {
            read.await
        } else {
            let Ok(page) = timeout_at(deadline, read).await else { break };
            page
        };
        let page = match page {
            Ok(page) => page,
            Err(StreamReadError::Refused(_)) if comparison.former_stream.take().is_some() => continue,
            Err(error) => return Err(CompareError::from_read(error, required)),
        };
        comparison = apply_page(comparison, page).await.map_err(CompareError::from_store)?;
    }
    Ok(Comparison { is_complete: comparison.is_done(), lost: comparison.into_lost() })
}
