//! One check of a stream for lost events.
//!
//! Each step returns one [`CheckEffect`], whose result is the next [`CheckInput`]. A check can be abandoned at any
//! step, and the next check starts from the database.
//!
//! 1. Wait until the publishers have recorded the acks of the previous connection.
//! 2. Compare a few acks with the stream. Usually none is lost, and the check ends.
//! 3. Compare all acks, newest first, and requeue the lost events if that is allowed.
//! 4. Look for a [hole](super::holes) below each end that the stream has lost.
//! 5. Record the stream.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::holes::{AckBelowEnd, LostEnds};
use super::jobs::{OutboxState, ReadJob, StreamChange, WriteJob};
use super::stream::{MessageIds, StreamHead};
use outboxd_event::jetstream::message::is_msg_id_of;
use outboxd_event::{Millis, SearchLimit, time};
use outboxd_store::outbox::checked_stream::CheckedStream;
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::lost_events::{Ack, AckHistory, AckRange, Loss, LostAck, Remedy, Requeued};
use outboxd_store::sqlite::error::{StoreError, chain};

/// How often and how many times the leases are read. A row whose result cannot be recorded keeps its lease for ever.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_LEASE_POLLS: u32 = 250;

/// The delay before a failed check is repeated, and between two reads of a stream that a restore may be filling.
const RETRY_MILLIS: u16 = 250;
const RETRY_DELAY: Duration = Duration::from_millis(RETRY_MILLIS as u64);

/// After this many failures in a row the relay publishes anyway, so that an unreadable stream cannot stop it for good.
const MAX_FAILURES: u32 = 3;

/// How far the estimate of the server's clock may be off, because its response takes time to arrive.
const CLOCK_OFFSET_ERROR: Millis = 1_000;

/// The stream and the settings of one check.
#[derive(Clone, Debug)]
pub struct CheckSettings {
    pub epoch: Epoch,
    pub stream: Arc<str>,
    /// The creation time of the stream that the publishers will get.
    pub stream_created: String,
    /// `stream.refill`.
    pub may_refill: bool,
    /// Whether the database has passed a check on this connection. A tenant's file is opened many times.
    pub was_checked: bool,
    /// With many tenants, the oldest ack is compared only if the stream was replaced.
    pub is_tenant: bool,
    /// The lost ack that is being reported. Its message may have returned.
    pub reported: Option<Ack>,
}

/// The result of a [`CheckEffect`].
#[derive(Debug)]
pub enum CheckInput {
    Begun(OutboxState),
    LeasesPolled {
        is_leased: bool,
    },
    Sampled(Vec<AckHistory>),
    HeadRead(StreamHead),
    IdsRead(MessageIds),
    PageRead(Vec<AckHistory>),
    LossRecorded(Requeued),
    Audited,
    AcksBelowRead(Vec<AckBelowEnd>),
    StreamRecorded,
    Waited,
    Obstructed(Obstacle),
    DatabaseFailed(StoreError),
    /// The server refuses to read the stream's messages, for this reason. A read without a response is an [`Obstacle`].
    StreamFailed(String),
}

/// An operation for the caller to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckEffect {
    Read(ReadJob),
    Write(WriteJob),
    /// Ask the stream's leader. Reply with [`CheckInput::HeadRead`], or with [`Obstacle::Unanswered`].
    ReadHead,
    /// Read the messages at these ascending sequences. Reply with [`CheckInput::IdsRead`].
    ReadIds(Vec<u64>),
    /// Reply with [`CheckInput::Waited`].
    Wait(Duration),
    Finish(Result<CheckReport, Obstacle>),
}

/// Why a check cannot finish now. Nothing may be published until a later check has finished.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// This daemon is no longer the leader, or must first compare a restored database with the stream.
    MayNotPublish,
    Paused,
    /// The stream's leader has not answered, for this reason.
    Unanswered(String),
    /// The stream is not the one that the publishers would get.
    Replaced,
}

/// The result of a finished check, after which the relay may publish.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// A lost ack whose event has not become pending.
    pub lost: Option<Ack>,
    pub kind: LossKind,
    /// The last error, if the check was given up.
    pub failure: Option<String>,
}

