//! The lines of `status` about the tables of a copy.

use super::join;
use crate::telemetry::humanize::count;
use outboxd_copy::handler::status::{CopiedTableStatus, CopyStatus, ResyncStatus};

/// The most tables that get a line of their own.
const TABLES_SHOWN: usize = 8;

pub(super) fn lines(copy: &CopyStatus) -> Vec<String> {
    let mut tables = Vec::from_iter(copy.tables.iter());
    // The others are summarized, so those that have been equal most recently come last.
    tables.sort_by_key(|table| {
        (table.divergence.is_none(), table.resync.is_none(), !table.is_shared, &table.confirmed_at)
    });
    let (shown, others) = tables.split_at(tables.len().min(TABLES_SHOWN));
    let mut lines = Vec::from_iter(shown.iter().map(|table| describe(table)));
    if !others.is_empty() {
        lines.push(format!("{}; --json lists them", count(others.len() as u64, "more table")));
    }
    lines
}

fn describe(table: &CopiedTableStatus) -> String {
    let confirmed = match &table.confirmed_at {
        Some(at) => format!("last confirmed equal at {at}"),
        None if table.displaced > 0 => format!("{} waiting for a unique value", count(table.displaced, "row")),
        None => "not yet confirmed by a resync".into(),
    };
    let resync = table.resync.map(|ResyncStatus { arrived, expected }| match expected {
        Some(expected) => format!("resync: {arrived} of {} arrived", count(expected, "row")),
        None => format!("resync: {} arrived", count(arrived, "row")),
    });
    let sources = if table.sources > 1 { count(table.sources, "source") } else { String::new() };
    let state = if table.divergence.is_some() { "may differ" } else { "" };
    let shared = if table.is_shared {
        "has several writers, so it can stay different from the source, and a resync does not remove its extra rows"
    } else {
        ""
    };
    format!("{}: {}", table.table, join(&[state, &confirmed, &sources, &resync.unwrap_or_default(), shared]))
}
