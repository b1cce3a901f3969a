//! `/v1/assets/{id}`: the example domain with optimistic concurrency. The version is the entity tag.

use std::time::Instant;

use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use serde_json::{Value, json};

use crate::admin::http::body::{self, Media};
use crate::admin::http::events::{submission, troubled};
use crate::admin::http::problem::{Problem, bad};
use crate::admin::http::{Answer, App, json_response};
use crate::admin::ingest::Patience;
use crate::database::writer::Kind;
use crate::limits;
use outboxd_core::envelope::{Envelope, NewEvent, refuse_word};
use outboxd_core::example::assets::{self, Change, Seen};
use outboxd_core::example::idempotency::{self, Kept};
use outboxd_core::headers::Object;
use outboxd_core::outbox::insert::Extras;
use outboxd_core::outbox::submit::Submission;
use outboxd_core::sqlite::error::StoreError;
use outboxd_core::time;

/// The id in the path of a request.
type AssetPath = Result<Path<String>, PathRejection>;

/// An asset as it is now.
pub(super) async fn get(State(app): State<App>, path: AssetPath) -> Answer {
    let id = id(path)?;
    let asked = id.clone();
    let found = app.services.ingest.read(move |conn| {
        let Some(asset) = assets::get(conn, &asked)? else { return Ok(None) };
        let event = assets::event_of(conn, &asked, asset.version)?;
        Ok(Some((asset, event)))
    });
    let found = found.await.map_err(|trouble| troubled(&app, &trouble))?;
    let (asset, event) = found.ok_or_else(|| missing(StatusCode::NOT_FOUND, &id))?;
    Ok(respond(&answer(StatusCode::OK, &asset, event.as_deref())))
}

/// Makes an asset, or changes it where it is as the caller has seen it.
pub(super) async fn put(State(app): State<App>, path: AssetPath, headers: HeaderMap, body: Body) -> Answer {
    let (id, seen, key) = match asked(path, &headers) {
        Ok(asked) => asked,
        Err(problem) => return Err(body::linger(body.into_data_stream(), problem).await),
    };
    let (bytes, held) = body::read(&app.services.ingest, body, limits::EVENT_BYTES).await?;
    let (name, material) = content(&bytes)?;
    let (wanted, clock) = (Wanted { id, seen, key, name, material }, app.services.clock.clone());
    let refusal = unpublishable(&wanted, &submission(&app, Extras::default()));
    let job = move |tx: &rusqlite::Transaction<'_>| change(tx, &wanted, refusal.as_deref(), clock.now());
    let begun = Instant::now();
    let written = app.services.ingest.write(Kind::Asset, Some(held), Patience::None, job).await;
    app.services.metrics.ingest_committed(begun.elapsed());
    let answer = written.map_err(|trouble| troubled(&app, &trouble))??;
    Ok(respond(&answer))
}

/// What stands before the body: the id, what the caller has seen, its key.
fn asked(path: AssetPath, headers: &HeaderMap) -> Result<(String, Seen, Option<String>), Problem> {
    let id = id(path)?;
    Media::of(headers, &[Media::Json])?;
    Ok((id, seen(headers)?, key(headers)?))
}

/// A change as it was asked for.
struct Wanted {
    id: String,
    seen: Seen,
    key: Option<String>,
    name: String,
    material: String,
}

/// Returns why the relay could never publish the event of this change, if there is a reason.
fn unpublishable(wanted: &Wanted, submission: &Submission) -> Option<String> {
    // The id and the version are assigned in the transaction; these stand-ins are at least as long.
    let envelope = Envelope {
        event_id: "00000000-0000-0000-0000-000000000000",
        event_type: if wanted.seen == Seen::Nothing { "asset.created" } else { "asset.updated" },
        schema_version: 1,
        aggregate_type: "asset",
        aggregate_id: &wanted.id,
        aggregate_version: limits::VERSION,
        occurred_at: &time::rfc3339(submission.now),
        data: json!({"name": wanted.name, "material": wanted.material}),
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
    submission.refusal(&event)
}

/// The transaction; the inner error is a change that it refuses. An answer is kept only where something was written: a refused
/// change is judged again.
fn change(
    tx: &rusqlite::Transaction<'_>,
    wanted: &Wanted,
    refusal: Option<&str>,
    now: i64,
) -> Result<Result<Value, Problem>, StoreError> {
    let Wanted { id, seen, key, name, material } = wanted;
    // the precondition is no part of it: who did not hear the answer may have read the asset again since
    let request = json!({"put": id, "name": name, "material": material}).to_string();
    if let Some(key) = key
        && let Some(kept) = idempotency::recall(tx, key, now)?
    {
        let answer = serde_json::from_str(&kept.answer).ok().filter(|_| kept.request == request);
        let what = "this Idempotency-Key was used for another request within 24 h; take a new key";
        return Ok(answer.ok_or_else(|| Problem::new(StatusCode::UNPROCESSABLE_ENTITY, what)));
    }
    if let Some(why) = refusal {
        return Ok(Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, why)));
    }
    let answer = match assets::put(tx, id, seen, name, material, now)? {
        Change::Conflict { current } => {
            let what =
                format!("asset {id} is at version {current}; read it again and decide again, nothing was written");
            return Ok(Err(Problem::new(StatusCode::PRECONDITION_FAILED, what)
                .with("asset_id", id.as_str())
                .with("version", current)
                .header(header::ETAG, tag(current))));
        }
        Change::Missing => return Ok(Err(missing(StatusCode::PRECONDITION_FAILED, id))),
        Change::Written { asset, event_id } => {
            let code = if *seen == Seen::Nothing { StatusCode::CREATED } else { StatusCode::OK };
            answer(code, &asset, Some(&event_id))
        }
    };
    if let Some(key) = key {
        idempotency::keep(tx, key, &Kept { request, answer: answer.to_string() }, now)?;
    }
    Ok(Ok(answer))
}

