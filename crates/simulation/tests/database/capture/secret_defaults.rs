//! Every new capture has the rules for secrets, and they also reach inside a value.

use outboxd_capture::{CaptureOptions, CaptureState};
use serde_json::json;

use super::kinds::Kind;
use super::secrets::{ALL_KINDS, HASH, has_secret, sent, sent_events};
use super::{TestDb, file, names, of};

const USERS: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name, password_digest, api_token)";

fn refresh(options: CaptureOptions) -> CaptureOptions {
    CaptureOptions { refresh: true, ..options }
}

#[test]
fn capture_add_withholds_secrets_and_repeating_it_changes_nothing() {
    let mut file = file(USERS);
    let added = file.add(&of("users")).unwrap();
    assert!(added.detail.contains("password_digest, api_token") && added.detail.contains("--include"), "{added:?}");
    let schema = file.number("PRAGMA schema_version");
    assert_eq!(file.add(&of("users")).unwrap().state, CaptureState::Unchanged);
    assert_eq!(file.number("PRAGMA schema_version"), schema);
    file.run("INSERT INTO users VALUES (1, 'Ann', 'hidden', 'hidden')");
    assert_eq!(sent(&mut file), [json!({"id": 1, "name": "Ann"})]);
}

#[test]
fn included_column_is_sent_whole_and_its_existing_values_need_a_backfill() {
    let mut file =
        TestDb::captured(&format!("{USERS}; INSERT INTO users VALUES (1, 'Ann', '{HASH}', '')"), &of("users"));
    let include = CaptureOptions { include: names(&["password_digest"]), ..of("users") };
    assert!(file.add(&include).unwrap().missed);
    for repeated in [&include, &of("users")] {
        assert_eq!(file.add(repeated).unwrap().state, CaptureState::Unchanged);
    }
    file.run("UPDATE users SET name = 'Anna'");
    assert_eq!(sent(&mut file), [json!({"id": 1, "name": "Anna", "password_digest": HASH})]);
}

#[test]
fn secret_that_new_options_no_longer_leave_out_is_withheld() {
    let excluded = CaptureOptions { exclude: names(&["password_digest", "api_token"]), ..of("users") };
    let listed = CaptureOptions { columns: names(&["name"]), ..of("users") };
    let fewer_excluded = CaptureOptions { exclude: names(&["name"]), ..of("users") };
    let all_columns = CaptureOptions { columns: names(&[]), ..of("users") };
    for (first, second) in [(excluded, fewer_excluded), (listed, all_columns)] {
        let mut file = TestDb::captured(USERS, &first);
        file.add(&refresh(second)).unwrap();
        assert_eq!(file.list()[0].withheld, ["password_digest", "api_token"]);
    }
}

#[test]
fn column_that_is_no_longer_excluded_needs_a_backfill() {
    let excluding = |column| refresh(CaptureOptions { exclude: names(&[column]), ..of("t") });
    let mut file = TestDb::captured("CREATE TABLE t (id INTEGER PRIMARY KEY, city, phone)", &excluding("city"));
    file.run("INSERT INTO t VALUES (1, 'Oslo', NULL)");
    assert!(file.add(&excluding("phone")).unwrap().missed);
    assert!(!file.add(&excluding("city")).unwrap().missed, "no row has a phone");
}

#[test]
fn secret_key_is_refused_until_it_is_included() {
    let mut file =
        file("CREATE TABLE sessions (id TEXT PRIMARY KEY, seen); CREATE TABLE tokens (id INTEGER PRIMARY KEY)");
    assert_eq!(file.add(&of("tokens")).unwrap().detail, "", "a rowid is no secret");
    let refusal = file.add(&of("sessions")).unwrap_err().to_string();
    assert!(refusal.contains("--include id"), "{refusal}");
    file.add(&CaptureOptions { include: names(&["id"]), ..of("sessions") }).unwrap();
    assert_eq!(file.add(&of("sessions")).unwrap().state, CaptureState::Unchanged);
}

#[test]
fn capture_add_withholds_what_the_original_of_a_table_excludes() {
    let mut file = file(
        "CREATE TABLE users (id INTEGER PRIMARY KEY, name, phone); CREATE TABLE users_old (id INTEGER PRIMARY KEY, phone);
        CREATE TABLE history (id INTEGER PRIMARY KEY, name, phone, action);
        CREATE TABLE shops (id INTEGER PRIMARY KEY, phone, street, owner)",
    );
    file.add(&CaptureOptions { exclude: names(&["phone"]), ..of("users") }).unwrap();
    for look_alike in ["users_old", "history"] {
        assert!(file.add(&of(look_alike)).unwrap().detail.contains("phone"), "{look_alike}");
    }
    assert_eq!(file.add(&of("shops")).unwrap().detail, "");
}

#[test]
fn capture_of_an_earlier_release_keeps_its_columns_whole() {
    let include = CaptureOptions { include: names(&["password_digest", "api_token"]), ..of("users") };
    let mut file = file(USERS);
    file.add_as_earlier_release(&of("users"), &["password_digest", "api_token"]);
    for repeated in [&of("users"), &include] {
        assert_eq!(file.add(repeated).unwrap().state, CaptureState::Unchanged);
    }
    file.run(&format!("INSERT INTO users VALUES (1, 'Ann', '{HASH}', 't')"));
    assert_eq!(sent(&mut file), [json!({"id": 1, "name": "Ann", "password_digest": HASH, "api_token": "t"})]);
}

#[test]
fn secret_inside_a_value_is_omitted_and_similar_values_arrive() {
    let history = format!("name: Ann\npassword_digest: \"{HASH}\"");
    let secrets = [r#"{"password":"hidden"}"#, "ftp://ann:hidden@host", &history];
    let harmless = [r#"{"password":"Passwort"}"#, "ftp://ann@host:21", "hashes begin with $2b$, as the manual says"];
    for kind in ALL_KINDS {
        let mut file = kind.captured("CREATE TABLE t (id INTEGER PRIMARY KEY, body)", &of("t"));
        for value in secrets.iter().chain(&harmless) {
            file.run(&format!("INSERT INTO t (body) VALUES ('{value}')"));
        }
        let events = sent_events(&mut file);
        assert!(!has_secret(&events), "{events:?}");
        assert!(events[..3].iter().all(|event| event["capture"]["omitted"] == json!(["body"])), "{events:?}");
        assert_eq!(Vec::from_iter(events[3..].iter().map(|event| &event["data"]["body"])), harmless);
    }
}

#[test]
fn event_that_the_application_writes_arrives_whole() {
    let mut file = Kind::Inline.captured(USERS, &of("users"));
    let data = json!({"link": "ftp://ann:chosen@host"});
    file.run(&format!(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('users', '1', 'users.created', '{data}')"
    ));
    assert_eq!(sent(&mut file), [data]);
}
