//! Operator commands at webhooks: retry, discard, replay, pause and removal, and the lists that show their effect.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use outboxd_admin::reports::browse::{self, EventFilter, StatusFilter};
use outboxd_event::{AggregateKey, Millis, Seq, time};
use outboxd_relay::webhook::deliveries::{self, Queue};
use outboxd_relay::webhook::removal::{self, RemovalStep, UnfinishedCounts};
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::store::outcomes::{Changes, Entry};
use outboxd_relay::webhook::{operations, store, summary};
use outboxd_store::outbox::operations::OperationResult;
use outboxd_store::outbox::{audit, reconcile};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::lock_file::LeaderLock;
use rusqlite::{Connection, Transaction};

use crate::support::{ids, in_transaction, new_outbox};

const NOW: Millis = 1_791_336_000_000;

struct TestDb {
    _dir: tempfile::TempDir,
    path: PathBuf,
    conn: Connection,
    has_stream: bool,
}

impl TestDb {
    /// Creates the webhooks `easy`, which takes every event, and `picky`, which takes `order.*`.
    fn new(has_stream: bool) -> Self {
        let (dir, path) = new_outbox();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        let mut db = Self { _dir: dir, path, conn, has_stream };
        db.configure(&["easy", "picky"]);
        db
    }

    /// Adds `a1`, `a2`, `a3` and `b1`. `easy` has delivered them. `a1` has failed at `picky`, where it blocks `a2` and
    /// `a3`.
    fn with_failure(has_stream: bool) -> Self {
        let mut db = Self::new(has_stream);
        ["a1", "a2", "a3", "b1"].iter().for_each(|id| db.insert(id, "order.paid"));
        db.advance("easy", 4, &[]);
        db.advance("picky", 4, &[1, 2, 3]);
        db.fail("picky", 1, true);
        db
    }

    fn configure(&mut self, names: &[&str]) {
        let settings = |name: &&str| {
            let event_types = ids(&[if *name == "picky" { "order.*" } else { "*" }]);
            Arc::new(WebhookSettings { event_types, ..WebhookSettings::new(name) })
        };
        let webhooks = names.iter().map(settings).collect::<Vec<_>>();
        let has_stream = self.has_stream;
        self.write(|tx| store::register(tx, &webhooks, has_stream));
    }

