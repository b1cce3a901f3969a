//! `outboxd db`: init, migrate, schema, check, backup, restore, prune and uninstall.
//!
//! These commands access the database directly instead of going through the daemon.

use std::path::Path;

use serde_json::{Value, json};

use crate::cli::context::{self, Context};
use crate::cli::doctor::processes;
use crate::cli::progress::Progress;
use crate::cli::render::{self, Listing};
use crate::cli::tenants::identity::{self, RestoredSource};
use crate::cli::tenants::selection;
use crate::cli::{CliError, Exit, findings, verify};
use crate::control::client::RequestOutcome;
use crate::control::protocol::Request;
use crate::daemon::restore_gate;
use crate::database::retention_worker::RetentionPeriods;
use crate::telemetry::humanize::{count, count_with};
use outboxd_core::event::Millis;
use outboxd_core::maintenance;
use outboxd_core::maintenance::backup;
use outboxd_core::maintenance::check::{self, Level};
use outboxd_core::maintenance::classic::ConversionPlan;
use outboxd_core::maintenance::direct;
use outboxd_core::maintenance::lock::ExclusiveLock;
use outboxd_core::maintenance::migrate::{self, MigrateOptions, MigrationReport};
use outboxd_core::maintenance::restore::PreparedRestore;
use outboxd_core::maintenance::retention;
use outboxd_core::maintenance::uninstall::{self, UninstallPlan};
use outboxd_core::schema::frameworks::{self, COMPATIBILITY_PAGE};
use outboxd_core::schema::{self as tables, SchemaLayout, ddl, migration_tools};
use outboxd_core::sqlite::connection;
use outboxd_core::suggest;

/// Runs `db init`, the only command that creates a missing database. It is idempotent.
pub fn init(context: &Context, example: bool) -> Result<Exit, CliError> {
    let (path, is_tenant) = (context.database(), context.config().tenant.is_some());
    if is_tenant {
        selection::create_directories(path)?;
    }
    let is_announced = announce_wal_switch(path)?;
    let is_new = !path.exists();
    let result = maintenance::init(path, &context.config().source, example)?;
    let mut lines = Vec::new();
    if is_new {
        lines.push(format!("{}: created a new database", path.display()));
    }
    lines.extend(result.notes.into_iter().filter(|note| !(is_announced && note.contains("is now in WAL mode"))));
    lines.extend(result.restored);
    // A tenant gets its source when the daemon first opens its file.
    let source = if is_tenant { String::new() } else { format!(", source {}", result.source) };
    lines.push(if result.created_tables {
        format!("{}: created outboxd's tables, schema version {}{source}", path.display(), ddl::VERSION)
    } else {
        format!("{}: already initialized{source}", path.display())
    });
    if result.created_example {
        lines.push("created the example table assets".into());
    }
    let next_step = match (result.created_tables, is_tenant) {
        (true, false) => format!(
            "start the daemon with `{}`, or with `{}` to post events to a URL without NATS\n",
            suggest!(Run),
            suggest!(Run, "--webhook", "URL")
        ),
        (true, true) => {
            format!("a running daemon serves a new tenant at once; otherwise start it with `{}`\n", suggest!(Run))
        }
        (false, _) => String::new(),
    };
    render::text(&(lines.join("\n") + "\n" + &migration_tools(path)? + &application_advice(path)? + &next_step))
}

/// Returns the settings that the application needs to run alongside outboxd, and a pointer to the other limitations.
pub(super) fn application_advice(path: &Path) -> Result<String, CliError> {
    let conn = connection::open(path, connection::Access::Read, &connection::ConnectionSettings::default())?.conn;
    let mut lines: Vec<String> = frameworks::detect(&conn).iter().map(ToString::to_string).collect();
    lines.extend(frameworks::encoding_warning(&conn)?.map(|warning| format!("warning: {warning}")));
    lines.push(format!(
        "while the daemon has the file open, a copy lacks the commits of the last two seconds, and moving, replacing or \
         emptying it can corrupt it, so use `{}` and `{}`", suggest!(DbBackup, "FILE"), suggest!(Maintenance, "--", "COMMAND")));
    lines.push(format!(
        "while the daemon runs, setting a journal_mode other than WAL or locking_mode = EXCLUSIVE fails with \
         \"database is locked\"; {COMPATIBILITY_PAGE} lists all such limits (`{explain}`)",
        explain = suggest!(Explain, "compatibility")
    ));
    Ok(lines.join("\n") + "\n")
}

