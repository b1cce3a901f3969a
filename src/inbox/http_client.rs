//! The HTTP client that delivers inbound events to the local application.
//!
//! Requests are signed according to Standard Webhooks 1.0, so that the application can distinguish them from requests
//! by a web page or another local user. The client cannot reach another machine: it binds to a loopback address,
//! follows no redirects and uses no proxy.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Request;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper_util::client::legacy::Client as Http;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::hmac;

use crate::limits;
use outboxd_core::event::Millis;
use outboxd_core::inbox::endpoint::DeliveryResult;
use outboxd_core::inbox::identity::InboundEvent;
use outboxd_core::inbox::types::HttpTarget;
use outboxd_core::jetstream::inbound::InboundMessage;
use outboxd_core::text;

/// Shorter than the idle timeouts of common servers, such as 2 s in gunicorn and 5 s in Node.js.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum size of a response body that is read. A connection with a larger response is not reused.
const MAX_RESPONSE_BYTES: usize = 64 * 1_024;

/// How much of a response body is included in the failure reason.
const MAX_REASON_CHARS: usize = 200;

type DeliveryRequest = Request<Full<Bytes>>;

/// An HTTP client with a connection pool. Cloning it is cheap.
#[derive(Clone, Debug)]
pub(super) struct DeliveryClient(Http<HttpConnector, Full<Bytes>>);

impl Default for DeliveryClient {
    fn default() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_local_addresses(Ipv4Addr::LOCALHOST, Ipv6Addr::LOCALHOST);
        let mut builder = Http::builder(TokioExecutor::new());
        Self(builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT).build(connector))
    }
}

impl DeliveryClient {
    /// Posts one event, with a timeout of [`limits::POST_TIMEOUT`].
    pub(super) async fn post(
        &self,
        target: &HttpTarget,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        now: Millis,
    ) -> DeliveryResult {
        let with_url = |reason: String| format!("{}: {reason}", target.url);
        let request = match build_request(target, message, event, now).await {
            Ok(request) => request,
            Err(reason) => return DeliveryResult::Unavailable { reason: with_url(reason), pause: None },
        };
        let timed_out =
            |_| DeliveryResult::TimedOut(format!("no response within {} s", limits::POST_TIMEOUT.as_secs()));
        match tokio::time::timeout(limits::POST_TIMEOUT, self.send(request)).await.unwrap_or_else(timed_out) {
            DeliveryResult::Unavailable { reason, pause } => {
                DeliveryResult::Unavailable { reason: with_url(reason), pause }
            }
            DeliveryResult::Ambiguous(reason) => DeliveryResult::Ambiguous(with_url(reason)),
            DeliveryResult::TimedOut(reason) => DeliveryResult::TimedOut(with_url(reason)),
            result @ (DeliveryResult::Accepted | DeliveryResult::Rejected(_)) => result,
        }
    }

    async fn send(&self, request: DeliveryRequest) -> DeliveryResult {
        let (head, body) = match self.0.request(request).await {
            Ok(response) => response.into_parts(),
            Err(error) if error.is_connect() => {
                return DeliveryResult::Unavailable { reason: root_cause(&error), pause: None };
            }
            Err(error) => {
                return DeliveryResult::Ambiguous(format!(
                    "the connection closed without a response: {}",
                    root_cause(&error)
                ));
            }
        };
        // Read the body to the end so that the connection can be reused.
        let body =
            Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let retry_after = head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
        DeliveryResult::from_status(head.status.as_u16(), retry_after, &body_excerpt(&body))
    }
}

