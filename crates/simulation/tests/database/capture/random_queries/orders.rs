//! Queries whose ORDER BY leaves ties, with a random index and a random format of keys.

use super::{Application, History, Rng, Shape, seeds, shape};
use crate::support::sized;

/// The type of a key, and its literal: an integer, a time in microseconds, a ULID, a UUID v7, a prefixed id and a blob.
const KEYS: [(&str, &str); 6] = [
    ("INTEGER", "#"),
    ("INTEGER", "17987525943658#0"),
    ("TEXT", "'01JDQ4Z#XW8M5T2RB9K7NCVH3E'"),
    ("TEXT", "'0193a7c#-5b1e-7c20-9d4f-3e8a6b2c1d05'"),
    ("TEXT", "'meter_#'"),
    ("BLOB", "x'0193a7c#5b1e'"),
];

const INDEXES: [&str; 9] = [
    "meter, at",
    "meter, deleted, at",
    "meter, at DESC",
    "meter, at, level",
    "meter DESC, at, level DESC",
    "meter, unit, at",
    "meter, sign COLLATE NOCASE",
    "meter, level",
    "meter",
];

#[rustfmt::skip]
const SHAPES: &[Shape] = &[
    shape("latest", "SELECT serial AS id, (SELECT reading FROM readings WHERE meter = serial ORDER BY at DESC LIMIT 1) AS x
        FROM meters"),
    shape("second", "SELECT serial AS id, (SELECT reading FROM readings WHERE meter = serial ORDER BY at LIMIT 1 OFFSET 1) AS x
        FROM meters"),
    shape("latest_of_unit", "SELECT serial AS id, (SELECT reading FROM readings WHERE meter = serial AND unit = 1
        ORDER BY at DESC LIMIT 1) AS x FROM meters"),
    shape("latest_above", "SELECT serial AS id, (SELECT reading FROM readings WHERE meter = serial AND level + 0 > 2
        ORDER BY at DESC LIMIT 1) AS x FROM meters"),
    shape("latest_live", "SELECT serial AS id, (SELECT reading FROM readings WHERE meter = serial AND deleted IS NULL
        ORDER BY at DESC LIMIT 1) AS x FROM meters"),
    shape("null_after_join", "SELECT serial AS id, count(*) AS x FROM meters LEFT JOIN readings ON meter = serial
        WHERE deleted IS NULL GROUP BY serial"),
    shape("null_in_join", "SELECT reading AS id, town FROM readings LEFT JOIN meters ON meter = serial AND deleted IS NULL"),
    shape("null_on_both_sides", "SELECT serial AS id, count(reading) AS x FROM meters
        LEFT JOIN readings ON meter = serial AND deleted IS NULL AND town IS NULL GROUP BY serial"),
    shape("null_or_value", "SELECT serial AS id, (SELECT count(*) FROM readings WHERE meter = serial
        AND unit IN (0, 1) AND (deleted IS NULL OR at = 1) AND sign IS NULL) AS x FROM meters"),
    shape("null_in_full_join", "SELECT serial AS id, (SELECT count(*) FROM readings a FULL JOIN readings b
        ON a.level = b.reading AND b.deleted IS NULL WHERE a.deleted IS NULL AND b.meter IS NOT serial) AS x FROM meters"),
    shape("two_keys", "SELECT serial AS id, (SELECT reading FROM readings WHERE meter = serial
        ORDER BY at DESC, unit LIMIT 1) AS x FROM meters"),
    shape("by_text", "SELECT serial AS id, (SELECT reading FROM readings WHERE meter = serial ORDER BY sign DESC LIMIT 1) AS x
        FROM meters"),
    shape("last_three", "SELECT serial AS id, (SELECT json_group_array(reading) FROM
        (SELECT reading FROM readings WHERE meter = serial ORDER BY at DESC LIMIT 3)) AS x_json FROM meters"),
    shape("extremes", "SELECT serial AS id, (SELECT max(level) FROM readings WHERE meter = serial) AS high,
        (SELECT min(level) FROM readings WHERE meter = serial) AS low,
        (SELECT min(reading) FROM readings WHERE meter = serial) AS oldest FROM meters"),
    shape("has_high", "SELECT serial AS id FROM meters WHERE EXISTS (SELECT 1 FROM readings WHERE meter = serial AND level > 4)"),
    shape("latest_sibling", "SELECT reading AS id, (SELECT reading FROM readings WHERE meter = this.meter
        ORDER BY at DESC LIMIT 1) AS x FROM readings this"),
];

#[test]
fn ties_fall_as_in_sqlite_with_any_index_and_any_keys() {
    for seed in seeds(0..sized(1, INDEXES.len())) {
        let mut rng = Rng::new(!seed as u64);
        let (key_type, key_format) = rng.pick(&KEYS);
        let storage = rng.pick(&["", "", "WITHOUT ROWID"]);
        let collation = rng.pick(&["BINARY", "NOCASE"]);
        let schema = format!(
            "CREATE TABLE meters (serial {key_type} NOT NULL PRIMARY KEY, town TEXT);
            CREATE TABLE readings (
                reading INTEGER PRIMARY KEY, level INT, meter {key_type}, at INT, unit INT, deleted INT,
                sign TEXT COLLATE {collation}
            ) {storage};
            CREATE INDEX drawn ON readings ({});",
            INDEXES[seed % INDEXES.len()]
        );
        let tables = &["meters", "readings", "readings", "readings"];
        let mut history = History::of(seed, SHAPES, Application { schema, tables, key_format });
        assert_eq!(history.run(), Ok(()), "seed {seed}");
    }
}
