//! The DDL of our tables, indexes, views and triggers.
//!
//! # Invariants
//!
//! - Every statement parses and runs on SQLite 3.35, the oldest version that applications may use. A single newer
//!   keyword would make the whole file a "malformed database schema" for them. This rules out STRICT, expressions in
//!   RAISE, the second argument of `json_valid`, and 'subsec'.
//! - No index uses a date expression, because SQLite versions round differently.
//! - Statements are written as SQLite stores them, so that `db check` can compare them.
//!
//! ORMs parse these definitions too. See [`super::portable`] for the resulting rules.

use super::{time_triggers, versions};
use crate::sqlite::sql_text::normalize;

/// The current schema version, stored in `outboxd_meta`. Numbers are never reused. The `versions` module lists the
/// earlier ones.
pub const VERSION: i64 = 6;

/// An always true condition that ends each view, so that connections notice when the view's triggers are restored.
///
/// A connection that has cached the schema while the triggers were missing rejects an INSERT without reading the file:
/// "cannot modify ... because it is a view". SQLite checks whether the cache is stale only if a name failed to resolve
/// while it prepared the statement. The ORDER BY term of a compound is tried against each SELECT in turn, and here `n`
/// does not resolve in the second one, which is legal. SQLite resolves a view once per cached schema, so this helps
/// with the connection's first use of the view.
///
/// The first SELECT is for SQLite 3.35, whose ALTER TABLE does not tolerate the unresolved name. ALTER TABLE does not
/// fold `0 AND 1` into `0`, so only there the term matches the first SELECT.
///
/// The whole SELECT of a view is stored on one line, because `drizzle-kit push` fails on any other view.
macro_rules! recheck_schema {
    () => {
        " WHERE EXISTS (SELECT 0 AND 1, 0 AS n UNION SELECT 0, 0 UNION SELECT n AND 1, n FROM (SELECT 0 AS n) ORDER BY n AND 1)"
    };
}

/// One object of the schema.
#[derive(Clone, Copy, Debug)]
pub struct SchemaObject {
    /// `table`, `index`, `trigger` or `view`.
    pub kind: &'static str,
    pub name: &'static str,
    /// The CREATE statement, without a trailing semicolon.
    pub sql: &'static str,
}

impl SchemaObject {
    /// Takes the name from the statement, which must start with `CREATE kind name`.
    const fn new(kind: &'static str, sql: &'static str) -> Self {
        let (_, rest) = sql.split_at("CREATE ".len() + kind.len() + " ".len());
        let mut end = 0;
        while rest.as_bytes()[end] != b' ' {
            end += 1;
        }
        Self { kind, name: rest.split_at(end).0, sql }
    }

    /// Returns whether the stored SQL is equivalent to this definition.
    pub(crate) fn matches(&self, stored: &str) -> bool {
        normalize(stored) == normalize(self.sql) || versions::is_slower_trigger(stored)
    }

    /// Returns whether the stored SQL is this view as earlier releases created it.
    pub fn is_earlier_view(&self, stored: &str) -> bool {
        self.sql.strip_suffix(recheck_schema!()).is_some_and(|earlier| normalize(stored) == normalize(earlier))
    }
}

/// Returns whether the stored SQL is our Debezium view, and not the application's own object named `outbox`.
pub fn is_debezium_view(stored: &str) -> bool {
    DEBEZIUM_VIEW.matches(stored) || DEBEZIUM_VIEW.is_earlier_view(stored)
}

pub(super) const fn table(sql: &'static str) -> SchemaObject {
    SchemaObject::new("table", sql)
}
pub(super) const fn index(sql: &'static str) -> SchemaObject {
    SchemaObject::new("index", sql)
}
pub(super) const fn trigger(sql: &'static str) -> SchemaObject {
    SchemaObject::new("trigger", sql)
}
const fn view(sql: &'static str) -> SchemaObject {
    SchemaObject::new("view", sql)
}

/// The columns of `outbox_events` that a classic table has too.
pub const CLASSIC_COLUMNS: [&str; 13] = [
    "event_id",
    "aggregate_type",
    "aggregate_id",
    "aggregate_version",
    "event_type",
    "schema_version",
    "payload_json",
    "status",
    "attempt_count",
    "available_at",
    "created_at",
    "published_at",
    "last_error",
];

