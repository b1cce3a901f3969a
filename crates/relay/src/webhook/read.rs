//! The read of a webhook: new events, due deliveries, and whatever an operator has changed, all from one snapshot.

use foldhash::HashSet;
use rusqlite::Connection;

use crate::webhook::deliveries::{self, Queue};
use crate::webhook::fence::{Control, Fence};
use crate::webhook::order;
use crate::webhook::sweep::{self, SweepCursor};
use crate::webhook::types::{Lane, Prepared};
use outboxd_event::{AggregateKey, Millis, PendingEvent, Seq, limits};
use outboxd_store::outbox::floors;
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::Fenced;
use outboxd_store::outbox::rows::{self, HasEvents};
use outboxd_store::outbox::version_order::OrderCheck;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "read events for a webhook";

/// What to read. Without any of the optional parts, the job only confirms that this daemon is still the leader.
#[derive(Clone, Debug)]
pub struct ReadJob {
    pub fence: Fence,
    pub now: Millis,
    /// Read the events after this `seq`, or after the position if that is higher.
    pub new_after: Option<Seq>,
    /// The maximum number of new events.
    pub limit: usize,
    pub order_check: OrderCheck,
    /// Read these due deliveries, except those of the aggregates in `except`.
    pub due: Vec<DueRead>,
    pub except: HashSet<AggregateKey>,
    /// Look for scheduled events that have become due since this time. Otherwise they are found among the retries.
    pub scheduled_after: Option<Millis>,
    /// Continue the sweep from here.
    pub sweep: Option<SweepCursor>,
}

/// A request for the due deliveries of one lane.
#[derive(Clone, Copy, Debug)]
pub struct DueRead {
    pub lane: Lane,
    pub limit: usize,
    /// Events up to this `seq` are left out.
    pub after: Seq,
}

/// The earliest system time at which each [`Lane`] may have a due delivery that has not been read.
#[derive(Clone, Copy, Debug, Default)]
pub struct DueTimes(pub [Option<Millis>; 3]);

impl DueTimes {
    pub(crate) const NOW: Self = Self([Some(0); 3]);

    /// Returns the times of all deliveries of a webhook. The untried ones have a `due_at` of 0.
    pub(super) fn read(conn: &Connection, webhook: &str) -> Result<Self> {
        const SQL: &str = "SELECT
            (SELECT 0 FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due WHERE webhook = ?1 AND due_at = 0),
            (SELECT min(due_at) FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due
                WHERE webhook = ?1 AND due_at > 0)";
        let (untried, timed) = conn.fetch_one(SQL, [webhook], |row| row.try_into()).step(STEP)?;
        Ok(Self([untried, untried, timed]))
    }

    pub(super) fn of(&mut self, lane: Lane) -> &mut Option<Millis> {
        &mut self.0[lane as usize]
    }

    /// Keeps the earlier time of each lane.
    pub(super) fn merge(&mut self, other: Self) {
        for (at, other) in self.0.iter_mut().zip(other.0) {
            *at = at.iter().copied().chain(other).min();
        }
    }
}

/// The result of a [`ReadJob`]. `E` is the event as it is stored, or the request that was prepared for it.
#[derive(Clone, Debug)]
pub struct ReadOutput<E = Prepared> {
    pub generation: OutboxGeneration,
    pub control: Control,
    /// Events above the position, in commit order.
    pub new: Vec<ReadEvent<E>>,
    pub has_more_new: bool,
    /// Heads of queues whose time has come.
    pub due: Vec<ReadEvent<E>>,
    pub next_due: DueTimes,
    /// Events whose deliveries or status a write must bring up to date.
    pub outdated: Vec<Seq>,
    /// Where the sweep continues, or `None` if it has finished.
    pub sweep: Option<SweepCursor>,
}

/// An event with its state at one webhook.
#[derive(Clone, Debug)]
pub struct ReadEvent<E = Prepared> {
    pub seq: Seq,
    pub key: AggregateKey,
    pub event_id: String,
    pub created: Option<Millis>,
    pub eligibility: Eligibility,
    pub attempts: u32,
    pub failure: Option<LastFailure>,
    pub lane: Lane,
    pub content: E,
}

/// The last failure of an event, whether or not it was counted.
#[derive(Clone, Copy, Debug)]
pub struct LastFailure {
    pub at: Millis,
    /// How long the event had to wait after it.
    pub wait: Millis,
}

