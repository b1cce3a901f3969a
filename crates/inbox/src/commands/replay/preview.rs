//! Finds out what a replay would do, and whether it has to be refused. Only reads.
//!
//! The caller passes the stream's messages up to the position to a [`Preview`], in order. If it has skipped the beginning
//! of the stream, it then passes the messages of [`Preview::sequences_to_confirm`].

mod coverage;
mod forecast;
mod placement;
mod refusal;
mod stream_head;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;
use std::time::Duration;

use rusqlite::Connection;

use super::{ReplayOrder, check_deliveries, check_inbox};
use crate::apply::evidence::Evidence;
use crate::handlers::inboxes::Inbox;
use crate::handlers::sql;
use crate::rules::admission::{self, Admission, Arrival, Record, ReplayFacts, SkipReason};
use crate::rules::digest;
use crate::rules::fingerprint::Fingerprint;
use crate::rules::passed::{self, EventsBeforeStart};
use crate::rules::selection::{Selection, event_time};
use crate::rules::start::Progress;
use crate::store::dedupe_records::DedupeRecords;
use crate::store::record_summary::RecordSummary;
use crate::store::replay::Expected;
use crate::store::waiting::index;
use crate::store::{durables, position};
use crate::types::{HandlerAction, InboxPosition, MessageMarker};
use coverage::Coverage;
pub use forecast::{Forecast, HandlerForecast, SideEffect, SourceForecast};
use outboxd_event::inbound::identity::{InboundEvent, identify};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, limits, time};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use placement::Placement;
pub use refusal::Refusal;
pub use stream_head::StreamHead;

const STEP: &str = "preview a replay";

const SHOWN_TYPES: usize = 5;

/// The number of messages that a consumer delivers in the time that fetching one takes, on a distant link.
const MESSAGES_PER_FETCH: u64 = 20;

/// The end of the year 9999. Every record that a preview sees will be old when the replay begins.
const END_OF_TIME: Millis = 253_402_300_799_999;

/// The settings outside the inbox's own that a preview depends on.
#[derive(Clone, Copy, Debug, Default)]
pub struct PreviewSettings {
    /// Whether `inbox.deliver` is `new`.
    pub is_only_new: bool,
    /// `retention.published`. Zero keeps the events for ever.
    pub published_retention: Duration,
}

/// The result of a preview.
#[derive(Clone, Debug)]
pub struct ReplayPlan {
    pub forecast: Forecast,
    /// `None` if no event is selected.
    pub order: Option<ReplayOrder>,
    /// Whether the messages that the stream has removed from its beginning may have had events since `--from`.
    pub may_lack_history: bool,
    /// Whether the stream's limits are about to remove an event that would run.
    pub is_expiring: bool,
    /// A value of `--from` for which both of these are false.
    pub safe_from: Millis,
    /// Set if the stream has lost messages with selected events, and the records cannot show that they are back.
    pub lost_period: Option<LostPeriod>,
    /// The time of the earliest late event of a few sources, unless the stream may lack events since then.
    pub late_sources: BTreeMap<String, Millis>,
    /// The sources of the tenants whose name was given as `--source`.
    pub tenant_sources: BTreeSet<String>,
    /// A value of `--from` that leaves out the events from before the inbox began, if any would run.
    pub after_beginning: Option<Millis>,
    /// The patterns of `--type` that match no event.
    pub unmatched_patterns: Vec<String>,
    /// A few types of the selected events for which no handler is configured.
    pub unhandled_types: BTreeSet<String>,
}

/// The time for which a stream may lack events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostPeriod {
    /// A value of `--from` that leaves out every event that may be missing.
    pub complete_from: Millis,
    /// The time of the earliest event that would run, if it is from the period and has therefore been refilled.
    pub refilled_from: Option<Millis>,
}

/// Some events, and the range of their times.
#[derive(Clone, Copy, Debug, Default)]
struct TimeSpan {
    events: u64,
    times: Option<(Millis, Millis)>,
}

impl TimeSpan {
    fn add(&mut self, at: Millis) {
        self.events += 1;
        self.times = Some(self.times.map_or((at, at), |(first, last)| (first.min(at), last.max(at))));
    }

    fn times(self) -> Option<RangeInclusive<Millis>> {
        self.times.map(|(first, last)| first..=last)
    }
}

/// An aggregate with an event that would run.
#[derive(Clone, Copy, Debug, Default)]
struct AggregateState {
    highest_version: i64,
    is_unordered: bool,
    /// Whether an applied event follows that would not run.
    is_overtaken: bool,
}

