//! The limits that a relay is measured against: the same messages published by a plain async-nats client on a runtime of
//! one thread (its fastest form), with nothing recorded: with a fixed number in flight, as atomic batches, or one by one
//! at a pace.

use std::collections::VecDeque;
use std::future::Future;
use std::time::{Duration, Instant};

use async_nats::jetstream::{self, consumer, context::PublishAckFuture};
use async_nats::{Client, HeaderMap};
use bytes::Bytes;
use futures_util::StreamExt;

use crate::stream::Stored;
use crate::{Trouble, cannot, process};

/// An ack that is not there by then makes the measurement void.
const ACK: Duration = Duration::from_secs(30);

/// What a flood took.
#[derive(Clone, Copy, Debug)]
pub struct Flooded {
    /// From the first publish to the last ack.
    pub took: Duration,
    /// CPU seconds of this process, the making of the messages not included.
    pub cpu: f64,
}

type Ready = (String, HeaderMap, Bytes);

/// Publishes `messages` with their subjects, headers and payloads, `in_flight` at a time. `begin` is called when the clock starts.
pub fn flood(url: &str, messages: &[Stored], in_flight: usize, begin: impl FnOnce()) -> Result<Flooded, Trouble> {
    block_on(async {
        let (client, ready) = prepared(url, messages).await?;
        let context = jetstream::ContextBuilder::new().timeout(ACK).ack_timeout(ACK);
        let context = context.max_ack_inflight(in_flight.max(1)).build(client);
        measured(async {
            begin();
            let mut acks = VecDeque::with_capacity(in_flight);
            for (subject, headers, payload) in ready {
                if acks.len() >= in_flight {
                    let oldest: PublishAckFuture = acks.pop_front().expect("it is not empty");
                    oldest.await.map_err(failed)?;
                }
                acks.push_back(context.publish_with_headers(subject, headers, payload).await.map_err(failed)?);
            }
            for ack in acks {
                ack.await.map_err(failed)?;
            }
            Ok(())
        })
        .await
    })
}

/// Publishes `messages` as atomic batches of `size` (nats-server 2.12 and later, `allow_atomic_publish`), `at_once` of
/// them on their way at a time.
pub fn flood_batches(url: &str, messages: &[Stored], size: usize, at_once: usize) -> Result<Flooded, Trouble> {
    block_on(async {
        let (client, ready) = prepared(url, messages).await?;
        measured(async {
            let mut commits: VecDeque<tokio::task::JoinHandle<Result<(), Trouble>>> = VecDeque::new();
            let (mut ready, mut number) = (ready.into_iter().peekable(), 0);
            while ready.peek().is_some() {
                if commits.len() >= at_once.max(1) {
                    let oldest = commits.pop_front().expect("it is not empty");
                    oldest.await.map_err(failed)??;
                }
                number += 1;
                let batch: Vec<Ready> = ready.by_ref().take(size.max(1)).collect();
                commits.push_back(tokio::spawn(send_batch(client.clone(), number, batch)));
            }
            for commit in commits {
                commit.await.map_err(failed)??;
            }
            Ok(())
        })
        .await
    })
}

/// Pulls `messages` of a stream through a durable consumer of its own and acks each, with nothing done with them;
/// `batch` a request, the next one on its way before the last is used up.
pub fn pull(url: &str, stream: &str, messages: usize, batch: usize) -> Result<Flooded, Trouble> {
    block_on(async {
        let client = async_nats::connect(url).await.map_err(failed)?;
        let found = jetstream::new(client).get_stream(stream).await.map_err(failed)?;
        let config = consumer::pull::Config {
            durable_name: Some("raw".to_owned()),
            ack_policy: consumer::AckPolicy::Explicit,
            max_ack_pending: 1_000_000,
            ..Default::default()
        };
        let durable = found.create_consumer(config).await.map_err(failed)?;
        let mut pulled = durable.stream().max_messages_per_batch(batch).messages().await.map_err(failed)?;
        measured(async {
            for left in (0..messages).rev() {
                let Some(message) = pulled.next().await else { return Err(Trouble::failed("the messages ended")) };
                let message = message.map_err(failed)?;
                // the answer to the last ack says that all arrived
                if left == 0 { message.double_ack().await } else { message.ack().await }.map_err(failed)?;
            }
            Ok(())
        })
        .await
    })
}

/// One batch, by the headers of ADR-50 of NATS.
async fn send_batch(client: Client, number: usize, batch: Vec<Ready>) -> Result<(), Trouble> {
    let (id, last) = (format!("flood-{}-{number}", std::process::id()), batch.len());
    for (n, (subject, mut headers, payload)) in (1..).zip(batch) {
        headers.insert("Nats-Batch-Id", id.as_str());
        headers.insert("Nats-Batch-Sequence", n.to_string());
        if n < last {
            client.publish_with_headers(subject, headers, payload).await.map_err(failed)?;
            continue;
        }
        headers.insert("Nats-Batch-Commit", "1");
        let request = async_nats::Request::new().headers(headers).payload(payload).timeout(Some(ACK));
        let answer = client.send_request(subject, request).await.map_err(failed)?;
        let answer: serde_json::Value = serde_json::from_slice(&answer.payload).map_err(failed)?;
        if answer["count"].as_u64() != Some(last as u64) {
            return Err(failed(format!("a batch of {last} was answered with {answer}")));
        }
    }
    Ok(())
}

