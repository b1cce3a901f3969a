//! The reload plan: which keys changed, and how each change is applied.

use outboxd::config::keys::{KEYS, ReloadClass};
use outboxd::config::{self, Config, Handler, LoadOptions};
use proptest::prelude::*;

use super::parse;

#[test]
fn plan_lists_key_old_value_new_value_and_class() {
    let old = parse("[nats]\nuser = \"bob\"\npassword_file = \"p\"\n").unwrap().config;
    let new = parse(
        "[nats]\nuser = \"eve\"\npassword_file = \"p\"\n[relay]\nbatch = 64\n[database]\npath = \"other.db\"\n\
         [[inbox.handler]]\nevent_type = \"*\"\napply = \"store\"\n",
    )
    .unwrap()
    .config;
    let plan = config::diff(&old, &new);
    let shown: Vec<(String, ReloadClass)> = plan.changed.iter().map(|c| (c.to_string(), c.class)).collect();
    let expected = [
        ("database.path: \"/srv/app/outboxd.db\" -> \"/srv/app/other.db\"", ReloadClass::Restart),
        ("nats.user: \"***\" -> \"***\"", ReloadClass::Reconnect),
        ("relay.batch: 512 -> 64", ReloadClass::Hot),
        ("inbox.handler: added \"*\"", ReloadClass::Hot),
    ];
    assert_eq!(shown, expected.map(|(text, class)| (text.to_owned(), class)));
    let refusal = plan.rejection_reason().unwrap();
    assert!(refusal.contains("database.path") && !refusal.contains("relay.batch"), "{refusal}");
    assert!(plan.needs_reconnect(&["nats."]) && !plan.needs_reconnect(&["relay.", "inbox."]));
    assert!(plan.affects("relay.batch") && plan.affects("relay.") && !plan.affects("relay"));
}

#[test]
fn changed_handlers_are_named_without_their_sql() {
    let with_handlers = |handlers: &[(&str, &str)]| {
        let handler = |(event_type, sql): &(&str, &str)| Handler {
            event_type: (*event_type).into(),
            sql: (*sql).into(),
            ..Handler::default()
        };
        let mut config = Config::default();
        config.inbox.handler = handlers.iter().map(handler).collect();
        config
    };
    let old = with_handlers(&[("kept", "SELECT 1"), ("fixed", "SELECT 2"), ("gone", "SELECT 3")]);
    let new = with_handlers(&[("kept", "SELECT 1"), ("fixed", "SELECT 4"), ("new.*", "SELECT 5")]);
    let change = config::diff(&old, &new).changed.remove(0);
    assert_eq!(change.to_string(), r#"inbox.handler: changed "fixed", added "new.*", removed "gone""#);
    let json = serde_json::json!(change);
    assert!(json["old"].to_string().contains("SELECT 2") && json["new"].to_string().contains("SELECT 4"), "{json}");

    let reordered = with_handlers(&[("gone", "SELECT 3"), ("kept", "SELECT 1"), ("fixed", "SELECT 2")]);
    assert_eq!(config::diff(&old, &reordered).changed[0].to_string(), "inbox.handler: reordered");

    let single = with_handlers(&[("kept", "SELECT 1")]);
    let repeated = with_handlers(&[("kept", "SELECT 1"), ("kept", "SELECT 2")]);
    assert!(config::diff(&repeated, &single).changed[0].to_string().contains("removed a handler"));
}

#[test]
fn plan_without_restart_keys_is_accepted() {
    let old = Config::default();
    let mut new = old.clone();
    new.relay.batch = 7;
    assert_eq!(config::diff(&old, &new).rejection_reason(), None);
}

#[test]
fn new_password_at_the_same_path_is_a_change() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    let load = || {
        let path = Some(dir.path().join("config.toml"));
        config::load(&LoadOptions { path, ..LoadOptions::default() }).unwrap()
    };
    file("config.toml", "[nats]\nuser = \"bob\"\npassword_file = \"pw\"\n");
    file("pw", "hunter2");
    let old = load();
    assert_eq!(
        (old.warnings.len(), config::plan(&old, &load())),
        (0, config::ReloadPlan::default()),
        "nothing changed"
    );

    file("pw", "hunter3");
    let plan = config::plan(&old, &load());
    assert_eq!(
        plan.changed.iter().map(|c| (c.key.as_str(), c.class)).collect::<Vec<_>>(),
        [("nats.password_file", ReloadClass::Reconnect)]
    );
    assert_eq!(plan.rejection_reason(), None);
    assert!(!format!("{plan:?}").contains("hunter"), "{plan:?}");
}

