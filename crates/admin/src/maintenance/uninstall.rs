//! Removes outboxd's tables, triggers and files from a database (`db uninstall`).

mod unapplied;

use std::path::{Path, PathBuf};

use rusqlite::Connection;

use crate::maintenance;
use crate::maintenance::retention::own_records;
use outboxd_capture::Captures;
use outboxd_capture::external::admin::{prune, read_only, report};
use outboxd_capture::external::{LOG_TABLE, application};
use outboxd_event::text::count_with;
use outboxd_inbox::store::replay::{self, Replay};
use outboxd_relay::webhook::{removal, store};
use outboxd_setup::upgrade;
use outboxd_store::schema::dependents::{self, Dependents};
use outboxd_store::schema::{self, ddl, emit_table, meta, webhooks};
use outboxd_store::sqlite::connection::{self, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::guest::writer::GuestWriter;
use outboxd_store::sqlite::guest::{Attempt, GuestReader, Locking, Obstacle, Snapshot};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::sql_text::{mentions, quote};
use outboxd_store::suggest;
pub use unapplied::UnappliedEvents;

/// What an uninstall removes and keeps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UninstallPlan {
    /// The type and name of each object, in removal order.
    pub removes: Vec<(String, String)>,
    /// What is kept, with the reason.
    pub keeps: Vec<String>,
    /// The reasons why the uninstall cannot proceed. `--force` does not override these, only the checks for unpublished,
    /// undelivered and unapplied events.
    pub blockers: Vec<String>,
    /// The events that are pending or have failed.
    pub unpublished: u64,
    /// The webhooks that are still owed events or have failed ones, each with their number.
    pub undelivered: Vec<(String, u64)>,
    pub unapplied: UnappliedEvents,
    /// An external capture of the file has taken over the version counters.
    pub has_successor: bool,
    /// The application's file of an external capture, if objects are removed from that file too. In `removes`, the
    /// names of those objects end with ` in PATH`.
    pub captured_file: Option<PathBuf>,
    pub done: bool,
}

/// The object type of a file next to the database.
const FILE: &str = "file";

/// Lists our schema objects and files. With `execute`, also removes them, dropping the objects in one transaction.
///
/// A converted classic outbox remains as a plain table, with its rows and the classic index.
///
/// # Errors
/// Returns [`StoreError::Refused`] with all reasons why the uninstall cannot proceed.
pub fn uninstall(path: &Path, execute: bool, force: bool) -> Result<UninstallPlan> {
    const STEP: &str = "remove outboxd's schema objects";
    // The ordinary connection reports a file that cannot be read.
    if let Ok(Some(plan)) =
        application::read(path, Locking::AsLastResort, |snapshot| plan_log_only(snapshot, path, force))
    {
        return uninstall_log(plan, path, execute);
    }
    let mut conn = connection::open_outbox(path, &ConnectionSettings::default())?.conn;
    // That connection has rolled back a hot journal, if there was one.
    if let Some(plan) = plan_log_only(&conn, path, force)? {
        return uninstall_log(plan, path, execute);
    }
    let tx = connection::begin(&mut conn, path)?;
    upgrade::outdated(&tx, path)?;
    let mut plan = plan_uninstall(&tx)?;
    let own_objects = plan.removes.clone();
    plan.captured_file = plan_captured_file(&tx, &mut plan)?;
    let files = [lock_file::lock_path(path)].into_iter().chain(maintenance::session::files(path));
    let files: Vec<_> = files.filter(|file| file.exists()).collect();
    plan.removes.extend(files.iter().map(|file| (FILE.into(), file.display().to_string())));
    if !execute {
        return Ok(plan);
    }
    let mut reasons = plan.blockers.clone();
    if !force {
        reasons.extend(describe_undelivered(&plan));
    }
    if !reasons.is_empty() {
        return Err(StoreError::Refused(format!("nothing was removed: {}", reasons.join("; "))));
    }
    // Without the outbox, nothing would record where the triggers are.
    if let Some(path) = &plan.captured_file {
        // Another outbox would send these events again.
        prune::prune_emit_table(&tx)?;
        if let Some(writer) = prune::writer_if_owned(&tx, path)? {
            remove_log(writer)?;
        }
    }
    for (kind, name) in &own_objects {
        tx.execute_batch(&format!("DROP {kind} {}", quote(name))).step(STEP)?;
    }
    if plan.keeps.iter().any(|k| k.starts_with(ddl::OUTBOX.name)) {
        tx.execute_batch("CREATE INDEX idx_outbox_delivery ON outbox_events (status, available_at, created_at)")
            .step(STEP)?;
    }
    tx.commit().step(STEP)?;
    for file in files {
        // A leftover file is harmless.
        let _ = std::fs::remove_file(file);
    }
    plan.done = true;
    Ok(plan)
}

