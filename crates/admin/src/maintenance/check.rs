//! Read-only database checks for `db check` and `doctor`: integrity, our schema, captures, webhooks and invalid rows.
//!
//! A check that reaches its time limit says so, and never claims that unread data is intact.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;
use serde::Serialize;

use outboxd_capture::{self as capture, Captures};
use outboxd_event::text::count_with;
use outboxd_setup::direct;
use outboxd_store::outbox::replay::is_erased;
use outboxd_store::schema::{self, SchemaLayout, ddl, dependents, migration_tools, webhooks};
use outboxd_store::sqlite::connection::with_time_limit;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::integrity::{self, CheckDepth, InconsistentTable};
use outboxd_store::sqlite::sql_text::{quote, tokens};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    Ok,
    Warn,
    Fail,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub check: &'static str,
    pub level: Level,
    /// What was found.
    pub detail: String,
    /// The command or configuration line that fixes it. Empty if no action is needed.
    pub fix: String,
}

impl Finding {
    pub fn ok(check: &'static str, detail: impl Into<String>) -> Self {
        Self { check, level: Level::Ok, detail: detail.into(), fix: String::new() }
    }

    pub fn warn(check: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check, level: Level::Warn, detail: detail.into(), fix: fix.into() }
    }

    pub fn fail(check: &'static str, detail: impl Into<String>, fix: impl Into<String>) -> Self {
        Self { check, level: Level::Fail, detail: detail.into(), fix: fix.into() }
    }
}

/// Runs all checks without a time limit. SQLite's integrity check reads the whole file.
///
/// # Errors
/// Fails if the database cannot be read or has no supported outboxd schema.
pub fn check(path: &Path) -> Result<Vec<Finding>> {
    direct::read(path, |conn| run_checks(conn, None))
}

/// Runs the checks on an initialized database. `time_limit` applies to each expensive check separately.
///
/// # Errors
/// Fails if the database cannot be read.
pub fn run_checks(conn: &Connection, time_limit: Option<Duration>) -> Result<Vec<Finding>> {
    let mut findings = integrity(conn, time_limit)?;
    findings.push(journal_mode(conn)?);
    if let SchemaLayout::Ours { version } = schema::inspect(conn)?
        && version != ddl::VERSION
    {
        // Triggers can only be compared with this program's definitions, which an upgrade installs anyway.
        let detail = format!(
            "version {version}, so triggers were not checked; the daemon or `{migrate}` upgrades it to {}",
            ddl::VERSION,
            migrate = suggest!(DbMigrate)
        );
        findings.push(Finding::ok("schema", detail));
    } else {
        findings.push(match schema::differences(conn)?.as_slice() {
            [] => Finding::ok("schema", format!("version {}", ddl::VERSION)),
            different => Finding::fail("schema", different.join("; "), suggest!(DbMigrate).to_string()),
        });
        findings.push(triggers(conn)?);
        findings.push(captures(conn)?);
    }
    findings
        .extend(migration_tools::find(conn)?.into_iter().map(|tool| Finding::ok("migration tool", tool.to_string())));
    findings.push(foreign_keys(conn, time_limit)?);
    // The schema check has reported webhook tables that are missing or lack a column.
    let webhook_checks = if can_read_webhooks(conn)? { WEBHOOK_CHECKS } else { &[] };
    for rule in ROW_CHECKS.iter().chain(webhook_checks) {
        findings.push(rule.run(conn, time_limit)?);
    }
    Ok(findings)
}

const STEP: &str = "check the database";

fn can_read_webhooks(conn: &Connection) -> Result<bool> {
    Ok(webhooks::exist(conn)? && WEBHOOK_CHECKS.iter().all(|rule| conn.prepare(rule.sql).is_ok()))
}

fn not_finished(check: &'static str, time_limit: Option<Duration>) -> Finding {
    let seconds = time_limit.unwrap_or_default().as_secs_f64();
    Finding::ok(
        check,
        format!("not finished within {seconds} s; `{check}` has no time limit", check = suggest!(DbCheck)),
    )
}

