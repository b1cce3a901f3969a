//! Names that only sound like secrets are published, unless an earlier release has withheld them.

use outboxd_capture::CaptureOptions;
use outboxd_capture::declared::{Declarations, QueryDeclaration};

use super::kinds::Kind;
use super::secrets::{ALL_KINDS, apply, declare, declared, has_secret, sent};
use super::{TestDb, names, of};

const JOBS: &str = "CREATE TABLE jobs (queue TEXT NOT NULL, pass BIGINT NOT NULL, PRIMARY KEY (queue, pass))";

pub(super) fn all_tables() -> Declarations {
    Declarations { tables: vec!["*".into()], ..Declarations::default() }
}

#[test]
fn numeric_type_clears_only_the_secrets_that_are_not_numbers() {
    const PUBLISHED: &str =
        "pass INT, salt REAL, cookie BOOLEAN, salt_grams DECIMAL(5), token_balance BIGINT, token_owner TEXT";
    const WITHHELD: &str = "pin INT, otp INT, cvv INT, token INT, pass_code INT, password_salt INT, pin_balance INT, \
        user_pass STRING, site_salt TEXT, auth_cookie BLOB, token_amount TEXT";
    let expected = Vec::from_iter(WITHHELD.split(", ").filter_map(|column| column.split(' ').next()));
    for kind in ALL_KINDS {
        let create = format!("CREATE TABLE t (id INTEGER PRIMARY KEY, balance INT, {PUBLISHED}, {WITHHELD})");
        let mut file = declared(kind, &create, &of("t"));
        file.run("ALTER TABLE t ADD second_pass INTEGER");
        file.settle();
        assert_eq!(file.list()[0].withheld, expected);
        assert_eq!(super::warnings(file.outbox()), []);
        assert_eq!(declared(kind, JOBS, &of("jobs")).list()[0].key, ["queue", "pass"]);
    }
}

#[test]
fn sessions_are_secret_unless_their_whole_prefix_is_harmless() {
    const SECRET: [&str; 5] = ["WeChatSession", "chat_user_sessions", "django_session", "sessions", "shop_sessions"];
    let create = |table| format!("CREATE TABLE {table} (id TEXT PRIMARY KEY, data, token, session_id);");
    let tables = String::from_iter(SECRET.into_iter().chain(["chat_sessions"]).map(create));
    for kind in ALL_KINDS {
        let mut file = kind.file(&tables);
        file.run(
            "CREATE TABLE messages (id INTEGER PRIMARY KEY, session_id REFERENCES chat_sessions, chat_session_id)",
        );
        apply(&mut file, &all_tables());
        assert_eq!(Vec::from_iter(file.skipped().into_iter().map(|skipped| skipped.table)), SECRET);
        let withheld = Vec::from_iter(file.list().into_iter().map(|capture| capture.withheld.join(",")));
        assert_eq!(withheld, ["token,session_id", ""]);
    }
}

impl TestDb {
    /// Makes the outbox look as if an earlier release had skipped one table or query.
    fn skip_as_released(&mut self, entry: &str) {
        self.run_in_outbox(&format!(
            r#"UPDATE outboxd_meta SET value = json_set(value, '$.rules', 2) WHERE key = 'capture source';
            REPLACE INTO outboxd_meta VALUES ('declared', '{{"seen":["jobs"],"skipped":[{entry}],"refused":[]}}')"#
        ));
        if self.daemon.is_some() {
            self.restart_daemon();
        }
    }
}