#[test]
fn unreadable_credentials_file_rejects_a_reload_and_warns_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("config.toml");
    let options = LoadOptions { path: Some(path.clone()), ..LoadOptions::default() };
    std::fs::write(&path, "").unwrap();
    let old = config::load(&options).unwrap();
    std::fs::write(&path, "[nats]\ncredentials_file = \"gone.creds\"\n").unwrap();
    let new = config::load(&options).unwrap();
    let warning = new.warnings[0].to_string();
    assert!(
        warning.contains(":2:20: nats.credentials_file: cannot read ") && warning.contains("gone.creds"),
        "{warning}"
    );
    let refusal = config::plan(&old, &new).rejection_reason().unwrap();
    assert!(refusal.starts_with("nothing was changed: nats.credentials_file: cannot read "), "{refusal}");
}

#[test]
fn every_key_is_listed_in_file_order() {
    let shown: Vec<String> = parse("").unwrap().effective_values().into_iter().map(|shown| shown.key).collect();
    let table: Vec<&str> = KEYS.iter().filter(|key| super::is_in_defaults(key)).map(|key| key.path).collect();
    assert_eq!(shown, table);
}

#[test]
fn digest_depends_on_the_values_only() {
    let one = parse("[relay]\nbatch = 512\n").unwrap();
    let two = parse("# a comment\nrelay.batch = 0x200\n").unwrap();
    let three = parse("[relay]\nbatch = 511\n").unwrap();
    assert_eq!(one.digest, two.digest);
    assert_ne!(one.digest, three.digest);
}

proptest! {
    #[test]
    fn plan_of_a_configuration_with_itself_is_empty(batch in 1u64..10_000, lease in 6u64..100, user in "[a-z]{0,4}") {
        let text = format!("[relay]\nbatch = {batch}\nlease = \"{lease}s\"\n[nats]\nuser = \"{user}\"\n");
        let one = parse(&text).unwrap();
        let two = parse(&text).unwrap();
        prop_assert!(config::diff(&one.config, &two.config).is_empty());
        prop_assert_eq!(one.digest, two.digest);
    }
}

#[test]
fn later_inboxes_are_indexed_and_adding_one_requires_a_restart() {
    let inbox = |durable: &str, batch: usize| format!("[[inbox]]\ndurable = \"{durable}\"\nbatch = {batch}\n");
    let plan = |old: &str, new: &str| config::diff(&parse(old).unwrap().config, &parse(new).unwrap().config);
    let changed = plan(&(inbox("a", 1) + &inbox("b", 2)), &(inbox("a", 1) + &inbox("b", 3)));
    assert_eq!(changed.changed.iter().map(ToString::to_string).collect::<Vec<_>>(), ["inbox[1].batch: 2 -> 3"]);
    assert_eq!(changed.rejection_reason(), None);
    let more = plan(&inbox("a", 1), &(inbox("a", 1) + &inbox("b", 2)));
    assert!(more.rejection_reason().unwrap().contains("inbox: 1 table -> 2 tables"), "{more:?}");
    let digests: Vec<_> = [2, 3].iter().map(|n| parse(&(inbox("a", 1) + &inbox("b", *n))).unwrap().digest).collect();
    assert_ne!(digests[0], digests[1]);
}