/// An answer as it can be kept: its status and its body.
fn answer(code: StatusCode, asset: &assets::Asset, event_id: Option<&str>) -> Value {
    json!({"status": code.as_u16(), "body": {
        "asset_id": asset.asset_id, "name": asset.name, "material": asset.material, "version": asset.version,
        "event_id": event_id,
    }})
}

fn respond(answer: &Value) -> Response {
    let code = answer["status"].as_u64().and_then(|code| StatusCode::from_u16(code as u16).ok());
    let mut response = json_response(code.unwrap_or(StatusCode::OK), &answer["body"]);
    if let Some(version) = answer["body"]["version"].as_i64() {
        response.headers_mut().insert(header::ETAG, tag(version));
    }
    response
}

fn tag(version: i64) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{version}\"")).unwrap_or(HeaderValue::from_static("\"\""))
}

fn missing(status: StatusCode, id: &str) -> Problem {
    Problem::new(status, format!("there is no asset {id}")).with("asset_id", id)
}

fn id(path: AssetPath) -> Result<String, Problem> {
    let Path(id) = path.map_err(|rejection| bad(format!("the id of the asset: {}", rejection.body_text())))?;
    if refuse_word(&id).is_some() {
        return Err(bad(format!("the id of an asset has 1 to {} characters and no zero byte", limits::WORD)));
    }
    Ok(id)
}

/// What the caller has seen, by its preconditions.
fn seen(headers: &HeaderMap) -> Result<Seen, Problem> {
    let list = |name: HeaderName| -> Result<Option<String>, Problem> {
        let values: Result<Vec<&str>, _> = headers.get_all(&name).iter().map(HeaderValue::to_str).collect();
        let values = values.map_err(|_| bad("an entity tag here is a version in quotes, such as \"3\""))?;
        Ok((!values.is_empty()).then(|| values.join(",")))
    };
    match (list(header::IF_MATCH)?, list(header::IF_NONE_MATCH)?) {
        (None, None) => {
            let what = "say which version you know: If-Match: \"VERSION\" to change, If-None-Match: * to create";
            Err(Problem::new(StatusCode::PRECONDITION_REQUIRED, what))
        }
        (None, Some(none)) if none.trim() == "*" => Ok(Seen::Nothing),
        (None, Some(_)) => Err(bad("If-None-Match takes only * here: create it where there is none")),
        (Some(_), Some(_)) => Err(bad("give If-Match or If-None-Match, not both")),
        (Some(tags), None) if tags.trim() == "*" => Ok(Seen::Any),
        (Some(tags), None) => {
            let versions = versions(&tags);
            versions.map(Seen::Versions).ok_or_else(|| bad("If-Match takes versions in quotes, such as \"3\", or *"))
        }
    }
}

/// The versions of a list of entity tags. A weak one matches nothing (RFC 9110, 13.1.1), one that is no version neither.
fn versions(tags: &str) -> Option<Vec<i64>> {
    let mut versions = Vec::new();
    let mut rest = tags.trim();
    loop {
        let (weak, tag) = rest.strip_prefix("W/").map_or((false, rest), |tag| (true, tag));
        let (inner, after) = tag.strip_prefix('"')?.split_once('"')?;
        let is_ours = !weak && inner.bytes().all(|b| b.is_ascii_digit()) && !inner.starts_with('0');
        versions.extend(inner.parse::<i64>().ok().filter(|_| is_ours));
        rest = after.trim_start();
        if rest.is_empty() {
            return Some(versions);
        }
        rest = rest.strip_prefix(',')?.trim_start();
    }
}

