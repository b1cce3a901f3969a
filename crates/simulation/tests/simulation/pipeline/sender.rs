//! The sending daemon and its application. The daemon takes over without an election, and runs one publisher.

use std::sync::Arc;
use std::time::Instant;

use outboxd_event::Millis;
use outboxd_relay::gate::GateInput;
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::leader::jobs::LeaderJob;
use outboxd_relay::leader::store::{self, LeadershipClaim};
use outboxd_relay::publisher::jobs::RecordResultsJob;
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherEnv, PublisherInput, PublisherStateMachine};
use outboxd_store::outbox::lease::{Epoch, Fenced};
use outboxd_store::outbox::{pause, rows, versions};
use outboxd_store::sqlite::error::Step;
use rusqlite::Connection;

use super::super::daemon::Configuration;
use super::client::Client;
use super::gate_effects::RunningGate;
use super::injected_bugs::InjectedBug;
use super::plan::{EffectKind, EventKind};
use super::receiver;
use super::server::STREAM;
use super::simulator::{NOBODY, Owner, Simulator};

const LEASE: Millis = 10_000;

/// What the daemon loses in a crash.
#[derive(Default)]
pub(super) struct Sender {
    pub(super) process: Owner,
    pub(super) epoch: Epoch,
    pub(super) client: Client,
    pub(super) gate: RunningGate,
    /// Whether the daemon has seen that publishing is paused.
    pub(super) is_paused: bool,
    publisher: Option<PublisherStateMachine>,
    last_ack: Millis,
    /// The publisher's next timer.
    alarm: Option<Millis>,
    /// When the writer runs the last job in its queue.
    last_write_at: Millis,
    /// The publisher knows the modified aggregates up to this entry.
    last_modification: i64,
}

pub(super) fn is_paused(conn: &Connection) -> bool {
    pause::read(conn).expect("the pause is read").is_some()
}

