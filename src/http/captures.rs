//! `GET /v1/captures`: the captured tables, with the commands that resolve whatever needs attention.

use std::time::Duration;

use axum::extract::State;
use schemars::JsonSchema;
use serde::Serialize;

use crate::http::AppState;
use crate::http::queries::read;
use crate::http::response::JsonResult;
use crate::status::document::{CaptureStatus, WithheldColumns};
use outboxd_admin::reports::statistics::CaptureStats;
use outboxd_capture::backfill::{BackfillKind, BackfillPosition};
use outboxd_capture::overview::CaptureOverview;
use outboxd_capture::overviews;
use outboxd_store::suggest;

/// The time limit for counting the rows of tables with an unfinished backfill.
const COUNT_TIMEOUT: Duration = Duration::from_millis(250);

/// A captured table.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct Capture {
    #[serde(flatten)]
    overview: CaptureOverview,
    commands: CaptureCommands,
}

/// Command lines, quoted for a POSIX shell.
#[derive(Debug, Serialize, JsonSchema)]
struct CaptureCommands {
    /// Fixes the drift. Null if there is none, or if `drift.detail` names another remedy.
    refresh: Option<String>,
    /// Publishes the withheld columns. Null for a declared capture.
    include: Option<String>,
    /// Excludes the withheld columns. Null for a declared capture.
    exclude: Option<String>,
    /// Starts or resumes the backfill.
    backfill: String,
}

pub(super) async fn list(State(app): State<AppState>) -> JsonResult<Vec<Capture>> {
    let _permit = app.search_permit.acquire().await;
    let found = read(&app, |conn| Ok((overviews(conn, COUNT_TIMEOUT)?, CaptureStats::read(conn)?))).await?;
    Ok(found.map(|(captures, stats)| {
        let withheld = CaptureStatus::new(&stats, None).withheld;
        captures.into_iter().map(|overview| Capture { commands: commands(&overview, &withheld), overview }).collect()
    }))
}

fn commands(capture: &CaptureOverview, withheld: &[WithheldColumns]) -> CaptureCommands {
    let table = &capture.table;
    let withheld = withheld.iter().find(|withheld| withheld.table == capture.table && withheld.settings.is_none());
    let is_refreshable = capture.drift.as_ref().is_some_and(|drift| drift.is_refreshable);
    // Each kind of backfill has its own cursor, so only the same kind resumes.
    let backfill = match capture.backfill {
        BackfillPosition::Unfinished { kind: BackfillKind::Updated, .. } => {
            suggest!(CaptureBackfill, "--as", "updated", table)
        }
        _ => suggest!(CaptureBackfill, table),
    };
    CaptureCommands {
        refresh: is_refreshable.then(|| suggest!(CaptureRefresh, table).to_string()),
        include: withheld.map(|withheld| withheld.include_command.clone()),
        exclude: withheld.map(|withheld| withheld.exclude_command.clone()),
        backfill: backfill.to_string(),
    }
}
