//! The parser: error locations, suggestions, types, values and handlers.

use std::path::PathBuf;
use std::time::Duration;

use outboxd::config::Apply;
use outboxd::config::keys::{KEYS, ValueKind};
use outboxd::telemetry::logging::check_level;
use outboxd_inbox::types::{HandlerAction, HttpTarget, TableTarget};

use super::{assert_one, file_with, parse, problems, warnings};

#[test]
fn misspelled_key_is_reported_with_a_location_and_a_suggestion() {
    assert_one(
        &problems("[relay]\nbatch = 8\n  batchh = 3\n"),
        "3:3: ",
        &["unknown key \"batchh\" in [relay]", "did you mean \"batch\"?", "known keys: enabled, publishers, batch,"],
    );
    assert_one(&problems("sorce = \"x\"\n"), "1:1: ", &["at the top level", "did you mean \"source\"?"]);
}

#[test]
fn misspelled_key_is_reported_along_with_a_duplicate_table() {
    let text = "[relay]\nbatch = 8\n\n[relay]\nbatchh = 3\nlease = \"0s\"\n";
    let found = problems(text);
    assert!(found.iter().any(|p| p.starts_with("4:2: not valid TOML: duplicate key at \"relay\"")), "{found:#?}");
    assert!(
        found.iter().any(|p| p.starts_with("5:1: unknown key \"batchh\"") && p.contains("\"batch\"")),
        "{found:#?}"
    );
    assert!(found.iter().any(|p| p.starts_with("6:9: relay.lease must be a duration greater")), "{found:#?}");
}

#[test]
fn key_in_the_wrong_table_names_the_right_one() {
    assert_one(&problems("[stream]\nmax_attempts = 3\n"), "2:1: ", &["it belongs in [relay]"]);
    assert_one(&problems("batch = 3\n"), "1:1: ", &["it belongs in [relay] or [webhook] or [inbox]"]);
    assert_one(&problems("[relay]\nsource = \"x\"\n"), "2:1: ", &["it belongs in the top level"]);
}

#[test]
fn unknown_table_is_reported_with_a_suggestion() {
    assert_one(&problems("[relai]\nbatch = 3\n"), "1:2: ", &["unknown table [relai]", "did you mean \"relay\"?"]);
    assert_one(&problems("[relay.backof]\ncap = \"1s\"\n"), "1:8: ", &["[relay.backof]", "\"relay.backoff\""]);
    assert_one(&problems("relay = 3\n"), "1:9: ", &["relay must be a table, written as [relay], not 3"]);
}

#[test]
fn all_problems_are_reported_in_file_order() {
    let found = problems(
        "[http]\nlisten = \"8787\"\n[relay]\nmax_atempts = 3\nbatch = 0\nlease = \"soon\"\n[stream]\nreplicas = \"three\"\n\
         [database]\nsynchronous = \"ful\"\n",
    );
    let starts = [
        "2:10: http.listen must be ",
        "4:1: unknown key \"max_atempts\"",
        "5:9: relay.batch must be an integer from 1 to 10000, not 0",
        "6:9: relay.lease must be a duration greater than zero, such as \"30s\" or \"5m\": \"soon\" is not a duration",
        "8:12: stream.replicas must be an integer from 1 to 5, not the string \"three\"",
        "10:15: database.synchronous must be one of \"full\", \"normal\", not \"ful\"; did you mean \"full\"?",
    ];
    assert_eq!(found.len(), starts.len(), "{found:#?}");
    for (found, start) in found.iter().zip(starts) {
        assert!(found.starts_with(start), "{found}\n{start}");
    }
}

#[test]
fn syntax_error_has_its_line_and_column() {
    assert_one(&problems("[relay]\nbatch = 3\n[stream\n"), "3:", &["not valid TOML"]);
    assert_one(&problems("[relay]\nbatch = \n"), "2:", &["not valid TOML"]);
    assert_one(&problems("[relay]\nbatch = 3 4\n"), "2:", &["not valid TOML"]);
    assert_one(&problems("source = \"ü\" x\n"), "1:14: ", &["not valid TOML"]);
}

#[test]
fn wrong_type_is_rejected_for_every_key() {
    // No key accepts a time of day, and each message names its key.
    for key in KEYS {
        assert_one(&problems(&file_with(key, "07:32:00")), "", &[key.path, " must be ", "07:32:00"]);
    }
}

