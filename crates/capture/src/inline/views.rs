//! Describes the inline captures for the dashboard and for copies. Reads only.

use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::backfill::{missed, position};
use super::drift::{Drift, Initiator};
use super::record::{not_captured, recorded};
use super::{capture_of, sidecar};
use crate::common::fault::CaptureFault;
use crate::common::overview::{self, CaptureDrift, CaptureOverview};
use crate::common::published::{PublishedTable, PublishedTables};
use crate::common::spec::CaptureSpec;
use crate::common::table::split_rejection;
use outboxd_store::sqlite::error::Result;

pub(crate) fn overview(conn: &Connection, time_limit: Duration) -> Result<Vec<CaptureOverview>> {
    let started = Instant::now();
    let missed = missed::list(conn)?;
    let describe = |(table, recorded): (String, CaptureSpec)| -> Result<CaptureOverview> {
        let backfill = position::read(conn, &table, &recorded, time_limit.saturating_sub(started.elapsed()))?;
        let refreshed = Drift::detect(conn, table.clone(), recorded.clone(), Initiator::Operator)?;
        let drift = refreshed
            .fault(conn)?
            .map(|fault| CaptureDrift { detail: fault.to_string(), is_refreshable: fault.is_refreshable() });
        // The columns are shown as they are published without an operator's refresh.
        let Drift { spec, .. } = Drift::detect(conn, table.clone(), recorded, Initiator::Daemon)?;
        Ok(CaptureOverview {
            query: None,
            columns: overview::columns(&table, &spec),
            missed: missed.iter().any(|missed| missed.table == table),
            aggregate_type: spec.aggregate_type,
            image: spec.image,
            table,
            drift,
            backfill,
        })
    };
    let recorded = recorded(conn)?;
    let mut all = Vec::new();
    for lost in sidecar::lost(conn, &recorded)? {
        let detail = CaptureFault::Lost { table: lost.0.clone() }.to_string();
        all.push(CaptureOverview { drift: Some(CaptureDrift { detail, is_refreshable: false }), ..describe(lost)? });
    }
    for record in recorded {
        all.push(describe(record)?);
    }
    all.sort_by(|a, b| a.table.cmp(&b.table));
    Ok(all)
}

pub(crate) fn published(conn: &Connection, tables: &[String]) -> Result<PublishedTables> {
    let mut published = Vec::<PublishedTable>::new();
    let mut skipped = Vec::new();
    for table in tables {
        let Drift { name, recorded, .. } = capture_of(conn, table, false)?.ok_or_else(|| not_captured(conn, table))?;
        let table = describe(conn, &Drift::detect(conn, name, recorded, Initiator::Daemon)?)?;
        if published.iter().all(|other| other.name != table.name) {
            published.push(table);
        }
    }
    if tables.is_empty() {
        for (name, recorded) in recorded(conn)? {
            let drift = Drift::detect(conn, name, recorded, Initiator::Daemon)?;
            match split_rejection(describe(conn, &drift))? {
                Ok(table) => published.push(table),
                Err(reason) => skipped.push(format!("{}: skipped; {reason}", drift.name)),
            }
        }
    }
    Ok(PublishedTables { tables: published, skipped })
}

fn describe(conn: &Connection, drift: &Drift) -> Result<PublishedTable> {
    let (spec, plan) = drift.plan(conn)?;
    Ok(PublishedTable::new(spec, plan))
}
