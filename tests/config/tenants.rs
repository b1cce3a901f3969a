//! A `database.path` with `{tenant}`, and the keys that depend on it.

use super::*;

const PATTERN: &str = "database.path = 'tenants/{tenant}.db'\n";

#[test]
fn pattern_can_be_written_like_any_database_path() {
    let expected = Some("/srv/app/tenants/{tenant}.db".to_owned());
    let pattern = |loaded: LoadedConfig| loaded.config.tenant_pattern().map(|pattern| pattern.to_string());
    for text in ["tenants/{tenant}.db", " './tenants/{tenant}.db' ", "sqlite:tenants/{tenant}.db?mode=rwc"] {
        assert_eq!(pattern(parse(&format!("database.path = \"{text}\"")).unwrap()), expected, "{text}");
    }
    let variable = ("OUTBOXD_DATABASE_PATH", "file:/srv/app/tenants/%7Btenant%7D.db");
    assert_eq!(pattern(parse_env(&[variable]).unwrap()), expected);
    assert_eq!(pattern(parse("").unwrap()), None);
}

#[test]
fn ambiguous_url_means_the_directory_that_exists() {
    let directory = tempfile::tempdir().unwrap();
    let loaded = parse(&format!("database.path = 'sqlite://{}/{{tenant}}.db'", directory.path().display())).unwrap();
    assert_eq!(loaded.config.tenant_pattern().unwrap().root(), directory.path());
}

#[test]
fn misspelled_pattern_is_rejected_with_the_right_spelling() {
    for wrong in ["*", "**", "{tenant_id}", "{Tenant}", "{}", "{{tenant}}", "${tenant}", "#{tenant}", "{tenant"] {
        let found = problems(&format!("database.path = 'tenants/{wrong}.db'"));
        assert_one(&found, "1:17", &[&format!("{wrong} is not a placeholder"), "write /srv/app/tenants/{tenant}.db"]);
    }
    assert_one(&problems("database.path = 'tenants/{tenant}/'"), "1:17", &["add the name of the file"]);
}

#[test]
fn existing_name_with_braces_or_a_star_is_a_plain_path() {
    let directory = tempfile::tempdir().unwrap();
    let odd = directory.path().join("{data}*");
    std::fs::create_dir(&odd).unwrap();
    for name in ["app.db", "{6B29FC40-CA47}.db"] {
        let config = parse(&format!("database.path = '{}/{name}'", odd.display())).unwrap().config;
        assert_eq!((config.tenant_pattern(), config.database.path), (None, odd.join(name)));
    }
}

#[test]
fn default_subject_names_the_tenant_also_with_the_default_file() {
    let edited = checked_in_file().replace("path = \"outboxd.db\"", "path = \"tenants/{tenant}.db\"");
    for text in [PATTERN, &edited] {
        let loaded = parse(text).unwrap();
        assert_eq!(loaded.config.relay.subject, "events.{tenant}.{aggregate_type}.{aggregate_id}.{event}");
        assert_eq!(loaded.warnings, []);
    }
}

#[test]
fn configuration_of_a_tenant_is_that_of_a_single_file() {
    let shared = parse(PATTERN).unwrap().config;
    let config = shared.for_tenant("acme");
    assert_eq!(config.database.path, Path::new("/srv/app/tenants/acme.db"));
    assert_eq!(config.relay.subject, "events.acme.{aggregate_type}.{aggregate_id}.{event}");
    assert_eq!((config.tenant.as_deref(), config.configured_path()), (Some("acme"), &*shared.database.path));
    assert_eq!(shared.for_tenant("{tenant}").tenant_pattern(), None);
}

#[test]
fn keys_that_do_not_work_with_tenants_are_rejected() {
    let with = |line: &str| format!("{PATTERN}{line}");
    assert_one(&problems(&with("source = 'shop'")), "2:", &["source cannot be set", "remove the key"]);
    assert_one(&problems(&with("relay.enabled = false")), "2:", &["nothing to do"]);
    assert_one(&problems(&with("inbox.enabled = true")), "2:", &["an inbox is not supported", "separate daemon"]);
    assert_one(&problems(&with("stream.subjects = ['events.acme.>']")), "2:", &["does not cover"]);
    assert_one(&problems("relay.subject = 'events.{tenant}'"), "1:", &["but database.path does not"]);
    assert_one(&warnings(&with("relay.subject = 'events.{event}'")), "2:", &["all tenants publish to the same"]);
    assert_eq!(warnings(&with("relay.subject = 'events.{source}.{event}'")), [""; 0]);
}
