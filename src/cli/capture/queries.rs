//! Checks the declared queries against the application's file, for `config check` and `dev`.

use crate::config::Config;
use outboxd_capture::external::admin::query_check::{self, QueryCheck};
use outboxd_setup::direct;
use outboxd_store::sqlite::error::StoreError;

/// Plans the queries as the daemon would. No file is opened unless a query is declared.
pub(in crate::cli) fn check(config: &Config) -> Result<QueryCheck, StoreError> {
    let Some(application) = &config.capture.database else { return Ok(QueryCheck::default()) };
    if config.capture.query.is_empty() {
        return Ok(QueryCheck::default());
    }
    // Without the outbox, each query is judged as a new one.
    let outbox = direct::open(&config.database.path).ok();
    query_check::check(application, outbox.as_ref(), &config.capture.declarations())
}
