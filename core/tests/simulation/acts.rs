//! Fault injection: failures of the process, network, server, clock and disk, and actions of applications and
//! operators.

use outboxd_core::event::Millis;
use outboxd_core::message::Format;
use outboxd_core::outbox::{pause, replay};
use rusqlite::Connection;

use super::ledger::{Snapshot, event_id};
use super::plan::{Commit, Draft, Pace};
use super::plants::{self, Plant};
use super::world::{AckFate, Event, World};

/// A fault or action that can be injected at any effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Act {
    // Process.
    Crash,
    CrashPublisher,
    Stop,
    Freeze,
    FreezeForLong,
    // Network.
    CutLink,
    SilenceServer,
    LoseAck,
    DelayAck,
    RepeatAck,
    // Stream and server.
    FillStream,
    RefuseSubject,
    RefuseForGood,
    RefuseOddly,
    Purge,
    MakeStreamAnew,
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
    WriteKiller,
    RefuseRow,
    EmptyTables,
    // Operator.
    Pause,
    ChangeSubject,
    ChangeFormat,
    ChangeOnFailed,
    ChangePace,
    Discard,
    Retry,
    Replay,
    Correct,
    Restore,
}

impl Act {
    pub(crate) const ALL: [Act; 38] = [
        Act::Crash,
        Act::CrashPublisher,
        Act::Stop,
        Act::Freeze,
        Act::FreezeForLong,
        Act::CutLink,
        Act::SilenceServer,
        Act::LoseAck,
        Act::DelayAck,
        Act::RepeatAck,
        Act::FillStream,
        Act::RefuseSubject,
        Act::RefuseForGood,
        Act::RefuseOddly,
        Act::Purge,
        Act::MakeStreamAnew,
        Act::ChangeStream,
        Act::LoseLastMessages,
        Act::SetClockBack,
        Act::SetClockForward,
        Act::FillDisk,
        Act::CutPower,
        Act::LockDatabase,
        Act::DelayRead,
        Act::WriteEvent,
        Act::WriteKiller,
        Act::RefuseRow,
        Act::EmptyTables,
        Act::Pause,
        Act::ChangeSubject,
        Act::ChangeFormat,
        Act::ChangeOnFailed,
        Act::ChangePace,
        Act::Discard,
        Act::Retry,
        Act::Replay,
        Act::Correct,
        Act::Restore,
    ];
}

impl Act {
    /// Returns the faults that are most likely to expose a bug when they follow this one.
    pub(crate) fn companions(self) -> &'static [Act] {
        match self {
            // An unacknowledged event is then encoded differently when it is retried.
            Act::LoseAck | Act::DelayAck => &[Act::ChangeSubject, Act::ChangeFormat],
            // An operator discards events that appear to be stuck.
            Act::Crash | Act::CutLink => &[Act::Discard],
            // New rows reuse the sequence numbers of old ones.
            Act::EmptyTables | Act::Restore => &[Act::WriteEvent],
            _ => &Act::ALL,
        }
    }
}

/// A fault that stays in effect until it is healed.
#[derive(Debug)]
pub(crate) enum Trouble {
    Silence,
    FullStream,
    /// The stream does not cover the subjects of this aggregate.
    RefusedSubject(String),
    /// A daemon crashes whenever it publishes this event.
    Killer {
        id: String,
        aggregate: String,
    },
    /// The application writes nothing for a while.
    LongPause,
    FullDisk,
    Paused,
    RefusedRows,
    /// The database will be restored from this backup.
    Backup(Box<Connection>, Snapshot),
}

impl Trouble {
    /// Returns the aggregate that cannot be delivered until this fault is healed.
    pub(crate) fn aggregate(&self) -> Option<&str> {
        match self {
            Trouble::RefusedSubject(aggregate) | Trouble::Killer { aggregate, .. } => Some(aggregate),
            _ => None,
        }
    }
}

