//! The file as a whole: copying it, taking our tables out of it again.

mod backup;

use std::path::Path;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction};

use crate::capture;
use crate::event::Millis;
use crate::maintenance;
use crate::outbox::retention::{self, Class, Removed};
use crate::outbox::{audit, owner};
use crate::schema::dependents::{self, Dependents};
use crate::schema::{self, ddl, upgrade};
use crate::sqlite::connection::{self, Access, Settings, Synchronous};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::{mentions, quote};

pub use backup::{Copied, backup};
pub(crate) use backup::{copy_backup, sync_folder};

/// What an uninstall removes and leaves.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uninstall {
    /// Kind and name, in the order in which they go.
    pub removes: Vec<(String, String)>,
    /// What stays, and why.
    pub keeps: Vec<String>,
    /// Why it is not done as it is; `--force` overrules only unpublished events.
    pub blockers: Vec<String>,
    pub unpublished: u64,
    pub done: bool,
}

/// The kind of what lies beside the database.
const FILE: &str = "file";

/// Lists what of ours is in the file and beside it; with `go` removes it in one transaction.
///
/// A classic outbox that was taken over stays with its rows as a plain table, with the classic index.
///
/// # Errors
/// [`StoreError::Refused`] with every reason.
pub fn uninstall(path: &Path, go: bool, force: bool) -> Result<Uninstall> {
    const STEP: &str = "remove what outboxd made";
    let mut conn = connection::open(path, Access::Write, &Settings::default())?.conn;
    let tx = connection::begin(&mut conn, path)?;
    upgrade::outdated(&tx, path)?;
    let mut plan = survey(&tx)?;
    let files = [owner::lock_path(path)].into_iter().chain(maintenance::files(path));
    let files: Vec<_> = files.filter(|file| file.exists()).collect();
    plan.removes.extend(files.iter().map(|file| (FILE.into(), file.display().to_string())));
    if !go {
        return Ok(plan);
    }
    let unpublished = (plan.unpublished > 0 && !force).then(|| {
        format!("{} events are not published yet; drain or discard them first, or force it", plan.unpublished)
    });
    let reasons: Vec<String> = plan.blockers.iter().cloned().chain(unpublished).collect();
    if !reasons.is_empty() {
        return Err(StoreError::Refused(format!("nothing was removed: {}", reasons.join("; "))));
    }
    for (kind, name) in plan.removes.iter().filter(|(kind, _)| kind != FILE) {
        tx.execute_batch(&format!("DROP {kind} {}", quote(name))).step(STEP)?;
    }
    if plan.keeps.iter().any(|k| k.starts_with(ddl::OUTBOX.name)) {
        tx.execute_batch("CREATE INDEX idx_outbox_delivery ON outbox_events (status, available_at, created_at)")
            .step(STEP)?;
    }
    tx.commit().step(STEP)?;
    for file in files {
        // left behind it would do no harm
        let _ = std::fs::remove_file(file);
    }
    plan.done = true;
    Ok(plan)
}

