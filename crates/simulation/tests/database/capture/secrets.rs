//! Secrets that only the table's name or its rows reveal: a capture withholds them.

use outboxd_admin::erase::secrets::FlaggedEvents;
use outboxd_capture::declared::{Declarations, Survey};
use outboxd_capture::inline::declared;
use outboxd_capture::{CaptureOptions, Image};
use outboxd_event::PendingEvent;
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::rows::{self, HasEvents, RowLookup};
use serde_json::{Value, json};

use super::kinds::Kind;
use super::{TestDb, file, names, of};
use crate::support::texts;

const SETTINGS: &str = "CREATE TABLE settings (setting_key TEXT PRIMARY KEY, setting_value, updated_at);
    INSERT INTO settings VALUES ('theme', 'dark', 0), ('Reset your password', '', 0), ('token_expiry', 60, 0),
        ('token_accuracy', 0.9, 0);";
const SECRET_SETTING: &str = "INSERT INTO settings VALUES ('jwt.signing_key', 'hidden', 0);";
const TOKENS: &str = "CREATE TABLE api_tokens (id INTEGER PRIMARY KEY, name, key_hash);";

#[test]
fn declared_capture_withholds_them() {
    let tokens = Kind::External.captured(TOKENS, &of("api_tokens"));
    assert_eq!(tokens.list()[0].withheld, ["key_hash"]);
    let settings = Kind::External.captured(&format!("{SETTINGS}{SECRET_SETTING}"), &of("settings"));
    assert_eq!(settings.list()[0].withheld, ["setting_value"]);
}

pub(super) const ALL_KINDS: [Kind; 3] = [Kind::Inline, Kind::External, Kind::ReadOnly];
pub(super) const HASH: &str = "$2b$12$hiddenhiddenhiddenhiddenhiddenhiddenhiddenhiddenhidde";

const COMMENTS: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, body);
        WITH RECURSIVE n (i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 100) INSERT INTO t SELECT i, 'hi' FROM n";

pub(super) fn declare(file: &mut TestDb, options: &CaptureOptions) {
    if file.daemon.is_some() {
        return file.capture(options);
    }
    apply(file, &Declarations { options: vec![options.clone()], ..Declarations::default() });
}

/// Applies declarations as the daemon does, in either setup.
pub(super) fn apply(file: &mut TestDb, declarations: &Declarations) {
    if file.daemon.is_some() {
        file.reconfigure(|settings| settings.declarations = declarations.clone());
        return file.daemon().settle();
    }
    let differences = declared::Differences::read(&file.conn, declarations).unwrap();
    for table in &differences.tables {
        file.change(|tx| declared::apply(tx, "test", declarations, table)).unwrap();
    }
    if let Some(survey) = differences.changed_survey(&file.conn, declarations).unwrap() {
        file.change(|tx| Survey::write(tx, survey.as_ref())).unwrap();
    }
    while let Some(table) = declared::owed_backfill(&file.conn).unwrap() {
        file.change(|tx| declared::continue_backfill(tx, "test", &table, std::time::Duration::from_secs(1))).unwrap();
    }
}

pub(super) fn declared(kind: Kind, tables: &str, options: &CaptureOptions) -> TestDb {
    let mut file = kind.file(tables);
    declare(&mut file, options);
    file
}

struct Read(Vec<RowLookup>);

impl HasEvents for Read {
    fn events(&mut self) -> impl Iterator<Item = &mut PendingEvent> {
        self.0.iter_mut().map(|lookup| match lookup {
            RowLookup::Pending(row) => &mut *row.event,
            other => panic!("{other:?}"),
        })
    }
}

