//! How long a tenant waits for a slot while a webhook refuses the events of many others.

use std::collections::BTreeMap;

use outboxd_event::Millis;
use outboxd_event::time::Clocks;
use outboxd_tenants::scheduler::{CloseOutcome, Scheduler, SchedulerEffect, SchedulerInput};
use outboxd_tenants::types::{FileNotice, FileState, Inspection, Ownership, Task, TenantName};

const SLOTS: usize = 8;
const REFUSED_TENANTS: usize = 40;
const STEP: Millis = 10;

/// By this time every refused tenant has had its first turns.
const SETTLED: Millis = 30_000;

#[derive(Default)]
struct File {
    last_seq: i64,
    /// It has an event that the webhook always refuses.
    is_refused: bool,
    has_backlog: bool,
    /// Work that succeeds once the file has been open for this long.
    work: Option<(Task, Millis)>,
    /// How long the webhook takes to start.
    start_time: Millis,
    has_started: bool,
    opened_at: Option<Millis>,
    has_progressed: bool,
}

impl File {
    fn inspect(&self, name: &TenantName) -> Inspection {
        let mut tasks = Vec::from_iter(self.work.iter().map(|(task, _)| (task.clone(), 0)));
        tasks.extend(self.is_refused.then(|| (deliver(), 0)));
        tasks.dedup();
        Inspection::Ready(FileState {
            source: name.clone(),
            ownership: Ownership::Own,
            tasks,
            last_seq: self.last_seq,
            has_backlog: self.has_backlog,
            locked_by: None,
            is_shared: false,
            needs_checkpoint: false,
        })
    }

    fn close(&mut self) -> CloseOutcome {
        self.opened_at = None;
        let has_started = std::mem::take(&mut self.has_started);
        match std::mem::take(&mut self.has_progressed) {
            true => CloseOutcome::Progress,
            false if self.is_refused && has_started => CloseOutcome::Refused,
            false => CloseOutcome::NoProgress,
        }
    }
}

struct Daemon {
    scheduler: Scheduler,
    files: BTreeMap<TenantName, File>,
    now: Millis,
    openings: usize,
}

impl Daemon {
    fn new() -> Self {
        let scheduler = Scheduler::new(SLOTS, Clocks { system: 0, monotonic: 0 });
        let mut daemon = Self { scheduler, files: BTreeMap::new(), now: 0, openings: 0 };
        daemon.step(SchedulerInput::Notice(FileNotice::ListingComplete));
        daemon
    }

    /// Starts with the tenants `t0` to `t39`, which the webhook refuses.
    fn with_refused_tenants(has_backlog: bool) -> Self {
        let mut daemon = Self::new();
        for tenant in 0..REFUSED_TENANTS {
            daemon.change(&format!("t{tenant}"), |file| (file.is_refused, file.has_backlog) = (true, has_backlog));
        }
        daemon.run_while(|daemon| daemon.now < if has_backlog { 2 * SETTLED } else { SETTLED });
        daemon
    }

    fn change(&mut self, name: &str, change: impl FnOnce(&mut File)) {
        change(self.files.entry(name.into()).or_default());
        self.step(SchedulerInput::Notice(FileNotice::Changed(name.into())));
    }

    fn step(&mut self, input: SchedulerInput) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            for effect in self.scheduler.step(input, Clocks { system: self.now, monotonic: self.now }) {
                match effect {
                    SchedulerEffect::Inspect(name, _) => {
                        inputs.push(SchedulerInput::Inspected(name.clone(), self.files[&name].inspect(&name)));
                    }
                    SchedulerEffect::Open(name, _) => {
                        self.files.get_mut(&name).unwrap().opened_at = Some(self.now);
                        self.openings += 1;
                    }
                    SchedulerEffect::Close(name) => {
                        // Closing a file also answers its inspection.
                        inputs.retain(|input| !matches!(input, SchedulerInput::Inspected(other, _) if *other == name));
                        inputs.push(SchedulerInput::Closed(name.clone(), self.files.get_mut(&name).unwrap().close()));
                    }
                    _ => {}
                }
            }
        }
    }

    /// Returns for how long `condition` held.
    fn run_while(&mut self, condition: impl Fn(&Self) -> bool) -> Millis {
        let start = self.now;
        while condition(self) && self.now < start + 20 * SETTLED {
            self.now += STEP;
            let mut started = Vec::new();
            for (name, file) in &mut self.files {
                let open_for = file.opened_at.map_or(0, |at| self.now - at);
                if file.is_refused && open_for > file.start_time && !std::mem::replace(&mut file.has_started, true) {
                    started.push(name.clone());
                }
                file.has_progressed |= file.work.take_if(|(_, needed)| open_for >= *needed).is_some();
            }
            started.into_iter().for_each(|name| self.step(SchedulerInput::Requesting(name)));
            self.step(SchedulerInput::Tick);
        }
        self.now - start
    }

    /// Commits an event, and returns the time until it has reached its destination.
    fn latency(&mut self, name: &str, task: Task, needed: Millis) -> Millis {
        self.change(name, |file| (file.last_seq, file.work) = (file.last_seq + 1, Some((task, needed))));
        self.run_while(|daemon| daemon.files[name].work.is_some())
    }
}

