//! Groups delivered messages into batches and tracks each batch until the inbox returns its result.

use std::collections::VecDeque;
use std::time::Duration;

use async_nats::Subject;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::limits;
use crate::ports::{Answer, Receipt};
use outboxd_core::inbox::identity::Inbound;

/// How many batches the inbox may hold: one that is committing and one that waits.
const AT_THE_INBOX: usize = 2;
/// The size limit of a batch. A single larger message forms a batch by itself.
const BYTES: usize = limits::INBOX_BATCH_BYTES;

/// The ack subjects of a batch, in delivery order.
struct Replies {
    to: Vec<Subject>,
    /// The time of delivery or of the last progress ack.
    touched: Instant,
}

impl Replies {
    /// Returns the subjects if they are due for a progress ack, and restarts the timer.
    fn touch(&mut self, now: Instant, age: Duration) -> &[Subject] {
        if now.duration_since(self.touched) < age {
            return &[];
        }
        self.touched = now;
        &self.to
    }
}

/// Messages that were delivered and are not yet acked.
pub(super) struct Batches {
    collected: Vec<Inbound>,
    replies: Replies,
    /// The total size of `collected`.
    bytes: usize,
    /// The batches that the inbox holds, by batch ID.
    open: VecDeque<(u64, Replies)>,
    tickets: u64,
    answers: mpsc::UnboundedSender<Answer>,
    answered: mpsc::UnboundedReceiver<Answer>,
}

impl Batches {
    pub(super) fn new() -> Self {
        let (answers, answered) = mpsc::unbounded_channel();
        Self {
            collected: Vec::new(),
            replies: Replies { to: Vec::new(), touched: Instant::now() },
            bytes: 0,
            open: VecDeque::new(),
            tickets: 0,
            answers,
            answered,
        }
    }

    pub(super) fn collect(&mut self, message: Inbound, reply: Subject, now: Instant) {
        if self.collected.is_empty() {
            self.replies.touched = now;
        }
        self.bytes += message.bytes();
        self.collected.push(message);
        self.replies.to.push(reply);
    }

    pub(super) fn collected(&self) -> usize {
        self.collected.len()
    }

    /// Returns whether a full batch's worth of bytes is collected, in which case pulling pauses.
    pub(super) fn is_heavy(&self) -> bool {
        self.bytes >= BYTES
    }

    /// Returns whether a batch should be delivered. An idle inbox gets whatever is collected, a busy one only full
    /// batches.
    pub(super) fn is_due(&self, limit: usize) -> bool {
        let is_full = self.collected.len() >= limit || self.is_heavy();
        !self.collected.is_empty() && (self.open.is_empty() || is_full) && self.open.len() < AT_THE_INBOX
    }

    /// Removes the next batch and returns it with the receipt through which the inbox reports its result.
    pub(super) fn hand_over(&mut self, limit: usize) -> (Vec<Inbound>, Receipt) {
        let (mut count, mut bytes) = (0, 0);
        for message in self.collected.iter().take(limit) {
            bytes += message.bytes();
            if count > 0 && bytes > BYTES {
                break;
            }
            count += 1;
        }
        let messages: Vec<Inbound> = self.collected.drain(..count).collect();
        let to = self.replies.to.drain(..count).collect();
        self.bytes -= messages.iter().map(Inbound::bytes).sum::<usize>();
        self.tickets += 1;
        self.open.push_back((self.tickets, Replies { to, touched: self.replies.touched }));
        (messages, Receipt::new(self.tickets, self.answers.clone()))
    }

    /// Returns whether the inbox has reported the results of all batches.
    pub(super) fn is_answered(&self) -> bool {
        self.open.is_empty()
    }

    /// Waits for the next batch result. Stays pending while no batch is open.
    pub(super) async fn answer(&mut self) -> Answer {
        self.answered.recv().await.expect("the buffer holds a sender")
    }

    /// Removes a finished batch and returns its ack subjects.
    pub(super) fn close(&mut self, batch_id: u64) -> Option<Vec<Subject>> {
        let index = self.open.iter().position(|(open, _)| *open == batch_id)?;
        self.open.remove(index).map(|(_, replies)| replies.to)
    }

    /// Returns the ack subjects of messages that have gone `age` without a progress ack.
    pub(super) fn touch(&mut self, now: Instant, age: Duration) -> Vec<Subject> {
        let open = self.open.iter_mut().map(|(_, replies)| replies);
        open.chain([&mut self.replies]).flat_map(|replies| replies.touch(now, age)).cloned().collect()
    }

    /// Discards the messages that were not delivered to the inbox and returns their ack subjects.
    pub(super) fn give_back(&mut self) -> Vec<Subject> {
        self.collected.clear();
        self.bytes = 0;
        std::mem::take(&mut self.replies.to)
    }
}

#[cfg(test)]
mod tests {
    use outboxd_core::inbox::identity::Headers;

    use super::*;

    fn batches(messages: u64, now: Instant) -> Batches {
        let mut batches = Batches::new();
        for stream_seq in 1..=messages {
            let message = Inbound {
                stream_seq,
                stored_at: 0,
                subject: "events.a".into(),
                headers: Headers::default(),
                payload: "{}".into(),
                unreadable: None,
            };
            batches.collect(message, format!("reply.{stream_seq}").into(), now);
        }
        batches
    }

    #[tokio::test]
    async fn busy_inbox_gets_at_most_two_full_batches() {
        let mut batches = batches(5, Instant::now());
        assert!(batches.is_due(2));
        let (first, receipt) = batches.hand_over(2);
        assert_eq!(first.len(), 2);
        assert!(!batches.is_due(9), "the inbox is busy and the batch is not full");
        let (_, second) = batches.hand_over(2);
        assert!(!batches.is_due(1));

        receipt.settle(vec![]);
        assert_eq!(batches.answer().await, (1, Some(vec![])));
        assert_eq!(batches.close(1).unwrap(), ["reply.1".into(), "reply.2".into()]);
        assert_eq!(batches.close(1), None);
        drop(second);
        assert_eq!(batches.answer().await, (2, None), "dropping a receipt reports a result");
        assert_eq!(batches.give_back(), ["reply.5".into()]);
    }

    #[tokio::test]
    async fn large_messages_reduce_the_batch_size() {
        let mut batches = batches(9, Instant::now());
        batches.collected.iter_mut().for_each(|message| message.payload = vec![b' '; BYTES / 3].into());
        batches.bytes = batches.collected.iter().map(Inbound::bytes).sum();
        let (first, _receipt) = batches.hand_over(9);
        assert_eq!(first.len(), 2, "subjects count too");
        assert!(batches.is_heavy());
        batches.collected[0].payload = vec![b' '; BYTES * 2].into();
        batches.bytes = batches.collected.iter().map(Inbound::bytes).sum();
        let (second, _receipt) = batches.hand_over(9);
        assert_eq!((second.len(), batches.collected()), (1, 6), "an oversized message forms its own batch");
    }

    #[tokio::test]
    async fn progress_acks_are_due_once_per_interval() {
        let (now, age) = (Instant::now(), Duration::from_secs(10));
        let mut batches = batches(3, now);
        let _receipt = batches.hand_over(1);
        assert!(batches.touch(now, age).is_empty());
        assert_eq!(batches.touch(now + age, age).len(), 3);
        assert!(batches.touch(now + age, age).is_empty());
    }
}