/// What is known about the event of a lost ack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LossKind {
    /// The stream has lost the event.
    #[default]
    Certain,
    /// Consumers may have finished the event and removed it from the stream.
    MaybeConsumed,
    /// The event is in a [hole](super::holes), unless somebody has deleted its message.
    MaybeDeleted,
}

/// What the state machine does with the next [`CheckInput::Waited`], [`CheckInput::HeadRead`] or
/// [`CheckInput::IdsRead`].
#[derive(Debug)]
enum Stage {
    Beginning,
    PollingLeases {
        polls: u32,
    },
    /// The stream's end has not moved for `quiet`.
    Watching {
        quiet: Millis,
    },
    Probing {
        confirmed: Vec<Ack>,
        unconfirmed: Vec<Ack>,
    },
    Comparing {
        page: Vec<AckHistory>,
    },
    LookingForHoles {
        acks: Vec<AckBelowEnd>,
    },
    /// The head is read again, because the stream's limits may have removed these messages during the check.
    ConfirmingHoles {
        absent: Vec<AckBelowEnd>,
    },
}

/// The check of one database on one connection.
#[derive(Debug)]
pub struct LossCheck {
    settings: CheckSettings,
    stage: Stage,
    outbox: OutboxState,
    /// The newest and the oldest acks, newest first.
    sample: Vec<AckHistory>,
    head: StreamHead,
    /// The server's clock minus ours.
    clock_offset: Millis,
    /// When `head` was read, on our clock.
    probed_at: Millis,
    /// The acks that remain to be compared.
    range: AckRange,
    /// What will be recorded about the stream.
    checked: CheckedStream,
    change: StreamChange,
    lost: Option<Ack>,
    lost_ends: LostEnds,
    /// The highest ack in the latest hole.
    hole: Option<Ack>,
    /// The number of events that have become pending, and have no audit entry yet.
    requeued: u64,
    failures: u32,
}

impl LossCheck {
    /// Returns the state machine with its first effect.
    pub fn start(settings: CheckSettings) -> (Self, CheckEffect) {
        let check = Self {
            settings,
            stage: Stage::Beginning,
            outbox: OutboxState::default(),
            sample: Vec::new(),
            head: StreamHead::default(),
            clock_offset: 0,
            probed_at: 0,
            range: AckRange::ALL,
            checked: CheckedStream::default(),
            change: StreamChange::Continued,
            lost: None,
            lost_ends: LostEnds::default(),
            hole: None,
            requeued: 0,
            failures: 0,
        };
        let first = check.begin();
        (check, first)
    }

    /// Handles the result of the last effect. `now` is the system time.
    pub fn step(&mut self, input: CheckInput, now: Millis) -> CheckEffect {
        match input {
            CheckInput::Begun(outbox) => self.on_begun(outbox),
            CheckInput::LeasesPolled { is_leased } => self.on_leases_polled(is_leased),
            CheckInput::Sampled(sample) => self.on_sampled(sample),
            CheckInput::HeadRead(head) => self.on_head(head, now),
            CheckInput::IdsRead(ids) => self.on_ids(&ids),
            CheckInput::PageRead(page) => self.on_page(page, now),
            CheckInput::LossRecorded(requeued) => self.on_loss_recorded(requeued),
            CheckInput::Audited => {
                self.requeued = 0;
                self.look_for_holes()
            }
            CheckInput::AcksBelowRead(acks) => self.on_acks_below(acks),
            CheckInput::StreamRecorded => self.finish(None),
            CheckInput::Waited => match self.stage {
                Stage::PollingLeases { .. } => self.poll_leases(),
                Stage::Watching { .. } => CheckEffect::ReadHead,
                Stage::Beginning
                | Stage::Probing { .. }
                | Stage::Comparing { .. }
                | Stage::LookingForHoles { .. }
                | Stage::ConfirmingHoles { .. } => self.begin(),
            },
            CheckInput::Obstructed(obstacle) => CheckEffect::Finish(Err(obstacle)),
            // No event can be leased either.
            CheckInput::DatabaseFailed(error) if error.is_outage() => self.retry(),
            CheckInput::DatabaseFailed(error) => self.on_failure(chain(&error)),
            CheckInput::StreamFailed(reason) => self.on_failure(reason),
        }
    }

