//! Random schemas and statements for tests of table copies. It needs only the standard library.
//!
//! Values come from small sets, so that keys and unique values collide often. Statements may violate a constraint, and
//! the caller ignores those errors.

/// Keys, as the declared type and the values.
const KEYS: [(&str, &[&str]); 5] = [
    ("INTEGER", &["1", "2", "3", "4", "5", "9007199254740993", "-9223372036854775808"]),
    ("INT", &["1", "2", "3", "4", "9223372036854775807"]),
    ("TEXT", &["'a'", "'A'", "'a/b'", "'~'", "''", "char(9, 10)", "'é \"x\"'"]),
    ("TEXT COLLATE NOCASE", &["'a'", "'A'", "'b'", "'B'", "'c'"]),
    ("BLOB", &["x'00'", "x'cafe'", "x'ff'", "x''", "x'0a2f'"]),
];

const INTEGERS: &[&str] = &["NULL", "0", "-1", "9007199254740991", "9007199254740992", "-9223372036854775808"];
const REALS: &[&str] =
    &["2.0", "0.1", "0.1 + 0.2", "1e20", "1.0 / 3", "9e999", "-9e999", "5e-324", "1.7976931348623157e308", "1e15"];
const TEXTS: &[&str] =
    &["''", "'cafe'", "'Infinity'", "'9007199254740993'", "'{\"a\":1}'", "'a' || char(0, 10, 34, 92, 128512)"];
const BLOBS: &[&str] = &["x''", "x'cafe'", "x'00ff'", "NULL"];

/// Constraints on the columns `u` and `w`, as a part of the table's definition or as an index.
const UNIQUES: [(&str, &str); 7] = [
    ("", ""),
    (", UNIQUE (u)", ""),
    (", UNIQUE (u) ON CONFLICT REPLACE", ""),
    (", UNIQUE (u), UNIQUE (w COLLATE NOCASE) ON CONFLICT IGNORE", ""),
    (", UNIQUE (u, w)", ""),
    (", UNIQUE (u)", "(lower(w)) WHERE u > 1"),
    (", UNIQUE (twice)", "(w)"),
];
const U_VALUES: &[&str] = &["1", "2", "3", "4", "5", "NULL"];
const W_VALUES: &[&str] = &["'p'", "'P'", "'q'", "'r'", "'s'", "NULL"];

const TABLE_NAMES: [&str; 3] = ["excluded", "order \"lines\"", "größe.x"];

struct Column {
    /// Quoted.
    name: String,
    values: Vec<&'static str>,
}

struct Table {
    name: &'static str,
    /// The key comes first.
    columns: Vec<Column>,
    key_len: usize,
}

/// One random schema, and an endless supply of statements for it.
pub(crate) struct Generator {
    state: u64,
    tables: Vec<Table>,
    schema: String,
}

fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        let mut generator = Self { state: seed, tables: Vec::new(), schema: String::new() };
        let keys: Vec<Vec<usize>> = (0..TABLE_NAMES.len())
            .map(|_| (0..1 + generator.below(3) / 2).map(|_| generator.below(KEYS.len())).collect())
            .collect();
        for index in 0..TABLE_NAMES.len() {
            generator.add_table(index, &keys);
        }
        if generator.below(2) == 0 {
            generator.add_triggers();
        }
        generator
    }

    /// The statements that create the tables, indexes and triggers, for both databases.
    pub(crate) fn schema(&self) -> String {
        self.schema.clone()
    }

    /// The names of the tables, unquoted.
    pub(crate) fn tables(&self) -> Vec<String> {
        self.tables.iter().map(|table| table.name.to_owned()).collect()
    }

    /// Returns a number below `limit` (SplitMix64).
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }

    fn add_table(&mut self, index: usize, keys: &[Vec<usize>]) {
        let is_strict = self.below(4) == 0;
        let any = [INTEGERS, REALS, TEXTS, BLOBS].concat();
        let mut columns: Vec<(String, String, Vec<&str>)> = Vec::new();
        for (part, kind) in keys[index].iter().enumerate() {
            columns.push((format!("k{part}"), KEYS[*kind].0.into(), KEYS[*kind].1.into()));
        }
        let key: Vec<String> = columns.iter().map(|(name, ..)| name.clone()).collect();
        columns.push(("u".into(), "INTEGER".into(), U_VALUES.into()));
        columns.push(("w".into(), "TEXT".into(), W_VALUES.into()));
        columns.push(("changes".into(), "INTEGER".into(), vec!["0"]));
        for name in ["before", "it's \"a\".b", "値"] {
            let typed = [("INTEGER", INTEGERS), ("REAL", REALS), ("TEXT", TEXTS), ("BLOB", BLOBS), ("ANY", &any)];
            let loose = ["", "INTEGER", "REAL", "NUMERIC", "TEXT", "BLOB"].map(|declared| (declared, &any[..]));
            let (declared, values) = if is_strict { self.pick(&typed) } else { self.pick(&loose) };
            columns.push((name.into(), declared.into(), values.into()));
        }
        // Any table can be the parent, so references may be circular.
        let parent = self.below(keys.len());
        if let [kind] = keys[parent][..] {
            let action = self.pick(&["CASCADE", "SET NULL", "NO ACTION"]);
            let (declared, values) = KEYS[kind];
            let parent = quote(TABLE_NAMES[parent]);
            let definition = format!("{declared} REFERENCES {parent} ON DELETE {action} ON UPDATE {action}");
            columns.push(("parent".into(), definition, [values, &["NULL"; 5]].concat()));
        }
        let definitions: Vec<String> =
            columns.iter().map(|(name, rest, _)| format!("{} {rest}", quote(name))).collect();
        let (constraints, unique_index) = self.pick(&UNIQUES);
        let options = [("STRICT", is_strict), ("WITHOUT ROWID", self.below(3) == 0)];
        let options: Vec<&str> = options.iter().filter(|(_, is_set)| *is_set).map(|(option, _)| *option).collect();
        let name = quote(TABLE_NAMES[index]);
        let storage = self.pick(&["VIRTUAL", "STORED"]);
        self.schema += &format!(
            "CREATE TABLE {name} ({}, twice INTEGER AS (u * 2) {storage}, PRIMARY KEY ({}){constraints}) {};\n",
            definitions.join(", "),
            key.join(", "),
            options.join(", ")
        );
        if !unique_index.is_empty() {
            self.schema += &format!("CREATE UNIQUE INDEX unique_{index} ON {name} {unique_index};\n");
        }
        let columns = columns.into_iter().map(|(name, _, values)| Column { name: quote(&name), values }).collect();
        self.tables.push(Table { name: TABLE_NAMES[index], columns, key_len: key.len() });
    }

    /// Adds triggers that would change the copy if they fired there too.
    fn add_triggers(&mut self) {
        let [first, second, _] = TABLE_NAMES.map(quote);
        self.schema += &format!(
            "CREATE TRIGGER touch AFTER UPDATE OF w ON {second}
            BEGIN UPDATE {second} SET changes = changes + 1 WHERE k0 = NEW.k0; END;
            CREATE TRIGGER tally AFTER INSERT ON {first} BEGIN UPDATE {second} SET changes = changes + 10; END;\n"
        );
    }

    fn value(&mut self, table: usize, column: usize) -> &'static str {
        let index = self.below(self.tables[table].columns[column].values.len());
        self.tables[table].columns[column].values[index]
    }

    /// Returns one or more statements, without transaction control.
    pub(crate) fn statement(&mut self) -> String {
        let table = self.below(self.tables.len());
        let name = quote(self.tables[table].name);
        let width = self.tables[table].columns.len();
        let conflict = self.pick(&["", "", "OR REPLACE", "OR IGNORE"]);
        let row = format!("k0 = {}", self.value(table, 0));
        match self.below(12) {
            0..=4 => {
                let values: Vec<&str> = (0..width).map(|column| self.value(table, column)).collect();
                format!("INSERT {conflict} INTO {name} VALUES ({})", values.join(", "))
            }
            5..=8 => {
                // Half of the updates change the key or a unique column.
                let narrow = self.tables[table].key_len + 2;
                let limit = self.pick(&[narrow, width]);
                let column = self.below(limit);
                let value = self.value(table, column);
                format!(
                    "UPDATE {conflict} {name} SET {} = {value} WHERE {row}",
                    self.tables[table].columns[column].name
                )
            }
            9 | 10 => format!("UPDATE {name} SET u = -u; UPDATE {name} SET u = -u % 5 + 1"),
            _ => format!("DELETE FROM {name} WHERE {row}"),
        }
    }
}
