//! Posts events to the application, a program on this machine, and says what it made of them.
//!
//! Invariants: signed as Standard Webhooks 1.0 says, so that the application can tell an event from what a web page or
//! another user of this machine posts · no other machine is reached: a connection begins at a loopback address · no
//! redirect is followed and no proxy asked.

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
use ring::hmac;

use crate::limits;
use outboxd_core::event::Millis;
use outboxd_core::inbox::application::Answer;
use outboxd_core::inbox::identity::{Event, Inbound};
use outboxd_core::inbox::progress::Target;
use outboxd_core::subject::escape;
use outboxd_core::text;

/// An idle connection is closed before common servers close it: gunicorn does after 2 s, Node.js after 5 s.
const IDLE: Duration = Duration::from_secs(1);

/// Most bytes of an answer that are read; a connection with more to read is not used again.
const LARGEST_ANSWER: usize = 64 * 1_024;

/// Characters of an answer that tell a person why an event was refused.
const WHY: usize = 200;

/// An event on its way to the application.
type Post = Request<Full<Bytes>>;

/// Keeps connections for the next events. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Client(Http<HttpConnector, Full<Bytes>>);

impl Default for Client {
    fn default() -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_local_addresses(Ipv4Addr::LOCALHOST, Ipv6Addr::LOCALHOST);
        let mut builder = Http::builder(TokioExecutor::new());
        Self(builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE).build(connector))
    }
}

impl Client {
    /// Posts one event, within [`limits::POST`].
    pub(super) async fn post(&self, target: &Target, message: &Inbound, event: &Event<'_>, now: Millis) -> Answer {
        let named = |reason: String| format!("{}: {reason}", target.url);
        let request = match request(target, message, event, now).await {
            Ok(request) => request,
            Err(reason) => return Answer::Away { reason: named(reason), pause: None },
        };
        let late = |_| Answer::Late(format!("no answer within {} s", limits::POST.as_secs()));
        match tokio::time::timeout(limits::POST, self.exchange(request)).await.unwrap_or_else(late) {
            Answer::Away { reason, pause } => Answer::Away { reason: named(reason), pause },
            Answer::Unclear(reason) => Answer::Unclear(named(reason)),
            Answer::Late(reason) => Answer::Late(named(reason)),
            answer @ (Answer::Taken | Answer::Refused(_)) => answer,
        }
    }

    async fn exchange(&self, request: Post) -> Answer {
        let (head, body) = match self.0.request(request).await {
            Ok(response) => response.into_parts(),
            Err(error) if error.is_connect() => return Answer::Away { reason: root(&error), pause: None },
            Err(error) => return Answer::Unclear(format!("the connection ended without an answer: {}", root(&error))),
        };
        // to its end, so that the connection can be used again
        let body = Limited::new(body, LARGEST_ANSWER).collect().await.map(|body| body.to_bytes()).unwrap_or_default();
        let pause = head.headers.get(header::RETRY_AFTER).and_then(|value| value.to_str().ok());
        Answer::of_status(head.status.as_u16(), pause, &readable(&body))
    }
}

/// The begin of an answer for people. A page of HTML would only hide the status.
fn readable(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    if text.trim_start().starts_with('<') {
        return String::new();
    }
    text.chars().take(WHY).map(|c| if c.is_control() { ' ' } else { c }).collect()
}

/// The first cause of an error: the ones above it only name the layers of the library.
fn root(error: &dyn std::error::Error) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

/// The body of the message with its headers that say what it is, and those of the signature. The error is no fault of the
/// event.
async fn request(target: &Target, message: &Inbound, event: &Event<'_>, now: Millis) -> Result<Post, String> {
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
    for (name, value) in message.headers.iter().filter(|(name, _)| is_passed_on(name)) {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes())) {
            headers.append(name, value);
        }
    }
    let media = if event.is_structured { "application/cloudevents+json" } else { "application/json" };
    headers.entry(header::CONTENT_TYPE).or_insert(HeaderValue::from_static(media));
    Ok(request)
}

/// What describes the event. Other headers could mean something to the application that the producer of an event must not
/// say, `Authorization` or `X-Forwarded-For` for instance.
fn is_passed_on(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    ["content-type", "traceparent", "tracestate"].contains(&name.as_str())
        || ["ce-", "outboxd-"].iter().any(|prefix| name.starts_with(prefix))
}