    /// Inserts an event whose ID is its aggregate followed by its version.
    fn insert(&self, id: &str, event_type: &str) {
        const SQL: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
            event_type, schema_version, payload_json, created_at, available_at)
            VALUES (?1, 'order', substr(?1, 1, 1), CAST(substr(?1, 2) AS INTEGER), ?2, 1, '{\"total\":7}', ?3, ?3)";
        self.conn.execute(SQL, (id, event_type, time::format_stored(NOW - 1_000))).unwrap();
    }

    /// Moves a webhook's position as the daemon does, and queues the events of aggregate `a` in `queued`.
    fn advance(&mut self, webhook: &str, to: Seq, queued: &[Seq]) {
        let key = AggregateKey::new("order", "a");
        self.write(|tx| {
            let from = store::get(tx, webhook)?.unwrap().position;
            let queue = Queue { webhook, key: &key };
            assert!(store::advance(tx, webhook, from, to)?);
            queued.iter().try_for_each(|seq| deliveries::insert(tx, queue, *seq, None))?;
            deliveries::promote(tx, queue)?;
            if store::is_summarizing(tx)? {
                outboxd_store::outbox::status::publish_delivered(tx, from, to, NOW)?;
            }
            Ok(())
        });
    }

    fn fail(&mut self, webhook: &str, seq: Seq, blocks: bool) {
        const SQL: &str = "UPDATE outboxd_webhook_deliveries SET state = 'failed', blocks = ?3, due_at = NULL,
            attempts = 3, last_error = 'HTTP 422' WHERE webhook = ?1 AND seq = ?2";
        self.write(|tx| {
            assert_eq!(tx.execute(SQL, (webhook, seq, blocks))?, 1);
            deliveries::promote(tx, Queue { webhook, key: &AggregateKey::new("order", "a") })?;
            if store::is_summarizing(tx)? { summary::update(tx, seq, NOW).map(drop) } else { Ok(()) }
        });
    }

    /// Records a response to the head of a queue, after which it waits for ten hours.
    fn refuse(&mut self, webhook: &str, seq: Seq, attempts: u32, response: &str) {
        const SQL: &str = "UPDATE outboxd_webhook_deliveries
            SET attempts = ?3, last_error = ?4, last_error_at = ?5, due_at = ?5 + 36000000
            WHERE webhook = ?1 AND seq = ?2";
        self.write(|tx| {
            assert_eq!(tx.execute(SQL, (webhook, seq, attempts, response, NOW))?, 1);
            if store::is_summarizing(tx)? { summary::update(tx, seq, NOW).map(drop) } else { Ok(()) }
        });
    }

    /// Inserts events of aggregate `a`, whose version is their `seq`, and returns their IDs.
    fn insert_many(&self, count: u32) -> Vec<String> {
        let ids: Vec<String> = (1..=count).map(|version| format!("a{version}")).collect();
        self.conn.execute_batch("BEGIN").unwrap();
        ids.iter().for_each(|id| self.insert(id, "order.paid"));
        self.conn.execute_batch("COMMIT").unwrap();
        ids
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    fn discard_backlog(&mut self, webhook: Option<&str>, events: &[String]) {
        for chunk in events.chunks(250) {
            let result = self.write(|tx| operations::discard_backlog(tx, "ann", webhook, chunk, "full", false, NOW));
            assert_eq!(result.done, chunk);
        }
    }

    fn stored(&self, webhook: &str) -> store::StoredWebhook {
        store::get(&self.conn, webhook).unwrap().unwrap()
    }

    fn try_write<T>(&mut self, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
        in_transaction(&self.conn, job)
    }

    fn write<T>(&mut self, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
        self.try_write(job).unwrap()
    }

    fn retry(&mut self, webhook: Option<&str>, events: &[&str]) -> OperationResult {
        let planned = operations::would_retry(&self.conn, webhook, &ids(events)).unwrap();
        assert_eq!(self.write(|tx| operations::retry(tx, "ann", webhook, &ids(events), NOW)), planned);
        planned
    }

    fn replay(&mut self, webhook: Option<&str>, events: &[&str]) -> OperationResult {
        let planned = operations::would_replay(&self.conn, webhook, &ids(events)).unwrap();
        assert_eq!(self.write(|tx| operations::replay(tx, "ann", webhook, &ids(events), NOW)), planned);
        planned
    }

    fn discard(&mut self, webhook: &str, events: &[&str]) -> OperationResult {
        let planned = operations::would_discard(&self.conn, webhook, &ids(events)).unwrap();
        assert_eq!(self.write(|tx| operations::discard(tx, "ann", webhook, &ids(events), "obsolete", NOW)), planned);
        planned
    }

    fn text(&self, sql: &str) -> String {
        self.conn.query_row(sql, [], |row| row.get::<_, Option<String>>(0)).unwrap().unwrap_or_default()
    }

    /// Returns the webhook's delivery rows, such as `1:failed 2:due 3:pending`.
    fn rows(&self, webhook: &str) -> String {
        self.text(&format!(
            "SELECT group_concat(seq || ':' || iif(state = 'pending' AND due_at IS NOT NULL, 'due', state), ' '
                ORDER BY seq) FROM outboxd_webhook_deliveries WHERE webhook = '{webhook}'"
        ))
    }

    fn statuses(&self) -> String {
        self.text("SELECT group_concat(status, ' ' ORDER BY seq) FROM outbox_events")
    }

    fn revision(&self, webhook: &str) -> i64 {
        self.stored(webhook).revision
    }

    fn last_audit(&self) -> audit::AuditEntry {
        audit::list(&self.conn, 1).unwrap().remove(0)
    }

    /// Lists events one page at a time, as `a1:failed a2:pending`.
    fn deliver(&mut self, webhook: &str, seq: i64) {
        let delivered = Changes { passed: None, named: [(seq, Some(Entry::delivered(NOW)))].into() };
        self.write(|tx| deliveries::delete(tx, webhook, seq).and_then(|_| delivered.write(tx, webhook)));
    }

    fn list(&self, webhook: &str, mut filter: EventFilter) -> String {
        filter.webhook = Some(webhook.into());
        let mut found = Vec::new();
        while let Some(line) = browse::find(&self.conn, &filter, 1).unwrap().pop() {
            found.push(format!("{}:{}", line.event_id, line.status));
            filter.after = Some(line.seq);
        }
        found.join(" ")
    }
}