    fn begin(&self) -> CheckEffect {
        CheckEffect::Read(ReadJob::Begin { epoch: self.settings.epoch })
    }

    fn is_same_stream(&self) -> bool {
        self.outbox.previous.as_ref().is_some_and(|previous| previous.created == self.settings.stream_created)
    }

    fn on_begun(&mut self, outbox: OutboxState) -> CheckEffect {
        self.outbox = outbox;
        if self.settings.was_checked && self.is_same_stream() {
            return self.finish(None);
        }
        self.stage = Stage::PollingLeases { polls: 0 };
        if self.outbox.is_leased { self.poll_leases() } else { self.take_sample() }
    }

    fn poll_leases(&self) -> CheckEffect {
        CheckEffect::Write(WriteJob::PollLeases { epoch: self.settings.epoch })
    }

    fn on_leases_polled(&mut self, is_leased: bool) -> CheckEffect {
        match &mut self.stage {
            Stage::PollingLeases { polls } if is_leased && *polls < MAX_LEASE_POLLS => {
                *polls += 1;
                CheckEffect::Wait(LEASE_POLL_INTERVAL)
            }
            _ => self.take_sample(),
        }
    }

    fn take_sample(&self) -> CheckEffect {
        // Another stream may come from a backup. Only the highest ack shows whether all of the events are back.
        let needs_highest = self.outbox.previous.is_some() && !self.is_same_stream();
        CheckEffect::Read(ReadJob::Sample { stream: self.settings.stream.clone(), needs_highest })
    }

    fn on_sampled(&mut self, sample: Vec<AckHistory>) -> CheckEffect {
        self.sample = sample;
        if self.sample.is_empty() && self.is_same_stream() {
            return self.finish(None);
        }
        CheckEffect::ReadHead
    }

    fn sampled_acks(&self) -> impl Iterator<Item = &Ack> {
        self.sample.iter().map(|history| &history.ack)
    }

    fn on_head(&mut self, head: StreamHead, now: Millis) -> CheckEffect {
        if head.created != self.settings.stream_created {
            return CheckEffect::Finish(Err(Obstacle::Replaced));
        }
        if let Stage::ConfirmingHoles { absent } = &mut self.stage {
            let mut holes = std::mem::take(absent);
            holes.retain(|hole| !head.may_have_removed(&hole.ack, now));
            return self.record_holes(holes);
        }
        let quiet = match self.stage {
            Stage::Watching { quiet } if head.last_seq == self.head.last_seq => quiet + Millis::from(RETRY_MILLIS),
            _ => 0,
        };
        self.clock_offset = head.server_time.map_or(0, |server_time| server_time - now);
        self.head = head;
        self.probed_at = now;
        let is_short = self.sampled_acks().any(|ack| self.head.ends_before(ack));
        if is_short && self.head.may_be_restoring(quiet) {
            self.stage = Stage::Watching { quiet };
            return CheckEffect::Wait(RETRY_DELAY);
        }
        self.probe(now)
    }

    /// Compares a few acks of the sample with the stream.
    fn probe(&mut self, now: Millis) -> CheckEffect {
        self.checked = self.outbox.previous.clone().unwrap_or_default();
        self.change = StreamChange::Continued;
        self.lost_ends = LostEnds::new(self.checked.lost_ends.clone());
        if !self.is_same_stream() {
            self.checked.created.clone_from(&self.head.created);
            self.checked.first_seen_seq = Some(self.head.last_seq);
        }
        self.checked.is_queue = self.head.is_queue;
        let live = Vec::from_iter(self.sample.iter().filter(|history| !self.head.has_expired(&history.ack, now)));
        if self.outbox.previous.is_some() && !self.is_same_stream() {
            self.change = StreamChange::Replaced { has_expired: live.len() < self.sample.len() };
        }
        let select = |is_left| {
            let selected = live.iter().filter(|history| history.is_left == is_left);
            Vec::from_iter(selected.map(|history| history.ack.clone()))
        };
        let confirmed = self.choose_probes(&select(false), !self.settings.is_tenant || !self.is_same_stream());
        let mut unconfirmed = self.choose_probes(&select(true), true);
        unconfirmed.extend(self.settings.reported.clone().filter(|ack| !self.head.has_expired(ack, now)));
        let probes = || confirmed.iter().chain(&unconfirmed);
        // This is known even if the messages cannot be read.
        self.lost = probes().find(|ack| self.head.ends_before(ack)).cloned();
        let sequences = probes().map(|ack| ack.stream_seq).collect();
        self.stage = Stage::Probing { confirmed, unconfirmed };
        self.read_ids(sequences)
    }

