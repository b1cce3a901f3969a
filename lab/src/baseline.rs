//! Baselines for the benchmarks: a plain async-nats client that publishes or consumes the same messages without a
//! database.
//!
//! The client runs on a single-threaded runtime, where it is fastest. It can publish with a fixed number of messages in
//! flight, in atomic batches, or one at a time at a fixed rate.

use std::collections::VecDeque;
use std::future::Future;
use std::time::{Duration, Instant};

use async_nats::jetstream::{self, consumer, context::PublishAckFuture};
use async_nats::{Client, HeaderMap};
use bytes::Bytes;
use futures_util::StreamExt;

use crate::nats_client::StoredMessage;
use crate::{LabError, cannot, process};

/// A measurement fails if an ack takes longer than this.
const ACK_TIMEOUT: Duration = Duration::from_secs(30);

/// The cost of a baseline run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BaselineTiming {
    /// Time from the first publish to the last ack.
    pub elapsed: Duration,
    /// CPU seconds used by this process, excluding the preparation of the messages.
    pub cpu: f64,
}

type PreparedMessage = (String, HeaderMap, Bytes);

/// Publishes `messages` with up to `in_flight` outstanding acks. Calls `on_start` when the measurement starts.
pub(crate) fn publish_pipelined(
    url: &str,
    messages: &[StoredMessage],
    in_flight: usize,
    on_start: impl FnOnce(),
) -> Result<BaselineTiming, LabError> {
    block_on(async {
        let (client, ready) = connect_and_prepare(url, messages).await?;
        let context = jetstream::ContextBuilder::new().timeout(ACK_TIMEOUT).ack_timeout(ACK_TIMEOUT);
        let context = context.max_ack_inflight(in_flight.max(1)).build(client);
        measure(async {
            on_start();
            let mut acks = VecDeque::with_capacity(in_flight);
            for (subject, headers, payload) in ready {
                if acks.len() >= in_flight {
                    let oldest: PublishAckFuture = acks.pop_front().expect("the queue is not empty");
                    oldest.await.map_err(client_error)?;
                }
                acks.push_back(context.publish_with_headers(subject, headers, payload).await.map_err(client_error)?);
            }
            for ack in acks {
                ack.await.map_err(client_error)?;
            }
            Ok(())
        })
        .await
    })
}

/// Publishes `messages` as atomic batches of `size`, with up to `in_flight` batches outstanding. Requires nats-server
/// 2.12 or later and `allow_atomic_publish`.
pub(crate) fn publish_batches(
    url: &str,
    messages: &[StoredMessage],
    size: usize,
    in_flight: usize,
) -> Result<BaselineTiming, LabError> {
    block_on(async {
        let (client, ready) = connect_and_prepare(url, messages).await?;
        measure(async {
            let mut commits: VecDeque<tokio::task::JoinHandle<Result<(), LabError>>> = VecDeque::new();
            let mut ready = ready.into_iter().peekable();
            let mut number = 0;
            while ready.peek().is_some() {
                if commits.len() >= in_flight.max(1) {
                    let oldest = commits.pop_front().expect("the queue is not empty");
                    oldest.await.map_err(client_error)??;
                }
                number += 1;
                let batch: Vec<PreparedMessage> = ready.by_ref().take(size.max(1)).collect();
                commits.push_back(tokio::spawn(send_batch(client.clone(), number, batch)));
            }
            for commit in commits {
                commit.await.map_err(client_error)??;
            }
            Ok(())
        })
        .await
    })
}

/// Pulls and acks `messages` messages through a new durable consumer, without processing them. Each request asks for
/// `batch` messages and is sent before the previous one is exhausted.
pub(crate) fn pull(url: &str, stream: &str, messages: usize, batch: usize) -> Result<BaselineTiming, LabError> {
    block_on(async {
        let client = async_nats::connect(url).await.map_err(client_error)?;
        let stream = jetstream::new(client).get_stream(stream).await.map_err(client_error)?;
        let config = consumer::pull::Config {
            durable_name: Some("raw".to_owned()),
            ack_policy: consumer::AckPolicy::Explicit,
            max_ack_pending: 1_000_000,
            ..Default::default()
        };
        let consumer = stream.create_consumer(config).await.map_err(client_error)?;
        let mut pulled = consumer.stream().max_messages_per_batch(batch).messages().await.map_err(client_error)?;
        measure(async {
            for left in (0..messages).rev() {
                let Some(message) = pulled.next().await else {
                    return Err(LabError::failed("the consumer ended early"));
                };
                let message = message.map_err(client_error)?;
                // The server's reply to the last ack confirms that it has received all of them.
                if left == 0 { message.double_ack().await } else { message.ack().await }.map_err(client_error)?;
            }
            Ok(())
        })
        .await
    })
}

/// Sends one atomic batch, using the headers defined in NATS ADR-50.
async fn send_batch(client: Client, number: usize, batch: Vec<PreparedMessage>) -> Result<(), LabError> {
    let id = format!("flood-{}-{number}", std::process::id());
    let last = batch.len();
    for (n, (subject, mut headers, payload)) in (1..).zip(batch) {
        headers.insert("Nats-Batch-Id", id.as_str());
        headers.insert("Nats-Batch-Sequence", n.to_string());
        if n < last {
            client.publish_with_headers(subject, headers, payload).await.map_err(client_error)?;
            continue;
        }
        headers.insert("Nats-Batch-Commit", "1");
        let request = async_nats::Request::new().headers(headers).payload(payload).timeout(Some(ACK_TIMEOUT));
        let reply = client.send_request(subject, request).await.map_err(client_error)?;
        let reply: serde_json::Value = serde_json::from_slice(&reply.payload).map_err(client_error)?;
        if reply["count"].as_u64() != Some(last as u64) {
            return Err(client_error(format!("unexpected reply to a batch of {last} messages: {reply}")));
        }
    }
    Ok(())
}

