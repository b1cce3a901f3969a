//! The plan for one seed: the settings, the application's transactions and the faults to inject.
//!
//! The whole plan is generated before the run starts, so that shrinking can remove steps without changing the others.

use std::sync::Arc;
use std::time::Duration;

use outboxd_event::rate_limiter::RequestRate;
use outboxd_event::{Millis, Seq, limits};
use outboxd_relay::webhook::batch::BatchFormat;
use outboxd_relay::webhook::route::Method;
use outboxd_relay::webhook::settings::{MethodStatuses, WebhookSettings};

use super::super::rng::Rng;
use super::faults::Fault;
use super::receiver::{DELIVERED_STATUS, Misbehavior, REJECTED_STATUS, TIMEOUT};
use super::refusals::Refusals;

/// The names of the webhooks. Everywhere else, a webhook is an index into this list.
pub(crate) const WEBHOOKS: [&str; 3] = ["a", "b", "c"];

/// One seed in this many commits more events at once than a webhook may hold in memory.
pub(crate) const FLOOD_INTERVAL: u64 = 4_000;

/// The shortest wait in any `retry_schedule`.
pub(crate) const MIN_RETRY_WAIT: Millis = 300;

pub(crate) const HOUR: Millis = 3_600_000;

/// The moment in the work of a webhook at which a fault is injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultPoint {
    BeforeRead,
    /// The read has run, and the state machine does not have its result yet.
    AfterRead,
    BeforeWrite,
    AfterWrite,
    /// A request has just started.
    Request,
}

impl FaultPoint {
    pub(crate) const ALL: &[Self] =
        &[Self::BeforeRead, Self::AfterRead, Self::BeforeWrite, Self::AfterWrite, Self::Request];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventType {
    Order,
    Invoice,
    /// The `body` expression fails for this type.
    Broken,
}

impl EventType {
    pub(crate) fn name(self) -> &'static str {
        match self {
            EventType::Order => "order.changed",
            EventType::Invoice => "invoice.sent",
            EventType::Broken => "order.broken",
        }
    }
}

/// An event that the application writes. Its version is its `seq`, and so is the member `seq` of its payload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedEvent {
    pub(crate) aggregate: usize,
    pub(crate) event_type: EventType,
    /// How long after its commit the event becomes due, if it is scheduled.
    pub(crate) delay: Option<Millis>,
    /// The webhook whose endpoint fails every request for this event until it is fixed, and how.
    pub(crate) poison: Option<(usize, Misbehavior)>,
}

impl PlannedEvent {
    pub(crate) const fn plain(aggregate: usize) -> Self {
        Self { aggregate, event_type: EventType::Order, delay: None, poison: None }
    }

    /// Returns whether the settings of [`random_settings`] select this event, without evaluating them.
    pub(crate) fn matches(&self, seq: Seq, settings: &WebhookSettings) -> bool {
        (settings.event_types == ["*"] || self.event_type != EventType::Invoice)
            && (settings.filter.is_none() || seq % 4 != 0)
    }

