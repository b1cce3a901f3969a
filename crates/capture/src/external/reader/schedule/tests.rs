use std::sync::LazyLock;

use super::*;

/// The time at which each test begins, and at which an [`idle`] file was last written.
static START: LazyLock<Instant> = LazyLock::new(Instant::now);

fn idle(position: i64, last: i64) -> Observation {
    let log = Some(LogRange { first: 1, position, last, read_bytes: 0, free_bytes: u64::MAX });
    Observation {
        schema: 1,
        commits: 0,
        plan: PlanState::Current,
        log,
        comparison: None,
        is_writing: false,
        journal: Journal::Wal,
        is_shared: true,
        restore_ends_at: None,
        changed_at: *START,
        copy: CopyEvidence::None,
        release_at: None,
        verify_at: None,
        mode: Mode::Triggers,
        short_log_delay: ROLLBACK_SHORT_LOG,
        compare_at: None,
        emitted: EmitState::default(),
    }
}

#[test]
fn idle_file_is_closed_and_later_pruned() {
    let mut schedule = Schedule::default();
    let start = *START;
    assert_eq!(schedule.decide(&idle(1, 9), start), Action::Read { compare: false });
    assert_eq!(schedule.decide(&idle(9, 9), start), Action::Wait(LINGER));
    let prune_at = start + IDLE - jitter(9);
    assert_eq!(schedule.decide(&idle(9, 9), start + LINGER), Action::Close(Some(prune_at)));
    assert_eq!(schedule.decide(&idle(9, 9), start + IDLE), Action::Prune { seq: 9, is_long: false });
}

#[test]
fn prunes_rarely_coincide_with_a_script_that_writes_at_any_fixed_interval() {
    let start = *START;
    let prune_after = |last| {
        let seen = Observation { changed_at: start - LINGER, ..idle(last, last) };
        let Action::Close(Some(at)) = Schedule::default().decide(&seen, start) else { panic!("no prune is due") };
        (at - start).as_millis()
    };
    let delays = Vec::from_iter((2..1_002).map(prune_after));
    for interval in 1_000..4_000 {
        let coinciding = delays.iter().filter(|delay| delay.abs_diff(interval) <= 2).count();
        let limit = if interval % 1_000 < 50 { 0 } else { 10 };
        assert!(coinciding <= limit, "{coinciding} of 1,000 prunes after {interval} ms");
    }
}

#[test]
fn long_log_is_pruned_only_up_to_the_end_of_a_transaction_that_was_read() {
    let mut schedule = Schedule::default();
    let now = *START;
    for position in [1, 30_000, 49_999] {
        assert_eq!(schedule.decide(&idle(position, 50_000 + position), now), Action::Read { compare: false });
    }
    assert_eq!(schedule.decide(&idle(50_001, 200_000), now), Action::Prune { seq: 1 + PRUNE_ROWS, is_long: true });
}

#[test]
fn what_was_known_about_a_longer_log_does_not_apply_after_a_restore() {
    let mut schedule = Schedule::default();
    let start = *START;
    assert!(matches!(schedule.decide(&idle(50_000, 50_000), start), Action::Prune { .. }));
    assert_eq!(schedule.decide(&idle(10, 60_000), start), Action::Read { compare: false });

    let outdated = |position, last| Observation { plan: PlanState::Outdated, ..idle(position, last) };
    assert_eq!(schedule.decide(&outdated(10, 60_000), start), Action::Read { compare: false });
    assert_eq!(schedule.decide(&outdated(15, 15), start + SETTLE), Action::Repair { is_settled: true });
}

#[test]
fn repair_waits_for_the_end_of_a_migration_but_not_forever() {
    let first_repair = |last_schema_change: u32, last_commit: u32| {
        let mut schedule = Schedule::default();
        let start = *START;
        let at = |second: u32| start + Duration::from_secs(second.into());
        (0..100).find_map(|second| {
            let schema = last_schema_change.min(second).into();
            let changed_at = at(last_commit.min(second));
            match schedule
                .decide(&Observation { schema, changed_at, plan: PlanState::Outdated, ..idle(1, 1) }, at(second))
            {
                Action::Repair { is_settled } => Some((second, is_settled)),
                _ => None,
            }
        })
    };
    assert_eq!(first_repair(7, 7), Some((9, true)));
    assert_eq!(first_repair(7, 12), Some((13, true)));
    assert_eq!(first_repair(7, 100), Some((17, true)));
    assert_eq!(first_repair(100, 100), Some((60, false)));
}