/// Returns the start of a response body for an error message. HTML is omitted because it would only obscure the status.
fn body_excerpt(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    if text.trim_start().starts_with('<') {
        return String::new();
    }
    text.chars().take(MAX_REASON_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// Returns the message of the innermost error. The outer ones only name layers of the HTTP library.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

/// Builds a signed request from the message's body and its descriptive headers. An error here is never the event's
/// fault.
async fn build_request(
    target: &HttpTarget,
    message: &InboundMessage,
    event: &InboundEvent<'_>,
    now: Millis,
) -> Result<DeliveryRequest, String> {
    let path = target.secret_file.display();
    let secrets = tokio::fs::read(&target.secret_file).await.map_err(|e| format!("secret_file {path}: {e}"))?;
    let secrets = text::decode(&secrets).map_err(|e| format!("secret_file {path}: {e}"))?;
    let payload = message.payload_for(event);
    let (id, seconds) = (webhook_id(event), now / 1_000);
    let signature = sign(&secrets, &id, seconds, &payload).map_err(|e| format!("secret_file {path}: {e}"))?;
    let mut request = Request::post(target.url.as_str())
        .header("webhook-id", id)
        .header("webhook-timestamp", seconds)
        .header("webhook-signature", signature)
        .header(header::USER_AGENT, concat!("outboxd/", env!("CARGO_PKG_VERSION")))
        .body(Full::new(payload))
        .map_err(|error| error.to_string())?;
    let headers = request.headers_mut();
    for (name, value) in message.headers.iter().filter(|(name, _)| is_forwarded(name)) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes())) {
            headers.append(name, value);
        }
    }
    let media = if event.is_structured { "application/cloudevents+json" } else { "application/json" };
    headers.entry(header::CONTENT_TYPE).or_insert(HeaderValue::from_static(media));
    Ok(request)
}

/// Returns whether a header describes the event. Others are dropped, because a producer must not be able to send
/// headers such as `Authorization` or `X-Forwarded-For` to the application.
fn is_forwarded(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ["content-type", "traceparent", "tracestate"].contains(&name.as_str())
        || ["ce-", "outboxd-"].iter().any(|prefix| name.starts_with(prefix))
}

/// Returns `{source}:{event_id}`, or only the id if the source is empty. The value is the same for every delivery of an
/// event.
///
/// Everything but letters, digits, `-` and `_` is percent-encoded. A dot separates the signed fields, so a dot in the
/// id would let two different requests have the same signature.
fn webhook_id(event: &InboundEvent<'_>) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');
    let id = utf8_percent_encode(&event.event_id, ESCAPED);
    if event.source.is_empty() {
        id.to_string()
    } else {
        format!("{}:{id}", utf8_percent_encode(&event.source, ESCAPED))
    }
}

