//! Fault injection: failures of the process, network, server, clock and disk, and actions of applications and
//! operators.

use outboxd_event::Millis;
use outboxd_event::wire::body::BodyFormat;
use outboxd_store::outbox::{pause, replay};
use rusqlite::Connection;

use super::injected_bugs::{self, InjectedBug};
use super::oracle::{Snapshot, event_id};
use super::plan::{PlannedCommit, PlannedEvent, RateSettings};
use super::simulator::{AckFault, SimEvent, Simulator};

/// A fault or action that can be injected at any effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    // Process.
    Crash,
    CrashPublisher,
    Stop,
    Freeze,
    FreezePastLease,
    // Network.
    Disconnect,
    SilenceServer,
    LoseAck,
    DelayAck,
    DuplicateAck,
    // Stream and server.
    FillStream,
    RejectSubject,
    RejectSubjectLong,
    RejectUnknownCode,
    Purge,
    RecreateStream,
    ChangeStream,
    LoseLastMessages,
    // Clock and disk.
    SetClockBack,
    SetClockForward,
    FillDisk,
    CutPower,
    // Application.
    LockDatabase,
    DelayRead,
    WriteEvent,
    WriteCrashEvent,
    RejectRowUpdate,
    EmptyTables,
    // Operator.
    Pause,
    ChangeSubject,
    ChangeFormat,
    ChangeOnFailed,
    ChangeRate,
    Discard,
    Retry,
    Replay,
    EditPayload,
    Restore,
}

impl Fault {
    pub(crate) const ALL: [Fault; 38] = [
        Fault::Crash,
        Fault::CrashPublisher,
        Fault::Stop,
        Fault::Freeze,
        Fault::FreezePastLease,
        Fault::Disconnect,
        Fault::SilenceServer,
        Fault::LoseAck,
        Fault::DelayAck,
        Fault::DuplicateAck,
        Fault::FillStream,
        Fault::RejectSubject,
        Fault::RejectSubjectLong,
        Fault::RejectUnknownCode,
        Fault::Purge,
        Fault::RecreateStream,
        Fault::ChangeStream,
        Fault::LoseLastMessages,
        Fault::SetClockBack,
        Fault::SetClockForward,
        Fault::FillDisk,
        Fault::CutPower,
        Fault::LockDatabase,
        Fault::DelayRead,
        Fault::WriteEvent,
        Fault::WriteCrashEvent,
        Fault::RejectRowUpdate,
        Fault::EmptyTables,
        Fault::Pause,
        Fault::ChangeSubject,
        Fault::ChangeFormat,
        Fault::ChangeOnFailed,
        Fault::ChangeRate,
        Fault::Discard,
        Fault::Retry,
        Fault::Replay,
        Fault::EditPayload,
        Fault::Restore,
    ];
}

impl Fault {
    /// Returns the faults that are most likely to expose a bug when they follow this one.
    pub(crate) fn follow_ups(self) -> &'static [Fault] {
        match self {
            // An unacknowledged event is then encoded differently when it is retried.
            Fault::LoseAck | Fault::DelayAck => &[Fault::ChangeSubject, Fault::ChangeFormat],
            // An operator discards events that appear to be stuck.
            Fault::Crash | Fault::Disconnect => &[Fault::Discard],
            // New rows reuse the sequence numbers of old ones.
            Fault::EmptyTables | Fault::Restore => &[Fault::WriteEvent],
            _ => &Fault::ALL,
        }
    }
}

/// A fault that stays in effect until it is healed.
#[derive(Debug)]
pub(crate) enum ActiveFault {
    SilentServer,
    FullStream,
    /// The stream does not cover, or ignores, the subjects of this aggregate.
    RejectedSubject(String),
    /// A daemon crashes whenever it publishes this event.
    CrashEvent {
        id: String,
        aggregate: String,
    },
    /// The application writes nothing for a while.
    IdleApplication,
    FullDisk,
    Paused,
    RejectedRowUpdates,
    /// The database will be restored from this backup.
    PendingRestore(Box<Connection>, Snapshot),
}