/// Returns the first repair after a schema change, with its time in tenths of a second.
fn first_repair(transaction_at: impl Fn(u32) -> Option<i64>) -> Option<(u32, bool)> {
    let mut schedule = Schedule::default();
    let start = *START;
    (0..700).find_map(|tenth| {
        let is_writing = transaction_at(tenth).is_some();
        let commits = transaction_at(tenth).unwrap_or(-1);
        let seen = Observation { plan: PlanState::Outdated, is_writing, commits, ..idle(1, 1) };
        match schedule.decide(&seen, start + tenth * Duration::from_millis(100)) {
            Action::Repair { is_settled } => Some((tenth, is_settled)),
            _ => None,
        }
    })
}

#[test]
fn long_transaction_is_a_step_of_the_migration_and_short_ones_are_not() {
    assert_eq!(first_repair(|tenth| (tenth < 25).then_some(1)), Some((44, true)));
    assert_eq!(first_repair(|tenth| (tenth < 120).then_some(1)), Some((139, true)));
    assert_eq!(first_repair(|tenth| (tenth == 20).then_some(1)), Some((21, true)));
    assert_eq!(first_repair(|tenth| Some(tenth.into())), Some((20, true)));
    assert_eq!(first_repair(|tenth| Some((tenth / 7).into())), Some((602, false)));
}

#[test]
fn missing_log_and_new_declarations_do_not_wait() {
    let decide = |seen| Schedule::default().decide(&seen, *START);
    assert_eq!(
        decide(Observation { plan: PlanState::Blocking, log: None, ..idle(1, 1) }),
        Action::Repair { is_settled: false }
    );
    assert_eq!(decide(Observation { plan: PlanState::Redeclared, ..idle(1, 1) }), Action::Repair { is_settled: true });
    assert_eq!(decide(Observation { plan: PlanState::Redeclared, ..idle(1, 5) }), Action::Read { compare: false });
}

#[test]
fn large_rows_are_pruned_beside_a_steady_writer_once_their_transaction_is_read() {
    let mut schedule = Schedule::default();
    let now = *START;
    let mut decide = |position, last, read_bytes| {
        let log = Some(LogRange { first: 1, position, last, read_bytes, free_bytes: u64::MAX });
        schedule.decide(&Observation { log, ..idle(position, last) }, now)
    };
    assert_eq!(decide(2, 2, 10), Action::Wait(LINGER));
    assert_eq!(decide(2, 9, 10), Action::Read { compare: false });
    assert_eq!(decide(5, 10, PRUNE_BYTES), Action::Read { compare: false });
    assert_eq!(decide(9, 11, 2 * PRUNE_BYTES), Action::Prune { seq: 9, is_long: true });
}

#[test]
fn log_is_pruned_earlier_on_a_nearly_full_disk() {
    let decide = |free_bytes| {
        let log = Some(LogRange { first: 1, position: 9, last: 9, read_bytes: 400_000, free_bytes });
        Schedule::default().decide(&Observation { log, ..idle(9, 9) }, *START)
    };
    assert_eq!(decide(100 << 20), Action::Wait(LINGER));
    assert_eq!(decide(6 << 20), Action::Prune { seq: 9, is_long: true });
}

#[test]
fn any_write_postpones_the_pruning_of_a_file_in_rollback_mode() {
    let mut schedule = Schedule::default();
    let start = *START;
    let written_at = |changed_at| Observation { journal: Journal::Rollback, changed_at, ..idle(9, 9) };
    assert_eq!(schedule.decide(&written_at(start), start), Action::Wait(LINGER));
    let later = start + ROLLBACK_SHORT_LOG - LINGER;
    let prune_at = later + ROLLBACK_IDLE - jitter(9);
    assert_eq!(schedule.decide(&written_at(later), later + LINGER), Action::Close(Some(prune_at)));
    assert_eq!(schedule.decide(&written_at(later), later + ROLLBACK_IDLE), Action::Prune { seq: 9, is_long: false });
}

