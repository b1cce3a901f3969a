//! `outboxd bench operations`, at a size that shows only that it works.

use serde_json::Value;

use crate::support::{World, s};

/// The benchmark itself fails if an operation has not done its work.
#[test]
fn benchmark_reports_every_operation_at_two_sizes() {
    let world = World::new();
    let arguments = ["bench", "operations", "--events=200", "--aggregates=3", "--payload=1000", "--json"];
    let output = world.bare_node("bench").cli_with(&arguments, |bench| bench.wait(s(600)));
    let result: Value = serde_json::from_str(&output.expect("run command").ok().expect("bench")).expect("JSON");
    let operations = &result["operations"];
    assert_eq!(operations["events"], serde_json::json!({ "small": 20, "large": 200 }));
    let cases = operations["cases"].as_object().expect("the cases");
    assert_eq!(cases.len(), 23);
    for (name, case) in cases {
        for field in ["cpu_growth", "ratio_to_drain"] {
            assert!(case[field].as_f64().is_some_and(|ratio| ratio > 0.0), "{field} of {name}: {case:#}");
        }
    }
    assert_eq!(cases["drain"]["ratio_to_drain"], 1.0);
    for field in ["command_cpu_ms", "daemon_cpu_ms", "command_peak_mib", "daemon_peak_mib"] {
        let value = &cases["replay_all"]["large"][field];
        assert!(value.as_f64().is_some_and(|value| value > 0.0), "{field}: {value}");
    }
}
