//! How a message is stored in the columns that `inbox_events` and the waiting table share.

use outboxd_event::jetstream::inbound::{InboundHeaders, InboundMessage};

/// Serializes headers as a JSON object of strings, with an array for a repeated name. Returns `None` if there are none.
pub(crate) fn headers_json(headers: &InboundHeaders) -> Option<String> {
    (!headers.is_empty()).then(|| serde_json::Value::Object(headers_object(headers)).to_string())
}

pub(crate) fn headers_object(headers: &InboundHeaders) -> serde_json::Map<String, serde_json::Value> {
    use serde_json::Value;
    let mut object = serde_json::Map::new();
    for (name, value) in headers.iter() {
        let value = Value::String(value.to_owned());
        match object.get_mut(name) {
            None => drop(object.insert(name.to_owned(), value)),
            Some(Value::Array(values)) => values.push(value),
            Some(first) => *first = Value::Array(vec![first.take(), value]),
        }
    }
    object
}

pub fn parse_headers(json: Option<&str>) -> InboundHeaders {
    use serde_json::Value;
    let mut headers = InboundHeaders::default();
    if let Some(Ok(Value::Object(object))) = json.map(serde_json::from_str::<Value>) {
        for (name, value) in &object {
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            values.iter().filter_map(Value::as_str).for_each(|text| headers.push(name, text));
        }
    }
    headers
}

/// Reads a message from a row whose first columns are `stream_seq`, `subject`, `headers_json` and `payload`.
pub fn read_message(row: &rusqlite::Row<'_>) -> rusqlite::Result<InboundMessage> {
    Ok(InboundMessage {
        stream_seq: row.get::<_, Option<i64>>(0)?.unwrap_or(0).unsigned_abs(),
        subject: row.get(1)?,
        headers: parse_headers(row.get::<_, Option<String>>(2)?.as_deref()),
        payload: read_bytes(row, 3)?.into(),
        ..InboundMessage::default()
    })
}

pub(super) fn read_bytes(row: &rusqlite::Row<'_>, index: usize) -> rusqlite::Result<Vec<u8>> {
    Ok(row.get_ref(index)?.as_bytes_or_null()?.unwrap_or_default().to_vec())
}
