//! The discrete-event simulator that runs one seed.
//!
//! The clock jumps to the next event in the queue, and events with the same time run in the order in which they were
//! scheduled. The same plan therefore always produces the same trace.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use bytes::Bytes;
use outboxd_core::event::Millis;
use outboxd_core::message::WireMessage;
use outboxd_core::outbox::{insert, operate, pause};
use outboxd_core::relay::jobs::OwnerJob;
use outboxd_core::relay::lanes::Ticket;
use outboxd_core::relay::machine::{Effect, Input};
use outboxd_core::relay::owner::OwnerInput;
use outboxd_core::relay::stream::Sought;
use outboxd_core::sqlite::error::{Step, StoreError};
use outboxd_core::time;

use super::acts::{Act, Trouble};
use super::chance::Chance;
use super::database::Database;
use super::ledger::{Entry, Ledger, Snapshot};
use super::plan::{self, Commit, Draft, Kind, Moment, Plan, Poison, When};
use super::plants::Plant;
use super::relay::{Asked, Configuration, Daemon, Reading};
use super::stream::{Answer, State, Stream};

/// A scheduled event. One with a `daemon` is delayed while that daemon is frozen, and dropped if it has exited.
#[derive(Debug)]
pub(crate) enum Event {
    /// The application runs a transaction of the plan.
    Commit(usize),
    /// An operator retries or discards failed events.
    Tidy,
    Heal(Trouble),
    /// Injects a planned fault that follows another one.
    Strike(usize),
    /// Every daemon probes the stream.
    Refresh,

    /// A daemon starts.
    Start,
    /// Delivers an input to the leader election state machine.
    Own {
        daemon: usize,
        input: Box<OwnerInput>,
    },
    OwnerWrites {
        daemon: usize,
        job: Box<OwnerJob>,
    },
    /// A daemon has reread its configuration.
    Refreshed {
        daemon: usize,
    },
    /// The grace period of a shutdown has ended.
    Grace {
        daemon: usize,
    },
    /// A commit of another process becomes visible.
    Notice {
        daemon: usize,
    },
    Hear {
        daemon: usize,
        life: u64,
        input: Box<Input>,
    },
    Alarm {
        daemon: usize,
        life: u64,
    },
    Write {
        daemon: usize,
    },
    Read {
        daemon: usize,
        life: u64,
        job: Box<Reading>,
    },

    Connect {
        daemon: usize,
    },
    /// A replaced connection has run out of time to drain.
    Leave {
        daemon: usize,
        connection: u64,
    },
    /// A publish request reaches the server, even if its sender has exited.
    Arrive {
        daemon: usize,
        connection: u64,
        stream: &'static str,
        id: u64,
        messages: Vec<WireMessage>,
    },
    Answer {
        daemon: usize,
        connection: u64,
        id: u64,
        body: Answer,
    },
    Expire {
        daemon: usize,
        connection: u64,
        id: u64,
    },
    Look {
        daemon: usize,
        connection: u64,
    },
    Looked {
        daemon: usize,
        connection: u64,
        look: Look,
    },
    ReadBack {
        daemon: usize,
        connection: u64,
        id: u64,
        seq: u64,
        as_: outboxd_core::relay::decide::Duplicate,
    },
    Search {
        daemon: usize,
        connection: u64,
        life: u64,
        asked: Vec<(Ticket, usize)>,
        sought: Vec<Sought>,
    },
}

/// The result of a stream probe. `state` is `None` if the probe timed out.
#[derive(Debug)]
pub(crate) struct Look {
    pub(crate) number: u64,
    pub(crate) settled: u64,
    pub(crate) known: u64,
    pub(crate) state: Option<State>,
}

