use super::*;

fn idle(position: i64, last: i64) -> Observation {
    let log = Some(LogRange { first: 1, position, last, read_bytes: 0, free_bytes: u64::MAX });
    Observation {
        schema: 1,
        commits: 0,
        plan: PlanState::Current,
        log,
        comparison: None,
        is_writing: false,
        file: FileState::Shared { needs_checkpoint: false },
        changed_at: Instant::now(),
        may_be_copied: false,
        release_at: None,
        verify_at: None,
        compare_at: None,
        emitted: EmitState::default(),
    }
}

#[test]
fn idle_file_is_closed_and_later_pruned() {
    let mut schedule = Schedule::default();
    let start = Instant::now();
    assert_eq!(schedule.decide(&idle(1, 9), start), Action::Read { compare: false });
    assert_eq!(schedule.decide(&idle(9, 9), start), Action::Wait(LINGER));
    let prune_at = start + IDLE - jitter(9);
    let unused = Observation { file: FileState::Unused, ..idle(9, 9) };
    assert_eq!(schedule.decide(&unused, start), Action::Close(Some(prune_at)));
    assert_eq!(schedule.decide(&idle(9, 9), start + LINGER), Action::Close(Some(prune_at)));
    assert_eq!(schedule.decide(&idle(9, 9), start + IDLE), Action::Prune { seq: 9, is_long: false });
}

#[test]
fn prunes_rarely_coincide_with_a_script_that_writes_at_any_fixed_interval() {
    let start = Instant::now();
    let prune_after = |last| {
        let seen = Observation { file: FileState::Unused, ..idle(last, last) };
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
    let now = Instant::now();
    for position in [1, 30_000, 49_999] {
        assert_eq!(schedule.decide(&idle(position, 50_000 + position), now), Action::Read { compare: false });
    }
    assert_eq!(schedule.decide(&idle(50_001, 200_000), now), Action::Prune { seq: 1 + PRUNE_ROWS, is_long: true });
}

#[test]
fn what_was_known_about_a_longer_log_does_not_apply_after_a_restore() {
    let mut schedule = Schedule::default();
    let start = Instant::now();
    assert!(matches!(schedule.decide(&idle(50_000, 50_000), start), Action::Prune { .. }));
    assert_eq!(schedule.decide(&idle(10, 60_000), start), Action::Read { compare: false });

    let outdated = |position, last| Observation { plan: PlanState::Outdated, ..idle(position, last) };
    assert_eq!(schedule.decide(&outdated(10, 60_000), start), Action::Read { compare: false });
    assert_eq!(schedule.decide(&outdated(15, 15), start + SETTLE), Action::Repair { is_settled: true });
}

#[test]
fn repair_waits_for_the_end_of_a_migration_but_not_forever() {
    let mut schedule = Schedule::default();
    let start = Instant::now();
    let mut repairs = Vec::new();
    for second in 0..12 {
        let seen = Observation { schema: second.min(7), plan: PlanState::Outdated, ..idle(1, 1) };
        if let Action::Repair { is_settled } = schedule.decide(&seen, start + Duration::from_secs(second as u64)) {
            repairs.push((second, is_settled));
        }
    }
    assert_eq!(repairs[..2], [(5, false), (9, true)]);
}

/// Returns the first repair after a schema change, with its time in tenths of a second.
fn first_repair(transaction_at: impl Fn(u32) -> Option<i64>) -> Option<(u32, bool)> {
    let mut schedule = Schedule::default();
    let start = Instant::now();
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
    let decide = |seen| Schedule::default().decide(&seen, Instant::now());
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
    let now = Instant::now();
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
        Schedule::default().decide(&Observation { log, ..idle(9, 9) }, Instant::now())
    };
    assert_eq!(decide(100 << 20), Action::Wait(LINGER));
    assert_eq!(decide(6 << 20), Action::Prune { seq: 9, is_long: true });
}

#[test]
fn any_write_postpones_the_pruning_of_a_file_in_rollback_mode() {
    let mut schedule = Schedule::default();
    let start = Instant::now();
    let written_at = |changed_at| Observation { file: FileState::Rollback, changed_at, ..idle(9, 9) };
    assert_eq!(schedule.decide(&written_at(start), start), Action::Wait(LINGER));
    let later = start + ROLLBACK_IDLE - LINGER;
    let prune_at = later + ROLLBACK_IDLE - jitter(9);
    assert_eq!(schedule.decide(&written_at(later), later + LINGER), Action::Close(Some(prune_at)));
    assert_eq!(schedule.decide(&written_at(later), later + ROLLBACK_IDLE), Action::Prune { seq: 9, is_long: false });
}

#[test]
fn file_is_closed_until_a_round_or_the_next_chunk_is_due() {
    let now = Instant::now();
    let due_at = now + Duration::from_secs(1);
    let unused = Observation { file: FileState::Unused, ..idle(1, 1) };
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
    let start = Instant::now();
    let seen = Observation { changed_at: start, may_be_copied: true, ..idle(9, 9) };
    assert_eq!(schedule.decide(&seen, start), Action::Wait(LINGER));
    assert_eq!(schedule.decide(&seen, start + IDLE), Action::Close(Some(start + IDLE + COPY_RECHECK)));
    assert_eq!(schedule.decide(&seen, start + MAX_COPY_TIME), Action::Prune { seq: 9, is_long: false });
}

#[test]
fn wal_is_not_checkpointed_while_the_file_may_be_copied_but_not_forever() {
    let mut schedule = Schedule::default();
    let start = Instant::now();
    let file = FileState::Shared { needs_checkpoint: true };
    let seen = Observation { file, changed_at: start, may_be_copied: true, ..idle(1, 1) };
    assert_eq!(schedule.decide(&seen, start), Action::Wait(LINGER));
    assert_eq!(schedule.decide(&seen, start + IDLE), Action::Close(Some(start + IDLE + COPY_RECHECK)));
    assert_eq!(schedule.decide(&seen, start + MAX_COPY_TIME), Action::Checkpoint);
}

#[test]
fn checkpoint_follows_the_last_write_and_backs_off_while_it_is_blocked() {
    let mut schedule = Schedule::default();
    let start = Instant::now();
    let mut attempts = Vec::new();
    for second in 0..210 {
        let changed_at = start + Duration::from_secs(if second < 200 { 0 } else { 200 });
        let seen = Observation { file: FileState::Shared { needs_checkpoint: true }, changed_at, ..idle(1, 1) };
        if schedule.decide(&seen, start + Duration::from_secs(second)) == Action::Checkpoint {
            attempts.push(second);
        }
    }
    assert_eq!(attempts, [2, 4, 8, 16, 32, 64, 124, 184, 202, 204, 208]);
}
