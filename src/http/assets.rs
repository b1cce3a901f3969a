//! `/v1/assets/{id}`, the example domain. Updates use optimistic concurrency, with the asset's version as its ETag.

use std::time::Instant;

use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::control::ingest::WhenBusy;
use crate::database::writer::JobKind;
use crate::http::body::{self, MediaType};
use crate::http::events::{ingest_problem, submission};
use crate::http::problem::{Problem, bad_request};
use crate::http::{AppState, json_response};
use crate::limits;
use outboxd_event::envelope::{Envelope, NewEvent, name_problem};
use outboxd_event::headers::OrderedObject;
use outboxd_event::time;
use outboxd_inbox::example::assets::{self, AssetWrite, Precondition};
use outboxd_inbox::example::idempotency::{self, StoredResponse};
use outboxd_store::outbox::insert::InsertOptions;
use outboxd_store::outbox::submit::Submission;
use outboxd_store::sqlite::error::StoreError;

/// The asset ID extracted from the request path.
type AssetPath = Result<Path<String>, PathRejection>;

/// An asset at one version.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Asset", deny_unknown_fields)]
pub(super) struct AssetVersion {
    #[schemars(length(min = 1, max = limits::NAME_CHARS), pattern(WITHOUT_NUL))]
    asset_id: String,
    #[schemars(length(min = 1, max = limits::NAME_CHARS), pattern(WITHOUT_NUL))]
    name: String,
    #[schemars(length(min = 1, max = limits::NAME_CHARS), pattern(WITHOUT_NUL))]
    material: String,
    #[schemars(range(min = 1, max = i64::MAX))]
    version: i64,
    /// The event for this version, or null if it is not in this outbox.
    event_id: Option<String>,
}

const WITHOUT_NUL: &str = r"^[^\u0000]*$";

/// A response in the form in which it is stored under an idempotency key.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AssetResponse {
    status: u16,
    body: AssetVersion,
}

impl AssetResponse {
    fn new(status: StatusCode, asset: assets::Asset, event_id: Option<String>) -> Self {
        let assets::Asset { asset_id, name, material, version, .. } = asset;
        Self { status: status.as_u16(), body: AssetVersion { asset_id, name, material, version, event_id } }
    }
}

impl IntoResponse for AssetResponse {
    fn into_response(self) -> Response {
        let mut response = json_response(StatusCode::from_u16(self.status).unwrap_or(StatusCode::OK), &self.body);
        response.headers_mut().insert(header::ETAG, etag(self.body.version));
        response
    }
}

/// Returns the current state of an asset.
pub(super) async fn get(State(app): State<AppState>, path: AssetPath) -> Result<AssetResponse, Problem> {
    let id = parse_id(path)?;
    let asset_id = id.clone();
    let found = app.services.database.ingest.read(move |conn| {
        let Some(asset) = assets::get(conn, &asset_id)? else { return Ok(None) };
        let event = assets::find_event_id(conn, &asset_id, asset.version)?;
        Ok(Some((asset, event)))
    });
    let found = found.await.map_err(|error| ingest_problem(&app, &error))?;
    let (asset, event) = found.ok_or_else(|| asset_not_found(StatusCode::NOT_FOUND, &id))?;
    Ok(AssetResponse::new(StatusCode::OK, asset, event))
}

/// Creates an asset, or updates it if the request's precondition holds.
pub(super) async fn put(
    State(app): State<AppState>,
    path: AssetPath,
    headers: HeaderMap,
    body: Body,
) -> Result<AssetResponse, Problem> {
    let (id, precondition, idempotency_key) = match parse_head(path, &headers) {
        Ok(head) => head,
        Err(problem) => return Err(body::linger(body.into_data_stream(), problem).await),
    };
    let (bytes, reservation) = body::read(&app.services.database.ingest, body, limits::EVENT_BYTES).await?;
    let (name, material) = parse_body(&bytes)?;
    let put = PutRequest { id, precondition, idempotency_key, name, material };
    let clock = app.services.clock.clone();
    let rejection = rejection_reason(&put, &submission(&app, InsertOptions::default()));
    let job = move |tx: &rusqlite::Transaction<'_>| apply_put(tx, &put, rejection.as_deref(), clock.now());
    let started = Instant::now();
    let written = app.services.database.ingest.write(JobKind::Asset, Some(reservation), WhenBusy::Reject, job).await;
    app.services.metrics.ingest_committed(started.elapsed());
    written.map_err(|error| ingest_problem(&app, &error))?
}

