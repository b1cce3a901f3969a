//! The result of an erasure: what it has removed, and what it has not.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Serialize;

use crate::telemetry::humanize::{count, count_with};
use outboxd_admin::erase::{Aggregates, PLACES, Undelivered};
use outboxd_event::{AggregateKey, AggregateName};
use outboxd_store::suggest;
use outboxd_store::suggestion::Target;

/// The keys of [`Erasure::removed`] besides the names of the [`PLACES`].
pub(crate) const CHANGE_LOG: &str = "change_log";
pub(crate) const EMIT_TABLE: &str = "emit_table";
pub const STREAM: &str = "stream";

/// The result of an erasure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub(crate) struct Erasure {
    /// Each as `TYPE/ID`.
    pub aggregates: Vec<String>,
    /// The rows that were erased with them, because they refer to them, and the aggregates of the rows' custom events.
    pub related: Vec<String>,
    /// The related rows that still exist but no longer refer to an erased row. Each gets a fresh snapshot.
    pub reassigned: Vec<String>,
    /// If true, nothing was changed.
    pub dry_run: bool,
    /// How many rows or messages have lost their data in each place, or would in a dry run.
    pub removed: BTreeMap<&'static str, u64>,
    /// What has not been delivered, and so prevents an erasure without `force`. Only a dry run returns any.
    pub obstacles: Vec<String>,
    /// What should have been erased but was not. Remove the causes and repeat the erasure.
    pub failures: Vec<String>,
    /// What is beyond the reach of an erasure.
    pub remains: Vec<String>,
}

impl Erasure {
    pub(super) fn new(aggregates: &Aggregates, dry_run: bool) -> Self {
        let places = PLACES.iter().map(|place| place.name).chain([CHANGE_LOG, EMIT_TABLE, STREAM]);
        Self {
            aggregates: aggregates.iter().map(ToString::to_string).collect(),
            dry_run,
            removed: places.map(|place| (place, 0)).collect(),
            ..Self::default()
        }
    }

    pub(crate) fn is_refused(&self) -> bool {
        !self.obstacles.is_empty()
    }

    /// Says why nothing was erased.
    pub(crate) fn refusal(&self) -> String {
        const LISTED: usize = 10;
        let listed = self.obstacles[..self.obstacles.len().min(LISTED)].join("; ");
        let others = self.obstacles.len().saturating_sub(LISTED);
        let others = if others > 0 { format!("; and {others} more") } else { String::new() };
        format!(
            "nothing was erased, because erasing now could keep a deletion from reaching a receiver: {listed}{others}"
        )
    }

    pub(super) fn add_removed(&mut self, place: &'static str, rows: u64) {
        *self.removed.entry(place).or_default() += rows;
    }

    pub(super) fn add_obstacles(&mut self, undelivered: &BTreeMap<(AggregateKey, Undelivered), u64>) {
        let describe = |((aggregate, what), number): (&(AggregateKey, Undelivered), &u64)| {
            let what = match what {
                Undelivered::Pending => count(*number, "pending event"),
                Undelivered::Failed => count(*number, "failed event"),
                Undelivered::AtWebhook(name) => {
                    format!("{} that webhook {name} has not accepted", count(*number, "event"))
                }
                Undelivered::InboundDeletion => count(*number, "unprocessed inbound deletion"),
                Undelivered::Change => format!("{} in the change log", count(*number, "unread row")),
                Undelivered::Deletion => {
                    "been deleted, but the read-only capture has not detected the deletion yet".into()
                }
                Undelivered::Emitted => format!("{} in outboxd_emit", count(*number, "unsent row")),
                Undelivered::AtConsumer(name) => {
                    format!("{} that the durable consumer {name} has not acknowledged", count(*number, "message"))
                }
            };
            format!("{aggregate} has {what}")
        };
        self.obstacles.extend(undelivered.iter().map(describe));
    }

    pub(super) fn fail(&mut self, failure: Failure) {
        self.failures.push(failure.to_string());
    }

    pub(super) fn leave(&mut self, remainder: Remainder) {
        let text = remainder.to_string();
        if !self.remains.contains(&text) {
            self.remains.push(text);
        }
    }
}

