-- The triggers of release 666941e that an INSERT into outbox_events compiles.

DROP TRIGGER outboxd_guard_insert;
CREATE TRIGGER outboxd_guard_insert BEFORE INSERT ON outbox_events
WHEN (NEW.seq = -1 AND NEW.status = 'pending'
    AND typeof(NEW.event_id) = 'text' AND NEW.event_id <> ''
    AND typeof(NEW.aggregate_type) = 'text' AND NEW.aggregate_type <> ''
    AND typeof(NEW.aggregate_id) = 'text' AND NEW.aggregate_id <> ''
    AND typeof(NEW.event_type) = 'text' AND NEW.event_type <> ''
    AND typeof(NEW.aggregate_version) = 'integer' AND NEW.aggregate_version BETWEEN 1 AND 4611686018427387904
    AND typeof(NEW.schema_version) = 'integer' AND NEW.schema_version > 0
    AND NEW.attempt_count IS 0 AND NEW.stream_seq IS NULL AND NEW.failing_since IS NULL
    AND json_valid(CAST(NEW.payload_json AS TEXT))
    AND NEW.headers_json IS NULL
    AND NEW.created_at IS NOT NULL AND NEW.available_at IS NOT NULL
) IS NOT TRUE
    OR EXISTS (SELECT 1 FROM outbox_events WHERE event_id = NEW.event_id)
    OR EXISTS (SELECT 1 FROM outbox_events WHERE aggregate_type = NEW.aggregate_type
        AND aggregate_id = NEW.aggregate_id AND aggregate_version = NEW.aggregate_version)
BEGIN
    SELECT RAISE(ABORT, 'outboxd: seq is given by the database, leave it out') WHERE NEW.seq <> -1;
    SELECT RAISE(ABORT, 'outboxd: a new event has status pending') WHERE NEW.status IS NOT 'pending';
    SELECT RAISE(ABORT, 'outboxd: event_id must be a text that is not empty')
    WHERE typeof(NEW.event_id) <> 'text' OR NEW.event_id = '';
    SELECT RAISE(ABORT, 'outboxd: aggregate_type must be a text that is not empty')
    WHERE typeof(NEW.aggregate_type) <> 'text' OR NEW.aggregate_type = '';
    SELECT RAISE(ABORT, 'outboxd: aggregate_id must be a text that is not empty')
    WHERE typeof(NEW.aggregate_id) <> 'text' OR NEW.aggregate_id = '';
    SELECT RAISE(ABORT, 'outboxd: event_type must be a text that is not empty')
    WHERE typeof(NEW.event_type) <> 'text' OR NEW.event_type = '';
    SELECT RAISE(ABORT, 'outboxd: aggregate_version must be an integer from 1 to 4611686018427387904')
    WHERE typeof(NEW.aggregate_version) <> 'integer' OR NEW.aggregate_version NOT BETWEEN 1 AND 4611686018427387904;
    SELECT RAISE(ABORT, 'outboxd: schema_version must be an integer above 0')
    WHERE typeof(NEW.schema_version) <> 'integer' OR NEW.schema_version <= 0;
    SELECT RAISE(ABORT, 'outboxd: attempt_count, stream_seq and failing_since are the relay''s, leave them out')
    WHERE NEW.attempt_count IS NOT 0 OR NEW.stream_seq IS NOT NULL OR NEW.failing_since IS NOT NULL;
    SELECT RAISE(ABORT, 'outboxd: payload_json must be JSON')
    WHERE json_valid(CAST(NEW.payload_json AS TEXT)) IS NOT 1;
    SELECT RAISE(ABORT, 'outboxd: headers_json must be a JSON object of at most 16 KiB')
    WHERE NEW.headers_json IS NOT NULL AND CASE WHEN typeof(NEW.headers_json) <> 'text' THEN 1
        WHEN json_valid(NEW.headers_json) IS NOT 1 THEN 1
        ELSE json_type(NEW.headers_json) <> 'object' OR length(CAST(NEW.headers_json AS BLOB)) > 16384 END;
    SELECT RAISE(ABORT, 'outboxd: every value in headers_json must be a string without control characters')
    FROM json_each(NEW.headers_json) AS h WHERE NEW.headers_json IS NOT NULL
        AND (h.type <> 'text' OR h.value GLOB '*[' || char(1) || '-' || char(31) || char(127) || ']*'
            OR instr(NEW.headers_json, '\u0000') > 0);
    SELECT RAISE(ABORT, 'outboxd: a name in headers_json must be a token of HTTP, and none of Nats-*, ce-*, Outboxd-*')
    FROM json_each(NEW.headers_json) AS h WHERE NEW.headers_json IS NOT NULL
        AND (h.key = '' OR h.key GLOB '*[^-!#$%&''*+.^_`|~0-9A-Za-z]*' OR lower(h.key) GLOB 'nats-*'
            OR lower(h.key) GLOB 'ce-*' OR lower(h.key) GLOB 'outboxd-*');
    SELECT RAISE(ABORT, 'outboxd: created_at and available_at cannot be NULL; leave them out for the current time')
    WHERE NEW.created_at IS NULL OR NEW.available_at IS NULL;
    SELECT RAISE(IGNORE) FROM outbox_events WHERE event_id = NEW.event_id
        AND aggregate_type = NEW.aggregate_type AND aggregate_id = NEW.aggregate_id
        AND aggregate_version = NEW.aggregate_version AND event_type = NEW.event_type
        AND schema_version = NEW.schema_version
        AND CAST(payload_json AS BLOB) = CAST(NEW.payload_json AS BLOB);
    SELECT RAISE(ABORT, 'outboxd: a different event has this event_id')
    FROM outbox_events WHERE event_id = NEW.event_id;
    SELECT RAISE(ABORT, 'outboxd: a different event has this version of the aggregate')
    FROM outbox_events WHERE aggregate_type = NEW.aggregate_type
        AND aggregate_id = NEW.aggregate_id AND aggregate_version = NEW.aggregate_version;