/// The outbox table. The application supplies seven columns, and the rest have defaults.
///
/// The payload is last, so that reading other columns does not traverse its overflow pages. The CHECK on `status`
/// avoids IN, because SQLite would build a temporary table for a list of more than two values on every insert and
/// update.
pub const OUTBOX: SchemaObject = table(
    "CREATE TABLE outbox_events (
    event_id          TEXT NOT NULL UNIQUE,
    aggregate_type    TEXT NOT NULL,
    aggregate_id      TEXT NOT NULL,
    aggregate_version INTEGER NOT NULL CHECK (aggregate_version > 0),
    event_type        TEXT NOT NULL,
    schema_version    INTEGER NOT NULL CHECK (schema_version > 0),
    status            TEXT NOT NULL DEFAULT 'pending'
                      CHECK (status = 'pending' OR status = 'published' OR status = 'failed'),
    attempt_count     INTEGER NOT NULL DEFAULT 0,
    available_at      TEXT NOT NULL DEFAULT /* expr */ (strftime('%Y-%m-%d %H:%M:%f', 'now')),
    created_at        TEXT NOT NULL DEFAULT /* expr */ (strftime('%Y-%m-%d %H:%M:%f', 'now')),
    published_at      TEXT,
    last_error        TEXT,
    seq               INTEGER PRIMARY KEY AUTOINCREMENT CHECK (seq > 0),
    stream            TEXT,
    stream_seq        INTEGER,
    failing_since     INTEGER,
    holds             INTEGER NOT NULL DEFAULT 1,
    headers_json      TEXT,
    payload_json      TEXT NOT NULL,
    UNIQUE (aggregate_type, aggregate_id, aggregate_version)
)",
);

/// The inbox's deduplication records. An existing classic table has the same two columns and is left unchanged.
pub const PROCESSED: SchemaObject = table(
    "CREATE TABLE processed_events (
    event_id     TEXT PRIMARY KEY NOT NULL,
    processed_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP
)",
);

/// The table of the example domain, created only on request.
pub const ASSETS: SchemaObject = table(
    "CREATE TABLE assets (
    asset_id   TEXT PRIMARY KEY NOT NULL,
    name       TEXT NOT NULL,
    material   TEXT NOT NULL,
    version    INTEGER NOT NULL CHECK (version > 0),
    updated_at TEXT NOT NULL DEFAULT CURRENT_TIMESTAMP
)",
);

/// The last version of each asset that the inbox has applied, per source. Created on first use, like [`ASSETS`]. An
/// empty blob as the source marks a version from schema 5, which counts for every source.
pub const ASSET_VERSIONS: SchemaObject = table(
    "CREATE TABLE outboxd_asset_versions (
    asset_id TEXT NOT NULL,
    source   TEXT NOT NULL,
    version  INTEGER NOT NULL,
    PRIMARY KEY (asset_id, source)
) WITHOUT ROWID",
);

/// Responses to requests that carried an `Idempotency-Key`. Created on first use.
pub const IDEMPOTENCY: SchemaObject = table(
    "CREATE TABLE outboxd_idempotency (
    id      INTEGER PRIMARY KEY AUTOINCREMENT,
    key     TEXT NOT NULL UNIQUE,
    request TEXT NOT NULL,
    answer  TEXT NOT NULL,
    at      INTEGER NOT NULL
)",
);

/// The state of an external capture. Created on first use.
pub const LOG_TABLES: [SchemaObject; 3] = [
    table(
        "CREATE TABLE outboxd_log_captures (
    id             INTEGER PRIMARY KEY,
    aggregate_type TEXT NOT NULL UNIQUE,
    record         TEXT NOT NULL,
    known_rows     INTEGER NOT NULL DEFAULT 0,
    comparison     TEXT
)",
    ),
    table("CREATE TABLE outboxd_log_layouts (id INTEGER PRIMARY KEY, layout TEXT NOT NULL)"),
    table(
        "CREATE TABLE outboxd_log_rows (
    capture INTEGER NOT NULL,
    id      TEXT NOT NULL,
    hash    INTEGER NOT NULL,
    layout  INTEGER NOT NULL,
    key     BLOB NOT NULL,
    PRIMARY KEY (capture, id)
) WITHOUT ROWID",
    ),
];

