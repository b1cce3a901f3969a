//! Groups delivered messages into batches and tracks each batch until the inbox returns its result.

use std::collections::VecDeque;
use std::time::Duration;

use async_nats::Subject;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::limits;
use crate::ports::{DeliveryReceipt, DeliveryResponse};
use outboxd_event::jetstream::inbound::InboundMessage;

/// How many batches the inbox may hold: one that is committing and one that waits.
const MAX_OPEN_BATCHES: usize = 2;
/// The size limit of a batch. A single larger message forms a batch by itself.
const MAX_BATCH_BYTES: usize = limits::INBOX_BATCH_BYTES;

/// The ack subjects of a batch, in delivery order.
struct AckSubjects {
    subjects: Vec<Subject>,
    /// The time of delivery or of the last progress ack.
    refreshed_at: Instant,
}

impl AckSubjects {
    /// Returns the subjects if they are due for a progress ack, and restarts the timer.
    fn take_progress_due(&mut self, now: Instant, age: Duration) -> &[Subject] {
        if now.duration_since(self.refreshed_at) < age {
            return &[];
        }
        self.refreshed_at = now;
        &self.subjects
    }
}

/// Messages that were delivered and are not yet acked.
pub(super) struct BatchBuffer {
    collected: Vec<InboundMessage>,
    ack_subjects: AckSubjects,
    /// The total size of `collected`.
    bytes: usize,
    /// The batches that the inbox holds, by batch ID.
    open: VecDeque<(u64, AckSubjects)>,
    last_batch_id: u64,
    results_tx: mpsc::UnboundedSender<DeliveryResponse>,
    results_rx: mpsc::UnboundedReceiver<DeliveryResponse>,
}

impl BatchBuffer {
    pub(super) fn new() -> Self {
        let (reply_tx, reply_rx) = mpsc::unbounded_channel();
        Self {
            collected: Vec::new(),
            ack_subjects: AckSubjects { subjects: Vec::new(), refreshed_at: Instant::now() },
            bytes: 0,
            open: VecDeque::new(),
            last_batch_id: 0,
            results_tx: reply_tx,
            results_rx: reply_rx,
        }
    }

    pub(super) fn push(&mut self, message: InboundMessage, reply: Subject, now: Instant) {
        if self.collected.is_empty() {
            self.ack_subjects.refreshed_at = now;
        }
        self.bytes += message.approx_size();
        self.collected.push(message);
        self.ack_subjects.subjects.push(reply);
    }

    pub(super) fn collected(&self) -> usize {
        self.collected.len()
    }

    /// Returns the number of messages that are collected or with the inbox.
    pub(super) fn unacked(&self) -> usize {
        let open = self.open.iter().map(|(_, replies)| replies.subjects.len());
        self.collected() + open.sum::<usize>()
    }

    /// Returns whether a full batch's worth of bytes is collected, in which case pulling pauses.
    pub(super) fn is_at_byte_limit(&self) -> bool {
        self.bytes >= MAX_BATCH_BYTES
    }

    /// Returns whether a batch should be delivered. An idle inbox gets whatever is collected, a busy one only full
    /// batches.
    pub(super) fn has_batch_ready(&self, limit: usize) -> bool {
        let is_full = self.collected.len() >= limit || self.is_at_byte_limit();
        !self.collected.is_empty() && (self.open.is_empty() || is_full) && self.open.len() < MAX_OPEN_BATCHES
    }

    /// Removes the next batch and returns it with the receipt through which the inbox reports its result.
    pub(super) fn take_batch(&mut self, limit: usize) -> (Vec<InboundMessage>, DeliveryReceipt) {
        let mut count = 0;
        let mut bytes = 0;
        for message in self.collected.iter().take(limit) {
            bytes += message.approx_size();
            if count > 0 && bytes > MAX_BATCH_BYTES {
                break;
            }
            count += 1;
        }
        let messages: Vec<InboundMessage> = self.collected.drain(..count).collect();
        let subjects = self.ack_subjects.subjects.drain(..count).collect();
        self.bytes -= messages.iter().map(InboundMessage::approx_size).sum::<usize>();
        self.last_batch_id += 1;
        self.open
            .push_back((self.last_batch_id, AckSubjects { subjects, refreshed_at: self.ack_subjects.refreshed_at }));
        (messages, DeliveryReceipt::new(self.last_batch_id, self.results_tx.clone()))
    }

