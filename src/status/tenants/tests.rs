//! Tests of the status that is computed from the table of tenants.

use std::path::Path;

use super::TenantTable;
use super::entry::{Entry, Reading};
use crate::control::socket;
use crate::status::document::Status;
use crate::status::problems::ProblemLevel;
use crate::status::snapshot::{Origin, Scope, Snapshot};
use crate::status::tenant_summary::{TenantProblem, TenantState};
use crate::telemetry::shared_status::{
    DaemonState, LiveStatus, LiveWebhookStatus, ParkedAggregate, SharedDatabaseStatus, WebhookState,
};
use outboxd_admin::reports::statistics::{CaptureCoverage, DatabaseStats, TableSets, WebhookCounts};
use outboxd_event::Millis;
use outboxd_tenants::pattern::TenantPattern;
use outboxd_tenants::types::Condition;

fn pattern() -> TenantPattern {
    TenantPattern::parse(Path::new("/srv/tenants/{tenant}.db")).unwrap().unwrap()
}

/// Adds an idle tenant whose statistics were read at time 0.
fn add(table: &TenantTable, name: &str, change: impl FnOnce(&mut DatabaseStats)) {
    let mut stats = DatabaseStats::default();
    change(&mut stats);
    table.set_findings(&name.into(), stats, Vec::new(), 0);
    table.set_condition(&name.into(), Condition::Idle);
}

fn daemon() -> LiveStatus {
    let mut live = LiveStatus::healthy_leader();
    live.database.webhook_urls.insert("crm".into(), "https://example.com".into());
    live
}

fn status(table: &TenantTable, now: Millis) -> Status {
    let mut live = daemon();
    table.add_live_totals(&mut live.database, now);
    let totals = table.totals(&pattern(), now);
    let scope = Scope::AllTenants(&table.status(now));
    Status::new(&Snapshot { scope, ..Snapshot::new(Origin::Daemon(&live), &totals, now) })
}

fn problems(status: &Status) -> Vec<&str> {
    status.troubles.iter().map(|problem| problem.text.as_str()).collect()
}

/// Opens a tenant's file, changes its live status and closes it.
fn open_and_close(table: &TenantTable, name: &str, change: impl FnOnce(&SharedDatabaseStatus)) {
    let live = SharedDatabaseStatus::for_tenant(name);
    table.set_live(&name.into(), Some(live.clone()));
    change(&live);
    table.set_live(&name.into(), None);
}

#[test]
fn counts_are_summed_and_ages_advance() {
    let table = TenantTable::default();
    for (name, pending, age) in [("a", 2, 1.0), ("b", 5, 3.0), ("scheduled", 1, 0.0)] {
        add(&table, name, |stats| {
            stats.counts.outbox.pending = pending;
            stats.counts.outbox.oldest_pending_age_seconds = age;
            let mut webhook = WebhookCounts { name: "crm".into(), is_configured: true, ..WebhookCounts::default() };
            webhook.backlog.pending = pending;
            webhook.backlog.oldest_pending_age_seconds = age;
            stats.published = 10;
            stats.counts.webhooks = vec![webhook];
        });
    }
    let Status { outbox, webhooks, tenants, database, .. } = status(&table, 2_000);
    assert_eq!((outbox.counts.pending, outbox.published, outbox.counts.oldest_pending_age_seconds), (8, 30, 5.0));
    assert_eq!((webhooks[0].backlog.pending, webhooks[0].backlog.oldest_pending_age_seconds), (8, 5.0));
    assert_eq!((webhooks[0].state, database.path.as_str()), (WebhookState::Active, "/srv/tenants/{tenant}.db"));
    assert_eq!(tenants.unwrap().worst[2].outbox.oldest_pending_age_seconds, 0.0, "no event of this tenant is due");
    table.remove("b");
    table.set_condition(&"a".into(), Condition::Uninitialized);
    assert_eq!(status(&table, 2_000).outbox.counts.pending, 1);
}

