//! Every fixed duration of the NATS client, by activity.
//!
//! `nats.ping_interval`, `relay.ack_wait` and `inbox.ack_wait` come from the configuration. Limits in bytes follow
//! the link: see [`outboxd_event::link`].
//!
//! A large message holds back everything behind it on its connection. These timeouts therefore count from the end of
//! such a transfer, which [`LinkMonitor`](super::connect::LinkMonitor) reports:
//!
//! | timeout | waits for | effect |
//! |---|---|---|
//! | three times `nats.ping_interval` | any bytes | the connection is replaced |
//! | `relay.ack_wait` | an ack | the event is in doubt |
//! | [`INFO_TIMEOUT`] | the stream's leader | API requests fail |
//! | [`PULL_SILENCE_TIMEOUT`] | a delivery or a heartbeat | the consumer is checked |

use std::time::Duration;

// Connecting.

/// Timeout for one address, covering TCP, TLS, INFO and the reply to CONNECT.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for name resolution. The system resolver retries after 5 s and may keep trying for minutes.
pub(super) const DNS_TIMEOUT: Duration = Duration::from_secs(6);
/// If a connection attempt takes longer than this, another one starts in parallel.
pub(super) const PARALLEL_ATTEMPT_DELAY: Duration = Duration::from_secs(1);
/// The initial delay after a rejection. It doubles up to the maximum, because a server may treat rapid retries as an
/// attack.
pub(super) const REJECTED_BACKOFF: Duration = Duration::from_secs(1);
pub(super) const MAX_REJECTED_BACKOFF: Duration = Duration::from_secs(30);
/// How long a new configuration may take to connect and check its stream. Both have their own, shorter limits.
pub(super) const RECONFIGURE_TIMEOUT: Duration = Duration::from_secs(25);
/// If the server is silent after a size probe for this long plus twice the handshake duration, it is assumed to be
/// waiting for the payload. If it was merely slow, the message is sent, the connection is lost, and the size is probed
/// again.
pub(super) const SIZE_PROBE_WAIT: Duration = Duration::from_millis(200);
/// The time in which the client passes on its last events, such as the server's reason for closing the connection.
pub(super) const LAST_EVENTS_TIME: Duration = Duration::from_millis(10);

// API requests.

/// From this round trip on, a link may be slow before any transfer has shown it.
pub(super) const LONG_ROUND_TRIP: Duration = Duration::from_millis(100);
/// A response that takes longer is late.
pub(super) const LATE_RESPONSE: Duration = Duration::from_secs(2);
/// How long `STREAM.INFO` waits for a response, from the end of any large transfer.
pub(super) const INFO_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a read of stored messages waits while its probes fail.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a pending request checks that its connection is still open.
pub(super) const REQUEST_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// How long the leader's response may follow that of another replica.
pub(super) const LEADER_WAIT: Duration = Duration::from_millis(500);
/// The bounds of the delay before an unanswered `STREAM.INFO` is repeated. Between them, it follows the round trip.
pub(super) const MIN_REPEAT_DELAY: Duration = Duration::from_millis(250);
pub(super) const MAX_REPEAT_DELAY: Duration = Duration::from_secs(4);

// Publishing.

/// How often an idle session checks its connection, because the client may drop the disconnect event under load.
pub(super) const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between stream checks while publishing works, which detect configuration changes.
pub(super) const STREAM_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The shortest interval between stream checks, since every event may request one.
pub(super) const MIN_STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest interval between stream checks while an ack awaits validation.
pub(super) const ACK_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// How long to wait before retrying a full stream whose size has not changed. Space can also be freed elsewhere, in
/// another stream of the account or on the disk.
pub(super) const FULL_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A large message counts as an upload once no ack has arrived for this long, or for `relay.ack_wait` if that is less.
pub(super) const UPLOAD_DELAY: Duration = Duration::from_secs(1);
/// Interrupted uploads are forgotten after this time.
pub(super) const INTERRUPTION_MEMORY: Duration = Duration::from_secs(3_600);
/// How long backlogs are slowed down for an urgent message.
pub(super) const THROTTLE_TIME: Duration = Duration::from_millis(50);
/// The interval between the bursts of a backlog in that time.
pub(super) const THROTTLE_INTERVAL: Duration = Duration::from_millis(5);
/// How often, and for how long, the creation of a stream asks a starting daemon whether publishing is paused.
pub(super) const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(5);
pub(super) const PAUSE_TIMEOUT: Duration = Duration::from_secs(2);

// Other relays with the same source.

