//! Captured queries under random transactions, restarts and small batches. Each event is compared with the result that
//! plain SQLite computes. No comparison runs after the first, so the read sets alone must find every stale document.
//!
//! `QUERY_SEEDS=100..500` runs other seeds.

#[path = "../../simulation/rng.rs"]
#[expect(dead_code, reason = "only the simulation draws fractions")]
mod rng;

mod orders;

use std::collections::{BTreeMap, BTreeSet};

use outboxd_capture::declared::QueryDeclaration;
use outboxd_capture::external::reader::Next;
use outboxd_store::sqlite::error::StoreError;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode};
use serde_json::{Map, Value};

use super::kinds::{JOURNAL_MODES, external_file};
use super::{TestDb, of};
use rng::Rng;

use crate::support::{sized, texts};

const TRANSACTIONS: usize = sized(100, 200);

/// This many consecutive seeds share the shapes among them.
const GROUPS: usize = 4;

const LIBRARY: &str = "
    CREATE TABLE members (id INTEGER PRIMARY KEY, nick TEXT COLLATE NOCASE UNIQUE, town TEXT COLLATE NOCASE, visits INT);
    CREATE TABLE shelves (id INTEGER PRIMARY KEY, inside INT REFERENCES shelves ON DELETE SET NULL, sign TEXT);
    CREATE TABLE books (id INTEGER PRIMARY KEY, shelf INT, title TEXT, fee REAL, sequels TEXT, chip BLOB);
    CREATE TABLE loans (
        id INTEGER PRIMARY KEY, member INT REFERENCES members ON UPDATE CASCADE ON DELETE CASCADE, sponsor INT,
        days INT, signed TEXT, weeks INT AS (days / 2));
    CREATE TABLE items (id INTEGER PRIMARY KEY, loan INT REFERENCES loans ON DELETE CASCADE, book INT, copies INT);
    CREATE TABLE genres (genre TEXT COLLATE NOCASE NOT NULL PRIMARY KEY, heading TEXT COLLATE RTRIM);
    CREATE TABLE listings (book INT, genre TEXT, place INT, PRIMARY KEY (genre, book)) WITHOUT ROWID;
    CREATE TABLE remarks (target, digits TEXT, topic TEXT, stars INT);
    CREATE TABLE chips (chip BLOB NOT NULL PRIMARY KEY, book INT UNIQUE);
    CREATE INDEX members_by_town ON members (town);
    CREATE INDEX loans_by_member ON loans (member);
    CREATE INDEX items_by_loan ON items (loan);
    CREATE INDEX listings_by_book ON listings (book);
    CREATE INDEX listings_by_place ON listings (place);
    CREATE INDEX remarks_by_digits ON remarks (digits);
    CREATE VIEW charges AS SELECT loan, copies * fee AS charge FROM items JOIN books ON books.id = book;
    CREATE VIEW bills AS SELECT id, days, total(charge) AS due FROM loans LEFT JOIN charges ON loan = id GROUP BY id;";

const TABLES: [&str; 9] = ["members", "shelves", "books", "loans", "items", "genres", "listings", "remarks", "chips"];

/// A query. Its key is the columns whose names begin with `id`. The names of its nested columns end with `_json`.
#[derive(Clone, Copy)]
struct Shape {
    name: &'static str,
    sql: &'static str,
}

const fn shape(name: &'static str, sql: &'static str) -> Shape {
    Shape { name, sql }
}

/// The query of the injected bugs. Each of its lookups is by one integer, which a read set stores as it is.
const NOT_EXISTS: Shape = shape(
    "not_exists",
    "SELECT id FROM members WHERE NOT EXISTS (SELECT * FROM loans WHERE member = members.id AND days > 1)",
);

