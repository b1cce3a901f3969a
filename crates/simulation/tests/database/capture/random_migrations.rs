//! Random migrations and statements, run with and without a capture. Whatever succeeds without it must succeed with it.
//!
//! An external capture also meets gaps, and must make up for whatever it has missed.

use std::collections::{BTreeMap, BTreeSet};

use outboxd_capture::{CaptureOptions, Image};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rusqlite::Connection;
use serde_json::Value;

use super::kinds::{Gap, Kind, gap, journal_mode};
use super::{TestDb, names, of};
use crate::support::texts;

const TABLE: &str = "CREATE TABLE t (id TEXT PRIMARY KEY, a, b, hidden); INSERT INTO t VALUES ('0', 0, 0, 'HIDDEN')";

/// Names that migrations give to columns. The triggers use `k`, `v`, `p`, `data` and `k1` themselves.
const NAMES: [&str; 8] = ["a", "b", "k", "v", "p", "data", "k1", "odd \"\" name"];

/// Columns are chosen by position when the step runs.
#[derive(Clone, Debug)]
enum Step {
    Insert { clause: &'static str, id: u8, values: [u8; 3] },
    Update { clause: &'static str, column: usize, value: u8, id: u8 },
    ChangeKey { from: u8, to: u8 },
    Delete { id: u8 },
    AddColumn { name: usize },
    DropColumn { column: usize },
    RenameColumn { column: usize, name: usize },
    CreateIndex { form: u8, columns: [usize; 2] },
    DropIndexes,
    RenameTable,
    Rebuild { without_rowid: bool, renames_hidden: bool },
    DropViews,
    Follow,
    Gap(Gap),
}

fn step() -> impl Strategy<Value = Step> {
    let clause = || prop::sample::select(vec!["", "OR REPLACE", "OR REPLACE", "OR IGNORE"]);
    let small = || 0u8..4;
    let column = || 0usize..8;
    let name = || 0..NAMES.len();
    prop_oneof![
        8 => (clause(), small(), [small(), small(), small()]).prop_map(|(clause, id, values)| Step::Insert { clause, id, values }),
        4 => (clause(), column(), small(), small()).prop_map(|(clause, column, value, id)| Step::Update { clause, column, value, id }),
        1 => (small(), small()).prop_map(|(from, to)| Step::ChangeKey { from, to }),
        1 => small().prop_map(|id| Step::Delete { id }),
        3 => name().prop_map(|name| Step::AddColumn { name }),
        3 => column().prop_map(|column| Step::DropColumn { column }),
        3 => (column(), name()).prop_map(|(column, name)| Step::RenameColumn { column, name }),
        3 => (small(), [column(), column()]).prop_map(|(form, columns)| Step::CreateIndex { form, columns }),
        2 => Just(Step::DropIndexes),
        1 => Just(Step::RenameTable),
        1 => any::<(bool, bool)>().prop_map(|(without_rowid, renames_hidden)| Step::Rebuild { without_rowid, renames_hidden }),
        1 => Just(Step::DropViews),
        4 => Just(Step::Follow),
    ]
}

/// Returns a row without the columns that are NULL. Adding or dropping such a column sends no event.
fn without_nulls(row: &Value) -> Value {
    row.as_object().unwrap().clone().into_iter().filter(|(_, value)| !value.is_null()).collect()
}

/// The same table with a capture and without.
struct DatabasePair {
    captured: TestDb,
    kind: Kind,
    plain: Connection,
    image: Image,
    by_name: bool,
    /// The triggers match the schema, so the events must give the table.
    is_current: bool,
    /// The rows as a reader of the events knows them.
    known: BTreeMap<String, Value>,
    /// Columns that were renamed since the capture last followed.
    renamed: Vec<String>,
    /// Columns that a unique index has used since then, by their current names.
    indexed: Vec<String>,
}

impl DatabasePair {
    fn table(&self) -> String {
        texts(&self.plain, "SELECT name FROM sqlite_master WHERE type = 'table'").remove(0)
    }

    /// Returns the quoted names of the columns that hold neither the key nor the secret.
    fn columns(&self) -> Vec<String> {
        let sql = format!("SELECT printf('\"%w\"', name) FROM pragma_table_info('{}')", self.table());
        texts(&self.plain, &sql).into_iter().filter(|name| name != "\"id\"" && !name.starts_with("\"hid")).collect()
    }

    fn hidden(&self) -> String {
        texts(&self.plain, &format!("SELECT name FROM pragma_table_info('{}') WHERE name LIKE 'hid%'", self.table()))
            .remove(0)
    }

    fn sql(&self, step: &Step) -> String {
        let t = self.table();
        let columns = self.columns();
        let hidden = self.hidden();
        let pick = |i: &usize| columns.get(i % columns.len().max(1)).map_or("nothing", String::as_str);
        match step {
            Step::Insert { clause, id, values } => {
                let values: String = columns.iter().zip(values.iter().cycle()).map(|(_, v)| format!(", {v}")).collect();
                let names: String = columns.iter().map(|name| format!(", {name}")).collect();
                format!("INSERT {clause} INTO {t} (id, {hidden}{names}) VALUES ('{id}', 'HIDDEN'{values})")
            }
            Step::Update { clause, column, value, id } => {
                // With a conflict clause, the result for several rows depends on the order in which SQLite visits them,
                // and any trigger can change that order.
                let operator = if clause.is_empty() { ">=" } else { "=" };
                format!("UPDATE {clause} {t} SET {} = {value} WHERE id {operator} '{id}'", pick(column))
            }
            Step::ChangeKey { from, to } => format!("UPDATE OR REPLACE {t} SET id = '{to}' WHERE id = '{from}'"),
            Step::Delete { id } => format!("DELETE FROM {t} WHERE id <= '{id}'"),
            Step::AddColumn { name } => format!("ALTER TABLE {t} ADD COLUMN \"{}\"", NAMES[*name]),
            Step::DropColumn { column } => format!("ALTER TABLE {t} DROP COLUMN {}", pick(column)),
            Step::RenameColumn { column, name } => {
                format!("ALTER TABLE {t} RENAME COLUMN {} TO \"{}\"", pick(column), NAMES[*name])
            }
            Step::CreateIndex { form, columns: [first, second] } => {
                let first = pick(first);
                let second = pick(second);
                let definition = match form {
                    0 => format!("({first})"),
                    1 => format!("({first} COLLATE NOCASE DESC, {second})"),
                    2 => format!("(abs({first}))"),
                    _ => format!("({first}) WHERE \"{t}\".{second} > 1"),
                };
                format!("CREATE UNIQUE INDEX u{form} ON {t} {definition}")
            }
            Step::DropIndexes => (0..4).map(|form| format!("DROP INDEX IF EXISTS u{form};")).collect(),
            Step::RenameTable => format!("ALTER TABLE {t} RENAME TO {t}x"),
            Step::Rebuild { without_rowid, renames_hidden } => {
                let others: String = columns.iter().rev().map(|name| format!(", {name}")).collect();
                format!(
                    "CREATE TABLE n (id TEXT PRIMARY KEY{others}, {}) {};
                     INSERT INTO n SELECT id{others}, {hidden} FROM {t}; DROP TABLE {t}; ALTER TABLE n RENAME TO {t}",
                    if *renames_hidden { format!("hid{}", "x".repeat(hidden.len())) } else { hidden.clone() },
                    if *without_rowid { "WITHOUT ROWID" } else { "" },
                )
            }
            Step::DropViews => "DROP VIEW IF EXISTS outboxd_emit".into(),
            Step::Follow | Step::Gap(_) => String::new(),
        }
    }

    /// Returns the rows as JSON objects without the named columns.
    fn rows(conn: &Connection, table: &str, omitted: &[String]) -> BTreeMap<String, Value> {
        let mut select = conn.prepare(&format!("SELECT * FROM {table}")).unwrap();
        let names: Vec<String> = select.column_names().into_iter().map(String::from).collect();
        let object = |row: &rusqlite::Row<'_>| {
            let value = |name: &str| match row.get::<_, Option<i64>>(name) {
                Ok(number) => Value::from(number),
                Err(_) => Value::from(row.get_unwrap::<_, String>(name)),
            };
            let members = names.iter().filter(|name| !omitted.contains(name)).map(|name| (name.clone(), value(name)));
            Ok((row.get("id")?, Value::Object(members.collect())))
        };
        select.query_map([], object).unwrap().map(Result::unwrap).collect()
    }

    fn published_rows(&self) -> BTreeMap<String, Value> {
        let capture = self.captured.list().remove(0);
        Self::rows(&self.captured.conn, &self.table(), &[capture.exclude, capture.withheld].concat())
    }

    fn follow(&mut self) {
        self.captured.settle();
        if self.kind != Kind::Inline {
            self.check_comparison();
        }
        self.known = self.published_rows();
        self.is_current = true;
        self.renamed.clear();
        let indexes =
            texts(&self.plain, "SELECT sql FROM sqlite_master WHERE type = 'index' AND sql IS NOT NULL").concat();
        self.indexed = self.columns().into_iter().filter(|name| indexes.contains(name)).collect();
    }

    /// Checks that exactly the rows that differ have got an event.
    fn check_comparison(&mut self) {
        let values = |rows: &BTreeMap<String, Value>| -> BTreeMap<String, Value> {
            rows.iter().map(|(id, row)| (id.clone(), without_nulls(row))).collect()
        };
        let before = values(&self.known);
        let table = values(&self.published_rows());
        let differing =
            BTreeSet::from_iter(before.keys().chain(table.keys()).filter(|id| before.get(*id) != table.get(*id)));
        assert_eq!(self.captured.history().len(), differing.len(), "{:?}", self.captured.payloads());
        self.read_events();
        assert_eq!(values(&self.known), table);
    }

    fn run(&mut self, step: &Step) {
        if let Step::Gap(gap) = step {
            // Only its triggers show that a table was renamed.
            if self.captured.list()[0].table != self.table() {
                self.follow();
            }
            self.captured.cause(*gap);
            self.is_current = false;
            self.read_events();
            return self.captured.reload_schema();
        }
        let sql = self.sql(step);
        let columns = self.columns();
        let pick = |i: &usize| columns.get(i % columns.len().max(1)).cloned().unwrap_or_default();
        let needs_following = match step {
            // The documented exception: a column is renamed and dropped before the capture has followed.
            Step::DropColumn { column } => {
                self.renamed.contains(&pick(column)) && (!self.by_name || self.indexed.contains(&pick(column)))
            }
            // A capture finds a rebuilt table by its name.
            Step::Rebuild { .. } | Step::RenameTable => !self.is_current,
            Step::Follow => true,
            _ => false,
        };
        if needs_following {
            self.follow();
        }
        let expected = self.plain.execute_batch(&sql);
        let actual = self.captured.conn.execute_batch(&sql);
        assert_eq!(actual.is_ok(), expected.is_ok(), "{sql}: {actual:?}");
        let table = self.table();
        if self.kind != Kind::Inline {
            self.captured.reconfigure(|settings| settings.declarations.options[0].table.clone_from(&table));
            assert!(!self.captured.has_logged("HIDDEN"), "{sql}");
        }
        assert_eq!(Self::rows(&self.captured.conn, &table, &[]), Self::rows(&self.plain, &table, &[]), "{sql}");
        if let (Step::RenameColumn { column, name }, Ok(())) = (step, &expected) {
            let name = format!("\"{}\"", NAMES[*name]);
            self.indexed.extend(self.indexed.contains(&pick(column)).then(|| name.clone()));
            self.renamed.push(name);
        }
        self.is_current &=
            expected.is_err() || !["ALTER", "CREATE", "DROP INDEX"].iter().any(|word| sql.starts_with(word));
        self.read_events();
        if self.is_current {
            assert_eq!(self.known, self.published_rows(), "{sql}");
        }
    }

    fn read_events(&mut self) {
        for payload in self.captured.payloads() {
            assert!(!payload.contains("HIDDEN"), "{payload}");
            let event: Value = serde_json::from_str(&payload).unwrap();
            let id = event["aggregate_id"].as_str().unwrap().to_owned();
            let data = &event["data"];
            let row = if self.image == Image::Both { &data["after"] } else { data };
            let before = match event["event_type"] == "t.deleted" {
                true => self.known.remove(&id),
                false => self.known.insert(id, row.clone()),
            };
            if self.is_current {
                assert_eq!(before.is_none(), event["event_type"] == "t.created", "{payload}");
                assert!(self.image != Image::Both || data["before"] == before.unwrap_or_default(), "{payload}");
            }
        }
        self.captured.clear_events();
    }
}

fn options() -> impl Strategy<Value = CaptureOptions> {
    any::<(bool, bool, bool)>().prop_map(|(both, by_name, skip_unchanged)| CaptureOptions {
        image: Some(if both { Image::Both } else { Image::After }),
        exclude: names(&["hidden"]),
        by_name: Some(by_name),
        skip_unchanged: Some(skip_unchanged),
        ..of("t")
    })
}

fn check(kind: Kind, journal_mode: &'static str, options: &CaptureOptions, steps: &[Step]) {
    let plain = Connection::open_in_memory().unwrap();
    plain.execute_batch(TABLE).unwrap();
    let mut captured = kind.file_in(journal_mode, TABLE);
    captured.capture(options);
    captured.limit_batches(3);
    let mut pair = DatabasePair {
        known: DatabasePair::rows(&plain, "t", &["hidden".into()]),
        captured,
        kind,
        plain,
        image: options.image.unwrap(),
        // The triggers of a log always find their columns by name.
        by_name: options.by_name.unwrap() || kind != Kind::Inline,
        is_current: true,
        renamed: Vec::new(),
        indexed: Vec::new(),
    };
    for step in steps.iter().chain([&Step::Follow]) {
        pair.run(step);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(37), ..ProptestConfig::with_cases(40) })]

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn what_succeeds_without_a_capture_succeeds_with_it(
        options in options(),
        steps in prop::collection::vec(step(), 10..40),
    ) {
        check(Kind::Inline, "wal", &options, &steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(37), ..ProptestConfig::with_cases(24) })]

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn after_any_migrations_and_gaps_exactly_the_rows_that_differ_get_events(
        options in options(),
        steps in prop::collection::vec(prop_oneof![12 => step(), 1 => gap().prop_map(Step::Gap)], 10..40),
        journal_mode in journal_mode(),
    ) {
        check(Kind::External, journal_mode, &options, &steps);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn read_only_capture_follows_any_migrations(
        options in options(),
        steps in prop::collection::vec(step(), 10..40),
        journal_mode in journal_mode(),
    ) {
        // Without triggers, only its type shows that an empty table is one that was renamed.
        let options = CaptureOptions { image: Some(Image::After), aggregate_type: Some("t".into()), ..options };
        check(Kind::ReadOnly, journal_mode, &options, &steps);
    }
}
