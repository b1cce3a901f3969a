//! Capture: triggers that put every change of a business table into the outbox, in the transaction of the change.
//!
//! Invariants: what cannot be captured rightly is refused, and nothing is changed then · a change of a capture and its
//! audit row commit together · the counters of versions outlive a capture unless somebody says otherwise · what the
//! inbox applies is not captured, so that two nodes do not echo each other.

mod adopt;
pub mod backfill;
pub mod table;
pub mod triggers;
mod upgrade;

use rusqlite::{Connection, Params, Transaction};
use serde::{Deserialize, Serialize};

use crate::outbox::audit;
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::{normal, quote, tokens};
use crate::sqlite::statements::Statements;
pub(crate) use adopt::adopt;
pub use triggers::Image;
use triggers::{INBOX_APPLIES, KINDS, Plan};
pub(crate) use upgrade::upgrade_triggers;

/// What an operator asks for; what is left out is taken from the capture that is there, else the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Definition {
    pub table: String,
    /// Columns of the key; default: the primary key.
    pub key: Option<Vec<String>>,
    /// Aggregate type; default: the name of the table.
    pub aggregate_type: Option<String>,
    /// Default: [`Image::After`].
    pub image: Option<Image>,
    /// Columns that no event carries.
    pub exclude: Option<Vec<String>>,
    /// Also what the inbox applies; default: no.
    pub inbound: Option<bool>,
    /// Change a capture that is there.
    #[serde(default)]
    pub refresh: bool,
}

/// What is on record about a capture.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Spec {
    #[serde(rename = "type")]
    aggregate_type: String,
    /// Empty: the primary key.
    key: Vec<String>,
    image: Image,
    #[serde(default)]
    exclude: Vec<String>,
    #[serde(default)]
    inbound: bool,
    /// Columns of the table when the triggers were made, to say what changed since.
    columns: Vec<String>,
}

/// A capture as `capture list` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Captured {
    pub table: String,
    #[serde(rename = "type")]
    pub aggregate_type: String,
    pub key: Vec<String>,
    pub image: Image,
    pub exclude: Vec<String>,
    pub inbound: bool,
    /// `ok`, or `drift`: the triggers are not those that the table needs now.
    pub state: &'static str,
    /// What drifted, and what to do; empty where nothing did.
    pub detail: String,
}

/// What was done, or would be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Done {
    pub table: String,
    #[serde(rename = "type")]
    pub aggregate_type: String,
    /// `captured`, `refreshed`, `unchanged` or `removed`.
    pub state: &'static str,
    pub detail: String,
    /// The triggers, of a dry run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sql: Vec<String>,
}

const STEP: &str = "change what is captured";

/// Begins to capture a table, or changes how (`refresh`). The same again re-creates triggers that were lost or are old, and
/// changes nothing where none are.
///
/// # Errors
/// [`StoreError::Refused`] with the reason; nothing is changed then.
pub fn add(tx: &Transaction<'_>, actor: &str, wanted: &Definition, dry_run: bool) -> Result<Done> {
    let mut there = find(tx, &wanted.table)?;
    // from what is on record: the new name of a column has to be noted there
    let drift = there.as_ref().map(|(name, spec)| drift(tx, name, spec)).transpose()?.flatten();
    if let Some((name, spec)) = &mut there {
        *spec = following(tx, name, std::mem::take(spec))?;
    }
    let spec = settled(wanted, there.as_ref().map(|(_, spec)| spec.clone()))?;
    let plan = table::plan(tx, &wanted.table, &spec)?;
    let spec = Spec {
        columns: plan.all_columns.clone(),
        key: plan.key.iter().map(|k| k.name.clone()).collect(),
        exclude: spec.exclude.iter().map(|e| same(&plan.all_columns, e).unwrap_or(e).clone()).collect(),
        ..spec
    };
    vacant(tx, &plan, there.as_ref().map(|(name, _)| name.as_str()))?;
    let state = if there.is_some() { "refreshed" } else { "captured" };
    let mut done = report(&plan.table, &spec, state, String::new());
    if let Some((_, before)) = &there {
        let is_same = *before == Spec { columns: before.columns.clone(), ..spec.clone() };
        if drift.is_none() && is_same {
            done.state = "unchanged";
            return Ok(done);
        }
        if !is_same && !wanted.refresh {
            return Err(StoreError::Refused(format!(
                "{} is captured already, with other options; add --refresh to change them",
                plan.table
            )));
        }
        let told = |drift: Drift| if dry_run { drift.what } else { drift.once_fixed(&plan.table) };
        done.detail = drift.map(told).unwrap_or_default();
    } else {
        done.detail = note(tx, &plan)?;
    }
    if dry_run {
        done.sql = plan.triggers().into_iter().map(|(_, sql)| sql).collect();
        return Ok(done);
    }
    if let Some((name, spec)) = &there {
        take_away(tx, name, &spec.aggregate_type)?;
    }
    put(tx, &plan, &spec)?;
    let shown = serde_json::to_string(&spec).unwrap_or_default();
    audit::write(tx, actor, if wanted.refresh { "capture refresh" } else { "capture add" }, &plan.table, &shown)?;
    Ok(done)
}

