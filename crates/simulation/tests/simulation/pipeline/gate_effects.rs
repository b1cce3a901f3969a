//! Feeds the sender's gate, and performs its effects.

use outboxd_event::Millis;
use outboxd_event::jetstream::types::PublishRequest;
use outboxd_event::time::Clocks;
use outboxd_relay::gate::{
    CompareError, Finding, Gate, GateEffect, GateInput, GateMemory, GateSettings, Job, JobId, JobResult,
};
use outboxd_relay::publisher::state_machine::PublisherInput;
use outboxd_relay::refill::jobs::WriteJob;
use outboxd_relay::refill::state_machine::{CheckInput, Obstacle};
use outboxd_relay::refill::stream::StreamHead;

use super::client::StreamInfo;
use super::injected_bugs::InjectedBug;
use super::plan::EffectKind;
use super::sender;
use super::server::Message;
use super::simulator::{NOBODY, Owner, Simulator};

pub(super) struct RunningGate {
    pub(super) machine: Gate,
    memory: GateMemory,
    /// The job in progress.
    pub(super) job: Owner,
    wake_at: Option<Millis>,
    /// The requests that wait for a recheck, each with its generation.
    held: Vec<(u64, Vec<PublishRequest>)>,
}

impl Default for RunningGate {
    fn default() -> Self {
        let settings = GateSettings { is_candidate: true, ..GateSettings::default() };
        let machine = Gate::new(settings, Clocks { system: 0, monotonic: 0 });
        Self { machine, memory: GateMemory::default(), job: NOBODY, wake_at: None, held: Vec::new() }
    }
}

impl Simulator {
    pub(super) fn on_connection_changed(&mut self) {
        let may_refill = self.settings.may_refill || self.bug == Some(InjectedBug::IgnoresRefillSetting);
        self.step_gate(GateInput::Connection { state: self.sender.client.state(), may_refill });
    }

    pub(super) fn on_pause_changed(&mut self) {
        let is_paused = self.sender.is_paused && self.bug != Some(InjectedBug::RefillsWhilePaused);
        self.step_gate(GateInput::Paused(is_paused));
    }

    pub(super) fn publish_through_gate(&mut self, generation: u64, requests: Vec<PublishRequest>) {
        self.sender.gate.held.push((generation, requests));
        self.step_gate(GateInput::Publishing);
        if !self.sender.gate.machine.holds_requests() {
            self.release_requests(true);
        }
    }

    pub(super) fn step_gate(&mut self, input: GateInput) {
        let now = Clocks { system: self.system_time(), monotonic: self.now };
        let RunningGate { machine, memory, .. } = &mut self.sender.gate;
        for effect in machine.step(input, memory, now) {
            self.perform_gate_effect(effect);
        }
    }

    fn perform_gate_effect(&mut self, effect: GateEffect) {
        match effect {
            GateEffect::Run(id, job) => {
                self.sender.gate.job = self.next_id();
                self.run_gate_job(id, job);
            }
            GateEffect::EndStep => self.sender.gate.job = NOBODY,
            GateEffect::Report(_) => self.reply(PublisherInput::Wake),
            GateEffect::Release { may_send } => self.release_requests(may_send),
            GateEffect::CheckStream => self.check_stream(),
            GateEffect::Reconnect(generation) => self.after(1, generation, Self::disconnect),
            GateEffect::Compared(_) => {}
            GateEffect::ShowFindings => {
                if self.sender.gate.memory.loss().is_some() {
                    self.oracle.on_loss_reported();
                }
            }
            GateEffect::Log(finding @ Finding::Loss(_)) => self.log(|| format!("sender: reports {finding:?}")),
            GateEffect::Log(finding) => self.log(|| format!("sender: publishes despite {finding:?}")),
            GateEffect::WakeAt(at) => self.set_gate_timer(at),
        }
    }

    fn set_gate_timer(&mut self, at: Option<Millis>) {
        self.sender.gate.wake_at = at;
        let Some(at) = at else { return };
        self.after((at - self.now).max(0), self.sender.process, move |simulator| {
            if simulator.sender.gate.wake_at == Some(at) {
                simulator.step_gate(GateInput::Tick);
            }
        });
    }

    fn release_requests(&mut self, may_send: bool) {
        for (generation, requests) in std::mem::take(&mut self.sender.gate.held) {
            self.publish(if may_send { generation } else { Owner::MAX }, requests);
        }
    }

