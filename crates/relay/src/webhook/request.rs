//! Builds the request for an event from a webhook's settings.
//!
//! The request has the same descriptive headers as the event's message in the stream. Their values are
//! percent-encoded, so the text of an event never becomes a header line. Of `headers_json` only [`FORWARDED`] is sent,
//! because a producer must not be able to set headers such as `Authorization` or `Host`. The item of a batch has
//! no headers.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::fmt;
use std::sync::Arc;

use crate::webhook::batch::{self, BatchFormat};
use crate::webhook::expression::{
    BatchParameters, BatchTemplate, BodyTemplate, Filter, MethodTemplate, Parameters, PathTemplate,
};
use crate::webhook::headers::{HeadersBuilder, RequestHeaders};
use crate::webhook::route::Route;
use crate::webhook::settings::{WebhookSettings, matches_event_type};
use crate::webhook::types::{EventLabel, Prepared, RequestKind, WebhookRequest};
use outboxd_event::inbound::identity::{EventBody, InboundEvent, read_body, webhook_id};
use outboxd_event::time::to_rfc3339;
use outboxd_event::wire::body::{BodyFormat, JSON, encode_body};
use outboxd_event::wire::escape::all_bytes;
use outboxd_event::wire::headers::{HeaderSink, describe, describe_tenant};
use outboxd_event::wire::validation::check_columns;
use outboxd_event::{PendingEvent, headers, limits};

/// The headers of an event that are passed on to an HTTP endpoint.
pub const FORWARDED: [&str; 3] = ["content-type", "traceparent", "tracestate"];

/// Turns events into the requests of one webhook.
pub struct RequestBuilder {
    settings: Arc<WebhookSettings>,
    source: String,
    tenant: Option<Arc<str>>,
    filter: Option<Filter>,
    method: MethodTemplate,
    path: Option<PathTemplate>,
    body: Option<BodyTemplate>,
    batch_body: Option<BatchTemplate>,
}

impl RequestBuilder {
    /// Creates a builder. `source` identifies this database.
    pub fn new(settings: Arc<WebhookSettings>, source: &str) -> Self {
        let filter = settings.filter.as_deref().map(Filter::new);
        let method = MethodTemplate::new(&settings.method);
        let path = settings.path.as_deref().map(PathTemplate::new);
        let body = settings.body.as_deref().map(BodyTemplate::new);
        let batch_body = settings.batch_body.as_deref().map(BatchTemplate::new);
        Self { settings, source: source.to_owned(), tenant: None, filter, method, path, body, batch_body }
    }

    /// Makes the requests name the tenant, if there is one.
    pub fn with_tenant(self, tenant: Option<Arc<str>>) -> Self {
        Self { tenant, ..self }
    }

    pub fn webhook_name(&self) -> &str {
        &self.settings.name
    }

    /// Returns whether [`Self::prepare`] evaluates SQL, and so may block until the time limit of an expression.
    pub fn runs_sql(&self) -> bool {
        let has_computed_route = self.path.is_some() || matches!(self.method, MethodTemplate::Computed(_));
        self.filter.is_some() || self.body.is_some() || has_computed_route
    }

    /// Decides whether the event is sent, and builds its request.
    pub fn prepare(&self, event: &PendingEvent) -> Prepared {
        if !matches_event_type(&self.settings.event_types, &event.event_type)
            || event.is_of_resync()
            || event.is_read_back()
            || event.is_erased()
        {
            return Prepared::Skip;
        }
        self.build(event).unwrap_or_else(Prepared::Invalid)
    }