fn with_status(status: StatusFilter) -> EventFilter {
    EventFilter { status: Some(status), ..EventFilter::default() }
}

#[test]
fn retry_resets_a_failed_delivery_and_its_summary() {
    let mut db = TestDb::with_failure(false);
    assert_eq!(db.statuses(), "failed pending pending published");
    assert_eq!(db.retry(Some("easy"), &["a1"]).left[0].1, "it has not failed: easy is done with it");
    let result = db.retry(Some("picky"), &["a1", "a1", "a2", "x"]);
    assert_eq!(result.done, ["a1"]);
    let reasons: Vec<&str> = result.left.iter().map(|(_, why)| why.as_str()).collect();
    assert_eq!(reasons, ["it has not failed: it is pending at picky", "there is no such event"]);
    assert_eq!((db.rows("picky"), db.rows("easy")), ("1:due 2:pending 3:pending".into(), String::new()));
    assert_eq!(db.text("SELECT status || attempt_count || ifnull(last_error, '') FROM outbox_events"), "pending0");
    assert_eq!((db.revision("picky"), db.revision("easy")), (1, 0));
    let entry = db.last_audit();
    assert_eq!([entry.actor, entry.verb, entry.target], ["ann", "events retry --webhook picky", "a1"]);
}

#[test]
fn retried_event_that_did_not_block_becomes_the_only_head() {
    let mut db = TestDb::with_failure(true);
    db.fail("picky", 1, false);
    assert_eq!(db.rows("picky"), "1:failed 2:due 3:pending");
    db.retry(None, &["a1"]);
    assert_eq!(db.rows("picky"), "1:due 2:pending 3:pending");
    assert_eq!(db.statuses(), "pending pending pending pending", "the status belongs to the stream");
}

#[test]
fn retry_sends_an_event_that_an_earlier_stream_rejected_to_all_webhooks() {
    let mut db = TestDb::with_failure(true);
    db.conn.execute("UPDATE outbox_events SET status = 'failed', last_error = 'too large' WHERE seq = 4", []).unwrap();
    db.has_stream = false;
    db.configure(&["easy", "picky"]);
    assert_eq!(db.retry(None, &["b1"]).done, ["b1"]);
    assert_eq!((db.rows("easy"), db.rows("picky")), ("4:due".into(), "1:failed 2:pending 3:pending 4:due".into()));
    assert_eq!(db.text("SELECT status FROM outbox_events WHERE seq = 4"), "pending");
}

#[test]
fn discard_unblocks_the_aggregate_and_keeps_the_event() {
    let mut db = TestDb::with_failure(false);
    let blank = db.try_write(|tx| operations::discard(tx, "ann", "picky", &ids(&["a1"]), " ", NOW));
    assert!(matches!(blank, Err(StoreError::Refused(_))));
    let result = db.discard("picky", &["a1", "b1"]);
    assert_eq!((result.done, result.left), (ids(&["a1"]), vec![("b1".into(), "picky is done with it".into())]));
    assert_eq!(db.rows("picky"), "2:due 3:pending");
    assert_eq!(db.statuses(), "published pending pending published");
    let entry = db.last_audit();
    assert_eq!([entry.verb, entry.target], ["events discard --webhook picky", "a1"]);
    let detail: serde_json::Value = serde_json::from_str(&entry.detail).unwrap();
    let fields = ["reason", "webhook", "status", "last_error", "payload_json"].map(|name| detail[name].clone());
    assert_eq!(fields, ["obsolete", "picky", "failed", "HTTP 422", "{\"total\":7}"]);

    assert_eq!(db.list("picky", EventFilter::default()), "b1:published a3:pending a2:pending a1:discarded");
    db.replay(Some("picky"), &["a1"]);
    db.deliver("picky", 1);
    assert_eq!(db.list("picky", with_status(StatusFilter::Published)), "b1:published a1:published");
}

