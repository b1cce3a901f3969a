//! `GET /v1/openapi.json`.
//!
//! `openapi.json` has the paths, the parameters and the request bodies, which are parsed by hand. It refers to the
//! schemas of the responses by name. Those are derived from the types that the handlers return, and their doc comments
//! become the descriptions.

use std::sync::LazyLock;

use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use serde_json::{Map, Value};

use crate::control::erase::Erasure;
use crate::control::history::Sample;
use crate::http::response::Json;
use crate::http::{assets, captures, events, health, ndjson, operate, problem, queries};
use crate::status::document::Status;
use crate::status::tenant_summary::TenantList;
use crate::telemetry::recent_log::LogLine;
use crate::telemetry::request_log::LoggedRequest;
use outboxd_admin::reports::browse::{EventCounts, EventPayload};
use outboxd_inbox::commands::browse::{WaitingGroups, WaitingRow};
use outboxd_inbox::store::messages::MessageSummary;
use outboxd_store::outbox::audit::AuditEntry;

pub(super) static DOCUMENT: LazyLock<Value> = LazyLock::new(|| {
    let mut document = handwritten();
    let schemas = document["components"]["schemas"].as_object_mut().expect("openapi.json has schemas");
    schemas.extend(response_schemas());
    document
});

pub(super) async fn get() -> Json<&'static Value> {
    Json::new(&DOCUMENT)
}

fn handwritten() -> Value {
    serde_json::from_str(include_str!("openapi.json")).expect("openapi.json is JSON")
}

/// Returns the schemas of the responses and of the types in them, by name.
fn response_schemas() -> Map<String, Value> {
    let settings =
        SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut generator = settings.for_serialize().with_transform(RecursiveTransform(tidy)).into_generator();
    generator.subschema_for::<problem::ProblemDocument>();
    generator.subschema_for::<events::Accepted>();
    generator.subschema_for::<ndjson::ResultLine<'_>>();
    generator.subschema_for::<assets::AssetVersion>();
    generator.subschema_for::<queries::EventList>();
    generator.subschema_for::<queries::EventHistory>();
    generator.subschema_for::<LogLine>();
    generator.subschema_for::<captures::Capture>();
    generator.subschema_for::<EventCounts>();
    generator.subschema_for::<EventPayload>();
    generator.subschema_for::<MessageSummary>();
    generator.subschema_for::<WaitingRow>();
    generator.subschema_for::<WaitingGroups>();
    generator.subschema_for::<AuditEntry>();
    generator.subschema_for::<LoggedRequest>();
    generator.subschema_for::<Sample>();
    generator.subschema_for::<health::Liveness>();
    generator.subschema_for::<health::Readiness>();
    generator.subschema_for::<operate::OperateResponse>();
    generator.subschema_for::<Erasure>();
    generator.subschema_for::<Status>();
    generator.subschema_for::<TenantList>();
    generator.take_definitions(true)
}

/// Removes what concerns only the Rust source: the defaults for reading omitted fields, the formats of
/// Rust's unsigned integers, and the line breaks within a paragraph of a comment.
fn tidy(schema: &mut Schema) {
    schema.remove("default");
    if schema.get("format").and_then(Value::as_str).is_some_and(|format| format.starts_with("uint")) {
        schema.remove("format");
    }
    if let Some(Value::String(text)) = schema.get_mut("description") {
        *text = Vec::from_iter(text.split("\n\n").map(|paragraph| paragraph.replace('\n', " "))).join("\n\n");
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// Collects the text of every member with this name.
    fn collect<'a>(value: &'a Value, name: &str, found: &mut BTreeSet<&'a str>) {
        match value {
            Value::Object(members) => {
                found.extend(members.get(name).and_then(Value::as_str));
                members.values().for_each(|member| collect(member, name, found));
            }
            Value::Array(items) => items.iter().for_each(|item| collect(item, name, found)),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
        }
    }

    fn members(name: &str) -> BTreeSet<&'static str> {
        let mut found = BTreeSet::new();
        collect(&DOCUMENT, name, &mut found);
        assert!(found.len() > 20, "{found:?}");
        found
    }

    #[test]
    fn every_reference_resolves() {
        for reference in members("$ref") {
            assert!(DOCUMENT.pointer(reference.strip_prefix('#').unwrap()).is_some(), "{reference}");
        }
    }

    #[test]
    fn released_schemas_keep_their_names() {
        const RELEASED: &str = "Alive Asset AssetContent Capture Change CloudEvent Event EventCounts EventLine EventList
            EventWhole Letter LogLine Moment Payload Problem Ready Result ResultLine Sample StateCount Status Tenant Time
            WaitingCounts WaitingEvent WaitingId WebhookDelivery";
        for name in RELEASED.split_whitespace() {
            assert!(DOCUMENT["components"]["schemas"].get(name).is_some(), "{name}");
        }
    }

    #[test]
    fn no_two_schemas_have_the_same_name() {
        let handwritten = handwritten();
        for name in response_schemas().keys() {
            assert!(handwritten["components"]["schemas"].get(name).is_none(), "{name} is also in openapi.json");
            // schemars numbers the second type of a name.
            assert!(!name.ends_with(|last: char| last.is_ascii_digit()), "{name} needs #[schemars(rename)]");
        }
    }

    #[test]
    fn descriptions_are_written_for_clients() {
        let is_about_rust = |text: &&str| ["[`", "`None`", "::"].iter().any(|mark| text.contains(mark));
        assert_eq!(Vec::from_iter(members("description").into_iter().filter(is_about_rust)), [""; 0]);
    }
}
