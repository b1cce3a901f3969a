//! The operator's replays, which mirror `src/cli/inbox/replay.rs`, and their invariants.

use std::collections::{BTreeMap, BTreeSet};

use outboxd_event::inbound::identity::identify;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::commands::replay;
use outboxd_inbox::commands::replay::preview::{Preview, PreviewSettings, StreamHead};
use outboxd_inbox::rules::selection::Selection;
use outboxd_inbox::store::replay::{Replay, read_running};
use outboxd_inbox::types::Disposition;

use super::super::rng::Rng;
use super::oracle::{Invariant, Oracle, index_of};
use super::receiver::{HANDLED_TYPE, LATER_TYPE};
use super::simulator::{NOBODY, Simulator};

/// The sequence and event id of each row that the sender's events have in the waiting table.
const WAITING_ROWS: &str = r#"SELECT stream_seq || ' ' || (headers_json ->> '$."ce-id"') FROM outboxd_inbox_waiting
    WHERE headers_json ->> '$."ce-source"' = 'plant-a' ORDER BY id"#;

/// What the oracle expects of the replay in progress. Events are named by their indexes.
#[derive(Debug, Default)]
pub(super) struct ExpectedReplay {
    is_again: bool,
    selected: BTreeSet<usize>,
    event_types: Vec<String>,
    /// The sequences of the replay that were empty at the command. An earlier store can bring their messages back.
    empty: BTreeSet<u64>,
    /// The events that had a handler at the command, and have yet to run unless they are discarded or retried.
    pub(super) due: BTreeSet<usize>,
    /// The sequence at which each event has run.
    pub(super) has_run: BTreeMap<usize, u64>,
    /// The first sequence of each unapplied event that was waiting, or holding its aggregate, at the command.
    waited: BTreeMap<usize, u64>,
}

impl ExpectedReplay {
    /// Returns the sequence at which an event has its turn.
    fn turn_of(&self, index: usize) -> Option<u64> {
        self.has_run.get(&index).into_iter().chain(self.waited.get(&index)).min().copied()
    }
}

impl Simulator {
    /// Gives the command with a random selection.
    pub(super) fn replay(&mut self, rng: &mut Rng) {
        let event_types = rng.pick(&[None, None, Some(HANDLED_TYPE), Some(LATER_TYPE)]).map(String::from);
        let selection = Selection {
            event_types: event_types.into_iter().collect(),
            aggregate: None,
            source: None,
            from: rng.one_in(2).then_some(1),
            is_again: rng.one_in(2),
        };
        if !self.request_replay(&selection) {
            return;
        }
        if selection.is_again {
            // The handler has a new bug for some of the events that it had applied.
            for event_id in self.oracle.applied_ids().into_iter().filter(|_| rng.one_in(8)) {
                self.make_handler_fail(&event_id);
            }
        }
        self.notify_receiver(rng);
        if rng.one_in(6) {
            let seed = rng.next();
            self.after(rng.between(0, 1_500), NOBODY, move |simulator| simulator.cancel_replay(&mut Rng::new(seed)));
        }
    }

    /// Gives the command, and returns whether the replay has begun.
    pub(super) fn request_replay(&mut self, selection: &Selection) -> bool {
        let Some(messages) = self.begin_replay(selection) else { return false };
        self.log(|| format!("receiver: gets the replay {selection}"));
        let handlers = &self.receiver.inbox.settings.handlers;
        let has_handler = |event_type: &str| handlers.iter().any(|(pattern, _)| pattern == event_type);
        self.oracle.on_replay_began(selection, &messages, has_handler);
        let end = self.running_replay().map_or(0, |replay| replay.end);
        let is_empty = |seq: &u64| messages.iter().all(|message| message.stream_seq != *seq);
        self.oracle.replay.empty = (1..=end).filter(is_empty).collect();
        for row in self.query_inbox(WAITING_ROWS) {
            let (seq, event_id) = row.split_once(' ').expect("two columns");
            self.oracle.on_waiting_at_replay(event_id, seq.parse().expect("a sequence"));
        }
        true
    }

    /// Returns the messages up to the end of the replay, unless it is refused.
    fn begin_replay(&mut self, selection: &Selection) -> Option<Vec<InboundMessage>> {
        let can_read = self.is_server_up() && !self.settings.is_work_queue;
        let stream = self.server.stream.as_ref().filter(|_| can_read)?;
        let (inbox, now) = (&self.receiver.inbox, self.system_time());
        let settings = PreviewSettings { is_only_new: self.settings.is_only_new, ..PreviewSettings::default() };
        let mut preview = Preview::new(self.inbox.conn(), inbox, selection.clone(), settings, now).ok()?;
        let recorded = preview.progress().clone();
        if self.decide_start(stream, Some(&recorded)).progress.position != recorded.position {
            return None;
        }
        let passed = stream.messages.range(..=recorded.position.acked_seq);
        let messages = Vec::from_iter(passed.map(|(_, message)| message.inbound.clone()));
        preview.add(&messages).expect("the database is read");
        let head = StreamHead { first_seq: stream.first_seq(), ..StreamHead::default() };
        let order = preview.finish(head).ok()?.order?;
        self.inbox.write(|tx| replay::begin(tx, inbox, &order, "operator", now)).expect("the replay is stored");
        Some(messages)
    }

