//! Checks the declared queries as the daemon would, without changing either file.

use std::path::{Path, PathBuf};

use rusqlite::Connection;

use crate::common::cursor;
use crate::common::declared::Declarations;
use crate::common::warnings::ColumnWarning;
use crate::external::application;
use crate::external::log::install::Schema;
use crate::external::plan::{Circumstances, Plan};
use crate::external::query::record::QueryRecord;
use crate::external::query::{STEP, cost, text};
use crate::external::store::{self, CapturedFile, State};
use outboxd_store::schema::ddl;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::guest::Locking;

/// Runs the checks of a query that need no database.
///
/// # Errors
/// The text is not one SELECT, or its result can change although no row does.
pub fn check_text(sql: &str) -> Result<(), String> {
    text::instability(text::single_select(sql)?).map_or(Ok(()), Err)
}

/// A query that cannot be captured.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("query {aggregate_type}: {reason}")]
pub struct Refusal {
    pub aggregate_type: String,
    /// Why, and what to do.
    pub reason: String,
    /// The daemon's last plan did not have this declaration.
    pub is_new: bool,
}

/// A query that can be captured, but is expensive.
#[derive(Clone, Debug, thiserror::Error)]
#[error("query {aggregate_type}: {warning}")]
pub struct CostWarning {
    pub aggregate_type: String,
    warning: ColumnWarning,
}

/// What the daemon would do with the declared queries.
#[derive(Debug, Default)]
pub struct QueryCheck {
    pub refusals: Vec<Refusal>,
    accepted: Vec<QueryRecord>,
    application: PathBuf,
}

impl QueryCheck {
    /// Computes a sample of the documents of each accepted query.
    ///
    /// # Errors
    /// The application's file cannot be read.
    pub fn measure(&self) -> Result<Vec<CostWarning>> {
        let mut all = Vec::new();
        for query in &self.accepted {
            let found =
                application::read(&self.application, Locking::Never, |snapshot| Ok(cost::warnings(snapshot, query)))?;
            for warning in found {
                all.push(CostWarning { aggregate_type: query.declared.aggregate_type.clone(), warning });
            }
        }
        Ok(all)
    }
}

/// Plans the declared queries. `outbox` is outboxd's file, if it exists.
///
/// # Errors
/// One of the files cannot be read.
pub fn check(application: &Path, outbox: Option<&Connection>, declarations: &Declarations) -> Result<QueryCheck> {
    let empty = empty_outbox(application)?;
    let own = match outbox {
        Some(outbox) if CapturedFile::read(outbox)?.is_some() => outbox,
        _ => &empty,
    };
    let Some(state) = State::read(own, None)? else { return Ok(QueryCheck::default()) };
    let circumstances = Circumstances {
        declarations,
        position: state.cursor.position.unwrap_or_default(),
        has_gap: false,
        is_takeover: false,
        is_late: false,
        is_stable: &|_, _| true,
        is_permanent: &|_| true,
        is_schema_quiet: true,
    };
    let plan = application::read(application, Locking::Never, |snapshot| {
        cursor::substitute_collations(snapshot).step(STEP)?;
        Plan::new(snapshot, own, &Schema::read(snapshot)?, &state, &circumstances)
    })?;
    let mut refusals = Vec::new();
    for query in &declarations.queries {
        let Some(reason) = plan.skip_reason(&query.label()) else { continue };
        let is_new = !state.file.declarations.queries.contains(query);
        refusals.push(Refusal { aggregate_type: query.aggregate_type.clone(), reason: reason.into(), is_new });
    }
    Ok(QueryCheck { refusals, accepted: plan.queries().cloned().collect(), application: application.into() })
}

/// Returns an outbox in memory that is about to capture from `application`.
fn empty_outbox(application: &Path) -> Result<Connection> {
    let mut conn = Connection::open_in_memory().step(STEP)?;
    let tx = conn.transaction().step(STEP)?;
    for table in ddl::TABLES {
        tx.execute_batch(table.sql).step(STEP)?;
    }
    store::create_tables(&tx)?;
    CapturedFile { path: application.into(), ..CapturedFile::default() }.write(&tx)?;
    tx.commit().step(STEP)?;
    Ok(conn)
}
