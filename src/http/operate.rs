//! `POST /v1/operate`, which runs operator commands for the dashboard.
//!
//! A request runs in one transaction together with its audit row. Retrying inbound messages and removing a webhook
//! can take several.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::control::Services;
use crate::control::ingest::{IngestError, WhenBusy};
use crate::control::operate::series::{self, FrontEnd};
use crate::control::operate::{self, OutcomeKind, Paused, Resumed, RowOutcome, WebhookRemoved};
use crate::control::protocol::{Fault, Request, WebhookAction};
use crate::http::AppState;
use crate::http::body::{self, MediaType};
use crate::http::events::ingest_problem;
use crate::http::problem::{Problem, bad_request};
use crate::http::response::{Json, JsonResult};
use crate::limits;
use outboxd_event::Millis;
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_relay::webhook::removal::{self, RemovalStep};

/// The caller's name for the audit log. The authorization middleware adds it to the request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct AuditActor(pub(super) String);

/// The maximum size of a request, enough for the longest allowed list of IDs.
pub(super) const MAX_BODY_BYTES: usize = 1_024 * 1_024;

/// The commands available over HTTP. A pause without `minutes` lasts until `resume`. `webhook` narrows a
/// command to that webhook.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(tag = "verb", rename_all = "snake_case", deny_unknown_fields)]
enum OperateCommand {
    EventsRetry { ids: Vec<String>, webhook: Option<String> },
    EventsDiscard { ids: Vec<String>, reason: String, webhook: Option<String>, even_if_undelivered: Option<bool> },
    EventsReplay { ids: Vec<String>, webhook: Option<String> },
    InboxRetry { ids: Vec<i64> },
    InboxDiscard { ids: Vec<i64>, reason: String },
    WaitingRetry { ids: Vec<WaitingId> },
    WaitingDiscard { ids: Vec<WaitingId>, reason: String },
    Pause { minutes: Option<u32>, webhook: Option<String> },
    Resume { webhook: Option<String> },
    WebhookRemove { webhook: String },
}

impl OperateCommand {
    fn parse(bytes: &[u8]) -> Result<Request, Problem> {
        parse_json::<Self>(bytes)?.into_request()
    }

    fn into_request(self) -> Result<Request, Problem> {
        Ok(match self {
            Self::EventsRetry { ids, webhook } => {
                Request::EventsRetry { ids: validate_ids(ids)?, dry_run: false }.narrowed(webhook.as_deref())
            }
            Self::EventsDiscard { ids, reason, webhook, even_if_undelivered } => Request::EventsDiscard {
                ids: validate_ids(ids)?,
                reason: validate_reason(reason)?,
                even_if_stored: false,
                even_if_undelivered: even_if_undelivered.unwrap_or(false),
                is_backlog: false,
                dry_run: false,
            }
            .narrowed(webhook.as_deref()),
            // Use new message IDs, because the stream would drop the old ones within its duplicate window.
            Self::EventsReplay { ids, webhook } => {
                Request::EventsReplay { ids: validate_ids(ids)?, new_id: true, window_ms: 0, dry_run: false }
                    .narrowed(webhook.as_deref())
            }
            Self::InboxRetry { ids } => Request::InboxRetry { ids: validate_ids(ids)? },
            Self::InboxDiscard { ids, reason } => {
                Request::InboxDiscard { ids: validate_ids(ids)?, reason: validate_reason(reason)? }
            }
            Self::WaitingRetry { ids } => Request::WaitingRetry { ids: validate_ids(ids)? },
            Self::WaitingDiscard { ids, reason } => {
                Request::WaitingDiscard { ids: validate_ids(ids)?, reason: validate_reason(reason)? }
            }
            Self::Pause { minutes: Some(0), .. } => return Err(unprocessable("minutes must be at least 1".into())),
            Self::Pause { minutes, webhook } => {
                Request::Pause { for_ms: minutes.map(|m| u64::from(m) * 60_000) }.narrowed(webhook.as_deref())
            }
            Self::Resume { webhook } => Request::Resume.narrowed(webhook.as_deref()),
            Self::WebhookRemove { webhook } => WebhookAction::Remove(RemovalStep::default()).at(&webhook),
        })
    }
}

/// Parses a body. Invalid JSON is a bad request, and JSON of another shape is unprocessable.
pub(super) fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Problem> {
    let document: Value =
        serde_json::from_str(body::json_text(bytes)?).map_err(|error| bad_request(format!("invalid JSON: {error}")))?;
    serde_json::from_value(document).map_err(|error| unprocessable(error.to_string()))
}

fn validate_ids<T>(ids: Vec<T>) -> Result<Vec<T>, Problem> {
    if ids.is_empty() || ids.len() > limits::EVENT_ARRAY {
        return Err(unprocessable(format!(
            "ids must have between 1 and {} entries, not {}",
            limits::EVENT_ARRAY,
            ids.len()
        )));
    }
    Ok(ids)
}

fn validate_reason(reason: String) -> Result<String, Problem> {
    if reason.trim().is_empty() {
        return Err(unprocessable("a discard needs a reason for the audit log".into()));
    }
    Ok(reason)
}

pub(super) fn unprocessable(detail: String) -> Problem {
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail)
}

/// The result, per item if the request has `ids`.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub(super) enum OperateResponse {
    Items(Vec<RowOutcome>),
    Paused(Paused),
    Resumed(Resumed),
    Removed(WebhookRemoved),
}

