//! Reads the installed triggers of a capture. They may come from an earlier release, and ALTER TABLE may have rewritten
//! them.

use rusqlite::Connection;

use super::triggers::{self, KINDS, PREFIX, TRACKER};
use crate::common::plan::{Image, TriggerPlan};
use crate::common::spec::{CaptureSpec, contains};
use crate::common::trigger_sql::tracked_columns;
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::{Token, normalize, tokens, unquoted};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "read what is captured";

/// The kind of trigger that the captures of schema 5 lack.
const ADDED_KIND: &str = "predelete";

/// The triggers of one capture.
#[derive(Debug)]
pub(crate) struct InstalledTriggers {
    /// The table's current name: a renamed table takes its triggers along.
    pub(crate) table: String,
    /// The kind and the CREATE statement of each trigger.
    triggers: Vec<(&'static str, String)>,
}

impl InstalledTriggers {
    /// Reads the triggers of the capture that is recorded as `name`.
    ///
    /// Triggers on a renamed table count only if no other table has taken the name `name`. If another table has taken
    /// the name, the application writes to that table instead.
    pub(crate) fn read(conn: &Connection, name: &str) -> Result<Self> {
        const SQL: &str = "SELECT tbl_name, sql FROM sqlite_master WHERE type = 'trigger' AND name = ?1 COLLATE NOCASE
            AND (tbl_name = ?2 COLLATE NOCASE OR NOT EXISTS
                (SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?2 COLLATE NOCASE))";
        let mut installed = Self { table: name.into(), triggers: Vec::new() };
        for kind in KINDS.into_iter().chain([TRACKER]) {
            let found =
                conn.fetch_optional(SQL, [triggers::name(kind, name).as_str(), name], |r| r.try_into()).step(STEP)?;
            if let Some((table, sql)) = found {
                installed.table = table;
                installed.triggers.push((kind, sql));
            }
        }
        Ok(installed)
    }

    fn sql(&self, kind: &str) -> Option<&str> {
        self.triggers.iter().find(|(found, _)| *found == kind).map(|(_, sql)| sql.as_str())
    }

    /// Returns true if the capture has no triggers, as after the table was rebuilt.
    pub(crate) fn is_empty(&self) -> bool {
        self.triggers.is_empty()
    }

    /// Returns true if no trigger is missing that events depend on.
    pub(crate) fn is_complete(&self) -> bool {
        let is_optional = |kind: &str| kind == ADDED_KIND && self.sql(TRACKER).is_none();
        KINDS.into_iter().all(|kind| self.sql(kind).is_some() || is_optional(kind))
    }

    /// Returns true if the installed triggers equal the triggers of the plan, or their earlier form without the
    /// `capture` member.
    pub(crate) fn matches(&self, plan: &TriggerPlan) -> bool {
        self.equals(plan) || self.equals(&TriggerPlan { has_metadata: false, updates_itself: false, ..plan.clone() })
    }

    /// Returns true if the installed triggers that write events equal the triggers of the plan.
    pub(crate) fn equals(&self, plan: &TriggerPlan) -> bool {
        KINDS.into_iter().zip(plan.triggers()).all(|(kind, (_, sql))| self.has(kind, &sql))
    }

    pub(crate) fn has(&self, kind: &str, sql: &str) -> bool {
        self.sql(kind).is_some_and(|stored| stored == sql || normalize(stored) == normalize(sql))
    }

    /// Returns the last name of each of `spec.columns`: the column's current name, or the name under which it was
    /// dropped.
    pub(crate) fn last_names(&self, spec: &CaptureSpec) -> Vec<String> {
        if let Some(tracked) = self.sql(TRACKER).map(tracked_columns).filter(|names| names.len() == spec.columns.len())
        {
            return tracked;
        }
        let members = self.sql("insert").map(members).unwrap_or_default();
        let last_name = |column: &String| {
            let label = spec.labels.get(column).unwrap_or(column);
            members.iter().find(|(found, _)| found == label).map_or(column, |(_, name)| name).clone()
        };
        spec.columns.iter().map(last_name).collect()
    }