/// Returns one finding, or one for each inconsistent virtual table, because each has its own remedy.
fn integrity(conn: &Connection, time_limit: Option<Duration>) -> Result<Vec<Finding>> {
    const NAME: &str = "integrity";
    let depth = if time_limit.is_some() { CheckDepth::Quick } else { CheckDepth::Full };
    let Some(report) = with_time_limit(conn, time_limit, || integrity::check(conn, depth))? else {
        return Ok(vec![not_finished(NAME, time_limit)]);
    };
    if !report.corruption.is_empty() {
        let fix = format!(
            "stop every program that uses the database, then restore the latest backup: {}",
            suggest!(DbRestore, "BACKUP")
        );
        return Ok(vec![Finding::fail(NAME, report.corruption.join("; "), fix)]);
    }
    let mut findings: Vec<Finding> = report.inconsistent.into_iter().map(|table| virtual_table(NAME, table)).collect();
    if findings.is_empty() || !report.unchecked.is_empty() {
        findings.push(Finding::ok(NAME, not_checked(&report.unchecked)));
    }
    Ok(findings)
}

fn virtual_table(
    check: &'static str,
    InconsistentTable { table, detail, has_external_content }: InconsistentTable,
) -> Finding {
    let rebuild = format!("INSERT INTO {0} ({0}) VALUES ('rebuild')", quote(&table));
    if has_external_content {
        Finding::warn(check, detail, format!("if the index should match its content table, run: {rebuild}"))
    } else {
        Finding::fail(
            check,
            detail,
            format!("rebuild the table or restore a backup; to rebuild a full-text index, run: {rebuild}"),
        )
    }
}

fn not_checked(parts: &[String]) -> String {
    if parts.is_empty() { String::new() } else { format!("not checked: {}", parts.join("; ")) }
}

/// Checks each table separately, because SQLite rejects the whole check if it cannot compile one foreign key.
fn foreign_keys(conn: &Connection, time_limit: Option<Duration>) -> Result<Finding> {
    const NAME: &str = "foreign keys";
    const SQL: &str = "SELECT count(*) FROM pragma_foreign_key_check(?1)";
    let mut violations = 0;
    let mut unchecked = Vec::new();
    let count = || {
        for table in integrity::ordinary_tables(conn)? {
            match integrity::attempt(conn.fetch_one(SQL, [&table], |row| row.get::<_, i64>(0)))? {
                Ok(count) => violations += count.unsigned_abs(),
                Err(why) => unchecked.push(format!("{table} ({why})")),
            }
        }
        Ok(())
    };
    if with_time_limit(conn, time_limit, count)?.is_none() {
        return Ok(not_finished(NAME, time_limit));
    }
    if violations == 0 {
        return Ok(Finding::ok(NAME, not_checked(&unchecked)));
    }
    let mut detail =
        format!("{} a foreign key of the application", count_with(violations, "row violates", "rows violate"));
    if !unchecked.is_empty() {
        detail += &format!("; {}", not_checked(&unchecked));
    }
    Ok(Finding::warn(NAME, detail, "list them with PRAGMA foreign_key_check"))
}

fn journal_mode(conn: &Connection) -> Result<Finding> {
    let mode: String = conn.query_row("PRAGMA journal_mode", [], |r| r.get(0)).step("read the journal mode")?;
    Ok(if mode.eq_ignore_ascii_case("wal") {
        Finding::ok("journal mode", mode)
    } else {
        Finding::warn("journal mode", mode, "PRAGMA journal_mode = WAL; the daemon converts the file when it starts")
    })
}

/// Reports the application's triggers on the outbox. UPDATE and DELETE triggers run for every published and every
/// pruned row.
fn triggers(conn: &Connection) -> Result<Finding> {
    const NAME: &str = "foreign triggers";
    let foreign = dependents::find(conn)?.triggers;
    // The triggering operation precedes the keyword ON.
    let slow = |sql: &str| {
        let words = tokens(sql).into_iter().map(|token| token.text.to_ascii_lowercase());
        words.take_while(|word| word != "on").any(|word| word == "update" || word == "delete")
    };
    let names = |is_slow: bool| -> Vec<&str> {
        foreign.iter().filter(|(_, sql)| slow(sql) == is_slow).map(|(name, _)| name.as_str()).collect()
    };
    let slow = names(true);
    let harmless = names(false);
    Ok(if slow.is_empty() {
        Finding::ok(NAME, harmless.join(", "))
    } else {
        let drop: Vec<String> = slow.iter().map(|name| format!("DROP TRIGGER {}", quote(name))).collect();
        Finding::warn(
            NAME,
            format!("triggers on outbox_events run whenever outboxd updates or deletes a row: {}", slow.join(", ")),
            format!("{}, unless the application needs these triggers", drop.join("; ")),
        )
    })
}