/// Data that another attempt may remove.
pub(super) enum Failure {
    BeingDelivered {
        place: &'static str,
        rows: u64,
    },
    Stream {
        stream: String,
        why: String,
    },
    NatsDisabled {
        stream: String,
    },
    UnknownConsumers {
        stream: String,
        why: String,
    },
    /// The database may have published as this source.
    OtherSource {
        stream: String,
        source: String,
    },
    /// The related rows cannot be determined, so nothing is erased.
    Related(String),
    ChangeLog(String),
    UnreadLog(PathBuf),
    EmitTable(String),
    Baseline(String),
    Wal,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BeingDelivered { place, rows } => {
                let (one, many) = PLACES.iter().find(|known| known.name == *place).map_or(("row", "rows"), |p| p.nouns);
                write!(
                    f,
                    "{} still being delivered; if the delivery does not finish, run `{}`",
                    count_with(*rows, one, many),
                    suggest!(Pause)
                )
            }
            Self::Stream { stream, why } => write!(f, "messages in stream {stream}: {why}"),
            Self::NatsDisabled { stream } => {
                write!(f, "messages in stream {stream}: NATS is not enabled; set OUTBOXD_NATS_ENABLED=true")
            }
            Self::UnknownConsumers { stream, why } => write!(
                f,
                "messages in stream {stream}, which a consumer may not have read: {why}; allow the NATS user to \
                 inspect the stream's consumers, or force the erasure"
            ),
            Self::OtherSource { stream, source } => write!(
                f,
                "messages in stream {stream} that were published as source {source}; if this database published them, \
                 set OUTBOXD_SOURCE to that source"
            ),
            Self::Related(why) => write!(f, "everything, because the related rows cannot be found: {why}"),
            Self::ChangeLog(why) => write!(f, "rows in the change log: {why}"),
            Self::UnreadLog(path) => {
                write!(f, "rows in the change log of {}, which the daemon has to read first", path.display())
            }
            Self::EmitTable(why) => write!(f, "rows in outboxd_emit: {why}"),
            Self::Baseline(why) => write!(f, "keys in the row hashes of the captured tables: {why}"),
            Self::Wal => {
                f.write_str("old data in the WAL, because another program has a transaction open; end that transaction")
            }
        }
    }
}

/// Data that no attempt removes.
pub(super) enum Remainder {
    MissingStream(String),
    /// The database has never published, but may replace one that has.
    UnsearchedStream {
        stream: String,
        why: String,
    },
    /// The database may replace one that had such a source.
    UnrelatedSources {
        stream: String,
        sources: Vec<String>,
    },
    /// A captured table that refers to an aggregate, with the number of its events in the outbox that do.
    Related {
        table: String,
        events: u64,
        has_stream: bool,
    },
    /// Such a table, whose events do not all show which rows they refer to.
    Unsearchable(String),
    FormerTables(Vec<String>),
    /// The documents of queries that have read an erased row.
    Documents(Aggregates),
    FormerQueries(Vec<String>),
    FormerNames(Aggregates),
    /// The aggregates of the custom events that `--related` would erase.
    CustomEvents(Aggregates),
    /// The aggregates that have the id of an erased row, but may be somebody else's.
    UncertainCustomEvents(Aggregates),
    DevStore(PathBuf),
    /// The number of deletions that stay with their keys, and of those that are still to be published.
    Keys(u64),
    PendingDeletions(u64),
    InlineOutbox {
        application: PathBuf,
        events: u64,
    },
    RemovedTenant(String),
    PublishedByOthers(u64),
    ReplicatedWal,
    OrphanedWal(PathBuf),
    /// The captured table had the row when it was last read.
    LiveRow(AggregateKey),
    /// An aggregate type whose ids are rowids.
    Renumbered(String),
    StaleCopy(AggregateKey),
    FreeSpace {
        /// The application's file of an external capture.
        application: Option<PathBuf>,
    },
    /// Like `FreeSpace`, if the application may be using this file without SQLite's locks.
    UnlockedFreeSpace(PathBuf),
    Checksums,
    Elsewhere,
    Identifiers,
}

/// Lists every aggregate as `--aggregate` takes it. A second erasure could not find an omitted one again.
fn list(aggregates: &Aggregates) -> String {
    let names = aggregates.iter().map(|aggregate| AggregateName(aggregate.clone()).to_string());
    Vec::from_iter(names).join(", ")
}