#[test]
fn worst_tenants_come_first_with_their_remedy() {
    let table = TenantTable::default();
    add(&table, "healthy", |_| ());
    add(&table, "busy", |stats| stats.counts.outbox.pending = 3);
    add(&table, "busier", |stats| stats.counts.outbox.pending = 30);
    add(&table, "poisoned", |stats| stats.counts.outbox.failed = 1);
    table.set_condition(&"empty".into(), Condition::Uninitialized);
    table.set_condition(&"locked".into(), Condition::Locked("process 7 holds it".into()));
    table.set_condition(&"it's a copy".into(), Condition::Duplicate { of: "healthy".into() });
    table.set_condition(&"rotten".into(), Condition::Failed("not a database".into()));
    let status = status(&table, 0);
    assert_eq!(problems(&status), ["3 tenants are not served", "1 event failed", "1 tenant needs attention"]);
    assert!(status.doing.ends_with("8 tenants, 3 not served (it's a copy, locked, rotten)"), "{}", status.doing);
    let tenants = status.tenants.unwrap();
    let names: Vec<&str> = tenants.worst.iter().map(|tenant| tenant.name.as_str()).collect();
    assert_eq!(names, ["rotten", "it's a copy", "locked", "poisoned", "busier", "busy"]);
    assert!(tenants.worst[1].reason.ends_with(r"`outboxd db new-source --tenant 'it'\''s a copy'`"));
    let counts = tenants.counts;
    assert_eq!((counts.total, counts.failed, counts.idle, counts.uninitialized), (8, 3, 4, 1));
    let found = table.list("BUS", 1, 5, 0);
    assert_eq!((found.matched, found.tenants.len(), found.tenants[0].name.as_str()), (2, 1, "busy"));
}

#[test]
fn status_stays_small_however_many_tenants_fail() {
    let table = TenantTable::default();
    for n in 0..10_000 {
        table.set_condition(&format!("t{n}").into(), Condition::Locked("process 7 holds it".into()));
    }
    let status = status(&table, 0);
    assert!(serde_json::to_string(&status).unwrap().len() < 10_000);
    let problem = &status.troubles[0];
    assert_eq!((problem.level, problem.items.last().unwrap().as_str()), (ProblemLevel::Warn, "and 9995 more"));
    assert!(size_of::<Entry>() + size_of::<Reading>() + size_of::<WebhookCounts>() < 808);
}

#[test]
fn paused_or_failed_tenant_does_not_make_the_daemon_late() {
    let table = TenantTable::default();
    let overdue = |stats: &mut DatabaseStats| stats.counts.outbox.oldest_pending_age_seconds = 90.0;
    add(&table, "a", |stats| {
        overdue(stats);
        stats.counts.paused_until = Some(5_000);
    });
    assert_eq!(status(&table, 0).state, DaemonState::Paused, "every tenant is paused");
    add(&table, "b", overdue);
    table.set_condition(&"b".into(), Condition::Failed("damaged".into()));
    let during = status(&table, 0);
    assert_eq!(during.state, DaemonState::Running);
    assert_eq!(problems(&during), ["1 tenant is not served", "1 tenant is paused"]);
    assert_eq!(problems(&status(&table, 5_000))[1], "Publishing is behind: the oldest event has been due for 1m 35s");
}

