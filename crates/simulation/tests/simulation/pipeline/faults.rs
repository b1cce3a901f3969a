//! The faults and operator actions. Each ends by itself.

use outboxd_event::Millis;
use outboxd_store::outbox::pause;

use super::super::rng::Rng;
use super::server::{Restore, Stream};
use super::simulator::{NOBODY, Simulator};

const MAX_CLOCK_CHANGE: Millis = 5_000;
/// The shortest restart of the server.
pub(super) const MIN_DOWNTIME: Millis = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// The server restarts with an empty store. Another client may create the stream before the sender does.
    LoseStore,
    /// The stream is deleted while the clients stay connected.
    DeleteStream,
    /// The server restarts without the stream's last messages. Another publisher may reuse their sequences, and
    /// the server's clock may have gone back.
    CutOff,
    /// The server restarts without the stream's last messages, but some of their sequences stay used.
    LeaveHole,
    /// An operator purges the messages that the receiver has read.
    Purge,
    /// The server restarts with a store that it had before a loss.
    ReturnStore,
    /// The stream is replaced with a complete backup.
    RestoreAll,
    /// The stream is replaced with a backup that lacks the last messages, or that is from before a loss.
    RestoreOlder,
    /// A replica has rejoined with an empty disk, and responds to `STREAM.INFO`.
    EmptyReplica,
    /// The server restarts with its clock a few seconds ahead or behind.
    ChangeClock,
    PublishForeign,
    Disconnect,
    LoseAcks,
    CrashSender,
    /// The receiver crashes, and stays away for up to ten seconds.
    CrashReceiver,
    /// The receiver's next writes fail.
    FillInboxDisk,
    Pause,
    /// An operator excludes a column from the capture.
    ExcludeColumn,
    /// An operator discards all dead letters.
    Discard,
    /// The receiver gets a handler for the events that it has skipped so far.
    AddHandler,
    /// An operator replays the stream into the receiver, and sometimes cancels that.
    Replay,
    /// An operator retries some dead letters in any order, and some waiting events.
    Retry,
    /// An operator discards one waiting event.
    DiscardWaiting,
    /// The receiver restarts with a new durable consumer.
    Rename,
}

impl Fault {
    pub(super) const ALL: &[Self] = &[
        Self::LoseStore,
        Self::DeleteStream,
        Self::CutOff,
        Self::LeaveHole,
        Self::Purge,
        Self::ReturnStore,
        Self::RestoreAll,
        Self::RestoreOlder,
        Self::EmptyReplica,
        Self::ChangeClock,
        Self::PublishForeign,
        Self::Disconnect,
        Self::LoseAcks,
        Self::CrashSender,
        Self::CrashReceiver,
        Self::FillInboxDisk,
        Self::Pause,
        Self::ExcludeColumn,
        Self::Discard,
        Self::AddHandler,
        Self::Replay,
        Self::Retry,
        Self::DiscardWaiting,
        Self::Rename,
    ];
}