impl ActiveFault {
    /// Returns the aggregate that cannot be delivered until this fault is healed.
    pub(crate) fn blocked_aggregate(&self) -> Option<&str> {
        match self {
            ActiveFault::RejectedSubject(aggregate) | ActiveFault::CrashEvent { aggregate, .. } => Some(aggregate),
            _ => None,
        }
    }
}

impl Simulator {
    pub(crate) fn inject(&mut self, fault: Fault, daemon: usize, incarnation: u64) {
        let modifies_rows = matches!(fault, Fault::Discard | Fault::Retry | Fault::Replay | Fault::EditPayload);
        if modifies_rows && self.now % 2 == 0 {
            self.database.skip_modification_ids();
        }
        match fault {
            Fault::Crash => self.crash(daemon),
            Fault::CrashPublisher => self.crash_publisher(daemon, incarnation),
            Fault::Stop => self.stop(daemon),
            Fault::Freeze => self.freeze(daemon, 3_000),
            Fault::FreezePastLease => {
                self.freeze(daemon, 2 * self.plan.lease + 5_000);
                self.schedule(0, SimEvent::Start);
            }
            Fault::Disconnect => self.disconnect(daemon),
            Fault::SilenceServer => {
                self.faults.silent = true;
                self.heal_later(ActiveFault::SilentServer, 10_000);
            }
            Fault::LoseAck => self.faults.next_ack = Some(AckFault::Lost),
            Fault::DelayAck => self.faults.next_ack = Some(AckFault::Delayed(self.rng.between(1, 5_000))),
            Fault::DuplicateAck => self.faults.next_ack = Some(AckFault::Duplicated),
            Fault::FillStream => {
                self.stream.max_messages = Some(0);
                self.heal_later(ActiveFault::FullStream, 10_000);
            }
            Fault::RejectSubject => {
                let aggregate = format!("a{}", self.rng.between(1, 4));
                self.reject_subjects_of(&aggregate);
                self.heal_later(ActiveFault::RejectedSubject(aggregate), 20_000);
            }
            Fault::RejectSubjectLong => {
                for aggregate in (1..=self.rng.between(1, 3)).map(|number| format!("a{number}")) {
                    self.reject_subjects_of(&aggregate);
                    self.faults.persistent.push(ActiveFault::RejectedSubject(aggregate));
                }
                // By then all other events are delivered, so the next event follows a long period without acks.
                self.heal_later(ActiveFault::IdleApplication, 90_000);
            }
            Fault::RejectUnknownCode => self.stream.unknown_errors = self.rng.between(1, 4) as u32,
            Fault::Purge => self.stream.purge(),
            Fault::RecreateStream => self.stream.recreate(),
            Fault::ChangeStream => self.change_stream(),
            Fault::LoseLastMessages => {
                self.stream.lose_last(self.rng.between(1, 5).unsigned_abs());
                // The server crashed, so messages in transit to it are lost.
                self.dead_connections = self.last_id;
                (0..self.daemons.len()).for_each(|daemon| self.disconnect(daemon));
            }
            Fault::SetClockBack => self.clock_offset -= self.rng.between(1, 30_000),
            Fault::SetClockForward => self.clock_offset += self.rng.between(1, 60_000),
            Fault::FillDisk => {
                self.faults.disk_is_full = true;
                self.heal_later(ActiveFault::FullDisk, 3_000);
            }
            Fault::CutPower => {
                for daemon in 0..self.daemons.len() {
                    if self.daemons[daemon].is_alive {
                        self.crash(daemon);
                    }
                }
                self.database.lose_power();
                let on_disk = std::mem::take(&mut self.on_disk);
                self.oracle.on_power_loss(&on_disk);
                self.on_disk = on_disk;
            }
            Fault::LockDatabase => self.faults.locked_until = self.now + self.rng.between(1, 8_000),
            Fault::DelayRead => self.faults.next_read_delay = self.rng.between(10, 3_000),
            Fault::WriteEvent => {
                let aggregate = self.rng.between(1, 4) as u16;
                self.write_event_for(aggregate);
            }
            Fault::WriteCrashEvent => {
                let aggregate = self.rng.between(1, 4) as u16;
                let id = self.write_event_for(aggregate);
                self.faults.persistent.push(ActiveFault::CrashEvent { id, aggregate: format!("a{aggregate}") });
            }
            Fault::RejectRowUpdate => {
                self.faults.reject_next_update = true;
                self.heal_later(ActiveFault::RejectedRowUpdates, 15_000);
            }
            Fault::EmptyTables => {
                self.database.clear();
                self.oracle.on_restore(&Snapshot::new());
                self.sync_database();
                self.notify_commit();
            }
            Fault::Pause => {
                let now = self.system_time();
                self.database.write(|tx| pause::begin(tx, "operator", now, None)).expect("a pause");
                self.notify_pause();
                self.heal_later(ActiveFault::Paused, 10_000);
            }
            Fault::ChangeSubject => {
                self.configuration.next_subject();
                self.reload();
            }
            Fault::ChangeFormat => {
                let format = &mut self.configuration.format;
                *format = if *format == BodyFormat::Envelope { BodyFormat::CloudEvents } else { BodyFormat::Envelope };
                self.reload();
            }
            Fault::ChangeOnFailed => {
                self.configuration.hold = !self.configuration.hold;
                self.oracle.skip_failed_events();
                self.reload();
            }
            Fault::ChangeRate => {
                self.configuration.rate_settings = self.rng.pick(&RateSettings::ALL);
                self.reload();
            }
            Fault::Discard => {
                let ids = self.sample_events("pending", "failed");
                self.discard(&ids, false);
            }
            Fault::Retry => {
                let ids = self.sample_events("failed", "failed");
                self.retry(&ids);
            }
            Fault::Replay => {
                let ids = self.sample_events("published", "published");
                self.replay(&ids);
            }
            Fault::EditPayload => {
                let ids = self.sample_events("pending", "failed");
                ids.iter().for_each(|id| self.edit_payload(id));
                self.retry(&ids);
            }
            Fault::Restore => {
                let backup = (Box::new(self.database.backup()), self.oracle.snapshot());
                self.heal_later(ActiveFault::PendingRestore(backup.0, backup.1), 10_000);
            }
        }
    }

