//! The relay's validated settings, independent of the configuration file format.

use std::sync::Arc;
use std::time::Duration;

use crate::publisher::next_action::RetryPolicy;
use crate::webhook::settings::WebhookSettings;
use outboxd_event::jetstream::subject::{SubjectFields, SubjectTemplate};
use outboxd_event::rate_limiter::{BURST_WINDOW, MaxRate};
use outboxd_event::wire::body::BodyFormat;
use outboxd_event::{Millis, PendingEvent, limits};

/// How the aggregates are divided among publishers.
///
/// The default is one publisher. With two, every page of the outbox is read and written twice, which costs a third more
/// CPU per event (docs/design.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Partitioning {
    /// The number of publishers. Each aggregate belongs to exactly one.
    pub publishers: usize,
    /// The number of batches that each publisher leases at a time.
    pub batches_per_fetch: usize,
}

impl Partitioning {
    /// Uses exactly `publishers` publishers (`relay.publishers`), regardless of the CPU count. A single publisher
    /// leases two batches at a time, so that the default batch size fills [`limits::PUBLISH_WINDOW`].
    pub fn new(publishers: usize) -> Self {
        Self { publishers, batches_per_fetch: if publishers == 1 { 2 } else { 1 } }
    }

    /// Returns how many events and bytes a publisher may send at once, at least one of each.
    pub(super) fn burst(self, rate: MaxRate) -> (usize, usize) {
        self.budget(rate, BURST_WINDOW)
    }

    /// Returns how many events and bytes a publisher may send in `time`, at least one of each. The publishers share
    /// the `rate` equally.
    pub(super) fn budget(self, rate: MaxRate, time: Millis) -> (usize, usize) {
        let limit = |per_second: u64| match per_second {
            0 => usize::MAX,
            _ => {
                let limit = per_second.saturating_mul(time.unsigned_abs()) / (1_000 * self.publishers as u64);
                usize::try_from(limit).unwrap_or(usize::MAX).max(1)
            }
        };
        (limit(rate.events), limit(rate.bytes))
    }
}

/// The settings of the publishers and the leader election.
#[derive(Clone, Debug)]
pub struct RelaySettings {
    /// The identity used in `ce-source` and `Nats-Msg-Id`.
    pub source: String,
    /// The value of `Outboxd-Tenant`, if the database is one of many.
    pub tenant: Option<Arc<str>>,
    /// Whether events are published to a stream (`nats.enabled`). If not, no publisher runs.
    pub has_stream: bool,
    pub webhooks: Vec<Arc<WebhookSettings>>,
    /// The name of the stream (`stream.name`).
    pub stream: String,
    pub template: SubjectTemplate,
    /// Earlier subject templates, newest first. An in-doubt event may have been published with one of them.
    pub previous_templates: Vec<SubjectTemplate>,
    pub format: BodyFormat,
    /// Whether order within an aggregate is preserved (`relay.ordering`).
    pub ordered: bool,
    /// Whether a failed event blocks its successors (`relay.on_failed`).
    pub block_on_failure: bool,
    /// The maximum number of rows per lease.
    pub batch: usize,
    /// The maximum number of bytes per lease.
    pub batch_bytes: usize,
    /// How long to wait for more events before reading new ones (`relay.linger`).
    pub linger: Duration,
    pub max_rate: MaxRate,
    /// Whether events are synced to disk before they are sent (`relay.barrier`).
    pub barrier: bool,
    pub lease: Duration,
    pub ack_wait: Duration,
    pub retry: RetryPolicy,
}

impl RelaySettings {
    pub(crate) fn lease_millis(&self) -> Millis {
        millis(self.lease)
    }

    pub(super) fn linger_millis(&self) -> Millis {
        millis(self.linger)
    }

    /// Adds templates that events were published with, newest first.
    pub(crate) fn add_previous_templates(&mut self, used: impl IntoIterator<Item = SubjectTemplate>) {
        for template in used {
            if template != self.template && !self.previous_templates.contains(&template) {
                self.previous_templates.push(template);
            }
        }
        self.previous_templates.truncate(limits::SUBJECT_TEMPLATES);
    }