#[test]
fn invalid_values_are_rejected() {
    let cases = [
        ("source = \"a\\nb\"", "source must be a string (an identifier"),
        ("[database]\npath = \"\"", "database.path must be a string (the path of a file)"),
        ("[database]\nbusy_timeout = \"0s\"", "it is zero"),
        ("[database]\nbusy_timeout = 5", "database.busy_timeout must be a duration"),
        ("[nats]\nurls = []", "nats.urls must be a non-empty list of strings"),
        ("[nats]\nurls = 4222", "nats.urls must be a non-empty list of strings"),
        ("[nats]\nurls = \",\"", "not an empty list"),
        ("[nats]\nurls = [4222]", "not 4222"),
        ("[stream]\nname = \"a.b\"", "stream.name must be a string (a JetStream name"),
        ("[stream]\nsubjects = [\"events..x\"]", "empty token"),
        ("[stream]\nmax_bytes = -1", "stream.max_bytes must be a size"),
        ("[stream]\nmax_bytes = \"lots\"", "is not a size"),
        ("[relay]\nsubject = \"{event}\"", "the first token must be literal"),
        ("[relay]\nsubject = \"events.{evnt}\"", "unknown placeholder {evnt}"),
        ("[relay]\nbatch = 1.5", "not 1.5"),
        ("[relay]\nenabled = 2", "relay.enabled must be true or false, not 2"),
        ("[relay.backoff]\nfactor = 0.5", "relay.backoff.factor must be a number of at least 1, not 0.5"),
        ("[relay.backoff]\nfactor = inf", "relay.backoff.factor must be"),
        ("[relay.backoff]\nfactor = nan", "relay.backoff.factor must be"),
        ("[inbox]\nfilter_subjects = [\"a b\"]", "whitespace or control characters"),
        ("[inbox]\ndurable = \"\"", "inbox.durable must be"),
        ("[retention]\npublished = \"-7d\"", "retention.published must be"),
        ("[http]\nlisten = \"example.org:80\"", "is not an IP address"),
        ("[log]\nlevel = \"inof\"", "\"inof\" is not a log level"),
    ];
    for (text, fragment) in cases {
        assert_one(&problems(text), "", &[fragment]);
    }
}

#[test]
fn logger_accepts_every_valid_level() {
    for level in ["off", " info", "info, debug", "warn, outboxd::relay=trace", "warn,outboxd = debug , a-b_c=info"] {
        let config = parse(&format!("[log]\nlevel = \"{level}\"\n")).unwrap().config;
        check_level(&config.log.level).unwrap();
    }
}

#[test]
fn only_retention_max_age_and_linger_may_be_zero() {
    for key in KEYS.iter().filter(|key| matches!(key.kind, ValueKind::Duration { .. })) {
        let Err(problems) = parse(&file_with(key, "'0s'")) else {
            assert!(
                key.split().0 == "retention" || ["stream.max_age", "relay.linger"].contains(&key.path),
                "{} accepted 0s",
                key.path
            );
            continue;
        };
        assert!(problems.to_string().contains(key.path), "{problems}");
    }
}

#[test]
fn credentials_in_a_url_are_rejected_and_not_quoted() {
    let found = problems("[nats]\nurls = [\"nats://ok:1\", \"nats://bob:hunter2@h:4222\"]\n");
    assert_one(&found, "2:24: ", &["nats.urls", "credentials", "password_file"]);
    assert!(!found[0].contains("hunter2"), "{found:?}");
}

#[test]
fn paths_are_relative_to_the_file() {
    let config = parse("[database]\npath = \"data/app.db\"\n[nats]\ntoken_file = \"/run/token\"\n").unwrap().config;
    assert_eq!(config.database.path, PathBuf::from("/srv/app/data/app.db"));
    assert_eq!(config.nats.token_file, Some("/run/token".into()));
    assert_eq!(config.nats.password_file, None);
}

