//! Checks the database: access, integrity, schema, disk space, WAL size and event timestamps.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;

use crate::cli::context::{self, Context};
use crate::cli::control;
use crate::cli::doctor::processes::OtherProcess;
use crate::cli::render::{bytes, duration};
use crate::config::{Apply, Checkpoint, Config};
use crate::limits::WAL_WARN_BYTES;
use crate::status::problems;
use crate::telemetry::humanize::file_sizes;
use outboxd_admin::maintenance::check::{self, Finding, Level};
use outboxd_admin::maintenance::{lock, session};
use outboxd_admin::reports::diagnostics::{self, DatabaseDiagnostics};
use outboxd_admin::reports::statistics::Disk;
use outboxd_capture as capture;
use outboxd_event::time;
use outboxd_inbox::handlers::sql;
use outboxd_inbox::store::dedupe_table;
use outboxd_setup::direct;
use outboxd_store::schema::frameworks::{self, COMPATIBILITY_PAGE, Framework};
use outboxd_store::sqlite::connection;
use outboxd_store::sqlite::error::{StoreError, chain};
use outboxd_store::sqlite::separate_wal;
use outboxd_store::suggest;
use outboxd_store::suggestion::spelling::advise_similar_file;

/// The name of the check of the free space.
pub(super) const DISK: &str = "disk";

/// The time limit for each check that scans the database.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The disk should have room for an outage that lasts a weekend.
const OUTAGE_DAYS: f64 = 3.0;

/// A timestamp further in the future indicates a wrong clock rather than drift.
const MAX_CLOCK_SKEW_MS: i64 = 60_000;

pub(super) fn check(context: &Context, processes: &[OtherProcess]) -> (Vec<Finding>, Option<DatabaseDiagnostics>) {
    let path = context.database();
    let is_unfinished = session::is_unfinished(path);
    match read(context) {
        Ok((mut findings, diagnostics)) => {
            // Any other repair would lose the events that the maintenance still has to write.
            let is_left_undone = |finding: &&mut Finding| {
                finding.level != Level::Ok && ["schema", "captured tables"].contains(&finding.check) && is_unfinished
            };
            findings.iter_mut().filter(is_left_undone).for_each(|finding| finding.fix = problems::finish_maintenance());
            if let Some(diagnostics) = &diagnostics {
                findings.extend([
                    check_disk(path, diagnostics),
                    check_wal(context.config(), diagnostics, processes),
                    check_clock(diagnostics),
                ]);
            }
            (findings, diagnostics)
        }
        Err(error @ StoreError::NoTables { .. }) if is_unfinished => {
            (vec![Finding::fail("database", chain(&error), problems::finish_maintenance())], None)
        }
        Err(StoreError::NoFile { .. }) if context.config().capture.database.is_some() => {
            let detail = format!("there is no database at {}", path.display());
            let fix = "start the daemon, which creates its own file, or correct database.path";
            (vec![Finding::fail("database", detail, fix)], None)
        }
        Err(error) => (vec![unreadable(context, &error)], None),
    }
}

pub(super) fn unreadable(context: &Context, error: &StoreError) -> Finding {
    Finding::fail("database", chain(error), suggested_fix(error, context.config().tenant.is_some()))
}

