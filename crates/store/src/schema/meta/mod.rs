//! Every key of `outboxd_meta`, the table for the state that has no table of its own.
//!
//! A [`Key`] names one row. A [`Family`] names the rows whose keys start with a prefix, and its comment says what
//! follows the prefix. The type parameter is the format of the value. The module that owns a JSON record binds the key
//! to the record's type:
//!
//! ```text
//! const TOMBSTONES: Family<Json<Tombstone>> = meta::TOMBSTONE.typed();
//! let tombstone = TOMBSTONES.of(&name).get(conn)?;
//! ```
//!
//! Reading a [`Json`] record that cannot be decoded is an error. A [`Cache`] counts as absent in that case, and its
//! comment says why that is safe. Later releases read these rows, so neither a key nor its format may change.

mod access;

pub use access::{Blob, Cache, Family, Flag, Integer, Json, Key, Text};
pub use access::{delete_prefix, take};

macro_rules! keys {
    ($($(#[$doc:meta])* $vis:vis $name:ident: $kind:ident<$format:ident> = $key:literal;)*) => {
        $($(#[$doc])* $vis const $name: $kind<$format> = $kind::new($key);)*

        /// Each key or prefix, with the name of its format.
        pub const ALL: &[(&str, &str)] = &[$(($key, stringify!($format)),)*];
    };
}

keys! {
    // The database.

    /// The [version](super::ddl::VERSION) of the schema.
    pub SCHEMA_VERSION: Key<Integer> = "schema_version";
    /// The name under which this outbox publishes.
    pub SOURCE: Key<Text> = "source";
    /// The file is new at its location. Without the record, that is decided again from the lock file.
    pub(crate) NEW_FILE: Key<Cache> = "new_file";
    /// When our tables were created.
    pub CREATED_AT: Key<Text> = "created_at";
    /// The release that created our tables, or `db schema`.
    pub(crate) CREATED_BY: Key<Text> = "created_by";
    /// The command that created our tables: `init` or `migrate`.
    pub ORIGIN: Key<Text> = "origin";
    /// Present if the database had `processed_events` before it had our tables.
    pub PROCESSED_EXISTED: Key<Json> = "processed_events existed";
    /// Present if outboxd created the example table, which an uninstall then removes.
    pub ASSETS: Key<Text> = "assets";
    /// The optional Debezium view was added, and is restored if it is dropped.
    pub(crate) DEBEZIUM_VIEW: Key<Flag> = "debezium_view";
    /// The name of the tenant that the file was last assigned to.
    pub TENANT: Key<Text> = "tenant";
    /// Set before a tenant's first event is sent. Every other trace of that may be lost with the WAL, if the database
    /// is renamed by itself while it is open.
    pub TENANT_HAS_EVENTS: Key<Flag> = "tenant_has_events";
    /// The system time of two daemon starts, at least a day apart, separated by a space.
    pub STARTS: Key<Text> = "started_at_ms";
    /// The trusted time of the last round of retention that left expired rows behind.
    pub LEFTOVERS_AT: Key<Integer> = "pruned_at_ms";
    /// What `outboxd dev` has added. Only its advice on removing the additions depends on the record.
    pub DEV_ADDITIONS: Key<Cache> = "dev_additions";
    /// The data of a test write, which is deleted before the commit.
    pub(crate) TRIAL: Key<Blob> = "trial";

    // The leader.

    /// The epoch of the current leader. A backup has none.
    pub EPOCH: Key<Integer> = "epoch";
    /// The system time of the leader's last heartbeat.
    pub LEADER_HEARTBEAT: Key<Integer> = "owner_seen_ms";
    /// The system time of a standby's last heartbeat.
    pub STANDBY_HEARTBEAT: Key<Integer> = "standby_seen_ms";
    /// The leader has taken over without the lock file.
    pub LEADER_WITHOUT_LOCK: Key<Flag> = "leader_without_lock";
    /// The `seq` of the last quarantined event that was about to be sent. A crash counts only against that event.
    pub(crate) SENT_ALONE: Key<Integer> = "sent_alone";
    /// The stream's duplicate window in milliseconds, as of the current leases.
    pub(crate) LEASE_WINDOW: Key<Integer> = "lease_window_ms";
    /// Since when the rows of revoked leases may have been sent. Without the record, the stream is searched for them.
    pub(crate) RECOVERED_ROWS: Key<Cache> = "recovered_rows";
    /// The end of the pause of all publishing.
    pub(crate) PAUSED_UNTIL: Key<Integer> = "paused_until_ms";
    /// The duration of that pause.
    pub(crate) PAUSED_FOR: Key<Integer> = "paused_for_ms";

    // The stream.

    /// The stream that the relay publishes to.
    pub STREAM: Key<Text> = "stream";
    /// The subject templates that have been used, newest first, separated by spaces.
    pub(crate) SUBJECTS: Key<Text> = "subjects";
    /// The streams and sources that have been used, which an erasure searches.
    pub(crate) DESTINATIONS: Key<Json> = "destinations";
    /// Whether, or until when, the database has published to the private stream of `outboxd dev`.
    pub(crate) PRIVATE_STREAM: Key<Text> = "private_stream";
    /// The number of the last replay under new message ids.
    pub(crate) REPLAYS: Key<Integer> = "replays";
    /// The stream to which the acks refer. Without the record, a check leaves missing events to the operator, and
    /// no ack is provisional.
    pub(crate) CHECKED_STREAM: Key<Cache> = "checked_stream";
    /// By `seq`: where a stream had stored an event that it has lost. Without the record, the event is published
    /// without the header that lets consumers pass over it.
    pub(crate) LOST_LOCATIONS: Family<Cache> = "lost places ";
    /// Present if aggregates were erased: what shows that the stream has not been restored since. Without the record,
    /// the stream is searched for the messages of every erasure.
    pub ERASURE_CHECK: Key<Cache> = "erasure_check";
    /// By aggregate type: the time until which the stream lacks its events.
    pub STREAM_GAP: Family<Integer> = "stream gap ";
    /// By event id: the commit time of a custom event that the application has dated otherwise.
    pub COMMITTED_AT: Family<Text> = "committed at ";

    // Backups and their reconciliation.

    /// Marks a backup that has not been reconciled: its last `seq`, followed by a space and its stream if it has one.
    pub(crate) BACKUP: Key<Text> = "copied_at_seq";
    /// The sequence and time of the stream's newest event at the last reconciliation, separated by a space. Later
    /// reconciliations stop there.
    pub RECONCILED_UP_TO: Key<Text> = "compared_up_to";
    /// By aggregate type: a restore has lost events whose changes copies still have.
    pub RESYNC_DUE: Family<Flag> = "resync due ";
    /// By aggregate type: the sum of the version counters that were taken over from another outbox.
    pub(crate) ADOPTED_VERSIONS: Family<Integer> = "adopted versions ";
    /// By event id: where the stream has an event that the outbox lacks. Without the record, the event is published
    /// again if it returns, and consumers recognize its id.
    pub(crate) STORED_ID: Family<Cache> = "stored id ";
    /// The time of the last [`STORED_ID`]. It has that family's prefix, and expires with it.
    pub(crate) STORED_IDS_AT: Key<Integer> = "stored id ";
    /// By a hash of the aggregate: the highest version that receivers have seen, and that a restore has lost. Without
    /// the record, no event is lost: the aggregate's events are sent as after an operator's retry.
    pub(crate) VERSION_FLOOR: Family<Cache> = "version floor ";
    /// By that hash, a space, and a hash of an event's id and version: receivers have seen the event.
    pub(crate) SEEN_EVENT: Family<Flag> = "seen event ";
    /// Every version that outboxd assigns is higher, because a restore has lost unknown versions.
    pub(crate) VERSION_BASE: Key<Integer> = "version base";
    /// The lock file cannot rule out a restore, so the next comparison with the stream has no time limit.
    pub(crate) FULL_SCAN_DUE: Key<Flag> = "full scan due";

    // Webhooks. All keys start with `WEBHOOK_PREFIX`.

    /// The webhook tables were created, so that their loss is noticed.
    pub(crate) WEBHOOK_TABLES: Key<Flag> = "webhook_tables";
    /// The trigger that keeps undelivered events was created, so that its loss is noticed. Earlier releases lack it.
    pub WEBHOOK_TRIGGER: Key<Flag> = "webhook_trigger";
    /// The relay has no stream, so that an event's status summarizes the webhooks.
    pub WEBHOOKS_ONLY: Key<Flag> = "webhooks_only";
    /// By webhook, while it is starting: the pending events up to this `seq` have yet to be queued.
    pub WEBHOOK_START: Family<Integer> = "webhook_start:";
    /// By webhook: a digest of its URL, by which it is recognized under a new name.
    pub WEBHOOK_URL: Family<Text> = "webhook_url:";
    /// By webhook, while it is being renamed: its old name, which still has some of its rows.
    pub WEBHOOK_RENAMED: Family<Text> = "webhook_renamed:";
    /// By webhook: the names that it had before, separated by spaces. A backup may have one of them.
    pub WEBHOOK_FORMER_NAMES: Family<Text> = "webhook_former_names:";
    /// By webhook: how often it has been resumed.
    pub WEBHOOK_RESUMES: Family<Integer> = "webhook_resumes:";
    /// By `WEBHOOK:SEQ`: a page of the outcomes of finished events.
    pub WEBHOOK_OUTCOMES: Family<Blob> = "webhook_outcomes:";
    /// By `WEBHOOK:`: when and at which position the webhook was added. Only reports about older events use the record.
    pub WEBHOOK_ADDED: Family<Cache> = "webhook_outcomes:";
    /// By `WEBHOOK:SEQ`: a page with a bit for each event that a filter has dropped, as earlier releases wrote it.
    pub WEBHOOK_SKIPPED: Family<Blob> = "webhook_skipped:";

    // Captures of both kinds.

    /// The tables that were seen and skipped when the declarations were last applied.
    pub SURVEY: Key<Json> = "declared";
    /// By aggregate type: the latest removal of excluded columns from its events.
    pub EXCLUSION: Family<Json> = "exclusion ";
    /// By table: its latest resync. Without the record, the resync has to be run again.
    pub RESYNC: Family<Cache> = "backfill-resync ";

    // Inline captures.

    /// By table: the cursor of its backfill. Without the cursor, the backfill starts over and skips no row.
    pub BACKFILL: Family<Cache> = "backfill ";
    /// By table: the same for a backfill with `updated` events.
    pub BACKFILL_UPDATED: Family<Cache> = "backfill-updated ";
    /// By table: the daemon has yet to backfill it.
    pub OWED_BACKFILL: Family<Flag> = "owed backfill ";
    /// By aggregate type: `from` and `to`, the times between which changes had no event. Only SQL decodes the record.
    pub MISSED: Family<Json> = "missed ";
    /// By aggregate type: the definitions of the columns, which are recorded again with the next triggers.
    pub COLUMNS: Family<Cache> = "columns ";
    /// By table, in lower case: its capture was removed deliberately.
    pub UNCAPTURED: Family<Flag> = "uncaptured ";
    /// Suppresses the triggers while the inbox applies events. It is deleted before the commit.
    pub INBOX_APPLIES: Key<Flag> = "inbox_applies";

    // The baseline of inline captures. All keys start with `BASELINE_PREFIX`.

    /// By aggregate type: the table has to be compared, because changes may have had no event. The value is random.
    pub BASELINE_GAP: Family<Integer> = "baseline gap ";
    /// The database has gone back to this `seq`, or to a later one.
    pub BASELINE_RESTORED: Key<Integer> = "baseline restored";
    /// Webhooks have received events that a restore to this `seq` has lost, and that no stream has.
    pub BASELINE_UNKNOWN_LOSS: Key<Integer> = "baseline unknown loss";
    /// By aggregate type, a newline and an id: the inbox has changed the row. Without the record, a comparison sends the
    /// row as it is.
    pub BASELINE_INBOUND: Family<Cache> = "baseline inbound ";
    /// By the same: the `seq` and the kind of the row's last event in the stream, which a restore has lost.
    pub BASELINE_LOST: Family<Integer> = "baseline lost ";
    /// A tenant's file was closed during a comparison.
    pub BASELINE_UNFINISHED: Key<Flag> = "baseline unfinished";

    // External captures. The keys up to `CAPTURE_LOCK_DIRECTORY` start with `CAPTURE_PREFIX`.

    /// The application's file, and the settings for the whole file.
    pub CAPTURE_SOURCE: Key<Json> = "capture source";
    /// The progress of the reader.
    pub CAPTURE_CURSOR: Key<Json> = "capture cursor";
    /// The stamp of the application's file at the last verification. Without the stamp, the tables are verified again.
    pub CAPTURE_STAMP: Key<Cache> = "capture stamp";
    /// By the id of a capture: the time and counts of its comparisons, which the next comparison records again.
    pub CAPTURE_VERIFIED: Family<Cache> = "capture verified ";
    /// The outbox is a restored backup. Its first plan must look for tables whose capture began after the backup.
    pub CAPTURE_RESTORED: Key<Flag> = "capture restored";
    /// Present once a lock directory has been seen beside the application's file.
    pub CAPTURE_LOCK_DIRECTORY: Key<Json> = "capture lock directory";
    /// By aggregate type, which is empty for custom events: webhooks may have later events than this outbox knows.
    pub RECEIVERS_AHEAD: Family<Flag> = "receivers ahead ";
    /// By `TYPE/ID`: the checksums of the states of an erased row.
    pub TOMBSTONE: Family<Json> = "tombstone ";
    /// By `TYPE/ID`: the erased row has come back, and has not been erased again.
    pub ERASED_ROW_RETURNED: Family<Flag> = "erased row returned ";

    // Inboxes and copies.

    /// By durable consumer: what it has passed in earlier streams. Without the record, no event counts as passed, so
    /// none is lost.
    pub INBOX_PASSED: Family<Cache> = "inbox_passed:";
    /// By current or earlier durable consumer: the name of its inbox. Without the record, that is the durable's name.
    pub INBOX_NAME: Family<Text> = "inbox_name:";
    /// By the stored name of an inbox: its replay in progress.
    pub INBOX_REPLAY: Family<Json> = "inbox_replay:";
    /// By the same: its latest interrupted replay, until that is repeated or cancelled.
    pub INBOX_INTERRUPTED_REPLAY: Family<Json> = "inbox_interrupted_replay:";
    /// By durable consumer: where it has first skipped an event of a new file's source that the outbox does not know.
    /// Without the record, a copy needs a replay for those events.
    pub INBOX_FIRST_UNKNOWN: Family<Cache> = "inbox_first_unknown:";
    /// By the same: the source that a copy had before it got its own. Without the record, the events of that source are
    /// treated like those of any other.
    pub INBOX_FORMER_SOURCE: Family<Cache> = "inbox_former_source:";
    /// The time of the newest dedupe record that retention has deleted, or 0 if it is known to have deleted none.
    pub INBOX_PRUNED_UNTIL: Key<Integer> = "inbox_pruned_until_ms";
    /// By durable consumer: the number of this database's own events that it has skipped.
    pub INBOX_SKIPPED_OWN: Family<Integer> = "inbox_skipped_own:";
    /// By durable consumer: the number of events without a handler that it has skipped.
    pub INBOX_SKIPPED_UNMATCHED: Family<Integer> = "inbox_skipped_unmatched:";
    /// The divergence that every table has from a loss of events until its resync. The lost events may be those of a
    /// table that has had no other yet.
    pub COPY_MISSED: Key<Json> = "copy missed";
    /// By source, a newline and the aggregate type: the divergence from a discarded event, until the copy gets its
    /// table. Without an aggregate type: the divergence of a source whose rows were removed, until its resync.
    pub COPY_DISCARDED: Family<Json> = "copy discarded ";
    /// By source: the tables that have left out its events, because they copy another source.
    pub COPY_LEFT_OUT: Family<Json> = "copy left out ";
    /// By source: the tenant's name that another source has taken from it.
    pub COPY_SET_ASIDE: Family<Text> = "copy set aside ";
    /// By the id of a copied table: the cursor of its sweep. Without the cursor, the resync is reported as unfinished.
    pub COPY_SWEEP: Family<Cache> = "copy sweep ";
}

/// The start of the keys of webhooks.
pub const WEBHOOK_PREFIX: &str = "webhook";

/// The start of the keys that the baseline of inline captures takes over.
pub const BASELINE_PREFIX: &str = "baseline ";

/// The start of the keys that belong to the row hashes of an external capture.
pub const CAPTURE_PREFIX: &str = "capture ";

/// The start of the keys of [`BACKFILL`], [`BACKFILL_UPDATED`] and [`RESYNC`].
pub(crate) const BACKFILL_PREFIX: &str = "backfill";