#[rustfmt::skip]
const SHAPES: &[Shape] = &[
    shape("nested_children", "SELECT loans.id, nick,
        (SELECT json_group_array(json_object('title', title, 'copies', copies) ORDER BY items.id)
            FROM items JOIN books ON books.id = book WHERE loan = loans.id) AS items_json
        FROM loans LEFT JOIN members ON members.id = member WHERE days > 1"),
    shape("inner_join", "SELECT books.id, title, sign FROM books JOIN shelves ON shelves.id = shelf"),
    shape("junction_table", "SELECT id, (SELECT json_group_array(heading ORDER BY heading COLLATE BINARY)
        FROM listings JOIN genres USING (genre) WHERE book = id) AS headings_json FROM books"),
    shape("grouped_left_join", "SELECT loans.id, sum(copies) AS copies,
        json_group_array(book ORDER BY items.id) FILTER (WHERE copies > 1) AS books_json
        FROM loans LEFT JOIN items ON loan = loans.id GROUP BY loans.id"),
    shape("filtered_parent", "SELECT loans.id, days FROM loans JOIN members ON members.id = member WHERE town = 'x'"),
    NOT_EXISTS,
    shape("anti_join", "SELECT books.id FROM books LEFT JOIN items ON book = books.id AND copies < 4
        WHERE items.id ISNULL"),
    shape("self_join", "SELECT this.id, around.sign, (SELECT count(*) FROM shelves WHERE inside = this.id) AS parts
        FROM shelves this LEFT JOIN shelves around ON around.id = this.inside"),
    shape("two_roles", "SELECT loans.id, borrower.nick, backer.town FROM loans
        JOIN members borrower ON borrower.id = member LEFT JOIN members backer ON backer.id = sponsor"),
    shape("view_of_view", "SELECT * FROM bills WHERE due < 9"),
    shape("group_key", "SELECT loan AS id, sum(copies) AS total FROM items WHERE book > 1 GROUP BY loan HAVING total > 1"),
    shape("top_child", "SELECT id, (SELECT book FROM items WHERE loan = loans.id ORDER BY copies DESC, id LIMIT 1) AS book
        FROM loans"),
    shape("recursion", "SELECT id, (WITH RECURSIVE trail (next, signs, hops) AS (SELECT shelf, '', 0 UNION ALL
            SELECT inside, concat(signs, '>', sign), hops + 1 FROM trail JOIN shelves ON shelves.id = next WHERE hops < 4)
        SELECT max(signs) FROM trail) AS signs FROM books"),
    shape("json_references", "SELECT id, (SELECT group_concat(sequel.title ORDER BY entry.key)
        FROM json_each(books.sequels) entry JOIN books sequel ON sequel.id = entry.value) AS titles FROM books"),
    shape("expression_join", "SELECT loans.id, town FROM loans LEFT JOIN members ON nick = rtrim(signed)"),
    shape("untyped_reference", "SELECT id, (SELECT sum(stars) FROM remarks WHERE target = id AND topic = 'x') AS stars
        FROM books"),
    shape("composite_key", "SELECT book AS id_1, genre AS id_2, place, title FROM listings JOIN books ON id = book"),
    shape("nocase_key", "SELECT genre AS id, heading FROM genres"),
    shape("filtered_key", "SELECT id, sign FROM shelves WHERE id % 3 <> 0"),
    shape("or_join", "SELECT id, (SELECT sum(visits) FROM members WHERE members.id = sponsor OR nick = signed) AS visits
        FROM loans"),
    shape("range_join", "SELECT id, (SELECT min(fee) FROM books WHERE fee > days) AS fee FROM loans"),
    shape("in_subquery", "SELECT id, title FROM books WHERE shelf IN (SELECT id FROM shelves WHERE sign = 'x')"),
    shape("or_without_rowid", "SELECT id, (SELECT count(*) FROM listings WHERE book = id OR place = shelf) AS listed
        FROM books"),
    shape("is_join", "SELECT id, (SELECT count(*) FROM loans WHERE member IS nullif(inside, 1)) AS loans FROM shelves"),
    shape("is_on_unique", "SELECT id, (SELECT count(*) FROM members WHERE nick IS nullif(signed, 'x')) AS signers
        FROM loans"),
    shape("right_join", "SELECT books.id, sign FROM shelves RIGHT JOIN books ON shelves.id = shelf"),
    shape("joined_aggregate", "WITH sizes AS (SELECT loan, sum(copies) AS size FROM items GROUP BY loan)
        SELECT id, size FROM loans LEFT JOIN sizes ON loan = id"),
    shape("inner_full_join", "SELECT id, (SELECT count(*) FROM chips FULL JOIN listings USING (book) WHERE book = id) AS uses
        FROM books"),
    shape("window_by_key", "SELECT id, days FROM (SELECT member AS id, days,
        row_number() OVER (PARTITION BY member ORDER BY days, loans.id) AS position FROM loans) WHERE position = 1"),
    shape("nocase_group_key", "SELECT town AS id, (SELECT sum(visits) FROM members WHERE town = this.town) AS visits
        FROM members this WHERE this.id = (SELECT min(id) FROM members WHERE town = this.town)"),
    shape("blob_key", "SELECT chip AS id, (SELECT sum(fee) FROM books WHERE chip = chips.chip) AS fees FROM chips"),
    shape("text_by_integer", "SELECT id, (SELECT sum(stars) FROM remarks WHERE digits = id) AS stars FROM members"),
    shape("integer_by_text", "SELECT remarks.rowid AS id, nick FROM remarks JOIN members ON members.id = digits"),
    shape("real_key", "SELECT fee AS id, count(*) AS books FROM books GROUP BY fee"),
    shape("unique_key", "SELECT nick AS id, visits FROM members"),
    shape("distinct_key", "SELECT DISTINCT book AS id FROM listings WHERE place > 2"),
    shape("collations", "SELECT id, (SELECT count(*) FROM genres WHERE heading = sign) AS trimmed,
        (SELECT count(*) FROM listings WHERE genre = sign COLLATE NOCASE) AS folded FROM shelves"),
    shape("generated_column", "SELECT id, (SELECT count(*) FROM loans WHERE weeks = visits) AS loans FROM members"),
    shape("not_in", "SELECT id FROM books WHERE id NOT IN (SELECT book FROM items WHERE copies IN (1, 2))"),
    shape("row_value", "SELECT id, (id, title) IN (SELECT book, genre FROM listings) AS listed FROM books"),
];

/// The data of each document, by its aggregate id.
type Documents = BTreeMap<String, Value>;

impl Shape {
    fn declaration(self, conn: &Connection) -> QueryDeclaration {
        let statement = conn.prepare(self.sql).unwrap();
        let key =
            statement.column_names().into_iter().filter(|name| name.starts_with("id")).map(String::from).collect();
        QueryDeclaration { aggregate_type: self.name.into(), sql: self.sql.into(), key, include: Vec::new() }
    }

    /// Runs the whole query. A row whose key has a NULL is no document.
    fn recompute(self, conn: &Connection) -> Documents {
        let mut statement = conn.prepare_cached(self.sql).unwrap();
        let mut rows = statement.raw_query();
        let mut documents = Documents::new();
        while let Some(row) = rows.next().unwrap() {
            let names = row.as_ref().column_names().into_iter();
            let data = Value::from_iter(names.map(|name| (name, to_json(name, row.get_ref_unwrap(name)))));
            let key = key_of(&data);
            if key.values().any(Value::is_null) {
                continue;
            }
            let parts = Vec::from_iter(key.values().map(|part| part.to_string().replace('"', "")));
            let duplicate = documents.insert(parts.join("/"), data);
            assert_eq!(duplicate, None, "the key of {} is not unique", self.name);
        }
        documents
    }
}

fn key_of(data: &Value) -> Map<String, Value> {
    let mut key = data.as_object().unwrap().clone();
    key.retain(|name, _| name.starts_with("id"));
    key
}

fn to_json(column: &str, value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => number.into(),
        ValueRef::Real(number) => number.into(),
        ValueRef::Text(json) if column.ends_with("_json") => serde_json::from_slice(json).unwrap(),
        ValueRef::Text(_) => value.as_str().unwrap().into(),
        ValueRef::Blob(bytes) => String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))).into(),
    }
}

/// Returns a literal. Each column has few values, so that rows often join and conflict.
fn random_value(column: &str, key_format: &str, rng: &mut Rng) -> String {
    let number = rng.between(1, 5);
    match column {
        "id" => number.to_string(),
        "serial" | "meter" => key_format.replace('#', &(number % 3).to_string()),
        "reading" => rng.between(1, 20).to_string(),
        _ if rng.one_in(12) => "NULL".into(),
        "nick" | "town" | "sign" | "title" | "signed" | "genre" | "heading" | "topic" => {
            rng.pick(&["'x'", "'x'", "'X'", "'x '", "'y'", "'Y'", "'z'", "'7'"]).into()
        }
        "target" | "digits" => rng.pick(&["#", "#.0", "'#'", "'#.0'", "'#x'"]).replace('#', &number.to_string()),
        "at" | "unit" => (number % 2).to_string(),
        "deleted" => rng.pick(&["NULL", "NULL", "1"]).into(),
        "fee" => format!("{number}.{}", rng.pick(&[0, 5])),
        "sequels" => format!("'[{number}, {}]'", rng.between(1, 5)),
        "chip" => rng.pick(&["x'00'", "x'0000'", "x'31'", "x'1e01'", "x'ff2f'"]).into(),
        _ => number.to_string(),
    }
}

fn random_statement(conn: &Connection, table: &str, key_format: &str, rng: &mut Rng) -> String {
    let columns = texts(conn, &format!("SELECT name FROM pragma_table_info('{table}')"));
    let columns = Vec::from_iter(columns.iter().map(String::as_str));
    let row = Vec::from_iter(columns.iter().map(|column| random_value(column, key_format, rng))).join(", ");
    let [assignment, condition] = [&columns[..], &columns[..2]].map(|candidates| {
        let column = rng.pick(candidates);
        format!("{column} = {}", random_value(column, key_format, rng))
    });
    match rng.between(0, 9) {
        0 | 1 => format!("INSERT INTO {table} VALUES ({row})"),
        2 | 3 => format!("REPLACE INTO {table} VALUES ({row})"),
        4 => format!("INSERT INTO {table} VALUES ({row}) ON CONFLICT DO UPDATE SET {assignment}"),
        5 | 6 => format!("UPDATE {table} SET {assignment} WHERE {condition}"),
        7 => format!("UPDATE OR REPLACE {table} SET {assignment} WHERE {condition}"),
        8 => format!("UPDATE OR FAIL {table} SET {assignment} WHERE NOT {condition}"),
        _ => format!("DELETE FROM {table} WHERE {condition}"),
    }
}

/// What the events of one query have said.
#[derive(Default)]
struct Consumer {
    documents: Documents,
    versions: BTreeMap<String, i64>,
}

impl Consumer {
    /// Asserts that an event has the next version, and leads from the known document to the one in `result`.
    fn apply(&mut self, event: &Value, result: &Documents) {
        let id = event["aggregate_id"].as_str().unwrap();
        let known = self.documents.remove(id);
        let (kind, data) = match (&known, result.get(id)) {
            (None, Some(current)) => ("created", current.clone()),
            (Some(known), Some(current)) if known != current => ("updated", current.clone()),
            (Some(known), None) => ("deleted", key_of(known).into()),
            _ => panic!("the document is still {known:?}: {event}"),
        };
        assert!(event["event_type"].as_str().unwrap().ends_with(kind), "the document was {kind}: {event}");
        assert_eq!(event["data"], data, "{event}");
        let version = self.versions.entry(id.into()).or_default();
        *version += 1;
        assert_eq!(event["aggregate_version"], *version, "{event}");
        if kind != "deleted" {
            self.documents.insert(id.into(), data);
        }
    }
}

/// The entries that an injected bug leaves out of the read sets of [`NOT_EXISTS`].
#[derive(Clone, Copy, Debug)]
enum Omission {
    EmptyLookups,
    ReturnedRows,
    KeysWithoutDocument,
}

/// The search, the value and the document of an entry of a read set.
type Entry = (i64, i64, i64);

impl Omission {
    fn covers(self, file: &TestDb, (search, value, document): Entry) -> bool {
        const SEARCH: &str = "SELECT value ->> 'table', value ->> '$.columns[0]'
            FROM outboxd_log_captures, json_each(record, '$.query.searches') WHERE key = ?1";
        let (table, column): (String, String) =
            file.daemon().conn.query_row(SEARCH, [search], |row| row.try_into()).unwrap();
        match self {
            Self::EmptyLookups => file.number(&format!("SELECT count(*) FROM {table} WHERE {column} = {value}")) == 0,
            // The query itself never looks up a loan by its key.
            Self::ReturnedRows => table == "loans" && column == "id",
            Self::KeysWithoutDocument => !NOT_EXISTS.recompute(&file.conn).contains_key(&document.to_string()),
        }
    }
}

/// What a seed has drawn for the application.
struct Application {
    /// The statements that follow [`LIBRARY`].
    schema: String,
    /// The tables that it writes.
    tables: &'static [&'static str],
    /// The literal of a meter's key, with `#` for its number.
    key_format: &'static str,
}

/// Returns further indexes for the library. No shape's result depends on them.
fn random_indexes(rng: &mut Rng) -> String {
    const INDEXES: [&str; 10] = [
        "items (loan, copies DESC)",
        "items (copies)",
        "items (book, loan)",
        "loans (member, days)",
        "loans (weeks)",
        "loans (days) WHERE sponsor > 1",
        "books (fee DESC)",
        "remarks (topic)",
        "remarks (target, stars)",
        "shelves (sign, inside)",
    ];
    let mut statements = String::new();
    for (number, index) in INDEXES.iter().enumerate() {
        if rng.one_in(2) {
            statements += &format!("CREATE INDEX drawn_{number} ON {index};");
        }
    }
    statements
}

/// The run of one seed.
struct History {
    file: TestDb,
    rng: Rng,
    application: Application,
    consumers: Vec<(Shape, Consumer)>,
    /// The last event that has been checked.
    seq: i64,
    omission: Option<Omission>,
    /// The entries that the omission did not cover when they were written.
    spared: BTreeSet<Entry>,
}

impl History {
    fn new(seed: usize, shapes: &[Shape], tables: &'static [&'static str]) -> Self {
        let schema = random_indexes(&mut Rng::new(!seed as u64));
        Self::of(seed, shapes, Application { schema, tables, key_format: "#" })
    }

    fn of(seed: usize, shapes: &[Shape], application: Application) -> Self {
        // The output of a test that fails shows the seed and its statements.
        println!("seed {seed}: {}", application.schema);
        let mut rng = Rng::new(seed as u64);
        let file = external_file(rng.pick(&JOURNAL_MODES), &format!("{LIBRARY} {}", application.schema));
        let mut history =
            Self { file, rng, application, consumers: Vec::new(), seq: 0, omission: None, spared: BTreeSet::new() };
        for _ in 0..3 * history.application.tables.len() {
            history.write();
        }
        history.declare(shapes);
        history
    }

    /// Also captures some tables, whose triggers then log more than the key.
    fn declare(&mut self, shapes: &[Shape]) {
        let queries = shapes.iter().map(|shape| shape.declaration(&self.file.conn)).collect();
        let captured = self.rng.pick(&[&[][..], &["members", "listings", "items"], &["books", "loans", "genres"]]);
        self.file.limit_batches(self.rng.pick(&[1, 4, 100]));
        self.file.reconfigure(|settings| {
            settings.verify = false;
            settings.barrier = false;
            settings.declarations.queries = queries;
            settings.declarations.options = captured.iter().copied().map(of).collect();
        });
        self.file.daemon().settle();
        assert!(self.file.skipped().is_empty(), "{:#?}", self.file.skipped());
        for shape in shapes {
            let documents = shape.recompute(&self.file.conn);
            self.consumers.push((*shape, Consumer { documents, ..Consumer::default() }));
        }
    }

    /// Fails if a document is stale although the reader waits. Panics at a wrong event.
    fn run(&mut self) -> Result<(), String> {
        self.omit_new_entries();
        for _ in 0..TRANSACTIONS {
            self.write();
            match self.rng.between(1, 40) {
                1 => self.crash(),
                2 => self.file.daemon().advance(20),
                3..=5 => self.file.limit_batches(self.rng.pick(&[1, 4, 100, 100])),
                6..=18 => _ = self.step(true),
                19..=32 => self.catch_up()?,
                _ => {}
            }
        }
        self.catch_up()
    }

    fn write(&mut self) {
        let Self { file, rng, application, .. } = self;
        let mut statements = vec![format!("PRAGMA foreign_keys = {}", rng.one_in(3)), "BEGIN".into()];
        for _ in 0..rng.pick(&[1, 2, 3, 6]) {
            statements.push(random_statement(&file.conn, rng.pick(application.tables), application.key_format, rng));
        }
        statements.push(if rng.one_in(15) { "ROLLBACK" } else { "COMMIT" }.into());
        println!("{};", statements.join("; "));
        for sql in statements {
            if let Err(error) = file.conn.execute_batch(&sql) {
                assert_eq!(error.sqlite_error_code(), Some(ErrorCode::ConstraintViolation), "{sql}: {error}");
            }
        }
    }

    /// Restarts the daemon between a snapshot and its commit.
    fn crash(&mut self) {
        let _ = self.file.daemon().step_with(&mut |_| Err(StoreError::Crashed("the daemon has stopped".into())), true);
        self.file.restart_daemon();
    }

    /// Lets the reader take one step, and checks its events.
    fn step(&mut self, is_written: bool) -> Next {
        const COMPARED: &str = "SELECT aggregate_type FROM outboxd_log_captures WHERE comparison NOTNULL";
        let daemon = self.file.daemon();
        let next = daemon.step(is_written).unwrap();
        assert_eq!(texts(&daemon.conn, COMPARED), [""; 0], "a comparison would hide stale documents");
        assert_eq!(texts(&daemon.conn, "SELECT reason FROM outboxd_query_faults"), [""; 0]);
        self.check_events();
        self.omit_new_entries();
        next
    }

    fn check_events(&mut self) {
        const EVENTS: &str = "SELECT seq, aggregate_type, payload_json FROM outbox_events WHERE seq > ?1 ORDER BY seq";
        let mut select = self.file.daemon().conn.prepare_cached(EVENTS).unwrap();
        for event in select.query_map([self.seq], |row| <(i64, String, String)>::try_from(row)).unwrap() {
            let (seq, name, payload) = event.unwrap();
            self.seq = seq;
            if let Some((shape, consumer)) = self.consumers.iter_mut().find(|(shape, _)| shape.name == name) {
                consumer.apply(&serde_json::from_str(&payload).unwrap(), &shape.recompute(&self.file.conn));
            }
        }
    }

    fn catch_up(&mut self) -> Result<(), String> {
        let waits = (0..10_000).any(|count| self.step(count == 0) != Next::Now);
        assert!(waits, "the reader never waits");
        for (shape, Consumer { documents, .. }) in &self.consumers {
            let result = shape.recompute(&self.file.conn);
            if result != *documents {
                return Err(format!("{} is {result:?}, but its events give {documents:?}", shape.name));
            }
        }
        Ok(())
    }

    /// Deletes the entries that a reader with the injected bug would not have written in its last step.
    fn omit_new_entries(&mut self) {
        const ENTRIES: &str = "SELECT search, value, document FROM outboxd_query_reads WHERE segment >= 0";
        const DELETE: &str = "DELETE FROM outboxd_query_reads WHERE (search, value, document) = (?1, ?2, ?3)";
        let Some(omission) = self.omission else { return };
        let outbox = &self.file.daemon().conn;
        let mut select = outbox.prepare_cached(ENTRIES).unwrap();
        let entries: BTreeSet<Entry> =
            select.query_map([], |row| Entry::try_from(row)).unwrap().map(Result::unwrap).collect();
        for entry in &entries - &self.spared {
            if omission.covers(&self.file, entry) {
                outbox.execute(DELETE, entry).unwrap();
            } else {
                self.spared.insert(entry);
            }
        }
    }
}

fn seeds(default: std::ops::Range<usize>) -> std::ops::Range<usize> {
    let Ok(seeds) = std::env::var("QUERY_SEEDS") else { return default };
    let (first, end) = seeds.split_once("..").unwrap();
    first.parse().unwrap()..end.parse().unwrap()
}

#[test]
fn events_follow_the_result_of_every_shape() {
    let mut events = BTreeMap::<&str, i64>::new();
    for seed in seeds(0..4) {
        let shapes = Vec::from_iter(SHAPES.iter().copied().skip(seed % GROUPS).step_by(GROUPS));
        let mut history = History::new(seed, &shapes, &TABLES);
        assert_eq!(history.run(), Ok(()), "seed {seed}");
        for (shape, consumer) in &history.consumers {
            *events.entry(shape.name).or_default() += consumer.versions.values().sum::<i64>();
        }
    }
    println!("events: {events:?}");
    assert!(events.values().all(|count| *count >= 5), "a shape has hardly any events");
}

/// SQLite does not pass a condition on these keys on to their tables.
#[test]
fn shapes_that_read_all_keys_for_each_document_are_refused() {
    for (sql, cause) in [
        ("SELECT town AS id, sum(visits) AS visits FROM members GROUP BY town", "NOCASE"),
        ("SELECT loans.id, nick FROM loans FULL JOIN members ON members.id = member", "FULL JOIN"),
    ] {
        let mut file = external_file("wal", LIBRARY);
        let query = shape("refused", sql).declaration(&file.conn);
        file.reconfigure(|settings| settings.declarations.queries = vec![query]);
        file.daemon().settle();
        let skipped = file.skipped();
        assert!(skipped.iter().any(|query| query.reason.contains(cause)), "{sql}: {skipped:?}");
    }
}

#[test]
fn incomplete_read_sets_are_detected() {
    let run = |seed, omission| History { omission, ..History::new(seed, &[NOT_EXISTS], &["members", "loans"]) }.run();
    for omission in [Omission::EmptyLookups, Omission::ReturnedRows, Omission::KeysWithoutDocument] {
        let failing = (0..10).find(|seed| run(*seed, Some(omission)).is_err());
        let seed = failing.unwrap_or_else(|| panic!("{omission:?} was not detected"));
        assert_eq!(run(seed, None), Ok(()), "seed {seed} fails without a bug too");
    }
}