fn read(context: &Context) -> Result<(Vec<Finding>, Option<DatabaseDiagnostics>), StoreError> {
    let path = context.database();
    lock::check(path)?;
    separate_wal::diagnose(path)?;
    let conn = direct::open(path)?;
    let mut findings = vec![match connection::file_system_warning(path) {
        None => Finding::ok("database", path.display().to_string()),
        Some(caution) => Finding::warn("database", caution, "move the database to a local disk"),
    }];
    findings.extend(check::run_checks(&conn, Some(CHECK_TIMEOUT))?);
    let inboxes = control::inboxes(context, &conn);
    let diagnostics = match inboxes.and_then(|inboxes| diagnostics::collect(&conn, path, &inboxes.0, context::now())) {
        Ok(diagnostics) => Some(diagnostics),
        // The queries need a missing table or index, which has been reported already.
        Err(_) if findings.iter().any(|f| f.level == Level::Fail) => None,
        Err(error) => return Err(error),
    };
    findings.extend(check_handlers(context.config(), &conn));
    if context.config().inboxes().any(|inbox| inbox.enabled) {
        findings.extend(dedupe_table::find_problem(&conn)?.as_deref().map(unusable_dedupe_table));
    }
    // No application writes to the outbox of an external capture.
    if capture::application_path(&conn)?.is_none() {
        findings.extend(application_settings(&conn)?);
    }
    Ok((findings, diagnostics))
}

/// Advice only: the settings of another program's connection cannot be inspected.
fn application_settings(conn: &Connection) -> Result<Vec<Finding>, StoreError> {
    let advice = |framework: &Framework| {
        Finding::ok("application settings", format!("not checked; recommended {framework} ({COMPATIBILITY_PAGE})"))
    };
    let mut findings: Vec<Finding> = frameworks::detect(conn).iter().map(advice).collect();
    findings.extend(frameworks::encoding_warning(conn)?.map(|warning| Finding::ok("encoding", warning)));
    Ok(findings)
}

/// Checks the statements of `sql` handlers as the daemon does at startup.
fn check_handlers(config: &Config, conn: &Connection) -> Vec<Finding> {
    const NAME: &str = "inbox handler";
    let mut findings = Vec::new();
    for handler in config.inboxes().flat_map(|inbox| &inbox.handler).filter(|h| h.apply == Apply::Sql) {
        for problem in sql::check_handler(conn, &handler.sql, handler.foreign_keys) {
            let detail = format!("{:?}: {problem}", handler.event_type);
            findings.push(if problem.is_transient() {
                let fix = "run the application's migrations, or correct sql in [[inbox.handler]]";
                Finding::warn(NAME, format!("{detail}; its events will wait"), fix)
            } else {
                let fix = "correct sql in [[inbox.handler]], then start or reload the daemon";
                Finding::fail(NAME, format!("{detail}; the daemon refuses to start with this handler"), fix)
            });
        }
    }
    findings
}

fn unusable_dedupe_table(problem: &str) -> Finding {
    let detail = format!("processed_events cannot take the inbox's records, so no inbound event is applied: {problem}");
    let fix = format!(
        "make event_id unique text and give every further column a default, or rename the application's table and run \
         `{init}`; the waiting events are then applied",
        init = suggest!(DbInit)
    );
    Finding::fail("dedupe records", detail, fix)
}