impl World {
    pub(crate) fn act(&mut self, fault: Act, daemon: usize, incarnation: u64) {
        match fault {
            Act::Crash => self.crash(daemon),
            Act::CrashPublisher => self.crash_publisher(daemon, incarnation),
            Act::Stop => self.stop(daemon),
            Act::Freeze => self.freeze(daemon, 3_000),
            Act::FreezeForLong => {
                self.freeze(daemon, 2 * self.plan.lease + 5_000);
                self.after(0, Event::Start);
            }
            Act::CutLink => self.cut(daemon),
            Act::SilenceServer => {
                self.troubles.silent = true;
                self.suffer(Trouble::Silence, 10_000);
            }
            Act::LoseAck => self.troubles.next_ack = Some(AckFate::Lost),
            Act::DelayAck => self.troubles.next_ack = Some(AckFate::Late(self.chance.within(1, 5_000))),
            Act::RepeatAck => self.troubles.next_ack = Some(AckFate::Twice),
            Act::FillStream => {
                self.stream.max_messages = Some(0);
                self.suffer(Trouble::FullStream, 10_000);
            }
            Act::RefuseSubject => {
                let aggregate = format!("a{}", self.chance.within(1, 4));
                self.refuse(&aggregate);
                self.suffer(Trouble::RefusedSubject(aggregate), 20_000);
            }
            Act::RefuseForGood => {
                for aggregate in (1..=self.chance.within(1, 3)).map(|number| format!("a{number}")) {
                    self.refuse(&aggregate);
                    self.troubles.lasting.push(Trouble::RefusedSubject(aggregate));
                }
                // By then all other events are delivered, so the next event follows a long period without acks.
                self.suffer(Trouble::LongPause, 90_000);
            }
            Act::RefuseOddly => self.stream.odd_refusals = self.chance.within(1, 4) as u32,
            Act::Purge => self.stream.purge(),
            Act::MakeStreamAnew => self.stream.make_anew(),
            Act::ChangeStream => self.change_stream(),
            Act::LoseLastMessages => {
                self.stream.lose_last(self.chance.within(1, 5).unsigned_abs());
                // The server crashed, so messages in transit to it are lost.
                self.dead_connections = self.lives;
                (0..self.daemons.len()).for_each(|daemon| self.cut(daemon));
            }
            Act::SetClockBack => self.ahead -= self.chance.within(1, 30_000),
            Act::SetClockForward => self.ahead += self.chance.within(1, 60_000),
            Act::FillDisk => {
                self.troubles.disk_is_full = true;
                self.suffer(Trouble::FullDisk, 3_000);
            }
            Act::CutPower => {
                for daemon in 0..self.daemons.len() {
                    if self.daemons[daemon].is_alive {
                        self.crash(daemon);
                    }
                }
                self.database.lose_power();
                let on_disk = std::mem::take(&mut self.on_disk);
                self.ledger.lost_power(&on_disk);
                self.on_disk = on_disk;
            }
            Act::LockDatabase => self.troubles.locked_until = self.now + self.chance.within(1, 8_000),
            Act::DelayRead => self.troubles.stale_by = self.chance.within(10, 3_000),
            Act::WriteEvent => {
                let aggregate = self.chance.within(1, 4) as u8;
                self.write_event_of(aggregate);
            }
            Act::WriteKiller => {
                let aggregate = self.chance.within(1, 4) as u8;
                let id = self.write_event_of(aggregate);
                self.troubles.lasting.push(Trouble::Killer { id, aggregate: format!("a{aggregate}") });
            }
            Act::RefuseRow => {
                self.troubles.refuse_next = true;
                self.suffer(Trouble::RefusedRows, 15_000);
            }
            Act::EmptyTables => {
                self.database.empty();
                self.ledger.go_back(&Snapshot::new());
                self.synced();
                self.tell_of_commit();
            }
            Act::Pause => {
                let now = self.wall();
                self.database.write(|tx| pause::begin(tx, "operator", now, None)).expect("a pause");
                self.tell_of_pause();
                self.suffer(Trouble::Paused, 10_000);
            }
            Act::ChangeSubject => {
                self.configuration.next_subject();
                self.reload();
            }
            Act::ChangeFormat => {
                let format = &mut self.configuration.format;
                *format = if *format == Format::Envelope { Format::CloudEvents } else { Format::Envelope };
                self.reload();
            }
            Act::ChangeOnFailed => {
                self.configuration.hold = !self.configuration.hold;
                self.ledger.begin_to_skip();
                self.reload();
            }
            Act::ChangePace => {
                self.configuration.pace = self.chance.pick(&Pace::ALL);
                self.reload();
            }
            Act::Discard => {
                let ids = self.some_events("pending", "failed");
                self.discard(&ids, false);
            }
            Act::Retry => {
                let ids = self.some_events("failed", "failed");
                self.retry(&ids);
            }
            Act::Replay => {
                let ids = self.some_events("published", "published");
                self.replay(&ids);
            }
            Act::Correct => {
                let ids = self.some_events("pending", "failed");
                ids.iter().for_each(|id| self.correct(id));
                self.retry(&ids);
            }
            Act::Restore => {
                let backup = (Box::new(self.database.backup()), self.ledger.snapshot());
                self.suffer(Trouble::Backup(backup.0, backup.1), 10_000);
            }
        }
    }

    fn suffer(&mut self, active_fault: Trouble, max_duration: Millis) {
        self.troubles.open += 1;
        let delay = self.chance.within(1, max_duration);
        self.after(delay, Event::Heal(active_fault));
    }

