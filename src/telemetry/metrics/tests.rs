//! Tests of the OpenMetrics output.

use super::*;
use crate::telemetry::shared_status::LastReload;
use outboxd_admin::reports::statistics::{OutboxCounts, WebhookCounts};

const NOW: Millis = 1_800_000_000_000;

fn rendered(metrics: &Metrics, shared_status: &SharedStatus) -> String {
    metrics.render(shared_status, None, NOW)
}

fn assert_line(text: &str, line: &str) {
    assert!(text.lines().any(|l| l == line), "no line {line:?} in\n{text}");
}

#[test]
fn counters_are_exported_and_start_at_zero() {
    let metrics = Metrics::new();
    let shared_status = SharedStatus::default();
    for line in ["outboxd_published_total 0", "outboxd_failed_total{reason=\"collision\"} 0"] {
        assert_line(&rendered(&metrics, &shared_status), line);
    }
    metrics.published(3);
    metrics.failed(FailReason::collision);
    metrics.inbox_dead("identity_mismatch");
    let text = rendered(&metrics, &shared_status);
    assert_line(&text, "outboxd_published_total 3");
    assert_line(&text, "outboxd_failed_total{reason=\"collision\"} 1");
    assert_line(&text, "outboxd_inbox_dead_total{reason=\"identity_mismatch\"} 1");
    assert!(text.ends_with("# EOF\n"));
}

#[test]
fn an_unanswered_publish_is_counted_but_has_no_duration() {
    let metrics = Metrics::new();
    metrics.attempted(&PublishResult::Unknown { detail: String::new() }, 2, Duration::from_secs(5));
    metrics.attempted(
        &PublishResult::Stored { stream_seq: 1, duplicate: DuplicateStatus::New },
        4,
        Duration::from_millis(4),
    );
    let text = rendered(&metrics, &SharedStatus::default());
    assert_line(&text, "outboxd_publish_attempts_total{result=\"unknown\"} 2");
    assert_line(&text, "outboxd_publish_attempts_total{result=\"stored\"} 4");
    assert_line(&text, "outboxd_publish_duration_seconds_count 1");
    assert_line(&text, "outboxd_publish_duration_seconds_bucket{le=\"0.005\"} 1");
    assert_line(&text, "outboxd_publish_duration_seconds_bucket{le=\"0.003\"} 0");
}

#[test]
fn quantiles_cover_deliveries_between_two_snapshots() {
    let metrics = Metrics::new();
    let begin = metrics.latency_counts();
    assert_eq!(begin.quantile_since(&begin, 0.5), None);
    (0..50).for_each(|_| metrics.delivered(1_000, 1_003));
    (0..50).for_each(|_| metrics.delivered(1_000, 1_200));
    let then = metrics.latency_counts();
    let ms = |quantile| (then.quantile_since(&begin, quantile).unwrap() * 1_000.0).round();
    assert_eq!((ms(0.5), ms(0.95), ms(1.0)), (3.0, 190.0, 200.0));
    metrics.delivered(0, 200_000_000);
    assert_eq!(metrics.latency_counts().quantile_since(&then, 0.5), Some(86_400.0));
}

#[test]
fn no_quantile_is_above_the_slowest_event_of_its_interval() {
    let metrics = Metrics::new();
    metrics.delivered(0, 59_000);
    let before = metrics.latency_counts();
    (0..20).for_each(|_| metrics.delivered(0, 11_000));
    let after = metrics.latency_counts();
    assert_eq!([0.5, 1.0].map(|quantile| after.quantile_since(&before, quantile)), [Some(10.5), Some(11.0)]);
}

