//! Tracks whether a session can publish, based on stream checks (`STREAM.INFO`) and on the replies to publish requests.

use std::time::Duration;

use tokio::time::Instant;

use crate::limits;
use crate::nats::topology::Size;

/// The interval between stream checks while publishing works, which detect configuration changes.
const REFRESH: Duration = Duration::from_secs(30);

/// The limit on concurrent checks during an outage. This many can start before the first one times out.
const MOST: usize = 8;

/// The shortest interval between checks, since every event may request one.
const APART: Duration = Duration::from_millis(100);

/// The shortest interval between checks while an ack awaits validation.
const APART_FOR_ACKS: Duration = Duration::from_millis(2);

/// How long to wait before retrying a full stream whose size has not changed. Space can also be freed elsewhere, in
/// another stream of the account or on the disk.
const STILL_FULL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Standing {
    /// The first stream check has not finished.
    New,
    Up,
    Unusable,
    /// The session accepts no new requests and waits for those in flight.
    Leaving,
}

/// Schedules stream checks, which are numbered from 1 in the order in which they start.
#[derive(Default)]
pub(super) struct Looks {
    /// The number of the latest check.
    last: u64,
    began: Option<Instant>,
    /// During an outage checks may overlap, because a stream without a leader does not respond, while a new leader
    /// responds immediately.
    under_way: usize,
    /// The latest check that started while publishing worked.
    well: u64,
    /// The latest check that succeeded.
    seen: u64,
    wanted: bool,
}

impl Looks {
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Requests an early check.
    pub(super) fn want(&mut self) {
        self.wanted = true;
    }

    /// Returns when the next check is due, or `None` if a running check must finish first.
    pub(super) fn due(&self, state: Standing, has_unconfirmed_acks: bool, now: Instant) -> Option<Instant> {
        let (limit, default_interval) = match state {
            Standing::New | Standing::Unusable => (MOST, limits::probe(self.last - self.well)),
            Standing::Up | Standing::Leaving => (1, REFRESH),
        };
        let interval = match (has_unconfirmed_acks, self.wanted) {
            (true, _) => APART_FOR_ACKS,
            (false, true) => APART,
            (false, false) => default_interval,
        };
        (self.under_way < limit).then(|| self.began.map_or(now, |started| started + interval))
    }

    pub(super) fn begin(&mut self, state: Standing, now: Instant) -> u64 {
        (self.wanted, self.began) = (false, Some(now));
        (self.under_way, self.last) = (self.under_way + 1, self.last + 1);
        if state == Standing::Up {
            self.well = self.last;
        }
        self.last
    }

    /// Records the end of a check. Returns `false` if its result is stale because a later check has already succeeded.
    pub(super) fn end(&mut self, number: u64, succeeded: bool) -> bool {
        self.under_way -= 1;
        let is_current = number >= self.seen;
        if is_current && succeeded {
            self.seen = number;
        }
        is_current
    }
}

/// Tracks the replies to publish requests, because a stream check cannot show whether the stream accepts messages.
///
/// After an outage that only a publish can prove to be over, publishing resumes on *probation*.
pub(super) struct Trial {
    last_ack: Instant,
    /// Nothing was acked for `ack_wait`.
    silent: bool,
    /// When the stream rejected a message for being full, and its size at that time.
    refused: Option<(Instant, Size)>,
    size: Option<Size>,
    /// The end of the probation, unless an ack or a failure ends it earlier.
    until: Option<Instant>,
}