/// Parses the asset ID, the precondition and the idempotency key.
fn parse_head(path: AssetPath, headers: &HeaderMap) -> Result<(String, Precondition, Option<String>), Problem> {
    let id = parse_id(path)?;
    MediaType::from_headers(headers, &[MediaType::Json])?;
    Ok((id, parse_precondition(headers)?, parse_idempotency_key(headers)?))
}

/// A parsed `PUT` request.
struct PutRequest {
    id: String,
    precondition: Precondition,
    idempotency_key: Option<String>,
    name: String,
    material: String,
}

/// Returns why the relay could never publish the event of this change, if there is a reason.
fn rejection_reason(put: &PutRequest, submission: &Submission) -> Option<String> {
    // The id and the version are assigned in the transaction; these stand-ins are at least as long.
    let envelope = Envelope {
        event_id: "00000000-0000-0000-0000-000000000000",
        event_type: if put.precondition == Precondition::Absent { "asset.created" } else { "asset.updated" },
        schema_version: 1,
        aggregate_type: "asset",
        aggregate_id: &put.id,
        aggregate_version: limits::MAX_VERSION,
        occurred_at: &time::rfc3339(submission.now),
        data: json!({"name": put.name, "material": put.material}),
    };
    let event = NewEvent {
        event_id: envelope.event_id.into(),
        event_type: envelope.event_type.into(),
        schema_version: envelope.schema_version,
        aggregate_type: envelope.aggregate_type.into(),
        aggregate_id: envelope.aggregate_id.into(),
        aggregate_version: envelope.aggregate_version,
        payload: json!(envelope).to_string().into(),
    };
    submission.rejection_reason(&event)
}

/// Applies the request in the transaction. The inner error is a rejection.
///
/// The response is stored under the idempotency key only if something was written, so a rejected request is evaluated
/// again when it is retried.
fn apply_put(
    tx: &rusqlite::Transaction<'_>,
    put: &PutRequest,
    rejection: Option<&str>,
    now: i64,
) -> Result<Result<AssetResponse, Problem>, StoreError> {
    let PutRequest { id, precondition, idempotency_key, name, material } = put;
    // The precondition is left out, because a client that missed the response may have read the asset again since.
    let request = json!({"put": id, "name": name, "material": material}).to_string();
    if let Some(idempotency_key) = idempotency_key
        && let Some(stored) = idempotency::find(tx, idempotency_key, now)?
    {
        let response = if stored.request == request { serde_json::from_str(&stored.response).ok() } else { None };
        let detail = "this Idempotency-Key was used for a different request in the last 24 h; use a new key";
        return Ok(response.ok_or_else(|| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail)));
    }
    if let Some(reason) = rejection {
        return Ok(Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, reason)));
    }
    let response = match assets::put(tx, id, precondition, name, material, now)? {
        AssetWrite::Conflict { current } => {
            let detail =
                format!("asset {id} is at version {current}; nothing was written, read it again before retrying");
            return Ok(Err(Problem::new(StatusCode::PRECONDITION_FAILED, detail)
                .for_asset(id, Some(current))
                .header(header::ETAG, etag(current))));
        }
        AssetWrite::Missing => return Ok(Err(asset_not_found(StatusCode::PRECONDITION_FAILED, id))),
        AssetWrite::Written { asset, event_id } => {
            let code = if *precondition == Precondition::Absent { StatusCode::CREATED } else { StatusCode::OK };
            AssetResponse::new(code, asset, Some(event_id))
        }
    };
    if let Some(idempotency_key) = idempotency_key {
        idempotency::store(
            tx,
            idempotency_key,
            &StoredResponse { request, response: json!(response).to_string() },
            now,
        )?;
    }
    Ok(Ok(response))
}

fn etag(version: i64) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{version}\"")).unwrap_or(HeaderValue::from_static("\"\""))
}

fn asset_not_found(status: StatusCode, id: &str) -> Problem {
    Problem::new(status, format!("there is no asset {id}")).for_asset(id, None)
}