impl Simulator {
    /// Commits an event of the application.
    pub(super) fn write_event(&mut self, aggregate: i64, kind: EventKind) {
        const SQL: &str = "INSERT INTO outbox_events
            (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
            VALUES (?1, 'order', ?2, ?3, ?4, 1,
                json_object('event_id', ?1, 'capture', json_object(), 'data', json_object('id', ?2, 'phone', '555')))";
        let event_id = self.oracle.on_written(aggregate, self.now);
        let aggregate_id = format!("a{aggregate}");
        let event_type = if kind == EventKind::Unhandled { receiver::LATER_TYPE } else { receiver::HANDLED_TYPE };
        let written = self.outbox.write(|tx| {
            let version = versions::next(tx, "order", &aggregate_id)?;
            tx.prepare_cached(SQL)?.execute((&event_id, &aggregate_id, version, event_type)).step("write an event")
        });
        written.expect("the event is written");
        if kind == EventKind::Failing {
            self.make_handler_fail(&event_id);
        }
        self.log(|| format!("the application writes {event_id} of {aggregate_id}: {kind:?}"));
        self.notify_sender();
    }

    /// Records that the column `phone` is no longer published. The events that are pending keep it.
    pub(super) fn exclude_column(&mut self) {
        const SQL: &str = "INSERT OR REPLACE INTO outboxd_meta (key, value)
            VALUES ('exclusion order', json_object('type', 'order', 'columns', json_array('phone')))";
        self.oracle.on_column_excluded();
        if self.bug != Some(InjectedBug::RefillsExcludedColumn) {
            self.outbox.conn().execute(SQL, []).expect("the exclusion is recorded");
        }
    }

    pub(super) fn start_sender(&mut self) {
        self.log(|| "sender: starts".into());
        let settings = Configuration::with_lease(LEASE).settings(STREAM);
        let settings = Arc::new(RelaySettings { batch: self.settings.batch, ..settings });
        let job = LeaderJob::TakeOver(LeadershipClaim::Lock { crashed: true }, settings.clone());
        let now = self.system_time();
        let result = self.outbox.write(|tx| job.run(tx, Default::default(), Instant::now(), now, 0));
        let Ok(LeaderInput::TakeoverFinished(Some(leadership))) = result else { panic!("no takeover: {result:?}") };
        let epoch = leadership.epoch;
        let is_paused = is_paused(self.outbox.conn());
        let publisher =
            PublisherStateMachine::new(0, Partitioning::new(1), epoch, leadership.outbox, settings, is_paused);
        let process = self.next_id();
        self.sender = Sender { process, epoch, is_paused, publisher: Some(publisher), ..Sender::default() };
        self.on_pause_changed();
        self.step_gate(GateInput::TookOver(epoch));
        self.soon(process, Self::connect);
    }

    pub(super) fn crash_sender(&mut self, downtime: Millis) {
        if std::mem::take(&mut self.sender).process != NOBODY {
            self.after(downtime, NOBODY, Self::start_sender);
        }
    }

    /// Tells a running daemon about a commit.
    pub(super) fn notify_sender(&mut self) {
        if self.sender.process != NOBODY {
            self.soon(self.sender.process, Self::on_commit);
        }
    }

    fn on_commit(&mut self) {
        let is_paused = is_paused(self.outbox.conn());
        if std::mem::replace(&mut self.sender.is_paused, is_paused) != is_paused {
            self.on_pause_changed();
            self.step_publisher(PublisherInput::SetPaused(is_paused));
        }
        if rows::last_modification_id(self.outbox.conn()).expect("the modified rows") > 0 {
            self.submit_write(None, Self::read_modified);
        }
        self.step_publisher(PublisherInput::Wake);
    }

    fn read_modified(&mut self) {
        let Sender { epoch, last_modification, .. } = self.sender;
        let result = self.outbox.write(|tx| store::next_modified(tx, epoch, last_modification));
        let Ok(Fenced::Applied(modified)) = result else { panic!("the only daemon is fenced: {result:?}") };
        let Some(last) = modified.last() else { return };
        let last_id = last.id;
        self.sender.last_modification = last_id;
        let keys = modified.into_iter().map(|entry| entry.key).collect();
        self.step_publisher(PublisherInput::AggregatesModified { keys, last_id });
        self.submit_write(None, Self::read_modified);
    }

    /// Queues a job at the writer, which runs its jobs in order.
    pub(super) fn submit_write(&mut self, effect: Option<EffectKind>, job: impl FnOnce(&mut Self) + 'static) {
        let process = self.sender.process;
        self.sender.last_write_at = self.sender.last_write_at.max(self.now + self.rng.between(1, 10));
        self.after(self.sender.last_write_at - self.now, process, move |simulator| match effect {
            Some(effect) => simulator.perform(effect, process, job),
            None => job(simulator),
        });
    }

    /// Passes the result of an effect to the publisher.
    pub(super) fn reply(&mut self, input: PublisherInput) {
        self.after(1, self.sender.process, |simulator| simulator.step_publisher(input));
    }

    pub(super) fn step_publisher(&mut self, input: PublisherInput) {
        let now = self.system_time();
        let Sender { publisher: Some(publisher), gate, last_ack, .. } = &mut self.sender else { return };
        let environment = PublisherEnv {
            now,
            monotonic: self.now,
            connection: gate.machine.reported(),
            last_ack: *last_ack,
            max_rows_per_write: None,
            tracing_enabled: false,
        };
        let mut effects = Vec::new();
        publisher.step(input, &environment, &mut || self.rng.next_f64(), &mut effects);
        for effect in effects {
            self.perform_publisher_effect(effect);
        }
    }

    fn perform_publisher_effect(&mut self, effect: PublisherEffect) {
        let process = self.sender.process;
        match effect {
            PublisherEffect::Read(job) => self.soon(process, move |simulator| {
                simulator.reply(PublisherInput::RowsRead(job.run(simulator.outbox.conn())));
            }),
            PublisherEffect::ReadUnderOpenLease(job) => self.soon(process, move |simulator| {
                simulator.reply(PublisherInput::RowsReadAndLeased(job.run(simulator.outbox.conn())));
            }),
            PublisherEffect::ReadAndLease(job) => self.submit_write(Some(EffectKind::Lease), move |simulator| {
                let result = simulator.outbox.write(|tx| job.run(tx));
                simulator.reply(PublisherInput::RowsReadAndLeased(result));
            }),
            PublisherEffect::Lease(job) => self.submit_write(Some(EffectKind::Lease), move |simulator| {
                let result = simulator.outbox.write(|tx| job.run(tx));
                simulator.reply(PublisherInput::Leased(result));
            }),
            PublisherEffect::Renew(job) => self.submit_write(None, move |simulator| {
                let result = simulator.outbox.write(|tx| job.run(tx));
                simulator.reply(PublisherInput::Renewed(result));
            }),
            PublisherEffect::RecordResults(job) => {
                self.submit_write(Some(EffectKind::Record), move |simulator| simulator.record_results(&job));
            }
            PublisherEffect::Publish { generation, requests } => self.publish_through_gate(generation, requests),
            PublisherEffect::LookUp { groups, lookups } => self.look_up(groups, lookups),
            PublisherEffect::CheckStream => self.check_stream(),
            PublisherEffect::AdvanceLastAck(at) => self.sender.last_ack = self.sender.last_ack.max(at),
            PublisherEffect::WakeAt(at) => self.set_alarm(at - self.system_time()),
            PublisherEffect::Telemetry(_) => {}
            unexpected => panic!("no fault of this simulation causes {unexpected:?}"),
        }
    }

    fn record_results(&mut self, job: &RecordResultsJob) {
        let result = self.outbox.write(|tx| job.run(tx));
        for update in &job.request.updates {
            self.log(|| format!("sender: records e{} as {:?}", update.seq, update.update));
            self.oracle.on_recorded(update, self.now);
        }
        self.reply(PublisherInput::ResultsRecorded(result));
    }

    /// Sets the publisher's timer unless an earlier one is pending.
    fn set_alarm(&mut self, delay: Millis) {
        let at = self.now + delay;
        if self.sender.alarm.is_some_and(|pending| pending <= at) {
            return;
        }
        self.sender.alarm = Some(at);
        self.after(delay, self.sender.process, move |simulator| {
            if simulator.sender.alarm.take_if(|pending| *pending == at).is_some() {
                simulator.step_publisher(PublisherInput::Tick);
            }
        });
    }
}
