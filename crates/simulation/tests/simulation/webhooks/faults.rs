//! The faults that can be injected, including the commands of operators and the application's changes to its events.

use outboxd_event::{Millis, Seq};

use super::super::rng::Rng;
use super::injected_bugs::InjectedBug;
use super::plan::{HOUR, PlannedFault, WEBHOOKS, random_settings};
use super::receiver::Misbehavior;
use super::simulator::{DaemonEvent, SimEvent, Simulator};

/// Defines the enum together with a list of its variants.
macro_rules! faults {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Fault {
            $($(#[$doc])* $name,)*
        }

        impl Fault {
            pub(crate) const ALL: &[Fault] = &[$(Fault::$name,)*];
        }
    };
}

faults! {
    Crash,
    Stop,
    /// All daemons crash, and the commits since the last sync are lost.
    CutPower,
    CrashActor,
    /// A daemon freezes for a moment.
    Freeze,
    /// A standby starts, and the leader freezes for longer than the lease.
    FreezeLeader,
    /// Like `FreezeLeader`, but only its heartbeats stop, and its webhooks keep running.
    StallLeader,
    StartStandby,
    SetClockBack,
    SetClockForward,

    ChangeSchema,
    /// The result of the next read or write is late, so that the other overtakes it.
    SlowRead,
    SlowWrite,
    FailReads,
    FailWrites,
    HoldWriteLock,
    /// The next write commits, but reports an error.
    HideCommit,

    /// For a while, an endpoint refuses connections.
    Refuse,
    /// For a while, it answers 429 or 503.
    Throttle,
    /// For a while, it fails every request in a way that one event could also cause.
    FailAll,
    /// The next few requests fail, each in its own way.
    FailSome,
    /// The next request gets a 410.
    Gone,

    Retry,
    Replay,
    Discard,
    Pause,
    Resume,
    /// A reload changes the settings of a webhook, or adds one.
    Reconfigure,
    /// A reload drops a webhook.
    Unconfigure,
    RemoveWebhook,
    /// All daemons restart with a stream if there was none, or without it.
    ToggleStream,
    Prune,

    Reschedule,
    Cancel,
    ResetStatus,
    RetryInStream,
}

impl Fault {
    pub(crate) fn starts_standby(self) -> bool {
        matches!(self, Fault::FreezeLeader | Fault::StallLeader | Fault::StartStandby)
    }

    /// Returns whether the fault takes long to simulate, because all statements must be prepared again.
    pub(crate) fn is_slow(self) -> bool {
        matches!(self, Fault::CutPower | Fault::ChangeSchema)
    }

    /// Returns the faults that are most likely to do harm soon after this one.
    pub(crate) fn follow_ups(self) -> &'static [Fault] {
        use Fault::*;
        match self {
            Refuse | Throttle | FailAll | FailSome => {
                &[Discard, Replay, Cancel, Reconfigure, Crash, SetClockBack, Pause]
            }
            SlowRead | SlowWrite | HoldWriteLock | FailWrites | HideCommit => {
                &[Discard, Replay, Retry, Reschedule, Cancel, Reconfigure, Pause, CrashActor, SetClockBack]
            }
            FreezeLeader | StallLeader | StartStandby => &[Crash, Stop, Freeze, ChangeSchema, Pause, Throttle],
            Pause | Gone => &[Resume, Pause, Reconfigure, SlowRead, SlowWrite, CrashActor],
            Unconfigure | RemoveWebhook => &[RemoveWebhook, Reconfigure, Prune],
            Discard | Cancel => &[Replay, Retry, CutPower, Prune],
            _ => &[SlowRead, SlowWrite, FailSome, Crash, CutPower, ResetStatus],
        }
    }
}

/// The faults that are in effect, apart from those of daemons and receivers.
#[derive(Debug, Default)]
pub(crate) struct FaultState {
    /// The time by which every step has run and every fault has ended.
    pub(crate) end: Millis,
    pub(crate) reads_fail_until: Millis,
    pub(crate) writes_fail_until: Millis,
    pub(crate) locked_until: Millis,
    pub(crate) next_read_delay: Millis,
    pub(crate) next_write_delay: Millis,
    pub(crate) hides_next_commit: bool,
}

