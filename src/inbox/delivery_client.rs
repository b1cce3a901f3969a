//! Posts inbound events to the application, through the same HTTP client as webhooks.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;

use crate::http_client::{ClientOptions, Failure, HttpClient, Response, UrlSource};
use outboxd_event::Millis;
use outboxd_event::inbound::identity::{InboundEvent, webhook_id};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::wire::escape::percent_encode_into;
use outboxd_inbox::consumer::endpoint::{DeliveryResult, SentEvent};
use outboxd_inbox::rules::fingerprint::Fingerprint;
use outboxd_inbox::types::HttpTarget;
use outboxd_relay::webhook::request::FORWARDED;

/// Shorter than the idle timeouts of common servers, such as 2 s in gunicorn and 5 s in Node.js.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The clients for the HTTP handlers of an inbox. Clones share them. Not `Debug`, because URLs may be secrets.
#[derive(Clone, Default)]
pub(super) struct DeliveryClient(Arc<Mutex<HashMap<HttpTarget, HttpClient>>>);

impl DeliveryClient {
    /// Posts one event that has failed `failures` times.
    pub(super) async fn post(
        &self,
        target: &HttpTarget,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        failures: u32,
        now: Millis,
    ) -> DeliveryResult {
        let client = self.client(target);
        let id = webhook_id(&event.source, &event.event_id);
        let Response { status, retry_after, detail } =
            match client.send(&id, headers(message, event), message.payload_for(event), now).await {
                Ok(response) => response,
                Err(Failure::NotSent(reason)) => return DeliveryResult::Unavailable { reason, pause: None },
                Err(Failure::TimedOut(reason)) => return DeliveryResult::TimedOut(reason),
                Err(Failure::Closed(reason)) => return DeliveryResult::Ambiguous(reason),
            };
        let with_origin = |reason: String| format!("{}: {reason}", client.origin());
        let sent = SentEvent { aggregate: Fingerprint::of_aggregate(event), has_failed: failures > 0 };
        match DeliveryResult::from_status(sent, status, retry_after, &detail) {
            DeliveryResult::Unavailable { reason, pause } => {
                DeliveryResult::Unavailable { reason: with_origin(reason), pause }
            }
            DeliveryResult::Busy(reason) => DeliveryResult::Busy(with_origin(reason)),
            DeliveryResult::Ambiguous(reason) => DeliveryResult::Ambiguous(with_origin(reason)),
            result => result,
        }
    }

    /// Returns the client for a handler. Its files may be missing, because the application may create them later.
    fn client(&self, target: &HttpTarget) -> HttpClient {
        let mut clients = self.0.lock();
        clients.entry(target.clone()).or_insert_with(|| HttpClient::lazy(options(target.clone()))).clone()
    }
}

fn options(target: HttpTarget) -> ClientOptions {
    let HttpTarget { url, secret_file, headers_file, ca_file, cert_file, key_file, proxy, timeout } = target;
    ClientOptions {
        url: UrlSource::Inline(url),
        secret_file: Some(secret_file),
        headers_file,
        ca_file,
        cert_file,
        key_file,
        proxy,
        timeout,
        concurrency: outboxd_event::limits::HTTP_DELIVERIES,
        idle_timeout: IDLE_TIMEOUT,
    }
}

/// Returns the headers that describe the event. Others are dropped, because a producer must not be able to send
/// headers such as `Authorization` or `X-Forwarded-For` to the application.
fn headers(message: &InboundMessage, event: &InboundEvent<'_>) -> HeaderMap {
    let is_forwarded =
        |name: &str| FORWARDED.contains(&name) || name.starts_with("ce-") || name.starts_with("outboxd-");
    let mut headers = HeaderMap::new();
    for (name, value) in message.headers.iter() {
        if let (Ok(name), Ok(value)) = (HeaderName::try_from(name), HeaderValue::from_bytes(value.as_bytes()))
            && is_forwarded(name.as_str())
        {
            headers.append(name, value);
        }
    }
    if event.is_plain {
        // The type is the subject, which the application could not see otherwise.
        let mut encoded = String::new();
        percent_encode_into(&event.event_type, &mut encoded);
        if let Ok(value) = HeaderValue::try_from(encoded) {
            headers.insert("ce-type", value);
        }
    }
    let media = if event.is_structured { "application/cloudevents+json" } else { "application/json" };
    headers.entry(CONTENT_TYPE).or_insert(HeaderValue::from_static(media));
    headers
}

#[cfg(test)]
mod tests {
    use outboxd_lab::receiver::{Receiver, Response};

    use super::*;
    use outboxd_event::inbound::identity::identify;

    const SECRET: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";

    struct Fixture {
        _dir: tempfile::TempDir,
        receiver: Receiver,
        target: HttpTarget,
        client: DeliveryClient,
    }

