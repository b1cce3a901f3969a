//! After any migrations, restores, purges, replays and local edits, a copy is equal, or is equal after
//! `copy init --alter` and one resync. Where an event or the stream shows the difference, the copy reports it.
//!
//! `COPY_SEEDS=100..500` runs other seeds.

use std::collections::BTreeMap;

use outboxd_event::inbound::identity::identify;
use rusqlite::ErrorCode;

use super::deployment::{CopyBackup, Deployment, SourceBackup};
use super::dump;
use crate::capture::kinds::{KINDS, Kind};

const TABLES: &str = "CREATE TABLE a (id INTEGER PRIMARY KEY, u INTEGER UNIQUE, c0 TEXT, c1 INTEGER);
    CREATE TABLE b (id TEXT PRIMARY KEY, u INTEGER, c0 INTEGER, c1 TEXT)";
const TYPES: [&str; 4] = ["TEXT", "INTEGER", "REAL", ""];
const VALUES: [&str; 6] = ["'01067'", "7", "2.5", "'x'", "x'00'", "NULL"];
/// The number of different ids, and of unique values.
const ROWS: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Disturbance {
    AddColumn,
    DropColumn,
    RenameColumn,
    ChangeType,
    ChangeKey,
    ToggleUnique,
    AddTable,
    RestoreSource,
    RestoreCopy,
    Purge,
    Replay,
    EditCopy,
}

const DISTURBANCES: [Disturbance; 12] = {
    use Disturbance::*;
    [
        AddColumn,
        DropColumn,
        RenameColumn,
        ChangeType,
        ChangeKey,
        ToggleUnique,
        AddTable,
        RestoreSource,
        RestoreCopy,
        Purge,
        Replay,
        EditCopy,
    ]
};

fn pick<T: Clone>(site: &mut Deployment, from: &[T]) -> T {
    from[site.random.below(from.len())].clone()
}

fn run(site: &Deployment, sql: &str) {
    println!("{sql};");
    if let Err(error) = site.source.conn.execute_batch(sql) {
        assert_eq!(error.sqlite_error_code(), Some(ErrorCode::ConstraintViolation), "{sql}: {error}");
    }
}

fn write(site: &mut Deployment, statements: usize) {
    for _ in 0..statements {
        let table = pick(site, &site.tables());
        let columns = site.columns(&table);
        let id = site.random.below(ROWS);
        let unique = site.random.below(ROWS);
        let values: String = columns[2..].iter().map(|_| format!(", {}", pick(site, &VALUES))).collect();
        let sql = match site.random.below(5) {
            0 => format!("DELETE FROM {table} WHERE id = {id}"),
            1 => format!("UPDATE {table} SET u = {unique} WHERE id = {id}"),
            _ => format!("REPLACE INTO {table} VALUES ({id}, {unique}{values})"),
        };
        run(site, &sql);
    }
}

struct Scenario {
    site: Deployment,
    source_backups: Vec<(SourceBackup, Vec<String>)>,
    copy_backups: Vec<CopyBackup>,
    /// The highest version of each aggregate in the events that the copy has applied since the last resync began.
    versions: BTreeMap<String, i64>,
    names: usize,
}

impl Scenario {
    fn back_up(&mut self) {
        self.source_backups.push((self.site.back_up_source(), self.site.tables()));
        self.copy_backups.push(self.site.back_up_copy());
    }

    fn new_name(&mut self, prefix: &str) -> String {
        self.names += 1;
        format!("{prefix}{}", self.names)
    }

    fn migrate(&mut self, sql: &str) {
        println!("{sql};");
        self.site.migrate(sql);
    }

    /// Replaces a table as an ORM does, with other types or constraints.
    fn rebuild(&mut self, table: &str, declared: impl Fn(&str, String) -> String, constraints: &str) {
        let mut select = self.site.source.conn.prepare("SELECT name, type FROM pragma_table_info(?1)").unwrap();
        let columns = select.query_map([table], |row| <(String, String)>::try_from(row)).unwrap().map(Result::unwrap);
        let columns = Vec::from_iter(columns.map(|(name, old)| format!("{name} {}", declared(&name, old)))).join(", ");
        drop(select);
        self.migrate(&format!(
            "CREATE TABLE new ({columns}, {constraints}); INSERT OR IGNORE INTO new SELECT * FROM {table};
            DROP TABLE {table}; ALTER TABLE new RENAME TO {table}"
        ));
    }

