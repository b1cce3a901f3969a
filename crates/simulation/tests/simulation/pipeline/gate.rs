//! Holds a connection back from the publisher until the stream has been checked for lost events.
//!
//! This mirrors `restore_gate.rs`, `reported_connection.rs` and `stream_loss.rs` in `src/daemon`.

use outboxd_admin::refill::jobs::WriteJob;
use outboxd_admin::refill::state_machine::{CheckEffect, CheckInput, CheckReport, CheckSettings, LossCheck, Obstacle};
use outboxd_admin::refill::stream::StreamHead;
use outboxd_event::jetstream::types::ConnectionState;
use outboxd_relay::publisher::state_machine::PublisherInput;
use outboxd_store::outbox::lost_events::Ack;

use super::super::daemon::millis;
use super::client::{PROBE_INTERVAL, StreamInfo};
use super::injected_bugs::InjectedBug;
use super::plan::EffectKind;
use super::sender;
use super::server::{Message, STREAM, Stream};
use super::simulator::{NOBODY, Owner, Simulator};

pub(super) struct Gate {
    /// The state that the publisher sees.
    pub(super) reported: ConnectionState,
    /// The check in progress.
    pub(super) check: Owner,
    machine: Option<LossCheck>,
    /// The generation of the connection that has passed a check.
    checked: Option<u64>,
    /// Whether a pause has begun or ended since the last check began.
    has_pause_changed: bool,
    /// The lost ack that is being reported.
    lost: Option<Ack>,
}

impl Default for Gate {
    fn default() -> Self {
        let reported = ConnectionState::connecting(0);
        Self { reported, check: NOBODY, machine: None, checked: None, has_pause_changed: false, lost: None }
    }
}

impl Simulator {
    pub(super) fn on_connection_changed(&mut self) {
        if self.sender.client.capabilities.is_none() {
            self.sender.gate.check = NOBODY;
        }
        self.update_gate();
    }

    pub(super) fn on_pause_changed(&mut self) {
        let gate = &mut self.sender.gate;
        gate.has_pause_changed = true;
        if !self.sender.is_paused && gate.reported.capabilities().is_some() {
            gate.reported = ConnectionState::connecting(0);
        }
        self.update_gate();
    }

    /// Starts a check if the connection needs one, and otherwise passes the connection's state on.
    fn update_gate(&mut self) {
        let sender::Sender { gate, client, epoch, is_paused, .. } = &mut self.sender;
        if gate.check != NOBODY {
            return;
        }
        gate.lost.take_if(|ack| !ack.is_recorded(self.outbox.conn()).expect("the ack is read"));
        if std::mem::take(&mut gate.has_pause_changed) {
            gate.checked = None;
        }
        let may_check = !*is_paused || self.bug == Some(InjectedBug::RefillsWhilePaused);
        let needs_check = may_check && gate.checked != Some(client.generation);
        let Some(capabilities) = client.capabilities.as_ref().filter(|_| needs_check) else {
            gate.reported = client.state();
            return self.reply(PublisherInput::Wake);
        };
        let (machine, effect) = LossCheck::start(CheckSettings {
            epoch: *epoch,
            stream: STREAM.into(),
            stream_created: capabilities.created.clone(),
            may_refill: self.settings.may_refill || self.bug == Some(InjectedBug::IgnoresRefillSetting),
            was_checked: false,
            is_tenant: false,
            reported: gate.lost.clone(),
        });
        gate.machine = Some(machine);
        self.sender.gate.check = self.next_id();
        self.perform_check_effect(effect);
    }

    fn perform_check_effect(&mut self, effect: CheckEffect) {
        let check = self.sender.gate.check;
        match effect {
            CheckEffect::Read(job) => self.perform_soon(EffectKind::CheckOutbox, check, move |simulator| {
                let input = simulator.run_check_job(|tx| job.run(tx));
                simulator.step_check(check, input);
            }),
            CheckEffect::Write(job) => {
                let effect = (!matches!(job, WriteJob::PollLeases { .. })).then_some(EffectKind::CheckWrite);
                // The writer also runs the job of a check that has been abandoned.
                self.submit_write(effect, move |simulator| simulator.write_for_check(check, &job));
            }
            CheckEffect::ReadHead => self.perform_soon(EffectKind::CheckStream, check, move |simulator| {
                let input = match simulator.stream_info() {
                    Some(info) => CheckInput::HeadRead(simulator.stream_head(info)),
                    None => CheckInput::Obstructed(Obstacle::Unanswered("no leader".into())),
                };
                simulator.step_check(check, input);
            }),
            CheckEffect::ReadIds(sequences) => self.perform_soon(EffectKind::CheckStream, check, move |simulator| {
                let input = simulator.read_ids(&sequences);
                simulator.step_check(check, input);
            }),
            CheckEffect::Wait(delay) => {
                self.after(millis(delay), check, move |simulator| simulator.step_check(check, CheckInput::Waited));
            }
            CheckEffect::Finish(result) => self.finish_check(result),
        }
    }

    /// Passes the result of an effect to the check.
    fn step_check(&mut self, check: Owner, input: CheckInput) {
        self.after(1, check, |simulator| {
            let now = simulator.system_time();
            let machine = simulator.sender.gate.machine.as_mut().expect("a check is in progress");
            let effect = machine.step(input, now);
            simulator.perform_check_effect(effect);
        });
    }

    fn write_for_check(&mut self, check: Owner, job: &WriteJob) {
        let input = self.run_check_job(|tx| job.run(tx));
        if let (WriteJob::RecordLoss { loss, .. }, CheckInput::LossRecorded(requeued)) = (job, &input) {
            self.log(|| {
                let acks = loss.acks.iter().map(|lost| (&lost.ack.event_id, lost.ack.stream_seq, &lost.remedy));
                format!("sender: requeues {:?} of {:?}", requeued.event_ids, Vec::from_iter(acks))
            });
            self.oracle.on_loss_recorded(loss, requeued, sender::is_paused(self.outbox.conn()), self.now);
            self.notify_sender();
        }
        self.step_check(check, input);
    }

    fn stream_head(&self, StreamInfo { created, last_seq }: StreamInfo) -> StreamHead {
        let last = self.server.stream.as_ref().and_then(|stream| stream.from(1).last()).filter(|_| last_seq > 0);
        self.corrupt_head(StreamHead {
            created,
            first_seq: self.server.stream.as_ref().map_or(0, Stream::first_seq),
            last_seq,
            last_stored_at: last.map(Message::stored_at),
            max_age: 0,
            is_queue: self.settings.is_work_queue,
            displaces_messages: false,
            server_time: Some(self.server_time()),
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

    fn finish_check(&mut self, result: Result<CheckReport, Obstacle>) {
        self.log(|| format!("sender: the check ends with {result:?}"));
        let gate = &mut self.sender.gate;
        gate.check = NOBODY;
        let Ok(report) = result else {
            self.request_probe();
            return self.after(PROBE_INTERVAL, self.sender.process, Self::update_gate);
        };
        gate.checked = Some(self.sender.client.generation);
        if report.lost.is_some() {
            self.oracle.on_loss_reported();
        }
        if report.lost.is_some() || report.failure.is_none() {
            gate.lost = report.lost;
        }
        self.update_gate();
    }
}
