//! Queues requests by sender and hands them out in turns, so that one tenant's backlog does not delay another's event.

use std::collections::VecDeque;
use std::sync::Arc;

use super::throttle::Admission;
use crate::ports::CompletionSink;
use outboxd_event::limits::TENANT_BACKLOG;

/// How many messages a sender may have in flight although the window is full. A sender whose acks are lost can thus
/// fill the window without stopping the others.
const RESERVED_PER_SENDER: usize = 16;

/// A FIFO queue for each sender, which its sink identifies.
pub(super) struct FairQueue<T> {
    /// In the order of their turns.
    lanes: VecDeque<Lane<T>>,
}

struct Lane<T> {
    sink: CompletionSink,
    queued: VecDeque<T>,
    in_flight: usize,
    /// The number of turns since the sender was last idle. Only a backlog has many.
    turns: usize,
}

impl<T> FairQueue<T> {
    pub(super) fn new() -> Self {
        Self { lanes: VecDeque::new() }
    }

    fn lane(&mut self, sink: &CompletionSink) -> &mut Lane<T> {
        let index = self.lanes.iter().rposition(|lane| Arc::ptr_eq(&lane.sink, sink)).unwrap_or_else(|| {
            self.lanes.push_back(Lane { sink: sink.clone(), queued: VecDeque::new(), in_flight: 0, turns: 0 });
            self.lanes.len() - 1
        });
        &mut self.lanes[index]
    }

    /// Returns the queue of a sender.
    pub(super) fn of(&mut self, sink: &CompletionSink) -> &mut VecDeque<T> {
        &mut self.lane(sink).queued
    }

    /// Returns the number of messages that a sender has in flight, which the caller keeps up to date.
    pub(super) fn in_flight(&mut self, sink: &CompletionSink) -> &mut usize {
        &mut self.lane(sink).in_flight
    }

    /// Returns the queue of the next sender that has a request and may send, and ends that sender's turn.
    pub(super) fn next_turn(&mut self, admission: Admission) -> Option<&mut VecDeque<T>> {
        let may_send = |lane: &Lane<T>| match admission {
            _ if lane.queued.is_empty() => false,
            Admission::All => true,
            Admission::FewInFlight => lane.in_flight < RESERVED_PER_SENDER,
            Admission::NoBacklogs => lane.in_flight < RESERVED_PER_SENDER && lane.turns < TENANT_BACKLOG,
        };
        let index = self.lanes.iter().position(may_send)?;
        self.lanes[index].turns += 1;
        self.lanes.rotate_left(index + 1);
        self.lanes.back_mut().map(|lane| &mut lane.queued)
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &VecDeque<T>> {
        self.lanes.iter().map(|lane| &lane.queued)
    }

    pub(super) fn queues_mut(&mut self) -> impl Iterator<Item = &mut VecDeque<T>> {
        self.lanes.iter_mut().map(|lane| &mut lane.queued)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues().all(VecDeque::is_empty)
    }

    /// Forgets the senders that have nothing queued or in flight.
    pub(super) fn remove_idle(&mut self) {
        self.lanes.retain(|lane| !lane.queued.is_empty() || lane.in_flight > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(queue: &mut FairQueue<u32>, admission: Admission) -> Vec<u32> {
        std::iter::from_fn(|| queue.next_turn(admission)?.pop_front()).collect()
    }

    #[test]
    fn senders_take_turns_and_a_full_window_stops_only_the_busy_ones() {
        let [busy, quiet]: [CompletionSink; 2] = [Arc::new(drop), Arc::new(drop)];
        let mut queue = FairQueue::new();
        queue.of(&busy).extend([1, 2, 3]);
        queue.of(&quiet).extend([10, 20]);
        assert_eq!(drain(&mut queue, Admission::All), [1, 10, 2, 20, 3]);

        *queue.in_flight(&busy) = RESERVED_PER_SENDER;
        queue.remove_idle();
        assert_eq!(queue.queues().count(), 1);
        queue.of(&busy).push_back(4);
        queue.of(&quiet).push_back(30);
        assert_eq!((drain(&mut queue, Admission::FewInFlight), drain(&mut queue, Admission::All)), (vec![30], vec![4]));
    }

    #[test]
    fn throttle_stops_only_senders_that_have_been_busy_for_long() {
        let [busy, quiet]: [CompletionSink; 2] = [Arc::new(drop), Arc::new(drop)];
        let mut queue = FairQueue::new();
        let backlog = TENANT_BACKLOG as u32;
        queue.of(&busy).extend(0..backlog + 1);
        assert_eq!(drain(&mut queue, Admission::NoBacklogs), Vec::from_iter(0..backlog));
        queue.of(&quiet).extend(1_000..1_100);
        assert_eq!(drain(&mut queue, Admission::NoBacklogs), Vec::from_iter(1_000..1_100));
        assert_eq!(drain(&mut queue, Admission::All), [backlog]);
    }
}
