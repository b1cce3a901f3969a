//! Checks the declared queries against the application's file, for `config check` and `dev`.

use crate::config::Config;
use outboxd_core::capture::external::admin::query_check::{self, Refusal};
use outboxd_core::maintenance::direct;
use outboxd_core::sqlite::error::StoreError;

/// Returns the queries that the daemon would refuse. No file is opened unless a query is declared.
pub(in crate::cli) fn refusals(config: &Config) -> Result<Vec<Refusal>, StoreError> {
    let Some(application) = &config.capture.database else { return Ok(Vec::new()) };
    if config.capture.query.is_empty() {
        return Ok(Vec::new());
    }
    // Without the outbox, each query is judged as a new one.
    let outbox = direct::open(&config.database.path).ok();
    query_check::refusals(application, outbox.as_ref(), &config.capture.declarations())
}
