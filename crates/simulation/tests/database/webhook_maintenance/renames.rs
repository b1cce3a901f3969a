//! What a registration does with a webhook that has a new name.

use outboxd_relay::webhook::settings::UrlDigest;
use outboxd_relay::webhook::store::outcomes::{Changes, DeliveryOutcome, Entry, Outcomes};

use super::*;

impl TestDb {
    /// Registers webhooks that are each written as `NAME URL EVENT_TYPE`.
    fn configure(&self, webhooks: &[&str]) {
        let parse = |webhook: &&str| {
            let words = Vec::from_iter(webhook.split(' '));
            let url_digest = Some(UrlDigest(words[1].into()));
            Arc::new(WebhookSettings {
                url_digest,
                event_types: vec![words[2].into()],
                ..WebhookSettings::new(words[0])
            })
        };
        let settings = Vec::from_iter(webhooks.iter().map(parse));
        self.write(|tx| store::register(tx, &settings, true));
    }

    /// Creates the webhook `old`, which has a delivery for each of these events. The stream has published them.
    fn with_backlog(aggregates: &str) -> Self {
        let db = Self::new();
        db.configure(&["old a *"]);
        db.emit(aggregates);
        db.publish_to_stream();
        let last = aggregates.len() as Seq;
        db.advance("old", last, &Vec::from_iter(1..=last));
        db
    }

    fn is_starting(&self, webhook: &str) -> bool {
        store::get(&self.conn(), webhook).unwrap().unwrap().is_starting
    }

    fn heads(&self) -> String {
        self.list("SELECT webhook || ' ' || seq FROM outboxd_webhook_deliveries WHERE due_at IS NOT NULL ORDER BY seq")
    }
}

#[test]
fn new_name_keeps_the_position_deliveries_pause_and_outcomes() {
    let db = TestDb::with_backlog("aabc");
    db.fail(3);
    db.run("UPDATE outboxd_webhook_deliveries SET due_at = 77, attempts = 2 WHERE seq = 1");
    db.write(|tx| deliveries::delete(tx, "old", 4));
    db.write(|tx| Changes { passed: None, named: [(4, Some(Entry::delivered(NOW)))].into() }.write(tx, "old"));
    db.write(|tx| store::set_pause(tx, "old", Some(LATER), None));
    db.emit("d");
    db.publish_to_stream();

    db.configure(&["new a o.*"]);
    assert_eq!(db.positions(), "new 4");
    assert_eq!(db.deliveries(), "new 1 pending,new 2 pending,new 3 failed");
    assert_eq!(db.list("SELECT due_at || ' ' || attempts FROM outboxd_webhook_deliveries"), "77 2");
    let conn = db.conn();
    let stored = store::get(&conn, "new").unwrap().unwrap();
    assert_eq!((stored.paused_until, stored.is_starting), (Some(LATER), false));
    let finish = Outcomes::read(&conn, "new").unwrap().of(&conn, 4).unwrap();
    assert_eq!(finish.unwrap().outcome, DeliveryOutcome::Delivered);
    let mentions = db.list("SELECT key FROM outboxd_meta WHERE key GLOB 'webhook*:old*' OR value = 'old'");
    assert_eq!(mentions, "webhook_former_names:new");
    assert_eq!(db.list("SELECT target FROM outboxd_audit WHERE verb = 'webhook rename'"), "old");
}

#[test]
fn only_an_unambiguous_change_of_the_name_is_a_rename() {
    let cases: [(&[&[&str]], &str); 8] = [
        (&[&["old a *"], &["new b *"]], "new 1,old 0"),
        (&[&["old a *"], &["old a *", "new a *"]], "new 1,old 0"),
        (&[&["old a *"], &[], &["new a *"]], "new 1,old 0"),
        (&[&["old a o.*"], &["new a user.*"]], "new 1,old 0"),
        (&[&["old a *"], &["one a *", "two a *"]], "old 0,one 1,two 1"),
        (&[&["one a *", "two a *"], &["new a *"]], "new 1,one 0,two 0"),
        (&[&["one a o.*", "two a user.*"], &["orders a o.*", "users a user.*"]], "orders 0,users 0"),
        (&[&["old a *"], &["old b *"], &["new b *"]], "new 0"),
    ];
    for (configurations, positions) in cases {
        let db = TestDb::new();
        db.configure(configurations[0]);
        db.emit("a");
        db.publish_to_stream();
        configurations[1..].iter().for_each(|webhooks| db.configure(webhooks));
        assert_eq!(db.positions(), positions, "{configurations:?}");
    }
}

#[test]
fn webhook_with_an_unknown_url_is_not_continued() {
    let db = TestDb::with_stream(&["old"]);
    db.register(&["new"], true).unwrap();
    assert_eq!(db.positions(), "new 0,old 0");
}

#[test]
fn large_backlog_moves_in_steps_and_is_protected_meanwhile() {
    let db = TestDb::with_backlog(&"ab".repeat(600));
    db.configure(&["new a *"]);
    assert!(db.is_starting("new"));
    assert_eq!(db.heads(), "old 1,old 2,new 701,new 702");
    assert_eq!((db.prune().split(',').count(), db.clean_up().split(',').count()), (1_200, 1_200));
    let refusal = removal::find_removable(&db.conn(), "old", true).unwrap_err();
    assert!(refusal.to_string().contains("renamed to new"), "{refusal}");

    db.configure(&["new a *"]);
    db.configure(&["new a *"]);
    assert!(!db.is_starting("new"));
    assert_eq!((db.positions(), db.heads()), ("new 1200".into(), "new 1,new 2".into()));
    assert_eq!(db.list("SELECT count(*) FROM outboxd_webhook_deliveries WHERE webhook = 'new'"), "1200");
}

#[test]
fn name_can_change_again_while_the_backlog_moves() {
    for name in ["old", "third"] {
        let db = TestDb::with_backlog(&"a".repeat(600));
        db.configure(&["new a *"]);
        (0..2).for_each(|_| db.configure(&[&format!("{name} a *")]));
        assert!(!db.is_starting(name));
        assert_eq!((db.positions(), db.heads()), (format!("{name} 600"), format!("{name} 1")));
        assert_eq!(db.list("SELECT count(*) FROM outboxd_webhook_deliveries"), "600");
    }
}

#[test]
fn backup_from_before_the_rename_is_restored_under_the_new_name() {
    let db = TestDb::with_backlog(&"a".repeat(600));
    db.backup();
    (0..2).for_each(|_| db.configure(&["new a *"]));
    let notes = db.restore();
    assert!(notes.contains("webhook new: up to 600 events"), "{notes}");
    assert_eq!((db.positions(), db.heads()), ("new 600".into(), "new 1".into()));
}

#[test]
fn backup_is_restored_under_the_new_name_after_the_url_has_changed_too() {
    let db = TestDb::with_backlog("ab");
    db.backup();
    ["second a *", "second b *", "third b *"].iter().for_each(|webhook| db.configure(&[webhook]));
    db.restore();
    assert_eq!((db.positions(), db.heads()), ("third 2".into(), "third 1,third 2".into()));
}