/// The interval between announcements. The fast one applies after startup and after a new peer appears, so that both
/// sides detect each other quickly. It also applies on both sides while a new file waits.
pub(super) const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(60);
pub(super) const FAST_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest silence after which a new file stops waiting for another relay.
pub(super) const MIN_RELAY_SILENCE: Duration = Duration::from_secs(10);
/// How long a new file waits for an answer, if the subject has a subscriber. The answer takes two round trips.
pub(super) const RELAY_ANSWER_TIME: Duration = Duration::from_secs(3);

// Reading stored messages.

/// The delay between attempts, which lets a lagging replica catch up.
pub(super) const REPLICA_RETRY_DELAY: Duration = Duration::from_millis(25);
/// How long the readers of single messages reuse a `STREAM.INFO`.
pub(super) const INFO_CACHE_TTL: Duration = Duration::from_secs(5);
/// How long to wait before repeating a request that was refused.
pub(super) const REFUSAL_RETRY_INTERVAL: Duration = Duration::from_secs(60);
/// How long a read or an upload is suspended at first if it keeps ending the connection. The time doubles up to the
/// maximum.
pub(super) const FIRST_SUSPENSION: Duration = Duration::from_secs(4);
pub(super) const MAX_SUSPENSION: Duration = Duration::from_secs(60);
/// The server removes a consumer that we could not delete after this time. The pull must arrive earlier, also on a slow
/// link.
pub(super) const TEMPORARY_CONSUMER_TTL: Duration = Duration::from_secs(15);
/// How often a long lookup logs its progress and notes the end of the stream.
pub(super) const LOOKUP_PROGRESS_INTERVAL: Duration = Duration::from_secs(20);
/// How long the lookup of a refill waits for the acks of the stream's latest messages, before it reads those messages.
pub(super) const LOOKUP_ACKS_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a lookup tries the expected subjects before its scan.
pub(super) const LOOKUP_SUBJECTS_TIMEOUT: Duration = Duration::from_secs(5);
/// An index that was not used for this long is verified like that of an earlier connection.
pub(super) const INDEX_IDLE_TIMEOUT: Duration = Duration::from_secs(600);

// Consuming.

/// The longest expiry of a pull request. A revoked pull permission is only noticed at the next request.
pub(super) const MAX_PULL_EXPIRY: Duration = Duration::from_secs(20);
/// Longest interval between the idle heartbeats of a request.
pub(super) const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Shortest interval between requests that the server ends before they are filled.
pub(super) const PULL_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Below this round-trip time, the requests for the next batch are enough to keep the inbox busy.
pub(super) const SHORT_ROUND_TRIP: Duration = Duration::from_millis(50);
/// Interval at which the consumer's state is read while no messages arrive.
pub(super) const CONSUMER_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The interval once the inbox has had nothing to do for this long.
pub(super) const QUIET_POLL_INTERVAL: Duration = Duration::from_secs(60);
/// The server may respond to the first poll before it has registered the first pull request, so the second follows soon.
pub(super) const SECOND_POLL_DELAY: Duration = Duration::from_millis(500);
/// The consumer is checked if nothing arrives for this long.
pub(super) const PULL_SILENCE_TIMEOUT: Duration = Duration::from_secs(11);
/// How long a delivery may follow the heartbeat that counts it. A replicated consumer sends it once a quorum has
/// recorded it.
pub(super) const DELIVERY_GRACE: Duration = Duration::from_secs(5);
/// The consumer is checked if an ack is not confirmed within this time.
pub(super) const ACK_CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for space in the client's send queue.
pub(super) const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Bounds of the pull loop's timer interval.
pub(super) const MAX_PULL_TICK: Duration = Duration::from_secs(1);
pub(super) const MIN_PULL_TICK: Duration = Duration::from_millis(50);
/// How long to wait for the results of open batches after the connection was lost.
pub(super) const BATCH_RESULT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the setup may continue after a request to stop, so that it does not end between two changes of the consumer.
pub(super) const SETUP_GRACE: Duration = Duration::from_secs(3);
/// A batch that is read without the consumer is committed after this time, because each message takes a round trip.
pub(super) const DIRECT_BATCH_TIME: Duration = Duration::from_secs(1);
/// How long a grown batch should take, from its turn at the writer to its commit.
pub(super) const BATCH_TARGET_TIME: Duration = Duration::from_millis(20);
/// The shortest time between two warnings of expired messages.
pub(super) const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(60);

// Diagnostics.

/// How long the trace events of a test message may follow the response to a later request.
pub(super) const TRACE_TIMEOUT: Duration = Duration::from_secs(2);
/// No range of the newest messages is begun after this time.
pub(super) const SAMPLE_TIME: Duration = Duration::from_secs(2);
