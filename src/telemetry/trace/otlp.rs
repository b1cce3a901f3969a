//! The span exporter: batched OTLP over HTTP with protobuf, on its own thread.
//!
//! An unreachable collector only loses spans. The queue is bounded, and the process waits at most [`SHUTDOWN_TIMEOUT`]
//! at exit, because the exporter's own shutdown has been reported to hang.

use std::sync::mpsc;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use opentelemetry::trace::{
    Link, Span, SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState, Tracer, TracerProvider,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_otlp::{Protocol, SpanExporter, WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{Sampler, SdkTracer, SdkTracerProvider};
use parking_lot::Mutex;

use super::{CreationContext, PublishSpan};
use crate::limits;
use outboxd_event::Millis;

/// The time limit for one export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the process waits at exit for the last spans to be exported.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

static TRACER: OnceLock<SdkTracer> = OnceLock::new();
static PROVIDER: Mutex<Option<SdkTracerProvider>> = Mutex::new(None);

/// Returns whether spans are exported.
pub(crate) fn is_on() -> bool {
    TRACER.get().is_some()
}

/// Starts exporting spans to `endpoint`, for example `http://127.0.0.1:4318`. Does nothing if it is empty.
///
/// Call this once per process, outside any async runtime.
///
/// # Errors
/// Returns the exporter's message if it rejects the endpoint.
pub(crate) fn start(endpoint: &str, source: &str) -> Result<(), String> {
    if endpoint.is_empty() {
        return Ok(());
    }
    let exporter = SpanExporter::builder()
        .with_http()
        .with_http_client(http_client()?)
        .with_protocol(Protocol::HttpBinary)
        .with_endpoint(format!("{}/v1/traces", endpoint.trim_end_matches('/')))
        .with_timeout(EXPORT_TIMEOUT)
        .build()
        .map_err(|error| error.to_string())?;
    let resource = Resource::builder()
        .with_service_name("outboxd")
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .with_attribute(KeyValue::new("service.instance.id", source.to_owned()))
        .build();
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource)
        // The applications have already sampled: only spans with a sampled link get here.
        .with_sampler(Sampler::AlwaysOn)
        .with_max_links_per_span(u32::try_from(limits::PUBLISH_WINDOW).unwrap_or(u32::MAX))
        .build();
    if TRACER.set(provider.tracer("outboxd")).is_ok() {
        *PROVIDER.lock() = Some(provider);
    }
    Ok(())
}

/// Creates the exporter's client. Its default one would need a process-wide TLS provider and the system's root
/// certificates, although the collector is reached without TLS.
fn http_client() -> Result<reqwest::blocking::Client, String> {
    #[allow(deprecated, reason = "the provider is not used for a connection")]
    let tls = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    let builder = reqwest::blocking::Client::builder().tls_backend_preconfigured(tls).timeout(EXPORT_TIMEOUT);
    builder.build().map_err(|error| error.to_string())
}

/// Flushes the remaining spans, waiting at most [`SHUTDOWN_TIMEOUT`].
pub(crate) fn stop() {
    let Some(provider) = PROVIDER.lock().take() else { return };
    let (result_tx, result_rx) = mpsc::channel();
    // If the shutdown hangs, this thread is abandoned and ends with the process.
    std::thread::spawn(move || {
        let _ = result_tx.send(provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT));
    });
    let error = match result_rx.recv_timeout(SHUTDOWN_TIMEOUT) {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {} s", SHUTDOWN_TIMEOUT.as_secs()),
    };
    tracing::warn!(error, "cannot export the last spans to the trace collector");
}

pub(super) fn export(publish: &PublishSpan, destination: &str, now: Millis) {
    let Some(tracer) = TRACER.get() else { return };
    let links: Vec<Link> = publish.contexts.iter().filter_map(link).collect();
    if !links.iter().any(|link| link.span_context.is_sampled()) {
        return;
    }
    let mut attributes = vec![
        KeyValue::new("messaging.system", "nats"),
        KeyValue::new("messaging.operation.type", "send"),
        KeyValue::new("messaging.operation.name", "publish"),
        KeyValue::new("messaging.destination.template", destination.to_owned()),
        KeyValue::new("messaging.batch.message_count", i64::try_from(publish.events).unwrap_or(i64::MAX)),
    ];
    attributes.extend(publish.error.map(|error| KeyValue::new("error.type", error)));
    let span = tracer
        .span_builder(format!("publish {destination}"))
        .with_kind(SpanKind::Client)
        .with_start_time(system_time(publish.started_at))
        .with_attributes(attributes)
        .with_links(links);
    // The span has no parent, because it is related to a different trace through each link.
    let mut span = tracer.build_with_context(span, &Context::new());
    if let Some(error) = publish.error {
        span.set_status(Status::error(error));
    }
    span.end_with_timestamp(system_time(now));
}

/// Returns a link to the span that created the event, or `None` if its `traceparent` is invalid.
fn link(creation: &CreationContext) -> Option<Link> {
    // The fields are version, trace ID, span ID and flags (W3C Trace Context, section 3.2). Later versions may add
    // more.
    let mut parts = creation.traceparent.trim().split('-');
    let version = parts.next()?;
    let trace = parts.next()?;
    let span = parts.next()?;
    let flags = parts.next()?;
    if version.len() != 2 || version == "ff" || trace.len() != 32 || span.len() != 16 || flags.len() != 2 {
        return None;
    }
    let flags = TraceFlags::new(u8::from_str_radix(flags, 16).ok()?);
    let trace = TraceId::from_hex(trace).ok()?;
    let span = SpanId::from_hex(span).ok()?;
    let state = creation.tracestate.parse::<TraceState>().unwrap_or_default();
    let context = SpanContext::new(trace, span, flags & TraceFlags::SAMPLED, true, state);
    let id = KeyValue::new("messaging.message.id", creation.event_id.clone());
    context.is_valid().then(|| Link::new(context, vec![id], 0))
}

fn system_time(at: Millis) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(at.max(0).unsigned_abs())
}