    /// The highest ack shows a truncated stream. The oldest shows a replaced stream that has already stored newer events.
    /// The latest, which is usually the highest, shows that another stream has temporarily replaced this one.
    fn choose_probes(&self, acks: &[Ack], needs_oldest: bool) -> Vec<Ack> {
        let Some(highest) = acks.iter().max_by_key(|ack| ack.stream_seq) else { return Vec::new() };
        let mut probes = vec![highest.clone()];
        let latest = acks.iter().max_by_key(|ack| (ack.published_at, ack.stream_seq));
        probes.extend(latest.filter(|latest| *latest != highest).cloned());
        if needs_oldest && !self.head.ends_before(highest) {
            probes.extend(acks.last().cloned());
        }
        probes.extend(sharing_a_sequence(acks));
        // An older backup and the events that were published after its restore can surround the lost events.
        let is_replaced = self.outbox.previous.is_some() && !self.is_same_stream();
        let may_hide_loss = is_replaced && !self.head.ends_before(highest);
        if may_hide_loss && !self.settings.is_tenant {
            probes.extend_from_slice(acks);
        }
        probes
    }

    fn read_ids(&mut self, mut sequences: Vec<u64>) -> CheckEffect {
        sequences.retain(|seq| *seq <= self.head.last_seq);
        sequences.sort_unstable();
        sequences.dedup();
        if sequences.is_empty() { self.on_ids(&MessageIds::new()) } else { CheckEffect::ReadIds(sequences) }
    }

    fn on_ids(&mut self, ids: &MessageIds) -> CheckEffect {
        match std::mem::replace(&mut self.stage, Stage::Beginning) {
            Stage::Probing { confirmed, unconfirmed } => self.on_probed(&confirmed, &unconfirmed, ids),
            Stage::Comparing { page } => self.on_compared(page, ids),
            Stage::LookingForHoles { acks } => self.on_ids_below(acks, ids),
            Stage::Beginning | Stage::PollingLeases { .. } | Stage::Watching { .. } | Stage::ConfirmingHoles { .. } => {
                self.begin()
            }
        }
    }

    fn on_probed(&mut self, confirmed: &[Ack], unconfirmed: &[Ack], ids: &MessageIds) -> CheckEffect {
        let find_lost = |acks: &[Ack]| acks.iter().find(|ack| self.head.has_lost(ack, ids)).cloned();
        let newly_lost = find_lost(confirmed);
        let has_new_loss = newly_lost.is_some();
        self.lost = find_lost(unconfirmed).or(newly_lost);
        let is_intact = !confirmed.is_empty() && !has_new_loss;
        if is_intact {
            // A stream can get another creation time without losing a message.
            self.change = StreamChange::Continued;
        }
        let Some(previous) = &self.outbox.previous else {
            if self.lost.is_some() {
                self.leave_to_operator(self.head.is_queue);
            }
            return self.record_stream();
        };
        self.range = AckRange::ALL;
        if previous.is_queue || self.head.is_queue {
            if has_new_loss {
                self.leave_to_operator(true);
            }
            return self.look_for_holes();
        }
        // A refill changes the order of aggregates. If the original stream returns, the probes can still match.
        let may_have_returned = self.outbox.has_had_loss;
        let are_probes_inconclusive = !self.is_same_stream() && (may_have_returned || self.has_acks_since_creation());
        if has_new_loss || (is_intact && are_probes_inconclusive) { self.read_page() } else { self.look_for_holes() }
    }