/// Re-creates the triggers of captures that drifted; of all without a name.
///
/// # Errors
/// [`StoreError::NotFound`] for a table that is not captured, [`StoreError::Refused`] where one cannot be any more.
pub fn refresh(tx: &Transaction<'_>, actor: &str, tables: &[String]) -> Result<Vec<Done>> {
    let all: Vec<String> = recorded(tx)?.into_iter().map(|(table, _)| table).collect();
    let names = if tables.is_empty() { &all } else { tables };
    let mut done = Vec::new();
    for name in names {
        let (table, spec) = find(tx, name)?.ok_or_else(|| not_captured(name))?;
        // a table that was renamed took its triggers along
        let now = standing_on(tx, &table)?.unwrap_or_else(|| table.clone());
        let Some(drift) = drift(tx, &table, &spec)? else {
            done.push(report(&table, &spec, "unchanged", String::new()));
            continue;
        };
        let spec = following(tx, &now, spec)?;
        let plan = table::plan(tx, &now, &spec)?;
        vacant(tx, &plan, Some(&table))?;
        take_away(tx, &table, &spec.aggregate_type)?;
        let spec = Spec { columns: plan.all_columns.clone(), ..spec };
        put(tx, &plan, &spec)?;
        audit::write(tx, actor, "capture refresh", &plan.table, &drift.what)?;
        done.push(report(&plan.table, &spec, "refreshed", drift.once_fixed(&plan.table)));
    }
    Ok(done)
}

/// A captured table whose changes may make no events: triggers of it are missing, or others run before them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hole {
    pub table: String,
    pub what: String,
    /// Its triggers are there, but not the first.
    pub overtaken: bool,
    /// [`fix`] closes it.
    pub fixable: bool,
}

/// The captured tables that have lost triggers, or whose triggers are no longer the first.
pub fn holes(conn: &Connection) -> Result<Vec<Hole>> {
    let mut holes = Vec::new();
    for (table, spec) in recorded(conn)? {
        let stored = KINDS.iter().map(|kind| schema::stored_sql(conn, &triggers::name(kind, &table)));
        let complete =
            stored.collect::<Result<Vec<_>>>()?.iter().all(Option::is_some) && standing_on(conn, &table)?.is_some();
        if complete && overtaking(conn, &table)?.is_empty() {
            continue;
        }
        if let Some(Drift { what, fixable, .. }) = drift(conn, &table, &spec)? {
            holes.push(Hole { table, what, overtaken: complete, fixable });
        }
    }
    Ok(holes)
}

