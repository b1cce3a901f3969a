//! Runs one inspection of a tenant's file on a blocking thread, and remembers failures that it cannot see.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::Connection;

use super::handover::Handover;
use super::runner::RunnerMsg;
use super::settings::TenantSettings;
use crate::database::pool::Store;
use outboxd_admin::maintenance::lock;
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::stamp::FileStamp;
use outboxd_tenants::inspect::{self, ConnectedStream, Findings, InspectCache, SettledSchema};
use outboxd_tenants::setup::{self, Setup};
use outboxd_tenants::types::{Inspection, TenantName, WithStats};

/// What one inspection of a file leaves for the next. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct InspectionMemory(Arc<Mutex<Remembered>>);

#[derive(Default)]
struct Remembered {
    cache: InspectCache,
    /// Why the file failed while it was open, and its state afterwards. An inspection reads few pages and writes none,
    /// so it may find nothing wrong.
    failure: Option<(String, Option<FileStamp>)>,
    /// Since when the file has been found without outboxd's tables.
    uninitialized_since: Option<Millis>,
}

impl InspectionMemory {
    /// Makes inspections report a failure for as long as the file has this stamp.
    pub(super) fn record_failure(&self, reason: String, stamp: Option<FileStamp>) {
        self.0.lock().failure = Some((reason, stamp));
    }

    /// See [`InspectCache::due_repair`].
    pub(super) fn due_repair(&self, now: Millis) -> Option<SettledSchema> {
        self.0.lock().cache.due_repair(now)
    }

    /// See [`InspectCache::has_captures`].
    pub(super) fn has_captures(&self) -> bool {
        self.0.lock().cache.has_captures()
    }

    /// See [`InspectCache::needs_stream_check`].
    pub(super) fn needs_stream_check(&self, stream: &ConnectedStream, now: Millis) -> bool {
        self.0.lock().cache.needs_stream_check(stream, now)
    }

    /// See [`InspectCache::can_be_checked`].
    pub(super) fn can_be_checked(&self) -> bool {
        self.0.lock().cache.can_be_checked()
    }

    /// See [`InspectCache::has_erasures`].
    pub(super) fn has_erasures(&self) -> bool {
        self.0.lock().cache.has_erasures()
    }

    pub(super) fn forget_failure(&self) {
        self.0.lock().failure = None;
    }
}

/// One inspection that the scheduler has asked for.
pub(super) struct Inspector {
    pub(super) name: TenantName,
    pub(super) with_stats: WithStats,
    pub(super) settings: Arc<TenantSettings>,
    pub(super) memory: InspectionMemory,
    pub(super) handover: Handover,
    pub(super) now: Millis,
}

impl Inspector {
    /// Inspects a closed file. This blocks.
    pub(super) fn inspect_closed(self) -> RunnerMsg {
        let Self { name, with_stats, settings, memory, handover, now } = self;
        let mut held = handover.blocking_take();
        // The scheduler is suspended a moment after the request.
        if let Err(maintenance) = lock::check_directory(settings.pattern.root()) {
            return RunnerMsg::Inspected(name, Box::new(Inspection::Unavailable(chain(&maintenance)).into()));
        }
        let path = settings.pattern.path(&name);
        // The lock is not held during the inspection, so that the runner never waits for it.
        let Remembered { mut cache, failure, mut uninitialized_since } = std::mem::take(&mut *memory.0.lock());
        let failure = failure.filter(|(_, stamp)| stamp.is_some() && *stamp == FileStamp::read(&path));
        let inspect = || {
            let mut inspect =
                || inspect::inspect_and_hold(&path, &name, &settings.inspect, &mut cache, with_stats, now, &mut held);
            let findings = inspect();
            let since = uninitialized_since.take().unwrap_or(now);
            if findings.inspection != Inspection::Uninitialized {
                return findings;
            }
            uninitialized_since = Some(since);
            match setup::initialize(&path, &settings.inspect.declarations, since, now) {
                Ok(Setup::NotDeclared) => {
                    uninitialized_since = None;
                    findings
                }
                Ok(Setup::TooEarly) => {
                    Inspection::Unavailable("the application is still writing the new file".into()).into()
                }
                Ok(Setup::Initialized) => {
                    tracing::info!(tenant = &*name, "initialized a new file for its declared captures");
                    inspect()
                }
                Err(error) => Inspection::Unavailable(format!("cannot initialize the file: {}", chain(&error))).into(),
            }
        };
        let mut findings = catch_unwind(AssertUnwindSafe(inspect))
            .unwrap_or_else(|panic| Inspection::Unusable(chain(&StoreError::panicked(&*panic))).into());
        if let (Some((reason, _)), Inspection::Ready(_)) = (&failure, &findings.inspection) {
            findings.inspection = Inspection::Unusable(reason.clone());
        } else if let Some(file) = held {
            handover.put(file);
        }
        *memory.0.lock() = Remembered { cache, failure, uninitialized_since };
        RunnerMsg::Inspected(name, Box::new(findings))
    }

    /// Inspects an open file. Statistics can be slow, so they are not read on the relay's connection.
    pub(super) async fn inspect_open(self, store: &Store) -> Result<Findings, StoreError> {
        let Self { name, with_stats, settings, memory, now, .. } = self;
        let inspect = move |conn: &Connection| {
            let path = settings.pattern.path(&name);
            let mut cache = std::mem::take(&mut memory.0.lock().cache);
            let findings = inspect::inspect_open(conn, &path, &name, &settings.inspect, &mut cache, with_stats, now);
            memory.0.lock().cache = cache;
            Ok(findings)
        };
        if with_stats == WithStats::Never {
            store.read(inspect).await
        } else {
            store.read_for_monitoring(inspect).await
        }
    }
}