/// Publishes `messages` one after the other, one each `every`; answers the time from each publish to its ack, sorted.
pub fn round_trips(url: &str, messages: &[Stored], every: Duration) -> Result<Vec<Duration>, Trouble> {
    block_on(async {
        let (client, ready) = prepared(url, messages).await?;
        let context = jetstream::ContextBuilder::new().timeout(ACK).ack_timeout(ACK).build(client);
        let mut trips = Vec::with_capacity(ready.len());
        let mut next = Instant::now();
        for (subject, headers, payload) in ready {
            let begun = Instant::now();
            let ack = context.publish_with_headers(subject, headers, payload).await.map_err(failed)?;
            ack.await.map_err(failed)?;
            trips.push(begun.elapsed());
            next += every;
            tokio::time::sleep_until(next.into()).await;
        }
        trips.sort_unstable();
        Ok(trips)
    })
}

fn block_on<T>(work: impl Future<Output = Result<T, Trouble>>) -> Result<T, Trouble> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(cannot("start a runtime for a NATS client"))?.block_on(work)
}

async fn prepared(url: &str, messages: &[Stored]) -> Result<(Client, Vec<Ready>), Trouble> {
    let client = async_nats::connect(url).await.map_err(failed)?;
    Ok((client, messages.iter().map(ready).collect()))
}

async fn measured(work: impl Future<Output = Result<(), Trouble>>) -> Result<Flooded, Trouble> {
    let (cpu, begun) = (process::cpu_seconds(std::process::id())?, Instant::now());
    work.await?;
    Ok(Flooded { took: begun.elapsed(), cpu: process::cpu_seconds(std::process::id())? - cpu })
}

/// A message as it was stored, without what says that it came in a batch.
fn ready(message: &Stored) -> Ready {
    let mut headers = HeaderMap::new();
    for (name, value) in message.headers.iter().filter(|(name, _)| !name.starts_with("Nats-Batch-")) {
        headers.insert(name.as_str(), value.as_str());
    }
    (message.subject.clone(), headers, message.payload.clone())
}

fn failed(e: impl std::fmt::Display) -> Trouble {
    Trouble::failed(format!("the raw client fails: {e}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::NatsServer;
    use crate::stream;
    use crate::workdir::Workdir;

    fn messages(count: u64) -> Vec<Stored> {
        let message = |n: u64| Stored {
            sequence: n,
            subject: format!("events.{}", n % 7),
            headers: [("Nats-Msg-Id".to_owned(), format!("id-{n}"))].into(),
            payload: n.to_string().into(),
            stored_ns: 0,
        };
        (1..=count).map(message).collect()
    }

    /// Floods a new stream and answers what it holds then.
    fn flooded(how: impl Fn(&str, &[Stored]) -> Result<Flooded, Trouble>, sent: &[Stored]) -> Vec<Stored> {
        let dir = Workdir::new("flood").expect("a folder");
        let server = NatsServer::start(dir.path()).expect("a server");
        let client = stream::Client::connect(&server.url()).expect("connected");
        client.create_stream("EVENTS", &["events.>"], |config| config.allow_atomic_publish = true).expect("a stream");
        assert!(how(&server.url(), sent).expect("published").took > Duration::ZERO);
        let mut read = client.messages("EVENTS").expect("read");
        read.iter_mut().for_each(|m| m.stored_ns = 0);
        read
    }

    #[test]
    fn a_flood_stores_every_message_as_it_was() {
        let sent = messages(3_000);
        let read = flooded(|url, messages| flood(url, messages, 1_024, || ()), &sent);
        assert!(read == sent, "the stream holds something else than was published");
    }

    #[test]
    fn a_flood_of_batches_stores_every_message_and_can_be_repeated_from_what_it_stored() {
        let sent = messages(1_234);
        let read = flooded(|url, messages| flood_batches(url, messages, 500, 1), &sent);
        let ids = |all: &[Stored]| all.iter().map(|m| m.header("Nats-Msg-Id").to_owned()).collect::<Vec<_>>();
        assert_eq!(ids(&read), ids(&sent));
        assert_eq!(read[1_000].header("Nats-Batch-Sequence"), "1", "the third batch begins here");
        let again = flooded(|url, messages| flood(url, messages, 100, || ()), &read);
        assert!(again == sent, "without the headers of a batch it is what was sent first");
    }

    #[test]
    fn round_trips_are_paced_and_sorted() {
        let dir = Workdir::new("flood").expect("a folder");
        let server = NatsServer::start(dir.path()).expect("a server");
        let client = stream::Client::connect(&server.url()).expect("connected");
        client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
        let begun = Instant::now();
        let trips = round_trips(&server.url(), &messages(50), Duration::from_millis(4)).expect("published");
        assert!(begun.elapsed() >= Duration::from_millis(200), "{:?}", begun.elapsed());
        assert!(trips.len() == 50 && trips.is_sorted() && trips[0] > Duration::ZERO, "{trips:?}");
    }
}
