//! Common spellings and encodings give the same configuration as the canonical form.

use std::time::Duration;

use outboxd::config::{self, Config, LoadOptions, Problems};

use super::{assert_one, parse, parse_env, problems, warnings};

/// Key, spelling, and the canonical value as TOML.
const SPELLINGS: &[(&str, &str, &str)] = &[
    ("source", " shop\t", "'shop'"),
    ("log.level", "DEBUG", "'debug'"),
    ("log.level", "Warning", "'warn'"),
    ("log.level", "WARNING, Some_Crate = TRACE", "'warn,Some_Crate=trace'"),
    ("log.format", "JSON ", "'json'"),
    ("log.otlp", "HTTP://Collector:4318/Traces", "'http://collector:4318/Traces'"),
    ("database.synchronous", "NORMAL", "'normal'"),
    ("relay.format", "CloudEvents", "'cloudevents'"),
    ("relay.enabled", "False", "false"),
    ("relay.enabled", "0", "false"),
    ("relay.enabled", "off", "false"),
    ("nats.tls.first", "TRUE", "true"),
    ("nats.tls.first", "1", "true"),
    ("nats.tls.first", " yes", "true"),
    ("relay.batch", "64", "64"),
    ("relay.backoff.factor", "1.5", "1.5"),
    ("stream.max_bytes", "1G", "1_000_000_000"),
    ("stream.max_bytes", "1Gi", "1_073_741_824"),
    ("stream.max_bytes", "1.5GB", "1_500_000_000"),
    ("stream.max_bytes", " 512 m ", "512_000_000"),
    ("stream.name", " Orders\u{a0}", "'Orders'"),
    ("stream.subjects", "events.>, Other.*", "['events.>', 'Other.*']"),
    ("inbox.filter_subjects", "events.a,events.b", "['events.a', 'events.b']"),
    ("retention.published", "8D", "'8d'"),
    ("retention.published", " 2 Hours 5MIN ", "'125m'"),
    ("relay.linger", "100MS", "'100ms'"),
    ("nats.urls", "TLS://HUB:4222", "['tls://hub:4222']"),
    ("nats.urls", "nats://a:4222, nats://b:4222,", "['nats://a:4222', 'nats://b:4222']"),
    ("nats.urls", "[::1]:4222,[::1]:4223", "['[::1]:4222', '[::1]:4223']"),
    ("http.listen", " LocalHost:9000", "'localhost:9000'"),
    ("http.hosts", "outboxd,Events.Example.com", "['outboxd', 'events.example.com']"),
    ("http.tokens", " /etc/tokens ", "'/etc/tokens'"),
];

fn from_file(text: &str) -> Config {
    parse(text).unwrap_or_else(|error| panic!("{text}: {error}")).config
}

fn from_environment(key: &str, value: &str) -> Config {
    let name = config::keys::find(key).unwrap().env_var();
    parse_env(&[(&name, value)]).unwrap_or_else(|error| panic!("{value:?}: {error}")).config
}

fn load(bytes: &[u8]) -> Result<String, Problems> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    config::load(&LoadOptions { path: Some(file.path().into()), ..LoadOptions::default() }).map(|loaded| loaded.digest)
}

#[test]
fn spellings_equal_the_canonical_value_in_the_file_and_the_environment() {
    for (key, spelling, canonical) in SPELLINGS {
        let expected = from_file(&format!("{key} = {canonical}"));
        assert_ne!(expected, from_file(""), "{key} must differ from its default");
        assert_eq!(from_file(&format!("{key} = '{spelling}'")), expected, "{key} = {spelling}");
        for value in [(*spelling).to_owned(), format!("{spelling}\r"), format!("\"{spelling}\"\r")] {
            assert_eq!(from_environment(key, &value), expected, "{key} = {value:?}");
        }
    }
}

#[test]
fn numbers_and_lists_in_the_environment_may_be_quoted_or_padded() {
    for value in [" 64", "64\r", "\"64\"", "'64'"] {
        assert_eq!(from_environment("relay.batch", value).relay.batch, 64, "{value:?}");
    }
    assert_eq!(from_environment("nats.urls", "'[\"a:1\", \"b:1\"]'\r").nats.urls, ["a:1", "b:1"]);
    assert_eq!(parse_env(&[("\u{feff}OUTBOXD_RELAY_BATCH", "64")]).unwrap().config.relay.batch, 64);
}

#[test]
fn unquoted_booleans_may_be_capitalized_or_numeric() {
    let config = from_file("source = 'True'\nrelay = { enabled = False, barrier = 0 }\n[nats.tls]\nfirst = TRUE\n");
    assert_eq!((config.relay.enabled, config.relay.barrier, config.nats.tls.first), (false, false, true));
    assert_eq!(config.source, "True");
    assert_one(&problems("relay.enabled = Truth"), "1:17: ", &["not valid TOML"]);
}

#[test]
fn list_item_is_split_only_if_it_is_invalid_as_a_whole() {
    assert_eq!(from_file("nats.urls = ['a:1, b:1', 'c:1']").nats.urls, ["a:1", "b:1", "c:1"]);
    assert_eq!(from_file("inbox.filter_subjects = ['events.a,b']").inbox.filter_subjects, ["events.a,b"]);
}