impl fmt::Display for Remainder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingStream(stream) => {
                write!(f, "stream {stream}, if it still exists elsewhere: this NATS server does not have that stream")
            }
            Self::UnsearchedStream { stream, why } => {
                write!(
                    f,
                    "any messages that an earlier database with this source has published to stream {stream}: {why}"
                )
            }
            Self::UnrelatedSources { stream, sources } => write!(
                f,
                "messages in stream {stream} with the same type and id from other sources ({}); if this database \
                 replaces one of those sources, repeat the erasure with OUTBOXD_SOURCE set to that source",
                sources.join(", ")
            ),
            Self::Related { table, events, has_stream } => {
                let events = count_with(*events, "event in the outbox refers", "events in the outbox refer");
                let older = if *has_stream { ", and the stream may have older ones" } else { "" };
                write!(
                    f,
                    "rows of {table}, of which {events} to the erased data{older}; erase those too with --related"
                )
            }
            Self::Unsearchable(table) => write!(
                f,
                "events of {table} that may refer to the erased data, through a column that the events omit or \
                 through a table that is not captured; name those rows with --aggregate"
            ),
            Self::FormerTables(tables) => write!(
                f,
                "any events of {} that refer to the erased data, because these tables are no longer captured; name \
                 those rows with --aggregate",
                tables.join(", ")
            ),
            Self::Documents(documents) => {
                write!(
                    f,
                    "the events of {}, whose query has read the erased data; erase those too with --related",
                    list(documents)
                )
            }
            Self::FormerNames(rows) => write!(
                f,
                "the documents that have read {}; if that is the erased row under its table's former name, erase it \
                 too with --related",
                list(rows)
            ),
            Self::FormerQueries(types) => write!(
                f,
                "any documents of {} that quote the erased data, because that query is no longer declared; name those \
                 documents with --aggregate",
                types.join(", ")
            ),
            Self::CustomEvents(aggregates) => {
                write!(f, "any custom events of {}; erase those too with --related", list(aggregates))
            }
            Self::UncertainCustomEvents(aggregates) => write!(
                f,
                "any custom events of {}, which have the id of an erased row but may be somebody else's; check them, \
                 and name those to erase with --aggregate",
                list(aggregates)
            ),
            Self::DevStore(path) => {
                write!(f, "the messages of the private nats-server in {}; delete that directory", path.display())
            }
            Self::Keys(rows) => {
                write!(
                    f,
                    "the key of {}, because every destination still gets the deletion",
                    count(*rows, "deleted row")
                )
            }
            Self::PendingDeletions(events) => {
                write!(f, "{} with only a key, which the daemon has yet to send", count(*events, "deletion"))
            }
            Self::InlineOutbox { application, events } => write!(
                f,
                "{} in the outbox that {} contains (an inline outbox); repeat the erasure with that file as \
                 --database, and with a configuration that has no [capture]",
                count(*events, "event"),
                application.display()
            ),
            Self::RemovedTenant(name) => write!(
                f,
                "the rows of {name} in a merged copy, until you run `{}` there, and the events of rows that refer to \
                 the erased ones, unless you name them with --aggregate; without the tenant's file, --related finds \
                 nothing, no deletion is sent and no audit entry is written",
                suggest!(CopyRemove, name).render(&Target::default())
            ),
            Self::PublishedByOthers(events) => {
                write!(f, "the messages of {} that another program has published", count(*events, "event"))
            }
            Self::ReplicatedWal => {
                f.write_str("old data in the WAL, until the replicator restarts the WAL (database.checkpoint is off)")
            }
            Self::OrphanedWal(path) => write!(
                f,
                "pages in {}, a WAL that was set aside; delete that file, or put it back and repeat the erasure in \
                 the database that it belongs to",
                path.display()
            ),
            Self::LiveRow(aggregate) => {
                write!(
                    f,
                    "the row of {aggregate} and its hash: the row was still in its table when the daemon last read \
                     the table"
                )
            }
            Self::Renumbered(aggregate_type) => write!(
                f,
                "events of the same rows of {aggregate_type} under other ids, if a rebuild or VACUUM has changed their \
                 rowids"
            ),
            Self::StaleCopy(aggregate) => write!(
                f,
                "the copied row of {aggregate}, which is out of date because the erasure removes changes that \
                 were waiting to be applied to it; run `{}` at the source",
                suggest!(CopyResync).render(&Target::default())
            ),
            Self::FreeSpace { application } => {
                let and = application.as_ref().map(|path| format!(" and of {}", path.display())).unwrap_or_default();
                write!(
                    f,
                    "older bytes in the free space of the database{and}; to remove them, run `VACUUM; PRAGMA \
                     wal_checkpoint(TRUNCATE)`, which blocks writers while it runs"
                )
            }
            Self::UnlockedFreeSpace(application) => write!(
                f,
                "older bytes in the free space of the database and of {}; the application may be using its file without \
                 SQLite's locks, and another connection could then crash it or damage the file, so stop the application \
                 before you run `VACUUM; PRAGMA wal_checkpoint(TRUNCATE)`",
                application.display()
            ),
            Self::Checksums => {
                f.write_str("checksums of the erased rows, which keep a restored row from being sent again")
            }
            Self::Elsewhere => f.write_str(
                "the application's own tables, backups, replicas, logs, mirrors of the stream, \
                 and what receivers have stored",
            ),
            Self::Identifiers => {
                f.write_str("the aggregate's type and id, in its version counter and in the audit log")
            }
        }
    }
}