    fn build(&self, event: &PendingEvent) -> Result<Prepared, String> {
        if let Some(bytes) = event.oversize {
            return Err(format!(
                "payload_json has {bytes} bytes, but at most {} MiB can be sent; shorten it and run `outboxd events \
                 retry`, or remove this event with `outboxd events discard`",
                limits::PAYLOAD_BYTES >> 20
            ));
        }
        let parameters = LazyCell::new(|| self.parameters(event));
        if let Some(filter) = &self.filter
            && !filter.matches(&parameters)?
        {
            return Ok(Prepared::Skip);
        }
        check_columns(event).map_err(|error| error.to_string())?;

        let method = self.method.render(|| &*parameters)?;
        let mut path = self.path.as_ref().map(|path| path.render(&parameters)).transpose()?.unwrap_or_default();
        if self.settings.trailing_slash {
            path = path.with_trailing_slash();
        }
        let [data_type, traceparent, tracestate] = forwarded_headers(event);
        let time = LazyCell::new(|| to_rfc3339(&event.created_at));
        let content = match &self.body {
            Some(template) => template.render(&parameters, method)?,
            None => {
                let data_type = data_type.as_deref().unwrap_or(JSON);
                let format = self.settings.format;
                let time = if format == BodyFormat::CloudEvents { time.as_deref() } else { None };
                let has_batch_body = self.settings.batch.is_some() && self.batch_body.is_some();
                let corrected = if has_batch_body { with_corrected_payload(event) } else { None };
                let encoded = encode_body(corrected.as_ref().unwrap_or(event), &self.source, format, time, data_type);
                Some(encoded.map_err(|error| error.to_string())?)
            }
        };
        let (content_type, body) = content.unzip();
        let is_batch_item = self.settings.batch.is_some() && body.is_some();
        let mut request = WebhookRequest {
            id: webhook_id(&self.source, &event.event_id),
            route: Route { method, path },
            headers: RequestHeaders::default(),
            kind: if is_batch_item { RequestKind::BatchItem } else { RequestKind::Single },
            body: body.unwrap_or_default(),
            events: [EventLabel::new(event.seq, &event.event_id, &event.event_type, event.key.clone())].into(),
            tenant: self.tenant.clone(),
        };
        if is_batch_item {
            request.body = batch::compact(request.body)?;
            return Ok(Prepared::Send(request));
        }
        let mut headers = HeadersBuilder::new();
        describe(event, &self.source, time.as_deref(), content_type, &mut headers);
        describe_tenant(self.tenant.as_deref(), &mut headers);
        for (name, value) in [("traceparent", traceparent), ("tracestate", tracestate)] {
            if let Some(value) = value {
                headers.push_plain(name, &value);
            }
        }
        request.headers = headers.finish();
        Ok(Prepared::Send(request))
    }

    /// Returns whether [`Self::apply_batch_body`] changes this request, and so may block like [`Self::prepare`].
    pub fn has_batch_body_for(&self, request: &WebhookRequest) -> bool {
        self.batch_body.is_some() && request.kind == RequestKind::Batch
    }

    /// Replaces the body of a batch with the result of `batch_body`.
    ///
    /// # Errors
    /// The expression fails.
    pub fn apply_batch_body(&self, mut request: WebhookRequest) -> Result<WebhookRequest, String> {
        if request.kind != RequestKind::Batch {
            return Ok(request);
        }
        let Some(template) = &self.batch_body else { return Ok(request) };
        let batch = &String::from_utf8_lossy(&request.body);
        let (mut content_type, body) =
            template.render(&BatchParameters { batch, source: &self.source, tenant: self.tenant.as_deref() })?;
        // Whether lines are also valid JSON depends on their number.
        if self.settings.batch_format == BatchFormat::Ndjson && body.ends_with(b"\n") {
            content_type = batch::NDJSON;
        }
        request.body = body;
        request.headers = batch::headers(content_type, request.tenant.as_deref());
        Ok(request)
    }

    /// Returns the event as the SQL handler of an inbox would see it.
    fn parameters<'a>(&'a self, event: &'a PendingEvent) -> Parameters<'a> {
        let event = InboundEvent {
            source: self.source.as_str().into(),
            event_id: event.event_id.as_str().into(),
            event_type: event.event_type.as_str().into(),
            aggregate_type: Some(event.key.kind.as_str().into()),
            aggregate_id: Some(event.key.id.as_str().into()),
            aggregate_version: Some(event.aggregate_version),
            body: read_body(&event.payload, &event.event_id),
            is_structured: false,
            is_plain: false,
        };
        Parameters { event, tenant: self.tenant.as_deref() }
    }
}

impl fmt::Debug for RequestBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RequestBuilder").field("settings", &self.settings).finish_non_exhaustive()
    }
}

/// Returns the event with its payload as expressions read it, if that differs from the stored one.
fn with_corrected_payload(event: &PendingEvent) -> Option<PendingEvent> {
    match read_body(&event.payload, &event.event_id) {
        EventBody::Json { event: Cow::Owned(text), .. } => Some(PendingEvent { payload: text.into(), ..event.clone() }),
        _ => None,
    }
}

/// Returns the values of [`FORWARDED`]. An invalid one is left out, because the event is useful without it.
fn forwarded_headers(event: &PendingEvent) -> [Option<String>; 3] {
    let given = event.headers_json.as_deref().and_then(|json| headers::parse(json).ok()).unwrap_or_default();
    FORWARDED.map(|wanted| {
        let value = given.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted))?.1.trim();
        (!value.is_empty() && all_bytes(value, |byte| matches!(byte, b' '..=b'~'))).then(|| value.to_owned())
    })
}

#[cfg(test)]
mod tests;
