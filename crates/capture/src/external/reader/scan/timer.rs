//! Decides when a read-only capture works, and measures the delay that results. Pure.

use std::time::{Duration, Instant};

/// The time from a write to the work that it causes. The application writes the rest of its commit meanwhile.
const DELAY: Duration = Duration::from_millis(40);

/// Work earns a pause. Together, they take this many times the CPU time of the work. That leaves enough of a tenth of a
/// core for the verification, and for publishing the events.
const SLOWDOWN: u32 = 14;

/// Work goes on until it has earned a pause of this length, so a small change needs no pause.
const CREDIT: Duration = Duration::from_secs(1);

/// The time from a write to the verification that it causes.
const VERIFICATION_DELAY: Duration = Duration::from_secs(60);

/// Like [`SLOWDOWN`], so that the verification uses less than 1 % of a core.
const VERIFICATION_SLOWDOWN: u32 = 125;

/// The kinds of work, in the order of their precedence. Each is paced separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    /// Finds the changed pages, and compares the ranges that have most likely changed.
    Urgent,
    /// Compares the other stale ranges, and does whatever else takes long. It gets at least half of the time.
    Background,
    /// Compares the ranges that are not stale.
    Verification,
}

/// A time on a clock that stands still while the file cannot be read. Such an outage is reported separately, so it does
/// not count as delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Since(Instant);

/// Since when each kind of work has been waiting.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backlog {
    pub(super) urgent: Option<Since>,
    pub(super) background: Option<Since>,
    pub(super) verification: Option<Since>,
    /// A table that waits for the end of its stored comparison.
    pub(super) blocked: Option<Since>,
}

/// Returns the earlier time. `None` means that nothing is waiting.
pub(super) fn earliest<T: Ord>(a: Option<T>, b: Option<T>) -> Option<T> {
    a.into_iter().chain(b).min()
}

/// What a step does with its CPU time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// The step only looks at the file. That lengthens the next pause, but does not start one.
    Watching,
    Work(Lane),
    /// The step plans the captures, continues a stored comparison, or is part of a first full comparison.
    Unpaced,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SweepStep {
    Continues,
    Ends,
}

#[derive(Debug, Default)]
struct Pause {
    /// The end of the pause that all work so far has earned.
    earned_until: Option<Instant>,
    /// When the lane may work again.
    resume_at: Option<Instant>,
}

impl Pause {
    fn earn(&mut self, began_at: Instant, length: Duration) {
        self.earned_until = Some(self.earned_until.map_or(began_at, |until| until.max(began_at)) + length);
    }

    /// Makes the lane take the pause that it has earned, except for `credit`.
    fn begin(&mut self, credit: Duration) {
        self.resume_at = self.earned_until.and_then(|until| until.checked_sub(credit));
    }
}

#[derive(Debug, Default)]
pub(crate) struct ScanTimer {
    pub(super) backlog: Backlog,
    /// The first write whose pages have not been looked for.
    written_at: Option<Since>,
    /// When the next verification may begin.
    verify_at: Option<Instant>,
    /// How long it takes to find the changed pages of a write, if the last write has needed a sweep.
    sweep_time: Duration,
    /// The CPU time of the current sweep so far.
    sweep_cpu_time: Duration,
    /// The current step is part of a sweep.
    sweep_step: Option<SweepStep>,
    /// When the current step began, and what it does.
    step: Option<(Instant, Activity)>,
    cpu_time: Duration,
    urgent: Pause,
    /// Urgent work earns this pause too, so the two lanes share one limit.
    background: Pause,
    verification: Pause,
    outage_since: Option<Instant>,
    /// The length of all outages that have ended.
    outages: Duration,
}

impl ScanTimer {
    pub(super) fn since(&self, now: Instant) -> Since {
        Since(now - self.outages)
    }

    fn instant(&self, since: Since) -> Instant {
        since.0 + self.outages
    }

    pub(super) fn record_write(&mut self, now: Instant) {
        self.written_at = earliest(self.written_at, Some(self.since(now)));
    }

    /// Records that all work begins anew. The changes that were waiting still count for the delay.
    pub(super) fn record_restart(&mut self, now: Instant) {
        self.written_at = Some(self.oldest_change(now));
    }

    /// Returns since when a change may have been waiting for its event.
    fn oldest_change(&self, now: Instant) -> Since {
        let Backlog { urgent, background, blocked, .. } = self.backlog;
        [self.written_at, urgent, background, blocked].into_iter().flatten().fold(self.since(now), Since::min)
    }