impl FaultState {
    /// Notes that a fault lasts until this time, and returns it.
    pub(crate) fn last_until(&mut self, end: Millis) -> Millis {
        self.end = self.end.max(end);
        end
    }
}

/// The actor and the event at whose fault point a fault is injected.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Target {
    pub(crate) actor: Option<usize>,
    pub(crate) seq: Option<Seq>,
}

impl Simulator {
    pub(crate) fn inject(&mut self, PlannedFault { fault, point, seed }: PlannedFault, target: Target) {
        self.log(|| format!("-- {fault:?} at {point:?}"));
        self.injected.push((fault, point));
        let rng = &mut Rng::new(seed);
        let actor = target.actor.or(self.actors.len().checked_sub(1));
        let webhook = actor.map_or(0, |actor| self.actors[actor].webhook);
        let daemon = actor.map_or(0, |actor| self.actors[actor].daemon);
        let longest = rng.pick(&[50, 1_500, 5_000]);
        let duration = rng.between(1, longest);
        // The operator names a webhook only if the database knows it.
        let named = self.oracle.stored(webhook).map(|_| webhook);
        let named_or_all = if named.is_some() && rng.one_in(3) { None } else { named };
        match fault {
            Fault::Crash => self.exit(daemon),
            Fault::Stop => self.stop(daemon),
            Fault::CutPower => {
                self.live_daemons().into_iter().for_each(|daemon| self.exit(daemon));
                self.database.lose_power();
                self.power_failures -= 1;
                self.oracle.on_power_failure(self.database.conn());
            }
            Fault::CrashActor => actor.into_iter().for_each(|actor| self.crash_actor(actor)),
            Fault::Freeze => self.freeze(daemon, duration),
            Fault::FreezeLeader => {
                self.start_daemon();
                self.freeze(daemon, self.configuration.lease + 1_000 + duration);
            }
            Fault::StallLeader => {
                self.start_daemon();
                let end = self.now + self.configuration.lease + duration;
                self.daemons[daemon].stalled_until = self.faults.last_until(end);
            }
            Fault::StartStandby => self.start_daemon(),
            Fault::SetClockBack | Fault::SetClockForward => {
                let jump = rng.pick(&[2_000, 30_000, HOUR]) * if fault == Fault::SetClockBack { -1 } else { 1 };
                self.log(|| format!("the clock jumps by {jump} ms"));
                self.clock_offset += jump;
                self.follow_clock();
            }

            Fault::ChangeSchema => self.change_schema(),
            Fault::SlowRead => self.faults.next_read_delay = duration,
            Fault::SlowWrite => self.faults.next_write_delay = duration,
            Fault::FailReads => self.faults.reads_fail_until = self.faults.last_until(self.now + duration),
            Fault::FailWrites => self.faults.writes_fail_until = self.faults.last_until(self.now + duration),
            Fault::HoldWriteLock => self.faults.locked_until = self.faults.last_until(self.now + duration),
            Fault::HideCommit => self.faults.hides_next_commit = true,

            Fault::Refuse | Fault::Throttle | Fault::FailAll => {
                let misbehavior = match fault {
                    Fault::Refuse => Misbehavior::Refuses,
                    Fault::Throttle => throttling(rng),
                    _ => ambiguous_failure(rng),
                };
                let end = self.now + if rng.one_in(10) { 200_000 } else { 3 * duration };
                self.receivers[webhook].outage = Some((misbehavior, self.faults.last_until(end)));
            }
            Fault::FailSome => {
                for _ in 0..rng.between(1, 4) {
                    let rejection = Misbehavior::Responds(rng.pick(&[400, 413, 422]));
                    let choices = [rejection, throttling(rng), ambiguous_failure(rng), Misbehavior::Refuses];
                    self.receivers[webhook].next.push(rng.pick(&choices));
                }
            }
            Fault::Gone => self.receivers[webhook].next.push(Misbehavior::Responds(410)),

            Fault::Retry | Fault::Replay | Fault::ResetStatus if self.repeats_write() => {}
            Fault::Retry => self.retry(named_or_all, &self.oracle.seqs().collect::<Vec<_>>()),
            Fault::Replay => {
                let mut seqs: Vec<Seq> = self.oracle.seqs().take(50).filter(|_| rng.one_in(3)).collect();
                seqs.extend(target.seq);
                self.replay(named_or_all, &seqs);
            }
            Fault::Pause => self.pause(named_or_all, rng.one_in(2).then_some(duration)),
            Fault::Resume => named.into_iter().for_each(|webhook| self.resume(webhook)),
            Fault::Reconfigure => {
                let webhook = rng.pick(&[webhook, webhook, 0, 1, 2]);
                self.configuration.webhooks[webhook] = Some(random_settings(webhook, rng));
                self.reload();
            }
            Fault::Unconfigure if self.configuration.webhooks.iter().flatten().count() == 1 => self.reload(),
            Fault::Unconfigure => {
                self.configuration.webhooks[webhook] = None;
                self.reload();
            }
            Fault::RemoveWebhook => self.remove_webhooks(),
            Fault::ToggleStream => {
                self.live_daemons().into_iter().for_each(|daemon| self.exit(daemon));
                self.end_stream_backoffs();
                self.configuration.has_stream ^= true;
                self.log_configuration();
            }
            Fault::Prune => self.prune(),

            Fault::Discard | Fault::Reschedule | Fault::Cancel | Fault::ResetStatus | Fault::RetryInStream => {
                let Some(seq) = self.choose_event(fault, webhook, target, rng) else { return };
                match fault {
                    Fault::Discard => self.discard(named_or_all, &[seq]),
                    Fault::Reschedule => _ = self.reschedule(seq, rng.pick(&[0, 0, duration, HOUR])),
                    Fault::Cancel => self.cancel(seq),
                    Fault::ResetStatus => self.reset_status(seq),
                    _ => self.retry_in_stream(seq, HOUR),
                }
            }
        }
    }

