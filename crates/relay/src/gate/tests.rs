use super::*;
use crate::refill::jobs::{OutboxState, ReadJob, WriteJob};
use crate::refill::stream::StreamHead;
use outboxd_event::jetstream::types::{Gaps, StoreState};
use outboxd_store::outbox::checked_stream::CheckedStream;
use outboxd_store::outbox::provisional::SYNC_TIME;

/// A gate whose jobs see an outbox without rows.
struct Harness {
    gate: Gate,
    memory: GateMemory,
    now: Millis,
    store: StoreState,
    last_seq: u64,
    checked: Option<CheckedStream>,
    job: Option<(JobId, Job)>,
    wake_at: Option<Millis>,
    effects: Vec<GateEffect>,
}

impl Harness {
    fn new(server_run: Option<&str>) -> Self {
        let settings = GateSettings { is_candidate: true, ..GateSettings::default() };
        let gaps = Gaps { first_seq: 1, missing: 0 };
        Self {
            gate: Gate::new(settings, Clocks { system: 0, monotonic: 0 }),
            memory: GateMemory::default(),
            now: 1,
            store: StoreState { server_run: server_run.map(str::to_owned), is_remote: server_run.is_none(), gaps },
            last_seq: 0,
            checked: None,
            job: None,
            wake_at: None,
            effects: Vec::new(),
        }
    }

    /// Returns a leader that has published one event.
    fn publishing(server_run: Option<&str>) -> Self {
        let mut harness = Self::new(server_run);
        harness.step(GateInput::TookOver(7));
        harness.connect(1);
        harness.finish_jobs();
        harness.last_seq = 1;
        harness.step(GateInput::Acked(1));
        harness.effects.clear();
        harness
    }

    fn step(&mut self, input: GateInput) {
        for effect in self.gate.step(input, &mut self.memory, Clocks { system: self.now, monotonic: self.now }) {
            match effect {
                GateEffect::Run(id, job) => self.job = Some((id, job)),
                GateEffect::EndStep => self.job = None,
                GateEffect::WakeAt(at) => self.wake_at = at,
                other => self.effects.push(other),
            }
        }
    }

    fn connect(&mut self, generation: u64) {
        let capabilities = Arc::new(StreamCapabilities {
            stream: "EVENTS".into(),
            created: "then".into(),
            last_seq: self.last_seq,
            store: self.store.clone(),
            ..StreamCapabilities::default()
        });
        let state = ConnectionState::Up { generation, capabilities, unconfirmed_outage: None };
        self.step(GateInput::Connection { state, may_refill: true });
    }

    fn finish_job(&mut self, result: JobResult) {
        let (id, _) = self.job.take().expect("a job is running");
        self.step(GateInput::Finished(id, result));
    }

    fn finish_jobs(&mut self) {
        while let Some((_, job)) = self.job.clone() {
            let input = match job {
                Job::Compare(_) => {
                    self.finish_job(JobResult::Compared(Ok(())));
                    continue;
                }
                Job::Read(ReadJob::Begin { .. }) => CheckInput::Begun(Box::new(OutboxState {
                    previous: self.checked.clone(),
                    ..OutboxState::default()
                })),
                Job::Read(ReadJob::Sample { .. }) => CheckInput::Sampled(Vec::new()),
                Job::Read(ReadJob::Page { .. }) => CheckInput::PageRead { page: Vec::new(), published_rows: 0 },
                Job::ReadHead => CheckInput::HeadRead(StreamHead {
                    created: "then".into(),
                    last_seq: self.last_seq,
                    store: self.store.clone(),
                    ..StreamHead::default()
                }),
                Job::Write(WriteJob::RecordStream { checked, .. }) => {
                    self.checked = Some(*checked);
                    CheckInput::StreamRecorded
                }
                other => panic!("unexpected {other:?}"),
            };
            self.finish_job(JobResult::Check(input));
        }
    }

    fn wait(&mut self, duration: Millis) {
        self.now += duration;
        self.step(GateInput::Tick);
    }

    fn is_up(&self) -> bool {
        self.gate.reported().capabilities().is_some()
    }

    fn reason(&self) -> String {
        self.gate.reported().outage().expect("an outage").reason
    }
}

#[test]
fn connection_is_withheld_after_a_takeover_a_reconnect_and_a_pause() {
    let mut harness = Harness::new(Some("a"));
    harness.connect(1);
    assert!(!harness.is_up());
    harness.wait(TAKEOVER_WAIT);
    assert!(harness.is_up(), "a standby reports the actual state");
    let causes: [fn(&mut Harness); 3] = [
        |harness| harness.step(GateInput::TookOver(7)),
        |harness| harness.connect(2),
        |harness| {
            harness.step(GateInput::Paused(true));
            assert!(harness.is_up() && harness.job.is_none());
            harness.step(GateInput::Paused(false));
        },
    ];
    for cause in causes {
        cause(&mut harness);
        assert!(!harness.is_up());
        harness.finish_jobs();
        assert!(harness.is_up());
    }
    assert_eq!(harness.wake_at, None, "a sender that has published nothing has no timer");
}