#[test]
fn discard_above_the_position_is_remembered() {
    let mut db = TestDb::new(false);
    db.insert("a1", "order.paid");
    db.insert("b1", "user.created");
    db.advance("easy", 2, &[]);
    let result = db.discard("picky", &["a1", "b1"]);
    assert_eq!(result.left[0].1, "its type is not among the event_types of picky");
    assert_eq!((db.rows("picky"), db.statuses()), ("1:discarded".into(), "published pending".into()));
    assert!(db.discard("picky", &["a1"]).done.is_empty());
    assert_eq!(db.list("picky", with_status(StatusFilter::Pending)), "");
    assert_eq!(operations::replay_candidates(&db.conn, Some("picky"), &ids(&["a1", "b1"])).unwrap(), ["a1"]);
    assert!(db.replay(Some("picky"), &["a1"]).left[0].1.contains("has not reached it yet"));
}

#[test]
fn unreadable_event_types_stop_only_the_operations_on_their_webhook() {
    let mut db = TestDb::with_failure(true);
    db.insert("c1", "user.created");
    db.advance("easy", 5, &[]);
    db.advance("picky", 5, &[]);
    db.conn.execute("UPDATE outboxd_webhooks SET event_types = '[\"order' WHERE name = 'picky'", []).unwrap();
    let error = operations::replay_candidates(&db.conn, Some("picky"), &ids(&["c1"])).unwrap_err();
    assert!(
        matches!(&error, StoreError::Unreadable(record) if record.remedy.contains("webhook remove picky")),
        "{error}"
    );
    assert_eq!(db.replay(Some("easy"), &["c1"]).done, ["c1"]);
    db.configure(&["easy", "picky"]);
    assert!(operations::replay_candidates(&db.conn, Some("picky"), &ids(&["c1"])).unwrap().is_empty());
}

#[test]
fn replay_queues_an_event_at_its_place() {
    let mut db = TestDb::with_failure(false);
    assert_eq!(db.replay(Some("easy"), &["a3", "a2", "b1"]).done.len(), 3);
    assert_eq!(db.rows("easy"), "2:due 3:pending 4:due");
    assert_eq!(db.statuses(), "failed pending pending pending");
    let result = db.replay(None, &["a1", "a2", "b1"]);
    assert_eq!(result.left, [("a2".into(), "it is pending at easy, it is pending at picky".into())]);
    assert_eq!(db.rows("easy"), "1:due 2:pending 3:pending 4:due");
    assert_eq!(db.rows("picky"), "1:failed 2:pending 3:pending 4:due");
}

#[test]
fn replay_reaches_events_from_before_the_start_but_none_before_its_time() {
    let mut db = TestDb::new(false);
    db.insert("a1", "order.paid");
    db.insert("b1", "order.paid");
    let later = time::format_stored(NOW + 60_000);
    db.conn.execute("UPDATE outbox_events SET available_at = ?1 WHERE seq = 2", [later]).unwrap();
    db.advance("easy", 2, &[]);
    db.advance("picky", 2, &[]);
    db.configure(&["easy", "new"]);
    assert_eq!(db.replay(None, &["a1", "b1"]).done, ["a1", "b1"]);
    assert_eq!(db.rows("new"), "1:due 2:scheduled");
    assert_eq!(db.rows("picky"), "", "it is no longer configured");
}

#[test]
fn plain_discard_deletes_the_event_and_unblocks_every_webhook() {
    let mut db = TestDb::with_failure(false);
    db.replay(Some("easy"), &["a1", "a2"]);
    reconcile::mark_as_backup(&db.conn).unwrap();
    let result = db.write(|tx| operations::discard_everywhere(tx, "ann", &ids(&["a1", "b1"]), "wrong", false));
    assert_eq!(result.done, ["a1"], "without a stream, nothing is in doubt");
    assert!(result.left[0].1.contains("--even-if-stored"));
    assert_eq!((db.rows("easy"), db.rows("picky")), ("2:due".into(), "2:due 3:pending".into()));
    assert_eq!((db.statuses(), db.revision("picky")), ("pending pending published".into(), 1));
    assert_eq!(db.last_audit().verb, "events discard");
}

#[test]
fn failure_at_the_stream_is_skipped_only_while_the_event_is_pending_at_a_webhook() {
    // At `picky`, `a1` has failed, `a2` and `a3` are queued, and `b1` is delivered.
    let mut db = TestDb::with_failure(true);
    db.insert("c1", "user.added");
    db.advance("easy", 5, &[]);
    db.insert("d1", "order.paid");
    db.run("UPDATE outbox_events SET status = 'failed' WHERE event_id <> 'a3'");
    let result = operations::skip_undelivered(&db.conn, &ids(&["a1", "a2", "a3", "b1", "c1", "d1"])).unwrap();
    assert_eq!(result.done, ["a1", "a3", "b1", "c1"]);
    assert!(result.left[0].1.starts_with("it is still pending at picky;"), "{result:?}");
    assert!(result.left[1].1.starts_with("it is still pending at easy, picky;"), "{result:?}");
}