pub(super) async fn post(
    State(app): State<AppState>,
    Extension(actor): Extension<AuditActor>,
    headers: HeaderMap,
    body: Body,
) -> JsonResult<OperateResponse> {
    if let Err(problem) = MediaType::from_headers(&headers, &[MediaType::Json]) {
        return Err(body::linger(body.into_data_stream(), problem).await);
    }
    let (bytes, reservation) = body::read(&app.services.database.ingest, body, MAX_BODY_BYTES).await?;
    let request = OperateCommand::parse(&bytes)?;
    // A long series must not hold memory that ingest needs, and waits for its turn instead of failing halfway.
    let is_long =
        matches!(request, Request::WaitingRetry { .. } | Request::Webhook { action: WebhookAction::Remove(_), .. });
    let (_reservation, when_busy) = if is_long {
        drop((bytes, reservation));
        (None, WhenBusy::Wait)
    } else {
        (Some(reservation), WhenBusy::Reject)
    };
    let mut front = HttpFrontEnd { services: app.services.clone(), actor, when_busy };
    execute(&mut front, &request).await.map(Json::new).map_err(|error| ingest_problem(&app, &error))
}

async fn execute(front: &mut HttpFrontEnd, request: &Request) -> Result<OperateResponse, IngestError> {
    Ok(match request {
        Request::Webhook { name, action: WebhookAction::Remove(_) } => {
            OperateResponse::Removed(remove_webhook(front, name).await?)
        }
        Request::Pause { .. } | Request::Webhook { action: WebhookAction::Pause { .. }, .. } => {
            OperateResponse::Paused(front.run_one(request).await?)
        }
        Request::Resume | Request::Webhook { action: WebhookAction::Resume {}, .. } => {
            OperateResponse::Resumed(front.run_one(request).await?)
        }
        Request::WaitingRetry { ids } => OperateResponse::Items(series::retry_and_collect(front, ids.clone()).await?),
        Request::InboxRetry { ids } => OperateResponse::Items(series::retry_and_collect(front, ids.clone()).await?),
        _ => OperateResponse::Items(front.run_one(request).await?),
    })
}

async fn remove_webhook(front: &mut HttpFrontEnd, name: &str) -> Result<WebhookRemoved, IngestError> {
    let webhook = name.to_owned();
    let count = move |conn: &_| {
        removal::find_removable(conn, &webhook, false)?;
        removal::count_unfinished(conn, &webhook)
    };
    let unfinished = front.services.database.ingest.read_for_monitoring(count).await?;
    series::remove_webhook(front, name, RemovalStep { given_up: Some(unfinished), ..RemovalStep::default() }).await?;
    Ok(WebhookRemoved::new(name, unfinished, true))
}

/// Runs transactions within the limits on HTTP requests.
pub(super) struct HttpFrontEnd {
    pub(super) services: Services,
    pub(super) actor: AuditActor,
    pub(super) when_busy: WhenBusy,
}

impl FrontEnd for HttpFrontEnd {
    type Error = IngestError;

    async fn run_one<T: OutcomeKind>(&mut self, request: &Request) -> Result<T, IngestError> {
        let job = self.services.job(request, &self.actor.0, Millis::MAX);
        let mut outcome =
            match self.services.database.ingest.write(operate::job_kind(request), None, self.when_busy, job).await {
                Err(IngestError::Store(error)) => operate::after_rollback(request, error)?,
                written => written?,
            };
        self.services.finish_request(request, &mut outcome).await;
        Ok(T::from_outcome(outcome)?)
    }

    fn fault(error: &IngestError) -> Fault {
        match error {
            IngestError::Store(error) => operate::to_fault(error),
            unavailable => Fault::unavailable(unavailable.to_string(), "try again"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_requires_exactly_its_arguments() {
        let read = |text: &str| OperateCommand::parse(text.as_bytes()).map_err(|problem| problem.status.as_u16());
        let retry = Request::EventsRetry { ids: vec!["a".into()], dry_run: false };
        assert_eq!(read(r#"{"verb": "events_retry", "ids": ["a"]}"#), Ok(retry));
        let replay = Request::EventsReplay { ids: vec!["a".into()], new_id: true, window_ms: 0, dry_run: false };
        assert_eq!(read(r#"{"verb": "events_replay", "ids": ["a"]}"#), Ok(replay));
        assert_eq!(read(r#"{"verb": "pause"}"#), Ok(Request::Pause { for_ms: None }));
        assert_eq!(read(r#"{"verb": "pause", "minutes": 2}"#), Ok(Request::Pause { for_ms: Some(120_000) }));
        assert_eq!(read(r#"{"verb": "resume"}"#), Ok(Request::Resume));
        assert_eq!(read(r#"{"verb": "resume", "webhook": "crm"}"#), Ok(WebhookAction::Resume {}.at("crm")));
        for bad in [
            r#"{"verb": "webhook_remove"}"#,
            r#"{"verb": "inbox_retry", "ids": [1], "webhook": "crm"}"#,
            r#"{"verb": "resume", "ids": []}"#,
            r#"{"verb": "reload"}"#,
            r#"{"verb": "pause", "minutes": 0}"#,
            r#"{"verb": "events_retry", "ids": []}"#,
            r#"{"verb": "events_discard", "ids": ["a"]}"#,
            r#"{"verb": "events_discard", "ids": ["a"], "reason": " "}"#,
            r#"{"verb": "inbox_retry", "ids": ["a"]}"#,
            "[]",
        ] {
            assert_eq!(read(bad), Err(422), "{bad}");
        }
        assert_eq!(read("{"), Err(400));
    }
}