impl Event {
    fn daemon(&self) -> Option<usize> {
        match self {
            Event::Commit(_) | Event::Tidy | Event::Heal(_) | Event::Strike(_) | Event::Refresh | Event::Start => None,
            // The network and the server keep running while a daemon is frozen or dead.
            Event::Arrive { .. } => None,
            Event::Own { daemon, .. }
            | Event::Grace { daemon }
            | Event::OwnerWrites { daemon, .. }
            | Event::Refreshed { daemon }
            | Event::Notice { daemon }
            | Event::Hear { daemon, .. }
            | Event::Alarm { daemon, .. }
            | Event::Write { daemon }
            | Event::Read { daemon, .. }
            | Event::Connect { daemon }
            | Event::Leave { daemon, .. }
            | Event::Answer { daemon, .. }
            | Event::Expire { daemon, .. }
            | Event::Look { daemon, .. }
            | Event::Looked { daemon, .. }
            | Event::ReadBack { daemon, .. }
            | Event::Search { daemon, .. } => Some(*daemon),
        }
    }
}

/// The system time at the start of a run.
pub(crate) const BEGIN: Millis = 1_800_000_000_000;
/// All events must be delivered within this time after the last fault.
const PATIENCE: Millis = 300_000;
/// Queries for the aggregates with pending events and with failed events.
const PENDING: &str = "SELECT aggregate_id FROM outbox_events WHERE status = 'pending'";
const FAILED: &str = "SELECT aggregate_id FROM outbox_events WHERE status = 'failed'";
/// After this many extra rounds, the remaining faults are injected at any kind of effect.
const ENCORES: u32 = 2;
/// A run with more steps than this is assumed to be in a livelock.
const STEPS: u64 = 400_000;

/// The complete state of one simulation run.
pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) chance: Chance,
    /// The monotonic clock.
    pub(crate) now: Millis,
    /// The system clock minus the monotonic clock.
    pub(crate) ahead: Millis,
    pub(crate) begun: Instant,
    pub(crate) database: Database,
    /// The expected state at the last sync.
    pub(crate) on_disk: Snapshot,
    /// The configured stream. [`Fault::ChangeStream`] swaps it with `other_stream`.
    pub(crate) stream: Stream,
    pub(crate) other_stream: Stream,
    pub(crate) ledger: Ledger,
    pub(crate) daemons: Vec<Daemon>,
    pub(crate) configuration: Configuration,
    pub(crate) troubles: Troubles,
    pub(crate) plant: Option<Plant>,
    queue: BTreeMap<(Millis, u64), Event>,
    order: u64,
    /// The last number assigned to a publisher incarnation or a connection.
    pub(crate) lives: u64,
    /// Connections up to this number led to a server that crashed, so nothing more arrives over them.
    pub(crate) dead_connections: u64,
    /// For each lost connection, when its data in transit reaches the server, if ever.
    pub(crate) leftovers: BTreeMap<u64, Option<Millis>>,
    pub(crate) effects: Vec<Effect>,
    /// The number for the next event ID.
    pub(crate) next_event: usize,
    /// The number of planned commits that have not run yet.
    to_commit: usize,
    /// The indexes of the planned faults that have not been injected yet.
    strikes: BTreeSet<usize>,
    /// How many times an extra event was written because everything was delivered while faults remained.
    encores: u32,
    /// A fault to inject after the next publish, to cause the effect that a remaining fault waits for.
    opening: Option<Act>,
    performed: BTreeMap<Kind, u32>,
    /// The injected faults, each with its effect, or `None` if it was injected between effects.
    pub(crate) struck: Vec<(Act, Option<Kind>)>,
    /// When the last fault ended.
    calm_since: Option<Millis>,
    events: u64,
    /// The trace, or `None` if tracing is disabled.
    pub(crate) trace: Option<Vec<String>>,
}