#[test]
fn unreadable_statistics_are_nan_rather_than_stale() {
    let metrics = Metrics::new();
    let shared_status = SharedStatus::default();
    let mut stats = DatabaseStats::default();
    stats.counts.outbox = OutboxCounts { oldest_pending_age_seconds: 1.5, pending: 7, ..Default::default() };
    let text = metrics.render(&shared_status, Some(&stats), NOW);
    assert_line(&text, "outboxd_oldest_pending_age_seconds 1.5");
    assert_line(&text, "outboxd_events{state=\"pending\"} 7.0");
    assert_line(&rendered(&metrics, &shared_status), "outboxd_oldest_pending_age_seconds NaN");
}

#[test]
fn mirrored_counters_follow_the_shared_status() {
    let metrics = Metrics::new();
    let shared_status = SharedStatus::default();
    shared_status.process.update(|status| status.nats.reconnects = 4);
    rendered(&metrics, &shared_status);
    shared_status.process.update(|status| status.nats.reconnects = 5);
    assert_line(&rendered(&metrics, &shared_status), "outboxd_nats_reconnects_total 5");
}

#[test]
fn config_info_shows_only_the_current_generation() {
    let metrics = Metrics::new();
    let shared_status = SharedStatus::default();
    shared_status.process.update(|status| (status.config.generation, status.config.digest) = (1, "aa".into()));
    rendered(&metrics, &shared_status);
    shared_status.process.update(|status| {
        status.config.generation = 2;
        status.config.digest = "bb".into();
        status.config.last_reload = LastReload::Rejected;
    });
    let text = rendered(&metrics, &shared_status);
    assert_line(&text, "outboxd_config_info{digest=\"bb\",generation=\"2\"} 1");
    assert!(!text.contains("digest=\"aa\""), "{text}");
    assert_line(&text, "outboxd_config_last_reload_successful 0");
    assert_line(&text, &format!("outboxd_build_info{{version=\"{}\"}} 1", env!("CARGO_PKG_VERSION")));
}

#[test]
fn each_loop_exports_its_last_progress() {
    let metrics = Metrics::new();
    let shared_status = SharedStatus::default();
    let heartbeat = shared_status.database.loops().register("writer", Duration::from_secs(1));
    heartbeat.set_idle();
    assert_line(
        &rendered(&metrics, &shared_status),
        "outboxd_loop_last_progress_timestamp_seconds{loop=\"writer\"} 1800000000.0",
    );
    heartbeat.deregister();
    assert!(!rendered(&metrics, &shared_status).contains("loop=\"writer\""));
}

/// Renders an exposition that contains every possible series.
fn full_exposition() -> String {
    let metrics = Metrics::new();
    let shared_status = SharedStatus::default();
    shared_status.process.update(|status| status.config.digest = "..".into());
    let _heartbeats = LOOPS.map(|name| shared_status.database.loops().register(name, Duration::from_secs(1)));
    shared_status.database.update(|status| status.webhooks.insert("billing".into(), Default::default()));
    shared_status.database.update_inbox("billing", |status| status.lag = Some(0));
    metrics.set_problems(&[("stuck", "fail", 0), ("paused", "warn", 0)]);
    let mut stats = DatabaseStats::default();
    stats.counts.webhooks = vec![WebhookCounts { name: "billing".into(), ..WebhookCounts::default() }];
    metrics.render(&shared_status, Some(&stats), NOW)
}

const LOOPS: [&str; 2] = ["writer", "publisher-0"];

/// Returns the metric names in `text`, which are the words that start with `outboxd_`.
fn names(text: &str) -> std::collections::BTreeSet<String> {
    let is_name = |c: char| c.is_ascii_alphanumeric() || c == '_';
    text.split(|c| !is_name(c)).filter(|w| w.starts_with("outboxd_")).map(str::to_string).collect()
}

#[test]
fn alerts_and_grafana_dashboard_use_only_exported_metrics() {
    let exported = names(&full_exposition());
    for (file, text) in [
        ("alerts.yml", include_str!("../../../monitoring/alerts.yml")),
        ("alerts_test.yml", include_str!("../../../monitoring/alerts_test.yml")),
        ("grafana.json", include_str!("../../../monitoring/grafana.json")),
    ] {
        let used = names(text);
        assert!(used.len() > 10, "{file} uses {used:?}");
        let unknown: Vec<_> = used.difference(&exported).collect();
        assert!(unknown.is_empty(), "{file} uses metrics that are not exported: {unknown:?}");
    }
}

