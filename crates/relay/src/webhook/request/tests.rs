//! Tests for requests and for the SQL expressions that shape them.

use bytes::Bytes;
use serde_json::{Value, json};

use super::*;
use crate::webhook::expression::{check, check_method, check_path};
use outboxd_event::AggregateKey;
use outboxd_event::jetstream::message::build_message;
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::wire::body::BodyFormat;

const PAYLOAD: &str = r#"{"event_id":"evt-1", "data":{"total":150,"items":[{"sku":"a"},{"sku":"b"}]}}"#;

fn event() -> PendingEvent {
    PendingEvent {
        seq: 17,
        key: AggregateKey::new("order", "4711"),
        event_id: "evt-1".into(),
        aggregate_version: 8,
        event_type: "order.paid".into(),
        schema_version: 2,
        payload: PAYLOAD.into(),
        oversize: None,
        invalid_utf8: None,
        version_floor: None,
        headers_json: None,
        created_at: "2026-10-07 01:20:00.125".into(),
        created: None,
        due_at: None,
        attempt_count: 0,
        failing_since: None,
        crashes: 0,
        in_doubt: None,
        replay: 0,
        refill: None,
    }
}

fn builder(change: impl FnOnce(&mut WebhookSettings)) -> RequestBuilder {
    let mut settings = WebhookSettings::new("billing");
    change(&mut settings);
    RequestBuilder::new(Arc::new(settings), "shop")
}

fn with_filter(sql: &str) -> RequestBuilder {
    builder(|settings| settings.filter = Some(sql.into()))
}

fn with_body(sql: &str) -> RequestBuilder {
    builder(|settings| settings.body = Some(sql.into()))
}

#[track_caller]
fn sent(prepared: Prepared) -> WebhookRequest {
    let Prepared::Send(request) = prepared else { panic!("{prepared:?}") };
    request
}

#[track_caller]
fn assert_invalid(prepared: Prepared, expected: &str) {
    assert!(matches!(&prepared, Prepared::Invalid(reason) if reason.contains(expected)), "{prepared:?}");
}

