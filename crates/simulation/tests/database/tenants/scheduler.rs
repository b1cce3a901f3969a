//! How long the scheduler keeps an idle file open. The simulation covers everything else.

use outboxd_event::Millis;
use outboxd_event::time::Clocks;
use outboxd_tenants::scheduler::{CloseOutcome, Scheduler, SchedulerEffect, SchedulerInput};
use outboxd_tenants::types::{FileNotice, FileState, Inspection, Ownership, Task};

/// How long the file is open before its events are published.
const PUBLISH_TIME: Millis = 10;

/// Returns from when until when a file is open, if an application that stays connected commits at these times.
fn openings(commits: &[Millis]) -> Vec<(Millis, Millis)> {
    let at = |now| Clocks { system: now, monotonic: now };
    let notice = || SchedulerInput::Notice(FileNotice::Changed("a".into()));
    let mut scheduler = Scheduler::new(1, at(0));
    scheduler.step(SchedulerInput::Notice(FileNotice::ListingComplete), at(0));
    let mut openings = Vec::new();
    let mut opened_at = None;
    let mut is_pending = false;
    for now in 0..10_000 {
        let mut inputs = vec![SchedulerInput::Tick];
        if commits.contains(&now) {
            is_pending = true;
            inputs.push(notice());
        } else if is_pending && opened_at.is_some_and(|at| now - at >= PUBLISH_TIME) {
            is_pending = false;
            inputs.push(notice());
        }
        let inspection = || file(commits.partition_point(|at| *at <= now), is_pending);
        while let Some(input) = inputs.pop() {
            for effect in scheduler.step(input, at(now)) {
                match effect {
                    SchedulerEffect::Inspect(name, _) => inputs.push(SchedulerInput::Inspected(name, inspection())),
                    SchedulerEffect::Open(..) => opened_at = Some(now),
                    SchedulerEffect::Close(name) => {
                        openings.push((opened_at.take().unwrap(), now));
                        inputs.push(SchedulerInput::Closed(name, CloseOutcome::Progress));
                    }
                    _ => {}
                }
            }
        }
    }
    openings
}

fn file(events: usize, is_pending: bool) -> Inspection {
    Inspection::Ready(FileState {
        source: "s".into(),
        ownership: Ownership::Own,
        tasks: Vec::from_iter(is_pending.then_some((Task::Publish, 0))),
        last_seq: events as i64,
        has_backlog: false,
        locked_by: None,
        is_shared: true,
        needs_checkpoint: false,
    })
}

#[test]
fn file_is_closed_at_once_although_the_application_has_it_open() {
    let commits = [100, 1_000, 1_100, 1_200];
    assert_eq!(openings(&commits), commits.map(|at| (at, at + PUBLISH_TIME)));
}

#[test]
fn busy_file_is_not_reopened_for_each_event() {
    let commits = Vec::from_iter((100..=2_000).step_by(100));
    let [.., (opened, closed)] = openings(&commits)[..] else { panic!("{:?}", openings(&commits)) };
    assert!(opened == 600 && (2_200..2_250).contains(&closed), "{opened} to {closed}");
}
