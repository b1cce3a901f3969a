//! Generates the triggers of a captured table. Pure.
//!
//! The triggers run in the application's SQLite, so they use only the grammar and functions of version 3.35. Applying
//! the events of a statement to the rows as they were before the statement gives the rows as they are afterwards.
//!
//! OR REPLACE fires no DELETE trigger unless `recursive_triggers` is on. The BEFORE triggers therefore save the rows
//! that conflict with the new row in `outboxd_capture_rows`, and the AFTER triggers check which of the saved rows are
//! gone. Every change of a row removes its saved copy, so a copy that was not needed (OR IGNORE, an upsert) does no
//! harm later.
//!
//! The exception is a table with a foreign key that sets the table's own rows to NULL. There, removing one conflicting
//! row can update a second conflicting row before the second row is removed too. In such a table, an update refreshes
//! the saved copy instead of removing it.
//!
//! An event holds the row as it is stored, not `NEW`. Before the capture trigger runs, a self-referencing foreign key
//! or a trigger of the application may have changed the row again, and that later change may already have its event.

use super::emit::EventQuery;
use crate::common::conflicts::UniqueConstraint;
use crate::common::metadata::row_types;
use crate::common::plan::{Image, TriggerPlan, column};
use crate::common::row_json::OBJECT_END;
use crate::common::sqlite_limits::COMPOUND_TERMS;
pub(crate) use outboxd_store::schema::captures::{CAPTURE_TRIGGER_PREFIX as PREFIX, TRACKER};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::sql_text::{literal, quote};

/// The kinds of triggers that write events. No kind starts with another kind followed by an underscore, so trigger
/// names cannot collide between tables.
pub(crate) const KINDS: [&str; 6] = ["preinsert", "insert", "preupdate", "update", "predelete", "delete"];

/// How many saved rows are kept for unfinished statements. The number is more than any nesting of triggers needs.
const SAVED_ROWS: u32 = 16;

/// Returns the name of a table's trigger.
pub(crate) fn name(kind: &str, table: &str) -> String {
    format!("{PREFIX}{kind}_{table}")
}

impl TriggerPlan {
    /// Returns the name and statement of each trigger: first the triggers of [`KINDS`], then the [`TRACKER`].
    pub(crate) fn triggers(&self) -> Vec<(String, String)> {
        let saves_every_update = self.by_name && (self.image == Image::Both || self.skip_unchanged);
        let parts = [
            ("BEFORE INSERT", None, self.before_insert()),
            ("AFTER INSERT", None, self.after_insert()),
            ("BEFORE UPDATE", (!saves_every_update).then(|| self.changes_a_unique_column()), self.before_update()),
            ("AFTER UPDATE", self.skip_unchanged.then(|| self.changes_anything()), self.after_update()),
            ("BEFORE DELETE", None, self.before_delete()),
            ("AFTER DELETE", None, self.after_delete()),
        ];
        let outside_inbox = (!self.inbound)
            .then(|| format!("NOT EXISTS (SELECT 1 FROM outboxd_meta WHERE key = '{}')", meta::INBOX_APPLIES.name()));
        let writers = KINDS.into_iter().zip(parts).map(|(kind, (event, condition, body))| {
            let conditions: Vec<String> = outside_inbox.iter().cloned().chain(condition).collect();
            self.trigger(kind, event, &conditions, &body)
        });
        let columns: Vec<String> = self.all_columns.iter().map(|name| quote(name)).collect();
        let event = format!("BEFORE UPDATE OF {}", columns.join(", "));
        let tracker = self.trigger(TRACKER, &event, &["0".into()], &[format!("SELECT {}", literal(&self.record))]);
        writers.chain([tracker]).collect()
    }

    fn trigger(&self, kind: &str, event: &str, conditions: &[String], body: &[String]) -> (String, String) {
        let name = name(kind, &self.table);
        let when =
            if conditions.is_empty() { String::new() } else { format!("\nWHEN {}", conditions.join("\n    AND ")) };
        let body: String = body.iter().map(|statement| format!("    {statement};\n")).collect();
        let sql = format!("CREATE TRIGGER {} {event} ON {}{when}\nBEGIN\n{body}END", quote(&name), quote(&self.table));
        (name, sql)
    }

    fn before_insert(&self) -> Vec<String> {
        let mut body = vec![self.delete_oldest_saved(&self.type_literal())];
        body.extend(self.save_conflicts(""));
        body
    }

    fn after_insert(&self) -> Vec<String> {
        let new = self.id("NEW");
        let replaced = self.saved(&self.type_literal(), &new);
        let written = self.written(&format!("{replaced} IS NOT NULL"), &format!("coalesce({replaced}, 'null')"));
        let mut body = Vec::from_iter(self.require_key());
        body.extend(self.emit(&[self.removed(&new), written]));
        body.push(self.delete_saved(&format!("aggregate_id = {new} OR {}", self.is_gone("outboxd_capture_rows"))));
        body
    }