/// Describes the events that would be lost, which only `--force` allows.
fn describe_undelivered(plan: &UninstallPlan) -> Vec<String> {
    let mut reasons = Vec::new();
    if plan.unpublished > 0 {
        let events = count_with(plan.unpublished, "event is", "events are");
        reasons
            .push(format!("{events} not published yet; drain the outbox or discard its events first, or use --force"));
    }
    for (name, events) in &plan.undelivered {
        let events = count_with(*events, "event is", "events are");
        reasons.push(format!(
            "{events} not delivered to the webhook {name} yet; let the daemon finish, and retry or discard failed \
             events, or use --force"
        ));
    }
    reasons.extend(plan.unapplied.describe().into_iter().map(|reason| format!("{reason}, or use --force")));
    reasons
}

/// Adds the objects in the file that this outbox captures from, and returns that file.
fn plan_captured_file(conn: &Connection, plan: &mut UninstallPlan) -> Result<Option<PathBuf>> {
    if let Some(outbox) = report::outbox_path(conn)? {
        plan.has_successor = true;
        plan.keeps.push(format!("{LOG_TABLE} and its triggers: they belong to the outbox {}", outbox.display()));
    }
    let Captures::External(report) = Captures::read(conn)? else { return Ok(None) };
    let path = report.application_path();
    if report.is_read_only() {
        // A file that cannot be read is no reason to keep the outbox.
        if report.has_unattended_triggers().unwrap_or(false) {
            let advice = read_only::removal_advice();
            plan.blockers.push(format!("{} still has triggers and a change log; {advice}", path.display()));
        }
        return Ok(None);
    }
    let elsewhere = suggest!(DbUninstall, "--database", "FILE");
    if path.try_exists().is_ok_and(|exists| !exists) {
        let path = path.display();
        plan.keeps.push(format!("the triggers of {path}, which is gone; if it was moved, run `{elsewhere}` on it"));
        return Ok(None);
    }
    if matches!(GuestReader::new(path).try_read(|_| Ok(())), Ok(Attempt::Failed(Obstacle::HotJournal))) {
        // Opening the file rolls that back.
        application::writer(path, Some(conn))?;
    }
    let describe = |snapshot: &Snapshot<'_>| {
        if !report.owns(conn, snapshot)? {
            return Ok(None);
        }
        Ok(Some((report::objects(snapshot)?, keep_emit_table(snapshot, path)?, report.unread(snapshot)?)))
    };
    let Some((objects, emit_table, unread)) = report.read_application(describe)? else {
        plan.keeps.push(format!(
            "the triggers in {}: they belong to another outbox; to remove the triggers from a copy of that file, run \
             `{elsewhere}`",
            path.display()
        ));
        return Ok(None);
    };
    plan.removes.extend(objects.into_iter().map(|(kind, name)| (kind.into(), format!("{name} in {}", path.display()))));
    plan.keeps.extend(emit_table);
    plan.unpublished += unread.unwrap_or(0);
    Ok(Some(path.into()))
}

/// Returns the plan for an application's file that has only the change log, and `None` for any other file.
fn plan_log_only(conn: &Connection, path: &Path, force: bool) -> Result<Option<UninstallPlan>> {
    let objects = report::objects(conn)?;
    if objects.is_empty() || schema::was_initialized(conn)? {
        return Ok(None);
    }
    let removes = objects.into_iter().map(|(kind, name)| (kind.into(), name)).collect();
    let blocker = report::outbox_path(conn)?.filter(|outbox| outbox.exists() && !force).map(|outbox| {
        let uninstall = suggest!(DbUninstall, "--database", outbox.display());
        format!("the outbox {} captures this file; run `{uninstall}` instead, or use --force", outbox.display())
    });
    let keeps = keep_emit_table(conn, path)?;
    Ok(Some(UninstallPlan { removes, keeps, blockers: Vec::from_iter(blocker), ..UninstallPlan::default() }))
}

fn uninstall_log(plan: UninstallPlan, path: &Path, execute: bool) -> Result<UninstallPlan> {
    if !execute {
        return Ok(plan);
    }
    if let Some(reason) = plan.blockers.first() {
        return Err(StoreError::Refused(format!("nothing was removed: {reason}")));
    }
    remove_log(application::writer(path, None)?)?;
    Ok(UninstallPlan { done: true, ..plan })
}

/// Describes the emit table, and the application's triggers that keep filling it.
fn keep_emit_table(application: &Connection, path: &Path) -> Result<Vec<String>> {
    if !emit_table::exists(application)? {
        return Ok(Vec::new());
    }
    let table = emit_table::NAME;
    let path = path.display();
    let mut keeps = vec![format!(
        "{table} in {path}: the table belongs to the application, and a new outbox would send the table's rows"
    )];
    for (kind, name, on_table, sql) in dependents::application_objects(application)? {
        if kind == "trigger" && !on_table.eq_ignore_ascii_case(table) && mentions(&sql, table) {
            keeps.push(format!(
                "the trigger {name} in {path}: it uses {table}, whose rows nothing sends any more; drop the trigger \
                 unless you set up a new outbox"
            ));
        }
    }
    Ok(keeps)
}

fn remove_log(mut writer: GuestWriter) -> Result<()> {
    writer.write(report::uninstall)?;
    writer.sync()
}