    fn heal_later(&mut self, active_fault: ActiveFault, max_duration: Millis) {
        self.faults.awaiting_heal += 1;
        let delay = self.rng.between(1, max_duration);
        self.schedule(delay, SimEvent::Heal(active_fault));
    }

    pub(crate) fn heal(&mut self, active_fault: ActiveFault) {
        self.log(|| match &active_fault {
            ActiveFault::PendingRestore(..) => "-- the database is restored from a backup".into(),
            other => format!("-- healed: {other:?}"),
        });
        match active_fault {
            ActiveFault::SilentServer => self.faults.silent = false,
            ActiveFault::FullStream => {
                self.stream.max_messages = None;
                self.other_stream.max_messages = None;
            }
            ActiveFault::RejectedSubject(aggregate) => {
                self.stream.ignored_aggregates.remove(&aggregate);
                self.stream.uncovered_aggregates.remove(&aggregate);
                self.other_stream.uncovered_aggregates.remove(&aggregate);
            }
            // Removing it from the list of persistent faults is enough.
            ActiveFault::CrashEvent { .. } => {}
            ActiveFault::IdleApplication => {
                self.write_event_for(4);
            }
            ActiveFault::FullDisk => self.faults.disk_is_full = false,
            ActiveFault::Paused => self.resume(),
            ActiveFault::RejectedRowUpdates => {
                self.faults.reject_next_update = false;
                self.faults.rejected_rows.clear();
            }
            ActiveFault::PendingRestore(backup, snapshot) => {
                self.database.restore(&backup);
                self.oracle.on_restore(&snapshot);
                self.sync_database();
                self.notify_commit();
            }
        }
    }