/// The faults that are in effect, apart from those stored in the stream model.
#[derive(Debug, Default)]
pub(crate) struct Troubles {
    /// The number of scheduled heal events and follow-up faults.
    pub(crate) open: usize,
    /// Faults that are healed only after all unaffected events are delivered.
    pub(crate) lasting: Vec<Trouble>,
    /// Another program holds the write lock until this time.
    pub(crate) locked_until: Millis,
    pub(crate) disk_is_full: bool,
    /// Whether all replies from the server are dropped.
    pub(crate) silent: bool,
    /// The fault to apply to the next ack.
    pub(crate) next_ack: Option<AckFate>,
    /// An extra delay for the result of the next read.
    pub(crate) stale_by: Millis,
    /// Whether an application trigger rejects updates of the next row whose result is recorded.
    pub(crate) refuse_next: bool,
    pub(crate) refused_rows: BTreeSet<i64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckFate {
    Lost,
    Late(Millis),
    Twice,
}

impl World {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut world = Self {
            chance: Chance::new(!plan.seed),
            now: 0,
            ahead: BEGIN,
            begun: Instant::now(),
            database: Database::new(plan.seed, BEGIN),
            on_disk: Snapshot::new(),
            stream: Stream::new("EVENTS", 0, plan.duplicate_window),
            other_stream: Stream::new("OTHERS", 30, plan.duplicate_window),
            ledger: Ledger::default(),
            daemons: Vec::new(),
            configuration: Configuration::new(plan),
            troubles: Troubles::default(),
            plant: None,
            queue: BTreeMap::new(),
            order: 0,
            lives: 0,
            dead_connections: 0,
            leftovers: BTreeMap::new(),
            effects: Vec::new(),
            next_event: 1,
            to_commit: 0,
            strikes: (0..plan.strikes.len()).filter(|index| plan.has_strike(*index)).collect(),
            encores: 0,
            opening: None,
            performed: BTreeMap::new(),
            struck: Vec::new(),
            calm_since: None,
            events: 0,
            trace: None,
            plan: plan.clone(),
        };
        if !plan.hold {
            world.ledger.begin_to_skip();
        }
        for index in (0..plan.commits.len()).filter(|index| plan.has_commit(*index)) {
            world.to_commit += 1;
            world.after(plan.commits[index].at, Event::Commit(index));
        }
        world.synced();
        world.after(0, Event::Start);
        world.after(0, Event::Refresh);
        world
    }

    /// Returns the simulated system time.
    pub(crate) fn wall(&self) -> Millis {
        self.now + self.ahead
    }

    /// Returns the monotonic clock as an `Instant`, for the core APIs that take one.
    pub(crate) fn instant(&self) -> Instant {
        self.begun + Duration::from_millis(self.now.unsigned_abs())
    }

    pub(crate) fn after(&mut self, delay: Millis, event: Event) {
        self.order += 1;
        self.queue.insert((self.now + delay, self.order), event);
    }

