//! `outboxd bench capture`, at a size that shows only that it works.

use std::time::Duration;

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::Process;
use outboxd_lab::workdir::Workdir;
use serde_json::Value;

use crate::support::executable;

#[test]
fn benchmark_reports_every_measurement_beside_its_baseline() {
    let dir = Workdir::new("bench").expect("a temporary directory");
    let output = dir.path().join("output");
    let mut command = isolated_command(executable());
    command.args(["bench", "capture", "--events=100", "--pending=1200", "--rounds=1", "--duration=100ms", "--json"]);
    command.env("TMPDIR", dir.path()).stdout(std::fs::File::create(&output).expect("create file"));
    let mut bench = Process::spawn(&mut command, "outboxd bench").expect("spawn");
    let status = bench.wait(Duration::from_secs(300)).expect("exits");
    assert!(status.success(), "{status}");

    let result: Value = serde_json::from_slice(&std::fs::read(output).expect("read output")).expect("JSON");
    for field in [
        "/statements/primary_key/cached/ratio_to_handwritten",
        "/statements/primary_key/prepared/inline_ratio_to_handwritten",
        "/statements/second_unique_index/connect/ratio_to_handwritten",
        "/lock_errors/transactions",
        "/latency/external/p99_ms",
        "/latency/external_rollback/p99_ms",
        "/backlog/ratio_to_drain",
        "/comparison/full/ratio_to_select/deleted",
        "/comparison/tenth_with_text_key/peak_resident_mib",
        "/verification/wal/seconds",
        "/verification/rollback/longest_commit_ms/during",
        "/read_only/full/append_delay_seconds/longest",
        "/read_only/rollback_journal/ratio_to_select",
        "/read_only/query/ratio_to_hundredth",
        "/custom_events/cached/table_ratio_to_bare",
        "/custom_events/prepared/view_ratio_to_bare",
        "/query/full/first_pass/stored_bytes_per_document",
        "/query/full/latency/line/p99_ms",
        "/query/full/wide_change/documents",
        "/query/text_keys/ulid_ratio_to_random",
        "/outbox_insert/ratio_to_classic",
    ] {
        let value = result["capture"].pointer(field).and_then(Value::as_f64);
        assert!(value.is_some_and(|value| value > 0.0), "{field}: {result:#}");
    }
}