    /// Returns every subject that an event may have been published to.
    pub(crate) fn possible_subjects(&self, event: &PendingEvent) -> Vec<String> {
        let fields = SubjectFields::from_event(event, &self.source);
        let templates = std::iter::once(&self.template).chain(&self.previous_templates);
        let recorded =
            event.in_doubt.iter().flat_map(|suspect| suspect.subjects.split(' ')).filter(|subject| !subject.is_empty());
        // Rendering fails for a subject that is too long, but such a subject was never sent.
        templates.filter_map(|template| template.render(&fields).ok()).chain(recorded.map(str::to_owned)).collect()
    }
}

pub(super) fn millis(time: Duration) -> Millis {
    time.as_millis().try_into().unwrap_or(Millis::MAX / 4)
}

#[cfg(test)]
pub(crate) mod tests {
    use bytes::Bytes;

    use super::*;
    use outboxd_event::AggregateKey;
    use outboxd_event::backoff::{Backoff, Jitter};

    /// Returns minimal settings for tests.
    pub(crate) fn test_settings(template: &str) -> RelaySettings {
        let s = Duration::from_secs;
        RelaySettings {
            barrier: true,
            source: "plant-a".into(),
            tenant: None,
            stream: "EVENTS".into(),
            template: SubjectTemplate::parse(template).unwrap(),
            previous_templates: Vec::new(),
            has_stream: true,
            webhooks: Vec::new(),
            format: BodyFormat::Envelope,
            ordered: true,
            block_on_failure: true,
            batch: 1,
            batch_bytes: 1,
            linger: Duration::ZERO,
            max_rate: MaxRate::default(),
            lease: s(30),
            ack_wait: s(1),
            retry: RetryPolicy {
                backoff: Backoff::new(s(1), 2.0, s(1), Jitter::None).unwrap(),
                max_attempts: 1,
                min_failing_for: s(1),
            },
        }
    }

    #[test]
    fn possible_subjects_include_previous_templates() {
        let template = |text: &str| SubjectTemplate::parse(text).unwrap();
        let mut settings = test_settings("events.v3.{aggregate_id}");
        for used in [["events.v2.{event}", "events.v3.{aggregate_id}"], ["events.{aggregate_id}", "events.v2.{event}"]]
        {
            settings.add_previous_templates(used.map(template));
        }
        let event = PendingEvent {
            seq: 1,
            key: AggregateKey::new("asset", "7"),
            event_id: "e".into(),
            aggregate_version: 1,
            event_type: "asset.new".into(),
            schema_version: 1,
            payload: Bytes::new(),
            oversize: None,
            invalid_utf8: None,
            version_floor: None,
            headers_json: None,
            created_at: "".into(),
            created: None,
            due_at: None,
            attempt_count: 0,
            failing_since: None,
            crashes: 0,
            in_doubt: None,
            replay: 0,
            refill: None,
        };
        assert_eq!(settings.possible_subjects(&event), ["events.v3.7", "events.v2.new", "events.7"]);
        settings.add_previous_templates((0..20).map(|n| template(&format!("events.{n}"))));
        assert_eq!(settings.previous_templates.len(), limits::SUBJECT_TEMPLATES);
    }

    #[test]
    fn single_publisher_leases_two_batches() {
        let actual = [1, 2, 5, 64]
            .map(Partitioning::new)
            .map(|partitioning| (partitioning.publishers, partitioning.batches_per_fetch));
        assert_eq!(actual, [(1, 2), (2, 1), (5, 1), (64, 1)]);
    }

    #[test]
    fn publishers_share_the_rate() {
        let partitioning = Partitioning { publishers: 2, batches_per_fetch: 1 };
        assert_eq!(partitioning.budget(MaxRate { events: 50, bytes: 0 }, 1_000), (25, usize::MAX));
        assert_eq!(partitioning.burst(MaxRate { events: 1, bytes: 9 }), (1, 1));
    }
}
