//! A blocking NATS client, independent of the product, for reading streams, publishing and subscribing.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_nats::jetstream::{self, consumer, stream};
use bytes::Bytes;
use futures_util::StreamExt;
use tokio::runtime::Runtime;

use crate::{LabError, cannot, ensure, wait};

/// How long to wait for a reply from the server.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A message read from a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredMessage {
    pub sequence: u64,
    pub subject: String,
    pub headers: HashMap<String, String>,
    pub payload: Bytes,
    /// When JetStream stored the message, in nanoseconds since the Unix epoch by the server's clock.
    pub stored_ns: i128,
}

impl StoredMessage {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }
}

/// A NATS client. It has its own runtime thread, so it replies to pings even while the caller blocks.
#[derive(Debug)]
pub struct Client {
    runtime: Arc<Runtime>,
    client: async_nats::Client,
    /// The context for requests that have no method here. Run them with [`Self::block_on`].
    pub jetstream: jetstream::Context,
}

impl Client {
    /// Connects to a running server. The URL may have a token, as in `nats://TOKEN@HOST:PORT`.
    pub fn connect(url: &str) -> Result<Self, LabError> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("lab-nats")
            .enable_all()
            .build()
            .map_err(cannot("start a runtime for a NATS client"))?;
        let mut options = async_nats::ConnectOptions::new().request_timeout(Some(REQUEST_TIMEOUT));
        if let Some((token, _)) = url.trim_start_matches("nats://").split_once('@') {
            options = options.token(token.to_owned());
        }
        let client = runtime.block_on(options.connect(url)).map_err(cannot("connect to nats-server"))?;
        // Building the context spawns a task, so it must run inside the runtime.
        let context = jetstream::ContextBuilder::new().timeout(REQUEST_TIMEOUT);
        let jetstream = runtime.block_on(async { context.build(client.clone()) });
        Ok(Self { runtime: Arc::new(runtime), client, jetstream })
    }

    /// Returns the number of messages in a stream, or 0 if the stream does not exist.
    pub fn count(&self, stream: &str) -> Result<u64, LabError> {
        match self.runtime.block_on(self.jetstream.get_stream(stream)) {
            Ok(stream) => Ok(stream.cached_info().state.messages),
            Err(e) if e.to_string().contains("not found") => Ok(0),
            Err(e) => Err(cannot("read the state of the stream")(e)),
        }
    }

    /// Returns all messages of a stream, oldest first.
    pub fn messages(&self, stream: &str) -> Result<Vec<StoredMessage>, LabError> {
        self.messages_on(stream, &[])
    }

    /// Returns the messages of a stream that match any of `subjects`, or all if there are none, oldest first.
    pub(crate) fn messages_on(&self, stream: &str, subjects: &[String]) -> Result<Vec<StoredMessage>, LabError> {
        let stream = self.stream(stream)?;
        self.runtime.block_on(async {
            let config = consumer::pull::Config {
                ack_policy: consumer::AckPolicy::None,
                filter_subjects: subjects.to_vec(),
                // By default, the server deletes the consumer if this process takes five seconds for one batch.
                inactive_threshold: Duration::from_secs(120),
                ..Default::default()
            };
            let reader = stream.create_consumer(config).await.map_err(cannot("create a consumer"))?;
            let all_messages = stream.cached_info().state.messages;
            let expected = if subjects.is_empty() { all_messages } else { reader.cached_info().num_pending } as usize;
            let mut all = Vec::with_capacity(expected);
            while all.len() < expected {
                // The server would wait for more messages if asked for more than remain.
                let left = (expected - all.len()).min(1_000);
                let batch = reader.batch().max_messages(left).expires(Duration::from_secs(2)).messages().await;
                let mut batch = batch.map_err(cannot("read the stream"))?;
                let before = all.len();
                while let Some(message) = batch.next().await {
                    let message = message.map_err(|e| LabError::failed(format!("cannot read the stream: {e}")))?;
                    all.push(to_stored_message(&message)?);
                }
                if all.len() == before {
                    // An erasure or a limit may have deleted messages since they were counted.
                    let state = reader.get_info().await.map_err(cannot("inspect the consumer"))?;
                    if state.num_pending == 0 && state.delivered.consumer_sequence == all.len() as u64 {
                        break;
                    }
                }
                ensure(all.len() > before, || {
                    format!("only {before} of the stream's {expected} messages could be read")
                })?;
            }
            stream.delete_consumer(&reader.cached_info().name).await.map_err(cannot("delete the consumer"))?;
            Ok(all)
        })
    }

    /// Returns [`StoredMessage::stored_ns`] for the message with this sequence number.
    pub fn stored_ns(&self, stream: &str, sequence: u64) -> Result<i128, LabError> {
        Ok(self.message(stream, sequence)?.stored_ns)
    }

    /// Returns the message with this sequence number.
    pub(crate) fn message(&self, stream: &str, sequence: u64) -> Result<StoredMessage, LabError> {
        let stream = self.stream(stream)?;
        let message = self.runtime.block_on(stream.get_raw_message(sequence));
        let message = message.map_err(cannot("read a message of the stream"))?;
        Ok(StoredMessage {
            sequence,
            subject: message.subject.to_string(),
            headers: first_values(&message.headers),
            payload: message.payload,
            stored_ns: message.time.unix_timestamp_nanos(),
        })
    }

    /// Creates a stream with file storage for `subjects`. `configure` can adjust the configuration.
    pub fn create_stream(
        &self,
        name: &str,
        subjects: &[&str],
        configure: impl FnOnce(&mut stream::Config),
    ) -> Result<(), LabError> {
        let mut config = stream::Config {
            name: name.to_owned(),
            subjects: subjects.iter().map(|s| (*s).to_owned()).collect(),
            ..Default::default()
        };
        configure(&mut config);
        // The server may still be removing the directory of a deleted stream with the same name.
        wait::until("the stream's directory to be created", REQUEST_TIMEOUT, || {
            match self.runtime.block_on(self.jetstream.create_stream(config.clone())) {
                Err(e) if e.to_string().contains("error creating store") => Err(e.to_string()),
                result => Ok(result.map(drop).map_err(cannot("create a stream"))),
            }
        })?
    }

    /// Updates the configuration of a stream.
    pub fn update_stream(&self, name: &str, configure: impl FnOnce(&mut stream::Config)) -> Result<(), LabError> {
        let mut config = self.stream(name)?.cached_info().config.clone();
        configure(&mut config);
        self.runtime.block_on(self.jetstream.update_stream(config)).map(drop).map_err(cannot("update the stream"))
    }

    /// Deletes a stream and its messages.
    pub fn delete_stream(&self, name: &str) -> Result<(), LabError> {
        self.runtime.block_on(self.jetstream.delete_stream(name)).map(drop).map_err(cannot("delete a stream"))
    }

    /// Publishes to JetStream, waits for the ack and returns the stream sequence.
    pub fn publish(&self, subject: &str, headers: &[(&str, &str)], payload: &[u8]) -> Result<u64, LabError> {
        let mut map = async_nats::HeaderMap::new();
        for (name, value) in headers {
            map.insert(*name, *value);
        }
        let subject = subject.to_owned();
        let payload = Bytes::copy_from_slice(payload);
        self.runtime.block_on(async {
            let sent = self.jetstream.publish_with_headers(subject, map, payload).await;
            let ack = sent.map_err(cannot("publish"))?.await.map_err(cannot("publish"))?;
            Ok(ack.sequence)
        })
    }

    /// Subscribes to a subject with core NATS until the returned value is dropped.
    pub fn subscribe(&self, subject: &str) -> Result<Subscription, LabError> {
        let received: Arc<Mutex<Vec<String>>> = Arc::default();
        let sink = received.clone();
        let task = self.runtime.block_on(async {
            let mut subscriber = self.client.subscribe(subject.to_owned()).await.map_err(cannot("subscribe"))?;
            // The server processes a client's commands in order, so the subscription is active once this echo arrives.
            let inbox = self.client.new_inbox();
            let mut echo = self.client.subscribe(inbox.clone()).await.map_err(cannot("subscribe"))?;
            self.client.publish(inbox, "".into()).await.map_err(cannot("subscribe"))?;
            echo.next().await;
            Ok::<_, LabError>(tokio::spawn(async move {
                while let Some(message) = subscriber.next().await {
                    let headers = message.headers.as_ref();
                    let id = headers.and_then(|h| h.get("Nats-Msg-Id")).map(|v| v.to_string()).unwrap_or_default();
                    sink.lock().unwrap_or_else(PoisonError::into_inner).push(id);
                }
            }))
        })?;
        Ok(Subscription { received, task, _runtime: self.runtime.clone() })
    }

    /// Fetches a stream with its current state.
    pub fn stream(&self, name: &str) -> Result<stream::Stream, LabError> {
        self.block_on(self.jetstream.get_stream(name)).map_err(cannot("read the stream"))
    }

    /// Runs a request of [`Self::jetstream`] or of a stream to completion.
    pub fn block_on<F: IntoFuture>(&self, request: F) -> F::Output {
        self.runtime.block_on(request.into_future())
    }
}

