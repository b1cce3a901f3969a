//! The statements that write captured changes to the outbox.
//!
//! The statements produce the same rows as an INSERT into `outboxd_emit`, but do not use that view. Some applications
//! drop all views before they alter a table, and ALTER TABLE fails while any trigger refers to a view that does not
//! exist.

use crate::common::plan::{Image, TriggerPlan};
use crate::common::row_json::OBJECT_END;
use outboxd_event::limits::{MAX_FOLLOWED_VERSION, MAX_VERSION};
use outboxd_store::sqlite::sql_text::literal;

/// A query that yields one event per row. No two rows may belong to the same aggregate.
pub(crate) struct EventQuery {
    pub(crate) id: String,
    pub(crate) event_type: String,
    /// The value of `data`, followed by the [`capture` member](crate::common::metadata).
    pub(crate) data: String,
    /// The FROM and WHERE clauses.
    pub(crate) source: String,
}

/// A UUID of version 7 (RFC 9562, section 5.7).
fn uuid() -> String {
    const MILLIS: &str = "CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER)";
    format!(
        "printf('%08x-%04x-7%03x-%04x-%012x', {MILLIS} >> 16, {MILLIS} & 65535, random() & 4095, 32768 + (random() & 16383), \
         random() & 281474976710655)"
    )
}

impl TriggerPlan {
    /// Returns two statements: the first increments the version counters of the aggregates, and the second inserts the
    /// events.
    pub(crate) fn emit(&self, queries: &[EventQuery]) -> [String; 2] {
        self.emit_with_headers(queries, None)
    }

    /// Like [`Self::emit`]. `headers` is an SQL expression for `headers_json`.
    fn emit_with_headers(&self, queries: &[EventQuery], headers: Option<&str>) -> [String; 2] {
        let (header_column, headers) =
            headers.map(|value| (", headers_json", format!(", {value}"))).unwrap_or_default();
        let union =
            |select: fn(&EventQuery) -> String| queries.iter().map(select).collect::<Vec<_>>().join(" UNION ALL ");
        let ids = union(|EventQuery { id, source, .. }| format!("SELECT {id} AS id {source}"));
        let events = union(|EventQuery { id, event_type, data, source }| {
            format!("SELECT {id} AS id, {event_type} AS type, {data} AS data {source}")
        });
        let ty = literal(&self.aggregate_type);
        let uuid = uuid();
        let members = format!(
            "'event_id', event_id, 'event_type', type, 'schema_version', 1, 'aggregate_type', {ty}, 'aggregate_id', id, \
             'aggregate_version', version, 'occurred_at', strftime('%Y-%m-%dT%H:%M:%fZ', 'now')"
        );
        let payload = if self.has_metadata {
            format!("rtrim(json_object({members}), '}}') || ',\"data\":' || data || '}}'")
        } else {
            format!("json_object({members}, 'data', json(data))")
        };
        // OFFSET keeps SQLite from flattening a subquery, which would evaluate the UUID twice and compile the rest once
        // per query.
        [
            format!(
                "INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version) \
                 SELECT {ty}, e.id, 1 + coalesce((SELECT max(aggregate_version) FROM outbox_events WHERE aggregate_type = {ty} \
                 AND aggregate_id = e.id AND aggregate_version < {MAX_FOLLOWED_VERSION}), 0) \
                 FROM ({ids} LIMIT -1 OFFSET 0) AS e WHERE 1 ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE \
                 SET version = 1 + max(excluded.version - 1, CASE WHEN version < {MAX_VERSION} THEN version ELSE 0 END)"
            ),
            format!(
                "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, \
                 schema_version, payload_json{header_column}) SELECT event_id, {ty}, id, version, type, 1, {payload}{headers} \
                 FROM (SELECT {uuid} AS event_id, e.id || '' AS id, e.type AS type, e.data AS data, (SELECT version \
                 FROM outboxd_versions WHERE aggregate_type = {ty} AND aggregate_id = e.id) AS version \
                 FROM ({events} LIMIT -1 OFFSET 0) AS e LIMIT -1 OFFSET 0)"
            ),
        ]
    }

    /// Returns the statements that write an event with the current state of each row of
    /// `SELECT ... {rows}`, in which the table is called `x`.
    pub fn snapshots(&self, event_type: &str, headers: Option<&str>, rows: &str) -> [String; 2] {
        let source = self.distinct_by_id(&self.id("x"), &self.snapshot_data(), rows);
        let query = EventQuery { id: "r.id".into(), event_type: literal(event_type), data: "r.json".into(), source };
        self.emit_with_headers(&[query], headers.map(literal).as_deref())
    }

    /// Returns the data of a snapshot of the row `x`.
    pub(crate) fn snapshot_data(&self) -> String {
        let render = |end: &str| self.json(&self.image_columns(), "x", end);
        self.written_data(&render(OBJECT_END), render)
    }

    /// Returns a FROM clause with the columns `r.id` and `r.json`, and one row per aggregate id. Two keys can have the
    /// same id, such as `x'ab'` and `'ab'`. If both rows were kept, their events would get the same version.
    fn distinct_by_id(&self, id: &str, json: &str, source: &str) -> String {
        let rows = format!("SELECT {id} AS id, {json} AS json {source}");
        if self.key.iter().all(|key| key.is_rowid) {
            return format!("FROM ({rows}) AS r");
        }
        format!(
            "FROM (SELECT id, json, min(n) FROM (SELECT *, row_number() OVER () AS n FROM ({rows})) \
             GROUP BY id COLLATE BINARY ORDER BY 3) AS r"
        )
    }

    /// Returns the `data` of an event: the pair of rows with `--image both`, and otherwise `single`.
    pub(crate) fn data(&self, before: &str, after: &str, single: &str) -> String {
        match self.image {
            Image::After | Image::Key => single.into(),
            Image::Both => format!("'{{\"before\":' || {before} || ',\"after\":' || {after} || '}}'"),
        }
    }

    pub(crate) fn event_type(&self, verb: &str) -> String {
        literal(&format!("{}.{verb}", self.aggregate_type))
    }
}
