//! `outboxd bench inbox`, at a size that shows only that it works.

use serde_json::Value;

use crate::support::{World, s};

#[test]
fn benchmark_compares_the_inbox_and_the_table_handler_with_their_baselines() {
    let world = World::new();
    let arguments = ["bench", "inbox", "--events=1200", "--pending=1200", "--rounds=1", "--json"];
    let output = world.bare_node("bench").cli_with(&arguments, |bench| bench.wait(s(300)));
    let result: Value = serde_json::from_str(&output.expect("run command").ok().expect("bench")).expect("JSON");
    let copy = ["/inbox/copy/ratio_to_upsert", "/inbox/resync/ratio_to_first_copy"];
    let backlog = [
        "/inbox/sharing/assets/ratio_to_alone/connected",
        "/inbox/sharing/slow/ratio_to_alone/steady",
        "/inbox/sharing/slow/steady_write_p90_ms",
        "/inbox/sharing/slow/longest_write_ms",
        "/inbox/waiting/event/cpu_ms/many",
        "/inbox/waiting/retry/cpu_ms/many",
    ];
    for field in ["/inbox/ratio_to_raw", "/inbox/raw_grown/per_second"].into_iter().chain(copy).chain(backlog) {
        assert!(result.pointer(field).and_then(Value::as_f64).is_some(), "{field}: {result:#}");
    }
}
