//! `outboxd bench webhook`, at a size that shows only that it works.

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::Process;
use serde_json::Value;

use super::*;
use crate::support::executable;

#[test]
fn benchmark_reports_every_measurement_without_a_nats_server() {
    let site = Site::new();
    let output = site.path().join("output");
    let mut command = isolated_command(executable());
    command.args(["bench", "webhook", "--events=1200", "--pending=1200", "--rounds=1", "--duration=1s", "--json"]);
    command.env("TMPDIR", site.path()).env("OUTBOXD_NATS_SERVER", site.path().join("missing"));
    command.stdout(std::fs::File::create(&output).expect("create file"));
    let status = Process::spawn(&mut command, "outboxd bench").expect("spawn").wait(2 * TIMEOUT).expect("exits");
    assert!(status.success(), "{status}");

    let result: Value = serde_json::from_slice(&std::fs::read(output).expect("read output")).expect("JSON");
    for (section, field) in [
        ("slow_receiver", "ratio_to_bare"),
        ("instant_receiver", "ratio_to_bare"),
        ("slow_receiver_batches", "ratio_to_single"),
        ("instant_receiver_batches", "ratio_to_single"),
        ("memory_batches", "peak_resident_mib"),
        ("latency", "max_ms"),
        ("memory", "peak_resident_mib"),
    ] {
        assert!(result["webhook"][section][field].as_f64().is_some_and(|value| value > 0.0), "{result:#}");
    }
}
