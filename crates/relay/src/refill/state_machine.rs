//! One check of a stream for lost events.
//!
//! Each step returns one [`CheckEffect`], whose result is the next [`CheckInput`]. A check can be abandoned at any
//! step, and the next check starts from the database.
//!
//! 1. Wait until the publishers have recorded the acks of the previous connection.
//! 2. Compare a few acks with the stream. Usually none is lost, and the check ends.
//! 3. Compare all acks, newest first, and requeue the lost events if that is allowed.
//!    If the stream only has new empty sequences, compare the provisional acks.
//! 4. Record the stream, the acks that are still provisional, and the loss that remains.
//!
//! A [recheck](Occasion::Recheck) runs beside the publishers. It skips the first step, and requeues nothing.

use std::sync::Arc;
use std::time::Duration;

use super::jobs::{OutboxState, ReadJob, StreamChange, WriteJob};
use super::probes::{self, Coverage};
use super::provisional::{Interval, Provisional};
use super::stream::{MessageIds, StreamHead};
use outboxd_event::jetstream::message::is_msg_id_of;
use outboxd_event::{Millis, SearchLimit, time};
use outboxd_store::outbox::checked_stream::{CheckedStream, FormerStream};
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::outbox::lost_events::{Ack, AckHistory, AckRange, Loss, LostAck, Remedy, Requeued};
use outboxd_store::outbox::provisional::{AckMark, ProvisionalAcks};
use outboxd_store::sqlite::error::{StoreError, chain};

/// How often and how many times the leases are read. A row whose result cannot be recorded keeps its lease for ever.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_LEASE_POLLS: u32 = 250;

/// The delay before a failed check is repeated, and between two reads of a stream that a restore may be filling.
const RETRY_MILLIS: u16 = 250;
const RETRY_DELAY: Duration = Duration::from_millis(RETRY_MILLIS as u64);

/// After this many failures in a row the relay publishes anyway, so that an unreadable stream cannot stop it for good.
const MAX_FAILURES: u32 = 3;

/// How often a check begins again because the stream has changed meanwhile.
const MAX_RESTARTS: u32 = 2;

/// How many of the acks that earlier checks have found lost are compared again.
const MAX_REPORTED_PROBES: usize = 8;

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
    pub occasion: Occasion,
    /// With many tenants, the oldest ack is compared only if the stream was replaced.
    pub is_tenant: bool,
    /// The lost ack that is being reported. Its message may have returned. A check that was given up has not recorded it.
    pub reported: Option<Ack>,
    /// The highest ack since the last check. It may belong to a row that is too old for the sample.
    pub latest_ack: Option<AckMark>,
}

/// Why a check runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// The connection is new, or a pause has ended.
    NewConnection,
    /// The database has passed a check on this connection. A tenant's file is opened many times.
    Reopening {
        /// Whether that check has left a record of the provisional acks.
        had_record: bool,
    },
    /// The database has passed a check on this connection, at which the stream had this head. Since then, acks have
    /// become due for confirmation, the stream has changed, or a reported loss has been settled.
    Recheck(Option<Box<StreamHead>>),
}

/// The result of a [`CheckEffect`].
#[derive(Debug)]
pub enum CheckInput {
    Begun(Box<OutboxState>),
    LeasesPolled {
        is_leased: bool,
    },
    Sampled(Vec<AckHistory>),
    HeadRead(StreamHead),
    IdsRead(MessageIds),
    PageRead {
        page: Vec<AckHistory>,
        /// Exceeds the length of the page if its range has other published rows.
        published_rows: usize,
    },
    LossRecorded(Requeued),
    Audited,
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
    /// A recheck has found lost events. The publishers rely on the sequences of their connection, so they need a new one.
    LossFound,
}

/// The result of a finished check, after which the relay may publish.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CheckReport {
    /// A lost ack whose event has not become pending.
    pub lost: Option<Ack>,
    pub kind: LossKind,
    /// The last error, if the check was given up.
    pub failure: Option<String>,
    /// `None` if no ack needs a confirmation.
    pub provisional: Option<ProvisionalAcks>,
    /// `None` if the check has not had to read the stream.
    pub head: Option<Box<StreamHead>>,
}