    /// Picks the event at the fault point, or another one that the fault can affect.
    fn choose_event(&self, fault: Fault, webhook: usize, target: Target, rng: &mut Rng) -> Option<Seq> {
        let is_candidate = |seq: &Seq| match fault {
            Fault::ResetStatus => self.oracle.is_finished(webhook, *seq) || self.oracle.has_failed(webhook, *seq),
            _ => !self.oracle.is_finished(webhook, *seq),
        };
        let candidates: Vec<Seq> = self.oracle.seqs().filter(is_candidate).collect();
        let aimed = target.seq.filter(|seq| candidates.contains(seq) && !rng.one_in(4));
        aimed.or_else(|| (!candidates.is_empty()).then(|| rng.pick(&candidates)))
    }

    fn freeze(&mut self, daemon: usize, duration: Millis) {
        self.daemons[daemon].frozen_until = self.faults.last_until(self.now + duration);
        if self.bug == Some(InjectedBug::StopsClockWhenFrozen) {
            self.actors_of(daemon).into_iter().for_each(|actor| self.actors[actor].clock_lag += duration);
        }
    }

    pub(crate) fn reload(&mut self) {
        self.log_configuration();
        for daemon in self.live_daemons() {
            self.schedule(0, SimEvent::Daemon(daemon, DaemonEvent::Reload { is_requested: false }));
        }
    }

    pub(crate) fn log_configuration(&mut self) {
        let has_stream = self.configuration.has_stream;
        self.log(|| format!("has a stream: {has_stream}"));
        for (name, settings) in WEBHOOKS.iter().zip(self.configuration.webhooks.clone()) {
            self.log(|| format!("webhook {name}: {settings:?}"));
        }
    }
}

fn throttling(rng: &mut Rng) -> Misbehavior {
    let status = rng.pick(&[429, 503]);
    if rng.one_in(3) { Misbehavior::Responds(status) } else { Misbehavior::AsksToWait(status, rng.between(0, 8_000)) }
}

fn ambiguous_failure(rng: &mut Rng) -> Misbehavior {
    let status = Misbehavior::Responds(rng.pick(&[301, 401, 404, 500, 502]));
    rng.pick(&[status, status, Misbehavior::Hangs, Misbehavior::LosesResponse, Misbehavior::ProcessesLate])
}