/// Signs the request with each secret in the file, one per line. Listing two secrets allows rotation without downtime.
fn sign(secrets: &str, id: &str, seconds: i64, body: &[u8]) -> Result<String, String> {
    const FORM: &str = "each line must be whsec_ followed by 24 to 64 random bytes in base64";
    let sign_with = |line: &str| {
        let key = line.strip_prefix("whsec_").and_then(|key| BASE64.decode(key).ok());
        let key = key.filter(|key| (24..=64).contains(&key.len())).ok_or(FORM)?;
        let mut context = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, &key));
        context.update(format!("{id}.{seconds}.").as_bytes());
        context.update(body);
        Ok(format!("v1,{}", BASE64.encode(context.sign())))
    };
    let lines = secrets
        .split(['\r', '\n'])
        .map(|line| line.trim_start_matches('\u{feff}').trim())
        .filter(|line| !line.is_empty());
    let signatures = lines.map(sign_with).collect::<Result<Vec<_>, &str>>()?;
    if signatures.is_empty() { Err(format!("the file is empty; {FORM}")) } else { Ok(signatures.join(" ")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_core::inbox::identity::identify;

    fn message(source: &str, id: &str) -> InboundMessage {
        let headers = [("ce-source", source), ("ce-id", id), ("ce-type", "order.placed"), ("Authorization", "root")];
        let headers = headers.into_iter().chain([("Nats-Msg-Id", "x"), ("traceparent", "00-1-2-01")]);
        InboundMessage { headers: headers.collect(), payload: "{}".into(), ..InboundMessage::default() }
    }

    #[test]
    fn signature_matches_the_reference_implementation() {
        // This test vector comes from the Standard Webhooks reference implementation.
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let signed =
            |secrets: &str| sign(secrets, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, br#"{"test": 2432232314}"#);
        let signature = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(signed(&format!("{secret}\n")).as_deref(), Ok(signature));
        let other = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";
        let both = signed(&format!("{other}\n\n{secret}\n")).unwrap();
        assert!(both.ends_with(&format!(" {signature}")) && both.matches("v1,").count() == 2, "{both}");
        for bad in ["", "\n", "hunter2", "whsec_hunter2", "whsec_aHVudGVyMg==", "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"] {
            let error = signed(bad).unwrap_err();
            assert!(error.contains("whsec_ followed by 24 to 64") && !error.contains("hunter2"), "{bad}: {error}");
        }
    }

    #[test]
    fn webhook_id_is_unique_and_has_no_dots() {
        let id = |source: &str, id: &str| webhook_id(&identify(&message(source, id)).unwrap());
        assert_eq!(id("plant-a", "evt_1"), "plant-a:evt_1");
        assert_eq!(id("urn:plant.a", "e:1.7"), "urn%3Aplant%2Ea:e%3A1%2E7");
        assert_eq!(id("", "é"), "%C3%A9");
    }

    #[tokio::test]
    async fn request_has_only_descriptive_and_signature_headers() {
        let dir = tempfile::tempdir().unwrap();
        let secret_file = dir.path().join("secret");
        let target = HttpTarget {
            url: "http://127.0.0.1:3000/outbox?a=b".into(),
            secret_file: secret_file.clone(),
            ..Default::default()
        };
        let message = message("shop", "e-1");
        let event = identify(&message).unwrap();
        let error = build_request(&target, &message, &event, 1_000).await.unwrap_err();
        assert!(error.starts_with(&format!("secret_file {}: ", secret_file.display())), "{error}");
        std::fs::write(&secret_file, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let request = build_request(&target, &message, &event, 1_614_265_330_999).await.unwrap();
        let mut names: Vec<&str> = request.headers().keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        let expected = ["ce-id", "ce-source", "ce-type", "content-type", "traceparent", "user-agent", "webhook-id"];
        assert_eq!(names, [&expected[..], &["webhook-signature", "webhook-timestamp"]].concat());
        assert_eq!(request.headers()["webhook-timestamp"], "1614265330");
        assert_eq!(request.headers()["content-type"], "application/json");
        assert_eq!(request.uri(), target.url.as_str());
    }

    #[tokio::test]
    async fn byte_order_marks_in_the_secret_file_and_the_body_do_not_change_the_request() {
        const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        const EVENT: &str = r#"{"specversion":"1.0","id":"1","source":"shop","type":"t"}"#;
        let dir = tempfile::tempdir().unwrap();
        let target = HttpTarget {
            url: "http://127.0.0.1:3000/".into(),
            secret_file: dir.path().join("secret"),
            ..Default::default()
        };
        let message = InboundMessage { payload: format!("\u{feff}{EVENT}").into(), ..InboundMessage::default() };
        let marked = format!("\u{feff}{SECRET} \r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [marked.as_bytes(), &utf16] {
            std::fs::write(&target.secret_file, saved).unwrap();
            let request = build_request(&target, &message, &identify(&message).unwrap(), 1_000).await.unwrap();
            assert_eq!(request.headers()["webhook-signature"], sign(SECRET, "shop:1", 1, EVENT.as_bytes()).unwrap());
            assert_eq!(request.headers()["content-type"], "application/cloudevents+json");
            assert_eq!(request.into_body().collect().await.unwrap().to_bytes(), EVENT);
        }
    }

    #[test]
    fn body_excerpt_is_short_and_omits_html() {
        assert_eq!(body_excerpt(b"no such\norder"), "no such order");
        assert_eq!(body_excerpt(b"\n<!doctype html><title>500</title>"), "");
        assert_eq!(body_excerpt(&[b'x'; 5_000]).len(), MAX_REASON_CHARS);
    }
}