/// Lists the migration tools detected in the database, each with the setting that makes it ignore outboxd's tables.
pub(super) fn migration_tools(path: &Path) -> Result<String, CliError> {
    let found = migration_tools::find(
        &connection::open(path, connection::Access::Read, &connection::ConnectionSettings::default())?.conn,
    )?;
    Ok(found.iter().map(|tool| format!("{tool}\n")).collect())
}

/// Runs `db migrate`.
pub fn migrate(path: &Path, options: &MigrateOptions, dry_run: bool, json: bool) -> Result<Exit, CliError> {
    if !dry_run && !json {
        announce_wal_switch(path)?;
    }
    let progress = Progress::spinner(if dry_run { "plan" } else { "migrate" });
    let migration = if dry_run {
        migrate::dry_run(path, options)?
    } else {
        migrate::migrate_with_progress(path, options, &|step| progress.set_message(step))?
    };
    drop(progress);
    if json {
        return render::json(&migration_json(&migration, dry_run));
    }
    // A takeover replaces `db init` for this database, so it prints the same advice.
    let advice = if migration.plan.is_some() { application_advice(path)? } else { String::new() };
    render::text(&(migration_text(&migration, dry_run) + &advice))
}

/// Warns of an upcoming switch to WAL mode, which affects other programs. Returns whether there is one.
fn announce_wal_switch(path: &Path) -> Result<bool, CliError> {
    let Some(warning) = connection::wal_conversion_notice(path)? else { return Ok(false) };
    // A closed standard output must not abort the command.
    let written = render::text(&format!("{warning}\n"));
    render::with_exit(written, Exit::Ok).map(|_| true)
}

fn migration_text(migration: &MigrationReport, dry_run: bool) -> String {
    let path = migration.path.display();
    let mut lines = Vec::new();
    match (&migration.plan, &migration.from) {
        (Some(plan), _) if dry_run => lines.extend(plan_lines(&path.to_string(), plan)),
        (None, SchemaLayout::Ours { version }) if dry_run && *version < ddl::VERSION => {
            lines.push(format!("{path}: schema version {version} would be upgraded to {}", ddl::VERSION));
        }
        _ if !migration.repairs.is_empty() => lines.extend(migration.repairs.iter().map(|r| format!("{path}: {r}"))),
        _ if migration.changes.is_empty() => {
            lines.push(format!("{path}: up to date at schema version {}, nothing to do", ddl::VERSION));
        }
        _ => {
            lines.extend(migration.changes.iter().map(|d| format!("{path}: {d}")));
            // The output for all tenants has one entry for each distinct text.
            if let Some(locked) = migration.lock_duration.filter(|_| !render::is_recording()) {
                lines.push(format!("the write lock was held for {}", render::duration(locked.as_secs_f64())));
            }
        }
    }
    lines.extend(migration.plan.iter().flat_map(|p| p.warnings.iter().map(|w| format!("warning: {w}"))));
    lines.extend(migration.notes.iter().cloned());
    lines.join("\n") + "\n"
}

