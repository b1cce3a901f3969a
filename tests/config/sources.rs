//! Environment overrides and the search for the configuration file.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outboxd::config::{self, LoadOptions, Synchronous};

use super::{PATH, parse_env};

#[test]
fn environment_overrides_the_file() {
    let env = [("OUTBOXD_RELAY_BATCH".to_owned(), "256".to_owned())];
    let loaded = config::parse(Path::new(PATH), "[relay]\nbatch = 8\nlease = \"1m\"\n", &env).unwrap();
    assert_eq!((loaded.config.relay.batch, loaded.config.relay.lease), (256, Duration::from_secs(60)));
    assert_eq!(loaded.origins["relay.batch"].to_string(), "environment variable OUTBOXD_RELAY_BATCH");
}

#[test]
fn invalid_value_in_the_file_is_reported_even_if_overridden() {
    let env = [("OUTBOXD_DATABASE_SYNCHRONOUS".to_owned(), "normal".to_owned())];
    let found = config::parse(Path::new(PATH), "[database]\nsynchronous = \"ful\"\n", &env).unwrap_err().to_string();
    assert!(found.starts_with("/srv/app/config.toml:2:15: database.synchronous must be"), "{found}");
    let loaded = config::parse(Path::new(PATH), "[database]\nsynchronous = \"full\"\n", &env).unwrap();
    assert_eq!(loaded.config.database.synchronous, Synchronous::Normal);
}

#[test]
fn variables_accept_bare_text_and_toml() {
    let loaded = parse_env(&[
        ("OUTBOXD_SOURCE", "007"),
        ("OUTBOXD_STREAM_NAME", "\"QUOTED\""),
        ("OUTBOXD_RELAY_LEASE", "45s"),
        ("OUTBOXD_RELAY_BARRIER", "false"),
        ("OUTBOXD_RELAY_BATCH_BYTES", "8MiB"),
        ("OUTBOXD_STREAM_MAX_BYTES", "1024"),
        ("OUTBOXD_RELAY_BACKOFF_FACTOR", "1.5"),
        ("OUTBOXD_STREAM_SUBJECTS", "[\"events.>\", \"other.>\"]"),
        ("OUTBOXD_NATS_TLS_CA_FILE", "ca.pem"),
        ("OUTBOXD_INBOX_HANDLER", "[{ event_type = \"*\", apply = \"store\" }]"),
        ("OUTBOXD_INBOX_ENABLED", "true"),
        ("PATH", "/usr/bin"),
        ("OUTBOXD_NATS_SERVER", "/usr/bin/nats-server"),
        ("OUTBOXD_CONFIG", "/elsewhere"),
    ])
    .unwrap();
    let config = loaded.config;
    assert_eq!((config.source.as_str(), config.stream.name.as_str()), ("007", "QUOTED"));
    assert_eq!((config.relay.lease, config.relay.barrier), (Duration::from_secs(45), false));
    assert_eq!((config.relay.batch_bytes, config.stream.max_bytes), (8 << 20, 1024));
    assert_eq!((config.relay.backoff.factor, config.stream.subjects.len()), (1.5, 2));
    assert_eq!(config.nats.tls.ca_file, Some(std::path::absolute("ca.pem").unwrap()));
    assert_eq!(config.inbox.handler.len(), 1);
    assert_eq!(loaded.warnings, []);
}

#[test]
fn single_value_is_accepted_as_a_list() {
    let loaded =
        parse_env(&[("OUTBOXD_NATS_URLS", "nats://hub:4222"), ("OUTBOXD_STREAM_SUBJECTS", "\"events.>\"")]).unwrap();
    assert_eq!(loaded.config.nats.urls, ["nats://hub:4222"]);
    assert_eq!(loaded.config.stream.subjects, ["events.>"]);
}

#[test]
fn file_is_optional_if_the_database_is_given() {
    let fixture = Fixture(tempfile::tempdir().unwrap());
    let named = LoadOptions { database: Some("shop.db".into()), ..fixture.options(None, None, &["missing"]) };
    let loaded = config::load(&named).unwrap();
    assert_eq!(loaded.config.database.path, std::path::absolute("shop.db").unwrap());
    assert_eq!(loaded.origins["database.path"].to_string(), "--database");
    let environment = vec![("OUTBOXD_DATABASE_PATH".to_owned(), "/srv/shop.db".to_owned())];
    let alone = config::load(&LoadOptions { environment, ..fixture.options(None, None, &["missing"]) }).unwrap();
    assert_eq!(alone.config.database.path, Path::new("/srv/shop.db"));
    // An existing file is still read, and the argument overrides it.
    fixture.file("here", "source = \"shop\"\n[database]\npath = \"other.db\"\n");
    let both =
        config::load(&LoadOptions { database: named.database, ..fixture.options(None, None, &["here"]) }).unwrap();
    assert_eq!((both.config.source.as_str(), both.config.database.path), ("shop", loaded.config.database.path));
}