/// Re-creates the triggers of such tables. `None`: the schema has moved on from `version`, so this may be the middle of a
/// migration, and nothing was done.
pub fn fix(tx: &Transaction<'_>, actor: &str, version: i64) -> Result<Option<Vec<Hole>>> {
    if schema::changes(tx)? != version {
        return Ok(None);
    }
    let fixable: Vec<Hole> = holes(tx)?.into_iter().filter(|hole| hole.fixable).collect();
    if !fixable.is_empty() {
        refresh(tx, actor, &fixable.iter().map(|hole| hole.table.clone()).collect::<Vec<_>>())?;
    }
    Ok(Some(fixable))
}

/// Ends a capture: its triggers, its record and its notes go. The counters of its versions stay, so that a later
/// capture goes on counting, unless `forget_versions`.
///
/// # Errors
/// [`StoreError::NotFound`].
pub fn remove(tx: &Transaction<'_>, actor: &str, table: &str, forget_versions: bool, dry_run: bool) -> Result<Done> {
    const COUNT: &str = "SELECT count(*) FROM outboxd_versions WHERE aggregate_type = ?1";
    const FORGET: &str = "DELETE FROM outboxd_versions WHERE aggregate_type = ?1";
    let (table, spec) = find(tx, table)?.ok_or_else(|| not_captured(table))?;
    let counters: i64 = tx.query_row(COUNT, [&spec.aggregate_type], |r| r.get(0)).step(STEP)?;
    let detail = if forget_versions {
        format!("version counters removed: {counters}; a later capture begins at version 1 again")
    } else {
        format!("version counters kept: {counters}, so that a later capture continues above them")
    };
    if !dry_run {
        take_away(tx, &table, &spec.aggregate_type)?;
        if forget_versions {
            tx.execute(FORGET, [&spec.aggregate_type]).step(STEP)?;
        }
        audit::write(tx, actor, "capture remove", &table, &detail)?;
    }
    Ok(report(&table, &spec, "removed", detail))
}

fn report(table: &str, spec: &Spec, state: &'static str, detail: String) -> Done {
    Done { table: table.into(), aggregate_type: spec.aggregate_type.clone(), state, detail, sql: Vec::new() }
}

/// The captures of a file with what drifted.
pub fn list(conn: &Connection) -> Result<Vec<Captured>> {
    recorded(conn)?
        .into_iter()
        .map(|(table, spec)| {
            let drift = drift(conn, &table, &spec)?;
            Ok(Captured {
                table,
                aggregate_type: spec.aggregate_type,
                key: spec.key,
                image: spec.image,
                exclude: spec.exclude,
                inbound: spec.inbound,
                state: if drift.is_some() { "drift" } else { "ok" },
                detail: drift.map(Drift::with_remedy).unwrap_or_default(),
            })
        })
        .collect()
}

/// Does what the inbox applies in one transaction: meanwhile no trigger emits. Nobody else ever sees the row that says
/// so, and a rollback or a crash takes it away.
///
/// # Errors
/// Those of the work; its transaction is rolled back then, and the row with it.
pub fn silently<T>(tx: &Transaction<'_>, work: impl FnOnce() -> Result<T>) -> Result<T> {
    const BEGIN: &str = "INSERT INTO outboxd_meta (key, value)
        SELECT ?1, 1 WHERE EXISTS (SELECT 1 FROM outboxd_captures) ON CONFLICT (key) DO NOTHING";
    const END: &str = "DELETE FROM outboxd_meta WHERE key = ?1";
    // what was noted before may be untrue afterwards
    const FORGET: &str = "DELETE FROM outboxd_capture_rows";
    const STEP: &str = "keep what the inbox applies from being captured";
    let begun = tx.change(BEGIN, [INBOX_APPLIES]).step(STEP)?;
    let done = work()?;
    if begun > 0 {
        tx.change(END, [INBOX_APPLIES]).step(STEP)?;
        tx.change(FORGET, []).step(STEP)?;
    }
    Ok(done)
}

/// Names of the triggers of all captures, and of those that are ours by their name.
pub(crate) fn trigger_names(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT name FROM sqlite_master WHERE type = 'trigger' AND name GLOB ?1 ORDER BY name";
    conn.list(SQL, [format!("{}*", triggers::PREFIX)], |r| r.get(0)).step("read what is captured")
}