fn plan_lines(path: &str, plan: &ConversionPlan) -> Vec<String> {
    let ConversionPlan { rows, pending, published, failed, .. } = plan;
    let counts = format!("{pending} pending, {published} published, {failed} failed");
    let mut lines = vec![
        format!(
            "{path}: a classic outbox with {} ({counts}) in {}",
            count(*rows, "row"),
            render::bytes(plan.file_bytes)
        ),
        "nothing was changed; run without --dry-run to take it over in one transaction".into(),
    ];
    if let Some(estimate) = plan.estimate {
        lines.push(format!(
            "writers would be blocked for about {} (estimated from a sample in memory; longer on a slow disk)",
            render::duration(estimate.as_secs_f64())
        ));
    }
    let (row_has, pending_row_has) = (["row has", "rows have"], ["pending row has", "pending rows have"]);
    for (rows, [singular, plural], what) in [
        (
            plan.held_aggregates,
            ["aggregate has", "aggregates have"],
            "a failed row before pending ones, which --failed hold would block",
        ),
        (
            plan.reordered_aggregates,
            ["aggregate was", "aggregates were"],
            "not inserted in version order; seq will follow the versions",
        ),
        (plan.times_rewritten, row_has, "a timestamp in another format; it will be normalized"),
        (plan.times_unreadable, row_has, "a timestamp that cannot be parsed"),
        (
            plan.invalid_available_at,
            pending_row_has,
            "an available_at that cannot be parsed, and will be marked failed",
        ),
        (
            plan.unpublishable,
            ["pending row", "pending rows"],
            "can never be published, and will be marked failed with the reason",
        ),
        (plan.not_json, row_has, "a payload that is not JSON; it will be kept unchanged"),
    ] {
        if rows > 0 {
            lines.push(format!("{} {what}", count_with(rows, singular, plural)));
        }
    }
    const SHOWN: usize = 10;
    let shown = plan.anomalies.iter().take(SHOWN);
    lines.extend(
        shown.map(|(id, what)| format!("  row {}: {}", render::escape_control(id), render::escape_control(what))),
    );
    if plan.anomalies.len() > SHOWN {
        lines.push("  use --json to list up to 100 of them".into());
    }
    let dependents = &plan.dependents;
    lines.extend(
        dependents.indexes.iter().filter(|(n, _)| n != "idx_outbox_delivery").map(|(n, _)| format!("kept: index {n}")),
    );
    lines.extend(dependents.triggers.iter().map(|(n, _)| format!("kept: trigger {n}")));
    lines.extend(dependents.outer_triggers.iter().map(|(n, t)| format!("kept and tested: trigger {n} on {t}")));
    lines.extend(dependents.views.iter().map(|n| format!("kept and tested: view {n}")));
    lines.extend(
        dependents.references.iter().map(|r| format!("kept and tested: reference from {} ({})", r.table, r.column)),
    );
    lines.extend(plan.extra_columns.iter().map(|c| format!("kept: column {c}")));
    lines
}

fn migration_json(migration: &MigrationReport, dry_run: bool) -> Value {
    let plan = migration.plan.as_ref().map(|plan| {
        let names = |list: &[(String, String)]| list.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>();
        json!({
            "rows": plan.rows, "pending": plan.pending, "published": plan.published, "failed": plan.failed,
            "file_bytes": plan.file_bytes, "held_aggregates": plan.held_aggregates,
            "reordered_aggregates": plan.reordered_aggregates, "times_rewritten": plan.times_rewritten,
            "times_unreadable": plan.times_unreadable, "unscheduled": plan.invalid_available_at,
            "withdrawn": plan.unpublishable, "not_json": plan.not_json,
            "odd": plan.anomalies.iter().map(|(id, what)| json!({"event_id": id, "what": what})).collect::<Vec<_>>(),
            "indexes": names(&plan.dependents.indexes), "triggers": names(&plan.dependents.triggers),
            "outer_triggers": names(&plan.dependents.outer_triggers), "views": plan.dependents.views,
            "references": plan.dependents.references.iter().map(|r| json!({"table": r.table, "column": r.column})).collect::<Vec<_>>(),
            "columns": plan.extra_columns, "warnings": plan.warnings,
            "estimated_seconds": plan.estimate.map(|e| e.as_secs_f64()),
        })
    });
    let notes = [&migration.repairs[..], &migration.notes[..]].concat();
    json!({
        "path": migration.path.display().to_string(), "dry_run": dry_run, "done": migration.changes,
        "notes": notes, "locked_seconds": migration.lock_duration.map(|l| l.as_secs_f64()), "plan": plan,
    })
}