/// The state of captured queries. Created on first use.
///
/// - `reads` has the read set of each document. The `segment` is computed from the document's key, and from the
///   boundaries, which are the rows with the segment -1.
/// - `rows` has, for a row that several documents have read, the hash of the columns that they have read.
/// - `stale` is the backlog. An entry is one document if `search` is -1, and otherwise the documents after `document` that
///   have made this search.
/// - `faults` has the documents that cannot be computed.
pub const QUERY_STATE: [SchemaObject; 5] = [
    table(
        "CREATE TABLE outboxd_query_reads (
    capture  INTEGER NOT NULL,
    segment  INTEGER NOT NULL,
    search   INTEGER NOT NULL,
    value    INTEGER NOT NULL,
    document BLOB NOT NULL,
    PRIMARY KEY (capture, segment, search, value, document)
) WITHOUT ROWID",
    ),
    table(
        "CREATE TABLE outboxd_query_rows (
    capture INTEGER NOT NULL,
    search  INTEGER NOT NULL,
    value   INTEGER NOT NULL,
    hash    INTEGER NOT NULL,
    PRIMARY KEY (capture, search, value)
) WITHOUT ROWID",
    ),
    table(
        "CREATE TABLE outboxd_query_stale (
    id       INTEGER PRIMARY KEY,
    capture  INTEGER NOT NULL,
    search   INTEGER NOT NULL,
    value    INTEGER NOT NULL,
    document BLOB NOT NULL,
    UNIQUE (search, value, document, capture)
)",
    ),
    table(
        "CREATE TABLE outboxd_query_faults (
    capture  INTEGER NOT NULL,
    id       TEXT NOT NULL,
    document BLOB NOT NULL,
    reason   TEXT NOT NULL,
    PRIMARY KEY (capture, id)
) WITHOUT ROWID",
    ),
    index("CREATE INDEX outboxd_query_backlog ON outboxd_query_stale (capture)"),
];

/// What is known about the application's [emit table](super::emit_table). Created on first use.
///
/// The first has an entry for each of its rows that has been read. The aggregate is set while the row has no event, and
/// the reason if the row itself is at fault. The second has the ids of the events, each with a hash of its content
/// unless that was erased, and the time at which its row has left the table.
pub const EMIT_STATE: [SchemaObject; 4] = [
    table(
        "CREATE TABLE outboxd_emit_rows (
    number    INTEGER PRIMARY KEY,
    hash      INTEGER NOT NULL,
    bytes     INTEGER NOT NULL,
    event_id  TEXT,
    aggregate TEXT,
    reason    TEXT
)",
    ),
    table(
        "CREATE TABLE outboxd_emit_ids (
    event_id   TEXT PRIMARY KEY NOT NULL,
    content    INTEGER,
    removed_at INTEGER
) WITHOUT ROWID",
    ),
    index("CREATE INDEX outboxd_emit_blocked ON outboxd_emit_rows (aggregate) WHERE aggregate IS NOT NULL"),
    index("CREATE INDEX outboxd_emit_removed ON outboxd_emit_ids (removed_at) WHERE removed_at IS NOT NULL"),
];

/// What the table handler remembers. Created on first use.
///
/// The first has a row for each table of each source, where `label` is the value of the source column. The second has
/// the last event of each of their rows, and keeps it after the row is deleted.
pub const COPY_TABLES: [SchemaObject; 2] = [
    table(
        "CREATE TABLE outboxd_copy_tables (
    id              INTEGER PRIMARY KEY,
    table_name      TEXT NOT NULL COLLATE NOCASE,
    label           TEXT NOT NULL,
    source          TEXT NOT NULL,
    aggregate_type  TEXT NOT NULL,
    source_column   TEXT,
    shape           TEXT,
    former_columns  TEXT,
    listed_at       INTEGER NOT NULL DEFAULT 0,
    is_selected     INTEGER NOT NULL DEFAULT 0,
    has_events      INTEGER NOT NULL DEFAULT 0,
    recency         INTEGER NOT NULL DEFAULT 0,
    shares_versions INTEGER NOT NULL DEFAULT 0,
    divergence      TEXT,
    is_recent       INTEGER NOT NULL DEFAULT 0,
    generation      INTEGER NOT NULL DEFAULT 0,
    resync          TEXT,
    arrived         INTEGER NOT NULL DEFAULT 0,
    active_at       INTEGER,
    confirmed_at    INTEGER,
    UNIQUE (table_name, label, source, aggregate_type),
    UNIQUE (source, aggregate_type, table_name, label)
)",
    ),
    table(
        "CREATE TABLE outboxd_copy_rows (
    copy       INTEGER NOT NULL,
    key        BLOB NOT NULL,
    version    INTEGER NOT NULL,
    at         INTEGER NOT NULL,
    generation INTEGER NOT NULL,
    PRIMARY KEY (copy, key)
) WITHOUT ROWID",
    ),
];