END;

DROP TRIGGER outboxd_time_insert;
CREATE TRIGGER outboxd_time_insert AFTER INSERT ON outbox_events
WHEN NOT (NEW.available_at IS datetime(substr(NEW.available_at, 1, 19), '+0 days') || substr(NEW.available_at, 20) AND NEW.available_at >= '0'
        AND (length(NEW.available_at) = 19
            OR length(NEW.available_at) BETWEEN 21 AND 29 AND rtrim(substr(NEW.available_at, 20), '0123456789') = '.')) IS TRUE
    OR NEW.created_at IS NOT NEW.available_at AND NOT (NEW.created_at IS datetime(substr(NEW.created_at, 1, 19), '+0 days') || substr(NEW.created_at, 20) AND NEW.created_at >= '0'
        AND (length(NEW.created_at) = 19
            OR length(NEW.created_at) BETWEEN 21 AND 29 AND rtrim(substr(NEW.created_at, 20), '0123456789') = '.')) IS TRUE
BEGIN
    UPDATE outbox_events SET available_at = NEW.available_at, created_at = coalesce((
        SELECT utc || substr(coalesce(nullif(s, ''), ':00'), 1, 13) FROM (
          SELECT s, m, strftime('%Y-%m-%d %H:%M', m || CASE
              WHEN z IN ('', 'Z', 'z', 'UTC', 'GMT') OR z GLOB 'Z[[]*]' THEN '+00:00'
              WHEN z GLOB '[+-]??' THEN z || ':00'
              WHEN z GLOB '[+-]????' OR z GLOB '[+-]???? [A-Z+-]*' THEN substr(z, 1, 3) || ':' || substr(z, 4, 2)
              WHEN z GLOB '[+-]??:??' OR z GLOB '[+-]??:??[[]*]' THEN substr(z, 1, 6) END) AS utc
          FROM (
            SELECT substr(t, 1, 10) || ' ' || substr(t, 12, 5) AS m, ltrim(ltrim(substr(t, 17), '0123456789:.')) AS z,
                substr(t, 17, length(t) - 16 - length(ltrim(substr(t, 17), '0123456789:.'))) AS s
            FROM (
              SELECT CASE WHEN v GLOB '????-??-??' THEN v || ' 00:00'
                  WHEN v GLOB '*[^0-9.]*' OR v GLOB '*.*.*' OR v GLOB '*.' THEN v
                  WHEN CAST(v AS INTEGER) BETWEEN 100000000 AND 99999999999
                      THEN datetime(CAST(v AS INTEGER), 'unixepoch') || ltrim(v, '0123456789')
                  WHEN CAST(v AS INTEGER) BETWEEN 1000000000000 AND 9999999999999
                      THEN datetime(CAST(v AS INTEGER) / 1000, 'unixepoch') || printf('.%03d', CAST(v AS INTEGER) % 1000) END AS t
              FROM (SELECT trim(NEW.created_at, char(32, 9, 10, 13)) AS v) LIMIT 1 OFFSET 0)
            WHERE t GLOB '????-??-??[ Tt]??:??*' LIMIT 1 OFFSET 0) LIMIT 1 OFFSET 0)
        WHERE utc >= '0' AND m = strftime('%Y-%m-%d %H:%M', m, '+0 days')
          AND (s = '' OR s GLOB ':[0-5][0-9]' OR s GLOB ':[0-5][0-9].[0-9]*' AND substr(s, 5) NOT GLOB '*[^0-9]*')),
        RAISE(ABORT, 'outboxd: created_at must be a time such as 2026-12-01 08:30:00 (UTC) or 2026-12-01T09:30:00+01:00, or Unix seconds or milliseconds'))
    WHERE seq = NEW.seq;