fn plan_uninstall(conn: &Connection) -> Result<UninstallPlan> {
    const UNPUBLISHED: &str =
        "SELECT count(*) FROM outbox_events WHERE status = 'pending' OR status = 'failed' AND NOT ?1";
    let mut plan = UninstallPlan::default();
    let was_converted = meta::ORIGIN.get(conn)?.as_deref() == Some("migrate");
    let keeps_processed = was_converted || has_own_consumer(conn)?;
    let mut remove = |kind: &str, name: &str| plan.removes.push((kind.to_owned(), name.to_owned()));
    for trigger in schema::trigger_names(conn)? {
        remove("trigger", &trigger);
    }
    if schema::stored_sql(conn, ddl::DEBEZIUM_VIEW.name)?.is_some_and(|(_, sql)| ddl::is_debezium_view(&sql)) {
        remove("view", ddl::DEBEZIUM_VIEW.name);
    }
    for table in ddl::OPTIONAL_TABLES.into_iter().rev() {
        if schema::stored_sql(conn, table)?.is_some() {
            remove("table", table);
        }
    }
    for object in ddl::objects().chain(webhooks::OBJECTS).rev() {
        let is_kept = match object.name {
            name if name == ddl::OUTBOX.name => was_converted,
            name if name == ddl::PROCESSED.name => keeps_processed,
            name => name == emit_table::NAME && emit_table::exists(conn)?,
        };
        if schema::stored_sql(conn, object.name)?.is_some() && !is_kept {
            remove(object.kind, object.name);
        }
    }
    if schema::stored_sql(conn, ddl::ASSETS.name)?.is_some() {
        match meta::ASSETS.get(conn)? {
            Some(_) => remove("table", ddl::ASSETS.name),
            None => plan.keeps.push("assets: it existed before outboxd".into()),
        }
    }
    if was_converted {
        plan.keeps.push("outbox_events with its rows: it existed before outboxd, and other programs use it".into());
    } else {
        let Dependents { triggers, outer_triggers, views, references, .. } = dependents::find(conn)?;
        let own = triggers.iter().map(|(name, _)| format!("the trigger {name} is defined on outbox_events"));
        let outer = outer_triggers.iter().map(|(name, on)| format!("the trigger {name} on {on} writes to the outbox"));
        let views = views.iter().map(|view| format!("the view {view} reads the outbox"));
        let tables = references.iter().map(|r| format!("the table {} refers to the outbox", r.table));
        plan.blockers = own.chain(outer).chain(views).chain(tables).map(|b| format!("{b}; drop it first")).collect();
    }
    if keeps_processed {
        plan.keeps.push("processed_events with its rows: the application's own consumer may use it".into());
    }
    plan.blockers.extend(view_dependents(conn, &plan.removes)?);
    plan.blockers.extend(running_replays(conn)?);
    // A converted table keeps its failed events.
    plan.unpublished = conn
        .query_row(UNPUBLISHED, [was_converted], |r| r.get::<_, i64>(0))
        .map(i64::unsigned_abs)
        .step("count the events")?;
    plan.unapplied = UnappliedEvents::count(conn)?;
    for webhook in store::list(conn)? {
        let unfinished = removal::count_unfinished(conn, &webhook.name)?;
        let owed = unfinished.pending + unfinished.failed;
        if owed > 0 {
            plan.undelivered.push((webhook.name, owed));
        }
    }
    Ok(plan)
}

/// Describes the replays in progress. Their consumers have gone back, and only this database knows their positions.
fn running_replays(conn: &Connection) -> Result<Vec<String>> {
    let describe = |Replay { durable, .. }: Replay| {
        format!(
            "the inbox {durable} has a replay, and the next user of its consumer would get applied events again; let \
             the daemon finish the replay, or run `{}` while the daemon is running",
            suggest!(InboxReplay, "--cancel", "--inbox", &durable)
        )
    };
    let running = replay::list(conn)?.into_iter().filter(|replay| replay.interruption.is_none());
    Ok(running.map(describe).collect())
}

/// Returns whether the application has created `processed_events`, or may have recorded an event there.
fn has_own_consumer(conn: &Connection) -> Result<bool> {
    if schema::stored_sql(conn, ddl::PROCESSED.name)?.is_none() {
        return Ok(false);
    }
    let existed_before = meta::PROCESSED_EXISTED.exists(conn)?;
    Ok(existed_before || own_records::has_foreign_row(conn)?)
}

/// Describes the application's triggers and views that use one of our views. Dropping the view would break them.
fn view_dependents(conn: &Connection, removes: &[(String, String)]) -> Result<Vec<String>> {
    let views = removes.iter().filter(|(kind, _)| kind == "view").map(|(_, name)| name);
    let mut users = Vec::new();
    for (kind, name, _, sql) in dependents::application_objects(conn)? {
        if kind == "trigger" || kind == "view" {
            let used = views.clone().filter(|view| mentions(&sql, view));
            users.extend(used.map(|view| format!("the {kind} {name} uses {view}; drop it first")));
        }
    }
    Ok(users)
}