fn deliver() -> Task {
    Task::Deliver("hook".into())
}

#[test]
fn file_that_needs_a_long_turn_does_not_queue_behind_refused_tenants() {
    let mut daemon = Daemon::with_refused_tenants(false);
    // These keep the slots contested, so that the first turn of the slow file ends after a second.
    for tenant in 0..3 * SLOTS {
        daemon.change(&format!("u{tenant}"), |file| file.work = Some((deliver(), 900)));
        if tenant == 0 {
            daemon.change("slow", |file| file.work = Some((deliver(), 1_500)));
        }
    }
    let waited = daemon.run_while(|daemon| daemon.files["slow"].work.is_some());
    assert!((2_500..8_000).contains(&waited), "{waited} ms");
}

#[test]
fn new_event_of_a_refused_tenant_goes_first() {
    for task in [deliver(), Task::Publish] {
        let mut daemon = Daemon::with_refused_tenants(false);
        for tenant in ["t3", "t17", "t39"] {
            let waited = daemon.latency(tenant, task.clone(), 20);
            assert!(waited < 400, "{task:?} of {tenant} after {waited} ms");
        }
    }
}

#[test]
fn refused_backlogs_leave_their_slots_to_a_healthy_one_although_they_grow() {
    let mut daemon = Daemon::with_refused_tenants(true);
    (0..REFUSED_TENANTS).for_each(|tenant| daemon.change(&format!("t{tenant}"), |file| file.last_seq += 1));
    daemon.change("healthy", |file| file.has_backlog = true);
    let waited = daemon.latency("healthy", deliver(), 500);
    assert!(waited < 700, "{waited} ms");
}

#[test]
fn repaired_tenant_waits_one_round_and_refused_ones_are_not_reopened_without_pause() {
    let mut daemon = Daemon::with_refused_tenants(false);
    daemon.run_while(|daemon| daemon.now < 10 * SETTLED);
    let start = daemon.now;
    let openings = daemon.openings;
    daemon.change("t20", |file| file.work = Some((deliver(), 20)));
    let waited = daemon.run_while(|daemon| daemon.files["t20"].work.is_some());
    // The longest delay, and a turn of one second for each of the others in a quarter of the slots.
    assert!(waited <= 30_000 + 1_000 * (REFUSED_TENANTS / (SLOTS / 4)) as Millis, "{waited} ms");
    daemon.run_while(|daemon| daemon.now < start + 60_000);
    assert!(daemon.openings - openings <= 3 * REFUSED_TENANTS, "{} openings", daemon.openings - openings);
}

#[test]
fn refused_tenant_whose_file_is_written_all_the_time_keeps_its_place() {
    let mut daemon = Daemon::with_refused_tenants(false);
    daemon.change("t20", |file| file.work = Some((deliver(), 20)));
    let start = daemon.now;
    while daemon.files["t20"].work.is_some() {
        assert!(daemon.now - start < 50_000, "the tenant gets no turn");
        daemon.change("t20", |_| {});
        let next = daemon.now + STEP;
        daemon.run_while(|daemon| daemon.now < next);
    }
}

#[test]
fn refused_tenants_do_not_use_up_their_long_turns_on_a_machine_where_every_file_is_slow_to_start() {
    let mut daemon = Daemon::new();
    let add_refused = |daemon: &mut Daemon, tenant| {
        daemon.change(&format!("t{tenant}"), |file| (file.is_refused, file.start_time) = (true, 1_200));
    };
    (0..REFUSED_TENANTS / 2).for_each(|tenant| add_refused(&mut daemon, tenant));
    daemon.run_while(|daemon| daemon.now < STEP);
    daemon.change("healthy", |file| file.work = Some((deliver(), 1_200)));
    daemon.run_while(|daemon| daemon.now < 2 * STEP);
    (REFUSED_TENANTS / 2..REFUSED_TENANTS).for_each(|tenant| add_refused(&mut daemon, tenant));
    let waited = daemon.run_while(|daemon| daemon.files["healthy"].work.is_some());
    // With turns of ten seconds in two slots, the twenty tenants ahead would take 100 s.
    assert!((2_200..25_000).contains(&waited), "{waited} ms");
}