#[test]
fn provisional_acks_are_recorded_again_after_a_restore_on_the_same_connection() {
    let mut harness = Harness::publishing(Some("a"));
    harness.checked.as_mut().expect("a record").provisional = None;
    harness.step(GateInput::TookOver(8));
    harness.finish_jobs();
    assert!(harness.is_up());
    assert!(harness.checked.expect("a record").provisional.is_some());
}

#[test]
fn comparison_is_skipped_only_if_the_server_refuses_it_on_this_connection() {
    let mut harness = Harness::new(Some("a"));
    harness.step(GateInput::TookOver(7));
    harness.connect(1);
    harness.wait(SLOW_STEP);
    assert_eq!(harness.reason(), COMPARING);
    harness.finish_job(JobResult::Compared(Err(CompareError::Unanswered("timeout".into()))));
    harness.wait(RETRY_DELAY);
    harness.wait(SLOW_STEP);
    assert!(harness.reason().ends_with("timeout"), "a retry keeps the reason");
    harness.connect(2);
    harness.finish_job(JobResult::Compared(Err(CompareError::Refused("closed".into()))));
    assert!(matches!(harness.job, Some((_, Job::Compare(7)))));
    harness.finish_job(JobResult::Compared(Err(CompareError::Refused("denied".into()))));
    harness.finish_jobs();
    assert!(harness.is_up());
    assert_eq!(harness.memory.restore_refusal.as_deref(), Some("denied"));
}

#[test]
fn result_of_an_abandoned_job_admits_nothing() {
    let mut harness = Harness::new(Some("a"));
    harness.connect(1);
    harness.step(GateInput::TookOver(7));
    let (abandoned, _) = harness.job.clone().unwrap();
    harness.step(GateInput::TookOver(8));
    harness.step(GateInput::Finished(abandoned, JobResult::Compared(Ok(()))));
    assert!(matches!(harness.job, Some((_, Job::Compare(8)))));
}

#[test]
fn server_whose_restart_is_visible_is_asked_only_for_the_confirmation() {
    let mut harness = Harness::publishing(Some("a"));
    assert!(harness.wake_at > Some(SYNC_TIME));
    harness.wait(SYNC_TIME - 1);
    harness.step(GateInput::Publishing);
    assert!(!harness.gate.holds_requests() && harness.job.is_none());
    harness.wait(harness.wake_at.unwrap() - harness.now);
    assert!(harness.is_up() && harness.job.is_some());
    harness.finish_jobs();
    assert_eq!(harness.checked.unwrap().provisional.unwrap().confirmed_seq, 1);
    assert_eq!(harness.wake_at, None);
}

#[test]
fn new_empty_sequences_start_a_recheck() {
    let mut harness = Harness::publishing(Some("a"));
    harness.store.gaps.first_seq = 2;
    harness.connect(1);
    assert!(harness.is_up() && harness.job.is_some());
    harness.finish_jobs();
    assert_eq!(harness.wake_at, None, "no ack is provisional after the purge");
}

#[test]
fn rechecks_behind_a_leaf_node_end_with_the_confirmation() {
    let mut harness = Harness::publishing(None);
    let mut rechecks = 0;
    while let Some(at) = harness.wake_at {
        harness.wait(at - harness.now);
        harness.finish_jobs();
        rechecks += 1;
    }
    assert_eq!(rechecks, 10);
    harness.wait(60_000);
    harness.step(GateInput::Publishing);
    assert!(!harness.gate.holds_requests());
}

#[test]
fn first_request_after_a_quiet_time_waits_for_a_recheck() {
    type Ending = fn(&mut Harness);
    let endings: [(Ending, bool); 4] = [
        (Harness::finish_jobs, true),
        (|harness| harness.wait(SLOW_STEP), false),
        (|harness| harness.step(GateInput::Paused(true)), false),
        (|harness| harness.finish_job(JobResult::Check(CheckInput::Obstructed(Obstacle::LossFound))), false),
    ];
    for (end, may_send) in endings {
        let mut harness = Harness::publishing(None);
        harness.wait(9_999);
        harness.step(GateInput::Publishing);
        assert!(!harness.gate.holds_requests());
        harness.wait(1);
        harness.step(GateInput::Publishing);
        assert!(harness.gate.holds_requests() && harness.is_up());
        end(&mut harness);
        assert!(harness.effects.contains(&GateEffect::Release { may_send }), "{:?}", harness.effects);
    }
}

#[test]
fn loss_that_a_recheck_finds_is_refilled_on_a_new_connection() {
    let mut harness = Harness::publishing(None);
    harness.wait(30_000);
    harness.finish_job(JobResult::Check(CheckInput::Obstructed(Obstacle::LossFound)));
    assert!(harness.effects.contains(&GateEffect::Reconnect(1)));
    harness.wait(60_000);
    assert!(!harness.is_up() && harness.job.is_none());
    harness.connect(2);
    harness.finish_jobs();
    assert!(harness.is_up());
}