// ---- decisions

/// The choices of an operator, completed.
fn settled(wanted: &Definition, before: Option<Spec>) -> Result<Spec> {
    let base = before.unwrap_or_else(|| Spec { aggregate_type: wanted.table.clone(), ..Spec::default() });
    let spec = Spec {
        aggregate_type: wanted.aggregate_type.clone().unwrap_or(base.aggregate_type),
        key: wanted.key.clone().unwrap_or(base.key),
        image: wanted.image.unwrap_or(base.image),
        exclude: wanted.exclude.clone().unwrap_or(base.exclude),
        inbound: wanted.inbound.unwrap_or(base.inbound),
        columns: base.columns,
    };
    let name = &spec.aggregate_type;
    if name.is_empty() || name.len() > 200 || name.chars().any(char::is_control) {
        return Err(StoreError::Refused(
            "an aggregate type has 1 to 200 bytes and no control characters; give another one with --type".into(),
        ));
    }
    Ok(spec)
}

/// Nobody else may have the type or the names of the triggers. `own`: the capture is recorded already, under this name.
fn vacant(conn: &Connection, plan: &Plan, own: Option<&str>) -> Result<()> {
    for (table, spec) in recorded(conn)? {
        if spec.aggregate_type == plan.aggregate_type && own != Some(&table) {
            return Err(StoreError::Refused(format!(
                "the type {} is that of the captured table {table}, and their ids could clash; give another one with --type",
                plan.aggregate_type
            )));
        }
    }
    for (name, sql) in plan.triggers() {
        let is_own = own.is_some_and(|own| own.eq_ignore_ascii_case(&plan.table));
        // the very trigger may come from a migration of the application, which took it from a dry run
        let stored = schema::stored_sql(conn, &name)?;
        if !is_own && stored.is_some_and(|(_, stored)| normal(&stored) != normal(&sql)) {
            return Err(StoreError::Refused(format!("something is named {name} already; drop it first")));
        }
    }
    Ok(())
}

/// What an operator should know before the first event.
fn note(conn: &Connection, plan: &Plan) -> Result<String> {
    const SQL: &str = "SELECT EXISTS (SELECT 1 FROM outbox_events WHERE aggregate_type = ?1)";
    let written: bool = conn.query_row(SQL, [&plan.aggregate_type], |r| r.get(0)).step(STEP)?;
    Ok(if written {
        format!(
            "the outbox has events of type {} already; versions go on above them, and whoever writes them by hand must \
             expect that",
            plan.aggregate_type
        )
    } else {
        String::new()
    })
}

/// What is not as it has to be.
struct Drift {
    what: String,
    /// A refresh fixes it.
    fixable: bool,
    /// Triggers were missing, so changes have no event.
    is_hole: bool,
}

impl Drift {
    fn fixable(what: String) -> Self {
        Self { what, fixable: true, is_hole: false }
    }

    fn with_remedy(self) -> String {
        if self.fixable { format!("{}; `outboxd capture refresh` fixes it", self.what) } else { self.what }
    }

    /// What it comes to after the triggers of `table` were re-created.
    fn once_fixed(self, table: &str) -> String {
        if !self.is_hole {
            return self.what;
        }
        format!(
            "triggers were missing and are back; changes of the time without them have no event, and `outboxd capture \
             backfill {table}` makes one of every row"
        )
    }
}

