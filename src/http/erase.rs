//! `POST /v1/erase`, which does the same as the command.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use rusqlite::Connection;
use serde::Deserialize;

use crate::control::erase::{self, EraseFrontEnd, EraseOrder, Erasure, Publishing};
use crate::control::ingest::{IngestError, WhenBusy};
use crate::http::AppState;
use crate::http::body::{self, MediaType};
use crate::http::events::ingest_problem;
use crate::http::operate::{self, AuditActor, HttpFrontEnd, unprocessable};
use crate::http::problem::Problem;
use crate::http::response::{Json, JsonResult};
use outboxd_event::AggregateName;
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::wal::TruncateResult;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EraseBody {
    aggregates: Vec<AggregateName>,
    reason: String,
    #[serde(default)]
    force: bool,
    #[serde(default)]
    dry_run: bool,
    #[serde(default)]
    related: bool,
}

pub(super) async fn post(
    State(app): State<AppState>,
    Extension(actor): Extension<AuditActor>,
    headers: HeaderMap,
    body: Body,
) -> JsonResult<Erasure> {
    if let Err(problem) = MediaType::from_headers(&headers, &[MediaType::Json]) {
        return Err(body::linger(body.into_data_stream(), problem).await);
    }
    let ingest = &app.services.database.ingest;
    let order = {
        let (bytes, _reservation) = body::read(ingest, body, operate::MAX_BODY_BYTES).await?;
        let EraseBody { aggregates, reason, force, dry_run, related } = operate::parse_json(&bytes)?;
        EraseOrder::new(aggregates, reason, force, dry_run).map_err(unprocessable)?.with_related(related)
    };
    let publishing = ingest.subject_rule().zip(app.services.streams.clone());
    let publishing = publishing.map(|(subjects, streams)| Publishing { subjects, streams });
    let mut front = HttpFrontEnd { services: app.services.clone(), actor, when_busy: WhenBusy::Wait };
    let erasure =
        erase::erase(&mut front, &order, publishing.as_ref()).await.map_err(|error| ingest_problem(&app, &error))?;
    if erasure.is_refused() && !erasure.dry_run {
        let detail = format!(
            "{}. Try again once these are delivered, or set force to erase them without delivering them",
            erasure.refusal()
        );
        return Err(Problem::new(StatusCode::CONFLICT, detail));
    }
    if !erasure.dry_run {
        app.services.forget_responses();
    }
    Ok(Json::new(erasure))
}

impl EraseFrontEnd for HttpFrontEnd {
    async fn read<T: Send + 'static>(
        &mut self,
        job: impl FnOnce(&Connection) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, IngestError> {
        Ok(self.services.database.ingest.store()?.read_for_operator(job).await?)
    }

    async fn truncate_wal(&mut self) -> Result<TruncateResult, IngestError> {
        Ok(self.services.database.ingest.store()?.truncate_wal().await?)
    }
}
