//! The interfaces between the actors and the outside world: the broker, webhook endpoints, inbound messages, time and
//! randomness.
//!
//! The relay reaches the broker only through [`Broker`]. The `nats` module implements it for NATS, and the tests use a
//! fake. Nothing here depends on the NATS client, a database connection or the actors.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use outboxd_admin::erase::related::{References, RelatedRows};
use outboxd_admin::erase::stream::Erasures;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::rate_limiter::SharedRateLimiter;
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_inbox::rules::start::{Progress, Recorded};
use outboxd_inbox::store::replay::{Interruption, Replay};
use outboxd_inbox::types::{AckAction, Backlog};
use outboxd_relay::publisher::batch_tuner::Tuning;
use outboxd_relay::webhook::state_machine::EndpointMemory;
use outboxd_relay::webhook::types::{PostResult, WebhookRequest};
use outboxd_store::outbox::lease::Epoch;
use outboxd_store::sqlite::error::StoreError;

/// An encoded message.
pub use outboxd_event::jetstream::message::WireMessage as Message;

pub use outboxd_event::jetstream::types::{
    ConnectionState, LookupError, LookupRequest, LookupResponse, LookupResult, Outage, PublishCompletion,
    PublishRequest, StreamCapabilities,
};

/// Receives the completions of one [`PublishSender`], in groups and in the order they occurred. It must not block.
pub type CompletionSink = Arc<dyn Fn(Vec<PublishCompletion>) + Send + Sync>;

/// The latest measurements of a connection that the relays of several databases share.
pub(crate) type SharedTuning = watch::Sender<Option<Tuning>>;

/// The broker that the relay publishes to.
pub trait Broker: Send + Sync + 'static {
    /// Returns a receiver for the current connection state.
    fn connection_state(&self) -> watch::Receiver<ConnectionState>;

    /// Creates a sender for one publisher, whose results go to `completions`.
    fn sender(&self, completions: CompletionSink) -> Box<dyn PublishSender>;

    /// Looks up in-doubt messages in the stream.
    fn look_up(&self, lookups: Vec<LookupRequest>) -> BoxFuture<'static, Result<LookupResponse, LookupError>>;

    /// Checks the stream's state now, because a publisher saw timeouts or rejections that it may explain.
    fn check_stream(&self);

    /// Returns where publishers leave their measurements for the relays of other databases, if there are any.
    fn shared_tuning(&self) -> Option<&SharedTuning> {
        None
    }

    /// Returns the limiter of a partition if `relay.max_rate` is shared with the relays of other databases.
    fn shared_rate_limiter(&self, _partition: usize) -> Option<Arc<Mutex<SharedRateLimiter>>> {
        None
    }

    /// Called when this daemon becomes the leader in `epoch`.
    ///
    /// The database may have been restored and be older than the stream. A broker that checks for this must not report
    /// the connection as up until it has compared the two.
    fn on_takeover(&self, _epoch: Epoch) {}
}

/// Sends the requests of one publisher. The caller bounds the queue by never exceeding its send window.
pub trait PublishSender: Send + 'static {
    /// Queues requests in order and returns immediately.
    ///
    /// Each request completes exactly once. It times out `ack_wait` after it was sent, or after the latest reply or large
    /// transfer if it may still be queued behind those. If the connection is down or is not the given `generation`, it
    /// completes immediately as `NotSent`.
    fn send(&mut self, generation: u64, requests: Vec<PublishRequest>);

    /// Returns the latest state of the connection that carries the requests, which the [`Broker`] may not report yet.
    fn latest_state(&self) -> Option<ConnectionState> {
        None
    }
}

/// Why a [`StreamEraser`] cannot search or delete. The text is meant for the operator.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum EraserError {
    /// There is no connection to the broker.
    #[error("{0}")]
    Connect(Arc<dyn std::error::Error + Send + Sync>),
    /// The broker has refused a request, or has not answered it.
    #[error("{0}")]
    Request(Arc<dyn std::error::Error + Send + Sync>),
}

/// Removes the messages of aggregates from streams.
pub(crate) trait StreamEraser: Send + Sync + 'static {
    /// Returns the name of the configured stream.
    fn stream(&self) -> String;

    /// Returns `None` if the stream does not exist.
    fn find(&self, search: MessageSearch) -> BoxFuture<'static, Result<Option<FoundMessages>, EraserError>>;

    /// Reads the payloads of a source's messages, and returns the rows whose events match the references.
    fn find_related(
        &self,
        search: MessageSearch,
        references: References,
    ) -> BoxFuture<'static, Result<RelatedRows, EraserError>>;

    fn delete(&self, found: FoundMessages) -> BoxFuture<'static, DeletedMessages>;
}

