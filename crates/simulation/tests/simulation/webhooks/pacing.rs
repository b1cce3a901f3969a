//! Checks when and how much one actor sends, and that it does not spin. A new actor knows nothing of its predecessor's
//! requests, so neither do these checks.

use std::collections::BTreeMap;

use outboxd_event::{Millis, Seq};
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::state_machine::{Notice, WebhookInput};
use outboxd_relay::webhook::types::PostResult;

use super::super::daemon::millis;
use super::oracle::{Checked, Invariant, ensure};
use super::receiver::{DELIVERED_STATUS, REJECTED_STATUS};

/// The credit that an idle rate limiter accumulates.
const BURST_WINDOW: Millis = 4;

/// The requests that an outage may cost at its start and after each command, and the time for each further one.
const FIRST_PROBES: Millis = 40;
const PROBES_PER_COMMAND: Millis = 10;
const PROBE_INTERVAL: Millis = 160;

/// The failures that may follow a success without an outage, once an event has failed twice: if it did so only after
/// that success, and if it did so before.
const CREDIT: u32 = 16;
const SELECTIVE_CREDIT: u32 = 256;

/// What an actor has sent and been told.
#[derive(Debug, Default)]
pub(crate) struct Pacing {
    in_flight: BTreeMap<Seq, Request>,
    /// The end of the delay that `Retry-After` asked for.
    retry_after: Millis,
    /// The earliest time at which the rate limit allows a request.
    next_allowed: Millis,
    /// The number of batches, and of events for the first time, that have failed since the endpoint last accepted or rejected one.
    new_failures: u32,
    /// An event has failed twice.
    has_failed_retry: bool,
    credit: u32,
    outage: Option<Outage>,
    /// The endpoint is unreachable or has asked for a break.
    is_down: bool,
    /// The number of `resume` commands that it has followed.
    resumes: u32,
    /// Set by a 410, to the number of pause commands before its request.
    gone_after: Option<u32>,
    /// The last time that the actor had a reason to work, and its steps since.
    busy_at: Millis,
    idle_steps: Millis,
    /// Its reads and writes while the whole simulation is idle.
    idle_jobs: u32,
}

#[derive(Debug)]
struct Outage {
    since: Millis,
    /// The number of requests that may still be sent, apart from those that the time allows.
    allowance: Millis,
}

#[derive(Debug)]
struct Request {
    /// It was sent during the current outage.
    is_probe: bool,
    is_retry: bool,
    pause_commands: u32,
}

