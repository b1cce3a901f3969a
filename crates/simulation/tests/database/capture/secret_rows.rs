//! A row that has a secret decides only about its own events.

use outboxd_capture::{CaptureOptions, DriftState, Image};
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::kinds::Kind;
use super::secret_names::all_tables;
use super::secrets::{ALL_KINDS, HASH, apply, declare, declared, has_secret, sent, sent_events};
use super::{TestDb, names, of};
use crate::support::sized;

fn pairs(kind: Kind, options: &CaptureOptions) -> TestDb {
    declared(kind, &format!("CREATE TABLE {} (id INTEGER PRIMARY KEY, name, value)", options.table), options)
}

fn without_names(table: &str) -> CaptureOptions {
    CaptureOptions { exclude: names(&["name"]), ..of(table) }
}

#[test]
fn event_names_its_omitted_value_and_the_schema_stays_as_it_is() {
    for kind in ALL_KINDS {
        let mut file = pairs(kind, &of("replies"));
        let schema = file.number("PRAGMA schema_version");
        file.run(&format!("INSERT INTO replies VALUES (1, 'a', CAST('{HASH}' AS BLOB))"));
        sent(&mut file);
        file.run("INSERT INTO replies VALUES (2, 'b', 'Thanks')");
        let [secret, ordinary] = &sent_events(&mut file)[..] else { panic!("{:?}", file.history()) };
        assert_eq!(secret["data"], json!({"id": 1, "name": "a"}));
        assert_eq!(secret["capture"]["omitted"], json!(["value"]));
        assert_eq!(ordinary["data"]["value"], "Thanks");
        assert_eq!(ordinary["capture"], json!({"table": "replies", "key": ["id"]}));
        assert_eq!(file.number("PRAGMA schema_version"), schema);
        assert_eq!(file.list()[0].state, DriftState::Ok);
        assert!(super::warnings(file.outbox())[0].1.contains("review the column"));
    }
}

#[test]
fn ordinary_word_is_a_secret_only_among_settings() {
    for (table, name, is_sent) in [
        ("attributes", "Salt", true),
        ("attributes", "Pin", true),
        ("attributes", "Pass", true),
        ("attributes", "cookie_consent", true),
        ("attributes", "token_owner", true),
        ("product_options", "Salt", true),
        ("attributes", "smtp_pass", false),
        ("attributes", "pin_code", false),
        ("attributes", "password", false),
        ("attributes", "owner_token", false),
        ("attributes", "session_id", false),
        ("prosody", "stored_key", false),
        ("prosody", "server_key", false),
        ("prosody", "server_key_size", true),
        ("prosody", "observer_key", true),
        ("config", &format!("http-auth:https://example.com/a {}", "b".repeat(200)), false),
        ("config", "http-author", true),
        ("settings", "Salt", false),
        ("site_config", "pin", false),
    ] {
        for kind in [Kind::Inline, Kind::External] {
            let mut file = pairs(kind, &of(table));
            file.run(&format!("INSERT INTO {table} VALUES (1, '{name}', '0.3 g')"));
            assert_eq!(sent(&mut file)[0].get("value").is_some(), is_sent, "{table}: {name}");
        }
    }
}

#[test]
fn value_json_holds_the_value_of_a_setting_but_value_type_does_not() {
    for kind in ALL_KINDS {
        let mut file =
            declared(kind, "CREATE TABLE state (id INTEGER PRIMARY KEY, name, value_json, value_type)", &of("state"));
        file.run("INSERT INTO state VALUES (1, 'session_secret', 'hidden', 'text'), (2, 'branch', 'trunk', 'text')");
        let secret = json!({"id": 1, "name": "session_secret", "value_type": "text"});
        assert_eq!(
            sent(&mut file),
            [secret, json!({"id": 2, "name": "branch", "value_json": "trunk", "value_type": "text"})]
        );
    }
}

#[test]
fn cleared_secret_is_sent_as_empty() {
    for kind in ALL_KINDS {
        let mut file = pairs(kind, &of("settings"));
        file.run("INSERT INTO settings VALUES (1, 'api_key', NULL), (2, 'api_key', ''), (3, 'api_key', 7)");
        let values = Vec::from_iter(sent(&mut file).iter().map(|row| row.get("value").cloned()));
        assert_eq!(values, [Some(json!(null)), Some(json!("")), None]);
    }
}

#[test]
fn value_is_judged_by_a_name_that_the_capture_excludes() {
    for kind in ALL_KINDS {
        for table in ["settings", "user_meta"] {
            let mut file = pairs(kind, &without_names(table));
            file.run(&format!("INSERT INTO {table} VALUES (1, 'mail_api_key', 'hidden'), (2, 'title', 'Shop')"));
            assert!(!file.has_logged("title"));
            let first = [json!({"id": 1}), json!({"id": 2, "value": "Shop"})];
            assert_eq!(sent(&mut file), first);

            // Another setting takes the key of a secret before the daemon has seen the secret.
            file.run(&format!(
                "INSERT INTO {table} VALUES (3, 'password', 'hidden'); DELETE FROM {table};
                INSERT INTO {table} VALUES (3, 'colour', 'red')"
            ));
            let data = sent(&mut file);
            assert!(data.starts_with(&first), "a later destination gets the same events: {data:?}");
            assert!(data.contains(&json!({"id": 3, "value": "red"})) && !has_secret(&data), "{data:?}");
        }
    }
}

