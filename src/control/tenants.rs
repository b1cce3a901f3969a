//! Opens tenants' files for requests, and answers the others from the [`TenantTable`].

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::control::ingest::Ingest;
use crate::control::{DatabaseServices, Services};
use crate::database::current_store::CurrentStore;
use crate::database::writer::Writer;
use crate::ports::Clock;
use crate::status::snapshot::Snapshot;
use crate::status::tenants::TenantTable;
use crate::telemetry::shared_status::{LiveStatus, SharedDatabaseStatus};
use outboxd_store::sqlite::error::StoreError;
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::TenantName;

/// Opens a tenant's file. Fails with [`StoreError::NotFound`] for an unknown name, and with [`StoreError::Refused`] if
/// the file cannot be used.
pub(crate) type OpenTenant =
    Arc<dyn Fn(TenantName) -> BoxFuture<'static, Result<TenantHandle, StoreError>> + Send + Sync>;

/// The part of [`Services`] that exists only if the database path is a pattern. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TenantServices {
    pub pattern: TenantPattern,
    pub table: TenantTable,
    pub open: OpenTenant,
}

/// An open file of a tenant.
pub(crate) struct TenantHandle {
    pub database: DatabaseServices,
    /// Keeps the file open.
    pub _guard: Box<dyn Send + Sync>,
}

impl TenantServices {
    /// Returns the services that represent all files together. They have no store and no writer, and their statistics
    /// are totals. From now on, `status` also includes the state of the tenants.
    pub(crate) fn totals(&self, status: SharedDatabaseStatus, clock: Arc<dyn Clock>) -> DatabaseServices {
        let stats = self.table.stats_reader(clock.clone(), &self.pattern);
        let table = self.table.clone();
        status.include_tenants(move |live| table.add_live_totals(live, clock.now()));
        DatabaseServices {
            status,
            stats,
            read_check: Arc::new(|| Box::pin(std::future::ready(Ok(())))),
            writer: Writer::default(),
            ingest: Ingest::new(CurrentStore::default(), Writer::default()),
            rates: Default::default(),
            history: Default::default(),
            inboxes: watch::channel(Default::default()).1,
        }
    }
}

impl Services {
    /// Returns services that work on one tenant's file, for as long as `handle` lives.
    pub(crate) fn for_tenant(&self, handle: &TenantHandle) -> Self {
        Self { database: handle.database.clone(), tenants: None, ..self.clone() }
    }

    /// Returns the tenants.
    ///
    /// # Errors
    /// Returns [`StoreError::NotFound`] if the daemon serves a single database.
    pub(crate) fn require_tenants(&self) -> Result<&TenantServices, StoreError> {
        let why = "this daemon serves a single database, because its database.path does not contain {tenant}";
        self.tenants.as_ref().ok_or_else(|| StoreError::NotFound(why.into()))
    }

    /// Builds a view of one tenant, as of the last time that its file was read.
    ///
    /// # Errors
    /// Returns [`StoreError::NotFound`] if there is no such tenant.
    pub(crate) fn view_of_tenant<T>(&self, name: &str, view: fn(&Snapshot<'_>) -> T) -> Result<T, StoreError> {
        let TenantServices { pattern, table, .. } = self.require_tenants()?;
        let daemon = LiveStatus { process: self.process_status.snapshot(), database: self.database.status.snapshot() };
        table.view_of_tenant(name, pattern, daemon, self.clock.now(), view).ok_or_else(|| unknown_tenant(name, pattern))
    }
}

/// Returns the error for a name that is not in the table.
pub(crate) fn unknown_tenant(name: &str, pattern: &TenantPattern) -> StoreError {
    let name: String = name.chars().take(255).collect();
    StoreError::NotFound(format!("there is no tenant {name:?}: no file with that name matches {pattern}"))
}