/// What is known about the event of a lost ack.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LossKind {
    /// The stream has lost the event.
    #[default]
    Certain,
    /// Consumers may have finished the event and removed it from the stream.
    MaybeConsumed,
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
        confirmed: Vec<AckHistory>,
        unconfirmed: Vec<AckHistory>,
    },
    Comparing {
        page: Vec<AckHistory>,
    },
    /// The head is read again, because the stream's limits may have removed messages of the page during the check.
    ReadingFirstSeq {
        page: Vec<AckHistory>,
        ids: MessageIds,
    },
    GivingUp {
        reason: String,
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
    /// How many of the rows after `range` are known to be published still. Zero means that none is.
    published_rows: usize,
    /// What will be recorded about the stream.
    checked: CheckedStream,
    change: StreamChange,
    /// Whether the probes have found their messages.
    is_intact: bool,
    lost: Option<Ack>,
    provisional: Option<Provisional>,
    /// The number of events that have become pending, and have no audit entry yet.
    requeued: u64,
    failures: u32,
    restarts: u32,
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
            published_rows: 0,
            checked: CheckedStream::default(),
            change: StreamChange::Continued,
            is_intact: false,
            lost: None,
            provisional: None,
            requeued: 0,
            failures: 0,
            restarts: 0,
        };
        let first = check.begin();
        (check, first)
    }

    /// Handles the result of the last effect. `now` is the system time.
    pub fn step(&mut self, input: CheckInput, now: Millis) -> CheckEffect {
        match input {
            CheckInput::Begun(outbox) => self.on_begun(*outbox),
            CheckInput::LeasesPolled { is_leased } => self.on_leases_polled(is_leased),
            CheckInput::Sampled(sample) => self.on_sampled(sample),
            CheckInput::HeadRead(head) => self.on_head(head, now),
            CheckInput::IdsRead(ids) => self.on_ids(ids),
            CheckInput::PageRead { page, published_rows } => self.on_page(page, published_rows, now),
            CheckInput::LossRecorded(requeued) => self.on_loss_recorded(requeued),
            CheckInput::Audited => {
                self.requeued = 0;
                self.record_stream()
            }
            CheckInput::StreamRecorded => match &self.stage {
                Stage::GivingUp { reason } => self.give_up(reason.clone()),
                _ => self.finish(),
            },
            CheckInput::Waited => match self.stage {
                Stage::PollingLeases { .. } => self.poll_leases(),
                Stage::Watching { .. } => CheckEffect::ReadHead,
                Stage::Beginning
                | Stage::Probing { .. }
                | Stage::Comparing { .. }
                | Stage::ReadingFirstSeq { .. }
                | Stage::GivingUp { .. } => self.begin(),
            },
            CheckInput::Obstructed(obstacle) => CheckEffect::Finish(Err(obstacle)),
            // No event can be leased either.
            CheckInput::DatabaseFailed(error) if error.is_outage() => self.retry(),
            CheckInput::DatabaseFailed(error) => self.on_failure(chain(&error)),
            CheckInput::StreamFailed(reason) => self.on_refusal(reason),
        }
    }

    fn begin(&self) -> CheckEffect {
        CheckEffect::Read(ReadJob::Begin { epoch: self.settings.epoch })
    }

    fn is_same_stream(&self) -> bool {
        self.outbox.previous.as_ref().is_some_and(|previous| previous.created == self.settings.stream_created)
    }

    fn is_recheck(&self) -> bool {
        matches!(self.settings.occasion, Occasion::Recheck(_))
    }

    fn previous_provisional(&self) -> Option<&ProvisionalAcks> {
        self.outbox.previous.as_ref()?.provisional.as_ref()
    }

    fn on_begun(&mut self, outbox: OutboxState) -> CheckEffect {
        self.outbox = outbox;
        // The repair of a restored database removes the record. Without a new one, the next hole would go unnoticed.
        let has_record = self.previous_provisional().is_some();
        let is_checked = match self.settings.occasion {
            Occasion::Reopening { had_record } => has_record || !had_record,
            Occasion::NewConnection | Occasion::Recheck(_) => false,
        };
        if is_checked && self.is_same_stream() {
            return CheckEffect::Finish(Ok(CheckReport::default()));
        }
        if self.is_recheck() {
            return if self.is_same_stream() {
                self.take_sample()
            } else {
                CheckEffect::Finish(Err(Obstacle::LossFound))
            };
        }
        self.stage = Stage::PollingLeases { polls: 0 };
        if self.outbox.is_leased { self.poll_leases() } else { self.take_sample() }
    }

    fn poll_leases(&self) -> CheckEffect {
        CheckEffect::Write(WriteJob::PollLeases { epoch: self.settings.epoch })
    }

    fn on_leases_polled(&mut self, is_leased: bool) -> CheckEffect {
        self.outbox.is_leased = is_leased;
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
        let lost_row = self.outbox.previous.as_ref().and_then(|previous| previous.lost_row);
        CheckEffect::Read(ReadJob::Sample { stream: self.settings.stream.clone(), needs_highest, lost_row })
    }

    fn on_sampled(&mut self, sample: Vec<AckHistory>) -> CheckEffect {
        self.sample = sample;
        CheckEffect::ReadHead
    }

    fn sampled_acks(&self) -> impl Iterator<Item = &Ack> {
        self.sample.iter().map(|history| &history.ack)
    }

    fn on_head(&mut self, head: StreamHead, now: Millis) -> CheckEffect {
        if head.created != self.settings.stream_created {
            return CheckEffect::Finish(Err(Obstacle::Replaced));
        }
        if let Stage::ReadingFirstSeq { page, ids } = &mut self.stage {
            let page = std::mem::take(page);
            let ids = std::mem::take(ids);
            let first_seq = head.store.gaps.first_seq;
            let is_removed = |history: &AckHistory| head.last_stored_at.is_some() && history.ack.stream_seq < first_seq;
            let is_kept = |history: &AckHistory| !(self.head.is_empty_at(&history.ack, &ids) && is_removed(history));
            let page = page.into_iter().filter(is_kept).collect();
            return self.on_compared(page, &ids);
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
        let acks = &self.known_acks();
        let interval = Interval { is_same_connection: self.is_recheck(), is_same_stream: self.is_same_stream(), acks };
        self.provisional = Provisional::new(&self.checked, &self.head, interval);
        self.checked.lost_ends.clear();
        if let Some(former) = self.replaced_stream() {
            self.checked.add_former_stream(former);
        }
        if !self.is_same_stream() {
            self.checked.created.clone_from(&self.head.created);
            self.checked.first_seen_seq = Some(self.head.last_seq);
        }
        self.checked.is_queue = self.head.is_queue;
        let live = Vec::from_iter(self.sample.iter().filter(|history| !self.head.has_expired(&history.ack, now)));
        if self.outbox.previous.is_some() && !self.is_same_stream() {
            self.change = StreamChange::Replaced { has_expired: live.len() < self.sample.len() };
        }
        let is_recheck = self.is_recheck();
        let is_known_loss = |history: &&AckHistory| history.is_left || (is_recheck && history.is_reported);
        let (left, others): (Vec<_>, Vec<_>) = live.iter().copied().partition(is_known_loss);
        let mut confirmed = probes::choose(&others, self.coverage(), &self.head);
        if let Some(previous) = self.previous_provisional().filter(|_| self.head.store.may_restart_unnoticed()) {
            confirmed.extend(probes::before_pauses(&others, previous.recorded_at));
        }
        if !self.must_read_messages() {
            confirmed.retain(|history| self.head.ends_before(&history.ack));
        }
        let mut unconfirmed = probes::choose(&left, self.coverage().max(Coverage::BothEnds), &self.head);
        let is_lost_row = |history: &&AckHistory| history.is_reported || Some(history.ack.seq) == self.checked.lost_row;
        unconfirmed.extend(live.iter().copied().filter(is_lost_row).take(MAX_REPORTED_PROBES).cloned());
        let reported = self.settings.reported.clone().filter(|ack| !self.head.has_expired(ack, now));
        unconfirmed.extend(reported.map(|ack| AckHistory {
            ack,
            former_seqs: Vec::new(),
            is_left: true,
            is_reported: true,
            moved_to: None,
        }));
        let probes = || confirmed.iter().chain(&unconfirmed).map(|history| &history.ack);
        // This is known even if the messages cannot be read.
        self.lost = probes().find(|ack| self.head.ends_before(ack)).cloned();
        let sequences = probes().map(|ack| ack.stream_seq).collect();
        self.stage = Stage::Probing { confirmed, unconfirmed };
        self.read_ids(sequences)
    }

    fn coverage(&self) -> Coverage {
        let is_replaced = self.outbox.previous.is_some() && !self.is_same_stream();
        if self.is_recheck() || (self.settings.is_tenant && self.is_same_stream()) {
            Coverage::Newest
        } else if is_replaced && !self.settings.is_tenant {
            Coverage::All
        } else {
            Coverage::BothEnds
        }
    }

    /// A recheck reads no message if the server has not restarted, or if the stream is as it was.
    fn must_read_messages(&self) -> bool {
        let Occasion::Recheck(earlier) = &self.settings.occasion else { return true };
        let is_unchanged = earlier.as_ref().is_some_and(|earlier| self.head.is_unchanged_since(earlier));
        !is_unchanged && self.provisional.as_ref().is_none_or(Provisional::may_have_restarted)
    }

    /// Returns the latest acks that are not known to be lost.
    fn known_acks(&self) -> Vec<AckMark> {
        let is_live = |history: &&AckHistory| {
            !history.is_left && !history.is_reported && !self.head.has_expired(&history.ack, self.probed_at)
        };
        let mark =
            |AckHistory { ack, .. }: &AckHistory| Some(AckMark { stream_seq: ack.stream_seq, at: ack.published_at? });
        self.sample.iter().filter(is_live).filter_map(mark).chain(self.settings.latest_ack).collect()
    }

    /// Returns whether the stream has lost the message of an ack. `ids` must cover the ack's sequence.
    fn is_lost(&mut self, history: &AckHistory, ids: &MessageIds) -> bool {
        let ack = &history.ack;
        if !self.head.is_empty_at(ack, ids) {
            return self.head.has_lost(ack, ids);
        }
        let provisional = self.provisional.as_mut();
        let is_in_hole =
            provisional.is_some_and(|provisional| provisional.on_empty(history, &self.head, self.probed_at));
        is_in_hole || (history.is_reported && !self.head.is_queue)
    }

    /// Returns the stream of the last check, if this stream is another one.
    fn replaced_stream(&self) -> Option<FormerStream> {
        let previous = self.outbox.previous.as_ref().filter(|_| !self.is_same_stream())?;
        let replaced_at = match (time::parse(&previous.created), time::parse(&self.head.created)) {
            // A new stream may have given acks before this check.
            (Some(earlier), Some(created)) if earlier < created => self.probed_at.min(created - self.clock_offset),
            // An older store returns only with a restart of the server, which ends the connection.
            _ => self.probed_at,
        };
        Some(FormerStream { created: previous.created.clone(), replaced_at })
    }

    fn read_ids(&mut self, mut sequences: Vec<u64>) -> CheckEffect {
        sequences.retain(|seq| *seq <= self.head.last_seq);
        sequences.sort_unstable();
        sequences.dedup();
        if sequences.is_empty() { self.on_ids(MessageIds::new()) } else { CheckEffect::ReadIds(sequences) }
    }

    /// Returns whether a read has found no message where the head has one. The message was removed during the check, or
    /// the replica that was read is behind.
    fn contradicts_head(&self, ids: &MessageIds) -> bool {
        let read = match &self.stage {
            Stage::Probing { confirmed, .. } => confirmed,
            Stage::Comparing { page } => page,
            _ => return false,
        };
        read.iter()
            .any(|AckHistory { ack, .. }| self.head.is_empty_at(ack, ids) && self.head.has_message_at(ack.stream_seq))
    }

    fn on_ids(&mut self, ids: MessageIds) -> CheckEffect {
        // A stream with a limit can remove messages all the time.
        if self.contradicts_head(&ids) && self.restarts < MAX_RESTARTS {
            self.restarts += 1;
            self.stage = Stage::Beginning;
            return self.begin();
        }
        match std::mem::replace(&mut self.stage, Stage::Beginning) {
            Stage::Probing { confirmed, unconfirmed } => self.on_probed(&confirmed, &unconfirmed, &ids),
            Stage::Comparing { page } => {
                let has_empty = page.iter().any(|history| self.head.is_empty_at(&history.ack, &ids));
                if !has_empty || !self.head.discards_oldest {
                    return self.on_compared(page, &ids);
                }
                self.stage = Stage::ReadingFirstSeq { page, ids };
                CheckEffect::ReadHead
            }
            Stage::Beginning
            | Stage::PollingLeases { .. }
            | Stage::Watching { .. }
            | Stage::ReadingFirstSeq { .. }
            | Stage::GivingUp { .. } => self.begin(),
        }
    }

    fn on_probed(&mut self, confirmed: &[AckHistory], unconfirmed: &[AckHistory], ids: &MessageIds) -> CheckEffect {
        let mut find_lost =
            |probes: &[AckHistory]| probes.iter().find(|probe| self.is_lost(probe, ids)).map(|probe| probe.ack.clone());
        let newly_lost = find_lost(confirmed);
        let has_new_loss = newly_lost.is_some();
        self.lost = find_lost(unconfirmed).or(newly_lost);
        if has_new_loss && self.is_recheck() {
            return CheckEffect::Finish(Err(Obstacle::LossFound));
        }
        let is_intact = !confirmed.is_empty() && !has_new_loss;
        self.is_intact = is_intact;
        let has_moved_acks = self.sample.iter().any(|history| history.moved_to.is_some());
        if is_intact && !has_moved_acks {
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
        self.published_rows = 0;
        if previous.is_queue || self.head.is_queue {
            if has_new_loss {
                self.leave_to_operator(true);
            }
            return self.record_stream();
        }
        // A refill changes the order of aggregates. If the original stream returns, the probes can still match.
        let may_have_returned = self.outbox.has_had_loss;
        let are_probes_inconclusive = !self.is_same_stream() && (may_have_returned || self.has_acks_since_creation());
        if has_new_loss || (is_intact && are_probes_inconclusive) {
            return self.read_page();
        }
        let Some(confirmed_seq) = self.compared_above() else { return self.record_stream() };
        self.range.above_stream_seq = confirmed_seq;
        self.read_page()
    }

    fn compared_above(&self) -> Option<u64> {
        self.provisional.as_ref()?.compared_above()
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

    fn on_page(&mut self, mut page: Vec<AckHistory>, published_rows: usize, now: Millis) -> CheckEffect {
        self.published_rows += published_rows;
        let Some(oldest) = page.last() else { return self.end_comparison() };
        self.range.until = oldest.ack.seq - 1;
        page.retain(|history| !history.is_left && !self.head.has_expired(&history.ack, now));
        if self.is_intact {
            // The scan of the restored database has already read those messages.
            page.retain(|history| history.moved_to.as_ref() != Some(&self.head.created));
        }
        if self.is_recheck() {
            // The publishers have stored those messages since the head was read.
            page.retain(|history| !history.is_reported && !self.head.ends_before(&history.ack));
        }
        let former = page.iter().flat_map(|history| history.former_seqs.iter().copied());
        let sequences = page.iter().map(|history| history.ack.stream_seq).chain(former).collect();
        self.stage = Stage::Comparing { page };
        self.read_ids(sequences)
    }

    fn on_compared(&mut self, mut page: Vec<AckHistory>, ids: &MessageIds) -> CheckEffect {
        let highest = page.iter().map(|history| history.ack.stream_seq).max();
        page.retain(|history| self.is_lost(history, ids));
        if page.is_empty() {
            if let Some(highest) = highest.filter(|_| self.is_same_stream()) {
                // A stream that was not replaced has lost only its end, and provisional acks.
                self.range.above_stream_seq = self.compared_above().map_or(highest, |confirmed| confirmed.min(highest));
            }
            return self.read_page();
        }
        if self.is_recheck() {
            return CheckEffect::Finish(Err(Obstacle::LossFound));
        }
        let describe = |history: AckHistory| LostAck { remedy: self.choose_remedy(&history, ids), ack: history.ack };
        let acks = Vec::from_iter(page.into_iter().map(describe));
        let lacks_events = acks.iter().any(|lost| !matches!(lost.remedy, Remedy::Correct(_)));
        if lacks_events && !self.is_same_stream() && self.change == StreamChange::Continued {
            self.change = StreamChange::Replaced { has_expired: false };
        }
        let stream_created = self.outbox.previous.as_ref().map(|previous| previous.created.clone()).unwrap_or_default();
        let compared_from = self.range.until + 1;
        // A leased row can become published at any time.
        let has_other_published = self.outbox.is_leased || self.published_rows > acks.len();
        let loss = Loss { stream_created, clock_offset: self.clock_offset, acks, compared_from, has_other_published };
        CheckEffect::Write(WriteJob::RecordLoss { epoch: self.settings.epoch, loss })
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
        let is_absent = !ids.contains_key(&ack.stream_seq);
        let is_cut_off = self.is_same_stream() && is_absent && !self.outbox.has_had_loss;
        let last_seq = if is_cut_off { 0 } else { self.head.last_seq };
        Remedy::Requeue(SearchLimit { stream_created: self.head.created.clone(), last_seq })
    }

    fn on_loss_recorded(&mut self, requeued: Requeued) -> CheckEffect {
        if let (Some(previous), Some(left)) = (&mut self.outbox.previous, &requeued.left) {
            // The job has stored it.
            previous.lost_row.get_or_insert(left.seq);
        }
        if !requeued.event_ids.is_empty() {
            self.failures = 0;
        }
        self.requeued += requeued.event_ids.len() as u64;
        self.published_rows = self.published_rows.saturating_sub(requeued.event_ids.len());
        if self.lost.as_ref().is_some_and(|lost| requeued.settled.contains(&lost.seq)) {
            self.lost = None;
        }
        self.lost = self.lost.take().or(requeued.left);
        self.read_page()
    }

    fn end_comparison(&mut self) -> CheckEffect {
        if self.requeued == 0 {
            return self.record_stream();
        }
        CheckEffect::Write(WriteJob::Audit { stream: self.settings.stream.clone(), events: self.requeued })
    }

    fn record_stream(&mut self) -> CheckEffect {
        self.checked.lost_row = self.lost.as_ref().map(|lost| lost.seq);
        let is_repairable = self.lost.is_some() && self.loss_kind() == LossKind::Certain;
        self.checked.keeps_lost_events = is_repairable && self.settings.may_refill;
        let acks = self.known_acks();
        let finish = |provisional: &Provisional| provisional.finish(&self.head, &acks, self.probed_at);
        self.checked.provisional = self.provisional.as_ref().map(finish);
        if self.outbox.previous.as_ref() == Some(&self.checked) {
            return self.finish();
        }
        let checked = Box::new(self.checked.clone());
        CheckEffect::Write(WriteJob::RecordStream { epoch: self.settings.epoch, checked, change: self.change })
    }

    /// If the messages cannot be read, no check will confirm an ack. Only a reported loss keeps them provisional.
    fn on_refusal(&mut self, reason: String) -> CheckEffect {
        let is_last_attempt = self.failures + 1 >= MAX_FAILURES;
        let keeps_lost_events = self.lost.is_some() && self.settings.may_refill;
        if !is_last_attempt || keeps_lost_events || self.previous_provisional().is_none() {
            return self.on_failure(reason);
        }
        self.failures += 1;
        self.stage = Stage::GivingUp { reason };
        CheckEffect::Write(WriteJob::ConfirmAll { epoch: self.settings.epoch })
    }

    fn on_failure(&mut self, reason: String) -> CheckEffect {
        self.failures += 1;
        if self.failures < MAX_FAILURES { self.retry() } else { self.give_up(reason) }
    }

    fn retry(&mut self) -> CheckEffect {
        self.stage = Stage::Beginning;
        CheckEffect::Wait(RETRY_DELAY)
    }

    fn loss_kind(&self) -> LossKind {
        let is_unconfirmed =
            self.lost.as_ref().is_some_and(|lost| self.checked.is_unconfirmed(lost.seq, lost.published_at));
        let may_be_consumed = self.head.is_queue || (is_unconfirmed && self.checked.are_unconfirmed_consumable);
        if may_be_consumed { LossKind::MaybeConsumed } else { LossKind::Certain }
    }

    fn report(&self) -> CheckReport {
        CheckReport { lost: self.lost.clone(), kind: self.loss_kind(), ..CheckReport::default() }
    }

    fn give_up(&self, reason: String) -> CheckEffect {
        CheckEffect::Finish(Ok(CheckReport { failure: Some(reason), ..self.report() }))
    }

    fn finish(&self) -> CheckEffect {
        let provisional = self.checked.provisional.clone();
        CheckEffect::Finish(Ok(CheckReport { provisional, head: Some(Box::new(self.head.clone())), ..self.report() }))
    }
}