    fn random(aggregate: usize, rarity: i64, rng: &mut Rng) -> Self {
        let ambiguous = Misbehavior::Responds(rng.pick(&[500, 500, 403, 503]));
        let definite = Misbehavior::Responds(rng.pick(&[422, 422, REJECTED_STATUS, DELIVERED_STATUS]));
        let poisons = [definite, ambiguous, Misbehavior::Hangs];
        let event_type = rng.pick(&[EventType::Order, EventType::Order, EventType::Invoice]);
        Self {
            aggregate,
            event_type: if rng.one_in(rarity) { EventType::Broken } else { event_type },
            delay: rng.one_in(10).then(|| if rng.one_in(3) { HOUR } else { rng.between(1, 4_000) }),
            poison: rng.one_in(rarity).then(|| (rng.pick(&[0, 0, 1]), rng.pick(&poisons))),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PlannedFault {
    pub(crate) fault: Fault,
    /// The fault waits for the next such point, or for a second if there is none.
    pub(crate) point: Option<FaultPoint>,
    /// Decides the details, such as the duration.
    pub(crate) seed: u64,
}

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Commit(Vec<PlannedEvent>),
    Fault(PlannedFault),
}

/// The contents of the configuration file that every daemon reads.
#[derive(Clone, Debug)]
pub(crate) struct Configuration {
    pub(crate) webhooks: [Option<Arc<WebhookSettings>>; 3],
    pub(crate) has_stream: bool,
    pub(crate) lease: Millis,
}

/// Everything that is generated from a seed before the run.
#[derive(Clone, Debug)]
pub(crate) struct SeedPlan {
    pub(crate) configuration: Configuration,
    /// The longest time that a healthy request takes, for each webhook.
    pub(crate) latencies: [Millis; 3],
    /// The steps and their times. Commits come first.
    pub(crate) steps: Vec<(Millis, Step)>,
    /// What is committed after the faults.
    pub(crate) refusals: Refusals,
}

impl SeedPlan {
    pub(crate) fn new(seed: u64) -> Self {
        let rng = &mut Rng::new(seed);
        let mut steps = commits(seed, rng);
        let times: Vec<Millis> = steps.iter().map(|(at, _)| *at).collect();
        let mut has_standby = false;
        let may_be_slow = rng.one_in(3);
        for _ in 0..rng.between(2, 4) {
            // Faults do the most harm in groups, and while there is work.
            let mut at = rng.pick(&times);
            let mut fault = rng.pick(Fault::ALL);
            for _ in 0..rng.between(1, 4) {
                while fault.is_slow() && !may_be_slow {
                    fault = rng.pick(Fault::ALL);
                }
                has_standby |= fault.starts_standby();
                let point = (!rng.one_in(4)).then(|| rng.pick(FaultPoint::ALL));
                steps.push((at, Step::Fault(PlannedFault { fault, point, seed: rng.next() })));
                let longest_gap = rng.pick(&[0, 10, 100, 2_000]);
                at += rng.between(0, longest_gap);
                let candidates = if rng.one_in(2) { fault.follow_ups() } else { Fault::ALL };
                fault = rng.pick(candidates);
            }
        }
        let count = rng.pick(&[1, 1, 1, 2, 2, 3]);
        let webhooks = [0, 1, 2].map(|webhook| (webhook < count).then(|| random_settings(webhook, rng)));
        Self {
            // A short lease makes failovers quick, but its polls would slow down the other seeds.
            configuration: Configuration {
                webhooks,
                has_stream: rng.one_in(3),
                lease: if has_standby { 2_000 } else { 30_000 },
            },
            latencies: [(); 3].map(|()| rng.pick(&[2, 2, 40, 600])),
            steps,
            refusals: if rng.one_in(4) { Refusals::random(rng) } else { Refusals::default() },
        }
    }
}

fn commits(seed: u64, rng: &mut Rng) -> Vec<(Millis, Step)> {
    let aggregates = rng.pick(&[1, 2, 4, 12]);
    let longest_gap = rng.pick(&[20, 300, 1_500]);
    let burst = match seed {
        _ if seed.is_multiple_of(FLOOD_INTERVAL) => (limits::WEBHOOK_WINDOW + 4 * limits::WEBHOOK_READ) as i64,
        _ if rng.one_in(400) => rng.between(limits::WEBHOOK_READ as i64, 2 * limits::WEBHOOK_READ_AHEAD as i64),
        _ => 0,
    };
    let mut steps = Vec::new();
    let mut at = 0;
    for index in 0..rng.between(4, 8) {
        at += rng.between(0, longest_gap);
        let (count, aggregates) = match index {
            1 if burst > 0 => (burst, rng.pick(&[1, 30, burst, burst])),
            _ => (rng.between(1, 4), aggregates),
        };
        let event = |_| PlannedEvent::random(rng.between(1, aggregates) as usize, count.max(16), rng);
        steps.push((at, Step::Commit((0..count).map(event).collect())));
    }
    steps
}

pub(crate) fn random_settings(webhook: usize, rng: &mut Rng) -> Arc<WebhookSettings> {
    let waits = [MIN_RETRY_WAIT, 1_000, 5_000].map(|wait| Duration::from_millis(wait.unsigned_abs()));
    Arc::new(WebhookSettings {
        event_types: vec![rng.pick(&["*", "*", "order.*"]).into()],
        filter: rng.one_in(6).then(|| ":aggregate_version % 4 <> 0".into()),
        path: rng.one_in(8).then(|| "json_array(:event_type)".into()),
        body: rng.one_in(6).then(|| "iif(:event_type = 'order.broken', NULL, :event)".into()),
        batch: rng.one_in(2).then(|| rng.pick(&[1, 2, 3, 8, 100])),
        batch_format: rng.pick(&[BatchFormat::Array, BatchFormat::Ndjson]),
        delivered_statuses: MethodStatuses::ByMethod([(Method::Post, vec![DELIVERED_STATUS])].into()),
        rejected_statuses: vec![REJECTED_STATUS],
        concurrency: rng.pick(&[1, 2, 4, 16]),
        timeout: Duration::from_millis(TIMEOUT.unsigned_abs()),
        retry_schedule: waits[..rng.between(0, 3) as usize].to_vec(),
        block_on_failure: !rng.one_in(4),
        max_rate: RequestRate::per_second(rng.pick(&[0, 0, 0, 0, 5, 50])),
        ..WebhookSettings::new(WEBHOOKS[webhook])
    })
}