#[test]
fn sizes_durations_and_numbers_have_more_than_one_form() {
    let text = "[relay]\nbatch_bytes = 1_048_576\nbatch = 0x40\nlease = \"1min 30sec\"\n[stream]\nmax_bytes = \"2GiB\"\n\
                [relay.backoff]\nfactor = 3\n";
    let config = parse(text).unwrap().config;
    assert_eq!((config.relay.batch_bytes, config.relay.batch), (1 << 20, 64));
    assert_eq!((config.relay.lease, config.stream.max_bytes), (Duration::from_secs(90), 2 << 30));
    assert_eq!(config.relay.backoff.factor, 3.0);
}

#[test]
fn keys_may_be_dotted_or_inline() {
    let config = parse("relay.batch = 7\nstream = { name = \"X\" }\n").unwrap().config;
    assert_eq!((config.relay.batch, config.stream.name.as_str()), (7, "X"));
}

fn handler(lines: &str) -> String {
    format!("[[inbox.handler]]\n{lines}\n")
}

#[test]
fn handlers_are_read_in_order() {
    let text = handler("event_type = \"asset.*\"\napply = \"assets\"")
        + &handler("event_type = \"order.placed\"\napply = \"sql\"\nsql = \"INSERT INTO t VALUES (:event_id)\"")
        + &handler("event_type = \"*\"\napply = \"store\"\nsql = \"\"");
    let loaded = parse(&format!("{text}[inbox]\nenabled = true\n")).unwrap();
    let handlers = &loaded.config.inbox.handler;
    let shown: Vec<(&str, Apply)> = handlers.iter().map(|h| (h.event_type.as_str(), h.apply)).collect();
    assert_eq!(shown, [("asset.*", Apply::Assets), ("order.placed", Apply::Sql), ("*", Apply::Store)]);
    assert_eq!(handlers[1].sql, "INSERT INTO t VALUES (:event_id)");
    assert_eq!(loaded.warnings, []);
}

#[test]
fn table_and_sql_handlers_take_their_own_keys() {
    let text = handler("event_type = '*'\napply = 'table'\nforeign_keys = true")
        + &handler("event_type = 'a.*'\napply = 'table'\ntable = 'all a'\nsource_column = 'site'\ntriggers = true")
        + &handler("event_type = 'b'\napply = 'sql'\nsql = 'SELECT 1'\nforeign_keys = false");
    let settings = parse(&format!("{text}[inbox]\nenabled = true\n")).unwrap().config.inbox.settings("a");
    let merged = TableTarget {
        table: Some("all a".into()),
        source_column: Some("site".into()),
        fires_triggers: true,
        adds_columns: false,
    };
    let expected = [
        HandlerAction::Table(TableTarget::default()),
        HandlerAction::Table(merged),
        HandlerAction::Sql { statements: "SELECT 1".into(), foreign_keys: false },
    ];
    assert_eq!(Vec::from_iter(settings.handlers.into_iter().map(|(_, action)| action)), expected);
}

const HTTP_HANDLER: &str = "apply = \"http\"\nsecret_file = \"outbox.secret\"\nurl = \"http://127.0.0.1:3000";

#[test]
fn http_handlers_resolve_the_secret_file_and_share_one_application() {
    let text = handler(&format!("event_type = \"a\"\n{HTTP_HANDLER}/a\""))
        + &handler(&format!("event_type = \"b\"\n{HTTP_HANDLER}/b?c\""));
    let loaded = parse(&format!("{text}[inbox]\nenabled = true\n")).unwrap();
    let handlers = &loaded.config.inbox.handler;
    assert_eq!((handlers[1].apply, handlers[1].url.as_str()), (Apply::Http, "http://127.0.0.1:3000/b?c"));
    assert_eq!(handlers[0].secret_file, loaded.path.parent().unwrap().join("outbox.secret"));
    let other = handler(&format!("event_type = \"c\"\n{}/c\"", HTTP_HANDLER.replace("3000", "3001")));
    let two = format!("{text}{other}[inbox]\nenabled = true\n");
    assert_one(&problems(&two), "", &["post to one application, but these post to 127.0.0.1:3000 and 127.0.0.1:3001"]);
}

