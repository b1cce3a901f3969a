//! `GET /v1/captures`: the captured tables, with the commands that resolve whatever needs attention.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::control::status::{CaptureStatus, WithheldColumns};
use crate::http::events::ingest_problem;
use crate::http::{AppState, RouteResult, json_response};
use outboxd_core::capture::backfill::BackfillKind;
use outboxd_core::capture::backfill::position::BackfillPosition;
use outboxd_core::capture::overview::{self, CaptureOverview};
use outboxd_core::maintenance::statistics::CaptureStats;
use outboxd_core::suggest;

/// The time limit for counting the rows of tables with an unfinished backfill.
const COUNT_TIMEOUT: Duration = Duration::from_millis(250);

pub(super) async fn list(State(app): State<AppState>) -> RouteResult {
    let _permit = app.search_permit.acquire().await;
    let read = |conn: &_| Ok((overview::list(conn, COUNT_TIMEOUT)?, CaptureStats::read(conn)?));
    let (captures, stats) =
        app.services.database.ingest.read_for_monitoring(read).await.map_err(|error| ingest_problem(&app, &error))?;
    let withheld = CaptureStatus::new(&stats).withheld;
    let rows = captures.iter().map(|capture| to_json(capture, &withheld)).collect();
    Ok(json_response(StatusCode::OK, &Value::Array(rows)))
}

fn to_json(capture: &CaptureOverview, withheld: &[WithheldColumns]) -> Value {
    let table = &capture.table;
    let withheld = withheld.iter().find(|withheld| withheld.table == capture.table);
    let is_refreshable = capture.drift.as_ref().is_some_and(|drift| drift.is_refreshable);
    // Each kind of backfill has its own cursor, so only the same kind resumes.
    let backfill = match capture.backfill {
        BackfillPosition::Unfinished { kind: BackfillKind::Updated, .. } => {
            suggest!(CaptureBackfill, "--as", "updated", table)
        }
        _ => suggest!(CaptureBackfill, table),
    };
    let mut row = json!(capture);
    row["commands"] = json!({
        "refresh": is_refreshable.then(|| suggest!(CaptureRefresh, table).to_string()),
        "include": withheld.map(|withheld| &withheld.include_command),
        "exclude": withheld.map(|withheld| &withheld.exclude_command),
        "backfill": backfill.to_string(),
    });
    row
}
