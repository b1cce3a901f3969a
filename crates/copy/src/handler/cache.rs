//! A bounded cache of write plans, which is valid for one version of the schema.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::Connection;

use super::change::Row;
use super::plan::WritePlan;
use outboxd_event::limits;
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::schema;

/// The plans of one handler.
#[derive(Debug, Default)]
pub(super) struct PlanCache {
    source_column: Option<String>,
    state: Mutex<CachedPlans>,
}

#[derive(Debug, Default)]
struct CachedPlans {
    schema_cookie: i64,
    /// The plan for each shape, or why its events wait. Thousands of them may be retried every few seconds.
    plans: HashMap<Vec<u8>, Result<Arc<WritePlan>, String>, foldhash::fast::RandomState>,
}

impl PlanCache {
    pub(super) fn new(source_column: Option<String>) -> Self {
        Self { source_column, state: Mutex::default() }
    }

    /// Returns the plan for a row, given the current schema.
    pub(super) fn get(&self, conn: &Connection, row: &Row<'_>) -> Result<Arc<WritePlan>, HandlerError> {
        let shape = shape(row);
        let schema_cookie = schema::cookie(conn)?;
        let mut state = self.state.lock();
        if state.schema_cookie != schema_cookie || state.plans.len() >= limits::TABLE_PLANS {
            *state = CachedPlans { schema_cookie, ..CachedPlans::default() };
        }
        if let Some(plan) = state.plans.get(&shape) {
            return plan.clone().map_err(HandlerError::Blocked);
        }
        let plan = match WritePlan::new(conn, row, self.source_column.as_deref()) {
            Ok(plan) => Ok(Arc::new(plan)),
            Err(HandlerError::Blocked(reason)) => Err(reason),
            Err(other) => return Err(other),
        };
        if shape.len() <= limits::TABLE_PLAN_NAME_BYTES {
            state.plans.insert(shape, plan.clone());
        }
        plan.map_err(HandlerError::Blocked)
    }
}

/// Joins all names of a row, with separators that do not occur in UTF-8.
fn shape(row: &Row<'_>) -> Vec<u8> {
    let mut shape = Vec::with_capacity(256);
    let mut push = |separator: u8, name: &str| {
        shape.push(separator);
        shape.extend_from_slice(name.as_bytes());
    };
    for name in [&*row.table].into_iter().chain(row.fallback) {
        push(0xfd, name);
    }
    for name in &row.key {
        push(0xfe, name);
    }
    for (name, _) in &row.columns {
        push(0xff, name);
    }
    shape
}