#[test]
fn http_handler_may_use_https_and_other_hosts() {
    let text = |rest: &str| {
        handler(&format!("event_type = '*'\napply = 'http'\nsecret_file = 's'\n{rest}")) + "[inbox]\nenabled = true"
    };
    let keys =
        "url = 'https://shop/a'\nheaders_file = 'h'\nca_file = 'ca'\ncert_file = 'c'\nkey_file = 'k'\nproxy = 'env'";
    let loaded = parse(&text(keys)).unwrap();
    let file = |name: &str| Some(PathBuf::from("/srv/app").join(name));
    let target = HttpTarget {
        url: "https://shop/a".into(),
        secret_file: "/srv/app/s".into(),
        headers_file: file("h"),
        ca_file: file("ca"),
        cert_file: file("c"),
        key_file: file("k"),
        proxy: Some("env".into()),
        timeout: Duration::from_secs(30),
    };
    assert_eq!(loaded.config.inbox.settings("a").handlers, [("*".to_owned(), HandlerAction::Http(target))]);
    assert_eq!(loaded.warnings, []);
    assert_one(&warnings(&text("url = 'http://shop/a'")), "1:1: ", &["http://shop is plain HTTP"]);
}

#[test]
fn invalid_handlers_are_rejected() {
    let cases = [
        ("event_type = \"*\"", "1:1: ", "is missing apply"),
        ("apply = \"store\"", "1:1: ", "is missing event_type"),
        ("event_type = \"*.x\"\napply = \"store\"", "2:14: ", "'*' is only allowed at the end"),
        ("event_type = \"\"\napply = \"store\"", "2:14: ", "it is empty"),
        ("event_type = \"*\"\napply = \"stor\"", "3:9: ", "did you mean \"store\"?"),
        ("event_type = \"*\"\napply = \"sql\"", "3:9: ", "needs statements"),
        ("event_type = \"*\"\napply = \"sql\"\nsql = \"  \"", "3:9: ", "needs statements"),
        ("event_type = \"*\"\napply = \"store\"\nsql = \"DELETE\"", "4:7: ", "sql is only valid with apply = \"sql\""),
        ("event_type = \"*\"\napply = \"store\"\nevent = \"x\"", "4:1: ", "unknown key \"event\" in [[inbox.handler]]"),
        ("event_type = 1\napply = \"store\"", "2:14: ", "inbox.handler.event_type must be a string (an event"),
        ("event_type = \"*\"\napply = \"http\"\nsecret_file = \"s\"", "3:9: ", "apply = \"http\" needs url"),
        ("event_type = \"*\"\napply = \"http\"\nurl = \"http://localhost:1\"", "3:9: ", "whsec_$(head"),
        (
            "event_type = \"*\"\napply = \"http\"\nurl = \"http://169.254.7.1/a\"\nsecret_file = \"s\"",
            "4:7: ",
            "is a link-local address",
        ),
        (
            "event_type = '*'\napply = 'http'\nurl = 'https://hub'\nsecret_file = 's'\ncert_file = 'c'",
            "6:13: ",
            "cert_file and key_file must be set together",
        ),
        ("event_type = '*'\napply = 'store'\ntable = 't'", "4:9: ", "table is only valid with apply = \"table\""),
        ("event_type = '*'\napply = 'table'\nforeign_keys = false", "4:16: ", "only valid with apply = \"sql\""),
        ("event_type = '*'\napply = 'store'\ntimeout = '1m'", "4:11: ", "timeout is only valid with apply = \"http\""),
        ("event_type = '*'\napply = 'store'\nca_file = 'c'", "4:11: ", "ca_file is only valid with apply = \"http\""),
        (
            "event_type = \"*\"\napply = \"store\"\nurl = \"http://[::1]\"",
            "4:7: ",
            "url is only valid with apply = \"http\"",
        ),
    ];
    for (lines, place, fragment) in cases {
        assert_one(&problems(&handler(lines)), place, &[fragment]);
    }
    assert_one(&problems("[inbox.handler]\nevent_type = \"*\"\n"), "1:1: ", &["[[inbox.handler]]", "not a table"]);
}

#[test]
fn http_handler_has_a_timeout() {
    for (line, seconds) in [("", 30), ("timeout = '2m'", 120)] {
        let loaded = parse(&handler(&format!("event_type = '*'\n{HTTP_HANDLER}/a\"\n{line}"))).unwrap();
        let handlers = loaded.config.inbox.settings("shop").handlers;
        assert!(matches!(&handlers[0].1, HandlerAction::Http(target) if target.timeout.as_secs() == seconds));
    }
}