    fn before_update(&self) -> Vec<String> {
        let old = self.id("OLD");
        let mut body = vec![
            self.delete_oldest_saved(&self.type_literal()),
            self.delete_saved(&format!("aggregate_id = {old}{}", self.unless_refreshed())),
        ];
        body.extend(self.save_conflicts(&format!(" AND r.id IS NOT {old} COLLATE BINARY")));
        if self.by_name {
            body.extend([self.delete_oldest_saved(&self.old_row_type()), self.save_old()]);
        }
        body
    }

    fn after_update(&self) -> Vec<String> {
        let old = self.id("OLD");
        let new = self.id("NEW");
        let replaced = self.saved(&self.type_literal(), &new);
        // Keys that differ only in case are different aggregates, whatever the column's collation.
        let same = format!("{old} IS {new} COLLATE BINARY");
        let before = format!("CASE WHEN {same} THEN {} ELSE coalesce({replaced}, 'null') END", self.old_image());
        let mut body = Vec::from_iter(self.require_key());
        body.extend(self.emit(&[
            self.removed(&format!("coalesce({old}, ''), {new}")),
            self.deleted(&format!(" AND NOT ({same})")),
            self.written(&format!("{same} OR {replaced} IS NOT NULL"), &before),
        ]));
        let unless = self.unless_refreshed();
        let is_gone = self.is_gone("outboxd_capture_rows");
        body.push(self.delete_saved(&format!("aggregate_id IN ({old}, {new}){unless} OR {is_gone}")));
        if self.updates_itself {
            body.push(format!(
                "UPDATE outboxd_capture_rows SET data = coalesce({}, data) WHERE aggregate_type = {} AND aggregate_id = {new}",
                self.stored_json(&self.image_columns(), &self.key_of("NEW"), OBJECT_END),
                self.type_literal()
            ));
        }
        if self.by_name {
            body.push(self.delete_saved_old());
        }
        body
    }

    /// Returns a condition, beginning with AND, that is false if an UPDATE refreshes the row's saved copy.
    fn unless_refreshed(&self) -> String {
        if !self.updates_itself {
            return String::new();
        }
        format!(" AND {} IS NOT {} COLLATE BINARY", self.id("OLD"), self.id("NEW"))
    }

    /// Removes the row's saved copy, because the row's own AFTER trigger reports the deletion. Otherwise a cascade
    /// within the table would report the deletion first.
    fn before_delete(&self) -> Vec<String> {
        let forget = self.delete_saved(&format!("aggregate_id = {}", self.id("OLD")));
        if self.by_name { vec![forget, self.save_old()] } else { vec![forget] }
    }

    fn after_delete(&self) -> Vec<String> {
        let mut body = Vec::from(self.emit(&[self.deleted("")]));
        body.push(self.delete_saved(&format!("aggregate_id = {}", self.id("OLD"))));
        if self.by_name {
            body.push(self.delete_saved_old());
        }
        body
    }

    /// Returns a statement that aborts the write of a row with NULL in its key. Such a key identifies no row, so the
    /// change would have no event.
    fn require_key(&self) -> Option<String> {
        let nullable: Vec<&str> = self.key.iter().filter(|key| key.is_nullable).map(|key| key.name.as_str()).collect();
        let is_null: Vec<String> = nullable.iter().map(|name| format!("{} IS NULL", column("NEW", name))).collect();
        let message = format!(
            "outboxd: the key {} of a row of {} must not be NULL, because the table is captured",
            nullable.join(", "),
            self.table
        );
        (!nullable.is_empty())
            .then(|| format!("SELECT RAISE(ABORT, {}) WHERE {}", literal(&message), is_null.join(" OR ")))
    }

    /// Returns a condition that is true if an UPDATE changed a published column or removed another row.
    fn changes_anything(&self) -> String {
        let columns: Vec<&String> = self.columns.iter().collect();
        // A blob and its hexadecimal text differ only in their types, which a saved row lacks.
        let has_types = self.has_metadata && !self.by_name;
        let end = if has_types { format!("coalesce({}, '')", row_types()) } else { OBJECT_END.into() };
        let before = if self.by_name {
            self.saved(&self.old_row_type(), &self.id("OLD"))
        } else {
            self.old_json(&columns, &end)
        };
        let after = self.stored_json(&columns, &self.key_of("NEW"), &end);
        format!("({before} IS NOT {after} OR EXISTS (SELECT 1 {}))", self.removed("").source)
    }

    // The events of a statement.

    /// The row that was inserted or updated.
    fn written(&self, existed: &str, before: &str) -> EventQuery {
        let key = self.key_of("NEW");
        EventQuery {
            id: self.id("NEW"),
            event_type: format!(
                "CASE WHEN {existed} THEN {} ELSE {} END",
                self.event_type("updated"),
                self.event_type("created")
            ),
            data: self.written_data(before, |end| self.stored_json(&self.image_columns(), &key, end)),
            source: format!("WHERE EXISTS (SELECT 1 {})", self.row(&key)),
        }
    }