    pub(crate) fn note(&mut self, text: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(line(self.now, &text()));
        }
    }

    /// Runs until all events are delivered or an invariant is violated.
    pub(crate) fn play(&mut self) {
        while self.ledger.broken.is_none() {
            self.events += 1;
            if self.is_over() {
                self.ledger.check_all(self.database.conn());
                return;
            }
            let Some(((at, _), event)) = self.queue.pop_first() else { break };
            self.now = self.now.max(at);
            Database::set_clock(self.wall());
            if self.calm_since.is_some_and(|since| self.now - since > PATIENCE) || self.events > STEPS {
                let waited = self.now - self.calm_since.unwrap_or(self.now);
                return self.ledger.undelivered(self.database.conn(), waited);
            }
            match event.daemon().map(|daemon| &self.daemons[daemon]) {
                Some(daemon) if !daemon.is_alive => {}
                Some(daemon) if daemon.frozen_until.is_some_and(|until| until > self.now) => {
                    let delay = daemon.frozen_until.unwrap_or(self.now) - self.now;
                    self.after(delay, event);
                }
                _ => self.happen(event),
            }
        }
    }

    /// Returns whether all commits have run, all faults have been injected and healed, and all events are delivered.
    fn is_over(&mut self) -> bool {
        if self.to_commit > 0 || self.troubles.open > 0 {
            self.calm_since = None;
            return false;
        }
        let is_first_check = self.calm_since.is_none();
        self.calm_since.get_or_insert(self.now);
        // Querying the database after every step would be slow, so only every eighth step checks.
        let is_done =
            (is_first_check || self.events.is_multiple_of(8)) && !self.has_open(PENDING) && !self.has_open(FAILED);
        if is_done && let Some(active_fault) = self.troubles.lasting.pop() {
            self.heal(active_fault);
            self.calm_since = None;
            return false;
        }
        if is_done && let Some(first) = self.strikes.first() {
            // The remaining faults need an effect to be injected at, so write another event.
            self.encores += 1;
            if let When::At { kind, .. } = self.plan.strikes[*first].when {
                self.opening = plan::opening(kind);
            }
            self.calm_since = None;
            self.act(Act::WriteEvent, 0, 0);
            return false;
        }
        is_done
    }

    /// Returns whether `sql` finds an aggregate that is not blocked by a persistent fault.
    fn has_open(&self, sql: &str) -> bool {
        let may_wait = |id: &str| self.troubles.lasting.iter().any(|active_fault| active_fault.aggregate() == Some(id));
        let mut statement = self.database.conn().prepare_cached(sql).expect("the outbox");
        let mut rows = statement.query([]).expect("the outbox");
        while let Some(row) = rows.next().expect("a row") {
            if !may_wait(row.get_ref(0).and_then(|id| Ok(id.as_str()?)).expect("a text")) {
                return true;
            }
        }
        false
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Commit(index) => self.commit(index),
            Event::Tidy => self.tidy(),
            Event::Heal(active_fault) => {
                self.troubles.open -= 1;
                self.heal(active_fault);
            }
            Event::Strike(index) => {
                self.troubles.open -= 1;
                let daemon = self.daemons.iter().position(|daemon| daemon.is_alive).unwrap_or(0);
                let incarnation = self.lives_of(daemon).first().copied().unwrap_or(0);
                self.fall(index, daemon, incarnation, None);
            }
            Event::Refresh => self.refresh(),
            Event::Start => self.start(),
            Event::Own { daemon, input } => self.own(daemon, *input),
            Event::OwnerWrites { daemon, job } => self.ask_writer(daemon, Asked::Owner(job)),
            Event::Refreshed { daemon } => self.refreshed(daemon),
            Event::Grace { daemon } => self.end(daemon),
            Event::Notice { daemon } => self.notice(daemon),
            Event::Hear { daemon, life: incarnation, input } => self.step(daemon, incarnation, *input),
            Event::Alarm { daemon, life: incarnation } => self.alarm(daemon, incarnation),
            Event::Write { daemon } => self.write(daemon),
            Event::Read { daemon, life: incarnation, job } => self.read(daemon, incarnation, &job),
            Event::Connect { daemon } => self.connect(daemon),
            Event::Leave { daemon, connection } => self.leave(daemon, connection),
            Event::Arrive { daemon, connection, stream, id, messages } => {
                self.arrive(daemon, connection, stream, id, &messages);
            }
            Event::Answer { daemon, connection, id, body } => self.on_answer(daemon, connection, id, body.as_deref()),
            Event::Expire { daemon, connection, id } => self.expire(daemon, connection, id),
            Event::Look { daemon, connection } => self.look(daemon, connection),
            Event::Looked { daemon, connection, look: probe } => self.on_looked(daemon, connection, probe),
            Event::ReadBack { daemon, connection, id, seq, as_: duplicate } => {
                self.read_back(daemon, connection, id, seq, duplicate)
            }
            Event::Search { daemon, connection, life: incarnation, asked: requests, sought: lookups } => {
                self.search(daemon, connection, incarnation, requests, &lookups);
            }
        }
    }

    /// Injects the fault, if any, that the plan has for this phase of this effect.
    pub(crate) fn strike(&mut self, daemon: usize, incarnation: u64, kind: Kind, phase: Moment) {
        if phase == Moment::Before {
            *self.performed.entry(kind).or_default() += 1;
        }
        let count = self.performed.get(&kind).copied().unwrap_or(0);
        if let Some(fault) = self.opening.take_if(|_| (kind, phase) == (Kind::Ship, Moment::After)) {
            self.note(|| format!("-- {fault:?}, to trigger the effect that the next fault needs"));
            return self.act(fault, daemon, incarnation);
        }
        let is_due = |index: &usize| match self.plan.strikes[*index].when {
            When::At { kind: planned_kind, nth, moment: planned_phase } => {
                let is_match =
                    if self.encores == 0 { (planned_kind, nth) == (kind, count) } else { planned_kind == kind };
                planned_phase == phase && (is_match || self.encores > ENCORES)
            }
            // Normally the previous fault schedules this one. This covers plans from which shrinking removed it.
            When::SoonAfter(_) => self.encores > 0 && !self.strikes.contains(&(index - 1)),
        };
        if let Some(index) = self.strikes.iter().copied().find(is_due) {
            self.strikes.remove(&index);
            self.fall(index, daemon, incarnation, Some(kind));
        }
    }

    /// Injects a planned fault and schedules its follow-up, if it has one.
    fn fall(&mut self, index: usize, daemon: usize, incarnation: u64, kind: Option<Kind>) {
        let fault = self.plan.strikes[index].act;
        self.struck.push((fault, kind));
        self.note(|| format!("-- {fault:?} at {kind:?} of daemon {daemon}"));
        let next = index + 1;
        if let Some(When::SoonAfter(delay)) = self.plan.strikes.get(next).map(|next| next.when)
            && self.strikes.remove(&next)
        {
            self.troubles.open += 1;
            self.after(delay, Event::Strike(next));
        }
        self.calm_since = None;
        self.act(fault, daemon, incarnation);
    }

    /// Runs a transaction of the plan.
    fn commit(&mut self, index: usize) {
        if self.troubles.locked_until > self.now {
            return self.after(self.troubles.locked_until - self.now, Event::Commit(index));
        }
        let commit = self.plan.commits[index].clone();
        self.to_commit -= 1;
        self.write_events(&commit);
        if self.to_commit == 0 {
            self.after(1_000, Event::Tidy);
        }
    }

    /// Runs an application transaction that inserts events.
    pub(crate) fn write_events(&mut self, commit: &Commit) {
        let (now, first) = (self.wall(), self.next_event);
        self.next_event += commit.events.len();
        let result = self.database.write(|tx| {
            let mut rows = Vec::new();
            for (number, planned) in commit.events.iter().enumerate() {
                rows.push(write_event(tx, planned, &format!("e{}", first + number), now)?);
            }
            // Returning an error rolls the transaction back.
            if commit.rolls_back { Err(StoreError::Refused(String::new())) } else { Ok(rows) }
        });
        match result {
            Ok(rows) => {
                self.note(|| {
                    let format_row = |row: &Written| format!("{} {}/{:.9}", row.seq, row.id, row.aggregate);
                    format!("committed {}", rows.iter().map(format_row).collect::<Vec<_>>().join(", "))
                });
                for Written { id, seq, aggregate, payload, draft: planned } in rows {
                    let (scheduled, poisoned) = (planned.delay.is_some(), planned.poison.is_some());
                    self.ledger.committed(id, seq, aggregate, payload, scheduled, poisoned);
                }
                self.tell_of_commit();
            }
            Err(StoreError::Refused(_)) => self.note(|| "rolled back".into()),
            Err(error) => panic!("the application cannot write: {error:?}"),
        }
    }

    /// Makes the database durable. Leases and operator commands sync, but the application's commits do not.
    pub(crate) fn synced(&mut self) {
        if self.plan.strikes.iter().any(|strike| strike.act == Act::CutPower) {
            self.database.sync();
            self.on_disk = self.ledger.snapshot();
        }
    }

    /// Notifies every daemon of a commit by another process.
    pub(crate) fn tell_of_commit(&mut self) {
        for daemon in 0..self.daemons.len() {
            if self.daemons[daemon].is_alive {
                let delay = self.chance.within(0, 2);
                self.after(delay, Event::Notice { daemon });
            }
        }
    }

    /// Acts as an operator: discards failed events that can never be published, retries the others, and ends any pause
    /// that a restore brought back. If failed events do not block their successors, it waits until all other events are
    /// delivered.
    fn tidy(&mut self) {
        self.after(5_000, Event::Tidy);
        if self.calm_since.is_none() || self.troubles.locked_until > self.now {
            return;
        }
        if pause::read(self.database.conn()).expect("a pause").is_some() {
            self.resume();
        }
        if !self.configuration.hold && self.has_open(PENDING) {
            return;
        }
        const SQL: &str = "SELECT event_id FROM outbox_events WHERE status = 'failed'";
        let failed: Vec<String> = {
            let mut statement = self.database.conn().prepare_cached(SQL).expect("the outbox");
            let rows = statement.query_map([], |row| row.get(0)).expect("failed events");
            rows.map(|id| id.expect("a text")).collect()
        };
        let (poisoned, others): (Vec<_>, Vec<_>) =
            failed.into_iter().partition(|id| self.ledger.entry(id).is_some_and(Entry::is_hopeless));
        if !poisoned.is_empty() {
            self.discard(&poisoned, true);
        }
        if !others.is_empty() {
            self.retry(&others);
        }
    }

    pub(crate) fn discard(&mut self, ids: &[String], even_if_stored: bool) {
        if self.discards_by_force() {
            self.discard_by_force(ids);
        }
        let changed = self.database.write(|tx| operate::discard(tx, "operator", ids, "a test", even_if_stored));
        let changed = changed.expect("a discard");
        self.note(|| format!("discarded {changed:?}"));
        changed.done.iter().for_each(|id| self.ledger.discarded(id));
        self.synced();
        self.tell_of_commit();
    }

    pub(crate) fn retry(&mut self, ids: &[String]) {
        let changed = self.database.write(|tx| operate::retry(tx, "operator", ids)).expect("a retry");
        self.note(|| format!("retried {changed:?}"));
        changed.done.iter().for_each(|id| self.ledger.retried(id));
        self.synced();
        self.tell_of_commit();
    }
}