#[test]
fn table_that_a_release_has_skipped_waits_until_its_key_is_included() {
    for kind in ALL_KINDS {
        let mut file = kind.file(JOBS);
        file.skip_as_released(r#"{"table":"jobs"}"#);
        for migration in ["", "DROP TABLE jobs", JOBS, &JOBS.replace("jobs", "tasks")] {
            file.run(migration);
            apply(&mut file, &all_tables());
        }
        let [skipped] = &file.skipped()[..] else { panic!("{:?}", file.skipped()) };
        assert!(skipped.table == "jobs" && skipped.is_held_since_upgrade, "{skipped:?}");

        apply(&mut file, &Declarations { options: vec![of("jobs")], ..all_tables() });
        assert_eq!(file.list().len(), 1);
        let options = vec![CaptureOptions { include: names(&["pass"]), ..of("jobs") }];
        apply(&mut file, &Declarations { options, ..all_tables() });
        assert_eq!(file.list().len(), 2);
    }
}

#[test]
fn table_that_did_not_exist_at_the_upgrade_gets_the_current_rules() {
    for kind in ALL_KINDS {
        let mut file = kind.file("CREATE TABLE t (id INTEGER PRIMARY KEY)");
        file.skip_as_released(r#"{"table":"tasks"}"#);
        for migration in ["", &JOBS.replace("jobs", "tasks")] {
            file.run(migration);
            apply(&mut file, &Declarations { options: vec![of("tasks")], ..all_tables() });
        }
        assert_eq!(file.skipped(), []);
    }
}

#[test]
fn query_that_a_release_has_refused_waits_until_it_includes_the_column() {
    let mut file = Kind::External.file("CREATE TABLE t (id INTEGER PRIMARY KEY, name, value)");
    file.run("INSERT INTO t VALUES (1, 'pass', 'hidden')");
    file.skip_as_released(r#"{"table":"query q","query":true}"#);
    for include in [None, None, names(&["t.value"])] {
        let is_included = include.is_some();
        let sql = "SELECT * FROM t".into();
        let query =
            QueryDeclaration { aggregate_type: "q".into(), sql, key: Vec::new(), include: include.unwrap_or_default() };
        file.run("CREATE TABLE step (a); DROP TABLE step");
        apply(&mut file, &Declarations { queries: vec![query], backfill: true, ..Declarations::default() });
        assert_eq!(has_secret(&sent(&mut file)), is_included);
        assert!(is_included || file.skipped()[0].reason.starts_with("the current rules would accept"));
    }
}

#[test]
fn query_that_began_before_a_rule_keeps_its_column_with_a_warning() {
    const AS_RELEASED: &str = "UPDATE outboxd_log_captures SET record =
        json_set(record, '$.query.inputs[0].spec.withheld', json('[]'), '$.query.declared.include', json('[]'))";
    let mut file = Kind::External.file("CREATE TABLE execution_data (id INTEGER PRIMARY KEY, data)");
    let declarations = |include: Option<Vec<String>>| {
        let sql = "SELECT * FROM execution_data".into();
        let query =
            QueryDeclaration { aggregate_type: "q".into(), sql, key: Vec::new(), include: include.unwrap_or_default() };
        Declarations { queries: vec![query], ..Declarations::default() }
    };
    apply(&mut file, &declarations(names(&["execution_data.data"])));
    assert_eq!(super::warnings(file.outbox()), []);
    file.run_in_outbox(AS_RELEASED);
    file.reconfigure(|settings| settings.declarations = declarations(None));
    file.restart_daemon();
    file.run("INSERT INTO execution_data VALUES (1, 'hidden')");
    assert!(has_secret(&sent(&mut file)), "{:?}", file.skipped());
    assert!(super::warnings(file.outbox())[0].1.contains("possible secrets: execution_data.data"));
}

#[test]
fn withheld_column_is_judged_again_after_it_was_excluded() {
    for kind in ALL_KINDS {
        let mut file = declared(
            kind,
            "CREATE TABLE t (name TEXT PRIMARY KEY, value); INSERT INTO t VALUES ('api_key', 'hidden')",
            &of("t"),
        );
        file.run("INSERT INTO t VALUES ('colour', 'red'), ('size', 'L')");
        assert!(super::warnings(file.outbox())[0].1.contains("remove them from exclude again"));
        declare(&mut file, &CaptureOptions { exclude: names(&["value"]), ..of("t") });
        declare(&mut file, &of("t"));
        file.run("UPDATE t SET value = value || '!'");
        let data = sent(&mut file);
        assert!(data.iter().any(|row| row["value"] == "red!") && !has_secret(&data), "{data:?}");
    }
}

#[test]
fn column_that_a_release_had_just_begun_to_withhold_stays_withheld() {
    const AS_RELEASED: &str =
        "UPDATE outboxd_meta SET value = json_remove(value, '$.schema') WHERE key = 'capture cursor';
        UPDATE outboxd_log_captures SET record = json_set(record, '$.spec.secrets.value', 'setting')";
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut file = declared(kind, "CREATE TABLE t (id INTEGER PRIMARY KEY, name, value)", &of("t"));
        file.run_in_outbox(AS_RELEASED);
        file.restart_daemon();
        file.run("INSERT INTO t VALUES (1, 'colour', 'hidden')");
        assert!(!has_secret(&sent(&mut file)));
        assert_eq!(file.list()[0].withheld, ["value"]);
        assert!(super::warnings(file.outbox())[0].1.contains("the current rules would publish them: value"));
    }
}