/// Publishes `messages` one at a time, one per `interval`. Returns the sorted times from publish to ack.
pub(crate) fn round_trips(
    url: &str,
    messages: &[StoredMessage],
    interval: Duration,
) -> Result<Vec<Duration>, LabError> {
    block_on(async {
        let (client, ready) = connect_and_prepare(url, messages).await?;
        let context = jetstream::ContextBuilder::new().timeout(ACK_TIMEOUT).ack_timeout(ACK_TIMEOUT).build(client);
        let mut latencies = Vec::with_capacity(ready.len());
        let mut next = Instant::now();
        for (subject, headers, payload) in ready {
            let start = Instant::now();
            let ack = context.publish_with_headers(subject, headers, payload).await.map_err(client_error)?;
            ack.await.map_err(client_error)?;
            latencies.push(start.elapsed());
            next += interval;
            tokio::time::sleep_until(next.into()).await;
        }
        latencies.sort_unstable();
        Ok(latencies)
    })
}

pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, LabError>>) -> Result<T, LabError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(cannot("start a runtime for the baseline"))?.block_on(work)
}

async fn connect_and_prepare(
    url: &str,
    messages: &[StoredMessage],
) -> Result<(Client, Vec<PreparedMessage>), LabError> {
    let client = async_nats::connect(url).await.map_err(client_error)?;
    Ok((client, messages.iter().map(prepare_message).collect()))
}

async fn measure(work: impl Future<Output = Result<(), LabError>>) -> Result<BaselineTiming, LabError> {
    let cpu = process::cpu_seconds(std::process::id())?;
    let start = Instant::now();
    work.await?;
    Ok(BaselineTiming { elapsed: start.elapsed(), cpu: process::cpu_seconds(std::process::id())? - cpu })
}

/// Converts a stored message for publishing again, without its batch headers.
fn prepare_message(message: &StoredMessage) -> PreparedMessage {
    let mut headers = HeaderMap::new();
    for (name, value) in message.headers.iter().filter(|(name, _)| !name.starts_with("Nats-Batch-")) {
        headers.insert(name.as_str(), value.as_str());
    }
    (message.subject.clone(), headers, message.payload.clone())
}

fn client_error(e: impl std::fmt::Display) -> LabError {
    LabError::failed(format!("the baseline NATS client failed: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nats_client;
    use crate::server::NatsServer;
    use crate::workdir::Workdir;

    fn messages(count: u64) -> Vec<StoredMessage> {
        let message = |n: u64| StoredMessage {
            sequence: n,
            subject: format!("events.{}", n % 7),
            headers: [("Nats-Msg-Id".to_owned(), format!("id-{n}"))].into(),
            payload: n.to_string().into(),
            stored_ns: 0,
        };
        (1..=count).map(message).collect()
    }

    /// Publishes `sent` to a new stream and returns the stream's contents.
    fn publish_and_read(
        publish: impl Fn(&str, &[StoredMessage]) -> Result<BaselineTiming, LabError>,
        sent: &[StoredMessage],
    ) -> Vec<StoredMessage> {
        let dir = Workdir::new("flood").expect("a temporary directory");
        let server = NatsServer::start(dir.path()).expect("a server");
        let client = nats_client::Client::connect(&server.url()).expect("connected");
        client.create_stream("EVENTS", &["events.>"], |config| config.allow_atomic_publish = true).expect("a stream");
        assert!(publish(&server.url(), sent).expect("published").elapsed > Duration::ZERO);
        let mut read = client.messages("EVENTS").expect("read");
        read.iter_mut().for_each(|m| m.stored_ns = 0);
        read
    }

    #[test]
    fn pipelined_publish_stores_messages_unchanged() {
        let sent = messages(3_000);
        let read = publish_and_read(|url, messages| publish_pipelined(url, messages, 1_024, || ()), &sent);
        assert!(read == sent, "the stored messages differ from the published ones");
    }

    #[test]
    fn batch_publish_stores_messages_that_can_be_republished() {
        let sent = messages(1_234);
        let read = publish_and_read(|url, messages| publish_batches(url, messages, 500, 1), &sent);
        let ids = |all: &[StoredMessage]| all.iter().map(|m| m.header("Nats-Msg-Id").to_owned()).collect::<Vec<_>>();
        assert_eq!(ids(&read), ids(&sent));
        assert_eq!(read[1_000].header("Nats-Batch-Sequence"), "1", "the third batch starts here");
        let again = publish_and_read(|url, messages| publish_pipelined(url, messages, 100, || ()), &read);
        assert!(again == sent, "republishing should only remove the batch headers");
    }

    #[test]
    fn round_trips_are_paced_and_sorted() {
        let dir = Workdir::new("flood").expect("a temporary directory");
        let server = NatsServer::start(dir.path()).expect("a server");
        let client = nats_client::Client::connect(&server.url()).expect("connected");
        client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
        let start = Instant::now();
        let latencies = round_trips(&server.url(), &messages(50), Duration::from_millis(4)).expect("published");
        assert!(start.elapsed() >= Duration::from_millis(200), "{:?}", start.elapsed());
        assert!(latencies.len() == 50 && latencies.is_sorted() && latencies[0] > Duration::ZERO, "{latencies:?}");
    }
}