/// `Idempotency-Key`, with or without the quotes of a structured field.
fn key(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let mut values = headers.get_all("idempotency-key").iter();
    let Some(value) = values.next() else { return Ok(None) };
    let text = value.to_str().unwrap_or("").trim();
    let bare = text.strip_prefix('"').and_then(|t| t.strip_suffix('"')).unwrap_or(text);
    if bare.is_empty() || bare.len() > 255 || values.next().is_some() {
        return Err(bad("Idempotency-Key must be given once, with 1 to 255 characters of ASCII"));
    }
    Ok(Some(bare.to_owned()))
}

/// `{"name","material"}` and nothing else.
fn content(bytes: &[u8]) -> Result<(String, String), Problem> {
    let unfit = |pointer: &str, what: String| {
        Err(Problem::new(StatusCode::UNPROCESSABLE_ENTITY, what).with("pointer", pointer))
    };
    let Object(members) = match serde_json::from_str(body::json_text(bytes)?) {
        Ok(members) => members,
        Err(error) if error.is_data() => return unfit("", "an asset is a JSON object with name and material".into()),
        Err(error) => return Err(bad(format!("no JSON: {error}"))),
    };
    let (mut name, mut material) = (None, None);
    for (member, value) in members {
        let pointer = format!("/{}", member.replace('~', "~0").replace('/', "~1"));
        let place = match member.as_str() {
            "name" => &mut name,
            "material" => &mut material,
            _ => return unfit(&pointer, format!("{member:?} is no member of an asset: name and material are")),
        };
        let Value::String(text) = value else { return unfit(&pointer, format!("{member} must be a string")) };
        if let Some(wrong) = refuse_word(&text) {
            return unfit(&pointer, format!("{member} {wrong}"));
        }
        if place.replace(text).is_some() {
            return unfit(&pointer, format!("{member} is given twice"));
        }
    }
    match (name, material) {
        (Some(name), Some(material)) => Ok((name, material)),
        (None, _) => unfit("/name", "name is missing".into()),
        (Some(_), None) => unfit("/material", "material is missing".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(pairs: &[(HeaderName, &'static str)]) -> Result<Seen, u16> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(name.clone(), HeaderValue::from_static(value));
        }
        seen(&headers).map_err(|problem| problem.status.as_u16())
    }

    #[test]
    fn preconditions_are_entity_tags_that_are_versions() {
        use header::{IF_MATCH, IF_NONE_MATCH};
        assert_eq!(of(&[]), Err(428));
        assert_eq!(of(&[(IF_NONE_MATCH, "*")]), Ok(Seen::Nothing));
        assert_eq!(of(&[(IF_MATCH, "*")]), Ok(Seen::Any));
        let versions = |tags: &'static str| of(&[(IF_MATCH, tags)]);
        assert_eq!(versions("\"3\""), Ok(Seen::Versions(vec![3])));
        assert_eq!(versions(" \"3\" , \"4\",W/\"5\""), Ok(Seen::Versions(vec![3, 4])), "a weak tag matches nothing");
        for other in ["\"\"", "\"x\"", "\"1.5\"", "\"-1\"", "\"03\"", "\"9223372036854775808\"", "\"a,b\""] {
            assert_eq!(versions(other), Ok(Seen::Versions(vec![])), "{other}: another version than any");
        }
        for bad in ["3", "", "\"3", "\"3\" \"4\"", "\"3\",", "many", "'3'"] {
            assert_eq!(versions(bad), Err(400), "{bad}");
        }
        assert_eq!(of(&[(IF_MATCH, "\"3\""), (IF_MATCH, "\"4\"")]), Ok(Seen::Versions(vec![3, 4])));
        assert_eq!(of(&[(IF_NONE_MATCH, "\"3\"")]), Err(400));
        assert_eq!(of(&[(IF_MATCH, "*"), (IF_NONE_MATCH, "*")]), Err(400));
    }

    #[test]
    fn an_asset_is_its_name_and_its_material() {
        let read =
            |text: &str| content(text.as_bytes()).map_err(|p| (p.status.as_u16(), p.json().get("pointer").cloned()));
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
    fn an_idempotency_key_is_one_short_text() {
        let of = |values: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append("idempotency-key", HeaderValue::from_static(value));
            }
            key(&headers).map_err(|problem| problem.status.as_u16())
        };
        assert_eq!(of(&[]), Ok(None));
        assert_eq!(of(&["abc-1"]), Ok(Some("abc-1".into())));
        assert_eq!(of(&["\"abc-1\""]), Ok(Some("abc-1".into())));
        for bad in [&[""][..], &["\"\""], &["a", "b"]] {
            assert_eq!(of(bad), Err(400), "{bad:?}");
        }
    }
}