/// Returns all events as the relay would send them.
pub(super) fn sent_events(file: &mut TestDb) -> Vec<Value> {
    file.daemon.iter().for_each(|daemon| daemon.settle());
    let seqs = texts(file.outbox(), "SELECT seq || '' FROM outbox_events ORDER BY seq");
    let seqs = Vec::from_iter(seqs.iter().map(|seq| seq.parse().unwrap()));
    let mut read = Fenced::Applied(Read(rows::read_rows(file.outbox(), &seqs, usize::MAX).unwrap()));
    if let Some(flagged) = FlaggedEvents::find(file.outbox(), &mut read).unwrap() {
        read = file.change(|tx| flagged.remove_secrets(tx)).unwrap().apply_to(read);
    }
    let Fenced::Applied(mut read) = read else { panic!("the read is fenced") };
    let payloads = Vec::from_iter(read.events().map(|event| String::from_utf8(event.payload.to_vec()).unwrap()));
    assert_eq!(payloads, file.payloads(), "the outbox has what was sent");
    payloads.iter().map(|payload| serde_json::from_str(payload).unwrap()).collect()
}

/// Returns the `data` of [`sent_events`].
pub(super) fn sent(file: &mut TestDb) -> Vec<Value> {
    sent_events(file).into_iter().map(|mut event| event["data"].take()).collect()
}

pub(super) fn has_secret(data: &[Value]) -> bool {
    const IN_HEX: &str = "68696464656e";
    data.iter().map(Value::to_string).any(|json| json.contains("hidden") || json.contains(IN_HEX))
}

#[test]
fn secret_setting_that_appears_later_is_omitted_until_the_declaration_decides() {
    for kind in ALL_KINDS {
        let mut file = declared(kind, SETTINGS, &of("settings"));
        file.run("UPDATE settings SET updated_at = 1");
        assert!(sent(&mut file).iter().all(|row| row.get("setting_value").is_some()));
        file.clear_events();
        file.run(&format!("{SECRET_SETTING} INSERT INTO settings VALUES ('title', 'Shop', 0)"));
        let title = json!({"setting_key": "title", "setting_value": "Shop", "updated_at": 0});
        assert_eq!(sent(&mut file), [json!({"setting_key": "jwt.signing_key", "updated_at": 0}), title]);
        assert!(file.list()[0].withheld.is_empty());
        assert_eq!(file.list()[0].withheld_values, ["setting_value"]);

        declare(&mut file, &CaptureOptions { include: names(&["setting_value"]), ..of("settings") });
        assert!(has_secret(&sent(&mut file)), "the withheld values are sent");
        file.run("UPDATE settings SET setting_value = 'wanted' WHERE setting_key = 'jwt.signing_key'");
        assert_eq!(sent(&mut file).last().unwrap()["setting_value"], "wanted");
        assert_eq!(super::warnings(file.outbox()), []);
    }
}