/// Where to look for the messages that one source has published for some aggregates.
#[derive(Clone, Debug, Default)]
pub(crate) struct MessageSearch {
    pub stream: String,
    pub source: String,
    /// The messages of this tenant count too, whatever their source.
    pub tenant: Option<String>,
    /// Messages of these sources are reported, because they may be the database's too.
    pub former_sources: BTreeSet<String>,
    pub aggregates: Arc<BTreeSet<AggregateKey>>,
    pub filters: BTreeSet<String>,
    /// The stream sequences that rows have recorded, each with its event's ID.
    pub recorded: Vec<(u64, String)>,
    /// If set, only the messages count that these erasures have removed before, and no consumer is owed them.
    pub erasures: Option<Arc<Erasures>>,
}

/// The result of a [`MessageSearch`].
#[derive(Clone, Debug, Default)]
pub(crate) struct FoundMessages {
    pub stream: String,
    pub stream_created: String,
    /// The `seq` of each message's event, by stream sequence.
    pub messages: BTreeMap<u64, Seq>,
    /// The aggregates of `messages`.
    pub aggregates: BTreeSet<AggregateKey>,
    /// The newest message of each aggregate with its payload, if that is a deletion. One that has only its key is not
    /// among `messages`.
    pub last_deletions: BTreeMap<AggregateKey, InboundMessage>,
    /// How many messages have not been acknowledged, by aggregate and durable consumer.
    pub unread: BTreeMap<(AggregateKey, String), u64>,
    /// Why the consumers could not be checked, if so.
    pub unknown_consumers: Option<EraserError>,
    /// The former sources, and those of recorded events, that have messages. Those are not among `messages`.
    pub other_sources: BTreeSet<String>,
    /// A few of the remaining sources that have messages with the same type and ID.
    pub unrelated_sources: BTreeSet<String>,
}

/// How many messages were deleted, and why the others were not.
#[derive(Clone, Debug, Default)]
pub(crate) struct DeletedMessages {
    pub count: u64,
    pub error: Option<EraserError>,
}

/// The HTTP endpoint of a webhook.
pub trait WebhookEndpoint: Send + Sync + 'static {
    /// Signs and posts a request at the system time `now`. Always completes, at the latest when it times out.
    fn post(&self, request: Arc<WebhookRequest>, now: Millis) -> BoxFuture<'static, PostResult>;

    /// Returns the caller's share of the endpoint if other databases post to it too.
    fn share(&self) -> Option<&dyn EndpointShare> {
        None
    }
}

/// What may be shown of an endpoint. The path and the query of its URL and the values of its headers may be secrets.
#[derive(Clone, Debug, Default)]
pub(crate) struct EndpointOutline {
    /// The scheme, host and port.
    pub origin: String,
    pub has_path: bool,
    pub has_query: bool,
    /// The names of the headers that carry the signature and the configured credentials, in lower case.
    pub secret_headers: Vec<String>,
}

/// One database's share of a webhook endpoint.
pub trait EndpointShare {
    /// Resolves when the request may be posted. Dropping the future withdraws it.
    fn wait_for_turn(&self, request: &WebhookRequest, is_retry: bool) -> BoxFuture<'static, EndpointTurn>;

    /// Keeps a drained webhook's memory, whose monotonic clock started at `origin`, until the database is reopened.
    fn remember(&self, origin: Instant, memory: EndpointMemory);

    /// Takes what was last remembered.
    fn recall(&self) -> Option<(Instant, EndpointMemory)>;
}

/// The permission to post one request, which is to be called with the result.
pub(crate) type EndpointTurn = Box<dyn FnOnce(&PostResult) + Send>;

/// The endpoints of the configured webhooks, by name.
pub(crate) type WebhookEndpoints = BTreeMap<String, Arc<dyn WebhookEndpoint>>;

/// The system clock, in milliseconds. Timers use Tokio's clock, so that tests can pause it.
pub trait Clock: Send + Sync + 'static {
    fn now(&self) -> Millis;
}

/// A source of random numbers, uniform in `[0, 1)`.
pub(crate) type RandomFn = fn() -> f64;