#[test]
fn short_log_waits_for_an_hour_in_rollback_mode_unless_events_or_the_disk_need_the_prune() {
    let first_prune = |seen: Observation| {
        let mut schedule = Schedule::default();
        let mut decide = |second| schedule.decide(&seen, *START + Duration::from_secs(second));
        (0..5_000).find(|second| matches!(decide(*second), Action::Prune { .. }))
    };
    let short = Observation { journal: Journal::Rollback, ..idle(9, 9) };
    assert_eq!(first_prune(short), Some(3_600));
    assert_eq!(first_prune(Observation { copy: CopyEvidence::Open, ..short }), Some(4_200));
    let emitted = EmitState { removable: Removable::Some, ..EmitState::default() };
    assert_eq!(first_prune(Observation { emitted, ..short }), Some(13));
    let log = short.log.map(|log| LogRange { free_bytes: 6 << 20, ..log });
    assert_eq!(first_prune(Observation { log, ..short }), Some(13));
    assert_eq!(first_prune(Observation { log: idle(50_000, 50_000).log, ..short }), Some(0));
}

#[test]
fn file_is_closed_until_a_round_or_the_next_chunk_is_due() {
    let now = *START;
    let due_at = now + 2 * LINGER;
    let unused = Observation { changed_at: now - LINGER, ..idle(1, 1) };
    let round = Observation { verify_at: Some(due_at), ..unused };
    let chunk = Observation { comparison: Some(Priority::Background), compare_at: Some(due_at), ..unused };
    for (seen, action) in [(round, Action::Verify), (chunk, Action::Read { compare: true })] {
        let mut schedule = Schedule::default();
        assert_eq!(schedule.decide(&seen, now), Action::Close(Some(due_at)));
        assert_eq!(schedule.decide(&seen, due_at), action);
    }
}

#[test]
fn short_log_is_not_pruned_while_the_file_may_be_copied_but_not_forever() {
    let mut schedule = Schedule::default();
    let start = *START;
    let seen = Observation { changed_at: start, copy: CopyEvidence::Open, ..idle(9, 9) };
    assert_eq!(schedule.decide(&seen, start), Action::Wait(LINGER));
    assert_eq!(schedule.decide(&seen, start + IDLE), Action::Close(Some(start + IDLE + COPY_RECHECK)));
    assert_eq!(schedule.decide(&seen, start + MAX_COPY_TIME), Action::Prune { seq: 9, is_long: false });
}

#[test]
fn long_log_waits_for_a_copy_or_a_migration_but_not_forever() {
    let start = *START;
    let first_prune = |seen_at: &dyn Fn(i64) -> Observation| {
        let mut schedule = Schedule::default();
        (0..100).find(|second: &i64| {
            let now = start + Duration::from_secs(second.unsigned_abs());
            if let Action::Repair { is_settled } = schedule.decide(&seen_at(*second), now) {
                schedule.record_repair(is_settled, now);
            }
            matches!(schedule.decide(&seen_at(*second), now), Action::Prune { .. })
        })
    };
    let long = idle(50_000, 50_000);
    assert_eq!(first_prune(&|_| Observation { copy: CopyEvidence::Reading, ..long }), Some(0));
    assert_eq!(first_prune(&|_| Observation { copy: CopyEvidence::Reading, is_shared: false, ..long }), Some(60));
    assert_eq!(first_prune(&|schema| Observation { plan: PlanState::Outdated, schema, ..long }), Some(60));
}

#[test]
fn half_restored_files_are_not_compared() {
    let now = *START;
    let seen = Observation { comparison: Some(Priority::Urgent), restore_ends_at: Some(now + LINGER), ..idle(1, 1) };
    assert_eq!(Schedule::default().decide(&seen, now), Action::Wait(LINGER));
    assert_eq!(Schedule::default().decide(&seen, now + LINGER), Action::Read { compare: true });
}

#[test]
fn program_that_keeps_reading_postpones_a_repair_only_briefly() {
    let mut schedule = Schedule::default();
    let seen = Observation { plan: PlanState::Outdated, copy: CopyEvidence::Reading, is_shared: false, ..idle(1, 1) };
    let mut decide = |second| schedule.decide(&seen, *START + Duration::from_secs(second));
    assert_eq!((0..100).find(|second| matches!(decide(*second), Action::Repair { .. })), Some(10));
}