    /// Returns whether the inbox has reported the results of all batches.
    pub(super) fn is_idle(&self) -> bool {
        self.open.is_empty()
    }

    /// Waits for the next batch result. Stays pending while no batch is open.
    pub(super) async fn next_result(&mut self) -> DeliveryResponse {
        self.results_rx.recv().await.expect("the buffer holds a sender")
    }

    /// Removes a finished batch and returns its ack subjects.
    pub(super) fn close(&mut self, batch_id: u64) -> Option<Vec<Subject>> {
        let index = self.open.iter().position(|(open, _)| *open == batch_id)?;
        self.open.remove(index).map(|(_, replies)| replies.subjects)
    }

    /// Returns the ack subjects of messages that have gone `age` without a progress ack.
    pub(super) fn take_progress_due(&mut self, now: Instant, age: Duration) -> Vec<Subject> {
        let open = self.open.iter_mut().map(|(_, replies)| replies);
        open.chain([&mut self.ack_subjects]).flat_map(|replies| replies.take_progress_due(now, age)).cloned().collect()
    }

    /// Discards the messages that were not delivered to the inbox and returns their ack subjects.
    pub(super) fn discard_collected(&mut self) -> Vec<Subject> {
        self.collected.clear();
        self.bytes = 0;
        std::mem::take(&mut self.ack_subjects.subjects)
    }
}

#[cfg(test)]
mod tests {
    use outboxd_event::jetstream::inbound::InboundHeaders;

    use super::*;

    fn batches(messages: u64, now: Instant) -> BatchBuffer {
        let mut batches = BatchBuffer::new();
        for stream_seq in 1..=messages {
            let message = InboundMessage {
                stream_seq,
                stored_at: 0,
                subject: "events.a".into(),
                headers: InboundHeaders::default(),
                payload: "{}".into(),
                unreadable: None,
            };
            batches.push(message, format!("reply.{stream_seq}").into(), now);
        }
        batches
    }

    #[tokio::test]
    async fn busy_inbox_gets_at_most_two_full_batches() {
        let mut batches = batches(5, Instant::now());
        assert!(batches.has_batch_ready(2));
        let (first, receipt) = batches.take_batch(2);
        assert_eq!(first.len(), 2);
        assert!(!batches.has_batch_ready(9), "the inbox is busy and the batch is not full");
        let (_, second) = batches.take_batch(2);
        assert!(!batches.has_batch_ready(1));
        assert_eq!(batches.unacked(), 5);

        receipt.complete(vec![]);
        assert_eq!(batches.next_result().await, (1, Some(vec![])));
        assert_eq!(batches.close(1).unwrap(), ["reply.1".into(), "reply.2".into()]);
        assert_eq!((batches.close(1), batches.unacked()), (None, 3));
        drop(second);
        assert_eq!(batches.next_result().await, (2, None), "dropping a receipt reports a result");
        assert_eq!(batches.discard_collected(), ["reply.5".into()]);
    }

    #[tokio::test]
    async fn large_messages_reduce_the_batch_size() {
        let mut batches = batches(9, Instant::now());
        batches.collected.iter_mut().for_each(|message| message.payload = vec![b' '; MAX_BATCH_BYTES / 3].into());
        batches.bytes = batches.collected.iter().map(InboundMessage::approx_size).sum();
        let (first, _receipt) = batches.take_batch(9);
        assert_eq!(first.len(), 2, "subjects count too");
        assert!(batches.is_at_byte_limit());
        batches.collected[0].payload = vec![b' '; MAX_BATCH_BYTES * 2].into();
        batches.bytes = batches.collected.iter().map(InboundMessage::approx_size).sum();
        let (second, _receipt) = batches.take_batch(9);
        assert_eq!((second.len(), batches.collected()), (1, 6), "an oversized message forms its own batch");
    }

    #[tokio::test]
    async fn progress_acks_are_due_once_per_interval() {
        let now = Instant::now();
        let age = Duration::from_secs(10);
        let mut batches = batches(3, now);
        let _receipt = batches.take_batch(1);
        assert!(batches.take_progress_due(now, age).is_empty());
        assert_eq!(batches.take_progress_due(now + age, age).len(), 3);
        assert!(batches.take_progress_due(now + age, age).is_empty());
    }
}