fn header<'a>(request: &'a WebhookRequest, name: &str) -> Option<&'a str> {
    request.headers.iter().find(|(known, _)| known.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

#[test]
fn request_has_the_headers_and_body_of_the_streams_message() {
    let event = PendingEvent { key: AggregateKey::new("order", "ä\r\nHost: x"), ..event() };
    for format in [BodyFormat::Envelope, BodyFormat::CloudEvents] {
        let request = sent(builder(|settings| settings.format = format).prepare(&event));
        let message =
            build_message(&event, "shop", &SubjectTemplate::parse("events.{event}").unwrap(), format).unwrap();
        assert_eq!(Vec::from_iter(request.headers.iter()), Vec::from_iter(message.head.headers()));
        assert_eq!(header(&request, "ce-subject"), Some("%C3%A4%0D%0AHost:%20x"));
        assert_eq!(request.body, message.payload);
    }
}

#[test]
fn id_is_unambiguous_and_survives_a_replay() {
    assert_eq!(sent(builder(|_| {}).prepare(&PendingEvent { replay: 3, ..event() })).id, "shop:evt-1");
    assert_eq!(webhook_id("urn:plant.a", "e:1.7"), "urn%3Aplant%2Ea:e%3A1%2E7");
    assert_eq!(webhook_id("", "é\n"), "%C3%A9%0A");
}

#[test]
fn only_valid_descriptive_custom_headers_are_forwarded() {
    let request =
        |json: &str| sent(builder(|_| {}).prepare(&PendingEvent { headers_json: Some(json.into()), ..event() }));
    let given = request(r#"{"Authorization":"x","Content-Type":"text/csv","TraceParent":"00-1","tracestate":"ä"}"#);
    let values = ["authorization", "content-type", "traceparent", "tracestate"].map(|name| header(&given, name));
    assert_eq!(values, [None, Some("text/csv"), Some("00-1"), None]);
    assert_eq!(request(r#"{"traceparent":"a\r\nHost: x"}"#), request("{}"));
}

#[test]
fn unsendable_event_is_invalid_unless_its_type_is_not_wanted() {
    for (event, expected) in [
        (PendingEvent { oversize: Some(70_000_000), ..event() }, "70000000 bytes, but at most 64 MiB"),
        (PendingEvent { invalid_utf8: Some("aggregate_id"), ..event() }, "aggregate_id is not valid UTF-8; correct"),
        (PendingEvent { payload: Bytes::from_static(b"\"\xE4\""), ..event() }, "not valid UTF-8 at byte 1"),
    ] {
        assert_invalid(builder(|_| {}).prepare(&event), expected);
        assert_eq!(builder(|settings| settings.event_types = vec!["user.*".into()]).prepare(&event), Prepared::Skip);
    }
}

#[test]
fn filter_selects_like_a_where_clause() {
    for (sql, is_sent) in [
        ("json_extract(:data, '$.total') > 100", true),
        (":data ->> 'total' > 200", false),
        (":data ->> 'missing' > 100", false),
        (":data ->> 'total' -- not zero", true),
        ("'text'", false),
        ("EXISTS (SELECT 1 FROM json_each(:data, '$.items') WHERE value ->> 'sku' = 'b');", true),
        ("sqrt(:aggregate_version + 1) = 3", true),
    ] {
        assert_eq!(matches!(with_filter(sql).prepare(&event()), Prepared::Send(_)), is_sent, "{sql}");
    }
    assert!(with_filter("1").runs_sql() && with_body("1").runs_sql() && !builder(|_| {}).runs_sql());
}

#[test]
fn parameters_are_bound_as_in_inbox_handlers() {
    let all = with_body(
        "json_array(:event_id, :event_type, :aggregate_type, :aggregate_id, :aggregate_version, :source, :event, :data)",
    );
    let values = |event: &PendingEvent| serde_json::from_slice::<Value>(&sent(all.prepare(event)).body).unwrap();
    let data = r#"{"total":150,"items":[{"sku":"a"},{"sku":"b"}]}"#;
    assert_eq!(values(&event()), json!(["evt-1", "order.paid", "order", "4711", 8, "shop", PAYLOAD, data]));
    let bare = PendingEvent { payload: "[1]".into(), key: AggregateKey::new("order", "'); --"), ..event() };
    assert_eq!(values(&bare), json!(["evt-1", "order.paid", "order", "'); --", 8, "shop", "[1]", "[1]"]));

    let opaque = PendingEvent { payload: "a,b".into(), ..event() };
    assert_invalid(all.prepare(&opaque), "body: the statement needs :event");
    assert_eq!(sent(with_filter(":aggregate_version = 8").prepare(&opaque)).body, "a,b");
}

#[test]
fn content_type_follows_the_value_of_the_body() {
    for (sql, content_type, body) in [
        ("json_object('text', 'Order ' || :aggregate_id)", JSON, &br#"{"text":"Order 4711"}"#[..]),
        ("'Order ' || :aggregate_id", "text/plain; charset=utf-8", b"Order 4711"),
        ("''", "text/plain; charset=utf-8", b""),
        (":aggregate_version", JSON, b"8"),
        ("1.5", JSON, b"1.5"),
        ("x'00ff'", "application/octet-stream", b"\x00\xff"),
    ] {
        let request = sent(with_body(sql).prepare(&event()));
        assert_eq!((header(&request, "content-type"), &request.body[..]), (Some(content_type), body), "{sql}");
    }
}

#[test]
fn error_in_an_expression_makes_only_that_event_invalid() {
    for (sql, expected) in [
        ("'Order ' || (:data ->> 'missing')", "body: the result is NULL"),
        ("json('{')", "body: malformed JSON"),
        ("9e999", "infinite"),
        ("CAST(x'ff' AS TEXT)", "not valid UTF-8"),
        ("zeroblob(20000000)", "exceeds the limit of 16 MiB"),
        ("load_extension('x')", "not authorized"),
        ("(WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n)", "more than 1 s"),
    ] {
        let builder = with_body(&format!("CASE :aggregate_version WHEN 8 THEN {sql} ELSE 'fine' END"));
        assert_invalid(builder.prepare(&event()), expected);
        assert_eq!(sent(builder.prepare(&PendingEvent { aggregate_version: 9, ..event() })).body, "fine");
    }
}

#[test]
fn check_accepts_only_a_single_expression_without_tables() {
    assert_eq!(check("SELECT ';)' || :event_id; -- a subquery is an expression"), Ok(()));
    for (sql, expected) in [
        (" -- nothing", "there is no expression"),
        ("1; ATTACH 'x' AS y", "only one expression"),
        ("1) UNION SELECT (2", "a ) without"),
        ("json_object('a', 1", "a ( without"),
        (":event_type = 'a", "no closing quote"),
        ("1, 2", "row value misused"),
        ("DELETE FROM t", "syntax error"),
        ("(SELECT count(*) FROM outbox_events)", "cannot read tables"),
        ("total > 100", "json_extract(:data"),
        (":event_type = \"order.paid\"", "single quotes"),
        (":id = 1", "there is no parameter :id; use one of :event_id"),
        ("? = 1", "parameters must be named"),
        ("nothing_like_it(1)", "no such function"),
    ] {
        assert!(check(sql).is_err_and(|error| error.contains(expected)), "{sql}: {:?}", check(sql));
    }
}

fn rest_builder(batch: Option<usize>) -> RequestBuilder {
    builder(|settings| {
        settings.method = "iif(:event_type LIKE '%.deleted', 'delete', :event_type)".into();
        settings.path = Some("json_array(coalesce(:tenant, 'main'), :aggregate_id)".into());
        settings.body = Some("iif(:aggregate_version = 8, NULL, ' [1, 2]')".into());
        settings.batch = batch;
    })
}

fn typed(event_type: &str, aggregate_version: i64) -> PendingEvent {
    PendingEvent { event_type: event_type.into(), aggregate_version, ..event() }
}

#[test]
fn event_chooses_the_method_and_the_path() {
    let line = |request: WebhookRequest| format!("{} {}", request.route.method, request.route.path.as_str());
    assert_eq!(line(sent(builder(|_| {}).prepare(&event()))), "POST ");
    assert_eq!(line(sent(builder(|settings| settings.method = "patch".into()).prepare(&event()))), "PATCH ");
    assert_eq!(line(sent(rest_builder(None).prepare(&typed("PUT", 1)))), "PUT /main/4711");
    let of_tenant = rest_builder(None).with_tenant(Some("acme".into()));
    assert_eq!(line(sent(of_tenant.prepare(&typed("order.deleted", 1)))), "DELETE /acme/4711");

    assert_invalid(of_tenant.prepare(&typed("GET", 1)), "method: the method must be POST, PUT, PATCH or DELETE");
    let climbing = PendingEvent { key: AggregateKey::new("order", ".."), ..typed("PUT", 1) };
    assert_invalid(of_tenant.prepare(&climbing), "path: segment 2 has . or ..");
}

#[test]
fn only_a_delete_may_have_no_body_and_is_then_no_part_of_a_batch() {
    for batch in [None, Some(10)] {
        let request = sent(rest_builder(batch).prepare(&typed("order.deleted", 8)));
        assert!(request.body.is_empty() && request.kind == RequestKind::Single);
        assert_eq!((header(&request, "content-type"), header(&request, "ce-id")), (None, Some("evt-1")));
        assert_invalid(rest_builder(batch).prepare(&typed("PUT", 8)), "body: the result is NULL");
    }
}

#[test]
fn item_of_a_batch_is_compact_json_without_headers() {
    let item = sent(rest_builder(Some(10)).prepare(&typed("PUT", 1)));
    assert!(
        item.kind == RequestKind::BatchItem && item.headers.iter().count() == 0 && item.body == "[1,2]",
        "{item:?}"
    );
    let opaque = PendingEvent { payload: "a,b".into(), ..event() };
    assert_invalid(builder(|settings| settings.batch = Some(10)).prepare(&opaque), "the body is not JSON");
}

#[test]
fn check_rejects_a_method_or_path_that_no_event_can_satisfy() {
    for valid in ["put", "'PUT'", "iif(:tenant IS NULL, 'PUT', 'POST')"] {
        assert_eq!(check_method(valid), Ok(()), "{valid}");
    }
    for invalid in ["", "GET", "'GET'", "iif(1, 'PUT'", "iif(:id, 'PUT', 'POST')"] {
        assert!(check_method(invalid).is_err(), "{invalid}");
    }
    assert_eq!(check_path("json_array('docs', :aggregate_id)"), Ok(()));
    for invalid in ["/docs/{id}", "docs", "'docs'", "json_array('..')", "json_array(:id)"] {
        assert!(check_path(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn trailing_slash_ends_any_path() {
    for (path, expected) in [(Some("json_array(:aggregate_id)"), "/4711/"), (None, "/")] {
        let builder = builder(|settings| {
            settings.path = path.map(Into::into);
            settings.trailing_slash = true;
        });
        assert_eq!(sent(builder.prepare(&event())).route.path.as_str(), expected);
    }
}

#[test]
fn batch_body_replaces_the_body_and_its_type() {
    for (batch_format, sql, body, content_type) in [
        (BatchFormat::Array, "json_object('of', :source, 'all', json(:batch))", r#"{"of":"shop","all":[8]}"#, JSON),
        (BatchFormat::Ndjson, ":batch", "8\n", batch::NDJSON),
        (BatchFormat::Ndjson, "json_object('lines', :batch)", r#"{"lines":"8\n"}"#, JSON),
    ] {
        let builder = builder(|settings| {
            settings.batch = Some(10);
            settings.batch_format = batch_format;
            settings.body = Some(":aggregate_version".into());
            settings.batch_body = Some(sql.into());
        });
        let joined = batch::join(&[&sent(builder.prepare(&event()))], &builder.settings);
        let request = builder.apply_batch_body(joined).unwrap();
        assert_eq!(request.body, body);
        assert_eq!(Vec::from_iter(request.headers.iter()), [("Content-Type", content_type)]);
    }
}

#[test]
fn only_expressions_get_the_corrected_payload() {
    let payload = json!(r#"{"event_id":"evt-1","data":{"text":"a\ud83c"}}"#).to_string();
    let event = PendingEvent { payload: payload.clone().into(), ..event() };
    assert_eq!(sent(with_filter(":data ->> 'text' LIKE 'a_'").prepare(&event)).body, payload);
    assert_eq!(sent(with_body(":event ->> '$.data.text'").prepare(&event)).body, "a\u{fffd}");
    for (batch_body, expected) in
        [(None, format!("[{payload}]")), (Some(":batch ->> '$[0].data.text'"), "a\u{fffd}".into())]
    {
        let builder = builder(|settings| {
            settings.batch = Some(10);
            settings.batch_body = batch_body.map(String::from);
        });
        let joined = batch::join(&[&sent(builder.prepare(&event))], &builder.settings);
        assert_eq!(builder.apply_batch_body(joined).unwrap().body, expected);
    }
}
