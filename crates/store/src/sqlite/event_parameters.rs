//! The named parameters through which SQL from the configuration reads an event.

use rusqlite::types::ToSql;

use outboxd_event::inbound::identity::{EventBody, InboundEvent};

/// The parameters that a statement may use.
pub(crate) const PARAMETERS: [&str; 9] = [
    ":event_id",
    ":event_type",
    ":aggregate_type",
    ":aggregate_id",
    ":aggregate_version",
    ":source",
    ":tenant",
    ":event",
    ":data",
];

/// Returns why a statement may not have a parameter with this name, unless it is one of [`PARAMETERS`].
pub fn parameter_problem(name: Option<&str>) -> Option<String> {
    let known = PARAMETERS.join(", ");
    match name {
        Some(name) if PARAMETERS.contains(&name) => None,
        Some(name) => Some(format!("there is no parameter {name}; use one of {known}")),
        None => Some(format!("parameters must be named; use {known}")),
    }
}

/// Returns the value of one of [`PARAMETERS`], or why the event has none.
pub fn parameter_value<'a>(
    name: &str,
    event: &'a InboundEvent<'_>,
    tenant: Option<&'a str>,
) -> Result<Box<dyn ToSql + 'a>, String> {
    Ok(match name {
        ":event_id" => Box::new(&*event.event_id),
        ":event_type" => Box::new(&*event.event_type),
        ":source" => Box::new(&*event.source),
        ":tenant" => Box::new(tenant),
        ":aggregate_type" => Box::new(event.aggregate_type.as_deref()),
        ":aggregate_id" => Box::new(event.aggregate_id.as_deref()),
        ":aggregate_version" => Box::new(event.aggregate_version),
        ":event" | ":data" => match &event.body {
            EventBody::Opaque(reason) => {
                return Err(format!("the statement needs {name}, but the body is unusable: {reason}"));
            }
            EventBody::Json { event: whole, .. } if name == ":event" => Box::new(&**whole),
            EventBody::Json { data, .. } => Box::new(data.as_deref()),
        },
        other => return Err(format!("there is no parameter {other}")),
    })
}
