//! Finds out what a replay would do, and whether it has to be refused. Only reads.
//!
//! The caller passes the stream's messages up to the position to a [`Preview`], in order.

mod forecast;
mod refusal;
mod stream_head;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ops::RangeInclusive;

use rusqlite::Connection;

use super::{ReplayOrder, check_inbox};
use crate::event::Millis;
use crate::inbound::identity::{InboundEvent, identify};
use crate::inbox::apply::evidence::Evidence;
use crate::inbox::handlers::inboxes::Inbox;
use crate::inbox::handlers::sql;
use crate::inbox::rules::admission::{self, Admission, Arrival, SkipReason};
use crate::inbox::rules::digest;
use crate::inbox::rules::fingerprint::Fingerprint;
use crate::inbox::rules::passed::{self, Prehistory};
use crate::inbox::rules::selection::{Selection, event_time};
use crate::inbox::rules::start::Progress;
use crate::inbox::store::dedupe_records::DedupeRecords;
use crate::inbox::store::record_summary::RecordSummary;
use crate::inbox::store::replay::Expected;
use crate::inbox::store::{durables, position};
use crate::inbox::types::{HandlerAction, MessageMarker};
use crate::jetstream::inbound::InboundMessage;
use crate::limits;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
pub use forecast::{Forecast, HandlerForecast, SideEffect};
pub use refusal::Refusal;
pub use stream_head::StreamHead;

const STEP: &str = "preview a replay";

const SHOWN_TYPES: usize = 5;

/// The end of the year 9999. Every record that a preview sees will be old when the replay begins.
const END_OF_TIME: Millis = 253_402_300_799_999;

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
    /// Whether the stream has lost messages that the inbox had read.
    pub has_seen_loss: bool,
    /// A few types of the selected events for which no handler is configured.
    pub unhandled_types: BTreeSet<String>,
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

/// Collects the findings about one replay.
pub struct Preview<'a> {
    conn: &'a Connection,
    inbox: &'a Inbox,
    selection: Selection,
    progress: Progress,
    prehistory: Prehistory,
    records: RecordSummary,
    now: Millis,
    first_selected: Option<u64>,
    selected_messages: u64,
    /// The events that have a record, if [`Self::needs_everything`].
    recorded_events: u64,
    stored_until: i64,
    /// When the stream stored the first event that would run.
    first_run_at: Option<Millis>,
    /// The time of the earliest selected event. It is only needed without `--from`.
    earliest: Option<Millis>,
    /// The events that have been counted, up to [`limits::REPLAY_PREVIEW_EVENTS`].
    seen: HashSet<Fingerprint>,
    /// The same limit applies.
    aggregates: HashMap<Fingerprint, AggregateState>,
    /// The number of events by the index of their handler.
    handlers: BTreeMap<usize, u64>,
    forecast: Forecast,
    table_event_type: Option<String>,
    unhandled_types: BTreeSet<String>,
    expired: TimeSpan,
    before_inbox: TimeSpan,
}

