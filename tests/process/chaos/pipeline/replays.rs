//! The replays of an inbox's owner. Each action ends with complete effects, and with all daemons running.

use rand::RngExt;
use serde_json::Value;

use super::faults::{self, Fault};
use super::owners::{BUGGY_HANDLER, choose_inbox};
use super::{HANDLER, Pipeline, TIMEOUT};
use crate::support::{await_i64, eventually, execute, query_i64, run, try_run};

pub(super) const ALL: &[(&str, Fault)] = &[("rebuild", rebuild), ("replay-skipped", replay_skipped)];

/// Repeats a dry run until the inbox has read every committed event in the current stream, and none is waiting.
fn await_complete_history(pipeline: &Pipeline, index: usize) {
    let committed = pipeline.world.expected.entries().len() as u64;
    eventually("a dry run with every event", TIMEOUT, || {
        let output = try_run(&pipeline.sites[index].node, "inbox replay --all --again --dry-run --json");
        let report: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
        let found = report["events"].as_u64().zip(report["skipped"]["no_handler"].as_u64());
        let has_all = found.is_some_and(|(run, skipped)| run + skipped == committed);
        if has_all && query_i64(&pipeline.sites[index].node, "SELECT count(*) FROM outboxd_inbox_waiting") == 0 {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    });
}

/// Stops the inbox, and stores a replay that its next start runs with this handler.
fn prepare(pipeline: &mut Pipeline, index: usize, handler: &str, is_rebuild: bool) {
    await_complete_history(pipeline, index);
    let site = &mut pipeline.sites[index];
    site.node.kill().expect("kill daemon");
    site.set_handler("*", handler);
    if is_rebuild {
        execute(&site.node, "DELETE FROM effects");
    }
    run(&site.node, if is_rebuild { "inbox replay --all --again" } else { "inbox replay --all" });
}

/// Starts the inbox among new events, and kills a daemon or the server.
fn start_among_faults(pipeline: &mut Pipeline, index: usize) {
    pipeline.commit(20);
    pipeline.sites[index].node.spawn().expect("start daemon");
    if pipeline.rng.random_bool(0.5) { faults::kill_daemon(pipeline) } else { faults::kill_server(pipeline) }
}

/// Returns whether the replay is complete, as opposed to interrupted.
fn await_end(pipeline: &Pipeline, index: usize) -> bool {
    let node = &pipeline.sites[index].node;
    await_i64(node, "SELECT count(*) FROM outboxd_meta WHERE key GLOB 'inbox_replay:*'", 0..=0, TIMEOUT);
    query_i64(node, "SELECT count(*) FROM outboxd_meta WHERE key GLOB 'inbox_interrupted_replay:*'") == 0
}

/// Empties the table and rebuilds it. The handler may fail meanwhile, or the stream may be lost.
fn rebuild(pipeline: &mut Pipeline) {
    let index = choose_inbox(pipeline);
    if pipeline.rng.random_ratio(1, 3) {
        pipeline.log("  the stream is lost during the first attempt");
        pipeline.await_applied(&pipeline.event_after_loss);
        prepare(pipeline, index, HANDLER, true);
        faults::wipe_store_at_once(pipeline);
        assert!(!await_end(pipeline, index), "a replay has continued in another stream");
    }
    let is_failing = pipeline.rng.random_ratio(1, 3);
    prepare(pipeline, index, if is_failing { BUGGY_HANDLER } else { HANDLER }, true);
    start_among_faults(pipeline, index);
    assert!(await_end(pipeline, index), "the replay was interrupted");
    if is_failing {
        pipeline.sites[index].fix_handler_and_retry();
    }
}

/// Events arrive while the handler's type is mistyped, and a replay applies them.
fn replay_skipped(pipeline: &mut Pipeline) {
    let index = choose_inbox(pipeline);
    await_complete_history(pipeline, index);
    pipeline.sites[index].reload_with_handler("assets.*", HANDLER);
    pipeline.commit(60);
    prepare(pipeline, index, HANDLER, false);
    start_among_faults(pipeline, index);
    assert!(await_end(pipeline, index), "the replay was interrupted");
}