    fn reject_subjects_of(&mut self, aggregate: &str) {
        self.stream.uncovered_aggregates.insert(aggregate.into());
        self.other_stream.uncovered_aggregates.insert(aggregate.into());
    }

    /// Returns whether publishing this message crashes the daemon.
    pub(crate) fn crashes_sender(&self, msg_id: &str) -> bool {
        let matches_event = |active_fault: &ActiveFault| matches!(active_fault, ActiveFault::CrashEvent { id, .. } if id == event_id(msg_id));
        self.faults.persistent.iter().any(matches_event)
    }

    pub(crate) fn write_event_for(&mut self, aggregate: u16) -> String {
        let id = format!("e{}", self.next_event);
        let planned = PlannedEvent { aggregate, delay: None, poison: None };
        self.write_events(&PlannedCommit { at: self.now, events: vec![planned], rolls_back: false });
        id
    }

    fn freeze(&mut self, daemon: usize, max_duration: Millis) {
        let length = self.rng.between(max_duration / 2, max_duration);
        self.daemons[daemon].frozen_until = Some(self.now + length);
    }

    pub(crate) fn resume(&mut self) {
        self.database.write(|tx| pause::resume(tx, "operator")).expect("a resume");
        self.notify_pause();
    }

    /// Notifies the daemons of a pause or resume after a short delay. A daemon that starts in the meantime reads the
    /// state from the database.
    fn notify_pause(&mut self) {
        const DELAY: Millis = 20;
        for daemon in 0..self.daemons.len() {
            self.schedule(DELAY, SimEvent::ExternalCommit { daemon });
        }
    }

    /// Returns up to three random events that have either status.
    fn sample_events(&mut self, status: &str, other_status: &str) -> Vec<String> {
        const SQL: &str = "SELECT event_id FROM outbox_events WHERE status IN (?1, ?2) ORDER BY seq";
        let mut statement = self.database.conn().prepare_cached(SQL).expect("the outbox");
        let rows = statement.query_map([status, other_status], |row| row.get(0)).expect("events");
        let ids: Vec<String> = rows.map(|id| id.expect("a text")).collect();
        drop(statement);
        ids.into_iter().filter(|_| self.rng.one_in(4)).take(3).collect()
    }

    /// Edits an event's payload as an operator would. The validation trigger allows this only for failed events,
    /// because the relay may already have read a pending one.
    fn edit_payload(&mut self, id: &str) {
        const SQL: &str = "UPDATE outbox_events SET payload_json = ?2 WHERE event_id = ?1";
        let payload = format!(r#"{{"id":"{id}","corrected":{}}}"#, self.now);
        let is_guarded = self.bug != Some(InjectedBug::EditsPendingPayload);
        let corrected = self.database.write(|tx| {
            injected_bugs::set_triggers_enabled(tx, is_guarded)?;
            let changed = tx.execute(SQL, (id, &payload));
            injected_bugs::set_triggers_enabled(tx, true)?;
            Ok(changed?)
        });
        self.log(|| format!("edited {id}: {corrected:?}"));
        if corrected.is_ok() {
            self.oracle.on_payload_edit(id, payload.into());
        }
    }

    fn replay(&mut self, ids: &[String]) {
        let options =
            replay::ReplaySettings { new_id: true, window: self.plan.duplicate_window, now: self.system_time() };
        let changed = self.database.write(|tx| replay::replay(tx, "operator", ids, options)).expect("a replay");
        self.log(|| format!("replayed {changed:?}"));
        changed.done.iter().for_each(|id| self.oracle.on_replay(id));
        self.sync_database();
        self.notify_commit();
    }
}
