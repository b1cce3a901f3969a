//! Backup, check and restore on schemas that need more than the bundled SQLite.

use std::os::unix::fs::FileExt;

use outboxd_lab::node::Node;

use crate::support::{World, execute, query_i64, run};

/// Tables that use a collation, function, module and tokenizer that only the application provides. They are created
/// with built-in ones, which are then renamed in the stored schema.
const EXTENDED: &str = "
    CREATE TABLE users (id INTEGER PRIMARY KEY, mail TEXT COLLATE NOCASE UNIQUE CHECK (unicode(mail) > 0));
    CREATE TABLE tags (name TEXT COLLATE NOCASE PRIMARY KEY, n INTEGER UNIQUE) WITHOUT ROWID;
    CREATE TABLE posts (author TEXT REFERENCES users (mail), title TEXT, initial INTEGER AS (unicode(title)));
    CREATE INDEX posts_title ON posts (unicode(title));
    CREATE TABLE plain (n INTEGER PRIMARY KEY, parent REFERENCES plain);
    CREATE VIEW initials AS SELECT unicode(title) FROM posts;
    CREATE VIRTUAL TABLE places USING rtree (id, x, y);
    CREATE VIRTUAL TABLE search4 USING fts4 (body, tokenize=porter);
    CREATE VIRTUAL TABLE search5 USING fts5 (body, tokenize=porter);
    WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 2000)
        INSERT INTO users SELECT i, iif(i % 2, 'a', 'B') || i || '@example.com' FROM s;
    INSERT INTO tags SELECT mail, id FROM users;
    INSERT INTO posts SELECT mail, 'hello' FROM users;
    INSERT INTO search4 VALUES ('hello');
    INSERT INTO search5 VALUES ('hello');
    PRAGMA writable_schema = ON;
    UPDATE sqlite_schema SET sql = replace(replace(replace(replace(sql,
        'NOCASE', 'unicase'), 'unicode(', 'own_function('), 'USING rtree', 'USING own_module'), 'porter', 'own_tokenizer')
        WHERE name NOT LIKE 'outbox%'";

fn node_with(world: &World, sql: &str) -> Node {
    let node = world.node("shop");
    execute(&node, sql);
    node
}

#[test]
fn unknown_extensions_are_reported_but_are_not_errors() {
    let world = World::new();
    let node = node_with(&world, EXTENDED);
    execute(&node, "PRAGMA foreign_keys = OFF; INSERT INTO plain VALUES (1, 7)");
    let backed_up = run(&node, "db backup copy.db");
    execute(&node, "DELETE FROM plain");
    let restored = run(&node, "db restore copy.db");
    for output in [backed_up, restored] {
        assert!(output.contains("not checked: the values and index order of users"), "{output}");
    }
    assert_eq!(query_i64(&node, "SELECT count(*) FROM plain"), 1);
    assert_eq!(query_i64(&node, "SELECT sum(id) FROM users NOT INDEXED"), 2_001_000);

    let checked = run(&node, "db check");
    for expected in [
        "users (no such collation sequence: unicase)",
        "tags (no such collation sequence: unicase)",
        "posts (unknown function: own_function())",
        "places (no such module: own_module)",
        "virtual table search4",
        "virtual table search5",
        "1 row violates a foreign key of the application; not checked: posts",
    ] {
        assert!(checked.contains(expected), "{expected}: {checked}");
    }
    let doctor = node.cli(&["doctor", "--verbose"]).expect("command runs").stdout;
    assert!(doctor.contains("users (no such collation sequence: unicase)"), "{doctor}");
    run(&node, "db migrate");
}

#[test]
fn corruption_is_found_in_a_table_with_an_unknown_collation() {
    // The cases are an invalid page type, and a cell count of 1 in a leaf of the index.
    for (offset, bytes, expected) in [(0, &[0x7f][..], "is malformed"), (3, &[0, 1], "entries for 2000 rows")] {
        let world = World::new();
        let node = node_with(&world, EXTENDED);
        const LEAF: &str = "SELECT pgoffset FROM dbstat WHERE name = 'sqlite_autoindex_users_1' AND pagetype = 'leaf'";
        let page = query_i64(&node, LEAF).unsigned_abs();
        let file = std::fs::File::options().write(true).open(node.database()).expect("open");
        file.write_all_at(bytes, page + offset).expect("written");

        let checked = node.cli(&["db", "check"]).expect("command runs");
        assert!(checked.code == Some(1) && checked.stdout.contains(expected), "{}{}", checked.stdout, checked.stderr);
        let backed_up = node.cli(&["db", "backup", "copy.db"]).expect("command runs");
        assert!(
            backed_up.code == Some(1) && backed_up.stderr.contains("the backup is corrupt"),
            "{}",
            backed_up.stderr
        );
        let names = std::fs::read_dir(node.dir()).expect("readable").map(|entry| entry.expect("an entry").file_name());
        assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("copy.db")).count(), 0);
    }
}

#[test]
fn stale_full_text_index_is_not_corruption() {
    let world = World::new();
    let node = node_with(
        &world,
        "CREATE TABLE docs (body); INSERT INTO docs VALUES ('not indexed');
         CREATE VIRTUAL TABLE stale USING fts4 (body, content=docs);
         CREATE VIRTUAL TABLE contentless USING fts4 (body, content='');
         INSERT INTO contentless (docid, body) VALUES (1, 'hello');
         CREATE VIRTUAL TABLE notes USING fts5 (body); INSERT INTO notes VALUES ('hello')",
    );
    let checked = run(&node, "db check");
    assert!(checked.contains(r#"INSERT INTO "stale" ("stale") VALUES ('rebuild')"#), "{checked}");
    assert!(checked.contains("not checked: the virtual table contentless"), "{checked}");
    run(&node, "db backup copy.db");
    run(&node, "db restore copy.db");

    execute(&node, "UPDATE notes_content SET c0 = 'changed behind the index'");
    let checked = node.cli(&["db", "check"]).expect("command runs");
    assert!(checked.code == Some(1) && checked.stdout.contains(r#"INSERT INTO "notes""#), "{}", checked.stdout);
    execute(&node, "INSERT INTO notes (notes) VALUES ('rebuild'); INSERT INTO stale (stale) VALUES ('rebuild')");
    assert!(run(&node, "db check").ends_with("0 warn, 0 fail\n"));
}

#[test]
fn index_on_differently_rounded_logarithms_is_not_corruption() {
    // The index is built from a different expression than the one it declares.
    let index_on = |declared: &str| {
        format!(
            "CREATE TABLE log (x); INSERT INTO log VALUES (10); CREATE INDEX i ON log (x / 3.0);
             PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, 'x / 3.0', '{declared}') WHERE name = 'i'"
        )
    };
    let checked = run(&node_with(&World::new(), &index_on("log2(x)")), "db check");
    assert!(checked.contains("not checked: the index entries of log"), "{checked}");
    let checked = node_with(&World::new(), &index_on("sqrt(x)")).cli(&["db", "check"]).expect("command runs");
    assert!(checked.code == Some(1) && checked.stdout.contains("missing from index i"), "{}", checked.stdout);
}

#[test]
fn backup_omits_deleted_data() {
    let world = World::new();
    let node = node_with(&world, "CREATE TABLE big (a); INSERT INTO big VALUES (zeroblob(4000000)); DELETE FROM big");
    run(&node, "db backup copy.db");
    assert!(std::fs::metadata(node.dir().join("copy.db")).expect("the backup").len() < 1_000_000);
}
