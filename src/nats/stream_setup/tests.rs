//! Tests that each wrong stream setting yields exactly one finding.

use std::sync::Arc;

use super::*;
use crate::config::Config;

fn settings() -> PublishSettings {
    let config = Config::default();
    PublishSettings {
        nats: config.nats,
        stream: config.stream,
        ack_wait: config.relay.ack_wait,
        lease: config.relay.lease,
        subject: config.relay.subject,
        has_relay: true,
        covers_subjects: Arc::new(|subjects| subjects.iter().any(|s| s == "events.>" || s == ">")),
    }
}

fn server() -> ServerInfo {
    ServerInfo { version: "2.15.1".into(), max_payload: 1_048_576, ..ServerInfo::default() }
}

fn valid_stream() -> StreamInfo {
    let config = StreamConfig {
        name: "EVENTS".into(),
        subjects: vec!["events.>".into()],
        retention: "limits".into(),
        storage: "file".into(),
        discard: "new".into(),
        max_msgs: -1,
        max_bytes: 1 << 30,
        max_msgs_per_subject: -1,
        max_msg_size: -1,
        num_replicas: 1,
        duplicate_window: 120_000_000_000,
        allow_direct: true,
        allow_atomic: true,
        ..StreamConfig::default()
    };
    let (state, domain, ts, cluster) = Default::default();
    StreamInfo { config, created: "2026-12-01T00:00:00.5Z".into(), state, domain, ts, cluster }
}

fn findings(change: impl FnOnce(&mut StreamInfo)) -> Vec<(Severity, &'static str)> {
    let mut info = valid_stream();
    change(&mut info);
    evaluate(&info, &settings(), &server(), false).findings.iter().map(|f| (f.severity, f.field)).collect()
}