impl Pacing {
    pub(crate) fn new(now: Millis) -> Self {
        Self { busy_at: now, ..Self::default() }
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Checks a request. `pause_commands` is how often operators have paused or resumed anything.
    pub(crate) fn on_send(
        &mut self,
        seq: Seq,
        is_retry: bool,
        settings: &WebhookSettings,
        pause_commands: u32,
        now: Millis,
    ) -> Checked {
        let has_probe = self.in_flight.values().any(|request| request.is_probe && (self.is_down || !request.is_retry));
        let probes = self.in_flight.values().filter(|request| request.is_probe).count();
        let request = Request { is_probe: self.outage.is_some(), is_retry, pause_commands };
        let repeated = self.in_flight.insert(seq, request);
        let is_hammering = self.outage.as_mut().is_some_and(|outage| {
            outage.allowance -= 1;
            outage.allowance + (now - outage.since) / PROBE_INTERVAL < 0
        });
        let count = self.in_flight.len();
        let early = self.next_allowed - now;
        let cost = settings.max_rate.interval.as_millis() as u64;
        if cost > 0 {
            self.next_allowed = self.next_allowed.max(now - BURST_WINDOW) + cost.cast_signed();
        }
        ensure(repeated.is_none(), Invariant::Concurrency, || format!("{seq} is in flight twice"))?;
        ensure(count <= settings.concurrency, Invariant::Concurrency, || format!("{count} requests are in flight"))?;
        ensure(early <= 0, Invariant::RateLimit, || format!("{seq} is sent {early} ms too early"))?;
        ensure(now >= self.retry_after, Invariant::RetryAfter, || {
            format!("{seq} is sent before {}", self.retry_after)
        })?;
        ensure(!has_probe && probes < 2, Invariant::OneProbe, || format!("{seq} is sent while a probe is in flight"))?;
        ensure(!is_hammering, Invariant::Pace, || format!("{seq} is one probe too many"))?;
        ensure(self.gone_after != Some(pause_commands), Invariant::Paused, || format!("{seq} is sent after a 410"))
    }

    /// Follows the table of responses in the manual, without relying on [`PostResult::class`].
    pub(crate) fn on_result(&mut self, seq: Seq, result: &PostResult, is_first_failure: bool, now: Millis) {
        let Some(request) = self.in_flight.remove(&seq) else { return };
        self.is_down = false;
        self.has_failed_retry |=
            request.is_retry && !matches!(result, PostResult::Response { status: 200..=299 | DELIVERED_STATUS, .. });
        match result {
            PostResult::Response {
                status: 200..=299 | 400 | 413 | 422 | DELIVERED_STATUS | REJECTED_STATUS, ..
            } => {
                self.end_outage();
                self.credit = if self.has_failed_retry { SELECTIVE_CREDIT } else { 0 };
            }
            PostResult::Response { status: 410, .. } => self.gone_after = Some(request.pause_commands),
            PostResult::Response { status: 429 | 503, retry_after: Some(wait), .. } => {
                self.retry_after = self.retry_after.max(now + millis(*wait));
                self.is_down = true;
            }
            PostResult::NotSent(_) => self.is_down = true,
            PostResult::Invalid(_) => {}
            PostResult::Response { .. } | PostResult::NoResponse(_) => self.new_failures += u32::from(is_first_failure),
        }
        if self.is_down || self.new_failures >= 2 + if self.has_failed_retry { self.credit.max(CREDIT) } else { 0 } {
            self.outage.get_or_insert(Outage { since: now, allowance: FIRST_PROBES });
        }
    }

    pub(crate) fn end_outage(&mut self) {
        self.outage = None;
        self.is_down = false;
        self.new_failures = 0;
        self.in_flight.values_mut().for_each(|request| request.is_probe = false);
    }

    /// The actor says that it has been resumed, which needs one of the operators' `commands`.
    pub(crate) fn on_resumed(&mut self, commands: u32) {
        if self.resumes < commands {
            self.resumes += 1;
            self.retry_after = 0;
        }
    }

    /// A reload may have changed the URL, so the endpoint's wishes no longer apply.
    pub(crate) fn on_reload(&mut self, has_changed: bool) {
        self.retry_after = 0;
        if has_changed {
            self.next_allowed = 0;
        }
    }

    pub(crate) fn on_progress(&mut self, now: Millis) {
        self.busy_at = now;
        self.idle_steps = 0;
    }

    /// Checks that the actor takes few steps that neither have an outside cause nor change the database.
    pub(crate) fn on_input(&mut self, input: &WebhookInput, now: Millis, is_all_idle: bool) -> Checked {
        if let WebhookInput::Notice(Notice::Operator) | WebhookInput::Reconfigure(_) = input {
            self.outage.iter_mut().for_each(|outage| outage.allowance += PROBES_PER_COMMAND);
        }
        match input {
            WebhookInput::Tick => self.idle_steps += 1,
            WebhookInput::Read(Ok(_)) | WebhookInput::Written(Ok(_)) => {
                self.idle_steps += 1;
                self.idle_jobs += u32::from(is_all_idle);
            }
            _ => self.on_progress(now),
        }
        let steps = self.idle_steps;
        let elapsed = now - self.busy_at;
        ensure(steps <= 50 + elapsed / 1_000, Invariant::Quiet, || format!("{steps} useless steps in {elapsed} ms"))?;
        // A few sweeps may still follow the operator's last command.
        ensure(self.idle_jobs <= 12, Invariant::Quiet, || "the database is used although nothing is left".into())
    }
}