/// A core NATS subscription. It receives every publish, including duplicates that JetStream does not store.
#[derive(Debug)]
pub struct Subscription {
    /// The `Nats-Msg-Id` of each message, in order of arrival.
    received: Arc<Mutex<Vec<String>>>,
    task: tokio::task::JoinHandle<()>,
    /// Keeps the task running after the client is dropped.
    _runtime: Arc<Runtime>,
}

impl Subscription {
    /// Returns the number of messages received so far.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    /// Returns the number of messages whose ID had already been received.
    pub fn duplicates(&self) -> usize {
        let received = self.lock();
        let distinct: HashSet<&String> = received.iter().collect();
        received.len() - distinct.len()
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<String>> {
        self.received.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn first_values(headers: &async_nats::HeaderMap) -> HashMap<String, String> {
    headers.iter().filter_map(|(name, values)| Some((name.to_string(), values.first()?.to_string()))).collect()
}

fn to_stored_message(message: &jetstream::Message) -> Result<StoredMessage, LabError> {
    let info = message.info().map_err(|e| LabError::failed(format!("a message has no stream sequence: {e}")))?;
    let headers = message.headers.as_ref().map(first_values).unwrap_or_default();
    Ok(StoredMessage {
        sequence: info.stream_sequence,
        subject: message.subject.to_string(),
        headers,
        payload: Bytes::copy_from_slice(&message.payload),
        stored_ns: info.published.unix_timestamp_nanos(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::baseline;
    use crate::server::NatsServer;
    use crate::workdir::Workdir;

    #[test]
    fn reads_whole_stream_and_subscriber_receives_duplicates() {
        let dir = Workdir::new("stream").expect("a temporary directory");
        let server = NatsServer::start(dir.path()).expect("a server");
        let client = Client::connect(&server.url()).expect("connected");
        assert_eq!(client.count("EVENTS").expect("readable"), 0);
        client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
        // The subscription must outlive its client.
        let subscription = Client::connect(&server.url()).expect("connected").subscribe("events.>").expect("listening");
        for n in 0..2_500 {
            let id = format!("id-{}", n.min(2_498));
            client.publish("events.a", &[("Nats-Msg-Id", &id)], n.to_string().as_bytes()).expect("published");
        }
        let all = client.messages("EVENTS").expect("read");
        assert_eq!(all.len(), 2_499);
        assert_eq!(all[17].header("Nats-Msg-Id"), "id-17");
        assert_eq!((all[17].sequence, &all[17].payload[..], all[17].header("absent")), (18, &b"17"[..], ""));
        assert!(all.is_sorted_by_key(|m| m.sequence) && all[0].stored_ns > 1_700_000_000_000_000_000);
        let count = || if subscription.count() == 2_500 { Ok(()) } else { Err(subscription.count()) };
        wait::until("2,500 messages", Duration::from_secs(10), count).expect("received");
        assert_eq!(subscription.duplicates(), 1);
        baseline::pull(&server.url(), "EVENTS", 2_499, 500).expect("read through a durable consumer");
        let unread = client.block_on(client.stream("EVENTS").expect("the stream").consumer_info("raw")).expect("known");
        assert_eq!((unread.num_ack_pending, unread.num_pending), (0, 0));
    }
}