fn suggested_fix(error: &StoreError, is_tenant: bool) -> String {
    match error {
        StoreError::NotADatabase { .. } if is_tenant => {
            format!("move the file away, or replace it with `{restore}`", restore = suggest!(DbRestore, "COPY"))
        }
        StoreError::NoFile { path } => advise_similar_file(path)
            .unwrap_or_else(|| format!("correct the path, or run `{}` for a new database", suggest!(DbInit))),
        StoreError::NoTables { .. } => suggest!(DbInit).to_string(),
        StoreError::Captured { outbox, .. } => format!("run `{}`", suggest!(Doctor, "--database", outbox.display())),
        StoreError::HasEmitTable { .. } => {
            "pass --database with the path of the file that should contain the outbox".into()
        }
        StoreError::Classic { .. } => format!(
            "run `{dry_run}`, then `{migrate}`",
            dry_run = suggest!(DbMigrate, "--dry-run"),
            migrate = suggest!(DbMigrate)
        ),
        StoreError::Older { .. } => {
            format!("run `{migrate}`, or start the daemon, which migrates automatically", migrate = suggest!(DbMigrate))
        }
        StoreError::Newer { .. } => "install the version of outboxd that wrote the database, or a later one".into(),
        StoreError::Foreign { .. } => "rename that table, or correct database.path".into(),
        StoreError::NotADatabase { .. } => "restore the file from a backup, or correct database.path".into(),
        StoreError::Unsuitable { .. } => {
            "keep the database on a local disk under a single name, and mount its directory rather than the file".into()
        }
        StoreError::LostLocks { .. } => "restart the application".into(),
        StoreError::SeparateWal { .. } => {
            "mount the directory of the database in every container; if the other program only reads, run outboxd as \
             the owner of the database"
                .into()
        }
        StoreError::NoAccess { .. } => {
            "follow the advice above, or run doctor as root or as the owner of the file".into()
        }
        StoreError::Denied(_) | StoreError::ReadOnly(_) => "run doctor as root or as the owner of the file".into(),
        StoreError::Busy(_) => "stop the process that holds the lock; `fuser -v FILE` identifies it".into(),
        StoreError::Maintenance { .. } => "run doctor again when the maintenance has finished".into(),
        StoreError::Full(_) => "free up disk space".into(),
        StoreError::Corrupt(_) | StoreError::Io(_) | StoreError::SyncFailed { .. } => {
            format!(
                "stop the processes that use the database, then restore the latest backup with `{restore}`",
                restore = suggest!(DbRestore, "COPY")
            )
        }
        StoreError::Replaced { .. }
        | StoreError::Overwritten { .. }
        | StoreError::Constraint(_)
        | StoreError::Sqlite(_)
        | StoreError::Unreadable(_)
        | StoreError::UnsupportedTable(_)
        | StoreError::InvalidCapture(_)
        | StoreError::RolledBack(_)
        | StoreError::UpdateIgnored { .. }
        | StoreError::Refused(_)
        | StoreError::NotFound(_)
        | StoreError::Conflict(_)
        | StoreError::Crashed(_) => suggest!(DbCheck).to_string(),
    }
}

/// Checks that the disk has room for an outage. A disk that is nearly full is in the catalog of problems.
pub(super) fn check_disk(path: &Path, diagnostics: &DatabaseDiagnostics) -> Finding {
    const NAME: &str = DISK;
    let Some(free) = diagnostics.sizes.disk_free_bytes else {
        return Finding::ok(NAME, "free space is unknown");
    };
    let directory = connection::parent_dir(path);
    let days = diagnostics.growth.filter(|growth| *growth > 0.0).map(|growth| free as f64 / growth);
    let mut detail = format!("{} free, the database uses {}", bytes(free), bytes(diagnostics.sizes.bytes));
    if let (Some(days), Some(growth)) = (days, diagnostics.growth) {
        let days = duration(days * 86_400.0);
        detail.push_str(&format!(
            "; during an outage the outbox would grow by {} per day and fill the disk in {days}",
            bytes(growth as u64)
        ));
    }
    if days.is_none_or(|days| days >= OUTAGE_DAYS) {
        return Finding::ok(NAME, detail);
    }
    let fix = format!("free up space on the disk of {}, or shorten retention.published", directory.display());
    let path = path.display().to_string();
    let application = diagnostics.application.as_ref().filter(|file| file.shares_disk);
    let disk = Disk::Outbox { path: &path, sizes: diagnostics.sizes, application };
    detail += &format!("; the disk holds {}", file_sizes(&disk.files()));
    Finding::warn(NAME, detail, fix)
}