#[test]
fn unknown_webhook_lists_the_known_ones() {
    let mut db = TestDb::with_failure(true);
    let filter = EventFilter { webhook: Some("pick".into()), ..EventFilter::default() };
    for error in [
        db.try_write(|tx| operations::retry(tx, "ann", Some("pick"), &[], NOW)).unwrap_err(),
        db.try_write(|tx| operations::pause(tx, "ann", "pick", NOW, None)).unwrap_err(),
        browse::find(&db.conn, &filter, 1).unwrap_err(),
    ] {
        assert!(matches!(&error, StoreError::NotFound(why) if why.contains("easy, picky")), "{error}");
    }
}

#[test]
fn pause_takes_effect_once_the_leader_is_idle() {
    let mut db = TestDb::new(true);
    let has_taken_effect = |db: &TestDb, now| operations::pause_has_taken_effect(&db.conn, "picky", now).unwrap();
    assert_eq!(db.write(|tx| operations::pause(tx, "ann", "picky", NOW, Some(500))), NOW + 500);
    assert!(has_taken_effect(&db, NOW), "no daemon is running");
    let _leader = LeaderLock::try_acquire(&db.path).unwrap().unwrap();
    assert!(!has_taken_effect(&db, NOW) && has_taken_effect(&db, NOW + 500));
    let revision = db.revision("picky");
    db.write(|tx| store::mark_idle(tx, "picky", revision));
    assert!(has_taken_effect(&db, NOW));
    assert_eq!(operations::paused(&db.conn, NOW).unwrap(), ["picky"]);

    assert!(!db.write(|tx| operations::resume(tx, "ann", "easy", NOW)));
    assert_eq!(db.revision("easy"), 1, "the webhook stops waiting for its endpoint");
    assert!(db.write(|tx| operations::resume(tx, "ann", "picky", NOW)));
    assert!(operations::paused(&db.conn, NOW).unwrap().is_empty());
    let entry = db.last_audit();
    assert_eq!([entry.verb, entry.target], ["resume", "webhook picky"]);
}

#[test]
fn configured_webhook_is_removed_only_if_its_leader_has_stopped() {
    let mut db = TestDb::with_failure(true);
    let mut remove = |is_unconfigured| {
        let step = RemovalStep { is_unconfigured, ..RemovalStep::default() };
        (db.try_write(|tx| removal::remove_step(tx, "ann", "picky", step, NOW)), db.path.clone())
    };
    let (refused, path) = remove(false);
    assert!(refused.unwrap_err().to_string().contains("outboxd reload"));
    let leader = LeaderLock::try_acquire(&path).unwrap().unwrap();
    assert!(remove(true).0.is_err());
    drop(leader);
    assert!(remove(true).0.unwrap());
    assert_eq!((db.rows("picky"), store::list(&db.conn).unwrap().len()), (String::new(), 1));
}

#[test]
fn removal_takes_several_transactions_and_corrects_the_summary() {
    let mut db = TestDb::new(false);
    db.conn.execute_batch("BEGIN").unwrap();
    (1..=2_400).for_each(|n| db.insert(&format!("a{n}"), if n == 2_000 { "user.created" } else { "order.paid" }));
    db.conn.execute_batch("COMMIT").unwrap();
    db.advance("picky", 1_200, &(1..=1_200).collect::<Vec<_>>());
    db.fail("picky", 1, true);
    db.advance("easy", 2_399, &[2_300]);
    db.fail("easy", 2_300, false);
    db.configure(&["easy"]);
    let unfinished = removal::count_unfinished(&db.conn, "picky").unwrap();
    assert_eq!(unfinished, UnfinishedCounts { pending: 2_398, failed: 1 });

    let mut step = RemovalStep { given_up: Some(unfinished), ..RemovalStep::default() };
    let mut steps = 1;
    while !db.write(|tx| removal::remove_step(tx, "ann", "picky", step, NOW)) {
        let rows = db.rows("picky");
        assert!(rows.is_empty() || rows.starts_with("1:failed 2:pending"), "a queue keeps its head");
        step.given_up = None;
        steps += 1;
    }
    assert!(steps >= 4, "{steps}");
    let others = "SELECT group_concat(seq || status, ' ' ORDER BY seq) FROM outbox_events WHERE status <> 'published'";
    assert_eq!(db.text(others), "2300failed 2400pending");
    let entries = audit::list(&db.conn, 9).unwrap();
    assert_eq!(entries.iter().map(|e| &e.detail).collect::<Vec<_>>(), ["gave up 2398 pending and 1 failed events"]);
}

