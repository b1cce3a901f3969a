use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

const INDEXES: [&str; 5] = [
    "a, b COLLATE NOCASE, c",
    "a DESC, b COLLATE NOCASE, c",
    "a, b COLLATE NOCASE DESC, c",
    "a, b COLLATE NOCASE, c DESC",
    "a DESC, b COLLATE NOCASE DESC, c DESC",
];

fn table(index: &str, values: &str, rows: usize) -> Connection {
    let conn = Connection::open_in_memory().unwrap();
    conn.execute_batch(&format!(
        "CREATE TABLE t (a, b TEXT, c INTEGER); CREATE UNIQUE INDEX i ON t ({index});
         WITH RECURSIVE s (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM s WHERE n < {rows})
         INSERT INTO t SELECT {values}, n FROM s"
    ))
    .unwrap();
    conn
}

fn order() -> KeyOrder {
    let columns = [("a", ""), ("b", " COLLATE NOCASE"), ("c", "")];
    KeyOrder::of_index(columns.map(|(column, collate)| (column.into(), collate.into())).into())
}

fn all_but_one() -> RowSelection {
    RowSelection::new("FROM t WHERE c <> ?1".into(), vec![OwnedValue::Integer(7)])
}

fn fetch(conn: &Connection, rows: RowSelection, limit: usize) -> Vec<Vec<OwnedValue>> {
    let sql = format!("SELECT a, b, c {} LIMIT {limit}", rows.sql());
    conn.fetch_all(&sql, params_from_iter(rows.values), |row| (0..3).map(|at| row.get(at)).collect()).unwrap()
}

/// Reads the table in chunks of `size` rows, each from the last row of the one before.
fn walk(conn: &Connection, order: &KeyOrder, size: usize, mut after_chunk: impl FnMut()) -> Vec<Vec<OwnedValue>> {
    let mut keys: Vec<Vec<OwnedValue>> = Vec::new();
    loop {
        let end = keys.len() + size;
        let mut ranges = order.ranges(conn, all_but_one(), keys.last().map_or(&[], Vec::as_slice));
        while keys.len() < end {
            let Some(range) = ranges.next_range().unwrap() else { return keys };
            keys.extend(fetch(conn, range, end - keys.len()));
        }
        after_chunk();
    }
}

#[test]
fn every_row_is_read_once_in_ascending_order_whatever_the_index() {
    let shapes = [
        "n % 2, iif(n % 3, 'x', 'X')",
        "n / 3, n % 5",
        "iif(n % 2, 600, n), iif(n % 8 = 1, n, '5')",
        "CASE n % 5 WHEN 0 THEN NULL WHEN 1 THEN 1 WHEN 2 THEN 1.0 WHEN 3 THEN '1' ELSE x'31' END, nullif(n % 3, 0)",
    ];
    for (index, values) in INDEXES.into_iter().flat_map(|index| shapes.map(|values| (index, values))) {
        let conn = table(index, values, 1_200);
        let expected = fetch(&conn, order().all_in_order(all_but_one()), 9_999);
        assert_eq!(expected.len(), 1_199);
        for size in [13, SORTED_ROWS, 9_999] {
            assert!(walk(&conn, &order(), size, || ()) == expected, "{index}; {values}; {size}");
        }
    }
}

#[test]
fn columns_beyond_the_index_are_sorted() {
    let conn = table("a DESC, c", "n % 3, n % 11", 900);
    let expected = fetch(&conn, order().all_in_order(all_but_one()), 9_999);
    for indexed_columns in [0, 1] {
        assert!(walk(&conn, &KeyOrder { indexed_columns, ..order() }, 100, || ()) == expected);
    }
}

#[test]
fn no_chunk_reads_all_rows_that_share_a_prefix() {
    for (index, values) in INDEXES.into_iter().flat_map(|index| [(index, "n % 2, 'x'"), (index, "n % 2, n")]) {
        let conn = table(index, values, 10_000);
        let steps = Arc::new(AtomicUsize::new(0));
        let counter = steps.clone();
        conn.progress_handler(100, Some(move || counter.fetch_add(100, Ordering::Relaxed) == usize::MAX)).unwrap();
        let mut most = 0;
        walk(&conn, &order(), 100, || most = most.max(steps.swap(0, Ordering::Relaxed)));
        assert!((1..15_000).contains(&most), "{index}; {values}: {most} steps");
    }
}
