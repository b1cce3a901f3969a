//! The daemon's limits. Every queue and loop has a named one, and their relations are asserted at compile time.

use std::time::Duration;

/// The limits that the other crates share.
pub(crate) use outboxd_event::limits::*;

/// HTTP requests that may wait for the writer at once. Further ones get a 429. Internal callers limit themselves.
pub(crate) const WRITER_PERMITS: usize = 128;

/// The memory for a webhook's latest requests in the request log. Its latest failed requests get as much again.
pub(crate) const REQUEST_LOG_BYTES: usize = 512 * 1_024;

/// Open HTTP connections.
pub(crate) const HTTP_CONNECTIONS: usize = 256;
/// HTTP requests in progress. This is below [`HTTP_CONNECTIONS`], so that new connections and health checks always find
/// a slot.
pub(crate) const HTTP_REQUESTS: usize = 240;

/// The minimum length of an HTTP token. A shorter one in `http.token_file` is accepted with a warning.
pub(crate) const MIN_TOKEN_BYTES: usize = 16;

/// Headers in one request.
pub(crate) const HTTP_HEADERS: usize = 64;
/// Bytes that one connection reads ahead, including the request head.
pub(crate) const HTTP_BUFFER: usize = 64 * 1_024;

/// A connection is closed after this long without reads or writes, or without a complete request head.
pub(crate) const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time limit for receiving a request body. NDJSON streams use [`HTTP_STREAM_TIMEOUT`] instead.
pub(crate) const HTTP_BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum size of a request body in bytes. NDJSON streams have no size limit.
pub(crate) const HTTP_BODY: usize = 8 * 1_024 * 1_024;

/// Body bytes buffered across all requests. Requests that would exceed this get a 429.
pub(crate) const HTTP_BUFFERED_BYTES: usize = 64 * 1_024 * 1_024;

/// Lines of an NDJSON stream that are committed together. They hold the lock for about [`WRITER_HOLD`].
pub(crate) const HTTP_GROUP_LINES: usize = 512;
/// The size at which a group is committed even if it has fewer lines.
pub(crate) const HTTP_GROUP_BYTES: usize = 512 * 1_024;

/// How long the first line of a group waits for further lines.
pub(crate) const HTTP_GROUP_WAIT: Duration = Duration::from_millis(1);

/// Groups whose results are buffered for a client that is not reading yet, about 1 MiB in total.
pub(crate) const HTTP_UNREAD_GROUPS: usize = 64;

/// Lines in one NDJSON stream.
pub(crate) const HTTP_STREAM_LINES: u64 = 1_000_000;
/// The maximum duration of one NDJSON stream.
pub(crate) const HTTP_STREAM_TIMEOUT: Duration = Duration::from_secs(3_600);

/// How long a request waits for its commit, or for a read, before the client is told to retry.
pub(crate) const HTTP_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of a rejected body that are read and discarded, so that the client sees the response instead of a reset.
pub(crate) const HTTP_LINGER: usize = 32 * 1_024 * 1_024;
/// The time limit for discarding a rejected body.
pub(crate) const HTTP_LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long shutdown waits for HTTP deliveries in progress.
pub(crate) const POST_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The size of another relay's announcement. Any NATS client can send announcements, hence this limit and the next two.
pub(crate) const ANNOUNCEMENT_BYTES: usize = 1_024;
/// Other relays that are remembered.
pub(crate) const KNOWN_RELAYS: usize = 64;
/// Announcements that are buffered until they are read.
pub(crate) const UNREAD_ANNOUNCEMENTS: usize = 16;

/// The size of a reply to a publish. Any subscriber to an event sees its reply subject and can reply.
pub(crate) const ACK_BYTES: usize = 4 * 1_024;
/// Replies to one publish that are verified, at the cost of one request each. An ack that comes from JetStream itself
/// needs no verification.
pub(crate) const SUSPICIOUS_ACKS: u32 = 8;

/// The size of a JetStream API response, other than one that carries a message.
pub(crate) const API_RESPONSE_BYTES: usize = 8 * 1_024 * 1_024;

/// Message bytes that one connection reads from the stream at once. Any client may have published them. A larger
/// message is read on its own.
pub(crate) const STREAM_READ_BYTES: usize = 32 * 1_024 * 1_024;

/// Bytes of inbound messages that are applied together. An inbox buffers at most five times this, plus single messages
/// that are larger.
pub(crate) const INBOX_BATCH_BYTES: usize = 8 * 1_024 * 1_024;

/// How many connections to tenants' files may wait for the next step of their wake, and for how long.
pub(crate) const HELD_FILES: usize = 8;
pub(crate) const HELD_FILE_TIME: Duration = Duration::from_millis(200);

/// How long a tenant's file may be open with one connection and no commit watcher. Most openings are shorter, and
/// inspections notice new events meanwhile.
pub(crate) const BRIEF_OPENING: Duration = Duration::from_millis(150);