/// Whether the database allows an event to be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eligibility {
    Ready,
    /// Its aggregate has earlier deliveries that are unfinished or have failed.
    Queued,
    /// An event that was inserted later may precede it.
    Displaced,
    Scheduled,
    Discarded,
}

impl HasEvents for ReadOutput<Box<PendingEvent>> {
    fn events(&mut self) -> impl Iterator<Item = &mut PendingEvent> {
        self.due.iter_mut().chain(&mut self.new).map(|event| &mut *event.content)
    }
}

impl ReadOutput<Box<PendingEvent>> {
    /// Returns whether there is any event, in which case the WAL must be synced before the output is used.
    pub fn has_events(&self) -> bool {
        !self.new.is_empty() || !self.due.is_empty()
    }

    /// Replaces each event with what `prepare` makes of it. Once `has_time` returns false, the remaining events are left
    /// for the next read, so that slow expressions do not hold up the events that are ready.
    pub fn prepare(
        self,
        mut prepare: impl FnMut(&PendingEvent) -> Prepared,
        has_time: impl Fn() -> bool,
    ) -> Box<ReadOutput> {
        let mut convert = |events: Vec<ReadEvent<Box<PendingEvent>>>| {
            let mut prepared = Vec::with_capacity(events.len());
            for ReadEvent { seq, key, event_id, created, eligibility, attempts, failure, lane, content } in events {
                if !prepared.is_empty() && !has_time() {
                    return (prepared, true);
                }
                let content = if eligibility == Eligibility::Discarded { Prepared::Skip } else { prepare(&content) };
                prepared.push(ReadEvent { seq, key, event_id, created, eligibility, attempts, failure, lane, content });
            }
            (prepared, false)
        };
        let ReadOutput { generation, control, new, has_more_new, due, next_due, outdated, sweep } = self;
        let (due, has_due_left) = convert(due);
        let (new, has_new_left) = convert(new);
        let has_more_new = has_more_new || has_new_left;
        let next_due = if has_due_left { DueTimes::NOW } else { next_due };
        Box::new(ReadOutput { generation, control, new, has_more_new, due, next_due, outdated, sweep })
    }
}

impl ReadEvent<Box<PendingEvent>> {
    fn new(event: Box<PendingEvent>, eligibility: Eligibility) -> Self {
        let seq = event.seq;
        let key = event.key.clone();
        let event_id = event.event_id.clone();
        let created = event.created;
        Self {
            seq,
            key,
            event_id,
            created,
            eligibility,
            attempts: 0,
            failure: None,
            lane: Lane::Oldest,
            content: event,
        }
    }
}

impl ReadJob {
    pub fn run(&self, conn: &Connection) -> Result<Fenced<ReadOutput<Box<PendingEvent>>>> {
        self.fence.run(conn, |control| {
            let mut output = ReadOutput {
                generation: OutboxGeneration::read(conn)?,
                control,
                new: Vec::new(),
                has_more_new: false,
                due: Vec::new(),
                next_due: DueTimes::default(),
                outdated: Vec::new(),
                sweep: None,
            };
            if let Some(after) = self.new_after {
                self.read_new(conn, after.max(control.position), &mut output)?;
            }
            for due in &self.due {
                self.read_due(conn, *due, &mut output)?;
            }
            if let Some(after) = self.scheduled_after {
                self.find_scheduled(conn, after, &mut output.outdated)?;
            }
            if let Some(cursor) = self.sweep {
                output.sweep = sweep::scan(conn, &self.fence.webhook, cursor, self.now, &mut output.outdated)?;
            }
            floors::mark_stopped(conn, output.events())?;
            Ok(Fenced::Applied(output))
        })
    }

