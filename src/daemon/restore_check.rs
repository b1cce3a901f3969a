//! Compares a database with the stream, and reconciles a restored one before anything is published from it.
//!
//! Normally that takes a single request. A database that is known to be a backup is never published from without this
//! comparison.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;
use tokio::time::{Instant, timeout_at};

use crate::config::Config;
use crate::database::DatabaseContext;
use crate::database::writer::JobKind;
use crate::nats::JetStream;
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::reverse_scan::ReverseScan;
use outboxd_capture as capture;
use outboxd_capture::external::restore::restored;
use outboxd_capture::inline::reconcile::requests;
use outboxd_event::jetstream::stored_event::StoredEventPage;
use outboxd_event::jetstream::subject::{SubjectTemplate, encode_token};
use outboxd_relay::gate::CompareError;
use outboxd_setup::direct;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::reconcile::{LostEvents, Reconciliation};
use outboxd_store::outbox::subjects;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_tenants::types::TenantName;

/// How long to scan the stream for evidence of a restore when nothing else suggests one.
///
/// The limit is needed because a stream shared by many sources may have none of this source's events near its end. The first
/// page is read regardless.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);

/// The comparison of a database that this daemon has open.
pub(super) struct RestoreCheck {
    source: String,
    subjects: Option<TenantSubjects>,
    /// See [`Reconciliation::stream_of_repeats`].
    stream_of_repeats: Option<String>,
}

impl RestoreCheck {
    pub(super) fn new(config: &Config, source: &str) -> Self {
        let stream_of_repeats = config.capture.database.is_some().then(|| config.stream.name.clone());
        Self { source: source.to_owned(), subjects: TenantSubjects::new(config), stream_of_repeats }
    }

    /// `on_suspected` is called before each page that is read because the database may be older than the stream.
    pub(super) async fn run(
        &self,
        broker: &JetStream,
        context: &DatabaseContext,
        epoch: Epoch,
        on_suspected: &(impl Fn() + Sync),
    ) -> Result<(), CompareError> {
        let apply_page = |comparison: Reconciliation, page: StoredEventPage| {
            if comparison.is_needed() {
                on_suspected();
            }
            context.writer.write(JobKind::Operate, move |tx| comparison.clone().process_page(tx, &page, "outboxd"))
        };
        let subjects = self.subjects.clone();
        let source = self.source.clone();
        let begun = context.store.read(move |conn| begin(conn, Some(epoch), subjects.as_ref(), &source));
        let (mut comparison, filters) = begun.await.map_err(store_failure)?;
        comparison.stream_of_repeats.clone_from(&self.stream_of_repeats);
        let is_required = comparison.is_needed();
        let scan = broker.reverse_scan(filters).await.map_err(|error| read_failure(error, is_required))?;
        let Comparison { lost, is_complete } = compare(scan, &self.source, comparison, apply_page).await?;
        let tenant = context.shared_status.tenant();
        if let Some(lost) = lost {
            tracing::warn!(
                tenant,
                "the database is older than the stream, possibly restored from a backup: {lost}; outboxd assigns \
                 higher versions from now on, but the application must advance any versions that it assigns itself; \
                 new rows may get the ids of lost rows"
            );
        } else if !is_complete {
            tracing::info!(
                tenant,
                "the end of the stream shows no sign of a restore; older messages were not read within {SCAN_TIMEOUT:?}"
            );
        }
        Ok(())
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
    let reason = |(CompareError::Required(why) | CompareError::Unanswered(why) | CompareError::Refused(why))| why;
    compared.map(|compared| compared.lost).map_err(reason)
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
    reconciliation.on_lost = |tx, event| {
        restored::doubt_published(tx, &event.key)?;
        requests::note_lost_event(tx, event)
    };
    Ok((reconciliation, filters))
}

/// The result of a comparison.
struct Comparison {
    lost: Option<LostEvents>,
    /// `false` if the scan has stopped at [`SCAN_TIMEOUT`].
    is_complete: bool,
}

/// A database error leaves it unknown whether there was a restore, so the comparison stays required.
fn store_failure(error: StoreError) -> CompareError {
    CompareError::Required(chain(&error))
}

fn read_failure(error: StreamReadError, is_required: bool) -> CompareError {
    match error {
        _ if is_required => CompareError::Required(error.to_string()),
        StreamReadError::Unanswered(why) => CompareError::Unanswered(why),
        StreamReadError::Refused(why) => CompareError::Refused(why),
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
            Err(error) => return Err(read_failure(error, comparison.is_needed())),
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
        let page = if !comparison.may_stop_early() || std::mem::take(&mut is_first_page) {
            read.await
        } else {
            let Ok(page) = timeout_at(deadline, read).await else { break };
            page
        };
        let page = match page {
            Ok(page) => page,
            Err(StreamReadError::Refused(_)) if comparison.former_stream.take().is_some() => continue,
            Err(error) => return Err(read_failure(error, required)),
        };
        comparison = apply_page(comparison, page).await.map_err(store_failure)?;
    }
    Ok(Comparison { is_complete: comparison.is_done(), lost: comparison.into_lost() })
}
