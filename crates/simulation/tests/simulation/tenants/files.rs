//! The model of the tenants' files, and the steps that change them.

use std::collections::BTreeSet;

use outboxd_event::Millis;
use outboxd_event::limits::TENANT_BACKLOG;
use outboxd_tenants::scheduler::{CloseOutcome, SchedulerInput};
use outboxd_tenants::types::{FileNotice, FileState, Inspection, Ownership, Task, TenantName};

use super::oracle::InjectedBug;
use super::plan::{Action, Step};
use super::simulator::{Event, Simulator};

/// The source of the template from which new files are copied.
const TEMPLATE_SOURCE: u64 = 0;

/// How long a file must not have been written for an inspection to checkpoint it.
const IDLE_TIME: Millis = 1_000;

pub(super) fn name(tenant: usize) -> TenantName {
    tenant.to_string().into()
}

#[derive(Clone, Debug, Default)]
pub(super) struct File {
    pub(super) inode: u64,
    pub(super) source: u64,
    /// The tenant whose name is stored with the source.
    pub(super) stored_name: Option<usize>,
    pub(super) has_published: bool,
    /// The system time at which each pending event is due.
    pub(super) pending: Vec<Millis>,
    last_seq: i64,
    /// The events of a commit that is not visible yet.
    committing: Vec<Millis>,
    pub(super) lock: Option<Lock>,
    pub(super) is_shared: bool,
    /// The time of the last commit, until the WAL is checkpointed.
    pub(super) written_at: Option<Millis>,
    pub(super) is_rejected: bool,
    pub(super) is_damaged: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lock {
    Write,
    Exclusive,
}

impl File {
    pub(super) fn from_template(inode: u64) -> Self {
        Self { inode, source: TEMPLATE_SOURCE, ..Self::default() }
    }

    pub(super) fn ownership(&self, tenant: usize) -> Ownership {
        match self.stored_name {
            Some(stored) if stored == tenant => Ownership::Own,
            stored if self.has_published => Ownership::Moved { from: stored.map(name) },
            _ => Ownership::Unpublished,
        }
    }

    pub(super) fn inspect(&self, tenant: usize, now: Millis) -> Inspection {
        if self.is_damaged {
            return Inspection::Unusable("damaged".into());
        }
        if self.lock == Some(Lock::Exclusive) {
            return Inspection::Unavailable("locked".into());
        }
        let due = self.pending.iter().min().map(|due| if *due <= now { 0 } else { *due });
        Inspection::Ready(FileState {
            source: self.source.to_string().into(),
            ownership: self.ownership(tenant),
            tasks: due.map(|due| (Task::Publish, due)).into_iter().collect(),
            last_seq: self.last_seq,
            has_backlog: self.pending.len() > TENANT_BACKLOG,
            locked_by: self.lock.map(|_| "the application".into()),
            is_shared: self.is_shared,
            needs_checkpoint: self.written_at.is_some(),
        })
    }

    /// Does the checkpoint that the inspection of a closed file does.
    pub(super) fn checkpoint_if_idle(&mut self, now: Millis) {
        self.written_at.take_if(|at| now - *at >= IDLE_TIME && self.lock.is_none() && !self.is_damaged);
    }

    /// Releases the lock, which makes a commit visible. Nothing announces that.
    pub(super) fn unlock(&mut self) {
        self.last_seq += self.committing.len() as i64;
        self.pending.append(&mut self.committing);
        self.lock = None;
    }
}

impl Simulator {
    pub(super) fn apply(&mut self, Step { action, tenant, other, .. }: Step) {
        match action {
            Action::Outage => self.set_outage(!self.is_outage),
            Action::Maintenance => self.set_suspended(!self.is_suspended),
            Action::Reload => self.input(SchedulerInput::Reconfigured),
            Action::ClockJump => self.clock_offset += self.rng.pick(&[-20_000, -3_000, 3_000, 3_600_000]),
            Action::Restart => self.restart(),
            Action::Fail => self.finish_opening(tenant, CloseOutcome::Failure),
            Action::Request => self.set_requested(tenant, !self.requested.contains(&tenant)),
            Action::Create => {
                let file = File::from_template(self.next_id());
                self.replace(tenant, Some(file));
            }
            Action::Delete => self.replace(tenant, None),
            Action::Rename | Action::Copy if tenant != other => self.duplicate(tenant, other, action == Action::Copy),
            _ => self.change_file(tenant, action),
        }
    }