    fn run_gate_job(&mut self, id: JobId, job: Job) {
        let owner = self.sender.gate.job;
        let finish = move |simulator: &mut Self, result| {
            simulator.after(1, owner, move |simulator| simulator.step_gate(GateInput::Finished(id, result)));
        };
        match job {
            // The outbox is never restored.
            Job::Compare(_) => self.soon(owner, move |simulator| {
                let result = simulator.stream_info().map(drop).ok_or(CompareError::Unanswered("no leader".into()));
                finish(simulator, JobResult::Compared(result));
            }),
            Job::ReadAck(ack) => self.soon(owner, move |simulator| {
                let is_recorded = ack.is_recorded(simulator.outbox.conn()).expect("the ack is read");
                finish(simulator, JobResult::IsRecorded(is_recorded));
            }),
            Job::ReadStreamUse(_) => panic!("the stream has its replicas"),
            Job::Read(job) => self.perform_soon(EffectKind::CheckOutbox, owner, move |simulator| {
                let input = simulator.run_check_job(|tx| job.run(tx));
                finish(simulator, JobResult::Check(input));
            }),
            Job::Write(job) => {
                let effect = (!matches!(job, WriteJob::PollLeases { .. })).then_some(EffectKind::CheckWrite);
                if let WriteJob::RecordLoss { .. } = job {
                    self.forget_acks();
                    if self.now % 2 == 0 {
                        self.outbox.skip_modification_ids();
                    }
                }
                // The writer also runs the job of a check that has been abandoned.
                self.submit_write(effect, move |simulator| {
                    let input = simulator.write_for_check(&job);
                    finish(simulator, JobResult::Check(input));
                });
            }
            Job::ReadHead => self.perform_soon(EffectKind::CheckStream, owner, move |simulator| {
                let input = match simulator.stream_info() {
                    Some(info) => CheckInput::HeadRead(simulator.stream_head(info)),
                    None => CheckInput::Obstructed(Obstacle::Unanswered("no leader".into())),
                };
                finish(simulator, JobResult::Check(input));
            }),
            Job::ReadIds { sequences, .. } => self.perform_soon(EffectKind::CheckStream, owner, move |simulator| {
                let input = simulator.read_ids(&sequences);
                finish(simulator, JobResult::Check(input));
            }),
        }
    }

    fn write_for_check(&mut self, job: &WriteJob) -> CheckInput {
        let input = self.run_check_job(|tx| job.run(tx, outboxd_admin::erase::excluded::remove_from));
        match (job, &input) {
            (WriteJob::RecordLoss { loss, .. }, CheckInput::LossRecorded(requeued)) => {
                self.log(|| {
                    let acks = loss.acks.iter().map(|lost| (&lost.ack.event_id, lost.ack.stream_seq, &lost.remedy));
                    format!("sender: requeues {:?} of {:?}", requeued.event_ids, Vec::from_iter(acks))
                });
                self.oracle.on_loss_recorded(loss, requeued, sender::is_paused(self.outbox.conn()), self.now);
                self.notify_sender();
            }
            (WriteJob::RecordStream { checked, .. }, CheckInput::StreamRecorded) => {
                self.log(|| format!("sender: records stream {} with {:?}", checked.created, checked.provisional));
                self.oracle.on_stream_recorded();
            }
            _ => {}
        }
        input
    }

    fn stream_head(&mut self, StreamInfo { created, last_seq, store }: StreamInfo) -> StreamHead {
        self.oracle.on_head_read();
        let last = self.server.stream.as_ref().and_then(|stream| stream.from(1).last()).filter(|_| last_seq > 0);
        self.corrupt_head(StreamHead {
            created,
            last_seq,
            last_stored_at: last.map(Message::stored_at),
            is_queue: self.settings.is_work_queue,
            server_time: Some(self.server_time()),
            store,
            ..StreamHead::default()
        })
    }

    fn read_ids(&mut self, sequences: &[u64]) -> CheckInput {
        let Some(stream) = &self.server.stream else { return CheckInput::StreamFailed("no stream".into()) };
        if self.sender.client.capabilities.as_ref().is_some_and(|expected| expected.created != stream.created) {
            self.oracle.on_replaced_during_check();
        }
        self.oracle.on_ids_read(stream, sequences);
        let read = |seq: &u64| Some((*seq, stream.messages.get(seq)?.msg_id.clone()));
        CheckInput::IdsRead(sequences.iter().filter_map(read).collect())
    }
}
