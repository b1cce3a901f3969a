//! Limits on events, aggregates, publishers and inboxes.
//!
//! Relations between limits are asserted at compile time.

use std::time::Duration;

/// Maximum number of events in flight across all publishers. JetStream's throughput levels off here (docs/design.md).
pub const PUBLISH_WINDOW: usize = 1_024;

/// Maximum number of events, and their size, that a webhook reads at once from the outbox or from its deliveries.
/// If its batches have more events, it reads that many.
pub const WEBHOOK_READ: usize = 256;
pub const WEBHOOK_READ_BYTES: usize = 2 * 1_024 * 1_024;

/// A webhook stops reading when it has this many events in memory, or request bodies of this size in flight.
pub const WEBHOOK_WINDOW: usize = 4_096;
pub const WEBHOOK_BYTES: usize = 16 * 1_024 * 1_024;

/// A webhook stops reading into one of its four queues when that has request bodies of this size.
pub const WEBHOOK_QUEUE_BYTES: usize = 4 * 1_024 * 1_024;

/// A webhook stops reading when it is this many events ahead of its position. This bounds the size of a write.
pub const WEBHOOK_READ_AHEAD: usize = 768;

/// The same for a webhook that sends batches, which has more events in flight.
pub const WEBHOOK_BATCH_READ_AHEAD: usize = 2_048;

/// Maximum number of events in one request to a webhook, and the size of its body. A larger event is sent alone.
pub const WEBHOOK_BATCH: usize = 1_000;
pub const WEBHOOK_BATCH_BYTES: usize = 4 * 1_024 * 1_024;

/// Maximum length of the encoded path that an event adds to a webhook's URL.
pub const WEBHOOK_PATH_BYTES: usize = 4 * 1_024;

/// The number of rows that a webhook checks in one page of a sweep.
pub const WEBHOOK_SWEEP: usize = 1_024;

/// Maximum number of messages that a JetStream server accepts in one atomic batch.
pub const ATOMIC_BATCH: usize = 1_000;

/// Maximum size in bytes of a submitted event, whether it is a single object, an array element or an NDJSON line.
pub const EVENT_BYTES: usize = 1_024 * 1_024;

/// Maximum length of an id, type or name, in Unicode scalar values as JSON Schema counts them.
pub const NAME_CHARS: usize = 512;

/// Maximum aggregate version. Some programs use a nanosecond timestamp as the version, which is less than half of this.
pub const MAX_VERSION: i64 = 1 << 62;

/// Assigned versions continue after explicit ones only up to this value, and ignore higher ones. This leaves room for
/// four billion more events per aggregate, so that a huge explicit version cannot exhaust the counter.
pub const MAX_FOLLOWED_VERSION: i64 = MAX_VERSION - (1 << 32);

/// Maximum number of events in an array, which is inserted in one transaction.
pub const EVENT_ARRAY: usize = 1_000;

/// The aggregates of one erasure, and the characters of its reason, which the audit log repeats for each.
pub const ERASE_AGGREGATES: usize = 1_000;
pub const ERASE_REASON_CHARS: usize = 1_000;

/// The latest events of an erased row by whose states the row is recognized after a restore.
pub const ERASE_HASHED_EVENTS: i64 = 100;

/// How long the response to a request with an `Idempotency-Key` is stored.
pub const IDEMPOTENCY_TTL: Duration = Duration::from_secs(24 * 3_600);

/// Time limit for the statements that handle one inbound event. They hold the write lock, which blocks the rest of the
/// daemon and the application, whose busy timeout is typically 5 s.
pub const HANDLER_TIMEOUT: Duration = Duration::from_secs(3);

/// If the handlers of an inbound batch are slow, the batch is split into transactions of about this duration.
pub const INBOX_TRANSACTION_TIME: Duration = Duration::from_millis(250);
/// The same while another process writes often, and for an operator's retries.
pub const INBOX_SHORT_TRANSACTION_TIME: Duration = Duration::from_millis(12);

/// Maximum number of waiting events per inbox. At this limit or at [`INBOX_WAITING_BYTES`], the inbox stops consuming
/// until the backlog has halved.
pub const INBOX_WAITING: u64 = 65_536;
/// Maximum total size of the waiting events of an inbox.
pub const INBOX_WAITING_BYTES: u64 = 256 * 1_024 * 1_024;