impl<'a> Preview<'a> {
    /// `is_only_new` says whether `inbox.deliver` is `new`.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the state of the database rules a replay out.
    pub fn new(
        conn: &'a Connection,
        inbox: &'a Inbox,
        selection: Selection,
        is_only_new: bool,
        now: Millis,
    ) -> Result<Self> {
        let snapshot = conn.unchecked_transaction().step(STEP)?;
        let position = check_inbox(&snapshot, inbox)?;
        let passed = position::read_passed(&snapshot, &inbox.settings.durable)?;
        let records = RecordSummary::read(&snapshot, &inbox.settings, now)?;
        inbox.given_up.clear();
        Ok(Self {
            conn,
            inbox,
            selection,
            prehistory: passed.prehistory(&position.stream_created, is_only_new),
            progress: Progress { position, passed },
            records,
            now,
            first_selected: None,
            selected_messages: 0,
            recorded_events: 0,
            stored_until: 0,
            first_run_at: None,
            earliest: None,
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
            let Ok(event) = identify(message) else { continue };
            let is_selected = self.selection.contains(message, &event);
            if is_selected {
                self.first_selected.get_or_insert(message.stream_seq);
                self.selected_messages += 1;
            }
            let is_counted = is_selected || self.needs_everything();
            if is_counted && !self.is_first_message(&event) {
                continue;
            }
            if self.needs_everything() {
                self.recorded_events += u64::from(records.contains(&self.inbox.dedupe_key(&event))?);
            }
            if !is_selected {
                self.add_left_out(&records, &event)?;
                continue;
            }
            let facts = evidence.examine(&records, message, &event)?.facts;
            match admission::decide(Arrival::Replayed(facts)) {
                Admission::Process | Admission::ProcessAgain => self.add_run(message, &event, facts.is_dead_letter),
                Admission::Skip(reason) => {
                    self.add_skipped(message, &event, reason);
                    self.add_left_out(&records, &event)?;
                }
            }
        }
        Ok(())
    }

    /// Returns whether the operator means to remove effects of any age.
    fn needs_everything(&self) -> bool {
        self.selection.is_again && self.selection.from.is_none()
    }

    fn is_first_message(&mut self, event: &InboundEvent<'_>) -> bool {
        let event = Fingerprint::of(event);
        if self.seen.len() < limits::REPLAY_PREVIEW_EVENTS {
            self.seen.insert(event)
        } else {
            !self.seen.contains(&event)
        }
    }

    fn add_run(&mut self, message: &InboundMessage, event: &InboundEvent<'_>, is_dead_letter: bool) {
        self.forecast.events += 1;
        self.first_run_at.get_or_insert(passed::millis(MessageMarker::of(message)));
        self.forecast.dead_letters += u64::from(is_dead_letter);
        if let Some(index) = self.inbox.handler_index(&event.event_type) {
            *self.handlers.entry(index).or_default() += 1;
        }
        if event.aggregate_id.is_some() && self.aggregates.len() < limits::REPLAY_PREVIEW_EVENTS {
            let aggregate = self.aggregates.entry(Fingerprint::of_aggregate(event)).or_default();
            let version = event.aggregate_version.unwrap_or(aggregate.highest_version);
            aggregate.is_unordered |= version < aggregate.highest_version;
            aggregate.highest_version = aggregate.highest_version.max(version);
        }
        if self.selection.from.is_some() {
            return;
        }
        let at = event_time(message);
        self.earliest = Some(self.earliest.map_or(at, |earliest| earliest.min(at)));
        if self.prehistory.contains(message.stream_seq, at) {
            self.before_inbox.add(at);
        }
    }

    fn add_skipped(&mut self, message: &InboundMessage, event: &InboundEvent<'_>, reason: SkipReason) {
        self.forecast.skipped.add(reason);
        if reason == SkipReason::Expired {
            self.expired.add(event_time(message));
        }
        if self.unhandled_types.len() < SHOWN_TYPES && self.inbox.handler(&event.event_type).is_none() {
            self.unhandled_types.insert(event.event_type.to_string());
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
        let forecast = self.complete_forecast()?;
        let Progress { position, passed } = self.progress;
        let may_lack_history = self.selection.from.is_some_and(|from| head.may_have_removed(from));
        let has_seen_loss = passed.has_seen_loss(&position.stream_created);
        let configured = self.handlers.keys().filter_map(|index| self.inbox.settings.handlers.get(*index));
        let expected = Expected {
            until_seq: position.acked_seq,
            messages: self.selected_messages,
            handlers: configured.map(|(pattern, action)| (pattern.clone(), digest::of_action(action))).collect(),
            filter_subjects: self.inbox.settings.filter_subjects.clone(),
        };
        let order = self.first_selected.map(|first| ReplayOrder {
            durable: self.inbox.settings.durable.clone(),
            selection: self.selection,
            stream_created: position.stream_created,
            after_seq: first.saturating_sub(1),
            expected,
            stored_until: self.stored_until,
            newest_record: self.records.newest,
            pruned_until: self.records.pruned_until,
            handlers: digest::of_handlers(&self.inbox.settings),
        });
        Ok(ReplayPlan {
            forecast,
            order,
            may_lack_history,
            is_expiring: self.first_run_at.is_some_and(|stored_at| head.removes_soon(stored_at)),
            safe_from: head.safe_from(),
            has_seen_loss,
            unhandled_types: self.unhandled_types,
        })
    }

    fn find_refusal(&self, head: StreamHead) -> Option<Refusal> {
        let problems = sql::check_inboxes(self.conn, std::slice::from_ref(&self.inbox.settings));
        if let Some(problem) = problems.iter().find(|found| !found.problem.is_transient()) {
            return Some(Refusal::InvalidHandler { problem: problem.to_string() });
        }
        if let Some(event_type) = &self.table_event_type {
            return Some(Refusal::TableHandler { event_type: event_type.clone() });
        }
        if let Some(times) = self.expired.times() {
            return Some(Refusal::RecordsExpired { events: self.expired.events, until: *times.end() });
        }
        if let Some(times) = self.before_inbox.times() {
            return Some(Refusal::BeforeInbox { events: self.before_inbox.events, times });
        }
        let earliest = self.earliest.unwrap_or(self.now);
        let history_gone = Refusal::HistoryGone { first_seq: head.first_seq, safe_from: head.safe_from(), earliest };
        (self.needs_everything() && head.has_removed_messages()).then_some(history_gone)
    }

    fn complete_forecast(&self) -> Result<Forecast> {
        let handlers = Vec::from_iter(self.handlers.iter().map(|(index, events)| self.describe(*index, *events)));
        let count = |is: fn(&AggregateState) -> bool| self.aggregates.values().filter(|state| is(state)).count() as u64;
        let stores = handlers.iter().any(|handler| handler.side_effect == Some(SideEffect::Stores));
        let missing_events = self.records.events.saturating_sub(self.recorded_events);
        Ok(Forecast {
            handlers,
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