#[test]
fn invalid_variable_is_reported_by_name() {
    let cases = [
        ("OUTBOXD_RELAY_BATCH", "many", "relay.batch must be an integer from 1 to 10000, not the string \"many\""),
        ("OUTBOXD_STREAM_SUBJECTS", "[\"events.>\"", "stream.subjects must be a non-empty list of strings"),
        ("OUTBOXD_NATS_URLS", "ftp://x", "nats.urls must be a non-empty list of strings"),
        ("OUTBOXD_RELAY_LEASE", "3s", "must be shorter than relay.lease (3s)"),
    ];
    for (name, value, fragment) in cases {
        let found = parse_env(&[(name, value)]).unwrap_err().to_string();
        assert!(found.starts_with(&format!("environment variable {name}: ")) && found.contains(fragment), "{found}");
    }
}

#[test]
fn unknown_variable_is_a_warning_with_the_nearest_name() {
    let warnings = parse_env(&[("OUTBOXD_RELAY_BACTH", "3")]).unwrap().warnings;
    assert_eq!(warnings.len(), 1);
    let text = warnings[0].to_string();
    assert!(text.contains("OUTBOXD_RELAY_BACTH") && text.contains("did you mean \"OUTBOXD_RELAY_BATCH\""), "{text}");
}

struct Fixture(tempfile::TempDir);