/// Optional tables. The last two are left over from schema 5, since an upgrade keeps them.
pub const OPTIONAL_TABLES: [&str; 15] = [
    IDEMPOTENCY.name,
    ASSET_VERSIONS.name,
    LOG_TABLES[0].name,
    LOG_TABLES[1].name,
    LOG_TABLES[2].name,
    QUERY_STATE[0].name,
    QUERY_STATE[1].name,
    QUERY_STATE[2].name,
    QUERY_STATE[3].name,
    EMIT_STATE[0].name,
    EMIT_STATE[1].name,
    COPY_TABLES[0].name,
    COPY_TABLES[1].name,
    "outboxd_inbox_failures",
    "outboxd_inbox_versions",
];

/// All required tables except the outbox and `processed_events`.
pub static TABLES: &[SchemaObject] = &[
    table("CREATE TABLE outboxd_meta (key TEXT PRIMARY KEY NOT NULL, value BLOB) WITHOUT ROWID"),
    table(
        "CREATE TABLE outboxd_leases (
    token          INTEGER PRIMARY KEY AUTOINCREMENT,
    epoch          INTEGER NOT NULL,
    publisher      INTEGER NOT NULL,
    leased_at      INTEGER NOT NULL,
    expires_at     INTEGER NOT NULL,
    stream_created TEXT,
    floor          INTEGER,
    seqs           TEXT NOT NULL
)",
    ),
    table(
        "CREATE TABLE outboxd_suspects (
    seq            INTEGER PRIMARY KEY,
    crashes        INTEGER NOT NULL DEFAULT 0,
    floor          INTEGER NOT NULL DEFAULT 0,
    stream_created TEXT NOT NULL DEFAULT '',
    replay         INTEGER NOT NULL DEFAULT 0,
    subjects       TEXT NOT NULL DEFAULT ''
)",
    ),
    table(
        "CREATE TABLE outboxd_touched (
    id             INTEGER PRIMARY KEY AUTOINCREMENT,
    aggregate_type TEXT NOT NULL,
    aggregate_id   TEXT NOT NULL
)",
    ),
    table(
        "CREATE TABLE outboxd_audit (
    id     INTEGER PRIMARY KEY AUTOINCREMENT,
    at     TEXT NOT NULL,
    actor  TEXT NOT NULL,
    verb   TEXT NOT NULL,
    target TEXT NOT NULL,
    detail TEXT
)",
    ),
    table(
        "CREATE TABLE outboxd_versions (
    aggregate_type TEXT NOT NULL,
    aggregate_id   TEXT NOT NULL,
    version        INTEGER NOT NULL,
    PRIMARY KEY (aggregate_type, aggregate_id)
) WITHOUT ROWID",
    ),
    table(
        "CREATE TABLE inbox_events (
    id                INTEGER PRIMARY KEY AUTOINCREMENT,
    source            TEXT,
    event_id          TEXT,
    event_type        TEXT,
    aggregate_type    TEXT,
    aggregate_id      TEXT,
    aggregate_version INTEGER,
    subject           TEXT NOT NULL,
    headers_json      TEXT,
    payload           BLOB NOT NULL,
    stream            TEXT,
    stream_seq        INTEGER,
    state             TEXT NOT NULL CHECK (state IN ('stored', 'done', 'dead')),
    reason            TEXT,
    received_at       TEXT NOT NULL DEFAULT /* expr */ (strftime('%Y-%m-%d %H:%M:%f', 'now')),
    done_at           TEXT,
    durable           TEXT NOT NULL DEFAULT ''
)",
    ),
    table(
        "CREATE TABLE outboxd_inbox_position (
    durable        TEXT PRIMARY KEY NOT NULL,
    stream         TEXT NOT NULL,
    stream_created TEXT NOT NULL,
    settled_seq    INTEGER NOT NULL,
    processed      INTEGER NOT NULL DEFAULT 0,
    duplicates     INTEGER NOT NULL DEFAULT 0,
    own_ids        INTEGER NOT NULL DEFAULT 0,
    seen_seq       INTEGER NOT NULL DEFAULT 0,
    seen_at        INTEGER NOT NULL DEFAULT 0,
    stale          INTEGER NOT NULL DEFAULT 0,
    missed         INTEGER NOT NULL DEFAULT 0
) WITHOUT ROWID",
    ),
    // Inbound events that are waiting to be applied, and dead letters that block them.
    table(
        "CREATE TABLE outboxd_inbox_waiting (
    id           INTEGER PRIMARY KEY AUTOINCREMENT,
    inbox        TEXT NOT NULL,
    lane         TEXT,
    retry_at     INTEGER,
    failures     INTEGER NOT NULL,
    reason       TEXT NOT NULL,
    letter       INTEGER,
    stream       TEXT NOT NULL,
    stream_seq   INTEGER NOT NULL,
    subject      TEXT NOT NULL,
    headers_json TEXT,
    payload      BLOB NOT NULL,
    bytes        INTEGER NOT NULL
)",
    ),
    // The captured tables and their capture options as JSON.
    table(
        "CREATE TABLE outboxd_captures (
    table_name TEXT PRIMARY KEY NOT NULL,
    spec       TEXT NOT NULL,
    created_at TEXT NOT NULL DEFAULT /* expr */ (strftime('%Y-%m-%d %H:%M:%f', 'now'))
) WITHOUT ROWID",
    ),
    // Rows that the current statement may remove through OR REPLACE, which fires no DELETE trigger. There are only a
    // few.
    table(
        "CREATE TABLE outboxd_capture_rows (
    id             INTEGER PRIMARY KEY,
    aggregate_type TEXT NOT NULL,
    aggregate_id   TEXT NOT NULL,
    data           TEXT NOT NULL,
    k1 BLOB, k2 BLOB, k3 BLOB, k4 BLOB, k5 BLOB, k6 BLOB, k7 BLOB, k8 BLOB
)",
    ),
];