/// The events that one handler would get.
#[derive(Clone, Copy, Debug, Default)]
struct HandlerEvents {
    all: u64,
    /// Those that may have been applied, and are older than `retention.published`.
    old: u64,
}

/// Collects the findings about one replay.
pub struct Preview<'a> {
    conn: &'a Connection,
    inbox: &'a Inbox,
    selection: Selection,
    progress: Progress,
    events_before_start: EventsBeforeStart,
    /// See [`lost_until`].
    lost_until: Option<Millis>,
    records: RecordSummary,
    /// The outbox may have forgotten the events that were emitted before this time.
    emitted_since: Option<Millis>,
    placement: Placement,
    coverage: Coverage,
    now: Millis,
    /// The first sequences that are selected, up to [`limits::REPLAY_LISTED_MESSAGES`].
    selected: Vec<u64>,
    selected_messages: u64,
    /// The events that have a record, if [`Self::needs_everything`].
    recorded_events: u64,
    stored_until: i64,
    /// When the stream stored the first event that would run.
    first_run_at: Option<Millis>,
    /// The times of the events that would run.
    running: TimeSpan,
    /// The events that have been counted, up to [`limits::REPLAY_PREVIEW_EVENTS`].
    seen: HashSet<Fingerprint>,
    /// The same limit applies.
    aggregates: HashMap<Fingerprint, AggregateState>,
    /// The events by the index of their handler.
    handlers: BTreeMap<usize, HandlerEvents>,
    forecast: Forecast,
    table_event_type: Option<String>,
    unhandled_types: BTreeSet<String>,
    expired: TimeSpan,
    before_inbox: TimeSpan,
}

impl<'a> Preview<'a> {
    /// # Errors
    /// Returns a [`Refusal`] if the state of the database rules a replay out.
    pub fn new(
        conn: &'a Connection,
        inbox: &'a Inbox,
        selection: Selection,
        settings: PreviewSettings,
        now: Millis,
    ) -> Result<Self> {
        let snapshot = conn.unchecked_transaction().step(STEP)?;
        let position = check_inbox(&snapshot, inbox)?;
        let passed = position::read_passed(&snapshot, &inbox.settings.durable)?;
        let records = RecordSummary::read(&snapshot, &inbox.settings, now)?;
        let retention = settings.published_retention;
        inbox.clear_replay_indexes();
        Ok(Self {
            conn,
            inbox,
            coverage: Coverage::new(&selection),
            selection,
            events_before_start: passed.events_before_start(&position.stream_created, settings.is_only_new),
            lost_until: lost_until(&snapshot, inbox, &position)?,
            emitted_since: (!retention.is_zero()).then(|| now.saturating_sub(millis(retention))),
            placement: Placement::new(index::read_rows(&snapshot, inbox.name())?, position.acked_seq),
            progress: Progress { position, passed },
            records,
            now,
            selected: Vec::new(),
            selected_messages: 0,
            recorded_events: 0,
            stored_until: 0,
            first_run_at: None,
            running: TimeSpan::default(),
            seen: HashSet::new(),
            aggregates: HashMap::new(),
            handlers: BTreeMap::new(),
            forecast: Forecast::default(),
            table_event_type: None,
            unhandled_types: BTreeSet::new(),
            expired: TimeSpan::default(),
            before_inbox: TimeSpan::default(),
        })
    }