    fn disturb(&mut self, disturbance: Disturbance) {
        println!("-- {disturbance:?}");
        let tables = self.site.tables();
        let site = &mut self.site;
        let table = pick(site, &tables);
        let columns = site.columns(&table);
        let column = pick(site, &columns[2..]);
        let declared = pick(site, &TYPES);
        let value = pick(site, &VALUES);
        match disturbance {
            Disturbance::AddColumn => {
                // The name may be that of a column that was dropped.
                let free = ["c0", "c1"].into_iter().find(|name| !columns.iter().any(|known| known == name));
                let name = free.map_or_else(|| self.new_name("n"), String::from);
                self.migrate(&format!("ALTER TABLE {table} ADD {name} {declared} DEFAULT {value}"));
            }
            Disturbance::DropColumn if columns.len() > 3 => {
                self.migrate(&format!("ALTER TABLE {table} DROP {column}"));
            }
            Disturbance::DropColumn => {}
            Disturbance::RenameColumn => {
                let name = self.new_name("r");
                self.migrate(&format!("ALTER TABLE {table} RENAME {column} TO {name}"));
            }
            Disturbance::ChangeType => {
                self.rebuild(
                    &table,
                    |name, old| if name == column { declared.into() } else { old },
                    "PRIMARY KEY (id)",
                );
            }
            Disturbance::ChangeKey => {
                let key = pick(site, &["PRIMARY KEY (id)", "PRIMARY KEY (u)", "PRIMARY KEY (id, u)"]);
                self.rebuild(&table, |_, old| old, key);
            }
            Disturbance::ToggleUnique => {
                let constraints = pick(site, &["PRIMARY KEY (id)", "PRIMARY KEY (id), UNIQUE (u)"]);
                self.rebuild(&table, |_, old| old, constraints);
            }
            Disturbance::AddTable => {
                let name = self.new_name("t");
                self.migrate(&format!("CREATE TABLE {name} (id INTEGER PRIMARY KEY, u INTEGER, c0 TEXT)"));
                self.site.capture(&name);
            }
            Disturbance::RestoreSource => {
                // The reader's declarations would name a table that the backup lacks.
                let usable = Vec::from_iter(self.source_backups.iter().filter(|(_, had)| *had == tables));
                if !usable.is_empty() {
                    let (backup, _) = pick(site, &usable);
                    site.restore_source(backup);
                }
            }
            Disturbance::RestoreCopy => {
                let backup = pick(site, &Vec::from_iter(&self.copy_backups));
                site.restore_copy(backup);
                self.versions.clear();
            }
            Disturbance::Purge => site.purge(),
            Disturbance::Replay => {
                let first = site.random.below(site.stream.len());
                site.replay(first..site.stream.len().min(first + 40));
            }
            Disturbance::EditCopy => {
                let sql = [
                    format!("DELETE FROM {table} WHERE u < 3"),
                    format!("UPDATE {table} SET {column} = 'local'"),
                    format!("INSERT OR IGNORE INTO {table} (id, u) VALUES (100, 100), (101, 1)"),
                ];
                let sql = pick(site, &sql);
                // The copy may lack the table or the column.
                println!("-- {sql}: {:?}", site.copy.site.conn.execute_batch(&sql));
            }
        }
    }

    /// Returns whether the messages from `first` on repeat a version, or have a column that the copy lacks.
    fn shows_difference(&mut self, first: usize) -> bool {
        let mut is_shown = false;
        for message in &self.site.stream[first..] {
            let event = identify(message).unwrap();
            let table = event.aggregate_type.unwrap();
            let version = event.aggregate_version.unwrap();
            if table == "outboxd_resync" || message.headers.iter().any(|header| header == ("Nats-Msg-Id", "replay")) {
                continue;
            }
            let highest = self.versions.entry(format!("{table} {:?}", event.aggregate_id)).or_default();
            is_shown |= version <= *highest;
            *highest = version;
            let envelope: serde_json::Value = serde_json::from_slice(&message.payload).unwrap();
            let columns = Vec::from_iter(envelope["data"].as_object().unwrap().keys().cloned()).join(", ");
            is_shown |= !event.event_type.ends_with(".deleted")
                && dump(&self.site.copy.site.conn, &format!("SELECT {columns} FROM {table}")).is_err();
        }
        is_shown
    }

    /// Disturbs a copy that is equal, and repairs it. Returns whether it had to report a difference.
    fn round(&mut self) -> bool {
        let first = self.site.stream.len();
        let count = [1, 1, 2, 3][self.site.random.below(4)];
        let drawn = Vec::from_iter((0..count).map(|_| pick(&mut self.site, &DISTURBANCES)));
        let mut has_loss = false;
        for disturbance in &drawn {
            write(&mut self.site, 6);
            self.disturb(*disturbance);
            write(&mut self.site, 6);
            self.site.publish();
            has_loss = self.site.has_loss() || has_loss && *disturbance != Disturbance::RestoreCopy;
            if self.site.random.below(2) == 0 {
                self.site.deliver();
                self.back_up();
            }
        }
        let is_caught_up = self.site.deliver().is_empty() && self.site.has_loss();
        let is_shown = if drawn.contains(&Disturbance::Purge) || has_loss {
            has_loss && !is_caught_up
        } else {
            self.shows_difference(first)
        };
        if drawn.iter().all(|disturbance| *disturbance == Disturbance::Replay) {
            self.site.assert_equal();
        }
        let difference = if is_shown { self.site.difference() } else { None };
        if let Some(difference) = &difference
            && self.site.reports().is_empty()
        {
            panic!("nothing is reported: {difference}");
        }

        println!("-- repair: {:?}\n-- {:?}", self.site.reports(), self.site.init(true));
        self.versions.clear();
        let first = self.site.stream.len();
        self.site.send_rows(|site| write(site, 2));
        self.site.deliver();
        self.shows_difference(first);
        self.site.assert_confirmed();
        self.back_up();
        difference.is_some()
    }
}

/// Returns how many differences were reported.
fn check(kind: Kind, seed: u64) -> usize {
    println!("-- seed {seed}");
    let mut site = Deployment::new(kind, TABLES, "");
    site.random = super::generator::Generator::new(seed);
    site.source.limit_batches(3);
    write(&mut site, 20);
    site.deliver();
    let mut scenario =
        Scenario { site, source_backups: Vec::new(), copy_backups: Vec::new(), versions: BTreeMap::new(), names: 0 };
    scenario.shows_difference(0);
    scenario.back_up();
    (0..5).filter(|_| scenario.round()).count()
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn copy_is_equal_or_reports_why_not_and_one_resync_repairs_it() {
    let seeds = std::env::var("COPY_SEEDS").unwrap_or("0..4".into());
    let (first, end) = seeds.split_once("..").unwrap();
    for kind in KINDS {
        let reported: usize = (first.parse().unwrap()..end.parse().unwrap()).map(|seed| check(kind, seed)).sum();
        assert!(reported > 0, "no event showed a difference");
    }
}