/// The responses come from nats-server 2.15.1, after and before two of three servers were killed.
#[test]
fn leaderless_stream_is_fatal_and_names_the_missing_replicas() {
    let blocking_reason = |cluster: &str| {
        let info = StreamInfo { cluster: serde_json::from_str(cluster).unwrap(), ..valid_stream() };
        evaluate(&info, &settings(), &server(), false).blocking_reason()
    };
    let lost = r#"{"name":"c","raft_group":"S-R3F-D6cvcYJC","replicas":[
        {"name":"s0","current":false,"active":0,"peer":"oOmETQrn"},{"name":"s1","current":false,"active":0,"peer":"k2My6qdB"},
        {"name":"s2","current":true,"active":2930984394,"peer":"noC8kOtg"}]}"#;
    let reason = blocking_reason(lost).unwrap_or_default();
    assert!(reason.contains("leader is missing, 2 of 3 replicas are unreachable (s0, s1)"), "{reason}");
    let healthy = r#"{"name":"c","leader":"s2","replicas":[{"name":"s0","current":false,"active":0,"lag":1}]}"#;
    assert_eq!(
        (blocking_reason(healthy), blocking_reason(r#"{"name":"c","leader":"s0"}"#), blocking_reason("{}")),
        (None, None, None)
    );
}

/// The responses come from nats-server 2.15.1, during and after an edit from one replica to three.
#[test]
fn replicas_count_only_once_the_cluster_has_added_them() {
    let shortage = |num_replicas, cluster: &str| {
        let mut info = StreamInfo { cluster: serde_json::from_str(cluster).unwrap(), ..valid_stream() };
        info.config.num_replicas = num_replicas;
        let mut settings = settings();
        settings.stream.replicas = 3;
        let shortage = evaluate(&info, &settings, &server(), false).capabilities.replica_shortage;
        shortage.map(|shortage| (shortage.actual, shortage.is_growing))
    };
    assert_eq!(shortage(1, r#"{"name":"c","leader":"s1"}"#), Some((1, false)));
    let growing = r#"{"name":"c","leader":"s1","desired":{"name":"c","origin":{"replicas":1}},
        "replicas":[{"name":"s0","current":false,"pending":true},{"name":"s2","current":false,"pending":true}]}"#;
    assert_eq!(shortage(3, growing), Some((1, true)));
    assert_eq!(shortage(5, &growing.replace(r#""replicas":1"#, r#""replicas":3"#)), None);
    let one_is_down = r#"{"name":"c","leader":"s1","replicas":[{"name":"s0","current":true},{"name":"s2"}]}"#;
    assert_eq!(shortage(3, one_is_down), None);
}

#[test]
fn valid_stream_has_no_findings() {
    let view = evaluate(&valid_stream(), &settings(), &server(), false);
    assert_eq!(view.findings, []);
    assert_eq!(view.blocking_reason(), None);
    assert!(view.capabilities.atomic_batches);
    assert_eq!(view.capabilities.max_batch, 1_000);
    assert_eq!(view.capabilities.max_message_bytes, 1_048_576);
    assert_eq!(view.capabilities.duplicate_window, Duration::from_secs(120));
    assert_eq!(view.capabilities.created, "2026-12-01T00:00:00.5Z");
}

#[test]
fn settings_that_invalidate_acks_are_fatal() {
    use Severity::Fatal;
    assert_eq!(findings(|i| i.config.no_ack = true), [(Fatal, "no_ack")]);
    assert_eq!(findings(|i| i.config.sealed = true), [(Fatal, "sealed")]);
    assert_eq!(findings(|i| i.config.subjects = vec!["orders.>".into()]), [(Fatal, "subjects")]);
    assert_eq!(findings(|i| i.config.mirror = Some(serde::de::IgnoredAny)), [(Fatal, "mirror")]);
    assert_eq!(findings(|i| i.config.allow_msg_counter = true), [(Fatal, "allow_msg_counter")]);
}

#[test]
fn unlimited_stream_is_a_warning_only_if_the_configuration_has_a_limit() {
    let mut info = valid_stream();
    info.config.max_bytes = -1;
    let mut settings = settings();
    assert!(evaluate(&info, &settings, &server(), false).findings.is_empty());
    settings.stream.max_age = std::time::Duration::from_secs(3600);
    let findings = evaluate(&info, &settings, &server(), false).findings;
    assert_eq!(Vec::from_iter(findings.iter().map(|f| (f.severity, f.field))), [(Severity::Warning, "max_age")]);
}

#[test]
fn settings_that_weaken_guarantees_are_warnings() {
    use Severity::Warning;
    assert_eq!(findings(|i| i.config.retention = "interest".into()), [(Warning, "retention")]);
    assert_eq!(findings(|i| i.config.storage = "memory".into()), [(Warning, "storage")]);
    assert_eq!(findings(|i| i.config.persist_mode = "async".into()), [(Warning, "persist_mode")]);
    assert_eq!(findings(|i| i.config.persist_mode = "default".into()), []);
    assert_eq!(findings(|i| i.config.discard = "old".into()), [(Warning, "discard")]);
    assert_eq!(findings(|i| i.config.max_msgs_per_subject = 1), [(Warning, "max_msgs_per_subject")]);
    assert_eq!(
        findings(|i| i.config.subject_transform = Some(serde::de::IgnoredAny)),
        [(Warning, "subject_transform")]
    );
    // The window must exceed the 30 s lease plus twice the 5 s `ack_wait`.
    assert_eq!(findings(|i| i.config.duplicate_window = 40_000_000_000), [(Warning, "duplicate_window")]);
    assert_eq!(findings(|i| i.config.duplicate_window = 40_000_000_001), []);
}

#[test]
fn finding_names_field_values_and_fix() {
    let mut info = valid_stream();
    info.config.no_ack = true;
    let view = evaluate(&info, &settings(), &server(), false);
    assert_eq!(
        view.blocking_reason().unwrap_or_default(),
        "stream EVENTS: no_ack is true, should be false: nats stream edit EVENTS --ack: without acks, publishing \
         cannot be confirmed"
    );
}

#[test]
fn full_stream_blocks_publishing_only_with_discard_new() {
    let full = |discard: &str, messages, bytes, max_msgs, max_bytes| {
        let mut info = valid_stream();
        info.config.discard = discard.into();
        info.config.max_msgs = max_msgs;
        info.config.max_bytes = max_bytes;
        info.state.messages = messages;
        info.state.bytes = bytes;
        evaluate(&info, &settings(), &server(), false).full.is_some()
    };
    assert!(full("new", 2, 10, 2, -1));
    assert!(full("new", 1, 100, -1, 100));
    assert!(!full("new", 1, 99, 2, 100));
    assert!(!full("old", 2, 100, 2, 100));
    assert!(!full("new", 1_000_000, 1 << 40, -1, 0));
}

#[test]
fn atomic_batches_need_stream_and_server_support() {
    let atomic = |allow, version: &str| {
        let mut info = valid_stream();
        info.config.allow_atomic = allow;
        info.config.metadata.insert("_nats.ver".into(), version.into());
        let topology = evaluate(&info, &settings(), &server(), false).capabilities;
        assert_eq!(topology.max_batch > 1, topology.atomic_batches);
        assert_eq!(topology.server_version, version);
        topology.atomic_batches
    };
    assert!(atomic(true, "2.12.1"));
    assert!(atomic(true, "2.15.0-beta.1"));
    assert!(!atomic(true, "2.12.0"), "rejects Nats-Msg-Id in a batch");
    assert!(!atomic(true, "2.9.10"));
    assert!(!atomic(true, "nonsense"));
    assert!(!atomic(false, "2.15.1"));
}

#[test]
fn smaller_size_limit_applies() {
    let max = |size| {
        let mut info = valid_stream();
        info.config.max_msg_size = size;
        evaluate(&info, &settings(), &server(), false).capabilities.max_message_bytes
    };
    assert_eq!(max(1_000), 1_000);
    assert_eq!(max(-1), 1_048_576);
    assert_eq!(max(0), 1_048_576);
    assert_eq!(max(2_000_000), 1_048_576);
}

#[test]
fn duplicate_window_is_clamped_to_max_age() {
    let mut s = settings();
    s.stream.max_age = Duration::from_secs(60);
    let config: serde_json::Value = serde_json::from_slice(&create_request(&s, true)).unwrap();
    assert_eq!(config["duplicate_window"], 60_000_000_000u64);
    assert_eq!(config["allow_atomic"], true);
    assert_eq!(config["max_bytes"], -1);
    let config: serde_json::Value = serde_json::from_slice(&create_request(&s, false)).unwrap();
    assert_eq!(config.get("allow_atomic"), None);
}