impl Simulator {
    pub(super) fn inject(&mut self, fault: Fault, rng: &mut Rng) {
        match fault {
            Fault::LoseStore => {
                let downtime = rng.between(MIN_DOWNTIME, 3_000);
                self.restart_server(downtime);
                self.remove_stream();
                self.maybe_start_other_client(downtime, rng);
            }
            Fault::DeleteStream if self.is_server_up() => {
                self.remove_stream();
                self.maybe_start_other_client(rng.between(1, 2_000), rng);
            }
            Fault::CutOff => {
                let downtime = rng.between(MIN_DOWNTIME, 3_000);
                self.cut_off(rng.between(1, 6).unsigned_abs(), downtime);
                if rng.one_in(4) {
                    self.change_clock(-rng.between(downtime, downtime + MAX_CLOCK_CHANGE), downtime);
                }
                self.maybe_start_other_client(downtime, rng);
            }
            Fault::LeaveHole => {
                let downtime = rng.between(MIN_DOWNTIME, 3_000);
                let lost_end = rng.pick(&[0, 0, 1, 3]);
                self.leave_hole(rng.between(1, 6).unsigned_abs(), lost_end, downtime);
                self.maybe_start_other_client(downtime, rng);
            }
            Fault::Purge => self.purge(),
            Fault::ReturnStore => {
                if let Some(store) = self.pick_former_store(rng) {
                    self.return_store(store, rng.between(MIN_DOWNTIME, 3_000));
                }
            }
            Fault::RestoreAll | Fault::RestoreOlder if self.is_server_up() => self.restore_any_backup(fault, rng),
            Fault::DeleteStream | Fault::RestoreAll | Fault::RestoreOlder => {}
            Fault::EmptyReplica => {
                self.server.has_empty_replica_until = self.now + rng.between(500, 4_000);
                self.disconnect();
            }
            Fault::ChangeClock => {
                let downtime = rng.between(MIN_DOWNTIME, 3_000);
                self.change_clock(rng.between(-MAX_CLOCK_CHANGE, MAX_CLOCK_CHANGE), downtime);
            }
            Fault::PublishForeign => self.publish_foreign(rng.between(1, 4)),
            Fault::Disconnect => {
                self.disconnect();
                self.end_session();
            }
            Fault::LoseAcks => self.server.acks_to_lose = rng.between(1, 4),
            Fault::CrashSender => self.crash_sender(rng.between(100, 3_000)),
            Fault::CrashReceiver => self.crash_receiver(rng.between(100, 10_000)),
            Fault::FillInboxDisk => self.receiver.writes_to_fail = rng.between(1, 4),
            Fault::Pause => self.pause(rng.between(100, 8_000)),
            Fault::ExcludeColumn => self.exclude_column(),
            Fault::Discard => self.discard_dead_letters(),
            Fault::AddHandler => self.receiver.add_handler(),
            Fault::Replay => self.replay(rng),
            Fault::Retry => self.retry_some(rng),
            Fault::DiscardWaiting => self.discard_waiting_event(rng),
            Fault::Rename => self.rename_durable(rng.between(100, 3_000)),
        }
        self.log_stream();
    }

    pub(super) fn is_server_up(&self) -> bool {
        self.now >= self.server.starts_at
    }

    fn log_stream(&mut self) {
        if self.is_traced() {
            let description = self.server.describe();
            self.log(|| description);
        }
    }

    /// Stops the server, which abandons a restore.
    fn restart_server(&mut self, downtime: Millis) {
        self.oracle.on_restart();
        self.server.process = self.next_id();
        self.server.starts_at = self.now + downtime;
        if self.server.restore.take().is_some() {
            self.server.stream = None;
        }
        if !self.server.is_behind_leaf_node {
            self.disconnect();
        }
        self.end_session();
    }

    pub(super) fn change_clock(&mut self, change: Millis, downtime: Millis) {
        self.restart_server(downtime);
        self.oracle.on_clock_change(self.server_time(), change, self.now);
        self.server.clock_skew += change;
        self.log(|| format!("server: the clock moves by {change} ms"));
    }

    /// Removes the stream with its consumer, and keeps a copy that can return.
    pub(super) fn remove_stream(&mut self) {
        let is_complete = self.server.restore.take().is_none();
        self.oracle.on_removed();
        let removed = self.server.stream.take();
        self.server.former_stores.extend(removed.filter(|_| is_complete));
        self.end_session();
    }

    /// In half of the cases, another client creates the stream if it is missing, and publishes to it.
    fn maybe_start_other_client(&mut self, delay: Millis, rng: &mut Rng) {
        let count = rng.between(0, 6);
        if rng.one_in(2) {
            return;
        }
        self.after(delay, self.server.process, move |simulator| {
            if simulator.server.stream.is_none() {
                simulator.server.create_stream(simulator.server_time());
            }
            simulator.publish_foreign(count);
            simulator.log_stream();
        });
    }

    pub(super) fn publish_foreign(&mut self, count: i64) {
        if !self.is_server_up() {
            return;
        }
        for _ in 0..count {
            self.server.publish_foreign(self.server_time());
        }
        self.request_pull();
    }