/// The indexes. The first has the same name as the classic relay's, so that its `CREATE INDEX IF NOT EXISTS` is a
/// no-op.
pub static INDEXES: &[SchemaObject] = &[
    index("CREATE INDEX idx_outbox_delivery ON outbox_events (seq) WHERE status = 'pending'"),
    index("CREATE INDEX outboxd_failed ON outbox_events (aggregate_type, aggregate_id, seq) WHERE status = 'failed'"),
    // Lets the triggers keep one entry per aggregate, however often it is modified while no relay is running.
    index("CREATE INDEX outboxd_touched_key ON outboxd_touched (aggregate_type, aggregate_id)"),
    index("CREATE INDEX outboxd_inbox_state ON inbox_events (state, id)"),
    // Lookups by aggregate, by retry time (covering the totals), and by blocking dead letter.
    index("CREATE INDEX outboxd_inbox_lane ON outboxd_inbox_waiting (inbox, lane)"),
    index("CREATE INDEX outboxd_inbox_due ON outboxd_inbox_waiting (inbox, retry_at, bytes)"),
    index("CREATE INDEX outboxd_inbox_letter ON outboxd_inbox_waiting (letter) WHERE letter IS NOT NULL"),
];

/// The validation trigger that rejects unpublishable events on INSERT.
///
/// Constraints are not enough: a CHECK accepts 'many' and 1.5 as versions, OR IGNORE silently drops a row, and OR
/// REPLACE deletes one. No conflict clause overrides RAISE(ABORT).
///
/// SQLite compiles it whenever it prepares an INSERT, so each condition appears once, in as few statements as possible.
/// `NEW.seq` is -1 if the statement omits it. [`TIME_INSERT`] validates the times.
pub const GUARD_INSERT: SchemaObject = trigger(
    "CREATE TRIGGER outboxd_guard_insert BEFORE INSERT ON outbox_events
BEGIN
    SELECT CASE
        WHEN NEW.seq <> -1 THEN RAISE(ABORT, 'outboxd: seq is given by the database, leave it out')
        WHEN NEW.status IS NOT 'pending' THEN RAISE(ABORT, 'outboxd: a new event has status pending')
        WHEN typeof(NEW.event_id) <> 'text' OR NEW.event_id = ''
            THEN RAISE(ABORT, 'outboxd: event_id must be a text that is not empty')
        WHEN typeof(NEW.aggregate_type) <> 'text' OR NEW.aggregate_type = ''
            THEN RAISE(ABORT, 'outboxd: aggregate_type must be a text that is not empty')
        WHEN typeof(NEW.aggregate_id) <> 'text' OR NEW.aggregate_id = ''
            THEN RAISE(ABORT, 'outboxd: aggregate_id must be a text that is not empty')
        WHEN typeof(NEW.event_type) <> 'text' OR NEW.event_type = ''
            THEN RAISE(ABORT, 'outboxd: event_type must be a text that is not empty')
        WHEN typeof(NEW.aggregate_version) <> 'integer' OR NEW.aggregate_version NOT BETWEEN 1 AND 4611686018427387904
            THEN RAISE(ABORT, 'outboxd: aggregate_version must be an integer from 1 to 4611686018427387904')
        WHEN typeof(NEW.schema_version) <> 'integer' OR NEW.schema_version <= 0
            THEN RAISE(ABORT, 'outboxd: schema_version must be an integer above 0')
        WHEN NEW.attempt_count IS NOT 0 OR NEW.stream_seq IS NOT NULL OR NEW.failing_since IS NOT NULL
            THEN RAISE(ABORT, 'outboxd: attempt_count, stream_seq and failing_since are the relay''s, leave them out')
        WHEN json_valid(CAST(NEW.payload_json AS TEXT)) IS NOT 1 THEN RAISE(ABORT, 'outboxd: payload_json must be JSON')
        WHEN NEW.headers_json IS NOT NULL AND CASE WHEN typeof(NEW.headers_json) = 'text' AND json_valid(NEW.headers_json)
                THEN json_type(NEW.headers_json) <> 'object' OR length(CAST(NEW.headers_json AS BLOB)) > 16384 ELSE 1 END
            THEN RAISE(ABORT, 'outboxd: headers_json must be a JSON object of at most 16 KiB')
        WHEN NEW.created_at IS NULL OR NEW.available_at IS NULL
            THEN RAISE(ABORT, 'outboxd: created_at and available_at cannot be NULL; leave them out for the current time')
    END;
    SELECT CASE
        WHEN type <> 'text' OR value GLOB '*[' || char(1, 45, 31, 127) || ']*' OR instr(NEW.headers_json, '\\u0000')
            THEN RAISE(ABORT, 'outboxd: every value in headers_json must be a string without control characters')
        WHEN key = '' OR key GLOB '*[^-!#$%&''*+.^_`|~0-9A-Za-z]*'
                OR key GLOB '[Nn][Aa][Tt][Ss]-*' OR key GLOB '[Cc][Ee]-*' OR lower(key) GLOB 'outboxd-*'
            THEN RAISE(ABORT, 'outboxd: a name in headers_json must be a token of HTTP, and none of Nats-*, ce-*, Outboxd-*')
    END FROM json_each(NEW.headers_json) WHERE NEW.headers_json IS NOT NULL;
    SELECT CASE
        WHEN aggregate_type = NEW.aggregate_type AND aggregate_id = NEW.aggregate_id
                AND aggregate_version = NEW.aggregate_version AND event_type = NEW.event_type
                AND schema_version = NEW.schema_version AND CAST(payload_json AS BLOB) = CAST(NEW.payload_json AS BLOB)
            THEN RAISE(IGNORE)
        ELSE RAISE(ABORT, 'outboxd: a different event has this event_id')
    END FROM outbox_events WHERE event_id = NEW.event_id;
    SELECT RAISE(ABORT, 'outboxd: a different event has this version of the aggregate')
    FROM outbox_events WHERE aggregate_type = NEW.aggregate_type
        AND aggregate_id = NEW.aggregate_id AND aggregate_version = NEW.aggregate_version;
END",
);