/// Runs `db schema`, which prints the DDL.
pub fn schema() -> Result<Exit, CliError> {
    render::text(&tables::script())
}

/// Runs `db check`. Exits with 1 if a check fails.
pub fn check(path: &Path, json: bool) -> Result<Exit, CliError> {
    let progress = Progress::spinner("check");
    let findings = check::check(path)?;
    drop(progress);
    let exit = if findings.iter().any(|f| f.level == Level::Fail) { Exit::Failure } else { Exit::Ok };
    render::with_exit(findings::show(&findings, json), exit)
}

/// Runs `db backup`.
pub fn backup(path: &Path, file: &Path) -> Result<Exit, CliError> {
    let progress = Progress::spinner("backup");
    let copied = backup::backup(path, file)?;
    drop(progress);
    let (file, size) = (copied.file.display(), render::bytes(copied.bytes));
    let mut lines = vec![format!("{file}: {size} with {}, verified", count(copied.events, "event"))];
    lines.extend(copied.notes.iter().map(|note| render::escape_control(note)));
    render::text(&(lines.join("\n") + "\n"))
}

/// Runs `db restore`. The backup is reconciled with the stream, if there is one, before it replaces the database.
pub fn restore(context: &Context, copy: &Path) -> Result<Exit, CliError> {
    let path = context.database();
    let _lock = exclude_daemon(context)?;
    // A tenant's daemon only looks at the file to find out that it is locked.
    let processes = processes::list(path, daemon_pid(context));
    if let Some(process) = processes.first() {
        let message = format!("{process} has {} open; nothing was changed", path.display());
        return Err(CliError::failure(message).fix("stop every process that uses the database and try again"));
    }
    let tenant = context.config().tenant.as_deref();
    if tenant.is_some() && copy.exists() {
        selection::create_directories(path)?;
    }
    let progress = Progress::spinner("restore");
    progress.set_message("copying".into());
    let candidate = PreparedRestore::prepare(path, copy)?;
    let (events, notes) = (count(candidate.events, "event"), candidate.notes.clone());
    let source = tenant.map_or(Ok(RestoredSource::Known), |name| identity::keep_source(name, path, &candidate.file))?;
    let has_published = !matches!(source, RestoredSource::Unused);
    let comparison = (has_published && context.uses_nats_with(&[path, &candidate.file])).then(|| {
        progress.set_message("comparing with the stream".into());
        compare_with_stream(context, &candidate.file)
    });
    let comparison = comparison.transpose()?;
    let kept = candidate.install(context::now())?;
    drop(progress);
    let mut lines = vec![format!("{}: restored from {} with {events}", path.display(), copy.display())];
    lines.extend(notes.iter().map(|note| render::escape_control(note)));
    lines.extend(kept.map(|kept| format!("the previous file was saved as {}", kept.display())));
    lines.extend(comparison);
    if let RestoredSource::Foreign(other) = source {
        lines.push(format!(
            "the backup has the source of tenant {}; if that tenant still has a file, nothing is published from this \
             one until you run `{new_source}`",
            render::escape_control(&other),
            new_source = suggest!(DbNewSource)
        ));
    }
    render::text(&(lines.join("\n") + "\n"))
}

/// Makes sure that no daemon uses the database while its tables or its file are removed.
///
/// A daemon of tenants keeps serving the others, and leaves this file closed for as long as the returned lock is held.
fn exclude_daemon(context: &Context) -> Result<Option<ExclusiveLock>, CliError> {
    let path = context.database();
    if context.config().tenant.is_some() {
        return Ok(path.exists().then(|| ExclusiveLock::acquire(path)).transpose()?);
    }
    if matches!(context.send(&Request::Status), RequestOutcome::NoDaemon) {
        return Ok(None);
    }
    let message = format!("a daemon is running on {}; nothing was changed", path.display());
    Err(CliError::failure(message).fix("stop it with `systemctl stop outboxd` and try again"))
}