/// Maximum number of write plans that a table handler caches, one for each table and list of columns.
pub const TABLE_PLANS: usize = 512;
/// A copied change that has passed through this many tables is taken to circulate, and is not applied.
pub const COPY_HOPS: usize = 64;
/// Maximum total length of the names in a cached write plan.
pub const TABLE_PLAN_NAME_BYTES: usize = 32 * 1_024;

/// Maximum number of concurrent HTTP deliveries to the application. Each belongs to a different aggregate.
pub const HTTP_DELIVERIES: usize = 8;

/// Maximum total size of the header names and values of an inbound message. A message with more becomes a dead letter,
/// and the excess headers are dropped.
pub(crate) const INBOX_HEADERS: usize = 64 * 1_024;

/// Number of aggregates in each of the two generations of the cache that detects version jumps.
pub const INBOX_VERSIONS: usize = 32_768;

/// Maximum number of event types without a handler that an inbox logs. Any publisher can invent more.
pub const INBOX_UNMATCHED_TYPES: usize = 100;

/// Maximum number of events that the preview of a replay remembers. Beyond it, an event that is in the stream twice may
/// be counted twice.
pub const REPLAY_PREVIEW_EVENTS: usize = 3_000_000;

/// Maximum number of selected messages that a replay fetches by their sequences. With more, it reads the stream.
pub const REPLAY_LISTED_MESSAGES: usize = 1_000;

/// Maximum number of replaced or rolled-back streams of which a durable consumer remembers what it has passed.
pub const INBOX_PASSED_RANGES: usize = 16;
/// Maximum number of gaps, of messages next to a pause, and of each kind of checkpoint that an inbox remembers of one stream.
pub const INBOX_HISTORY: usize = 32;

/// Maximum number of dead letters in a database. Further ones are not stored, because anyone who can publish to the
/// stream could otherwise fill the disk.
pub const DEAD_LETTERS: u64 = 100_000;
/// Maximum total size of the dead letters. Beyond it, only their subject, sequence and reason are stored.
pub const DEAD_LETTER_BYTES: u64 = 64 * 1_024 * 1_024;

/// Maximum number of sequence numbers queued for a blocked aggregate. If there are more, the aggregate is read again
/// once it is unblocked.
pub const AGGREGATE_QUEUE_LEN: usize = 4_096;

/// Maximum number of blocked aggregates per publisher. At the limit, reading ahead stops until some are unblocked.
pub const AGGREGATE_QUEUES: usize = 262_144;

/// Maximum number of aggregates whose last version a destination remembers while it reads a backlog. The order of any
/// other aggregate's next event takes a query.
pub const ORDER_CHECK_AGGREGATES: usize = 50_000;

/// Maximum number of scheduled events that a publisher tracks. It keeps those that are due first, and reads the others
/// when half of the capacity is free.
pub const SCHEDULED: usize = 262_144;

/// Maximum size of a payload that is read from the database, which is the highest `max_payload` that a NATS server
/// allows. A smaller payload that exceeds the server's actual limit fails with the server's error.
pub const PAYLOAD_BYTES: usize = 64 * 1_024 * 1_024;

/// Maximum length of a subject in bytes. The server closes the connection above about 4,040.
pub const SUBJECT_BYTES: usize = 1_024;

/// Number of subject templates that are remembered. An in-doubt event is looked up under each of them.
pub const SUBJECT_TEMPLATES: usize = 8;

/// Maximum size of `headers_json` in bytes.
pub const HEADERS_JSON: usize = 16 * 1_024;

/// How often an unreachable or unresponsive broker is probed, which bounds the delay in noticing that an outage has
/// ended. See [`probe_interval`] for long outages.
pub const PROBE_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the delay after `attempts` probes in one outage. After a minute it grows to one second, which is acceptable
/// on a metered connection.
pub const fn probe_interval(attempts: u64) -> Duration {
    if attempts < 240 { PROBE_INTERVAL } else { Duration::from_secs(1) }
}

/// How many times a crashed actor is restarted within [`RESTART_WINDOW`] before the failure is escalated.
pub const RESTARTS: usize = 5;

/// The period over which [`RESTARTS`] are counted.
pub const RESTART_WINDOW: Duration = Duration::from_secs(60);

/// The number of due events above which a tenant has a backlog. Only some of the open files may be such tenants.
pub const TENANT_BACKLOG: usize = 256;

const _: () = assert!(PUBLISH_WINDOW >= 1 && ATOMIC_BATCH <= 1_000);
const _: () = assert!(SUBJECT_BYTES < 4_000);