/// The validation trigger that keeps an event's identity immutable and a manually edited event publishable.
///
/// The content of a pending row cannot change either. The relay may already have read it, and would publish the old
/// content.
pub const GUARD_UPDATE: SchemaObject = trigger(
    "CREATE TRIGGER outboxd_guard_update BEFORE UPDATE OF seq, event_id, aggregate_type, aggregate_id,
    aggregate_version, event_type, schema_version, payload_json, headers_json ON outbox_events
BEGIN
    SELECT RAISE(ABORT, 'outboxd: seq, event_id and the aggregate of an event cannot be changed')
    WHERE NEW.seq IS NOT OLD.seq OR NEW.event_id IS NOT OLD.event_id
        OR NEW.aggregate_type IS NOT OLD.aggregate_type OR NEW.aggregate_id IS NOT OLD.aggregate_id
        OR NEW.aggregate_version IS NOT OLD.aggregate_version;
    SELECT RAISE(ABORT, 'outboxd: event_type must be a text that is not empty, schema_version an integer above 0')
    WHERE typeof(NEW.event_type) <> 'text' OR NEW.event_type = ''
        OR typeof(NEW.schema_version) <> 'integer' OR NEW.schema_version <= 0;
    SELECT RAISE(ABORT, 'outboxd: payload_json must be JSON')
    WHERE NEW.payload_json IS NOT OLD.payload_json AND json_valid(CAST(NEW.payload_json AS TEXT)) IS NOT 1;
    SELECT RAISE(ABORT, 'outboxd: headers_json must be a JSON object')
    WHERE NEW.headers_json IS NOT OLD.headers_json AND NEW.headers_json IS NOT NULL
        AND CASE WHEN json_valid(NEW.headers_json) THEN json_type(NEW.headers_json) <> 'object' ELSE 1 END;
    SELECT RAISE(ABORT, 'outboxd: type, payload and headers of a pending event cannot be changed, the relay may have read it already; add another event')
    WHERE OLD.status = 'pending' AND (NEW.event_type IS NOT OLD.event_type
        OR NEW.schema_version IS NOT OLD.schema_version OR NEW.payload_json IS NOT OLD.payload_json
        OR NEW.headers_json IS NOT OLD.headers_json);
END",
);