    fn read_new(&self, conn: &Connection, after: Seq, output: &mut ReadOutput<Box<PendingEvent>>) -> Result<()> {
        const DISCARDED: &str = "SELECT seq FROM outboxd_webhook_deliveries
            WHERE webhook = ?1 AND seq > ?2 AND seq <= ?3 AND state = 'discarded' ORDER BY seq";
        let webhook = &*self.fence.webhook;
        let (events, has_more) = rows::read_after(conn, after, self.limit)?;
        let Some(last) = events.last() else { return Ok(()) };
        let discarded: Vec<Seq> = conn.fetch_all(DISCARDED, (webhook, after, last.seq), |row| row.get(0)).step(STEP)?;
        // Listing a few queues is cheaper than looking up each event's.
        let queued = deliveries::queued_aggregates(conn, webhook, events.len().div_ceil(4))?;
        let may_be_queued = |key: &AggregateKey| queued.as_ref().is_none_or(|keys| keys.contains(key));
        let displaced = self.order_check.find_displaced(conn, events.iter().map(|event| &**event), has_more)?;
        output.has_more_new = has_more;
        for event in events {
            let eligibility = if discarded.binary_search(&event.seq).is_ok() {
                Eligibility::Discarded
            } else if is_scheduled(conn, &event, self.now)? {
                Eligibility::Scheduled
            } else if displaced.binary_search(&event.seq).is_ok() {
                Eligibility::Displaced
            } else if may_be_queued(&event.key) && deliveries::head(conn, Queue { webhook, key: &event.key })?.is_some()
            {
                Eligibility::Queued
            } else {
                Eligibility::Ready
            };
            output.new.push(ReadEvent::new(event, eligibility));
        }
        Ok(())
    }

    fn read_due(&self, conn: &Connection, due: DueRead, output: &mut ReadOutput<Box<PendingEvent>>) -> Result<()> {
        const SELECT: &str =
            "SELECT seq, aggregate_type, aggregate_id, due_at, state = 'pending', attempts, last_error_at
            FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due WHERE webhook = ?1 AND seq > ?2";
        let webhook = &*self.fence.webhook;
        let lane = due.lane;
        let order = match lane {
            Lane::Oldest => "due_at = 0 ORDER BY seq",
            Lane::Newest => "due_at = 0 ORDER BY seq DESC",
            Lane::Retry => "due_at > 0 ORDER BY due_at, seq",
        };
        let mut statement = conn.prepare_cached(&format!("{SELECT} AND {order}")).step(STEP)?;
        let mut found = statement.query((webhook, due.after)).step(STEP)?;
        let mut count = 0;
        let mut bytes = 0;
        while let Some(row) = found.next().step(STEP)? {
            let seq = row.get(0).step(STEP)?;
            let key = rows::key(row, 1).step(STEP)?;
            let due_at: Millis = row.get(3).step(STEP)?;
            let is_pending: bool = row.get(4).step(STEP)?;
            if due_at > self.now || count >= due.limit || bytes >= limits::WEBHOOK_READ_BYTES {
                *output.next_due.of(lane) = Some(due_at);
                break;
            }
            if is_pending && self.except.contains(&key) {
                continue;
            }
            count += 1;
            // An operator may have queued an earlier event in front of this one, or this one may be displaced.
            let is_next = is_pending && order::is_next(conn, Queue { webhook, key: &key }, seq)?;
            match if is_next { rows::read_event(conn, seq)? } else { None } {
                Some(event) if !is_scheduled(conn, &event, self.now)? => {
                    bytes += event.approx_size();
                    let attempts: u32 = row.get(5).step(STEP)?;
                    let failed_at: Option<Millis> = row.get(6).step(STEP)?;
                    let failure = failed_at.map(|at| LastFailure { at, wait: due_at.saturating_sub(at) });
                    output.due.push(ReadEvent { attempts, failure, lane, ..ReadEvent::new(event, Eligibility::Ready) });
                }
                _ => output.outdated.push(seq),
            }
        }
        Ok(())
    }

    fn find_scheduled(&self, conn: &Connection, after: Millis, outdated: &mut Vec<Seq>) -> Result<()> {
        const SQL: &str = "SELECT seq FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due
            WHERE webhook = ?1 AND due_at > ?2 AND due_at <= ?3 AND state = 'scheduled' LIMIT ?4";
        let params = (&*self.fence.webhook, after, self.now, limits::WEBHOOK_READ as i64);
        outdated.extend(conn.fetch_all(SQL, params, |row| row.get::<_, Seq>(0)).step(STEP)?);
        Ok(())
    }
}

/// Returns whether the application has scheduled an event for a time that is still ahead.
fn is_scheduled(conn: &Connection, event: &PendingEvent, now: Millis) -> Result<bool> {
    Ok(event.due_at > Some(now)
        && sweep::event_facts(conn, event.seq, now)?.is_some_and(|facts| facts.scheduled_at.is_some()))
}
