//! The settings and the steps of one seed.

use outboxd_event::Millis;

use super::super::rng::Rng;

/// Something that happens to one tenant, or to the daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Action {
    Commit,
    /// A commit whose sync takes seconds.
    SlowCommit,
    /// A commit of an event that is due later.
    Schedule,
    /// A commit of more events than one turn can publish.
    Backlog,
    /// A commit that the watcher misses until its next sweep.
    Overflow,
    /// The write lock is held without a commit.
    Lock,
    ExclusiveLock,
    /// The application opens or closes a long-lived connection.
    Connect,
    /// The stream starts or stops rejecting the tenant's events.
    Reject,
    /// The file is damaged or repaired.
    Damage,
    Create,
    Delete,
    Rename,
    Copy,
    /// An operator's request starts or ends.
    Request,
    /// The tenant's actors fail.
    Fail,
    /// The broker goes down or comes back.
    Outage,
    /// A maintenance of all tenants starts or ends.
    Maintenance,
    Reload,
    ClockJump,
    Restart,
}

impl Action {
    #[rustfmt::skip]
    pub(super) const ALL: &[Self] = &[
        Self::Commit, Self::SlowCommit, Self::Schedule, Self::Backlog, Self::Overflow, Self::Lock, Self::ExclusiveLock,
        Self::Connect, Self::Reject, Self::Damage, Self::Create, Self::Delete, Self::Rename, Self::Copy, Self::Request,
        Self::Fail, Self::Outage, Self::Maintenance, Self::Reload, Self::ClockJump, Self::Restart,
    ];
}

/// What the daemon is doing with a file when a step hits it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TenantPhase {
    Inspecting,
    Open,
    Closing,
}

impl TenantPhase {
    pub(super) const ALL: &[Self] = &[Self::Inspecting, Self::Open, Self::Closing];
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Step {
    pub(super) at: Millis,
    pub(super) action: Action,
    pub(super) tenant: usize,
    /// The target of a rename or copy.
    pub(super) other: usize,
}

pub(super) struct SeedPlan {
    pub(super) tenants: usize,
    pub(super) max_open: usize,
    /// The time from opening a file to its first publish. On a slow disk it exceeds a turn.
    pub(super) start_time: Millis,
    /// False if a replicator manages the WALs. The inspection for a checkpoint then cannot hide a missed commit.
    pub(super) checkpoints: bool,
    pub(super) steps: Vec<Step>,
}

impl SeedPlan {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let tenants = rng.between(2, 12);
        let max_open = rng.between(1, 6);
        // A seed with few kinds of faults reaches states that the others would destroy.
        let mut actions = vec![Action::Commit; 4];
        actions.extend(Action::ALL.iter().filter(|_| rng.one_in(3)));
        let mut at = 0;
        let mut tenant = 0;
        let steps = (0..rng.between(20, 80)).map(|_| {
            // Short gaps on one tenant hit the moments at which its file is inspected, opened or closed.
            let longest_gap = rng.pick(&[5, 30, 30, 300, 3_000]);
            at += rng.between(0, longest_gap);
            if rng.one_in(2) {
                tenant = rng.between(0, tenants - 1) as usize;
            }
            Step { at, action: rng.pick(&actions), tenant, other: rng.between(0, tenants - 1) as usize }
        });
        let steps = steps.collect();
        let start_time = rng.pick(&[10, 10, 10, 3_000]);
        Self { steps, tenants: tenants as usize, max_open: max_open as usize, start_time, checkpoints: rng.one_in(2) }
    }
}