    impl Fixture {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let receiver = Receiver::start().unwrap();
            let secret_file = dir.path().join("secret");
            let timeout = Duration::from_secs(30);
            let target = HttpTarget { url: receiver.url(), secret_file, timeout, ..HttpTarget::default() };
            std::fs::write(&target.secret_file, SECRET).unwrap();
            Self { _dir: dir, receiver, target, client: DeliveryClient::default() }
        }

        async fn post(&self, message: &InboundMessage) -> DeliveryResult {
            self.client.post(&self.target, message, &identify(message).unwrap(), 0, 1_614_265_330_999).await
        }
    }

    fn message() -> InboundMessage {
        let headers = [("ce-source", "shop"), ("ce-id", "e-1"), ("ce-type", "order.placed"), ("Authorization", "root")];
        let headers = headers.into_iter().chain([("Nats-Msg-Id", "x"), ("traceparent", "00-1-2-01")]);
        InboundMessage { headers: headers.collect(), payload: "{}".into(), ..InboundMessage::default() }
    }

    #[tokio::test]
    async fn request_has_only_descriptive_and_signature_headers() {
        let fixture = Fixture::new();
        assert_eq!(fixture.post(&message()).await, DeliveryResult::Accepted);
        let request = &fixture.receiver.requests()[0];
        let mut names: Vec<&str> = request.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        let expected = "accept ce-id ce-source ce-type content-length content-type host traceparent user-agent \
                        webhook-id webhook-signature webhook-timestamp";
        assert_eq!(names.join(" "), expected);
        let values = ["webhook-id", "webhook-timestamp", "content-type"].map(|name| request.header(name));
        assert_eq!(values, ["shop:e-1", "1614265330", "application/json"]);
    }

    #[tokio::test]
    async fn plain_json_is_sent_with_its_id_and_type() {
        let fixture = Fixture::new();
        let headers = [("Nats-Msg-Id", "r1")].into_iter().collect();
        fixture.post(&InboundMessage { headers, subject: "till.café".into(), ..message() }).await;
        let request = &fixture.receiver.requests()[0];
        assert_eq!(["webhook-id", "ce-type"].map(|name| request.header(name)), ["r1", "till.caf%C3%A9"]);
    }

    #[tokio::test]
    async fn structured_event_is_sent_without_its_byte_order_mark() {
        const EVENT: &str = r#"{"specversion":"1.0","id":"1","source":"shop","type":"t"}"#;
        let fixture = Fixture::new();
        fixture.post(&InboundMessage { payload: format!("\u{feff}{EVENT}").into(), ..InboundMessage::default() }).await;
        let request = &fixture.receiver.requests()[0];
        assert_eq!(request.header("content-type"), "application/cloudevents+json");
        assert_eq!(request.body, EVENT);
    }

    #[tokio::test]
    async fn events_wait_for_a_missing_secret_file() {
        let fixture = Fixture::new();
        std::fs::remove_file(&fixture.target.secret_file).unwrap();
        let result = fixture.post(&message()).await;
        assert!(matches!(&result, DeliveryResult::Unavailable { reason, .. } if reason.starts_with("secret_file /")));
        std::fs::write(&fixture.target.secret_file, SECRET).unwrap();
        let accepted = async {
            while fixture.post(&message()).await != DeliveryResult::Accepted {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), accepted).await.unwrap();
        assert_eq!(fixture.receiver.requests().len(), 1);
    }

    #[tokio::test]
    async fn request_ends_at_the_timeout_of_its_handler() {
        let mut fixture = Fixture::new();
        assert_eq!(fixture.post(&message()).await, DeliveryResult::Accepted);
        fixture.target.timeout = Duration::from_secs(1);
        fixture.receiver.always(Response::never());
        let result = fixture.post(&message()).await;
        assert!(matches!(&result, DeliveryResult::TimedOut(reason) if reason.contains("timeout of 1s")), "{result:?}");
    }

    #[tokio::test]
    async fn responses_have_the_inboxs_meaning() {
        let fixture = Fixture::new();
        fixture.receiver.always(Response::status(200).stalled_body());
        assert_eq!(fixture.post(&message()).await, DeliveryResult::Accepted);
        fixture.receiver.always(Response::status(500).body("oops"));
        let reason = "the application responded with 500: oops".into();
        let aggregate = Fingerprint::of_aggregate(&identify(&message()).unwrap());
        let sent = SentEvent { aggregate, has_failed: false };
        assert_eq!(fixture.post(&message()).await, DeliveryResult::ServerError { reason, sent });
        fixture.receiver.always(Response::close());
        assert!(matches!(fixture.post(&message()).await, DeliveryResult::Ambiguous(_)));
        let busy = Response::status(503).header("date", "Wed, 21 Oct 2026 07:28:00 GMT");
        fixture.receiver.always(busy.header("retry-after", "Wed, 21 Oct 2026 07:28:09 GMT"));
        let reason = format!("{}: the application responded with 503", fixture.receiver.origin());
        let pause = Some(Duration::from_secs(9));
        assert_eq!(fixture.post(&message()).await, DeliveryResult::Unavailable { reason, pause });
    }
}