fn daemon_pid(context: &Context) -> Option<u32> {
    let (_, status) = context.call_daemon(&Request::Status).ok()??;
    status["pid"].as_u64()?.try_into().ok()
}

/// Reconciles a restored file with the stream, and describes the result.
fn compare_with_stream(context: &Context, file: &Path) -> Result<String, CliError> {
    let source = direct::read(file, |conn| context.source(conn))?;
    let compared =
        verify::runtime()?.block_on(restore_gate::compare_file(context.config(), file, &source, &context::actor()));
    Ok(match compared {
        Ok(None) => "nothing was published since the backup was made".into(),
        Ok(Some(lost)) => {
            format!("{}; new events continue with higher versions", render::escape_control(&lost.to_string()))
        }
        Err(reason) => {
            format!("not yet compared with the stream ({reason}); the daemon does this before it publishes anything")
        }
    })
}

/// Runs `db prune`, which applies retention once. After each transaction it sleeps at least as long as it held the
/// lock.
pub fn prune(path: &Path, keep: RetentionPeriods, json: bool) -> Result<Exit, CliError> {
    render::list(&removed_listing(remove_expired(path, keep)?), json)
}

/// Returns the number of rows that it has removed from each table.
pub(super) fn remove_expired(path: &Path, keep: RetentionPeriods) -> Result<Vec<(&'static str, u64)>, CliError> {
    let now = context::now();
    let mut before = Vec::new();
    for (class, kept) in keep {
        if !kept.is_zero() {
            before.push((class, now.saturating_sub(Millis::try_from(kept.as_millis()).unwrap_or(Millis::MAX))));
        }
    }
    Ok(retention::prune(path, &before, &context::actor(), std::thread::sleep)?)
}

pub(super) fn removed_listing(removed: Vec<(&str, u64)>) -> Listing {
    let rows = removed.into_iter().map(|(table, count)| vec![table.into(), count.into()]).collect();
    Listing { columns: vec!["table", "removed"], rows }
}

/// Runs `db uninstall`, which lists outboxd's objects and removes them if `yes` is set.
pub fn uninstall(context: &Context, yes: bool, force: bool, json: bool) -> Result<Exit, CliError> {
    let _lock = yes.then(|| exclude_daemon(context)).transpose()?;
    let UninstallPlan { removes, keeps, blockers, unpublished, undelivered, done } =
        uninstall::uninstall(context.database(), yes, force)?;
    if json {
        let removes: Vec<Value> = removes.iter().map(|(kind, name)| json!({"kind": kind, "name": name})).collect();
        let undelivered: Vec<Value> =
            undelivered.iter().map(|(name, events)| json!({"webhook": name, "events": events})).collect();
        return render::json(&json!({
            "removes": removes, "keeps": keeps, "blockers": blockers, "unpublished": unpublished,
            "undelivered": undelivered, "done": done,
        }));
    }
    let action = if done { "removed" } else { "would remove" };
    let mut lines: Vec<String> = removes.iter().map(|(kind, name)| format!("{action}: {kind} {name}")).collect();
    lines.extend(keeps.iter().map(|k| format!("kept: {k}")));
    if !done {
        lines.extend(blockers.iter().map(|b| format!("blocked by: {b}")));
        if unpublished > 0 {
            lines.push(format!("blocked by: {} (use --force to override)", count(unpublished, "unpublished event")));
        }
        lines.extend(undelivered.iter().map(|(name, events)| {
            let events = count(*events, "event");
            format!("blocked by: {events} not delivered to the webhook {name} (use --force to override)")
        }));
        lines.push(format!(
            "nothing was changed; make a backup with `{backup}`, then run again with --yes",
            backup = suggest!(DbBackup, "FILE")
        ));
    }
    render::text(&(lines.join("\n") + "\n"))
}