    fn change_file(&mut self, tenant: usize, action: Action) {
        let now = self.system_time();
        let delay = self.rng.between(1, 8_000);
        let Some(file) = &mut self.files[tenant] else { return };
        let (lock, events, duration) = match action {
            Action::Connect => return file.is_shared = !file.is_shared,
            Action::Reject => return file.is_rejected = !file.is_rejected,
            Action::Damage => {
                file.is_damaged = !file.is_damaged;
                return self.notify(tenant);
            }
            _ if file.lock.is_some() => return,
            Action::Commit | Action::Overflow => (Lock::Write, vec![0], delay % 12),
            Action::SlowCommit => (Lock::Write, vec![0], delay),
            Action::Schedule => (Lock::Write, vec![now + delay], 1),
            Action::Backlog => (Lock::Write, vec![0; 10 * TENANT_BACKLOG], 20),
            Action::Lock => (Lock::Write, Vec::new(), delay),
            Action::ExclusiveLock => (Lock::Exclusive, vec![0], delay),
            _ => return,
        };
        let inode = file.inode;
        let writes = !events.is_empty();
        file.lock = Some(lock);
        file.committing = events;
        file.written_at = (writes && self.checkpoints).then_some(self.now).or(file.written_at);
        self.after(duration, Event::Unlock { inode });
        if action == Action::Overflow {
            self.after(delay, Event::Notice(FileNotice::Listed(name(tenant))));
        } else if writes {
            self.notify(tenant);
        }
    }

    fn duplicate(&mut self, from: usize, to: usize, is_copy: bool) {
        let Some(mut file) = self.files[from].clone() else { return };
        if is_copy {
            file = File { inode: self.next_id(), committing: Vec::new(), lock: None, ..file };
        } else {
            self.replace(from, None);
        }
        self.replace(to, Some(file));
    }

    fn replace(&mut self, tenant: usize, file: Option<File>) {
        self.files[tenant] = file;
        self.notify(tenant);
    }

    pub(super) fn notify(&mut self, tenant: usize) {
        let latency = self.rng.between(0, 2);
        self.after(latency, Event::Notice(FileNotice::Changed(name(tenant))));
    }

    pub(super) fn set_outage(&mut self, is_outage: bool) {
        self.is_outage = is_outage;
        if is_outage || self.bug != Some(InjectedBug::RecoveryIsNotReported) {
            self.input(SchedulerInput::SetUnavailable(BTreeSet::from_iter(is_outage.then_some(Task::Publish))));
        }
    }

    pub(super) fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
        self.input(SchedulerInput::SetSuspended(is_suspended));
    }

    fn set_requested(&mut self, tenant: usize, is_requested: bool) {
        self.requested.retain(|requested| *requested != tenant);
        self.requested.extend(is_requested.then_some(tenant));
        self.input(SchedulerInput::SetRequested(name(tenant), is_requested));
    }

    /// Ends every fault that would last. One tenant may stay rejected, and must not hold up the others.
    pub(super) fn heal(&mut self) {
        self.set_outage(false);
        self.set_suspended(false);
        for tenant in 0..self.files.len() {
            if self.requested.contains(&tenant) {
                self.set_requested(tenant, false);
            }
            let Some(file) = &mut self.files[tenant] else { continue };
            file.is_rejected &= tenant == 0;
            if std::mem::take(&mut file.is_damaged) {
                self.notify(tenant);
            }
        }
    }
}
