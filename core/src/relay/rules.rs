//! The rules of the relay as values: what the configuration says, checked, and free of its shapes.

use std::time::Duration;

use crate::event::{Millis, PendingEvent};
use crate::limits;
use crate::message::Format;
use crate::relay::decide::RetryRules;
use crate::subject::{Fields, Template};

/// The publishers of a relay. Two of them read every page of the outbox twice and write it twice, which costs a third
/// more CPU an event (docs/adr/0005), so the default is one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Crew {
    /// How many work; an aggregate belongs to one of them.
    pub publishers: usize,
    /// Batches that each leases at a time, so that fewer of them have as much in hand.
    pub batches: usize,
}

impl Crew {
    /// Exactly `publishers` (`relay.publishers`), on any machine. A single publisher leases two batches at a time, so that
    /// the default batch size fills [`limits::WINDOW`].
    pub fn new(publishers: usize) -> Self {
        Self { publishers, batches: if publishers == 1 { 2 } else { 1 } }
    }
}

/// What all publishers together may send in a second (`relay.max_rate`); zero: no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MaxRate {
    pub events: u64,
    /// Of subjects, headers and payloads.
    pub bytes: u64,
}

/// Everything that a publisher needs to know to decide.
#[derive(Clone, Debug)]
pub struct RelayRules {
    /// Identity in `ce-source` and `Nats-Msg-Id`.
    pub source: String,
    /// Name of the stream (`stream.name`).
    pub stream: String,
    pub template: Template,
    /// Templates of before, the latest first: an event whose fate nobody has seen may have gone out under one of them.
    pub formerly: Vec<Template>,
    pub format: Format,
    /// Order per aggregate is kept (`relay.ordering`).
    pub ordered: bool,
    /// A failed event holds its successors (`relay.on_failed`).
    pub hold: bool,
    /// Most rows of one lease.
    pub batch: usize,
    /// Most bytes of one lease.
    pub batch_bytes: usize,
    /// How long new events wait for company before they are read (`relay.linger`).
    pub linger: Duration,
    pub max_rate: MaxRate,
    /// An event is on disk here before it is sent (`relay.barrier`).
    pub barrier: bool,
    pub lease: Duration,
    pub ack_wait: Duration,
    pub retry: RetryRules,
}

impl RelayRules {
    pub(super) fn lease_millis(&self) -> Millis {
        millis(self.lease)
    }

    pub(super) fn linger_millis(&self) -> Millis {
        millis(self.linger)
    }

    /// Other templates that events went out under, the latest first.
    pub fn remember(&mut self, used: impl IntoIterator<Item = Template>) {
        for template in used {
            if template != self.template && !self.formerly.contains(&template) {
                self.formerly.push(template);
            }
        }
        self.formerly.truncate(limits::SUBJECTS);
    }

    /// Every subject under which an event may stand in the stream.
    pub fn subjects(&self, event: &PendingEvent) -> Vec<String> {
        let fields = Fields::of(event, &self.source);
        let templates = std::iter::once(&self.template).chain(&self.formerly);
        let met = event.suspect.iter().flat_map(|suspect| suspect.subjects.split(' ')).filter(|one| !one.is_empty());
        // a subject that is too long was never sent
        templates.filter_map(|template| template.render(&fields).ok()).chain(met.map(str::to_owned)).collect()
    }
}

pub(super) fn millis(time: Duration) -> Millis {
    time.as_millis().try_into().unwrap_or(Millis::MAX / 4)
}

#[cfg(test)]
pub(crate) mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::backoff::{Backoff, Jitter};
    use crate::event::AggregateKey;

    /// Rules for a test that needs some.
    pub(crate) fn rules(template: &str) -> RelayRules {
        let s = Duration::from_secs;
        RelayRules {
            barrier: true,
            source: "plant-a".into(),
            stream: "EVENTS".into(),
            template: Template::parse(template).unwrap(),
            formerly: Vec::new(),
            format: Format::Envelope,
            ordered: true,
            hold: true,
            batch: 1,
            batch_bytes: 1,
            linger: Duration::ZERO,
            max_rate: MaxRate::default(),
            lease: s(30),
            ack_wait: s(1),
            retry: RetryRules {
                backoff: Backoff::new(s(1), 2.0, s(1), Jitter::None).unwrap(),
                max_attempts: 1,
                min_failing_for: s(1),
            },
        }
    }

    #[test]
    fn an_event_is_looked_for_under_every_subject_that_it_may_have_gone_out_under() {
        let template = |text: &str| Template::parse(text).unwrap();
        let mut rules = rules("events.v3.{aggregate_id}");
        for used in [["events.v2.{event}", "events.v3.{aggregate_id}"], ["events.{aggregate_id}", "events.v2.{event}"]]
        {
            rules.remember(used.map(template));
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
            headers_json: None,
            created_at: "".into(),
            created: None,
            due_at: None,
            attempt_count: 0,
            failing_since: None,
            crashes: 0,
            suspect: None,
            replay: 0,
        };
        assert_eq!(rules.subjects(&event), ["events.v3.7", "events.v2.new", "events.7"]);
        rules.remember((0..20).map(|n| template(&format!("events.{n}"))));
        assert_eq!(rules.formerly.len(), limits::SUBJECTS);
    }

    #[test]
    fn the_number_of_publishers_is_the_configured_one_and_a_single_one_leases_two_batches() {
        let crews = [1, 2, 5, 64].map(Crew::new).map(|crew| (crew.publishers, crew.batches));
        assert_eq!(crews, [(1, 2), (2, 1), (5, 1), (64, 1)]);
    }
}