    /// Returns whether the stream may have stored events before it was checked. That happens if it replaces another
    /// stream while the connection stays up. Those events and an older backup can surround the lost events.
    fn has_acks_since_creation(&self) -> bool {
        let Some(created) = time::parse(&self.head.created) else { return false };
        let since = created - self.clock_offset - CLOCK_OFFSET_ERROR;
        self.sampled_acks().any(|ack| ack.published_at.is_some_and(|at| at >= since))
    }

    /// Keeps later checks from requeuing the events that are published now.
    fn leave_to_operator(&mut self, are_consumable: bool) {
        let newest_row = self.sampled_acks().next().map_or(0, |ack| ack.seq);
        let latest_ack = self.sampled_acks().filter_map(|ack| ack.published_at).max();
        self.checked.unconfirmed_at = latest_ack.max(Some(self.probed_at));
        self.checked.unconfirmed_until = self.checked.unconfirmed_until.max(newest_row);
        self.checked.are_unconfirmed_consumable = are_consumable;
    }

    fn read_page(&self) -> CheckEffect {
        CheckEffect::Read(ReadJob::Page { stream: self.settings.stream.clone(), range: self.range })
    }

    fn on_page(&mut self, mut page: Vec<AckHistory>, now: Millis) -> CheckEffect {
        let Some(oldest) = page.last() else { return self.end_comparison() };
        self.range.until = oldest.ack.seq - 1;
        page.retain(|history| !history.is_left && !self.head.has_expired(&history.ack, now));
        let former = page.iter().flat_map(|history| history.former_seqs.iter().copied());
        let sequences = page.iter().map(|history| history.ack.stream_seq).chain(former).collect();
        self.stage = Stage::Comparing { page };
        self.read_ids(sequences)
    }

    fn on_compared(&mut self, mut page: Vec<AckHistory>, ids: &MessageIds) -> CheckEffect {
        let highest = page.iter().map(|history| history.ack.stream_seq).max();
        page.retain(|history| self.head.has_lost(&history.ack, ids));
        if page.is_empty() {
            if let Some(highest) = highest.filter(|_| self.is_same_stream()) {
                // A stream that was not replaced has lost only its end.
                self.range.above_stream_seq = highest;
            }
            return self.read_page();
        }
        let describe = |history: AckHistory| LostAck { remedy: self.choose_remedy(&history, ids), ack: history.ack };
        let acks = Vec::from_iter(page.into_iter().map(describe));
        let lacks_events = acks.iter().any(|lost| !matches!(lost.remedy, Remedy::Correct(_)));
        if lacks_events && !self.is_same_stream() && self.change == StreamChange::Continued {
            self.change = StreamChange::Replaced { has_expired: false };
        }
        let stream_created = self.outbox.previous.as_ref().map(|previous| previous.created.clone()).unwrap_or_default();
        self.lost_ends.extend(&acks, &self.head);
        let loss = Loss { stream_created, clock_offset: self.clock_offset, acks };
        let lost_ends = self.lost_ends.to_vec();
        CheckEffect::Write(WriteJob::RecordLoss { epoch: self.settings.epoch, loss, lost_ends })
    }

    fn choose_remedy(&self, AckHistory { ack, former_seqs, .. }: &AckHistory, ids: &MessageIds) -> Remedy {
        let has_event = |seq: &&u64| ids.get(*seq).is_some_and(|id| is_msg_id_of(id, &ack.event_id));
        if let Some(seq) = former_seqs.iter().find(has_event) {
            return Remedy::Correct(*seq);
        }
        if !self.settings.may_refill {
            return Remedy::Leave(self.head.created.clone());
        }
        // After an earlier loss, a shorter stream may be the store from before that loss. Such a store can have the event
        // at a sequence whose ack never arrived.
        let is_cut_off = self.is_same_stream() && self.head.ends_before(ack) && !self.outbox.has_had_loss;
        let last_seq = if is_cut_off { 0 } else { self.head.last_seq };
        Remedy::Requeue(SearchLimit { stream_created: self.head.created.clone(), last_seq })
    }