impl Fixture {
    fn file(&self, name: &str, text: &str) -> PathBuf {
        let path = self.0.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    fn options(&self, flag: Option<&str>, variable: Option<&str>, places: &[&str]) -> LoadOptions {
        let path = |name: &str| self.0.path().join(name);
        LoadOptions {
            path: flag.map(path),
            environment: variable
                .map(|name| vec![("OUTBOXD_CONFIG".to_owned(), path(name).display().to_string())])
                .unwrap_or_default(),
            search_paths: places.iter().map(|name| path(name)).collect(),
            ..LoadOptions::default()
        }
    }
}

#[test]
fn discovered_file_is_refused_only_for_another_existing_database() {
    let fixture = Fixture(tempfile::tempdir().unwrap());
    let root = fixture.0.path();
    std::fs::create_dir(root.join("tenants")).unwrap();
    for name in ["live.db", "outboxd.db", "staging.db", "tenants/a.db"] {
        fixture.file(name, "");
    }
    std::os::unix::fs::symlink("live.db", root.join("link.db")).unwrap();
    let inline = "[database]\npath = 'live.db'";
    let external = "[capture]\ndatabase = 'live.db'";
    let tenants = "[database]\npath = 'tenants/{tenant}.db'";
    let untouched = config::default_file();
    for (text, database, capture_from, is_refused) in [
        (inline, Some("staging.db"), None, true),
        (inline, Some("new.db"), None, true),
        (inline, Some("link.db"), None, false),
        (inline, None, None, false),
        (external, None, Some("staging.db"), true),
        (external, Some("staging.db"), None, true),
        (external, Some("outboxd.db"), Some("link.db"), false),
        (tenants, Some("staging.db"), None, true),
        (tenants, Some("tenants/a.db"), None, false),
        ("[database]\npath = 'missing.db'", Some("staging.db"), None, false),
        ("source = 'shared'", Some("staging.db"), None, false),
        (untouched.as_str(), Some("staging.db"), None, false),
    ] {
        let file = fixture.file("config.toml", text);
        let options = LoadOptions {
            database: database.map(|name| root.join(name)),
            capture_from: capture_from.map(|name| root.join(name)),
            ..fixture.options(None, None, &["config.toml"])
        };
        let refusal = config::check_discovered_file(&options).err().map(|problems| problems.to_string());
        assert_eq!(refusal.is_some(), is_refused, "{text} {database:?} {capture_from:?}");
        for way_out in [file.to_str().unwrap(), "/dev/null"] {
            assert!(refusal.iter().all(|text| text.contains(&format!("--config {way_out}"))), "{refusal:?}");
            config::check_discovered_file(&LoadOptions { path: Some(way_out.into()), ..options.clone() }).unwrap();
        }
    }

    fixture.file("config.toml", inline);
    let environment = vec![("OUTBOXD_DATABASE_PATH".to_owned(), root.join("staging.db").display().to_string())];
    config::check_discovered_file(&LoadOptions { environment, ..fixture.options(None, None, &["config.toml"]) })
        .unwrap();
}

#[test]
fn discovered_file_of_an_inline_setup_is_refused_for_the_capture_of_another_database() {
    let fixture = Fixture(tempfile::tempdir().unwrap());
    let outbox = fixture.0.path().join("live.db");
    outboxd_store::test_support::create_outbox(&outbox, "live").unwrap();
    fixture.file("config.toml", "[database]\npath = 'live.db'");
    let capture_from = Some(fixture.file("staging.db", ""));
    let options = LoadOptions { capture_from, ..fixture.options(None, None, &["config.toml"]) };
    assert!(config::check_discovered_file(&options).is_ok(), "an unused outbox may be meant for the capture");

    let emit =
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('o', '1', 'o.made', '{}')";
    rusqlite::Connection::open(&outbox).unwrap().execute_batch(emit).unwrap();
    assert!(config::check_discovered_file(&options).unwrap_err().to_string().contains("--capture-from names"));
}

#[test]
fn only_the_first_existing_file_is_read() {
    let fixture = Fixture(tempfile::tempdir().unwrap());
    for name in ["flag", "variable", "etc", "here"] {
        fixture.file(name, &format!("source = \"{name}\"\n"));
    }
    let source = |options: &LoadOptions| config::load(options).unwrap().config.source;
    assert_eq!(source(&fixture.options(Some("flag"), Some("variable"), &["etc", "here"])), "flag");
    assert_eq!(source(&fixture.options(None, Some("variable"), &["etc", "here"])), "variable");
    assert_eq!(source(&fixture.options(None, None, &["etc", "here"])), "etc");
    assert_eq!(source(&fixture.options(None, None, &["missing", "here"])), "here");
}

#[test]
fn missing_named_file_does_not_fall_back() {
    let fixture = Fixture(tempfile::tempdir().unwrap());
    fixture.file("etc", "");
    for options in [fixture.options(Some("gone"), None, &["etc"]), fixture.options(None, Some("gone"), &["etc"])] {
        let text = config::load(&options).unwrap_err().to_string();
        assert!(text.contains("gone: no such file (named by"), "{text}");
    }
    let text = config::load(&fixture.options(None, None, &["a", "b"])).unwrap_err().to_string();
    assert!(text.contains("no file found") && text.contains("/a or ") && text.contains("/b"), "{text}");
}

#[test]
fn unreadable_file_reports_the_reason() {
    let fixture = Fixture(tempfile::tempdir().unwrap());
    std::fs::create_dir(fixture.0.path().join("folder")).unwrap();
    let text = config::load(&fixture.options(Some("folder"), None, &[])).unwrap_err().to_string();
    assert!(text.contains("folder: cannot read the configuration"), "{text}");
    std::fs::write(fixture.0.path().join("latin1"), b"# ok\nsource = \"\xfc\"\n").unwrap();
    let text = config::load(&fixture.options(Some("latin1"), None, &[])).unwrap_err().to_string();
    assert!(text.contains("latin1: line 2 is not UTF-8"), "{text}");
}

#[test]
fn root_ignores_a_discovered_file_that_others_can_write() {
    let dir = tempfile::tempdir().unwrap();
    // The check only applies to relative paths such as `./config.toml`.
    let to_root = "../".repeat(std::env::current_dir().unwrap().components().count() - 1);
    let file = Path::new(&to_root).join(dir.path().strip_prefix("/").unwrap()).join("config.toml");
    let advice = format!("--config {}", file.display());
    std::fs::write(&file, "source = \"found\"").unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o644)).unwrap();
    let named = LoadOptions { path: Some(file.clone()), ..LoadOptions::default() };
    let found =
        LoadOptions { search_paths: vec![file.clone()], database: Some("app.db".into()), ..LoadOptions::default() };
    assert_eq!(config::load(&found).unwrap().config.source, "found");
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o666)).unwrap();
    assert_eq!(config::load(&named).unwrap().config.source, "found");
    let loaded = config::load(&found).unwrap();
    if rustix::process::geteuid().is_root() {
        assert_eq!(loaded.config.source, "");
        assert!(loaded.warnings[0].message.contains(&advice), "{:?}", loaded.warnings);
        let without = LoadOptions { database: None, ..found };
        assert!(config::load(&without).unwrap_err().to_string().contains(&advice));
    } else {
        assert_eq!(loaded.config.source, "found");
    }
}