    fn cancel_replay(&mut self, rng: &mut Rng) {
        let durable = self.receiver.inbox.settings.durable.clone();
        let inboxes = self.inboxes();
        let cancelled = self.inbox.write(|tx| replay::cancel(tx, &inboxes, &durable, "operator"));
        if cancelled.expect("the replay is cancelled").is_some() {
            self.log(|| "receiver: the replay is cancelled".into());
            self.notify_receiver(rng);
        }
    }

    /// Restarts the session. If the command has gone to another daemon, that takes until the next poll.
    fn notify_receiver(&mut self, rng: &mut Rng) {
        let delay = if rng.one_in(3) { rng.between(0, 5_000) } else { rng.between(0, 10) };
        self.after(delay, self.receiver.session_id(), Self::end_session);
    }

    pub(super) fn running_replay(&self) -> Option<Replay> {
        read_running(self.inbox.conn(), &self.receiver.inbox.settings).expect("the replay is read")
    }
}

impl Oracle {
    fn on_replay_began(
        &mut self,
        selection: &Selection,
        messages: &[InboundMessage],
        has_handler: impl Fn(&str) -> bool,
    ) {
        let event_types = selection.event_types.clone();
        let mut expected = ExpectedReplay { is_again: selection.is_again, event_types, ..ExpectedReplay::default() };
        for message in messages {
            let Some(index) = self.copies.get(&message.stored_at).copied() else { continue };
            let event_type = identify(message).expect("an event").event_type;
            if selection.event_types.iter().any(|selected| *selected != event_type) {
                continue;
            }
            expected.selected.insert(index);
            if has_handler(&event_type) && (selection.is_again || !self.events[index].is_applied) {
                expected.due.insert(index);
            }
        }
        self.replay = expected;
    }

    fn on_waiting_at_replay(&mut self, event_id: &str, stream_seq: u64) {
        let index = index_of(event_id);
        if !self.events[index].is_applied {
            self.replay.waited.entry(index).or_insert(stream_seq);
        }
    }

    /// Lets the waiting events of an aggregate that the replay has yet to reach follow a replayed event.
    fn queue_unreached_behind(&mut self, index: usize, stream_seq: u64) {
        let aggregate = self.events[index].aggregate;
        let mut unreached = Vec::from_iter(self.replay.waited.iter().map(|(other, seq)| (*seq, *other)));
        unreached.retain(|(seq, other)| {
            let event = &self.events[*other];
            *seq > stream_seq && *other != index && event.aggregate == aggregate && event.queued_as.is_some()
        });
        unreached.sort_unstable();
        for (_, other) in unreached {
            self.on_queued(other);
        }
    }

    fn applied_ids(&self) -> Vec<String> {
        self.events.iter().zip(1..).filter(|(event, _)| event.is_applied).map(|(_, n)| format!("e{n}")).collect()
    }

    pub(super) fn on_replayed(&mut self, message: &InboundMessage, disposition: &Disposition) {
        let Some(index) = self.copies.get(&message.stored_at).copied() else { return };
        if *disposition == Disposition::Skipped {
            return;
        }
        self.on_queued(index);
        self.queue_unreached_behind(index, message.stream_seq);
        let event = &mut self.events[index];
        let stays_discarded = event.is_discarded && !event.is_applied;
        event.is_replayed = true;
        event.is_retried = false;
        event.is_applied &= !self.replay.is_again;
        self.replay.due.remove(&index);
        let event_type = identify(message).expect("an event").event_type;
        let has_selected_type = self.replay.event_types.iter().all(|selected| *selected == event_type);
        let has_returned = has_selected_type && self.replay.empty.contains(&message.stream_seq);
        if !(self.replay.selected.contains(&index) || has_returned) || stays_discarded {
            self.fail(Invariant::Selected, index, "is replayed, although it is not selected or was discarded");
        }
        if self.replay.has_run.insert(index, message.stream_seq).is_some() {
            self.fail(Invariant::ReplayedOnce, index, "runs twice in one replay");
        }
    }

    /// Checks that no event of the aggregate whose turn in the replay is later has taken effect before this one. That
    /// includes the events that were waiting at the command.
    pub(super) fn check_replay_order(&mut self, index: usize) {
        let replay = &self.replay;
        let is_ahead = |other: &usize| {
            let is_later = replay.has_run.contains_key(&index) && replay.turn_of(*other) > replay.turn_of(index);
            let other = &self.events[*other];
            // An event that has lost its record can wait in the replay although it was applied long before.
            let has_taken_turn = other.is_applied && !other.is_replayed;
            is_later && other.aggregate == self.events[index].aggregate && has_taken_turn
        };
        if replay.has_run.keys().chain(replay.waited.keys()).any(is_ahead) {
            self.fail(Invariant::Ordered, index, "is applied after an event whose turn in the replay is later");
        }
    }

    pub(super) fn on_replay_complete(&mut self) {
        if let Some(index) = self.replay.due.iter().copied().find(|index| !self.events[*index].is_discarded) {
            self.fail(Invariant::ReplayedOnce, index, "is selected, but the replay has ended without it");
        }
    }
}