    fn on_loss_recorded(&mut self, requeued: Requeued) -> CheckEffect {
        if let Some(previous) = &mut self.outbox.previous {
            // The job has stored them.
            previous.lost_ends = self.lost_ends.to_vec();
        }
        if !requeued.event_ids.is_empty() {
            self.failures = 0;
        }
        self.requeued += requeued.event_ids.len() as u64;
        if self.lost.as_ref().is_some_and(|lost| requeued.settled.contains(&lost.seq)) {
            self.lost = None;
        }
        self.lost = self.lost.take().or(requeued.left);
        self.read_page()
    }

    fn end_comparison(&self) -> CheckEffect {
        if self.requeued == 0 {
            return self.look_for_holes();
        }
        CheckEffect::Write(WriteJob::Audit { stream: self.settings.stream.clone(), events: self.requeued })
    }

    fn look_for_holes(&self) -> CheckEffect {
        let ends = self.lost_ends.to_vec();
        if ends.is_empty() {
            return self.record_stream();
        }
        CheckEffect::Read(ReadJob::AcksBelow { stream: self.settings.stream.clone(), ends })
    }

    fn on_acks_below(&mut self, acks: Vec<AckBelowEnd>) -> CheckEffect {
        let sequences = acks.iter().map(|below| below.ack.stream_seq).collect();
        self.stage = Stage::LookingForHoles { acks };
        self.read_ids(sequences)
    }

    fn on_ids_below(&mut self, mut acks: Vec<AckBelowEnd>, ids: &MessageIds) -> CheckEffect {
        acks.retain(|below| self.head.is_empty_at(&below.ack, ids));
        if acks.is_empty() {
            return self.record_holes(acks);
        }
        self.stage = Stage::ConfirmingHoles { absent: acks };
        CheckEffect::ReadHead
    }

    /// Keeps only the lost ends that have a hole below them.
    fn record_holes(&mut self, mut holes: Vec<AckBelowEnd>) -> CheckEffect {
        self.checked.lost_ends = holes.iter().map(|hole| hole.end).collect();
        self.hole = holes.pop().map(|hole| hole.ack);
        self.record_stream()
    }

    fn record_stream(&self) -> CheckEffect {
        if self.outbox.previous.as_ref() == Some(&self.checked) {
            return self.finish(None);
        }
        let checked = self.checked.clone();
        CheckEffect::Write(WriteJob::RecordStream { epoch: self.settings.epoch, checked, change: self.change })
    }

    fn on_failure(&mut self, reason: String) -> CheckEffect {
        self.failures += 1;
        if self.failures < MAX_FAILURES { self.retry() } else { self.finish(Some(reason)) }
    }

    fn retry(&mut self) -> CheckEffect {
        self.stage = Stage::Beginning;
        CheckEffect::Wait(RETRY_DELAY)
    }

    fn finish(&self, failure: Option<String>) -> CheckEffect {
        if self.lost.is_none() && self.hole.is_some() {
            return CheckEffect::Finish(Ok(CheckReport {
                lost: self.hole.clone(),
                kind: LossKind::MaybeDeleted,
                failure,
            }));
        }
        let is_unconfirmed =
            self.lost.as_ref().is_some_and(|lost| self.checked.is_unconfirmed(lost.seq, lost.published_at));
        let may_be_consumed = self.head.is_queue || (is_unconfirmed && self.checked.are_unconfirmed_consumable);
        let kind = if may_be_consumed { LossKind::MaybeConsumed } else { LossKind::Certain };
        CheckEffect::Finish(Ok(CheckReport { lost: self.lost.clone(), kind, failure }))
    }
}

/// Returns the acks at the highest sequence that was given twice. The stream has lost all of them but one.
fn sharing_a_sequence(acks: &[Ack]) -> impl Iterator<Item = Ack> {
    let mut seen = HashSet::new();
    let reused = acks.iter().map(|ack| ack.stream_seq).filter(|seq| !seen.insert(*seq)).max();
    acks.iter().filter(move |ack| Some(ack.stream_seq) == reused).cloned()
}
