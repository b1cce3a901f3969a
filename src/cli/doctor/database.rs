//! The database: whether it opens, SQLite's checks and ours, its disk, its write-ahead log, its clock.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;

use crate::cli::context::{self, Context};
use crate::cli::doctor::neighbours::Neighbour;
use crate::cli::render::{bytes, span};
use crate::config::{Apply, Checkpoint, Config};
use crate::limits::LOG_ALARM;
use outboxd_core::inbox::sql;
use outboxd_core::maintenance::lock;
use outboxd_core::outbox::exam::{self, Exam};
use outboxd_core::schema::check::{self, Finding, Level};
use outboxd_core::schema::frameworks::{self, COMPATIBILITY_PAGE, Framework};
use outboxd_core::sqlite::error::{StoreError, chain};
use outboxd_core::sqlite::{connection, direct};
use outboxd_core::time;

/// Each check that reads much of the file ends after this time.
const PATIENCE: Duration = Duration::from_secs(5);

/// Free space below which the disk is about to be full; on a small one it is a twentieth of it.
const FULL: u64 = 64 << 20;

/// An outage over a weekend must find room.
const OUTAGE_DAYS: f64 = 3.0;

/// Clocks that differ by more are wrong, not late.
const SKEW: i64 = 60_000;

pub(super) fn examine(context: &Context, neighbours: &[Neighbour]) -> (Vec<Finding>, Option<Exam>) {
    let path = context.database();
    match read(context) {
        Ok((mut found, exam)) => {
            if let Some(exam) = &exam {
                found.extend([disk(path, exam), log(context.config(), exam, neighbours), clock(exam)]);
            }
            (found, exam)
        }
        Err(error) => (vec![Finding::fail("database", chain(&error), fix_of(&error))], None),
    }
}

fn read(context: &Context) -> Result<(Vec<Finding>, Option<Exam>), StoreError> {
    let path = context.database();
    lock::check(path)?;
    let conn = direct::open(path)?;
    let mut found = vec![match connection::caution(path) {
        None => Finding::ok("database", path.display().to_string()),
        Some(caution) => Finding::warn("database", caution, "move it to a local disk"),
    }];
    found.extend(check::findings(&conn, Some(PATIENCE))?);
    let durables: Vec<&str> = context.config().inboxes().map(|inbox| inbox.durable.as_str()).collect();
    let exam = match exam::examine(&conn, path, &durables, context::now()) {
        Ok(exam) => Some(exam),
        // the questions need an index or a table that is missing, which has a line of its own
        Err(_) if found.iter().any(|f| f.level == Level::Fail) => None,
        Err(error) => return Err(error),
    };
    found.extend(handlers(context.config(), &conn));
    found.extend(application_settings(&conn)?);
    Ok((found, exam))
}

/// Advice only: the settings of another program's connection cannot be inspected.
fn application_settings(conn: &Connection) -> Result<Vec<Finding>, StoreError> {
    let advice = |framework: &Framework| {
        Finding::ok("application settings", format!("not checked; recommended {framework} ({COMPATIBILITY_PAGE})"))
    };
    let mut found: Vec<Finding> = frameworks::detect(conn).iter().map(advice).collect();
    found.extend(frameworks::encoding_warning(conn)?.map(|warning| Finding::ok("encoding", warning)));
    Ok(found)
}

/// Judges the statements of `sql` handlers as the daemon does at its start: `config check` does not know the schema.
fn handlers(config: &Config, conn: &Connection) -> Vec<Finding> {
    const NAME: &str = "inbox handler";
    let mut found = Vec::new();
    for handler in config.inboxes().flat_map(|inbox| &inbox.handler).filter(|h| h.apply == Apply::Sql) {
        for problem in sql::check(conn, &handler.sql) {
            let what = format!("{:?}: {problem}", handler.event_type);
            found.push(if problem.may_pass() {
                let fix = "run the application's migrations, or correct its sql in [[inbox.handler]]";
                Finding::warn(NAME, format!("{what}; its events wait"), fix)
            } else {
                let fix = "correct its sql in [[inbox.handler]], then start or reload the daemon";
                Finding::fail(NAME, format!("{what}; the daemon does not start with it"), fix)
            });
        }
    }
    found
}

fn fix_of(error: &StoreError) -> &'static str {
    match error {
        StoreError::NoFile { .. } => "outboxd db init, or correct database.path",
        StoreError::NoTables { .. } => "outboxd db init",
        StoreError::Classic { .. } => "outboxd db migrate --dry-run, then outboxd db migrate",
        StoreError::Older { .. } => "outboxd db migrate; the daemon does it when it starts",
        StoreError::Newer { .. } => "install the version of outboxd that wrote it, or a later one",
        StoreError::Foreign { .. } => "rename that table, or correct database.path",
        StoreError::NotADatabase { .. } => "correct database.path",
        StoreError::Unsuitable { .. } => {
            "keep the file on a local disk, under one name, and mount its folder, not the file"
        }
        StoreError::NoAccess { .. } => "do as it says; or run doctor as root or as the owner of the file",
        StoreError::Denied(_) | StoreError::ReadOnly(_) => "run doctor as root or as the owner of the file",
        StoreError::Busy(_) => "end the program that holds the lock (fuser -v FILE names it)",
        StoreError::Maintenance { .. } => "run doctor again afterwards",
        StoreError::Full(_) => "free some space",
        StoreError::Corrupt(_) | StoreError::Io(_) | StoreError::Unsynced { .. } => {
            "stop the programs that use the file, then restore the last backup: outboxd db restore COPY"
        }
        StoreError::Replaced { .. }
        | StoreError::Constraint(_)
        | StoreError::Sqlite(_)
        | StoreError::Refused(_)
        | StoreError::NotFound(_)
        | StoreError::Conflict(_)
        | StoreError::Crashed(_) => "outboxd db check",
    }
}