    pub(crate) fn heal(&mut self, active_fault: Trouble) {
        self.note(|| match &active_fault {
            Trouble::Backup(..) => "-- the database is restored from a backup".into(),
            other => format!("-- healed: {other:?}"),
        });
        match active_fault {
            Trouble::Silence => self.troubles.silent = false,
            Trouble::FullStream => {
                self.stream.max_messages = None;
                self.other_stream.max_messages = None;
            }
            Trouble::RefusedSubject(aggregate) => {
                self.stream.deaf_to.remove(&aggregate);
                self.other_stream.deaf_to.remove(&aggregate);
            }
            // Removing it from the list of persistent faults is enough.
            Trouble::Killer { .. } => {}
            Trouble::LongPause => {
                self.write_event_of(4);
            }
            Trouble::FullDisk => self.troubles.disk_is_full = false,
            Trouble::Paused => self.resume(),
            Trouble::RefusedRows => {
                self.troubles.refuse_next = false;
                self.troubles.refused_rows.clear();
            }
            Trouble::Backup(backup, snapshot) => {
                self.database.restore(&backup);
                self.ledger.go_back(&snapshot);
                self.synced();
                self.tell_of_commit();
            }
        }
    }

    fn refuse(&mut self, aggregate: &str) {
        self.stream.deaf_to.insert(aggregate.into());
        self.other_stream.deaf_to.insert(aggregate.into());
    }

    /// Returns whether publishing this message crashes the daemon.
    pub(crate) fn kills(&self, msg_id: &str) -> bool {
        let matches_event =
            |active_fault: &Trouble| matches!(active_fault, Trouble::Killer { id, .. } if id == event_id(msg_id));
        self.troubles.lasting.iter().any(matches_event)
    }

    fn write_event_of(&mut self, aggregate: u8) -> String {
        let id = format!("e{}", self.next_event);
        let planned = Draft { aggregate, delay: None, poison: None };
        self.write_events(&Commit { at: self.now, events: vec![planned], rolls_back: false });
        id
    }

    fn freeze(&mut self, daemon: usize, max_duration: Millis) {
        let length = self.chance.within(max_duration / 2, max_duration);
        self.daemons[daemon].frozen_until = Some(self.now + length);
    }

    pub(crate) fn resume(&mut self) {
        self.database.write(|tx| pause::resume(tx, "operator")).expect("a resume");
        self.tell_of_pause();
    }

    /// Notifies the daemons of a pause or resume after a short delay. A daemon that starts in the meantime reads the
    /// state from the database.
    fn tell_of_pause(&mut self) {
        const DELAY: Millis = 20;
        for daemon in 0..self.daemons.len() {
            self.after(DELAY, Event::Notice { daemon });
        }
    }

    /// Returns up to three random events that have either status.
    fn some_events(&mut self, status: &str, other_status: &str) -> Vec<String> {
        const SQL: &str = "SELECT event_id FROM outbox_events WHERE status IN (?1, ?2) ORDER BY seq";
        let mut statement = self.database.conn().prepare_cached(SQL).expect("the outbox");
        let rows = statement.query_map([status, other_status], |row| row.get(0)).expect("events");
        let ids: Vec<String> = rows.map(|id| id.expect("a text")).collect();
        drop(statement);
        ids.into_iter().filter(|_| self.chance.one_in(4)).take(3).collect()
    }

    /// Edits an event's payload as an operator would. The validation trigger allows this only for failed events,
    /// because the relay may already have read a pending one.
    fn correct(&mut self, id: &str) {
        const SQL: &str = "UPDATE outbox_events SET payload_json = ?2 WHERE event_id = ?1";
        let payload = format!(r#"{{"id":"{id}","corrected":{}}}"#, self.now);
        let is_guarded = self.plant != Some(Plant::CorrectsPending);
        let corrected = self.database.write(|tx| {
            plants::set_guards(tx, is_guarded)?;
            let changed = tx.execute(SQL, (id, &payload));
            plants::set_guards(tx, true)?;
            Ok(changed?)
        });
        self.note(|| format!("edited {id}: {corrected:?}"));
        if corrected.is_ok() {
            self.ledger.corrected(id, payload.into());
        }
    }

    fn replay(&mut self, ids: &[String]) {
        let options = replay::Manner { new_id: true, window: self.plan.duplicate_window, now: self.wall() };
        let changed = self.database.write(|tx| replay::replay(tx, "operator", ids, options)).expect("a replay");
        self.note(|| format!("replayed {changed:?}"));
        changed.done.iter().for_each(|id| self.ledger.replayed(id));
        self.synced();
        self.tell_of_commit();
    }
}