/// A group of messages from a durable consumer, to be applied by the inbox.
#[derive(Debug)]
pub struct Delivery {
    pub stream: Arc<str>,
    /// The creation time of the stream, as in [`StreamCapabilities::created`].
    pub stream_created: Arc<str>,
    /// The sequence of the previously delivered message. No message that matches the consumer was skipped in between.
    pub previous_seq: u64,
    /// The timestamp of the last message of the session's previous batch, which may not have been applied.
    pub previous_stored_at: Option<i64>,
    /// Whether the consumer receives every message of the stream. If so, a gap means that the stream dropped a message.
    pub unfiltered: bool,
    pub backlog: Backlog,
    /// Set if the group has only the messages that a replay lists, to the start time of that replay.
    pub listed_by: Option<Millis>,
    /// Empty only if the stream has no further message for a replay, or none that it lists.
    pub messages: Vec<InboundMessage>,
    pub receipt: DeliveryReceipt,
}

/// A delivery ID with the disposition of each message, or `None` if the delivery was abandoned.
pub type DeliveryResponse = (u64, Option<Vec<AckAction>>);

/// Responds to a [`Delivery`] exactly once, with the disposition of each message in order.
///
/// Dropping the receipt without completing it abandons the messages, and they are redelivered.
#[derive(Debug)]
pub struct DeliveryReceipt {
    delivery_id: u64,
    responses: mpsc::UnboundedSender<DeliveryResponse>,
    dispositions: Option<Vec<AckAction>>,
}

impl DeliveryReceipt {
    pub fn new(delivery_id: u64, responses: mpsc::UnboundedSender<DeliveryResponse>) -> Self {
        Self { delivery_id, responses, dispositions: None }
    }

    /// Sends the dispositions. Call this only after the transaction has committed.
    pub(crate) fn complete(mut self, dispositions: Vec<AckAction>) {
        self.dispositions = Some(dispositions);
    }
}

impl Drop for DeliveryReceipt {
    fn drop(&mut self) {
        // If the session has ended, the messages are redelivered and recognized as duplicates.
        let _ = self.responses.send((self.delivery_id, self.dispositions.take()));
    }
}

/// Why a [`DeliverySink`] cannot read or record the state of its inbox.
#[derive(Debug, thiserror::Error)]
pub enum SinkError {
    #[error("the consumer has stopped")]
    Stopped,
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The inbox, as seen by a [`MessageSource`].
pub trait DeliverySink: Send + Sync + 'static {
    /// Returns what the database knows about the inbox's position. On error, report the message and try again.
    fn position(&self) -> BoxFuture<'static, Result<Recorded, SinkError>>;

    /// Records the position for a new or renamed consumer, or for a stream that was re-created or restored.
    fn set_position(&self, progress: Progress) -> BoxFuture<'static, Result<(), SinkError>>;

    /// Returns the replay that is in progress.
    fn replay(&self) -> BoxFuture<'static, Result<Option<Replay>, SinkError>>;

    /// Returns the replay at whose cursor a session starts. Interrupts it instead if the recorded position has changed,
    /// or if there is an `obstacle`.
    fn resume_replay(&self, obstacle: Option<Interruption>) -> BoxFuture<'static, Result<Option<Replay>, SinkError>>;

    /// Says that the inbox will never get some messages: the stream no longer has the one after the position, or the
    /// filter has new subjects.
    fn report_loss(&self) {}

    /// Hands over messages and returns immediately. The response arrives through the receipt.
    fn deliver(&self, delivery: Delivery);
}

/// A source of inbound messages.
pub trait MessageSource: Send + Sync + 'static {
    /// Starts pulling messages into `sink`, retrying indefinitely. Dropping the subscription stops it immediately.
    fn subscribe(&self, sink: Arc<dyn DeliverySink>) -> Box<dyn InboxSubscription>;
}

/// A running subscription to a [`MessageSource`].
pub trait InboxSubscription: Send + Sync + 'static {
    /// Stops pulling. Messages that were already pulled are still processed.
    fn stop_pulling(&self);

    /// Starts a new session if a replay has begun or was cancelled.
    fn check_replay(&self);

    /// Resolves after [`InboxSubscription::stop_pulling`], once the broker has received the dispositions of all pulled
    /// messages.
    fn closed(&self) -> BoxFuture<'static, ()>;
}