fn captures(conn: &Connection) -> Result<Finding> {
    const NAME: &str = "captured tables";
    // The daemon repairs those of another file, and the status reports what it cannot.
    if let Captures::External(report) = Captures::read(conn)? {
        return Ok(Finding::ok(NAME, report.tables().join(", ")));
    }
    let all = capture::list(conn)?;
    let drifted: Vec<_> = all.iter().filter(|c| c.state != capture::DriftState::Ok).collect();
    if drifted.is_empty() {
        return Ok(Finding::ok(NAME, all.iter().map(|c| c.table.as_str()).collect::<Vec<_>>().join(", ")));
    }
    const SHOWN: usize = 5;
    let mut details: Vec<String> = drifted.iter().take(SHOWN).map(|c| format!("{}: {}", c.table, c.detail)).collect();
    if drifted.len() > SHOWN {
        details.push(format!("`{list}` shows {} more", drifted.len() - SHOWN, list = suggest!(CaptureList)));
    }
    let existing = capture::inline::backfill::existing_tables(conn)?;
    let has_no_table = |table: &String| schema::columns(conn, table).is_ok_and(|columns| columns.is_empty());
    let dropped = drifted.iter().filter(|c| !existing.contains(&c.table) && has_no_table(&c.table)).count();
    // With names, a refresh fails as a whole if one of the tables was dropped.
    let fix = match drifted.as_slice() {
        [first, ..] if dropped == drifted.len() => suggest!(CaptureRemove, first.table).to_string(),
        [only] if schema::columns(conn, &only.table).is_ok_and(|columns| !columns.is_empty()) => {
            suggest!(CaptureRefresh, only.table).to_string()
        }
        _ => suggest!(CaptureRefresh).to_string(),
    };
    Ok(Finding::fail(NAME, details.join("; "), fix))
}

/// A check for rows that should not exist.
struct RowCheck {
    check: &'static str,
    level: Level,
    /// Counts the offending rows.
    sql: &'static str,
    description: &'static str,
    fix: fn() -> String,
}