#[test]
fn malformed_list_is_rejected_without_quoting_credentials() {
    for value in ["nats://bob:hunter,2@hub", "[\"nats://bob:hunter2@hub\"", "[a:1,b:1]"] {
        let error = parse_env(&[("OUTBOXD_NATS_URLS", value)]).unwrap_err().to_string();
        assert!(error.contains(if value.contains('@') { "contains credentials" } else { "neither" }), "{error}");
        assert!(!error.contains("hunter"), "{error}");
    }
    assert!(parse_env(&[("OUTBOXD_INBOX_FILTER_SUBJECTS", "[events.a,events.b]")]).is_err());
}

#[test]
fn handlers_accept_the_same_spellings() {
    let handler = |event_type, apply, url| {
        from_file(&format!(
            "[[inbox.handler]]\nevent_type = '{event_type}'\napply = '{apply}'\nurl = '{url}'\nsecret_file = 's'"
        ))
    };
    assert_eq!(
        handler(" A.* ", "HTTP", "HTTP://LOCALHOST:3000/In "),
        handler("A.*", "http", "http://localhost:3000/In")
    );
}

#[test]
fn capital_m_means_months_and_is_a_warning() {
    assert_eq!(from_file("retention.audit = '5M'").retention.audit, Duration::from_secs(5 * 2_630_016));
    assert_one(&warnings("retention.audit = '5M'"), "1:19: ", &["retention.audit", "means months", "\"5m\""]);
    assert_eq!(parse_env(&[("OUTBOXD_RETENTION_AUDIT", "5M")]).unwrap().warnings.len(), 1);
    for quiet in ["5months", "5m", "5MIN", "5MS"] {
        assert_eq!(warnings(&format!("retention.audit = '{quiet}'")), [""; 0]);
    }
    assert_one(&problems("retention.audit = '1H30M'"), "1:19: ", &["M is ambiguous"]);
}

#[test]
fn encodings_and_line_endings_give_the_same_configuration() {
    let text = "source = 'shop'\n[[inbox.handler]]\nevent_type = 'ä'\napply = 'sql'\nsql = '''\nSELECT\n1'''\n";
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    let utf16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect::<Vec<u8>>();
    let expected = load(text.as_bytes()).unwrap();
    for saved in [windows.clone().into_bytes(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
        assert_eq!(load(&saved).unwrap(), expected);
    }
    assert_eq!(load(text.replace('\n', "\r").as_bytes()).unwrap(), expected);
    let error = parse_env(&[("OUTBOXD_DATABASE_PATH", "b\u{fffd}r.db")]).unwrap_err().to_string();
    assert!(error.contains("not UTF-8"), "{error}");
}

#[test]
fn syntax_error_names_a_cause_that_is_hard_to_see() {
    for (text, cause) in [
        ("source =\u{a0}\"shop\"", "no-break"),
        ("# note\nsource = “shop”", "typographic quotes"),
        ("{\"source\": \"shop\"}", "looks like JSON"),
        ("```toml\nsource = 'shop'\n```\n", "Markdown code fence"),
    ] {
        assert!(problems(text)[0].contains(cause), "{:?}", problems(text));
    }
}

#[test]
fn source_that_is_not_a_uri_reference_is_a_warning() {
    for source in ["plant-a", "edge/7:x", "urn:shop:1", "https://u@[::1]:80/a?b=c#d", "/shop", "caf%C3%A9"] {
        assert_eq!(warnings(&format!("source = '{source}'")), [""; 0]);
    }
    for source in ["plant a", "café", "100%", "10.0.0.7:80", "a#b#c", "shop[1]", "http://hub:x/", "a\\b"] {
        assert_one(&warnings(&format!("source = '{source}'")), "1:10: ", &["not a URI reference"]);
    }
    assert_eq!(warnings("source = 'plant a'\nrelay.enabled = false"), [""; 0]);
}

#[test]
fn produce_without_token_warns_if_it_has_no_effect() {
    let text = |listen| format!("[http]\nproduce_without_token = true\ntokens = 'tokens'\nlisten = '{listen}'");
    for listen in ["0.0.0.0:8787", "unix:/run/http.sock"] {
        assert_one(&warnings(&text(listen)), "2:25: ", &["has no effect"]);
    }
    assert_eq!(warnings(&text("127.0.0.1:8787")), [""; 0]);
}

#[test]
fn secret_that_is_not_used_as_saved_is_named_in_a_warning() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("secret");
    let warnings = |key: &str, contents: &[u8]| {
        std::fs::write(&path, contents).unwrap();
        let user = if key == "nats.password_file" { "app" } else { "" };
        let text = Some(format!("{key} = {path:?}\nnats.user = {user:?}"));
        let loaded = outboxd::config::load(&outboxd::config::LoadOptions { text, ..Default::default() }).unwrap();
        Vec::from_iter(loaded.warnings.into_iter().map(|warning| warning.message))
    };
    for key in ["nats.password_file", "nats.token_file", "http.token_file"] {
        let name = format!("{key}: {}: ", path.display());
        assert_eq!(warnings(key, "\u{feff}hunter 2\r\n".as_bytes()), [""; 0]);
        assert_eq!(warnings(key, b"h\xFCnter2"), [format!("{name}line 1 is not UTF-8 text; save the file as UTF-8")]);
        for padded in [" hunter2\n", "hunter2\t\r\n", "\nhunter2"] {
            let found = warnings(key, padded.as_bytes());
            assert!(!found.concat().contains("hunter2"), "{found:?}");
            assert_eq!(found.concat().starts_with(&format!("{name}the white space")), key != "http.token_file");
        }
    }
}