fn parse_id(path: AssetPath) -> Result<String, Problem> {
    let Path(id) = path.map_err(|rejection| bad_request(format!("invalid asset id: {}", rejection.body_text())))?;
    if name_problem(&id).is_some() {
        return Err(bad_request(format!(
            "an asset id must have 1 to {} characters and no NUL byte",
            limits::NAME_CHARS
        )));
    }
    Ok(id)
}

/// Parses `If-Match` and `If-None-Match`. Exactly one of them is required.
fn parse_precondition(headers: &HeaderMap) -> Result<Precondition, Problem> {
    let list = |name: HeaderName| -> Result<Option<String>, Problem> {
        let values: Result<Vec<&str>, _> = headers.get_all(&name).iter().map(HeaderValue::to_str).collect();
        let values = values.map_err(|_| bad_request("an entity tag must be a quoted version, such as \"3\""))?;
        Ok((!values.is_empty()).then(|| values.join(",")))
    };
    match (list(header::IF_MATCH)?, list(header::IF_NONE_MATCH)?) {
        (None, None) => {
            let detail = "a precondition is required: If-Match: \"VERSION\" to update, or If-None-Match: * to create";
            Err(Problem::new(StatusCode::PRECONDITION_REQUIRED, detail))
        }
        (None, Some(none)) if none.trim() == "*" => Ok(Precondition::Absent),
        (None, Some(_)) => {
            Err(bad_request("If-None-Match supports only *, which creates the asset if it does not exist"))
        }
        (Some(_), Some(_)) => Err(bad_request("send either If-Match or If-None-Match, not both")),
        (Some(tags), None) if tags.trim() == "*" => Ok(Precondition::Exists),
        (Some(tags), None) => {
            let versions = parse_versions(&tags);
            versions
                .map(Precondition::Versions)
                .ok_or_else(|| bad_request("If-Match must be * or a list of quoted versions, such as \"3\""))
        }
    }
}

/// Parses a list of entity tags into versions. Weak tags (RFC 9110, 13.1.1) and tags that are not versions match
/// nothing.
fn parse_versions(tags: &str) -> Option<Vec<i64>> {
    let mut versions = Vec::new();
    let mut rest = tags.trim();
    loop {
        let (weak, tag) = rest.strip_prefix("W/").map_or((false, rest), |tag| (true, tag));
        let (inner, after) = tag.strip_prefix('"')?.split_once('"')?;
        let is_version = !weak && inner.bytes().all(|b| b.is_ascii_digit()) && !inner.starts_with('0');
        if is_version && let Ok(version) = inner.parse::<i64>() {
            versions.push(version);
        }
        rest = after.trim_start();
        if rest.is_empty() {
            return Some(versions);
        }
        rest = rest.strip_prefix(',')?.trim_start();
    }
}

/// Parses `Idempotency-Key`, with or without the quotes of a structured field.
fn parse_idempotency_key(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let mut values = headers.get_all("idempotency-key").iter();
    let Some(value) = values.next() else { return Ok(None) };
    let text = value.to_str().unwrap_or("").trim();
    let bare = text.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(text);
    if bare.is_empty() || bare.len() > 255 || values.next().is_some() {
        return Err(bad_request("Idempotency-Key must appear once and have 1 to 255 ASCII characters"));
    }
    Ok(Some(bare.to_owned()))
}