#[test]
fn narrowed_list_shows_the_state_at_the_webhook() {
    let db = TestDb::with_failure(true);
    db.insert("a4", "order.paid");
    db.insert("a5", "user.created");
    assert_eq!(db.list("picky", with_status(StatusFilter::Failed)), "a1:failed");
    assert_eq!(db.list("picky", with_status(StatusFilter::Pending)), "a2:pending a3:pending a4:pending");
    assert_eq!(db.list("picky", with_status(StatusFilter::Published)), "b1:published");
    assert_eq!(db.list("easy", with_status(StatusFilter::Pending)), "a4:pending a5:pending");
    let of_a = |filter| EventFilter { aggregate: Some(("order".into(), "a".into())), ..filter };
    assert_eq!(db.list("picky", of_a(EventFilter::default())), "a4:pending a3:pending a2:pending a1:failed");
    assert_eq!(db.list("easy", of_a(with_status(StatusFilter::Pending))), "a4:pending a5:pending");
    let of_type = EventFilter { event_types: vec!["user.created".into()], ..EventFilter::default() };
    assert_eq!(db.list("easy", of_type), "a5:pending");

    let filter = EventFilter { webhook: Some("picky".into()), ..EventFilter::default() };
    let page = browse::list(&db.conn, &filter, 10, Duration::from_secs(60), NOW).unwrap();
    let newest = &page.events[0];
    let failed = &page.events[4];
    assert_eq!(
        (failed.waiting, failed.line.attempt_count, failed.line.last_error.as_deref()),
        (3, 3, Some("HTTP 422"))
    );
    assert_eq!(newest.behind.as_ref().map(|b| (&*b.event_id, b.status.as_str())), Some(("a1", "failed")));
}

#[test]
fn event_has_a_state_at_each_webhook() {
    let db = TestDb::with_failure(true);
    db.insert("c1", "user.created");
    let states = |id, only| {
        let event = browse::event_at(&db.conn, id, only, NOW).unwrap().unwrap();
        let states: Vec<String> = event.webhooks.iter().map(|at| format!("{}:{}", at.name, at.status)).collect();
        format!("{} {}", event.line.status, states.join(" "))
    };
    assert_eq!(states("a1", None), "pending easy:published picky:failed");
    assert_eq!(states("a1", Some("picky")), "failed picky:failed");
    assert_eq!(states("c1", None), "pending easy:pending picky:skipped");
}

/// Lists the times, attempts and errors of the deliveries that have a time.
const TIMED: &str = "SELECT group_concat(concat_ws(' ', webhook, seq, due_at, attempts, last_error), ', '
    ORDER BY webhook, seq) FROM outboxd_webhook_deliveries WHERE due_at IS NOT NULL";

#[test]
fn retry_makes_a_refused_event_due_but_neither_its_successor_nor_a_scheduled_one() {
    for webhook in [Some("picky"), None] {
        let mut db = TestDb::new(false);
        ["a1", "a2", "b1"].iter().for_each(|id| db.insert(id, "order.paid"));
        db.advance("easy", 3, &[]);
        let key = AggregateKey::new("order", "b");
        db.write(|tx| deliveries::insert(tx, Queue { webhook: "picky", key: &key }, 3, Some(NOW + 5)));
        db.advance("picky", 3, &[1, 2]);
        db.refuse("picky", 1, 6, "HTTP 400");
        assert_eq!(db.list("picky", with_status(StatusFilter::Retrying)), "a1:pending");
        assert_eq!(db.retry(webhook, &["a1", "a2", "b1"]).done, ["a1"]);
        assert_eq!(db.text(TIMED), format!("picky 1 0 6 HTTP 400, picky 3 {} 0", NOW + 5));
        assert_eq!((db.revision("picky"), db.revision("easy"), db.last_audit().target), (1, 0, "a1".into()));
    }
}