/// Validates and normalizes the times of a new row.
pub const TIME_INSERT: SchemaObject = trigger(time_triggers::INSERT);

/// Validates and normalizes `available_at` when it is assigned.
pub const TIME_UPDATE: SchemaObject = trigger(time_triggers::UPDATE);

/// Records the aggregate of a row that is modified behind the relay's cursor in `outboxd_touched`. The entry always
/// gets a new ID, so that a relay that has read the previous entry does not delete the new one with it.
pub(crate) const TOUCH_UPDATE: SchemaObject = trigger(time_triggers::TOUCH_UPDATE);

/// Like [`TOUCH_UPDATE`], for the deletion of an unpublished row.
pub(crate) const TOUCH_DELETE: SchemaObject = trigger(
    "CREATE TRIGGER outboxd_touch_delete AFTER DELETE ON outbox_events
WHEN OLD.status <> 'published'
BEGIN
    DELETE FROM outboxd_touched WHERE aggregate_type = OLD.aggregate_type AND aggregate_id = OLD.aggregate_id;
    INSERT INTO outboxd_touched (aggregate_type, aggregate_id) VALUES (OLD.aggregate_type, OLD.aggregate_id);
END",
);

/// A shorthand for inserting events, which assigns the version and ID and builds the envelope. Application triggers and
/// capture triggers use it.
pub const EMIT_VIEW: SchemaObject = view(concat!(
    "CREATE VIEW outboxd_emit AS
SELECT aggregate_type, aggregate_id, event_type, payload_json AS data, schema_version, event_id, headers_json \
FROM outbox_events",
    recheck_schema!()
));

/// Generates a UUIDv7 (RFC 9562, section 5.7) and inserts again. This is a separate trigger because both the row and
/// the envelope need the ID, and SQLite may evaluate an expression with `randomblob` once for each use.
pub const EMIT_ID: SchemaObject = trigger(
    "CREATE TRIGGER outboxd_emit_id INSTEAD OF INSERT ON outboxd_emit
WHEN NEW.event_id IS NULL
BEGIN
    INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data, schema_version, headers_json, event_id)
    VALUES (NEW.aggregate_type, NEW.aggregate_id, NEW.event_type, NEW.data, NEW.schema_version, NEW.headers_json, lower(
        substr(printf('%012x', CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER)), 1, 8) || '-' ||
        substr(printf('%012x', CAST((julianday('now') - 2440587.5) * 86400000.0 + 0.5 AS INTEGER)), 9, 4) || '-7' ||
        substr(hex(randomblob(2)), 2) || '-' || substr('89ab', 1 + (random() & 3), 1) ||
        substr(hex(randomblob(2)), 2) || '-' || hex(randomblob(6))));
END",
);

/// Inserts the event with the next version from a counter, which survives the pruning of old rows. The counter is
/// raised to the highest version in the outbox, ignoring versions from
/// [`MAX_FOLLOWED_VERSION`](outboxd_event::limits::MAX_FOLLOWED_VERSION) up. [`GUARD_INSERT`] rejects a repeated ID, because
/// its version differs.
pub(crate) const EMIT_INSERT: SchemaObject = trigger(
    "CREATE TRIGGER outboxd_emit_insert INSTEAD OF INSERT ON outboxd_emit
WHEN NEW.event_id IS NOT NULL
BEGIN
    SELECT RAISE(ABORT, 'outboxd: aggregate_type must be a text that is not empty')
    WHERE typeof(NEW.aggregate_type) <> 'text' OR NEW.aggregate_type = '';
    SELECT RAISE(ABORT, 'outboxd: aggregate_id must be a text or an integer, and not empty')
    WHERE typeof(NEW.aggregate_id) NOT IN ('text', 'integer') OR NEW.aggregate_id = '';
    SELECT RAISE(ABORT, 'outboxd: data must be a JSON object')
    WHERE CASE WHEN json_valid(NEW.data) THEN json_type(NEW.data) <> 'object' ELSE 1 END;
    INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version)
    SELECT NEW.aggregate_type, CAST(NEW.aggregate_id AS TEXT), 1 + coalesce((SELECT max(aggregate_version)
        FROM outbox_events WHERE aggregate_type = NEW.aggregate_type
            AND aggregate_id = CAST(NEW.aggregate_id AS TEXT) AND aggregate_version < 4611686014132420608), 0)
    WHERE TRUE
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET version = 1 + max(excluded.version - 1,
        CASE WHEN version < 4611686018427387904 THEN version ELSE 0 END);
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, headers_json)
    SELECT NEW.event_id, NEW.aggregate_type, CAST(NEW.aggregate_id AS TEXT), v.version, NEW.event_type,
        coalesce(NEW.schema_version, 1), json_object('event_id', NEW.event_id, 'event_type', NEW.event_type,
            'schema_version', coalesce(NEW.schema_version, 1), 'aggregate_type', NEW.aggregate_type,
            'aggregate_id', CAST(NEW.aggregate_id AS TEXT), 'aggregate_version', v.version,
            'occurred_at', strftime('%Y-%m-%dT%H:%M:%fZ', 'now'), 'data', json(NEW.data)), NEW.headers_json
    FROM outboxd_versions AS v WHERE v.aggregate_type = NEW.aggregate_type
        AND v.aggregate_id = CAST(NEW.aggregate_id AS TEXT);