#[test]
fn secret_is_omitted_from_former_and_deleted_rows() {
    for kind in [Kind::Inline, Kind::External] {
        let options = CaptureOptions { image: Some(Image::Both), ..of("t") };
        let mut file = declared(kind, r#"CREATE TABLE t (id INTEGER PRIMARY KEY, [a."b\])"#, &options);
        file.run(&format!(
            "INSERT INTO t VALUES (1, '{HASH}'), (2, CAST('{HASH}' AS BLOB));
            REPLACE INTO t VALUES (2, 'plain'); DELETE FROM t"
        ));
        let data = sent(&mut file);
        assert!(data.len() == 5 && !has_secret(&data), "{data:?}");
    }
}

#[test]
fn existing_rows_withhold_a_column_of_settings_or_of_mostly_secrets() {
    let few = "('api_key', 'a'), ('colour', 'red'), ('size', 'L')";
    for (table, rows, is_withheld) in [
        ("t", &format!("('a', '{HASH}')")[..], true),
        ("t", &format!("('a', '{HASH}'), ('b', '{HASH}'), ('c', 'plain'), ('d', NULL), ('e', '')"), true),
        ("t", &format!("('a', '{HASH}'), ('b', 'plain')"), false),
        ("t", "('api_key', 'a'), ('smtp_password', 'b'), ('stripe', 'c')", true),
        ("t", few, false),
        ("wp_options", few, true),
        ("product_options", few, false),
        ("adoptions", few, false),
    ] {
        for kind in [Kind::Inline, Kind::External] {
            let create =
                format!("CREATE TABLE {table} (name TEXT PRIMARY KEY, value); INSERT INTO {table} VALUES {rows}");
            let mut file = declared(kind, &create, &of(table));
            let warnings = super::warnings(file.outbox());
            assert_eq!(warnings.len(), usize::from(!is_withheld), "{create}: {warnings:?}");
            file.run(&format!("DELETE FROM {table}; ALTER TABLE {table} RENAME value TO g"));
            file.settle();
            assert_eq!(file.list()[0].withheld == ["g"], is_withheld, "{create}");
        }
    }
}

#[test]
fn one_pasted_secret_does_not_withhold_the_column_of_a_large_table() {
    for kind in ALL_KINDS {
        let mut file = declared(kind, COMMENTS, &of("t"));
        file.run(&format!("INSERT INTO t VALUES (101, '{HASH}'), (102, 'next')"));
        assert_eq!(sent(&mut file), [json!({"id": 101}), json!({"id": 102, "body": "next"})]);
        assert_eq!(file.list()[0].withheld_values, ["body"]);
        assert!(super::warnings(file.outbox())[0].1.contains("some values of body"));

        declare(&mut file, &CaptureOptions { include: names(&["body"]), ..of("t") });
        assert!(sent(&mut file).contains(&json!({"id": 101, "body": HASH})));
        assert!(file.list()[0].withheld_values.is_empty());
    }
}

#[test]
fn value_that_replaces_a_secret_is_sent() {
    for kind in [Kind::Inline, Kind::External] {
        let mut file = declared(kind, COMMENTS, &CaptureOptions { image: Some(Image::Both), ..of("t") });
        file.run(&format!("INSERT INTO t VALUES (101, '{HASH}'); UPDATE t SET body = 'redacted' WHERE id = 101"));
        assert_eq!(sent(&mut file)[1], json!({"before": {"id": 101}, "after": {"id": 101, "body": "redacted"}}));
    }
}

#[test]
fn allow_list_publishes_any_value() {
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, h)";
    let options = CaptureOptions { columns: names(&["h"]), ..of("t") };
    let listed = ALL_KINDS.map(|kind| declared(kind, table, &options));
    for mut file in listed.into_iter().chain([TestDb::captured(table, &options)]) {
        file.run(&format!("INSERT INTO t VALUES (1, '{HASH}')"));
        assert_eq!(sent(&mut file), [json!({"id": 1, "h": HASH})]);
    }
}

#[test]
fn references_to_secret_keys_and_hashes_beside_salts_are_withheld() {
    const TABLES: &str = "CREATE TABLE session (sid TEXT PRIMARY KEY);
        CREATE TABLE oauth_access_tokens (id TEXT PRIMARY KEY);
        CREATE TABLE api_tokens (id INTEGER PRIMARY KEY);
        CREATE TABLE carts (owner TEXT PRIMARY KEY REFERENCES session);
        CREATE TABLE messages (sid TEXT PRIMARY KEY, hash, reply_to REFERENCES messages);
        CREATE TABLE t (id INTEGER PRIMARY KEY, sid, cart REFERENCES carts (owner), access_token_id, hash, salt,
            file_hash, api_token_id REFERENCES api_tokens, message REFERENCES messages, lost REFERENCES nowhere)";
    for kind in ALL_KINDS {
        let mut file = declared(kind, TABLES, &of("t"));
        file.run("ALTER TABLE t ADD visitor REFERENCES session");
        file.settle();
        assert_eq!(file.list()[0].withheld, ["sid", "cart", "access_token_id", "hash", "salt", "visitor"]);
        assert_eq!(declared(kind, TABLES, &of("messages")).list()[0].published, ["sid", "hash", "reply_to"]);
    }
}

