//! What the owner of an inbox does to it. Each action ends with a correct handler, and with all daemons running.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::faults::{self, Fault};
use super::{HANDLER, Pipeline, Role, Site, TIMEOUT, random_sleep};
use crate::support::{await_i64, eventually, execute, query_i64, run, try_run};

pub(super) const ALL: &[(&str, Fault)] = &[
    ("handler-bug", handler_bug),
    ("mistype-handler", mistype_handler),
    ("change-schema", change_schema),
    ("widen-filter", widen_filter),
    ("rename-durable", rename_durable),
];

/// Fails for half of the events.
pub(super) const BUGGY_HANDLER: &str =
    "INSERT INTO effects (event_id) VALUES (iif(:aggregate_version % 2, :event_id, NULL))";

pub(super) fn choose_inbox(pipeline: &mut Pipeline) -> usize {
    let inboxes = Vec::from_iter((0..pipeline.sites.len()).filter(|index| pipeline.sites[*index].role == Role::Inbox));
    let index = *inboxes.choose(&mut pipeline.rng).expect("an inbox");
    pipeline.log(&format!("  at {}", pipeline.sites[index].name));
    index
}

impl Site {
    pub(super) fn set_handler(&mut self, event_type: &str, sql: &str) {
        self.node.set("inbox.handler", Vec::<toml::Value>::new()).add_handler(event_type, "sql", sql);
        self.node.write_config().expect("write config");
    }

    pub(super) fn reload_with_handler(&mut self, event_type: &str, sql: &str) {
        self.node.wait_until_ready().expect("the daemon is ready");
        self.set_handler(event_type, sql);
        run(&self.node, "reload");
    }

    pub(super) fn fix_handler_and_retry(&mut self) {
        self.reload_with_handler("*", HANDLER);
        // An event that was failing during the reload may become a dead letter just after a retry.
        eventually("the dead letters to be retried", TIMEOUT, || {
            let output = try_run(&self.node, "inbox retry --all");
            let waiting = query_i64(&self.node, "SELECT count(*) FROM outboxd_inbox_waiting");
            if waiting == 0 { Ok(()) } else { Err(output.stdout) }
        });
    }

    fn restart(&mut self) {
        self.node.kill().expect("kill daemon");
        self.node.start().expect("start daemon");
    }
}

/// A handler fails until its events are dead letters. The owner fixes it, and retries them.
fn handler_bug(pipeline: &mut Pipeline) {
    let index = choose_inbox(pipeline);
    pipeline.sites[index].reload_with_handler("*", BUGGY_HANDLER);
    // Each sender has ten aggregates, so this reaches an even version.
    for _ in 0..20 {
        pipeline.commit(2);
    }
    await_i64(&pipeline.sites[index].node, "SELECT count(*) FROM inbox_events WHERE state = 'dead'", 1.., TIMEOUT);
    match pipeline.rng.random_range(0..3) {
        0 => faults::kill_daemon(pipeline),
        1 => faults::kill_server(pipeline),
        _ => _ = pipeline.commit(20),
    }
    pipeline.sites[index].fix_handler_and_retry();
}

/// Events wait for their table, and then lose their handler for a while.
fn mistype_handler(pipeline: &mut Pipeline) {
    const RECEIVED: &str = r#"SELECT count(*) FROM (SELECT event_id FROM effects_away
        UNION SELECT headers_json ->> '$."ce-id"' FROM outboxd_inbox_waiting)"#;
    const WITHOUT_HANDLER: &str = "SELECT count(*) FROM outboxd_inbox_waiting WHERE reason LIKE 'no handler%'";
    let index = choose_inbox(pipeline);
    execute(&pipeline.sites[index].node, "ALTER TABLE effects RENAME TO effects_away");
    pipeline.commit(60);
    let committed = pipeline.world.expected.entries().len() as i64;
    let site = &mut pipeline.sites[index];
    // An event that arrived without a handler would rightly be skipped.
    await_i64(&site.node, RECEIVED, committed.., TIMEOUT);
    site.reload_with_handler("assets.*", "SELECT 1");
    await_i64(&site.node, WITHOUT_HANDLER, 1.., TIMEOUT);
    execute(&site.node, "ALTER TABLE effects_away RENAME TO effects");
    site.reload_with_handler("*", HANDLER);
}

/// A migration rebuilds the handler's table a few times while events arrive.
fn change_schema(pipeline: &mut Pipeline) {
    const REBUILD: &str = "BEGIN IMMEDIATE;
        CREATE TABLE effects_new (n INTEGER PRIMARY KEY, event_id TEXT NOT NULL);
        INSERT INTO effects_new SELECT * FROM effects;
        DROP TABLE effects;
        ALTER TABLE effects_new RENAME TO effects;
        COMMIT";
    let index = choose_inbox(pipeline);
    for _ in 0..pipeline.rng.random_range(1..=4) {
        pipeline.commit(60);
        random_sleep(&mut pipeline.rng, 100);
        execute(&pipeline.sites[index].node, REBUILD);
    }
}

/// Adds a subject to the filter, or takes the whole stream, while events arrive.
fn widen_filter(pipeline: &mut Pipeline) {
    let index = choose_inbox(pipeline);
    pipeline.commit(60);
    let site = &mut pipeline.sites[index];
    let mut filters = site.filters.clone();
    filters.push(format!("other{}.>", filters.len()));
    if pipeline.rng.random_ratio(1, 3) {
        filters[0] = "events.>".into();
    }
    site.set_filters(filters);
    site.restart();
}

/// Gives the inbox a new durable while events arrive.
fn rename_durable(pipeline: &mut Pipeline) {
    let index = choose_inbox(pipeline);
    pipeline.commit(60);
    let site = &mut pipeline.sites[index];
    site.node.set("inbox.name", site.name);
    site.durable.push('2');
    site.node.set("inbox.durable", site.durable.as_str());
    site.restart();
}
