//! The headers that describe an event.
//!
//! The `ce-*` headers follow the binary content mode of the CloudEvents bindings for NATS and HTTP, so their values are
//! percent-encoded. The remaining envelope fields are sent as `Outboxd-*` headers.

use crate::PendingEvent;

/// The version of the CloudEvents specification.
pub(super) const SPEC_VERSION: &str = "1.0";
pub(crate) const CONTENT_TYPE: &str = "Content-Type";

/// Receives the headers that describe an event.
pub trait HeaderSink {
    /// Appends a header whose value is known to be valid.
    fn push_plain(&mut self, name: &'static str, value: &str);

    /// Appends a header with a percent-encoded value.
    fn push_encoded(&mut self, name: &'static str, value: &str);

    /// Appends a header with an integer value.
    #[inline(always)]
    fn push_number(&mut self, name: &'static str, value: i64) {
        self.push_plain(name, itoa::Buffer::new().format(value));
    }
}

/// Writes the headers that describe an event, which are the same for the stream and for webhooks. `content_type` must
/// be a valid header value.
pub fn describe(
    event: &PendingEvent,
    source: &str,
    time: Option<&str>,
    content_type: Option<&str>,
    headers: &mut impl HeaderSink,
) {
    headers.push_plain("ce-specversion", SPEC_VERSION);
    headers.push_encoded("ce-id", &event.event_id);
    headers.push_encoded("ce-source", source);
    headers.push_encoded("ce-type", &event.event_type);
    headers.push_encoded("ce-subject", &event.key.id);
    if let Some(time) = time {
        headers.push_plain("ce-time", time);
    }
    if let Some(content_type) = content_type {
        headers.push_plain(CONTENT_TYPE, content_type);
    }
    headers.push_encoded("Outboxd-Aggregate-Type", &event.key.kind);
    headers.push_encoded("Outboxd-Aggregate-Id", &event.key.id);
    headers.push_number("Outboxd-Aggregate-Version", event.aggregate_version);
    headers.push_number("Outboxd-Schema-Version", event.schema_version);
    headers.push_number("Outboxd-Seq", event.seq);
}

/// Writes the header that names the tenant whose file has the event, if there is one.
pub fn describe_tenant(tenant: Option<&str>, headers: &mut impl HeaderSink) {
    if let Some(tenant) = tenant {
        headers.push_encoded("Outboxd-Tenant", tenant);
    }
}