fn survey(conn: &Connection) -> Result<Uninstall> {
    let mut plan = Uninstall::default();
    let taken_over = schema::meta_get(conn, "origin")?.as_deref() == Some("migrate");
    let mut remove = |kind: &str, name: &str| plan.removes.push((kind.to_owned(), name.to_owned()));
    for trigger in capture::trigger_names(conn)? {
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
    for object in ddl::objects().rev() {
        let classic = [ddl::OUTBOX.name, ddl::PROCESSED.name].contains(&object.name);
        if schema::stored_sql(conn, object.name)?.is_some() && !(classic && taken_over) {
            remove(object.kind, object.name);
        }
    }
    if schema::stored_sql(conn, ddl::ASSETS.name)?.is_some() {
        match schema::meta_get(conn, "assets")? {
            Some(_) => remove("table", ddl::ASSETS.name),
            None => plan.keeps.push("assets: it was there before outboxd".into()),
        }
    }
    if taken_over {
        plan.keeps.push("outbox_events with its rows: it existed before outboxd, and other programs use it".into());
        plan.keeps.push("processed_events with its rows, for the same reason".into());
    } else {
        let Dependents { triggers, outer_triggers, views, references, .. } = dependents::find(conn)?;
        let own = triggers.iter().map(|(name, _)| format!("the trigger {name} stands on outbox_events"));
        let outer = outer_triggers.iter().map(|(name, on)| format!("the trigger {name} of {on} writes to the outbox"));
        let views = views.iter().map(|view| format!("the view {view} reads the outbox"));
        let tables = references.iter().map(|r| format!("the table {} refers to the outbox", r.table));
        plan.blockers = own.chain(outer).chain(views).chain(tables).map(|b| format!("{b}; drop it first")).collect();
    }
    plan.blockers.extend(users_of_views(conn, &plan.removes)?);
    plan.unpublished = conn
        .query_row("SELECT count(*) FROM outbox_events WHERE status = 'pending'", [], |r| r.get::<_, i64>(0))
        .map(i64::unsigned_abs)
        .step("count the events")?;
    Ok(plan)
}

/// Triggers and views of the application that use a view of ours; without it their tables could not be written.
fn users_of_views(conn: &Connection, removes: &[(String, String)]) -> Result<Vec<String>> {
    let views = removes.iter().filter(|(kind, _)| kind == "view").map(|(_, name)| name);
    let mut users = Vec::new();
    for (kind, name, _, sql) in dependents::objects_of_others(conn)? {
        if kind == "trigger" || kind == "view" {
            let used = views.clone().filter(|view| mentions(&sql, view));
            users.extend(used.map(|view| format!("the {kind} {name} uses {view}; drop it first")));
        }
    }
    Ok(users)
}

/// Writes as much as a batch of leases does, and nothing that anybody reads.
pub fn try_to_write(tx: &Transaction<'_>) -> Result<()> {
    const SQL: &str = "INSERT OR REPLACE INTO outboxd_meta (key, value) VALUES ('trial', zeroblob(65536));
        DELETE FROM outboxd_meta WHERE key = 'trial'";
    tx.execute_batch(SQL).step("try to write")
}

/// Removes what is older than its retention, in pieces with pauses at least as long, until nothing is left to remove.
/// For the command line; the daemon does the same through its writer. `pause` waits for the time it is given.
///
/// # Errors
/// [`StoreError::Busy`] where another process keeps the lock; what was removed so far stays removed.
pub fn prune(
    path: &Path,
    before: &[(Class, Millis)],
    actor: &str,
    pause: impl Fn(Duration),
) -> Result<Vec<(&'static str, u64)>> {
    const PIECE: usize = 100;
    let mut conn = connection::open(path, Access::Write, &Settings::default())?.conn;
    upgrade::prepare_to_write(&mut conn, path)?;
    // what a power cut brings back is removed again, so that nobody waits for the disk while the lock is held
    connection::set_synchronous(&conn, Synchronous::Normal)?;
    let mut removed = Vec::new();
    for &(class, before) in before {
        let (mut cursor, mut gone) = (0, 0u64);
        loop {
            let found = retention::expired(&conn, class, before, cursor, PIECE)?;
            cursor = found.cursor;
            let (mut ids, mut most) = (&found.ids[..], usize::MAX);
            while !ids.is_empty() {
                let ready = retention::read_ahead(&conn, class, ids)?;
                let tx = connection::begin(&mut conn, path)?;
                let began = Instant::now();
                let tried = ready.min(most);
                let removed = retention::delete(&tx, class, &ids[..tried])?;
                let removed = match tx.commit().step("remove old rows") {
                    Err(StoreError::Constraint(_)) => Removed::refused(&mut most, tried),
                    committed => {
                        most = most.saturating_mul(2);
                        committed.map(|()| removed)?
                    }
                };
                ids = &ids[removed.done..];
                gone += removed.gone as u64;
                pause(began.elapsed());
            }
            if !found.more {
                break;
            }
        }
        removed.push((class.table(), gone));
    }
    if removed.iter().any(|(_, gone)| *gone > 0) {
        let text: Vec<String> = removed.iter().map(|(table, gone)| format!("{gone} of {table}")).collect();
        connection::set_synchronous(&conn, Synchronous::Full)?;
        let tx = connection::begin(&mut conn, path)?;
        audit::write(&tx, actor, "db prune", &path.display().to_string(), &text.join(", "))?;
        tx.commit().step("write the audit row")?;
    }
    Ok(removed)
}
