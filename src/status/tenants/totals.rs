//! Combines the statistics and the live state of many files.

use std::collections::BTreeMap;
use std::path::Path;

use super::entry::Reading;
use crate::telemetry::shared_status::LiveWebhookStatus;
use outboxd_admin::reports::statistics::{self, DatabaseStats, FileSizes, Retries, WebhookCounts};
use outboxd_event::Millis;

/// Sums the counts and sizes, and takes the maximum of the ages. A pause counts only if every file has it.
///
/// The path and the disk's figures are left empty. See [`with_disk`].
pub(super) fn sum<'a>(readings: impl Iterator<Item = &'a Reading>, now: Millis) -> DatabaseStats {
    let mut total = DatabaseStats::default();
    let mut webhooks: BTreeMap<&str, WebhookCounts> = BTreeMap::new();
    for (index, reading) in readings.enumerate() {
        let stats = &reading.stats;
        let outbox = reading.outbox(now);
        let sum = &mut total.counts;
        sum.outbox.pending += outbox.pending;
        sum.outbox.pending_bytes += outbox.pending_bytes;
        sum.outbox.failed += outbox.failed;
        sum.outbox.held_aggregates += outbox.held_aggregates;
        sum.outbox.oldest_pending_age_seconds =
            sum.outbox.oldest_pending_age_seconds.max(outbox.oldest_pending_age_seconds);
        add_retries(&mut sum.retries, stats.counts.retries.as_deref());
        sum.leased += stats.counts.leased;
        sum.is_summarizing |= stats.counts.is_summarizing;
        // `None` is the minimum, so one file without a pause decides.
        let paused_until = reading.paused_until(now);
        sum.paused_until = if index == 0 { paused_until } else { sum.paused_until.min(paused_until) };
        total.published += stats.published;
        total.sizes.bytes += stats.sizes.bytes;
        total.sizes.wal_bytes += stats.sizes.wal_bytes;
        for webhook in &stats.counts.webhooks {
            let first = || WebhookCounts {
                name: webhook.name.clone(),
                paused_until: Some(Millis::MAX),
                ..WebhookCounts::default()
            };
            add_webhook(webhooks.entry(&webhook.name).or_insert_with(first), webhook, reading, now);
        }
    }
    total.counts.webhooks = webhooks.into_values().collect();
    total
}

fn add_webhook(sum: &mut WebhookCounts, webhook: &WebhookCounts, reading: &Reading, now: Millis) {
    let backlog = reading.backlog(webhook.backlog, now);
    sum.backlog.pending += backlog.pending;
    sum.backlog.scheduled += backlog.scheduled;
    sum.backlog.failed += backlog.failed;
    sum.backlog.held_aggregates += backlog.held_aggregates;
    sum.backlog.oldest_pending_age_seconds =
        sum.backlog.oldest_pending_age_seconds.max(backlog.oldest_pending_age_seconds);
    add_retries(&mut sum.retries, webhook.retries.as_deref());
    sum.is_configured |= webhook.is_configured;
    sum.paused_until = sum.paused_until.min(webhook.paused_until.filter(|until| *until > now));
    if sum.pause_reason.is_none() {
        sum.pause_reason.clone_from(&webhook.pause_reason);
    }
    if webhook.last_error > sum.last_error {
        sum.last_error.clone_from(&webhook.last_error);
    }
}

fn add_retries(sum: &mut Option<Box<Retries>>, retries: Option<&Retries>) {
    if let Some(retries) = retries {
        sum.get_or_insert_default().add(retries);
    }
}

/// Adds the size and the free space of the file system that holds `directory`.
pub(super) fn with_disk(stats: DatabaseStats, directory: &Path) -> DatabaseStats {
    let FileSizes { disk_free_bytes, disk_bytes, .. } = statistics::sizes(directory);
    DatabaseStats { sizes: FileSizes { disk_free_bytes, disk_bytes, ..stats.sizes }, ..stats }
}

/// Merges what one file's actors know about the webhooks into `all`.
///
/// An outage is left out. All tenants share the endpoint, so their dispatcher judges that.
pub(super) fn merge_webhooks(all: &mut BTreeMap<String, LiveWebhookStatus>, one: &BTreeMap<String, LiveWebhookStatus>) {
    let responded_at = |webhook: &LiveWebhookStatus| webhook.last_response.as_ref().map(|(at, _)| *at);
    for (name, webhook) in one {
        let merged = all.entry(name.clone()).or_default();
        merged.last_error = merged.last_error.take().max(webhook.last_error.clone());
        merged.verdicts.merge(&webhook.verdicts);
        if webhook.last_response.is_none() || responded_at(webhook) < responded_at(merged) {
            continue;
        }
        merged.last_response.clone_from(&webhook.last_response);
    }
}