    pub(super) fn cut_off(&mut self, count: u64, downtime: Millis) {
        self.oracle.on_rollback(self.now);
        self.restart_server(downtime);
        if let Some(stream) = &mut self.server.stream {
            self.server.former_stores.push(stream.clone());
            stream.cut_off(count);
            self.oracle.on_loss(stream.last_seq);
            self.server.synced_seq = self.server.synced_seq.min(stream.last_seq);
        }
    }

    /// Cuts off `lost_end` sequences, and empties the `count` sequences before them.
    pub(super) fn leave_hole(&mut self, count: u64, lost_end: u64, downtime: Millis) {
        self.cut_off(lost_end, downtime);
        if let Some(stream) = &mut self.server.stream {
            let last_kept = stream.last_seq.saturating_sub(count).max(self.server.synced_seq);
            for message in stream.messages.split_off(&(last_kept + 1)).values() {
                self.oracle.on_emptied(&message.inbound);
            }
        }
    }

    /// A work queue has no messages that were read, and an operator does not purge what a replay needs.
    pub(super) fn purge(&mut self) {
        let is_possible = self.is_server_up() && self.server.restore.is_none() && self.running_replay().is_none();
        let Some(stream) = self.server.stream.as_mut().filter(|_| is_possible && !self.settings.is_work_queue) else {
            return;
        };
        while let Some(first) = stream.messages.first_entry()
            && self.oracle.try_purge(&first.get().inbound, &stream.created)
        {
            first.remove();
        }
    }

    pub(super) fn return_store(&mut self, store: Stream, downtime: Millis) {
        self.oracle.on_rollback(self.now);
        self.restart_server(downtime);
        self.remove_stream();
        self.server.synced_seq = store.last_seq;
        self.server.stream = Some(store);
    }

    fn pick_former_store(&self, rng: &mut Rng) -> Option<Stream> {
        let stores = Vec::from_iter(&self.server.former_stores);
        (!stores.is_empty()).then(|| rng.pick(&stores).clone())
    }

    fn restore_any_backup(&mut self, fault: Fault, rng: &mut Rng) {
        let current = self.server.stream.clone().filter(|_| self.server.restore.is_none());
        let former = self.pick_former_store(rng).filter(|_| fault == Fault::RestoreOlder && rng.one_in(2));
        let Some(mut backup) = former.or(current) else { return };
        if fault == Fault::RestoreOlder {
            backup.cut_off(rng.between(0, 6).unsigned_abs());
        }
        if rng.one_in(2) {
            self.disconnect();
        }
        self.restore(backup, rng.pick(&[5, 100, 400]));
    }

    /// Replaces the stream while the clients stay connected.
    pub(super) fn restore(&mut self, backup: Stream, interval: Millis) {
        self.remove_stream();
        self.server.create_stream(self.server_time());
        self.server.synced_seq = backup.last_seq;
        self.oracle.on_restore(&backup);
        let messages = backup.messages.into_values().collect();
        self.server.restore = Some(Restore { messages, last_seq: backup.last_seq });
        let created = self.server.stream.as_ref().map(|stream| stream.created.clone());
        self.continue_restore(created, interval);
    }

    /// Restores one message per `interval`, as long as the stream is the one that was created at `created`.
    fn continue_restore(&mut self, created: Option<String>, interval: Millis) {
        self.after(interval, self.server.process, move |simulator| {
            if simulator.server.stream.as_ref().map(|stream| &stream.created) != created.as_ref() {
                return;
            }
            if simulator.server.continue_restore() {
                simulator.continue_restore(created, interval);
            } else {
                simulator.log(|| "the restore is complete".into());
                simulator.log_stream();
            }
            simulator.request_pull();
        });
    }

    pub(super) fn pause(&mut self, duration: Millis) {
        let now = self.system_time();
        self.outbox.write(|tx| pause::begin(tx, "operator", now, None)).expect("the pause is stored");
        self.notify_sender();
        self.after(duration, NOBODY, |simulator| {
            simulator.log(|| "the operator resumes".into());
            simulator.outbox.write(|tx| pause::resume(tx, "operator")).expect("the pause is removed");
            simulator.notify_sender();
        });
    }
}