/// Formats a line of the trace.
pub(crate) fn line(now: Millis, text: &str) -> String {
    const MAX_CHARS: usize = 400;
    format!("{now:>7} {}", text.chars().take(MAX_CHARS).collect::<String>())
}

struct Written {
    id: String,
    seq: i64,
    aggregate: String,
    payload: Bytes,
    draft: Draft,
}

fn write_event(
    tx: &rusqlite::Transaction<'_>,
    planned: &Draft,
    id: &str,
    now: Millis,
) -> outboxd_core::sqlite::error::Result<Written> {
    const SQL: &str =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, available_at) VALUES (?1, 'order', ?2, ?3, 'order.changed', 1, ?4,
        coalesce(?5, strftime('%Y-%m-%d %H:%M:%f', 'now')))";
    let aggregate = match planned.poison {
        // This exceeds the maximum subject length.
        Some(Poison::NoSubject) => format!("a{}{}", planned.aggregate, "x".repeat(1_100)),
        Some(Poison::TooLarge) | None => format!("a{}", planned.aggregate),
    };
    let padding = if planned.poison == Some(Poison::TooLarge) { 5_000 } else { 0 };
    let payload = format!(r#"{{"id":"{id}","filler":"{}"}}"#, "x".repeat(padding));
    let version = insert::next_version(tx, "order", &aggregate)?;
    let due = planned.delay.map(|delay| time::text(now + delay));
    tx.prepare_cached(SQL)
        .and_then(|mut s| s.execute((id, &aggregate, version, &payload, due)))
        .step("write an event")?;
    Ok(Written { id: id.into(), seq: tx.last_insert_rowid(), aggregate, payload: payload.into(), draft: *planned })
}
