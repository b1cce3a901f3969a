//! Random writes between single steps of the reader. Whenever the reader has caught up, its events must give the tables
//! and the results of the queries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use rusqlite::Connection;
use serde_json::Value;

use super::super::bug::Bug;
use super::bugs::INJECTED;
use super::{World, numbers, query};
use crate::external::log::row::digest;
use outboxd_store::sqlite::statements::CachedStatements;

/// The type of the key, the table's key and options, and whether the application has redefined NOCASE.
const TABLES: [(&str, &str, bool); 8] = [
    ("TEXT", "PRIMARY KEY (id))", false),
    ("INTEGER", "PRIMARY KEY (id))", false),
    ("TEXT", "PRIMARY KEY (id)) WITHOUT ROWID", false),
    ("TEXT COLLATE NOCASE", "PRIMARY KEY (id))", true),
    ("TEXT", "PRIMARY KEY (id DESC, kind)) WITHOUT ROWID", false),
    ("TEXT COLLATE NOCASE", "PRIMARY KEY (id))", false),
    ("TEXT", "PRIMARY KEY (id, kind))", false),
    ("TEXT COLLATE NOCASE", "PRIMARY KEY (id)) WITHOUT ROWID", true),
];

const QUERIES: [(&str, &str); 2] = [
    (
        "joined",
        "SELECT id, code, (SELECT sum(n) FROM children WHERE parent = t.id) AS total,
            (SELECT n FROM settings) AS setting FROM t WHERE code % 5 <> 0",
    ),
    ("grouped", "SELECT parent, sum(n) AS total FROM children GROUP BY parent"),
];

const FEW_KEYS: usize = 120;

struct Random {
    seed: u64,
    draws: u64,
    /// The number of different keys.
    keys: usize,
}

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.draws += 1;
        digest(self.seed, &self.draws.to_le_bytes()) as usize % limit
    }

    fn pick<T: Copy>(&mut self, options: &[T]) -> T {
        options[self.below(options.len())]
    }

    /// Half of the keys are among a few, so that a row often changes again before the reader has caught up.
    fn key(&mut self) -> usize {
        let limit = self.pick(&[4, self.keys]);
        self.below(limit)
    }

    fn replace(&mut self) -> String {
        let length = self.pick(&[8, 8, 60, 60, 60, 2_500]);
        let body = format!("printf('%.{length}c%03d', 'x', {})", self.below(1_000));
        format!("REPLACE INTO t (id, code, body) VALUES ({}, {}, {body});", self.key(), self.below(2_000))
    }

    fn replace_many(&mut self, count: usize) -> String {
        (0..count).map(|_| self.replace()).collect()
    }

    /// Replaces a run of consecutive keys, which splits and merges interior pages if the table is large.
    fn replace_run(&mut self, first: usize, count: usize) -> String {
        let body = format!("printf('%.{}c', 'y')", self.pick(&[8, 200]));
        format!(
            "{} REPLACE INTO t (id, code, body) SELECT {first} + i, 2000 + {first} + i, {body} FROM n;",
            numbers(count)
        )
    }

    fn write(&mut self) -> String {
        let [a, b] = [self.key(), self.key()];
        let n = self.below(1_000);
        match self.below(200) {
            0..55 => self.replace(),
            55..60 => self.replace_run(a, self.keys / 4),
            60..95 => format!("DELETE FROM t WHERE id = {a}"),
            95..105 => format!("UPDATE OR REPLACE t SET id = {a} WHERE id = {b}"),
            // This changes only the last overflow page of a row.
            105..120 => format!(
                "UPDATE t SET body = printf('%.2500c%03d', 'x', {n})
                WHERE code = (SELECT min(code) FROM t WHERE length(body) > 2000 AND code > {n})"
            ),
            120..145 => format!("INSERT INTO children (parent, n) VALUES ({a}, {n})"),
            145..155 => format!("UPDATE children SET parent = {a} WHERE parent = {b}"),
            155..165 => format!("DELETE FROM children WHERE parent = {a}"),
            165..168 => format!("UPDATE settings SET n = {n}"),
            168..171 => format!("BEGIN; {} ROLLBACK", self.replace_many(20)),
            171..175 => format!("BEGIN; {} COMMIT", self.replace_many(60)),
            175..177 => format!("DELETE FROM t WHERE id BETWEEN {a} AND {b}"),
            177 => "DELETE FROM t".into(),
            178..185 => "INSERT INTO other VALUES (zeroblob(3000))".into(),
            185..188 => "DELETE FROM other".into(),
            188 => "VACUUM".into(),
            189..193 => "PRAGMA incremental_vacuum".into(),
            193..199 => format!("PRAGMA wal_checkpoint({})", self.pick(&["PASSIVE", "TRUNCATE"])),
            _ => format!("ALTER TABLE t ADD c{} DEFAULT 7", self.draws),
        }
    }
}