/// `{source}:{event_id}`, the id alone where the source is empty: the same however often the event is posted. All but
/// letters, digits, `-` and `_` is percent-encoded. With a full stop in it two contents could have one signature.
fn webhook_id(event: &Event<'_>) -> String {
    let (mut id, is_plain) = (String::new(), |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'));
    if !event.source.is_empty() {
        escape(&event.source, is_plain, &mut id);
        id.push(':');
    }
    escape(&event.event_id, is_plain, &mut id);
    id
}

/// One signature for each secret, a line of the file: while there are two, programs with either of them believe it.
fn sign(secrets: &str, id: &str, seconds: i64, body: &[u8]) -> Result<String, String> {
    const FORM: &str = "each line must be whsec_ and 24 to 64 random bytes in base64";
    let one = |line: &str| {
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
    let signatures = lines.map(one).collect::<Result<Vec<_>, &str>>()?;
    if signatures.is_empty() { Err(format!("it is empty; {FORM}")) } else { Ok(signatures.join(" ")) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_core::inbox::identity::identify;

    fn message(source: &str, id: &str) -> Inbound {
        let headers = [("ce-source", source), ("ce-id", id), ("ce-type", "order.placed"), ("Authorization", "root")];
        let headers = headers.into_iter().chain([("Nats-Msg-Id", "x"), ("traceparent", "00-1-2-01")]);
        Inbound { headers: headers.collect(), payload: "{}".into(), ..Inbound::default() }
    }

    #[test]
    fn the_signature_is_that_of_the_standard() {
        // of the reference implementation's own tests
        let secret = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        let signed =
            |secrets: &str| sign(secrets, "msg_p5jXN8AQM9LWM0D4loKWxJek", 1_614_265_330, br#"{"test": 2432232314}"#);
        let signature = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        assert_eq!(signed(&format!("{secret}\n")).as_deref(), Ok(signature));
        let other = "whsec_C2FVsBQIhrscChlQIMV+b5sSYspob7oD";
        let both = signed(&format!("{other}\n\n{secret}\n")).unwrap();
        assert!(both.ends_with(&format!(" {signature}")) && both.matches("v1,").count() == 2, "{both}");
        for bad in ["", "\n", "hunter2", "whsec_hunter2", "whsec_aHVudGVyMg==", "MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw"] {
            let why = signed(bad).unwrap_err();
            assert!(why.contains("whsec_ and 24 to 64") && !why.contains("hunter2"), "{bad}: {why}");
        }
    }

    #[test]
    fn each_event_has_an_id_of_its_own_without_a_full_stop() {
        let id = |source: &str, id: &str| webhook_id(&identify(&message(source, id)).unwrap());
        assert_eq!(id("plant-a", "evt_1"), "plant-a:evt_1");
        assert_eq!(id("urn:plant.a", "e:1.7"), "urn%3Aplant%2Ea:e%3A1%2E7");
        assert_eq!(id("", "é"), "%C3%A9");
    }

    #[tokio::test]
    async fn a_request_says_what_the_event_is_and_nothing_that_its_producer_may_not_say() {
        let folder = tempfile::tempdir().unwrap();
        let secret_file = folder.path().join("secret");
        let target = Target { url: "http://127.0.0.1:3000/outbox?a=b".into(), secret_file: secret_file.clone() };
        let message = message("shop", "e-1");
        let event = identify(&message).unwrap();
        let error = request(&target, &message, &event, 1_000).await.unwrap_err();
        assert!(error.starts_with(&format!("secret_file {}: ", secret_file.display())), "{error}");
        std::fs::write(&secret_file, "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let request = request(&target, &message, &event, 1_614_265_330_999).await.unwrap();
        let mut names: Vec<&str> = request.headers().keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        let wanted = ["ce-id", "ce-source", "ce-type", "content-type", "traceparent", "user-agent", "webhook-id"];
        assert_eq!(names, [&wanted[..], &["webhook-signature", "webhook-timestamp"]].concat());
        assert_eq!(request.headers()["webhook-timestamp"], "1614265330");
        assert_eq!(request.headers()["content-type"], "application/json");
        assert_eq!(request.uri(), target.url.as_str());
    }

    #[tokio::test]
    async fn byte_order_marks_in_the_secret_file_and_the_body_do_not_change_the_request() {
        const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
        const EVENT: &str = r#"{"specversion":"1.0","id":"1","source":"shop","type":"t"}"#;
        let folder = tempfile::tempdir().unwrap();
        let target = Target { url: "http://127.0.0.1:3000/".into(), secret_file: folder.path().join("secret") };
        let message = Inbound { payload: format!("\u{feff}{EVENT}").into(), ..Inbound::default() };
        let marked = format!("\u{feff}{SECRET} \r\n");
        let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for saved in [marked.as_bytes(), &utf16] {
            std::fs::write(&target.secret_file, saved).unwrap();
            let request = request(&target, &message, &identify(&message).unwrap(), 1_000).await.unwrap();
            assert_eq!(request.headers()["webhook-signature"], sign(SECRET, "shop:1", 1, EVENT.as_bytes()).unwrap());
            assert_eq!(request.headers()["content-type"], "application/cloudevents+json");
            assert_eq!(request.into_body().collect().await.unwrap().to_bytes(), EVENT);
        }
    }

    #[test]
    fn an_answer_for_people_is_short_and_no_page() {
        assert_eq!(readable(b"no such\norder"), "no such order");
        assert_eq!(readable(b"\n<!doctype html><title>500</title>"), "");
        assert_eq!(readable(&[b'x'; 5_000]).len(), WHY);
    }
}