/// How long one write transaction should hold the lock. Remaining jobs wait for the next transaction.
pub(crate) const WRITER_HOLD: Duration = Duration::from_millis(5);

/// The WAL size above which it is truncated: four times what SQLite's automatic checkpoints let it reach.
pub(crate) const WAL_TRUNCATE_BYTES: u64 = 16 * 1_024 * 1_024;

/// The WAL size above which a reader that prevents truncation is reported.
pub(crate) const WAL_WARN_BYTES: u64 = 64 * 1_024 * 1_024;

/// The free disk space below which the daemon probes whether the database is still writable.
pub(crate) const LOW_DISK_BYTES: u64 = 1_024 * 1_024;

/// The interval of the commit watcher's fallback poll, in case inotify misses a commit.
pub(crate) const SAFETY_POLL: Duration = Duration::from_millis(500);

/// How often the commit watcher looks for commits without inotify.
pub(crate) const COMMIT_POLL: Duration = Duration::from_millis(10);

/// Tenants whose files are watched with inotify. Further ones are polled.
pub(crate) const WATCHED_TENANTS: usize = 50_000;

/// How often every tenant's file is compared with its last stamp, in case inotify misses a change.
pub(crate) const TENANT_SWEEP: Duration = Duration::from_secs(60);

/// The shortest pause between two rounds of polling the tenants' files that are not watched.
pub(crate) const TENANT_POLL: Duration = Duration::from_millis(200);
/// The share of one core that those rounds may take. The pause grows accordingly.
pub(crate) const TENANT_POLL_CPU_PERCENT: u32 = 4;

/// Polled files that are also polled between the rounds, because they are the last to have changed.
pub(crate) const RECENT_TENANTS: usize = 64;
/// For how long after its last change a file can be among them.
pub(crate) const TENANT_RECENT: Duration = Duration::from_secs(30);
/// How often they are polled.
pub(crate) const TENANT_RECENT_POLL: Duration = Duration::from_millis(20);

/// The descriptors of one open tenant: two for each of six connections, and those of the WAL index, the locks and the
/// syncs.
pub(crate) const TENANT_DESCRIPTORS: usize = 20;
/// The descriptors that are set aside for everything else: HTTP, the destinations and the inspections.
pub(crate) const PROCESS_DESCRIPTORS: usize = HTTP_CONNECTIONS + 128;

/// The maximum length of a Unix socket path: `sun_path` without the terminating NUL.
pub(crate) const SOCKET_PATH: usize = crate::platform::SUN_PATH_BYTES - 1;

/// How long a loop may go without a heartbeat before it counts as stuck and `/livez` fails. An fsync on a slow SD card
/// occasionally takes a second.
pub const STALL: Duration = Duration::from_secs(5);

/// Recent warnings and errors that the dashboard shows.
pub(crate) const RECENT_LINES: usize = 50;

/// Failed publish attempts that are remembered, across all events.
pub(crate) const RECENT_ATTEMPTS: usize = 1_000;

/// The sampling interval of the dashboard's history, which takes about 80 KiB in total.
pub(crate) const HISTORY_INTERVAL: Duration = Duration::from_secs(10);
/// Samples kept for the last hour.
pub(crate) const HISTORY_HOUR: usize = 360;
/// Samples that are merged, by taking the worst, into one point of the last day.
pub(crate) const HISTORY_MERGED: usize = 30;
/// Merged points kept for the last day.
pub(crate) const HISTORY_DAY: usize = 288;

/// Dashboard keys that are valid at the same time.
pub(crate) const DASHBOARD_KEYS: usize = 32;
pub(crate) const DASHBOARD_KEY_TTL: Duration = Duration::from_secs(12 * 3_600);

/// Rows in one HTTP list response.
pub(crate) const HTTP_LIST_ROWS: u32 = 500;
/// The time limit of the search for those rows.
pub(crate) const HTTP_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// How long `pause` waits for every relay to stop publishing. Requests still in flight then finish within
/// `relay.ack_wait`, or later on a slow connection.
pub(crate) const PAUSE_WAIT: Duration = Duration::from_secs(10);

const _: () = assert!(WAL_TRUNCATE_BYTES < WAL_WARN_BYTES);
// Stored messages are read as base64, and the server closes a connection that has 64 MB pending.
const _: () = assert!(STREAM_READ_BYTES / 3 * 4 < 64_000_000);
// An inbox handler that runs into its time limit must not make the writer look stuck.
const _: () = assert!(HANDLER_TIMEOUT.as_millis() + INBOX_TRANSACTION_TIME.as_millis() < STALL.as_millis());
// Requests that wait for the writer must leave connections for read-only requests.
const _: () = assert!(WRITER_PERMITS * 2 <= HTTP_CONNECTIONS && HTTP_REQUESTS < HTTP_CONNECTIONS);
const _: () = assert!(EVENT_BYTES <= HTTP_BODY && HTTP_BODY <= HTTP_BUFFERED_BYTES && HTTP_BODY <= HTTP_LINGER);