#[test]
fn retry_with_a_stream_ends_every_backoff_but_no_schedule() {
    let mut db = TestDb::with_failure(true);
    ["c1", "d1", "e1"].iter().for_each(|id| db.insert(id, "order.paid"));
    db.replay(Some("easy"), &["b1"]);
    db.refuse("easy", 4, 0, "HTTP 503");
    db.run(
        "UPDATE outbox_events SET available_at = '2099-01-01 00:00:00' WHERE event_id IN ('c1', 'd1');
         UPDATE outbox_events SET attempt_count = 2, last_error = 'rejected' WHERE event_id = 'c1';
         UPDATE outbox_events SET status = 'failed', last_error = 'too large' WHERE event_id = 'e1'",
    );
    let retrying = browse::find(&db.conn, &with_status(StatusFilter::Retrying), 9).unwrap();
    assert_eq!(Vec::from_iter(retrying.iter().map(|line| &line.event_id)), ["c1"]);

    let all = ids(&["a1", "b1", "c1", "d1", "e1"]);
    let planned = operations::would_retry_with_stream(&db.conn, &all).unwrap();
    assert_eq!(db.write(|tx| operations::retry_with_stream(tx, "ann", &all, NOW)), planned);
    assert_eq!(planned.done, ["e1", "b1", "c1"]);
    assert_eq!(db.text(TIMED), "easy 4 0 0 HTTP 503");
    assert_eq!(db.text("SELECT group_concat(event_id) FROM outbox_events WHERE available_at > created_at"), "d1");
    assert_eq!(db.text("SELECT attempt_count || last_error FROM outbox_events WHERE event_id = 'c1'"), "2rejected");
}