    /// Returns the time of the first write whose pages have not been looked for, or else `now`.
    pub(super) fn first_write(&self, now: Instant) -> Since {
        self.written_at.unwrap_or(self.since(now))
    }

    pub(super) fn request_verification(&mut self, now: Instant) {
        self.verify_at.get_or_insert(now + VERIFICATION_DELAY);
    }

    pub(super) fn begin_verification(&mut self) {
        self.verify_at = None;
    }

    /// Records that the file cannot be read until the next step.
    pub(crate) fn record_outage(&mut self, now: Instant) {
        self.record_write(now);
        self.outage_since = Some(now);
    }

    pub(super) fn record_activity(&mut self, activity: Activity, now: Instant) {
        self.step = Some((now, activity));
    }

    pub(crate) fn record_cpu_time(&mut self, spent: Duration) {
        self.cpu_time += spent;
    }

    /// Records the start of a step, and adds the pause that the previous step has earned.
    pub(super) fn begin_step(&mut self, now: Instant) {
        if let Some(since) = self.outage_since.take() {
            self.outages += now - since;
        }
        let spent = std::mem::take(&mut self.cpu_time);
        if let Some(step) = self.sweep_step.take() {
            self.measure_sweep(step, spent);
        }
        let Some((began_at, activity)) = self.step.replace((now, Activity::Watching)) else { return };
        match activity {
            Activity::Watching => self.charge_urgent(began_at, spent),
            Activity::Work(Lane::Urgent) => {
                self.charge_urgent(began_at, spent);
                self.urgent.begin(CREDIT);
            }
            Activity::Work(Lane::Background) => {
                self.background.earn(began_at, spent * SLOWDOWN);
                self.background.begin(CREDIT);
            }
            Activity::Work(Lane::Verification) => {
                self.verification.earn(began_at, spent * VERIFICATION_SLOWDOWN);
                self.verification.begin(Duration::ZERO);
            }
            Activity::Unpaced => {}
        }
    }

    /// Only the snapshots that were kept count, so that a writer which has stopped leaves no trace in the result.
    fn measure_sweep(&mut self, step: SweepStep, spent: Duration) {
        self.sweep_cpu_time += spent;
        if step == SweepStep::Ends {
            let work = std::mem::take(&mut self.sweep_cpu_time);
            self.sweep_time = work.max((work * SLOWDOWN).saturating_sub(CREDIT));
        }
    }

    fn charge_urgent(&mut self, began_at: Instant, spent: Duration) {
        let lanes = if self.backlog.background.is_some() { 2 } else { 1 };
        self.urgent.earn(began_at, spent * SLOWDOWN * lanes);
        self.background.earn(began_at, spent * SLOWDOWN);
    }

    fn lane_due_at(&self, lane: Lane) -> Option<Instant> {
        let (ready_at, pause) = match lane {
            Lane::Urgent => (self.instant(earliest(self.written_at, self.backlog.urgent)?) + DELAY, &self.urgent),
            Lane::Background => (self.instant(self.backlog.background?), &self.background),
            Lane::Verification => {
                let began_at = self.backlog.verification.map(|since| self.instant(since));
                (began_at.or(self.verify_at)?, &self.verification)
            }
        };
        pause.resume_at.max(Some(ready_at))
    }

    const LANES: [Lane; 3] = [Lane::Urgent, Lane::Background, Lane::Verification];