fn disk(path: &Path, exam: &Exam) -> Finding {
    const NAME: &str = "disk";
    let Some(free) = exam.sizes.disk_free_bytes else {
        return Finding::ok(NAME, "its free space cannot be read");
    };
    let folder = connection::folder(path);
    let days = exam.growth.filter(|growth| *growth > 0.0).map(|growth| free as f64 / growth);
    let mut what = format!("{} free, the database has {}", bytes(free), bytes(exam.sizes.bytes));
    if let (Some(days), Some(growth)) = (days, exam.growth) {
        let days = span(days * 86_400.0);
        what.push_str(&format!("; without NATS the outbox grows by {} a day, for {days}", bytes(growth as u64)));
    }
    let fix = format!("free space on the disk of {}, or shorten retention.published", folder.display());
    if free < exam.sizes.disk_bytes.map_or(FULL, |all| FULL.min(all / 20)) {
        Finding::fail(NAME, what, fix)
    } else if exam.sizes.is_disk_low() || days.is_some_and(|days| days < OUTAGE_DAYS) {
        Finding::warn(NAME, what, fix)
    } else {
        Finding::ok(NAME, what)
    }
}

fn log(config: &Config, exam: &Exam, neighbours: &[Neighbour]) -> Finding {
    const NAME: &str = "write-ahead log";
    let Some(log) = exam.log else { return Finding::ok(NAME, "none") };
    let what = format!("{}, {} of it in use", bytes(exam.sizes.wal_bytes), bytes(log.used));
    if log.used < LOG_ALARM {
        return Finding::ok(NAME, what);
    }
    if config.database.checkpoint == Checkpoint::Off && log.copied == 0 {
        let fix = "look whether the replicator runs: it checkpoints where database.checkpoint = \"off\"";
        return Finding::warn(NAME, what, fix);
    }
    let who: Vec<String> = neighbours.iter().map(ToString::to_string).collect();
    let fix = match who.as_slice() {
        [] => "end the transaction that some program keeps open; as root doctor names the programs".to_owned(),
        _ => format!("end the transaction that one of these keeps open: {}", who.join(", ")),
    };
    Finding::warn(NAME, format!("{what}, {} copied: a reader holds an old state", bytes(log.copied)), fix)
}

/// An application that writes local time, or whose clock is wrong, dates its events into the future.
fn clock(exam: &Exam) -> Finding {
    const NAME: &str = "clock of applications";
    let Some(newest) = &exam.newest else { return Finding::ok(NAME, "no event yet") };
    match time::parse(&newest.created_at) {
        None => Finding::warn(
            NAME,
            format!("created_at of event {} cannot be read", newest.event_id),
            "leave created_at out of the INSERT: its default is right",
        ),
        Some(at) if at > context::now() + SKEW => Finding::warn(
            NAME,
            format!("event {} is dated {} ahead", newest.event_id, span((at - context::now()) as f64 / 1_000.0)),
            "leave created_at out of the INSERT: its default is right; times are UTC",
        ),
        Some(_) => Finding::ok(NAME, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_core::outbox::exam::Log;
    use outboxd_core::outbox::figures::{Counts, Sizes};
    use outboxd_core::outbox::replay::Outgoing;

    fn exam(free: u64, growth: Option<f64>, log: Log) -> Exam {
        let sizes =
            Sizes { bytes: 1 << 20, wal_bytes: log.used, disk_free_bytes: Some(free), disk_bytes: Some(1 << 40) };
        Exam {
            counts: Counts::default(),
            sizes,
            log: Some(log),
            growth,
            newest: None,
            alone: false,
            positions: Vec::new(),
        }
    }

    #[test]
    fn a_disk_is_judged_by_what_an_outage_would_need() {
        let level =
            |free, growth| disk(Path::new("/srv/app.db"), &exam(free, growth, Log { used: 0, copied: 0 })).level;
        assert_eq!(level(10 << 30, None), Level::Ok);
        assert_eq!(level(10 << 30, Some(1e9)), Level::Ok);
        assert_eq!(level(10 << 30, Some(5e9)), Level::Warn, "two days");
        assert_eq!(level(500 << 20, None), Level::Warn);
        assert_eq!(level(10 << 20, None), Level::Fail);
    }

    #[test]
    fn a_long_log_names_who_may_hold_it() {
        let config = Config::default();
        let long = exam(1 << 40, None, Log { used: 300 << 20, copied: 4 << 20 });
        assert!(log(&config, &long, &[]).fix.contains("as root"), "{:?}", log(&config, &long, &[]));
        let short = exam(1 << 40, None, Log { used: 4 << 20, copied: 0 });
        assert_eq!(log(&config, &short, &[]).level, Level::Ok);
    }

    #[test]
    fn an_event_of_tomorrow_is_an_application_with_local_time() {
        let mut exam = exam(0, None, Log { used: 0, copied: 0 });
        for (at, level) in [("1970-01-01 00:00", Level::Ok), ("soon", Level::Warn), ("9999-01-01 00:00", Level::Warn)] {
            exam.newest = Some(Outgoing { created_at: at.into(), ..Outgoing::default() });
            assert_eq!(clock(&exam).level, level, "{at}");
        }
    }
}