    /// Returns the record that the triggers were created from, or `None` if the triggers do not belong to a capture.
    pub(crate) fn recover_spec(&self, conn: &Connection) -> Result<Option<CaptureSpec>> {
        if let Some(tracker) = self.sql(TRACKER) {
            let record = tokens(tracker).into_iter().rfind(|token| token.text.starts_with('\''));
            return Ok(record.and_then(|token| serde_json::from_str(&unquoted(token.text)).ok()));
        }
        let columns = schema::columns(conn, &self.table).step(STEP)?;
        Ok(self.sql("insert").and_then(|sql| spec_of_released_trigger(sql, &columns)))
    }

    /// Returns the application's AFTER triggers that run before the capture triggers, because SQLite runs the newest
    /// trigger first.
    ///
    /// The changes that such a trigger makes get their events before the change that fired the trigger. If such a
    /// trigger ends with RAISE(IGNORE) or RAISE(FAIL), the capture triggers do not run at all.
    pub(crate) fn newer_triggers(&self, conn: &Connection) -> Result<Vec<String>> {
        const SQL: &str = "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE
            AND name NOT GLOB ?2 || '*' AND rowid > (SELECT min(rowid) FROM sqlite_master
                WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE AND name GLOB ?2 || '*') ORDER BY name";
        let newer: Vec<(String, String)> = conn.fetch_all(SQL, [&self.table, PREFIX], |r| r.try_into()).step(STEP)?;
        // SQLite stores `CREATE TRIGGER name AFTER`.
        let is_after = |sql: &str| tokens(sql).get(3).is_some_and(|token| token.text.eq_ignore_ascii_case("after"));
        Ok(newer.into_iter().filter(|(_, sql)| is_after(sql)).map(|(name, _)| name).collect())
    }
}

/// Returns the JSON member name and the current column name of each published column. In the triggers of every release,
/// the literal `'"name":'` is followed by a reference to its column.
fn members(sql: &str) -> Vec<(String, String)> {
    let tokens = tokens(sql);
    let member = |(at, token): (usize, &Token<'_>)| {
        if !token.text.starts_with("'\"") {
            return None;
        }
        let label = serde_json::from_str(unquoted(token.text).strip_suffix(':')?).ok()?;
        let column = references(&tokens[at..]).next()?;
        Some((label, column))
    };
    tokens.iter().enumerate().filter_map(member).collect()
}

/// Yields the column of each `row.column`.
fn references<'a>(tokens: &'a [Token<'a>]) -> impl Iterator<Item = String> {
    tokens.windows(2).filter(|pair| pair[0].text == ".").map(|pair| unquoted(pair[1].text).into_owned())
}

/// Reconstructs the record from the AFTER INSERT trigger of an earlier release, whose triggers held no copy of the
/// record.
fn spec_of_released_trigger(sql: &str, columns: &[String]) -> Option<CaptureSpec> {
    const BEFORE_TYPE: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) SELECT ";
    let aggregate_type = unquoted(tokens(sql.split(BEFORE_TYPE).nth(1)?).first()?.text).into_owned();
    // The first statement checks the key.
    let all = tokens(sql);
    let mut key: Vec<String> = references(&all[..all.iter().position(|token| token.text == ";")?]).collect();
    key.dedup();
    let members = members(sql);
    let published: Vec<String> = members.iter().map(|(_, column)| column.clone()).collect();
    let omitted: Vec<String> = columns.iter().filter(|column| !contains(&published, column)).cloned().collect();
    let image = if sql.contains("'{\"before\":'") {
        Image::Both
    } else if !omitted.is_empty() && published.iter().all(|column| contains(&key, column)) {
        Image::Key
    } else {
        Image::After
    };
    Some(CaptureSpec {
        aggregate_type,
        key,
        image,
        exclude: if image == Image::Key { Vec::new() } else { omitted },
        inbound: !sql.contains(&format!("key = '{}'", meta::INBOX_APPLIES.name())),
        columns: columns.to_vec(),
        labels: members
            .into_iter()
            .filter(|(label, column)| label != column)
            .map(|(label, column)| (column, label))
            .collect(),
        ..CaptureSpec::default()
    })
}