/// Builds the rows of the metrics reference table from the exposition.
fn reference_rows() -> String {
    let exposition = full_exposition();
    let mut rows = String::new();
    let mut help = "";
    for line in exposition.lines() {
        if let Some(text) = line.strip_prefix("# HELP ") {
            help = text.split_once(' ').map_or("", |(_, help)| help.trim_end_matches('.'));
        }
        let Some((family, kind)) = line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' ')) else { continue };
        let name = match kind {
            "counter" => format!("{family}_total"),
            "info" => format!("{family}_info"),
            _ => family.to_owned(),
        };
        let unit = ["seconds", "bytes"].into_iter().find(|unit| family.ends_with(unit));
        let unit = unit.map(|unit| format!(", {unit}")).unwrap_or_default();
        let series = if kind == "histogram" { format!("{name}_count") } else { name.clone() };
        rows.push_str(&format!("| `{name}`<br>{kind}{unit} | {} | {help} |\n", labels(&exposition, &series)));
    }
    rows
}

/// Formats the labels of a metric with their possible values.
fn labels(exposition: &str, name: &str) -> String {
    let mut found: Vec<(&str, Vec<&str>)> = Vec::new();
    let series = exposition.lines().filter_map(|line| line.strip_prefix(name)?.strip_prefix('{')?.split_once('}'));
    for pair in series.flat_map(|(set, _)| set.split(',')) {
        let (label, value) = pair.split_once('=').expect("a label has a value");
        let value = value.trim_matches('"');
        match found.iter_mut().find(|(known, _)| *known == label) {
            Some((_, values)) => values.push(value),
            None => found.push((label, vec![value])),
        }
    }
    let shown = found.into_iter().map(|(label, mut values)| {
        values.sort_unstable();
        values.dedup();
        match label {
            "digest" | "durable" | "generation" | "kind" | "version" | "loop" | "webhook" => format!("`{label}`"),
            _ => format!("`{label}`: {}", values.join(", ")),
        }
    });
    shown.collect::<Vec<_>>().join("; ")
}

#[test]
fn metrics_reference_matches_the_exposition() {
    const HEAD: &str = "|---|---|---|\n";
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/metrics.md")).unwrap();
    let (before, table) = page.split_once(HEAD).unwrap();
    let after = table.split_once("\n\n").map_or("", |(_, after)| after);
    let expected = format!("{before}{HEAD}{}\n{after}", reference_rows());
    if page != expected {
        let copy = std::env::temp_dir().join("outboxd-metrics.md");
        std::fs::write(&copy, expected).unwrap();
        panic!(
            "docs/reference/metrics.md differs from the exported metrics; if the code is right, run: cp {} docs/reference/metrics.md",
            copy.display()
        );
    }
}

#[test]
fn labels_cannot_contain_event_data() {
    // The only free-form label values are the digest, the generation, the version, and the names of loops, webhooks
    // and durables.
    let text = full_exposition();
    let labels: std::collections::BTreeSet<&str> = text
        .lines()
        .filter(|l| !l.starts_with('#'))
        .filter_map(|l| l.split_once('{')?.1.split_once('}'))
        .flat_map(|(set, _)| set.split(','))
        .filter_map(|pair| pair.split_once('=').map(|(name, _)| name))
        .collect();
    let known = ["actor", "digest", "generation", "holder", "le", "reason", "result", "state", "table", "version"];
    assert!(
        labels.iter().all(|l| known.contains(l) || ["durable", "kind", "level", "loop", "webhook"].contains(l)),
        "{labels:?}"
    );
}