    /// The deletion of `OLD`, under a condition that begins with AND.
    fn deleted(&self, condition: &str) -> EventQuery {
        let id = self.id("OLD");
        let row = self.old_image();
        let source = format!("WHERE {id} IS NOT NULL{condition}");
        let data = self.deleted_data(&row, &self.key_types(&self.key_of("OLD")));
        EventQuery { id, event_type: self.event_type("deleted"), data, source }
    }

    /// The deletions of the rows that the statement removed without firing a trigger. `except` lists the ids to leave
    /// out.
    fn removed(&self, except: &str) -> EventQuery {
        let except = if except.is_empty() { String::new() } else { format!(" AND r.aggregate_id NOT IN ({except})") };
        EventQuery {
            id: "r.aggregate_id".into(),
            event_type: self.event_type("deleted"),
            data: self.deleted_data("r.data", &self.key_types(&self.numbered_key("r"))),
            source: format!(
                "FROM outboxd_capture_rows AS r WHERE r.aggregate_type = {}{except} AND {}",
                self.type_literal(),
                self.is_gone("r")
            ),
        }
    }

    // Rows saved in `outboxd_capture_rows`.

    /// The `aggregate_type` under which conflicting rows are saved.
    fn type_literal(&self) -> String {
        literal(&self.aggregate_type)
    }

    /// The `aggregate_type` under which `by_name` saves a row before its own change. No real type has a control
    /// character.
    fn old_row_type(&self) -> String {
        format!("({} || char(1))", self.type_literal())
    }

    fn save_conflicts(&self, condition: &str) -> Vec<String> {
        self.uniques.chunks(COMPOUND_TERMS).map(|uniques| self.save_conflicts_under(uniques, condition)).collect()
    }

    fn save_conflicts_under(&self, uniques: &[UniqueConstraint], condition: &str) -> String {
        let key = self.numbered_key("r");
        format!(
            "INSERT INTO outboxd_capture_rows (aggregate_type, aggregate_id, data, {}) SELECT {ty}, r.id, {}, {} \
             FROM (SELECT *, {} AS id FROM ({}) AS r LIMIT -1 OFFSET 0) AS r WHERE r.id IS NOT NULL{condition} \
             AND NOT EXISTS (SELECT 1 FROM outboxd_capture_rows WHERE aggregate_type = {ty} AND aggregate_id = r.id)",
            (1..=key.len()).map(|i| format!("k{i}")).collect::<Vec<_>>().join(", "),
            self.stored_json(&self.image_columns(), &key, OBJECT_END),
            key.join(", "),
            self.id_of(&key),
            self.conflicting_keys(uniques),
            ty = self.type_literal(),
        )
    }

    /// `OLD.name` would follow a rename, so `by_name` reads the row from the table before it changes.
    fn save_old(&self) -> String {
        let id = self.id("OLD");
        let key = self.key_of("OLD");
        let columns = if self.skip_unchanged { self.columns.iter().collect() } else { self.image_columns() };
        format!(
            "INSERT INTO outboxd_capture_rows (aggregate_type, aggregate_id, data) SELECT {}, {id}, {} \
             WHERE EXISTS (SELECT 1 {})",
            self.old_row_type(),
            self.stored_json(&columns, &key, OBJECT_END),
            self.row(&key)
        )
    }

    /// Returns the row before an UPDATE or DELETE as JSON.
    fn old_image(&self) -> String {
        if !self.by_name || self.image == Image::Key {
            return self.old_json(&self.image_columns(), OBJECT_END);
        }
        let key = self.old_json(&self.key_columns(), OBJECT_END);
        format!("coalesce({}, {key})", self.saved(&self.old_row_type(), &self.id("OLD")))
    }

    /// Returns the JSON that was last saved for an aggregate, or NULL.
    fn saved(&self, ty: &str, id: &str) -> String {
        format!(
            "(SELECT data FROM outboxd_capture_rows WHERE aggregate_type = {ty} AND aggregate_id = {id} ORDER BY id DESC LIMIT 1)"
        )
    }

    fn delete_saved(&self, which: &str) -> String {
        format!("DELETE FROM outboxd_capture_rows WHERE aggregate_type = {} AND ({which})", self.type_literal())
    }

    fn delete_oldest_saved(&self, ty: &str) -> String {
        format!(
            "DELETE FROM outboxd_capture_rows WHERE aggregate_type = {ty} \
             AND id <= (SELECT max(id) FROM outboxd_capture_rows) - {SAVED_ROWS}"
        )
    }

    fn delete_saved_old(&self) -> String {
        format!(
            "DELETE FROM outboxd_capture_rows WHERE id = (SELECT max(id) FROM outboxd_capture_rows \
             WHERE aggregate_type = {} AND aggregate_id = {})",
            self.old_row_type(),
            self.id("OLD")
        )
    }

    /// Returns a condition that is true for a saved row that is no longer in the table.
    fn is_gone(&self, saved: &str) -> String {
        format!("NOT EXISTS (SELECT 1 {})", self.row(&self.numbered_key(saved)))
    }
}