END",
);

/// The outbox with the column names of Debezium's outbox event router (`db migrate --compat debezium`).
pub const DEBEZIUM_VIEW: SchemaObject = view(concat!(
    "CREATE VIEW outbox AS
SELECT event_id AS id, aggregate_type AS aggregatetype, aggregate_id AS aggregateid, event_type AS type, \
    payload_json AS payload FROM outbox_events",
    recheck_schema!()
));

/// Inserts the event with the next version from a counter, which survives the pruning of old rows. A repeated ID keeps
/// its version, so that [`GUARD_INSERT`] can distinguish a retry from a different event.
pub(crate) const DEBEZIUM_INSERT: SchemaObject = trigger(
    "CREATE TRIGGER outboxd_debezium_insert INSTEAD OF INSERT ON outbox
BEGIN
    SELECT RAISE(ABORT, 'outboxd: id, aggregatetype and aggregateid must be given')
    WHERE NEW.id IS NULL OR NEW.aggregatetype IS NULL OR NEW.aggregateid IS NULL;
    INSERT INTO outboxd_versions (aggregate_type, aggregate_id, version)
    SELECT NEW.aggregatetype, NEW.aggregateid, 1 + coalesce((SELECT max(aggregate_version) FROM outbox_events
        WHERE aggregate_type = NEW.aggregatetype AND aggregate_id = NEW.aggregateid
            AND aggregate_version < 4611686014132420608), 0)
    WHERE NOT EXISTS (SELECT 1 FROM outbox_events WHERE event_id = NEW.id)
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET version = 1 + max(excluded.version - 1,
        CASE WHEN version < 4611686018427387904 THEN version ELSE 0 END);
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json)
    VALUES (NEW.id, NEW.aggregatetype, NEW.aggregateid, coalesce(
        (SELECT aggregate_version FROM outbox_events WHERE event_id = NEW.id),
        (SELECT version FROM outboxd_versions WHERE aggregate_type = NEW.aggregatetype
            AND aggregate_id = NEW.aggregateid)), NEW.type, 1, NEW.payload);
END",
);

/// Ignores deletes. Applications written for Debezium delete their row immediately, but the event must stay until it is
/// published and pruned.
pub(crate) const DEBEZIUM_DELETE: SchemaObject = trigger(
    "CREATE TRIGGER outboxd_debezium_delete INSTEAD OF DELETE ON outbox
BEGIN
    SELECT 1;
END",
);

/// The Debezium view and its triggers, in creation order.
pub static DEBEZIUM: &[SchemaObject] = &[DEBEZIUM_VIEW, DEBEZIUM_INSERT, DEBEZIUM_DELETE];

/// The triggers of the [version base](crate::outbox::version_base), which only a restore creates.
pub(crate) const VERSION_BASE_TRIGGERS: [&str; 2] = ["outboxd_version_base_insert", "outboxd_version_base_update"];

/// Triggers of the outbox and of its views.
pub static TRIGGERS: &[SchemaObject] =
    &[GUARD_INSERT, GUARD_UPDATE, TIME_INSERT, TIME_UPDATE, TOUCH_UPDATE, TOUCH_DELETE, EMIT_ID, EMIT_INSERT];

/// Returns the objects that `db init` creates, except `assets`, in creation order.
pub fn objects() -> impl DoubleEndedIterator<Item = &'static SchemaObject> {
    [&OUTBOX, &PROCESSED].into_iter().chain(TABLES).chain(INDEXES).chain([&EMIT_VIEW]).chain(TRIGGERS)
}