#[test]
fn excluded_name_of_a_person_does_not_cost_a_deleted_row_its_value() {
    for (name, column, value) in
        [("name", "content", "'Hi'"), ("contact_name", "value", "'high'"), ("name", "value", "5")]
    {
        for kind in [Kind::Inline, Kind::External] {
            let create = format!("CREATE TABLE t (id INTEGER PRIMARY KEY, {name}, {column})");
            let mut file = declared(kind, &create, &CaptureOptions { exclude: names(&[name]), ..of("t") });
            file.run(&format!("INSERT INTO t VALUES (1, 'Ann', {value}); DELETE FROM t"));
            assert_eq!(sent(&mut file).iter().filter(|row| row.get(column).is_some()).count(), 2, "{create}");
        }
    }
}

#[test]
fn secret_stays_omitted_however_a_migration_renames_its_columns_or_its_table() {
    const REBUILD: &str =
        "CREATE TABLE n (id INTEGER PRIMARY KEY, slug, payload); INSERT INTO n SELECT * FROM settings;
        DROP TABLE settings; ALTER TABLE n RENAME TO settings";
    const WIDEN: &str = "ALTER TABLE settings ADD a; ALTER TABLE settings ADD b; ALTER TABLE settings ADD c";
    for (migration, target) in [
        ("ALTER TABLE settings RENAME name TO key", "settings"),
        ("ALTER TABLE settings RENAME name TO label", "settings"),
        ("ALTER TABLE settings RENAME data TO payload", "settings"),
        ("ALTER TABLE settings RENAME TO props", "props"),
        (REBUILD, "settings"),
        (WIDEN, "settings (id, name, data)"),
    ] {
        for kind in ALL_KINDS {
            let mut file = kind.file("CREATE TABLE settings (id INTEGER PRIMARY KEY, name, data)");
            apply(&mut file, &all_tables());
            let insert = format!("INSERT INTO {target} VALUES (NULL, 'pin', 'hidden'), (NULL, 'title', 'Shop')");
            for sql in ["INSERT INTO settings VALUES (1, 'pin', 'hidden')", &format!("{migration}; {insert}"), &insert]
            {
                file.run(sql);
                file.settle();
            }
            let data = sent(&mut file);
            assert!(!has_secret(&data) && data.last().unwrap().to_string().contains("Shop"), "{migration}: {data:?}");
        }
    }
}

#[test]
fn only_the_column_with_the_secret_needs_a_review() {
    let create = "CREATE TABLE t (id INTEGER PRIMARY KEY, key, string_value, int_value)";
    let file = declared(Kind::External, create, &of("t"));
    file.run("INSERT INTO t VALUES (1, 'session_id', 'hidden', NULL), (2, 'page', NULL, 7)");
    let warnings = super::warnings(file.outbox());
    assert!(matches!(&warnings[..], [(_, only)] if only.contains("string_value")), "{warnings:?}");
}

/// An ordinary row, or a row with one of the kinds of secret.
fn row() -> impl Strategy<Value = (&'static str, &'static str)> {
    const ROWS: &[(&str, &str)] = &[
        ("colour", "red"),
        ("Salt", "0.3 g"),
        ("title", ""),
        ("smtp_password", "hidden"),
        ("session_id", "hidden"),
        ("reply", HASH),
        ("reply", "Private-key-format: v1.2 PrivateKey: hidden"),
    ];
    prop::sample::select(ROWS)
}

#[derive(Clone, Debug)]
enum Step {
    Write(u8, (&'static str, &'static str)),
    Delete(u8),
    /// Inserts a row that only one of the twins gets.
    Intrude((&'static str, &'static str)),
    Migrate,
    ChangeOptions,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1..4_u8, row()).prop_map(|(id, row)| Step::Write(id, row)),
        1 => (1..4_u8).prop_map(Step::Delete),
        3 => row().prop_map(Step::Intrude),
        1 => Just(Step::Migrate),
        1 => Just(Step::ChangeOptions),
    ]
}

/// Returns the events of the rows that both twins have, without their ids and times.
fn run_twin(kind: Kind, mut options: CaptureOptions, steps: &[Step], has_intruders: bool) -> Vec<Value> {
    let mut file = pairs(kind, &options);
    let table = options.table.clone();
    let write = |id: String, (name, value): &(&str, &str)| {
        format!("REPLACE INTO {table} (id, name, value) VALUES ({id}, '{name}', '{value}')")
    };
    for (number, step) in (1..).zip(steps) {
        match step {
            Step::Write(id, row) => file.run(&write(id.to_string(), row)),
            Step::Delete(id) => file.run(&format!("DELETE FROM {table} WHERE id = {id}")),
            Step::Intrude(row) if has_intruders => file.run(&write(format!("-{number}"), row)),
            Step::Intrude(_) => {}
            Step::Migrate => file.run(&format!("ALTER TABLE {table} ADD c{number}")),
            Step::ChangeOptions => {
                options.skip_unchanged = Some(options.skip_unchanged != Some(true));
                declare(&mut file, &options);
            }
        }
        file.settle();
        assert!(!has_secret(&sent(&mut file)));
    }
    let mut events = sent_events(&mut file);
    events.retain(|event| !event["aggregate_id"].as_str().unwrap().starts_with('-'));
    for event in &mut events {
        event["event_id"].take();
        event["occurred_at"].take();
    }
    events
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(11), ..ProptestConfig::with_cases(sized(4, 32)) })]

    #[test]
    fn no_inserted_row_changes_the_events_of_another(
        kind in prop::sample::select(&ALL_KINDS[..]),
        table in prop::sample::select(&["settings", "attributes"][..]),
        image in prop::sample::select(&[Image::After, Image::Both][..]),
        has_names: bool,
        steps in prop::collection::vec(step(), 3..10),
    ) {
        let options = CaptureOptions { image: Some(image), ..if has_names { of(table) } else { without_names(table) } };
        prop_assert_eq!(run_twin(kind, options.clone(), &steps, true), run_twin(kind, options, &steps, false));
    }
}