fn create(random: &mut Random) -> World {
    let (key_type, constraint, redefines_nocase) = TABLES[random.seed as usize % TABLES.len()];
    let parent_type = key_type.trim_end_matches(" COLLATE NOCASE");
    let sql = format!(
        "PRAGMA page_size = {}; PRAGMA auto_vacuum = {}; PRAGMA secure_delete = {}; PRAGMA cache_size = {};
        PRAGMA journal_mode = {}; PRAGMA wal_autocheckpoint = {};
        CREATE TABLE other (x); CREATE TABLE settings (id INTEGER PRIMARY KEY, n); INSERT INTO settings VALUES (1, 0);
        CREATE TABLE t (id {key_type} NOT NULL, kind NOT NULL DEFAULT 'k', code INTEGER UNIQUE, body, {constraint};
        CREATE TABLE children (number INTEGER PRIMARY KEY, parent {parent_type}, n); CREATE INDEX i ON children (parent);
        BEGIN; {} {} INSERT INTO children (parent, n) SELECT id, code FROM t; COMMIT",
        if random.keys > FEW_KEYS { 512 } else { random.pick(&[512, 512, 1_024, 4_096]) },
        random.below(3),
        random.below(2),
        random.pick(&[5, 500]),
        random.pick(&["wal", "wal", "wal", "delete", "persist"]),
        random.pick(&[5, 100, 1_000]),
        random.replace_run(0, random.keys / 2),
        random.replace_many(100),
    );
    let setup = |conn: &Connection| {
        if redefines_nocase {
            conn.create_collation("NOCASE", |a, b| b.cmp(a)).unwrap();
        }
        conn.execute_batch(&sql).unwrap();
    };
    World::with(setup, |settings| {
        settings.chunk_rows = random.pick(&[30, 100, 300]);
        settings.declarations.tables = vec!["t".into()];
        settings.declarations.backfill = true;
        // A query relies on the built-in collations.
        if !redefines_nocase {
            settings.declarations.queries = QUERIES.map(|(name, sql)| query(name, sql)).into();
        }
    })
}

/// Returns each row of a statement as a JSON object.
fn select(conn: &Connection, sql: &str) -> Vec<Value> {
    let object = |row: &rusqlite::Row<'_>| {
        let text = |index| row.get::<_, String>(index).unwrap().into();
        let value = |index| row.get::<_, Option<i64>>(index).map_or_else(|_| text(index), Value::from);
        let names = row.as_ref().column_names().into_iter().enumerate();
        Ok(Value::Object(names.map(|(index, name)| (name.to_owned(), value(index))).collect()))
    };
    conn.prepare(sql).unwrap().query_map([], object).unwrap().map(Result::unwrap).collect()
}

/// The data of each aggregate, by its type and id.
#[derive(Default)]
struct Receiver(BTreeMap<(String, String), Value>);

impl Receiver {
    /// Fails if an event deletes a row that has not been deleted since the last call.
    fn receive(&mut self, world: &World, may_be_deleted: impl Fn(&str) -> bool) -> Result<(), String> {
        for event in world.take_payloads() {
            let [aggregate_type, id, event_type] =
                ["aggregate_type", "aggregate_id", "event_type"].map(|name| event[name].as_str().unwrap().to_owned());
            if event_type == "t.deleted" && !may_be_deleted(id.trim_end_matches("/k")) {
                return Err(format!("the row {id} was not deleted"));
            }
            if event_type.ends_with(".deleted") {
                self.0.remove(&(aggregate_type, id));
            } else {
                self.0.insert((aggregate_type, id), event["data"].clone());
            }
        }
        Ok(())
    }

    fn compare(&self, world: &World) -> Result<(), String> {
        let queries = world.settings.declarations.queries.iter().map(|query| (&*query.aggregate_type, &*query.sql));
        for (name, sql) in queries.chain([("t", "SELECT * FROM t")]) {
            let mut expected = BTreeSet::from_iter(select(&world.application, sql).iter().map(Value::to_string));
            for ((_, id), data) in self.0.iter().filter(|((aggregate_type, _), _)| aggregate_type == name) {
                if !expected.remove(&data.to_string()) {
                    return Err(format!("{name} {id} is outdated"));
                }
            }
            if let Some(row) = expected.first() {
                return Err(format!("{name} has sent no event for {row:.80}"));
            }
        }
        Ok(())
    }
}

fn keys(world: &World) -> BTreeSet<String> {
    world.application.fetch_all("SELECT id || '' FROM t", [], |row| row.get(0)).unwrap().into_iter().collect()
}

fn run(seed: u64, key_count: usize) -> Result<(), String> {
    let mut random = Random { seed, draws: 0, keys: key_count };
    let mut world = create(&mut random);
    world.settle();
    let mut receiver = Receiver::default();
    // The keys that have existed after every commit since the reader last caught up.
    let mut lasting = keys(&world);
    for _ in 0..100 {
        for _ in 0..=random.below(3) {
            world.run(&random.write());
            let current = keys(&world);
            lasting.retain(|key| current.contains(key));
        }
        if random.below(100) == 0 {
            world.restart();
        }
        for _ in 0..random.below(6) {
            world.try_step().map_err(|error| error.to_string())?;
        }
        if random.below(5) == 0 {
            world.settle();
            receiver.receive(&world, |id| !lasting.contains(id))?;
            receiver.compare(&world)?;
            lasting = keys(&world);
        }
    }
    Ok(())
}

fn assert_holds(seeds: Range<u64>, key_count: usize) {
    for seed in seeds {
        assert_eq!(run(seed, key_count), Ok(()), "seed {seed}");
    }
}

#[test]
fn events_give_the_tables_and_the_queries() {
    assert_holds(0..2, FEW_KEYS);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn events_give_the_tables_and_the_queries_for_more_seeds() {
    assert_holds(2..16, FEW_KEYS);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn events_give_tables_whose_b_trees_have_three_levels() {
    assert_holds(0..2, 1_200);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn injected_bugs_are_found() {
    for bug in [Bug::Overflow, Bug::WalReset, Bug::Schema, Bug::Cache, Bug::Moved, Bug::Orphan] {
        INJECTED.set(Some(bug));
        assert!((0..40).any(|seed| run(seed, FEW_KEYS).is_err()), "{bug:?}");
    }
}