END;

DROP TRIGGER outboxd_time_update;
CREATE TRIGGER outboxd_time_update AFTER UPDATE OF available_at ON outbox_events
WHEN NOT (NEW.available_at IS datetime(substr(NEW.available_at, 1, 19), '+0 days') || substr(NEW.available_at, 20) AND NEW.available_at >= '0'
        AND (length(NEW.available_at) = 19
            OR length(NEW.available_at) BETWEEN 21 AND 29 AND rtrim(substr(NEW.available_at, 20), '0123456789') = '.')) IS TRUE
BEGIN
    UPDATE outbox_events SET available_at = coalesce((
        SELECT utc || substr(coalesce(nullif(s, ''), ':00'), 1, 13) FROM (
          SELECT s, m, strftime('%Y-%m-%d %H:%M', m || CASE
              WHEN z IN ('', 'Z', 'z', 'UTC', 'GMT') OR z GLOB 'Z[[]*]' THEN '+00:00'
              WHEN z GLOB '[+-]??' THEN z || ':00'
              WHEN z GLOB '[+-]????' OR z GLOB '[+-]???? [A-Z+-]*' THEN substr(z, 1, 3) || ':' || substr(z, 4, 2)
              WHEN z GLOB '[+-]??:??' OR z GLOB '[+-]??:??[[]*]' THEN substr(z, 1, 6) END) AS utc
          FROM (
            SELECT substr(t, 1, 10) || ' ' || substr(t, 12, 5) AS m, ltrim(ltrim(substr(t, 17), '0123456789:.')) AS z,
                substr(t, 17, length(t) - 16 - length(ltrim(substr(t, 17), '0123456789:.'))) AS s
            FROM (
              SELECT CASE WHEN v GLOB '????-??-??' THEN v || ' 00:00'
                  WHEN v GLOB '*[^0-9.]*' OR v GLOB '*.*.*' OR v GLOB '*.' THEN v
                  WHEN CAST(v AS INTEGER) BETWEEN 100000000 AND 99999999999
                      THEN datetime(CAST(v AS INTEGER), 'unixepoch') || ltrim(v, '0123456789')
                  WHEN CAST(v AS INTEGER) BETWEEN 1000000000000 AND 9999999999999
                      THEN datetime(CAST(v AS INTEGER) / 1000, 'unixepoch') || printf('.%03d', CAST(v AS INTEGER) % 1000) END AS t
              FROM (SELECT trim(NEW.available_at, char(32, 9, 10, 13)) AS v) LIMIT 1 OFFSET 0)
            WHERE t GLOB '????-??-??[ Tt]??:??*' LIMIT 1 OFFSET 0) LIMIT 1 OFFSET 0)
        WHERE utc >= '0' AND m = strftime('%Y-%m-%d %H:%M', m, '+0 days')
          AND (s = '' OR s GLOB ':[0-5][0-9]' OR s GLOB ':[0-5][0-9].[0-9]*' AND substr(s, 5) NOT GLOB '*[^0-9]*')),
        CASE WHEN NEW.available_at IS NEW.created_at OR NEW.available_at IN ('', '0') AND NEW.available_at IS NOT OLD.available_at
            THEN CURRENT_TIMESTAMP END,
        RAISE(ABORT, 'outboxd: available_at must be a time such as 2026-12-01 08:30:00 (UTC) or 2026-12-01T09:30:00+01:00, or Unix seconds or milliseconds'))
    WHERE seq = NEW.seq;
END;

DROP TRIGGER outboxd_touch_update;
CREATE TRIGGER outboxd_touch_update AFTER UPDATE OF status, available_at ON outbox_events
WHEN OLD.status = 'failed' OR NEW.status = 'pending' AND (OLD.status <> 'pending'
    OR OLD.available_at IS NOT NEW.available_at AND (OLD.available_at IS datetime(substr(OLD.available_at, 1, 19), '+0 days') || substr(OLD.available_at, 20) AND OLD.available_at >= '0'
        AND (length(OLD.available_at) = 19
            OR length(OLD.available_at) BETWEEN 21 AND 29 AND rtrim(substr(OLD.available_at, 20), '0123456789') = '.')) IS TRUE)
BEGIN
    DELETE FROM outboxd_touched WHERE aggregate_type = NEW.aggregate_type AND aggregate_id = NEW.aggregate_id;
    INSERT INTO outboxd_touched (aggregate_type, aggregate_id) VALUES (NEW.aggregate_type, NEW.aggregate_id);
END;