#[test]
fn list_has_the_last_response_of_every_webhook() {
    for has_stream in [false, true] {
        let mut db = TestDb::new(has_stream);
        db.insert("a1", "order.paid");
        ["easy", "picky"].iter().for_each(|webhook| db.advance(webhook, 1, &[1]));
        let error = |db: &TestDb, filter| {
            let mut events = browse::find(&db.conn, &filter, 1).unwrap();
            browse::add_all_errors(&db.conn, &filter, &mut events).unwrap();
            events.remove(0).last_error
        };
        assert_eq!(error(&db, EventFilter::default()), None);
        db.refuse("picky", 1, 0, "HTTP 410");
        let summary = db.text("SELECT last_error FROM outbox_events");
        assert_eq!(summary, if has_stream { "" } else { "picky: HTTP 410" });
        db.refuse("easy", 1, 0, "HTTP 429");
        assert_eq!(error(&db, EventFilter::default()).unwrap(), "easy: HTTP 429; picky: HTTP 410");
        let narrowed = EventFilter { webhook: Some("picky".into()), ..EventFilter::default() };
        assert_eq!(error(&db, narrowed).unwrap(), "HTTP 410");
        if has_stream {
            db.run("UPDATE outbox_events SET status = 'failed', last_error = 'too large'");
            assert_eq!(error(&db, EventFilter::default()).unwrap(), "too large; easy: HTTP 429; picky: HTTP 410");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn discarded_backlog_frees_its_space_and_leaves_its_ids_in_the_audit_log() {
    const USED_PAGES: &str = "SELECT page_count - freelist_count FROM pragma_page_count, pragma_freelist_count";
    let mut db = TestDb::new(false);
    let used_pages = |db: &TestDb| db.conn.query_row(USED_PAGES, [], |row| row.get::<_, i64>(0)).unwrap();
    let empty = used_pages(&db);
    let backlog = db.insert_many(5_000);
    db.advance("picky", 1_000, &Vec::from_iter(1..=1_000));
    let full = used_pages(&db);
    db.discard_backlog(None, &backlog);
    assert!(used_pages(&db) - empty < (full - empty) / 10, "{empty}, {full}, {}", used_pages(&db));
    assert_eq!((db.statuses(), db.rows("picky")), (String::new(), String::new()));
    assert_eq!(db.text("SELECT group_concat(id) FROM outboxd_touched"), "");
    let entry = db.last_audit();
    assert_eq!([entry.verb, entry.target], ["events discard --pending".into(), backlog[4_750..].join(" ")]);
    assert_eq!(entry.detail, r#"{"events":250,"first_seq":4751,"last_seq":5000,"reason":"full"}"#);
}

#[test]
fn backlog_at_a_webhook_is_passed_unless_a_leader_does_that() {
    let mut db = TestDb::new(false);
    for (id, event_type) in [("a1", "order.paid"), ("b1", "user.created"), ("a2", "order.paid"), ("a3", "order.paid")] {
        db.insert(id, event_type);
    }
    db.advance("easy", 4, &[]);
    let leader = LeaderLock::try_acquire(&db.path).unwrap().unwrap();
    db.discard_backlog(Some("picky"), &ids(&["a1"]));
    assert_eq!((db.stored("picky").position, db.rows("picky")), (0, "1:discarded".into()));
    drop(leader);
    db.discard_backlog(Some("picky"), &ids(&["a2"]));
    assert_eq!((db.stored("picky").position, db.rows("picky")), (3, String::new()));
    assert_eq!(db.statuses(), "published published published pending");
    assert_eq!(db.list("picky", EventFilter::default()), "a3:pending a2:discarded a1:discarded");
    db.replay(Some("picky"), &["a1"]);
    db.deliver("picky", 1);
    assert_eq!(db.list("picky", with_status(StatusFilter::Published)), "a1:published");
}

#[test]
fn last_webhook_gives_up_its_unread_events_unless_another_destination_follows() {
    for (is_last_destination, statuses) in [(true, "published published"), (false, "published pending")] {
        let mut db = TestDb::new(false);
        db.configure(&["easy"]);
        assert!(db.write(|tx| removal::remove_step(tx, "ann", "picky", RemovalStep::default(), NOW)));
        db.insert_many(2);
        db.advance("easy", 1, &[1]);
        let refused = removal::find_removable(&db.conn, "easy", false).unwrap_err();
        assert!(refused.to_string().contains("stop the daemon"), "{refused}");
        let step = RemovalStep { given_up: None, is_unconfigured: true, is_last_destination };
        assert!(db.write(|tx| removal::remove_step(tx, "ann", "easy", step, NOW)));
        assert_eq!(db.statuses(), statuses);
    }
}

#[test]
fn new_webhook_is_owed_the_pending_events_and_no_others() {
    let mut db = TestDb::new(true);
    ["a1", "b1", "c1", "c2", "a2", "b2", "d1"].iter().for_each(|id| db.insert(id, "order.paid"));
    db.run(
        "UPDATE outbox_events SET status = 'published' WHERE aggregate_id = 'b';
         UPDATE outbox_events SET status = 'failed' WHERE event_id = 'c1'",
    );
    db.configure(&["new"]);
    assert_eq!(db.list("new", with_status(StatusFilter::Pending)), "a1:pending c2:pending a2:pending d1:pending");
    assert_eq!(db.rows("new"), "1:due 4:due 5:pending");
    assert!(!db.stored("new").is_starting);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn backlog_after_the_last_published_event_needs_no_rows() {
    for published in [0, 1, 700, 743, 744, 999, 1_000] {
        let mut db = TestDb::new(true);
        db.insert_many(1_000);
        db.run(&format!(
            "DELETE FROM outbox_events WHERE seq IN (300, 800);
             UPDATE outbox_events SET status = 'published' WHERE seq BETWEEN 2 AND {published}"
        ));
        db.configure(&["new"]);
        let expected = if published < 2 { (0, "") } else { (published, "1:due") };
        assert_eq!((db.stored("new").position, db.rows("new").as_str()), expected);
    }
}

#[test]
fn many_old_pending_events_are_queued_in_several_transactions() {
    const COUNTS: &str = "SELECT count(*) || ' ' || group_concat(seq) FILTER (WHERE due_at IS NOT NULL)
        FROM outboxd_webhook_deliveries WHERE webhook = 'new'";
    let mut db = TestDb::new(true);
    db.insert_many(2_400);
    db.run("UPDATE outbox_events SET status = 'published' WHERE seq % 2 = 0");
    for (counts, is_starting) in [("500 1401", true), ("1000 401", true), ("1200 1", false), ("1200 1", false)] {
        db.configure(&["new"]);
        assert_eq!((db.text(COUNTS).as_str(), db.stored("new").is_starting), (counts, is_starting));
    }
}
