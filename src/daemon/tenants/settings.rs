//! The settings that all tenants share, derived from the configuration at startup and on every reload.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::config::Config;
use crate::limits;
use outboxd_tenants::inspect::InspectSettings;
use outboxd_tenants::pattern::TenantPattern;

/// The longest wait of one statement for a lock. The writer retries indefinitely, and can be stopped only in between.
const MAX_BUSY_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct TenantSettings {
    pub(super) config: Config,
    pub(super) pattern: TenantPattern,
    pub(super) inspect: InspectSettings,
}

impl TenantSettings {
    pub(super) fn new(config: &Config, pattern: TenantPattern) -> Arc<Self> {
        Arc::new(Self { config: config.clone(), pattern, inspect: config.into() })
    }

    /// Returns the configuration with which a tenant's file is opened.
    pub(super) fn config_of(&self, name: &str) -> Config {
        let mut config = self.config.for_tenant_in(&self.pattern, name);
        config.database.busy_timeout = config.database.busy_timeout.min(MAX_BUSY_TIMEOUT);
        // Opening a second connection would take longer than waiting for the first.
        config.database.readers = 1;
        config
    }
}

/// Returns how many files may be open at a time. Raises the limit on descriptors if it is too low for `max_active`.
pub(super) fn max_open(max_active: usize) -> usize {
    let needed = (limits::PROCESS_DESCRIPTORS + max_active * limits::TENANT_DESCRIPTORS) as u64;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current.is_some_and(|current| current < needed) {
        // If this fails, the limit is unchanged and is reported below.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(needed.min(maximum.unwrap_or(needed))), maximum });
    }
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(needed).min(needed) as usize;
    let possible = (limit.saturating_sub(limits::PROCESS_DESCRIPTORS) / limits::TENANT_DESCRIPTORS).max(1);
    if possible < max_active {
        tracing::warn!(
            limit,
            needed,
            "the limit on open files allows only {possible} of the {max_active} active tenants in tenants.max_active; \
             raise it with LimitNOFILE= or `ulimit -n`"
        );
    }
    possible
}