    /// Returns the inbox's progress, at whose position the preview ends.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Adds the next messages that match the inbox's filter.
    pub fn add(&mut self, messages: &[InboundMessage]) -> Result<()> {
        let snapshot = self.conn.unchecked_transaction().step(STEP)?;
        let is_again = self.selection.is_again;
        let evidence = Evidence::read(&snapshot, self.inbox, is_again, END_OF_TIME, self.records.pruned_until)?;
        let records = DedupeRecords::new(&snapshot);
        for message in messages {
            self.stored_until = self.stored_until.max(message.stored_at);
            let identified = identify(message);
            self.placement.on_message(message.stream_seq, || identified.as_ref().ok().map(Fingerprint::of));
            let Ok(event) = identified else { continue };
            self.coverage.on_event(message, &event);
            let is_selected = self.selection.contains(message, &event);
            if is_selected {
                self.add_selected(message.stream_seq);
            }
            let is_late = !is_selected && coverage::is_late(&self.selection, self.inbox, &records, message, &event)?;
            let is_counted = is_selected || is_late || self.needs_everything();
            if is_counted && !self.is_first_message(&event) {
                continue;
            }
            if self.needs_everything() {
                self.recorded_events += u64::from(records.contains(&self.inbox.dedupe_key(&event))?);
            }
            if !is_selected {
                if is_late {
                    self.forecast.late_events += 1;
                    self.coverage.on_late(message, &event);
                }
                self.add_left_out(&records, &event)?;
                continue;
            }
            let facts = evidence.examine(&records, message, &event, None)?.facts;
            match admission::decide(Arrival::Replayed(facts)) {
                Admission::Process | Admission::ProcessAgain => self.add_run(message, &event, facts),
                Admission::Skip(reason) => {
                    self.add_skipped(message, &event, reason);
                    self.add_left_out(&records, &event)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the sequences of the waiting events whose place in the stream is still in doubt.
    pub fn sequences_to_confirm(&self) -> BTreeSet<u64> {
        if self.lost_until.is_some() { self.placement.unconfirmed_sequences() } else { BTreeSet::new() }
    }

    /// Compares the waiting events with messages from before those that were [added](Self::add).
    pub fn confirm(&mut self, messages: &[InboundMessage]) {
        for message in messages {
            self.placement.on_message(message.stream_seq, || Fingerprint::of_message(message));
        }
    }

    /// Returns whether the operator means to remove effects of any age.
    fn needs_everything(&self) -> bool {
        self.selection.is_again && self.selection.from.is_none()
    }

    fn add_selected(&mut self, seq: u64) {
        self.selected_messages += 1;
        if self.selected.len() < limits::REPLAY_LISTED_MESSAGES {
            self.selected.push(seq);
        }
    }

    /// Returns the selected sequences, if fetching them is faster than reading the stream from the first one on.
    fn sequences_to_fetch(&self) -> Vec<u64> {
        let is_complete = self.selected.len() as u64 == self.selected_messages;
        let span = self.selected.first().map_or(0, |first| self.progress.position.acked_seq.saturating_sub(*first));
        let is_sparse = self.selected_messages * MESSAGES_PER_FETCH <= span;
        if is_complete && is_sparse { self.selected.clone() } else { Vec::new() }
    }

    fn is_first_message(&mut self, event: &InboundEvent<'_>) -> bool {
        let event = Fingerprint::of(event);
        if self.seen.len() < limits::REPLAY_PREVIEW_EVENTS {
            self.seen.insert(event)
        } else {
            !self.seen.contains(&event)
        }
    }

    fn add_run(&mut self, message: &InboundMessage, event: &InboundEvent<'_>, facts: ReplayFacts) {
        self.forecast.events += 1;
        self.first_run_at.get_or_insert(passed::millis(MessageMarker::of(message)));
        self.forecast.dead_letters += u64::from(facts.is_dead_letter);
        self.forecast.waiting_events += u64::from(facts.is_waiting);
        self.coverage.on_run(message, event);
        self.placement.on_run(event);
        let at = event_time(message);
        self.running.add(at);
        if let Some(index) = self.inbox.handler_index(&event.event_type) {
            let may_be_applied = facts.is_again && !facts.is_dead_letter && !facts.is_waiting;
            let events = self.handlers.entry(index).or_default();
            events.all += 1;
            events.old += u64::from(may_be_applied && self.emitted_since.is_some_and(|since| at < since));
        }
        if event.aggregate_id.is_some() && self.aggregates.len() < limits::REPLAY_PREVIEW_EVENTS {
            let aggregate = self.aggregates.entry(Fingerprint::of_aggregate(event)).or_default();
            let version = event.aggregate_version.unwrap_or(aggregate.highest_version);
            aggregate.is_unordered |= version < aggregate.highest_version;
            aggregate.highest_version = aggregate.highest_version.max(version);
        }
        // With `--from`, the operator has said where to begin, and is only warned of events that are new to the inbox.
        let is_known = facts.record != Record::None || facts.is_dead_letter || facts.is_waiting;
        let is_exempt = self.selection.from.is_some() && is_known;
        if !is_exempt && self.events_before_start.contains(message.stream_seq, at) {
            self.before_inbox.add(at);
        }
    }

    fn add_skipped(&mut self, message: &InboundMessage, event: &InboundEvent<'_>, reason: SkipReason) {
        self.forecast.skipped.add(reason);
        if reason == SkipReason::Expired {
            self.expired.add(event_time(message));
        }
        if self.inbox.handler(&event.event_type).is_none() {
            self.placement.on_unhandled(event);
            if self.unhandled_types.len() < SHOWN_TYPES {
                self.unhandled_types.insert(event.event_type.to_string());
            }
        }
        if reason == SkipReason::TableHandler {
            self.table_event_type.get_or_insert_with(|| event.event_type.to_string());
        }
    }

    /// Notes an event that would not run. If it has been applied, the earlier events of its aggregate come after it.
    fn add_left_out(&mut self, records: &DedupeRecords<'_>, event: &InboundEvent<'_>) -> Result<()> {
        let aggregate = self.aggregates.get_mut(&Fingerprint::of_aggregate(event));
        if let Some(aggregate) = aggregate.filter(|aggregate| !aggregate.is_overtaken) {
            aggregate.is_overtaken = records.contains(&self.inbox.dedupe_key(event))?;
        }
        Ok(())
    }

    /// Ends the preview.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the replay could repeat an event unasked, or would rebuild only a part.
    pub fn finish(self, head: StreamHead) -> Result<ReplayPlan> {
        if let Some(refusal) = self.find_refusal(head) {
            return Err(refusal.into());
        }
        let first_selected = self.selected.first().copied();
        if let Some(first) = first_selected {
            check_deliveries(self.conn, self.inbox, &self.selection, first.saturating_sub(1))?;
        }
        let forecast = self.complete_forecast()?;
        let lost_period = self.lost_period();
        let sequences = self.sequences_to_fetch();
        let mut late_sources = self.coverage.late_sources;
        late_sources.retain(|_, earliest| self.lost_until.is_none_or(|until| until < *earliest));
        let handlers = digest::of_handlers(&self.inbox.settings);
        let position = self.progress.position;
        let may_lack_history = self.selection.from.is_some_and(|from| head.may_have_removed(from));
        let configured = self.handlers.keys().filter_map(|index| self.inbox.settings.handlers.get(*index));
        let expected = Expected {
            until_seq: position.acked_seq,
            messages: self.selected_messages,
            sequences,
            handlers: configured.map(|(pattern, action)| (pattern.clone(), digest::of_action(action))).collect(),
            filter_subjects: self.inbox.settings.filter_subjects.clone(),
        };
        let order = first_selected.map(|first| ReplayOrder {
            durable: self.inbox.settings.durable.clone(),
            selection: self.selection,
            stream_created: position.stream_created,
            after_seq: first.saturating_sub(1),
            expected,
            stored_until: self.stored_until,
            newest_record: self.records.newest,
            pruned_until: self.records.pruned_until,
            handlers,
        });
        Ok(ReplayPlan {
            forecast,
            order,
            may_lack_history,
            is_expiring: self.first_run_at.is_some_and(|stored_at| head.removes_soon(stored_at)),
            safe_from: head.safe_from(),
            lost_period,
            late_sources,
            tenant_sources: self.coverage.tenant_sources,
            after_beginning: self.before_inbox.times().map(|times| times.end() + 1),
            unmatched_patterns: self.coverage.unmatched_patterns,
            unhandled_types: self.unhandled_types,
        })
    }

    fn lost_period(&self) -> Option<LostPeriod> {
        let complete_from = self.lost_until? + 1;
        let has_all_records = self.records.pruned_until.is_none_or(|until| until == 0);
        let can_count_missing = self.needs_everything() && has_all_records;
        let is_left_out = self.selection.from.is_some_and(|from| from >= complete_from);
        if can_count_missing || is_left_out {
            return None;
        }
        let earliest = self.running.times().map(|times| *times.start());
        Some(LostPeriod { complete_from, refilled_from: earliest.filter(|earliest| *earliest < complete_from) })
    }

    fn find_refusal(&self, head: StreamHead) -> Option<Refusal> {
        let problems = sql::check_inboxes(self.conn, std::slice::from_ref(&self.inbox.settings));
        if let Some(problem) = problems.iter().find(|found| found.problem.kind != sql::SqlProblemKind::Missing) {
            return Some(Refusal::InvalidHandler { problem: problem.to_string() });
        }
        if let Some(event_type) = &self.table_event_type {
            return Some(Refusal::TableHandler { event_type: event_type.clone() });
        }
        if let Some(times) = self.expired.times() {
            let from = self.unexpired_from().max(times.end() + 1);
            let leaves_nothing = self.running.times().is_none_or(|times| *times.end() < from);
            return Some(Refusal::RecordsExpired { events: self.expired.events, from, leaves_nothing });
        }
        if let (None, Some(times)) = (self.selection.from, self.before_inbox.times()) {
            return Some(Refusal::BeforeInbox { events: self.before_inbox.events, times });
        }
        let aggregates = self.placement.count_unplaced(self.lost_until.is_some());
        if aggregates > 0 {
            return Some(Refusal::UnplacedEvents { aggregates });
        }
        let earliest = self.running.times().map_or(self.now, |times| *times.start());
        let history_gone = Refusal::HistoryGone { first_seq: head.first_seq, safe_from: head.safe_from(), earliest };
        (self.needs_everything() && head.has_removed_messages()).then_some(history_gone)
    }

    /// Returns a time whose records retention keeps while the operator prepares the next command.
    fn unexpired_from(&self) -> Millis {
        match millis(self.inbox.settings.dedupe_retention) {
            0 => Millis::MIN,
            retention => self.now.saturating_sub(retention) + (retention / 2).min(stream_head::MAX_MARGIN),
        }
    }

    fn complete_forecast(&self) -> Result<Forecast> {
        let handlers = Vec::from_iter(self.handlers.iter().map(|(index, events)| self.describe(*index, events.all)));
        let emits = |(handler, _): &(&HandlerForecast, _)| handler.side_effect == Some(SideEffect::Emits);
        let old_emitting_events = handlers.iter().zip(self.handlers.values()).filter(emits).map(|(_, it)| it.old).sum();
        let count = |is: fn(&AggregateState) -> bool| self.aggregates.values().filter(|state| is(state)).count() as u64;
        let stores = handlers.iter().any(|handler| handler.side_effect == Some(SideEffect::Stores));
        let missing_events = self.records.events.saturating_sub(self.recorded_events);
        Ok(Forecast {
            handlers,
            sources: self.coverage.sources(),
            old_emitting_events,
            before_inbox_events: self.before_inbox.events,
            held_aggregates: self.placement.count_held(),
            overtaken_aggregates: count(|state| state.is_overtaken),
            unordered_aggregates: count(|state| state.is_unordered),
            missing_events: if self.needs_everything() { missing_events } else { 0 },
            unprocessed_events: if stores && self.selection.is_again { self.count_unprocessed()? } else { 0 },
            ..self.forecast
        })
    }

    fn count_unprocessed(&self) -> Result<u64> {
        const SQL: &str = "SELECT count(*) FROM inbox_events
            WHERE state = 'stored' AND durable IN (SELECT value FROM json_each(?1))";
        let durables = serde_json::json!(durables::all_of(self.conn, &self.inbox.settings)?).to_string();
        self.conn.fetch_one(SQL, [durables], |row| row.get(0)).map(i64::unsigned_abs).step(STEP)
    }

    /// Describes the handler with this index.
    fn describe(&self, index: usize, events: u64) -> HandlerForecast {
        let configured = self.inbox.settings.handlers.get(index);
        let mut handler = HandlerForecast {
            event_type: configured.map(|(pattern, _)| pattern.clone()).unwrap_or_default(),
            apply: configured.map_or("function", |(_, action)| action.name()).into(),
            events,
            side_effect: None,
            problem: None,
        };
        match configured.map(|(_, action)| action) {
            Some(HandlerAction::Store) => handler.side_effect = Some(SideEffect::Stores),
            Some(HandlerAction::Http(_)) => handler.side_effect = Some(SideEffect::Posts),
            Some(HandlerAction::Sql { statements, foreign_keys }) => {
                handler.side_effect = sql::emits(self.conn, statements).then_some(SideEffect::Emits);
                handler.problem =
                    sql::check_handler(self.conn, statements, *foreign_keys).first().map(ToString::to_string);
            }
            Some(HandlerAction::Assets | HandlerAction::Table(_)) | None => {}
        }
        handler
    }
}

/// Returns a time after which no event is from a lost stream, or a lost end of one, that a durable of the inbox has read.
/// Returns `None` if none has read any.
fn lost_until(conn: &Connection, inbox: &Inbox, current: &InboxPosition) -> Result<Option<Millis>> {
    let mut latest = None;
    for durable in durables::all_of(conn, &inbox.settings)? {
        let Some(Progress { position, passed }) = position::read_progress(conn, &durable)? else { continue };
        latest = latest.max(passed.lost_until(&current.stream_created));
        let has_left_stream = position.stream_created != current.stream_created && position.acked_seq > 0;
        if has_left_stream {
            latest = latest.max(Some(passed::millis(position.last_seen)));
        }
    }
    // A position of an earlier release has no timestamp.
    let replaced_at = time::parse(&current.stream_created).unwrap_or_default();
    Ok(latest.map(|latest| if latest == 0 { replaced_at } else { latest }))
}

fn millis(duration: Duration) -> Millis {
    Millis::try_from(duration.as_millis()).unwrap_or(Millis::MAX)
}