#[test]
fn errors_and_parked_aggregates_outlast_the_open_file() {
    let table = TenantTable::default();
    add(&table, "a", |stats| stats.counts.outbox.pending = 1);
    open_and_close(&table, "a", |live| {
        live.update(|live| {
            live.last_error = Some("disk I/O error".into());
            live.parked = vec![vec![ParkedAggregate { aggregate: "order/1".into(), since: 0, reason: "503".into() }]];
            live.parked_aggregates = vec![4];
        });
    });
    let all = status(&table, 0);
    assert_eq!((all.last_error.as_str(), all.outbox.parked_aggregates), ("tenant a: disk I/O error", 4));
    let one = table.view_of_tenant("a", &pattern(), daemon(), 0, Status::new).unwrap();
    assert_eq!((one.last_error.as_str(), one.outbox.parked_aggregates), ("disk I/O error", 4));
    assert_eq!(one.database.path, "/srv/tenants/a.db");
    assert_eq!(one.tenant.map(|a| (a.state, a.problem)), Some((TenantState::Idle, Some(TenantProblem::Rejected))));
    open_and_close(&table, "a", |_| ());
    assert_eq!(status(&table, 0).outbox.parked_aggregates, 0);
    assert_eq!(table.view_of_tenant("b", &pattern(), daemon(), 0, Status::new), None);
}

#[test]
fn webhook_is_unavailable_only_if_that_concerns_all_tenants_and_events_are_owed() {
    let table = TenantTable::default();
    let set_pending = |pending| {
        let mut webhook = WebhookCounts { name: "crm".into(), is_configured: true, ..WebhookCounts::default() };
        webhook.backlog.pending = pending;
        add(&table, "a", |stats| stats.counts.webhooks = vec![webhook]);
    };
    let error = Some((20, "HTTP 503".to_owned()));
    let outage = LiveWebhookStatus { outage: error.clone(), last_response: error, ..Default::default() };
    set_pending(1);
    open_and_close(&table, "a", |live| drop(live.update(|live| live.webhooks.insert("crm".into(), outage.clone()))));
    let webhook = status(&table, 0).webhooks.remove(0);
    assert_eq!((webhook.state, webhook.last_response.as_str()), (WebhookState::Active, "HTTP 503"));
    for (pending, has_outage) in [(1, true), (0, false)] {
        set_pending(pending);
        let mut live = daemon().database;
        live.webhooks.insert("crm".into(), outage.clone());
        table.add_live_totals(&mut live, 0);
        assert_eq!(live.webhooks["crm"].outage.is_some(), has_outage);
    }
}

#[test]
fn new_tenant_is_compared_with_the_others_once_it_has_had_time_to_be_set_up() {
    let table = TenantTable::default();
    let set = |name: &str, captured: bool, initialized_at| {
        let mut tables = TableSets::default();
        (if captured { &mut tables.captured } else { &mut tables.uncaptured }).push("orders".into());
        let coverage =
            CaptureCoverage { tables, initialized_at: Some(initialized_at), captured_at: captured.then_some(5) };
        add(&table, name, |stats| stats.coverage = Some(Box::new(coverage)));
    };
    set("old", true, 1);
    set("new", false, 9);
    table.set_condition(&"empty".into(), Condition::Uninitialized);
    assert_eq!(problems(&status(&table, 0)), [""; 0]);
    ["old", "new", "empty"].into_iter().for_each(|name| table.set_established(name));
    let found = status(&table, 0);
    assert_eq!(problems(&found), ["2 tenants lack tables or captures that the others have"]);
    let [empty, new] = &found.troubles[0].items[..] else { panic!("{found:?}") };
    assert!(empty.ends_with("`outboxd db init --tenant empty`") && new.contains("capture add --tenant new orders"));
    set("new", true, 9);
    table.remove("empty");
    assert_eq!(problems(&status(&table, 0)), [""; 0]);
}

#[test]
fn each_pattern_has_its_own_socket_in_the_directory() {
    let dir = tempfile::tempdir().unwrap();
    let paths = ["{tenant}.db", "{tenant}.sqlite", "{tenant}/main.db"].map(|rest| dir.path().join(rest));
    let [a, b, c] = paths.each_ref().map(|path| socket::candidates(None, path).remove(0));
    assert!(a != b && b != c && a != c);
    assert_eq!(c.parent(), Some(dir.path().canonicalize().unwrap().as_path()));
    assert_eq!(socket::owner(&paths[2]), Some(rustix::process::geteuid().as_raw()));
}