fn drift(conn: &Connection, table: &str, spec: &Spec) -> Result<Option<Drift>> {
    if let Some(here) = standing_on(conn, table)?.filter(|here| !here.eq_ignore_ascii_case(table)) {
        return Ok(Some(Drift::fixable(format!("the table is named {here} now"))));
    }
    // a column that is left out may go
    let now = schema::columns(conn, table).step(STEP)?;
    let exclude = spec.exclude.iter().filter(|e| now.is_empty() || same(&now, e).is_some()).cloned().collect();
    let plan = match table::plan(conn, table, &Spec { exclude, ..spec.clone() }) {
        Ok(plan) => plan,
        Err(StoreError::Refused(why)) => {
            let renamed = renamed_key(conn, table, spec)?.map(Drift::fixable);
            return Ok(Some(renamed.unwrap_or(Drift { what: why, fixable: false, is_hole: true })));
        }
        Err(other) => return Err(other),
    };
    let (mut wrong, is_here) = (Vec::new(), standing_on(conn, table)?.is_some());
    for (name, sql) in plan.triggers() {
        match schema::stored_sql(conn, &name)?.filter(|_| is_here) {
            None => wrong.push("is missing"),
            Some((_, stored)) if normal(&stored) != normal(&sql) => wrong.push("is not the one that is needed"),
            Some(_) => {}
        }
    }
    let others = overtaking(conn, table)?;
    if !others.is_empty() && !wrong.contains(&"is missing") {
        return Ok(Some(Drift::fixable(format!(
            "triggers that were made later run before those of the capture, and can put its events out of order or stop \
             them: {}",
            others.join(", ")
        ))));
    }
    let Some(first) = wrong.first() else { return Ok(None) };
    let gone = wrong.iter().all(|w| *w == "is missing") && wrong.len() == KINDS.len();
    let what = if gone {
        "its triggers are gone, nothing is captured (was the table re-created?)".to_owned()
    } else {
        changed_columns(&spec.columns, &plan.all_columns)
            .unwrap_or_else(|| format!("{} of {} triggers: the first {first}", wrong.len(), KINDS.len()))
    };
    Ok(Some(Drift { what, fixable: true, is_hole: wrong.contains(&"is missing") }))
}

fn changed_columns(before: &[String], now: &[String]) -> Option<String> {
    let only = |of: &[String], others: &[String], what: &str| {
        let names: Vec<String> = of.iter().filter(|name| !others.contains(name)).cloned().collect();
        (!names.is_empty()).then(|| format!("{what}: {}", names.join(", ")))
    };
    let added = only(now, before, "new in the table and not in the events");
    let gone = only(before, now, "no longer in the table");
    let parts: Vec<String> = added.into_iter().chain(gone).collect();
    (!parts.is_empty()).then(|| parts.join("; "))
}

/// The column of this name, as the table spells it.
fn same<'a>(columns: &'a [String], name: &str) -> Option<&'a String> {
    columns.iter().find(|column| column.eq_ignore_ascii_case(name))
}

/// Columns of key and exclusions under their present names: RENAME COLUMN keeps the place of a column.
fn following(conn: &Connection, table: &str, spec: Spec) -> Result<Spec> {
    let now = schema::columns(conn, table).step(STEP)?;
    let name = |old: &String| {
        // where a column is gone, the places of the others tell nothing
        if same(&now, old).is_some() || now.len() < spec.columns.len() {
            return same(&now, old).unwrap_or(old).clone();
        }
        let place = spec.columns.iter().position(|c| c == old);
        // a column that was there beside it has only moved up
        place.and_then(|i| now.get(i)).filter(|new| !spec.columns.contains(new)).unwrap_or(old).clone()
    };
    Ok(Spec {
        key: spec.key.iter().map(name).collect(),
        exclude: spec.exclude.iter().filter(|e| now.contains(&name(e))).map(name).collect(),
        ..spec
    })
}

fn renamed_key(conn: &Connection, table: &str, spec: &Spec) -> Result<Option<String>> {
    let now = following(conn, table, spec.clone())?;
    if now.key == spec.key && now.exclude == spec.exclude || table::plan(conn, table, &now).is_err() {
        return Ok(None);
    }
    Ok(changed_columns(&spec.columns, &schema::columns(conn, table).step(STEP)?))
}

// ---- the file

/// Rows of two texts each.
fn pairs(conn: &Connection, sql: &str, values: impl Params) -> Result<Vec<(String, String)>> {
    conn.list(sql, values, |r| r.try_into()).step("read what is captured")
}