/// Parses a JSON object with exactly the members `name` and `material`.
fn parse_body(bytes: &[u8]) -> Result<(String, String), Problem> {
    let invalid = |pointer: &str, detail: String| {
        Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, detail).at_pointer(pointer.to_owned()))
    };
    let OrderedObject(members) = match serde_json::from_str(body::json_text(bytes)?) {
        Ok(members) => members,
        Err(error) if error.is_data() => {
            return invalid("", "an asset must be a JSON object with name and material".into());
        }
        Err(error) => return Err(bad_request(format!("invalid JSON: {error}"))),
    };
    let mut name = None;
    let mut material = None;
    for (member, value) in members {
        let pointer = format!("/{}", member.replace('~', "~0").replace('/', "~1"));
        let field = match member.as_str() {
            "name" => &mut name,
            "material" => &mut material,
            _ => return invalid(&pointer, format!("unknown member {member:?}; an asset has name and material")),
        };
        let Value::String(text) = value else { return invalid(&pointer, format!("{member} must be a string")) };
        if let Some(reason) = name_problem(&text) {
            return invalid(&pointer, format!("{member} {reason}"));
        }
        if field.replace(text).is_some() {
            return invalid(&pointer, format!("{member} appears twice"));
        }
    }
    match (name, material) {
        (Some(name), Some(material)) => Ok((name, material)),
        (None, _) => invalid("/name", "name is missing".into()),
        (Some(_), None) => invalid("/material", "material is missing".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(pairs: &[(HeaderName, &'static str)]) -> Result<Precondition, u16> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(name.clone(), HeaderValue::from_static(value));
        }
        parse_precondition(&headers).map_err(|problem| problem.status.as_u16())
    }

    #[test]
    fn preconditions_are_parsed_as_versions() {
        use header::{IF_MATCH, IF_NONE_MATCH};
        assert_eq!(parse(&[]), Err(428));
        assert_eq!(parse(&[(IF_NONE_MATCH, "*")]), Ok(Precondition::Absent));
        assert_eq!(parse(&[(IF_MATCH, "*")]), Ok(Precondition::Exists));
        let versions = |tags: &'static str| parse(&[(IF_MATCH, tags)]);
        assert_eq!(versions("\"3\""), Ok(Precondition::Versions(vec![3])));
        assert_eq!(
            versions(" \"3\" , \"4\",W/\"5\""),
            Ok(Precondition::Versions(vec![3, 4])),
            "a weak tag matches nothing"
        );
        for other in ["\"\"", "\"x\"", "\"1.5\"", "\"-1\"", "\"03\"", "\"9223372036854775808\"", "\"a,b\""] {
            assert_eq!(versions(other), Ok(Precondition::Versions(vec![])), "{other} matches no version");
        }
        for bad in ["3", "", "\"3", "\"3\" \"4\"", "\"3\",", "many", "'3'"] {
            assert_eq!(versions(bad), Err(400), "{bad}");
        }
        assert_eq!(parse(&[(IF_MATCH, "\"3\""), (IF_MATCH, "\"4\"")]), Ok(Precondition::Versions(vec![3, 4])));
        assert_eq!(parse(&[(IF_NONE_MATCH, "\"3\"")]), Err(400));
        assert_eq!(parse(&[(IF_MATCH, "*"), (IF_NONE_MATCH, "*")]), Err(400));
    }

    #[test]
    fn asset_body_requires_exactly_name_and_material() {
        let read = |text: &str| {
            parse_body(text.as_bytes()).map_err(|p| (p.status.as_u16(), p.document.pointer.map(Value::from)))
        };
        assert_eq!(read(r#"{"material":"S45C","name":"油圧"}"#), Ok(("油圧".into(), "S45C".into())));
        assert_eq!(read("{").unwrap_err(), (400, None));
        for (text, pointer) in [
            ("[]", ""),
            ("1", ""),
            (r#"{"name":"n"}"#, "/material"),
            (r#"{"name":"","material":"m"}"#, "/name"),
            (r#"{"name":"a\u0000","material":"m"}"#, "/name"),
            (r#"{"name":null,"material":"m"}"#, "/name"),
            (r#"{"name":"n","material":["m"]}"#, "/material"),
            (r#"{"name":"n","material":"m","a/b":1}"#, "/a~1b"),
            (r#"{"name":"n","material":"m","name":"o"}"#, "/name"),
        ] {
            assert_eq!(read(text).unwrap_err(), (422, Some(pointer.into())), "{text}");
        }
    }

    #[test]
    fn idempotency_key_must_be_a_single_nonempty_value() {
        let parse = |values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append("idempotency-key", HeaderValue::from_static(value));
            }
            parse_idempotency_key(&headers).map_err(|problem| problem.status.as_u16())
        };
        assert_eq!(parse(&[]), Ok(None));
        assert_eq!(parse(&["abc-1"]), Ok(Some("abc-1".into())));
        assert_eq!(parse(&["\"abc-1\""]), Ok(Some("abc-1".into())));
        for bad in [&[""][..], &["\"\""], &["a", "b"]] {
            assert_eq!(parse(bad), Err(400), "{bad:?}");
        }
    }
}