fn check_wal(config: &Config, diagnostics: &DatabaseDiagnostics, processes: &[OtherProcess]) -> Finding {
    const NAME: &str = "write-ahead log";
    let Some(log) = diagnostics.wal else { return Finding::ok(NAME, "none") };
    let detail = format!("{}, {} of it in use", bytes(diagnostics.sizes.wal_bytes), bytes(log.used));
    if log.used < WAL_WARN_BYTES {
        return Finding::ok(NAME, detail);
    }
    if config.database.checkpoint == Checkpoint::Off && log.checkpointed == 0 {
        let fix = "check that the replicator is running; with database.checkpoint = \"off\" it is responsible for \
             checkpoints";
        return Finding::warn(NAME, detail, fix);
    }
    let names: Vec<String> = processes.iter().map(ToString::to_string).collect();
    let fix = match names.as_slice() {
        [] => "end the long-running transaction; run doctor as root to list the processes that may hold it".to_owned(),
        _ => format!("end the long-running transaction in one of these processes: {}", names.join(", ")),
    };
    Finding::warn(
        NAME,
        format!("{detail}, {} checkpointed: a reader holds an old snapshot", bytes(log.checkpointed)),
        fix,
    )
}

/// Checks for events dated in the future, which indicate an application that uses local time or has a wrong clock.
fn check_clock(diagnostics: &DatabaseDiagnostics) -> Finding {
    const NAME: &str = "clock of applications";
    let Some(newest) = &diagnostics.newest else { return Finding::ok(NAME, "no events yet") };
    match time::parse(&newest.created_at) {
        None => Finding::warn(
            NAME,
            format!("created_at of event {} cannot be parsed", newest.event_id),
            "omit created_at from the INSERT, so that the column's default is used",
        ),
        Some(at) if at > context::now() + MAX_CLOCK_SKEW_MS => Finding::warn(
            NAME,
            format!(
                "event {} is dated {} in the future",
                newest.event_id,
                duration((at - context::now()) as f64 / 1_000.0)
            ),
            "write the time in UTC or with its offset, or omit created_at from the INSERT if it has a default",
        ),
        Some(_) => Finding::ok(NAME, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use outboxd_admin::reports::diagnostics::WalUsage;
    use outboxd_admin::reports::statistics::{Counts, FileSizes};
    use outboxd_store::outbox::replay::OutboxRecord;

    fn diagnostics(free: u64, growth: Option<f64>, log: WalUsage) -> DatabaseDiagnostics {
        let sizes =
            FileSizes { bytes: 1 << 20, wal_bytes: log.used, disk_free_bytes: Some(free), disk_bytes: Some(1 << 40) };
        DatabaseDiagnostics {
            counts: Counts::default(),
            sizes,
            application: None,
            wal: Some(log),
            growth,
            newest: None,
            has_only_our_tables: false,
            positions: Default::default(),
        }
    }

    #[test]
    fn disk_check_accounts_for_growth_during_an_outage() {
        let level = |free, growth| {
            check_disk(Path::new("/srv/app.db"), &diagnostics(free, growth, WalUsage { used: 0, checkpointed: 0 }))
                .level
        };
        assert_eq!(level(10 << 30, None), Level::Ok);
        assert_eq!(level(10 << 30, Some(1e9)), Level::Ok);
        assert_eq!(level(10 << 30, Some(5e9)), Level::Warn, "two days");
    }

    #[test]
    fn large_wal_suggests_finding_the_reader() {
        let config = Config::default();
        let long = diagnostics(1 << 40, None, WalUsage { used: 300 << 20, checkpointed: 4 << 20 });
        assert!(check_wal(&config, &long, &[]).fix.contains("as root"), "{:?}", check_wal(&config, &long, &[]));
        let short = diagnostics(1 << 40, None, WalUsage { used: 4 << 20, checkpointed: 0 });
        assert_eq!(check_wal(&config, &short, &[]).level, Level::Ok);
    }

    #[test]
    fn future_or_invalid_timestamp_is_a_warning() {
        let mut diagnostics = diagnostics(0, None, WalUsage { used: 0, checkpointed: 0 });
        for (at, level) in [("1970-01-01 00:00", Level::Ok), ("soon", Level::Warn), ("9999-01-01 00:00", Level::Warn)] {
            diagnostics.newest = Some(OutboxRecord { created_at: at.into(), ..OutboxRecord::default() });
            assert_eq!(check_clock(&diagnostics).level, level, "{at}");
        }
    }
}