    /// Returns when the next work is due, or `None` if there is none.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        Self::LANES.into_iter().filter_map(|lane| self.lane_due_at(lane)).min()
    }

    /// Returns the lane that works now. Urgent work that is known goes before other work even within its [`DELAY`].
    pub(super) fn due_lane(&self, now: Instant) -> Option<Lane> {
        let lane = Self::LANES.into_iter().find(|lane| self.lane_due_at(*lane).is_some_and(|at| at <= now))?;
        let is_urgent = self.backlog.urgent.is_some() && self.urgent.resume_at <= Some(now);
        Some(if is_urgent { Lane::Urgent } else { lane })
    }

    pub(crate) fn has_urgent_work(&self) -> bool {
        self.lane_due_at(Lane::Urgent).is_some()
    }

    /// Records that a snapshot has looked for changed pages, and returns since when those have been waiting. Unless the
    /// reader `can_notice_writes` from now on, it has to look again.
    pub(super) fn take_write(&mut self, can_notice_writes: bool, now: Instant) -> Since {
        let since = self.first_write(now);
        self.written_at = if can_notice_writes { None } else { Some(self.since(now)) };
        since
    }

    pub(super) fn record_sweep_step(&mut self, step: SweepStep) {
        self.sweep_step = Some(step);
    }

    pub(super) fn record_write_without_sweep(&mut self) {
        self.sweep_time = Duration::ZERO;
    }

    /// Returns about how long a change waits for its event at most: the age of the oldest change that may be waiting,
    /// or else the time that it takes to find a change.
    pub(crate) fn delay(&self, now: Instant) -> Duration {
        let waited = now - self.instant(self.oldest_change(now));
        waited.max(DELAY + self.sweep_time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_millis(5);
    const HOUR: Duration = Duration::from_secs(3_600);

    /// Works for an hour on a backlog that never ends. Each step takes `elapsed`, of which [`STEP`] is CPU time.
    /// Returns each lane's share of a core in tenths of a percent.
    fn shares(lanes: &[Lane], elapsed: Duration) -> [u128; 3] {
        let mut timer = ScanTimer::default();
        let start = Instant::now();
        let since = |lane| lanes.contains(&lane).then_some(Since(start));
        let [urgent, background, verification] = ScanTimer::LANES.map(since);
        timer.backlog = Backlog { urgent, background, verification, blocked: None };
        let mut spent = [Duration::ZERO; 3];
        let mut now = start;
        while now < start + HOUR {
            timer.begin_step(now);
            now = now.max(timer.due_at().unwrap());
            let lane = timer.due_lane(now).unwrap();
            timer.record_activity(Activity::Work(lane), now);
            timer.record_cpu_time(STEP);
            spent[lane as usize] += STEP;
            now += elapsed;
        }
        spent.map(|spent| (spent.as_millis() * 1_000 + HOUR.as_millis() / 2) / HOUR.as_millis())
    }

    #[test]
    fn lanes_share_less_than_a_tenth_of_a_core_however_busy_the_machine_is() {
        for elapsed in [STEP, 5 * STEP] {
            assert_eq!(shares(&[Lane::Urgent], elapsed), [71, 0, 0]);
            assert_eq!(shares(&[Lane::Background], elapsed), [0, 71, 0]);
            assert_eq!(shares(&ScanTimer::LANES, elapsed), [36, 36, 8]);
        }
    }

    #[test]
    fn write_does_not_wait_for_the_pause_of_background_work() {
        let mut timer = ScanTimer::default();
        let start = Instant::now();
        timer.backlog.background = Some(timer.since(start));
        timer.record_activity(Activity::Work(Lane::Background), start);
        timer.record_cpu_time(Duration::from_secs(2));
        let written_at = start + Duration::from_secs(2);
        timer.begin_step(written_at);
        timer.record_write(written_at);
        assert_eq!(timer.due_at(), Some(written_at + DELAY));
        timer.take_write(true, written_at + DELAY);
        assert_eq!(timer.due_at(), Some(start + Duration::from_secs(2) * SLOWDOWN - CREDIT));
    }

    #[test]
    fn watching_the_file_does_not_postpone_work_that_is_due() {
        let mut timer = ScanTimer::default();
        let start = Instant::now();
        timer.backlog.background = Some(timer.since(start));
        timer.begin_step(start);
        timer.record_cpu_time(STEP);
        timer.begin_step(start + STEP);
        assert_eq!(timer.due_lane(start + STEP), Some(Lane::Background));
    }

    #[test]
    fn delay_of_an_idle_file_is_that_of_a_sweep_if_the_last_write_has_needed_one() {
        let mut timer = ScanTimer::default();
        let now = Instant::now();
        for step in [SweepStep::Continues, SweepStep::Ends] {
            timer.record_sweep_step(step);
            timer.record_cpu_time(Duration::from_millis(250));
            timer.begin_step(now);
        }
        assert_eq!(timer.delay(now + HOUR), DELAY + Duration::from_secs(6));
        timer.record_write_without_sweep();
        assert_eq!(timer.delay(now + HOUR), DELAY);
    }

    #[test]
    fn delay_grows_while_work_waits_and_stands_still_in_an_outage() {
        let mut timer = ScanTimer::default();
        let start = Instant::now();
        assert_eq!(timer.delay(start), DELAY);
        timer.backlog.background = Some(timer.since(start));
        timer.record_outage(start + HOUR);
        timer.begin_step(start + 3 * HOUR);
        assert_eq!(timer.delay(start + 4 * HOUR), 2 * HOUR);
        timer.take_write(true, start + 4 * HOUR);
        timer.backlog.background = None;
        assert_eq!(timer.delay(start + 4 * HOUR), DELAY);
    }
}