fn recorded(conn: &Connection) -> Result<Vec<(String, Spec)>> {
    let rows = pairs(conn, "SELECT table_name, spec FROM outboxd_captures ORDER BY table_name", [])?;
    rows.into_iter().map(read).collect()
}

fn find(conn: &Connection, table: &str) -> Result<Option<(String, Spec)>> {
    const SQL: &str = "SELECT table_name, spec FROM outboxd_captures WHERE lower(table_name) = lower(?1)";
    pairs(conn, SQL, [table])?.pop().map(read).transpose()
}

fn read((table, spec): (String, String)) -> Result<(String, Spec)> {
    match serde_json::from_str(&spec) {
        Ok(spec) => Ok((table, spec)),
        Err(e) => Err(StoreError::Refused(format!("the record of the captured table {table} cannot be read: {e}"))),
    }
}

fn not_captured(table: &str) -> StoreError {
    StoreError::NotFound(format!("{table} is not captured; `outboxd capture list` shows what is"))
}

/// The table that has the triggers of this capture now. `None` where there are none, or where a renamed table took them along
/// and another one has its name: that one is written now.
fn standing_on(conn: &Connection, table: &str) -> Result<Option<String>> {
    const SQL: &str = "SELECT tbl_name FROM sqlite_master WHERE type = 'trigger' AND lower(name) = lower(?1)
        AND (lower(tbl_name) = lower(?2) OR NOT EXISTS
            (SELECT 1 FROM sqlite_master WHERE type = 'table' AND lower(name) = lower(?2)))";
    for kind in KINDS {
        let name = triggers::name(kind, table);
        let found = conn.find(SQL, [name.as_str(), table], |r| r.get(0)).step("read what is captured")?;
        if found.is_some() {
            return Ok(found);
        }
    }
    Ok(None)
}

/// The AFTER triggers of others that run before those of the capture: SQLite begins with the newest. What they change is
/// told before the change that made them run, and where they end with RAISE(IGNORE) or RAISE(FAIL) ours do not run at all.
fn overtaking(conn: &Connection, table: &str) -> Result<Vec<String>> {
    const SQL: &str = "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND lower(tbl_name) = lower(?1)
        AND name NOT GLOB ?2 AND rowid > (SELECT min(rowid) FROM sqlite_master
            WHERE type = 'trigger' AND lower(tbl_name) = lower(?1) AND name GLOB ?2) ORDER BY name";
    let later = pairs(conn, SQL, [table, &format!("{}*", triggers::PREFIX)])?;
    // SQLite keeps it as CREATE TRIGGER name AFTER
    let is_after = |sql: &str| tokens(sql).get(3).is_some_and(|t| t.text.eq_ignore_ascii_case("after"));
    Ok(later.into_iter().filter(|(_, sql)| is_after(sql)).map(|(name, _)| name).collect())
}

fn put(tx: &Transaction<'_>, plan: &Plan, spec: &Spec) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_captures (table_name, spec) VALUES (?1, ?2)";
    let text = serde_json::to_string(spec).map_err(|e| StoreError::Refused(format!("cannot note the capture: {e}")))?;
    tx.execute(SQL, (&plan.table, text)).step(STEP)?;
    for (name, sql) in plan.triggers() {
        tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {}", quote(&name))).step(STEP)?;
        tx.execute_batch(&sql).step(STEP)?;
    }
    Ok(())
}

fn take_away(tx: &Transaction<'_>, table: &str, aggregate_type: &str) -> Result<()> {
    for kind in KINDS {
        tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {}", quote(&triggers::name(kind, table)))).step(STEP)?;
    }
    tx.execute("DELETE FROM outboxd_capture_rows WHERE aggregate_type = ?1", [aggregate_type]).step(STEP)?;
    tx.execute("DELETE FROM outboxd_captures WHERE table_name = ?1", [table]).step(STEP)?;
    backfill::forget(tx, table)
}