const ROW_CHECKS: &[RowCheck] = &[
    RowCheck {
        check: "failure reasons",
        level: Level::Fail,
        sql: "SELECT count(*) FROM outbox_events WHERE status = 'failed' AND coalesce(last_error, '') = ''",
        description: "failed events have no reason: another program changed their status",
        fix: || {
let retry = suggest!(EventsRetry, "ID");
let discard = suggest!(EventsDiscard, "ID", "--reason", "WHY");
format!("{}, then {retry} or {discard}", suggest!(EventsList, "--status", "failed"))},
    },
    RowCheck {
        check: "pending events",
        level: Level::Fail,
        sql: "SELECT count(*) FROM outbox_events WHERE status = 'pending'
            AND (typeof(aggregate_version) <> 'integer' OR typeof(schema_version) <> 'integer' OR event_id = ''
                OR aggregate_type = '' OR aggregate_id = '' OR event_type = '' OR octet_length(payload_json) > 67108864)",
        description: "pending events can never be published: they bypassed the validation triggers or are larger than 64 MiB",
        fix: || {
let discard = suggest!(EventsDiscard, "ID", "--reason", "WHY");
format!("{}, then {discard}", suggest!(EventsList, "--status", "pending"))},
    },
    RowCheck {
        check: "published events",
        level: Level::Warn,
        // Ignores rows that were published before the classic table was converted.
        sql: concat!("SELECT count(*) FROM outbox_events WHERE status = 'published' AND stream_seq IS NULL
            AND stream IS NOT '<webhooks>'
            AND published_at > (SELECT value FROM outboxd_meta WHERE key = 'created_at') AND NOT ", is_erased!()),
        description: "published events cannot be verified: another program published them, so their stream sequence is unknown",
        fix: || "stop the classic relay that is running alongside outboxd".into(),
    },
    RowCheck {
        check: "seq",
        level: Level::Fail,
        sql: "SELECT coalesce((SELECT max(seq) FROM outbox_events), 0)
            > coalesce((SELECT seq FROM sqlite_sequence WHERE name = 'outbox_events'), 0)",
        description: "the AUTOINCREMENT counter is lower than the highest seq, so values would be reused",
        fix: || "UPDATE sqlite_sequence SET seq = (SELECT max(seq) FROM outbox_events) WHERE name = 'outbox_events'".into(),
    },
];

/// Each check is one statement and tests only what every transaction preserves, so it holds beside a running daemon
/// and after a crash. What the daemon catches up on in the background is not reported: deliveries of deleted events,
/// and pending events that no webhook is owed. A published event may be queued, as a new webhook can start before it.
const WEBHOOK_CHECKS: &[RowCheck] = &[
    RowCheck {
        check: "webhook deliveries",
        level: Level::Fail,
        sql: "SELECT count(*) FROM outboxd_webhook_deliveries WHERE CASE state
            WHEN 'pending' THEN blocks IS NOT 1
            WHEN 'scheduled' THEN blocks IS NOT 0 OR due_at IS NULL
            WHEN 'failed' THEN due_at IS NOT NULL
            WHEN 'discarded' THEN blocks IS NOT 0 OR due_at IS NOT NULL
            ELSE 1 END",
        description: "deliveries have an invalid state: another program changed outboxd_webhook_deliveries",
        fix: || format!("undo that change, or restore the latest backup: {}", suggest!(DbRestore, "BACKUP")),
    },
    RowCheck {
        check: "webhook queues",
        level: Level::Fail,
        sql: "SELECT count(*) FROM (SELECT 1 FROM outboxd_webhook_deliveries WHERE blocks = 1
            GROUP BY webhook, aggregate_type, aggregate_id HAVING min(state = 'pending' AND due_at IS NULL))",
        description: "aggregates are stuck at a webhook, because their next delivery has no due time",
        fix: || {
            "stop the daemon, then: UPDATE outboxd_webhook_deliveries SET due_at = 0 WHERE state = 'pending' AND \
            due_at IS NULL AND (webhook, seq) IN (SELECT webhook, min(seq) FROM outboxd_webhook_deliveries WHERE \
            blocks = 1 GROUP BY webhook, aggregate_type, aggregate_id)"
                .into()
        },
    },
    RowCheck {
        check: "webhook summary",
        level: Level::Warn,
        sql: "SELECT iif(EXISTS (SELECT 1 FROM outboxd_meta WHERE key = 'webhooks_only'),
            (SELECT count(DISTINCT e.seq) FROM outboxd_webhook_deliveries d CROSS JOIN outbox_events e ON e.seq = d.seq
                WHERE d.state = 'failed' AND e.status = 'published' AND e.stream = '<webhooks>')
            + (SELECT count(*) FROM outbox_events e WHERE status = 'failed' AND stream = '<webhooks>'
                AND NOT EXISTS (SELECT 1 FROM outboxd_webhooks w CROSS JOIN outboxd_webhook_deliveries d
                    WHERE d.webhook = w.name AND d.seq = e.seq AND d.state = 'failed')), 0)",
        description: "events have a status that contradicts their deliveries to webhooks",
        fix: || {
            let list = suggest!(EventsList, "--status", "failed");
            format!("compare `{list}` with and without --webhook NAME, then retry or discard the events that differ")
        },
    },
];

impl RowCheck {
    fn run(&self, conn: &Connection, time_limit: Option<Duration>) -> Result<Finding> {
        let RowCheck { check, level, sql, description, fix } = *self;
        let count = with_time_limit(conn, time_limit, || conn.query_row(sql, [], |r| r.get::<_, i64>(0)).step(STEP))?;
        Ok(match count {
            None => not_finished(check, time_limit),
            Some(0) => Finding::ok(check, ""),
            Some(count) => Finding { check, level, detail: format!("{count} {description}"), fix: fix() },
        })
    }
}