impl Trial {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_ack: now, silent: false, refused: None, size: None, until: None }
    }

    /// Records the stream size from the latest check.
    pub(super) fn see(&mut self, size: Size) {
        self.size = Some(size);
    }

    /// Returns whether publishing may resume after a successful check, and starts a probation if needed.
    pub(super) fn allow(&mut self, now: Instant, ack_wait: Duration) -> bool {
        let unchanged = self.refused.filter(|(_, size)| Some(*size) == self.size);
        if unchanged.is_some_and(|(at, _)| now.duration_since(at) < STILL_FULL) {
            return false;
        }
        if self.silent || unchanged.is_some() {
            // By then, an event that is sent immediately has been acked or has timed out.
            self.until = Some(now + 2 * ack_wait);
        }
        (self.silent, self.refused) = (false, None);
        true
    }

    pub(super) fn is_on(&self) -> bool {
        self.until.is_some()
    }

    /// Records a stored message. Returns whether this ends a probation.
    pub(super) fn on_stored(&mut self, now: Instant) -> bool {
        self.on_answer(now);
        self.refused = None;
        self.until.take().is_some()
    }

    pub(super) fn last_ack(&self) -> Instant {
        self.last_ack
    }

    pub(super) fn on_answer(&mut self, now: Instant) {
        self.last_ack = now;
    }

    /// Returns whether a publish request got a reply after the latest check started.
    pub(super) fn was_answered_since(&self, checks: &Looks) -> bool {
        checks.began.is_some_and(|started| started < self.last_ack)
    }

    pub(super) fn on_refusal(&mut self, now: Instant) {
        self.refused = self.refused.or(self.size.map(|size| (now, size)));
    }

    /// Records an ack timeout. Returns whether no request at all got a reply within `ack_wait`.
    pub(super) fn on_missed(&mut self, now: Instant, ack_wait: Duration) -> bool {
        let is_silent = now.duration_since(self.last_ack) >= ack_wait;
        self.silent |= is_silent;
        is_silent
    }

    /// Ends a probation that has run its full time without a failure, and returns whether it did.
    pub(super) fn is_over(&mut self, now: Instant) -> bool {
        self.until.take_if(|until| *until <= now).is_some()
    }

    /// Cancels the probation because publishing has failed again.
    pub(super) fn fail(&mut self) {
        self.until = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    fn size(messages: u64) -> Size {
        Size { messages, bytes: 0, max_msgs: -1, max_bytes: -1 }
    }

    #[test]
    fn detects_replies_after_the_latest_check_started() {
        let (mut checks, now) = (Looks::default(), Instant::now());
        let mut health = Trial::new(now);
        assert!(!health.was_answered_since(&checks));
        checks.begin(Standing::New, now);
        assert!(!health.was_answered_since(&checks), "the last reply preceded the check");
        health.on_answer(now + Duration::from_millis(1));
        assert!(health.was_answered_since(&checks));
    }

    #[test]
    fn checks_overlap_only_during_an_outage() {
        let (mut checks, now) = (Looks::default(), Instant::now());
        assert_eq!(checks.due(Standing::New, false, now), Some(now));
        checks.begin(Standing::New, now);
        assert_eq!(checks.due(Standing::New, false, now), Some(now + limits::PROBE));
        assert_eq!(checks.due(Standing::Up, false, now), None);
        checks.begin(Standing::New, now);
        assert!(checks.end(2, true));
        assert!(!checks.end(1, true), "a later check has succeeded");
        checks.want();
        assert_eq!(checks.due(Standing::Up, false, now), Some(now + APART));
        (checks.last, checks.wanted) = (240, false);
        assert_eq!(checks.due(Standing::Unusable, false, now), Some(now + 4 * limits::PROBE), "a minute later");
    }

    #[test]
    fn full_stream_is_retried_after_a_size_change_or_a_delay() {
        let now = Instant::now();
        let mut health = Trial::new(now);
        health.see(size(9));
        health.on_refusal(now);
        assert!(!health.allow(now, WAIT));
        assert!(health.allow(now + STILL_FULL, WAIT));
        assert!(health.is_on(), "the size is unchanged, so only a publish can confirm the recovery");
        assert!(health.on_stored(now + STILL_FULL) && !health.is_on());

        health.on_refusal(now);
        health.see(size(8));
        assert!(health.allow(now, WAIT));
        assert!(!health.is_on(), "space was freed");
    }

    #[test]
    fn probation_after_timeouts_ends_with_an_ack_or_expires() {
        let now = Instant::now();
        let mut health = Trial::new(now);
        assert!(!health.on_missed(now, WAIT), "others were acked a moment ago");
        assert!(health.on_missed(now + WAIT, WAIT));
        assert!(health.allow(now + WAIT, WAIT) && health.is_on());
        assert!(!health.is_over(now + 2 * WAIT));
        assert!(health.is_over(now + 3 * WAIT) && !health.is_on());
    }
}