#[test]
fn upgrade_omits_secret_values_and_only_warns_about_names() {
    // The release has published these columns without being asked to.
    const AS_RELEASED: &str =
        "UPDATE outboxd_meta SET value = json_set(value, '$.rules', 1) WHERE key = 'capture source';
        UPDATE outboxd_log_captures SET record = json_remove(record, '$.spec.declared.include')";
    let tables = format!(
        "CREATE TABLE t (sess_id TEXT PRIMARY KEY, hash, salt, h, name, value);
        INSERT INTO t VALUES ('a', 1, 2, '{HASH}', 'api_key', 3)"
    );
    let options = CaptureOptions { include: names(&["sess_id", "hash", "h", "value"]), ..of("t") };
    let mut file = Kind::External.captured(&tables, &options);
    file.run_in_outbox(AS_RELEASED);
    file.reconfigure(|settings| settings.declarations.options = vec![of("t")]);
    file.restart_daemon();
    for options in [of("t"), CaptureOptions { skip_unchanged: Some(true), ..of("t") }] {
        file.capture(&options);
        assert_eq!(file.list()[0].published, ["sess_id", "hash", "h", "name", "value"]);
        file.run("UPDATE t SET hash = hash + 1");
        let event = sent_events(&mut file).pop().unwrap();
        assert_eq!(event["capture"]["omitted"], json!(["h", "value"]));
        let warnings = super::warnings(file.outbox());
        assert!(warnings[0].1.contains("the key sess_id") && warnings[1].1.contains("secrets: hash"), "{warnings:?}");
    }
}

#[test]
fn newly_known_column_is_withheld_only_by_a_new_capture() {
    const CREATE: &str = "CREATE TABLE execution_data (id INTEGER PRIMARY KEY, data)";
    const AS_RELEASED: &str = "UPDATE outboxd_log_captures SET record = json_remove(record, '$.spec.declared.include')";
    let plain = of("execution_data");
    for kind in ALL_KINDS {
        assert_eq!(declared(kind, CREATE, &plain).list()[0].withheld, ["data"]);
    }
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut file = kind.captured(CREATE, &CaptureOptions { include: names(&["data"]), ..plain.clone() });
        file.run_in_outbox(AS_RELEASED);
        file.reconfigure(|settings| settings.declarations.options = vec![plain.clone()]);
        file.restart_daemon();
        file.run("INSERT INTO execution_data VALUES (1, 'wanted')");
        assert_eq!(sent(&mut file), [json!({"id": 1, "data": "wanted"})]);
        assert!(super::warnings(file.outbox())[0].1.contains("events carry possible secrets: data"));
    }
}

#[test]
fn excluded_column_stays_private_when_its_table_replaces_another() {
    const TABLES: &str = "CREATE TABLE a (id INTEGER PRIMARY KEY, phone); CREATE TABLE b (id INTEGER PRIMARY KEY, x)";
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut file = declared(kind, TABLES, &CaptureOptions { exclude: names(&["phone"]), ..of("a") });
        file.declare_all();
        file.run("DROP TABLE b; ALTER TABLE a RENAME TO b; INSERT INTO b VALUES (1, 'hidden')");
        let data = sent(&mut file);
        assert!(!data.is_empty() && !has_secret(&data), "{data:?}");
    }
}

#[test]
fn capture_add_withholds_them() {
    let mut file = file(&format!("{SETTINGS}{SECRET_SETTING}{TOKENS}"));
    for (table, column) in [("api_tokens", "key_hash"), ("settings", "setting_value")] {
        let added = file.add(&of(table)).unwrap();
        assert!(added.detail.contains(&format!("secrets: {column};")) && added.warnings.is_empty(), "{added:?}");
    }
}

#[test]
fn capture_add_of_an_earlier_release_warns_and_withholds_only_added_columns() {
    let mut file = file(&format!("{SETTINGS}{SECRET_SETTING}{TOKENS}"));
    for (table, column) in [("api_tokens", "key_hash"), ("settings", "setting_value")] {
        file.add_as_earlier_release(&of(table), &[column]);
        let warnings = file.add(&of(table)).unwrap().warnings;
        assert!(warnings.len() == 1 && warnings[0].ends_with(&format!("--exclude {column}`")), "{warnings:?}");
    }
    file.run("ALTER TABLE api_tokens ADD remember_digest");
    assert_eq!(file.follow()[0].detail, "withheld as possible secrets: remember_digest");
    assert!(super::warnings(&file.conn)[0].1.contains("secrets: key_hash;"));
}
